"""Writes the results of calls as HTTP responses.

A single result is sent as JSON, and a stream of bytes as a plain body. Any other stream is sent as server-sent events,
with one value in each event::

    data: {"temperature": 21}

    data: {"temperature": 22}

    event: end
    data: {}

The rules of this file:

* The response to a stream starts with its first value, so that an early error gets its own HTTP status. But a response
  with events starts after ``HEAD_AFTER`` seconds at the latest, because a subscription may be silent for hours.
* A client must be able to tell a complete stream from a broken stream. So the last event is ``end`` or ``error``, and a
  stream of bytes that fails is cut off, without the final chunk of HTTP.
* A response only ends after the ``async with`` block of its call has been left. The reason is that the results may
  simply stop if the client's upload fails, and the error is then only raised at the end of that block.
* The next value is only taken when the server has accepted the previous write. Events that have already arrived are
  written together, and none waits for a later one.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from starlette.responses import Response
from starlette.types import Scope, Send

from rpcnet._asyncio.views import next_values
from rpcnet._core.schemas.schema import MethodSchema
from rpcnet.errors import Internal
from rpcnet.services import Shape

from ._errors import HttpError, ResponseAborted, log, send_in_time
from ._methods import Method
from ._requests import BYTES, JSON
from ._spool import Spools

StreamCall = contextlib.AbstractAsyncContextManager[AsyncIterator[Any]]

EVENTS = "text/event-stream"
HEAD_AFTER = 2.0
"""Seconds after which a response with events sends its status and headers, even if there is no value yet."""
KEEP_ALIVE_INTERVAL = 15.0
"""Seconds of silence after which a comment keeps proxies from closing a stream, as the HTML standard advises."""
RESETS = "rpcnet.resets"
"""A server puts this key into ``scope["state"]`` if it resets the connection when a body without a length fails."""
_EVENT = b"data: %b\n\n"
_WRITE_BYTES = 16 << 10
"""Once the collected events have this size, they are written without adding more."""
_JSON_TYPE = (b"content-type", JSON.encode())
_UNBUFFERED = (b"x-accel-buffering", b"no")
"""Tells nginx to pass a stream on as it arrives."""
_UNCOMPRESSED = (b"content-encoding", b"identity")
"""Keeps middleware from compressing a download, which would remove its length and swallow ``_Unsendable``."""


def response_type(method: MethodSchema) -> str:
    """Return the content type of the results of a method."""
    if not Shape(method.shape).streams_results:
        return JSON
    return BYTES if method.result.is_raw_bytes else EVENTS


class _Unsendable:
    """A block of a body on which the HTTP server fails, so that it cuts the connection.

    If an application raises, Starlette's ``BaseHTTPMiddleware`` completes the response before it passes the exception
    on, so the download would look complete. But it passes blocks on unchanged, however many such middlewares there are.
    The server then asks for the length of this block, which raises.
    """

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def __bool__(self) -> bool:
        return True  # Without this, a test such as `if body:` in middleware would call `__len__`, and raise too early.

    def __len__(self) -> int:
        raise ResponseAborted(self._reason)


class OutgoingResponse:
    """The response to one request.

    Args:
        scope: the ASGI scope of the request.
        send: ASGI's ``send``.
        spools: provides temporary files, for downloads that must be complete before they are sent.
    """

    def __init__(self, scope: Scope, send: Send, spools: Spools) -> None:
        self._scope = scope
        self._send = send
        self._spools = spools
        self.content_type: str | None = None
        """The type of the response, once it has started."""
        self.is_complete = False
        """Whether the end of the body has been sent."""

    async def send_json(self, body: bytes) -> None:
        """Send a whole response."""
        headers = [_JSON_TYPE, (b"content-length", b"%d" % len(body))]
        await self._send({"type": "http.response.start", "status": 200, "headers": headers})
        self.content_type = JSON
        await self._send({"type": "http.response.body", "body": body})
        self.is_complete = True

    async def send_whole(self, response: Response) -> None:
        """Send a whole response with headers of its own."""
        headers = (header for header in response.raw_headers if header[0] != b"content-type")
        await self._start(response.headers["content-type"], *headers)
        await self._write(bytes(response.body), is_last=True)

    async def send_result(self, method: Method, result: object) -> None:
        """Send the result of a call."""
        await self.send_json(await _encode(method, result))

    async def send_stream(self, method: Method, call: StreamCall) -> None:
        """Make a call, and send its stream of results."""
        if response_type(method.description) == EVENTS:
            await self._send_events(method, call)
        else:
            await self._send_bytes(method, call)

    async def send_late_error(self, error: HttpError) -> None:
        """Report an error that has occurred after the response has started.

        A stream of events gets a final event ``error``. Any other response is cut off.

        Raises:
            ResponseAborted: the response has no place for an error, or the client does not read it.
        """
        if self.is_complete:
            return  # the deadline passed while the call was being closed
        if self.content_type != EVENTS:
            log.warning("%r: the response was cut off: %r", self._scope["path"], str(error))
            if self._is_in_starlette:
                body = _Unsendable(str(error))
                await send_in_time(self._send, {"type": "http.response.body", "body": body, "more_body": True})
            raise ResponseAborted(str(error))
        await send_in_time(
            self._send, {"type": "http.response.body", "body": b"event: error\ndata: %b\n\n" % error.body}
        )

    @property
    def _is_in_starlette(self) -> bool:
        """Whether the gateway is mounted in a Starlette or FastAPI application, whose middleware sees the response."""
        return "app" in self._scope

    async def _send_bytes(self, method: Method, call: StreamCall) -> None:
        """Make a call, and send its stream of bytes as the body."""
        headers = (_UNCOMPRESSED,) if self._is_in_starlette else ()
        # HTTP/1.0 has no chunks, so a body that is cut off would look complete. rpcnet's own server prevents that by
        # resetting the connection. With other servers, the body must have a length.
        if self._scope.get("http_version") == "1.0" and RESETS not in self._scope.get("state", ()):
            await self._send_spooled(method, call, *headers)
        else:
            async with call as results:
                async for block in results:
                    data = _checked(method, block)
                    await self._start(BYTES, _UNBUFFERED, *headers)  # This only has an effect for the first block.
                    await self._write(data)
            await self._start(BYTES, *headers)  # In case the stream was empty.
        await self._write(b"", is_last=True)

    async def _send_spooled(self, method: Method, call: StreamCall, *headers: tuple[bytes, bytes]) -> None:
        """Collect the whole stream in a temporary file, a *spool*, and then send it with its length."""
        with self._spools.open() as spool:
            async with call as results:
                async for block in results:
                    await spool.write(_checked(method, block))
            await spool.rewind()
            await self._start(BYTES, (b"content-length", b"%d" % spool.size), *headers)
            while data := await spool.read():
                await self._write(data)

    async def _send_events(self, method: Method, call: StreamCall) -> None:
        events = _Events(method, self._write_events)
        async with call as results:
            await events.write_all(results)
        await self._start(EVENTS, _UNBUFFERED)  # In case the stream was empty.
        await self._write(b"event: end\ndata: {}\n\n", is_last=True)

    async def _write_events(self, events: bytes) -> None:
        if self.content_type is None:
            await self._start(EVENTS, _UNBUFFERED)
        await self._send({"type": "http.response.body", "body": events, "more_body": True})

    async def _start(self, content_type: str, *more: tuple[bytes, bytes]) -> None:
        """Send the status and the headers, unless they have been sent already."""
        if self.content_type is None:
            headers = [(b"content-type", content_type.encode()), *more]
            await self._send({"type": "http.response.start", "status": 200, "headers": headers})
            self.content_type = content_type

    async def _write(self, data: bytes, *, is_last: bool = False) -> None:
        await self._send({"type": "http.response.body", "body": data, "more_body": not is_last})
        self.is_complete = is_last


class _Events:
    """Writes the values of a stream as server-sent events, and keep-alive comments while there are no values.

    A timer starts a task for each comment, because a timeout around ``anext`` could lose a value. Two writes never
    overlap. If the response has not started yet, the first comment also sends its status and headers.
    """

    _timer: asyncio.TimerHandle

    def __init__(self, method: Method, write: Callable[[bytes], Awaitable[None]]) -> None:
        self._method = method
        self._write = write
        self._loop = asyncio.get_running_loop()
        self._unwritten = bytearray()
        self._comment: asyncio.Task[None] | None = None
        """The task that is writing a comment, if any."""
        self._comment_at = self._loop.time() + HEAD_AFTER
        """When the next comment is due; infinity while events are being written."""

    async def write_all(self, results: AsyncIterator[Any]) -> None:
        """Write all values of a stream. ``next_values`` returns the values that have arrived, and None at the end."""
        method = self._method
        unwritten = self._unwritten  # `+=` below changes this same buffer in place, and `_flush` empties it.
        self._timer = self._loop.call_at(self._comment_at, self._on_timer)
        try:
            while (values := await next_values(results)) is not None:
                for value in values:
                    if method.is_large(value):
                        await self._flush()  # The earlier events should not wait for the slow conversion.
                        unwritten += _EVENT % await _encode(method, value)
                    else:
                        unwritten += _EVENT % method.result_json(value)
                    if len(unwritten) >= _WRITE_BYTES:
                        await self._flush()
                        await asyncio.sleep(0)  # so that other requests go on
                await self._flush()
        except Exception:
            await self._flush()  # The client gets the earlier events before the error.
            raise
        finally:
            self._timer.cancel()
            if self._comment is not None:
                self._comment.cancel()
                self._comment = None

    async def _flush(self) -> None:
        """Write the collected events, after any comment that is being written."""
        if self._unwritten:
            events = bytes(self._unwritten)
            self._comment_at = math.inf
            self._unwritten.clear()
            if self._comment is not None:
                await self._comment
            await self._write(events)
            self._comment_at = self._loop.time() + KEEP_ALIVE_INTERVAL

    def _on_timer(self) -> None:
        """Start writing a comment if one is due, and set the timer again."""
        now = self._loop.time()
        if now >= self._comment_at:
            self._comment_at = now + KEEP_ALIVE_INTERVAL
            # If the previous comment is still being written, because the client reads slowly, no second one starts.
            self._comment = self._comment or self._loop.create_task(self._write_comment())
        # `_flush` makes `_comment_at` infinite while it writes, and afterwards sets it without restarting the timer.
        # So the timer must fire again even if `_comment_at` is infinite now.
        self._timer = self._loop.call_at(min(self._comment_at, now + KEEP_ALIVE_INTERVAL), self._on_timer)

    async def _write_comment(self) -> None:
        try:
            with contextlib.suppress(OSError):  # some servers raise it when the client has disconnected
                await self._write(b":\n\n")
        finally:
            self._comment = None


def _checked(method: Method, block: object) -> bytes:
    """Return an item of a stream of bytes, after checking its type."""
    if not isinstance(block, bytes):
        raise Internal(f"{method.description.full_name}: sent {type(block).__name__} in a stream of bytes")
    return block


async def _encode(method: Method, value: object) -> bytes:
    """Return a value as JSON. A large value is converted in a thread, so that other requests go on."""
    return await asyncio.to_thread(method.result_json, value) if method.is_large(value) else method.result_json(value)
