"""Enter and exit Trio context managers from asyncio.

The rules of this file:

* A single Trio task enters the block, stays in it and exits it, as Trio requires. However the asyncio block ends
  (normally, by an error, by cancellation), the Trio block ends in the same way.
* If the Trio block ends on its own, because a node or a stream of requests has failed, the asyncio task that entered it
  is cancelled, and the error is raised at the end of its block, as in ``asyncio.TaskGroup``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, TypeVar

import trio

from rpcnet._util.blocks import AsyncOnlyStream

from .bridge import AsyncioBridge, BridgedTask
from .guest import acquire_bridge

T = TypeVar("T")


class BridgedBlock(AsyncOnlyStream, AbstractAsyncContextManager[T]):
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
        self._error: Exception | None = None
        self._guest_task: BridgedTask[None] | None = None
        self._task: asyncio.Task[Any] | None = None
        self._value: T | None = None
        self._is_entered = self._is_interrupted = False

    async def __aenter__(self) -> T:
        """Enter the block in Trio. If cancelled, wait until it has been exited again."""
        if self._is_entered:
            raise RuntimeError("a block can be entered once; create a new one to start again")
        self._task, self._is_entered = asyncio.current_task(), True
        bridge = self._bridge = await acquire_bridge() if self._bridge is None else self._bridge.keep()
        try:
            self._guest_task = guest_task = bridge.start(self._hold_open, bridge.deadline())
            await guest_task.reported()
        except BaseException:
            self._task = None
            await bridge.release()
            raise
        guest_task.on_done = self._interrupt
        return self._show(self._value, bridge)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Exit the block in Trio, and wait for that."""
        if self._guest_task is None or self._bridge is None:
            raise RuntimeError("the block was not entered")
        try:
            return await self._end(self._guest_task, error)
        finally:
            self._guest_task.forget()
            self._task = self._error = None  # each of these can lead back here, through a traceback
            del error, traceback
            await self._bridge.release()

    async def _hold_open(self, guest_task: BridgedTask[None]) -> None:
        async with self._make() as self._value:
            guest_task.report()
            await self._leave.wait()
            if self._error is not None:
                raise self._error

    def _interrupt(self) -> None:
        if self._task is not None and not self._task.done():
            self._is_interrupted = True
            self._task.cancel("the block has ended by itself")

    async def _end(self, guest_task: BridgedTask[None], error: BaseException | None) -> bool:
        guest_task.on_done = bool
        if self._is_interrupted:
            return self._explain(guest_task, error)
        if error is None or isinstance(error, Exception):
            self._error = error
            self._leave.set()
        else:
            guest_task.cancel()
        try:
            await guest_task.wait()
        finally:
            if guest_task.failure is not error and not isinstance(guest_task.failure, asyncio.CancelledError | None):
                raise guest_task.failure
        return isinstance(error, Exception) and guest_task.failure is None

    def _explain(self, guest_task: BridgedTask[None], error: BaseException | None) -> bool:
        """End a block that was interrupted because the Trio block has ended. Its error replaces the cancellation."""
        task, is_cancelled = asyncio.current_task(), isinstance(error, asyncio.CancelledError)
        if task is not None and task is self._task and task.uncancel() and is_cancelled:
            return False  # another cancellation was requested, too
        if guest_task.failure is not None:
            raise guest_task.failure
        return is_cancelled
