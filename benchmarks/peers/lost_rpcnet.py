"""The service of ``lost_peers.py``, for ``rpcnet run``. As a program, it calls: ``ADDRESS SHAPE...``."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import AsyncIterator

import trio

import rpcnet
from peers.lost_journal import INTERVAL, record, recorded


async def ticks() -> AsyncIterator[int]:
    while True:
        yield 1
        await trio.sleep(INTERVAL)


@rpcnet.service
class Endless:
    """Calls that never end by themselves."""

    @rpcnet.rpc
    async def unary(self) -> None:
        with recorded("handler", "unary"):
            await trio.sleep_forever()

    @rpcnet.rpc
    async def download(self) -> AsyncIterator[int]:
        with recorded("handler", "download"):
            while True:
                yield 1
                await trio.sleep(INTERVAL)

    @rpcnet.rpc
    async def upload(self, items: AsyncIterator[int]) -> None:
        with recorded("handler", "upload"):
            async for _ in items:
                pass

    @rpcnet.rpc
    async def both(self, items: AsyncIterator[int]) -> AsyncIterator[int]:
        with recorded("handler", "both"):
            async for item in items:
                yield item


async def call(stub: Endless, shape: str) -> None:
    arguments = [ticks()] if shape in ("upload", "both") else []
    with recorded("caller", shape), contextlib.suppress(rpcnet.RpcNetError):
        result = getattr(stub, shape)(*arguments)
        if shape in ("unary", "upload"):
            await result
            return
        async with result as values:
            async for _ in values:
                record("caller", shape, "value")


async def main(address: str, *shapes: str) -> None:
    async with rpcnet.connect(address) as connection:
        async with trio.open_nursery() as nursery:
            for shape in shapes:
                nursery.start_soon(call, connection.stub(Endless, timeout=3600), shape)
        await trio.sleep_forever()  # An exit would tell the server.


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
