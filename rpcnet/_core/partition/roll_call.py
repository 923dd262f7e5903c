"""Finds out whether a node that was cut off reaches all other members again.

While a node is cut off (*isolated*), its failure detector accuses nobody. When the isolation ends, the node therefore
cannot tell whether the whole network is back, or only a part of it that has no quorum. So it stays *halted* until the
detector has had the time to give up the silent members, which takes half a minute (``partition.py``).

Most isolations are short, and cost no member. So during that wait, the node holds a *roll call*: it asks every member,
and ends its halt as soon as all of them have answered. For example, with the members ``a b c``::

     0 s  b is cut off. It notices that after 3 s, and halts.
     5 s  The network is back.
     6 s  b's probes succeed, so its isolation ends. It asks a and c. Both answer, and b continues.

The rules of this file:

* Only the answer to a question from after the isolation counts, because an older answer may have been delayed.
* A quorum of answers is not enough. The other members may have changed the voters while this node heard nothing.
* The question is ``AskStanding`` (``standings.py``). Nodes up to version 0.3 do not know it, so they are not asked, and
  the roll call never completes.
* A round asks only a few members. If a switch has failed, all nodes hold a roll call at the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

from .standings import AskStanding, Standing
from .voters import Voters

_ROUND_INTERVAL = 0.5
_QUESTIONS_PER_ROUND = 16


class RollCall:
    """The members that have answered this node since ``now``, the end of its isolation.

    Args:
        voters: this node's table of the members.
        can_answer: returns whether the release of the node with an id knows the question.
        now: Trio time.
    """

    def __init__(self, voters: Voters, can_answer: Callable[[str], bool], now: float) -> None:
        self._voters = voters
        self._can_answer = can_answer
        self._began_at = now
        self._answered: dict[str, None] = {}
        """The ids of the members that have answered, as an ordered set."""
        self.round_at = now
        """When :meth:`ask` is due."""

    @property
    def is_complete(self) -> bool:
        """Whether every member has answered, and no voter is lost."""
        if not self._answered:
            return False  # A node whose voters have all ended has no evidence that its network works.
        return not self._voters.lost and next(self._silent(), None) is None

    def ask(self, now: float) -> list[tuple[str, AskStanding]]:
        """Return the questions of one round, each with the id of its receiver, and schedule the next round."""
        self.round_at = now + _ROUND_INTERVAL
        if self._voters.lost:
            return []  # The roll call cannot complete until these voters are back.
        receivers = islice(filter(self._can_answer, self._silent()), _QUESTIONS_PER_ROUND)
        question = AskStanding(self._voters.local_id, now)
        return [(node_id, question) for node_id in receivers]

    def note(self, answer: Standing, now: float) -> None:
        """Record an answer."""
        if self._began_at <= answer.asked_at <= now and answer.sender in self._voters.nodes:
            self._answered[answer.sender] = None

    def _silent(self) -> Iterator[str]:
        """Yield the ids of the other members that have not answered yet."""
        for node_id in self._voters.nodes:
            if node_id != self._voters.local_id and node_id not in self._answered:
                yield node_id
