"""The ports of a client: a UDP port of the right address family, and the race between several addresses.

A client is given addresses, whose host names may resolve to IPv4, IPv6 or both. Its start (``_assembly/client.py``)
takes these steps: :func:`resolve_all` looks the names up, :func:`bind_all` opens the ports, :func:`first_to_answer`
finds an address that works, and :meth:`ClientPorts.keep_only` closes the port that is not needed.

The rules of this file:

* A port reaches addresses of only one family, IPv4 or IPv6. If a host name has both, there is a port for each family
  until one of the addresses has answered; then the other port is closed.
* Connection attempts start one after another, each with a head start on the next, and the first one that answers wins
  ("Happy Eyeballs", RFC 8305).
* Lookups have their own timeout, but a slow name delays other addresses for ``connect_timeout`` at most.
* A client that only connects to this machine binds only the loopback interface. A client of a cluster cannot do that,
  because its seed (the first node that it contacts) may be on this machine and the other nodes elsewhere.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence

import attrs
import msgspec
import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._net.addresses import is_loopback, parse_address
from rpcnet._net.endpoint import Endpoint, Pause
from rpcnet._net.ports import DatagramPort, Environment
from rpcnet._net.security.identity import Security
from rpcnet._net.udp.host_names import look_up, unresolved
from rpcnet.errors import ConfigError, RpcNetError, SecurityError, Unavailable

_HEAD_START = 0.5
"""Seconds before the next attempt starts. RFC 8305 recommends 0.25, for connections that are cheaper to start."""

_BINDS = {
    (False, True): "127.0.0.1:0",
    (False, False): "0.0.0.0:0",
    (True, True): "[::1]:0",
    (True, False): "[::]:0",
}
"""The address to bind, by ``(whether it is for IPv6, whether it is only for this machine)``."""


class Route(msgspec.Struct, frozen=True, eq=False):
    """One way to reach a peer."""

    endpoint: Endpoint
    """The UDP port to connect from, with its connections."""
    address: str
    """``"host:port"``."""
    name: str = ""
    """The name that the peer must prove; empty to accept any peer of the cluster."""


@attrs.define(eq=False, kw_only=True)
class ClientPorts:
    """The open ports of a client."""

    endpoints: list[Endpoint]
    keep_tunnel: Callable[[], Awaitable[None]] | None = None
    """If the client uses a relay, the task that keeps the tunnel to it open."""
    _scopes: dict[Endpoint, trio.CancelScope] = attrs.field(factory=dict)
    """The scope in which each port is served. Cancelling it closes that port."""

    @property
    def endpoint(self) -> Endpoint:
        """The port; the preferred one while there are several."""
        return self.endpoints[0]

    async def run(
        self,
        on_crash: Callable[[Exception], None],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve the ports until cancelled, then close them.

        ``_assembly/lifetime.py`` passes ``on_crash`` to everything that it runs, but it is not needed here.
        """
        try:
            async with trio.open_nursery() as nursery:
                for endpoint in self.endpoints:
                    await nursery.start(self._serve, endpoint)
                if self.keep_tunnel is not None:
                    nursery.start_soon(self.keep_tunnel, name="rpcnet tunnel")
                self.start_more(nursery)
                task_status.started()
        finally:
            self.close()

    def start_more(self, nursery: trio.Nursery) -> None:
        """Start additional tasks beside the ports; for subclasses."""

    async def _serve(self, endpoint: Endpoint, *, task_status: trio.TaskStatus[None]) -> None:
        with trio.CancelScope() as scope:
            self._scopes[endpoint] = scope
            try:
                await endpoint.run(task_status=task_status)
            finally:
                endpoint.close()

    def keep_only(self, chosen: Endpoint) -> None:
        """Close all ports but one."""
        for endpoint in self.endpoints:
            if endpoint is not chosen:
                endpoint.close_connections()
                self._scopes[endpoint].cancel()
        self.endpoints = [chosen]

    async def goodbye(self) -> None:
        """Close all connections."""
        for endpoint in self.endpoints:
            endpoint.close_connections()

    def close(self) -> None:
        """Close the ports."""
        for endpoint in self.endpoints:
            endpoint.close()


def allows_other_machines(security: Security) -> bool:
    """Return whether the security settings allow connections beyond this machine."""
    try:
        security.check_bind(_BINDS[False, False])  # Would it allow binding all IPv4 interfaces?
    except SecurityError:
        return False
    return True


async def bind_all(
    ports: dict[bool, DatagramPort],
    ips: Sequence[str],
    environment: Environment,
    security: Security,
    *,
    may_be_local: bool,
) -> None:
    """Bind a port for each address family among ``ips``, and raise an error only if no port could be bound.

    Args:
        ports: receives the ports. The key is True for IPv6, and False for IPv4.
        ips: the IP addresses that the client will connect to.
        environment: binds the ports.
        security: may allow only loopback addresses.
        may_be_local: whether to bind only loopback for a family whose addresses are all on this machine.
    """
    refusals: list[RpcNetError] = []
    for is_ipv6 in dict.fromkeys(":" in ip for ip in ips):  # Each family once, in the order of `ips`.
        is_local = may_be_local and all(is_loopback(ip) for ip in ips if (":" in ip) == is_ipv6)
        bind = _BINDS[is_ipv6, is_local]
        try:
            security.check_bind(bind)
            ports[is_ipv6] = await environment.bind(bind)
        except (ConfigError, SecurityError) as error:
            refusals.append(error)
    if refusals and not ports:
        raise refusals[0]


class Resolved(msgspec.Struct, frozen=True):
    """The results of the lookups for some addresses."""

    ips: dict[str, list[str]]
    """The IP addresses of each ``"host:port"`` that has resolved, in the order of the addresses."""
    failures: dict[str, str]
    """For each other address, why it has not resolved."""
    late: list[str]
    """The addresses in ``failures`` whose lookup was abandoned before it had an answer."""


async def resolve_all(
    addresses: Sequence[str], environment: Environment, *, within: float, needs_one: bool
) -> Resolved:
    """Look up the hosts of some addresses concurrently. A checkpoint.

    Args:
        addresses: each is ``"host:port"``.
        environment: resolves names.
        within: seconds after which unanswered lookups are abandoned.
        needs_one: whether to wait beyond ``within`` until at least one address has resolved, or all have failed.
    """
    ips: dict[str, list[str]] = {}
    # Every address counts as unanswered until its lookup has ended.
    failures = {address: unresolved(parse_address(address)[0]) for address in addresses}
    late = dict.fromkeys(addresses)
    deadline = trio.current_time() + within

    async def resolve(address: str) -> None:
        host, _ = parse_address(address)
        try:
            ips[address] = await look_up(host, environment)
        except OSError as error:
            failures[address] = unresolved(host, error)
        else:
            del failures[address]
            limit.deadline = deadline  # One address has resolved, so the deadline applies even with `needs_one`.
        del late[address]

    with trio.move_on_at(math.inf if needs_one else deadline) as limit:
        async with trio.open_nursery() as nursery:
            for address in list(late):
                nursery.start_soon(resolve, address)
    return Resolved({address: ips[address] for address in addresses if address in ips}, failures, list(late))


async def first_to_answer(routes: Sequence[Route]) -> tuple[Route | None, dict[Route, RpcNetError]]:
    """Start to connect to one route after another, until one of them answers. A checkpoint.

    Returns:
        The route that has answered, or None if none has; and the error of each route that has failed.
    """
    failures: dict[Route, RpcNetError] = {}
    winners: list[Route] = []  # Several routes may answer before the cancellation reaches their tasks.
    async with trio.open_nursery() as nursery:

        @enable_ki_protection
        async def dial(route: Route, has_failed: trio.Event) -> None:
            try:
                await route.endpoint.connect(route.address, route.name, pause=Pause.IGNORE)
            except RpcNetError as error:
                failures[route] = error
                has_failed.set()
            else:
                winners.append(route)
                nursery.cancel_scope.cancel(reason="one has answered")

        for route in routes:
            has_failed = trio.Event()
            nursery.start_soon(dial, route, has_failed)
            # Give this route its head start, but go on to the next route as soon as it fails.
            with trio.move_on_after(_HEAD_START):
                await has_failed.wait()
    return (winners[0] if winners else None), failures


def most_informative(failures: Sequence[RpcNetError]) -> RpcNetError:
    """Return the most informative error: a rejection rather than a timeout."""
    return next((error for error in failures if not isinstance(error, Unavailable)), failures[0])
