"""Running handlers: a pool of workers, one of which is the leader.

The rules of this file:

* The leader takes calls from the queue and runs each handler inside its own task. A handler that never suspends needs
  no task, no cancel scope and no scheduler turn of its own. When the queue is empty, the leader flushes the answers
  and, if it holds the reading role, reads the port itself.
* When a handler suspends for the first time, it keeps its worker, and another worker becomes the leader. Trio's traps
  are forwarded, so that scopes, nurseries, context variables and exceptions work in a handler as in a task of its own.
* If more calls of that method wait, a worker is woken for each. They lead one after another in the same turn of the
  scheduler, for at most ``SLICE_SECONDS``.
* Short plain handlers do not suspend: the leader waits for several of them together (``thread_batches.py``).
* Neither do calls that wait for a worker process (``forwarded_calls.py``).
* While calls have deadlines or handlers are slow, the leader measures each handler. When it falls behind, it pauses
  every few milliseconds, so that answers are sent, probes are answered, and calls that would be late are refused.
* A worker enters its cancel scope once and serves many calls in it, until one of them is cancelled or reaches its
  deadline. Each call gets a copy of a clean context with the environment of its node.
* A handler that raises, hangs or floods only ends its own call, whatever it raises. Only Ctrl-C and a cancellation from
  outside end the worker.
"""

from __future__ import annotations

import contextvars
import logging
import os
import random
import traceback
from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING

import attrs
import trio
from trio.lowlevel import Abort, RaiseCancelT, current_task, enable_ki_protection, reschedule, wait_task_rescheduled

from rpcnet._core.bulky import BULKY_BYTES, is_bulky
from rpcnet._json.bodies import HEAD_START
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.environment import clean_context
from rpcnet._net.pump import PortPump
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._util.context import ServingRun, call_maker, served_call, serving_run
from rpcnet._util.middleware import sole_error
from rpcnet._util.threads import has_real_threads
from rpcnet.errors import (
    DeadlineExceeded,
    ResourceExhausted,
    Status,
    StatusError,
    Unavailable,
    Unimplemented,
)

from .abandoning import end_tasks
from .asyncio_hints import add_hint
from .capture import Encoding, Failed
from .errors import FinalAnswer, undeclared
from .forwarded_calls import ForwardedCalls
from .handler_table import HandlerTable
from .handler_threads import Job
from .handlers import EncodedError, Handler, answer_of, decoding_in_thread
from .loop_watch import LoopWatch
from .shedding import DEFAULT_QUEUE_TIMEOUT, Overloaded, Shedder
from .suspended import Suspended, drive, drive_measured
from .thread_batches import ThreadBatches
from .turns import SLICE_SECONDS, pause

if TYPE_CHECKING:
    from .asyncio_dispatch import AsyncioDispatcher

log = logging.getLogger("rpcnet.rpc")
_NEVER = float("inf")
_MAX_IDLE = 64
_SLICE = 256
_set_served_call = served_call.set


def _ends_the_worker(error: BaseException) -> bool:
    """Whether an exception from a handler must end the worker, and not only the call."""
    if isinstance(error, Exception):
        return False
    is_ours = (KeyboardInterrupt, GeneratorExit)
    if error.subgroup(is_ours) if isinstance(error, BaseExceptionGroup) else isinstance(error, is_ours):
        return True
    return trio.current_effective_deadline() == -_NEVER


@attrs.frozen
class DispatcherStatistics:
    """Counters of a dispatcher."""

    workers: int
    """Tasks that run handlers or wait for calls."""
    idle: int
    """Workers that wait for calls."""
    running: int
    """Suspended handlers, without those of built-in services."""


class Dispatcher:
    """Takes calls from the port's queue and runs their handlers.

    Args:
        nursery: runs the workers.
        pump: reads and flushes the port.
        queue: the waiting calls.
        table: the methods that are served.
        draining: set when new calls are rejected.
        max_running: handlers that may be suspended at once, without those of built-in services; further calls wait.
        max_waiting: calls that may wait for that reason; further calls are rejected.
        queue_timeout: seconds that each of them may wait; None for the default.
        refuses_late: whether calls that would miss their deadline are refused.
        rng: for call ids.
        sends_tracebacks: whether callers that request the tracebacks of handlers get them.
        watch: detects handlers that block the event loop.
    """

    max_woken = _MAX_IDLE
    """How many workers may start a handler in one turn of the scheduler."""

    def __init__(
        self,
        nursery: trio.Nursery,
        *,
        pump: PortPump,
        queue: CallQueue,
        table: HandlerTable,
        draining: trio.Event,
        max_running: int,
        max_waiting: int = 10_000,
        queue_timeout: float | None = None,
        refuses_late: bool = True,
        rng: random.Random,
        sends_tracebacks: bool = False,
        watch: LoopWatch | None = None,
    ) -> None:
        self.watch = watch or LoopWatch(limit=1.0)
        """Detects handlers that block the event loop."""
        self._nursery, self._rng, self._sends_tracebacks = nursery, rng, sends_tracebacks
        self.pump = pump
        """Reads and flushes the port."""
        self.queue = queue
        """The waiting calls."""
        self._table = table
        self._draining = draining
        self._max_running = max_running
        self.now: Callable[[], float] = trio.lowlevel.current_clock().current_time
        """As ``trio.current_time``, in a third of the time."""
        self.shedder = Shedder(
            nursery,
            queue,
            max_waiting=max_waiting,
            timeout=DEFAULT_QUEUE_TIMEOUT if queue_timeout is None else queue_timeout,
            refuse=self.refuse,
            drop=self.drop,
            is_exempt=self._is_builtin,
            let_pass=self._start_worker,
            max_running=max_running,
            running=self._suspended_calls,
            refuses_late=refuses_late,
        )
        self.batches = ThreadBatches(self, table)
        """Runs the calls of plain handlers together."""
        self.forwarded = ForwardedCalls(nursery, self)
        """The calls that wait for worker processes."""
        self._idle: list[trio.lowlevel.Task] = []
        self._tasks: dict[trio.lowlevel.Task, _Worker] = {}
        self._ended = trio.Event()
        self._workers = self._running = 0
        self._has_leader = self._offers_lead = False
        self._woken = 0
        """The workers that were woken to lead, and have not run yet."""
        self._slice_ends = _NEVER
        self.reads = False
        """Whether the leader holds the reading role."""
        self.base: contextvars.Context = self._base_context()
        """The context that each handler gets a copy of."""
        self.asyncio = self._asyncio_dispatcher()
        """Leads instead of a worker while the queue begins with its calls; None without asyncio handlers."""

    def _base_context(self) -> contextvars.Context:
        context, token = clean_context(), trio.lowlevel.current_trio_token()
        context.run(call_maker.set, self._table.call_of)
        context.run(serving_run.set, ServingRun(token, self.now, self.pump.thread, os.getpid(), has_real_threads()))
        return context

    def _asyncio_dispatcher(self) -> AsyncioDispatcher | None:
        if self._table.asyncio is None:
            return None
        from .asyncio_dispatch import AsyncioDispatcher  # noqa: PLC0415 - Trio programs do not import asyncio

        return AsyncioDispatcher(self._nursery, self, self._table, self._table.asyncio)

    def statistics(self) -> DispatcherStatistics:
        """Return the counters."""
        return DispatcherStatistics(self._workers, len(self._idle), self._running)

    # --- the leader

    def on_calls(self) -> None:
        """Let a worker lead if calls are waiting. The pump's reader calls this, and hands over the reading role."""
        if self.queue.waiting and not self._has_leader:
            if self.asyncio is not None and self.asyncio.lead():
                return
            if self._wake_leader():
                self.reads = self.pump.take_reading()
            else:
                self.shedder.on_full()

    def take_lead(self) -> bool:
        """Become the leader if calls are waiting and there is none."""
        if self._has_leader or not self.queue.waiting or self.is_full:
            return False
        self._has_leader = True
        return True

    def claim_lead(self) -> bool:
        """Become the leader after being woken, unless another worker has, or should after a turn of the scheduler."""
        self._woken -= 1
        if not self._offers_lead or (self._woken and self.watch.clock() > self._slice_ends):
            return False
        self._offers_lead = False
        return True

    def hand_over_lead(self, method: int) -> None:
        """Make another worker the leader, because the current leader's handler of a method has suspended."""
        self._has_leader = False
        self.pump.busy = False
        if not self._wake_leader(method):
            if self.queue.waiting:
                self.shedder.on_full()
            self.give_up_lead()

    def give_up_lead(self) -> None:
        """Stop leading: the pump reads and flushes on its own."""
        self._has_leader = False
        self.release_port()

    def release_port(self) -> None:
        """Send what was written, and let the pump read on its own."""
        self.pump.finish()
        if self.reads:
            self.reads = False
            self.pump.release_reading()

    def review(self) -> None:
        """Refuse the waiting calls that would be late, if it is time for that; only for the leader."""
        now = self.now()
        if now >= self.shedder.loop.review_at:
            self.shedder.on_behind(now)
            self.release_port()
            self.pump.busy = True

    def _suspended_calls(self) -> Iterator[tuple[int, float]]:
        yield from (worker.slot for worker in self._tasks.values() if worker.slot is not None)
        yield from self.forwarded.slots()
        if self.asyncio is not None:
            yield from self.asyncio.slots()

    def suspend(self, handler: Handler) -> None:
        """Count a suspended handler; built-in services have their own limit and do not count as load."""
        if handler.is_builtin:
            self.queue.in_progress -= 1
            self.queue.suspended_builtin += 1
        else:
            self._running += 1

    def resume(self, handler: Handler) -> None:
        """Count the end of a suspended handler."""
        if handler.is_builtin:
            self.queue.in_progress += 1
            self.queue.suspended_builtin -= 1
        else:
            self._running -= 1

    @property
    def is_full(self) -> bool:
        """Whether the maximum number of handlers is suspended, so that further calls wait."""
        return self._running >= self._max_running

    @property
    def room(self) -> int:
        """How many more handlers may suspend."""
        return self._max_running - self._running

    def move(self, suspended: Suspended) -> None:
        """Let a new worker run the rest of a handler that is not bound to a task."""
        self.suspend(suspended.handler)  # until that worker counts it
        self._start_worker(suspended)

    async def park(self) -> bool:
        """Wait to be woken for :meth:`claim_lead`; return False immediately if enough workers are waiting already."""
        if len(self._idle) >= _MAX_IDLE:
            return False
        task = current_task()
        self._idle.append(task)

        def abort(_: RaiseCancelT) -> Abort:
            self._idle.remove(task)
            return Abort.SUCCEEDED

        await wait_task_rescheduled(abort)
        return True

    def _wake_leader(self, suspending: int | None = None) -> bool:
        """Offer the lead to a worker, and wake one more for each waiting call of a method whose handler suspends."""
        if self.is_full:
            return False
        self._has_leader = self._offers_lead = True
        if not self._woken:
            self._woken = 1
            if suspending is not None and self.queue.waiting:
                calls = islice(self.queue.waiting, min(self.max_woken, self.room) - 1)
                self._woken += [call.number for call in calls].count(suspending)
                self._slice_ends = self.watch.clock() + SLICE_SECONDS
            for _ in range(self._woken):
                if self._idle:
                    reschedule(self._idle.pop())
                else:
                    self._start_worker()
        return True

    def _start_worker(self, first: IncomingCall | Suspended | None = None) -> None:
        self._workers += 1
        self.base.run(self._nursery.start_soon, self._work, first)

    @enable_ki_protection
    async def _work(self, first: IncomingCall | Suspended | None) -> None:
        worker = self._tasks[current_task()] = _Worker(self, first)
        del first  # otherwise its request and its connection stay in memory as long as the worker
        try:
            while await worker.turn():
                pass
        finally:
            self._workers -= 1
            worker.end()
            del self._tasks[current_task()]
            if not self._workers:
                self._ended.set()

    async def end(self) -> None:
        """Cancel all workers, wait until they have ended, and force those that do not. A checkpoint."""
        self._nursery.cancel_scope.cancel(reason="the node ends its handlers")
        self._max_running = 0  # or new workers would start and cancel calls, for as long as they keep coming
        self.forwarded.end()
        self._ended = trio.Event()
        if self._workers:
            await end_tasks(lambda: {task: worker.method for task, worker in self._tasks.items()}, self._ended)
        for worker in tuple(self._tasks.values()):
            worker.end()

    # --- one call

    def _is_builtin(self, call: IncomingCall) -> bool:
        handler = self._table.get(call.number)
        return handler is not None and handler.is_builtin

    def admit(self, call: IncomingCall) -> Handler:
        """Return the handler of a call if it may run now.

        Raises:
            StatusError: it may not.
        """
        handler = self._table.get(call.number)
        if self._draining.is_set() and not (handler is not None and handler.is_builtin):
            raise Unavailable("the node is draining")
        now = -_NEVER if call.deadline == _NEVER else self.now()
        if call.deadline <= now:
            raise DeadlineExceeded("the deadline passed before the call was started")
        if handler is None:
            raise Unimplemented(f"no method has the number {call.number}")
        if call.is_early and not handler.definition.idempotent:
            raise Unavailable("only idempotent methods can be called before the handshake is complete")
        if handler.guard is not None:
            handler.guard(call)
            if handler.without_unset is not None and not call.session.knows_unset:
                handler = handler.without_unset
        if call.body[:1] == HEAD_START:
            handler = self._table.for_json(call) or handler
        for limit in handler.limits:
            if limit.running >= limit.most:
                self.queue.shed += 1
                raise ResourceExhausted(str(limit))
        if call.metadata:
            self._table.call_of(call)  # rejects malformed metadata
        if call.deadline != _NEVER and not handler.is_builtin:
            self.shedder.has_seen_deadline = True
            self.watch.arm(self.watch.clock())
            if handler.has_concurrency_limit:
                self.shedder.check_limit(call, handler.definition, now)
        return handler

    def name_of(self, call: IncomingCall) -> str:
        """Return the name of the called method, for the log."""
        handler = self._table.get(call.number)
        return f"method {call.number}" if handler is None else handler.definition.full_name

    def finish(self, call: IncomingCall, handler: Handler, result: object) -> None:
        """Encode a handler's result and answer the call."""
        try:
            encode = handler.encode  # calling an attribute directly takes twice as long
            body = encode(result)
        except Exception as error:  # noqa: BLE001 - a handler can return anything
            self.fail(call, handler, error)
            return
        call.session.answer(call, body)
        self.queue.end(call)

    def fail(self, call: IncomingCall, handler: Handler, error: BaseException) -> None:
        """Answer a call whose handler raised an exception; a new worker does that for a bulky error."""
        if (encoding := self.fail_or_suspend(call, handler, error)) is not None:
            self.move(encoding)

    def fail_or_suspend(self, call: IncomingCall, handler: Handler, error: BaseException) -> Suspended | None:
        """Answer a call whose handler raised an exception, unless that is a declared error with bulky fields.

        The call is returned then. It encodes them in a thread, and fails again with ``EncodedError``.
        """
        failed = Failed(error.error, error.answer) if isinstance(error, EncodedError) else None
        captured = failed or Encoding(handler.codec).error(error)
        if not isinstance(captured, Failed):
            coroutine = answer_of(captured)
            return Suspended(call, handler, coroutine, self.base.copy(), coroutine.send(None))
        refusal = sole_error(captured.error)
        if isinstance(refusal, FinalAnswer):
            self.refuse(call, refusal.answer)
        elif isinstance(refusal, Overloaded) and refusal.call is call:
            self.queue.shed += 1
            self.refuse(call, refusal)
        else:
            self._send_error(call, handler, captured.error, captured.answer)
        return None

    def _send_error(
        self, call: IncomingCall, handler: Handler, error: BaseException, answer: StatusError | None
    ) -> None:
        """Send the answer to an exception; an undeclared one has none, and is logged under a call id."""
        if answer is None:
            call_id = f"{self._rng.getrandbits(48):012x}"
            name = handler.definition.full_name
            peer = call.session.peer_name
            fields = {"method": name, "peer": peer, "call_id": call_id}
            add_hint(error)
            log.error("%s failed for %s [call %s]", name, peer, call_id, exc_info=error, extra=fields)
            answer = undeclared(error, name, call_id)
        if self._sends_tracebacks and call.session.wants_tracebacks:
            answer.remote_traceback = "".join(traceback.format_exception(error))
        self.refuse(call, answer)

    def refuse(self, call: IncomingCall, error: StatusError) -> None:
        """Answer a call with an error."""
        call.refuse(error)
        self.queue.end(call, error.status)

    def drop(self, call: IncomingCall) -> None:
        """End a call that its caller has cancelled."""
        call.drop()
        self.queue.end(call, Status.CANCELLED)


class _Worker:
    """One task of the pool, which runs handlers and may be the leader.

    Args:
        pool: the pool.
        first: a call to run before waiting to become the leader; without one, the worker was started to lead.
    """

    def __init__(self, pool: Dispatcher, first: IncomingCall | Suspended | None = None) -> None:
        self._pool = pool
        self._first = first
        self._leads = first is None and pool.claim_lead()
        self._is_suspended = self._has_run = False
        self._call: IncomingCall | None = None
        self._handler: Handler | None = None
        self._scope = trio.CancelScope()
        self.slot: tuple[int, float] | None = None
        """The method number and the start of its suspended handler, unless that is built in."""

    async def turn(self) -> bool:
        """Serve until the cancel scope is used up; return False when the worker is no longer needed."""
        self._scope = trio.CancelScope()
        try:
            with self._scope:
                await self._run_first()
                while not self._scope.cancel_called:
                    if not self._leads and not await self._rest():
                        return False
                    await self._lead()
        except BaseException as error:
            if self._call is None or self._handler is None or _ends_the_worker(error):
                raise
            call, handler = self._clear(self._call), self._handler
            self._pool.fail(call, handler, error)
        if self._call is not None:
            call = self._clear(self._call)
            if call.is_cancelled:
                self._pool.drop(call)
            else:
                self._pool.refuse(call, DeadlineExceeded("the deadline passed while the handler was running"))
        return True

    @property
    def method(self) -> str:
        """The name of the method that it runs, for the log."""
        return "a handler" if self._handler is None else self._handler.definition.full_name

    def end(self) -> None:
        """Clean up: answer the call and hand over the lead."""
        if self._call is not None:
            self._pool.refuse(self._clear(self._call), Unavailable("the node stopped while the handler was running"))
        if self._leads:
            self._pool.give_up_lead()

    async def _run_first(self) -> None:
        first, self._first = self._first, None
        if isinstance(first, Suspended):
            self._pool.resume(first.handler)
            await self._drive(first)
        elif first is not None and (suspended := self._start(first)) is not None:
            await self._finish(suspended)

    async def _rest(self) -> bool:
        pool = self._pool
        self._leads = pool.take_lead()
        while not self._leads:
            if not await pool.park():
                return False
            self._leads = pool.claim_lead()
        return True

    async def _lead(self) -> None:  # noqa: PLR0912 - a function call more would slow down every call
        pool = self._pool
        watch, clock = pool.watch, pool.watch.clock
        waiting = pool.queue.waiting
        budget = _SLICE
        while self._leads:
            if pool.asyncio is not None and waiting and pool.asyncio.takes(waiting[0]):
                self._leads = False
                pool.give_up_lead()
                pool.on_calls()
                return
            pool.pump.busy = True
            begun = clock()
            if waiting and (begun < watch.armed_until or waiting[0].deadline != _NEVER):
                suspended = self._run_measured()
                if suspended is not None or waiting or clock() - begun > SLICE_SECONDS:
                    await (self._pause() if suspended is None else self._finish(suspended))
                    return
            for count in range(budget):
                if not waiting:
                    break
                suspended = self._start(call := waiting.popleft())
                if suspended is not None:
                    if clock() - begun > watch.limit:
                        watch.on_burst(count + 1, pool.name_of(call), begun)
                    await self._finish(suspended)
                    return
            else:
                count = budget
            if count:
                if clock() - begun > watch.limit:
                    watch.on_burst(count, pool.name_of(call), begun)
                del call  # otherwise its request and its connection stay in memory until the next call
            pool.pump.finish()
            budget -= count
            if not budget:
                budget = _SLICE
                await trio.lowlevel.checkpoint()
            elif pool.reads:
                await pool.pump.wait_and_read()
            else:
                self._leads = False
                pool.give_up_lead()

    def _start(self, call: IncomingCall) -> Suspended | None:
        """Run a call until its handler ends or first suspends; :meth:`_finish` runs the rest of a suspended one.

        Nothing else runs in the meantime, so the call need not be registered: only a suspended call can be cancelled.
        """
        pool = self._pool
        if call.is_cancelled:
            self._has_run = False
            pool.drop(call)
            return None
        try:
            handler = pool.admit(call)
            if handler.is_forwarded:
                if pool.room > 1 and pool.forwarded.start(call, handler):  # the last one must hand over the lead
                    self._has_run = False  # it is measured when it ends
                    return None
                arguments: list[object] = []
            elif len(call.body) > BULKY_BYTES and is_bulky(call.body):
                handler, arguments = decoding_in_thread(handler), []
            else:
                arguments = handler.codec.decode_arguments(call.body)
        except StatusError as error:
            error.never_ran, self._has_run = True, False
            pool.refuse(call, error)
            return None
        context = pool.base.copy()
        context.run(_set_served_call, call)
        method = handler.method
        try:
            coroutine = method(*arguments) if method is not None else handler.invoke(call, arguments)
            trap = context.run(coroutine.send, None)
        except StopIteration as stop:
            pool.finish(call, handler, stop.value)
        except BaseException as error:  # noqa: BLE001 - a handler may raise anything
            return self._fail(call, handler, error)
        else:
            return Suspended(call, handler, coroutine, context, trap)
        return None

    def _continue(self, started: Suspended, stays: bool) -> Suspended | None:  # noqa: FBT001 - a callback
        """Run a call of a batch until its handler ends or suspends."""
        try:
            started.trap = started.context.run(started.coroutine.send, stays)
        except StopIteration as stop:
            self._pool.finish(started.call, started.handler, stop.value)
        except BaseException as error:  # noqa: BLE001 - a handler may raise anything
            return self._fail(started.call, started.handler, error)
        else:
            return started
        return None

    def _fail(self, call: IncomingCall, handler: Handler, error: BaseException) -> Suspended | None:
        """Answer a call that has failed without suspending. A bulky error suspends it, and counts as a handler."""
        if _ends_the_worker(error):
            self._call, self._handler = call, handler  # so that it is answered
            raise error
        return self._pool.fail_or_suspend(call, handler, error)

    def _run_measured(self) -> Suspended | None:
        """Start calls and measure each, until none waits, one suspends, or the leader has to pause."""
        pool = self._pool
        watch, waiting, shedder = pool.watch, pool.queue.waiting, pool.shedder
        if shedder.is_behind:
            pool.review()
        now, begun, suspended = pool.now(), watch.clock(), None
        pause_at = begun + SLICE_SECONDS
        for _ in range(_SLICE):
            if not waiting or begun > pause_at or suspended is not None:
                break
            call, self._has_run = waiting.popleft(), True
            suspended = self._start(call)
            ended = watch.clock()
            if ended - begun > watch.limit:
                watch.on_step(pool.name_of(call), begun)
            if suspended is not None:
                suspended.loop_seconds = ended - begun
            elif self._has_run:
                shedder.loop.record(call.number, ended - begun, now)
            begun = ended
        if waiting or (begun > pause_at and suspended is None):
            shedder.is_behind = True
        elif shedder.is_behind:
            shedder.on_empty(pool.now())
        return suspended

    async def _pause(self) -> None:
        """Let the port and the other tasks of the node run."""
        pool = self._pool
        pool.release_port()
        await pause()
        if not pool.queue.waiting:
            pool.shedder.on_empty(pool.now())

    async def _finish(self, suspended: Suspended) -> None:
        """Run a call that :meth:`_start` has begun to its end, in a batch if it is for one."""
        pool = self._pool
        if type(suspended.trap) is not Job:
            await self._drive(suspended)
            return
        kept = pool.batches.run(suspended, self._start if self._leads else None, self._continue)
        if pool.shedder.is_behind and not pool.queue.waiting:
            pool.shedder.on_empty(pool.now())
        if kept is not None:
            await self._drive(kept)
        elif self._leads and pool.queue.waiting:
            pool.release_port()
            await trio.lowlevel.checkpoint()

    async def _drive(self, suspended: Suspended) -> None:
        """Hand over the lead, if this worker has it, and run a suspended call to its end."""
        pool = self._pool
        call, handler = suspended.call, suspended.handler
        self._call, self._handler = call, handler
        call.scope = self._scope
        if call.is_cancelled:  # on its way from a batch
            self._scope.cancel()
        if call.deadline != _NEVER:
            self._scope.deadline = call.deadline
        self._is_suspended = True
        pool.suspend(handler)
        if self._leads:
            self._leads = False
            pool.hand_over_lead(call.number)
        try:
            if pool.shedder.has_seen_deadline and not handler.is_builtin:
                self.slot = (call.number, pool.now())
                result = await drive_measured(suspended, pool.watch, pool.shedder, self._scope)
            else:
                result = await drive(suspended, pool.watch)
        except BaseException as error:
            if _ends_the_worker(error):
                raise
            pool.fail(self._clear(call), handler, error)
        else:
            pool.finish(self._clear(call), handler, result)

    def _clear(self, call: IncomingCall) -> IncomingCall:
        self._call = self.slot = None
        call.scope = None
        if self._is_suspended and self._handler is not None:
            self._is_suspended = False
            self._pool.resume(self._handler)
            if not self._scope.cancel_called:
                self._scope.deadline = _NEVER
        return call
