"""The application without a framework, as the limit of Python: msgspec's MessagePack over asyncio with mutual TLS.

A frame is a length, the number of a call and a message. There are no deadlines, and an error closes the connection.
"""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

import msgspec
import uvloop
from harness import shop
from harness.certificates import tls_context
from harness.shop import HOST, SKUS, USER, lookup_seconds, product_fields

SETTINGS = shop.Settings.from_environment()
_HEAD = struct.Struct("!II")


class Product(msgspec.Struct):
    """The response of a store."""

    sku: str
    title: str
    price: float
    tags: list[str]


class Frames(asyncio.Protocol):
    """One end of a connection, which receives messages of one type."""

    def __init__(self, message_type: Any, receive: Callable[[int, Any], None]) -> None:
        self._decode = msgspec.msgpack.Decoder(message_type).decode
        self._receive = receive
        self._input = bytearray()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._input += data
        while len(self._input) >= _HEAD.size:
            length, number = _HEAD.unpack_from(self._input)
            end = _HEAD.size + length
            if len(self._input) < end:
                break
            self._receive(number, self._decode(self._input[_HEAD.size : end]))
            del self._input[:end]

    def send(self, number: int, value: object) -> None:
        body = msgspec.msgpack.encode(value)
        self._transport.write(_HEAD.pack(len(body), number) + body)


class Server(Frames):
    """Runs a handler in a task for each request, which is a key and a token."""

    def __init__(self, handler: Callable[[str], Awaitable[object]]) -> None:
        super().__init__(tuple[str, str], self._start)
        self._handler = handler
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def _start(self, number: int, request: tuple[str, str]) -> None:
        key, token = request
        if token != SETTINGS.token:
            raise PermissionError("invalid token")
        self._tasks[number] = asyncio.create_task(self._respond(number, key))

    async def _respond(self, number: int, key: str) -> None:
        self.send(number, await self._handler(key))
        del self._tasks[number]


class Client(Frames):
    """Matches responses with their calls."""

    def __init__(self, response_type: Any) -> None:
        super().__init__(response_type, self._finish)
        self._waiting: dict[int, asyncio.Future[Any]] = {}
        self._numbers = itertools.count()

    def call(self, key: str) -> asyncio.Future[Any]:
        number = next(self._numbers)
        self._waiting[number] = asyncio.get_running_loop().create_future()
        self.send(number, (key, SETTINGS.token))
        return self._waiting[number]

    def _finish(self, number: int, response: object) -> None:
        self._waiting.pop(number).set_result(response)

    def connection_lost(self, _error: Exception | None) -> None:
        for future in self._waiting.values():
            future.set_exception(ConnectionError("the server has ended, or has refused an invalid token"))


async def connect(address: str, response_type: Any) -> Client:
    host, port = address.split(":")
    context = tls_context(SETTINGS.directory, "client")
    client = Client(response_type)
    await asyncio.get_running_loop().create_connection(lambda: client, host, int(port), ssl=context)
    return client


async def product(sku: str) -> Product:
    await asyncio.sleep(lookup_seconds())
    return Product(**product_fields(sku))


async def page(stores: Iterator[Client], _user: str) -> list[Product]:
    calls = (next(stores).call(sku) for sku in SKUS)
    if SETTINGS.is_concurrent:
        calls = list(calls)  # A call starts when it is created.
    return [await call for call in calls]


async def serve(handler: Callable[[str], Awaitable[object]]) -> None:
    context = tls_context(SETTINGS.directory, "server")
    server = await asyncio.get_running_loop().create_server(lambda: Server(handler), HOST, 0, ssl=context)
    shop.announce(f"{HOST}:{server.sockets[0].getsockname()[1]}")
    await server.serve_forever()


async def main() -> None:
    if SETTINGS.role == "Store":
        await serve(product)
    elif SETTINGS.role == "Front":
        stores = [await connect(address, Product) for address in SETTINGS.addresses]
        await serve(partial(page, itertools.cycle(stores)))
    else:
        front = await connect(SETTINGS.addresses[0], list[Product])
        await shop.be_caller(partial(front.call, USER))


if __name__ == "__main__":
    uvloop.run(main())
