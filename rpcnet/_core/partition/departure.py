"""Decides how long a node that is shutting down delays its departure, because the cluster still needs its vote.

The *voters* are the nodes whose majority decides whether the cluster is *writable* or *halted*. Each change of the
members begins a new *generation* of voters, and the cluster needs a quorum in every generation that has not yet expired
(``generations.py``). A voter that leaves is removed from all generations.

That is dangerous during a scale-in. Suppose that an old generation is ``a b c d``, and that the host of a has vanished.
If c and d now leave, the lost node is half of that generation, and the cluster may halt. The other nodes cannot simply
keep counting c and d, because the other side of a partition may have heard of their departure too. So c and d stay, and
vote for their side, until the old generation has expired.

The rules of this file:

* The first reason to stay is a known loss: voters are *missing* (suspected or failed), and some generation would have
  no quorum without this node. Once the node has been needed, it stays until the missing voters have no vote any more,
  because other nodes may be waiting to leave as well.
* The second reason is a loss that nobody has noticed yet. If this node leaves a generation of two or three voters, at
  most two remain, and one vanished host may cost them their quorum. So the node waits for such a generation to expire.
  That only helps if the newest generation has at least four voters, so that three remain.
* The node stays a second longer than needed, because generations expire at slightly different times on other nodes.
* The node does not stay if that cannot help: if it is halted or alone, or if the quorum strategy uses no generations.
* The node stays for twelve seconds at most.
* Nothing here changes how votes are counted. To all nodes, this is just a node that was stopped later.
"""

from __future__ import annotations

import math

from rpcnet.quorum import QuorumStrategy

from .partition import PartitionSnapshot

CHECK_INTERVAL = 0.25
"""Seconds between two calls of :meth:`Departure.must_wait`."""
_MARGIN = 1.0
# The longest stay in seconds. It fits into the documented limit of a shutdown, and takes no time from service objects.
_LONGEST = 12.0
_BEARS_A_LOSS = 3  # The fewest voters that keep their quorum whichever of them is lost.


class Departure:
    """Decides when a node may leave that has wanted to since ``now``."""

    def __init__(self, local_id: str, strategy: QuorumStrategy | None, now: float) -> None:
        self._local_id = local_id
        self._strategy = strategy
        self._deadline = now + _LONGEST
        self._needed_at = -math.inf
        """When the node's vote was last needed."""

    def must_wait(self, seen: PartitionSnapshot, now: float) -> bool:
        """Return whether the node must stay longer, given the current state of its partition machine."""
        missing = [*seen.suspected, *(node.id for node in seen.lost)]
        is_alone = len(seen.voters) - len(missing) <= 1
        # ``is_renewing`` says that the voters have generations. Without them, staying cannot help.
        if is_alone or not (seen.writable and seen.is_renewing) or now >= self._deadline:
            return False
        if self._is_needed(seen, missing):
            self._needed_at = now
        return now < self._needed_at + _MARGIN

    def _is_needed(self, seen: PartitionSnapshot, missing: list[str]) -> bool:
        """Return whether the cluster needs this node's vote now; ``missing`` are the suspect and lost voters."""
        voted_in = [generation for generation in seen.generations.live if self._local_id in generation.boots]
        # The first reason to stay: a missing node still has a vote.
        if any(map(seen.generations.has_vote, missing)):
            without_this_node = [*missing, self._local_id]
            is_spare = all(generation.has_quorum(self._strategy, without_this_node) for generation in voted_in)
            was_needed_before = self._needed_at > -math.inf
            if was_needed_before or not is_spare:
                return True
        # The second reason to stay: this node votes in a generation of two or three, and the newest has four or more.
        n_newest = len(seen.generations.newest)
        return any(1 < len(generation.boots) <= _BEARS_A_LOSS < n_newest for generation in voted_in)
