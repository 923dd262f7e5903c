"""Decides which calls of plain ``def`` handlers get one of the node's ``max_threads`` threads, and queues the others.

A simple semaphore could deadlock. Suppose that ``max_threads`` is 2, and that the handler of ``order`` calls ``price``
on the same node, through a blocking client::

    order A (depth 0) has thread 1, and waits for its price
    order B (depth 0) has thread 2, and waits for its price
    price   (depth 1) arrives, and would wait forever for a free thread

So this file tracks what each thread is waiting for. Here, ``price`` gets a third thread, because both handlers may be
waiting for it. A further ``order`` still has to queue.

Terms:

* The *depth* of a call is the number of threads that wait for it in a chain of nested calls, on all nodes.
* A handler is *calling* while it waits for a nested call in a blocking client.
* A handler is *blocked* while it waits for a value of ``@loaded``, such as a model that is being loaded. It may then
  *step aside*: it keeps its thread, but does not count against the limit until it *returns*.
* The threads are *stuck* if all are in use, some handlers are calling, and the other handlers are blocked or serve
  streams. If that lasts for ``deadlock_timeout``, or by default for 30 seconds, it is a *stall*.
* A *review* of the queue refuses the calls that would get a thread too late for their deadline; see ``QueuePolicy``.
* A node that is about to stop *drains*: it waits a limited time for its running calls.

The rules of this file:

* Calls get threads in the order of their arrival. But a call is refused if the running calls of its method would slow
  it down beyond its deadline; see ``ConcurrencyLimit``.
* The queue has no task of its own. It is reviewed when a thread becomes free, and by the tasks of the waiting calls.
* A calling handler may be waiting for any deeper call, also through other nodes. So that handler's thread does not
  count against the limit for a deeper call, and the deepest call in a cluster always gets a thread. The exception is
  ``max_threads=1``, with which handlers never overlap.
* A nested call loses its depth if it passes through HTTP or a message queue, and so can still cause a deadlock.
  :meth:`ThreadLimiter._end_stall` resolves that after a stall.
* A slow load must leave threads for other calls; :meth:`ThreadLimiter.while_blocked` decides who steps aside.
* Without a ``queue_timeout``, a call waits for as long as a thread can be expected to become free;
  :meth:`ThreadLimiter._check_timeout` has the two cases in which it gives up.
"""

from __future__ import annotations

import logging
import math
import os
from collections import OrderedDict, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence, Sized
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial

import attrs
import trio
from outcome import Value
from trio.lowlevel import ParkingLot

from rpcnet._core.calls.concurrency_limit import ConcurrencyLimit
from rpcnet._core.calls.notes import MAX_DEPTH
from rpcnet._core.calls.queue_policy import GRACE, QueuePolicy
from rpcnet._handlers.capture import Captured
from rpcnet._handlers.drain import Drain
from rpcnet._handlers.handlers import Pending
from rpcnet._handlers.jobs.method_slots import Usage
from rpcnet._handlers.shedding import DEFAULT_QUEUE_TIMEOUT, DRAINING, no_thread, overloaded, too_late, too_slow
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._util.concurrency.threads import (
    ThreadSource,
    check_thread,
    run_from_thread,
    run_in_thread,
    uses_trio_threads,
)
from rpcnet._util.context import call_depth, own_node, serving_run, while_calling
from rpcnet.config import RpcConfig
from rpcnet.errors import ResourceExhausted

from .handler_threads import MAX_SHORT_JOBS, HandlerThreads, Job

log = logging.getLogger("rpcnet.rpc")
_LEAST_WAIT = 0.01
"""Seconds. A waiting call halves the time between its reviews as its deadline comes closer, but not below this."""
_MAX_ASIDE = 1000
"""How many threads there may be beyond ``max_threads``."""
_WARNING_INTERVAL = 3600.0
_DEADLOCK_AFTER = 30.0
"""Seconds without progress after which a deadlock is suspected.

This is the default length of a stall, and the time after which a returning handler goes on above the limit.
"""


@attrs.define(eq=False)
class ThreadUse:
    """A call that waits for a thread, or has one."""

    number: int
    """The number of the call's method."""
    method: str
    """The name of that method."""
    deadline: float
    is_stream: bool
    waits_since: float | None
    """When the call asked for a thread."""
    call_identity: int
    """The ``id()`` of the call."""
    depth: int
    ahead: int = 0
    """How many calls of its method were running when it got its thread."""
    refusal: str | None = None
    """Why the call gets no thread, once that is decided."""
    lot: ParkingLot | None = None
    """Where the call's task waits for the decision."""
    open_waits: int = 0
    """How many threads of its handler wait in a blocking client. A handler may start threads of its own."""
    caller: str | None = None
    """The name of its caller, if it has to wait."""


def _is_from_own_node(call: IncomingCall) -> bool:
    """Return whether this node has called itself."""
    return bool(call.session.peer_id) and call.session.peer_id == getattr(own_node.get(), "id", None)


class _InThread:
    """A unary call that runs in a thread while no task waits for it. ``Pending`` describes these methods."""

    __slots__ = ("_job", "_limiter", "_use")

    def __init__(self, limiter: ThreadLimiter, use: ThreadUse, job: Job) -> None:
        self._limiter = limiter
        self._use = use
        self._job = job

    @property
    def blocked_seconds(self) -> float:
        return self._job.blocked_seconds

    def watch(self, on_change: Callable[[], None] | None) -> None:
        self._job.on_change = on_change

    def take_outcome(self) -> Captured[bytes] | None:
        if not isinstance(self._job.outcome, Value):  # it still runs, or has raised something like SystemExit
            return None
        self._limiter.release(self._use)
        captured: Captured[bytes] = self._job.outcome.value
        return captured

    async def wait(self) -> Captured[bytes]:
        try:
            captured: Captured[bytes] = await self._job.result()
            return captured
        finally:
            self._limiter.release(self._use)


class ThreadLimiter:
    """Decides which calls get one of the ``max_threads`` threads.

    A call gets a thread in one of two ways. A task uses :meth:`acquire`, then :meth:`run`, and finally :meth:`release`.
    The dispatcher uses the fast path :meth:`start`, which needs no task, but only works if a thread is free.

    Each call has a :class:`ThreadUse`. Its state is given by the collections that contain it::

        state      kept in                        counts against the limit  begins with      ends with
        waiting    _waiting, indexed by _nested   no                        _wait            _leave_queue
        running    _running                       yes                       _begin, _return  release, _step_aside
        calling    _running and _calling          not for deeper calls      _count_wait(+1)  _count_wait(-1)
        blocked    _running, counted by _blocked  yes                       while_blocked    the end of that block
        aside      _aside                         no                        _step_aside      _return
        returning  _aside and _returning          no                        _wait_to_return  _return

    A call that leaves the queue is running, has a ``refusal``, or has been cancelled.
    """

    def __init__(self, config: RpcConfig, drain: Drain) -> None:
        self.capacity = trio.CapacityLimiter(math.inf)
        """Passed to Trio for the threads of streams and of simulations. It is infinite, because this class limits."""
        self.queued: Sized | None = None
        """The calls of the server that have not been started; None if the event loop must never block for a handler.

        The code that serves calls sets this attribute and ``claims_calls``. The *dispatcher*, which starts the queued
        calls, sets ``is_paced``, and reads ``has_short_calls`` and ``is_crowded``, which this class sets.
        """
        self.claims_calls = False
        """Whether this is a worker process. Such a process *claims* a call by starting it. Until then, its node can
        take the call back and give it to another process, for example after a crash."""
        self.is_paced = False
        """Whether the dispatcher is starting only one call in each iteration of the event loop."""
        self.has_short_calls = False
        """Whether :meth:`wait_briefly` must follow, because calls were just started that are expected to be short.

        Blocking the event loop for such calls is cheaper than being woken for them; see ``handler_threads.py``.
        """
        self.is_crowded = False
        """Whether so many short calls have been started that :meth:`wait_briefly` should come before the next call."""
        self._threads = HandlerThreads()
        self.homes = self._threads.homes
        """By method number: the only thread in which the method may run. Most methods have no entry."""
        self._config = config
        self._drain = drain
        self._stall_seconds = config.deadlock_timeout or _DEADLOCK_AFTER
        self._policy = QueuePolicy(config.max_threads)
        """Learns how long each method keeps a thread, and so predicts the waits in the queue."""
        self.services_with_lines: set[str] = set()
        """The services with exclusive values. Their calls only wait for calls with the same key, so a limit for the
        whole method would refuse the calls of other keys. ``Shedder`` reads this too."""
        self._limits = defaultdict[int, ConcurrencyLimit](ConcurrencyLimit)
        """By method number; only for unary methods."""
        self._waiting: OrderedDict[ThreadUse, None] = OrderedDict()
        """The queue, with the oldest call first."""
        self._nested: dict[int, OrderedDict[ThreadUse, None]] = {}
        """The waiting calls whose depth is not 0, by their depth."""
        self._running: dict[ThreadUse, float] = {}
        """The handlers that count against the limit, and since when."""
        self._aside: dict[ThreadUse, float] = {}
        """The handlers that have stepped aside, and for how long each had run before."""
        self._returning: dict[ThreadUse, trio.Event] = {}
        """The handlers that are aside and want to go on, each with the event that lets it."""
        self._calling: dict[ThreadUse, float] = {}
        """The running handlers that wait in a blocking client, and since when."""
        self._streams = 0
        """How many running handlers have streams."""
        self._blocked = 0
        """How many running handlers are blocked, and have not stepped aside."""
        self._with_deadline = 0
        """How many waiting calls have a deadline."""
        self._progress_at = -math.inf
        """When a thread last became free, or a returning handler last went on above the limit."""
        self._full_at = -math.inf
        """When a thread last became free after all had been in use."""
        self._warned_at = -math.inf
        self._last_ended: dict[str, float] = {}
        """When each method last released a thread."""

    @property
    def lendable(self) -> int:
        """How many of the calls in :meth:`usage` would not keep a nested call from getting a thread.

        These are the calling handlers, and the whole queue, which a nested call passes.
        """
        if self._calling and self._config.max_threads > 1:
            return len(self._calling) + len(self._waiting)
        return 0

    def usage(self) -> Usage:
        """Return how many calls have a thread or wait for one, as a ``Usage`` of one process.

        ``MethodSlots`` computes from this number whether callers may send more calls, or have to keep them waiting.
        The tuple is ``(1, calls, 0, 0, None)``: its other items only matter for a pool of worker processes.
        """
        used = len(self._running) + len(self._waiting) + len(self._returning)
        if self._calling:
            stalls_at = self._stuck_since() + self._stall_seconds
            if stalls_at <= trio.current_time():
                # This is a stall. The nested calls that would end it may be waiting at their callers, because this node
                # reports that it is full. To let them in, stop counting the calling handlers and the queue.
                used -= self.lendable
                # But do count the calls that have joined the queue since the stall. Otherwise the node would report
                # room however many calls it has let in.
                used += sum((use.waits_since or 0.0) >= stalls_at for use in self._waiting)
        return 1, used, 0, 0, None

    def usage_for_jobs(self) -> Usage:
        """Like :meth:`usage`, for a method with ``concurrency``.

        A call of such a method that waits at its caller may be nested, so the ``lendable`` calls never count.
        """
        _, used, _, _, _ = self.usage()
        return 1, max(used - self.lendable, 0), 0, 0, None

    def hand_back(self, identities: Iterable[int]) -> None:
        """Refuse the calls with these ``id()`` values if they wait for a thread, because the node drains."""
        chosen = set(identities)
        for use in [waiter for waiter in self._waiting if waiter.call_identity in chosen]:
            use.refusal = DRAINING
            self._leave_queue(use)

    def longest(self, number: int) -> float:
        """Return for how long a call of a method can be expected to keep its thread."""
        return self._policy.longest(number)

    def waiting_numbers(self) -> list[int]:
        """Return the method number of each call that waits for a thread."""
        return [use.number for use in self._waiting]

    def waiting_identities(self) -> set[int]:
        """Return the ``id()`` of each call that waits for a thread; safe in any thread."""
        return {use.call_identity for use in tuple(self._waiting)}

    def methods_since(self, at: float) -> list[str]:
        """Return the sorted names of the methods that have had a thread at some moment since a time."""
        ended = {method for method, end in self._last_ended.items() if end >= at}
        return sorted(ended | {use.method for use in self._running})

    async def acquire(self, call: IncomingCall, method: str, *, is_stream: bool) -> ThreadUse:
        """Wait for a thread, which :meth:`release` gives back. A checkpoint only if it waits.

        Raises:
            ResourceExhausted: the call gets no thread.
        """
        now = trio.current_time()
        use = ThreadUse(call.number, method, call.deadline, is_stream, now, id(call), call.note.depth)
        if self._has_room(use.depth):
            self._begin(use, now)
            self._note_free(now)
        else:
            use.caller = call.session.peer_name
            try:
                await self._wait(use, now, is_own=_is_from_own_node(call))
            except BaseException:
                self.release(use)
                raise
            finally:
                # Warn if the call ends without a thread, and no thread has become free in all of its wait. `now` is
                # still the time of its arrival.
                if use not in self._running and self._progress_at <= now and use.refusal != DRAINING:
                    self._warn_of_stall(use)
        if use.refusal is not None:
            raise overloaded(call, use.refusal)
        # The handler's blocking clients use these two variables to report their waits, and to send their depth.
        while_calling.set(partial(self._while_calling, use))
        call_depth.set(use.depth + 1)
        return use

    def source_for(self, call: IncomingCall) -> ThreadSource:
        """Return where a stream gets the thread that :meth:`acquire` has granted."""
        return self.homes.get(call.number, self.capacity)

    async def run[T](self, call: IncomingCall, function: Callable[..., T], arguments: Sequence[object]) -> T:
        """Call a function in the thread that :meth:`acquire` has granted; see ``run_in_thread``."""
        if not uses_trio_threads():
            return await run_in_thread(function, *arguments, limiter=self.capacity)
        await trio.lowlevel.checkpoint_if_cancelled()
        # The event loop may only block for this call if it has no other call to start or to answer.
        is_alone = self.queued is not None and not self.queued and len(self._running) == 1
        job = Job(call.number, function, arguments)
        try:
            n_short = self._threads.start(job, may_block=is_alone)
        except RuntimeError as error:
            raise no_thread(call, error) from error
        if n_short:  # The call is expected to be short, so blocking for it is cheaper than being woken.
            self._threads.wait_briefly()
        result: T = await job.result()
        return result

    def has_free_thread(self) -> bool:
        """Return whether :meth:`start` would find a thread."""
        return len(self._running) < self._config.max_threads

    def start(
        self, call: IncomingCall, method: str, function: Callable[..., Captured[bytes]], arguments: Sequence[object]
    ) -> Pending | None:
        """Call a function in a thread, without a task that waits for it. Return None if the call needs a task.

        Only the code that takes calls from the server's queue may use this.

        Raises:
            ResourceExhausted: the call gets no thread.
        """
        most = self._config.max_threads
        if self.queued is None or not self.has_free_thread() or not uses_trio_threads():
            return None
        # In a worker process, a call may crash the process, and the node cannot take back the calls that were claimed
        # by then. So while more calls are queued, this path is only used if the dispatcher starts them one by one.
        if self.claims_calls and self.queued and not self.is_paced:
            return None
        # If a worker process blocked its event loop after each of the calls that it starts one by one, these calls
        # would not overlap. So it only blocks for a call that is alone.
        may_block = not (self.claims_calls and (self._running or self.queued))
        now = trio.current_time()
        use = ThreadUse(call.number, method, call.deadline, False, now, id(call), call.note.depth)  # noqa: FBT003 - keywords are slower
        self._begin(use, now)
        self._note_free(now)
        if use.refusal is not None:
            raise overloaded(call, use.refusal)
        while_calling.set(partial(self._while_calling, use))
        call_depth.set(use.depth + 1)
        job = Job(call.number, function, arguments)
        try:
            n_short = self._threads.start(job, may_block=may_block)
        except RuntimeError as error:
            self.release(use)
            raise no_thread(call, error) from error
        # `n_short` counts the started calls that are expected to be short. The dispatcher reads these two flags, and
        # calls `wait_briefly`, which clears them.
        self.has_short_calls = n_short > 0
        self.is_crowded = n_short >= MAX_SHORT_JOBS or (n_short > 0 and len(self._running) >= most)
        return _InThread(self, use, job)

    def wait_briefly(self, *, may_block: bool = True) -> None:
        """Answer the short calls that were just started, after blocking the event loop for them for a moment."""
        self.has_short_calls = self.is_crowded = False
        self._threads.wait_briefly(may_block=may_block)

    @asynccontextmanager
    async def while_blocked(self, call: object, *, interleave: bool) -> AsyncIterator[None]:
        """Count a call's thread as blocked during a ``with`` block, or let the call step aside.

        Stepping aside lets another handler start while this handler may still hold a lock. So a blocked handler
        normally keeps its place. It only steps aside once half of the threads are blocked or calling, or always with
        ``interleave``, which is the option of ``@loaded``.

        A call that has stepped aside waits at the end of the block until there is room for it again. It then returns
        ahead of the queue.

        Raises:
            ResourceExhausted: too many threads wait already.
        """
        use = next((running for running in self._running if running.call_identity == id(call)), None)
        has_few_waiting = 2 * (self._blocked + len(self._calling)) < self._config.max_threads
        if use is None:  # the thread does not count against the limit
            yield
        elif not interleave and has_few_waiting:
            self._blocked += 1
            try:
                yield
            finally:
                self._blocked -= 1
        elif len(self._aside) >= _MAX_ASIDE:
            raise ResourceExhausted(
                f"the node is full: {_MAX_ASIDE} threads beyond max_threads wait for loaded values or calls"
            )
        else:
            self._step_aside(use)
            try:
                yield
                await self._wait_to_return(use)
            finally:
                self._return(use)

    @contextmanager
    def _while_calling(self, use: ThreadUse) -> Iterator[None]:
        """Count a handler as calling during the block. This runs in the handler's thread, inside a blocking client."""
        run = serving_run.get()

        def report(change: int) -> None:
            if run is None or run.pid != os.getpid():
                return  # this thread belongs to no node, or the handler has forked
            # The client notices a cancellation itself, and the run may have ended.
            with suppress(trio.Cancelled, RuntimeError):
                if run.has_real_threads:
                    # Waits get long when the node is busy, so the report must not add a task and a round trip.
                    run.run_soon(partial(self._count_wait, use, change))
                else:
                    run_from_thread(partial(self._count_simulated_wait, use, change, run.thread), run.token)

        report(1)
        try:
            yield
        finally:
            report(-1)

    async def _count_simulated_wait(self, use: ThreadUse, change: int, thread: int) -> None:
        """Like :meth:`_count_wait`, in a simulation. ``thread`` identifies the thread of its event loop."""
        check_thread(thread)
        self._count_wait(use, change)

    def _count_wait(self, use: ThreadUse, change: int) -> None:
        """Record that a thread of a handler begins (+1) or ends (-1) a wait in a blocking client."""
        use.open_waits += change
        if not use.open_waits:
            self._calling.pop(use, None)
        elif use in self._running:
            now = trio.current_time()
            self._calling.setdefault(use, now)
            self._grant_free_threads(now)

    def _has_room(self, depth: int) -> bool:
        """Return whether a call of this depth can have a thread now."""
        most = self._config.max_threads
        used = len(self._running)
        # Only a nested call can get an extra thread, and not with `max_threads=1`, with which handlers never overlap.
        wants_extra_thread = depth and most > 1 and used >= most
        if wants_extra_thread and self._can_grow():
            # Handlers that may be waiting for this call must not keep it out.
            used -= self._possible_callers(depth)
        return used < most

    def _can_grow(self) -> bool:
        """Return whether another thread beyond ``max_threads`` is allowed."""
        return len(self._running) + len(self._aside) < self._config.max_threads + _MAX_ASIDE

    def _possible_callers(self, depth: int) -> int:
        """Return how many handlers may be waiting for a call of this depth: the calling ones with a lower depth.

        A call with ``MAX_DEPTH`` may really be deeper, so any calling handler may be waiting for it.
        """
        return sum(use.depth < depth or depth >= MAX_DEPTH for use in self._calling)

    def _stuck_since(self) -> float:
        """Return since when the threads have been stuck; infinity if they are not."""
        # Count the threads that may never become free by themselves. A streaming handler that is calling is already
        # counted in `_streams`.
        held = self._streams + self._blocked + sum(not use.is_stream for use in self._calling)
        is_stuck = self._calling and held >= max(len(self._running), self._config.max_threads)
        if not is_stuck:
            return math.inf
        # The last progress was that a thread became free, or that a handler began to wait.
        return max(self._progress_at, *self._calling.values())

    def _end_stall(self, stalled: ThreadUse, now: float) -> None:
        """Treat the waiting calls of the method of ``stalled`` as the deepest calls, so that they get threads.

        If handlers of that same method are calling, the waiting calls may simply be queued behind slow calls, and then
        the limit must hold. The node cannot tell that from a deadlock, so it only warns, unless the application has
        set a ``deadlock_timeout``.
        """
        is_method_calling = any(use.number == stalled.number for use in self._calling)
        if self._config.deadlock_timeout or not is_method_calling:
            depth = 1 + max(use.depth for use in self._calling)
            for use in [waiter for waiter in self._waiting if waiter.number == stalled.number and waiter.depth < depth]:
                self._leave_nested(use)
                use.depth = depth
                self._nested.setdefault(depth, OrderedDict())[use] = None
            self._grant_free_threads(now)
        elif stalled in self._waiting:
            self._warn_of_stall(stalled)

    def _warn_of_stall(self, stalled: ThreadUse) -> None:
        """Log that a call may be in a deadlock, if the threads are stuck and there was no such warning lately."""
        now = trio.current_time()
        since = self._stuck_since()
        if since <= now and now >= self._warned_at + _WARNING_INTERVAL and self._config.max_threads > 1:
            self._warned_at = now
            log.warning(
                "%s has had no free thread for %.3g s; %s. If these calls lead back to it through HTTP or a queue, "
                "this is a deadlock: set a short RpcConfig.deadlock_timeout",
                stalled.method,
                now - since,
                str(self),
            )

    def _step_aside(self, use: ThreadUse) -> None:
        """Stop counting a handler against the limit, and give its place to another call."""
        self._calling.pop(use, None)
        now = trio.current_time()
        self._aside[use] = now - self._running.pop(use)
        self._count_aside(use, 1)
        self._grant_free_threads(now)

    async def _wait_to_return(self, use: ThreadUse) -> None:
        """Wait until there is room for a handler that has stepped aside.

        If no thread becomes free for ``_DEADLOCK_AFTER`` seconds, the handler goes on above the limit.
        """
        while use in self._aside and not self._has_room(use.depth):
            progress_before = self._progress_at
            returned = self._returning.setdefault(use, trio.Event())
            with trio.move_on_after(_DEADLOCK_AFTER):
                await returned.wait()
            if self._progress_at == progress_before:
                # There was no progress, so stop waiting. `while_blocked` then counts the handler as running, above the
                # limit. This counts as progress for the other returning handlers, so that they wait for another period
                # and exceed the limit one at a time.
                self._progress_at = trio.current_time()
                return

    def _return(self, use: ThreadUse) -> None:
        """Count a handler that has stepped aside as running again, and wake it."""
        if use in self._aside:
            # Move its start, so that the time aside is not part of its duration.
            self._running[use] = trio.current_time() - self._aside.pop(use)
            self._count_aside(use, -1)
            if use.open_waits:
                self._calling[use] = trio.current_time()
        if use in self._returning:
            self._returning.pop(use).set()

    def _count_aside(self, use: ThreadUse, change: int) -> None:
        """Update the counts of running handlers when a handler steps aside (+1) or returns (-1)."""
        if use.is_stream:
            self._streams -= change
        else:
            self._limits[use.number].running -= change

    def release(self, use: ThreadUse) -> None:
        """Give back a thread, or a place in the queue."""
        now = trio.current_time()
        if use in self._waiting:
            self._leave_queue(use)
        elif self._aside:
            # A handler can end while it is aside: it may have started a thread of its own, which still waits for a
            # loaded value. `_return` does nothing for a handler that is not aside.
            self._return(use)
        begun = self._running.pop(use, None)
        if begun is None:
            return  # the call never had a thread

        # Record what the call has cost, so that later waits can be predicted.
        self._calling.pop(use, None)
        if len(self._running) + 1 == self._config.max_threads:  # With this call, all threads were in use.
            self._full_at = now
        self._progress_at = self._last_ended[use.method] = now
        self._policy.record(use.number, now - begun, now)
        if use.is_stream:
            self._streams -= 1
        else:
            limit = self._limits[use.number]
            limit.running -= 1
            seconds = now - begun
            is_late = now > use.deadline
            # The waits inside a thread are not known, so its whole duration counts as work.
            limit.record(use.ahead, seconds, now, work=seconds, is_late=is_late, was_full=self._full_at > begun)

        # Pass the thread on.
        self._review(now)
        self._grant_free_threads(now)

    def _grant_free_threads(self, now: float) -> None:
        """Give free threads to the returning handlers first, and then to the waiting calls."""
        if self._returning:
            for use in tuple(self._returning):
                if self._has_room(use.depth):
                    self._return(use)
        while self._waiting:
            deepest = max(self._nested, default=0)
            if not self._has_room(deepest):
                break
            # If there is no room for ordinary calls, only the deepest calls can pass.
            candidates = self._waiting if self._has_room(0) else self._nested[deepest]
            first = next(iter(candidates))
            self._leave_queue(first)
            # During a drain, a call is refused if it could not finish before the node stops.
            if self._drain.has_end and self._drain.is_too_late(first.caller, self.longest(first.number)):
                first.refusal = DRAINING
            else:
                self._begin(first, now)
        self._note_free(now)

    def _note_free(self, now: float) -> None:
        """If no call waits, tell the policy how many threads are idle."""
        if not self._waiting:
            self._policy.on_empty(now, max(self._config.max_threads - len(self._running), 0))

    def _begin(self, use: ThreadUse, now: float) -> None:
        """Count a call as running, or set its ``refusal`` if the other calls of its method would make it late."""
        if use.is_stream:
            self._streams += 1
        else:
            limit = self._limits[use.number]
            # `expected` is the predicted duration if the call would miss its deadline, and None if it may run.
            expected = limit.refusal(use.deadline - now, now) if self._config.refuse_late_calls else None
            if expected is not None and use.method.partition(".")[0] not in self.services_with_lines:
                use.refusal = too_slow(use.method, limit.running, expected, use.deadline - now)
                return
            use.ahead = limit.running
            limit.running += 1
        self._running[use] = now

    async def _wait(self, use: ThreadUse, since: float, *, is_own: bool) -> None:
        """Queue a call until it has a thread or a ``refusal``. ``is_own`` says that this node has made the call."""
        use.lot = lot = ParkingLot()
        self._waiting[use] = None
        if use.deadline != math.inf:
            self._with_deadline += 1
        if use.depth:
            self._nested.setdefault(use.depth, OrderedDict())[use] = None
        now = since
        awaits_first_review = True  # until this call has made a review itself, or has slept once
        while True:
            # The queue has no task, so this call does its work: the review, the end of a stall, and the timeout.
            if self._review(now):
                awaits_first_review = False
            # If the threads are not stuck, this is the earliest time at which a stall could be complete.
            stalls_at = min(self._stuck_since(), now) + self._stall_seconds
            if now >= stalls_at and self._config.max_threads > 1:
                self._end_stall(use, now)
            if use not in self._waiting:
                return
            timeout_at = self._check_timeout(use, since, now, is_own=is_own)

            # Sleep until the decision. If nothing else happens, nobody would review the queue before this call's
            # deadline, so the call also wakes for reviews:
            # 1. as soon as a review is allowed, if none has seen this call;
            # 2. at the end of the grace period, in which a new queue refuses nothing;
            # 3. after that, whenever half of its remaining time has passed.
            review_at = now + max((use.deadline - now) / 2, _LEAST_WAIT)
            if use.deadline != math.inf and self._config.refuse_late_calls:
                grace_ends = since + GRACE * (use.deadline - since)
                if awaits_first_review:
                    review_at = self._policy.review_at
                elif now < grace_ends:
                    review_at = grace_ends
            if use in self._waiting:  # `_check_timeout` may have refused the call.
                check_stall_at = stalls_at if now < stalls_at else now + self._stall_seconds
                with trio.move_on_at(min(timeout_at, review_at, check_stall_at)):
                    await lot.park()
            now = trio.current_time()
            awaits_first_review = False

    def _check_timeout(self, use: ThreadUse, since: float, now: float, *, is_own: bool) -> float:
        """Refuse a call that has waited too long, and return when to check again.

        A ``queue_timeout`` counts from ``since``, when the call arrived. Without that setting, a default timeout
        applies, but only while no thread can be expected to become free: streams hold all threads, or a nested call
        cannot pass the queue. ``is_own`` says that this node has made the call.
        """
        timeout = self._config.queue_timeout
        counts_from = since
        if timeout is None:
            timeout = DEFAULT_QUEUE_TIMEOUT
            # A nested call normally passes the queue, and gets an extra thread. There are two exceptions:
            # * With `max_threads=1`, there are no extra threads. That is a deadlock if the one running handler has
            #   made the call, which `is_own` suggests.
            # * With a higher limit, the extra threads may be used up.
            cannot_pass = is_own if self._config.max_threads == 1 else not self._can_grow()
            if self._streams >= self._config.max_threads:  # streams may keep their threads forever
                counts_from = max(since, self._progress_at)
            elif cannot_pass and self._possible_callers(use.depth):
                # This may be a deadlock. Count from its start, so that a retry does not wait all over again.
                counts_from = min(self._stuck_since(), now)
            else:  # a unary handler ends at some time, so the timeout does not run
                counts_from = now
        if now >= counts_from + timeout:
            use.refusal = f"the node is full: the call got no thread within {timeout:g} s (queue_timeout); {self}"
            self._leave_queue(use)
        return counts_from + timeout

    def _review(self, now: float) -> bool:
        """Refuse the waiting calls that would be late, if a review is due. Return whether there was a review."""
        if not (self._with_deadline and self._config.refuse_late_calls) or now < self._policy.review_at:
            return False
        # A call that is deeper than some calling handler may get an extra thread, so its wait cannot be predicted from
        # the queue. Only the other calls are reviewed.
        lowest_calling_depth = min([use.depth for use in self._calling], default=math.inf)
        in_order = [use for use in self._waiting if use.depth <= lowest_calling_depth]
        running = [(use.number, begun) for use, begun in self._running.items()]
        for use, wait in self._policy.review(in_order, running, now).items():
            use.refusal = f"{too_late('a thread', wait, use.deadline - now)}; {self}"
            self._leave_queue(use)
        return True

    def _leave_nested(self, use: ThreadUse) -> None:
        """Remove a waiting call from the index by depth."""
        if use.depth:
            del self._nested[use.depth][use]
            if not self._nested[use.depth]:
                del self._nested[use.depth]

    def _leave_queue(self, use: ThreadUse) -> None:
        """Remove a call from the queue, and wake its task, which then finds a thread or a ``refusal``."""
        self._leave_nested(use)
        del self._waiting[use]
        if use.deadline != math.inf:
            self._with_deadline -= 1
        if use.lot is not None:
            use.lot.unpark()

    def __str__(self) -> str:
        """Return what occupies the threads, for errors."""
        streams = f", and open streams hold {self._streams} of them" if self._streams else ""
        waiting = len(self._calling) + sum(use.open_waits > 0 for use in self._aside)
        calls = f"; handlers that wait for nested calls hold {waiting}" if waiting else ""
        return f"RpcConfig.max_threads allows {self._config.max_threads} threads{streams}{calls}"
