"""When a node that has drained says goodbye.

A voter that leaves is removed from all generations. After a few quick departures, one lost host is half of an old
generation, and halts the cluster. The others cannot keep counting a node that has left: another side may have heard of
its departure too. So the node stays, and votes for its side, until such generations have expired.

The rules of this file:

* A node stays if voters are missing, and its side needs its vote. It then stays until they have no vote, because other
  nodes may be waiting to leave as well.
* A host may have vanished unnoticed. So a node also stays while an old generation could not bear a loss without it,
  and the newest one could.
* It stays a second longer, because the generations of other nodes expire at slightly different times.
* It does not stay if that cannot help: if it is halted or alone, or if the voters have no generations.
* It stays for twelve seconds at most.
* Nothing here changes how votes are counted. To all nodes, this is a node that was stopped later.
"""

from __future__ import annotations

import math

from rpcnet.quorum import QuorumStrategy

from .partition import PartitionSnapshot

CHECK_INTERVAL = 0.25
"""Seconds between two calls of :meth:`Departure.must_wait`."""
_MARGIN = 1.0
_LONGEST = 12.0  # fits into the documented limit of a shutdown, without taking time from service objects
_BEARS_A_LOSS = 3


class Departure:
    """Decides for one node that wants to leave since ``now``."""

    def __init__(self, local_id: str, strategy: QuorumStrategy | None, now: float) -> None:
        self._local_id = local_id
        self._strategy = strategy
        self._deadline = now + _LONGEST
        self._needed_at = -math.inf

    def must_wait(self, seen: PartitionSnapshot, now: float) -> bool:
        missing = [*seen.suspected, *(node.id for node in seen.lost)]
        is_alone = len(seen.voters) - len(missing) <= 1
        if is_alone or not (seen.writable and seen.is_renewing) or now >= self._deadline:
            return False
        if self._is_needed(seen, missing):
            self._needed_at = now
        return now < self._needed_at + _MARGIN

    def _is_needed(self, seen: PartitionSnapshot, missing: list[str]) -> bool:
        own = [generation for generation in seen.generations.live if self._local_id in generation.boots]
        if any(map(seen.generations.has_vote, missing)):
            is_spare = all(generation.has_quorum(self._strategy, [*missing, self._local_id]) for generation in own)
            if self._needed_at > -math.inf or not is_spare:
                return True
        return any(1 < len(generation.boots) <= _BEARS_A_LOSS < len(seen.generations.newest) for generation in own)
