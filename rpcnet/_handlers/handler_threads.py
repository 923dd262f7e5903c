"""Runs plain ``def`` handlers in threads, with as few changes of thread as possible.

``trio.to_thread.run_sync`` wakes a thread and then the event loop for every call, which takes much longer than a short
handler does. The rules of this file:

* While calls wait, one thread is always looking for work: it has been woken, or is between two calls. A thread that
  takes a call and leaves others behind therefore wakes the next one. So a handler that blocks never delays another one,
  and short handlers run one after another in the same thread.
* The event loop is woken once for all results that are ready.
* For a handler, the thread is like one of ``trio.to_thread``: ``trio.from_thread`` works, and cancellation waits.
* The threads come from Trio's cache, which ends idle ones. ``ThreadPool`` limits how many calls get here.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any

import trio
from outcome import Outcome, capture

from rpcnet._util.trio_internals import ThreadWait


class _Job(ThreadWait):
    """One call of a function."""

    def __init__(self, function: Callable[..., object], arguments: Sequence[object]) -> None:
        super().__init__()
        self.call: tuple[Any, ...] = (copy_context().run, function, *arguments)


class HandlerThreads:
    """The threads of one server."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: deque[_Job] = deque()
        self._looking = 0
        """The number of threads that are going to look at the waiting calls."""
        self._ended: deque[tuple[_Job, Outcome[Any]]] = deque()
        self._is_reported = False

    async def run(self, function: Callable[..., object], arguments: Sequence[object]) -> Any:
        """Call a function in a thread, and return its result. A checkpoint; cancelling waits until it returns.

        Raises:
            RuntimeError: the system refuses to start a thread.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        job = _Job(function, arguments)
        with self._lock:
            if not self._looking:
                self._wake_thread()
            self._waiting.append(job)
        return await job.wait_for_thread()

    def _wake_thread(self) -> None:
        trio.lowlevel.start_thread_soon(self._work, lambda outcome: outcome.unwrap())
        self._looking += 1

    def _work(self) -> None:
        """Run calls until none waits."""
        while (job := self._take()) is not None:
            job.enter_thread()
            outcome = capture(*job.call)
            job.leave_thread()
            job.call = ()  # the result may be an argument, and is copied if anything refers to it
            with self._lock:
                self._looking += 1
                self._ended.append((job, outcome))
                is_reported, self._is_reported = self._is_reported, True
            if not is_reported:
                with suppress(trio.RunFinishedError):  # the thread was abandoned
                    job.token.run_sync_soon(self._deliver)

    def _take(self) -> _Job | None:
        with self._lock:
            self._looking -= 1
            if not self._waiting:
                return None
            job = self._waiting.popleft()
            if self._waiting and not self._looking:
                with suppress(RuntimeError):  # without another thread, the calls wait for this one
                    self._wake_thread()
            return job

    def _deliver(self) -> None:
        self._is_reported = False  # before looking, so that no result is missed
        for _ in range(len(self._ended)):
            job, outcome = self._ended.popleft()
            job.finish(outcome)
