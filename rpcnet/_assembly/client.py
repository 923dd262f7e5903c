"""Puts together a client that is not a member of a cluster, for ``rpcnet.connect`` and ``rpcnet.connect_cluster``.

The *seeds* are the addresses at which a client first contacts a server or a node. Both functions take the same steps:

1. Look up the seeds with a ``SeedBook``, which queries their sources, such as DNS.
2. Open an *endpoint*: one UDP port with its QUIC connections.
3. Try the *routes* until one answers. A route is an address together with the endpoint from which to dial it.
4. ``connect`` then yields an object that calls this one peer. ``connect_cluster`` instead *follows* the node that has
   answered: a ``ClusterFollower`` mirrors that node's list of members, so that the client can call any member.

There are two variations:

* A port is either IPv4 or IPv6. If the seeds have addresses of both families, the client opens two endpoints, and later
  keeps only the endpoint through which a seed has answered.
* A client without UDP names *relays* instead of seeds. Its port is then a *tunnel*: a WebSocket to a relay, which
  forwards the datagrams to the cluster.

``follows_cluster`` says that the client may later dial other nodes than its seeds.

``is_required`` says that the client must reach a peer before the user's block begins, as with ``connect`` and
``connect_cluster(join="required")``. Such a client may wait longer for lookups, and raises if no peer answers. Any
other client enters the block without a peer, and keeps trying in the background.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager
from random import Random
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from rpcnet._builtin.cluster_follower import ClusterFollower
from rpcnet._clients.jobs.demand import UnseenDemand
from rpcnet._clients.middleware import ClientCall
from rpcnet._clients.one_peer import OnePeer, OnePeerCaller
from rpcnet._clients.registries import NodeRegistry
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._middleware.middleware import Middleware, check_middleware
from rpcnet._net.addresses import is_loopback, parse_address
from rpcnet._net.client_ports import (
    ClientPorts,
    Route,
    allows_other_machines,
    bind_all,
    first_to_answer,
    most_informative,
    resolve_all,
)
from rpcnet._net.endpoint import Endpoint, Role
from rpcnet._net.environment import current_environment
from rpcnet._net.ports import DatagramPort, Environment
from rpcnet._net.relay.urls import RelayUrl
from rpcnet._net.rpc.dialling import SPARE_INTERVAL
from rpcnet._net.security.identity import Security, default_name
from rpcnet._net.seeds.seed_sources import AddressSeed
from rpcnet._net.seeds.seeds import Seed, SeedBook, check_seed
from rpcnet._net.udp.host_names import includes_lookups
from rpcnet._net.udp.udp import RealEnvironment
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.subscriptions import SubscriptionHub
from rpcnet._util.checks import checked
from rpcnet._util.randomness import child
from rpcnet.client import ClientHost, ClusterClient
from rpcnet.config import RpcConfig, SupervisionConfig
from rpcnet.errors import ConfigError, JoinError, SecurityError, Unauthenticated, Unavailable

from .common import checked_config, checked_security, hello_of
from .lifetime import serving

if TYPE_CHECKING:
    from rpcnet._net.relay.port import RelayPort

log = logging.getLogger("rpcnet.client")
_ANY_IPV4 = "127.0.0.1:1"
"""An address for opening an IPv4 port while no seed has an address yet. It is never dialled."""
_LOOKUP_INTERVAL = 1.0
"""Seconds between two lookups of names that do not resolve yet."""


class ClientAssembly:
    """The settings and the parts of a client. The first arguments are the same as for :func:`rpcnet.connect`.

    A worker process makes calls on behalf of its node, and passes three more arguments:

    * ``node`` is the id of that node and its boot id, a number that grows with each restart.
    * ``services`` has the names of the node's services.
    * ``hooks`` is the middleware that the node adds to each of its clients.

    Raises:
        ConfigError: an argument is wrong.
    """

    # `__init__` only checks the settings. The parts are created while connecting, in this order:
    #
    # 1. `connect` or `connect_cluster` sets `_rng`.
    # 2. `_choose_name` sets `name`, just before the ports are opened.
    # 3. Only with relays, `_open_tunnel` sets `_relay` and `_keep_tunnel`.
    # 4. `connect` sets `ports`. For `connect_cluster`, `_create_follower` sets `ports` and all remaining attributes.
    name: str
    ports: ClientPorts
    """The client's endpoints, and the tasks that run them."""
    wait_following: Callable[[], Awaitable[None]]
    """Waits until the client follows its cluster; see ``ClusterFollower.enter``."""
    _rng: Random
    _registry: NodeRegistry
    """The client's view of the cluster's members."""
    _hub: SubscriptionHub
    """Delivers cluster events to their subscribers."""
    _relay: RelayPort | None = None
    _keep_tunnel: Callable[[], Awaitable[None]] | None = None
    """With a relay: the task that keeps the tunnel open."""

    def __init__(
        self,
        *,
        name: str | None,
        security: Security | None,
        config: RpcConfig | None,
        retry: RetryPolicy | None,
        middleware: Iterable[Middleware[ClientCall]],
        node: tuple[str, int] = ("", 0),
        services: Sequence[str] = (),
        hooks: tuple[Middleware[ClientCall], ...] = (),
    ) -> None:
        self._node_id, self._boot_id = node
        self._services = services
        self._hooks = hooks
        self._given_name = checked("name", name or "", str)
        self._security = checked_security(security)
        self.config = checked_config(config)
        self._retry = checked("retry", retry or RetryPolicy(), RetryPolicy)
        self._middleware = tuple(check_middleware(middleware))

    @asynccontextmanager
    async def connect(self, peer: OnePeer, relay: RelayUrl | None = None) -> AsyncGenerator[OnePeerCaller]:
        """Connect to one server or node, or through a relay to a member, and yield the caller for it."""
        environment = current_environment()
        self._rng = environment.rng()
        if relay is None:
            book = SeedBook([AddressSeed(peer.address)], environment=environment, rng=self._rng)
            _, routes, failures = await self._open_seeds(book, environment, follows_cluster=False, is_required=True)
        else:
            _, routes, failures = await self._open_tunnel([relay], environment, wanted=peer.name)
        if not routes:
            # With a relay, `peer.address` is the relay's URL, so both kinds of failures are found under this key.
            reason = failures[peer.address]
            if relay is not None:
                reason = f"the relay {peer.address}: {reason}"
            if self._relay is not None and self._relay.is_refused:
                raise Unauthenticated(reason, never_ran=True)
            raise Unavailable(reason, never_ran=True)
        # The peer must prove the name that the user has asked for, if any.
        routes = [msgspec.structs.replace(route, name=peer.name) for route in routes]
        ports = ClientPorts(endpoints=_endpoints_of(routes), keep_tunnel=self._keep_tunnel)
        self.ports = ports

        async def dial() -> None:
            """Find the first route that answers, and use only that route from now on."""
            nonlocal peer
            winner, refusals = await first_to_answer(routes)
            if winner is None:
                raise most_informative([refusals[route] for route in routes])
            ports.keep_only(winner.endpoint)
            peer = OnePeer(winner.address, peer.name)

        # `serving` runs the ports in the background, and awaits `dial` before the body of the block.
        async with serving(ports, dial, self.name):
            yield OnePeerCaller(ports.endpoint, peer, self._retry, child(self._rng), self._middleware, waits=True)

    @asynccontextmanager
    async def connect_cluster(
        self,
        seeds: Sequence[Seed],
        relays: Sequence[RelayUrl] = (),
        *,
        is_required: bool = True,
        begins_after: trio.Event | None = None,
        **policies: Any,
    ) -> AsyncGenerator[ClusterClient]:
        """Follow a cluster through one of its nodes, and yield a client.

        Args:
            seeds: the sources of the addresses of nodes.
            relays: the relays to use instead of seeds.
            is_required: whether to raise ``JoinError`` if no node answers, instead of trying on in the background.
            begins_after: with this event, the client is yielded immediately, and only connects when the event is set.
            policies: further arguments for ``ClusterClient``.
        """
        environment = current_environment()
        self._rng = environment.rng()
        # Both branches produce the endpoints, the routes to try first, the addresses to keep trying later, and the
        # `answers`. These say for each seed or relay what went wrong, for error messages.
        if relays:
            endpoints, routes, answers = await self._open_tunnel(relays, environment, is_required=is_required)
            # The tunnel itself serves as a source of seeds: its addresses are the members that the relay reaches.
            book = SeedBook([check_seed("seeds", self._relay)], environment=environment, rng=self._rng)
            addresses = [route.address for route in routes]
        else:
            book = SeedBook(seeds, environment=environment, rng=self._rng)
            addresses, routes, failures = await self._open_seeds(
                book, environment, follows_cluster=True, is_required=is_required
            )
            endpoints = _endpoints_of(routes)
            answers = book.answers() | failures
        if not endpoints and not is_required:
            # The names of the seeds may only resolve once a node runs, but the client needs a port now.
            [placeholder], _ = await self._open([_ANY_IPV4], environment, follows_cluster=True, is_required=True)
            endpoints = [placeholder.endpoint]
        if not endpoints:
            listed = "; ".join(f"{seed}: {answer}" for seed, answer in answers.items())
            raise JoinError(f"no {'relay' if relays else 'node'} of the cluster could be reached: {listed}", answers)

        retry_addresses = None if is_required else addresses
        follower = self._create_follower(
            endpoints, book, routes, answers, retry_addresses=retry_addresses, begins_after=begins_after
        )
        # Usually, entering waits until a node is followed. With `begins_after`, the caller waits for that itself.
        async with serving(follower, follower.enter if begins_after is None else trio.lowlevel.checkpoint):
            # The assembly takes the place of a node for the client, which calls `_client_host`.
            yield ClusterClient(self, retry=self._retry, middleware=self._middleware, **policies)

    def _create_follower(
        self,
        endpoints: list[Endpoint],
        book: SeedBook,
        routes: list[Route],
        answers: dict[str, str],
        *,
        retry_addresses: list[str] | None,
        begins_after: trio.Event | None,
    ) -> ClusterFollower:
        """Create the client's registry, and the follower that fills it.

        Args:
            endpoints: one endpoint, or one for each address family.
            book: the sources of the seeds, which the follower queries again later.
            routes: the routes to try first.
            answers: what has gone wrong with each seed so far.
            retry_addresses: the addresses to keep trying if no route answers; None to give up in that case.
            begins_after: as for :meth:`connect_cluster`.
        """
        supervision = SupervisionConfig()
        bus = Bus(supervision.inbox_size)
        self._hub = SubscriptionHub(supervision.subscription_size)
        self._registry = NodeRegistry(bus, self._hub)
        self._demand = UnseenDemand()  # Counts the calls that wait in this client, and that no serving node knows of.
        follower = ClusterFollower(
            endpoints=endpoints,
            keeps_trying=retry_addresses,
            keep_tunnel=self._keep_tunnel,
            begins_after=begins_after,
            book=book,
            seeds=routes,
            answers=answers,
            config=self.config,
            rng=self._rng,
            bus=bus,
            hub=self._hub,
            demand=self._demand,
        )
        self.ports = follower  # A follower is also a `ClientPorts`: it runs the endpoints.
        self._hub.thread = follower.endpoint.pump.thread  # The thread of this Trio run.
        self.wait_following = follower.enter
        return follower

    def _unreachable_for(self) -> float:
        """Return the seconds since the client has lost the whole cluster; 0 for a client that follows no cluster."""
        return self.ports.unreachable_for() if isinstance(self.ports, ClusterFollower) else 0.0

    def _client_host(self) -> ClientHost:
        """Return what a ``ClusterClient`` would otherwise get from its node."""
        return ClientHost(
            registry=self._registry,
            listeners=self._hub.listeners,
            endpoint=self.ports.endpoint,
            config=self.config,
            rng=child(self._rng),
            own_id=self._node_id,
            own_services=lambda: self._services,
            hooks=self._hooks,
            demand=self._demand,
            unreachable_for=self._unreachable_for,
        )

    async def _open_seeds(
        self, book: SeedBook, environment: Environment, *, follows_cluster: bool, is_required: bool
    ) -> tuple[list[str], list[Route], dict[str, str]]:
        """Look up the addresses of the seeds, and open the ports for them. A checkpoint.

        Returns:
            The addresses of the seeds; the routes to them; and the reason for each address without a route.
        """
        timeout = self.config.connect_timeout
        deadline = trio.current_time() + timeout
        # With the default timeout, which equals SPARE_INTERVAL, a name that does not resolve fails immediately, because
        # it is usually mistyped. With a longer timeout, the name is looked up again: that user wants to wait for the
        # server, and the name of a container only resolves once the container runs.
        waits_for_names = is_required and timeout > SPARE_INTERVAL
        has_warned = False
        while True:
            addresses = await book.addresses(within=timeout, needs_one=self._outwaits_lookups(is_required=is_required))
            routes, failures = await self._open(
                addresses, environment, follows_cluster=follows_cluster, is_required=is_required
            )
            if routes or not waits_for_names or trio.current_time() + _LOOKUP_INTERVAL > deadline:
                _note_retry(environment, None)
                return addresses, routes, failures
            reasons = "; ".join((book.answers() | failures).values())
            if not has_warned:
                log.warning("there is no address to connect to yet: %s; the client waits up to %g s", reasons, timeout)
                has_warned = True
            _note_retry(environment, reasons)
            await trio.sleep(_LOOKUP_INTERVAL)

    async def _open(
        self, addresses: Sequence[str], environment: Environment, *, follows_cluster: bool, is_required: bool
    ) -> tuple[list[Route], dict[str, str]]:
        """Choose the name, and open the ports that are needed to connect to some addresses. A checkpoint.

        Args:
            addresses: the addresses to connect to.
            environment: resolves names and opens ports.
            follows_cluster: whether the client will later dial other nodes than these, as ``connect_cluster`` does.
            is_required: whether the client must reach a peer now.

        Returns:
            The routes to the addresses, the preferred routes first; and the reason for each address without a route.

        Raises:
            ConfigError: the name is too long, or no port could be opened for the resolved addresses.
            SecurityError: the security settings do not permit the name or the addresses.
        """
        security = self._choose_name()
        # The port may be bound to loopback only, unless the client may later have to reach nodes on other machines.
        may_be_local = not (follows_cluster and allows_other_machines(security))
        needs_one = self._outwaits_lookups(is_required=is_required)
        resolved = await resolve_all(addresses, environment, within=self.config.connect_timeout, needs_one=needs_one)
        ips_by_address = resolved.ips
        # There is at most one port for each address family. The key says whether the family is IPv6.
        ports: dict[bool, DatagramPort] = {}
        endpoints: dict[bool, Endpoint] = {}
        try:
            all_ips = [ip for ips in ips_by_address.values() for ip in ips]
            await bind_all(ports, all_ips, environment, security, may_be_local=may_be_local)
            for is_ipv6, port in ports.items():
                endpoints[is_ipv6] = self._endpoint(port, environment, security, follows_cluster=follows_cluster)
        except BaseException:
            for port in ports.values():
                port.close()
            raise
        # Give the results of the lookups to the endpoints, so that the first dial need not wait for DNS again.
        for endpoint in endpoints.values():
            for address, ips in ips_by_address.items():
                host, _ = parse_address(address)
                endpoint.names.remember(host, ips)
        # An address gets one route for each family in which it resolves.
        routes: list[Route] = []
        for address, ips in ips_by_address.items():
            families = dict.fromkeys(":" in ip for ip in ips)  # An ordered set, with True for IPv6 and False for IPv4.
            routes += [Route(endpoints[is_ipv6], address) for is_ipv6 in families if is_ipv6 in endpoints]
        if routes and is_required:
            # Names whose lookup has not finished get a route too, because the other seeds may be down. They are tried
            # last, and their dial looks them up again.
            routes += [Route(routes[0].endpoint, address) for address in resolved.late]
        return routes, resolved.failures

    async def _open_tunnel(
        self, relays: Sequence[RelayUrl], environment: Environment, *, wanted: str = "", is_required: bool = True
    ) -> tuple[list[Endpoint], list[Route], dict[str, str]]:
        """Choose the name, and open a tunnel through one of the relays. A checkpoint.

        Args:
            relays: the relays.
            environment: the access to the network. It must be real, because a simulation has no relays.
            wanted: the name of the only member to connect to; empty for any.
            is_required: whether to give up if no relay can be used now.

        Returns:
            A list with the endpoint of the tunnel, which is empty if the client has given up; the routes to the members
            that the relay reaches; and the reason for each relay that could not be used.
        """
        from rpcnet._net.relay.port import RelayPort  # noqa: PLC0415 - an extra

        if not isinstance(environment, RealEnvironment):
            raise ConfigError(f"{relays[0].text}: a simulation has no relays")
        security = self._choose_name()
        for relay in relays:
            if not is_loopback(relay.address[0]) and not allows_other_machines(security):
                raise SecurityError(f"{relay.text}: a relay on another machine needs RPCNET_SECRET or certificates")
        timeout = self.config.connect_timeout
        port = RelayPort(relays, security, self.name, environment, timeout=timeout, wanted=wanted)
        self._relay = port
        with ExitStack() as on_failure:
            on_failure.callback(port.close)
            deadline = trio.current_time() + timeout
            lookup_timeout = math.inf if self._outwaits_lookups(is_required=is_required) else timeout
            is_open = await port.open(lookup_timeout=lookup_timeout)
            if is_required and not is_open:
                is_open = await port.wait_for_relay(deadline)
            # `port.failures` is empty if any of the relays has worked.
            failures = {url: str(error) for url, error in port.failures.items()}
            if is_open and not port.members:
                # The tunnel is open, but useless. `repr(port)` names the relay that is in use.
                failures[repr(port)] = f"it reaches no member called {wanted!r}" if wanted else "it reaches no member"
            if failures and is_required:
                return [], [], failures
            # Without a `wanted` member, any member will do, so the endpoint is set up as for following the cluster.
            endpoint = self._endpoint(port, port.environment, security, follows_cluster=not wanted)
            on_failure.pop_all()
        port.on_reconnect = endpoint.on_new_path
        self._keep_tunnel = port.run
        return [endpoint], [Route(endpoint, address) for address in port.members], failures

    def _outwaits_lookups(self, *, is_required: bool) -> bool:
        """Return whether to wait for slow lookups if no address resolves within ``connect_timeout``."""
        return is_required and not includes_lookups(self.config.connect_timeout)

    def _choose_name(self) -> Security:
        """Choose the client's name, and return the security settings that permit it."""
        security = self._security or Security.default()
        self.name = self._given_name or default_name(security, "client", self._rng)
        security.check_name(self.name)
        return security

    def _endpoint(
        self, port: DatagramPort, environment: Environment, security: Security, *, follows_cluster: bool
    ) -> Endpoint:
        """Create the endpoint for a port, with its HELLO: the first message that it sends on each connection."""
        # `knows_notes` says that this side reads the notes of calls (`notes.py`), and also that it resends a call to
        # another node if a server hands the call back. Only a client that follows the cluster has other nodes.
        hello = msgspec.structs.replace(
            hello_of(self.config), node_id=self._node_id, boot_id=self._boot_id, knows_notes=follows_cluster
        )
        if self._relay is not None:
            # Until the client has replaced a broken tunnel, its servers find its former port closed, as if it had died.
            # That can take any time if the client blocks its event loop, so it promises no limit for its silence.
            hello = msgspec.structs.replace(hello, max_silence=None)
        return Endpoint(
            port,
            environment=environment,
            security=security,
            name=self.name,
            config=self.config,
            hello=lambda: hello,
            rng=child(self._rng),
            role=Role.CLIENT,
            follows_cluster=follows_cluster,
        )


def _note_retry(environment: Environment, reason: str | None) -> None:
    """Tell a blocking client why connecting takes long, for the error of a call whose deadline passes meanwhile."""
    if isinstance(environment, RealEnvironment):
        environment.note_retry(reason)


def _endpoints_of(routes: Sequence[Route]) -> list[Endpoint]:
    return list(dict.fromkeys(route.endpoint for route in routes))
