"""How a thread of the blocking client hands work to Trio, and waits for the outcome.

Terms:

* The *run* is the ``trio.run`` of the async client, in another thread. :class:`ThreadBridge` is the way into it.
* A :class:`Job` is one piece of work, such as a call.
* A *mailbox* is the queue on which the calling thread sleeps. A message is None, or a function for the thread to call.
* In a simulation, threads and the event loop run one at a time. A thread then has a *turn*. Outside a simulation,
  ``current_turn()`` is None.
* If the calling thread runs a handler of a node, the call that this handler answers is the *served call*. A job
  inherits its deadline and its cancellation.

The life of a job::

    the calling thread                       the run
    `submit` queues the job, wakes the run
    `wait` sleeps on the mailbox             `start` begins the work
                                             `succeed` or `fail` stores the outcome, and puts None into the mailbox
    `result` returns or raises the outcome

The rules of this file:

* The calling thread only adds jobs to a queue. It never changes a connection, so Ctrl-C cannot leave a connection half
  changed.
* The run is woken once for all jobs that wait.
* The state of a job is in the job itself, and the message None only wakes the thread. So a wait that is interrupted,
  and thereby loses a message, loses no outcome.
* The waiting thread watches the deadline itself, so that a call needs no timer. Deadlines use the clock of :func:`now`.
* In a simulation, the thread waits in virtual time, and a job belongs to its simulated process.
"""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from queue import Empty, SimpleQueue
from threading import get_ident, main_thread
from time import perf_counter
from typing import Any, TypeAlias

import attrs
import trio

from rpcnet._clients.timeouts import CallTimeout
from rpcnet._util.concurrency.threads import current_turn
from rpcnet._util.context import ServingRun, call_maker, served_call, serving_run, while_calling
from rpcnet._util.garbage import is_collecting, watch_collections
from rpcnet._util.tracebacks import clear_own_frames, drop_own_frames
from rpcnet.errors import DeadlineExceeded, Internal, Unavailable

from ._pauses import PausingClock
from ._simulated import TurnMailbox

NEVER = float("inf")
_POLL_INTERVAL = 0.1
"""Seconds between two checks for what cannot interrupt a wait: a handler's cancellation, and some signals.

A signal does not wake the main thread on Windows, if another thread receives it, or if it comes just before the wait.
"""
_MAX_WAIT = 3600.0
"""The longest single sleep of a thread, in seconds."""
_SHORT_WAIT = 0.02
"""Seconds after which a handler tells its node that it is waiting. Telling it wakes the event loop twice, so short
waits are not reported; see :meth:`Job._wait_longer`."""

Mailbox: TypeAlias = SimpleQueue[Callable[[], object] | None]
"""Wakes a waiting thread, and passes functions for it to call."""
before_waiting: ContextVar[Callable[[Mailbox | None], None] | None] = ContextVar("rpcnet check", default=None)
"""A function that a thread calls before it waits. It is only set while ``scatter``, the blocking client's parallel map,
runs a function of the application for one item.

It raises if that work was cancelled. Otherwise it remembers the mailbox, so that a cancellation can wake the thread.
"""


def new_mailbox() -> Mailbox:
    """Return a mailbox for the current thread."""
    return SimpleQueue() if current_turn() is None else TurnMailbox()


def now() -> float:
    """Return the time on which the deadlines of the current thread are based."""
    return perf_counter() if current_turn() is None else trio.current_time()


def deadline_after(timeout: float | None) -> float:
    """Return the deadline of a call that starts now: the end of its timeout, or the served call's earlier deadline."""
    # Inside `scatter`, refuse to start a call for work that was cancelled. There is no mailbox to remember yet.
    if (check := before_waiting.get()) is not None:
        check(None)
    until = NEVER if timeout is None else now() + timeout
    served = served_call.get()
    if served is None or served.deadline == NEVER or (run := serving_run.get()) is None:
        return until
    return min(until, now() + served.deadline - run.now())  # converted from the clock of the serving node


def check_not_finalizing() -> None:
    """Refuse a call that no other thread would ever make, as in ``__del__`` at the end of the program.

    Raises:
        Unavailable: Python is shutting down.
    """
    if sys.is_finalizing():
        message = "Python is shutting down and has stopped the client's thread: call earlier, for example with atexit"
        raise Unavailable(message)


def next_wait(until: float, mailbox: Mailbox | None = None) -> float:
    """Return for how many seconds this thread may sleep; 0 if the deadline has passed.

    This is also where a waiting thread notices a cancellation. ``mailbox`` is what it is going to sleep on.

    Raises:
        trio.Cancelled: the thread runs a handler whose call has been cancelled.
        Unavailable: Python is shutting down.
    """
    check_not_finalizing()
    if (check := before_waiting.get()) is not None:
        check(mailbox)
    left = max(until - now(), 0.0)
    if served_call.get() is None:
        # Outside a handler, only the main thread has to poll, because Python handles signals in that thread.
        return min(left, _POLL_INTERVAL if get_ident() == main_thread().ident else _MAX_WAIT)
    try:  # noqa: SIM105 - `suppress` would add three function calls to every nested call
        trio.from_thread.check_cancelled()
    except RuntimeError:
        pass  # this is not a thread of Trio: the handler has started it itself
    return min(left, _POLL_INTERVAL)


class ThreadBridge:
    """A Trio run, as other threads use it.

    Args:
        run: the run.
        clock: its clock, if that stands still while the whole program is suspended, as by Ctrl-Z or a debugger.
    """

    def __init__(self, run: ServingRun, clock: PausingClock | None = None) -> None:
        watch_collections()  # This makes `is_collecting` work, for `can_be_awaited`.
        self.token = run.token
        self.clock = clock
        self._run_soon = run.run_soon
        self._thread = run.thread
        self._pid = run.pid
        self._jobs: deque[Job] = deque()
        self._is_woken = False
        """Whether the run has already been asked to start the queued jobs."""

    def check(self) -> None:
        """Check that the current thread may wait for the run.

        Raises:
            RuntimeError: it would wait forever.
        """
        if get_ident() == self._thread:
            raise own_thread_error()
        if self.is_inherited:
            raise RuntimeError("this belongs to the parent process: after a fork, only clients and their stubs work")

    @property
    def can_be_awaited(self) -> bool:
        """Whether the run is sure to go on while the current thread waits.

        That is not certain during a garbage collection, as in a ``__del__``. The collection may have interrupted this
        thread anywhere, even while it holds a lock that the run needs.
        """
        return get_ident() != self._thread and not self.is_inherited and not is_collecting()

    @property
    def is_inherited(self) -> bool:
        """Whether the run belongs to a process from which this one was forked."""
        return os.getpid() != self._pid

    def submit(self, job: Job) -> None:
        """Start a job in the run."""
        self._jobs.append(job)
        if not self._is_woken:
            self._is_woken = True
            self.wake()

    def wake(self) -> None:
        """Make the run start the waiting jobs; if it has ended, they fail."""
        try:
            self._run_soon(self._start_jobs)
        except trio.RunFinishedError:
            self._is_woken = False
            with suppress(IndexError):  # other threads may do the same
                while True:
                    self._jobs.popleft().fail(closed_error())

    def run_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the run, unless that has ended or belongs to another process."""
        if not self.is_inherited:
            with suppress(trio.RunFinishedError):
                self._run_soon(function)

    def _start_jobs(self) -> None:
        """Start the queued jobs. This runs in the run, after :meth:`wake`."""
        # Clear the flag before looking at the queue. A job that is submitted from now on then wakes the run again, so
        # the loop only needs to take the jobs that are already there.
        self._is_woken = False
        for _ in range(len(self._jobs)):
            try:
                job = self._jobs.popleft()
            except IndexError:  # the run is ending, and a thread has taken the rest
                return
            try:
                if not job.is_over:
                    job.start()
            except Exception as error:  # noqa: BLE001 - the waiting thread gets it
                job.fail(error)


class TurnBridge(ThreadBridge):
    """The bridge in a simulation. A thread reaches the run through its turn, that is, the task that waits for it."""

    def wake(self) -> None:
        self.run_soon(self._start_jobs)

    def run_soon(self, function: Callable[[], object]) -> None:
        if (turn := current_turn()) is not None:
            turn.run_soon(function)

    def check(self) -> None:
        super().check()
        if current_turn() is None:
            raise RuntimeError("a thread that the application has started itself cannot make calls in a simulation")


@attrs.define
class _ForeignCall:
    """Stands in for a served call, when a handler calls through a client that has a run of its own.

    The served call's deadline is a time on the node's clock, which means nothing in that other run. So the stand-in has
    no deadline. The limit still applies, because :func:`deadline_after` has made it a part of the job's own deadline.
    """

    context: Any
    """What the application sees of the served call, such as its caller and its metadata."""
    deadline: float = NEVER


class Job:
    """Something that a run does for a thread. Subclasses implement :meth:`start`.

    Args:
        bridge: the way into the run.
        name: what it does, for errors.
        until: its deadline.
        mailbox: wakes the thread; by default a new one.
    """

    on_end: Callable[[], object] | None = None
    """Called in either thread when the job has an outcome, before the waiting thread is woken."""

    def __init__(self, bridge: ThreadBridge, name: str, until: float, mailbox: Mailbox | None = None) -> None:
        self.bridge = bridge
        self.name = name
        # With a `PausingClock`, time for which the whole program is suspended does not count. So subtract the total of
        # all pauses so far. The property `until` adds the total again, which by then includes any pause during the job.
        self._until = until if bridge.clock is None else until - bridge.clock.paused()
        self.mailbox: Mailbox = mailbox or new_mailbox()
        self.is_over = False
        """Whether the job has an outcome, or the thread has given up on it."""
        self.value: Any = None
        self.error: BaseException | None = None
        self._context = copy_context()
        self._turn = current_turn()
        self._scope: trio.CancelScope | None = None
        """Cancels the job's task, if it has one."""

    @property
    def until(self) -> float:
        """The deadline, which a suspension of the whole program may postpone; see ``_pauses.py``."""
        return self._until if self.bridge.clock is None else self._until + self.bridge.clock.paused()

    # --- in the calling thread

    def run(self) -> Any:
        """Start the job, wait for it and return its result. If the wait is interrupted, the job is cancelled."""
        try:
            self.bridge.submit(self)
            while not self.is_over:
                self.wait()
        except BaseException:
            self.cancel()
            self.error = None  # The job may have failed meanwhile, but the interruption is raised instead.
            raise
        return self.result()

    def wait(self) -> None:
        """Wait for the next message, and call it if it is a function. At the deadline, end the job."""
        try:
            message = self.mailbox.get(timeout=min(next_wait(self.until, self.mailbox), _SHORT_WAIT))
        except Empty:
            message = self._wait_longer  # called below, so that its errors do not get `Empty` as their context
        if message is not None:
            message()

    def _wait_longer(self) -> None:
        """Go on waiting. If this thread runs a handler, tell its node meanwhile.

        The awaited call may lead back to that node, which must then give it a thread even if all are in use.
        """
        with while_calling.get()():  # The variable holds a function that returns a context manager.
            message = self._next_message()
        if message is not None:
            message()

    def _next_message(self) -> Callable[[], object] | None:
        """Return the next message; None if the job is over first. At the deadline, fail and cancel the job."""
        while not self.is_over:
            seconds = next_wait(self.until, self.mailbox)
            with suppress(Empty):
                return self.mailbox.get(timeout=seconds)
            if not seconds:  # the deadline has passed
                self.fail(self._timeout())
                self.cancel()
        return None

    def cancel(self) -> None:
        """Cancel the job, without waiting for that."""
        self.is_over = True
        if not self.bridge.is_inherited:
            self.bridge.run_soon(self.stop)
            # Ctrl-C may have interrupted `submit` after it set `_is_woken`. Then no other thread would wake the run.
            self.bridge.wake()

    def result(self) -> Any:
        """Return the result of a job that is over, or raise its error."""
        # The traceback of the raised error will refer to this job. So the job forgets the error, to avoid a cycle.
        error = self.error
        self.error = None
        if error is None:
            return self.value
        try:
            raise error
        finally:
            del error  # its traceback refers to this frame

    # --- in either thread

    def succeed(self, value: object) -> None:
        """End the job with a result, unless it is over."""
        if not self.is_over:
            self.value = value
            self._end()

    def fail(self, error: BaseException) -> None:
        """End the job with an error, unless it is over."""
        # Drop the variables of rpcnet's own frames from the traceback. For an `Internal` error, remove those frames
        # entirely: the error was caused in another process, so they say nothing about it.
        clear_own_frames(error)
        if isinstance(error, Internal):
            drop_own_frames(error)
        if not self.is_over:
            self.error = _as_timeout(error) if type(error) is DeadlineExceeded else error
            self._end()

    def _end(self) -> None:
        self.is_over = True
        if self.on_end is not None:
            self.on_end()
        self.mailbox.put(None)

    def _timeout(self) -> CallTimeout:
        return CallTimeout(f"the deadline passed before {self.name} had finished")

    # --- in the run

    def start(self) -> None:
        """Begin the work, which must lead to :meth:`succeed` or :meth:`fail`."""
        raise NotImplementedError

    def stop(self) -> None:
        """Cancel the work."""
        if self._scope is not None:
            self._scope.cancel(reason="the calling thread has stopped waiting")

    def deadline(self) -> float:
        """Return the deadline in Trio time."""
        if self._turn is not None:
            return self.until  # a simulation has only one clock
        return trio.current_time() + self.until - perf_counter()

    def start_task(self, function: Callable[[], Awaitable[object]]) -> None:
        """Finish the job in a task, which has the context variables of the calling thread."""
        self._scope = trio.CancelScope(deadline=self.deadline())
        run = partial(self._run, function, self._scope)
        try:
            if self._turn is None or (nursery := self._turn.task.parent_nursery) is None:
                trio.lowlevel.spawn_system_task(run, name=self.name, context=self._context)
            else:  # in a simulation, the task must end with the simulated process of its thread
                self._context.copy().run(nursery.start_soon, run, name=self.name)
        except RuntimeError:  # the run is ending
            self.stop()
            self.fail(closed_error())

    async def _run(self, function: Callable[[], Awaitable[object]], scope: trio.CancelScope) -> None:
        """Be the job's task: await the function, and end the job with its outcome."""
        try:
            with scope:
                self._hide_foreign_deadline()
                self.succeed(await function())
            self.fail(self._timeout())  # this only has an effect if the scope's deadline has ended the function
        except trio.Cancelled:
            self.fail(closed_error())
            raise
        except BaseException as error:  # noqa: BLE001 - the waiting thread gets it
            self.fail(error)

    def _hide_foreign_deadline(self) -> None:
        """If the calling thread serves a call of another run, replace that call with a :class:`_ForeignCall`."""
        served = served_call.get()
        run = serving_run.get()
        make_context = call_maker.get()  # This creates what `rpcnet.current_call()` returns for a served call.
        if served is not None and (run is None or run.token is not self.bridge.token):
            served_call.set(_ForeignCall(None if make_context is None else make_context(served)))


class BridgedTask(Job):
    """A job that runs an async function."""

    def __init__(
        self,
        bridge: ThreadBridge,
        name: str,
        until: float,
        function: Callable[[], Awaitable[object]],
        mailbox: Mailbox | None = None,
    ) -> None:
        super().__init__(bridge, name, until, mailbox)
        self._function = function

    def start(self) -> None:
        self.start_task(self._function)
        del self._function  # it holds the arguments


def own_thread_error() -> RuntimeError:
    """Return the error of a call that would wait for its own thread."""
    return RuntimeError("a blocking call would stop the event loop that has to make it: use an async client")


def closed_error() -> Unavailable:
    """Return the error of a call whose client or node has stopped."""
    return Unavailable("the client has been closed")


def _as_timeout(error: DeadlineExceeded) -> CallTimeout:
    """Return the same error as a ``CallTimeout``, so that a timeout has one class, whichever side notices it first."""
    timeout = CallTimeout(error.message)
    vars(timeout).update(vars(error))
    return timeout
