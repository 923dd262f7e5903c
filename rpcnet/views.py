"""Read-only views of a node for applications, such as ``node.membership``.

The tasks of a node post snapshots of their state on the node's bus (``_tasks/bus.py``). A view has no state of its own:
each access reads the latest snapshots. This file also re-exports the views ``node.registry`` and ``node.workers``.

A node that does not answer a ping, called a *probe*, is *suspected*. Unless it *refutes* the suspicion by showing that
it is alive, it is declared failed. If a partition splits the cluster, the *strategy* in ``PartitionConfig`` says which
side has a *quorum*, and so stays *writable*. By default, that is the side with the majority.
"""

from __future__ import annotations

from collections import Counter

import attrs
import trio

from ._clients.registries import NodeRegistry, WorkerRegistry
from ._core.detector.detector import DetectorSnapshot
from ._core.partition.partition import PartitionSnapshot
from ._core.registry.snapshots import RegistrySnapshot
from ._tasks.bus import Bus
from ._tasks.channels.proofs import is_joining, partition_of
from ._tasks.channels.snapshots import MembershipSnapshot, RefusedAddress, nodes_of
from ._util.by_fields import ByFields
from .events import NodeInfo, NodeState, PartitionStatus

__all__ = ["ClusterHealth", "ClusterMembership", "NodeRegistry", "PartitionView", "WorkerRegistry"]

_REFUSED_FOR = 120.0
"""Seconds for which ``ClusterHealth.is_reachable`` stays False after a sign that this node cannot be reached."""


@attrs.frozen(eq=False, repr=False)
class PartitionView(ByFields):
    """Whether the cluster is partitioned, as this node saw it at one moment."""

    status: PartitionStatus
    """Which side this node is on, by the last ``PartitionDetected`` or ``PartitionHealed``; initially ``WHOLE``."""
    reachable: tuple[NodeInfo, ...]
    """The nodes that are currently alive, including this one, sorted by id."""
    unreachable: tuple[NodeInfo, ...]
    """The known members that have failed, or did not refute a suspicion in time, sorted by id."""
    since: float
    """When ``status`` last changed, in Trio time."""
    is_suspected: bool
    """Whether many nodes were lost at once, and their fate is not yet known."""
    has_quorum: bool
    """Whether the currently reachable nodes satisfy the strategy; without a strategy, whether they are a majority."""
    writable: bool
    """Whether this node may do what only one side of a partition may do.

    True while the node has a quorum. After the quorum was lost, it only becomes True again once nothing has changed for
    ``stable_after``. Always True if ``PartitionConfig.strategy`` is None.
    """


@attrs.frozen(eq=False, repr=False)
class ClusterHealth(ByFields):
    """A summary of the cluster, as this node sees it."""

    alive: int
    """Nodes that are alive, including this one."""
    suspect: int
    """Nodes that are suspected."""
    failed: int
    """Nodes that have failed and are still remembered."""
    left: int
    """Nodes that have left and are still remembered."""
    degraded: tuple[str, ...]
    """The names of the nodes that are alive but report that they are slow."""
    stall: float
    """Seconds for which this node's event loop stalls at times, rounded as it is reported to other nodes."""
    partition: PartitionStatus
    """Which side of a partition this node is on."""
    writable: bool
    """Whether this node may do what only one side of a partition may do."""
    is_reachable: bool = True
    """Whether other nodes can reach this node's address; False for two minutes after a sign that they cannot."""
    halt_reason: str = ""
    """A human-readable reason why this node has no quorum, with the missing voters and the remedy; otherwise empty."""


class ClusterMembership:
    """The known members, and how certain this node is that they are alive."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus

    @property
    def local(self) -> NodeInfo:
        """This node, as it describes itself to others."""
        snapshot = self._bus.latest(MembershipSnapshot)
        if snapshot is None:
            raise RuntimeError("the node is not running: use it inside its `async with` block")
        return snapshot.local.info()

    def members(self) -> tuple[NodeInfo, ...]:
        """Return every remembered node, including this one and those that failed or left, sorted by id."""
        return nodes_of(self._bus)

    def phi(self, node_id: str) -> float:
        """Return how unlikely a node's silence would be if it were alive, as -log10 of the probability.

        While the node is not suspected, the value comes from the latest probe, and is from 0 to about 3. While it is
        suspected, the value may grow up to the threshold at which the node is declared failed. After it has failed or
        left, the value is infinite. It is 0 for this node itself, and for unknown nodes.

        Args:
            node_id: the id or the name of the node.
        """
        snapshot = self._bus.latest(DetectorSnapshot)
        node_id = self._id_of(node_id)
        is_other_member = node_id != self.local.id and any(node.id == node_id for node in self.members())
        if snapshot is None or not is_other_member:
            return 0.0
        return snapshot.phi(node_id, trio.current_time())

    def rtt(self, node_id: str) -> float | None:
        """Return the round-trip time to a node in seconds, without a ping: a recent measurement, or an estimate.

        Estimates come from coordinates (Vivaldi; Dabek et al. 2004), which nodes learn from probes and share by gossip.
        For a new node, they become accurate within about a minute. None if nothing is known about the node yet; 0 for
        this node.

        Args:
            node_id: the id or the name of the node.
        """
        node_id = self._id_of(node_id)
        if node_id == self.local.id:
            return 0.0
        snapshot = self._bus.latest(DetectorSnapshot)
        return None if snapshot is None else snapshot.rtt(node_id)

    def _id_of(self, id_or_name: str) -> str:
        """Return the id of a node. An unknown id or name is returned unchanged."""
        registry = self._bus.latest(RegistrySnapshot)
        node = None if registry is None else registry.get(id_or_name)
        return id_or_name if node is None else node.id

    @property
    def partition(self) -> PartitionView:
        """Whether the cluster is partitioned, and which nodes are on this side."""
        snapshot = self._bus.latest(PartitionSnapshot)
        if snapshot is None:
            raise RuntimeError("the node is not running: use it inside its `async with` block")
        return PartitionView(
            status=snapshot.status,
            reachable=tuple([node for node in self.members() if node.state is NodeState.ALIVE]),
            unreachable=snapshot.lost,
            since=snapshot.since,
            is_suspected=snapshot.is_suspected,
            has_quorum=snapshot.has_quorum,
            writable=self.writable,
        )

    @property
    def has_quorum(self) -> bool:
        """Whether the currently reachable nodes are enough for ``PartitionConfig.strategy``."""
        snapshot = self._bus.latest(PartitionSnapshot)
        return snapshot is not None and snapshot.has_quorum

    @property
    def writable(self) -> bool:
        """Whether this node may do what only one side of a partition may do.

        True while the cluster is whole, and on the side that the strategy chose. It becomes False as soon as too many
        nodes fail to refute a suspicion, and True again when enough have been back for a while. It is also False before
        the node runs and after it has left. rpcnet only reports this: the application decides what a node that is not
        writable rejects.

        With ``StaticQuorum`` and ``LeaseQuorum``, it is only True while the quorum has answered recently. Each read
        checks that against the clock, so read it immediately before each write. With ``LeaseQuorum`` and
        ``join="required"``, it is False until the node has joined.
        """
        # The posted snapshot still says `writable` after the quorum's latest answer has become too old. So this
        # property uses `partition_of`, which checks the clock. `partition` and `has_quorum` above can read the posted
        # snapshot directly, because that check changes neither the status nor `has_quorum`.
        partition = partition_of(self._bus)
        membership = self._bus.latest(MembershipSnapshot)
        has_left = membership is None or membership.local.state is NodeState.LEFT
        return partition is not None and partition.writable and not has_left and not is_joining(self._bus)

    @property
    def health(self) -> ClusterHealth:
        """A summary: members by state, slow nodes, and whether the cluster is whole."""
        nodes = self.members()
        partition = self.partition
        refused = self._bus.latest(RefusedAddress)
        states = Counter(node.state for node in nodes)
        slow = [node.name for node in nodes if node.state is NodeState.ALIVE and node.is_degraded]
        snapshot = partition_of(self._bus)
        halt_reason = "" if snapshot is None else snapshot.halt_reason
        if is_joining(self._bus):
            halt_reason = "it has not joined its cluster yet; check its seeds"
        return ClusterHealth(
            alive=states[NodeState.ALIVE],
            suspect=states[NodeState.SUSPECT],
            failed=states[NodeState.FAILED],
            left=states[NodeState.LEFT],
            degraded=tuple(sorted(slow)),
            stall=self.local.stall,
            partition=partition.status,
            writable=partition.writable,
            is_reachable=refused is None or trio.current_time() > refused.at + _REFUSED_FOR,
            halt_reason=halt_reason,
        )
