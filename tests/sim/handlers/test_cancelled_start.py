"""If a node is cancelled while it starts, every service that was entered gets its time to exit."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, run


@rpcnet.service
class Journal:
    """Needs its background task to exit."""

    def __init__(self, steps: list[str]) -> None:
        self._steps, self._stack = steps, AsyncExitStack()
        self._send, self._receive = trio.open_memory_channel[str](0)

    async def __aenter__(self) -> None:
        nursery = await self._stack.enter_async_context(trio.open_nursery())
        nursery.start_soon(self._write)

    async def _write(self) -> None:
        self._steps.append(await self._receive.receive())

    async def __aexit__(self, *_: object) -> None:
        async with self._stack:
            await trio.sleep(0.01)
            await self._send.send("flushed")

    @rpcnet.rpc
    async def ping(self) -> None: ...


@pytest.mark.parametrize("kind", ["trio", "asyncio", "shielded"])
def test_a_cancelled_start_exits_the_services_that_were_entered(kind: str) -> None:
    steps: list[str] = []

    @rpcnet.service(asyncio=kind == "asyncio")
    class Database:
        async def __aenter__(self) -> None:
            if kind == "asyncio":
                await asyncio.sleep(20)
            else:
                with trio.CancelScope(shield=kind == "shielded"):
                    await trio.sleep(20)

        async def __aexit__(self, *_: object) -> None:
            await trio.sleep(0.01)
            steps.append("disconnected")

        @rpcnet.rpc
        async def ping(self) -> None: ...

    async def scenario(cluster: SimulatedCluster) -> None:
        steps.clear()
        with trio.move_on_after(5) as scope:
            async with rpcnet.Node(services=[Journal(steps), Database()], security=cluster.security):
                steps.append("started")
        assert scope.cancelled_caught
        assert steps == (["disconnected", "flushed"] if kind == "shielded" else ["flushed"])

    run(scenario)
