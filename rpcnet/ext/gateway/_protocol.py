"""One HTTP connection of ``rpcnet gateway``: httptools parses its requests, and an ASGI application answers them.

This is an asyncio protocol. The parser calls the methods ``on_url``, ``on_header`` and so on, which build a
``_Request``. Each request runs in a task of its own, and pipelined requests wait in a queue. The *head* of a
request or response is everything before its body::

    socket -> data_received -> read_on -> parser -> on_headers_complete, on_body -> _Request.receive -> application
    socket <- write <------------------------------------------------------------- _Request.send <----- application

This file exists because uvicorn's protocol for httptools lacks these five rules:

* The head of a request, its trailers and the line before a chunk each have at most ``MAX_HEAD_BYTES``. Trailers never
  become headers.
* A request needs HTTP/1.0 or 1.1, one ``Host``, and no transfer coding but ``chunked`` (RFC 9112, 3.2 and 6.1).
* An offer to upgrade the protocol is ignored, and the request keeps its body. curl and Java offer HTTP/2 in this way.
* Nothing further is read while a pipelined request waits, or while the application does not take a body.
* If an HTTP/1.0 body without a length is incomplete, the connection ends with a TCP reset; see
  ``reset_unless_answered``.

The head of a response is sent together with the start of its body. So the application must send both without a pause.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import http
import re
import socket
import struct
import sys
import time
from collections import deque
from contextvars import copy_context
from email.utils import formatdate
from typing import Any, cast
from urllib.parse import unquote

import httptools
from starlette.types import ASGIApp, Message, Scope

from rpcnet._util.app_context import copier_of

from ._errors import ResponseAborted, log

MAX_HEAD_BYTES = 64 << 10
"""As in uvicorn with h11."""
_UNREAD_BYTES = 64 << 10
"""Reading pauses when so much of a body waits for the application."""
_SLICE_BYTES = 4 << 10
"""The parser gets this much at a time. It cannot be paused, and would parse all pipelined requests in its input."""
_TLS_SLICE_BYTES = 64 << 10
"""TLS gets this much at a time; see ``HttpConnection.write``."""
_LINGER = struct.Struct("HH" if sys.platform == "win32" else "ii")
"""The value of ``SO_LINGER``: whether it is on, and its seconds. On with 0 seconds makes closing send a reset."""
_RESET_ON_CLOSE = _LINGER.pack(1, 0)
_FLUSH_ON_CLOSE = _LINGER.pack(0, 0)
_PHRASES = {status.value: status.phrase.encode() for status in http.HTTPStatus}
_URL = re.compile(rb"https?://([^/]*)(.*)", re.IGNORECASE)
_ASGI = {"version": "3.0"}

Headers = list[tuple[bytes, bytes]]


class _Request:
    """One request and its response, as the application sees them.

    The two directions advance independently, so a response may be complete while the request's body still arrives:

    * Inwards, the parser appends to ``unread``, and clears ``has_more`` at the end of the body. Each time it calls
      :meth:`wake`, which sets ``has_news``. :meth:`receive` empties ``unread``, and clears ``has_news``.
    * Outwards, :meth:`send` sets ``has_started`` when it gets the head of the response. The connection sets ``is_over``
      after the last part of the response, or when the client is gone.
    """

    task: asyncio.Task[None]
    has_more = True
    """Whether more of the body is to come."""
    has_news = False
    """Whether :meth:`receive` has something to return."""
    is_over = False
    """Whether the response is complete, or the client is gone."""
    has_started = False
    """Whether the application has begun its response."""
    _waiter: asyncio.Future[None] | None = None
    _head = b""
    """The head of the response, while it waits for the first part of the body."""
    _is_chunked = False

    def __init__(self, connection: HttpConnection, scope: Scope, *, is_last: bool, expects_continue: bool) -> None:
        self._connection = connection
        self.scope = scope
        self.unread = bytearray()
        """The part of the body that has arrived, and that the application has not taken yet."""
        self.is_last = is_last
        """Whether the connection is closed after the response to this request."""
        self._expects_continue = expects_continue
        """Whether the client still waits for ``100 Continue`` before it sends the body."""

    def wake(self) -> None:
        """Make :meth:`receive` return, because more of the body has arrived, or the request is over."""
        self.has_news = True
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def receive(self) -> Message:
        """ASGI's ``receive``: return the part of the body that has arrived, or wait for more."""
        if self._expects_continue and not (self.has_started or self.is_over):
            self._expects_continue = False
            self._connection.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        while not (self.has_news or self.is_over):
            self._waiter = self._connection.loop.create_future()
            await self._waiter
        if self.is_over:
            return {"type": "http.disconnect"}
        message = {"type": "http.request", "body": bytes(self.unread), "more_body": self.has_more}
        self.unread.clear()
        self.has_news = False
        if self._connection.is_paused:
            self._connection.read_on()
        return message

    async def send(self, message: Message) -> None:
        """ASGI's ``send``: write a part of the response, after waiting for a client that reads slowly."""
        connection = self._connection
        while connection.drained is not None:  # The write buffer is full.
            await connection.drained.wait()
        if self.is_over:
            return
        if message["type"] == "http.response.start":
            self._start(message["status"], message["headers"])
            return
        data = message.get("body", b"")
        has_more = message.get("more_body", False)
        if self.scope["method"] == "HEAD":
            data = b""
        elif self._is_chunked:
            # An empty chunk ends the body, so empty data must not become a chunk.
            data = b"%x\r\n%b\r\n" % (len(data), data) if data else b""
            if not has_more:
                data += b"0\r\n\r\n"
        if not connection.transport.is_closing():
            connection.write(self._head + data)
            self._head = b""
            if not has_more:
                connection.on_answered()

    def _start(self, status: int, headers: Headers) -> None:
        """Prepare the head of the response, and decide how the end of its body is marked."""
        self.has_started = True
        if self._expects_continue and self.has_more:
            # The client waits for `100 Continue`, but gets the final response. It may or may not send its body now, so
            # the next bytes would be ambiguous (RFC 9110, 10.1.1).
            self.is_last = True
        if b"content-length" not in dict(headers):
            if self.scope["http_version"] == "1.0":  # It has no chunks, so closing the connection ends the body.
                self._connection.reset_unless_answered()
            else:
                self._is_chunked = True
                headers = [*headers, (b"transfer-encoding", b"chunked")]
        self._head = self._connection.head(status, headers, is_last=self.is_last)


class HttpConnection(asyncio.Protocol):
    """Parses the requests of one connection, and runs the application for one after the other.

    A request is ``_incoming`` from the end of its head to the end of its body. It is in ``_unanswered`` from the end of
    its head to the end of its response. So a request may be in both places, or in only one of them.

    The connection ends in these steps, and may skip any but the last:

    1. :meth:`shutdown` or ``_refuse`` marks a request as ``is_last``. Its response is still completed.
    2. :meth:`close` sets ``_is_closed``, and gives up all requests. The transport stays open until TLS has taken the
       slices in ``_unwritten``. Alternatively, :meth:`abort` sets ``_is_aborted``, and waits for nothing.
    3. asyncio calls ``connection_lost``. If :meth:`reset_unless_answered` has prepared a TCP reset, that reset is
       cancelled now if the response was complete. Otherwise the client gets the reset.

    Args:
        app: the application.
        tasks: holds the task of each running request.
        state: the ASGI ``state``, of which each request gets a copy.
    """

    transport: asyncio.Transport

    def __init__(self, app: ASGIApp, tasks: set[asyncio.Task[None]], state: dict[str, Any]) -> None:
        self.loop = asyncio.get_running_loop()
        self._app = app
        self._tasks = tasks
        self._state = state
        self._new_context = copier_of(copy_context())
        """Returns a fresh context for a request's task. A pipelined request is started from the previous request's
        task, whose context variables it must not inherit."""
        self._unanswered: deque[_Request] = deque()
        """The first request runs, and the others wait."""
        self._incoming: _Request | None = None
        """The request whose body is arriving."""
        self._unparsed = b""
        """The bytes that the parser has not got yet, because a pipelined request is already waiting."""
        self._headers: Headers = []
        """The headers of the request that is being parsed."""
        self._target = b""
        """The URL in the first line of the request that is being parsed."""
        self._head_without_upgrade = b""
        """The head of a request that has offered an upgrade, rebuilt without that offer, to be parsed again."""
        self._head_bytes = 0
        """About how many bytes the parser has got since it last completed a head or delivered a part of a body."""
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(self)
        """None once no further request is accepted."""
        self._socket_to_reset: socket.socket | None = None
        """Once an HTTP/1.0 body without a length has begun: a duplicate of the socket, which is set to close with a
        reset. It keeps the connection open until ``connection_lost`` knows whether the body was complete."""
        self._unwritten: deque[memoryview] = deque()
        """The slices that TLS has not taken yet."""
        self._has_tls = False
        self._is_closed = False
        """Whether :meth:`close` was called. The transport may still be open."""
        self._is_aborted = False
        """Whether :meth:`abort` was called."""
        self.is_paused = False
        """Whether reading from the socket is paused."""
        self.drained: asyncio.Event | None = None
        """None while writing is possible. While the write buffer is full: an event that is set when it has room."""
        # `_connections.py` reads the next two attributes, to close connections that are idle or make no progress.
        self.answered = 0
        """How many responses have been completed."""
        self.idle_since: float | None = None
        """When the last request and its response had ended, if nothing has arrived since."""

    # --- the connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._has_tls = transport.get_extra_info("sslcontext") is not None
        if self._has_tls:
            self.transport.set_write_buffer_limits(_TLS_SLICE_BYTES)
        # The part of the ASGI scope that is the same for all requests of this connection.
        self._scope = {
            "type": "http",
            "asgi": _ASGI,
            "scheme": "https" if self._has_tls else "http",
            "client": (transport.get_extra_info("peername") or ("", 0))[:2],
        }

    def connection_lost(self, exc: Exception | None) -> None:
        if self._socket_to_reset is not None:
            with self._socket_to_reset, contextlib.suppress(OSError):
                is_cut_off = exc is not None or self._unanswered or self._unwritten or self._is_aborted
                if not is_cut_off:  # Cancel the reset, so that the connection ends normally.
                    self._socket_to_reset.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _FLUSH_ON_CLOSE)
        self.end_requests()
        self._unanswered.clear()
        self._unwritten.clear()
        self.resume_writing()  # This wakes a `send` that waits for the client.

    def eof_received(self) -> None:
        # A client that closes its sending side counts as gone, even if it still waits for a response.
        self.close()

    @property
    def is_closing(self) -> bool:
        """Whether it is closed, or only sends what has been written."""
        return self._is_closed or self.transport.is_closing()

    @property
    def is_running(self) -> bool:
        """Whether a request is in progress."""
        return bool(self._unanswered) and not self.is_closing

    def shutdown(self) -> None:
        """Close the connection after the running request."""
        if self._unanswered:
            self._unanswered[0].is_last = True
        else:
            self.close()

    def close(self) -> None:
        """Close the connection when all that has been written is sent."""
        self.end_requests()
        self._is_closed = True
        # If slices are still unwritten, `_write_slices` calls this method again later. Close the transport only once:
        # after a second `close`, asyncio could no longer abort a transport with TLS.
        if not self._unwritten and not self.transport.is_closing():
            self.transport.close()

    def abort(self) -> None:
        """Close the connection at once."""
        self.end_requests()
        self._is_aborted = True
        self.transport.abort()

    def end_requests(self) -> None:
        """Parse no further request, and tell the unanswered requests that their client has gone."""
        self._parser = self._incoming = None
        self._unparsed = b""
        for request in self._unanswered:
            request.is_over = True
            request.wake()

    def write(self, data: bytes) -> None:
        """Send data after all that has been written.

        Long data is given to TLS in slices. Otherwise TLS would move all of it into a buffer whose size nobody can see,
        and keep that much memory until the connection ends.
        """
        if self._has_tls and (self._unwritten or len(data) > _TLS_SLICE_BYTES):
            view = memoryview(data)
            self._unwritten.extend(view[at : at + _TLS_SLICE_BYTES] for at in range(0, len(data), _TLS_SLICE_BYTES))
            self._write_slices()
        else:
            self.transport.write(data)

    def _write_slices(self) -> None:
        """Write slices until the buffer is full. Continue a ``close`` that has been waiting for them."""
        while self._unwritten and self.drained is None and not self.transport.is_closing():
            self.transport.write(self._unwritten.popleft())
        if self._is_closed:
            self.close()

    def pause_writing(self) -> None:
        """Make ``_Request.send`` wait. asyncio calls this when the write buffer is full."""
        self.drained = self.drained or asyncio.Event()

    def resume_writing(self) -> None:
        """Wake ``_Request.send``, and write further slices. asyncio calls this when the write buffer has room again."""
        if self.drained is not None:
            self.drained.set()
            self.drained = None
            if self._unwritten:
                self._write_slices()

    # --- requests

    def data_received(self, data: bytes) -> None:
        self.idle_since = None
        self._unparsed += data
        self.read_on()

    def read_on(self) -> None:
        """Parse what has arrived, and pause or resume reading.

        This runs when data arrives, and again when a reason for a pause may have gone: the application has taken a part
        of the body, or a request has been answered.
        """
        data = self._unparsed
        start = 0
        # Stop at two unanswered requests: one runs, and one is pipelined.
        while start < len(data) and len(self._unanswered) < 2 and self._parser is not None:
            self._feed(self._parser, data[start : start + _SLICE_BYTES])
            start += _SLICE_BYTES
        self._unparsed = b"" if self._parser is None else data[start:]
        incoming = self._incoming
        has_pipelined_request = len(self._unanswered) > 1
        must_pause = has_pipelined_request or (incoming is not None and len(incoming.unread) > _UNREAD_BYTES)
        if must_pause != self.is_paused and not self.transport.is_closing():
            self.is_paused = must_pause
            if must_pause:
                self.transport.pause_reading()
            else:
                self.transport.resume_reading()

    def _feed(self, parser: httptools.HttpRequestParser, data: bytes) -> None:
        """Give bytes to the parser, which runs the ``on_*`` callbacks. Their exceptions count as invalid HTTP."""
        self._head_bytes += len(data)  # The callbacks reset this whenever a head or a part of a body is complete.
        while data:
            try:
                parser.feed_data(data)
                break
            except httptools.HttpParserUpgrade as upgrade:
                # The parser has stopped after the head, because it takes the rest for the other protocol. A new parser
                # gets the head without the offer, followed by that rest, whose position is the exception's argument.
                data = self._head_without_upgrade + data[upgrade.args[0] :]
                self._head_without_upgrade = b""
                parser = self._parser = httptools.HttpRequestParser(self)
            except httptools.HttpParserError:
                self._refuse(b"Invalid HTTP request received.")
                return
        if self._head_bytes > MAX_HEAD_BYTES:
            self._refuse(b"The headers are larger than the limit of %d bytes." % MAX_HEAD_BYTES)

    def _refuse(self, reason: bytes) -> None:
        """End the connection because of invalid HTTP, after the answers to the complete requests before it.

        The fault is in the body of ``_incoming`` or, if that is None, in the head of a new request. What the client
        gets depends on how far the responses are::

            earlier requests are unanswered         their responses, and none for the invalid request
            the invalid request has no response     the status 400
            its response has begun                  an aborted connection
            its response is complete                nothing further

        Nothing is logged, so that a client without a token cannot fill the log.
        """
        if len(self._unanswered) > 1 and self._incoming is not None:
            # The invalid request is pipelined and has not started, so it is simply dropped.
            self._unanswered.pop()
            self._incoming = None
        if self._unanswered and self._incoming is None:
            # Complete requests are left. Answer them, and then close.
            self._parser = None
            self._unanswered[-1].is_last = True
        elif self._unanswered and self._unanswered[0].has_started:
            self.abort()  # The body is invalid, but its response has already begun.
        else:
            needs_response = self._incoming is None or not self._incoming.is_over
            if needs_response and not self.is_closing:
                headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(reason))]
                self.write(self.head(400, headers, is_last=True) + reason)
            self.close()

    # --- the callbacks of the parser

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        """Check the head, and create the request. It starts now, unless an earlier request is still running."""
        parser: Any = self._parser
        headers = self._headers
        version = parser.get_http_version()
        method = parser.get_method()
        by_name = _checked(version, headers)
        if parser.should_upgrade():
            # Start no request yet. The parser now raises `HttpParserUpgrade`, and `_feed` parses this head again.
            self._head_without_upgrade = _without_upgrade(method, self._target, version, headers)
            return
        path, _, query = self._target.partition(b"?")
        # If the target is a whole URL, its host replaces the header `Host` (RFC 9112, 3.2.2).
        if path[:1] != b"/" and (url := _URL.fullmatch(path)):
            path = url[2] or b"/"
            headers = _with_host(url[1], headers)
        scope = {
            **self._scope,
            "http_version": version,
            "method": method.decode(),
            "path": unquote(path.decode("ascii")),
            "query_string": query,
            "headers": headers,
            "state": self._state.copy(),
        }
        is_last = version == "1.0" or not parser.should_keep_alive()
        expects_continue = version == "1.1" and by_name.get(b"expect", b"").lower() == b"100-continue"
        request = self._incoming = _Request(self, scope, is_last=is_last, expects_continue=expects_continue)
        self._head_bytes = 0
        self._headers = []  # Trailers go to this new list, which nobody reads.
        self.idle_since = None
        self._unanswered.append(request)
        if len(self._unanswered) == 1:
            self._start(request)

    def on_body(self, block: bytes) -> None:
        self._head_bytes = 0
        request = self._incoming
        if request is not None and not request.is_over:  # the rest of a body that was answered early is dropped
            request.unread += block
            request.wake()

    def on_message_complete(self) -> None:
        """Note that the whole request has arrived, and prepare for the next one."""
        request = self._incoming
        self._incoming = None
        self._head_bytes = 0
        self._headers = []
        self._target = b""
        if request is not None:
            request.has_more = False
            request.wake()
            if request.is_over:  # It was answered before its body had ended.
                self.idle_since = self.loop.time()

    # --- responses

    def _start(self, request: _Request) -> None:
        """Run the application for a request, in a new task."""
        request.task = self.loop.create_task(self._answer(request), context=self._new_context())
        self._tasks.add(request.task)

    async def _answer(self, request: _Request) -> None:
        try:
            if not request.is_over:  # Otherwise the connection was closed before this task began.
                await self._app(request.scope, request.receive, request.send)
        except ResponseAborted:
            pass  # The application has cut its response off on purpose. The connection is ended below.
        except Exception:  # noqa: BLE001 - it ends only this connection
            log.exception("%r has failed", request.scope["path"])
        finally:
            self._tasks.discard(request.task)
            if not request.is_over:  # The response is incomplete, so the connection cannot be used again.
                if self._socket_to_reset is None:
                    self.close()
                else:
                    self.abort()  # This keeps the reset that `reset_unless_answered` has prepared.

    def head(self, status: int, headers: Headers, *, is_last: bool) -> bytes:
        """Return the head of a response."""
        headers = [_date_header(int(time.time())), *headers]
        if is_last:
            headers.append((b"connection", b"close"))
        lines = b"\r\n".join(map(b": ".join, headers))
        # The only line breaks must be those between the headers. Any other would let a value inject a header.
        has_expected_breaks = lines.count(b"\r") == lines.count(b"\n") == len(headers) - 1
        if not has_expected_breaks:
            raise ValueError("a header of the response has a line break")
        return b"HTTP/1.1 %d %b\r\n%b\r\n\r\n" % (status, _PHRASES.get(status, b""), lines)

    def reset_unless_answered(self) -> None:
        """Make the connection end with a reset, unless the running request is answered completely.

        HTTP/1.0 has no chunks, so a body without a length ends when the connection does. Without a reset, the client
        would take an incomplete body for complete. The option is set in advance, so it works if the process is killed.
        """
        self._socket_to_reset = self.transport.get_extra_info("socket").dup()
        self._socket_to_reset.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)

    def on_answered(self) -> None:
        """Go on after the response to the running request has been written."""
        request = self._unanswered.popleft()
        request.is_over = True
        request.unread.clear()
        request.wake()
        self.answered += 1
        if request.is_last:
            self.close()
        elif self._unanswered:
            self._start(self._unanswered[0])
        elif self._incoming is None:  # Otherwise its body is still arriving, and `on_message_complete` does this.
            self.idle_since = self.loop.time()
        if self.is_paused:
            self.read_on()


@functools.lru_cache(maxsize=1)
def _date_header(second: int) -> tuple[bytes, bytes]:
    return b"date", formatdate(second, usegmt=True).encode()


def _checked(version: str, headers: Headers) -> dict[bytes, bytes]:
    """Return the headers by name. Raise if a proxy may have read the request differently (request smuggling)."""
    by_name = dict(headers)
    if len(by_name) < len(headers):  # Some header is repeated, which is fine for most names.
        names = [name for name, _ in headers]
        if names.count(b"host") > 1 or names.count(b"transfer-encoding") > 1:
            raise httptools.HttpParserError("a header is repeated")
    if not (version == "1.0" or (version == "1.1" and b"host" in by_name)):
        raise httptools.HttpParserError("wrong version, or no host")
    if by_name.get(b"transfer-encoding", b"chunked").lower() != b"chunked":
        raise httptools.HttpParserError("unknown transfer coding")
    return by_name


def _with_host(host: bytes, headers: Headers) -> Headers:
    if not host or b"@" in host:  # RFC 9110, 4.2
        raise httptools.HttpParserError("the URL has no host, or has a user")
    return [(b"host", host), *(header for header in headers if header[0] != b"host")]


def _without_upgrade(method: bytes, target: bytes, version: str, headers: Headers) -> bytes:
    """Return the head of a request without its ``Upgrade`` header.

    The parser also reports ``CONNECT`` as an upgrade. Such a request may have no such header. Parsing it again would
    then never end, so it is refused.
    """
    kept = [b"%b: %b\r\n" % header for header in headers if header[0] != b"upgrade"]
    if len(kept) == len(headers):
        raise httptools.HttpParserError("CONNECT is not supported")
    return b"%b %b HTTP/%b\r\n%b\r\n" % (method, target, version.encode(), b"".join(kept))
