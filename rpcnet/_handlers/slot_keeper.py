"""Decides whether a call can start now, and offers free slots to callers; ``_core/scheduling/slots.py`` has the rules.

The rules of this file:

* A call is held or returned before its hooks begin. So a returned call leaves no trace in hooks, logs and metrics.
* Slots become free when calls end. A timer, which only runs while somebody waits, notices all other causes, such as a
  worker process that has started.
* A held call obeys its deadline, ``queue_timeout`` and ``max_waiting_calls``, and a drain may hand it back.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import cast

import attrs
import trio

from rpcnet._core.calls.calls import Returned
from rpcnet._core.scheduling.messages import Demand, Offer
from rpcnet._core.scheduling.slots import Actions, Verdict
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.rpc.server_session import BOUND, Binding, CallSession, IncomingCall, ServerSession
from rpcnet._net.udp.deadline_timer import DeadlineTimer
from rpcnet.config import RpcConfig
from rpcnet.errors import DeadlineExceeded, ProtocolError, ResourceExhausted, StatusError, Unavailable

from .handler_table import HandlerTable
from .handlers import Handler
from .method_slots import MethodSlots
from .shedding import DRAINING, too_late

log = logging.getLogger("rpcnet.rpc")
_FIRST_INTERVAL = 0.05
_LONGEST_INTERVAL = 0.5
_LINGERS_AFTER = 2.0
_WARNING_INTERVAL = 60.0


@attrs.frozen
class _HeldScope:
    """Cancels a held call; see ``HandlerScope``."""

    cancel: Callable[[], None]
    cancel_called: bool = False


class SlotKeeper:
    """The slots of one server.

    Args:
        nursery: runs the timer.
        queue: the calls that have not been started.
        table: the methods that are served.
        config: limits.
        room: returns how many more handlers may suspend.
        start: starts a call that has got its slot, possibly before it returns, but without calling :meth:`advance`.
        refuse: answers a call with an error.
        drop: ends a call that its caller has cancelled.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        queue: CallQueue,
        table: HandlerTable,
        config: RpcConfig,
        *,
        room: Callable[[], int],
        start: Callable[[IncomingCall], None],
        refuse: Callable[[IncomingCall, StatusError], None],
        drop: Callable[[IncomingCall], None],
    ) -> None:
        self._nursery = nursery
        self._queue = queue
        self._table = table
        self._config = config
        self._handler_room = room
        self._start = start
        self._refuse = refuse
        self._drop = drop
        self._now = trio.lowlevel.current_clock().current_time
        self.contended: dict[MethodSlots, None] = {}
        """The slots for which somebody waits."""
        self._timer = DeadlineTimer(lambda: self._due, self._on_timer)
        self._due = math.inf
        self._interval = _FIRST_INTERVAL
        self._is_draining = False
        self._cancelled: dict[tuple[int, float | None], str] = {}
        """The jobs that were cancelled at the last check, by identity and start, with their methods."""
        self._check_at = -math.inf

    def _room(self) -> int:
        """Return how many more handlers may suspend, after the calls that wait for that."""
        waiting = self._queue.waiting
        return self._handler_room() - (len(waiting) if waiting and waiting[0].binding is Binding.QUEUED else 0)

    # --- calls

    def admit(self, call: IncomingCall, handler: Handler, slots: MethodSlots) -> bool:
        """Return whether a call goes on; otherwise it has been held or answered."""
        binding, call.binding, scheduler = call.binding, BOUND, slots.scheduler
        if binding is Binding.GRANTED:
            scheduler.on_started(call.number)
            return True
        capacity, session = slots.capacity(self._room()), cast(ServerSession, call.session)
        if call.is_tentative:
            verdict = scheduler.on_tentative_call(call, session, call.number, self._now())
        elif binding is Binding.LOOSE and len(call.body) <= self._config.lane_limit_bytes:
            verdict = scheduler.on_loose_call(call, session, call.number, capacity, self._now())
        elif handler.is_forwarded and call.affinity is not None:
            verdict = Verdict.START  # it waits in the process that owns its key
        elif binding is Binding.LOOSE and (
            offered := scheduler.on_large_call(call, session, call.number, capacity, self._now())
        ):
            verdict = offered
        else:
            binding = BOUND
            verdict = scheduler.on_bound_call(call, call.number, capacity)
            if verdict is Verdict.HOLD:
                scheduler.on_overtaken(call.number)
        if call.is_tentative or (
            binding is Binding.LOOSE and scheduler.awaits_offer(session, call.number, is_large=call.own_stream)
        ):
            self._watch(slots, 0.0)  # the next upload can begin, but this call does not count as running yet
        if binding is BOUND and verdict is Verdict.START and capacity.free <= 0:
            self._on_overtaken(call)
        if verdict is Verdict.RETURN:
            self.give_back(call)
        elif verdict is Verdict.HOLD:
            self._hold(call, slots)
        return verdict is Verdict.START

    def screen(self) -> None:
        """Take the new calls that need not stay out of the queue, while no handler can be started."""
        waiting = self._queue.waiting
        new = list[IncomingCall]()
        while waiting and waiting[-1].binding not in (Binding.QUEUED, Binding.GRANTED):
            new.append(waiting.pop())
        for call in reversed(new):
            handler = self._table.get(call.number)
            if handler is not None and handler.slots is not None and call.binding is Binding.LOOSE:
                # A tentative call would keep a slot while its caller is asked, before ``allow`` has refused it.
                ends = call.is_cancelled or (call.is_tentative and not _is_allowed(call.session, call.number, handler))
                if not (ends or self.admit(call, handler, handler.slots)):
                    continue
                self.forget(call)
            elif handler is not None and not handler.is_builtin:
                self._on_overtaken(call)
            call.binding = Binding.QUEUED
            waiting.append(call)

    def forget(self, call: IncomingCall) -> None:
        """Release what was promised to a call that ends without being admitted."""
        binding, call.binding, handler = call.binding, BOUND, self._table.get(call.number)
        if handler is not None and handler.slots in self.contended:
            if binding is Binding.GRANTED:
                handler.slots.scheduler.on_started(call.number)
            elif binding is Binding.LOOSE:
                session = cast(ServerSession, call.session)
                handler.slots.scheduler.settle(session, call.number, is_tentative=call.is_tentative)
            self._watch(handler.slots)

    def give_back(self, call: IncomingCall) -> None:
        """Return a loose call to its caller."""
        call.scope = call.arrived_at = None  # it is not measured
        self._refuse(call, Returned())

    def _on_overtaken(self, call: IncomingCall) -> None:
        for slots in self.contended:
            slots.scheduler.on_overtaken(call.number, slots.capacity(self._room()))

    def _hold(self, call: IncomingCall, slots: MethodSlots) -> None:
        now = self._now()
        most = self._config.max_waiting_calls
        call.waits_since, call.scope = now, _HeldScope(lambda: self._end_held(call, slots, None))
        if len(slots.scheduler.held) > most:
            self._shed(call, slots, f"the node is full: {most} calls wait already (max_waiting_calls)")
        elif call.deadline != math.inf:
            self._refuse_late(slots, now)
        self._watch(slots)

    def _shed(self, call: IncomingCall, slots: MethodSlots, why: str) -> None:
        self._queue.shed += not slots.scheduler.held[call].is_loose
        self._end_held(call, slots, ResourceExhausted(why, never_ran=True))

    def _end_held(self, call: IncomingCall, slots: MethodSlots, error: StatusError | None) -> None:
        held = slots.scheduler.release(call)
        call.scope = None
        if error is None:
            self._drop(call)
        elif held.is_loose:
            self.give_back(call)
        else:
            self._refuse(call, error)

    def _refuse_late(self, slots: MethodSlots, now: float) -> None:
        if slots.concurrency is None or now < slots.policy.review_at or not self._config.refuse_late_calls:
            return
        running = [
            (one.call.number, one.suspended_at or now) for one in self._table.suspended if one.handler.slots is slots
        ]
        slots.policy.servers = max(slots.own_capacity(0).slots, 1)
        for call, wait in slots.policy.review(slots.held_calls(), running, now).items():
            self._shed(call, slots, too_late("a slot (concurrency)", wait, call.deadline - now))

    def hand_back(self, stays: Callable[[IncomingCall], bool]) -> None:
        """Make no more offers, and hand back the held calls, because the node drains or stops."""
        if not self._is_draining:
            self._table.awaited = set(self.contended)
        self._is_draining = True
        for slots in self.contended:
            slots.scheduler.forget_callers()
            for call in [each for each in slots.scheduler.held if not stays(each)]:
                self._end_held(call, slots, Unavailable(DRAINING, never_ran=True))

    # --- callers

    def on_demand(self, session: ServerSession, number: int, demand: Demand) -> None:
        """Take note of the calls that wait at a caller.

        Raises:
            ProtocolError: the method has no slots.
        """
        handler = self._table.get(number)
        if handler is None or handler.slots is None:
            raise ProtocolError(f"DEMAND frame: no method with slots has the number {number}")
        if self._is_draining:
            return
        if demand.wanted and not _is_allowed(session, number, handler):
            session.send_offer(
                number, Offer(demand.wanted, 0, 0, 0.0)
            )  # without a slot, so that its calls get the error
            return
        self._queue.shed += demand.refused
        is_idempotent = handler.definition.idempotent
        handler.slots.scheduler.on_demand(session, number, demand, self._now(), is_idempotent=is_idempotent)
        self._watch(handler.slots)
        self.advance()

    def on_confirm(self, call: IncomingCall) -> None:
        """Start a tentative call, unless its slot has gone to another."""
        handler = self._table.get(call.number)
        if handler is not None and handler.slots is not None and handler.slots.scheduler.on_confirm(call):
            call.is_tentative = False
            self._grant(call)

    def _grant(self, call: IncomingCall) -> None:
        call.binding = Binding.GRANTED
        call.scope = None
        self._start(call)

    def advance(self, *, has_ended: bool = False) -> None:
        """Give away the slots that are free; ``has_ended`` says that a call has just ended."""
        now = self._now()
        for slots in tuple(self.contended):
            self._perform(slots, slots.scheduler.advance(slots.capacity(self._room()), now, has_ended=has_ended), now)

    def _perform(self, slots: MethodSlots, actions: Actions[IncomingCall, ServerSession], now: float) -> None:
        for call in actions.ask:
            cast(ServerSession, call.session).ask_to_confirm(call)
        for call in actions.give_back:
            self.give_back(call)
        for session, number, offer in actions.offers:
            session.send_offer(number, offer if self._config.refuse_late_calls else offer._replace(cost=0.0))
        if not slots.scheduler.held:
            slots.policy.on_empty(now, max(slots.policy.servers - slots.running - len(actions.start), 0))
        for call in actions.start:
            self._grant(call)
        if not slots.scheduler.is_contended:
            del self.contended[slots]
        elif slots.scheduler.awaits_transfers:
            self._watch(slots)

    # --- the timer

    def advance_soon(self) -> None:
        """Let the timer fire now, because a slot may have become free although no call has ended."""
        for slots in self.contended:
            self._watch(slots, 0.0)

    def _watch(self, slots: MethodSlots, delay: float = _FIRST_INTERVAL) -> None:
        self.contended[slots], self._interval = None, _FIRST_INTERVAL
        self._due = min(self._due, self._now() + delay)
        self._timer.rearm_in(self._nursery)

    def _on_timer(self, now: float) -> None:
        timeout = self._config.queue_timeout
        for slots in tuple(self.contended):
            for call in tuple(slots.scheduler.held):
                if call.deadline <= now:
                    late = DeadlineExceeded("the deadline passed before the call was started", never_ran=True)
                    self._end_held(call, slots, late)
                elif timeout is not None and call.waits_since is not None and now >= call.waits_since + timeout:
                    self._shed(
                        call, slots, f"the node is full: the call got no slot within {timeout:g} s (queue_timeout)"
                    )
            if slots.scheduler.held:
                self._refuse_late(slots, now)
            self._perform(slots, slots.scheduler.expire(slots.capacity(self._room()), now), now)
        self._due = now + self._interval if self.contended else math.inf
        self._interval = min(1.25 * self._interval, _LONGEST_INTERVAL)
        if now >= self._check_at:
            self._warn_of_cancelled_jobs(now)

    def _warn_of_cancelled_jobs(self, now: float) -> None:
        wanted = {slots.scheduler for slots in self.contended if slots.concurrency is not None}
        lacks_threads = any(slots.uses_threads and slots.concurrency is None for slots in self.contended)

        def keeps_calls_waiting(handler: Handler) -> bool:
            if handler.slots is None:
                return False
            # A unary handler ends by itself, but a generator may wait for its next value forever.
            may_keep_thread = handler.slots.uses_threads and handler.definition.shape.streams_results
            return handler.slots.scheduler in wanted or (lacks_threads and may_keep_thread)

        before = self._cancelled
        self._check_at = now + _LINGERS_AFTER
        self._cancelled = {
            (id(one), one.suspended_at): one.handler.definition.full_name
            for one in self._table.suspended
            if one.call.is_cancelled and keeps_calls_waiting(one.handler)
        }
        if methods := sorted({method for job, method in self._cancelled.items() if job in before}):
            self._check_at = now + _WARNING_INTERVAL
            log.warning(
                "calls wait for the slot of a cancelled handler of %s that still runs: a plain def cannot be "
                "interrupted, and only a worker process is killed, after --kill-after",
                ", ".join(methods),
            )


def _is_allowed(session: CallSession, number: int, handler: Handler) -> bool:
    if handler.guard is not None:
        call = IncomingCall(session, 0, 0, number, b"")
        call.own_stream = True
        try:
            handler.guard(call)
        except StatusError:
            return False
    return True
