"""Which voters a node asks to confirm its generations (``generations.py``), and how soon.

A node needs these answers when it is short of CPU time, and often all nodes are. If each asked a quorum after every
change, N² datagrams would make them later still. But an old generation must be confirmed before half of its voters are
gone, or one silent host halts the cluster.

The rules of this file:

* Nothing here decides what counts as confirmed. Asking less can only delay that.
* Questions are piggybacked on probes, and their answers on acks, which costs no datagram.
* Further questions are sent only if the members change faster than that. When a tenth of the voters of the oldest
  unconfirmed generation are gone, each further loss requires ten answers, so a majority has answered at 15 %. Ten
  joins count as one loss. A change therefore costs the same in a cluster of any size.
* A generation of up to 16 voters is confirmed immediately: its majority takes fewer questions than gossip sends.
* So is one whose expiry a halted member awaits, because no node vouches for that member before.
* With ``KeepOldest``, the oldest voter decides, so only that one is asked. If it is gone, all others must answer.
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
_ANSWERS_PER_LOSS = 10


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

    def collect(self, now: float) -> list[NodeInfo]:
        """Begin or continue to collect answers; return the voters whose answers cannot wait for a probe."""
        voters, live = self._voters, self._voters.generations.live
        self._answers = {process: at for process, at in self._answers.items() if at >= live[1].since}
        self._answers[voters.local_id, voters.nodes[voters.local_id].boot_id] = now
        until = self.until()
        for old, new in pairwise(live):
            if new.since > until:
                self._wanted_since = live[-1].since
                return self._overdue(old, new.since)
        self._wanted_since = -math.inf
        return []

    def _overdue(self, old: Generation, replaced_at: float) -> list[NodeInfo]:
        answered = old.answered(self._answers, replaced_at)
        if len(answered) >= self._n_required(old):
            return []
        alive = self._voters.alive()
        silent = [node for node in alive if old.boots.get(node.id) == node.boot_id and node.id not in answered]
        oldest = oldest_of(old.boots) if isinstance(self._strategy, KeepOldest) else None
        return [node for node in silent if node.id == oldest and not node.is_halted] or silent

    def _n_required(self, old: Generation) -> int:
        """Return how many voters of an unconfirmed generation should have answered by now."""
        voters, newest, size = self._voters, self._voters.generations.newest, len(old.boots)
        is_awaited = any(node_id in newest and node_id not in old.boots for node_id in voters.halted)
        if size <= FEW_VOTERS or is_awaited or isinstance(self._strategy, KeepOldest):
            return size
        if self._compared[0] is not old.boots or self._compared[1] is not newest:
            self._compared = old.boots, newest, sum(map(newest.items().__contains__, old.boots.items()))
        n_gone, n_joined = size - self._compared[2], len(newest) - self._compared[2]
        return _ANSWERS_PER_LOSS * n_gone + n_joined - size
