"""Runs plain ``def`` handlers in threads, with as few changes of thread as possible.

``trio.to_thread.run_sync`` wakes a thread and then the event loop for every call, which takes much longer than a short
handler does. The rules of this file:

* While calls wait, one thread is always looking for work: it has been woken, or is between two calls. A thread that
  takes a call and leaves others behind therefore wakes the next one. So a handler that blocks never delays another one,
  and short handlers run one after another in the same thread.
* The event loop is woken once for all results that are ready.
* If no other call waits or has a thread, the event loop blocks for a short handler, because suspending and resuming its
  task costs more than the handler does. It blocks for a tenth of the time for which any thread may keep the GIL, and
  ever more rarely for a function that has taken longer.
* For a handler, the thread is like one of ``trio.to_thread``: ``trio.from_thread`` works, and cancellation waits.
* The threads come from Trio's cache, which ends idle ones. ``ThreadPool`` limits how many calls get here.
"""

from __future__ import annotations

import sys
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any, cast

import attrs
import trio
from outcome import Outcome, capture

from rpcnet._util.trio_internals import ThreadWait

_SHORT_WAIT = 0.0 if sys.platform == "win32" else 0.0005  # the timers of Windows are too coarse
_MAX_SKIPPED = 1024


@attrs.define
class _Backoff:
    """For how many calls of a function the event loop does not wait."""

    left: int = 0
    last: int = 0


class _Job(ThreadWait):
    """One call of a function."""

    def __init__(self, function: Callable[..., object], arguments: Sequence[object]) -> None:
        super().__init__()
        self.call: tuple[Any, ...] = (copy_context().run, function, *arguments)
        self.outcome: Outcome[Any] | None = None
        self.done: threading.Lock | None = None
        """Released at the end, if the event loop is blocked on it."""


class HandlerThreads:
    """The threads of one server."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: deque[_Job] = deque()
        self._looking = 0
        """The number of threads that are going to look at the waiting calls."""
        self._ended: deque[_Job] = deque()
        self._is_reported = False
        self._backoffs = defaultdict[object, _Backoff](_Backoff)

    async def run(self, function: Callable[..., object], arguments: Sequence[object], *, is_alone: bool = False) -> Any:
        """Call a function in a thread, and return its result. Cancelling waits until it returns.

        Args:
            function: one of a fixed set of functions.
            arguments: its arguments.
            is_alone: whether no other call waits or has a thread. Unless it is true, this is a checkpoint.

        Raises:
            RuntimeError: the system refuses to start a thread.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        job, done = _Job(function, arguments), None
        if is_alone and _SHORT_WAIT and self._expects_short(function):
            job.done = done = threading.Lock()
            done.acquire()
        with self._lock:
            if not self._looking:
                self._wake_thread()
            self._waiting.append(job)
        if done is not None and (outcome := self._wait_briefly(job, done, self._backoffs[function])) is not None:
            return outcome.unwrap()
        return await job.wait_for_thread()

    def _expects_short(self, function: object) -> bool:
        backoff = self._backoffs[function]
        if backoff.left:
            backoff.left -= 1
            return False
        return True

    def _wait_briefly(self, job: _Job, done: threading.Lock, backoff: _Backoff) -> Outcome[Any] | None:
        """Block the event loop until a job has ended; return None if that takes too long."""
        done.acquire(timeout=_SHORT_WAIT)
        with self._lock:
            job.done, outcome = None, job.outcome
        backoff.left = backoff.last = min(2 * backoff.last + 1, _MAX_SKIPPED) if outcome is None else 0
        return outcome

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
                job.outcome = outcome
                if job.done is not None:
                    job.done.release()
                    continue
                self._ended.append(job)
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
            job = self._ended.popleft()
            job.finish(cast("Outcome[Any]", job.outcome))
