"""The views of the cluster that nodes and clients share: all nodes, and the workers among them.

Neither class stores the cluster itself. Whenever the cluster changes, a new ``RegistrySnapshot`` is published on the
*bus*, through which the tasks of a node exchange their state. The methods here read the latest snapshot.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial, wraps
from typing import get_args

import trio

from rpcnet._core.balancing.affinity import owners_of
from rpcnet._core.balancing.balancing import WorkerView
from rpcnet._core.balancing.ejections import KEYS_STAY
from rpcnet._core.balancing.load_estimator import ReportedLoads
from rpcnet._core.registry.snapshots import RegistrySnapshot
from rpcnet._services.keys import checked_key
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.subscriptions import EventStream, SubscriptionHub
from rpcnet._util.blocks import Block
from rpcnet._util.checks import flattened
from rpcnet.errors import ConfigError, NoWorkers
from rpcnet.events import ClusterEvent, NodeInfo, NodeState
from rpcnet.selectors import Selector
from rpcnet.services import definition_of


def _internal[**P](n_parts: int, advice: str) -> Callable[[Callable[P, None]], Callable[P, None]]:
    """Decorate a constructor that only rpcnet calls, with ``n_parts`` arguments.

    An application that calls it with another number of arguments gets the advice, instead of the names of internals.
    """

    def decorate(init: Callable[P, None]) -> Callable[P, None]:
        @wraps(init)
        def checked(*args: P.args, **named: P.kwargs) -> None:
            if len(args) + len(named) != 1 + n_parts:  # The 1 is `self`.
                raise TypeError(f"a {type(args[0]).__name__} is not created directly: {advice}")
            init(*args, **named)

        return checked

    return decorate


class NodeRegistry:
    """Every node with its state and metadata. Get it from ``node.registry`` or ``client.registry``."""

    @_internal(2, "use node.registry or client.registry")
    def __init__(self, bus: Bus, hub: SubscriptionHub) -> None:
        self._latest = bus.latest
        self._peek: Callable[[], RegistrySnapshot | None] = partial(bus.latest, RegistrySnapshot)
        self._hub = hub
        # A node sets this function, which waits until the node has confirmed its quorum. A client has no quorum.
        self._await_proof: Callable[[], Awaitable[None]] | None = None

    def snapshot(self) -> RegistrySnapshot:
        """Return an immutable snapshot of the registry."""
        snapshot = self._peek()
        if snapshot is None:
            raise RuntimeError("the node is not running: use it inside its `async with` block")
        return snapshot

    def crowded(self, now: float) -> dict[str, float]:
        """Return, by node id, how many calls a node reports above twice the average of the other nodes.

        Clients add this excess to their estimates of the load, so that balancing avoids overloaded workers.
        """
        reports = self._latest(ReportedLoads)
        return {} if reports is None else reports.crowded(len(self.snapshot().workers(None, Selector())), now)

    def _gossiped_loads(self, now: float) -> dict[str, int]:
        """Return the loads that nodes report by gossip, by node id. The clients of this registry use them."""
        reports = self._latest(ReportedLoads)
        return {} if reports is None else reports.calls(now)

    def _reported_load(self, node_id: str, now: float) -> int:
        """Return the load that a node reports by gossip; 0 without a current report. ``_builtin/admin.py`` uses it."""
        report = (self._latest(ReportedLoads) or ReportedLoads()).by_node.get(node_id)
        return 0 if report is None or report.until < now else report.calls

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
            # The content of an event does not matter: each event is only a reason to look at the nodes again.
            while len(nodes := matching()) < n:
                if await anext(events, None) is None:
                    raise RuntimeError("the node has stopped, or the client was closed")
        if self._await_proof is not None:
            # Programs call `wait_for` to wait for a majority of the nodes, and expect their node to be writable then.
            # That also needs the node to have confirmed that it reaches this majority, its quorum.
            await self._await_proof()
        await trio.lowlevel.checkpoint()
        return nodes

    def subscribe(self, *kinds: type[ClusterEvent]) -> AbstractAsyncContextManager[EventStream]:
        """Subscribe to events of these kinds, or of all kinds if none is given; see ``Node.events``.

        Raises:
            ConfigError: a kind is not a class of events.
        """
        # Tuples and unions of classes are accepted, as by `isinstance`.
        wanted = tuple(member for kind in flattened(kinds) for member in get_args(kind) or [kind])
        for kind in wanted:
            if not isinstance(kind, type) or not (issubclass(kind, ClusterEvent) or kind is object):
                raise ConfigError(f"events: {kind!r} is not a class of events, such as rpcnet.NodeFailed")
        usage = "async with node.events() as events:"
        return Block(self._subscribe(wanted if kinds else (ClusterEvent,)), usage, self._hub.thread)

    @asynccontextmanager
    async def _subscribe(self, kinds: tuple[type[ClusterEvent], ...]) -> AsyncGenerator[EventStream]:
        mailbox = self._hub.subscribe(kinds, self.nodes())
        try:
            yield EventStream(mailbox)
        finally:
            self._hub.unsubscribe(mailbox)


class WorkerRegistry:
    """The nodes that serve something, and how many calls of a client are in flight on each.

    Get it from ``node.workers`` or ``client.workers``. Each ``node_id`` may also be the name of a node.
    """

    @_internal(4, "use node.workers, or ClusterClient(node, balancing=strategy).workers")
    def __init__(
        self,
        registry: NodeRegistry,
        choose: Callable[[tuple[NodeInfo, ...]], NodeInfo],
        view: Callable[[tuple[NodeInfo, ...]], WorkerView],
        now: Callable[[], float] = trio.current_time,
    ) -> None:
        self._registry = registry
        self._choose = choose  # Applies the client's balancing strategy.
        # Returns what that strategy may know, given the workers to choose from. The result can also be asked about any
        # other node, so the methods below pass no workers.
        self._view = view
        self._now = now  # A client passes a function that works in any thread.

    def workers(self, where: str | Selector = "") -> tuple[NodeInfo, ...]:
        """Return the matching nodes that serve something: the alive ones or, if there are none, the suspected ones."""
        # None stands for any service.
        return self._registry.snapshot().workers(None, Selector.parse(where))

    def worker_count(self, where: str | Selector = "") -> int:
        """Return the number of :meth:`workers`."""
        return len(self.workers(where))

    def select_worker(self, where: str | Selector = "") -> NodeInfo:
        """Return the worker that the client would call next.

        Raises:
            NoWorkers: no worker matches.
        """
        # Unlike `workers`, this avoids the nodes that say that they are not ready for calls.
        workers = self._registry.snapshot().ready_workers(None, Selector.parse(where))
        if not workers:
            raise NoWorkers(f"no live node serves anything where {str(where)!r}")
        return self._choose(workers)

    def owners(
        self, service: Callable[..., object] | str, key: object, where: str | Selector = ""
    ) -> tuple[NodeInfo, ...]:
        """Return the nodes among which the keys of a service are divided, in the order of one key.

        The first node owns the key, and the second node gets the key if the owner fails. The result is empty if no node
        serves the service. It only depends on the registry, and not on load or on the outcomes of this client's calls.
        It follows readiness, draining and suspicion as a call does. Any task or thread may call this method.

        Args:
            service: a class decorated with :func:`rpcnet.service`, or the name of a service.
            key: a str, an int, bytes, a UUID or a member of an enum.
            where: the selector of the calls with this key; with ``PreferZone(then=ConsistentHash())``, the zone.

        Raises:
            ConfigError: the class is not a service, the value cannot be a key, or the selector is malformed.
        """
        name = service if isinstance(service, str) else definition_of(service).name
        text = checked_key(key)
        candidates = self._registry.snapshot().key_owners(name, Selector.parse(where), self._now() - KEYS_STAY)
        return owners_of(text, candidates)

    def active_calls(self, node_id: str) -> int:
        """Return how many calls of the client are in flight on a worker."""
        return self._view(()).active_calls(self._id_of(node_id))

    def load(self, node_id: str) -> int:
        """Return an estimate of the calls in flight on a worker, from this client and all others.

        It is based on the answers of the last second and, for overloaded workers, on the load that they report by
        gossip.
        """
        return self._view(()).load(self._id_of(node_id))

    def latency(self, node_id: str) -> float | None:
        """Return how many seconds calls to a worker take, as measured by this client; None without recent calls."""
        return self._view(()).latency(self._id_of(node_id))

    def _id_of(self, id_or_name: str) -> str:
        node = self._registry.get(id_or_name)
        return id_or_name if node is None else node.id
