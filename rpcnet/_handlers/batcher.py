"""Collects the calls of a ``@batched`` method, and runs its handler once for each batch.

Callers make ordinary calls with one item each, and the handler gets a list for each parameter. For example, the calls
A, B and C arrive while no batch runs::

    A becomes the leader, and waits up to ``max_wait`` for more calls; B and C queue behind it
    A takes the batch [A, B, C], and runs the handler in a child task
    each call gets its own result; the oldest call that has arrived meanwhile becomes the next leader

The rules of this file:

* Each call waits in its own task, inside its middleware, limits and cancel scope. One of these calls, the *leader*,
  collects and runs the next batch. So the batcher needs no task of its own, and a node that stops treats batches like
  any other handler.
* If the method has a routing key, such as the name of a model, a batch has only calls with the key of its leader. The
  oldest call leads, so no key starves.
* One batch runs at a time. The exception is a batch that waits for a value of ``@loaded(interleave=True)``, such as a
  model that is being loaded. That batch *steps aside*, so that batches of other keys can run meanwhile. It later
  *returns* between two of them, ahead of the queue. Batches of one key never overlap.
* A batch belongs to no single call. It goes on while any of its calls waits for it; see :class:`_Batch`.
* The handler may fill the same objects for each batch. So the outcome of every call is *captured*, which means encoded
  or copied, as soon as the handler returns.
* An error that the handler raises may be about one caller's input, such as ``NotFound``. So the callers of a batch of
  several calls get neither its message nor a status that would be wrong for them; see ``for_all_callers``.
  Middleware sees an error without a status unchanged, but what it makes of that error is treated in the same way.
* A call does not enter a batch if it is cancelled, has expired, or has waited for ``queue_timeout``. Without that
  setting, a call may wait for any length of time, because each batch ends at some time.

The *lead* belongs to one call at a time, and passes through these states (see :meth:`Batcher._pass_lead`)::

    state        _leader    _running     what comes next
    free         None       None         a call arrives and collects, or a batch returns and runs
    collecting   a call     None         the leader takes its batch and runs it, or leaves and passes the lead on
    running      a call     its batch    the batch ends or steps aside, and the lead is passed on

A batch that is aside is in ``_aside``. The call that took this batch, its ``members[0]``, still waits for the batch,
but gives up the lead until the batch returns.

Each *call* is a :class:`_Member`, and passes through these states::

    state        in _waiting    member.batch    member.woken is set when
    queued       yes            None            the call gets the lead, or ``hand_back`` refuses it
    in a batch   no             its batch       the batch has ended
    gone         no             None

``_take`` moves a call from the queue into a batch. ``_leave`` removes a call from either, in whatever way it ends.
"""

from __future__ import annotations

import functools
import itertools
import logging
import math
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from typing import Any, cast

import attrs
import trio

from rpcnet._core.calls.batch_meter import BatchMeter, BatchStatistics
from rpcnet._core.calls.bodies import Affinity
from rpcnet._core.calls.durations import Durations
from rpcnet._middleware.instruments import BatchTracer, served_span
from rpcnet._net.environment import clean_context
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.around import AroundCalls
from rpcnet._services.batched import Batching, split_results
from rpcnet._services.binding import with_own_defaults
from rpcnet._services.definitions import Kind, MethodDefinition
from rpcnet._services.keys import key_text
from rpcnet._util.context import call_depth, served_call, serving_run
from rpcnet._util.error_copies import copy_of_error
from rpcnet.config import RpcConfig
from rpcnet.errors import ConfigError, DeadlineExceeded, Internal, StatusError

from .capture import Capture, Captured, Failed, Later, captured_inside
from .drain import Drain
from .errors import for_all_callers, leading_error, note_failure
from .handlers import Invoke
from .running_batch import RunningBatch
from .shedding import DRAINING, no_thread, overloaded
from .timeouts import HandlerTimeouts

log = logging.getLogger("rpcnet.rpc")
_BEFORE_TIMEOUT = 0.9
"""The share of ``queue_timeout`` after which a batch starts, however long ``max_wait`` is."""
_MAX_ASIDE = 100
"""While more batches than this are aside, each perhaps with a thread, no new batch starts."""

Place = Callable[..., Awaitable[Any]]
"""Runs a function with arguments in a thread or in asyncio, as the handler requires, and returns its result."""


@attrs.define(eq=False, repr=False)  # an error report about one call must not show the arguments of others
class _Member:
    """A call that waits for a batch, or is in one."""

    call: IncomingCall
    capture: Capture[Any]
    """Encodes or copies the outcome of this call."""
    arguments: list[object]
    arrived: float
    deadline: float
    key: Hashable
    traced: tuple[BatchTracer, object] | None = attrs.field(factory=served_span.get)
    """If the call is traced: the function that starts the span of a batch, and the call's own span."""
    woken: trio.Event = attrs.field(factory=trio.Event)
    """Set when the call has its outcome, or is to lead."""
    batch: _Batch | None = None
    """The batch for which the call is waiting; None while the call is queued, and after it has left."""
    outcome: Captured[Any] | None = None

    def is_live(self, now: float) -> bool:
        """Return whether the caller still waits for this call."""
        return now < self.deadline and not self.call.is_cancelled


@attrs.define(eq=False)
class _Batch(RunningBatch):
    """The calls that run together.

    A batch sees the context variables of none of its calls. Instead, this object stands in for a call in the variable
    ``served_call``. Its deadline is the latest deadline of its calls, and the calls that its handler makes inherit that
    deadline. Its tracing span has links to the spans of its calls.
    """

    batcher: Batcher
    members: list[_Member]
    """The calls, of which the first is the leader."""
    deadline: float
    scope: trio.CancelScope
    context: None = None
    """Required of a ``ServedCall``. A batch has no caller and no metadata."""
    n_gone: int = 0
    """How many of its calls have left, and so no longer wait for it."""
    common_error: BaseException | None = None
    """An error that is known to concern all of its calls alike, so that they may get it unchanged."""

    @property
    def affinity(self) -> Affinity | None:
        """The routing key of its calls, which is the same for all of them."""
        return self.members[0].call.affinity if self.members else None

    def stepping_aside(self) -> AbstractAsyncContextManager[None]:
        return self.batcher.stepping_aside(self)

    def note_load_error(self, arguments: Hashable, error: BaseException) -> None:
        # The error concerns all calls if the loader has no other arguments than the key, as for a missing model.
        key = self.members[0].key
        key_type = key[0] if isinstance(key, tuple) else None  # A method without a key has None.
        values = cast("tuple[object, ...]", arguments)
        if all(type(value) is key_type and _exact(value) == key for value in values):
            self.common_error = error

    def columns(self) -> list[list[object]]:
        """Return a list of values for each parameter: calls with ``(1, "a"), (2, "b")`` give ``[1, 2], ["a", "b"]``."""
        return [list(column) for column in zip(*(member.arguments for member in self.members), strict=True)]

    @contextmanager
    def running(self, method: str) -> Iterator[None]:
        """Surround the handler and its ``@around_calls`` blocks: trace them, and make their error fit for all calls."""
        try:
            with self._span(method):
                yield
        except Exception as error:
            leading = leading_error(error)
            if len(self.members) == 1 or leading is self.common_error:
                raise
            if isinstance(leading, StatusError):
                raise for_all_callers(leading, method) from error
            # Callers only learn the class of an error without a status, unless middleware translates that error.
            for member in self.members:
                member.call.has_error_of_batch = True
            raise
        finally:
            self.common_error = None  # Its traceback refers to this batch.

    def _span(self, method: str) -> AbstractContextManager[object]:
        """Return the context manager with the batch's tracing span; it does nothing unless a call is traced."""
        traced = [member.traced for member in self.members if member.traced is not None]
        if not traced:
            return nullcontext()
        tracers, spans = zip(*traced, strict=True)
        return cast(BatchTracer, tracers[0])(method, len(self.members), spans)


class Batcher:
    """The queue of one batched method.

    Args:
        method: the method for one item.
        batching: the settings.
        function: the handler, which takes a list for each parameter.
        place: runs the handler in a thread or in asyncio; None for Trio.
        queue_timeout: seconds that a call may wait for its batch; None for no limit.
        around: the ``with`` blocks of ``@around_calls``, which surround each batch in its thread or task.
        timeouts: learns when a call enters a batch.
        drain: decides whether a node that is stopping has time for another batch.
    """

    def __init__(
        self,
        method: MethodDefinition,
        batching: Batching,
        function: Callable[..., Any],
        place: Place | None,
        queue_timeout: float | None,
        *,
        around: AroundCalls,
        timeouts: HandlerTimeouts,
        drain: Drain,
    ) -> None:
        self._method = method
        self._handler_timeouts = timeouts
        self._parameters = with_own_defaults(batching.for_one, method)
        self._timeout = math.inf if queue_timeout is None else queue_timeout
        self._max_size = batching.max_size
        self._max_wait = min(batching.max_wait, _BEFORE_TIMEOUT * self._timeout)
        self._function = function
        self._place = place
        self._around = around
        self._waiting: OrderedDict[_Member, None] = OrderedDict()
        """The calls that are in no batch yet, the oldest first."""
        self._by_key: dict[Hashable, OrderedDict[_Member, None]] = {}
        """The same calls by key. A method without a key uses None."""
        self._leader: _Member | None = None
        """The call that is collecting or running a batch now. None if no call waits, if all waiting calls have keys
        that are aside, or if too many batches are aside."""
        self._running: _Batch | None = None
        """The batch that may run now; None while the leader collects, or there is no leader."""
        self._aside: dict[Hashable, _Batch] = {}
        """The batches that have stepped aside, by key."""
        self._returning: dict[_Batch, trio.Event] = {}
        """The batches that are aside and want to go on, each with the event that lets it."""
        self._collecting = trio.CancelScope()
        """Surrounds the leader's wait for more calls. Each wait gets a new scope; changing an old one has no effect."""
        self._meter = BatchMeter()
        self._drain = drain
        self._durations = Durations()
        """How long recent batches have taken."""

    def statistics(self) -> BatchStatistics:
        """Return the counters."""
        return self._meter.statistics(len(self._waiting))

    @property
    def owners(self) -> list[IncomingCall]:
        """The calls that cannot end even if cancelled, because a batch runs in their child task.

        These are the first call of each batch that is aside, and of the running batch if other calls wait for it.
        A worker process reports these calls to its node, which then gives them more time to stop after a cancellation.
        """
        batches = list(self._aside.values())
        batch = self._running
        if batch is not None and any(member.batch is batch for member in batch.members[1:]):
            batches.append(batch)
        return [owned.members[0].call for owned in batches]

    def waiting_calls(self) -> list[IncomingCall]:
        """Return the calls that wait for a batch; safe in any thread."""
        return [member.call for member in tuple(self._waiting)]

    def hand_back(self, stays: Callable[[IncomingCall], bool]) -> None:
        """Refuse the calls that wait behind the next two batches, because the node *drains*: it is about to stop.

        A long queue would be cut off at the end of the drain, whereas a refused call can be retried on another node.

        Both of these batches have the key of the next leader. ``stays`` returns True for a call that is kept in any
        case, for example because it cannot go to another node.
        """
        # A leader that is still collecting is in the queue. Otherwise the oldest waiting call will lead next.
        first = self._leader if self._leader in self._waiting else next(iter(self._waiting), None)
        if first is None:
            return
        kept = {first, *itertools.islice(self._by_key[first.key], 2 * self._max_size)}
        for member in [waiter for waiter in self._waiting if waiter not in kept and not stays(waiter.call)]:
            self._dequeue(member)
            member.outcome = member.capture.error(overloaded(member.call, DRAINING))
            member.woken.set()

    def invoking[T](self, capture: Capture[T]) -> Invoke[T]:
        """Return a function that runs a call as part of a batch."""
        return functools.partial(self._invoke, capture)

    async def _invoke[T](self, capture: Capture[T], call: IncomingCall, arguments: list[object]) -> Captured[T]:
        """Queue a call, lead a batch if the call is to lead, and return the call's outcome."""
        omitted = [parameter.make_default() for parameter in self._parameters[len(arguments) :]]
        deadline = min(call.deadline, trio.current_effective_deadline())  # middleware may have set an earlier one
        arguments = [*arguments, *omitted]
        # The key is read from the arguments here, and not taken from the caller.
        key = None if self._method.key is None else _exact(self._method.key.value_in(arguments, {}))
        member = _Member(call, capture, arguments, trio.current_time(), deadline, key)
        self._waiting[member] = None
        call.mark_waiting()  # The handler only starts with its batch.
        if key not in self._by_key:
            self._by_key[key] = OrderedDict()
        self._by_key[key][member] = None
        try:
            # Either lead at once, or wait. The wait ends with an outcome from another call's batch, or with the lead.
            can_lead = self._leader is None and key not in self._aside and len(self._aside) <= _MAX_ASIDE
            if can_lead:
                self._leader = member
            else:
                self._shorten_wait(member)
                await self._wait_for_lead(member)
            if self._leader is member:
                await self._lead(member)
        finally:
            self._leave(member)
        if member.outcome is None:  # the call has expired, or its batch was cancelled
            await trio.lowlevel.checkpoint()  # raises if its caller has cancelled it
            raise DeadlineExceeded("the deadline passed before the batch had ended")
        # Give this call its own copy of the handler's error. A refusal is not copied: `overloaded` has stored it as the
        # call's `final_error`, and only that very object tells the caller that the call never ran.
        if isinstance(member.outcome, Failed) and member.outcome.error is not member.call.final_error:
            note_failure()  # Saves the call's context variables, for logging the error later.
            # A shared error would collect the frames, and so the variables, of the middleware of other callers.
            member.outcome.error = copy_of_error(member.outcome.error, member.outcome.error.__traceback__)
        return member.outcome

    async def _wait_for_lead(self, member: _Member) -> None:
        """Wait until a call has its outcome, or is to lead.

        Raises:
            ResourceExhausted: it has entered no batch within ``queue_timeout``.
        """
        if self._timeout != math.inf:
            with trio.move_on_after(self._timeout):
                await member.woken.wait()
            has_timed_out = member in self._waiting and self._leader is not member
            if has_timed_out:
                why = f"the call entered no batch within {self._timeout:g} s (queue_timeout)"
                raise overloaded(member.call, f"{self._method.full_name} is full: {why}")
        if not member.woken.is_set():  # There is no timeout, or it has passed while the call's batch is running.
            await member.woken.wait()

    def _dequeue(self, member: _Member) -> None:
        same_key = self._by_key[member.key]
        del self._waiting[member], same_key[member]
        if not same_key:
            del self._by_key[member.key]

    def _leave(self, member: _Member) -> None:
        """Remove a call that ends, in whatever way, from the queue, from its batch and from the lead."""
        if member in self._waiting:
            self._dequeue(member)
        self._abandon(member)
        if self._leader is member:
            self._pass_lead()

    def _pass_lead(self) -> None:
        """Choose the next leader: the leader of a returning batch, or else the oldest call whose key is not aside."""
        if self._returning:
            batch = self._running = next(iter(self._returning))
            self._leader = batch.members[0]
            del self._aside[self._leader.key]
            self._returning.pop(batch).set()
        elif len(self._aside) > _MAX_ASIDE:
            self._leader = None
        else:
            self._leader = next((member for member in self._waiting if member.key not in self._aside), None)
            if self._leader is not None:
                self._leader.woken.set()

    @asynccontextmanager
    async def stepping_aside(self, batch: _Batch) -> AsyncIterator[None]:
        """Let batches of other keys run during a block. Leaving waits for the running batch, even if cancelled."""
        # The batch is not the running one if another of its tasks has already made it step aside.
        # `_MAX_ASIDE` is not checked here. This batch may be waiting for a model that a batch in `_aside` still holds,
        # and that batch can only return and release the model if this batch makes way.
        if self._running is batch:
            self._aside[batch.members[0].key] = batch
            self._running = None
            self._pass_lead()
        try:
            yield
        finally:
            await self._return(batch)

    async def _return(self, batch: _Batch) -> None:
        """Wait until a batch that has stepped aside is the running batch again."""
        # `_pass_lead` takes the batch out of `_aside`, and sets the event. The loop repeats if another task of the
        # batch has made it step aside again before this task has woken up.
        while batch in self._aside.values():
            may_run = self._returning.setdefault(batch, trio.Event())
            if self._leader is None:
                self._pass_lead()
            with trio.CancelScope(shield=True):
                await may_run.wait()

    def _abandon(self, member: _Member) -> None:
        """Record that a call no longer waits for its batch, and cancel the batch if none does."""
        batch = member.batch
        member.batch = None
        if batch is not None:
            batch.n_gone += 1
            if batch.n_gone == len(batch.members):
                batch.scope.cancel("all calls of the batch have ended")

    async def _lead(self, leader: _Member) -> None:
        """Wait for more calls, take a batch, and run it in a child task that outlasts the leader's cancellation."""
        if self._max_wait:
            with trio.CancelScope() as self._collecting:
                # Each waiting call may give this scope an earlier deadline, and so may each call that arrives.
                for member in self._waiting:
                    self._shorten_wait(member)
                    if self._collecting.cancel_called:
                        break
                await trio.sleep_forever()  # This ends when `_shorten_wait` cancels the scope, or at its deadline.
        now = trio.current_time()
        if not leader.is_live(now):
            return  # The leader takes no batch. `_leave` passes the lead on to the next call.
        # A draining node starts no batch that might outlast the drain, judging by the longest of the recent batches.
        # The drain needs the caller's name, because the node's own calls are never too late.
        if self._drain.has_end and self._drain.is_too_late(leader.call.session.peer_name, self._durations.longest):
            leader.outcome = leader.capture.error(overloaded(leader.call, DRAINING))
            return

        # Take the batch, run it in a child task, and wait for the leader's own outcome.
        batch = self._running = self._take(leader.key, now)
        leader.woken = trio.Event()  # the first event may have been used to make it the leader
        # The batch gets a fresh context, with only the three variables that its handler needs in order to make calls.
        context = clean_context()
        context.run(served_call.set, batch)
        # A call's depth is the number of plain `def` handlers, on any node, that may be blocked until it is answered.
        context.run(call_depth.set, max([member.call.note.depth for member in batch.members], default=0))
        context.run(serving_run.set, serving_run.get())  # The Trio run of this node.
        async with trio.open_nursery() as nursery:
            context.run(functools.partial(nursery.start_soon, name=self._method.full_name), self._serve, batch)
            try:
                await leader.woken.wait()
            finally:
                # If the leader was cancelled, the shielded batch goes on for the other calls, and the nursery waits.
                self._abandon(leader)

    def _shorten_wait(self, member: _Member) -> None:
        """Limit the leader's wait for more calls, because of one waiting call.

        The wait ends now if that call's key has a full batch. Otherwise it ends when the call has waited for
        ``max_wait``, or for half of the time until its deadline, which leaves the other half to the handler.
        """
        if member.key in self._aside:
            return
        if len(self._by_key[member.key]) >= self._max_size:
            self._collecting.cancel()
        else:
            wait = min(self._max_wait, (member.deadline - member.arrived) / 2)
            self._collecting.deadline = min(self._collecting.deadline, member.arrived + wait)

    def _take(self, key: Hashable, now: float) -> _Batch:
        """Remove the next batch of a key from the queue, and start the timeouts of its calls."""
        live = (member for member in self._by_key[key] if member.is_live(now))
        members = list(itertools.islice(live, self._max_size))
        for member in members:
            self._handler_timeouts.start(member.call, self._method.timeout)
        # The batch may run until the last of its calls expires. `start` may have made a call's own deadline earlier, by
        # applying the method's timeout.
        deadline = max(min(member.deadline, member.call.deadline) for member in members)
        batch = _Batch(self, members, deadline, trio.CancelScope(deadline=deadline, shield=True))
        for member in members:
            self._dequeue(member)
            member.batch = batch
        self._meter.record([now - member.arrived for member in members])
        return batch

    async def _serve(self, batch: _Batch) -> None:
        """Run a batch, give each of its calls an outcome, and wake them."""
        begun = trio.current_time()
        try:
            with batch.scope:
                outcomes = await self._run(batch)
                now = trio.current_time()
                self._durations.record(now - begun, now)
                for member, captured in zip(batch.members, outcomes, strict=True):
                    # `Later` is an outcome so large that a thread must encode it. Skip that if its call has left.
                    needs_finishing = isinstance(captured, Later) and member.batch is batch
                    member.outcome = await captured.finish() if needs_finishing else captured
        except BaseException as error:  # a handler may raise anything, and only its calls end
            if isinstance(error, (KeyboardInterrupt, GeneratorExit, trio.Cancelled)):
                raise
            for member in batch.members:
                member.outcome = member.capture.error(error)
        finally:
            if self._aside:  # a task that the handler has left running may have made this batch step aside
                await self._return(batch)
            self._running = None
            for member in batch.members:
                member.woken.set()

    async def _run(self, batch: _Batch) -> Any:
        """Run the handler in Trio, in asyncio or in a thread, and return the captured outcome of each call."""
        if self._place is None:
            return await self._await(batch)
        if self._method.kind is not Kind.THREAD:
            return await self._place(self._await, batch)
        try:
            return await self._place(self._call, batch)
        except RuntimeError as error:  # no thread could be started; the handler's own errors are captured
            return [member.capture.error(no_thread(member.call, error)) for member in batch.members]

    def _call(self, batch: _Batch) -> list[Captured[Any]]:
        """Run a plain ``def`` handler in the current thread."""
        try:
            # `in_thread` opens the blocks of `@around_calls`, and is None without any. `Capture.result` turns a result
            # that cannot be sent into a failed outcome. Inside the blocks, `_capture_in_thread` raises instead, so that
            # the blocks see the error.
            with batch.running(self._method.full_name), (self._around.in_thread or nullcontext)():
                rows = self._rows(self._function(*batch.columns()), batch)
                return _captured(batch, rows, _capture_in_thread if self._around.in_thread else Capture.result)
        except Exception as error:  # noqa: BLE001 - a handler may raise anything
            return _captured(batch, [error] * len(batch.members))

    async def _await(self, batch: _Batch) -> list[Captured[Any]]:
        """Run an ``async def`` handler in the current task."""

        async def run() -> list[Captured[Any]]:
            rows = self._rows(await self._function(*batch.columns()), batch)
            return _captured(batch, rows, Capture.result_inside if self._around.in_task else Capture.result)

        span = batch.running(self._method.full_name)
        if self._around.in_task:  # `captured_inside` enters the span and the blocks, and captures errors as below.
            return await captured_inside(self._around.in_task, run, [member.capture for member in batch.members], span)
        try:
            with span:
                return await run()
        except Exception as error:  # noqa: BLE001 - a handler may raise anything
            return _captured(batch, [error] * len(batch.members))

    def _rows(self, returned: object, batch: _Batch) -> list[object]:
        """Split what the handler has returned into one result or exception for each call."""
        try:
            return split_results(returned, len(batch.members), self._method.full_name, self._method.result)
        except Internal as error:
            log.error("%s", error.message, extra={"method": self._method.full_name})  # noqa: TRY400 - no user code
            batch.common_error = error
            raise


def _exact(key: object) -> Hashable:
    """Return a hashable form of a routing key. It includes the type, because 1 and "1" have the same text."""
    return type(key), key_text(key)  # type: ignore[return-value]  # mypy takes a class for unhashable


_capture_in_thread = functools.partial(Capture.result_inside, may_block=True)


def _captured(batch: _Batch, rows: list[object], result: Callable[..., Any] = Capture.result) -> list[Captured[Any]]:
    """Capture the result or the exception of each call. ``result`` is the method of ``Capture`` to use for results.

    A long array is only sent without a copy if nothing else refers to it. So each row is popped from ``rows``, and is
    never stored in a variable. For the same reason, ``result`` gets the row in a list, from which it can pop the row.
    """
    rows.reverse()  # `pop` takes the last row, and the first call needs the first row.
    outcomes: list[Captured[Any]] = []
    for member in batch.members:
        if isinstance(rows[-1], Exception):
            outcomes.append(member.capture.error(cast("Exception", rows.pop())))
        else:
            outcomes.append(result(member.capture, member.call, [rows.pop()]))
    return outcomes


def check_limits_for_batches(method: MethodDefinition, batching: Batching, config: RpcConfig) -> None:
    """Reject limits that would keep a method's batches from filling.

    Raises:
        ConfigError: a limit on calls is below ``max_size``.
    """
    names = (method.service_name, method.full_name)
    limits = {f"method_limits[{name!r}]": most for name, most in (config.method_limits or {}).items() if name in names}
    for setting, most in {**limits, "max_running_handlers": config.max_running_handlers}.items():
        if most < batching.max_size:
            raise ConfigError(
                f"RpcConfig.{setting} = {most} counts calls, so {method.full_name} could never have a batch of "
                f"max_size = {batching.max_size}: raise the limit, or lower max_size"
            )
