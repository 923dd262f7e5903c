"""Runs the rest of a handler that has suspended, and measures it for the log and for load shedding."""

from __future__ import annotations

import contextvars
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, cast

import attrs
import trio

from rpcnet._net.rpc.server_session import HandlerScope, IncomingCall
from rpcnet.service import Kind, Shape

from .handlers import Handler
from .loop_watch import LoopWatch
from .shedding import Shedder
from .turns import LONG_STEP, Turns

_NEARLY_ALL = 0.9
"""A caller's cancellation can arrive just before the deadline; after this share of the time, it counts as a timeout."""


@attrs.define(eq=False)
class Suspended:
    """A call whose handler has suspended."""

    call: IncomingCall
    handler: Handler
    coroutine: Coroutine[Any, Any, object]
    context: contextvars.Context
    trap: object
    """The value that the handler yielded to Trio or asyncio."""
    loop_seconds: float = 0.0
    """For how long the handler has occupied the event loop."""
    longest_wait: float = 0.0
    turns: Turns | None = None
    """The queue of the asyncio handlers, if the coroutine runs in an asyncio task."""


@types.coroutine
def drive(suspended: Suspended, watch: LoopWatch) -> Generator[Any, Any, object]:
    """Run a suspended coroutine to its end, in its context and inside the current task, starting with its trap."""
    run, clock, limit, trap = suspended.context.run, watch.clock, watch.limit, suspended.trap
    call, turns, ended = suspended.call, suspended.turns or watch.turns, clock()
    driven = cast("Generator[Any, Any, object]", suspended.coroutine)  # `abandoning` looks for this variable by name
    while True:
        try:
            resumed = yield trap
            if call.number in turns.methods and not (call.scope is not None and call.scope.cancel_called):
                yield from turns.wait().__await__()
        except BaseException as error:  # noqa: BLE001 - any exception belongs to the handler
            step: Callable[[Any], Any] = driven.throw
            argument: Any = error
        else:
            step, argument = driven.send, resumed
        begun = clock()
        if begun - ended > suspended.longest_wait:  # noqa: PLR1730 - max() takes twice as long
            suspended.longest_wait = begun - ended
        try:
            trap = run(step, argument)
        except StopIteration as stop:
            return stop.value
        finally:
            ended = clock()
            suspended.loop_seconds += ended - begun
            if ended - begun > LONG_STEP:
                turns.on_long_step(call.number)
            if ended - begun > limit:
                watch.on_step(suspended.handler.definition.full_name, begun)


async def drive_measured(suspended: Suspended, watch: LoopWatch, shedder: Shedder, scope: HandlerScope) -> object:
    """Run a suspended call to its end in its cancel scope, and record what it has cost."""
    call, begun = suspended.call, trio.current_time()
    limit, ahead, first_step = shedder.limits.get(call.number), 0, suspended.loop_seconds
    if limit is not None:
        ahead, limit.running = limit.running, limit.running + 1
    try:
        return await drive(suspended, watch)
    finally:
        now = trio.current_time()
        method = suspended.handler.definition
        is_unary = method.shape is Shape.UNARY
        is_cancelled = scope.cancel_called
        is_late = is_cancelled and now - begun >= _NEARLY_ALL * (call.deadline - begun)
        if not is_cancelled:
            shedder.loop.record(call.number, suspended.loop_seconds if is_unary else first_step, now)
            shedder.slots.record(call.number, now - begun, now)
        if limit is not None:
            limit.running -= 1
            if is_late or not is_cancelled:
                hides_waits = method.kind is Kind.ASYNCIO and suspended.turns is None  # Trio only waits for its task
                wait = 0.0 if hides_waits else suspended.longest_wait
                limit.record(ahead, now - begun, now, work=now - begun - wait, is_late=is_late)
