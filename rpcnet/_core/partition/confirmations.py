"""Which voters a node asks to confirm its generations (``generations.py``), and how soon.

A node needs these answers when it is short of CPU time, and often all nodes are. If each asked a quorum after every
change, N² datagrams would make them later still. But an old generation must be confirmed before half of its voters are
gone, or one silent host halts the cluster.

The rules of this file:

* Nothing here decides what counts as confirmed. Asking less can only delay that.
* Questions are piggybacked on probes, and their answers on acks, which costs no datagram.
* Until then, a voter that is gone counts against the quorum. So each one is worth ten answers, about what the gossip of
  its end costs, and any change is worth twenty. They are requested one per step, like the probes that a late node
  omits, and after open suspicions.
* The node hurries if the members change faster than that. When a tenth of the voters are gone, each further loss
  requires ten answers immediately, so a majority has answered at 15 %. Ten joins count as one such loss.
* A generation of up to 16 voters is confirmed immediately: its majority takes fewer questions than gossip sends.
* So is one whose expiry a halted member awaits, because no node vouches for that member before.
* With ``KeepOldest``, the oldest voter decides, so it is asked first. Without it, all others must answer.
"""

from __future__ import annotations

import math
from itertools import pairwise

from rpcnet.events import NodeInfo
from rpcnet.quorum import KeepOldest, QuorumStrategy

from .generations import Generation
from .sides import oldest_of
from .standings import Standing
from .voters import Voters

FEW_VOTERS = 16
MOST_QUESTIONS = 4
"""Per step of a node."""
_OLDEST_TIMEOUT = 10.0
_ANSWERS_PER_LOSS = 10
_LEAST_ANSWERS = 20


class Confirmations:
    """The answers that a writable node has collected from its voters."""

    def __init__(self, voters: Voters, strategy: QuorumStrategy | None) -> None:
        self._voters, self._strategy = voters, strategy
        self._answers: dict[tuple[str, int], float] = {}  # see Generations.confirmed_until
        self._compared: tuple[object, object, int] = None, None, 0  # a cache: two generations, and their common voters
        self._wanted_since = -math.inf

    def until(self) -> float:
        """Return when the last generation began whose predecessors are all confirmed."""
        return self._voters.generations.confirmed_until(self._strategy, self._answers, self._voters.nodes)

    def note(self, standing: Standing, now: float) -> None:
        """Process an answer. A member confirms nothing that began after it was last sure."""
        if (node := self._voters.nodes.get(standing.sender)) and standing.asked_at <= now:
            sure_at = now if math.isinf(standing.age) else now - standing.age  # a new node has no other voters
            self._answers[node.id, node.boot_id] = min(standing.asked_at, sure_at)

    def is_wanted(self, node_id: str) -> bool:
        """Return whether a probe of this member should carry a question."""
        node = self._voters.nodes.get(node_id)
        return node is not None and self._answers.get((node_id, node.boot_id), -math.inf) < self._wanted_since

    def stop(self) -> None:
        self._answers.clear()
        self._wanted_since = -math.inf

    def collect(self, now: float) -> tuple[list[NodeInfo], int]:
        """Begin or continue to collect answers; return the voters to choose from, and how many to ask now."""
        voters, live = self._voters, self._voters.generations.live
        self._answers = {process: at for process, at in self._answers.items() if at >= live[1].since}
        self._answers[voters.local_id, voters.nodes[voters.local_id].boot_id] = now
        until = self.until()
        for old, new in pairwise(live):
            if new.since > until:
                self._wanted_since = live[-1].since
                answered = old.answered(self._answers, new.since)
                n_questions = self._n_questions(old, len(answered))
                return self._silent(old, answered, now - new.since) if n_questions else [], n_questions
        self._wanted_since = -math.inf
        return [], 0

    def _silent(self, old: Generation, answered: set[str], waited: float) -> list[NodeInfo]:
        alive = self._voters.alive()
        silent = [node for node in alive if old.boots.get(node.id) == node.boot_id and node.id not in answered]
        oldest = oldest_of(old.boots) if isinstance(self._strategy, KeepOldest) and waited < _OLDEST_TIMEOUT else None
        return [node for node in silent if node.id == oldest and not node.is_halted] or silent

    def _n_questions(self, old: Generation, n_answers: int) -> int:
        """Return how many voters of the oldest unconfirmed generation to ask in this step."""
        voters, newest, size = self._voters, self._voters.generations.newest, len(old.boots)
        is_awaited = any(node_id in newest and node_id not in old.boots for node_id in voters.halted)
        if size <= FEW_VOTERS or is_awaited or isinstance(self._strategy, KeepOldest):
            return MOST_QUESTIONS
        if self._compared[0] is not old.boots or self._compared[1] is not newest:
            self._compared = old.boots, newest, sum(map(newest.items().__contains__, old.boots.items()))
        n_gone, n_joined = size - self._compared[2], len(newest) - self._compared[2]
        if n_answers < _ANSWERS_PER_LOSS * n_gone + n_joined - size:
            return MOST_QUESTIONS
        has_suspects = voters.suspected or len(voters.lost) > len(voters.failed())
        return int(n_answers < max(_LEAST_ANSWERS, _ANSWERS_PER_LOSS * n_gone) and not has_suspects)
