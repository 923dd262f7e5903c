"""Resolves host names to IP addresses for one port, without ever blocking the event loop.

A port needs addresses for two purposes. A new connection can wait for DNS, and calls :meth:`HostNames.resolve`. A
datagram of membership (the gossip protocol) cannot wait, and calls :meth:`HostNames.find`, which answers from a cache.
Both share the lookups and the cache of :class:`Lookups`.

The rules of this file:

* A socket never gets a host name, because ``sendto`` would query a resolver and block the whole process.
* A name has one lookup at a time, with its own timeout. The lookup outlives the tasks that wait for it, so that a late
  answer serves the next connection.
* A datagram to an unresolved name is lost, as on any network, but starts a lookup.
* For datagrams, a name is looked up again after a while. The old address stays in use until there is an answer, and
  also if the lookup fails.
* Each connection looks its name up again. If DNS is slow or fails temporarily, the connection can use the last known
  addresses, as resolvers do (RFC 8767). They are the last resort, because the name may have moved while its former
  server still runs. If DNS says that the name does not exist, the connection fails.
* A lookup of a known name repeats a query that has failed temporarily, after a pause that a new connection ends.
* A port can send only to its own address family, so it uses only a name's addresses of that family. If a
  name had such addresses, an answer without any is a temporary failure: only one of two queries may have succeeded.

A new connection waits up to six seconds for DNS before it uses the last known addresses. The exceptions are:

* A name that has never resolved gets 40 seconds, but a ``connect_timeout`` below the default includes the lookup. If
  the name belongs to a member, calls that can go to other members do so meanwhile.
* With a ``connect_timeout`` above six seconds, a lookup that is only slow or silent gets all of that time. With a
  ``connect_timeout`` below the default, the wait ends after that time, but a slow lookup still gets a second.
* If the call has a deadline, the wait ends a second before it, but a slow lookup still gets a second. Once a query has
  failed, as with SERVFAIL, DNS gets at most half of the call's remaining time.
* The wait lasts a second at most for a member or a relay, and after an earlier wait in vain, until DNS answers again.

A failing search domain counts as an outage, and not as a missing name. Lookups by the system's resolver have 40 threads
of their own, so ``trio.to_thread`` does not delay them. If Trio has a custom resolver, rpcnet uses that resolver.
"""

from __future__ import annotations

import copy
import socket
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import Context

import msgspec
import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._net.addresses import Address, has_interface, is_link_local, is_literal, is_wildcard, parse_address
from rpcnet._net.ports import DatagramPort, Environment
from rpcnet._util.bounded_dict import BoundedDict

from .routes import NoRouteError

LOOKUP_TIMEOUT = 40.0
"""Seconds for one lookup. By default, glibc waits 5 seconds for each dead name server, in each search domain."""
_DEFAULT_CONNECT_TIMEOUT = 5.0
_LATE_AFTER = 1.0
"""Seconds for which even a connection in a hurry waits for the first result of a lookup."""
_DEAD_SERVER_SECONDS = 6.0
"""Seconds within which a lookup gets past one dead name server."""
_HANDSHAKE_SECONDS = 1.0
"""Seconds that a caller must have left after waiting for a lookup, to connect and to make its call."""
_RECENT_SECONDS = 1.0
"""Seconds for which an answer is as good as a new one."""
# The limits of the exponential backoff between the queries of one lookup, in seconds.
_MIN_PAUSE = 0.25
_MAX_PAUSE = 2.0
_NO_SUCH_NAME = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))  # FreeBSD lacks the second
_FRESH_SECONDS = 30.0
"""Seconds after which a name that datagrams are sent to is looked up again."""
_MAX_LOOKUPS = 4
"""How many of the lookups for datagrams run concurrently."""
_MAX_NAMES = 4096
"""The limit of cached names; beyond it, the oldest is dropped, and looked up again when needed."""


async def look_up(host: str, environment: Environment) -> list[str]:
    """Return the IP addresses of a host, the best first, within :data:`LOOKUP_TIMEOUT`. A checkpoint.

    Raises:
        OSError: the name is unknown or the resolver does not answer.
    """
    with trio.move_on_after(LOOKUP_TIMEOUT):
        return await environment.resolve(host)
    raise TimeoutError(f"the DNS lookup got no answer within {LOOKUP_TIMEOUT:g} s")


def includes_lookups(connect_timeout: float) -> bool:
    """Return whether the lookup of a name without a known address counts towards a ``connect_timeout``.

    A resolver with one dead name server would use up the default timeout, so lookups usually have their own time. But
    a program that has chosen a shorter timeout wants to fail quickly.
    """
    return connect_timeout < _DEFAULT_CONNECT_TIMEOUT


def unresolved(host: str, why: object = "the DNS lookup has no answer yet") -> str:
    """Return the message for a host name without an address."""
    return f"{host} does not resolve: {why}"


def patience_for(connect_timeout: float) -> float:
    """Return how long a dial waits for DNS if a former server at the last known address could accept its calls."""
    if includes_lookups(connect_timeout):
        return connect_timeout
    return max(connect_timeout, _DEAD_SERVER_SECONDS)


class _Answer(msgspec.Struct, eq=False):
    """The result of the last successful lookup of a name."""

    ips: Sequence[str]
    received_at: float
    is_in_doubt: bool = False
    """Whether a connection has waited in vain for a newer answer."""


class _Lookup(msgspec.Struct, eq=False):
    """One lookup of a name, which may consist of several queries."""

    begun_at: float
    asked_at: float
    """When the lookup began, or when a caller last ended its pause."""
    has_result: trio.Event = msgspec.field(default_factory=trio.Event)
    """Set when the first query since ``asked_at`` has succeeded or failed."""
    pause: trio.CancelScope | None = None
    """The scope of the pause between two queries; None during a query."""
    is_over: trio.Event = msgspec.field(default_factory=trio.Event)
    ips: Sequence[str] = ()
    """The answer; empty until there is one."""
    error: OSError = msgspec.field(default_factory=lambda: OSError("the DNS lookup was cancelled"))
    """Why the last query has failed."""
    has_failed: bool = False
    """Whether any query has failed."""

    def end_pause(self) -> None:
        """Let the next query begin now, if the lookup is pausing."""
        if self.pause is not None:
            self.pause.cancel()
            self.pause = None
            self.asked_at = trio.current_time()
            self.has_result = trio.Event()


class Lookups:
    """Looks names up, and remembers their last addresses."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self._known: BoundedDict[str, _Answer] = BoundedDict(_MAX_NAMES)
        self._lookups: dict[str, _Lookup] = {}
        """The lookups in progress, by name."""
        self._nursery: trio.Nursery | None = None
        """Runs the lookups; None outside of :meth:`in_background`."""

    @asynccontextmanager
    async def in_background(self) -> AsyncGenerator[trio.Nursery]:
        """Let lookups outlive their callers during a block, and yield their nursery."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                yield nursery
            finally:
                self._nursery = None
            nursery.cancel_scope.cancel()

    def remember(self, host: str, found: Sequence[str]) -> None:
        """Record the IP addresses that a lookup has found."""
        self._known.renew(host, _Answer(found, trio.current_time()))

    async def addresses_of(self, host: str, patience: float = 0.0) -> Sequence[str]:
        """Look a name up; return its last known addresses if DNS is slow or down for longer than ``patience``.

        The seconds of ``patience`` count from the start of the lookup, which all its callers share. They end early if
        the caller's deadline is near, or if a query has failed and the caller has spent half of its time. But the first
        result of a lookup always gets ``_LATE_AFTER`` seconds.

        Raises:
            OSError: the name is unknown, or the resolver does not answer and no address is known.
        """
        known = self._known.get(host)
        lookup = await self._begin_lookup(host)
        lookup.end_pause()  # DNS may have come back since the last query.
        if known is None:  # There is nothing to fall back on, so wait for the lookup however long it takes.
            await lookup.has_result.wait()  # Without this checkpoint, the saved seeds of simulations give other runs.
            await lookup.is_over.wait()
        elif known.is_in_doubt or trio.current_time() < known.received_at + _RECENT_SECONDS:
            await _wait_patiently(lookup, patience=0.0)
        else:
            try:
                await _wait_patiently(lookup, patience)
            finally:
                # A cancelled wait counts too. The deadline of `asyncio.timeout` is unknown here, and each call with
                # such a timeout would otherwise spend all of it on DNS.
                known.is_in_doubt = not lookup.ips and lookup.error.errno not in _NO_SUCH_NAME
        if lookup.ips:
            return lookup.ips
        # The lookup has failed, or is still running. Use the known addresses, unless DNS says that the name does not
        # exist. Until a query has failed, `error` is a placeholder whose `errno` is None.
        if known is None or lookup.error.errno in _NO_SUCH_NAME:
            raise copy.copy(lookup.error)  # Each waiting task needs its own traceback.
        return known.ips

    def other_addresses(self, host: str, ip: str) -> Sequence[str]:
        """Return the known addresses of a name except ``ip``, beginning with the address after it."""
        known = self._known.get(host)
        if known is None or ip not in known.ips:
            return ()
        position = known.ips.index(ip)
        return [*known.ips[position + 1 :], *known.ips[:position]]

    def is_in_doubt(self, host: str) -> bool:
        """Return whether a connection has waited in vain for the lookup of a name, and DNS has not answered since."""
        known = self._known.get(host)
        return known is not None and known.is_in_doubt

    async def has_moved(self, host: str, ip: str) -> bool:
        """Look a name in doubt up until DNS answers, and return whether the answer lacks the address ``ip``."""
        while self.is_in_doubt(host):
            lookup = await self._begin_lookup(host)
            await lookup.is_over.wait()
            if not lookup.ips:  # Even "no such name" is no answer here, because glibc reports some outages in that way.
                await trio.sleep(_MAX_PAUSE)
        known = self._known.get(host)
        return known is not None and ip not in known.ips

    def is_looking_up(self, host: str) -> bool:
        """Return whether a lookup of a name is in progress."""
        return host in self._lookups

    def has_address(self, host: str) -> bool:
        """Return whether an earlier lookup of a name has succeeded."""
        return host in self._known

    def awaits_first_answer(self, host: str) -> bool:
        """Return whether a lookup of a name is in progress, and no earlier address is known."""
        return host in self._lookups and host not in self._known

    async def wait_moved(self, host: str, ip: str) -> str:
        """Wait until the lookup in progress shows that a host no longer has the address ``ip``; return its new address.

        If no lookup is in progress, or if the host has not moved, this waits until it is cancelled.
        """
        lookup = self._lookups.get(host)
        if lookup is not None:
            await lookup.is_over.wait()
        # This loop never repeats: it either waits forever, or is skipped because the host has moved.
        while lookup is None or not lookup.ips or ip in lookup.ips:
            await trio.sleep_forever()
        return lookup.ips[0]

    async def _begin_lookup(self, host: str) -> _Lookup:
        """Return the lookup of a name that is in progress, or a new lookup."""
        lookup = self._lookups.get(host)
        if lookup is None:
            now = trio.current_time()
            lookup = _Lookup(begun_at=now, asked_at=now)
            self._lookups[host] = lookup
            if self._nursery is None:  # Outside in_background(), only the caller can run the lookup.
                await self._run_lookup(host, lookup)
            else:
                # The lookup is shared, and outlives this task, so it gets none of the task's context variables.
                Context().run(self._nursery.start_soon, self._run_lookup, host, lookup)
        return lookup

    @enable_ki_protection
    async def _run_lookup(self, host: str, lookup: _Lookup) -> None:
        """Perform a lookup, record its answer or its error, and wake the tasks that wait for it."""
        pause = _MIN_PAUSE
        try:
            while True:
                try:
                    self.remember(host, await self._query(host))
                except OSError as error:
                    lookup.error = error
                    lookup.has_failed = True
                else:
                    lookup.ips = self._known[host].ips  # A subclass may have filtered the addresses.
                    return
                if not self._should_repeat(host, lookup):
                    return
                lookup.has_result.set()
                with trio.move_on_after(pause) as lookup.pause:
                    await trio.sleep_forever()
                lookup.pause = None
                pause = min(2 * pause, _MAX_PAUSE)
        finally:
            del self._lookups[host]
            lookup.has_result.set()
            lookup.is_over.set()

    async def _query(self, host: str) -> Sequence[str]:
        """Ask the resolver once, or raise ``OSError``."""
        return await look_up(host, self._environment)

    def _should_repeat(self, host: str, lookup: _Lookup) -> bool:
        """Return whether a lookup goes on after a failed query."""
        if host not in self._known or self._nursery is None:
            return False  # The callers would have to wait for all repetitions.
        is_temporary = lookup.error.errno not in _NO_SUCH_NAME
        return is_temporary and trio.current_time() < lookup.begun_at + LOOKUP_TIMEOUT


async def _wait_patiently(lookup: _Lookup, patience: float) -> None:
    """Wait until a lookup is over, or until it is time for the last known addresses."""
    begun_at = lookup.begun_at
    deadline = trio.current_effective_deadline()
    give_up_at = min(begun_at + patience, deadline - _HANDSHAKE_SECONDS)
    # A slow lookup will probably have an answer, but a failing one may not. The call then needs time for its handler.
    halfway_at = (trio.current_time() + deadline) / 2
    if lookup.has_failed:
        give_up_at = min(give_up_at, halfway_at)
    with trio.move_on_at(max(give_up_at, lookup.asked_at + _LATE_AFTER)):
        await lookup.has_result.wait()
    if not lookup.is_over.is_set():
        # Queries that keep failing mean an outage, which even a caller with a long timeout should not sit out.
        with trio.move_on_at(min(give_up_at, halfway_at, begun_at + _DEAD_SERVER_SECONDS)):
            await lookup.is_over.wait()


class HostNames(Lookups):
    """The IP addresses of the hosts that one port sends to; serve it with :meth:`run`."""

    def __init__(self, environment: Environment, port: DatagramPort) -> None:
        super().__init__(environment)
        # Only a real UDP port has this method; see `check_route`.
        self._route_problem: Callable[[str], str] | None = getattr(port, "route_problem", None)
        bound, _ = parse_address(port.local_address)
        self.is_ipv6: bool = ":" in bound
        """Whether the port sends to IPv6 addresses."""
        self._stale_at: BoundedDict[str, float] = BoundedDict(_MAX_NAMES)
        """When :meth:`find` will ask for the next lookup of each name."""
        self._wanted: dict[str, None] = {}
        """The names that :meth:`run` should look up. ``_want`` wakes it."""
        self._want = trio.Event()
        self._is_on_one_link = is_link_local(bound)
        """Whether the port is bound to a link-local address, so that its interface never changes."""
        self._interface = bound.partition("%")[2]
        """The interface to use for link-local addresses; empty while it is unknown."""

    def _on_this_link(self, ip: str) -> str:
        """Return a link-local address with the right interface of this machine, if that interface is known.

        An address such as ``fe80::1%eth0`` names an interface. But other nodes announce their own interface, which
        means nothing here, so it is replaced. A port that is bound to a link-local address uses its own interface. Any
        other port uses the last interface that it has seen in an address and that exists here. That is usually the
        interface in the address through which the user told this node to join.
        """
        bare, _, interface = ip.partition("%")
        if not self._is_on_one_link and has_interface(interface):
            self._interface = interface
        return f"{bare}%{self._interface}" if self._interface else ip

    def _usable(self, found: Sequence[str]) -> list[str]:
        """Return the addresses of the port's family; all addresses if there is none, so that the error can name one."""
        fitting = self._of_own_family(found) or found
        return [self._on_this_link(ip) if is_link_local(ip) else ip for ip in fitting]

    def _of_own_family(self, ips: Sequence[str]) -> list[str]:
        return [ip for ip in ips if (":" in ip) == self.is_ipv6]

    async def _query(self, host: str) -> Sequence[str]:
        """Ask the resolver once; fail if the answer would replace usable addresses with unusable ones."""
        found = await super()._query(host)
        known = self._known.get(host)
        if known is not None and self._of_own_family(known.ips) and not self._of_own_family(found):
            raise OSError("the answer has no address of this port's family")
        return found

    def remember(self, host: str, found: Sequence[str]) -> None:
        """Record the addresses of an answer that the port can use."""
        super().remember(host, self._usable(found))

    async def resolve(self, host: str, earlier_attempts: int = 0, patience: float = 0.0) -> str:
        """Return an IP address of a host. A checkpoint.

        If ``host`` is an IP address, it is returned itself, with this machine's interface if it is link-local.

        Args:
            host: a name or an IP address.
            earlier_attempts: the number of earlier attempts. Each attempt gets the next address of the name.
            patience: seconds to wait for DNS if the name has known addresses; see :meth:`addresses_of`.

        Raises:
            OSError: the name is unknown, or the resolver does not answer and no address is known.
        """
        if is_literal(host):  # The environment makes no lookup then, but provides the checkpoint.
            ips: Sequence[str] = self._usable(await self._environment.resolve(host))
        else:
            ips = await self.addresses_of(host, patience)
        return ips[earlier_attempts % len(ips)]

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
        if now >= self._stale_at.get(host, now):  # A name that was never looked up is stale too.
            self._stale_at[host] = now + _FRESH_SECONDS
            self._wanted[host] = None
            self._want.set()
        known = self._known.get(host)
        return None if known is None else (known.ips[0], port)

    @enable_ki_protection
    async def run(self) -> None:
        """Provide the nursery for all lookups, and start the lookups that :meth:`find` asks for, until cancelled."""
        limiter = trio.CapacityLimiter(_MAX_LOOKUPS)
        async with self.in_background() as nursery:
            while True:
                await self._want.wait()
                self._want = trio.Event()
                while self._wanted:
                    host, _ = self._wanted.popitem()
                    nursery.start_soon(self._refresh, host, limiter, name=f"rpcnet refresh of {host}")

    @enable_ki_protection
    async def _refresh(self, host: str, limiter: trio.CapacityLimiter) -> None:
        async with limiter:
            lookup = await self._begin_lookup(host)
            await lookup.has_result.wait()
