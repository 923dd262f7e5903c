"""Lets asyncio code enter and exit Trio's async context managers, such as a node or a stream.

There are two blocks. The *asyncio block* is the application's ``async with``. The *Trio block* is the real one, which
a Trio task keeps open meanwhile. The *bridge* (``bridge.py``) runs that task, as a ``BridgedTask``::

    the asyncio task                          the Trio task (`_hold_open`)
    `__aenter__` starts the Trio task         enters the Trio block, and reports that
    runs the body of the asyncio block        waits
    `__aexit__` sets `_leave`, and waits      leaves the Trio block, and ends

The rules of this file:

* A single Trio task enters the block, stays in it and exits it, as Trio requires. However the asyncio block ends
  (normally, by an error, by cancellation), the Trio block ends in the same way.
* If the Trio block ends on its own, because a node or a stream of requests has failed, the asyncio task that entered it
  is cancelled, and the error is raised at the end of its block, as in ``asyncio.TaskGroup``.
* A stream that an async generator has entered is the exception. After a ``yield``, the asyncio task runs the code that
  reads the generator, outside the block. A cancellation would hit that code (PEP 789). So the task is not cancelled,
  and the next read of the stream raises the error instead.

If an ordinary Trio block fails on its own, :class:`BridgedBlock` goes through these steps:

1. The Trio task ends. ``_interrupt`` sets ``_is_interrupted``, and cancels the asyncio task.
2. The cancellation reaches ``__aexit__``, where ``_explain`` replaces it with the error of the Trio block.

A *generator's stream* is the only kind of block in which the event ``_ended`` exists. Its steps are:

1. The Trio block cancels its body, and ``_hold_open`` sets ``_is_ending``. The block's error is not known yet.
2. The Trio task finishes its cleanup and ends, which sets ``_ended``.
3. A read that finds ``_is_ending`` waits for ``_ended``, sets ``_is_error_delivered``, and raises the block's error.
4. If no read has raised the error, ``__aexit__`` raises it, unless the generator is being closed or cancelled.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any

import trio

from rpcnet._util.blocks import AsyncOnlyStream, StreamClosed

from .bridge import AsyncioBridge, BridgedTask
from .guest import acquire_bridge

_ENTERING = ("__aenter__", "enter_async_context")
"""The functions that enter a block for their caller: those of a context manager and of ``AsyncExitStack``."""


class TrioReader:
    """A base class for reading the values of a Trio iterator from asyncio."""

    _block: BridgedBlock[Any] | None = None
    """The block that has opened the iterator, if any."""

    async def _read_in_trio[T](self, bridge: AsyncioBridge, read: Callable[[], Awaitable[T]]) -> T:
        """Run ``read`` in Trio. If the block around the iterator has failed, raise the block's error instead."""
        if self._block is None:
            return await bridge.call(read)
        await self._block.raise_if_failed()
        try:
            return await bridge.call(read)
        except Exception as error:
            await self._block.raise_if_failed()  # The block's error says why the stream was closed.
            if isinstance(error, StreamClosed):
                # One task may read the stream while another task leaves the block, and then cancels the reader in its
                # next statement. Wait for that, so that the reader sees the cancellation and not this error.
                await self._block.wait_for_exit()
            raise


class BridgedBlock[T](AsyncOnlyStream, AbstractAsyncContextManager[T]):
    """A Trio context manager for asyncio.

    Args:
        make: creates the context manager; called in Trio.
        bridge: the bridge to use; None for that of the running loop, which is created if necessary.
        show: converts the entered value for asyncio.
    """

    def __init__(
        self,
        make: Callable[[], AbstractAsyncContextManager[T]],
        bridge: AsyncioBridge | None,
        show: Callable[[Any, AsyncioBridge], T],
    ) -> None:
        self._make = make
        self._bridge = bridge
        self._show = show
        self._leave = trio.Event()
        """Tells the Trio task to leave its block."""
        self._error: Exception | None = None
        """The error of the asyncio block, which is raised in the Trio block too."""
        self._guest_task: BridgedTask[None] | None = None
        """The Trio task that keeps the block open. If cancelled, it fails with asyncio's ``CancelledError``."""
        self._task: asyncio.Task[Any] | None = None
        """The asyncio task that has entered the block."""
        self._value: T | None = None
        self._is_entered = False
        self._is_interrupted = False
        """Whether the asyncio task has been cancelled because the Trio block has ended on its own."""
        self._is_ending = False
        """Whether the Trio block has been cancelled. Its task may still be cleaning up, without an outcome yet."""
        self._ended: asyncio.Event | None = None
        """Set when the Trio block has ended. It only exists for a stream that a generator has entered."""
        self._is_error_delivered = False
        """Whether a read has already raised the error of the Trio block."""
        self._exited: asyncio.Event | None = None
        """Set at the end of ``__aexit__``. It exists from the start of that method."""

    async def __aenter__(self) -> T:
        """Enter the block in Trio. If cancelled, wait until it has been exited again."""
        if self._is_entered:
            raise RuntimeError("a block can be entered once; create a new one to start again")
        self._task = asyncio.current_task()
        self._is_entered = True
        # Either way of getting the bridge keeps it open until `release`. Then start the Trio task, with the deadline
        # of any `rpcnet.ext.asyncio.timeout` around this code, and wait until the task has entered its block.
        bridge = self._bridge = await acquire_bridge() if self._bridge is None else self._bridge.keep()
        try:
            self._guest_task = guest_task = bridge.start(self._hold_open, bridge.deadline())
            await guest_task.reported()
        except BaseException:
            self._task = None
            await bridge.release()
            raise
        shown = self._show(self._value, bridge)
        is_stream = hasattr(type(self._value), "__anext__")
        if is_stream and isinstance(shown, TrioReader):
            shown._block = self  # noqa: SLF001 - so that its reads can raise the error of this block
        # Decide what happens if the Trio block ends on its own: the next read raises, or this task is cancelled.
        if is_stream and _is_entered_by_generator():
            self._ended = asyncio.Event()
            guest_task.on_done = self._ended.set
        else:
            guest_task.on_done = self._interrupt
        return shown

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Exit the block in Trio, and wait for that."""
        if self._guest_task is None or self._bridge is None:
            raise RuntimeError("the block was not entered")
        self._exited = asyncio.Event()
        try:
            return await self._end(self._guest_task, error)
        finally:
            # This also runs if `_end` raises. `_exited` is set last, so that readers only go on after the block.
            self._guest_task.forget()
            self._task = self._error = None  # each of these can lead back here, through a traceback
            del error, traceback
            try:
                await self._bridge.release()
            finally:
                self._exited.set()

    async def wait_for_exit(self) -> None:
        """If a task is exiting the block, wait until that task has gone on to the code after the block."""
        if self._exited is not None:
            await self._exited.wait()

    async def raise_if_failed(self) -> None:
        """If this is a generator's stream whose Trio block is ending, wait for the end, and raise its error."""
        if not self._is_ending or self._ended is None or self._guest_task is None:
            return
        await self._ended.wait()
        if isinstance(self._guest_task.failure, Exception):
            self._is_error_delivered = True
            raise self._guest_task.failure

    async def _hold_open(self, guest_task: BridgedTask[None]) -> None:
        """Enter the Trio block, and stay in it until the asyncio block ends. This runs in Trio."""
        async with self._make() as self._value:
            guest_task.report()
            try:
                await self._leave.wait()
            except trio.Cancelled:
                self._is_ending = True
                raise
            if self._error is not None:
                raise self._error

    def _interrupt(self) -> None:
        """Cancel the asyncio task, because the Trio block has ended on its own."""
        if self._task is not None and not self._task.done():
            self._is_interrupted = True
            self._task.cancel("the block has ended by itself")

    async def _end(self, guest_task: BridgedTask[None], error: BaseException | None) -> bool:
        """End the Trio block with the asyncio block's error. Return whether that error is suppressed.

        There are three cases:

        1. The block is a generator's stream, and has failed (``_is_ending``). No task was cancelled for that.
        2. Any other Trio block has ended on its own, and :meth:`_interrupt` has cancelled the asyncio task.
        3. The Trio block is still open, which is the usual case.
        """
        is_ordinary_block = self._ended is None
        if is_ordinary_block:  # Case 2 or 3.
            # From now on, the end of the Trio block must not interrupt this task. `bool()` does nothing.
            guest_task.on_done = bool
        elif self._is_ending:  # Case 1: raise the error of the stream, unless a read has done so.
            await guest_task.wait()
            is_abandoned = isinstance(error, GeneratorExit | asyncio.CancelledError)
            if is_abandoned or self._is_error_delivered:
                return False
            if guest_task.failure is not None:
                raise guest_task.failure
            return False
        if self._is_interrupted:  # Case 2.
            return self._explain(guest_task, error)

        # Case 3: an ordinary error is raised inside the Trio block, and anything else cancels that block.
        if error is None or isinstance(error, Exception):
            self._error = error
            self._leave.set()
        else:
            guest_task.cancel()
        try:
            await guest_task.wait()
        finally:
            # A new error of the Trio block replaces the error of the asyncio block, and even a cancellation.
            if guest_task.failure is not error and not isinstance(guest_task.failure, asyncio.CancelledError | None):
                raise guest_task.failure
        # If the Trio block has ended without a failure although an error was raised in it, it has suppressed the error.
        return isinstance(error, Exception) and guest_task.failure is None

    def _explain(self, guest_task: BridgedTask[None], error: BaseException | None) -> bool:
        """End an asyncio block that :meth:`_interrupt` has cancelled. Return whether its error is suppressed.

        If the Trio block has failed, its error replaces the cancellation.
        """
        task = asyncio.current_task()
        is_cancelled = isinstance(error, asyncio.CancelledError)
        if task is not None and task is self._task:
            other_cancellations = task.uncancel()  # This takes back the cancellation of `_interrupt`.
            if other_cancellations and is_cancelled:
                return False  # Other code has cancelled the task too, so the cancellation must go on.
        if guest_task.failure is not None:
            raise guest_task.failure
        return is_cancelled  # The Trio block has ended without an error, so the cancellation ends at this block.


def _is_entered_by_generator() -> bool:
    """Return whether the ``async with`` that has led to this call is in an async generator.

    This walks up the stack to the frame that has the ``async with``, and looks at the kind of its function.

    The generator of an ``asynccontextmanager`` does not count. While it is suspended, its user's block runs, and a
    cancellation of that block is thrown into the generator. So the search goes on to the user's ``async with``.
    """
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        # Skip the functions in `_ENTERING`, and the frames that they have called directly, such as that generator.
        serves_manager = frame.f_back is not None and frame.f_back.f_code.co_name in _ENTERING
        if frame.f_code.co_name not in _ENTERING and not serves_manager:
            return bool(frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR)
    return False
