"""Runs a gateway in uvicorn, for ``rpcnet gateway``.

The rules of this file:

* The address is bound before the cluster is contacted, so that a mistake in it is reported at once.
* Headers of proxies are ignored, so that a client cannot claim another address.
* SIGTERM and SIGINT stop new connections, and give the running requests ``drain_timeout`` seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import socket
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import uvicorn
from starlette.types import Receive, Scope, Send

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._core.addresses import format_address, parse_address

from ._app import Gateway
from ._connections import LimitedServer
from ._errors import ResponseAborted


class GatewayServer:
    """A gateway at an address.

    Args:
        gateway: the application.
        bind: ``"host:port"``; port 0 picks a free one.
        tls: the files of the certificate and of its key; None for plain HTTP.
        drain_timeout: seconds that running requests get after a signal.
        max_connections: how many connections may be open.

    Raises:
        ConfigError: the files cannot be used.
    """

    def __init__(
        self, gateway: Gateway, bind: str, tls: tuple[Path, Path] | None, *, drain_timeout: int, max_connections: int
    ) -> None:
        self._gateway = gateway
        self._bind = bind
        self._exit_code = 0
        self._config = uvicorn.Config(
            self._answer,
            interface="asgi3",
            http="h11",
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=drain_timeout,
            ssl_certfile=None if tls is None else str(tls[0]),
            ssl_keyfile=None if tls is None else str(tls[1]),
        )
        try:
            self._config.load()
        except OSError as error:
            raise rpcnet.ConfigError(f"the certificate or the key for HTTPS cannot be used: {error}") from None
        self._server = LimitedServer(self._config, max_connections)

    def run(self, seeds: Sequence[str], security: rpcnet.Security | None, started: Callable[[str], None]) -> int:
        """Serve until a signal arrives, and return the exit code. ``started`` gets the URL.

        Raises:
            ConfigError: the address cannot be bound.
            RpcNetError: the cluster cannot be reached.
        """

        async def serve() -> None:
            opened = rpcnet.ext.asyncio.connect_cluster(seeds, security=security)
            async with opened as cluster, self._gateway.serving(cluster):
                with self._signals():
                    address = format_address(listener.getsockname()[:2])
                    started(f"{'https' if self._config.is_ssl else 'http'}://{address}")
                    await self._server.serve_listener(listener)

        with self._listen() as listener:
            asyncio.run(serve())
        return self._exit_code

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
            await self._gateway(scope, receive, send)
        except ResponseAborted:
            pass  # uvicorn closes the connection, and needs no traceback for that
        except asyncio.CancelledError:
            self._exit_code = 1  # at the end of the drain timeout; the task ends here
