"""Runs synchronous functions in a simulation, in threads that take turns with the event loop.

A plain ``def`` handler runs in a thread. A free-running thread would make the run depend on real time. So a simulated
thread is a real thread that only runs while the event loop waits for it. Each such period is a *turn*. For example::

    event loop                                   thread
    waits for a seeded delay, in virtual time
    gives a turn, and blocks                     runs until `time.sleep(2)`, and blocks
    runs other tasks for 2 virtual seconds
    gives a turn, and blocks                     runs until the function returns
    returns the result to the calling task

The file has three parts:

* ``_Turns`` implements both sides of this picture, for one function. It is also the function's *portal*: the object
  through which the function calls into Trio. Inside the thread, ``current_turn()`` returns this object. In any other
  thread, including the event loop, it returns None.
* ``SimulatedThreads`` knows all such functions of a run. It replaces ``time.sleep``, ``trio.from_thread`` and the
  methods of locks, so that they end a turn instead of blocking the whole simulation.
* The entry points are ``run_in_turns`` and ``run_plain`` for rpcnet's own code, and ``no_threads`` for functions that
  the user passes to ``trio.to_thread``.

The rules of this file:

* Because the event loop stands still during a turn, the thread may safely read Trio's state, for example with
  ``trio.current_time()``.
* A turn ends when the thread calls ``time.sleep``, waits for a lock (``memory_locks.py``), or needs Trio, for example
  to make a call. The seeded delay comes before the first turn, and after each use of Trio.
* Like a real thread, a simulated thread cannot be interrupted. A cancelled caller waits until the function returns. The
  function can notice the cancellation with ``trio.from_thread.check_cancelled()``.
* A thread belongs to the task that waits for it. So the clock of that task's node measures its delays, and the thread
  pauses and dies with the node.
"""

from __future__ import annotations

import contextvars
import inspect
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from queue import SimpleQueue
from typing import Any, NoReturn

import trio
from outcome import Error, Outcome, Value, acapture

from rpcnet._util.concurrency.threads import Portal, current_turn, set_turn
from rpcnet._util.trio_internals import lend_run, set_thread_state, thread_state, threads_started_by

from .memory_locks import locks_take_turns
from .patching import replaced


class SimulatedThreads:
    """The simulated threads of one run."""

    def __init__(self) -> None:
        self.running: int | None = None
        """The id of the thread whose turn it is; None while the event loop runs.

        The watchdog (``testing/_watchdog.py``) reads this, to know which thread is stuck if a run hangs.
        """
        self.unfinished: dict[_Turns, None] = {}
        """The functions that have had a turn but have not returned, and so may hold locks."""
        self._loop_thread = threading.get_ident()
        self._patches = ExitStack()
        """Undoes the replacement of the methods of locks, at the end of the run."""
        self._watches_locks = False
        """Whether the methods of locks have been replaced."""
        self._is_starting = False
        """Whether the event loop is starting a thread."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Inside the block, let sleeps, locks and ``trio.from_thread`` end the turn of a simulated thread."""
        # `replaced` calls its last argument if `current_turn()` finds that the caller is a simulated thread, and passes
        # that thread's `_Turns` first. All other callers get the real function. Locks are replaced later, in `suspend`.
        with (
            self._patches,
            replaced(time, "sleep", current_turn, lambda turn, seconds: turn.sleep(seconds)),
            replaced(trio.from_thread, "run", current_turn, _run_from_thread),
            replaced(trio.from_thread, "run_sync", current_turn, _run_sync_from_thread),
        ):
            yield

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Mark the block in which the event loop starts a thread.

        ``Thread.start`` waits on a lock until the new thread runs. That wait must be real, and not wake other threads.
        """
        self._is_starting = True
        try:
            yield
        finally:
            self._is_starting = False

    def suspend(self, turns: _Turns) -> None:
        """Note that a function waits for its next turn, and may hold a lock meanwhile.

        Until this first happens, no lock can be held between turns. So the methods of locks are only replaced now.
        """
        self.unfinished[turns] = None
        if not self._watches_locks:
            self._watches_locks = True
            self._patches.enter_context(locks_take_turns(self._give_way))

    def _give_way(self, seconds: float) -> bool:
        """Let the simulated threads run, because the caller waits for a lock that one of them may hold.

        The caller is whichever code has failed to get the lock. ``memory_locks.py`` then tries the lock again if this
        returns True. False means that giving way cannot help, so that the caller should really wait.
        """
        if (caller := current_turn()) is not None:
            # The caller is a simulated thread. Sleeping only helps if one of these may release the lock meanwhile:
            # * Another simulated thread.
            # * An asyncio loop to which the caller has given work. `let_thread_wait` has then put the caller itself
            #   into `unfinished`, with `waits_for_loop` set.
            may_be_released = any(thread is not caller or thread.waits_for_loop for thread in self.unfinished)
            if not may_be_released:
                return False
            caller.sleep(seconds)
            return True
        if self._is_starting or threading.get_ident() != self._loop_thread:
            return False  # The event loop is starting a thread, or the caller is a thread outside of the simulation.
        # The caller is the event loop. While it blocks, virtual time stands still, so a sleeping holder of the lock
        # would never wake up by itself. Wake all sleeping threads early.
        were_woken = [thread.wake() for thread in list(self.unfinished)]
        return any(were_woken)


threads_of_run: trio.lowlevel.RunVar[SimulatedThreads | None] = trio.lowlevel.RunVar("rpcnet simulated threads", None)
"""The ``SimulatedThreads`` of the current Trio run; None outside ``rpcnet.testing.run``."""


def let_thread_wait() -> None:
    """Note that the current thread has given work to an asyncio loop, and may now wait on a lock for its result.

    Such a wait must end the thread's turn, even if there is no other thread, because otherwise the loop cannot run.
    """
    if isinstance(turn := current_turn(), _Turns) and (threads := threads_of_run.get()) is not None:
        turn.waits_for_loop = True
        threads.suspend(turn)


def _run_from_thread[T](turn: Portal, function: Callable[..., Awaitable[T]], *args: Any, **_token: object) -> T:
    """Replace ``trio.from_thread.run`` in a simulated thread. Its argument ``trio_token`` is ignored."""
    return turn.run(function, *args)


def _run_sync_from_thread[T](turn: Portal, function: Callable[..., T], *args: Any, **_token: object) -> T:
    """Replace ``trio.from_thread.run_sync`` in a simulated thread."""

    async def call() -> T:
        return function(*args)

    return turn.run(call)


# --- trio.to_thread


@contextmanager
def no_threads(
    seconds: Callable[[], float | None],
    start_task: Callable[..., object] = trio.Nursery.start_soon,
) -> Iterator[None]:
    """Inside the block, keep ``trio.to_thread`` from starting free-running threads for the tasks of a simulation.

    After a delay, the function runs in a simulated thread.

    Args:
        seconds: returns the delay in virtual time if the current task is in a simulation. Otherwise it returns None,
            and an ordinary thread is started.
        start_task: starts the task that runs the function. It gets the arguments of ``Nursery.start_soon``.
    """

    def start[T](function: Callable[[], T], deliver: Callable[[Outcome[T]], object], name: str | None = None) -> None:
        """Replace ``start_thread_soon``, with which Trio runs a function and passes its outcome to ``deliver``."""
        delay = seconds()
        nursery = trio.lowlevel.current_task().parent_nursery
        if delay is None or nursery is None:
            trio.lowlevel.start_thread_soon(function, deliver, name)
        else:
            # The function must still run if its caller abandons it. So it gets a task beside the caller's own task.
            start_task(nursery, partial(_run_in_simulated_thread, delay, function, deliver), name=name)

    with threads_started_by(start):
        yield


async def _run_in_simulated_thread[T](
    seconds: float, function: Callable[[], T], deliver: Callable[[Outcome[T]], object]
) -> None:
    """Run a function of ``trio.to_thread`` in turns, and deliver its outcome."""
    # `finish` asks for a delay at the start and after each use of Trio. It always gets the one that `no_threads` drew.
    deliver(await acapture(_Turns(function, sets_state=False).finish, lambda: seconds))


# --- turns


async def run_plain[T](
    function: Callable[..., T], *args: Any, seconds: float, limiter: trio.CapacityLimiter | None = None
) -> T:
    """Run a function that does not call into Trio, with a constant delay; see :func:`run_in_turns`."""
    result = await run_in_turns(lambda _: function(*args), seconds=lambda: seconds, limiter=limiter)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(f"expected a plain function, but {function!r} is asynchronous")
    return result


async def run_in_turns[T](
    function: Callable[[Portal], T], *, seconds: Callable[[], float], limiter: trio.CapacityLimiter | None = None
) -> T:
    """Run a function that takes a portal in a thread, which takes turns with the event loop. A checkpoint.

    Args:
        function: the function to run.
        seconds: returns the delay in virtual time before a turn of the thread.
        limiter: limits how many functions run at a time, including those in their delay.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    limiter = limiter or trio.to_thread.current_default_thread_limiter()
    borrower = object()  # This object holds the limiter's token, instead of the calling task.
    context = contextvars.copy_context()
    await limiter.acquire_on_behalf_of(borrower)
    try:
        # The function gets `turns` itself as its portal. The lambda only reads that variable once the thread runs.
        turns: _Turns = _Turns(lambda: context.run(function, turns), sets_state=True)
        result: T = await turns.finish(seconds)
        return result
    finally:
        limiter.release_on_behalf_of(borrower)


class _NoToken:
    """Stands in for the Trio token of a simulated thread, and raises when it is used.

    After ``from trio.from_thread import run``, a module has Trio's original function and not the replacement. That
    function would use the token to wait for the event loop, which stands still during a turn.
    """

    def run_sync_soon(self, *_: object) -> NoReturn:
        raise RuntimeError("in a simulation, call trio.from_thread.run by this full name, instead of importing it")


class _Turns:
    """One function in a simulated thread. It implements the protocol ``Turn`` of ``_util/concurrency/threads.py``.

    The two sides talk through two queues. The thread ends its turn by putting a *request* into one queue, and the event
    loop begins the next turn by putting the *answer* into the other. The type of a request says what it means:

    * An async function: the event loop should run it, and answer with its outcome.
    * A float: the thread sleeps for this many seconds.
    * An ``Outcome``: the function has ended with this result or error, and the thread needs no more turns.

    Between two turns, :meth:`finish` serves the request, and then lets virtual time pass: the requested sleep, or else
    the seeded delay. That wait is shielded, because a thread cannot be interrupted. It ends in one of three ways:

    1. The time has passed. ``finish`` gives the next turn.
    2. The thread sleeps, and the event loop blocks on a lock that the thread may hold. :meth:`wake` cancels the wait,
       and gives the next turn itself, because no task can run meanwhile. ``finish`` later finds its scope cancelled,
       gives no turn, and serves the thread's latest request.
    3. The thread's process is killed, as at the end of the run. ``testing/_killing.py`` removes the shield, so the wait
       raises ``Cancelled``. ``finish`` gives a turn in which the thread raises that error, so that it unwinds.

    Args:
        function: the function.
        sets_state: whether this class must set up the thread-local state that ``trio.from_thread.check_cancelled``
            needs. ``trio.to_thread`` does that itself.
    """

    def __init__(self, function: Callable[[], object], *, sets_state: bool) -> None:
        self.task = trio.lowlevel.current_task()
        self.waits_for_loop = False
        """Whether the thread has given work to an asyncio loop; see :func:`let_thread_wait`."""
        self._unstarted = [function]
        """Holds the function until the thread takes it out. So the list is empty once the thread has started."""
        self._sets_state = sets_state
        self._threads = threads_of_run.get()
        self._requests: SimpleQueue[Any] = SimpleQueue()
        self._answers: SimpleQueue[Outcome[Any]] = SimpleQueue()
        self._request: Any = None
        """The request that has ended the last turn; None before the first turn."""
        self._state: dict[str, Any] = {}
        """The thread-local state of Trio for the next turn."""
        self._sleep: trio.CancelScope | None = None
        """The scope in which the event loop waits out a sleep of the thread; None at other times."""

    # --- in the event loop

    async def finish(self, draw_delay: Callable[[], float]) -> Any:
        """Give the thread turns until its function ends, and return the result."""
        try:
            while not isinstance(self._request, Outcome):
                # If the thread has asked for an async function, run it.
                answer: Outcome[Any] = Value(None)
                is_sleep = isinstance(self._request, float)
                if callable(self._request):
                    answer = await acapture(self._request)

                # Let virtual time pass. The docstring of the class lists the three ways in which this wait ends.
                try:
                    with trio.CancelScope(shield=True) as scope:
                        self._sleep = scope if is_sleep else None
                        await trio.sleep(self._request if is_sleep else draw_delay())
                except trio.Cancelled as killed:
                    answer = Error(killed)  # This is raised in the thread, so that its function unwinds.
                self._sleep = None

                # Give the thread its next turn, with the state that `trio.from_thread` needs there.
                wake_gave_turn = scope.cancel_called
                if not wake_gave_turn:
                    self._state = thread_state(await _cancellation_check(), _NoToken())
                    self._give_turn(answer)
            return self._request.unwrap()
        finally:
            self._request = None  # An error's traceback refers to this object, so keeping the outcome makes a cycle.

    def wake(self) -> bool:
        """Give the thread a turn now, if it is sleeping and its process is alive. Return whether it had a turn."""
        # `_sleep` stays set until `finish` runs again, even if an earlier `wake` has led to another kind of request.
        if self._sleep is None or not isinstance(self._request, float):
            return False  # The thread is not sleeping.
        if not self._sleep.shield:
            # `finish` has shielded the sleep, and the shield is gone. Killing a process removes its shields, so this
            # thread belongs to a dead process, and must not run.
            return False
        self._sleep.cancel()
        self._give_turn(Value(None))
        return True

    def _give_turn(self, answer: Outcome[Any]) -> None:
        """Let the thread run, and block until it makes its next request. The first turn starts the thread."""
        if self._unstarted:
            # `lend_run` lets the thread use this Trio run. When `_begin` ends, its outcome becomes the last request.
            with nullcontext() if self._threads is None else self._threads.starting():
                trio.lowlevel.start_thread_soon(partial(lend_run(), self._begin), self._requests.put)
        self._answers.put(answer)
        self._request = self._requests.get()  # Meanwhile, the event loop stands still.
        if self._threads is not None:
            self._threads.running = None
            if isinstance(self._request, Outcome):
                self._threads.unfinished.pop(self, None)
            else:
                self._threads.suspend(self)

    # --- in the thread

    def _begin(self) -> object:
        """Wait for the first turn, and call the function. This is the main function of the thread."""
        function = self._unstarted.pop()
        set_turn(self)
        try:
            self._wait()
            return function()
        finally:
            set_turn(None)
            set_thread_state({})

    def run[T](self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """End the turn, let the event loop run an async function, and return its result in the next turn."""
        self._requests.put(partial(function, *args))
        result: T = self._wait()
        return result

    def run_soon(self, function: Callable[[], object]) -> None:
        """Call a plain function in the event loop. Unlike a real thread, a simulated thread waits for the call."""
        _run_sync_from_thread(self, function)

    def sleep(self, seconds: float) -> None:
        """End the turn, and return in the next turn, after this many virtual seconds."""
        if not seconds >= 0:  # This also rejects NaN.
            raise ValueError("sleep length must be non-negative")
        self._requests.put(float(seconds))
        self._wait()

    def _wait(self) -> Any:
        """Block until the next turn, and return the answer to the last request, or raise its error."""
        answer = self._answers.get()
        if self._threads is not None:
            self._threads.running = threading.get_ident()
        if self._sets_state:
            set_thread_state(self._state)
        return answer.unwrap()


async def _cancellation_check() -> Callable[[], None]:
    """Return a function that raises ``Cancelled`` if the current task is cancelled now.

    The thread gets that function as its ``trio.from_thread.check_cancelled``, for one turn. Catching the exception here
    loses nothing, because the task's next checkpoint raises it again.
    """
    pending = None
    try:
        await trio.lowlevel.checkpoint_if_cancelled()
    except trio.Cancelled as cancelled:
        pending = cancelled

    def check() -> None:
        if pending is not None:
            raise pending

    return check
