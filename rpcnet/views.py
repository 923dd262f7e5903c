"""Read-only views of a node for applications: membership, registry, workers. All are based on immutable snapshots."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import get_args

import attrs
import trio

from ._core.balancing.balancing import WorkerView
from ._core.balancing.load_estimator import ReportedLoads
from ._core.detector.detector import DetectorSnapshot
from ._core.partition.partition import PartitionSnapshot
from ._core.registry.snapshots import RegistrySnapshot
from ._tasks.bus import Bus
from ._tasks.channels.snapshots import MembershipSnapshot, RefusedAddress, nodes_of
from ._tasks.channels.subscriptions import EventStream, SubscriptionHub
from ._util.blocks import Block
from ._util.checks import flattened
from .errors import ConfigError, NoWorkers
from .events import ClusterEvent, NodeInfo, NodeState, PartitionStatus
from .selectors import Selector

__all__ = ["ClusterHealth", "ClusterMembership", "NodeRegistry", "PartitionView", "WorkerRegistry"]

_REFUSED_FOR = 120.0


@attrs.frozen
class PartitionView:
    """Whether the cluster is partitioned, as this node saw it at one moment."""

    status: PartitionStatus
    """Which side this node is on, by the last ``PartitionDetected`` or ``PartitionHealed``; initially ``WHOLE``."""
    reachable: tuple[NodeInfo, ...]
    """The nodes that are currently alive, including this one, sorted by id."""
    unreachable: tuple[NodeInfo, ...]
    """The members of the last stable point that have failed, or did not refute a suspicion in time, sorted by id."""
    since: float
    """When ``status`` last changed, in Trio time."""
    is_suspected: bool
    """Whether many nodes were lost at once, and their fate is not yet known."""
    has_quorum: bool
    """Whether the currently reachable nodes satisfy the strategy; without one, whether they are more than half."""
    writable: bool
    """Whether this node may do what only one side of a partition may do.

    True with a quorum; after a loss of the quorum, only once nothing has changed for ``stable_after``. Always true if
    ``PartitionConfig.strategy`` is None.
    """


@attrs.frozen
class ClusterHealth:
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
    """Seconds that this node's event loop stalls at times, rounded to the class that it reports to other nodes."""
    partition: PartitionStatus
    """Which side of a partition this node is on."""
    writable: bool
    """Whether this node may do what only one side of a partition may do."""
    is_reachable: bool = True
    """Whether other nodes reach this node's address; False for two minutes after one reported a closed port."""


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

        From 0 to about 3 while the node is not suspected (based on the latest probe), up to the threshold while it is
        suspected, and infinite after it has failed or left; 0 for this node and for unknown nodes.
        """
        snapshot = self._bus.latest(DetectorSnapshot)
        is_judged = node_id != self.local.id and any(node.id == node_id for node in self.members())
        return snapshot.phi(node_id, trio.current_time()) if snapshot is not None and is_judged else 0.0

    def rtt(self, node_id: str) -> float | None:
        """Return the round-trip time to a node in seconds, without a ping: a recent measurement, or an estimate.

        Estimates come from coordinates (Vivaldi; Dabek et al. 2004), which nodes learn from probes and share by gossip.
        For a new node, they become accurate within about a minute. None if nothing is known about the node yet; 0 for
        this node.
        """
        if node_id == self.local.id:
            return 0.0
        snapshot = self._bus.latest(DetectorSnapshot)
        return None if snapshot is None else snapshot.rtt(node_id)

    @property
    def partition(self) -> PartitionView:
        """Whether the cluster is partitioned, and which nodes are on this side."""
        last = self._bus.latest(PartitionSnapshot)
        if last is None:
            raise RuntimeError("the node is not running: use it inside its `async with` block")
        return PartitionView(
            status=last.status,
            reachable=tuple([node for node in self.members() if node.state is NodeState.ALIVE]),
            unreachable=last.lost,
            since=last.since,
            is_suspected=last.is_suspected,
            has_quorum=last.has_quorum,
            writable=self.writable,
        )

    @property
    def has_quorum(self) -> bool:
        """Whether the currently reachable nodes are enough for ``PartitionConfig.strategy``."""
        last = self._bus.latest(PartitionSnapshot)
        return last is not None and last.has_quorum

    @property
    def writable(self) -> bool:
        """Whether this node may do what only one side of a partition may do.

        True while the cluster is whole, and on the side that the strategy chose. It becomes False as soon as too many
        nodes fail to refute a suspicion, and True again when enough have been back for a while. It is also False before
        the node runs and after it has left. rpcnet only reports this: the application decides what a node that is not
        writable rejects.
        """
        last, membership = self._bus.latest(PartitionSnapshot), self._bus.latest(MembershipSnapshot)
        has_left = membership is None or membership.local.state is NodeState.LEFT
        return last is not None and last.writable and not has_left

    @property
    def health(self) -> ClusterHealth:
        """A summary: members by state, slow nodes, and whether the cluster is whole."""
        nodes, partition, refused = self.members(), self.partition, self._bus.latest(RefusedAddress)
        states = Counter(node.state for node in nodes)
        slow = [node.name for node in nodes if node.state is NodeState.ALIVE and node.is_degraded]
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
        )


class NodeRegistry:
    """Every node with its state and metadata."""

    def __init__(self, bus: Bus, hub: SubscriptionHub) -> None:
        self._latest = bus.latest
        self._peek: Callable[[], RegistrySnapshot | None] = partial(bus.latest, RegistrySnapshot)
        self._hub = hub

    def snapshot(self) -> RegistrySnapshot:
        """Return an immutable snapshot of the registry."""
        snapshot = self._peek()
        if snapshot is None:
            raise RuntimeError("the node is not running: use it inside its `async with` block")
        return snapshot

    def crowded(self, now: float) -> dict[str, float]:
        """Return, by node id, how many calls a node reports above twice the average of the other nodes."""
        told = self._latest(ReportedLoads)
        return {} if told is None else told.crowded(len(self.snapshot().workers(None, Selector())), now)

    def nodes(self) -> tuple[NodeInfo, ...]:
        """Return every remembered node, sorted by name."""
        return self.snapshot().nodes

    def alive(self) -> tuple[NodeInfo, ...]:
        """Return the nodes that are alive and not suspected, sorted by name."""
        return self.snapshot().alive()

    def get(self, id_or_name: str) -> NodeInfo | None:
        """Return one node; None if it is unknown."""
        return self.snapshot().get(id_or_name)

    def where(self, selector: str | Selector) -> tuple[NodeInfo, ...]:
        """Return the matching nodes that can receive calls, sorted by name.

        Raises:
            ConfigError: the selector is malformed; the message names the column.
        """
        return tuple([node for node in self.snapshot().where(Selector.parse(selector)) if node.is_usable])

    async def wait_for(
        self, n: int, *, where: str | Selector = "", state: NodeState = NodeState.ALIVE
    ) -> tuple[NodeInfo, ...]:
        """Wait until at least ``n`` nodes match, and return all that do. A checkpoint.

        Args:
            n: the number of nodes; a node counts itself.
            where: a selector over their tags.
            state: the state they must be in.

        Raises:
            RuntimeError: the node or client has stopped, so no more nodes will be seen.
        """
        selector = Selector.parse(where)

        def matching() -> tuple[NodeInfo, ...]:
            return tuple(node for node in self.nodes() if node.state is state and selector.matches(node.tags))

        async with self.subscribe() as events:
            while len(found := matching()) < n:
                if await anext(events, None) is None:
                    raise RuntimeError("the node has stopped, or the client was closed")
        await trio.lowlevel.checkpoint()
        return found

    def subscribe(self, *kinds: type[ClusterEvent]) -> AbstractAsyncContextManager[EventStream]:
        """Subscribe to events of these kinds, or of all kinds if none is given; see ``Node.events``.

        Raises:
            ConfigError: a kind is not a class of events.
        """
        wanted = tuple(member for kind in flattened(kinds) for member in get_args(kind) or [kind])  # as for isinstance
        for kind in wanted:
            if not isinstance(kind, type) or not (issubclass(kind, ClusterEvent) or kind is object):
                raise ConfigError(f"events: {kind!r} is not a class of events, such as rpcnet.NodeFailed")
        usage = "async with node.events() as events:"
        return Block(self._subscribe(wanted if kinds else (ClusterEvent,)), usage, self._hub.thread)

    @asynccontextmanager
    async def _subscribe(self, kinds: tuple[type[ClusterEvent], ...]) -> AsyncGenerator[EventStream, None]:
        mailbox = self._hub.subscribe(kinds, self.nodes())
        try:
            yield EventStream(mailbox)
        finally:
            self._hub.unsubscribe(mailbox)


class WorkerRegistry:
    """The nodes that serve something, and how many calls of a client are in flight on each."""

    def __init__(
        self,
        registry: NodeRegistry,
        choose: Callable[[tuple[NodeInfo, ...]], NodeInfo],
        view: Callable[[tuple[NodeInfo, ...]], WorkerView],
    ) -> None:
        self._registry = registry
        self._choose = choose
        self._view = view

    def workers(self, where: str | Selector = "") -> tuple[NodeInfo, ...]:
        """Return the matching nodes that serve something: the alive ones or, if there are none, the suspected ones."""
        return self._registry.snapshot().workers(None, Selector.parse(where))

    def worker_count(self, where: str | Selector = "") -> int:
        """Return the number of :meth:`workers`."""
        return len(self.workers(where))

    def select_worker(self, where: str | Selector = "") -> NodeInfo:
        """Return the worker that the client would call next.

        Raises:
            NoWorkers: no worker matches.
        """
        workers = self._registry.snapshot().ready_workers(None, Selector.parse(where))
        if not workers:
            raise NoWorkers(f"no live node serves anything where {str(where)!r}")
        return self._choose(workers)

    def active_calls(self, node_id: str) -> int:
        """Return how many calls of the client are in flight on a worker."""
        return self._view(()).active_calls(node_id)

    def load(self, node_id: str) -> int:
        """Return an estimate of the calls in flight on a worker, from this client and all others.

        It is based on the answers of the last second and, for overloaded workers, on the load that they report by
        gossip.
        """
        return self._view(()).load(node_id)

    def latency(self, node_id: str) -> float | None:
        """Return how many seconds calls to a worker take, as measured by this client; None without recent calls."""
        return self._view(()).latency(node_id)
