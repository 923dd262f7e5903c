"""The group commit: a process has one transaction under way, and the blocks that end meanwhile share the next one.

The next block of a key does not wait for the commit of the block before it. It begins on the *provisional* row, which
has the version that the commit will write. For example, three blocks change one key::

    block 1 ends     change A: expects version 17, writes 52      A is sent
    block 2 ends     change B: expects version 52, writes 83      B waits for the next transaction
    block 3 ends     change B: expects version 52, writes 29      B has not been sent, so block 3 joins it

The rules of this file:

* A block that has changed nothing joins a change too, which only confirms the version unless another block writes.
* If a change fails, so do the blocks that have built on it, and the process forgets the row.
* A conflict only fails its own *unit*: one change, or all changes of a block with several keys.
* A commit is never sent again. If the store fails, the process forgets all rows, because the store may have changed.
* Everything here happens in the thread of Trio.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from random import Random

import msgspec
import trio

from rpcnet._handlers.loaded.lines import Entry, KeyLines
from rpcnet._handlers.loaded.pending import Pending
from rpcnet._store.connections import Connection
from rpcnet._store.rows import Row, StoreError, Write

from .counters import StoreCounters
from .encoding import Copy

_MAX_ROWS = 1000
_MAX_BYTES = 16 << 20
"""A transaction takes no further unit once it has that many rows, or values of that size."""
_SMALL_ROW_BYTES = 1024
_MAX_LARGE_ROWS_BYTES = 32 << 20
"""How much a process remembers of the rows that are not small. The limit on keys covers the small rows."""


class Conflict(Exception):
    """A row did not have the expected version."""


class KeyState(msgspec.Struct, eq=False):
    """What a process knows about the row of a key that it has. It is the ``value`` of the key's entry."""

    row: Row | None = None
    """The latest row, which is provisional while there is a ``change``; None if it must be read."""
    epoch: int = 0
    """The value of ``Commits.epoch`` before the row was read."""
    change: Change | None = None
    """The latest change of the key, until its transaction has ended."""


class Change(msgspec.Struct, eq=False):
    """What one transaction does to one key."""

    write: Write
    lines: KeyLines
    entry: Entry
    state: KeyState
    label: object
    outcome: Pending[None]
    """Is shared by the changes of a unit."""
    is_sent: bool = False
    is_shared: bool = False
    """Whether its unit has other changes, so that no block may build on it."""
    copy: Copy | None = None
    """A decoded copy of the provisional row, which the next block may take."""


class Commits:
    """The commits of one process. ``on_written`` takes the name, the key and the row of each committed write."""

    def __init__(
        self,
        connection: Connection,
        counters: StoreCounters,
        rng: Random,
        on_written: Callable[[str, bytes, Row], None],
    ) -> None:
        self._on_written = on_written
        self._connection = connection
        self._counters = counters
        self._rng = rng
        self._units: deque[Sequence[Change]] = deque()
        """The units that have not been sent."""
        self._idle = trio.lowlevel.ParkingLot()
        self._is_closed = False
        self.epoch = 0
        """Grows with each failure of the store. A row from an earlier epoch is not used."""
        self._large_rows: OrderedDict[KeyState, int] = OrderedDict()
        """The size of each large row that may be remembered, the least recently used first."""
        self._large_bytes = 0

    def new_version(self) -> int:
        """Return a random version, which fits a signed integer of 64 bits."""
        return self._rng.randrange(1, 1 << 63)

    def add(self, unit: Sequence[Change]) -> None:
        """Have a unit sent with the next transaction."""
        for change in unit:
            change.state.change = change
            change.entry.n_writes += 1
        if self._is_closed:
            self._settle(unit, StoreError("the node has stopped"))
        else:
            self._units.append(unit)
            self._idle.unpark()

    def remember(self, state: KeyState, row: Row) -> None:
        """Make a row the latest row of its key. Forget other large rows if they take too much memory."""
        state.row = row
        if len(row.value) <= _SMALL_ROW_BYTES:
            return
        self._large_bytes += len(row.value) - self._large_rows.pop(state, 0)
        self._large_rows[state] = len(row.value)
        while self._large_bytes > _MAX_LARGE_ROWS_BYTES:
            oldest, size = self._large_rows.popitem(last=False)
            self._large_bytes -= size
            if oldest.change is None:
                oldest.row = None
            else:
                oldest.epoch = -1  # `_settle` forgets the row.

    async def run(self) -> None:
        """Send the transactions until cancelled."""
        batch: list[Sequence[Change]] = []
        try:
            while True:
                while not self._units:
                    await self._idle.park()
                batch = self._next_batch()
                if batch:
                    await self._commit(batch)
        finally:
            self._is_closed = True
            for unit in (*batch, *self._units):
                self._settle(unit, StoreError("the node has stopped"))
            self._connection.close()

    def _next_batch(self) -> list[Sequence[Change]]:
        batch = []
        n_rows = n_bytes = 0
        while self._units and n_rows < _MAX_ROWS and n_bytes < _MAX_BYTES:
            unit = self._units.popleft()
            if unit[0].outcome.is_done:
                continue  # It has failed together with the change that it has built on.
            batch.append(unit)
            for change in unit:
                change.is_sent = True
                n_rows += 1
                if change.write.row is not None:
                    n_bytes += len(change.write.row.value)
        return batch

    async def _commit(self, batch: list[Sequence[Change]]) -> None:
        writes = [[change.write for change in unit] for unit in batch]
        began_at = trio.current_time()
        try:
            refused = await self._connection.run(lambda database: database.commit(writes))
        except StoreError as error:
            self._counters.note_failure(self._connection.shown, error, batch[0][0].label)
            self.epoch += 1
            for unit in batch:
                self._settle(unit, error)
            return
        applied = [write for index, unit in enumerate(writes) if index not in refused for write in unit]
        self._count(applied, trio.current_time() - began_at)
        for index, unit in enumerate(batch):
            if index in refused:
                self._counters.note_conflict(" or ".join(str(change.label) for change in unit))
                self._settle(unit, Conflict())
            else:
                self._settle(unit, None)
        for write in applied:
            if write.row is not None:
                self._on_written(write.name, write.key, write.row)

    def _count(self, applied: list[Write], seconds: float) -> None:
        counters = self._counters
        sizes = [len(write.row.value) for write in applied if write.row is not None]
        counters.rows_read += len(applied) - len(sizes)
        if sizes:
            counters.commits += 1
            counters.rows_written += len(sizes)
            counters.bytes_written += sum(sizes)
            counters.commit_seconds += seconds

    def _settle(self, unit: Sequence[Change], error: Exception | None) -> None:
        """Give the blocks of a unit their outcome, and let its keys be released."""
        outcome = unit[0].outcome
        if outcome.is_done:
            return
        if error is None:
            outcome.succeed(None)
        else:
            outcome.fail(error)
        for change in unit:
            state = change.state
            if error is not None:
                state.row = None
                self._fail_dependents(change, error)
            if state.change is change:
                if state.epoch != self.epoch:
                    state.row = None
                state.change = None
            change.copy = None
            change.lines.end_write(change.entry)

    def _fail_dependents(self, change: Change, error: Exception) -> None:
        """Fail the blocks that have ended on the provisional row of a failed change. A running block notices itself."""
        later = change.state.change
        if later is not None and later is not change:
            self._settle((later,), error)  # A block with several keys never builds on a provisional row.
