"""With a ``HedgePolicy``, callers outside of Trio finish an idempotent call on another node if the first one hangs."""

from __future__ import annotations

import asyncio

import httpx
import pytest

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync
from rpcnet.ext.gateway import Gateway

pytestmark = pytest.mark.slow


@rpcnet.service(asyncio=True)
class Disk:
    def __init__(self, hangs):
        self.hangs = hangs

    @rpcnet.rpc(idempotent=True)
    async def read(self) -> str:
        if self.hangs:
            self.hangs.pop()
            await asyncio.Event().wait()
        return "data"


@pytest.mark.parametrize("caller", ["asyncio", "blocking", "gateway"])
def test_a_call_whose_handler_hangs_gets_a_second_attempt(caller):
    hangs, hedge = [], rpcnet.HedgePolicy(delay=3600)  # so that only lateness starts one

    async def check(read):
        for _ in range(120):  # so that one slow call on a busy machine is an exception
            await read()
        hangs.append(True)
        assert await read() == "data"
        assert not hangs

    async def main():
        async with (
            rpcnet.ext.asyncio.Node(services=[Disk(hangs)]) as a,
            rpcnet.ext.asyncio.Node(services=[Disk(hangs)], seeds=[a.address]) as b,
            rpcnet.ext.asyncio.connect_cluster([b.address], hedge=hedge) as hedging,
        ):
            if caller == "asyncio":
                await check(hedging.stub(Disk, timeout=30).read)
            elif caller == "blocking":
                client = rpcnet.ext.sync.connect_cluster([b.address], hedge=hedge)
                try:
                    await check(lambda: asyncio.to_thread(lambda: client.stub(Disk, timeout=30).read()))
                finally:
                    await asyncio.to_thread(client.close)
            else:
                gateway = Gateway(["Disk"])
                async with gateway.serving(hedging), httpx.AsyncClient(transport=httpx.ASGITransport(gateway)) as http:

                    async def post():
                        return (await http.post("http://localhost/Disk/read", json={})).json()

                    await check(post)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(main())
