"""Reads HTTP requests: their arguments, and their streams of requests.

The rules of this file:

* Arguments are a JSON object in the body. If the method takes a stream, that is the body, and they are in the query.
* No content type is accepted that a form, or a script without a preflight, can send to another origin.
* Limits are checked while the body arrives. A stream is only read as fast as the handler takes it.
* A body that is cut off never looks like the end of a stream.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import zlib
from collections.abc import AsyncGenerator, Callable
from typing import Any, TypeVar

from starlette.datastructures import Headers
from starlette.types import Receive, Scope

from rpcnet._core.contracts.schema import MethodDescription
from rpcnet._json.invalid import InvalidInput
from rpcnet.errors import Status

from ._errors import HttpError
from ._limits import GatewayLimits
from ._methods import Method

T = TypeVar("T")

JSON, JSON_LINES, BYTES = "application/json", "application/x-ndjson", "application/octet-stream"
_THREAD_BYTES = 32 << 10
"""Longer JSON is converted in a thread, so that other requests go on."""
_TIMEOUT = re.compile(r"[0-9]{1,10}")


def request_type(method: MethodDescription) -> str:
    """Return the content type of the requests for a method."""
    if method.requests is None:
        return JSON
    return BYTES if method.requests.type == "bytes" else JSON_LINES


def requested_timeout(headers: Headers) -> float:
    """Return the seconds that the client allows; infinity if it does not say.

    Raises:
        InvalidInput: the header is malformed.
    """
    text = headers.get("connect-timeout-ms")
    if text is not None and not _TIMEOUT.fullmatch(text):
        raise InvalidInput("Connect-Timeout-Ms: must be a number of up to 10 digits")
    return float("inf") if text is None else int(text) / 1000


class IncomingRequest:
    """One request. :meth:`receive_all` must run while the others are used."""

    def __init__(self, scope: Scope, receive: Receive, limits: GatewayLimits) -> None:
        self.headers = Headers(scope=scope)
        self._query: bytes = scope.get("query_string", b"")
        self._receive = receive
        self._limits = limits
        self._chunks: asyncio.Queue[tuple[bytes, bool]] = asyncio.Queue(1)
        self._body: bytes | None = None

    async def receive_all(self) -> None:
        """Receive the body as fast as it is used, and return when the client has disconnected."""
        while (message := await self._receive())["type"] != "http.disconnect":
            await self._chunks.put((message.get("body", b""), message.get("more_body", False)))

    async def arguments(self, method: Method) -> list[Any]:
        """Return the arguments for one version of a method, with its stream of requests if it takes one.

        Raises:
            InvalidInput: they do not match the method.
            HttpError: the request has the wrong content type, or exceeds a limit.
        """
        description = method.description
        self._check_headers(request_type(description))
        if description.requests is not None:
            self._check_length(self._limits.max_upload_bytes)
            args = method.arguments_from_query(self._query, self._limits.max_depth)
            is_bytes = request_type(description) == BYTES
            stream = self._blocks(self._limits.max_upload_bytes) if is_bytes else self._items(method)
            args.insert(description.requests_index or 0, stream)
            return args
        if self._query:
            raise InvalidInput("the arguments of this method belong in the body, not in the query")
        if self._body is None:
            self._body = await self._read_body()
        return await _convert(method.arguments_from_body, self._body, self._limits.max_depth)

    def _check_headers(self, expected: str) -> None:
        media_type, *parameters = self.headers.get("content-type", "").lower().replace(" ", "").split(";")
        if media_type != expected or not {"", "charset=utf-8", 'charset="utf-8"'}.issuperset(parameters):
            raise HttpError(
                Status.INVALID_ARGUMENT, f"Content-Type: must be {expected}", 415, {"accept-post": expected}
            )
        encodings = ("gzip", "identity") if expected == JSON else ("identity",)
        if self.headers.get("content-encoding", "identity").lower() not in encodings:
            message, accepted = f"Content-Encoding: must be {' or '.join(encodings)}", ", ".join(encodings)
            raise HttpError(Status.UNIMPLEMENTED, message, 415, {"accept-encoding": accepted})
        if self.headers.get("connect-protocol-version", "1") != "1":
            raise InvalidInput("Connect-Protocol-Version: must be 1")

    def _check_length(self, limit: int) -> None:
        with contextlib.suppress(ValueError):  # the bytes are counted in any case
            _check_size("the body", int(self.headers.get("content-length", "0")), limit)

    async def _blocks(self, limit: int) -> AsyncGenerator[bytes, None]:
        size, has_more = 0, True
        while has_more:
            block, has_more = await self._chunks.get()
            size += len(block)
            _check_size("the body", size, limit)
            if block:
                yield block

    async def _read_body(self) -> bytes:
        limit, body = self._limits.max_body_bytes, bytearray()
        self._check_length(limit)
        async for block in self._blocks(limit):
            body += block
        is_compressed = self.headers.get("content-encoding", "").lower() == "gzip"
        return _decompress(body, limit) if is_compressed and body else bytes(body)

    async def _lines(self) -> AsyncGenerator[bytes, None]:
        limit, line = self._limits.max_body_bytes, bytearray()
        async with contextlib.aclosing(self._blocks(self._limits.max_upload_bytes)) as blocks:
            async for block in blocks:
                *ends, rest = block.split(b"\n")
                for end in ends:
                    _check_size("a line", len(line) + len(end), limit)
                    yield bytes(line) + end
                    line.clear()
                line += rest
                _check_size("a line", len(line), limit)
        yield bytes(line)

    async def _items(self, method: Method) -> AsyncGenerator[Any, None]:
        def convert(line: bytes, number: int) -> Any:
            try:
                return method.item_from_line(line, self._limits.max_depth)
            except InvalidInput as invalid:
                raise InvalidInput(f"line {number}: {invalid}") from None

        number = 0
        async with contextlib.aclosing(self._lines()) as lines:
            async for line in lines:
                number += 1
                if line.strip():
                    yield await _convert(convert, line, number)


async def _convert(function: Callable[[bytes, Any], T], data: bytes, argument: Any) -> T:
    return function(data, argument) if len(data) < _THREAD_BYTES else await asyncio.to_thread(function, data, argument)


def _check_size(what: str, size: int, limit: int) -> None:
    if size > limit:
        raise HttpError(Status.RESOURCE_EXHAUSTED, f"{what} is larger than the limit of {limit} bytes", 413)


def _decompress(body: bytearray, limit: int) -> bytes:
    gzip = zlib.decompressobj(16 + zlib.MAX_WBITS)
    with contextlib.suppress(zlib.error):
        data = gzip.decompress(body, limit + 1)
        _check_size("the decompressed body", len(data), limit)
        if gzip.eof and not gzip.unused_data:
            return data
    raise InvalidInput("the body is not valid gzip")
