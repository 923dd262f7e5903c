"""Synchronous functions in a simulation: instead of in a thread, they run inline after a delay.

The rules of this file:

* This applies to functions passed to the environment, and to all uses of ``trio.to_thread``, such as a handler, Trio's
  file functions or asyncio's executor: a real thread would take real time, which does not exist in virtual time.
* After its delay, a function runs in the only thread, at one instant of virtual time. So it sees the state of that
  instant, and real time does not affect the order of anything.
* A thread cannot be interrupted, and neither can the delay: a cancelled caller waits for its end, the function runs,
  and ``trio.from_thread.check_cancelled()`` raises in it.
* A function that exchanges values with Trio cannot run inline, because it waits in between. It gets a thread, and the
  two take turns: the thread only runs while the event loop waits for it, after a delay each time. Once a
  node has values that are loaded on demand, every plain handler of the run may have to wait, and gets such a thread.
* ``trio.from_thread.run`` and ``run_sync`` need a thread to wait in. They raise RuntimeError, as in Trio's own thread,
  with a note that explains why.
* A function passed to ``trio.to_thread`` belongs to the calling task: its delay is measured by the clock of that node,
  it pauses with the node, and it does not run if the node is killed. An abandoned function still runs, and the nursery
  of the task waits for its delay.
"""

from __future__ import annotations

import contextvars
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, NoReturn, TypeVar

import trio
from outcome import Error, Outcome, Value, acapture, capture

from rpcnet._util.threads import Portal, turn_portal
from rpcnet._util.trio_internals import set_thread_state, thread_state, threads_started_by

T = TypeVar("T")
_WHY = (
    "in a simulation a plain function runs in the thread of Trio itself, so that nothing depends on threads: "
    "trio.from_thread.check_cancelled works in it, trio.from_thread.run and run_sync do not"
)


@contextmanager
def no_threads(seconds: Callable[[], float | None]) -> Iterator[None]:
    """Run functions inline instead of in Trio's threads inside the block, each after a delay.

    Args:
        seconds: returns the delay in virtual time if the current task is in a simulation. Otherwise it returns None,
            and a thread is started.
    """

    def start(function: Callable[[], T], deliver: Callable[[Outcome[T]], object], name: str | None = None) -> None:
        needed = seconds()
        nursery = trio.lowlevel.current_task().parent_nursery
        if needed is None or nursery is None:
            trio.lowlevel.start_thread_soon(function, deliver, name)
        else:
            nursery.start_soon(_run_later, needed, function, deliver, name=name)

    with threads_started_by(start):
        yield


async def _run_later(seconds: float, function: Callable[[], T], deliver: Callable[[Outcome[T]], object]) -> None:
    try:
        with trio.CancelScope(shield=True):
            await trio.sleep(seconds)
    except trio.Cancelled as killed:
        deliver(Error(killed))
        raise
    result = capture(function)
    if isinstance(result, Error):
        _explain(result.error)
    deliver(result)


def _explain(error: BaseException) -> None:
    if isinstance(error, RuntimeError) and "call it from a thread" in str(error) and not hasattr(error, "__notes__"):
        error.add_note(_WHY)


async def run_inline(
    function: Callable[..., T], *args: Any, seconds: float, limiter: trio.CapacityLimiter | None = None
) -> T:
    """Wait for a delay, then run a function inline, and return its result. A checkpoint.

    Args:
        function: the function to run.
        *args: its arguments.
        seconds: the delay in virtual time.
        limiter: limits how many functions run at a time, including those in their delay.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    limiter = limiter or trio.to_thread.current_default_thread_limiter()
    place = object()
    await limiter.acquire_on_behalf_of(place)
    try:
        with trio.CancelScope(shield=True):
            await trio.sleep(seconds)
        with _as_in_thread(await _cancellation_check()):
            return contextvars.copy_context().run(_called, function, *args)
    finally:
        limiter.release_on_behalf_of(place)


async def run_in_turns(
    function: Callable[[Portal], T], *, seconds: Callable[[], float], limiter: trio.CapacityLimiter | None = None
) -> T:
    """Run a function that takes a portal in a thread, which takes turns with the event loop. A checkpoint.

    Args:
        function: the function to run.
        seconds: returns the delay in virtual time before each turn of the thread.
        limiter: limits how many functions run at a time.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    limiter = limiter or trio.to_thread.current_default_thread_limiter()
    portal = _TurnPortal()
    await limiter.acquire_on_behalf_of(portal)
    try:
        context = contextvars.copy_context()
        context.run(turn_portal.set, portal)
        trio.lowlevel.start_thread_soon(lambda: portal.begin(lambda: context.run(function, portal)), portal.asked.put)
        answer: Outcome[Any] = Value(None)
        while True:
            try:
                with trio.CancelScope(shield=True):
                    await trio.sleep(seconds())
            except trio.Cancelled as killed:  # its node has crashed
                answer = Error(killed)
            portal.answers.put((thread_state(await _cancellation_check(), _NoToken()), answer))
            asked = portal.asked.get()  # the turn of the thread: meanwhile, the event loop stands still
            if isinstance(asked, Outcome):
                result: T = asked.unwrap()
                return result
            answer = await acapture(asked)
    finally:
        limiter.release_on_behalf_of(portal)


class _NoToken:
    """Rejects ``trio.from_thread.run``, which would wait for an event loop that stands still."""

    def run_sync_soon(self, *_: object) -> NoReturn:
        raise RuntimeError(_WHY)


class _TurnPortal:
    """The portal of a thread that takes turns with the event loop."""

    def __init__(self) -> None:
        self.asked: SimpleQueue[Any] = SimpleQueue()
        """An async function to run for the thread, or its outcome."""
        self.answers: SimpleQueue[tuple[dict[str, Any], Outcome[Any]]] = SimpleQueue()
        """Trio's data for the thread, and the answer to what it asked."""

    def begin(self, function: Callable[[], T]) -> T:
        try:
            self._wait()
            return function()
        finally:
            set_thread_state({})

    def run(self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        async def asked() -> T:
            return await function(*args)

        self.asked.put(asked)
        result: T = self._wait()
        return result

    def run_soon(self, function: Callable[[], object]) -> None:
        async def asked() -> None:
            function()

        self.run(asked)

    def _wait(self) -> Any:
        data, answer = self.answers.get()
        set_thread_state(data)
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


@contextmanager
def _as_in_thread(check_cancelled: Callable[[], None]) -> Iterator[None]:
    set_thread_state(thread_state(check_cancelled, trio.lowlevel.current_trio_token()))
    try:
        yield
    except RuntimeError as error:
        _explain(error)
        raise
    finally:
        set_thread_state({})


def _called(function: Callable[..., T], *args: Any) -> T:
    result = function(*args)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(f"expected a plain function, but {function!r} is asynchronous")
    return result
