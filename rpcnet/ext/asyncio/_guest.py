"""The Trio run inside an asyncio loop, in the same thread.

The rules of this file:

* Each thread has at most one such run. It starts with the first context manager that needs it and ends with the last
  one, so nothing remains when rpcnet is no longer used.
* Work for Trio is a GuestTask: one Trio task, for which one asyncio task waits. Cancelling the asyncio task cancels the
  Trio task, but the wait continues until that has ended, so that nothing keeps running unnoticed.
* However the run ends, every Trio task ends first, so that no task waits for a run that is gone.
* Signals belong to the host.
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from typing import Any, Generic, TypeVar

import trio
from outcome import Error, Outcome, Value

from rpcnet import NodeCrashed

T = TypeVar("T")


class GuestTask(Generic[T]):
    """One Trio task, and its connection to asyncio.

    Args:
        function: the function to run; it is called with this object.
        deadline: when to cancel it, in Trio time.
    """

    def __init__(self, function: Callable[[GuestTask[T]], Awaitable[T]], deadline: float) -> None:
        self._function = function
        self._scope = trio.CancelScope(deadline=deadline)
        self._is_cancelled = False
        self._waiter: asyncio.Future[None] | None = None
        self.has_reported = False
        """Whether the task has reached the point for which its starter waits."""
        self.outcome: Outcome[T] | None = None
        """The result or error, once the task has ended."""
        self.on_done: Callable[[], object] = bool
        """Called when the task ends."""

    @property
    def failure(self) -> BaseException | None:
        """The error that the task raised, if any."""
        return self.outcome.error if isinstance(self.outcome, Error) else None

    def result(self) -> T:
        """Return the result of a finished task, or raise its error."""
        if self.outcome is None:
            raise RuntimeError("the task has not ended")
        return self.outcome.unwrap()

    async def run(self) -> None:
        """Run the function, in Trio.

        Raises only ``Cancelled``, when the whole run ends; the run then informs the waiting task.
        """
        outcome: Outcome[T] | None = None
        try:
            with self._scope:
                outcome = Value(await self._function(self))
        except BaseException as error:
            if _is_cancellation(error):
                raise
            outcome = Error(error)  # the waiting task gets it, whatever it is
        if outcome is None:  # the scope was cancelled
            outcome = Error(asyncio.CancelledError() if self._is_cancelled else TimeoutError("the deadline has passed"))
        self.finish(outcome)

    def report(self) -> None:
        """Wake the starter and continue; the deadline no longer applies."""
        self._scope.deadline = float("inf")
        self.has_reported = True
        self._wake()

    async def reported(self) -> None:
        """Wait for the report, in asyncio.

        Cancellation works as in :meth:`Guest.run`. If the task ends first, its error is raised.
        """
        cancelled = await self.wait(for_report=True)
        if cancelled is not None:
            raise cancelled
        if self.outcome is not None:
            self.outcome.unwrap()

    def finish(self, outcome: Outcome[T]) -> None:
        """Store the outcome and wake the waiting task."""
        if self.outcome is None:
            self.outcome = outcome
            self.on_done()
            self._wake()

    def cancel(self) -> None:
        """Cancel the task, unless it has ended.

        It then ends with ``asyncio.CancelledError``, unless it raises another error.
        """
        if self.outcome is None:
            self._is_cancelled = True
            self._scope.cancel(reason="cancelled from asyncio")

    async def wait(self, *, for_report: bool = False) -> asyncio.CancelledError | None:
        """Wait for the end, or for the report, in asyncio.

        Returns:
            The first cancellation that arrived during the wait, which the caller has to raise. It has cancelled the
            task, and the task has ended.
        """
        cancelled: asyncio.CancelledError | None = None
        while self.outcome is None and (cancelled is not None or not (for_report and self.has_reported)):
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            except asyncio.CancelledError as error:
                cancelled = cancelled or error
                self.cancel()
        return cancelled

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class Guest:
    """One Trio run inside an asyncio loop.

    Args:
        loop: the loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._users = 0
        self._leaving = trio.Event()
        self._guest_tasks: set[GuestTask[Any]] = set()
        self._end: asyncio.Future[None] = loop.create_future()
        self._crash: BaseException | None = None

    @staticmethod
    async def acquire() -> Guest:
        """Return the run of this thread. It lasts until it has been released as often as it was acquired.

        Raises:
            RuntimeError: Trio already runs in this thread, but not for rpcnet.
        """
        loop = asyncio.get_running_loop()
        while (guest := _here.guest) is not None and guest.loop is loop and guest.is_ending:
            await asyncio.wait([guest._end])  # noqa: SLF001 - the same class
        if guest is None or guest.loop is not loop:
            guest = Guest(loop)
            guest._start()
            _here.guest = guest
        return guest.keep()

    @staticmethod
    def here() -> Guest:
        """Return the run of this thread.

        Raises:
            RuntimeError: there is none.
        """
        if _here.guest is None:
            raise RuntimeError("there is no open block of rpcnet.ext.asyncio in this thread")
        return _here.guest

    def keep(self) -> Guest:
        """Acquire the run once more."""
        self._users += 1
        return self

    async def release(self) -> None:
        """Release the run. The last release ends it, and waits until it has ended, even if cancelled."""
        self._users -= 1
        if self._users:
            return
        if not self._end.done():
            self._leaving.set()
        cancelled: asyncio.CancelledError | None = None
        while not self._end.done():
            try:
                await asyncio.wait([self._end])
            except asyncio.CancelledError as error:
                cancelled = cancelled or error
        if cancelled is not None:
            raise cancelled

    @property
    def is_ending(self) -> bool:
        """Whether the run has ended, or is about to."""
        return self._leaving.is_set() or self._end.done()

    def start(self, function: Callable[[GuestTask[T]], Awaitable[T]], deadline: float = float("inf")) -> GuestTask[T]:
        """Start a task in Trio, with a copy of the current context.

        Raises:
            NodeCrashed: the run has failed.
            RuntimeError: the run has ended, or belongs to another loop.
        """
        if running_loop() is not self.loop:
            raise RuntimeError(
                "this was opened in another asyncio loop: use it there, from another thread with "
                "asyncio.run_coroutine_threadsafe(coroutine, loop)"
            )
        if self.is_ending:
            raise _closed() if self._crash is None else _crashed(self._crash)
        guest_task = GuestTask(function, deadline)
        self._guest_tasks.add(guest_task)
        name = getattr(function, "__qualname__", repr(function))
        trio.lowlevel.spawn_system_task(self._run, guest_task, name=f"{name} for asyncio", context=copy_context())
        return guest_task

    async def run(self, function: Callable[[GuestTask[T]], Awaitable[T]], deadline: float = float("inf")) -> T:
        """Run a function in Trio and return its result, or raise its error. Called from asyncio.

        Cancellation is passed on to the function, waits until it has ended, and takes precedence over its outcome.
        """
        guest_task = self.start(function, deadline)
        cancelled = await guest_task.wait()
        if cancelled is not None:
            raise cancelled
        return guest_task.result()

    async def _run(self, guest_task: GuestTask[Any]) -> None:
        await guest_task.run()
        self._guest_tasks.discard(guest_task)

    def _start(self) -> None:
        handler = signal.getsignal(signal.SIGINT)
        try:
            Context().run(
                trio.lowlevel.start_guest_run,
                self._leaving.wait,
                run_sync_soon_threadsafe=self.loop.call_soon_threadsafe,
                run_sync_soon_not_threadsafe=self.loop.call_soon,
                done_callback=self._ended,
                host_uses_signal_set_wakeup_fd=True,
            )
        except RuntimeError as error:
            raise RuntimeError(f"rpcnet.ext.asyncio cannot start in this thread: {_why_trio_is_running()}") from error
        if signal.getsignal(signal.SIGINT) is not handler:
            signal.signal(signal.SIGINT, handler)

    def _ended(self, outcome: Outcome[None]) -> None:
        if isinstance(outcome, Error):
            self._crash = outcome.error
        for guest_task in tuple(self._guest_tasks):
            guest_task.finish(Error(_crashed(self._crash) if self._crash else _closed()))
        self._guest_tasks.clear()
        self._end.set_result(None)
        if _here.guest is self:
            _here.guest = None
        interrupt = _interrupt_in(self._crash)
        if interrupt is not None:
            raise interrupt  # it interrupted Trio, but was meant for the program


def running_loop() -> asyncio.AbstractEventLoop:
    """Return the running loop of this thread.

    Raises:
        RuntimeError: there is none; the message says what to use instead.
    """
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError(
            "rpcnet.ext.asyncio is used in asyncio tasks: from another thread, write "
            "asyncio.run_coroutine_threadsafe(coroutine, loop); Trio programs use rpcnet itself"
        ) from None


class _Here(threading.local):
    guest: Guest | None = None


_here = _Here()


def _why_trio_is_running() -> str:
    """Return the reason why Trio already runs in this thread."""
    if _here.guest is not None:
        return "an earlier asyncio loop was closed while a block was open in it"
    return (
        "Trio runs here already; trio-asyncio, once it is imported, runs each asyncio loop on Trio, unless "
        "asyncio.Runner is given a loop_factory"
    )


def _closed() -> RuntimeError:
    return RuntimeError("the block that this belongs to has ended")


def _crashed(error: BaseException) -> NodeCrashed:
    crashed = NodeCrashed(f"the run of Trio inside of asyncio has failed: {error!r}")
    crashed.__cause__ = error
    return crashed


def _is_cancellation(error: BaseException) -> bool:
    """Return whether a task was cancelled from outside and raised no other error."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancellation, error.exceptions))
    return isinstance(error, trio.Cancelled)


def _interrupt_in(error: BaseException | None) -> KeyboardInterrupt | None:
    """Return the KeyboardInterrupt that caused a failure, if any."""
    if error is None or isinstance(error, KeyboardInterrupt):
        return error
    causes = [error.__cause__, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())]
    return next(filter(None, map(_interrupt_in, causes)), None)
