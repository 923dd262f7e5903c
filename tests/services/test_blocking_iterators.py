"""A caller's plain iterator may block: the event loop goes on, and the call still ends in time. With real threads."""

from __future__ import annotations

import queue
import sqlite3
import threading
from collections import UserList
from collections.abc import AsyncIterator, Iterator
from contextlib import closing

import numpy as np
import pytest
import trio
import trio.testing

import rpcnet

PATIENCE = 30.0


@rpcnet.service
class Meter:
    @rpcnet.rpc
    async def first(self, readings: AsyncIterator[int]) -> int:
        return await anext(readings)

    @rpcnet.rpc
    async def total(self, readings: AsyncIterator[int]) -> int:
        return sum([reading async for reading in readings])

    @rpcnet.rpc
    async def echo(self, readings: AsyncIterator[int]) -> AsyncIterator[int]:
        async for reading in readings:
            yield reading

    @rpcnet.rpc
    async def square(self, number: int) -> int:
        return number * number

    @rpcnet.rpc
    async def last(self, frame: memoryview) -> int:
        return frame[-1]

    @rpcnet.rpc
    async def add(self, row: tuple[int, int]) -> int:
        return sum(row)


@pytest.fixture
async def meter() -> AsyncIterator[Meter]:
    async with rpcnet.Server([Meter()]) as server, rpcnet.connect(server.address) as connection:
        yield connection.stub(Meter)


class Readings:
    """Yields 1, and then waits for what is put into its queue."""

    def __init__(self) -> None:
        self.queue: queue.Queue[int] = queue.Queue()
        self.is_waiting, self.is_closed = threading.Event(), threading.Event()
        self.threads: set[int] = set()

    def __iter__(self) -> Iterator[int]:
        try:
            self.threads.add(threading.get_ident())
            yield 1
            while True:
                self.is_waiting.set()
                yield self.queue.get(timeout=PATIENCE)
        finally:
            self.threads.add(threading.get_ident())
            self.is_closed.set()

    async def check_abandoned(self) -> None:
        """Check that it still waits, and that it is closed in its own thread after its next value."""
        assert not self.is_closed.is_set()
        self.queue.put(2)
        assert await trio.to_thread.run_sync(self.is_closed.wait, PATIENCE)
        assert len(self.threads - {threading.get_ident()}) == len(self.threads) == 1


@pytest.mark.slow
async def test_a_call_ends_at_its_deadline_while_its_requests_wait(meter: Meter) -> None:
    readings = Readings()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(meter.total, readings)  # type: ignore[arg-type]
        await trio.to_thread.run_sync(readings.is_waiting.wait, PATIENCE)
        nursery.cancel_scope.deadline = trio.current_time()
    await readings.check_abandoned()


async def test_a_call_ends_with_its_answer_while_its_requests_wait(meter: Meter) -> None:
    readings = Readings()
    assert await meter.first(readings) == 1  # type: ignore[arg-type]
    await readings.check_abandoned()


@pytest.mark.medium
async def test_a_stream_can_be_left_while_its_requests_wait(meter: Meter) -> None:
    readings = Readings()
    async with meter.echo(readings) as results:  # type: ignore[arg-type]
        assert await anext(results) == 1
    await readings.check_abandoned()


@pytest.mark.medium
async def test_scatter_returns_results_and_can_be_left_while_its_items_wait(meter: Meter) -> None:
    readings = Readings()
    async with rpcnet.scatter(meter.square, readings) as results:
        assert await anext(results) == 1
        readings.queue.put(3)
        assert await anext(results) == 9
    await readings.check_abandoned()


@pytest.mark.medium
async def test_scatter_takes_no_more_items_than_it_has_room_for_and_leaves_the_rest(meter: Meter) -> None:
    numbers = (number for number in range(100))
    async with rpcnet.scatter(meter.square, numbers, concurrency=5) as results:
        assert [await anext(results) for _ in range(20)] == [number * number for number in range(20)]
    assert 20 <= next(numbers) <= 25


@pytest.mark.medium
@pytest.mark.parametrize("size", [10, 1_100_000])
async def test_scatter_sends_each_item_as_its_thread_has_yielded_it(meter: Meter, size: int) -> None:
    def frames() -> Iterator[memoryview]:
        frame = np.zeros(size, np.uint8)
        for number in range(3):
            frame[:] = number
            yield frame.data

    async with rpcnet.scatter(meter.last, frames()) as results:
        assert [result async for result in results] == [0, 1, 2]


@pytest.mark.medium
async def test_scatter_raises_the_error_of_a_plain_generator(meter: Meter) -> None:
    with pytest.raises(ZeroDivisionError):
        async with rpcnet.scatter(meter.square, (1 // number for number in (1, 0))) as results:
            print([result async for result in results])
    with pytest.raises(TypeError, match="not iterable"):
        rpcnet.scatter(meter.square, 5)  # type: ignore[call-overload]


@pytest.mark.medium
async def test_a_collection_with_code_of_its_own_runs_in_a_thread(meter: Meter) -> None:
    class Threads(UserList[int]):
        def __iter__(self) -> Iterator[int]:
            yield int(threading.get_ident() != loop)

    loop = threading.get_ident()
    assert await meter.total(Threads()) == 1  # type: ignore[arg-type]
    async with rpcnet.scatter(meter.square, Threads()) as results:
        assert [result async for result in results] == [1]


@pytest.mark.medium
async def test_scatter_reads_rows_of_sqlite_in_their_own_thread(meter: Meter) -> None:
    query = "SELECT 1, 2 UNION SELECT 3, 4"
    with closing(sqlite3.connect(":memory:")) as database:

        def rows() -> Iterator[tuple[int, int]]:
            yield from database.execute(query)

        class Table:
            def __init__(self) -> None:
                self.database = database

            def rows(self) -> Iterator[tuple[int, int]]:
                yield from self.database.execute(query)

        run = database.execute
        for items in (run(query), (row for row in run(query)), map(tuple, run(query)), rows(), Table().rows()):
            async with rpcnet.scatter(meter.add, items) as results:
                assert [result async for result in results] == [3, 7]


@pytest.mark.medium
async def test_in_thread_replaces_the_guess_of_scatter(meter: Meter, caplog) -> None:
    def is_in_loop() -> int:
        return int(trio.lowlevel.in_trio_task())

    def hidden() -> Iterator[int]:
        yield is_in_loop()

    def seen() -> Iterator[int]:
        yield int(trio.lowlevel.in_trio_task())

    async def where(items: Iterator[int], **options) -> list[int]:
        async with rpcnet.scatter(meter.square, items, **options) as results:
            return [result async for result in results]

    caplog.set_level("INFO", "rpcnet.client")
    assert [await where(hidden(), in_thread=False), await where(seen(), in_thread=True)] == [[1], [0]]
    assert "in_thread=" not in caplog.text
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        for options, expected in (({"in_thread": True}, [0]), ({}, [1])):
            assert await where((is_in_loop() for _ in database.execute("SELECT 1")), **options) == expected
    assert "in_thread=True or False decides" in caplog.text
    with pytest.raises(rpcnet.ConfigError, match="in_thread = 'no': must be True, False or None"):
        rpcnet.scatter(meter.square, [], in_thread="no")
    send, receive = trio.open_memory_channel[int](0)
    with send, receive, pytest.raises(rpcnet.ConfigError, match="is for a plain iterator"):
        rpcnet.scatter(meter.square, receive, in_thread=True)


@pytest.mark.medium
async def test_scatter_keeps_a_generator_that_uses_trio_in_the_event_loop(meter: Meter) -> None:
    send, receive = trio.open_memory_channel[int](0)

    def until(deadline: float) -> Iterator[int]:
        yield 2 if trio.current_time() < deadline else 0

    class Job:
        def __init__(self) -> None:
            self.progress = send

        def items(self) -> Iterator[int]:
            self.progress.send_nowait(1)
            yield 2

    with trio.fail_after(PATIENCE), send, receive:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive.receive)
            await trio.testing.wait_all_tasks_blocked()
            for items in (until(trio.current_time() + PATIENCE), map(abs, Job().items())):
                async with rpcnet.scatter(meter.square, items) as results:
                    assert [result async for result in results] == [4]


@pytest.mark.medium
async def test_scatter_runs_a_generator_that_is_written_for_a_thread_there(meter: Meter) -> None:
    def items() -> Iterator[int]:
        yield trio.from_thread.run(meter.square, 2)

    async with rpcnet.scatter(meter.square, items()) as results:
        assert [result async for result in results] == [16]


@pytest.mark.medium
async def test_the_error_of_a_generator_that_needs_the_event_loop_names_the_remedy(meter: Meter) -> None:
    def now() -> int:
        return int(trio.current_time())

    with pytest.raises(RuntimeError, match="pass an async generator"):
        async with rpcnet.scatter(meter.square, (now() for _ in range(2))) as results:
            await anext(results)
