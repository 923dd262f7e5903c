"""Reads from the store, on a connection of its own, so that no read waits for a commit.

The rules of this file:

* One request is under way at a time. The rows that are wanted meanwhile share the next request.
* A read is sent after it was asked for, so its result has every commit that had ended before.
* Cancelling a call does not interrupt a request, which other calls may share.
* If a request fails, so do those that wait behind it. Otherwise their queue would grow during an outage.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import trio

from rpcnet._handlers.loaded.pending import Pending
from rpcnet._store.connections import Connection
from rpcnet._store.database import Database
from rpcnet._store.rows import Row, StoreError
from rpcnet.errors import Unavailable

from .counters import StoreCounters

_MAX_ROWS = 100
"""The most rows that one request reads."""


class _Read(NamedTuple):
    wanted: Any
    """A name and a key, or a function that takes the database."""
    label: object
    outcome: Pending[Any]


def _has_wanted_reads(queue: deque[_Read]) -> bool:
    """Drop the cancelled reads at the front of a queue, and return whether any read is left."""
    while queue and queue[0].outcome.is_done:
        queue.popleft()
    return bool(queue)


class Reads:
    """The reads of one process. Its methods are called in the thread of Trio, and take a ``label`` for errors."""

    def __init__(self, connection: Connection, counters: StoreCounters) -> None:
        self._connection = connection
        self._counters = counters
        self._rows: deque[_Read] = deque()
        self._queries: deque[_Read] = deque()
        self._idle = trio.lowlevel.ParkingLot()
        self._is_closed = False

    async def row(self, name: str, key: bytes, label: object) -> Row:
        """Return the row of a key, in a task of Trio or asyncio.

        Raises:
            Unavailable: the store has failed.
        """
        row: Row = await self._wait(self._rows, _Read((name, key), label, Pending()))
        return row

    async def query[T](self, request: Callable[[Database], Awaitable[T]], label: object) -> T:
        """Return the result of any other request, like :meth:`row`."""
        result: T = await self._wait(self._queries, _Read(request, label, Pending()))
        return result

    async def _wait(self, queue: deque[_Read], read: _Read) -> Any:
        if self._is_closed:
            raise Unavailable(f"{read.label} cannot be read, because its node has stopped")
        queue.append(read)
        self._idle.unpark()
        try:
            await read.outcome.wait()
        except BaseException:
            read.outcome.fail(StoreError("the read was cancelled"))  # So it is not sent.
            raise
        if read.outcome.error is not None:
            raise Unavailable(
                f"{read.label} cannot be read, because the store has failed; the node's log has the cause"
            )
        return read.outcome.result

    async def run(self) -> None:
        """Send the requests until cancelled."""
        try:
            while True:
                if not self._rows and not self._queries:
                    await self._idle.park()
                if _has_wanted_reads(self._rows):
                    await self._read_rows()
                if _has_wanted_reads(self._queries):
                    await self._send(self._queries, 1, self._first_query)
        finally:
            self._is_closed = True
            self._fail_all(StoreError("the node has stopped"))
            self._connection.close()

    async def _first_query(self, database: Database) -> list[Any]:
        return [await self._queries[0].wanted(database)]

    async def _read_rows(self) -> None:
        keys = [self._rows[index].wanted for index in range(min(len(self._rows), _MAX_ROWS))]
        self._counters.rows_read += len(keys)
        await self._send(self._rows, len(keys), lambda database: database.read(keys))

    async def _send(self, queue: deque[_Read], count: int, request: Callable[[Database], Awaitable[list[Any]]]) -> None:
        """Send one request for the first reads of a queue, which returns a result for each."""
        try:
            results = await self._connection.run(request)
        except StoreError as error:
            self._counters.note_failure(self._connection.shown, error, queue[0].label)
            self._fail_all(error)
        else:
            for index in range(count):
                queue.popleft().outcome.succeed(results[index])

    def _fail_all(self, error: StoreError) -> None:
        for queue in (self._rows, self._queries):
            while queue:
                queue.popleft().outcome.fail(error)
