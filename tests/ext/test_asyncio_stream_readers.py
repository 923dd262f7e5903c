"""An asyncio task reads a stream without a Trio task."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio as aio
from _asyncio_loops import in_loops, trio_steps

SECURITY = rpcnet.Security.shared_secret(bytes(range(32)))


@rpcnet.service(asyncio=True)
class Feed:
    def __init__(self) -> None:
        self.queue: asyncio.Queue[int | None] = asyncio.Queue()

    @rpcnet.rpc
    async def numbers(self) -> AsyncIterator[int]:
        while (number := await self.queue.get()) is not None:
            yield number


@asynccontextmanager
async def feeding():
    feed = Feed()
    async with (
        aio.Server([feed], security=SECURITY) as server,
        aio.connect(server.address, security=SECURITY) as connection,
        connection.stub(Feed).numbers() as numbers,
    ):
        yield feed.queue.put_nowait, numbers


@pytest.mark.medium
@pytest.mark.parametrize("long_step", [600, 0], ids=["idle machine", "busy machine"])
@in_loops("asyncio", "uvloop")
async def test_waiting_for_values_and_for_their_end_starts_no_trio_task(long_step, monkeypatch):
    monkeypatch.setattr("rpcnet._handlers.running.LONG_STEP", long_step)
    async with feeding() as (send, numbers):
        with trio_steps() as steps:
            for number in [*range(5), None]:
                send(number)
                assert await anext(numbers, None) == number
        assert not [name for name in steps if name.endswith("for asyncio")]


@in_loops("asyncio")
async def test_a_reader_that_is_cancelled_at_any_moment_loses_no_value():
    async with feeding() as (send, numbers):
        for iterations in range(15):
            reader = asyncio.ensure_future(anext(numbers))
            send(iterations)
            for _ in range(iterations):
                await asyncio.sleep(0)
            reader.cancel()
            await asyncio.wait([reader])
            assert (await anext(numbers) if reader.cancelled() else reader.result()) == iterations


@pytest.mark.medium
@in_loops("asyncio")
async def test_a_second_reader_is_refused_and_the_first_ends_with_the_block():
    async with feeding() as (_, numbers):
        first = asyncio.ensure_future(anext(numbers, "ended"))
        await asyncio.sleep(0)
        with pytest.raises(trio.BusyResourceError):
            await anext(numbers)
    assert await first == "ended"
