"""The calls of ``lost_rpcnet.py`` with the defaults of grpc.aio: ``serve ADDRESS`` or ``call ADDRESS SHAPE...``."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncIterator
from typing import Any

import grpc

from peers.lost_journal import INTERVAL, record, recorded


async def ticks() -> AsyncIterator[bytes]:
    while True:
        yield b"1"
        await asyncio.sleep(INTERVAL)


async def unary(_request: bytes, _context: Any) -> None:
    with recorded("handler", "unary"):
        await asyncio.Event().wait()


async def download(_request: bytes, context: Any) -> None:
    with recorded("handler", "download"):
        async for tick in ticks():
            await context.write(tick)


async def upload(items: AsyncIterator[bytes], _context: Any) -> bytes:
    with recorded("handler", "upload"):
        async for _ in items:
            pass
    return b""


async def both(items: AsyncIterator[bytes], context: Any) -> None:
    with recorded("handler", "both"):
        async for item in items:
            await context.write(item)


async def serve(address: str) -> None:
    handlers = {
        "unary": grpc.unary_unary_rpc_method_handler(unary),
        "download": grpc.unary_stream_rpc_method_handler(download),
        "upload": grpc.stream_unary_rpc_method_handler(upload),
        "both": grpc.stream_stream_rpc_method_handler(both),
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Endless", handlers)])
    server.add_insecure_port(address)
    await server.start()
    print(json.dumps({"address": address}), flush=True)
    await server.wait_for_termination()


async def call(channel: grpc.aio.Channel, shape: str) -> None:
    path = f"/Endless/{shape}"
    with recorded("caller", shape), contextlib.suppress(grpc.RpcError):
        if shape == "unary":
            await channel.unary_unary(path)(b"")
        elif shape == "upload":
            await channel.stream_unary(path)(ticks())
        else:
            values = channel.unary_stream(path)(b"") if shape == "download" else channel.stream_stream(path)(ticks())
            async for _ in values:
                record("caller", shape, "value")


async def call_all(address: str, shapes: list[str]) -> None:
    async with grpc.aio.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)]) as channel:
        await asyncio.gather(*(call(channel, shape) for shape in shapes), return_exceptions=True)
        await asyncio.Event().wait()  # An exit would tell the server.


if __name__ == "__main__":
    role, address, *shapes = sys.argv[1:]
    asyncio.run(serve(address) if role == "serve" else call_all(address, shapes))
