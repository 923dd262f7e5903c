"""Reads the arguments of a call from an HTTP request.

Usually, the arguments are a JSON object in the body::

    POST /Printing/submit                 {"text": "hello", "copies": 2}

If the method takes a stream (its *stream of requests*), the body is that stream, and the other arguments are in the
query. The body is then raw bytes, or has one JSON value, an *item*, on each line::

    POST /Printing/submit_all?copies=2    "hello"
                                          "world"

During an upgrade, a method may have several *versions*, and a request is read for one version after another.

The rules of this file:

* A web page can send some content types to another origin without a CORS preflight, as a form does. None of those types
  is accepted.
* Limits are checked while the body arrives. A stream is only read as fast as the handler takes it.
* A body that is cut off never looks like the end of a stream: the call is cancelled instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import zlib
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, Callable
from typing import Any, Self

from starlette.types import Message, Receive, Scope

from rpcnet._asyncio.guest import bridge_here
from rpcnet._asyncio.host import CallerIterator
from rpcnet._asyncio.views import View
from rpcnet._core.codec.bulky import Bulky
from rpcnet._core.schemas.schema import MethodSchema
from rpcnet._json.invalid import InvalidInput
from rpcnet._json.requests import LONG_BYTES
from rpcnet.errors import InvalidArgument, Status

from ._errors import HttpError, is_own_error
from ._limits import GatewayLimits
from ._methods import Method

JSON = "application/json"
JSON_LINES = "application/x-ndjson"
BYTES = "application/octet-stream"
_LINES_AT_ONCE = 256
"""The most lines that are converted and passed on as one group."""
_MAX_GAPS = 4096
"""How many of the latest runs of blank lines are remembered; see ``IncomingRequest._gaps``. If an error is about an
item before all of those, it names the item's number instead of its line."""
_ITEM = re.compile(r"item ([0-9]{1,18}) of the stream: (.*)", re.DOTALL)
"""The message with which a node refuses an item."""
_RARE_HEADERS = (b"content-encoding", b"connect-protocol-version")
# The headers that begin with "connect-" belong to Connect, the protocol for RPC over HTTP that the gateway follows.
_TIMEOUT = re.compile(rb"[0-9]{1,10}")
_CHARSET = re.compile(rb'(charset=("?)(utf-?8|(us-)?ascii)\2)?')
"""UTF-8, and ASCII as its subset."""
_MAX_GZIP_MEMBERS = 100
"""The rest of a body is copied after each member, so many empty members would take quadratic time."""


def request_type(method: MethodSchema) -> str:
    """Return the content type of the requests for a method."""
    if method.requests is None:
        return JSON
    return BYTES if method.requests.is_raw_bytes else JSON_LINES


class IncomingRequest:
    """The headers and the body of one request.

    ASGI reports a disconnect through the same ``receive`` as the body. So noticing a disconnect during a call needs a
    task that keeps calling ``receive``, the *watcher*. Short requests do without it, and call ``receive`` directly for
    their body. After :meth:`start_watching`, only the watcher calls it, and passes the body on through a queue.
    """

    on_disconnect: Callable[[], None]
    """Must be set before the body is read. It must cancel the task that reads the body."""
    is_stream_taken = False
    """Whether a call has begun to read the stream of requests, so that no other call can."""
    _watcher: asyncio.Task[None] | None = None
    _messages: asyncio.Queue[Message]
    """Where the watcher puts the parts of the body. It holds one, so the watcher only reads as fast as the call."""
    _is_receiving = False
    """Whether a task other than the watcher is waiting in ``receive``."""
    _body: bytes | None = None
    """The whole body, once it has been read. It is kept, because several versions of the method may have to try it."""
    _gaps: deque[tuple[int, int]] | None = None
    """``(item number, line number)`` for the first item of a stream, and for each item after a blank line.

    Errors from the node name an item, and these pairs translate that into its line. For example, with ``(1, 1)`` and
    ``(3, 5)``, item 4 is on line 6.
    """

    def __init__(self, scope: Scope, receive: Receive, limits: GatewayLimits) -> None:
        # A dict keeps the last value for a key. Reversing makes the first header of each name count instead.
        self._headers: dict[bytes, bytes] = dict(reversed([*scope["headers"]]))
        self._encoding = self._headers.get(b"content-encoding", b"identity").decode("latin-1").lower()
        self._query: bytes = scope.get("query_string", b"")
        self._receive = receive
        self._limits = limits

    def timeout(self) -> float:
        """Return the seconds that the client allows; infinity if it does not say.

        Raises:
            InvalidInput: the header is malformed.
        """
        text = self._headers.get(b"connect-timeout-ms")
        if text is not None and not _TIMEOUT.fullmatch(text):
            raise InvalidInput("Connect-Timeout-Ms: must be a number of up to 10 digits")
        return math.inf if text is None else int(text) / 1000

    # --- messages of the server

    def start_watching(self) -> bool:
        """Start the watcher, and return whether it runs.

        It cannot start while another task waits for the body, but that task would notice a disconnect too.
        """
        if self._watcher is None and not self._is_receiving:
            self._messages = asyncio.Queue(1)
            self._watcher = asyncio.create_task(self._watch(self.on_disconnect))
        return self._watcher is not None

    def stop_watching(self) -> None:
        """Stop receiving, and break the reference cycles through ``on_disconnect`` and the cancelled task."""
        if self._watcher is not None:
            self._watcher.cancel()
            self._watcher = None
        del self.on_disconnect

    async def _watch(self, on_disconnect: Callable[[], None]) -> None:
        """Receive the body as fast as it is used, and then the disconnect."""
        try:
            while (message := await self._receive())["type"] != "http.disconnect":
                await self._messages.put(message)
        finally:
            on_disconnect()

    async def _next_block(self) -> tuple[bytes, bool]:
        """Return a part of the body, and whether more follows."""
        if self._watcher is not None:
            message = await self._messages.get()
        else:
            self._is_receiving = True
            message = await self._receive()
            if message["type"] == "http.disconnect":
                self.on_disconnect()
                await asyncio.Event().wait()  # Wait for the cancellation that `on_disconnect` has requested.
            self._is_receiving = False
        return message.get("body", b""), message.get("more_body", False)

    # --- arguments

    async def arguments(self, method: Method) -> list[Any]:
        """Return the arguments for one version of a method, with its stream of requests if it takes one.

        Raises:
            InvalidInput: they do not match the method.
            HttpError: the request has the wrong content type, or exceeds a limit.
        """
        description = method.description
        max_depth = self._limits.max_depth
        content_type = request_type(description)
        # A usual request has exactly this content type and no rare header, and so skips both checks.
        if self._headers.get(b"content-type") != content_type.encode():
            self._check_content_type(content_type)
        if not self._headers.keys().isdisjoint(_RARE_HEADERS):
            self._check_rare_headers(content_type)
        if content_type != JSON:  # The method takes a stream.
            self._check_length(self._limits.max_upload_bytes)
            args = method.arguments_from_query(self._query, max_depth)
            self.start_watching()  # A call may stop reading its stream for long, but a disconnect must still end it.
            stream = self._blocks() if content_type == BYTES else _flattened(self._items(method))
            args.insert(description.requests_index or 0, stream)  # at the position of the stream's parameter
            return args
        if self._query:
            raise InvalidInput("the arguments of this method belong in the body, not in the query")
        if self._body is None:
            self._body = await self._read_body()
        with contextlib.suppress(Bulky):
            return method.arguments_from_body(self._body, max_depth, may_block=False)
        return await asyncio.to_thread(method.arguments_from_body, self._body, max_depth)

    def _check_content_type(self, expected: str) -> None:
        media_type, *parameters = self._headers.get(b"content-type", b"").lower().replace(b" ", b"").split(b";")
        # Lines of JSON may also be labelled as plain bytes, because some generated clients can send nothing else.
        if media_type == BYTES.encode() and expected == JSON_LINES:
            media_type = expected.encode()
        if media_type != expected.encode() or not all(map(_CHARSET.fullmatch, parameters)):
            message = f"Content-Type: must be {expected}" + (" in UTF-8" if media_type == expected.encode() else "")
            raise HttpError(Status.INVALID_ARGUMENT, message, 415, {"accept-post": expected})

    def _check_rare_headers(self, expected: str) -> None:
        encodings = ("gzip", "identity") if expected == JSON else ("identity",)
        if self._encoding not in encodings:
            message = f"Content-Encoding: must be {' or '.join(encodings)}"
            accepted = ", ".join(encodings)
            raise HttpError(Status.UNIMPLEMENTED, message, 415, {"accept-encoding": accepted})
        if self._headers.get(b"connect-protocol-version", b"1") != b"1":
            raise InvalidInput("Connect-Protocol-Version: must be 1")

    def _check_length(self, limit: int) -> None:
        """Refuse a body whose ``Content-Length`` exceeds a limit, before the body is read."""
        try:
            length = int(self._headers.get(b"content-length", b"0"))
        except ValueError:
            return  # the bytes are counted in any case
        _check_size("the body", length, limit)

    async def _read_body(self) -> bytes:
        limit = self._limits.max_body_bytes
        body = bytearray()
        has_more = True
        self._check_length(limit)
        while has_more:
            block, has_more = await self._next_block()
            _check_size("the body", len(body) + len(block), limit)
            body += block
        return _decompress(body, limit) if body and self._encoding == "gzip" else bytes(body)

    # --- streams

    async def _blocks(self) -> AsyncGenerator[bytes]:
        """Yield the body in the blocks in which it arrives."""
        self.is_stream_taken = True
        size = 0
        has_more = True
        while has_more:
            block, has_more = await self._next_block()
            size += len(block)
            _check_size("the body", size, self._limits.max_upload_bytes)
            if block:
                yield block

    async def _lines(self) -> AsyncGenerator[list[bytes]]:
        """Yield the lines that have arrived, a few at a time."""
        unfinished = bytearray()
        async with contextlib.aclosing(self._blocks()) as blocks:
            async for block in blocks:
                # A line may span several blocks. `unfinished` has its beginning, which the first line here completes.
                *lines, rest = block.split(b"\n")
                if lines:
                    lines[0] = bytes(unfinished) + lines[0]
                    unfinished.clear()
                for start in range(0, len(lines), _LINES_AT_ONCE):
                    yield lines[start : start + _LINES_AT_ONCE]
                unfinished += rest
                _check_size("a line", len(unfinished), self._limits.max_body_bytes)
        yield [bytes(unfinished)]  # The last line needs no line break. If it has one, this is blank and is skipped.

    async def _items(self, method: Method) -> AsyncGenerator[list[Any]]:
        """Yield the items that have arrived, a few at a time. An error is raised after the items before it."""
        convert = method.item_from_line
        max_depth = self._limits.max_depth
        line_number = 0  # The number of the current line.
        item_number = 0  # The number of the current item. Blank lines are not items.
        previous_line = -1  # The line of the previous item.
        gaps = self._gaps = deque(maxlen=_MAX_GAPS)
        async with contextlib.aclosing(self._lines()) as groups:
            async for lines in groups:
                items: list[Any] = []
                try:
                    for line in lines:
                        line_number += 1
                        _check_size("a line", len(line), self._limits.max_body_bytes)
                        if not line.strip():
                            continue
                        item_number += 1
                        if line_number != previous_line + 1:  # The first item, or an item after a blank line.
                            gaps.append((item_number, line_number))
                        previous_line = line_number
                        if len(line) < LONG_BYTES:
                            items.append(convert(line, max_depth))
                        else:
                            items.append(await asyncio.to_thread(convert, line, max_depth))
                except (InvalidInput, HttpError) as error:
                    yield items  # The valid items before the error still reach the handler.
                    raise (
                        error if isinstance(error, HttpError) else InvalidInput(f"line {line_number}: {error}")
                    ) from None
                yield items

    def with_line(self, error: InvalidArgument) -> Exception:
        """Return a node's error unchanged, unless it is about an item of the stream: then name that item's line."""
        if self._gaps and is_own_error(error) and (match := _ITEM.fullmatch(error.message)):
            refused_item = int(match[1])
            # Find the last pair at or before the refused item. No blank line lies between the two, so they are as many
            # lines apart as items.
            for item, line in reversed(self._gaps):
                if item <= refused_item:
                    return InvalidInput(f"line {line + refused_item - item}: {match[2]}")
        return error


def _flattened(groups: AsyncIterable[list[Any]]) -> View:
    """Return a stream of the items in all groups, as the argument of a call.

    The gateway runs in asyncio, but the call runs in Trio. ``CallerIterator`` lets Trio read an asyncio iterator. The
    ``View`` marks the stream as belonging to Trio already, so that the stub does not convert it again, item by item.
    """
    return View(_Items(CallerIterator(asyncio.get_running_loop(), groups)), bridge_here())


class _Items:
    """Yields single items in Trio, from groups that asyncio produces.

    The items come in groups, because a switch between asyncio and Trio costs more than converting a line.
    """

    def __init__(self, groups: CallerIterator[list[Any]]) -> None:
        self._groups = groups
        self._left: deque[Any] = deque()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        while not self._left:
            self._left.extend(await anext(self._groups))
        return self._left.popleft()

    async def aclose(self) -> None:
        await self._groups.aclose()


def _check_size(what: str, size: int, limit: int) -> None:
    if size > limit:
        raise HttpError(Status.RESOURCE_EXHAUSTED, f"{what} is larger than the limit of {limit} bytes", 413)


def _decompress(body: bytearray, limit: int) -> bytes:
    """Return the content of a gzip file, which may consist of several members (RFC 1952, 2.2)."""
    members: list[bytes] = []
    size = 0
    rest: bytes | bytearray = body
    with contextlib.suppress(zlib.error):
        for _ in range(_MAX_GZIP_MEMBERS):
            gzip = zlib.decompressobj(16 + zlib.MAX_WBITS)  # Adding 16 selects the gzip format.
            member = gzip.decompress(rest, limit - size + 1)  # One byte beyond the limit reveals a larger body.
            size += len(member)
            _check_size("the decompressed body", size, limit)
            if not gzip.eof:
                break
            members.append(member)
            rest = gzip.unused_data
            if not rest:
                return b"".join(members)
        else:
            raise InvalidInput(f"the body has more than {_MAX_GZIP_MEMBERS} gzip members")
    raise InvalidInput("the body is not valid gzip")
