"""Synchronous functions in a simulation: their threads take turns with the event loop, in virtual time.

The rules of this file:

* A thread only runs while the event loop waits for it, so real time does not affect the order of anything. It may
  therefore use the run, for example to read ``trio.current_time()``.
* A turn ends at ``time.sleep``, at a lock that is taken (``memory_locks.py``), and whenever the thread needs Trio, as
  for a call or a value of a stream. A seeded delay comes before the first turn, and after each use of Trio.
* A thread cannot be interrupted, and neither can its delays: a cancelled caller waits for their end, and
  ``trio.from_thread.check_cancelled()`` raises in the function.
* A thread belongs to the calling task: its delays are measured by the clock of that node, and it pauses and dies with
  the node. An abandoned function still runs, and the nursery of the task waits for it.
* Outside of programs, functions for ``trio.to_thread`` get no thread. They run inline after their delay, as released
  tests expect, and ``trio.from_thread.run`` raises RuntimeError in them.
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
from typing import Any, NoReturn, TypeVar

import trio
from outcome import Error, Outcome, Value, acapture, capture

from rpcnet._util.threads import Portal, current_turn, set_turn
from rpcnet._util.trio_internals import lend_run, set_thread_state, thread_state, threads_started_by

from .memory_locks import locks_take_turns
from .patching import replaced

T = TypeVar("T")
_WHY = (
    "in a simulation a plain function runs in the thread of Trio itself if it is passed to trio.to_thread, so "
    "trio.from_thread.run and run_sync fail in it; they work in programs from spawn(), and with strict=True"
)


class SimulatedThreads:
    """The threads of one run."""

    def __init__(self) -> None:
        self.running: int | None = None
        """The id of the thread whose turn it is."""
        self.unfinished: dict[_Turns, None] = {}
        """The functions that have had a turn, and may hold locks."""
        self._loop = threading.get_ident()
        self._patches = ExitStack()
        self._watches_locks = self._is_starting = False

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Let sleeps, locks and ``trio.from_thread`` end turns inside the block."""
        with (
            self._patches,
            replaced(time, "sleep", current_turn, lambda turn, seconds: turn.sleep(seconds)),
            replaced(trio.from_thread, "run", current_turn, _run_from_thread),
            replaced(trio.from_thread, "run_sync", current_turn, _run_sync_from_thread),
        ):
            yield

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Let the event loop really wait inside the block, because a new thread reports its start through a lock."""
        self._is_starting = True
        try:
            yield
        finally:
            self._is_starting = False

    def suspend(self, turns: _Turns) -> None:
        """Note that a function waits for its next turn. Until the first one does, no lock needs watching."""
        self.unfinished[turns] = None
        if not self._watches_locks:
            self._watches_locks = True
            self._patches.enter_context(locks_take_turns(self._give_way))

    def _give_way(self, seconds: float) -> bool:
        """Let the threads run that may hold a lock; return False if there are none."""
        if (turn := current_turn()) is not None:
            if all(other is turn and not other.waits_for_loop for other in self.unfinished):
                return False
            turn.sleep(seconds)
            return True
        if self._is_starting:
            return False
        # A blocked event loop stops virtual time, so the holder would never wake up by itself.
        return threading.get_ident() == self._loop and sum(each.wake() for each in list(self.unfinished)) > 0


threads_of_run: trio.lowlevel.RunVar[SimulatedThreads | None] = trio.lowlevel.RunVar("rpcnet simulated threads", None)


def let_thread_wait() -> None:
    """Let locks end the turns of the current thread, because it has given work to a loop that may release one."""
    if isinstance(turn := current_turn(), _Turns) and (threads := threads_of_run.get()) is not None:
        turn.waits_for_loop = True
        threads.suspend(turn)


def _run_from_thread(turn: Portal, function: Callable[..., Awaitable[T]], *args: Any, **_token: object) -> T:
    return turn.run(function, *args)


def _run_sync_from_thread(turn: Portal, function: Callable[..., T], *args: Any, **_token: object) -> T:
    async def call() -> T:
        return function(*args)

    return turn.run(call)


# --- trio.to_thread


@contextmanager
def no_threads(seconds: Callable[[], float | None], takes_turns: Callable[[], bool] = bool) -> Iterator[None]:
    """Simulate the threads of ``trio.to_thread`` inside the block.

    Args:
        seconds: returns the delay in virtual time if the current task is in a simulation. Otherwise it returns None,
            and an ordinary thread is started.
        takes_turns: returns whether the function gets a thread that takes turns, instead of running inline.
    """

    def start(function: Callable[[], T], deliver: Callable[[Outcome[T]], object], name: str | None = None) -> None:
        needed = seconds()
        nursery = trio.lowlevel.current_task().parent_nursery
        if needed is None or nursery is None:
            trio.lowlevel.start_thread_soon(function, deliver, name)
        else:
            nursery.start_soon(_run_for_trio if takes_turns() else _run_later, needed, function, deliver, name=name)

    with threads_started_by(start):
        yield


async def _run_for_trio(seconds: float, function: Callable[[], T], deliver: Callable[[Outcome[T]], object]) -> None:
    deliver(await acapture(_Turns(function, sets_state=False).finish, lambda: seconds))


async def _run_later(seconds: float, function: Callable[[], T], deliver: Callable[[Outcome[T]], object]) -> None:
    try:
        with trio.CancelScope(shield=True):
            await trio.sleep(seconds)
    except trio.Cancelled as killed:
        deliver(Error(killed))
        raise
    result = capture(function)
    if isinstance(result, Error) and "call it from a thread" in str(result.error):
        result.error.add_note(_WHY)
    deliver(result)


# --- turns


async def run_plain(
    function: Callable[..., T], *args: Any, seconds: float, limiter: trio.CapacityLimiter | None = None
) -> T:
    """Run a function that needs no portal, with a constant delay; see :func:`run_in_turns`."""
    result = await run_in_turns(lambda _: function(*args), seconds=lambda: seconds, limiter=limiter)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(f"expected a plain function, but {function!r} is asynchronous")
    return result


async def run_in_turns(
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
    place = object()
    context = contextvars.copy_context()
    await limiter.acquire_on_behalf_of(place)
    try:
        turns: _Turns = _Turns(lambda: context.run(function, turns), sets_state=True)
        result: T = await turns.finish(seconds)
        return result
    finally:
        limiter.release_on_behalf_of(place)


class _NoToken:
    """Rejects Trio's own ``from_thread.run``, which would wait for an event loop that stands still."""

    def run_sync_soon(self, *_: object) -> NoReturn:
        raise RuntimeError("in a simulation, call trio.from_thread.run by this full name, instead of importing it")


class _Turns:
    """A function in a thread that takes turns with the event loop, and its portal; see ``Turn``.

    Args:
        function: the function.
        sets_state: whether ``trio.from_thread.check_cancelled`` has to be set up; ``trio.to_thread`` does it itself.
    """

    def __init__(self, function: Callable[[], object], *, sets_state: bool) -> None:
        self.task = trio.lowlevel.current_task()
        self.waits_for_loop = False
        self._unstarted = [function]
        self._sets_state = sets_state
        self._threads = threads_of_run.get()
        self._requests: SimpleQueue[Any] = SimpleQueue()
        self._answers: SimpleQueue[Outcome[Any]] = SimpleQueue()
        self._request: Any = None
        """What ended the last turn: an async function to run, seconds to sleep, or the outcome."""
        self._state: dict[str, Any] = {}
        self._sleep: trio.CancelScope | None = None

    # --- in the event loop

    async def finish(self, seconds: Callable[[], float]) -> Any:
        """Give the thread its turns, and return its result."""
        try:
            while not isinstance(self._request, Outcome):
                is_sleep = isinstance(self._request, float)
                answer = await acapture(self._request) if callable(self._request) else Value(None)
                try:
                    with trio.CancelScope(shield=True) as scope:
                        self._sleep = scope if is_sleep else None
                        await trio.sleep(self._request if is_sleep else seconds())
                except trio.Cancelled as killed:  # its process is dead, and the run is ending
                    answer = Error(killed)
                self._sleep = None
                if not scope.cancel_called:
                    self._state = thread_state(await _cancellation_check(), _NoToken())
                    self._give_turn(answer)
            return self._request.unwrap()
        finally:
            self._request = None

    def wake(self) -> bool:
        """Give the thread a turn now if it sleeps, and its process is alive; return whether it had one."""
        if self._sleep is None or not self._sleep.shield or not isinstance(self._request, float):
            return False
        self._sleep.cancel()
        self._give_turn(Value(None))
        return True

    def _give_turn(self, answer: Outcome[Any]) -> None:
        if self._unstarted:
            with nullcontext() if self._threads is None else self._threads.starting():
                trio.lowlevel.start_thread_soon(partial(lend_run(), self._begin), self._requests.put)
        self._answers.put(answer)
        self._request = self._requests.get()  # meanwhile, the event loop stands still
        if self._threads is not None:
            self._threads.running = None
            if isinstance(self._request, Outcome):
                self._threads.unfinished.pop(self, None)
            else:
                self._threads.suspend(self)

    # --- in the thread

    def _begin(self) -> object:
        function = self._unstarted.pop()
        set_turn(self)
        try:
            self._wait()
            return function()
        finally:
            set_turn(None)
            set_thread_state({})

    def run(self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        self._requests.put(partial(function, *args))
        result: T = self._wait()
        return result

    def run_soon(self, function: Callable[[], object]) -> None:
        _run_sync_from_thread(self, function)

    def sleep(self, seconds: float) -> None:
        if not seconds >= 0:
            raise ValueError("sleep length must be non-negative")
        self._requests.put(float(seconds))
        self._wait()

    def _wait(self) -> Any:
        answer = self._answers.get()
        if self._threads is not None:
            self._threads.running = threading.get_ident()
        if self._sets_state:
            set_thread_state(self._state)
        return answer.unwrap()


async def _cancellation_check() -> Callable[[], None]:
    """Return a function that raises what a checkpoint would raise now; the next checkpoint raises it again."""
    pending = None
    try:
        await trio.lowlevel.checkpoint_if_cancelled()
    except trio.Cancelled as cancelled:
        pending = cancelled

    def check() -> None:
        if pending is not None:
            raise pending

    return check
