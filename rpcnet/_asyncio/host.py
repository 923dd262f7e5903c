"""Runs asyncio functions and iterables for a Trio task. The *host* is the asyncio loop that shares Trio's thread.

``bridge.py`` has the opposite direction, in which an asyncio task waits for Trio.

The rules of this file:

* Each function or iterable gets an asyncio task of its own. That task is created in a callback of the loop, and not
  inside a step of Trio.
* Cancelling the Trio task cancels the asyncio task, and waits until it has ended.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterable, Awaitable, Callable
from contextvars import Context, copy_context
from typing import Any, Self

import trio
from outcome import Error, Outcome, Value, capture

from rpcnet._net.rpc.stream_values import TAKEN
from rpcnet._services.direct import close_iterator
from rpcnet._util.trio_internals import AsyncioWait
from rpcnet.errors import CallCancelled

from .bridge import AsyncioBridge


async def run_in_host[T](bridge: AsyncioBridge, function: Callable[[], Awaitable[T]]) -> T:
    """Run an asyncio function in the loop, with a copy of the context of this Trio task.

    Raises:
        CallCancelled: the function was cancelled, but not from here.
    """
    context = copy_context()
    context.run(bridge.make_current)  # The function's own calls of rpcnet then use this bridge.
    hosted = _HostedTask[T](bridge)
    bridge.loop.call_soon(hosted.begin, function, context)
    result: T = await trio.lowlevel.wait_task_rescheduled(hosted.abort)
    return result


class _HostedTask[T]:
    """An asyncio task for which the current Trio task waits.

    The loop calls :meth:`begin`, which creates the asyncio task. When that task ends, :meth:`_on_done` resumes the Trio
    task with its outcome. The Trio task is in one of three states::

        state        entered by                             `_raise_cancel`    its `custom_sleep_data`
        waiting      `run_in_host`                          None               not used
        cancelled    `abort`; the Trio task still waits     set                this object's `AsyncioWait`
        gone         a node that stops resumes the task     set                cleared by Trio, or of a later wait

    The last state can only follow a cancellation. The asyncio task is then abandoned, or is never created.
    """

    def __init__(self, bridge: AsyncioBridge) -> None:
        self._bridge = bridge
        self._trio_task = trio.lowlevel.current_task()
        self._task: asyncio.Task[Outcome[T]] | None = None
        self._raise_cancel: Callable[[], object] | None = None
        """Trio's function that raises ``Cancelled``; None until the Trio task is cancelled."""

    @property
    def _is_awaited(self) -> bool:
        """Whether the Trio task still waits for the asyncio task: its state is *waiting* or *cancelled*."""
        if self._raise_cancel is None:
            return True
        # The callback identifies the `AsyncioWait` that `abort` has stored.
        return getattr(self._trio_task.custom_sleep_data, "on_done", None) == self._on_done

    def begin(self, function: Callable[[], Awaitable[T]], context: Context) -> None:
        """Create the asyncio task, in a callback of the loop."""
        if self._is_awaited:
            self._task = self._bridge.loop.create_task(_without_exit(function), context=context)
            self._task.add_done_callback(self._on_done)
            if self._raise_cancel is not None:  # the Trio task was cancelled before the asyncio task existed
                self.abort(self._raise_cancel)

    def abort(self, raise_cancel: Callable[[], object]) -> trio.lowlevel.Abort:
        """Pass a cancellation on to the asyncio task. The Trio task sleeps on until the asyncio task has ended."""
        self._raise_cancel = raise_cancel
        if self._task is not None:
            self._bridge.cancel(self._task)  # A simulation's bridge defers this, to cancel in a reproducible order.
        # `abandoning.py` finds the asyncio task here, if it has to resume the Trio task by force.
        self._trio_task.custom_sleep_data = AsyncioWait(self._task, self._on_done, raise_cancel)
        return trio.lowlevel.Abort.FAILED

    def _on_done(self, task: asyncio.Task[Outcome[T]]) -> None:
        self._task = None  # avoids a reference cycle: the task keeps its error, whose traceback leads here
        if self._is_awaited:
            trio.lowlevel.reschedule(self._trio_task, _outcome_of(task, self._raise_cancel))


async def _without_exit[T](function: Callable[[], Awaitable[T]]) -> Outcome[T]:
    """Run a function, and return ``SystemExit`` as an outcome. If a task raised it, asyncio would stop the loop."""
    try:
        return Value(await function())
    except SystemExit as error:
        return Error(error)


def _outcome_of[T](done: asyncio.Task[Outcome[T]], cancel: Callable[[], object] | None) -> Outcome[Any]:
    """Return the outcome for the Trio task. ``cancel`` is set if Trio itself has cancelled the asyncio task."""
    if not done.cancelled():
        error = done.exception()
        return done.result() if error is None else Error(error)
    if cancel is None:
        return Error(CallCancelled("the asyncio task was cancelled"))
    return capture(cancel)  # raises trio.Cancelled, which cannot be created in any other way


class CallerIterator[T]:
    """Iterates an asyncio iterable from Trio.

    A single asyncio task iterates and closes the iterable, so that a generator may keep timeouts and task groups open
    across its yields. Values are not fetched in advance::

        Trio (`__anext__`)                     the asyncio task (`_iterate`)
        starts the task, or sets `_wanted`     takes one value, puts it into `_answers`, and sets `_answered`
        returns that value                     waits for `_wanted`

    The iteration is in one of four states::

        state        entered by    recognized by                   `__anext__`
        not begun                  none of the signs below         starts the task
        running      `_begin`      `_task` is not None             asks the task for a value
        ended        `_end`        `_ending` is not None           raises `_ending`
        closed       `aclose`      `_is_closed`                    raises `StopAsyncIteration`

    ``aclose`` works in any state. A closed iteration still has its ``_task`` until that task has closed the iterable.

    Args:
        loop: the loop of the iterable.
        values: the iterable.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, values: AsyncIterable[T]) -> None:
        self._loop = loop
        self._values = values
        self.on_yield: Callable[[T], Any] = lambda value: value
        """Is called with each value in the asyncio task, and returns what Trio gets.

        It returns ``TAKEN`` if it has used the value itself, for example by sending it. The task then goes on to the
        next value immediately; see ``converting_at_source`` in ``_net/rpc/stream_values.py``.
        """
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._wanted = asyncio.Event()
        """Set by Trio to ask for the next value."""
        self._answered = trio.Event()
        """Set by the asyncio task when it has added to ``_answers``."""
        self._answers: deque[Outcome[T]] = deque()
        """The outcomes that Trio has not taken yet. There are two if the task ends before Trio has taken a value."""
        self._ending: BaseException | None = None
        """The error with which the iteration has ended, which may be ``StopAsyncIteration``."""
        self._ended = trio.Event()
        """Set when the asyncio task has ended. :meth:`aclose` waits for that."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        """Return the next value, or raise the iterable's error. Called from Trio.

        After a cancellation, the iterable must be closed.
        """
        if self._is_closed:
            raise StopAsyncIteration
        if self._ending is not None:  # the task can also end between two values
            raise self._ending
        self._answered = trio.Event()
        if self._task is None:
            self._loop.call_soon(self._begin, copy_context())
        else:
            self._wanted.set()
        await self._answered.wait()
        return self._answers.popleft().unwrap()

    async def aclose(self) -> None:
        """End the iteration, and wait until the iterable is closed. Called from Trio."""
        self._is_closed = True
        self._ending = None  # its traceback refers to this object
        self._answers.clear()
        # The task exists even if the first `__anext__` was cancelled, because the loop has run `_begin` before that.
        # So None means that the iteration has never begun, or has already ended.
        if self._task is not None:
            self._task.cancel()
            await self._ended.wait()

    def _begin(self, context: Context) -> None:
        self._task = self._loop.create_task(self._iterate(), context=context)
        self._task.add_done_callback(self._end)

    async def _iterate(self) -> None:
        """Be the asyncio task: hand over one value for each request of Trio, and finally close the iterator."""
        iterator = aiter(self._values)
        try:
            async for value in iterator:
                if self._is_closed:  # the generator has caught the cancellation from `aclose`, and has yielded again
                    break
                try:
                    if (answer := self.on_yield(value)) is TAKEN:
                        continue
                    self._set_answer(Value(answer))
                except Exception as error:  # noqa: BLE001 - Trio raises it, and limits the time for closing
                    self._set_answer(Error(error))
                # Wait until Trio wants another value. After an error of `on_yield`, `aclose` cancels this wait.
                await self._wanted.wait()
                self._wanted.clear()
        finally:
            if self._is_closed and self._task is not None:
                self._task.uncancel()  # a task group would cancel the generator's cleanup again
            await close_iterator(iterator)

    def _end(self, task: asyncio.Task[None]) -> None:
        """Tell Trio that the asyncio task has ended, and how."""
        error = CallCancelled("the asyncio task was cancelled") if task.cancelled() else task.exception()
        self._task = None
        self._ended.set()
        if self._is_closed:
            self._set_answer(Error(StopAsyncIteration()))
        else:
            self._ending = error or StopAsyncIteration()
            self._set_answer(Error(self._ending))

    def _set_answer(self, answer: Outcome[T]) -> None:
        self._answers.append(answer)
        self._answered.set()
