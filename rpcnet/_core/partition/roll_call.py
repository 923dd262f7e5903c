"""Finds out whether a node that was cut off reaches all other members again.

While a node is cut off (*isolated*), its failure detector accuses nobody. When the isolation ends, the node therefore
cannot tell whether the whole network is back, or only a part of it that has no quorum. So it stays *halted* until the
detector has had the time to give up the silent members, which takes half a minute (``partition.py``).

Most isolations are short, and cost no member. So during that wait, the node holds a *roll call*: it asks every member,
and ends its halt as soon as all of them answer. For example, with the members ``a b c``::

    0.0 s  b is cut off. It notices that after 3 s, and halts.
    5.0 s  The network is back.
    6.0 s  b's probes succeed, so its isolation ends. It asks a and c, and both answer.
    6.5 s  b exchanges member tables with a.
    7.0 s  b continues.

The rules of this file:

* Only the answer to a question from after the isolation counts, and only for about two seconds, or longer if asking all
  members takes longer. Otherwise a paused node would continue on the answers that have waited in its socket, and a node
  that moves between two sides would add up the answers of both.
* A quorum of answers is not enough. The other members may have changed the voters while this node heard nothing.
* The node has missed gossip, so it also exchanges member tables with a member that has answered. With its old table, it
  could start a periodic method that another node has taken over.
* The question is ``AskStanding`` (``standings.py``).
* If a switch has failed, all nodes hold a roll call at the same time. So a round asks only a few members, each node
  begins with different members, and a very large cluster has no roll calls.
"""

from __future__ import annotations

from collections.abc import Iterator

from .standings import AskStanding, Standing
from .voters import Voters

_ROUND_INTERVAL = 0.5
_QUESTIONS_PER_ROUND = 16
_SPARE_ROUNDS = 4  # An answer counts for this many rounds more than it takes to ask all members.
_MAX_MEMBERS = 256  # Asking so many takes 8 s.


class RollCall:
    """The members that have answered this node since ``now``, the end of its isolation.

    Args:
        voters: this node's table of the members.
        now: Trio time.
    """

    def __init__(self, voters: Voters, now: float) -> None:
        self._voters = voters
        self._began_at = now
        self._asked_at: dict[str, float] = {}
        """The time of the latest question that each member has answered, in the order of their first answers."""
        self._has_exchanged = False
        """Whether an exchange of member tables has begun and ended during the roll call."""
        self._exchange_with: str | None = None
        self.round_at = now
        """When :meth:`ask` is due."""

    def is_complete(self, now: float) -> bool:
        """Return whether the table is up to date, no voter is in doubt, and every member has answered recently."""
        if not self._has_exchanged or self._voters.lost or self._voters.suspected:
            return False
        return next(self._silent(now), None) is None

    def ask(self, now: float) -> list[tuple[str, AskStanding]]:
        """Return the questions of one round, each with the id of its receiver, and schedule the next round."""
        voters = self._voters
        self.round_at = now + _ROUND_INTERVAL
        if voters.lost or len(voters.nodes) > _MAX_MEMBERS:
            return []  # The roll call cannot complete at present.
        if not self._has_exchanged:
            self._exchange_with = next((node_id for node_id in self._asked_at if node_id in voters.nodes), None)
        receivers = list(self._silent(now))
        receivers.sort(
            key=lambda node_id: (node_id < voters.local_id, node_id)
        )  # The ids after this node's come first.
        question = AskStanding(voters.local_id, now)
        return [(node_id, question) for node_id in receivers[:_QUESTIONS_PER_ROUND]]

    def take_exchange(self) -> str | None:
        """Return the id of the member with which to exchange tables now, if any; at most once in each round."""
        node_id = self._exchange_with
        self._exchange_with = None
        return node_id

    def note_exchange(self, began_at: float) -> None:
        """Record the end of an exchange of member tables."""
        if began_at >= self._began_at:
            self._has_exchanged = True

    def note(self, answer: Standing, now: float) -> None:
        """Record an answer."""
        earliest = self._asked_at.get(answer.sender, self._began_at)
        if earliest <= answer.asked_at <= now and answer.sender in self._voters.nodes:
            self._asked_at[answer.sender] = answer.asked_at

    def _silent(self, now: float) -> Iterator[str]:
        """Yield the ids of the other members that have not answered a recent question."""
        voters = self._voters
        n_rounds = len(voters.nodes) // _QUESTIONS_PER_ROUND + _SPARE_ROUNDS
        too_old = now - n_rounds * _ROUND_INTERVAL
        for node_id in voters.nodes:
            if node_id != voters.local_id and self._asked_at.get(node_id, too_old) <= too_old:
                yield node_id
