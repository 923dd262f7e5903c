"""Repairs trio-asyncio, so that asyncio code behaves in its loop as it does in asyncio's own.

Three kinds of repairs are needed:

* asyncio has changed. It runs a task only while the task's loop is the running loop of the thread, and since Python
  3.15 a transport names the context in which the callbacks of its socket run.
* The loop has always differed from asyncio's in its threads, timers and signal handlers.
* Two adapters relied on the functions that trio-asyncio replaces in asyncio, which ``trio_asyncio_import.py`` restores.

``tests/handlers/test_like_asyncio.py`` runs the same operations in both loops.
"""

# ruff: noqa: SLF001 - this file replaces private methods of the loop, and uses the attributes that they use

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import heapq
import types
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Generator
from contextvars import Context
from typing import Any

import outcome
import trio

_RUN_CALLBACKS = ("_main_loop", "_main_loop_exit", "_io_task")
"""The async methods of trio-asyncio's loop that run callbacks."""
_TOLERATED_CANCELLED_TIMERS = 100
"""So many cancelled timers are never worth a new heap. asyncio has the same limit."""

_Method = Callable[..., Coroutine[Any, Any, Any]]


def repair(trio_asyncio: Any) -> None:
    """Replace the methods and functions that need it, in the module ``trio_asyncio``."""
    loop_class = trio_asyncio.BaseTrioEventLoop
    for name in _RUN_CALLBACKS:
        setattr(loop_class, name, _in_running_loop(getattr(loop_class, name)))
    for name in ("_add_reader", "_add_writer"):
        setattr(loop_class, name, _with_context(getattr(loop_class, name)))

    loop_class.run_in_executor = _executor_method(trio_asyncio.TrioExecutor)
    loop_class.set_default_executor = asyncio.BaseEventLoop.set_default_executor  # The original ignores a thread pool.
    loop_class.call_soon_threadsafe = _call_soon_threadsafe

    loop_class.call_later = asyncio.BaseEventLoop.call_later  # The original refuses a negative delay.
    loop_class.call_at = _call_at
    loop_class._timer_handle_cancelled = _purge_timers

    loop_class.add_signal_handler = _replacing(loop_class.add_signal_handler)

    adapters = trio_asyncio._adapter
    adapters.run_aio_generator = trio_asyncio.run_aio_generator = _run_aio_generator
    adapters._allow_asyncio = _in_current_loop(adapters._allow_asyncio, trio_asyncio._loop._running_loop)


# --- Threads


def _executor_method(trio_executor: type) -> Callable[..., asyncio.Future[Any]]:
    """Return ``run_in_executor``. The original only takes a ``trio_executor``, which is also the default executor."""

    def run_in_executor(loop: Any, executor: Any, func: Callable[..., Any], *args: object) -> asyncio.Future[Any]:
        if executor is None:
            executor = loop._default_executor
        if not isinstance(executor, trio_executor):
            return asyncio.BaseEventLoop.run_in_executor(loop, executor, func, *args)
        # The original returns the future of the Trio task, which cannot be cancelled while its thread runs, and then
        # ignores the cancellation. A future of its own lets the asyncio task go on immediately.
        job: concurrent.futures.Future[Any] = concurrent.futures.Future()
        loop.run_trio_task(_run_in_thread, executor, job, functools.partial(func, *args))
        return asyncio.wrap_future(job, loop=loop)

    return run_in_executor


async def _run_in_thread(executor: Any, job: concurrent.futures.Future[Any], function: Callable[[], Any]) -> None:
    """Run a function in a thread of Trio, unless its future is cancelled first, and complete the future."""

    def run() -> None:
        if not job.set_running_or_notify_cancel():
            return
        try:
            job.set_result(function())
        except BaseException as error:  # noqa: BLE001 - passed on to the future
            job.set_exception(error)

    # The loop waits for this task before it closes, as `asyncio.run` waits for its executor. Trio's threads are
    # daemons, so an abandoned thread could otherwise be cut off in the middle of a write.
    with trio.CancelScope(shield=True):
        try:
            await executor.submit(run)
        except RuntimeError as error:  # The executor is shut down, or the system has refused a thread.
            if job.set_running_or_notify_cancel():
                job.set_exception(error)


def _call_soon_threadsafe(
    loop: Any, callback: Callable[..., object], *args: object, context: Context | None = None
) -> asyncio.Handle:
    """Queue a callback from any thread. The original does not return the handle."""
    loop._check_closed()
    handle = asyncio.Handle(callback, args, loop, context)
    loop._token.run_sync_soon(loop._q_send.send_nowait, handle)
    return handle


# --- Timers and signals


class _Timer(asyncio.TimerHandle):
    """A timer that queues behind the ready callbacks when it is due, as in asyncio.

    trio-asyncio runs a due timer first. After a long step, a timeout would then beat a result that had come in time.
    """

    __slots__ = ()
    _loop: asyncio.AbstractEventLoop

    def _run(self) -> None:
        self._loop.call_soon(self._run_callback)

    def _run_callback(self) -> None:
        if not self.cancelled():
            super()._run()


def _call_at(
    loop: Any, when: float, callback: Callable[..., object], *args: object, context: Context | None = None
) -> asyncio.TimerHandle:
    """Start a timer. The original passes it through the queue of callbacks, so a later timer could fire first."""
    loop._check_closed()
    timer = _Timer(when, callback, args, loop, context)
    heapq.heappush(loop._timers, timer)
    if loop._timers[0] is timer:
        loop.call_soon(lambda: None)  # This wakes the loop, which may be waiting for a later timer.
    return timer


def _purge_timers(loop: Any, _: asyncio.TimerHandle) -> None:
    """Count a cancelled timer, and drop all cancelled timers once they may be half of the heap.

    Otherwise each finished ``asyncio.timeout`` would keep its memory until it is due.
    """
    loop._timer_cancelled_count += 1
    if loop._timer_cancelled_count > max(_TOLERATED_CANCELLED_TIMERS, len(loop._timers) // 2):
        # This must be a new list, because a closing loop cancels its timers while it iterates over the old one.
        loop._timers = [timer for timer in loop._timers if not timer.cancelled()]
        heapq.heapify(loop._timers)
        loop._timer_cancelled_count = 0


def _replacing(add: Callable[..., None]) -> Callable[..., None]:
    """Return an ``add_signal_handler`` that replaces the signal's previous handler, where the given one fails."""

    def add_signal_handler(loop: asyncio.AbstractEventLoop, sig: int, *call: object) -> None:
        loop.remove_signal_handler(sig)
        add(loop, sig, *call)

    return add_signal_handler


# --- Sockets


def _with_context(add: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that adds the callback of a socket like the given one, but also takes the callback's context."""

    def adapted(loop: asyncio.AbstractEventLoop, fd: int, *call: object, context: Context | None = None) -> Any:
        return add(loop, fd, *call) if context is None else add(loop, fd, context.run, *call)

    return adapted


# --- The running loop


async def _run_aio_generator[T](loop: Any, async_generator: AsyncIterator[T]) -> AsyncGenerator[T]:
    """Let Trio read an iterator of asyncio. The original starts its tasks in the running loop, but Trio has none."""

    async def read() -> T:
        return await anext(async_generator)

    while True:
        try:
            value = await loop.run_aio_coroutine(read())
        except StopAsyncIteration:
            return
        yield value


def _in_current_loop(function: _Method, current_loop: Callable[[], asyncio.AbstractEventLoop]) -> _Method:
    """Return a function that behaves like the given one, but has a running loop while it is not suspended."""

    async def adapted(*args: object) -> Any:
        return await _run_steps(current_loop(), function(*args))

    return adapted


def _in_running_loop(method: _Method) -> _Method:
    """Return a method that behaves like the given one, but whose loop is the running loop while it is not suspended."""

    @functools.wraps(method)
    async def adapted(loop: asyncio.AbstractEventLoop, /, *args: object, **kwargs: object) -> Any:
        return await _run_steps(loop, method(loop, *args, **kwargs))

    return adapted


@types.coroutine
def _run_steps(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any]) -> Generator[Any, Any, Any]:
    """Await a coroutine of Trio, and make the loop the running loop from each of its resumptions to the next wait."""
    resumption: outcome.Outcome[Any] = outcome.Value(None)
    while True:
        outer = asyncio._get_running_loop()  # documented, in spite of its name
        asyncio._set_running_loop(loop)
        try:
            request: object = resumption.send(coroutine)  # type: ignore[arg-type]  # A coroutine has `send` and `throw` too.
        except StopIteration as end:
            return end.value
        finally:
            asyncio._set_running_loop(outer)
        try:
            resumption = outcome.Value((yield request))
        except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
            resumption = outcome.Error(error)
