"""Which voters a node asks to confirm its generations (``generations.py``), and how soon.

A node needs these answers when it is short of CPU time, and often all nodes are. If each asked a quorum after every
change, N² datagrams would make them later still. But an old generation must be confirmed before half of its voters are
gone, or one silent host halts the cluster.

The rules of this file:

* Nothing here decides what counts as confirmed. Asking less can only delay that.
* Questions are piggybacked on probes, and their answers on acks, which costs no datagram.
* A node sends further questions only while its oldest unconfirmed generation has fewer answers than its changes pay
  for: four for each voter that is gone, and one for two that have joined. So a majority has answered when an eighth of
  the voters are gone, or their number has doubled, and a change costs the same in a cluster of any size.
* Any change pays for eight answers, which is a majority of up to 15 voters.
* There is no such limit while a halted member waits for the generation to expire, so that it can be vouched for.
* With ``KeepOldest``, the oldest voter decides, so only that one is asked. If it is gone, all others must answer.
"""

from __future__ import annotations

import math
from itertools import pairwise

from rpcnet.events import NodeInfo, NodeState
from rpcnet.quorum import KeepOldest, QuorumStrategy

from .generations import Generation
from .sides import oldest_of
from .standings import Standing
from .voters import Voters

_LEAST_ANSWERS = 8
_ANSWERS_PER_LOSS = 4
_JOINS_PER_ANSWER = 2


class Confirmations:
    """The answers that a writable node has collected from its voters."""

    def __init__(self, voters: Voters, strategy: QuorumStrategy | None) -> None:
        self._voters, self._strategy = voters, strategy
        self._answers: dict[tuple[str, int], float] = {}  # see Generations.confirmed_until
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
        answered = {
            node_id
            for (node_id, boot), at in self._answers.items()
            if at >= replaced_at and old.boots.get(node_id) == boot
        }
        is_by_age = isinstance(self._strategy, KeepOldest)
        is_awaited = any(self._is_alive(node_id) and node_id not in old.boots for node_id in self._voters.halted)
        if not (is_by_age or is_awaited) and len(answered) >= self._paid_for(old):
            return []
        alive = self._voters.alive()
        silent = [node for node in alive if old.boots.get(node.id) == node.boot_id and node.id not in answered]
        oldest = oldest_of(old.boots) if is_by_age else None
        return [node for node in silent if node.id == oldest and not node.is_halted] or silent

    def _is_alive(self, node_id: str) -> bool:
        return self._voters.nodes[node_id].state is NodeState.ALIVE

    def _paid_for(self, old: Generation) -> int:
        newest = self._voters.generations.newest
        n_kept = len(old.boots.items() & newest.items())
        n_gone, n_joined = len(old.boots) - n_kept, len(newest) - n_kept
        return max(_LEAST_ANSWERS, _ANSWERS_PER_LOSS * n_gone + n_joined // _JOINS_PER_ANSWER)
