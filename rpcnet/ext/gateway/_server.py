"""The server of the command ``rpcnet gateway``: it listens, connects to the cluster, answers probes, and drains.

The ``Gateway`` is only an ASGI application. This file runs it as a program, with two tasks: one serves HTTP, and the
other opens a client of the cluster and hands it to the gateway. A *worker* is a node that offers an exposed service.

The rules of this file:

* The address is bound before the cluster is contacted, so that a mistake in it is reported immediately.
* The server answers requests even before it has reached the cluster, and keeps trying for as long as it runs. Nodes may
  start later, or load a model for minutes.
* The probes ``/livez`` and ``/readyz`` need no token, so their answers name no service and no node.
* Headers of proxies are ignored, so that a client cannot claim another address.
* A signal (``stop_signals.py``) starts the *drain*: new connections are refused, and running requests get
  ``drain_timeout`` seconds. After that, they get an error, and a moment to read it. A later SIGINT ends them
  immediately.
* The exit code is 1 if the end of the drain has cut off a request. Otherwise it is 0 after SIGTERM, and 128 + n after
  another signal n.

``/readyz`` fails once the cluster is *lost*: every known node and seed has been tried, and none has been reachable for
10 seconds. Trying many silent machines can take over a minute. One missing service does not make the gateway unready,
because that would cut off the other services. Threads or blocking code of ``--client-middleware`` can delay the exit by
at most 20 seconds beyond the drain.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import signal
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

from starlette.responses import PlainTextResponse
from starlette.types import Receive, Scope, Send

import rpcnet
from rpcnet._asyncio.program import new_loop
from rpcnet._core.addresses import format_address, parse_address
from rpcnet._net.security.identity import has_expired
from rpcnet._processes.stop_signals import STOP_SIGNALS, stop_signals

from ._app import Gateway
from ._connections import LimitedServer
from ._errors import send_in_time

_RETRY_INTERVAL = 1.0
_BACKLOG = 2048
_YOUNG_OBJECTS = 20_000
"""The garbage collector only runs when the number of objects has grown by this much; see ``_calm_collector``."""
_ERROR_TIMEOUT = 2
"""Seconds after the drain in which clients may read their errors."""

Connect = Callable[[], AbstractAsyncContextManager[rpcnet.ClusterClient]]


class GatewayServer:
    """A gateway at an address.

    Args:
        gateway: the application.
        bind: ``"host:port"``; port 0 picks a free port.
        tls: the files of the certificate and of its key; None for plain HTTP.
        drain_timeout: seconds that running requests get after a signal.
        max_connections: how many connections may be open.
        keep_alive: seconds that a connection stays open between two requests.
        needs_worker: whether ``/readyz`` requires a worker. Pass False if requests are meant to wait for a worker.
        security: the credentials of the gateway's client. ``/readyz`` fails if their certificate has expired.

    Raises:
        ConfigError: the files cannot be used.
    """

    def __init__(
        self,
        gateway: Gateway,
        bind: str,
        tls: tuple[Path, Path] | None,
        *,
        drain_timeout: int,
        max_connections: int,
        keep_alive: int,
        needs_worker: bool,
        security: rpcnet.Security | None = None,
    ) -> None:
        self._gateway = gateway
        self._bind = bind
        self._drain_timeout = drain_timeout
        self._needs_worker = needs_worker
        self._security = security
        self._exit_code = 0
        self._tls = None if tls is None else tls_context(*tls)
        self._max_connections = max_connections
        self._keep_alive = keep_alive
        self.stopping = asyncio.Event()
        """Set when the drain begins."""
        self._draining: asyncio.Task[None] | None = None
        """The task that waits for the open connections to end; None until the drain has begun."""

    def run(
        self,
        connect: Connect,
        *,
        beside: AbstractAsyncContextManager[object],
        started: Callable[[str], None],
        waiting: Callable[[str], None],
        listener: socket.socket | None = None,
    ) -> int:
        """Serve until a signal arrives, and return the exit code.

        Args:
            connect: makes one attempt to open a client of the cluster.
            beside: a context manager that is open for as long as the gateway serves, for example for its metrics.
            started: called with the URL when the cluster has answered.
            waiting: called with a line that says what the gateway is still waiting for.
            listener: the socket at which connections arrive. By default, the server binds its address.

        Raises:
            ConfigError: the address cannot be bound.
            RpcNetError: the client of the cluster has failed in a way that waiting cannot help.
        """

        async def follow(url: str) -> None:
            """Connect to the cluster, and stay connected until cancelled. A failure stops the server."""
            try:
                async with contextlib.AsyncExitStack() as stack:
                    cluster = await _wait_for_cluster(stack, connect, lambda reason: waiting(f"{url} waits: {reason}"))
                    await stack.enter_async_context(self._gateway.serving(cluster))
                    if missing := [name for name, count in self._gateway.workers().items() if not count]:
                        waiting(f"{url} waits: no worker offers {', '.join(missing)}")
                    _calm_collector()
                    started(url)
                    await asyncio.Event().wait()  # Nothing sets this event: `serve` cancels the task after the drain.
            finally:
                self.stopping.set()

        async def serve() -> None:
            with self._signals():
                following = asyncio.create_task(follow(self.url_of(listening)))
                try:
                    await self._serve(listening)
                finally:
                    following.cancel()
                    with contextlib.suppress(asyncio.CancelledError):
                        # If a failure of `follow` is what has stopped the server, this raises that failure.
                        await following

        async def main() -> None:
            async with beside:
                await serve()

        with listener or self.listen() as listening, asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(main())
        return self._exit_code

    async def _serve(self, listener: socket.socket) -> None:
        """Serve until ``stopping`` is set, and then drain."""
        server = LimitedServer(self._answer, listener, self._tls, self._max_connections, self._keep_alive)
        async with server:
            await self.stopping.wait()
            draining = self._draining = asyncio.create_task(server.drain())
            await asyncio.wait([draining], timeout=self._drain_timeout)
            # Cut off the requests that have outlasted the drain. If only connections without a running request are
            # left, nothing is lost, and the exit code stays as it is.
            if not draining.done() and self._gateway.statistics().running:
                self._exit_code = 1
                self._gateway.cancel_requests()
            # Give the clients of the cancelled requests a moment to read their errors.
            await asyncio.wait([draining], timeout=_ERROR_TIMEOUT)
            draining.cancel()

    def _on_first_signal(self, number: int) -> None:
        """Begin the drain."""
        self.stopping.set()
        if number != signal.SIGTERM:
            self._exit_code = self._exit_code or 128 + number  # as in a shell, unless a request was cut off

    def _on_second_signal(self, number: int) -> None:
        """End the drain, if the signal is SIGINT."""
        if number == signal.SIGINT:
            self._exit_code = self._exit_code or 128 + number
            if self._draining is not None:
                self._draining.cancel()

    def url_of(self, listener: socket.socket) -> str:
        """Return the URL of the gateway at a socket."""
        scheme = "https" if self._tls else "http"
        return f"{scheme}://{format_address(listener.getsockname()[:2])}"

    def listen(self) -> socket.socket:
        """Return a socket that listens at the address, or raise ``ConfigError``."""
        host, port = parse_address(self._bind)
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            listener = socket.create_server((host, port), family=family, backlog=_BACKLOG)
        except OSError as error:
            raise rpcnet.ConfigError(f"--bind {self._bind}: {error.strerror or error}") from error
        # `create_server` leaves the protocol at 0, but asyncio only turns off Nagle's algorithm for sockets whose
        # protocol is IPPROTO_TCP. So wrap the same descriptor in a socket that names that protocol.
        return socket.socket(listener.family, listener.type, socket.IPPROTO_TCP, listener.detach())

    def _signals(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that passes the signals to the event loop."""
        call_soon: Callable[..., object] = asyncio.get_running_loop().call_soon_threadsafe
        on_first = functools.partial(call_soon, self._on_first_signal)
        on_second = functools.partial(call_soon, self._on_second_signal)
        return stop_signals(STOP_SIGNALS, self._drain_timeout, on_first, on_second)

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        """The ASGI application of the server: answer the probes here, and pass all other requests to the gateway."""
        try:
            if scope["path"] in ("/livez", "/readyz") and scope["method"] in ("GET", "HEAD"):
                await self._probe(scope["path"])(scope, receive, functools.partial(send_in_time, send))
            else:
                await self._gateway(scope, receive, send)
        except asyncio.CancelledError:
            self._exit_code = 1  # The drain is over, and this request is lost. Its task ends here anyway.

    def _probe(self, path: str) -> PlainTextResponse:
        """Return the response to ``/livez`` or ``/readyz``."""
        if path == "/livez":
            return PlainTextResponse("live\n")
        if self._security is not None and has_expired(self._security, time.monotonic(), time.time()):
            return PlainTextResponse("the certificate has expired\n", 503)
        if not self._needs_worker or any(self._gateway.workers().values()):
            return PlainTextResponse("ready\n")
        return PlainTextResponse("waiting for a worker\n", 503)


def tls_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """Return Python's default settings for a server, which allow TLS 1.2 with forward secrecy, and TLS 1.3.

    Raises:
        ConfigError: the files cannot be used.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key)
    except OSError as error:
        raise rpcnet.ConfigError(f"the certificate or the key for HTTPS cannot be used: {error}") from None
    return context


def _calm_collector() -> None:
    """Keep the garbage collector from walking through all modules, and through the requests in progress.

    ``freeze`` hides the objects that exist now, such as modules, from the collector. With the high threshold, most
    requests have ended and freed their objects before the next collection.
    """
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS)


async def _wait_for_cluster(
    stack: contextlib.AsyncExitStack, connect: Connect, report: Callable[[str], None]
) -> rpcnet.ClusterClient:
    """Connect until it succeeds, and report the reason for a failure whenever it changes."""
    reported = ""
    while True:
        try:
            return await stack.enter_async_context(connect())
        except rpcnet.JoinError as error:
            if str(error) != reported:
                report(reported := str(error))
        await asyncio.sleep(_RETRY_INTERVAL)
