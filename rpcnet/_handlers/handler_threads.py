"""Runs plain ``def`` handlers in threads, with as few changes of thread as possible.

``trio.to_thread.run_sync`` wakes a thread and then the event loop for every call, which takes much longer than a short
handler does. The rules of this file:

* While calls wait, one thread is always looking for work: it has been woken, or is between two calls. A thread that
  takes a call and leaves others behind therefore wakes the next one. So a handler that blocks never delays another one,
  and short handlers run one after another in the same thread.
* The event loop is woken once for all results that are ready.
* The event loop may block for short handlers, because suspending and resuming their tasks costs more than they do. It
  does so for a batch (``thread_batches.py``), or if no other call waits or has a thread. It blocks for less time than
  any thread may keep the GIL, and ever more rarely for a method that has taken longer.
* For a handler, the thread is like one of ``trio.to_thread``: ``trio.from_thread`` works, and cancellation waits.
* The threads come from Trio's cache, which ends idle ones. ``ThreadPool`` limits how many calls get here.
"""

from __future__ import annotations

import sys
import threading
import types
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any, cast

import attrs
import trio
from outcome import Outcome, capture

from rpcnet._util.trio_internals import ThreadWait

_SHORT_WAIT = 0.0 if sys.platform == "win32" else 0.0005  # the timers of Windows are too coarse
_WAIT_PER_JOB = 0.0001
_MAX_SKIPPED = 1024


@attrs.define
class _Backoff:
    """For how many calls of a method the event loop does not wait."""

    left: int = 0
    last: int = 0


class Job(ThreadWait):
    """One call of a function."""

    def __init__(self, method: int, function: Callable[..., object], arguments: Sequence[object]) -> None:
        super().__init__()
        self.method = method
        self.call: tuple[Any, ...] = (copy_context().run, function, *arguments)
        self.outcome: Outcome[Any] | None = None


@types.coroutine
def _join_batch(job: Job) -> Generator[Job, bool, bool]:
    """Yield to the dispatcher, not to Trio. Return whether the handler stays in the current task."""
    return (yield job)


class HandlerThreads:
    """The threads of one server."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: deque[Job] = deque()
        self._looking = 0
        """The number of threads that are going to look at the waiting calls."""
        self._ended: deque[Job] = deque()
        self._is_reported = False
        self._awaited: set[Job] = set()
        """The jobs for which the event loop blocks; the last one releases ``_done``."""
        self._done = threading.Lock()
        self._backoffs = defaultdict[int, _Backoff](_Backoff)

    async def run(
        self,
        method: int,
        function: Callable[..., object],
        arguments: Sequence[object],
        *,
        is_alone: bool = False,
        may_batch: bool = False,
    ) -> Any:
        """Call a function in a thread, and return its result. Cancelling waits until it returns.

        Args:
            method: the number of the method.
            function: the function.
            arguments: its arguments.
            is_alone: whether no other call waits or has a thread.
            may_batch: whether the dispatcher is starting the handler, which may continue in any task.

        Raises:
            RuntimeError: the system refuses to start a thread.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        job = Job(method, function, arguments)
        with self._lock:
            if not self._looking:
                self._wake_thread()
            self._waiting.append(job)
        if not self.expects_short(method):
            self._backoffs[method].left -= 1
        elif is_alone:
            self.wait_briefly([job])
        elif may_batch and not await _join_batch(job):
            await trio.lowlevel.cancel_shielded_checkpoint()  # any task can take over a handler that waits here
        return await job.wait_for_thread() if job.outcome is None else job.outcome.unwrap()

    def expects_short(self, method: int) -> bool:
        """Return whether the event loop may block for the next call of a method."""
        return _SHORT_WAIT > 0 and self._backoffs[method].left <= 0

    def wait_briefly(self, jobs: Collection[Job]) -> None:
        """Block the event loop until some jobs have ended, or for a moment."""
        with self._lock:
            self._awaited = {job for job in jobs if job.outcome is None}
            self._done = done = threading.Lock()
            if self._awaited:
                done.acquire()
        done.acquire(timeout=_SHORT_WAIT + _WAIT_PER_JOB * (len(jobs) - 1))
        with self._lock:
            late, self._awaited = {job.method for job in self._awaited}, set()
        for method in {job.method for job in jobs}:
            backoff = self._backoffs[method]
            backoff.left = backoff.last = min(2 * backoff.last + 1, _MAX_SKIPPED) if method in late else 0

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
                if job in self._awaited:
                    self._awaited.remove(job)
                    if not self._awaited:
                        self._done.release()
                    continue
                self._ended.append(job)
                is_reported, self._is_reported = self._is_reported, True
            if not is_reported:
                with suppress(trio.RunFinishedError):  # the thread was abandoned
                    job.token.run_sync_soon(self._deliver)

    def _take(self) -> Job | None:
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
