"""Ordinary calls without a framework, as the limit of Python: msgspec's MessagePack over asyncio with mutual TLS.

A frame is a length, the number of a method and a message. Answers come in order. There are no deadlines and no errors.
"""

from __future__ import annotations

import asyncio
import collections
import struct
import sys
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from harness.certificates import tls_context
from harness.ordinary_calls import HOST, Arguments, Classes, announce, call_in_tasks, read_order, value_of
from harness.peering import AsyncioLoop

STRUCTS = Classes.defined_by(lambda name, fields: msgspec.defstruct(name, list(fields.items())))
_HEAD = struct.Struct("!IB")
NUMBERS = {"get": 0, "order": 1, "rows": 2}
HANDLERS = (value_of, lambda order: STRUCTS.build_order(read_order(order)), STRUCTS.build_rows)
REQUESTS = [msgspec.msgpack.Decoder(kind).decode for kind in (tuple[str, int], tuple[STRUCTS.order], tuple[int])]
ANSWERS = [msgspec.msgpack.Decoder(kind).decode for kind in (str, STRUCTS.order, list[STRUCTS.row])]
encode = msgspec.msgpack.Encoder().encode


class Frames(asyncio.Protocol):
    """One end of a connection. It writes the frames of one turn of the event loop together."""

    def __init__(self, receive: Callable[[Frames, int, bytearray], None]) -> None:
        self._receive = receive
        self._input = bytearray()
        self._output: list[bytes] = []

    def connection_made(self, transport: Any) -> None:
        """Keep the transport."""
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Pass on each complete frame."""
        self._input += data
        while len(self._input) >= _HEAD.size:
            length, method = _HEAD.unpack_from(self._input)
            if len(self._input) < (end := _HEAD.size + length):
                break
            self._receive(self, method, self._input[_HEAD.size : end])
            del self._input[:end]
        self._flush()

    def send(self, method: int, value: object, *, is_answer: bool) -> None:
        """Queue a frame. Answers are written at the end of ``data_received``."""
        if not self._output and not is_answer:
            asyncio.get_running_loop().call_soon(self._flush)
        body = encode(value)
        self._output += _HEAD.pack(len(body), method), body

    def _flush(self) -> None:
        if self._output:
            self._transport.write(b"".join(self._output))
            self._output.clear()


async def serve(arguments: Arguments) -> None:
    def answer(frames: Frames, method: int, body: bytearray) -> None:
        frames.send(method, HANDLERS[method](*REQUESTS[method](body)), is_answer=True)

    context = tls_context(arguments.directory, "server")
    server = await asyncio.get_running_loop().create_server(lambda: Frames(answer), HOST, 0, ssl=context)
    announce(server.sockets[0].getsockname()[1])
    await server.serve_forever()


async def call_server(arguments: Arguments) -> None:
    def call(method: str, values: Sequence[Any]) -> asyncio.Future[Any]:
        frames.send(NUMBERS[method], values, is_answer=False)
        waiting.append(loop.create_future())
        return waiting[-1]

    loop, waiting = asyncio.get_running_loop(), collections.deque[asyncio.Future[Any]]()
    frames = Frames(lambda _, method, body: waiting.popleft().set_result(ANSWERS[method](body)))
    context, port = tls_context(arguments.directory, "client"), int(arguments.address.rpartition(":")[2])
    transport, _ = await loop.create_connection(lambda: frames, HOST, port, ssl=context)
    await call_in_tasks(AsyncioLoop(), STRUCTS, call)
    transport.abort()


if __name__ == "__main__":
    given = Arguments(*sys.argv[1:])
    asyncio.run(serve(given) if given.role == "serve" else call_server(given))
