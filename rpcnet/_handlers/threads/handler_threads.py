"""Runs plain ``def`` handlers in threads, with as few changes of thread as possible.

``trio.to_thread.run_sync`` wakes a thread and then the event loop for every call, which takes much longer than a short
handler does. Here, threads take *jobs*, which are calls of handlers, from a shared queue. For example, three fast calls
arrive together::

    the event loop queues three jobs (`start`), which wakes one thread
    the event loop blocks for a moment (`wait_briefly`), while the jobs run
    the last job ends and unblocks the loop, which answers all three calls

The rules of this file:

* While calls wait, one thread is always *looking* for work: it has been woken, or is between two calls. A thread that
  takes a call and leaves others behind therefore wakes the next thread. So a handler that blocks never delays another
  handler, and short handlers run one after another in the same thread.
* The event loop is woken once for all results that are ready.
* Suspending and resuming a task costs more than a fast handler does. So the event loop may simply block until the jobs
  that it has just started have ended. Jobs for which it blocks are called *short*. This delays the loop by less than a
  thread that keeps the GIL could anyway.
* If a short job has not ended in time, its method backs off: its next 1, 3, 7, ... calls do not count as short.
* For a handler, the thread is like one of ``trio.to_thread``: ``trio.from_thread`` works, and cancellation waits.
* The threads come from Trio's cache, which ends idle threads. ``ThreadLimiter`` limits how many calls get here.
* A method may have a *home* thread, in which all its calls must run. Other threads never see those calls.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, cast

import msgspec
import trio
from outcome import Outcome, Value, capture

from rpcnet._util.concurrency.home_thread import HomeThread
from rpcnet._util.concurrency.threads import current_run_soon
from rpcnet._util.tracebacks import clear_own_frames
from rpcnet._util.trio_internals import ThreadWait

# For how many seconds the event loop blocks at most: for the first short job, and for each further one.
_SHORT_WAIT = 0.0 if sys.platform == "win32" else 0.0005  # the timers of Windows are too coarse
_WAIT_PER_JOB = 0.0001
_MAX_SKIPPED = 1024
"""The longest backoff, in calls."""
MAX_SHORT_JOBS = 40
"""The largest number of jobs for which the event loop blocks in one go. This bounds the time for which it blocks."""


class _Backoff(msgspec.Struct):
    """Keeps the event loop from blocking for a method that has been slow."""

    left: int = 0
    """For how many more calls the loop does not block."""
    last: int = 0
    """The length of the latest backoff, in calls."""


class Job(ThreadWait):
    """One call of a function in a thread. ``method`` is the number of the method that the function serves.

    The base class makes ``trio.from_thread`` work in the function, and lets a task wait for the job.
    """

    def __init__(self, method: int, function: Callable[..., object], arguments: Sequence[object]) -> None:
        super().__init__()
        self.run_soon = current_run_soon()
        """Schedules a function in the event loop, from any thread."""
        self.method = method
        self.call: tuple[Any, ...] = (copy_context().run, function, *arguments)
        self.outcome: Outcome[Any] | None = None
        """The function's result or exception; None until the thread has reported the job as ended."""
        self.unreported: Outcome[Any] | None = None
        """The outcome between the end of the function and ``HandlerThreads._report``, which moves it to ``outcome``."""
        self.blocked_seconds = 0.0
        """The job's share of the time for which the event loop has blocked. It counts as the call's use of the loop."""

    def run(self) -> None:
        """Call the function in the current thread."""
        self.enter_thread()
        self.unreported = capture(*self.call)
        self.leave_thread()
        self.call = ()  # Release the arguments.

    async def result(self) -> Any:
        """Wait for the function, and return its result. Cancelling waits until it returns."""
        try:
            return await self.wait_for_thread() if self.outcome is None else self.outcome.unwrap()
        except BaseException as error:
            clear_own_frames(error)
            # Break a reference cycle: the outcome holds the error, whose traceback refers to this job.
            self.outcome = Value(None)
            raise


class HandlerThreads:
    """The threads of one server.

    The life of a job:

    1. The event loop calls ``start``, which puts the job into ``_waiting``, or passes it to its home thread. A short
       job also enters ``_short`` and ``_awaited``.
    2. A thread takes the job and runs it. The outcome is now in ``job.unreported``.
    3. The thread calls ``_report``, which moves the outcome to ``job.outcome``, and puts the job into ``_ended``.
    4. The event loop calls ``_finish_ended``, which passes on the outcome. There are two ways to this step:

       * If the job was in ``_awaited``, ``wait_briefly`` takes the step. The thread removes the job from ``_awaited``.
         If that was the last job there and the loop is blocking, the thread unblocks it by releasing ``_done``.
       * Otherwise, the thread schedules ``_deliver``, unless that is scheduled already. This includes a short job
         that is late, because ``wait_briefly`` empties ``_awaited`` when it stops waiting.
    """

    def __init__(self) -> None:
        self.homes: dict[int, HomeThread] = {}
        """By method number: the only thread in which the method may run. Most methods have no entry."""
        self._lock = threading.Lock()
        self._waiting: deque[Job] = deque()
        self._looking = 0
        """The number of threads that are going to look at the waiting calls.

        It rises when a thread is woken (``_wake_thread``) or ends a job (``_report``), and falls in ``_take``.
        """
        self._ended: deque[Job] = deque()
        """The jobs whose outcome the event loop has yet to deliver."""
        self._is_delivery_scheduled = False
        """Whether a thread has scheduled ``_deliver``, and the event loop has not begun to run it."""
        self._short: list[Job] = []
        """All short jobs since the last ``wait_briefly``, including those that have ended."""
        self._awaited: set[Job] = set()
        """The jobs of ``_short`` that have not ended."""
        self._done: threading.Lock | None = None
        """The lock on which ``wait_briefly`` blocks; None while the event loop is not blocking."""
        self._backoffs = defaultdict[int, _Backoff](_Backoff)
        """By method number."""

    def start(self, job: Job, *, may_block: bool) -> int:
        """Let a thread run a job. ``may_block`` says whether the event loop may block for it.

        Returns:
            The number of short jobs so far. Unless that is 0, :meth:`wait_briefly` must follow.

        Raises:
            RuntimeError: the system refuses to start a thread.
        """
        backoff = self._backoffs[job.method]
        is_short = may_block and backoff.left <= 0 and _SHORT_WAIT > 0
        with self._lock:
            if (home := self.homes.get(job.method)) is not None:
                # The home thread runs the job and then reports it. It never takes jobs from `_waiting`.
                home.submit(job.run, partial(self._report, job, looks_again=False))
            else:
                if not self._looking:
                    self._wake_thread()  # This comes first, so that the job is not queued if no thread can start.
                self._waiting.append(job)
            if is_short:
                self._awaited.add(job)
        if is_short:
            self._short.append(job)
        elif backoff.left > 0:
            backoff.left -= 1
        return len(self._short)

    def wait_briefly(self, *, may_block: bool = True) -> None:
        """Block the event loop until the short jobs have ended, or for a moment. Then deliver the ended jobs.

        Without ``may_block``, only deliver them. That is still necessary, because a short job that ends before this
        call does not wake the event loop.
        """
        jobs = self._short
        self._short = []
        begun = time.perf_counter()
        # `done` is a lock that serves as an event. It is acquired here, so that the second `acquire` below blocks until
        # the thread of the last short job releases it.
        with self._lock:
            done = self._done = threading.Lock() if may_block and self._awaited else None
            if done is not None:
                done.acquire()
        if done is not None:
            done.acquire(timeout=_SHORT_WAIT + _WAIT_PER_JOB * (len(jobs) - 1))
        # The jobs that still run are no longer awaited, so each will wake the event loop when it ends, like any job.
        with self._lock:
            late = self._awaited
            self._awaited = set()
            self._done = None
        if may_block:
            self._learn(jobs, {job.method for job in late}, time.perf_counter() - begun)
        self._finish_ended()

    def _learn(self, jobs: list[Job], late: set[int], seconds: float) -> None:
        """Record the cost of blocking, and double the backoff of the ``late`` methods. Reset it for the others."""
        for job in jobs:
            job.blocked_seconds = seconds / len(jobs)
        for method in {job.method for job in jobs}:
            backoff = self._backoffs[method]
            backoff.left = backoff.last = min(2 * backoff.last + 1, _MAX_SKIPPED) if method in late else 0

    def _wake_thread(self) -> None:
        """Start ``_work`` in a thread, which counts as looking from now on. The caller holds the lock."""
        trio.lowlevel.start_thread_soon(self._work, lambda outcome: outcome.unwrap())
        self._looking += 1

    def _work(self) -> None:
        """Run calls until none waits."""
        while (job := self._take()) is not None:
            job.run()
            self._report(job, looks_again=True)

    def _report(self, job: Job, *, looks_again: bool) -> None:
        """Hand an ended job to the event loop. ``looks_again`` says that this thread now looks for another job."""
        with self._lock:
            if looks_again:
                self._looking += 1
            job.outcome = job.unreported
            job.unreported = None
            self._ended.append(job)
            if job in self._awaited:
                self._awaited.remove(job)
                if not self._awaited and self._done is not None:
                    self._done.release()
                return  # `wait_briefly` delivers it
            was_scheduled = self._is_delivery_scheduled
            self._is_delivery_scheduled = True
        if not was_scheduled:
            with suppress(trio.RunFinishedError):  # the thread was abandoned
                job.run_soon(self._deliver)

    def _take(self) -> Job | None:
        """Return the next job for a looking thread, or None. Wake another thread if jobs remain, and none looks."""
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
        """Deliver the ended jobs, in the event loop, which a thread has woken for that."""
        # Clear the flag first. In the other order, a job that ends between the two statements would find the flag set,
        # would not wake the loop, and would stay in `_ended`.
        self._is_delivery_scheduled = False
        self._finish_ended()

    def _finish_ended(self) -> None:
        """Pass the outcome of each ended job to the task or the callback that waits for it."""
        # Threads may append meanwhile, so take only the jobs that are there now. Later jobs get their own delivery.
        for job in [self._ended.popleft() for _ in range(len(self._ended))]:
            job.finish(cast("Outcome[Any]", job.outcome))
