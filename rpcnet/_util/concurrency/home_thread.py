"""A *home thread* is the one thread that runs all functions of a service object, one after another.

A SQLite connection or a GPU context belongs to the thread that has created it, and only the main thread can set a
signal handler. So some services cannot use a pool of threads. To a function, a home thread looks like a thread of
``trio.to_thread``: ``trio.from_thread`` works, and a cancellation waits until the function returns.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any

import trio
from outcome import Outcome, capture

from rpcnet._util.trio_internals import ThreadWait, lend_task


class HomeThread:
    """Runs functions in the thread that calls :meth:`serve`. All other methods are for the thread of the event loop."""

    def __init__(self, *, is_main: bool = False) -> None:
        self.is_main = is_main
        self._queue: SimpleQueue[tuple[Callable[[], object], Callable[[], object]] | None] = SimpleQueue()
        """Each function with the callback that reports its end. None stops the thread."""
        # Each of these counts is only written by one thread, so they need no lock.
        self._submitted = 0
        self._finished = 0

    @property
    def is_busy(self) -> bool:
        """Whether a function runs or waits."""
        return self._submitted != self._finished

    def start(self, name: str) -> None:
        """Serve in a new thread, which does not keep the process alive."""
        threading.Thread(target=self.serve, name=name, daemon=True).start()

    def serve(self) -> None:
        """Run functions until :meth:`stop`."""
        pid = os.getpid()
        while (work := self._queue.get()) is not None:
            function, report = work
            function()
            if os.getpid() != pid:  # the function has forked, and nobody would ever stop this copy
                os._exit(0)
            self._finished += 1
            report()
            del work, function, report  # so that an idle thread keeps no arguments

    def stop(self) -> None:
        """Let :meth:`serve` return after the functions that were submitted."""
        self._queue.put(None)

    def submit(self, function: Callable[[], object], report: Callable[[], object]) -> None:
        """Queue a function. ``report`` is called after it, once it no longer counts as running. Neither may raise."""
        self._submitted += 1
        self._queue.put((function, report))

    async def run[T](self, function: Callable[..., T], *args: Any) -> T:
        """Call a function, even if the task is cancelled, and return its result."""
        wait = ThreadWait()  # makes `trio.from_thread` work in the thread
        context = copy_context()
        outcomes: list[Outcome[T]] = []

        def call() -> None:
            wait.enter_thread()
            outcomes.append(capture(context.run, function, *args))
            wait.leave_thread()

        def report() -> None:
            with suppress(trio.RunFinishedError):  # the function was abandoned
                wait.token.run_sync_soon(wait.finish, outcomes.pop())

        self.submit(call, report)
        result: T = await wait.wait_for_thread()
        return result

    def call_blocking[T](self, function: Callable[[], T]) -> T:
        """Call a function as if the current task had called it directly.

        The whole run of Trio blocks meanwhile. The context variables that the function sets are copied back to the
        task.
        """
        context = copy_context()
        ended = threading.Event()
        outcomes: list[Outcome[T]] = []
        call = partial(lend_task(), partial(context.run, function))  # `lend_task` makes `current_task()` work there
        self.submit(lambda: outcomes.append(capture(call)), ended.set)
        ended.wait()
        for variable, value in context.items():
            variable.set(value)
        return outcomes.pop().unwrap()
