"""Futures that stop the tasks of their executor if Ctrl-C interrupts a wait for them.

The rules of this file:

* The signal does not reach the workers, and a library must not install a signal handler. So each wait for a future
  catches ``KeyboardInterrupt``, and tells the executor's dispatcher to stop all tasks.
* ``concurrent.futures.wait`` and ``as_completed`` call no method of a future. They add a waiter to the future's private
  list ``_waiters``, and wait for that waiter's event. So that list is replaced by :class:`_Waiters`. If Python changes
  these internals, both functions still work, but Ctrl-C in them no longer stops the tasks.
* A signal does not wake the main thread if another thread receives it, or if it comes just before the wait. So the main
  thread waits in short steps.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ._groups import POLL_INTERVAL
from ._warnings.unread import Failures

if TYPE_CHECKING:
    from ._dispatcher import Dispatcher


class InterruptibleFuture[R](Future[R]):
    """The future of a ``submit``.

    Args:
        dispatcher: the executor's thread, which sends the tasks and can stop them.
        failures: records whether the program has read the task's exception. If it never does, the executor warns.
    """

    def __init__(self, dispatcher: Dispatcher, failures: Failures) -> None:
        super().__init__()
        self._dispatcher = dispatcher
        self._failures = failures
        failures.read_through(self)
        if getattr(self, "_waiters", None) == []:
            self._waiters = _Waiters(dispatcher)

    def result(self, timeout: float | None = None) -> R:
        try:
            self.exception(timeout)  # This does the interruptible wait.
            return super().result()
        finally:
            del self  # Avoid a reference cycle: the traceback of the future's exception refers to this frame.

    def exception(self, timeout: float | None = None) -> BaseException | None:
        try:
            for step in _steps(timeout):
                with suppress(TimeoutError):  # Only the wait raises. A task's own `TimeoutError` is returned.
                    error = super().exception(step)
                    self._failures.is_read = True
                    return error
                if self._dispatcher.is_inherited:  # Raise, because nothing in a forked child would ever set the future.
                    self._dispatcher.check_open()
        except KeyboardInterrupt:
            self._dispatcher.cancel(kills=True)
            raise
        raise TimeoutError


def _steps(timeout: float | None) -> Iterator[float | None]:
    """Split a wait into short steps, and yield their timeouts. Other threads than the main thread wait in one step."""
    if threading.current_thread() is not threading.main_thread():
        yield timeout
        return
    until = time.monotonic() + (math.inf if timeout is None else timeout)
    while (left := until - time.monotonic()) > POLL_INTERVAL:
        yield POLL_INTERVAL
    yield left


class _Waiters(list[Any]):
    """The list of a future's waiters, which replaces the event of each waiter with an :class:`_InterruptibleEvent`.

    Nothing can have set the original event yet, because the caller of ``append`` holds the locks of all its futures.
    """

    __slots__ = ("_dispatcher",)

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher

    def append(self, waiter: Any) -> None:
        if type(event := getattr(waiter, "event", None)) is threading.Event:
            event = waiter.event = _InterruptibleEvent()
        if isinstance(event, _InterruptibleEvent):
            event.dispatchers.add(self._dispatcher)
        super().append(waiter)


class _InterruptibleEvent(threading.Event):
    """An event that stops all tasks of its ``dispatchers`` if Ctrl-C interrupts a wait for it."""

    def __init__(self) -> None:
        super().__init__()
        self.dispatchers: set[Dispatcher] = set()

    def wait(self, timeout: float | None = None) -> bool:
        try:
            return any(map(super().wait, _steps(timeout)))  # `any` stops at the first step in which the event is set.
        except KeyboardInterrupt:
            for dispatcher in self.dispatchers:
                dispatcher.cancel(kills=True)
            raise
