"""The cluster client: chooses a worker for each call, and retries on another worker where that is safe.

A *worker* is a node that serves the service in question. A *selector* is a condition on the tags of workers, such as
``"zone=eu"``. The *contract* of a service is its class. A call may have a *key*, and all calls with the same key go to
the same process, the key's *owner*.

This file is the public interface of the client. The calls themselves are made by ``ClusterCaller`` in
``_clients/cluster_caller.py``. It takes a *target*, which is a method together with the options of its calls.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from random import Random
from typing import Any, Literal, Protocol, Unpack, cast, overload

import attrs

from ._clients.all_workers import call_each, check_choice_was_not_needed, node_caller
from ._clients.argument_copies import copied_arguments, sends_arguments
from ._clients.by_name import MethodsByName
from ._clients.cluster_caller import ClusterCaller
from ._clients.jobs.demand import UnseenDemand
from ._clients.middleware import ClientCall
from ._clients.nursery import ClusterNursery, open_cluster_nursery
from ._clients.prewarming import ConnectionPrewarmer, WarmBlock
from ._clients.registries import NodeRegistry, WorkerRegistry
from ._clients.remote_methods import remote_method
from ._clients.statistics import ClientStatistics, NodeCalls
from ._clients.stubs import Stubs, caller_of
from ._clients.targets import Target
from ._core.balancing.balancing import LoadBalancingStrategy
from ._core.balancing.breaker import CircuitBreaker
from ._core.balancing.hedging import HedgePolicy
from ._core.balancing.resilience import RetryPolicy
from ._core.balancing.warm_policy import WarmPolicy
from ._core.scheduling.load_limit import LoadLimit
from ._middleware.middleware import Middleware, check_middleware
from ._net.endpoint import Endpoint
from ._tasks.channels.subscriptions import EventStream, Listeners
from ._util.blocks import Block
from ._util.checks import policy_or_none
from ._util.concurrency.threads import check_run
from .config import RpcConfig
from .errors import NoWorkers, RpcNetError
from .events import ClusterEvent, NodeInfo
from .selectors import Selector
from .services import definition_of

__all__ = ["ClientHost", "ClientOwner", "ClusterClient"]


@attrs.frozen(eq=False)
class ClientHost:
    """What a client needs from its node."""

    registry: NodeRegistry
    """Where workers are looked up."""
    listeners: Listeners
    """Where the client registers callbacks, to be told when a node changes."""
    endpoint: Endpoint
    """Owns the connections."""
    config: RpcConfig
    """The limits of the RPC layer."""
    rng: Random
    """The client's own random generator."""
    rtt: Callable[[str], float | None] = attrs.field(default=lambda _node_id: None)
    """Estimates the round-trip time to a node."""
    own_tags: Callable[[], Mapping[str, str]] = dict
    """Returns the tags of the client's node; empty for a client without a node."""
    own_id: str = ""
    """The id of the client's node; empty for a client without a node."""
    own_services: Callable[[], Collection[str]] = tuple
    """Returns the names of the services of the client's node, even while that node drains."""
    hooks: tuple[Middleware[ClientCall], ...] = ()
    """The node's own middleware for all of its clients. It runs outside of each client's middleware."""
    demand: UnseenDemand = attrs.field(factory=UnseenDemand, kw_only=True)
    """Counts the calls that wait in the clients and have not been reported to any worker."""
    unreachable_for: Callable[[], float] = attrs.field(default=lambda: 0.0, kw_only=True)
    """Returns the seconds for which no node has been reachable; always 0 for a member of the cluster."""


class ClientOwner(Protocol):
    """The object that gives a client its :class:`ClientHost`: a :class:`Node`, or a stand-in for a node."""

    def _client_host(self) -> ClientHost: ...


class ClusterClient:
    """Calls the services of a cluster.

    Args:
        node: the node whose registry and connections are used. Programs that are not nodes get a client from
            :func:`connect_cluster`.
        balancing: chooses among the matching workers; by default the owner of a key, and otherwise the least busy.
        retry: when a failed attempt is retried.
        hedge: when a slow call is also sent to a second worker; by default, never.
        breaker: ejects a worker after a fixed number of failures, so that calls avoid it for a while. By default, a
            worker is only ejected if it fails more often than the other workers.
        limit: how many calls may be in flight on each worker, and how many may wait; None for the workers' own limits.
        middleware: runs around every call of this client, the outermost first; see :class:`Middleware`.

    Raises:
        ConfigError: a policy has the wrong type.
        TypeError: ``node`` is not a node.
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
        if not hasattr(node, "_client_host"):
            raise TypeError(
                f"ClusterClient takes a Node, not {type(node).__name__}: use ClusterClient(node, balancing=strategy), "
                "or connect_cluster(seeds) in a program that is not a node"
            )
        self._host = host = node._client_host()  # noqa: SLF001 - a client and its node are one component
        middleware = (*host.hooks, *check_middleware(middleware))
        self._caller = ClusterCaller(
            host, balancing=balancing, retry=retry, hedge=hedge, breaker=breaker, limit=limit, middleware=middleware
        )
        self._registry = host.registry
        self._prewarmer = ConnectionPrewarmer(host.endpoint)
        self._stubs = Stubs(self._caller, host.config)
        self._blocking: Any = None
        """Caches the result of ``rpcnet.ext.sync.current_node()``, if this is the client of a node."""
        self._by_name = MethodsByName(host.config)
        self.workers: WorkerRegistry = WorkerRegistry(
            host.registry, self._caller.choose_among, self._caller.view_of, host.endpoint.pump.clock.current_time
        )
        """The nodes that serve something, and how many calls of this client are in flight on each."""

    @property
    def name(self) -> str:
        """The name of the node or program that makes the calls."""
        return self._caller.name

    @property
    def registry(self) -> NodeRegistry:
        """Every node with its state and metadata, as this client sees it."""
        return self._registry

    def events(self, *kinds: type[ClusterEvent]) -> AbstractAsyncContextManager[EventStream]:
        """Subscribe to cluster events; see :meth:`Node.events`."""
        return self._registry.subscribe(*kinds)

    def statistics(self) -> ClientStatistics:
        """Return the counters of this client."""
        caller = self._caller
        calls, retries, failures = caller.counts
        ejections = caller.watch.ejections
        return ClientStatistics(
            calls=calls,
            retries=retries,
            failures=failures,
            per_node={node_id: NodeCalls(*counts) for node_id, counts in caller.counts_by_node().items()},
            hedges=caller.hedges,
            hedges_won=caller.hedges_won,
            ejected=tuple(dict.fromkeys(ejection.node.id for ejection in ejections.current.values())),
            ejections=ejections.count,
            avoided=tuple(
                (ejection.node.name, ejection.method, ejection.reason.value) for ejection in ejections.current.values()
            ),
            waiting=caller.waiting.for_room,
            shed=caller.waiting.shed,
            cold=caller.cold,
            warm=self._prewarmer.kept(),
            waiting_calls=caller.waiting.by_service(),
            reported_calls=caller.waiting.by_service(reported=True),
            waiting_reasons=caller.waiting.by_reason(),
            spill_overs=caller.spill_overs,
        )

    def stub[T](
        self,
        service: Callable[..., T],
        *,
        timeout: float | None = None,
        where: str | Selector = "",
        node: str | None = None,
        key: str | None = None,
        wait_for_worker: float = 0.0,
        metadata: Mapping[str, str] | None = None,
    ) -> T:
        """Return a typed proxy: it has the service's methods, and each call of one goes to a worker.

        Args:
            service: a class, protocol or abstract class decorated with :func:`rpcnet.service`.
            timeout: seconds that each call may take, with its retries; it then raises ``DeadlineExceeded``.
            where: a selector over the tags of the workers.
            node: the name or id of a single node to call.
            key: calls with the same key go to the same process. It replaces a key that the method declares.
            wait_for_worker: seconds to wait while no worker matches; 0 raises immediately.
            metadata: a ``dict[str, str]`` that is sent with every call. The handler reads it from
                ``current_call().metadata``.

        Raises:
            ConfigError: the class is not a service, or an option is wrong.
        """
        options: dict[str, object] = {}
        if key is not None:
            options["key"] = self._caller.checked_key(key)
        if where != "":
            options["where"] = Selector.parse(where)
        if node is not None:
            options["node"] = node
        if wait_for_worker != 0:
            options["wait_for_worker"] = wait_for_worker
        return self._stubs.make(service, timeout, metadata, **options)

    async def _call_without_middleware(self, method: Any, *args: object) -> Any:
        """Call a unary method of a stub on behalf of rpcnet itself.

        The call skips the application's middleware, which might ask for a user's token, or add one.
        """
        # `is_inside_layers` marks a call as having passed the middleware already, so the caller does not run it.
        return await self._caller.call(method.target.changed(is_inside_layers=True), *args)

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
            concurrency: how many children run concurrently; the others queue. None for no limit.
            cleanup_timeout: seconds that the handlers of cancelled children get to finish; the block waits for them.

        Raises:
            ConfigError: an argument is wrong; raised by the call itself, before ``async with``.
        """
        stub_of = functools.partial(self.stub, wait_for_worker=wait_for_worker)
        where = Selector.parse(where)
        return open_cluster_nursery(stub_of, where, concurrency, cleanup_timeout, thread=self._caller.thread)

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
        name = definition_of(service).name
        selector = Selector.parse(where)
        block = WarmBlock(
            prewarmer=self._prewarmer,
            workers=lambda: self._registry.snapshot().workers(name, selector),
            subscribe=self._registry.subscribe,
            policy=policy_or_none("policy", policy, WarmPolicy) or WarmPolicy(),
            interval=self._host.config.idle_timeout / 3,  # Often enough that no connection is closed as idle.
            salt=self._host.rng.getrandbits(32),
        )
        return Block(block.kept(), "async with client.keep_warm(...):", self._caller.thread)

    @sends_arguments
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
            key: as for :meth:`stub`.
            wait_for_worker: seconds to wait while no worker matches.

        Raises:
            StatusError: the call failed.
            NoWorkers: no matching node serves the method.
        """
        key = self._caller.checked_key(key)
        target = self._by_name.target(method, args, where=where, node=node, key=key, wait_for_worker=wait_for_worker)
        return await caller_of(self._caller, target, self._host.config)(*args)

    @overload
    async def call_all_workers(
        self,
        method: str,
        /,
        *args: object,
        where: str | Selector = "",
        within: float | None = None,
        concurrency: int = 256,
        processes: Literal["one", "all"] | None = None,
    ) -> dict[NodeInfo, Any]: ...
    @overload
    async def call_all_workers[*Ts, T](
        self,
        method: Callable[[Any, Unpack[Ts]], Coroutine[Any, Any, T]],
        /,
        *args: *Ts,
        where: str | Selector = "",
        within: float | None = None,
        concurrency: int = 256,
        processes: Literal["one"] | None = None,
    ) -> dict[NodeInfo, T | RpcNetError]: ...
    @overload
    async def call_all_workers[*Ts, T](
        self,
        method: Callable[[Any, Unpack[Ts]], Coroutine[Any, Any, T]],
        /,
        *args: *Ts,
        where: str | Selector = "",
        within: float | None = None,
        concurrency: int = 256,
        processes: Literal["all"],
    ) -> dict[NodeInfo, list[T] | RpcNetError]: ...
    @sends_arguments
    async def call_all_workers(
        self,
        method: Any,
        /,
        *args: object,
        where: str | Selector = "",
        within: float | None = None,
        concurrency: int = 256,
        processes: Literal["one", "all"] | None = None,
    ) -> dict[NodeInfo, Any]:
        """Call a method on every matching worker, and collect the answers. A checkpoint.

        ``await client.call_all_workers(Printing.flush, where="floor=2", within=5)``. Every member that serves the
        service is called, even if it is slow, suspected or not ready. A node that drains, has left or has failed serves
        nothing.

        Args:
            method: a method of a service class, or a name such as ``"service.method"`` to call without the contract.
            args: the arguments.
            where: a selector over the tags of the workers.
            within: seconds after which the answers so far are returned, without an error; None to wait for all of them.
            concurrency: how many workers are called concurrently.
            processes: ``"one"`` to call one worker process of each node, or ``"all"`` to call every process. With
                ``"all"``, a node's result is a list with one result for each process, or the error of the first process
                that has failed. The choice is required if a node has several processes.

        Returns:
            A dictionary with the :class:`NodeInfo` of each node as the key, and as the value its result or the
            :class:`RpcNetError` that its call raised; empty if no worker matches. A node that did not answer in time
            has :class:`DeadlineExceeded`.

        Raises:
            ConfigError: an argument is wrong, the method has a stream, or ``processes`` is missing.
            NoWorkers: this client knows of no worker, and reaches no node that could tell it of one.
        """
        check_run(self._caller.thread)
        selector = Selector.parse(where)
        if isinstance(method, str):
            target = self._by_name.target(method, args, where=selector)
        else:
            remote = remote_method(method, self.stub).narrowed(selector)
            target = remote.target
            remote.check_unary()

        # The calls start later, in other tasks, and the application could change the arguments in the meantime.
        args, _ = copied_arguments(target.codec, args, {})

        def call(pinned: Target) -> Awaitable[Any]:
            return cast("Awaitable[Any]", caller_of(self._caller, pinned, self._host.config)(*args))

        call_node = node_caller(self._host.endpoint, target, call, processes)
        nodes = self._all_workers(target)
        results = await call_each(nodes, call_node, method=target.full_name, within=within, concurrency=concurrency)
        if processes is None:
            check_choice_was_not_needed(results)
        return results

    def _all_workers(self, target: Target) -> tuple[NodeInfo, ...]:
        """Return every member that serves a method, or raise ``NoWorkers`` if this client cannot know them."""
        service_name, _ = target.name
        members = self._host.registry.snapshot()
        nodes = members.all_workers(service_name, target.where)
        if not nodes and (not members.nodes or self._host.unreachable_for()):
            # An empty result would claim that nobody serves the service.
            raise NoWorkers(
                f"cannot call {target.full_name} on all workers: this client reaches no node of its cluster"
            )
        return nodes
