"""Takes calls from the queue: Trio tasks, one of which is the leader. ``active_calls.py`` has the life of each call.

The simplest server starts a task for each call. But a task, its cancel scope and an iteration of the scheduler cost
more than a short handler, and nobody knows in advance whether a handler will wait. Two techniques avoid that cost:

* Leader/Followers: of a pool of tasks, one waits for input and processes it itself, while the others are parked.
* Eager task start, as with ``asyncio.eager_task_factory``: a handler runs immediately, up to its first suspension. Only
  then does it occupy a task, and a follower is promoted.

For example, the calls A, B and C arrive in one datagram, and only the handler of B waits::

    task 1 (leader)                                task 2 (follower)
    reads the port; the queue is A, B, C           parked (`park`)
    runs A, writes its response (`run_slice`)
    runs B until it suspends
    promotes task 2 (`hand_over_lead`)             becomes the leader (`claim_lead`)
    waits as the task of B (`_drive`)              runs C, flushes the responses of A and C
    writes the response of B, and parks            waits for the port

Task 1 cannot pass B on and remain the leader, because the cancel scopes and nurseries that B has opened belong to it.

The *pump* (``pump.py``) reads calls from the port into the queue, and flushes the answers. When the pump has read a
call, it has to wake a leader, which costs a task switch. So the leader may take over the *reading role*: the pump stops
waiting for the port, and the leader waits for it instead, as both tasks do in the example.

The rules of this file:

* The leader takes calls from the queue and runs each handler inside its own task. A handler that never suspends needs
  no task, no cancel scope and no scheduler iteration of its own. When the queue is empty, the leader flushes the
  answers and, if it has the reading role, reads the port itself.
* When a handler suspends for the first time, it keeps its task, and another task becomes the leader. Whatever the
  handler yields is forwarded to Trio, so scopes, nurseries, context variables and exceptions work as in its own task.
* If more calls of that method wait, they will probably suspend too, so a task is woken for each. These tasks lead one
  after another in the same iteration of the scheduler, for at most ``SLICE_SECONDS``.
* The leader starts calls in *slices* of at most ``SLICE_SECONDS``. If calls remain, it *is behind*, and pauses after
  each slice. So answers are sent, other nodes' probes are answered, and the *shedder* refuses calls that would be late.
* Calls for free threads or worker processes need no task: they are *offloaded*. If Trio runs inside rpcnet's own
  ``CallbackLoop``, a plain callback leads while the queue begins with such calls. It leaves all other calls to a task.
* A task enters its cancel scope once and serves many calls in it, until one of them is cancelled or reaches its
  deadline. Each call gets a copy of a clean context with the environment of its node; see ``app_context.py``.
* An error of a handler does not end its task; only Ctrl-C and a cancellation from outside do. A task also ends if it
  has nothing to do, and enough other tasks are parked.

The *lead* is the right to take calls from the queue. ``Lead`` (``lead.py``) records who has what:

* ``lead.is_taken``: there is a leader, or a task has been woken to become the leader.
* ``lead.reads``: the leader has the reading role.
* ``lead.release_port()`` flushes the answers and returns the reading role to the pump. The leader remains the leader.
* ``lead.give_up()`` does the same, and leaves the queue without a leader.

The leader *corks* the pump during a slice: the pump is then ``busy``, and holds answers back until ``finish`` sends
them.
"""

from __future__ import annotations

import contextvars
import math
import random
from itertools import islice
from typing import TYPE_CHECKING

import trio
from trio.lowlevel import Abort, RaiseCancelT, current_task, enable_ki_protection, reschedule, wait_task_rescheduled

from rpcnet._net.callback_loop import current_callback_loop
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.environment import clean_context
from rpcnet._net.host_loop import host_loop
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._util.app_context import copier_of
from rpcnet._util.concurrency.threads import current_serving_run
from rpcnet._util.context import call_maker, serving_run
from rpcnet.config import RpcConfig

from .abandoning import end_tasks
from .active_calls import ActiveCalls, Gate
from .errors import is_or_has
from .handler_table import HandlerTable
from .lead import Lead
from .loop_watch import LoopWatch
from .pump import Pump
from .running import CALLBACK, TRIO_TASK, RunningCall, Starter, drive
from .step_queue import SLICE_CALLS, SLICE_SECONDS, pause

if TYPE_CHECKING:
    from .asyncio.dispatch import AsyncioDispatcher

_MAX_IDLE = 64
"""The largest number of parked tasks. Further tasks end when their call has."""


def _ends_the_task(error: BaseException) -> bool:
    """Return whether an exception from a handler must end its task, and not only the call.

    That is so for Ctrl-C, and for a ``BaseException`` in a cancelled scope, where it is normally ``trio.Cancelled``.
    """
    if isinstance(error, Exception):
        return False
    return is_or_has(error, (KeyboardInterrupt, GeneratorExit)) or trio.current_effective_deadline() == -math.inf


async def _raise(error: BaseException) -> None:
    """Raise an error in a task of the nursery, on behalf of a callback, which has no nursery to raise it in."""
    raise error


class Dispatcher:
    """Takes calls from the port's queue and starts them.

    A woken task only runs in the next iteration of the scheduler. Until then, the lead is *offered*: it is reserved for
    the woken tasks, and nobody else can take it. So the lead has three states::

                   lead.is_taken    _offers_lead
        free       False            False           `lead.take()` makes its caller the leader immediately
        offered    True             True            `_wake_leader` has woken one or more tasks
        held       True             False           the leader takes calls from the queue

    Each woken task calls :meth:`claim_lead`, which accepts the offer, so the first task to run becomes the leader. If
    its handler suspends, the lead is offered again, and the next woken task accepts. A task that finds no offer parks.

    ``_woken`` counts the woken tasks that have not run yet. Tasks that were woken together share one slice, which lasts
    until ``_slice_ends``. After that, they decline the offer and park, so that the scheduler can run. Only the last
    of them still accepts, because the lead would otherwise stay reserved for nobody.

    Args:
        nursery: runs the tasks.
        pump: reads and flushes the port.
        queue: the waiting calls.
        table: the methods that are served.
        config: limits.
        gate: is asked first about each call.
        rng: for call ids.
        watch: detects handlers that block the event loop.
        max_woken: how many tasks may start a handler in one iteration of the scheduler.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        *,
        pump: Pump,
        queue: CallQueue,
        table: HandlerTable,
        config: RpcConfig,
        gate: Gate,
        rng: random.Random,
        watch: LoopWatch,
        max_woken: int = _MAX_IDLE,
    ) -> None:
        self._nursery = nursery
        self._waiting = queue.waiting
        self._threads = table.threads
        self._max_woken = max_woken
        self._queue = queue
        self._table = table
        self.calls = ActiveCalls(
            nursery,
            pump=pump,
            queue=queue,
            table=table,
            config=config,
            gate=gate,
            rng=rng,
            watch=watch,
            start_task=self._start_task,
            start_granted=self._start_granted,
            on_room=self.on_calls,
        )
        self.lead = Lead(pump, queue.waiting, self.calls)
        self._callbacks = current_callback_loop()  # None unless Trio runs inside a `CallbackLoop`.
        self._is_hosted = host_loop.get() is not None
        """Whether Trio runs as the guest of an asyncio loop."""
        self._idle: list[trio.lowlevel.Task] = []
        """The parked followers."""
        self._tasks: dict[trio.lowlevel.Task, _HandlerTask] = {}
        self._n_tasks = 0  # Unlike `_tasks`, this includes the new tasks that have not run yet.
        self._ended = trio.Event()  # Set when the last task ends. `end` replaces the event, and then waits for it.
        self._offers_lead = False
        """Whether the lead is reserved for the next woken task that claims it."""
        self._woken = 0
        """How many tasks were woken to lead, and have not run yet."""
        self._slice_ends = math.inf
        """When the tasks that were woken together must stop claiming the lead, on the clock of the watch."""
        self.base: contextvars.Context = clean_context()
        """The context that each handler gets a copy of."""
        self.base.run(serving_run.set, current_serving_run())
        self.base.run(call_maker.set, table.call_of)
        self.new_context = copier_of(self.base)
        self.asyncio: AsyncioDispatcher | None = None
        """Leads instead of a Trio task while the queue begins with its calls; None without asyncio handlers."""
        if table.asyncio is not None:
            from .asyncio import dispatch  # noqa: PLC0415 - Trio programs do not import asyncio

            self.asyncio = dispatch.AsyncioDispatcher(
                nursery, table, table.asyncio, calls=self.calls, lead=self.lead, base=self.base, on_calls=self.on_calls
            )

    @property
    def is_full(self) -> bool:
        """Whether the maximum number of handlers is suspended, so that further calls wait."""
        return self.calls.room <= 0

    # --- the leader

    def on_calls(self) -> None:
        """Find a leader if calls are waiting. If the pump has just read them, the leader may get the reading role."""
        if not self._waiting or self.lead.is_taken:
            return
        # The leader is the asyncio dispatcher if the first call is for asyncio, a callback if that call needs no task,
        # and otherwise a Trio task.
        if self.asyncio is not None and self.asyncio.lead():
            return
        if self._callbacks is not None and self._can_offload_next() and self.lead.take():
            self._callbacks.call_soon(self._lead_in_callback)
        else:
            self._lead_in_task()

    def _lead_in_task(self) -> None:
        """Wake a task to lead, and take the reading role for that task if the pump offers the role now.

        If the node is full, ``on_full`` instead returns or refuses the waiting calls that should not stay here.
        """
        if self._wake_leader():
            self.lead.reads = self.lead.pump.take_reading()
        else:
            self.calls.on_full()

    def _can_offload_next(self) -> bool:
        """Return whether the first waiting call can be expected to need no task.

        Its method must be one that is offloaded: to a worker process (``is_forwarded``), or to a thread that is free.
        """
        handler = self._table.get(self._waiting[0].number)
        if handler is None or not handler.start.offloads:
            return False
        return handler.is_forwarded or self._threads.has_free_thread()

    def _lead_in_callback(self) -> None:
        """Start a slice of calls that need no task, in a callback of the loop. Then pass the lead on."""
        if self.calls.room <= 0:  # the server has filled up or ended meanwhile
            self.hand_over_lead(None)
            return
        # A worker process is *paced*: it starts only one call in each iteration of the loop. If that call holds the GIL
        # or crashes the process, the node can still give the unstarted calls to other processes.
        # `claims_calls` is true in a worker process. Setting `is_paced` lets the threads accept a call without a task
        # even while other calls are queued.
        is_paced = self._threads.is_paced = self._threads.claims_calls
        try:
            running, is_behind = self.run_slice(CALLBACK, 1 if is_paced else SLICE_CALLS)
        except BaseException as error:  # noqa: BLE001 - the supervisor gets it, as from a task
            self.lead.give_up()
            self._nursery.start_soon(_raise, error)
            return
        finally:
            self._threads.is_paced = False

        # Pass the lead on, according to why the slice has ended.
        if running is not None:
            # A call has to wait after all.
            self._continue_in_task(running)
            self.hand_over_lead(running.call.number)
        elif is_paced:
            # The one call of this iteration has started. `on_calls` schedules the next leader.
            self.lead.give_up()
            self.on_calls()
        elif is_behind:
            # Calls remain. Keep the lead during a pause, in which the pump reads the port.
            self.lead.release_port()
            self.base.run(self._nursery.start_soon, self._hand_over_after_pause)
        else:
            self.hand_over_lead(None)

    @enable_ki_protection
    async def _hand_over_after_pause(self) -> None:
        await pause()
        self.hand_over_lead(None)

    def _continue_in_task(self, running: RunningCall) -> None:
        """Give a task to a call that a callback has started, and that has to wait after all."""
        self.calls.suspend(running, None)
        self._start_task(running)

    def start_own(self, call: IncomingCall) -> None:
        """Start one of the node's periodic calls in a new task, since the leader may be asleep on the port."""
        # The call passes through the queue, like any call, but is taken from its end immediately.
        self._queue.accept((call,))
        self._start_task(self._waiting.pop())

    def start_alone(self, call: IncomingCall) -> RunningCall | None:
        """Start a call in a task that does not lead; see ``ActiveCalls.start``."""
        running = self.calls.start(call, self.new_context, self.calls.watch.clock())
        if self._threads.has_short_calls:
            # A short call that has already ended in its thread does not wake the loop. Answer it now, without blocking.
            self._threads.wait_briefly(may_block=False)
        return running

    def _start_granted(self, call: IncomingCall) -> None:
        """Start a call that has waited for a slot.

        If it only has to be sent to its idle worker process, send it now. Any other call gets a new task.
        """
        handler = self._table.get(call.number)
        if handler is None or not handler.is_only_sent:
            self._start_task(call)
            return
        running = self.calls.start(call, self.new_context, self.calls.watch.clock(), CALLBACK)
        if running is not None:
            self._continue_in_task(running)

    def claim_lead(self) -> bool:
        """Let a woken task try to become the leader, and return whether it has.

        The task fails if another task has accepted the offer first, or if the slice of the woken tasks is over.
        """
        self._woken -= 1
        if not self._offers_lead:
            return False
        if self._woken and self.calls.watch.clock() > self._slice_ends:
            return False  # Leave the offer to the last of the woken tasks.
        self._offers_lead = False
        return True

    def hand_over_lead(self, method: int | None) -> None:
        """Make another task the leader, or nobody if the node is full.

        ``method`` is the number of the method whose handler has just suspended, if that is the reason.
        """
        # As the guest of an asyncio loop, wake no task that would find neither a call nor the reading role.
        if self._is_hosted and not self._waiting and not self.lead.reads:
            self.lead.give_up()
            return
        # Unlike `give_up`, this neither flushes nor returns the reading role: the next leader takes both duties over.
        # `uncork` only clears the pump's `busy`, and sends nothing.
        self.lead.is_taken = False
        self.lead.pump.uncork()
        if not self._wake_leader(method):
            if self._waiting:
                self.calls.on_full()
            self.lead.give_up()

    def run_slice(self, starter: Starter = TRIO_TASK, most: int = SLICE_CALLS) -> tuple[RunningCall | None, bool]:
        """Start calls until the queue is empty, the slice is over, the node is full, or a handler suspends.

        Args:
            starter: who leads. A callback also stops before the first call that needs a task.
            most: the maximum number of calls in this slice.

        Returns:
            The call whose handler has suspended, if any, and whether the leader is behind, so that it has to pause.
        """
        calls = self.calls
        waiting = self._waiting
        threads = self._threads
        new_context = self.new_context
        shedder = calls.shedder
        clock = calls.watch.clock
        running = None
        if shedder.is_behind:
            self.lead.review()  # Refuse the waiting calls that would be late.
        if not self.lead.pump.busy:
            self.lead.pump.cork()  # Hold the answers back, so that they share one flush.
        now = clock()
        pause_at = now + SLICE_SECONDS
        try:
            for _ in range(most):
                if not waiting or running is not None or calls.room <= 0 or now > pause_at:
                    break
                if starter is CALLBACK and not self._can_offload_next():
                    return None, False  # a task goes on, without a pause
                running = calls.start(waiting.popleft(), new_context, now, starter)
                # Save a look at the clock: `start` has noted in `step_ended` when the handler returned or suspended.
                # For a call that was refused, no handler has run, and `step_ended` is still an older time.
                if calls.step_ended > now:  # noqa: PLR1730 - max() is slower
                    now = calls.step_ended
                if threads.is_crowded and running is None:  # collect the results of short calls in threads first
                    threads.wait_briefly()
                    now = clock()
        finally:
            # Block the loop for a moment for the short calls that this slice has started in threads, which is cheaper
            # than being woken by them. If a handler has suspended, only answer the short calls that have already ended.
            if threads.has_short_calls:
                threads.wait_briefly(may_block=running is None)

        # The leader must pause if calls remain, or if it has used up its slice. After a suspension, the slice does not
        # matter, because this task is about to wait anyway.
        is_behind = bool(waiting) or (running is None and now > pause_at)
        # Tell the shedder if that has changed.
        if is_behind and not shedder.is_behind:
            shedder.fall_behind()
        elif shedder.is_behind and not is_behind:
            shedder.on_empty(calls.now())
        return running, is_behind

    async def park(self) -> bool:
        """Wait to be woken for :meth:`claim_lead`; return False immediately if enough tasks are waiting already."""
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
        """Offer the lead to a task; return False if the node is full.

        ``suspending`` is a method whose handler has just suspended. Its waiting calls will probably suspend too, so one
        more task is woken for each of them.
        """
        if self.calls.room <= 0:
            return False
        self.lead.is_taken = self._offers_lead = True
        # If tasks have been woken already and have not run yet, one of them will claim the lead.
        if not self._woken:
            self._woken = 1
            if suspending is not None and self._waiting:
                calls = islice(self._waiting, min(self._max_woken, self.calls.room) - 1)
                self._woken += [call.number for call in calls].count(suspending)
                self._slice_ends = self.calls.watch.clock() + SLICE_SECONDS
            for _ in range(self._woken):
                if self._idle:
                    reschedule(self._idle.pop())
                else:
                    self._start_task()
        return True

    def _start_task(self, first: IncomingCall | RunningCall | None = None) -> None:
        """Start a new task, which runs the call ``first``, or tries to become the leader if there is no call."""
        self._n_tasks += 1
        self.base.run(self._nursery.start_soon, self._work, first)

    @enable_ki_protection
    async def _work(self, first: IncomingCall | RunningCall | None) -> None:
        """Be one task of the pool, until it is no longer needed or the server ends."""
        task = self._tasks[current_task()] = _HandlerTask(self, first)
        del first  # otherwise its request and its connection stay in memory as long as the task
        try:
            while await task.serve_in_scope():
                pass
        finally:
            self._n_tasks -= 1
            task.end()
            del self._tasks[current_task()]
            if not self._n_tasks:
                self._ended.set()

    async def end(self) -> None:
        """Cancel all tasks, wait until they have ended, and force those that do not. A checkpoint."""
        self._nursery.cancel_scope.cancel(reason="the node ends its handlers")
        self.calls.close()
        self._ended = trio.Event()
        if self._n_tasks:
            await end_tasks(
                lambda: {task: handler_task.method for task, handler_task in self._tasks.items()}, self._ended
            )
        for handler_task in tuple(self._tasks.values()):
            handler_task.end()


class _HandlerTask:
    """One Trio task, which runs handlers and may be the leader.

    The task is in one of three states::

                   _leads   _running    method     next state
        resting    False    None        `_rest`    leading, once it gets the lead
        leading    True     None        `_lead`    driving if a handler suspends, and otherwise resting
        driving    False    the call    `_drive`   resting, once the call has ended

    A cancelled call also ends the task's cancel scope. :meth:`serve_in_scope` then answers that call and returns, and
    the dispatcher calls that method again.

    Args:
        dispatcher: its dispatcher.
        first: a call to run before waiting to become the leader; without one, the task was started to lead.
    """

    def __init__(self, dispatcher: Dispatcher, first: IncomingCall | RunningCall | None) -> None:
        self._dispatcher = dispatcher
        self._calls = dispatcher.calls
        self._first = first
        self._leads = first is None and dispatcher.claim_lead()
        """Whether this task is the leader."""
        self._running: RunningCall | None = None
        """The suspended call that occupies this task. ``_drive`` sets it, and ``_let_go`` clears it."""
        self._scope = trio.CancelScope()
        """Cancels the running call. A cancelled scope cannot be used again, so ``serve_in_scope`` makes a new one."""

    async def serve_in_scope(self) -> bool:
        """Serve calls inside one cancel scope, until that is cancelled. Return False if this task is not needed."""
        self._scope = trio.CancelScope()
        try:
            with self._scope:
                await self._run_first()
                while not self._scope.cancel_called:
                    if not self._leads and not await self._rest():
                        return False
                    await self._lead()
        except BaseException as error:
            # `_drive` lets a `BaseException` pass if a scope is cancelled, but that may just be the scope of the call.
            # For example, a handler may raise `SystemExit` after its deadline. So the error is examined again here,
            # outside of the call's scope, where only a cancellation from outside still counts.
            if self._running is None or _ends_the_task(error):
                raise
            self._calls.fail(self._let_go(self._running), error)
        if self._running is not None:  # the scope has caught the cancellation of this call
            self._calls.end_cancelled(self._let_go(self._running))
        return True

    @property
    def method(self) -> str:
        """The name of the method that it runs, for the log."""
        return "a handler" if self._running is None else self._running.handler.definition.full_name

    def end(self) -> None:
        """Clean up: answer the call and give up the lead."""
        if self._running is not None:
            self._calls.end_stopped(self._let_go(self._running))
        if self._leads:
            self._leads = False
            self._dispatcher.lead.give_up()

    async def _run_first(self) -> None:
        """Run the call for which this task was started, if any."""
        first = self._first
        self._first = None
        if isinstance(first, IncomingCall):
            first = self._dispatcher.start_alone(first)  # The result is None if the handler has already ended.
        if first is not None:
            await self._drive(first)

    async def _rest(self) -> bool:
        """Park until this task is the leader; return False if it should end, because enough tasks are parked."""
        dispatcher = self._dispatcher
        self._leads = dispatcher.lead.take()
        while not self._leads:
            if not await dispatcher.park():
                return False
            self._leads = dispatcher.claim_lead()
        return True

    async def _lead(self) -> None:
        """Run slices of calls, until one suspends or this task stops leading for another reason."""
        dispatcher = self._dispatcher
        calls = self._calls
        lead = dispatcher.lead
        while True:
            if dispatcher.asyncio is not None and lead.waiting and dispatcher.asyncio.takes(lead.waiting[0]):
                break  # The first waiting call is for the asyncio dispatcher, which `on_calls` makes the leader.
            running, is_behind = dispatcher.run_slice()
            if running is not None:
                # A handler has suspended. It keeps this task, and `_drive` hands the lead over.
                await self._drive(running)
                return
            if calls.room <= 0:  # The node is full.
                self._leads = False
                dispatcher.hand_over_lead(None)
                return
            if is_behind:  # Let the pump and other tasks run before the next slice.
                lead.release_port()
                await pause()
            elif lead.reads:  # The queue is empty. Flush the answers, and wait for further calls as their reader.
                lead.pump.finish()
                await lead.pump.wait_and_read()
            else:
                break  # The queue is empty, and the pump reads the port.
        self._leads = False
        lead.give_up()
        dispatcher.on_calls()

    async def _drive(self, running: RunningCall) -> None:
        """Hand over the lead, if this task has it, and run a call to its end."""
        call = running.call
        calls = self._calls
        self._running = running
        calls.suspend(running, self._scope)
        if call.is_cancelled:  # its caller cancelled it while it was on its way to this task
            self._scope.cancel()
        if call.deadline != math.inf:
            self._scope.deadline = call.deadline
        if self._leads:
            self._leads = False
            self._dispatcher.hand_over_lead(call.number)
        try:
            captured = await drive(running, calls.watch)
        except BaseException as error:
            if _ends_the_task(error):
                raise
            calls.fail(self._let_go(running), error)
        else:
            calls.finish(self._let_go(running), captured)

    def _let_go(self, running: RunningCall) -> RunningCall:
        """Detach a call from this task, so that the task's cancel scope can serve the next call. Return the call."""
        self._running = None
        if not self._scope.cancel_called:
            self._scope.deadline = math.inf
        return running
