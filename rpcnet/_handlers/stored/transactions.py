"""One block of stored values, from the lines of its keys to its commit.

A block takes these steps::

    1. wait in the line of each key, in sorted order     so that two blocks cannot deadlock
    2. take the row that the process knows, or read it
    3. decode a copy, and run the body
    4. encode the copy, and hand a change to `Commits`   or only a confirmation, if nothing has changed
    5. leave the line                                    the next block begins, on the provisional row
    6. wait for the commit

The rules of this file:

* A block whose body raises an exception writes nothing. But its version is confirmed, because the exception may be an
  answer, such as "the bid is too low". Only a block that has read its row from the store itself needs no confirmation.
* A block with several keys writes all its rows, changed or not. If it only confirmed some, two such blocks could each
  overlook the write of the other (write skew).
* Such a block neither begins on a provisional row, nor lets another block do so. So its failure concerns no other
  block.
* The thread of a plain handler runs the application's code, and steps 3 and 4. Cancellation does not interrupt its wait
  for the store, just as it does not interrupt its body.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

import trio

from rpcnet._handlers.loaded.lines import Block, KeyLines, current_task
from rpcnet._handlers.loaded.nesting import Position, note_entered
from rpcnet._handlers.loaded.pending import Pending, shielded
from rpcnet._store.rows import ABSENT, NO_VERSION, UNEXAMINED, Row, Write
from rpcnet._util.concurrency.threads import in_event_loop, run_from_thread
from rpcnet._util.context import inherited_deadline
from rpcnet.errors import ResourceExhausted, Unavailable

from .commits import MAX_COMMIT_BYTES, NO_EPOCH, Change, Commits, Conflict, KeyState
from .encoding import Copy, RowCodec


class Table(Protocol):
    """What a block needs from the table of a stored name."""

    name: str
    lines: KeyLines
    codec: RowCodec
    commits: Commits
    first_value: Callable[[Any], Any]

    async def read(self, key: StoredKey) -> Row:
        """Read a row from the store."""

    def alarm_time(self, value: object, key: StoredKey) -> int | None:
        """Return the time of a value's alarm for its row."""


class StoredKey:
    """A key that has been checked. As a string, it is the label for messages."""

    __slots__ = ("encoded", "table", "text", "typed")

    def __init__(self, table: Table, typed: object, text: str, encoded: bytes) -> None:
        self.table = table
        self.typed = typed
        """The key in its annotated type."""
        self.text = text
        self.encoded = encoded

    def __str__(self) -> str:
        return self.table.lines.label(self.typed)


class _Part:
    """What a block does with one of its keys."""

    __slots__ = (
        "alarm_fired",
        "base",
        "block",
        "copy",
        "is_deleted",
        "is_fresh",
        "key",
        "next_copy",
        "open_change",
        "state",
        "written",
    )
    state: KeyState
    copy: Copy
    alarm_fired: int | None
    """The latest time for which the key's alarm has run, including a run in this block."""

    def __init__(self, key: StoredKey) -> None:
        self.key = key
        self.block: Block | None = None
        """The position in the line of the key, while the block has one."""
        self.base: Row | None = None
        """The row on which the block begins."""
        self.open_change: Change | None = None
        """The change that has made that row provisional, if any."""
        self.is_fresh = False
        """Whether the block has read that row from the store itself."""
        self.is_deleted = False
        self.written: Row | None = None
        """The new row, without its version; None if the block only needs a confirmation."""
        self.next_copy: Copy | None = None

    def join(self, runner: object, *, has_other_keys: bool = False) -> bool:
        """Join the line of the key, and return whether the block may begin."""
        block = Block(self.key.typed, runner)
        block.has_other_keys = has_other_keys
        may_begin = self.key.table.lines.join(block, self.key.text)
        self.block = block
        return may_begin

    def take_known_row(self, *, may_be_provisional: bool = True) -> bool:
        """Begin on the row that the process knows, if it may be relied on. Return whether there is such a row."""
        entry = self.block.entry  # type: ignore[union-attr]
        if entry.value is None:
            entry.value = KeyState()
        state = self.state = entry.value
        table = self.key.table
        # In a thread, the change may fail between these lines. The row is then None, or the block notices at its end.
        self.open_change = state.change
        if self.open_change is not None and (self.open_change.is_shared or not may_be_provisional):
            return False
        if self.open_change is not None or (state.epoch == table.commits.epoch and table.lines.has_lease()):
            self.base = state.row
        return self.base is not None

    async def read_row(self) -> None:
        """Begin on the row that the store has."""
        table = self.key.table
        epoch = table.commits.epoch
        self.base = await table.read(self.key)
        self.open_change = None
        self.is_fresh = True
        self.state.epoch = epoch
        table.commits.remember(self.state, self.base)

    def decode(self) -> None:
        """Make the block's own copy of the value."""
        table = self.key.table
        base: Any = self.base
        self.alarm_fired = base.alarm_fired
        spare = None if self.open_change is None else self.open_change.copy
        if self.open_change is not None and spare is not None:
            self.copy = spare
            self.open_change.copy = None
        elif base.version == NO_VERSION:
            self.copy = table.codec.first_copy(table.first_value(self.key.typed), self.key)
        else:
            try:
                self.copy = table.codec.decode(base, self.key)
            except Exception:
                self.state.epoch = NO_EPOCH  # The next block reads the row again, which an operator may have repaired.
                raise

    def encode(self, *, must_write: bool) -> None:
        """Decide what to write for the key."""
        base: Any = self.base
        if self.is_deleted:
            if must_write or base.version != NO_VERSION:
                self.written = ABSENT
            return
        before = base.value if base.schema == self.copy.schema else b""
        value, self.next_copy = self.key.table.codec.encode(self.copy, before, self.key)
        alarm_at = self.key.table.alarm_time(self.copy.value, self.key)
        if alarm_at == self.alarm_fired:
            alarm_at = None
        # A node without the alarm leaves the time of an unchanged value alone.
        has_new_alarm = alarm_at not in (UNEXAMINED, base.alarm_at) or self.alarm_fired != base.alarm_fired
        if must_write or value != before or has_new_alarm:
            self.written = Row(NO_VERSION, self.copy.schema, value, alarm_at, self.alarm_fired)

    def new_change(self, outcome: Pending[None]) -> Change:
        """Return a change that confirms the version on which the block has begun."""
        key = self.key
        write = Write(key.table.name, key.encoded, self.base.version, None)  # type: ignore[union-attr]
        return Change(write, key.table.lines, self.block.entry, self.state, key, outcome)  # type: ignore[union-attr]

    def write_into(self, change: Change) -> None:
        """Let a change that has not been sent write the new row, which becomes the key's provisional row."""
        commits = self.key.table.commits
        row = self.written
        if row is None:
            commits.remember(self.state, self.base)  # type: ignore[arg-type]
            return
        if row is not ABSENT:
            row = Row(commits.new_version(), row.schema, row.value, row.alarm_at, row.alarm_fired)
        change.write.row = row
        change.copy = self.next_copy
        commits.remember(self.state, row)

    def leave(self) -> None:
        """Leave the line, if the block is in it."""
        if self.block is not None:
            self.key.table.lines.leave(self.block)
            self.block = None


class Transaction:
    """One block, as a context manager for threads and for tasks. Entering it returns the value of each key.

    Args:
        keys: the keys, in the application's order.
        only_deletes: whether the block removes its rows without reading their values.
        is_alarm: whether the block runs an alarm. If the key has no row, entering then returns an empty list.
    """

    def __init__(self, keys: Sequence[StoredKey], *, only_deletes: bool = False, is_alarm: bool = False) -> None:
        self.is_alarm = is_alarm
        self._owner = keys[0].table.lines.owner
        self._only_deletes = only_deletes
        self._position: Position | None = None
        if len(keys) == 1:
            self._parts = self._named = [_Part(keys[0])]
            return
        if any(key.table.lines.owner is not self._owner for key in keys):
            raise RuntimeError("together: one node must serve all the values")
        parts = {(key.table.name, key.encoded): _Part(key) for key in keys}
        self._named = [parts[key.table.name, key.encoded] for key in keys]
        """The part for each key that the application has named."""
        self._parts = [parts[identity] for identity in sorted(parts)]

    def label(self) -> str:
        """Return how messages name the values."""
        shown = " and ".join(str(part.key) for part in self._parts[:3])
        return shown if len(self._parts) <= 3 else f"{shown} and others"

    def part_for(self, key: StoredKey) -> _Part | None:
        """Return what the block does with a key; None if it does not have the key."""
        return next((part for part in self._parts if part.key.table is key.table and part.key.text == key.text), None)

    # --- entering

    def __enter__(self) -> list[Any]:
        if in_event_loop():
            raise RuntimeError(f"{self.label()}: `with` would block the event loop; write `async with`")
        runner = threading.get_ident()
        self._position = note_entered(self._owner, runner, self)
        try:
            if not self._try_to_begin(runner):
                run_from_thread(partial(self._begin, runner, inherited_deadline()), self._owner.token)
        except BaseException:
            self._leave()
            raise
        try:
            return self._decode()
        except BaseException as error:  # Like an error of the body, it may be an answer, such as "no such account".
            self.__exit__(None, error, None)
            raise

    async def __aenter__(self) -> list[Any]:
        if threading.get_ident() != self._owner.thread:
            raise RuntimeError(
                f"{self.label()}: `async with` only works in the node's event loop; in a plain def, write `with`"
            )
        runner = current_task()
        self._position = note_entered(self._owner, runner, self)
        try:
            if not self._try_to_begin(runner):
                await self._begin(runner, None)
        except BaseException:
            self._leave()
            raise
        try:
            return self._decode()
        except BaseException as error:  # As in `__enter__`.
            await self.__aexit__(None, error, None)
            raise

    def _try_to_begin(self, runner: object) -> bool:
        """Begin a block with one key if that needs no wait, and return whether it has begun."""
        return len(self._parts) == 1 and self._parts[0].join(runner) and self._parts[0].take_known_row()

    async def _begin(self, runner: object, deadline_of_thread: float | None) -> None:
        """Wait in the line of each key, and then get the rows. The second argument is None in a task."""
        for part in self._parts:
            if part.block is None:
                part.join(runner, has_other_keys=part is not self._parts[0])
            block: Any = part.block
            if block.is_running:
                continue
            if deadline_of_thread is None:
                await part.key.table.lines.wait_in_task(block)
            else:
                await part.key.table.lines.wait_for_thread(block, deadline_of_thread)
        await (self._get_rows() if deadline_of_thread is None else shielded(self._get_rows))

    async def _get_rows(self) -> None:
        for part in self._parts:
            while not part.take_known_row(may_be_provisional=len(self._parts) == 1):
                if part.open_change is None:
                    await part.read_row()
                    break
                await part.open_change.outcome.wait()

    def _decode(self) -> list[Any]:
        is_absent = self._parts[0].base is ABSENT
        if self._only_deletes or (is_absent and self.is_alarm):
            for part in self._parts:
                part.is_deleted = True
            return []
        for part in self._parts:
            part.decode()
        return [part.copy.value for part in self._named]

    # --- leaving

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if _is_interruption(error):
            self._leave()
            return
        try:
            refusal = self._encode(error)
            run_from_thread(partial(shielded, self._commit), self._owner.token)
        finally:
            self._leave()
        if refusal:
            raise refusal.pop()

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if _is_interruption(error):
            self._leave()
            return
        try:
            if type(self._position[0]) is trio.lowlevel.Task:  # type: ignore[index]
                await trio.lowlevel.checkpoint_if_cancelled()
            refusal = self._encode(error)
            await self._commit()
        finally:
            self._leave()
        if refusal:
            raise refusal.pop()

    def _encode(self, error: BaseException | None) -> list[Exception]:
        """Decide what to write. Return a list with the error if a value cannot be stored, and otherwise an empty list.

        In a list, the error forms no reference cycle with the frame that raises it.
        """
        if error is not None:
            return []
        try:
            for part in self._parts:
                part.encode(must_write=len(self._parts) > 1)
            if len(self._parts) > 1:
                self._check_size()
        except Exception as refusal:  # noqa: BLE001 - it is raised after the confirmation
            for part in self._parts:
                part.written = None
            return [refusal]
        return []

    def _check_size(self) -> None:
        if sum(len(part.written.value) for part in self._parts if part.written is not None) > MAX_COMMIT_BYTES:
            raise ResourceExhausted(f"{self.label()} cannot be stored: they have more than {MAX_COMMIT_BYTES} bytes")

    async def _commit(self) -> None:
        """Write or confirm the rows, and wait for the answer of the store."""
        outcome = self._submit_one(self._parts[0]) if len(self._parts) == 1 else self._submit_all()
        self._leave()
        if outcome is None:
            return
        await outcome.wait()
        if isinstance(outcome.error, Conflict):
            raise Unavailable(f"{self.label()} was changed by another process meanwhile, so this block has no effect")
        if outcome.error is not None:
            has_written = any(part.written is not None for part in self._parts)
            doubt = "may or may not be committed" if has_written else "cannot be confirmed"
            raise Unavailable(f"{self.label()} {doubt}, because the store has failed; see the node's log")

    def _submit_one(self, part: _Part) -> Pending[None] | None:
        """Hand the change of a single key over, and return its outcome; None if the store need not be asked."""
        if part.open_change is not None and part.open_change.outcome.error is not None:
            return part.open_change.outcome
        if part.is_fresh and part.written is None:
            return None
        change = part.state.change
        if change is not None and not change.is_sent:
            part.write_into(change)
            return change.outcome
        change = part.new_change(Pending())
        part.write_into(change)
        part.key.table.commits.add((change,))
        return change.outcome

    def _submit_all(self) -> Pending[None]:
        """Hand the changes of several keys over as one unit, and return its outcome."""
        outcome = Pending[None]()
        unit = [part.new_change(outcome) for part in self._parts]
        for part, change in zip(self._parts, unit, strict=True):
            part.write_into(change)
            change.is_shared = True
        self._parts[0].key.table.commits.add(unit)
        return outcome

    def _leave(self) -> None:
        if self._position is not None:
            del self._owner.writing_blocks[self._position]
            self._position = None
        for part in self._parts:
            part.leave()


def _is_interruption(error: BaseException | None) -> bool:
    """Return whether the body was cancelled, or its generator closed, so that nobody waits for an answer."""
    return error is not None and not isinstance(error, Exception)
