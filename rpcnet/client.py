"""The cluster client: chooses a worker for each call, and retries on another one where that is safe.

The rules of this file:

* The balancing strategy chooses among the nodes that advertise the service and match the selector.
* ``_clients/caller.py`` makes the calls and decides when to retry.
* A node that was unreachable a moment ago is called only if there is no other. So is one that is not ready.
* A node whose version of a method is incompatible with the caller's gets no calls of that method while it runs; see
  ``_core/contracts/compatibility.py``.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from random import Random
from typing import Any, Protocol, TypeVar, TypeVarTuple, Unpack, cast, overload

import attrs
import trio

from ._clients.all_workers import call_each
from ._clients.by_name import MethodsByName
from ._clients.contracts import Incompatible, no_compatible_workers
from ._clients.hedging import HedgingCaller
from ._clients.middleware import ClientCall
from ._clients.nursery import ClusterNursery, open_cluster_nursery
from ._clients.prewarming import ConnectionPrewarmer, WarmBlock
from ._clients.remote_methods import remote_method
from ._clients.stubs import caller_of, make_stub
from ._clients.targets import Request, Route, Target
from ._core.balancing.balancing import LeastConnections, LoadBalancingStrategy, WorkerView
from ._core.balancing.breaker import Breakers, CircuitBreaker, verdict_on
from ._core.balancing.hedging import HedgePolicy
from ._core.balancing.in_flight_limiter import InFlightLimiter, LoadLimit, WaitingCall
from ._core.balancing.resilience import RetryPolicy, RetryState
from ._core.balancing.warm_policy import WarmPolicy
from ._core.calls.bodies import encode_metadata
from ._core.contracts.compatibility import Compatibility, count_arguments, explain
from ._core.registry.readiness import ready_first
from ._core.registry.snapshots import best_of
from ._net.endpoint import Endpoint
from ._tasks.channels.subscriptions import EventStream, Listeners
from ._util.blocks import Block
from ._util.checks import policy_or_none
from ._util.middleware import Middleware
from ._util.threads import check_run
from .config import RpcConfig
from .errors import NoWorkers, ResourceExhausted, RpcNetError, StatusError
from .events import ClusterEvent, NodeInfo
from .selectors import Selector
from .service import definition_of
from .statistics import ClientStatistics, NodeCalls
from .views import NodeRegistry, WorkerRegistry

__all__ = ["ClientHost", "ClientOwner", "ClusterClient"]

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
_MAX_COUNTED_NODES = 4096


@attrs.define(eq=False)
class _Counts:
    done: int = 0
    failed: int = 0


@attrs.frozen(eq=False)
class ClientHost:
    """What a client needs from its node."""

    registry: NodeRegistry
    """Where workers are looked up."""
    listeners: Listeners
    """Notified when a node changes."""
    endpoint: Endpoint
    """Owns the connections."""
    config: RpcConfig
    """Limits."""
    rng: Random
    """The client's own random generator."""
    rtt: Callable[[str], float | None] = attrs.field(default=lambda _node_id: None)
    """Estimates the round-trip time to a node."""
    own_tags: Callable[[], Mapping[str, str]] = dict
    """Returns the tags of the node; empty if there is no node."""


class ClientOwner(Protocol):
    """A :class:`Node`, or what :func:`connect_cluster` uses in place of one."""

    def _client_host(self) -> ClientHost: ...


class ClusterClient(HedgingCaller[NodeInfo]):
    """Calls the services of a cluster.

    Args:
        node: the node whose registry and connections are used. Programs that are not nodes get a client from
            :func:`connect_cluster`.
        balancing: chooses among the matching workers.
        retry: when a failed attempt is retried.
        hedge: when a slow call is also sent to a second worker; None for never.
        breaker: when a failing worker is avoided for a while; None for never.
        limit: how many calls may be in flight on each worker, and how many may wait; None for the workers' own limits.
        middleware: runs around every call of this client, the outermost first; see :class:`Middleware`.

    Raises:
        ConfigError: a policy has the wrong type.
    """

    def __init__(
        self,
        node: ClientOwner,
        *,
        balancing: LoadBalancingStrategy | None = None,
        retry: RetryPolicy | None = None,
        hedge: HedgePolicy | None = None,
        breaker: CircuitBreaker | None = None,
        limit: LoadLimit | None = None,
        middleware: Iterable[Middleware[ClientCall]] = (),
    ) -> None:
        self._host = host = node._client_host()  # noqa: SLF001 - a client and its node are one component
        super().__init__(host.endpoint, retry or RetryPolicy(), host.rng, middleware, hedge=hedge)
        self._balancing = balancing or LeastConnections()
        breaker = policy_or_none("breaker", breaker, CircuitBreaker)
        self._breakers = None if breaker is None else Breakers(breaker)
        limit = policy_or_none("limit", limit, LoadLimit)
        self._limiter = None if limit is None else InFlightLimiter(limit)
        self._registry = host.registry
        self._prewarmer = ConnectionPrewarmer(host.endpoint)
        self._compatibility = Compatibility()
        self._has_policies = breaker is not None or limit is not None
        self._latest_workers = host.registry._peek  # noqa: SLF001 - every call needs it, so it may not take long
        self._active: dict[str, int] = {}
        self._counts: dict[str, _Counts] = {}
        self._by_name = MethodsByName(host.config)
        self.workers: WorkerRegistry = WorkerRegistry(host.registry, self._choose, self._view)
        """The nodes that serve something, and how many calls of this client are in flight on each."""

    @property
    def registry(self) -> NodeRegistry:
        """Every node with its state and metadata, as this client sees it."""
        return self._registry

    def events(self, *kinds: type[ClusterEvent]) -> AbstractAsyncContextManager[EventStream]:
        """Subscribe to cluster events; see :meth:`Node.events`."""
        return self._registry.subscribe(*kinds)

    def statistics(self) -> ClientStatistics:
        """Return the counters of this client."""
        per_node = {
            node_id: NodeCalls(self._active.get(node_id, 0), counts.done, counts.failed)
            for node_id, counts in self._counts.items()
        }
        hedges, hedges_won = self._hedges
        return ClientStatistics(
            calls=self._calls,
            retries=self._retries,
            failures=self._failures,
            per_node=per_node,
            hedges=hedges,
            hedges_won=hedges_won,
            ejected=() if self._breakers is None else self._breakers.ejected,
            ejections=0 if self._breakers is None else self._breakers.ejections,
            waiting=0 if self._limiter is None else self._limiter.waiting,
            shed=0 if self._limiter is None else self._limiter.shed,
            cold=self._cold,
            warm=self._prewarmer.kept(),
        )

    def stub(
        self,
        service: Callable[..., T],
        *,
        where: str | Selector = "",
        node: str | None = None,
        key: str | None = None,
        wait_for_worker: float = 0.0,
        metadata: Mapping[str, str] | None = None,
    ) -> T:
        """Return a typed proxy: it has the service's methods, and each call of one goes to a worker.

        Args:
            service: a class, protocol or abstract class decorated with :func:`rpcnet.service`.
            where: a selector over the tags of the workers.
            node: the name or id of a single node to call.
            key: an affinity key for :class:`ConsistentHash`, which sends calls with the same key to the same worker.
            wait_for_worker: seconds to wait while no worker matches; 0 raises immediately.
            metadata: text by name, sent with every call; the handler reads it from ``current_call().metadata``.

        Raises:
            ConfigError: the class is not a service, or the selector is malformed.
        """
        target = functools.partial(
            Target,
            where=Selector.parse(where),
            node=node,
            key=key,
            wait_for_worker=wait_for_worker,
            metadata=encode_metadata(metadata or {}, self._host.config.max_metadata_bytes),
        )
        return cast("T", make_stub(self, service, self._host.config, target))

    def open_nursery(
        self,
        *,
        where: str | Selector = "",
        wait_for_worker: float = 0.0,
        concurrency: int | None = None,
        cleanup_timeout: float = 5.0,
    ) -> AbstractAsyncContextManager[ClusterNursery]:
        """Open a nursery whose children run on other nodes, with the semantics of a Trio nursery.

        ``async with client.open_nursery(where="gpu") as nursery: nursery.start_soon(Hashing.digest, chunk)``. The block
        ends when all children have finished. If a child fails, the others are cancelled on their nodes, and errors are
        raised in an ``ExceptionGroup``. If a node dies, its children fail, but those with idempotent methods are
        restarted on other nodes.

        Args:
            where: a selector over the tags of the workers.
            wait_for_worker: seconds that a child waits while no worker matches.
            concurrency: how many children run at once; the others queue. None for all.
            cleanup_timeout: seconds that the handlers of cancelled children get to finish; the block waits for them.

        Raises:
            ConfigError: an argument is wrong; raised by the call itself, before ``async with``.
        """
        stub_of = functools.partial(self.stub, wait_for_worker=wait_for_worker)
        where = Selector.parse(where)
        return open_cluster_nursery(stub_of, where, concurrency, cleanup_timeout, thread=self.thread)

    def keep_warm(
        self, service: Callable[..., object], *, where: str | Selector = "", policy: WarmPolicy | None = None
    ) -> AbstractAsyncContextManager[None]:
        """Keep connections to the workers of a service open, so that calls do not wait for a handshake.

        ``async with client.keep_warm(Printing, where="zone=eu"): ...``. Entering is a checkpoint. It returns when the
        first connections are open or have failed, and after ``policy.max_wait`` at the latest. Workers that join later
        are connected too.

        Args:
            service: a class decorated with :func:`rpcnet.service`.
            where: a selector over the tags of the workers.
            policy: how many connections to keep, and how they are opened; default ``WarmPolicy()``.

        Raises:
            ConfigError: the class is not a service, the selector is malformed, or the policy has the wrong type.
        """
        name, selector = definition_of(service).name, Selector.parse(where)
        block = WarmBlock(
            prewarmer=self._prewarmer,
            workers=lambda: self._registry.snapshot().workers(name, selector),
            news=self._registry.subscribe,
            policy=policy_or_none("policy", policy, WarmPolicy) or WarmPolicy(),
            interval=self._host.config.idle_timeout / 3,
            salt=self._rng.getrandbits(32),
        )
        return Block(block.kept(), "async with client.keep_warm(...):", self.thread)

    async def call_worker(
        self,
        method: str,
        /,
        *args: object,
        where: str | Selector = "",
        node: str | None = None,
        key: str | None = None,
        wait_for_worker: float = 0.0,
    ) -> Any:
        """Call a method by name, without its contract: ``await client.call_worker("printing.submit", job)``.

        Arguments are positional. Results are plain values; instances of classes arrive as dictionaries. A checkpoint;
        cancelling it cancels the handler.

        Args:
            method: ``"service.method"``.
            args: the arguments.
            where: a selector over the tags of the workers.
            node: the name or id of a single node to call.
            key: an affinity key for :class:`ConsistentHash`.
            wait_for_worker: seconds to wait while no worker matches.

        Raises:
            StatusError: the call failed.
            NoWorkers: no matching node serves the method.
        """
        target = self._by_name.target(method, args, where=where, node=node, key=key, wait_for_worker=wait_for_worker)
        return await caller_of(self, target, self._host.config)(*args)

    @overload
    async def call_all_workers(
        self,
        method: str,
        /,
        *args: object,
        where: str | Selector = "",
        within: float | None = None,
        concurrency: int = 256,
    ) -> dict[NodeInfo, Any]: ...
    @overload
    async def call_all_workers(
        self,
        method: Callable[[Any, Unpack[Ts]], Coroutine[Any, Any, T]],
        /,
        *args: *Ts,
        where: str | Selector = "",
        within: float | None = None,
        concurrency: int = 256,
    ) -> dict[NodeInfo, T | RpcNetError]: ...
    async def call_all_workers(
        self,
        method: Any,
        /,
        *args: object,
        where: str | Selector = "",
        within: float | None = None,
        concurrency: int = 256,
    ) -> dict[NodeInfo, Any]:
        """Call a method on every matching worker, and collect the answers. A checkpoint.

        ``await client.call_all_workers(Printing.flush, where="floor=2", within=5)``.

        Args:
            method: a method of a service class, or a name such as ``"service.method"`` to call without the contract.
            args: the arguments.
            where: a selector over the tags of the workers.
            within: seconds after which the answers so far are returned, without an error; None to wait for all of them.
            concurrency: how many workers are called at once.

        Returns:
            For each node, its result or the :class:`RpcNetError` that its call raised; empty if no worker matches. A
            node that did not answer in time has :class:`DeadlineExceeded`. Nodes with an incompatible version of the
            method are left out, unless all are incompatible.

        Raises:
            ConfigError: an argument is wrong, or the method has a stream.
        """
        check_run(self.thread)
        selector = Selector.parse(where)
        if isinstance(method, str):
            target = self._by_name.target(method, args, where=selector)
        else:
            remote = remote_method(method, self.stub).narrowed(selector)
            target = remote.target
            remote.check_unary()
        nodes = self._usable(target, len(args)) or self._host.registry.snapshot().workers(target.name[0], target.where)

        def call(node: NodeInfo) -> Awaitable[Any]:
            pinned = caller_of(self, attrs.evolve(target, node=node.id), self._host.config)(*args)
            return cast("Awaitable[Any]", pinned)

        results = await call_each(nodes, call, method=target.full_name, within=within, concurrency=concurrency)
        fitting = self._compatibility.fitting(target.contracted, len(args), nodes)
        return {node: results[node] for node in fitting or nodes}

    # --- counting

    def _begin(self, peer: NodeInfo) -> None:
        if self._has_policies:
            if self._breakers is not None:
                self._breakers.begin(peer, trio.current_time())
            if self._limiter is not None:
                self._limiter.take(peer)
        active, node_id = self._active, peer.id
        active[node_id] = active.get(node_id, 0) + 1

    def _end(self, peer: NodeInfo, error: StatusError | None) -> None:
        active, node_id = self._active, peer.id
        counts = self._counts.get(node_id) or self._count_for(node_id)
        if error is None:
            counts.done += 1
        elif not isinstance(error, Incompatible):
            counts.failed += 1
        left = active[node_id] - 1
        if left:
            active[node_id] = left
        else:
            del active[node_id]
        if self._has_policies:
            if self._breakers is not None:
                self._breakers.end(peer, verdict_on(error), trio.current_time())
            if self._limiter is not None:
                self._limiter.give_back(peer)

    def _count_for(self, node_id: str) -> _Counts:
        """Start counting for a node; at the limit, drop the oldest entry that has no active call."""
        if len(self._counts) >= _MAX_COUNTED_NODES:
            idle = next((counted for counted in self._counts if counted not in self._active), None)
            if idle is not None:
                del self._counts[idle]
        counts = self._counts[node_id] = _Counts()
        return counts

    # --- choosing

    def _choose(self, nodes: tuple[NodeInfo, ...], key: str | None = None) -> NodeInfo:
        return nodes[0] if len(nodes) == 1 else self._balancing.select(self._view(nodes, key))

    def _view(self, nodes: tuple[NodeInfo, ...], key: str | None = None) -> WorkerView:
        host = self._host
        loads = host.endpoint.board.loads(self._registry.crowded, trio.current_time())
        return WorkerView(nodes, self._active, self._rng, host.rtt, key, host.own_tags, loads)

    def _select(self, target: Target, body: bytes, state: RetryState | None = None) -> NodeInfo | None:
        snapshot = self._registry.snapshot()
        if snapshot is not self._workers:
            self._workers = snapshot
            self._routes.clear()
        route = self._routes.get(target)
        if route is not None:
            return route.peer
        if target.node is not None or self._compatibility.known:
            nodes = self._matching(target, body)
        else:
            nodes = snapshot.ready_workers(target.name[0], target.where)
        if len(nodes) == 1 and not (self._has_policies or self._compatibility.known):
            self._routes[target] = Route(nodes[0])
            return nodes[0]
        if target.node is not None:
            return next(iter(self._with_capacity(nodes)), None)
        if self._breakers is not None:
            nodes = self._breakers.candidates(nodes, trio.current_time())
        if self._limiter is not None:
            nodes = self._limiter.free(nodes)
        if state is not None:
            nodes = state.candidates(nodes)
        if self._endpoint.redialling.unreachable:
            avoids = self._endpoint.avoids
            nodes = tuple([node for node in nodes if not avoids(node.address, node.name)]) or nodes
        return self._choose(nodes, target.key) if nodes else None

    def _with_capacity(self, nodes: tuple[NodeInfo, ...]) -> tuple[NodeInfo, ...]:
        return nodes if self._limiter is None else self._limiter.free(nodes)

    def _usable(self, target: Target, n_arguments: int) -> tuple[NodeInfo, ...]:
        """Return the matching workers whose version is compatible, as far as is known."""
        snapshot, (service, _) = self._registry.snapshot(), target.name
        nodes = self._compatibility.fitting(target.contracted, n_arguments, snapshot.workers(service, target.where))
        if nodes or target.contracted not in self._compatibility.known:
            return nodes
        # The other workers are alive, but this call can only go to one that is slow or suspected.
        return best_of(
            self._compatibility.fitting(target.contracted, n_arguments, snapshot.all_workers(service, target.where))
        )

    def _matching(self, target: Target, body: bytes) -> tuple[NodeInfo, ...]:
        """Return the nodes that may receive a call, whatever their load."""
        if target.node is None:
            service, count = target.name[0], count_arguments(body)
            ready = self._registry.snapshot().ready_workers(service, target.where)
            compatible = self._compatibility.fitting(target.contracted, count, ready)
            return compatible or ready_first(self._usable(target, count), service)
        pinned = self._registry.snapshot().get(target.node)
        return (pinned,) if pinned is not None and pinned.is_usable else ()

    def _candidates(self, target: Target, body: bytes) -> tuple[NodeInfo, ...]:
        """Return the matching nodes that currently accept calls."""
        nodes = self._matching(target, body)
        if self._breakers is None or target.node is not None:
            return nodes
        return self._breakers.candidates(nodes, trio.current_time())

    async def _wait_for_peer(self, target: Target, body: bytes) -> NodeInfo:
        until = trio.current_time() + target.wait_for_worker
        node = None
        while node is None:
            if self._limiter is not None and self._matching(target, body):  # they are at their limit
                workers = functools.partial(self._candidates, target, body)
                group = (target.contracted, count_arguments(body), target.where, target.node)
                node = await _wait_for_slot(self._limiter, target.full_name, group, workers, self._host.listeners)
            else:
                await self._wait_for_workers(target, body, until)
            node = node or self._select(target, body)
        return node

    async def _wait_for_workers(self, target: Target, body: bytes, until: float) -> None:
        """Wait until a worker serves the method, however busy it is. A checkpoint.

        Raises:
            NoWorkers: there is none at the deadline.
        """
        with trio.move_on_at(until):
            async with self._host.registry.subscribe() as events:
                while not self._matching(target, body):
                    if await anext(events, None) is None:
                        break  # the node has stopped
                else:
                    return
        raise self._no_workers(target, count_arguments(body))

    async def _peer_for_retry(self, target: Target, body: bytes) -> NodeInfo | None:
        if self._limiter is None or not self._matching(target, body):
            return await super()._peer_for_retry(target, body)
        with suppress(NoWorkers, ResourceExhausted):  # the error of the previous attempt says more
            return await self._wait_for_peer(target, body)
        return None

    async def _compatible_peer(self, request: Request, peer: NodeInfo, refusal: Incompatible) -> NodeInfo | None:
        target, body = request.target, request.body
        here = [node.id for node in self._registry.snapshot().nodes]
        self._compatibility.learn(target.contracted, peer, refusal.boot_id, refusal.limit, here=here)
        self._routes.clear()
        if target.node is not None:
            return None
        return self._select(target, body, request.state) or await self._wait_for_peer(target, body)

    def _no_workers(self, target: Target, n_arguments: int) -> NoWorkers:
        """Return why a call has no worker: none matches, or none has a compatible version."""
        if target.node is not None:
            known = self._host.registry.get(target.node)
            why = "it is unknown" if known is None else f"its state is {known.state.value}"
            return NoWorkers(f"cannot call {target.full_name} on node {target.node!r}: {why}")
        where = f" where {str(target.where)!r}" if str(target.where) else ""
        nodes = self._registry.snapshot().all_workers(target.name[0], target.where)
        limits = self._compatibility.limits(target.contracted, n_arguments, nodes)
        if not limits:
            return NoWorkers(f"no live node serves {target.name[0]}{where}")
        message = f"no live node serves a version of {target.full_name}{where} that is compatible with this call"
        return no_compatible_workers(f"{message}: {explain(limits)}", limits)


async def _wait_for_slot(
    limiter: InFlightLimiter,
    name: str,
    group: Hashable,
    workers: Callable[[], tuple[NodeInfo, ...]],
    listeners: Listeners,
) -> NodeInfo | None:
    """Wait until a worker has a free slot for a call, which must start before its task sleeps again. A checkpoint.

    Args:
        limiter: the client's limiter.
        name: the name of the method, for messages.
        group: identical for all calls that can use the same workers.
        workers: returns the workers that this call can use.
        listeners: called when workers join, leave or change.

    Returns:
        The worker; None if there is no suitable one any more.

    Raises:
        ResourceExhausted: too many calls are waiting, or this one has waited too long; nothing was sent.
    """
    limit, event = limiter.limit, trio.Event()
    call = WaitingCall(group, workers, event.set)
    why = f"every worker for {name} has {limit.max_in_flight} calls of this client in flight"
    if not limiter.wait(call):
        await trio.lowlevel.checkpoint()
        raise ResourceExhausted(f"{why}, and {limit.max_waiting} wait already; see LoadLimit", never_ran=True)
    listeners[limiter.pass_on] = None
    try:
        with trio.move_on_after(limit.max_wait):
            await event.wait()
    except BaseException:
        limiter.leave(call)
        raise
    else:
        node = limiter.claim(call)
    finally:
        if not limiter.waiting:
            listeners.pop(limiter.pass_on, None)
    if node is None and not event.is_set():
        raise ResourceExhausted(f"{why}, and none has ended within {limit.max_wait:g} s; see LoadLimit", never_ran=True)
    return node
