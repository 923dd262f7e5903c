"""The queue of reads, in virtual time, in front of a slow store."""

from contextlib import asynccontextmanager

import trio
from trio.testing import wait_all_tasks_blocked

from rpcnet._handlers.stored import reads as reads_module
from rpcnet._handlers.stored.counters import StoreCounters
from rpcnet._handlers.stored.reads import Reads
from rpcnet._store.connections import RealConnection
from rpcnet._store.sqlite import SQLite


class SlowDatabase(SQLite):
    """A database in memory, which takes 0.2 s for each request for rows."""

    def __init__(self):
        super().__init__(None, may_create=True)
        self.keys_read = []

    async def read(self, keys):
        self.keys_read += [key for _, key in keys]
        await trio.sleep(0.2)
        return await super().read(keys)


@asynccontextmanager
async def reads_from(database):
    await database.prepare()
    reads = Reads(RealConnection("in memory", lambda: database), StoreCounters())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reads.run)
        yield reads
        nursery.cancel_scope.cancel()


async def test_a_read_or_a_query_that_is_cancelled_in_the_queue_is_not_sent(autojump_clock):
    database = SlowDatabase()
    async with reads_from(database) as reads, trio.open_nursery() as nursery:
        nursery.start_soon(reads.row, "values", b"under way", "label")
        await wait_all_tasks_blocked()
        with trio.move_on_after(0.05):
            await reads.row("values", b"cancelled row", "label")
        with trio.move_on_after(0.05):
            await reads.query(lambda opened: opened.read([("values", b"cancelled query")]), "label")
        await reads.row("values", b"last", "label")
    assert database.keys_read == [b"under way", b"last"]


async def test_an_overload_leaves_reads_answered_and_the_queue_bounded(autojump_clock, monkeypatch):
    monkeypatch.setattr(reads_module, "_MAX_ROWS", 10)  # The capacity is 50 reads per second, a third of the load.
    answered_at = []

    async def read_within_a_second():
        with trio.move_on_after(1):
            await reads.row("values", b"key", "label")
            answered_at.append(trio.current_time())

    async with reads_from(SlowDatabase()) as reads, trio.open_nursery() as nursery:
        for _ in range(40):
            for _ in range(15):
                nursery.start_soon(read_within_a_second)
            await trio.sleep(0.1)
        assert len(reads._rows) < 200  # 150 callers still wait.
    assert sum(3 <= time < 4 for time in answered_at) >= 40
