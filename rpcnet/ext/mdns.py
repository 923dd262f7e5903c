"""Discovery of nodes on the local network without addresses, by multicast DNS (extra ``mdns``).

For example::

    here = "192.168.1.5:7946"
    async with LocalNetwork("shop", announce=here) as lan, rpcnet.Node("a", bind=here, seeds=[lan]) as node:
        ...
"""

from __future__ import annotations

import asyncio
import ipaddress
import math
import secrets
import socket
import threading
from collections.abc import Callable, Iterable, Sequence
from types import TracebackType
from typing import Self

import trio
from zeroconf import ServiceInfo, ServiceListener, Zeroconf

import rpcnet
from rpcnet._net.addresses import (
    check_setting,
    format_address,
    from_socket,
    is_link_local,
    is_literal,
    parse_address,
    to_socket,
)

__all__ = ["LocalNetwork"]

_TYPE = "_rpcnet._udp.local."
_FIRST_ANSWERS = 2.0
"""Seconds within which hosts answer the first query. Queries and answers are delayed randomly (RFC 6762, 5.2, 6)."""
_LOOPBACK = "lo"
"""The name of the loopback interface."""
_MAX_KNOWN = 64
"""The maximum number of remembered nodes; more are not needed from a seed source."""


class _Found(ServiceListener):
    """The discovered nodes of one cluster. Called in a thread of zeroconf.

    Args:
        cluster: the name of the cluster.
        own: the service name that this process announces, which is skipped.
        on_first: called whenever a node has been found, to end the wait for the first node.
    """

    def __init__(self, cluster: str, own: str | None, on_first: Callable[[], None]) -> None:
        self._cluster = cluster.encode()
        self._own = own
        self._on_first = on_first
        self.nodes: dict[str, list[str]] = {}
        """Addresses by service name."""

    def add_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Look up the addresses of a node and store them."""
        if name == self._own:
            return
        info = zc.get_service_info(type_, name)
        if info is None or info.port is None or info.properties.get(b"cluster") != self._cluster:
            return
        if name in self.nodes or len(self.nodes) < _MAX_KNOWN:
            self.nodes[name] = _addresses_of(info.parsed_scoped_addresses(), info.port)
            self._on_first()

    update_service = add_service

    def remove_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Remove a node that has withdrawn its announcement, or whose announcement has expired."""
        self.nodes.pop(name, None)


class _Listening:
    """Runs zeroconf in an asyncio loop and a thread that belong to this object.

    Args:
        interfaces: the IP addresses of the interfaces to use; empty for all.
    """

    def __init__(self, interfaces: list[str]) -> None:
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="multicast DNS", daemon=True)
        self._thread.start()

        async def begin() -> Zeroconf:  # zeroconf adopts the loop in which it is created.
            return Zeroconf(interfaces) if interfaces else Zeroconf()

        try:
            self.zeroconf = asyncio.run_coroutine_threadsafe(begin(), self._loop).result()
        except BaseException:
            self._end()
            raise

    def close(self) -> None:
        """Withdraw the announcements (multicast DNS calls that "goodbye"), and end the thread."""
        try:
            self.zeroconf.close()
        finally:
            self._end()

    def _end(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


class LocalNetwork:
    """The nodes of a cluster on the local network: a :class:`rpcnet.SeedSource`, and an async context manager.

    The addresses that it finds are only candidates: multicast DNS proves nothing, and every node has to prove its
    identity when it is contacted. Routers do not forward multicast DNS, and most container and cloud networks do not
    support it.

    Args:
        cluster: the name of the cluster, since several may share a network.
        announce: the address of this process's own node, so that others find it. A node that finds only itself founds
            the cluster. None for clients, which need not be found. A link-local address includes this machine's name
            for the interface, as in ``[fe80::1%eth0]:7946``.
        interfaces: the IP addresses of the interfaces to use; empty for all.

    Raises:
        ConfigError: the address to announce is not an IP address with a port.
    """

    def __init__(self, cluster: str = "rpcnet", *, announce: str | None = None, interfaces: Iterable[str] = ()) -> None:
        self._cluster = cluster
        self._own = () if announce is None else (announce,)
        self._about = None if announce is None else _service_of(cluster, announce)
        """The record that this process announces, if any."""
        self._interfaces = list(interfaces)
        self._listening: _Listening | None = None
        self._has_one = trio.Event()
        """Set when the first node has been found."""
        self._wait_until = math.inf
        """Until when :meth:`addresses` waits for the first node."""
        self._found: _Found | None = None

    def __repr__(self) -> str:
        """Return the text that names this source in error messages."""
        return f"LocalNetwork({self._cluster!r})"

    async def __aenter__(self) -> Self:
        """Start listening, and announce the node, which takes about a second. A checkpoint.

        Raises:
            OSError: no interface can be used.
        """
        token = trio.lowlevel.current_trio_token()
        self._has_one = trio.Event()

        def tell() -> None:
            """In a thread of zeroconf: tell Trio that a node has been found."""
            token.run_sync_soon(self._has_one.set, idempotent=True)

        found = _Found(self._cluster, None if self._about is None else self._about.name, tell)

        def start_listening() -> _Listening:
            opened = _Listening(self._interfaces)
            try:
                if self._about is not None:
                    opened.zeroconf.register_service(self._about)
                opened.zeroconf.add_service_listener(_TYPE, found)  # Its thread ends when zeroconf is closed.
            except BaseException:
                opened.close()
                raise
            return opened

        self._listening = await trio.to_thread.run_sync(start_listening)
        self._found = found
        self._wait_until = trio.current_time() + _FIRST_ANSWERS
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Withdraw the announcement and stop listening. This takes less than a second, and cannot be cancelled."""
        opened = self._listening
        self._listening = None
        self._found = None
        if opened is not None:
            # The shielded wait is short: zeroconf only sends the withdrawal three times, and awaits no answer.
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(opened.close)

    async def addresses(self) -> Sequence[str]:
        """Return the addresses of the announced nodes, including this process's own. A checkpoint.

        During the first two seconds, this waits for the first node.

        Raises:
            ConfigError: the source has not been entered, or has been closed.
        """
        discovered = self._found
        if discovered is None:
            raise rpcnet.ConfigError(f"{self!r} is a block: use it inside of 'async with'")
        with trio.move_on_at(self._wait_until):
            await self._has_one.wait()
        await trio.lowlevel.checkpoint()
        heard = (address for addresses in list(discovered.nodes.values()) for address in addresses)
        return list(dict.fromkeys((*self._own, *heard)))


def _addresses_of(ips: Iterable[str], port: int) -> list[str]:
    """Return the addresses of a node.

    A link-local IPv6 address is only usable with the name of an interface, as in ``fe80::1%eth0``. That interface is
    unknown if the announcement arrived over IPv4. Then the address is returned once for each interface. The wrong
    addresses do no harm, because seeds are only candidates.
    """
    addresses: list[str] = []
    for ip in ips:
        if is_link_local(ip) and "%" not in ip:
            addresses += [
                format_address((f"{ip}%{name}", port)) for _, name in socket.if_nameindex() if name != _LOOPBACK
            ]
        else:
            # zeroconf gives an interface by its number. Converting to a socket's address and back replaces that number
            # with the name, so `fe80::1%2` may become `fe80::1%eth0`. An address without "%" stays the same.
            addresses.append(format_address(from_socket(to_socket((ip, port)))))
    return addresses


def _service_of(cluster: str, address: str) -> ServiceInfo:
    """Return the DNS record that announces a node, under a random name; or raise ``ConfigError``."""
    check_setting("announce", address, is_dialled=True)
    host, port = parse_address(address)
    if not is_literal(host):
        raise rpcnet.ConfigError(f"announce: address {address!r}: must be an IP address with a port")
    label = f"rpcnet-{secrets.token_hex(8)}"
    return ServiceInfo(
        _TYPE,
        f"{label}.{_TYPE}",
        port=port,
        addresses=[ipaddress.ip_address(host).packed],
        properties={"cluster": cluster},
        server=f"{label}.local.",
    )
