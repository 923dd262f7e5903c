"""A client of a cluster for programs that are not members; it follows the registry of one node at a time.

The rules of this file:

* When the followed node drains, dies or becomes unreachable, the client follows another one: any that is known to be
  alive, in random order, then the seeds.
* The known state is kept until another node has sent its own, so calls continue in the meantime.
* Connections to a node that is reported as failed, left or restarted are closed, as a member would do.
* Once a node was followed, the client never gives up. If no node could be followed in a round, or only briefly, there
  is a pause.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from random import Random
from typing import cast

import attrs
import trio
from trio.lowlevel import enable_ki_protection

from ._assembly.client_port import ClientParts, ClientSettings, Route, first_to_answer, open_client_port
from ._assembly.common import check_seeds, child
from ._builtin.cluster import Cluster
from ._clients.middleware import ClientCall
from ._clients.one_peer import OnePeer, OnePeerCaller
from ._clients.stubs import make_stub
from ._clients.targets import Target
from ._core.balancing.balancing import LoadBalancingStrategy
from ._core.balancing.breaker import CircuitBreaker
from ._core.balancing.hedging import HedgePolicy
from ._core.balancing.in_flight_limiter import LoadLimit
from ._core.balancing.load_estimator import NO_REPORTS, ReportedLoads
from ._core.balancing.redialling import DialKey, Redialling
from ._core.balancing.resilience import RetryPolicy
from ._core.registry.following import ClusterReport, FollowedCluster, ReportKind
from ._net.environment import current_environment
from ._net.security.identity import Security
from ._net.seeds.seeds import Seed, SeedBook, SeedSource
from ._tasks.bus import Bus
from ._tasks.lifetime import serving
from ._tasks.subscriptions import SubscriptionHub
from ._util.blocks import Block
from ._util.checks import policy_or_none
from ._util.middleware import Middleware
from .client import ClientHost, ClusterClient
from .config import RpcConfig, SupervisionConfig
from .errors import ConfigError, JoinError, RpcNetError, Unavailable
from .events import ClusterEvent, NodeFailed, NodeLeft, NodeReplaced
from .selectors import Selector
from .views import NodeRegistry

__all__ = ["connect_cluster"]

log = logging.getLogger("rpcnet.client")
_ONCE = RetryPolicy(max_attempts=1)
_MIN_FOLLOWED = 1.0
"""The minimum number of seconds that a node must have been followed for the next round to start immediately."""
_ROUNDS: DialKey = ("", None)
_NONE_FOLLOWED = Unavailable("no node could be followed")
_ASK_INTERVAL = 30.0
"""Seconds between two queries of the seed sources, plus or minus a fifth."""


def connect_cluster(
    seeds: Sequence[str | SeedSource],
    *,
    name: str | None = None,
    security: Security | None = None,
    config: RpcConfig | None = None,
    balancing: LoadBalancingStrategy | None = None,
    retry: RetryPolicy | None = None,
    hedge: HedgePolicy | None = None,
    breaker: CircuitBreaker | None = None,
    limit: LoadLimit | None = None,
    middleware: Iterable[Middleware[ClientCall]] = (),
) -> AbstractAsyncContextManager[ClusterClient]:
    """Open a client of a cluster without becoming a member of it.

    ``async with rpcnet.connect_cluster(["10.0.0.1:7946"]) as client: printing = client.stub(Printing)``. The client
    works like that of a node: it sees every node with its services, balances, retries and avoids suspected nodes. But
    it is invisible to the cluster: it takes no part in gossip, is not probed, and uses its own UDP port only for
    outgoing connections.

    Entering is a checkpoint. It tries the seeds in order, starting the next one after half a second, and follows the
    first that answers: the client then learns everything that this node learns, a moment later. When the node drains,
    dies or becomes unreachable, the client follows another node that it knows to be alive, or else a seed. Until it
    finds one, it keeps calling the nodes that it last knew. Leaving closes all connections without waiting.

    When a node fails, calls to it end as soon as the followed node reports the failure, or after
    ``config.silence_timeout``; calls that are safe to repeat are retried on other nodes. An unreachable node is
    reconnected in the background, while calls go to others.

    Args:
        seeds: where to find nodes: addresses, ``"host:port"``, and everything else that :class:`Node` accepts. Names,
            files and other sources are queried while entering, for at most ``config.connect_timeout``, and every 30
            seconds after that. All nodes must use the same address family, IPv4 or IPv6, which is detected while
            entering.
        name: the name in the client's certificate; default ``"client-<6 random letters>"`` or, with
            :meth:`Security.files`, the one in the given certificate.
        security: the credentials and what is verified; default :meth:`Security.default`.
        config: limits and timeouts.
        balancing: chooses among the matching workers; default ``LeastConnections()``.
        retry: when a failed attempt is retried; default ``RetryPolicy()``.
        hedge: when a slow call is also sent to a second worker; default never.
        breaker: when a failing worker is avoided for a while; default never.
        limit: how many calls may be in flight on each worker, and how many may wait; default the workers' own limits.
        middleware: runs around every call, the outermost first; see :class:`Middleware`.

    Raises:
        ConfigError: an argument is wrong; raised by the call itself, before ``async with``.
        SecurityError: the security settings do not permit this address or this name.
        JoinError: no seed could be followed; the message lists each with its answer.
        NodeCrashed: the client failed internally, which is a bug.
    """
    checked = check_seeds(seeds)
    if not checked:
        raise ConfigError("seeds: must name at least one node")
    settings = ClientSettings.checked(name=name, security=security, config=config, retry=retry, middleware=middleware)
    policy_or_none("hedge", hedge, HedgePolicy)
    policy_or_none("breaker", breaker, CircuitBreaker)
    policy_or_none("limit", limit, LoadLimit)
    make = functools.partial(ClusterClient, balancing=balancing, hedge=hedge, breaker=breaker, limit=limit)
    return Block(_connected(checked, settings, make), "async with rpcnet.connect_cluster(...) as client:")


@attrs.define(eq=False, kw_only=True)
class _ClusterLink(ClientParts):
    """The parts of a running client of a cluster."""

    book: SeedBook
    """The sources of the seeds, which are queried again periodically."""
    seeds: Sequence[Route]
    answers: dict[str, str]
    """The answer of each seed that could not be followed."""
    config: RpcConfig
    rng: Random
    bus: Bus
    hub: SubscriptionHub
    registry: NodeRegistry
    _followed: FollowedCluster = attrs.field(factory=FollowedCluster)
    _rounds: Redialling = attrs.field(init=False)
    _has_result: trio.Event = attrs.field(factory=trio.Event)
    _has_begun: bool = False
    _begun_at: float = 0.0

    @classmethod
    def make(
        cls, book: SeedBook, seeds: Sequence[Route], answers: dict[str, str], config: RpcConfig, rng: Random
    ) -> _ClusterLink:
        """Return a link that starts with these seeds.

        Args:
            book: the sources of the seeds.
            seeds: the routes to them.
            answers: the reasons why other seeds cannot be reached.
            config: limits.
            rng: the client's random generator.
        """
        supervision = SupervisionConfig()
        bus, hub = Bus(supervision.inbox_size), SubscriptionHub(supervision.subscription_size)
        link = cls(
            endpoints=list(dict.fromkeys(route.endpoint for route in seeds)),
            book=book,
            seeds=seeds,
            answers=answers,
            config=config,
            rng=rng,
            bus=bus,
            hub=hub,
            registry=NodeRegistry(bus, hub),
        )
        hub.thread = link.endpoint.pump.thread
        bus.post(link._followed.snapshot())
        return link

    def __attrs_post_init__(self) -> None:
        """Create the backoff for the pauses between rounds."""
        self._rounds = Redialling(self.config.reconnect_min, self.config.reconnect_max, child(self.rng))

    def _client_host(self) -> ClientHost:
        return ClientHost(self.registry, self.hub.listeners, self.endpoint, self.config, child(self.rng))

    def start_more(self, nursery: trio.Nursery) -> None:
        """Start following a node, and querying the sources of the seeds."""
        nursery.start_soon(self._keep_following, name="rpcnet cluster link")
        if not self.book.is_static:
            nursery.start_soon(self._query_sources, name="rpcnet seeds of a client")

    async def enter(self) -> None:
        """Wait until a seed is followed. A checkpoint.

        Raises:
            JoinError: no seed could be followed; the message lists each with its answer.
        """
        await self._has_result.wait()
        if not self._has_begun:
            listed = "; ".join(f"{seed}: {answer}" for seed, answer in self.answers.items())
            raise JoinError(f"no node of the cluster could be reached: {listed}", self.answers)

    def close(self) -> None:
        """Close the ports and end all subscriptions."""
        super().close()
        self.hub.close()

    async def _query_sources(self) -> None:
        while True:
            await trio.sleep(_ASK_INTERVAL * self.rng.uniform(0.8, 1.2))
            routes = [Route(self.endpoint, address) for address in await self.book.addresses()]
            if routes and len(self.endpoints) == 1:
                self.seeds = routes

    # --- following

    @enable_ki_protection
    async def _keep_following(self) -> None:
        while True:
            has_followed = await self._round(self._routes())
            if not self._has_begun:
                self._has_result.set()
                return
            now = trio.current_time()
            if has_followed and now - self._begun_at >= _MIN_FOLLOWED:
                self._rounds.succeeded(_ROUNDS)
            else:
                self._rounds.failed(_ROUNDS, _NONE_FOLLOWED, now)
                await trio.sleep(self._rounds.pause(_ROUNDS, now))

    def _routes(self) -> list[Route]:
        """Return the nodes to follow next, the best first.

        The address of a seed may belong to a new node by now, so it is also tried without the name of the old one.
        """
        nodes = list(self._followed.snapshot().alive())
        self.rng.shuffle(nodes)
        return [*[Route(self.endpoint, node.address, node.name) for node in nodes], *self.seeds]

    async def _round(self, routes: Sequence[Route]) -> bool:
        """Follow the first available node until that ends; return whether there was one."""
        left = list(routes)
        while left:
            winner, failures = await first_to_answer(left)
            for route, error in failures.items():
                self._log_failure(route, str(error))
            if winner is None:
                return False
            if await self._follow(winner):
                return True
            left = [route for route in left if route is not winner and route not in failures]
        return False

    async def _follow(self, route: Route) -> bool:
        """Follow a node until that ends; return whether it ever sent its complete state."""
        has_state = trio.Event()
        async with trio.open_nursery() as nursery:

            @enable_ki_protection
            async def limit() -> None:
                with trio.move_on_after(self.config.connect_timeout):
                    await has_state.wait()
                    return
                self._log_failure(route, f"sent no state within {self.config.connect_timeout:g} s")
                nursery.cancel_scope.cancel()

            nursery.start_soon(limit)
            try:
                await self._listen(route, has_state)
                self._log_failure(route, "is draining, and accepts no followers")
            except RpcNetError as error:
                self._log_failure(route, str(error))
            nursery.cancel_scope.cancel()
        return has_state.is_set()

    async def _listen(self, route: Route, has_state: trio.Event) -> None:
        caller = OnePeerCaller(route.endpoint, OnePeer(route.address, route.name), _ONCE, child(self.rng))
        target = functools.partial(Target, where=Selector())
        stub = cast("Cluster", make_stub(caller, Cluster, self.config, target))
        self._followed.begin()
        async with stub.watch() as watched:
            async for news in watched:
                self._apply(news, route.name or route.address)
                if news.kind is ReportKind.LAST_PIECE:
                    self._begin(route)
                    has_state.set()

    def _begin(self, route: Route) -> None:
        """Record which node is followed."""
        self._begun_at = trio.current_time()
        if not self._has_begun:
            self._has_begun = True
            self.keep_only(route.endpoint)
            self.seeds = [seed for seed in self.seeds if seed.endpoint is route.endpoint]
            self._has_result.set()

    def _log_failure(self, route: Route, answer: str) -> None:
        if not self._has_begun:
            self.answers[route.address] = answer
        log.info("the cluster is not followed through %s: %s", route.name or route.address, answer)

    def _apply(self, news: ClusterReport, source: str) -> None:
        events = self._followed.take(news, source, trio.current_time())
        self.bus.post(self._followed.snapshot())
        loads = None if news.kind is ReportKind.LAST_PIECE else self.bus.latest(ReportedLoads)
        for event in events:
            loads = (loads or NO_REPORTS).after(event)
            self.hub.publish(event)
            self._close_connections(event)
        self.bus.post(loads or NO_REPORTS)

    def _close_connections(self, event: ClusterEvent) -> None:
        """Close the connections to a node that is gone; one that was merely forgotten may still be alive."""
        match event:
            case NodeFailed(node=node) if self._followed.knows(node.id):
                self.endpoint.cut(node.name, node.boot_id, f"{node.name} was declared failed")
            case NodeLeft(node=node):
                self.endpoint.cut(node.name, node.boot_id, f"{node.name} has left")
            case NodeReplaced(node=node):
                self.endpoint.cut(node.name, node.boot_id - 1, f"{node.name} was restarted")


@asynccontextmanager
async def _connected(
    seeds: list[Seed], settings: ClientSettings, make: Callable[..., ClusterClient]
) -> AsyncGenerator[ClusterClient, None]:
    environment = current_environment()
    rng = environment.rng()
    book = SeedBook(seeds, environment=environment, rng=rng)
    addresses = await book.addresses(within=settings.config.connect_timeout)
    routes, failures, _ = await open_client_port(addresses, settings, environment, rng, may_connect_elsewhere=True)
    answers = book.answers() | failures
    if not routes:
        listed = "; ".join(f"{seed}: {answer}" for seed, answer in answers.items())
        raise JoinError(f"no node of the cluster could be reached: {listed}", answers)
    link = _ClusterLink.make(book, routes, answers, settings.config, rng)
    async with serving(link, link.enter):
        yield make(link, retry=settings.retry, middleware=settings.middleware)
