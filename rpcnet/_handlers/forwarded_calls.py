"""Lets unary calls wait for a worker process without a task, which costs the node as much as the rest of such a call.

The rules of this file:

* The dispatcher's leader sends the call and goes on. The task that reads the worker's result answers the caller.
* Everything else continues in a task, as any suspended handler: an error, a cancellation, a deadline that is near, and
  the end of the node. Calls with middleware or ``method_limits`` have a task from the start.
* The call counts as a suspended handler meanwhile, and is measured like one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextvars import Context
from typing import Protocol

import trio

from rpcnet._net.endpoint import CallQueue
from rpcnet._net.pump import PortPump
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._net.udp.deadline_timer import DeadlineTimer

from .handlers import Handler, SentCall
from .shedding import Shedder
from .suspended import Suspended

_NEAR = 0.02
"""Calls get their tasks together if their deadlines are so many seconds apart, so that few scans find them."""


class Pool(Protocol):
    """What these calls need of the dispatcher."""

    pump: PortPump
    queue: CallQueue
    shedder: Shedder
    base: Context
    now: Callable[[], float]

    def on_calls(self) -> None: ...
    def suspend(self, handler: Handler) -> None: ...
    def resume(self, handler: Handler) -> None: ...
    def move(self, suspended: Suspended) -> None: ...
    def fail(self, call: IncomingCall, handler: Handler, error: BaseException) -> None: ...


class ForwardedCalls:
    """The calls of one dispatcher that wait for worker processes, and have no task.

    Args:
        nursery: runs the timer for their deadlines.
        pool: the dispatcher.
    """

    def __init__(self, nursery: trio.Nursery, pool: Pool) -> None:
        self._nursery, self._pool = nursery, pool
        self._calls: dict[_Waiting, None] = {}
        self._timer: DeadlineTimer | None = None
        self._due = math.inf

    def slots(self) -> Iterator[tuple[int, float]]:
        """Return the method number and the start of each call."""
        return ((waiting.call.number, waiting.begun) for waiting in self._calls)

    def start(self, call: IncomingCall, handler: Handler) -> bool:
        """Send a call to a worker process; return False if it needs a task for that."""
        pool = self._pool
        begun = pool.now()
        if handler.send is None:
            return False
        try:
            sent = handler.send(call)
        except Exception as error:  # noqa: BLE001 - as in any handler, it only ends this call
            pool.fail(call, handler, error)
            return True
        if sent is None:
            return False
        waiting = call.scope = _Waiting(self, call, handler, sent, begun)
        sent.stream.on_end = waiting.on_end
        self._calls[waiting] = None
        pool.suspend(handler)
        if call.deadline < self._due:
            self._wake_at(call.deadline)
        waiting.loop_seconds = pool.now() - begun
        return True

    def answer(self, waiting: _Waiting) -> None:
        """Pass the result of a call on."""
        pool, call = self._pool, waiting.call
        self._forget(waiting)
        ended, is_only = pool.now(), pool.queue.in_progress == 1
        if is_only:  # no other answer can share its flush
            pool.pump.busy = True
        call.session.answer(call, waiting.sent.stream.result)
        pool.queue.end(call)
        if is_only:
            pool.pump.finish()
        if pool.shedder.has_seen_deadline:
            pool.shedder.loop.record(call.number, waiting.loop_seconds + pool.now() - ended, ended)
            pool.shedder.slots.record(call.number, ended - waiting.begun, ended)
        if pool.queue.waiting:
            pool.on_calls()

    def give_task(self, waiting: _Waiting) -> None:
        """Let a worker of the dispatcher run the rest of a call."""
        self._forget(waiting)
        coroutine = _finish(waiting)
        self._pool.move(
            Suspended(waiting.call, waiting.handler, coroutine, self._pool.base.copy(), coroutine.send(None))
        )

    def end(self) -> None:
        """Give every call a task, so that the dispatcher can cancel it."""
        for waiting in tuple(self._calls):
            self.give_task(waiting)

    def _forget(self, waiting: _Waiting) -> None:
        del self._calls[waiting]
        waiting.call.scope = waiting.sent.stream.on_end = None
        self._pool.resume(waiting.handler)

    def _wake_at(self, deadline: float) -> None:
        self._due = deadline
        if self._timer is None:
            self._timer = DeadlineTimer(lambda: self._due, self._on_timer)
            self._pool.base.run(self._nursery.start_soon, self._timer.run)
        self._timer.rearm()

    def _on_timer(self, now: float) -> None:
        for waiting in [each for each in self._calls if each.call.deadline <= now + _NEAR]:
            self.give_task(waiting)
        self._due = min((waiting.call.deadline for waiting in self._calls), default=math.inf)


class _Waiting:
    """One call, and its cancel scope."""

    __slots__ = ("_owner", "begun", "call", "handler", "loop_seconds", "sent")
    cancel_called = False

    def __init__(
        self, owner: ForwardedCalls, call: IncomingCall, handler: Handler, sent: SentCall, begun: float
    ) -> None:
        self._owner, self.call, self.handler, self.sent, self.begun = owner, call, handler, sent, begun
        self.loop_seconds = 0.0

    def cancel(self) -> None:
        self._owner.give_task(self)

    def on_end(self) -> None:
        if self.sent.stream.error is None:
            self._owner.answer(self)
        else:
            self._owner.give_task(self)


async def _finish(waiting: _Waiting) -> object:
    await trio.lowlevel.cancel_shielded_checkpoint()  # the rest runs in the new task
    return await waiting.handler.invoke(waiting.call, [waiting.sent])
