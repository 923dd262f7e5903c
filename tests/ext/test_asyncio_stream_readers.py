"""An asyncio task reads a stream without a Trio task."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio as aio
from _asyncio_loops import in_loops, trio_steps
from rpcnet.testing import run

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
async def test_a_second_reader_is_refused_and_the_first_fails_with_the_end_of_the_block():
    async with feeding() as (_, numbers):
        first = asyncio.ensure_future(anext(numbers, "ended"))
        await asyncio.sleep(0)
        with pytest.raises(trio.BusyResourceError):
            await anext(numbers)
    with pytest.raises(rpcnet.Aborted, match="inside its block"):
        await first


# --- a block that ends by itself


@rpcnet.service(asyncio=True)
class Table:
    @rpcnet.rpc
    async def rows(self, count: int, ends: bool) -> AsyncIterator[int]:
        for number in range(count):
            yield number
        if not ends:
            await asyncio.Event().wait()

    @rpcnet.rpc
    async def echo(self, rows: AsyncIterator[int]) -> AsyncIterator[int]:
        async for row in rows:
            yield row


@asynccontextmanager
async def wrapped(block):
    async with block as rows:
        yield rows


async def directly(block):
    async with block as rows:
        async for row in rows:
            yield row
        yield "complete"


def through_a_manager(block):
    return directly(wrapped(block))


async def through_a_stack(block):
    async with AsyncExitStack() as stack:
        async for row in await stack.enter_async_context(block):
            yield row
        yield "complete"


def in_simulation(check):
    """Run an asyncio function in virtual time, with a stub whose timeout is ten seconds."""

    @rpcnet.service(asyncio=True)
    class Reader:
        @rpcnet.rpc
        async def read(self) -> None:
            await check(aio.current_node().stub(Table, timeout=10))
            assert not asyncio.current_task().cancelling()

    async def scenario(cluster):
        (member,) = await cluster.start(1, services=lambda _: [Table(), Reader()])
        await member.node.stub(Reader).read()

    run(scenario, seed=0)


@pytest.mark.medium
@pytest.mark.parametrize("rows_of", [directly, through_a_manager, through_a_stack])
@pytest.mark.parametrize(("count", "ends"), [(9, True), (9, False), (1, False)], ids=["sent", "open", "reading"])
def test_the_reader_of_a_generator_gets_the_timeout_of_its_stream(rows_of, count, ends):
    saved = []

    async def save(rows):
        async for row in rows:
            await asyncio.sleep(4)
            saved.append(row)

    async def check(table):
        with pytest.raises(rpcnet.DeadlineExceeded):
            await save(rows_of(table.rows(count, ends)))

    in_simulation(check)
    assert saved == [0, 1, 2][:count]


@pytest.mark.medium
@pytest.mark.parametrize("pause", [0, 5])
def test_the_reader_of_a_generator_gets_the_error_of_the_requests(pause):
    async def requests():
        yield 1
        await asyncio.sleep(1)
        raise KeyError("no more")

    async def check(table):
        rows = directly(table.echo(requests()))
        assert await anext(rows) == 1
        await asyncio.sleep(pause)
        with pytest.raises(KeyError):
            await anext(rows)

    in_simulation(check)


@pytest.mark.medium
def test_a_generator_gets_the_timeout_once_unless_it_is_closed():
    async def late(table, reads):
        async with table.rows(9, False) as rows:
            await asyncio.sleep(11)
            yield "late"
            if reads:
                with pytest.raises(rpcnet.DeadlineExceeded):
                    await anext(rows)

    async def check(table):
        assert [row async for row in late(table, reads=True)] == ["late"]
        with pytest.raises(rpcnet.DeadlineExceeded):
            _ = [row async for row in late(table, reads=False)]
        async with aclosing(late(table, reads=False)) as rows:
            await anext(rows)

    in_simulation(check)


@pytest.mark.medium
def test_the_timeout_interrupts_a_coroutine_also_through_a_manager_and_below_a_generator():
    async def wait_in(block):
        with pytest.raises(rpcnet.DeadlineExceeded):
            async with block:
                await asyncio.Event().wait()
        return "interrupted"

    async def outcomes(table):
        yield await wait_in(table.rows(1, False))
        yield await wait_in(wrapped(table.rows(1, False)))

    async def check(table):
        assert [outcome async for outcome in outcomes(table)] == ["interrupted"] * 2

    in_simulation(check)
