"""Lets unary calls wait for a thread or a worker process without a task. Such calls are *offloaded*.

A Trio task would cost as much as the rest of a short call. So the code that takes a call from the queue only starts its
work, which is a ``Pending``, and goes on. When that work ends, a callback answers the caller.

A call still gets a task if anything else happens to it:

* it is cancelled, or its deadline is near;
* its thread calls into Trio;
* there is an error in its worker process;
* the node stops.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine
from typing import Any

import trio

from rpcnet._net.rpc.incoming_call import HandlerScope
from rpcnet._net.udp.deadline_timer import DeadlineTimer

from .capture import Captured
from .handlers import Pending
from .running import RunningCall

_NEAR = 0.02
"""Seconds. Calls whose deadlines are this close get their tasks together, so that all calls are scanned less often."""


class OffloadedCalls:
    """The calls of one server that wait for a thread or a worker process, and have no task.

    Args:
        nursery: runs the timer for their deadlines.
        finish: answers a call.
        move: lets a Trio task run the rest of a call.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        *,
        finish: Callable[[RunningCall, Captured[bytes]], None],
        move: Callable[[RunningCall, Callable[[], Coroutine[Any, Any, Captured[bytes]]]], None],
    ) -> None:
        self._nursery = nursery
        self.finish = finish
        self.move = move
        self.calls: dict[_Offloaded, None] = {}
        self._timer = DeadlineTimer(lambda: self._due, self._on_timer)
        self._due = math.inf
        """When the timer fires: at the earliest deadline among the calls, or before it."""

    def add(self, running: RunningCall, pending: Pending) -> HandlerScope:
        """Watch the work of a call, and return an object that cancels the call, like a cancel scope."""
        offloaded = _Offloaded(self, running, pending)
        self.calls[offloaded] = None
        pending.watch(offloaded.on_change)
        if running.call.deadline < self._due:
            self._due = running.call.deadline
            self._timer.rearm_in(self._nursery)
        return offloaded

    def give_tasks(self, until: float = math.inf) -> None:
        """Give a task to every call whose deadline is at or before ``until``; by default, to all calls."""
        for offloaded in [waiter for waiter in self.calls if waiter.running.call.deadline <= until]:
            offloaded.give_task()

    def _on_timer(self, now: float) -> None:
        self.give_tasks(now + _NEAR)
        self._due = min((waiter.running.call.deadline for waiter in self.calls), default=math.inf)


class _Offloaded:
    """One offloaded call. Until the call gets a task, this object also stands in for its cancel scope."""

    __slots__ = ("_owner", "pending", "running")
    cancel_called = False  # It is never true here, because cancelling gives the call a task with a real cancel scope.

    def __init__(self, owner: OffloadedCalls, running: RunningCall, pending: Pending) -> None:
        self._owner = owner
        self.running = running
        self.pending = pending

    def on_change(self) -> None:
        """Answer the call if its work has ended, or give it the task that it needs."""
        captured = self.pending.take_outcome()
        if captured is None:  # The work needs a task: its thread calls into Trio, or its worker process has an error.
            self.give_task()
            return
        del self._owner.calls[self]
        self.pending.watch(None)
        # The event loop may block briefly to wait for fast threads. That counts as time in which the call occupied it.
        self.running.later_seconds = self.pending.blocked_seconds
        self._owner.finish(self.running, captured)

    def give_task(self) -> None:
        """Let a Trio task wait for the call's work."""
        del self._owner.calls[self]
        self.pending.watch(None)
        self._owner.move(self.running, self.pending.wait)

    cancel = give_task  # the new task notices the cancellation, and passes it on
