"""The IP addresses of host names, for connections, which can wait, and for datagrams, which cannot.

The rules of this file:

* The kernel never gets a name: it would query a resolver, and block the whole process.
* A datagram to an unresolved name is lost, as on any network, but starts a lookup.
* A name is looked up again after a while. The old address stays in use until there is an answer, and if the lookup
  fails.
* A port sends only to its own address family, so it uses a name's first address of that family.
* The interface in a link-local address is valid on one machine only, and other nodes send their own. A port that is
  bound to such an address uses its own interface; a port that is bound to all addresses uses that of a seed.
"""

from __future__ import annotations

from collections.abc import Callable

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._net.addresses import Address, has_interface, is_link_local, is_literal, is_wildcard, parse_address
from rpcnet._net.ports import DatagramPort, Environment
from rpcnet._util.bounded_dict import BoundedDict

from .routes import NoRouteError

_FRESH_SECONDS = 30.0
_MAX_LOOKUPS = 4
_MAX_NAMES = 4096
"""The limit of cached names; beyond it, the oldest is dropped, and looked up again when needed."""


class HostNames:
    """The IP addresses of the hosts that one port sends to; serve it with :meth:`run`."""

    def __init__(self, environment: Environment, port: DatagramPort) -> None:
        self._environment = environment
        self._route_problem: Callable[[str], str] | None = getattr(port, "route_problem", None)  # of real ports
        bound, _ = parse_address(port.local_address)
        self.is_ipv6: bool = ":" in bound
        """Whether the port sends to IPv6 addresses."""
        self._known: BoundedDict[str, str] = BoundedDict(_MAX_NAMES)
        self._stale_at: BoundedDict[str, float] = BoundedDict(_MAX_NAMES)
        self._wanted: dict[str, None] = {}
        self._want = trio.Event()
        self._is_on_one_link = is_link_local(bound)
        self._interface = bound.partition("%")[2]

    def _on_this_link(self, ip: str) -> str:
        """Return a link-local address with this machine's interface to it, if that is known."""
        bare, _, interface = ip.partition("%")
        if not self._is_on_one_link and has_interface(interface):
            self._interface = interface
        return f"{bare}%{self._interface}" if self._interface else ip

    async def resolve(self, host: str) -> str:
        """Return the IP address of a host; an IP address is returned unchanged. A checkpoint.

        Raises:
            OSError: the name is unknown or the resolver does not answer.
        """
        found = await self._environment.resolve(host)
        ip = next((ip for ip in found if (":" in ip) == self.is_ipv6), found[0])
        if is_link_local(ip):
            ip = self._on_this_link(ip)
        if ip != host:
            self._known[host] = ip
        return ip

    def check_route(self, ip: str) -> None:
        """Check whether datagrams can leave the port for an IP address, if the port can tell. Sends nothing.

        Raises:
            NoRouteError: they cannot; the message says why.
        """
        if is_wildcard(ip):
            raise NoRouteError(f"{ip} means every address of a machine, and cannot be dialled")
        problem = "" if self._route_problem is None else self._route_problem(ip)
        if problem:
            raise NoRouteError(problem)

    def find(self, address: Address) -> Address | None:
        """Return an address with its host name resolved; None if the name is not resolved yet. Never waits."""
        host, port = address
        if is_literal(host):
            return (self._on_this_link(host), port) if is_link_local(host) else address
        now = trio.current_time()
        if now >= self._stale_at.get(host, now):
            self._stale_at[host] = now + _FRESH_SECONDS
            self._wanted[host] = None
            self._want.set()
        ip = self._known.get(host)
        return None if ip is None else (ip, port)

    @enable_ki_protection
    async def run(self) -> None:
        """Look up requested names, a few at a time, until cancelled."""
        limiter = trio.CapacityLimiter(_MAX_LOOKUPS)
        async with trio.open_nursery() as nursery:
            while True:
                await self._want.wait()
                self._want = trio.Event()
                while self._wanted:
                    host, _ = self._wanted.popitem()
                    nursery.start_soon(self._look_up, host, limiter, name=f"rpcnet lookup of {host}")

    @enable_ki_protection
    async def _look_up(self, host: str, limiter: trio.CapacityLimiter) -> None:
        async with limiter:
            try:
                await self.resolve(host)
            except OSError:
                return
