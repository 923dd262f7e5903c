"""``rpcnet.connect``: a connection to one server or node, for programs outside its cluster.

This file is the public interface. ``_assembly/client.py`` opens the port, and ``_clients/one_peer.py`` makes the calls.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import attrs

from ._assembly.client import ClientAssembly
from ._clients.argument_copies import sends_arguments
from ._clients.by_name import MethodsByName
from ._clients.middleware import ClientCall
from ._clients.one_peer import OnePeer, OnePeerCaller
from ._clients.stubs import Stubs, caller_of
from ._core.balancing.resilience import RetryPolicy
from ._middleware.middleware import Middleware
from ._net.addresses import check_setting, is_relay
from ._net.client_ports import ClientPorts
from ._net.ports import PortStatistics
from ._net.quic.endpoint import EndpointStatistics
from ._net.relay.urls import RelayUrl, check_relay
from ._net.security.identity import Security
from ._util.blocks import Block
from ._util.checks import checked
from .config import RpcConfig

__all__ = ["Connection", "ConnectionStatistics", "connect"]


@attrs.frozen(kw_only=True)
class ConnectionStatistics:
    """Counters of a connection since it was entered."""

    calls: int
    """Calls started."""
    retries: int
    """Attempts after the first one of a call."""
    failures: int
    """Calls that ended with an error."""
    active_calls: int
    """Attempts in flight."""
    port: PortStatistics
    """The counters of the client's UDP port."""
    quic: EndpointStatistics
    """The counters of the QUIC connection, including the earlier connections that it has replaced."""


class Connection:
    """A connection to the server at one address; made by :func:`connect`."""

    def __init__(self, parts: ClientPorts, caller: OnePeerCaller, peer: OnePeer, name: str, config: RpcConfig) -> None:
        self._parts = parts
        self._caller = caller
        self._peer = peer
        self._name = name
        self._config = config
        self._stubs = Stubs(caller, config)
        self._by_name = MethodsByName(config)
        """Prepares the calls of :meth:`call`, which have no service class."""
        self._server = ""
        """The name that the server has proved last."""
        self._remember_server_name()

    def __repr__(self) -> str:
        """Return the names and addresses of both ends."""
        state = "" if self.is_connected else ", not connected"
        return f"<rpcnet.Connection of {self._name!r} with {self.server!r} at {self.address}{state}>"

    @property
    def address(self) -> str:
        """The address to connect to, ``"host:port"``. With a relay, this is the address of the member behind it."""
        return self._peer.address

    @property
    def name(self) -> str:
        """The client's name, as proved by its certificate."""
        return self._name

    @property
    def server(self) -> str:
        """The name that the server proved when it last connected."""
        self._remember_server_name()
        return self._server

    @property
    def is_connected(self) -> bool:
        """Whether a call could be sent immediately; otherwise, the next call waits for a connection."""
        return self._parts.endpoint.session(self._peer.address, self._peer.name) is not None

    def _remember_server_name(self) -> None:
        """Store the name that the server has proved, so that it is still known after the connection has closed."""
        session = self._parts.endpoint.session(self._peer.address, self._peer.name)
        if session is not None and session.peer_name is not None:
            self._server = session.peer_name

    def stub[T](
        self, service: Callable[..., T], *, timeout: float | None = None, metadata: Mapping[str, str] | None = None
    ) -> T:
        """Return a typed proxy: it has the service's methods, and each call of one goes to the server.

        Args:
            service: a class, protocol or abstract class decorated with :func:`rpcnet.service`.
            timeout: seconds that each call may take, with its retries; it then raises ``DeadlineExceeded``.
            metadata: a ``dict[str, str]`` that is sent with every call. The handler reads it from
                ``current_call().metadata``.

        Raises:
            ConfigError: the class is not a service, or the timeout is wrong.
        """
        return self._stubs.make(service, timeout, metadata)

    @sends_arguments
    async def call(self, method: str, /, *args: object, metadata: Mapping[str, str] | None = None) -> Any:
        """Call a method by name, without its service class: ``await connection.call("printing.submit", job)``.

        Arguments are positional. Results are plain values; instances of classes arrive as dictionaries. Only for
        methods without streams. A checkpoint; cancelling it cancels the handler.

        Args:
            method: ``"service.method"``.
            args: the arguments.
            metadata: a ``dict[str, str]`` that is sent with the call. The handler reads it from
                ``current_call().metadata``.

        Raises:
            StatusError: the call failed.
        """
        target = self._by_name.target(method, args, metadata=metadata)
        return await caller_of(self._caller, target, self._config)(*args)

    def statistics(self) -> ConnectionStatistics:
        """Return a frozen copy of the connection's counters."""
        calls, retries, failures = self._caller.counts
        endpoint = self._parts.endpoint
        return ConnectionStatistics(
            calls=calls,
            retries=retries,
            failures=failures,
            active_calls=self._caller.active,
            port=endpoint.port_statistics(),
            quic=endpoint.quic_statistics(),
        )


def connect(
    address: str,
    *,
    name: str | None = None,
    server: str | None = None,
    security: Security | None = None,
    config: RpcConfig | None = None,
    retry: RetryPolicy | None = None,
    middleware: Iterable[Middleware[ClientCall]] = (),
) -> AbstractAsyncContextManager[Connection]:
    """Connect to a server, or to one node of a cluster, without joining anything.

    ``async with rpcnet.connect("host:7000") as connection: greeter = connection.stub(Greeter)``. The client has its own
    UDP port, on the loopback interface if the address is there. Entering is a checkpoint: it connects, within
    ``config.connect_timeout`` seconds. If a host name has several addresses, the first one that answers is used.
    Leaving closes the connection without waiting.

    A DNS lookup has 40 seconds of its own, unless ``config.connect_timeout`` is below its default. If DNS is down, the
    last known address is used. To wait for a server or a name that appears later, raise ``config.connect_timeout``.

    An idle connection is closed after ``config.idle_timeout``. A connection with waiting calls is abandoned if the
    server is silent for ``config.silence_timeout``. The next call reconnects immediately; after a failed attempt, it
    first waits, for a time that grows from ``config.reconnect_min`` to ``config.reconnect_max``. Without calls, the
    client does not reconnect.

    A call without a connection, or to a draining server, waits for a new connection, for ``config.connect_timeout``
    seconds or until its own deadline. Then it fails with ``Unavailable`` and ``never_ran=True``. If the other side
    rejects the connection, the call fails immediately with ``Unauthenticated`` or ``VersionMismatch``. A call that was
    in flight when the connection was lost also fails with ``Unavailable``, and may have run; if its method is
    ``idempotent=True``, it is retried on the next connection, as far as ``retry`` allows.

    Args:
        address: ``"host:port"``; IPv6 in brackets, ``"[::1]:7000"``. Or the URL of a relay, ``"ws://host:port"`` or
            ``"wss://host"``. The client then connects through the relay to the member called ``server``, or else to any
            member, and stays with that member.
        name: the name in the client's certificate; default ``"client-<6 random letters>"`` or, with
            :meth:`Security.files`, the name in the given certificate.
        server: the name that the server must prove. By default, any server of the same cluster is accepted: a server
            that has the same secret, or a certificate for that cluster.
        security: the credentials and what is verified; default :meth:`Security.default`. Gossip keys are not needed.
        config: limits and timeouts.
        retry: when a failed attempt is retried; default ``RetryPolicy()``.
        middleware: runs around every call, the outermost first; see :class:`Middleware`.

    Raises:
        ConfigError: an argument is wrong; raised by the call itself, before ``async with``.
        SecurityError: the security settings do not permit this address or this name.
        Unavailable: no answer within ``config.connect_timeout``, or the name does not resolve.
        Unauthenticated: one side did not prove its identity, or the server has another name than ``server``.
        VersionMismatch: there is no common protocol version.
        NodeCrashed: the client failed internally, which is a bug.
    """
    relay = check_relay("address", address) if is_relay(address) else None
    if relay is None:
        check_setting("address", address, is_dialled=True)
    checked("server", server or "", str)  # This only raises if the value has another type.
    assembly = ClientAssembly(name=name, security=security, config=config, retry=retry, middleware=middleware)
    opened = _connected(assembly, OnePeer(address, server or ""), relay)
    # `Block` shows the correct usage to a user who forgets the `async with`.
    return Block(opened, "async with rpcnet.connect(...) as connection:")


@asynccontextmanager
async def _connected(assembly: ClientAssembly, peer: OnePeer, relay: RelayUrl | None) -> AsyncGenerator[Connection]:
    async with assembly.connect(peer, relay) as caller:
        yield Connection(assembly.ports, caller, caller.peer, assembly.name, assembly.config)
