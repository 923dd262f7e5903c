"""One HTTP connection of ``rpcnet gateway``: uvicorn's protocol for httptools, with the checks that it lacks.

This file and ``_connections.py`` use names of uvicorn that are not public, so ``pyproject.toml`` bounds its version.

The rules of this file:

* The head of a request, its trailers and the line before a chunk each have at most ``MAX_HEAD_BYTES``. Trailers never
  become headers.
* A request needs HTTP/1.0 or 1.1, one ``Host``, and no transfer coding but ``chunked`` (RFC 9112, 3.2 and 6.1).
* An offer to upgrade the protocol is ignored, and the request keeps its body. curl and Java make one for HTTP/2.
* While a pipelined request waits, nothing further is read or parsed.
* Invalid HTTP is answered and not logged, so that a client without a token cannot fill the log.
* HTTP/1.0 gets no chunks, so the end of the connection ends a body without a length. Unless that body was sent
  completely, the connection ends with a reset, even if the process is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import sys
from collections import deque
from collections.abc import Awaitable
from typing import Any, cast

import httptools
from starlette.types import Message, Receive, Scope, Send
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from ._errors import ResponseAborted

MAX_HEAD_BYTES = 64 << 10
"""As in uvicorn with h11."""
_SLICE_BYTES = 4 << 10
"""The parser cannot be paused, so it gets little at a time."""
_LINGER = struct.Struct("HH" if sys.platform == "win32" else "ii")
_RESET_ON_CLOSE, _FLUSH_ON_CLOSE = _LINGER.pack(1, 0), _LINGER.pack(0, 0)


class _Transport:
    """A transport that sends the head of a response together with the start of its body, which saves a system call.

    It may also be closed twice, as uvicorn does. asyncio's own for TLS could not be aborted after that.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._held = b""
        self.is_closing = transport.is_closing
        self.is_holding = self.is_aborted = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        if self.is_holding:
            self._held += data
        elif self._held:
            held, self._held = self._held, b""
            self._transport.writelines((held, data))
        else:
            self._transport.write(data)

    def close(self) -> None:
        if not self.is_closing():
            self._transport.close()

    def abort(self) -> None:
        self.is_aborted = True
        self._transport.abort()


class _Flow(FlowControl):
    is_held = False
    """Whether a pipelined request waits. uvicorn would read on whenever the running one asks for its body."""

    def resume_reading(self) -> None:
        if self.read_paused and not self.is_held:
            super().resume_reading()


class HttpProtocol(HttpToolsProtocol):
    """Parses the requests of one connection, and runs the application for one after the other."""

    flow: _Flow

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._transport = _Transport(transport)
        super().connection_made(cast(asyncio.Transport, self._transport))
        self.flow = _Flow(transport)
        self._application, self.app = self.app, self._run_application
        self._unanswered: deque[RequestResponseCycle] = deque()
        self._unparsed = b""
        self._head_bytes = 0
        self._head_without_upgrade = b""
        self._is_invalid = False
        self._resetting: socket.socket | None = None
        """A second handle of the socket while a body without a length is sent, so that it is closed here."""
        self.idle_since: float | None = None
        """When the last response ended, if nothing has arrived since."""
        self._check_keep_alive()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._resetting is not None:
            with self._resetting, contextlib.suppress(OSError):
                if exc is None and not self._unanswered and not self._transport.is_aborted:
                    self._resetting.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _FLUSH_ON_CLOSE)
        self._disconnect_requests()
        self._keep_alive_timer.cancel()
        super().connection_lost(exc)
        self.app = self._application  # a reference cycle

    @property
    def is_running(self) -> bool:
        """Whether a request is in progress."""
        return bool(self._unanswered) and not self.transport.is_closing()

    def _disconnect_requests(self) -> None:
        """Tell all requests that their client is gone; uvicorn only tells the last one that it has parsed."""
        for cycle in self._unanswered:
            cycle.disconnected = True
            cycle.message_event.set()

    # --- requests

    def data_received(self, data: bytes) -> None:
        self.idle_since = None
        self._parse(self._unparsed + data)
        if not self._unanswered and not self._head_bytes and not self.cycle.more_body:  # it was answered early
            self.idle_since = self.loop.time()

    def _parse(self, data: bytes) -> None:
        start = 0
        while start < len(data) and not self.pipeline and not self._is_invalid:
            self._feed(data[start : start + _SLICE_BYTES])
            start += _SLICE_BYTES
        self._unparsed = b"" if self._is_invalid else data[start:]
        self.flow.is_held = bool(self.pipeline)
        if self.pipeline:
            self.flow.pause_reading()

    def _feed(self, data: bytes) -> None:
        self._head_bytes += len(data)
        while data:
            try:
                self.parser.feed_data(data)
                break
            except httptools.HttpParserUpgrade as upgrade:  # the parser has taken the body for the other protocol
                data, self._head_without_upgrade = self._head_without_upgrade + data[upgrade.args[0] :], b""
                self.parser = httptools.HttpRequestParser(self)
            except httptools.HttpParserError:
                self._refuse("Invalid HTTP request received.")
                return
        if self._head_bytes > MAX_HEAD_BYTES:
            self._refuse(f"The headers are larger than the limit of {MAX_HEAD_BYTES} bytes.")

    def _refuse(self, reason: str) -> None:
        """End the connection because of invalid HTTP, after the answers to the complete requests before it."""
        self._is_invalid, self._head_bytes = True, MAX_HEAD_BYTES
        if self._unanswered and not self.cycle.more_body:
            self.cycle.keep_alive = False
        elif self.pipeline or (self._unanswered and self.cycle.response_started):
            self.transport.abort()
        elif not self.transport.is_closing():
            self._disconnect_requests()
            self.send_400_response(reason)

    def on_headers_complete(self) -> None:
        version = self.parser.get_http_version()
        _check_head(version, self.headers)
        if self.parser.should_upgrade():
            self._head_without_upgrade = _without_upgrade(self.parser.get_method(), self.url, version, self.headers)
            return
        super().on_headers_complete()
        self._unanswered.append(self.cycle)
        self._head_bytes, self.headers = 0, []  # uvicorn adds the trailers to this list

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        if not self._head_without_upgrade:
            self._head_bytes, self.cycle.more_body = 0, False
            self.cycle.message_event.set()

    # --- responses

    async def _run_application(self, scope: Scope, receive: Receive, _: Send) -> None:
        cycle = self._unanswered[0]
        try:
            await self._application(scope, receive, self._send)
        except ResponseAborted:
            pass
        finally:
            if not cycle.response_complete:
                self._disconnect_requests()  # or uvicorn would log an error
                (self.transport.close if self._resetting is None else self.transport.abort)()

    def _send(self, message: Message) -> Awaitable[None]:
        cycle, is_head = self._unanswered[0], message["type"] == "http.response.start"
        self._transport.is_holding = is_head and cycle.scope["method"] != "HEAD"  # the body always follows at once
        if is_head and cycle.scope["http_version"] == "1.0" and b"content-length" not in dict(message["headers"]):
            self._end_by_closing(cycle)
        elif self._resetting is not None:
            cycle.expected_content_length = len(message.get("body", b""))
        return cycle.send(message)  # type: ignore[arg-type]  # Starlette's type is wider

    def _end_by_closing(self, cycle: RequestResponseCycle) -> None:
        if not cycle.disconnected:
            self._resetting = self.transport.get_extra_info("socket").dup()
            self._resetting.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            cycle.chunked_encoding = False

    def on_response_complete(self) -> None:
        self._unanswered.popleft()
        if self.pipeline:
            super().on_response_complete()  # starts the next request
            if not self.transport.is_closing():
                self._parse(self._unparsed)
        else:
            self.idle_since = self.loop.time()
        if not self.transport.is_closing():
            self.flow.resume_reading()

    def _check_keep_alive(self) -> None:
        """Close the connection if it has been idle for long. uvicorn would set a timer for each request."""
        left = self.timeout_keep_alive - (0 if self.idle_since is None else self.loop.time() - self.idle_since)
        if left > 0:
            self._keep_alive_timer = self.loop.call_later(left, self._check_keep_alive)
        else:
            self.transport.close()


def _check_head(version: str, headers: list[tuple[bytes, bytes]]) -> None:
    hosts = codings = 0
    for name, value in headers:
        if name == b"host":
            hosts += 1
        elif name == b"transfer-encoding":
            codings += 1
            if codings > 1 or value.lower() != b"chunked":
                raise httptools.HttpParserError("unknown transfer coding")
    if version not in ("1.1", "1.0") or hosts > 1 or (not hosts and version == "1.1"):
        raise httptools.HttpParserError("wrong version or host")


def _without_upgrade(method: bytes, target: bytes, version: str, headers: list[tuple[bytes, bytes]]) -> bytes:
    kept = [b"%b: %b\r\n" % header for header in headers if header[0] != b"upgrade"]
    if len(kept) == len(headers):
        raise httptools.HttpParserError("CONNECT is not supported")
    return b"%b %b HTTP/%b\r\n%b\r\n" % (method, target, version.encode(), b"".join(kept))
