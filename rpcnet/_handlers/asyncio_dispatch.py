"""Start unary asyncio handlers directly as asyncio tasks, without a task or a turn of Trio.

The rules of this file:

* If the queue begins with such calls, this dispatcher leads instead of a worker of ``dispatch.py``: it creates a batch
  of tasks, and each takes a call from the queue in its first step. So calls wait where load shedding sees them.
* The checks, answers and measurements are those of the workers. After ``SLICE_SECONDS``, the rest of a batch takes no
  calls, and the port and the other tasks of the node get their turn.
* Only a handler that suspends is registered, and gets a timer for its deadline.
* Calls with middleware, streams or bulky arguments go to the workers, which run their handlers in asyncio tasks, too.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextvars import Context
from itertools import islice
from typing import Any, Protocol, cast

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._asyncio.bridge import Bridge
from rpcnet._core.bulky import BULKY_BYTES, Bulky, is_bulky
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.pump import PortPump
from rpcnet._net.rpc.codec_threads import prepare_encoding
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._util.context import served_call
from rpcnet._util.trio_internals import keep_forever
from rpcnet.errors import CallCancelled, DeadlineExceeded, StatusError, Unavailable

from .abandoning import CLEANUP_TIMEOUT
from .asyncio_handlers import AsyncioLoop
from .handler_table import HandlerTable
from .handlers import Handler
from .loop_watch import LoopWatch
from .shedding import Shedder
from .suspended import Suspended, drive, drive_measured
from .turns import SLICE_SECONDS, pause

log = logging.getLogger("rpcnet.rpc")
_NEVER = float("inf")
_MAX_BATCH = 256
_set_served_call = served_call.set


class Pool(Protocol):
    """What the two dispatchers share; see ``Dispatcher``."""

    pump: PortPump
    queue: CallQueue
    shedder: Shedder
    watch: LoopWatch
    base: Context
    now: Callable[[], float]

    @property
    def is_full(self) -> bool: ...
    def take_lead(self) -> bool: ...
    def give_up_lead(self) -> None: ...
    def release_port(self) -> None: ...
    def on_calls(self) -> None: ...
    def review(self) -> None: ...
    def admit(self, call: IncomingCall) -> Handler: ...
    def suspend(self, handler: Handler) -> None: ...
    def resume(self, handler: Handler) -> None: ...
    def fail(self, call: IncomingCall, handler: Handler, error: BaseException) -> None: ...
    def refuse(self, call: IncomingCall, error: StatusError) -> None: ...
    def drop(self, call: IncomingCall) -> None: ...


class AsyncioDispatcher:
    """Takes the calls of unary asyncio methods from the port's queue, and runs their handlers.

    Args:
        nursery: lasts as long as calls are served.
        pool: the dispatcher of all other calls.
        table: the methods that are served.
        loop: their loop.
    """

    def __init__(self, nursery: trio.Nursery, pool: Pool, table: HandlerTable, loop: AsyncioLoop) -> None:
        self._nursery, self._pool, self._loop = nursery, pool, loop
        self._waiting, self._handler_of = pool.queue.waiting, table.get
        self._bridge: Bridge = loop.bridge
        self._base = pool.base.copy()
        self._base.run(self._bridge.make_current)
        self._outer = self._base.copy()  # of the tasks themselves; each handler has a context of its own
        self._running: dict[_Running, None] = {}
        self._all_ended = trio.Event()
        self._has_stopped = False
        self._size, self._started, self._pause_at = _MAX_BATCH, 0, _NEVER
        loop.watch = pool.watch
        nursery.start_soon(self._stop_when_cancelled, name="rpcnet end of asyncio handlers")

    def slots(self) -> Iterator[tuple[int, float]]:
        """Return the method number and the start of each suspended handler."""
        return ((running.call.number, running.begun) for running in self._running)

    def takes(self, call: IncomingCall) -> bool:
        """Return whether a call is for this dispatcher."""
        handler = self._handler_of(call.number)
        if handler is None or handler.in_asyncio is None or self._has_stopped:
            return False
        return len(call.body) <= BULKY_BYTES or not is_bulky(call.body)

    def lead(self) -> bool:
        """Become the leader if the first waiting call is for this dispatcher, and start a batch."""
        pool, loop = self._pool, self._bridge.loop
        if not self.takes(self._waiting[0]) or not pool.take_lead():
            return False
        if pool.shedder.is_behind:
            pool.review()
            pool.release_port()
        self._started, self._pause_at = 0, _NEVER
        for _ in islice(self._waiting, self._size):
            asyncio.Task(self._serve_next(), loop=loop, context=self._outer)
        loop.call_soon(self._end_batch, context=self._outer)
        return True

    def _end_batch(self) -> None:
        pool, shedder = self._pool, self._pool.shedder
        if self._has_stopped:
            return
        if pool.watch.clock() > self._pause_at:
            self._size, shedder.is_behind = max(self._started, 1), True
            pool.release_port()
            self._nursery.start_soon(self._pause)
            return
        if self._size < _MAX_BATCH:
            self._size *= 2
        if self._waiting:
            shedder.is_behind = True
        self._give_up_lead()

    @enable_ki_protection
    async def _pause(self) -> None:
        await pause()
        self._give_up_lead()

    def _give_up_lead(self) -> None:
        pool = self._pool
        pool.give_up_lead()
        if self._waiting:
            pool.on_calls()
        elif pool.shedder.is_behind:
            pool.shedder.on_empty(pool.now())

    async def _serve_next(self) -> None:
        """Take a call from the queue, unless the batch is over, and run it to its end."""
        pool, waiting = self._pool, self._waiting
        begun = pool.watch.clock()
        if not waiting or begun > self._pause_at or pool.is_full or not self.takes(waiting[0]):
            return
        if not self._started:
            self._pause_at = begun + SLICE_SECONDS
        self._started += 1
        pool.pump.busy = True  # the end of the batch flushes
        try:
            suspended = self._start(waiting.popleft(), begun)
        finally:
            pool.pump.busy = False
        if suspended is not None:
            await self._finish(suspended)

    def _start(self, call: IncomingCall, begun: float) -> Suspended | None:
        """Run a call until its handler ends or first suspends."""
        pool = self._pool
        if call.is_cancelled:
            pool.drop(call)
            return None
        try:
            handler = pool.admit(call)
            arguments = handler.codec.decode_arguments(call.body)
        except StatusError as error:
            error.never_ran = True
            pool.refuse(call, error)
            return None
        context, suspended = self._base.copy(), None
        context.run(_set_served_call, call)
        coroutine = self._run(handler, arguments)
        try:
            suspended = Suspended(call, handler, coroutine, context, context.run(coroutine.send, None))
        except StopIteration as stop:
            self._answer(call, stop.value)
        except BaseException as error:  # noqa: BLE001 - a handler may raise anything
            self._fail(call, handler, error)
        seconds = pool.watch.clock() - begun
        if seconds > pool.watch.limit:
            pool.watch.on_step(handler.definition.full_name, begun)
        if suspended is not None:
            suspended.loop_seconds, suspended.turns = seconds, self._loop.turns
        elif pool.shedder.has_seen_deadline:
            pool.shedder.loop.record(call.number, seconds, begun)
        return suspended

    async def _run(self, handler: Any, arguments: list[object]) -> bytes:
        """Run a handler, and return its encoded result."""
        for limit in handler.limits:
            limit.running += 1
        try:
            result = await handler.in_asyncio(*arguments)
            try:
                body: bytes = handler.codec.encode_result(result, may_block=False)
            except Bulky:
                body = await self._bridge.call(prepare_encoding(handler.codec.encode_result, result))
            return body
        finally:
            for limit in handler.limits:
                limit.running -= 1

    async def _finish(self, suspended: Suspended) -> None:
        """Run a suspended call to its end."""
        pool, call, handler = self._pool, suspended.call, suspended.handler
        running = _Running(call, handler, self._bridge.loop, pool.now)
        self._running[running] = None
        pool.suspend(handler)
        try:
            if pool.shedder.has_seen_deadline:
                body = await drive_measured(suspended, pool.watch, pool.shedder, running)
            else:
                body = await drive(suspended, pool.watch)
        except GeneratorExit:  # the loop was closed with the server still open
            raise
        except BaseException as error:  # noqa: BLE001 - as above
            if self._forget(running):
                self._fail(call, handler, error, is_cancelled=running.cancel_called)
        else:
            if self._forget(running):
                self._answer(call, body)
        if self._waiting and not self._has_stopped:
            pool.on_calls()

    def _forget(self, running: _Running) -> bool:
        """Count the end of a suspended handler; return False if it has been abandoned before."""
        if running not in self._running:
            return False
        del self._running[running]
        running.close()
        self._pool.resume(running.handler)
        if self._has_stopped and not self._running:
            self._all_ended.set()
        return True

    def _answer(self, call: IncomingCall, body: Any) -> None:
        call.session.answer(call, body)
        self._pool.queue.end(call)

    def _fail(self, call: IncomingCall, handler: Handler, error: BaseException, *, is_cancelled: bool = False) -> None:
        pool, was_stopped = self._pool, is_cancelled and isinstance(error, asyncio.CancelledError)
        if isinstance(error, KeyboardInterrupt) or (was_stopped and self._has_stopped):
            pool.refuse(call, _stopped())
        elif was_stopped and call.is_cancelled:
            pool.drop(call)
        elif was_stopped:
            pool.refuse(call, DeadlineExceeded("the deadline passed while the handler was running"))
        elif isinstance(error, asyncio.CancelledError):
            pool.refuse(call, CallCancelled("the asyncio task was cancelled"))
        else:
            pool.fail(call, handler, error)
        if isinstance(error, KeyboardInterrupt):
            raise error

    @enable_ki_protection
    async def _stop_when_cancelled(self) -> None:
        """Wait for the end of the server; then cancel the handlers, and abandon those that do not end in time."""
        try:
            await trio.sleep_forever()
        finally:
            self._has_stopped = True
            for running in self._running:
                running.cancel()
            if self._running:
                with trio.move_on_after(CLEANUP_TIMEOUT, shield=True):
                    await self._all_ended.wait()
            for running in tuple(self._running):
                log.warning("%s still runs in asyncio, where it is abandoned", running.handler.definition.full_name)
                keep_forever(running.task)
                self._forget(running)
                self._pool.refuse(running.call, _stopped())


class _Running:
    """A suspended handler in the current task, and the cancel scope of its call."""

    def __init__(
        self, call: IncomingCall, handler: Handler, loop: asyncio.AbstractEventLoop, now: Callable[[], float]
    ) -> None:
        self.call, self.handler, self._loop, self._now = call, handler, loop, now
        self.task = cast("asyncio.Task[None]", asyncio.current_task(loop))
        self.begun: float = now()
        self.cancel_called = False
        self._timer: asyncio.TimerHandle | None = None
        call.scope = self
        if call.deadline != _NEVER:
            self._timer = self._loop.call_later(call.deadline - self.begun, self._on_timer)

    def cancel(self) -> None:
        """Cancel the handler, once."""
        if not self.cancel_called:
            self.cancel_called = True
            self.task.cancel()

    def close(self) -> None:
        self.call.scope = None
        if self._timer is not None:
            self._timer.cancel()

    def _on_timer(self) -> None:
        left = self.call.deadline - self._now()
        if left > 0:  # the timers of uvloop can be early
            self._timer = self._loop.call_later(left, self._on_timer)
        else:
            self.cancel()


def _stopped() -> Unavailable:
    return Unavailable("the node stopped while the handler was running")
