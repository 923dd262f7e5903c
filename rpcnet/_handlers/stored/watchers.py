"""``watch()``: iterates over the committed values of a key.

All watchers of a key in one process share one record, which has the latest row that was read for them. One task reads
these rows. A commit in this process makes it read a row immediately. For the commits of other processes, it compares
the versions of all watched rows once a second.

The rules of this file:

* A watcher only sees rows that were read from the store, and these reads run one after another. So it never sees an
  uncommitted value, and never goes back to an earlier one.
* A watcher has no queue, and no position in the line of its key. It takes the latest row when it asks for a value.
* A key costs nothing while none of its watchers waits for a value. So a watcher need not be closed.
* The more watchers a row has woken, the longer their key *rests* before its next read. That leaves time for writers.
* While the store fails, watchers keep waiting.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Self
from weakref import WeakValueDictionary

import trio

from rpcnet._handlers.loaded.pending import Pending
from rpcnet._store.rows import ABSENT, NO_VERSION, Row
from rpcnet._util.concurrency.threads import check_thread, in_event_loop, run_from_thread
from rpcnet._util.context import served_call
from rpcnet.errors import Unavailable

from .reads import Reads
from .transactions import StoredKey

_CHECK_INTERVAL = 1.0
"""Seconds between two comparisons of the versions, and between two attempts while the store fails."""
_REST_PER_WATCHER = 0.0001
"""Seconds, which are about twice the time that a watcher takes to pass a small value on."""


class _Watched:
    """What the watchers of one key share."""

    __slots__ = ("__weakref__", "key", "n_asked", "n_read", "n_waiting", "next_row", "rests_until", "row")

    def __init__(self, key: StoredKey) -> None:
        self.key = key
        self.row = ABSENT
        self.n_asked = 0
        """How often the row has had to be read again, for a new watcher or after a commit."""
        self.n_read = 0
        """The value of ``n_asked`` when the read of ``row`` began."""
        self.n_waiting = 0
        self.next_row = Pending[None]()
        self.rests_until = -math.inf


class Watchers:
    """The watched keys of one process. All methods are called in the thread of Trio."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._records: WeakValueDictionary[tuple[str, bytes], _Watched] = WeakValueDictionary()
        """By name and key. Only the watchers keep a record alive."""
        self._awaited: dict[_Watched, None] = {}
        """The records for which a watcher waits."""
        self._stale: dict[_Watched, None] = {}
        """The records among them whose row must be read again."""
        self._sleep = trio.CancelScope()
        self._is_closed = False

    def join(self, key: StoredKey) -> _Watched:
        """Return the record of a key for a new watcher, which needs a read that begins from now on."""
        watched = self._records.setdefault((key.table.name, key.encoded), _Watched(key))
        self._ask(watched)
        return watched

    def note_commit(self, name: str, key: bytes) -> None:
        """Take note that this process has written a row."""
        if self._records and (watched := self._records.get((name, key))) is not None:
            self._ask(watched)

    def _ask(self, watched: _Watched) -> None:
        watched.n_asked += 1
        self._read_if_awaited(watched)

    def _read_if_awaited(self, watched: _Watched) -> None:
        if watched.n_waiting and watched.n_read < watched.n_asked and watched not in self._stale:
            self._stale[watched] = None
            self._sleep.cancel()

    async def wait(self, watched: _Watched) -> None:
        """Wait until the row of a record has been read again, in a task of Trio or asyncio.

        Raises:
            Unavailable: the node has stopped.
        """
        if self._is_closed:
            raise Unavailable(f"{watched.key} cannot be watched, because its node has stopped")
        if not self._awaited:
            self._sleep.cancel()  # The task sleeps without a timer.
        watched.n_waiting += 1
        self._awaited[watched] = None
        self._read_if_awaited(watched)
        try:
            await watched.next_row.wait()
        finally:
            watched.n_waiting -= 1
            if not watched.n_waiting:
                del self._awaited[watched]
                self._stale.pop(watched, None)

    async def run(self) -> None:
        """Read the rows that watchers wait for, until cancelled."""
        check_at = trio.current_time() + _CHECK_INTERVAL
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    self._sleep = trio.CancelScope()
                    if self._awaited and trio.current_time() >= check_at:
                        check_at = trio.current_time() + _CHECK_INTERVAL
                        nursery.start_soon(self._compare_versions)
                    await self._read_stale_rows()
                    times = [watched.rests_until for watched in self._stale]
                    self._sleep.deadline = min([*times, check_at if self._awaited else math.inf])
                    with self._sleep:
                        await trio.sleep_forever()
        finally:
            self._is_closed = True
            for watched in self._awaited:
                self._wake(watched)

    async def _compare_versions(self) -> None:
        records = list(self._awaited)
        if not records:
            return
        keys = [(watched.key.table.name, watched.key.encoded) for watched in records]
        with suppress(Unavailable):
            versions = await self._reads.query(lambda database: database.versions(keys), records[0].key)
            for watched, version in zip(records, versions, strict=True):
                if version != watched.row.version:
                    self._ask(watched)

    async def _read_stale_rows(self) -> None:
        now = trio.current_time()
        async with trio.open_nursery() as nursery:
            for watched in self._stale:
                if watched.rests_until <= now:
                    nursery.start_soon(self._read, watched)

    async def _read(self, watched: _Watched) -> None:
        n_asked = watched.n_asked
        try:
            watched.row = await watched.key.table.read(watched.key)
        except Unavailable:
            watched.rests_until = trio.current_time() + _CHECK_INTERVAL
            return
        watched.n_read = n_asked
        watched.rests_until = trio.current_time() + watched.n_waiting * _REST_PER_WATCHER
        if watched.n_asked == n_asked:
            self._stale.pop(watched, None)
        self._wake(watched)

    def _wake(self, watched: _Watched) -> None:
        outcome = watched.next_row
        watched.next_row = Pending()
        outcome.succeed(None)


class Watcher:
    """An iterator over the committed values of a key, for threads and for tasks.

    Args:
        key: the key.
        watchers: the watchers of the process.
        check: raises an error if the current code may not read the key.
    """

    def __init__(self, key: StoredKey, watchers: Watchers, check: Callable[[], None]) -> None:
        self._key = key
        self._watchers = watchers
        self._check = check
        self._owner = key.table.lines.owner
        self._watched: _Watched | None = None
        self._least_read = 0
        """The first read of the record that began after this watcher did."""
        self._seen = b""
        """The encoded value that was returned last; empty before the first."""
        self._has_ended = False

    async def _next_row(self) -> Row:
        """Wait for a row with another value than the last one, or for the row's deletion."""
        check_thread(self._owner.thread)
        if self._watched is None:
            self._watched = self._watchers.join(self._key)
            self._least_read = self._watched.n_asked
        watched = self._watched
        # An absent row has an empty value, so a watcher waits for its first row, and notices the deletion of a row.
        while not self._has_ended and (watched.n_read < self._least_read or watched.row.value == self._seen):
            await self._watchers.wait(watched)
        return watched.row

    def _take(self, row: Row, end: type[Exception]) -> Any:
        if self._has_ended or row.version == NO_VERSION:
            self._has_ended = True
            raise end
        self._seen = row.value
        return self._key.table.codec.decode(row, self._key).value

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        self._check()
        return self._take(await self._next_row(), StopAsyncIteration)

    def __iter__(self) -> Self:
        if in_event_loop():
            raise RuntimeError(f"{self._key}.watch(): `for` would block the event loop; write `async for`")
        return self

    def __next__(self) -> Any:
        self._check()
        row = run_from_thread(partial(self._wait_for_thread, served_call.get()), self._owner.token)
        return self._take(row, StopIteration)

    async def _wait_for_thread(self, call: object) -> Row:
        # A watcher may wait for hours, so it leaves its share of `max_threads` to other calls if they become scarce.
        async with self._owner.threads.while_blocked(call, interleave=False):
            return await self._next_row()
