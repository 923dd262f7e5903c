"""A service for the tests of the dashboard. As a script, it calls one of its methods over and over."""

import sys
import time
from collections.abc import AsyncIterator
from contextlib import suppress

import trio

import rpcnet


class SoldOut(rpcnet.ApplicationError):
    item: str


@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def price(self) -> None: ...

    @rpcnet.rpc(concurrency=4)
    async def fast_price(self) -> None: ...

    @rpcnet.rpc
    async def search(self) -> None:
        await trio.sleep(0.7)

    @rpcnet.rpc(raises=[SoldOut])
    async def order(self) -> None:
        raise SoldOut("tea")

    @rpcnet.rpc
    async def hang(self) -> None:
        await trio.sleep_forever()

    @rpcnet.rpc
    async def block(self, seconds: float = 600.0) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - the fault that is shown

    @rpcnet.rpc
    async def watch(self) -> AsyncIterator[int]:
        yield 0
        await trio.sleep_forever()


async def call(stub, method, patience):
    with trio.move_on_after(patience), suppress(rpcnet.RpcNetError):
        await getattr(stub, method)()


async def main(seed, methods, interval, patience):
    async with rpcnet.connect_cluster([seed], name="web") as client, trio.open_nursery() as nursery:
        while True:
            for method in methods.split(","):
                nursery.start_soon(call, client.stub(Shop), method, float(patience))
            await trio.sleep(float(interval))


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
