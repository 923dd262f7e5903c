"""Runs plain functions in threads, and rejects calls that come from the wrong thread or event loop.

A function in a thread can get a :class:`Portal`, through which it runs code in the Trio task that waits for it.

The file offers four things:

* :func:`run_in_thread`, :func:`run_with_portal` and :func:`run_abandonable` run a function in a thread.
* :func:`run_from_thread` and :func:`current_run_soon` are the way back, from a thread into Trio.
* :func:`set_thread_runner`, :func:`set_portal_runner` and :class:`Turn` let a simulation replace real threads.
* :func:`check_run` and the functions around it find out in which thread and event loop the current code runs.

A *runner* is the function that really starts the thread. Each run of Trio has two, and both can be replaced::

                    is used by          is replaced by                       is still the default if
    thread runner   `run_in_thread`     installing any `Environment`         `uses_trio_threads()`
    portal runner   `run_with_portal`   a simulation (`rpcnet.testing`)      `has_real_threads()`

The default thread runner is ``trio.to_thread.run_sync``. The default portal runner calls :func:`run_in_thread`.

The rules of this file:

* A simulated thread takes *turns* with the event loop: it only runs while the loop waits for it.
* Anything that a program opens, such as a node, belongs to the Trio run that opened it. Using it from elsewhere would
  wake tasks in the wrong run, so such a use is rejected before it has changed anything.
* A thread has only one run of Trio at a time, so comparing threads identifies the run, and costs almost nothing. An
  asyncio task in the same thread, as with trio-asyncio, is detected without importing asyncio.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from threading import get_ident, local
from typing import Any, Protocol

import trio
from outcome import Outcome, capture

from rpcnet._util.context import RunSoon, ServingRun
from rpcnet._util.tracebacks import clear_own_frames
from rpcnet._util.trio_internals import is_worker_thread, runs_inline

from .home_thread import HomeThread

ThreadRunner = Callable[..., Awaitable[Any]]
"""Takes a function, its arguments, and keyword options such as ``limiter``, and runs the function in a thread."""
ThreadSource = trio.CapacityLimiter | HomeThread
"""Where a function gets its thread: from Trio's pool under a limiter, or one particular thread (``home_thread.py``)."""
_runner: trio.lowlevel.RunVar[ThreadRunner] = trio.lowlevel.RunVar("rpcnet threads", trio.to_thread.run_sync)
"""The thread runner, which runs the functions of :func:`run_in_thread`."""
_modules = sys.modules
_SIMULATED_LOOP = "rpcnet.testing._asyncio_loop"
"""The module of the simulated asyncio loop. Unless it has been imported, no such loop exists."""


class Portal(Protocol):
    """How a function in a thread uses the Trio task that waits for it."""

    def run[T](self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run an async function in the task, and return its result.

        Raises:
            trio.Cancelled: the task is cancelled.
        """
        ...

    def run_soon(self, function: Callable[[], object]) -> None:
        """Run a plain function in the event loop soon, without waiting for it."""
        ...


class PortalRunner(Protocol):
    """Runs a function that takes a portal."""

    def __call__[T](self, function: Callable[[Portal], T], *, limiter: trio.CapacityLimiter | None) -> Awaitable[T]:
        """Run the function in a thread, and return its result."""


async def run_in_thread[T](function: Callable[..., T], *args: Any, limiter: trio.CapacityLimiter | None = None) -> T:
    """Run a plain function without blocking the event loop, and return its result. A checkpoint.

    Cancelling waits until the function returns; it can notice with ``trio.from_thread.check_cancelled()``.
    """
    return await run_without_cycles(_runner.get(), function, *args, limiter=limiter)


async def run_without_cycles[T](runner: ThreadRunner, function: Callable[..., T], *args: Any, **options: Any) -> T:
    """Run a function in a thread, without leaving a reference cycle if it raises.

    An error that passed through Trio's frames would form a cycle with them. So the thread neither returns nor raises
    the function's outcome. It appends the outcome to a list, from which the waiting task takes it.
    """
    outcomes: list[Outcome[T]] = []
    is_awaited = True

    def run(*args: Any) -> None:
        outcomes.append(capture(function, *args))
        if not is_awaited:
            drop()

    def drop() -> None:
        # If the wait was cancelled, nobody takes the outcome. Free it, and for an error also the variables of rpcnet's
        # frames in its traceback. The thread and the task both call this, because either may be the last to finish.
        with suppress(IndexError):  # The outcome has been taken, or does not exist yet.
            clear_own_frames(getattr(outcomes.pop(), "error", None))

    try:
        await runner(run, *args, **options)
        return outcomes.pop().unwrap()
    finally:
        is_awaited = False
        drop()


def uses_trio_threads() -> bool:
    """Return whether the thread runner is still Trio's own, so that code may bypass :func:`run_in_thread`."""
    return _runner.get() is trio.to_thread.run_sync


class _TrioPortal:
    """The portal of a real thread."""

    def __init__(self) -> None:
        self.run = trio.from_thread.run
        self.run_soon = trio.lowlevel.current_trio_token().run_sync_soon


async def _run_with_trio_portal[T](function: Callable[[Portal], T], *, limiter: trio.CapacityLimiter | None) -> T:
    return await run_in_thread(function, _TrioPortal(), limiter=limiter)


_portal_runner: trio.lowlevel.RunVar[PortalRunner] = trio.lowlevel.RunVar("rpcnet portals", _run_with_trio_portal)


async def run_with_portal[T](function: Callable[[Portal], T], *, limiter: ThreadSource | None = None) -> T:
    """Run a plain function that exchanges values with Trio while it runs in a thread; return its result. A checkpoint.

    The function gets a :class:`Portal`, and can be cancelled as with :func:`run_in_thread`.

    Without a limiter, the function starts immediately, instead of waiting for Trio's default limiter. The function may
    wait for other functions that need a thread, so it could deadlock if such functions filled the default limiter.
    """
    if isinstance(limiter, HomeThread):
        await trio.lowlevel.checkpoint_if_cancelled()
        return await run_without_cycles(limiter.run, function, _TrioPortal())
    return await _portal_runner.get()(function, limiter=limiter or trio.CapacityLimiter(1))


def has_real_threads() -> bool:
    """Return whether threads run beside the event loop. That is so unless a simulation has set the portal runner."""
    return _portal_runner.get() is _run_with_trio_portal


_run_soon: trio.lowlevel.RunVar[RunSoon | None] = trio.lowlevel.RunVar("rpcnet calls from threads", None)


def set_run_soon(run_soon: RunSoon) -> None:
    """Set what :func:`current_run_soon` returns in this run of Trio; see ``_net/thread_calls.py``."""
    _run_soon.set(run_soon)


def current_run_soon() -> RunSoon:
    """Return a function with which other threads can have a function called in the current run.

    This is rpcnet's own queue, which takes no lock, if the run has one. Otherwise it is Trio's ``run_sync_soon``.
    """
    return _run_soon.get() or trio.lowlevel.current_trio_token().run_sync_soon


def current_serving_run() -> ServingRun:
    """Return the current run of Trio, as the threads of a service need it."""
    token = trio.lowlevel.current_trio_token()
    now = trio.lowlevel.current_clock().current_time
    return ServingRun(token, now, get_ident(), os.getpid(), has_real_threads(), current_run_soon())


async def run_abandonable[T](function: Callable[[Portal], T]) -> T:
    """Run a function that takes a portal in a real thread; if the task is cancelled, it does not wait. A checkpoint.

    The thread may outlive the task, so this portal differs from the usual :class:`Portal`: Trio runs its functions in
    system tasks, and they are not cancelled with the waiting task.
    """
    run = partial(function, _TrioPortal())
    limiter = trio.CapacityLimiter(1)
    return await run_without_cycles(trio.to_thread.run_sync, run, abandon_on_cancel=True, limiter=limiter)


class Turn(Portal, Protocol):
    """The portal of a simulated thread, and its only way to wait."""

    task: trio.lowlevel.Task
    """The task that waits for the thread."""

    def sleep(self, seconds: float) -> None:
        """Let virtual time pass."""


class _ThreadData(local):
    turn: Turn | None = None


_this_thread = _ThreadData()


def current_turn() -> Turn | None:
    """Return the portal of this thread if it takes turns with the event loop of a simulation."""
    return _this_thread.turn


def set_turn(turn: Turn | None) -> None:
    """Set what :func:`current_turn` returns in this thread."""
    _this_thread.turn = turn


def run_from_thread[T](function: Callable[[], Awaitable[T]], token: trio.lowlevel.TrioToken) -> T:
    """Run an async function from any thread: in the task that waits for the thread, or else in a new task.

    In a thread of ``trio.to_thread``, Trio uses the waiting task if it gets no token. Any other thread needs the token.
    """
    if (portal := current_turn()) is not None:
        return portal.run(function)
    return trio.from_thread.run(function, trio_token=None if is_worker_thread() else token)


def set_portal_runner(runner: PortalRunner) -> None:
    """Use ``runner`` for functions that take a portal in this run of Trio from now on."""
    _portal_runner.set(runner)


def set_thread_runner(runner: ThreadRunner) -> None:
    """Use ``runner`` for plain functions in this run of Trio from now on."""
    _runner.set(runner)


def enter_run() -> int:
    """Return the id of the current thread, for an object that is being opened and will call :func:`check_run` later.

    Raises:
        RuntimeError: this is not a Trio task; the message says what to use instead.
    """
    if in_asyncio_task():
        raise RuntimeError(f"this is an asyncio task, and rpcnet runs in Trio: {_for_asyncio()}")
    if not trio.lowlevel.in_trio_task():
        raise RuntimeError("rpcnet runs in Trio: start the program with trio.run(main)")
    return get_ident()


def check_run(thread: int) -> None:
    """Check that something is used in a Trio task, in the thread of the run that opened it.

    Raises:
        RuntimeError: it is used from elsewhere; the message explains the right way.
    """
    if get_ident() != thread or ("asyncio" in _modules and in_asyncio_task()):
        raise _misplaced(thread)


def check_thread(thread: int) -> None:
    """Check only the thread, for functions that never wait, which asyncio may call in the thread of the run.

    Raises:
        RuntimeError: it is used from elsewhere; the message explains the right way.
    """
    if get_ident() != thread:
        raise _misplaced(thread)


def in_asyncio_task() -> bool:
    """Whether the current code runs in an asyncio task.

    Each library can run inside the other, and the innermost task counts. So this is false in a Trio task whose run is a
    guest of asyncio, and true in an asyncio task that trio-asyncio or the simulated loop runs inside a Trio task.
    """
    if "trio_asyncio" not in _modules and _SIMULATED_LOOP not in _modules and trio.lowlevel.in_trio_task():
        return False  # Only trio-asyncio and the simulated loop run asyncio tasks inside a Trio task.
    asyncio: Any = _modules.get("asyncio")
    try:
        loop = asyncio._get_running_loop()  # noqa: SLF001 - documented, in spite of its name
        return loop is not None and asyncio.current_task(loop) is not None
    except AttributeError:  # not imported yet, or only in part
        return False


def in_event_loop() -> bool:
    """Whether the current code belongs to Trio or asyncio, so that it must not block."""
    # A simulation has two kinds of code that may block although `in_trio_run` may be true for them. A simulated thread
    # has a turn. And some functions of `to_thread` get no thread at all, but run *inline* in the thread of Trio.
    if trio.lowlevel.in_trio_run() and current_turn() is None:
        return not runs_inline()
    running_loop = getattr(_modules.get("asyncio"), "_get_running_loop", None)
    return running_loop is not None and running_loop() is not None


def _misplaced(thread: int) -> RuntimeError:
    """Return the error for using something outside the Trio run of the given thread."""
    if get_ident() == thread:
        return RuntimeError(f"this is an asyncio task, and rpcnet was opened in Trio: {_for_asyncio()}")
    where = "this belongs to the Trio run of another thread"
    how = (
        "call it there with trio.from_thread.run(function, *args, trio_token=token), where token is what "
        "trio.lowlevel.current_trio_token() returns in that run"
    )
    return RuntimeError(
        f"{where}: {how}; blocking code can use rpcnet.ext.sync, and asyncio programs rpcnet.ext.asyncio"
    )


def _for_asyncio() -> str:
    if "trio_asyncio" in _modules:
        return "use rpcnet.ext.asyncio or, under trio-asyncio, await trio_asyncio.trio_as_aio(function)(*args)"
    return "use rpcnet.ext.asyncio, which has the same names"
