"""A stream ends normally only if its sender has ended it."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator

import pytest
import trio
import trio.testing

import rpcnet
import rpcnet.ext.asyncio
from _asyncio_loops import run_in
from rpcnet.testing import run


@rpcnet.service
class Store:
    def __init__(self, nursery=None):
        self.nursery, self.endings, self.has_ended = nursery, [], trio.Event()
        self.has_item = trio.Event()

    async def _read(self, items):
        try:
            received = []
            async for item in items:
                received.append(item)
                self.has_item.set()
            self.endings.append(received)
        except rpcnet.RpcNetError as error:
            self.endings.append(type(error))
        finally:
            self.has_ended.set()

    @rpcnet.rpc
    async def replace(self, items: AsyncIterator[int]) -> None:
        await self._read(items)

    @rpcnet.rpc
    async def replace_later(self, items: AsyncIterator[int]) -> None:
        self.nursery.start_soon(self._read, items)

    @rpcnet.rpc
    async def count(self) -> AsyncIterator[int]:
        yield 1
        await trio.sleep_forever()


async def endless():
    yield 1
    await trio.sleep_forever()


async def test_an_upload_that_was_cancelled_before_it_was_accepted_does_not_look_empty():
    async def proceed_when_cancelled(_call, proceed):
        try:
            caller.cancel()
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):  # as if the cancellation arrived at the last moment
                await proceed()

    store = Store()
    async with (
        rpcnet.Server([store], middleware=[proceed_when_cancelled]) as server,
        rpcnet.connect(server.address) as connection,
    ):
        with trio.CancelScope() as caller:
            await connection.stub(Store).replace(endless())
        await store.has_ended.wait()
    assert store.endings == [rpcnet.CallCancelled]


@pytest.mark.medium
async def test_a_task_that_outlives_its_handler_gets_an_error_instead_of_the_end():
    async with trio.open_nursery() as nursery:
        store = Store(nursery)
        async with rpcnet.Server([store]) as server, rpcnet.connect(server.address) as connection:
            await connection.stub(Store).replace_later(endless())
            await store.has_ended.wait()
    assert store.endings == [rpcnet.CallCancelled]


async def test_results_whose_block_was_left_cannot_be_passed_on_as_complete():
    store = Store()
    async with rpcnet.Server([store]) as server, rpcnet.connect(server.address) as connection:
        async with connection.stub(Store).count() as numbers:
            pass
        with pytest.raises(rpcnet.Aborted, match="inside its block"):
            await connection.stub(Store).replace(numbers)
    assert [] not in store.endings


@rpcnet.service
class Rows:
    @rpcnet.rpc
    async def export(self, *, ends: bool) -> AsyncIterator[int]:
        yield 1
        yield 2
        if not ends:
            await trio.sleep_forever()

    @rpcnet.rpc
    async def echo(self, rows: AsyncIterator[int], *, ends: bool) -> AsyncIterator[int]:
        async for row in rows:
            yield row
        if not ends:
            await trio.sleep_forever()


async def only_proceed(_call, proceed):
    return await proceed()


async def read_all(rows):
    return [row async for row in rows]


async def check_reads_after_the_block(connect, address, sleep):
    """Check both shapes with results, alone and inside the layers of a timeout and of middleware."""
    for middleware, timeout in [([], None), ([only_proceed], 3600)]:
        async with connect(address, middleware=middleware) as connection:
            stub = connection.stub(Rows, timeout=timeout)
            for call in (stub.export, functools.partial(stub.echo, [1, 2])):
                for ends in (True, False):
                    async with call(ends=ends) as rows:
                        assert await anext(rows) == 1
                        await sleep(0.01)  # The end usually arrives meanwhile, behind a value that stays unread.
                    for _ in range(2):
                        with pytest.raises(rpcnet.Aborted, match=r"Rows\.\w+ was closed before its end"):
                            await read_all(rows)
                async with call(ends=True) as rows:
                    assert await read_all(rows) == [1, 2]
                assert await read_all(rows) == []


async def test_a_read_after_the_block_fails_unless_the_stream_was_read_to_its_end():
    async with rpcnet.Server([Rows()]) as server:
        await check_reads_after_the_block(rpcnet.connect, server.address, trio.sleep)


@pytest.mark.medium
def test_in_asyncio_a_read_after_the_block_fails_unless_the_stream_was_read_to_its_end():
    async def main():
        async with rpcnet.ext.asyncio.Server([Rows()]) as server:
            await check_reads_after_the_block(rpcnet.ext.asyncio.connect, server.address, asyncio.sleep)

    run_in("asyncio", main)


async def check_endless_calls(connect, address, check):
    """Pass both shapes with results to a check, alone and inside the layers of a timeout and of middleware."""
    for middleware, timeout in [([], None), ([only_proceed], 3600)]:
        async with connect(address, middleware=middleware) as connection:
            stub = connection.stub(Rows, timeout=timeout)
            await check(functools.partial(stub.export, ends=False))
            await check(functools.partial(stub.echo, [1, 2], ends=False))


async def test_a_reader_that_is_cancelled_with_the_block_gets_no_error():
    async def check(call):
        async with trio.open_nursery() as nursery:
            async with call() as rows:
                nursery.start_soon(read_all, rows)
                await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        for steps in range(8):  # After one of these numbers of steps, a value has just woken the reader.
            async with trio.open_nursery() as nursery, call() as rows:
                nursery.start_soon(read_all, rows)
                for _ in range(steps):
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()

    async with rpcnet.Server([Rows()]) as server:
        await check_endless_calls(rpcnet.connect, server.address, check)


@pytest.mark.medium
def test_an_asyncio_reader_that_is_cancelled_after_the_block_gets_no_error():
    async def check(call):
        for _ in range(10):  # Trio runs its tasks in a random order.
            async with call() as rows:
                assert [await anext(rows), await anext(rows)] == [1, 2]
                reading = asyncio.create_task(read_all(rows))
                await asyncio.sleep(0)
            reading.cancel()
            with pytest.raises(asyncio.CancelledError):
                await reading

    async def main():
        async with rpcnet.ext.asyncio.Server([Rows()]) as server:
            await check_endless_calls(rpcnet.ext.asyncio.connect, server.address, check)

    run_in("asyncio", main)


async def test_leaving_the_block_fails_a_background_reader():
    async def check(call):
        for is_waiting in (True, False):
            seen, has_read, is_left = [], trio.Event(), trio.Event()
            async with trio.open_nursery() as nursery:
                async with call() as rows:
                    assert await anext(rows) == 1
                    nursery.start_soon(show, rows, seen, has_read, None if is_waiting else is_left)
                    await has_read.wait()
                    await trio.testing.wait_all_tasks_blocked()
                is_left.set()
                with pytest.raises(rpcnet.Aborted):
                    await anext(rows)
            assert seen == [2, "aborted"]

    async with rpcnet.Server([Rows()]) as server:
        await check_endless_calls(rpcnet.connect, server.address, check)


async def show(rows, seen, has_read, busy_until, read=anext):
    """Read in the background. After each value, stay busy until an event, if there is one."""
    with pytest.raises(rpcnet.Aborted, match="cancel the task that reads"):  # noqa: PT012 - any read may raise
        while (row := await read(rows, None)) is not None:
            seen.append(row)
            has_read.set()
            if busy_until is not None:
                await busy_until.wait()
    seen.append("aborted")


def read_with_wait_for(rows, default):
    return asyncio.wait_for(anext(rows, default), 3600)  # In Python 3.11, this starts a task for each read.


@pytest.mark.medium
@pytest.mark.parametrize("read", [anext, read_with_wait_for])
def test_leaving_the_block_fails_a_background_reader_of_asyncio(read):
    async def check(call):
        for is_waiting in (True, False):
            seen, has_read, is_left = [], asyncio.Event(), asyncio.Event()
            async with call() as rows:
                assert await read(rows, None) == 1
                reading = asyncio.create_task(show(rows, seen, has_read, None if is_waiting else is_left, read))
                await has_read.wait()
            is_left.set()
            with pytest.raises(rpcnet.Aborted):
                await read(rows, None)
            await reading
            assert seen == [2, "aborted"]
        async with call() as rows:
            too_late = asyncio.create_task(read_all(rows))  # It only starts when the block is being left.
        with pytest.raises(rpcnet.Aborted):
            await too_late

    async def main():
        async with rpcnet.ext.asyncio.Server([Rows()]) as server:
            await check_endless_calls(rpcnet.ext.asyncio.connect, server.address, check)

    run_in("asyncio", main)


@pytest.mark.medium
def test_a_busy_background_reader_also_fails_after_its_connection():
    async def main():
        seen, has_read, is_left = [], asyncio.Event(), asyncio.Event()
        async with (
            rpcnet.ext.asyncio.Server([Rows()]) as server,
            rpcnet.ext.asyncio.connect(server.address) as connection,
            connection.stub(Rows).export(ends=False) as rows,
        ):
            reading = asyncio.create_task(show(rows, seen, has_read, is_left))
            await has_read.wait()
        is_left.set()
        with pytest.raises(RuntimeError, match="has ended"):
            await reading
        assert seen == [1]

    run_in("asyncio", main)


async def test_another_task_gets_an_error_if_it_reads_too_late_or_the_block_fails():
    async def expect(error, rows):
        with pytest.raises(error):
            await read_all(rows)

    async def check(call):
        async with trio.open_nursery() as nursery:
            async with call() as rows:
                nursery.start_soon(expect, rpcnet.Aborted, rows)
            with contextlib.suppress(KeyError):
                async with call() as rows:
                    nursery.start_soon(expect, rpcnet.CallCancelled, rows)
                    await trio.testing.wait_all_tasks_blocked()
                    raise KeyError

    async with rpcnet.Server([Rows()]) as server:
        await check_endless_calls(rpcnet.connect, server.address, check)


@rpcnet.service
class Files:
    @rpcnet.rpc
    async def download(self) -> AsyncIterator[bytes]:
        yield bytes(2 << 20)  # Smaller blocks are collected before they are written.
        await trio.sleep_forever()


@pytest.mark.medium
async def test_results_that_are_saved_or_passed_on_in_the_background_never_look_complete(tmp_path):
    async def expect_aborted(function):
        with pytest.raises(rpcnet.Aborted, match="inside its block"):
            await function()

    store, is_saving = Store(), trio.Event()
    async with (
        rpcnet.Server([store, Files()]) as server,
        rpcnet.connect(server.address) as connection,
        trio.open_nursery() as nursery,
        connection.stub(Store).count() as numbers,
        connection.stub(Files).download() as blocks,
    ):
        nursery.start_soon(expect_aborted, lambda: connection.stub(Store).replace(numbers))
        save = functools.partial(rpcnet.save_file, tmp_path / "copy", blocks, progress=lambda _: is_saving.set())
        nursery.start_soon(expect_aborted, save)
        await is_saving.wait()
        await store.has_item.wait()
    assert [1] not in store.endings
    assert not (tmp_path / "copy").exists()


async def test_a_generator_can_be_closed_inside_the_block_of_a_stream():
    async def passed_on(call):
        async with call() as rows:
            async for row in rows:
                yield row

    async def check(call):
        async with contextlib.aclosing(passed_on(call)) as rows:
            assert await anext(rows) == 1

    async with rpcnet.Server([Rows()]) as server:
        await check_endless_calls(rpcnet.connect, server.address, check)


async def never_closing(values):
    try:
        for value in values:
            yield value
    finally:
        await trio.sleep_forever()


@rpcnet.service
class Careless:
    @rpcnet.rpc
    async def count(self) -> AsyncIterator[int]:
        return never_closing([1, "two", 3])


@pytest.mark.medium
def test_values_whose_generator_takes_too_long_to_close_do_not_look_complete():
    async def scenario(cluster):
        store = Store()
        async with (
            rpcnet.Server([store, Careless()], security=cluster.security) as server,
            rpcnet.connect(server.address, security=cluster.security) as connection,
        ):
            with pytest.raises(rpcnet.InvalidArgument):
                await connection.stub(Store).replace(never_closing([1, "two", 3]))
            await store.has_ended.wait()
            assert store.endings == [rpcnet.InvalidArgument]
            async with connection.stub(Careless).count() as numbers:
                assert await anext(numbers) == 1
                with pytest.raises(rpcnet.Internal):
                    await anext(numbers)

    run(scenario)


@pytest.mark.medium
def test_an_asyncio_generator_that_is_cancelled_between_two_values_fails_its_call():
    async def cancelled_meanwhile():
        task = asyncio.current_task()
        for _ in range(100):
            yield bytes(1 << 20)
            asyncio.get_running_loop().call_soon(task.cancel)  # as by a timeout around the yields

    @rpcnet.service(asyncio=True)
    class Slow:
        @rpcnet.rpc
        async def save(self, blocks: AsyncIterator[bytes]) -> int:
            return len([block async for block in blocks])

    async def main():
        async with (
            rpcnet.ext.asyncio.Server([Slow()]) as server,
            rpcnet.ext.asyncio.connect(server.address) as connection,
            contextlib.aclosing(cancelled_meanwhile()) as blocks,
        ):
            await connection.stub(Slow).save(blocks)

    with pytest.raises(rpcnet.CallCancelled):
        run_in("asyncio", main)


@pytest.mark.medium
def test_results_in_asyncio_do_not_end_normally_when_their_requests_have_failed():
    @rpcnet.service(asyncio=True)
    class Echo:
        @rpcnet.rpc
        async def repeat(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
            async for number in numbers:
                yield number

    async def failing():
        yield 1
        raise ValueError("no more numbers")

    async def read_echoes(connection):
        async with connection.stub(Echo).repeat(failing()) as numbers:
            complete.append([number async for number in numbers])

    async def main():
        async with (
            rpcnet.ext.asyncio.Server([Echo()]) as server,
            rpcnet.ext.asyncio.connect(server.address) as connection,
        ):
            for _ in range(20):
                with pytest.raises(ValueError, match="no more numbers"):
                    await read_echoes(connection)

    complete = []
    run_in("asyncio", main)
    assert complete == []
