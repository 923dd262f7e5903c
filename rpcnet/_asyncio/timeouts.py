"""A replacement for ``asyncio.timeout`` whose deadline rpcnet can read, and so can send with the calls in the block.

Most calls end long before their timeout, and setting a timer in the loop is a large part of the cost of a call. So all
timeouts that begin within ``_ARM_AFTER`` seconds form a *group* that shares one timer. A timeout has these steps:

1. It is entered, and joins the current group of its thread. If there is no such group, the timeout starts a new group.
2. The group's timer fires. Each timeout that is still open is *armed*: it gets a timer of its own, for its deadline. A
   timeout of at most ``_ARM_AFTER`` seconds cannot wait for this step, so it joins no group and is armed in step 1.
3. Its own timer fires, sets ``has_expired`` and cancels the task. ``__aexit__`` turns that into ``TimeoutError``.

The block may end after any step. A call that takes 1 ms usually ends after step 1, and never needs its own timer.
"""

from __future__ import annotations

import asyncio
import math
import threading
from contextlib import AsyncContextDecorator
from contextvars import Context
from types import TracebackType
from typing import Any

_ARM_AFTER = 0.05
"""Seconds from the start of a group until its timeouts are armed."""

deadlines: dict[object, float] = {}
"""The deadlines of the asyncio tasks that are inside :func:`timeout`, in the time of their loop."""


def timeout(delay: float | None) -> _Timeout:
    """Limit the duration of a block, like ``asyncio.timeout``, and pass the deadline on to calls made in it.

    ``asyncio.timeout`` also cancels a call in time. But only a known deadline is sent with the call, so that the server
    stops on its own, and calls made by the handler inherit the deadline.

    Args:
        delay: seconds; None for no limit.

    Raises:
        TimeoutError: the block took too long.
        ValueError: the delay is not a number.
    """
    if delay is None:
        return _Timeout(math.inf)
    if math.isnan(delay):
        raise ValueError("timeout(nan): must be a number of seconds")
    return _Timeout(delay)


class _Timeout(AsyncContextDecorator):
    """One block of :func:`timeout`; it can also decorate an async function."""

    _task: asyncio.Task[Any] | None = None
    _timer: asyncio.TimerHandle | None = None
    """Its own timer, once it is armed."""
    _group: dict[_Timeout, asyncio.Task[Any]] | None = None
    """The group that it has joined; None if its delay is so short that it was armed immediately."""
    _is_entered = False
    has_expired: bool = False

    def __init__(self, delay: float) -> None:
        self._delay = delay

    def _recreate_cm(self) -> _Timeout:
        """Return a fresh block for each call of a decorated function; ``AsyncContextDecorator`` asks for it."""
        return _Timeout(self._delay)

    async def __aenter__(self) -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task(loop)
        if task is None:
            raise RuntimeError("timeout() is for asyncio tasks")
        if self._is_entered:
            raise RuntimeError("a timeout can be entered once; create a new one")
        self._task = task
        self._cancelling = task.cancelling()  # how many cancellations of the task were pending before this block
        self._is_entered = True
        self._until = until = loop.time() + self._delay
        self._outer = outer = deadlines.get(task)  # the deadline of an enclosing block, which `__aexit__` restores
        deadlines[task] = until if outer is None or until < outer else outer
        # Join the current group, unless its timer could fire too late for this timeout.
        if self._delay <= _ARM_AFTER:
            self.arm(task)
        else:
            self._group = _current.group if _current.loop is loop else _current.begin(loop)
            self._group[self] = task

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        task = self._task
        # Avoid a reference cycle: a task keeps its error, whose traceback may lead to this object and to this frame.
        self._task = None
        if self._outer is None:
            deadlines.pop(task, None)
        else:
            deadlines[task] = self._outer
        if self._group is not None:
            del self._group[self]
        if self._timer is not None:
            self._timer.cancel()
        # As in `asyncio.timeout`, the cancellation only becomes a TimeoutError if nobody else has cancelled the task.
        is_only_reason = self.has_expired and task is not None and task.uncancel() <= self._cancelling
        if is_only_reason and isinstance(error, asyncio.CancelledError):
            del task  # the same reference cycle
            raise TimeoutError from error

    def arm(self, task: asyncio.Task[Any]) -> None:
        """Set a timer for this timeout alone."""
        self._timer = task.get_loop().call_at(self._until, self._expire, task)

    def _expire(self, task: asyncio.Task[Any]) -> None:
        self.has_expired = True
        task.cancel()


class _CurrentGroup(threading.local):
    """The group that new timeouts of this thread join."""

    loop: asyncio.AbstractEventLoop | None = None
    """The loop of the group that new timeouts can join; None if there is no such group."""
    group: dict[_Timeout, asyncio.Task[Any]]
    """The open timeouts of the latest group, each with its task."""

    def begin(self, loop: asyncio.AbstractEventLoop) -> dict[_Timeout, asyncio.Task[Any]]:
        """Start a new group, and return it."""
        self.loop = loop
        self.group = {}
        # The timer gets an empty context, and not the context of the call that happens to begin the group.
        loop.call_later(_ARM_AFTER, self._arm, self.group, context=Context())
        return self.group

    def _arm(self, group: dict[_Timeout, asyncio.Task[Any]]) -> None:
        """Close a group to new timeouts, and arm its timeouts that are still open."""
        if group is getattr(self, "group", None):
            self.loop = None  # The next timeout starts a new group.
        for block, task in group.items():
            block.arm(task)


_current = _CurrentGroup()
