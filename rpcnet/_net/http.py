"""Serve an ASGI application over HTTP/1.1, for the dashboard and for Prometheus.

The rules of this file:

* These applications only answer requests without a body, so a connection ends after a request that has a body. h11
  implements the protocol.
* The number of connections is bounded. At the limit, a new connection replaces the oldest connection that waits for a
  request, so that idle clients cannot make a liveness probe fail. If all are busy, the new connection is closed.
* A connection is closed when the other end sends no request, or accepts no data, for a while.
* When serving is cancelled, all connections are closed immediately, whatever they are sending.
* An error in the application only causes a line in the log.
"""

from __future__ import annotations

import errno
import logging
import math
import socket
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from typing import TYPE_CHECKING, Self
from urllib.parse import unquote

import attrs
import h11
import msgspec
import trio

from rpcnet._core.addresses import check_setting, format_address, parse_address
from rpcnet._util.hidden import hide_authorization
from rpcnet.errors import ConfigError

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Scope

_MOST_CONNECTIONS = 64
_TIMEOUT = 10.0
"""Seconds that the other end may accept no data."""
_IDLE_SECONDS = 30.0
"""Seconds that a connection may be open without a complete request."""
_BUFFER_BYTES = 1 << 18
"""The kernel's send buffer for one connection."""
_CHUNK = 1 << 14
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
"""The errors with which ``accept`` reports a lack of file descriptors or memory."""
_ACCEPT_PAUSE = 0.1  # Seconds until the next attempt after such an error.
_LOG_INTERVAL = 60.0  # Seconds between two warnings about such errors.

log = logging.getLogger("rpcnet.http")


class HttpListener(msgspec.Struct, frozen=True, eq=False):
    """The listening sockets of one TCP address."""

    url: str
    """Where browsers find it, with a final slash."""
    sockets: list[trio.SocketListener]

    @classmethod
    async def open(cls, setting: str, bind: str) -> Self:
        """Listen at an address.

        Args:
            setting: the name of the address in errors.
            bind: ``"host:port"``; port 0 picks a free one.

        Raises:
            ConfigError: the address is invalid, or cannot be bound.
        """
        check_setting(setting, bind, is_dialled=False)
        host, port = parse_address(bind)
        try:
            sockets = await trio.open_tcp_listeners(port, host=host)
        except OSError as error:
            raise ConfigError(f"{setting} = {bind!r}: {error.strerror or error}") from error
        return cls(f"http://{format_address((host, sockets[0].socket.getsockname()[1]))}/", sockets)

    async def serve(self, app: ASGIApp) -> None:
        """Serve an application until cancelled."""
        # The open connections, the oldest first. Cancelling a connection's scope closes that connection.
        scopes: dict[_Connection, trio.CancelScope] = {}

        async def serve_one(stream: trio.SocketStream) -> None:
            if len(scopes) >= _MOST_CONNECTIONS:
                oldest_idle = next((connection for connection in scopes if connection.is_idle), None)
                if oldest_idle is None:
                    return  # All connections are busy. Trio closes the new stream when this handler returns.
                scopes.pop(oldest_idle).cancel()
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
            connection = _Connection(app, stream)
            with trio.CancelScope() as scope:
                scopes[connection] = scope
                try:
                    await connection.run()
                finally:
                    scopes.pop(connection, None)  # It is already gone if a newer connection has replaced it.

        await self.accept(serve_one)

    async def accept(self, handler: Callable[[trio.SocketStream], Awaitable[None]]) -> None:
        """Run a handler for each connection, until cancelled."""
        await trio.serve_listeners(handler, [_PatientListener(listener, self.url) for listener in self.sockets])

    def close(self) -> None:
        for listener in self.sockets:
            listener.socket.close()


@attrs.define(eq=False)
class _PatientListener(trio.abc.Listener[trio.SocketStream]):
    """A listener that waits when the process has no free file descriptor, and rarely logs that.

    ``trio.serve_listeners`` waits too, but logs ten tracebacks a second.
    """

    listener: trio.SocketListener
    url: str
    log_at: float = -math.inf
    """The earliest time for the next warning."""

    async def accept(self) -> trio.SocketStream:
        while True:
            try:
                return await self.listener.accept()
            except OSError as error:
                if error.errno not in _EXHAUSTED:
                    raise
                if trio.current_time() >= self.log_at:
                    self.log_at = trio.current_time() + _LOG_INTERVAL
                    log.warning("%s cannot accept connections: %s", self.url, error.strerror)
            await trio.sleep(_ACCEPT_PAUSE)

    async def aclose(self) -> None:
        await self.listener.aclose()


class _Connection(msgspec.Struct, frozen=True, eq=False):
    """One connection, which carries one request after the other."""

    app: ASGIApp
    stream: trio.SocketStream
    http: h11.Connection = msgspec.field(default_factory=lambda: h11.Connection(h11.SERVER))

    @property
    def is_idle(self) -> bool:
        """Whether the connection waits for a request, or for the rest of its headers."""
        return self.http.their_state is h11.IDLE

    async def run(self) -> None:
        """Answer requests until the connection ends."""
        try:
            while (scope := await self._next_request()) is not None:
                await self._answer(scope)
                are_both_done = self.http.our_state is h11.DONE and self.http.their_state is h11.DONE
                if not are_both_done:  # For example, the request had a body, or asked to close the connection.
                    return
                self.http.start_next_cycle()
        except* trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError:
            pass  # the other end has gone, or is too slow
        except* Exception:
            log.exception("a request has failed")

    async def _next_request(self) -> Scope | None:
        """Return the ASGI scope of the next request; None if the client has closed or has sent something invalid."""
        try:
            with trio.fail_after(_IDLE_SECONDS):
                while (event := self.http.next_event()) is h11.NEED_DATA:
                    self.http.receive_data(await self.stream.receive_some(_CHUNK))
        except h11.RemoteProtocolError as error:
            await self._write(h11.Response(status_code=error.error_status_hint, headers=[("connection", "close")]))
            return None
        return _scope_of(event) if isinstance(event, h11.Request) else None

    async def _write(self, event: h11.Event) -> None:
        with trio.fail_after(_TIMEOUT):
            await self.stream.send_all(self.http.send(event) or b"")

    async def _answer(self, scope: Scope) -> None:
        """Let the application answer a request."""
        # Take the event that ends a request without a body. If there is a body, h11 does not see the request's end, and
        # `run` closes the connection after the response. Either way, the application gets an empty body.
        self.http.next_event()
        messages = iter([{"type": "http.request", "body": b"", "more_body": False}])

        async def receive() -> Message:
            """Return the request, and then wait until the other end has gone."""
            for message in messages:  # Only the first call gets a message.
                return message
            # An application calls again to learn of a disconnect, which shows as an empty read. If data arrives
            # instead, the client is still there. The data is then kept for the next request, and this call waits until
            # the application cancels it.
            if data := await self.stream.receive_some(_CHUNK):
                self.http.receive_data(data)
                del data  # It may contain a token, which must not appear among the variables of a stack.
                await trio.sleep_forever()
            return {"type": "http.disconnect"}

        async def send(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = [*message["headers"], (b"date", formatdate(usegmt=True).encode())]
                await self._write(h11.Response(status_code=message["status"], headers=headers))
                return
            if message.get("body") and scope["method"] != "HEAD":
                await self._write(h11.Data(message["body"]))
            if not message.get("more_body", False):
                await self._write(h11.EndOfMessage())

        await self.app(scope, receive, send)


def _scope_of(request: h11.Request) -> Scope:
    """Return the ASGI scope of a request."""
    path, _, query = request.target.partition(b"?")
    scope = {
        "type": "http",
        "asgi": {"version": "3.0"},
        "http_version": request.http_version.decode(),
        "method": request.method.decode(),
        "scheme": "http",
        "path": unquote(path.decode()),
        "raw_path": path,
        "query_string": query,
        "root_path": "",
        "headers": list(request.headers),
    }
    hide_authorization(scope)  # The header keeps its value, but the repr of the scope no longer shows it.
    return scope
