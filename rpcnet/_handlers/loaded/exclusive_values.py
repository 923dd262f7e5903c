"""Loads and saves the values of a method with ``@loaded(exclusive=True)``. ``lines.py`` says when a block may run.

Without ``save=``, a value is loaded once, and stays in memory for as long as this process has its key. With ``save=``,
each block loads the value, runs, and saves it. So no process holds an acknowledged change that is not saved.

The rules of this file:

* Each load and each save has a task of its own, which no caller can cancel. The next block of the key waits for it.
* A block that raises an exception keeps its changes, so they are saved. A block that is cancelled saves nothing.
* A save only begins during the node's lease, and never for a key that is lost. It is not tried again if it raises.
"""

from __future__ import annotations

import inspect
import logging
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs
import trio

from rpcnet._handlers.errors import is_or_has
from rpcnet._middleware.middleware import sole_error
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.keys import checked_key
from rpcnet._services.loaded import LoadedStatistics, Loader
from rpcnet._util.concurrency.threads import check_thread, in_asyncio_task, run_from_thread, run_with_portal
from rpcnet._util.context import inherited_deadline
from rpcnet._util.error_copies import copy_of_error
from rpcnet.errors import Unavailable

from .lines import Block, Entry, KeyLines, Owner, State, asyncio_bridge, current_task
from .nesting import Position, note_entered
from .pending import Pending, shielded

log = logging.getLogger("rpcnet.rpc")


class ExclusiveBlock(Block):
    """One use of a value, as a context manager for threads and for tasks."""

    __slots__ = ("_cache", "_position", "start")
    is_alarm = False

    def __init__(self, cache: ExclusiveCache, key: Any, start: Callable[[], Any]) -> None:
        super().__init__(key[0], None)  # The method has one parameter.
        self._cache = cache
        self._position: Position | None = None
        self.start = start
        """Calls the loading method."""

    def label(self) -> str:
        """Return how messages name the value."""
        return self._cache.label(self.key)

    def _join(self, runner: object) -> bool:
        """Join the line of the key, and return whether the block may run immediately."""
        cache = self._cache
        self.runner = runner
        text = self.key if type(self.key) is str else checked_key(self.key)
        if cache.saves:
            self._position = note_entered(cache.owner, runner, self)
        try:
            return cache.join(self, text)
        except BaseException:
            self._note_left()
            raise

    def _note_left(self) -> None:
        if self._position is not None:
            del self._cache.owner.writing_blocks[self._position]
            self._position = None

    def _leave_unsaved(self) -> None:
        self._note_left()
        if self.is_running and self._cache.saves:
            _drop_value(self.entry)
        self._cache.leave(self)

    def __enter__(self) -> Any:
        cache = self._cache
        if not self._join(threading.get_ident()):
            try:
                run_from_thread(partial(self._wait_for_thread, inherited_deadline()), cache.owner.token)
            except BaseException:
                self._leave_unsaved()
                raise
        return self.entry.value

    async def _wait_for_thread(self, deadline: float) -> None:
        check_thread(self._cache.owner.thread)
        await self._cache.wait_for_thread(self, deadline)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if not self._must_save(error):
            self._leave_unsaved()
            return
        self._note_left()
        run_from_thread(partial(shielded, self._save), self._cache.owner.token)

    async def __aenter__(self) -> Any:
        cache = self._cache
        check_thread(cache.owner.thread)
        if not self._join(current_task()):
            try:
                await cache.wait_in_task(self)
            except BaseException:
                self._leave_unsaved()
                raise
        return self.entry.value

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if not self._must_save(error):
            self._leave_unsaved()
            return
        if not in_asyncio_task() and trio.current_effective_deadline() <= trio.current_time():
            try:
                await trio.lowlevel.checkpoint()  # This raises the cancellation, unless a task moves the deadline.
            except BaseException:
                self._leave_unsaved()
                raise
        self._note_left()
        await self._save()

    def _must_save(self, error: BaseException | None) -> bool:
        """Return whether the value is to be saved, given the error with which the body of the block has ended."""
        if not self._cache.saves:
            return False
        if error is None:
            return True
        # The end of a call also reaches a body as an ordinary exception, such as the `DeadlineExceeded` of a stub.
        call = self.call
        has_call_ended = isinstance(call, IncomingCall) and (call.is_cancelled or self._is_overdue(call))
        return isinstance(error, Exception) and not has_call_ended

    def _is_overdue(self, call: IncomingCall) -> bool:
        return call.has_timed_out or self._cache.owner.now() >= call.deadline

    async def _save(self) -> None:
        saved = self._cache.start_save(self)
        await saved.wait()
        if saved.error is not None:
            raise copy_of_error(saved.error, saved.error.__traceback__)


def _drop_value(entry: Entry) -> None:
    entry.value = None
    entry.needs_load = True


class ExclusiveCache(KeyLines):
    """The values of one method of one service object, in one process.

    Args:
        name: of the service and the method, which is the same on all nodes.
        loader: the method.
        save: takes a key and its value; None if values are not saved.
        owner: runs the tasks.
        in_asyncio: whether async methods run under asyncio.
    """

    needs_lease = True

    def __init__(
        self, name: str, loader: Loader, save: Callable[..., Any] | None, owner: Owner, *, in_asyncio: bool
    ) -> None:
        super().__init__(
            name, owner, max_items=loader.max_items, idle_timeout=loader.idle_timeout, interleave=loader.interleave
        )
        self.saves = save is not None
        self._loader = loader
        self._save = save
        self._in_asyncio = in_asyncio
        self._loading: dict[Entry, trio.CancelScope] = {}
        self._loads = self._failures = self._failed_saves = 0
        self._load_seconds = 0.0

    def statistics(self) -> LoadedStatistics:
        """Return the counters."""
        return attrs.evolve(
            super().statistics(),
            loads=self._loads,
            failures=self._failures,
            load_seconds=self._load_seconds,
            failed_saves=self._failed_saves,
        )

    def use(self, key: Any, start: Callable[[], Any]) -> ExclusiveBlock:
        """Return the context manager of a block. ``start`` calls the loading method, if the value is not open."""
        return ExclusiveBlock(self, key, start)

    use_async = use

    def stop(self) -> None:
        """Refuse all blocks, cancel the loads, and cut off the calls that are in the body of a block."""
        super().stop()
        for scope in self._loading.values():
            scope.cancel("the node stops")
        with self._lock:
            first_blocks = [entry.line[0] for entry in self._placed.values() if entry.line and not entry.n_writes]
        for block in first_blocks:
            if block is None or not block.is_running:
                continue
            call = block.call
            # Only a call whose handler has not ended has a scope. A background task may have outlived its call.
            if isinstance(call, IncomingCall) and call.scope is not None and not call.is_cancelled:
                # The call would be cut off anyway, but only after other nodes may have opened the key.
                call.end_early(self._error_of_refusal(block.key))

    def leave(self, block: Block) -> None:
        """Take a block out of its line, in any thread."""
        with self._lock:
            super().leave(block)
            self._drop_unused_value(block.entry)

    def _drop_unused_value(self, entry: Entry) -> None:
        """With ``save=``, drop a value whose blocks have all given up, because its row may change before the next."""
        if self.saves and not any(entry.line):
            _drop_value(entry)

    # --- loading

    def _open(self, entry: Entry) -> None:
        entry.needs_load = True

    def _begin_load(self, entry: Entry, block: Any) -> None:
        entry.state = State.LOADING
        self._loading[entry] = trio.CancelScope()
        self.owner.start_task(partial(self._load, entry, block.key, block.start), self.name)

    async def _load(self, entry: Entry, key: object, start: Callable[[], Any]) -> None:
        begun = trio.current_time()
        error: BaseException | None = None
        with self._loading[entry]:
            entry.value, error = await self._run(start)
            error = error or self._loader.error_of_value(entry.value)
        self._load_seconds += trio.current_time() - begun
        with self._lock:
            del self._loading[entry]
            if error is None:
                self._loads += 1
                entry.state = State.OPEN
                entry.needs_load = False
                entry.used_at = self.owner.now()
                self._drop_unused_value(entry)
                self.owner.note_change()
            else:
                self._failures += 1
                if not any(entry.line):  # No call is going to report the error.
                    log.error("%s failed to load", self.label(key), exc_info=error)
                for block in self._waiting_blocks(entry):
                    self._refuse_block(block, error)
                self._finish(entry)
            self._review(entry)

    # --- saving

    def start_save(self, block: ExclusiveBlock) -> Pending[None]:
        """Save the value of a block whose body has ended, and then take the block out of its line."""
        saved = Pending[None]()
        block.entry.n_writes += 1
        if self._is_stopped:  # No task can be started any more.
            self._end_save(block, saved, self._error_of_loss(block))
        else:
            self.owner.start_task(partial(self._save_in_task, block, saved), self.name)
        return saved

    async def _save_in_task(self, block: ExclusiveBlock, saved: Pending[None]) -> None:
        error: BaseException | None = Unavailable(f"{block.label()} may not be saved, because its node has stopped")
        try:
            error = await self._save_during_lease(block)
        finally:
            self._end_save(block, saved, error)

    async def _save_during_lease(self, block: ExclusiveBlock) -> BaseException | None:
        """Wait for the lease, save a value, and return the error if that fails."""
        entry = block.entry
        give_up_at = trio.current_time() + self._timeout
        while not entry.is_lost:
            if self.has_lease():
                _, error = await self._run(partial(self._begin_save, block))
                if not isinstance(error, _NotNow):
                    return error
            elif trio.current_time() >= give_up_at:
                return Unavailable(f"{block.label()} is not saved, because its node is not writable or has stalled")
            else:
                with trio.move_on_at(give_up_at):
                    await self._orders.park()
        return self._error_of_loss(block)

    def _error_of_loss(self, block: ExclusiveBlock) -> Unavailable:
        reason = "its node stops" if self._is_stopped else "another node may have opened the key meanwhile"
        return Unavailable(f"{block.label()} is not saved, because {reason}")

    def _begin_save(self, block: ExclusiveBlock) -> Any:
        """Call the saving method, in its own task or thread, unless the node has stalled since that was started."""
        if self._save is None or block.entry.is_lost or not self.has_lease():
            raise _NotNow
        return self._save(block.key, block.entry.value)

    def _end_save(self, block: ExclusiveBlock, saved: Pending[None], error: BaseException | None) -> None:
        _drop_value(block.entry)
        self.end_write(block.entry)
        self.leave(block)
        if error is None:
            saved.succeed(None)
        else:
            self._failed_saves += 1
            log.warning("%s failed to save: %s: %s", block.label(), type(error).__name__, error)
            saved.fail(error)

    async def _run(self, start: Callable[[], Any]) -> tuple[Any, BaseException | None]:
        """Run a method of the application in a thread, in asyncio or in this task. Return its result and its error."""
        try:
            if not self._loader.is_async:
                return await run_with_portal(lambda _: _call_plain(start)), None
            if not self._in_asyncio:
                return await start(), None
            from rpcnet._asyncio.host import run_in_host  # noqa: PLC0415 - Trio programs do not import asyncio

            return await run_in_host(asyncio_bridge(), partial(_call_async, start)), None
        except BaseException as error:  # A method may raise anything.
            if is_or_has(error, (KeyboardInterrupt, GeneratorExit, trio.Cancelled)):
                raise
            return None, sole_error(error)


class _NotNow(Exception):
    """The lease has run out before a save could begin."""


def _call_plain(start: Callable[[], Any]) -> Any:
    result = start()
    if inspect.iscoroutine(result):  # Otherwise the value would count as saved, although nothing has run.
        result.close()
        raise TypeError("a plain method of @loaded(exclusive=True) has returned a coroutine; write it with async def")
    return result


async def _call_async(start: Callable[[], Any]) -> Any:
    return await start()
