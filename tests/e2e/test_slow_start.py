"""A node whose services take long to enter answers health checks meanwhile, on a real socket."""

from __future__ import annotations

from functools import partial

import pytest
import trio

import rpcnet
from rpcnet.cli._quick_ping import quick_ping

pytestmark = [pytest.mark.medium, pytest.mark.traced]


@rpcnet.service
class Model:
    def __init__(self) -> None:
        self.is_loading, self.is_loaded = trio.Event(), trio.Event()

    async def __aenter__(self) -> None:
        self.is_loading.set()
        await self.is_loaded.wait()

    async def __aexit__(self, *error: object) -> None: ...

    @rpcnet.rpc
    async def embed(self) -> int:
        return 7


@pytest.mark.parametrize("kind", [rpcnet.Node, rpcnet.Server])
async def test_a_starting_node_is_live_but_not_ready_and_keeps_its_early_callers(kind: type[rpcnet.Server]) -> None:
    model, is_done = Model(), trio.Event()
    server = kind(services=[model])

    async def serve() -> None:
        async with server:
            await is_done.wait()

    async def call() -> None:
        async with rpcnet.connect(server.address) as connection:
            assert await connection.stub(Model).embed() == 7
        assert await ping([server.address, "--ready"]) == 0
        is_done.set()

    ping = partial(trio.to_thread.run_sync, quick_ping)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        await model.is_loading.wait()
        nursery.start_soon(call)
        assert await ping([server.address]) == 0
        assert await ping([server.address, "--ready"]) == 1
        model.is_loaded.set()
