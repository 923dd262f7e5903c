"""Runs a gateway in uvicorn, for ``rpcnet gateway``.

The rules of this file:

* The address is bound before the cluster is contacted, so that a mistake in it is reported at once.
* It serves before the cluster answers, and tries the seeds for as long as it runs: nodes may start later, or load a
  model for minutes.
* The probes ``/livez`` and ``/readyz`` pass no checks, so their answers name no service and no node.
* Headers of proxies are ignored, so that a client cannot claim another address.
* SIGTERM and SIGINT stop new connections, and give the running requests ``drain_timeout`` seconds. Then they get
  an error, and a moment to read it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import uvicorn
from starlette.responses import PlainTextResponse
from starlette.types import Receive, Scope, Send

import rpcnet
from rpcnet._core.addresses import format_address, parse_address
from rpcnet._net.security.identity import has_expired

from ._app import Gateway
from ._connections import LimitedServer
from ._errors import send_in_time

_RETRY_INTERVAL = 1.0
_YOUNG_OBJECTS = 20_000
_ERROR_TIMEOUT = 2
"""Seconds after the drain in which clients may read their errors."""

Connect = Callable[[], AbstractAsyncContextManager[rpcnet.ClusterClient]]


class GatewayServer:
    """A gateway at an address.

    Args:
        gateway: the application.
        bind: ``"host:port"``; port 0 picks a free one.
        tls: the files of the certificate and of its key; None for plain HTTP.
        drain_timeout: seconds that running requests get after a signal.
        max_connections: how many connections may be open.
        keep_alive: seconds that a connection stays open between two requests.
        needs_worker: whether it is only ready with a worker. Requests that wait for one must reach it before.
        security: that of its client; it is not ready with an expired certificate.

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
        self._config = uvicorn.Config(
            self._answer,
            interface="asgi3",
            http="httptools",
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=drain_timeout + _ERROR_TIMEOUT,
            timeout_keep_alive=keep_alive,
            ssl_certfile=None if tls is None else str(tls[0]),
            ssl_keyfile=None if tls is None else str(tls[1]),
        )
        try:
            self._config.load()
        except OSError as error:
            raise rpcnet.ConfigError(f"the certificate or the key for HTTPS cannot be used: {error}") from None
        self._server = LimitedServer(self._config, max_connections, self._begin_drain)

    def run(
        self,
        connect: Connect,
        *,
        beside: AbstractAsyncContextManager[object],
        started: Callable[[str], None],
        waiting: Callable[[str], None],
    ) -> int:
        """Serve until a signal arrives, and return the exit code.

        Args:
            connect: makes one attempt to open a client of the cluster.
            beside: a block that is open for as long as the gateway serves.
            started: gets the URL when the cluster has answered.
            waiting: gets a line about what is still missing.

        Raises:
            ConfigError: the address cannot be bound.
            RpcNetError: the client of the cluster has failed in a way that waiting cannot help.
        """

        async def follow(url: str) -> None:
            try:
                async with contextlib.AsyncExitStack() as stack:
                    cluster = await _wait_for_cluster(stack, connect, lambda reason: waiting(f"{url} waits: {reason}"))
                    await stack.enter_async_context(self._gateway.serving(cluster))
                    if missing := [name for name, count in self._gateway.workers().items() if not count]:
                        waiting(f"{url} waits: no worker offers {', '.join(missing)}")
                    _calm_collector()
                    started(url)
                    await asyncio.Event().wait()
            finally:
                self._server.should_exit = True

        async def serve() -> None:
            address = format_address(listener.getsockname()[:2])
            with self._signals():
                following = asyncio.create_task(follow(f"{'https' if self._config.is_ssl else 'http'}://{address}"))
                try:
                    await self._server.serve_listener(listener)
                finally:
                    following.cancel()
                    with contextlib.suppress(asyncio.CancelledError):
                        await following

        async def main() -> None:
            async with beside:
                await serve()

        with self._listen() as listener, asyncio.Runner(loop_factory=self._config.get_loop_factory()) as runner:
            runner.run(main())
        return self._exit_code

    def _begin_drain(self) -> None:
        asyncio.get_running_loop().call_later(self._drain_timeout, self._end_drain)

    def _end_drain(self) -> None:
        if self._gateway.statistics().running:
            self._exit_code = 1
            self._gateway.cancel_requests()

    def _listen(self) -> socket.socket:
        host, port = parse_address(self._bind)
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            listener = socket.create_server((host, port), family=family, backlog=self._config.backlog)
        except OSError as error:
            raise rpcnet.ConfigError(f"--bind {self._bind}: {error.strerror or error}") from error
        # asyncio only turns off Nagle's algorithm for sockets that name their protocol.
        return socket.socket(listener.family, listener.type, socket.IPPROTO_TCP, listener.detach())

    @contextlib.contextmanager
    def _signals(self) -> Iterator[None]:
        """Handle the signals that come before uvicorn's own handlers, and those that it raises again at its end."""

        def stop(number: int, _: object) -> None:
            self._server.should_exit = True
            if number == signal.SIGINT:
                self._exit_code = self._exit_code or 128 + number

        before = {number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            if scope["path"] in ("/livez", "/readyz") and scope["method"] in ("GET", "HEAD"):
                await self._probe(scope["path"])(scope, receive, functools.partial(send_in_time, send))
            else:
                await self._gateway(scope, receive, send)
        except asyncio.CancelledError:
            self._exit_code = 1  # the drain is over; the task ends here

    def _probe(self, path: str) -> PlainTextResponse:
        if path == "/livez":
            return PlainTextResponse("live\n")
        if self._security is not None and has_expired(self._security, time.monotonic(), time.time()):
            return PlainTextResponse("the certificate has expired\n", 503)
        if not self._needs_worker or any(self._gateway.workers().values()):
            return PlainTextResponse("ready\n")
        return PlainTextResponse("waiting for a worker\n", 503)


def _calm_collector() -> None:
    """Keep the garbage collector from walking through all modules, and through the requests in progress."""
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
