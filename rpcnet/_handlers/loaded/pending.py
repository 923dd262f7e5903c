"""The outcome of work that goes on even if nobody waits for it any more, such as a save or a commit."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from rpcnet._util.concurrency.threads import in_asyncio_task


async def shielded[T](function: Callable[[], Awaitable[T]]) -> T:
    """Wait on behalf of a plain handler. A cancellation does not interrupt the wait, just as it spares the handler."""
    with trio.CancelScope(shield=True):
        result = await function()
    return result  # noqa: RET504 - mypy assumes that the scope may swallow an error


class Pending[T]:
    """A result or an error, for which any number of Trio and asyncio tasks can wait. It belongs to one thread.

    An asyncio task waits for a future of its own, which is much cheaper than a Trio task that waits in its place.
    """

    __slots__ = ("_event", "_futures", "error", "is_done", "result")
    result: T

    def __init__(self) -> None:
        self.is_done = False
        self.error: BaseException | None = None
        self._event: trio.Event | None = None
        self._futures: dict[Any, None] = {}

    def succeed(self, result: T) -> None:
        """Store the result, and wake the tasks that wait."""
        self.result = result
        self._wake()

    def fail(self, error: BaseException) -> None:
        """Store the error, and wake the tasks that wait."""
        self.error = error
        self._wake()

    def _wake(self) -> None:
        self.is_done = True
        if self._event is not None:
            self._event.set()
        for future in self._futures:
            if not future.done():  # Otherwise its task was cancelled.
                future.set_result(None)
        self._futures.clear()

    async def wait(self) -> None:
        """Wait for the outcome, without raising its error. Cancelling only ends the wait."""
        if self.is_done:
            return
        if in_asyncio_task():
            future = sys.modules["asyncio"].get_running_loop().create_future()
            self._futures[future] = None
            try:
                await future
            finally:
                self._futures.pop(future, None)
        else:
            if self._event is None:
                self._event = trio.Event()
            await self._event.wait()
