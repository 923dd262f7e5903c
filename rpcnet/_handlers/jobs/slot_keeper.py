"""Decides whether an arriving call can start now, and offers free slots to the callers that wait for one.

A *slot* is the capacity to run one call of a method. Calls wait for slots at their callers, because there they can
still go to whichever node becomes free first. A caller sends a *demand* to say that calls are waiting, and the node
answers with an *offer* when it has a slot. The state machine ``SlotScheduler`` (``_core/scheduling/slots.py``) makes
the decisions. This file connects it to calls, connections and a timer, on behalf of ``ActiveCalls``.

For example, a method has ``concurrency=1``, and its slot is in use::

    a caller sends a demand for one call      `on_demand` records it; the slots are now *contended*
    the running call ends                     `advance` sends an offer to that caller
    the caller sends its call                 `admit` lets the call start

The ``binding`` of a call says how it is treated:

* ``LOOSE``: it could go to another node. If there is no room, it is *returned* to its caller. But the scheduler lets a
  few short or large calls arrive before their slot is free, and those are *held*: they wait here.
* ``BOUND``: it cannot go elsewhere, for example because it has a key. If it lacks a slot of ``concurrency``, it is
  held. Any call is also marked ``BOUND`` once ``admit`` has decided on it, so that it uses up only one offer.
* ``GRANTED``: it was held, and now has a slot.
* ``QUEUED``: it waits in the port's queue, because ``max_running_handlers`` is reached.

A call arrives as ``LOOSE`` or ``BOUND``. This file changes the binding at these moments::

    `admit` decides on the call, or `forget` gives it up     -> BOUND
    `screen` leaves the call in the port's queue             -> QUEUED
    `_grant` starts a held call                              -> GRANTED, which `admit` then lets pass

Three more terms:

* A *tentative* call is not idempotent, and was sent while its slot was still busy, so that its large arguments could
  travel meanwhile. When the slot is free, the node asks the caller to confirm the call, and only then starts it.
* A bound call that waits at this node *overtakes* the waiting callers, because it gets a slot before them. So that such
  calls cannot starve them, one waiting caller gets an offer when the next call ends, even if no slot is free.
* A *large* call has a QUIC stream of its own. It is too expensive to be returned and sent again without need.

The rules of this file:

* A call is held or returned before any middleware sees it. So a returned call leaves no trace in logs and metrics.
* Slots become free when calls end. A timer, which only runs while somebody waits, notices all other causes, such as a
  worker process that has started.
* A held call obeys its deadline, ``queue_timeout`` and ``max_waiting_calls``. A node that *drains*, which means that it
  is about to stop, may refuse it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import cast

import msgspec
import trio

from rpcnet._core.calls.calls import Returned
from rpcnet._core.scheduling.messages import Demand, Offer
from rpcnet._core.scheduling.slots import Actions, Verdict
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._handlers.handlers import Handler
from rpcnet._handlers.shedding import DRAINING, too_late
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.rpc.incoming_call import BOUND, Binding, CallSession, IncomingCall
from rpcnet._net.rpc.server_session import ServerSession
from rpcnet._net.udp.deadline_timer import DeadlineTimer
from rpcnet.config import RpcConfig
from rpcnet.errors import DeadlineExceeded, ProtocolError, ResourceExhausted, StatusError, Unavailable

from .method_slots import MethodSlots

log = logging.getLogger("rpcnet.rpc")
# The seconds between two checks of the timer grow from the first to the longest interval while nothing happens.
_FIRST_INTERVAL = 0.05
_LONGEST_INTERVAL = 0.5
_LINGERS_AFTER = 2.0
"""Seconds after which a cancelled handler that still keeps other calls waiting is logged."""
_WARNING_INTERVAL = 60.0


class _HeldScope(msgspec.Struct, frozen=True):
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
        room: returns how many more handlers ``max_running_handlers`` allows. A handler counts once it suspends.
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
        """The slots for which a held call or a caller is waiting."""
        self._timer = DeadlineTimer(lambda: self._due, self._on_timer)
        self._due = math.inf
        """When the timer fires next."""
        self._interval = _FIRST_INTERVAL
        self._is_draining = False
        self._cancelled: dict[tuple[int, float | None], str] = {}
        """The cancelled handlers that still ran at the last check: their method names, by ``id()`` and start."""
        self._check_at = -math.inf
        """From when on the timer also looks for such handlers again. The timer does not fire just for that."""

    def _room(self) -> int:
        """Return the room under ``max_running_handlers``, less the queued calls that already wait for that room."""
        # If the first call is `QUEUED`, it waits for such room, and so do all calls behind it. Otherwise the queued
        # calls only wait for the event loop, and do not count.
        waiting = self._queue.waiting
        return self._handler_room() - (len(waiting) if waiting and waiting[0].binding is Binding.QUEUED else 0)

    # --- calls

    def admit(self, call: IncomingCall, handler: Handler, slots: MethodSlots) -> bool:
        """Return True if a call may start now. Otherwise, it has been held or answered."""
        treated_as = call.binding
        call.binding = BOUND  # Mark the call as decided, so that it never counts as loose or granted a second time.
        scheduler = slots.scheduler
        if treated_as is Binding.GRANTED:
            scheduler.on_started(call.number)
            return True

        # Ask the scheduler, in the way that suits the kind of call.
        capacity = slots.capacity(self._room())
        session = cast(ServerSession, call.session)
        if call.is_tentative:
            verdict = scheduler.on_tentative_call(call, session, call.number, self._now())
        elif treated_as is Binding.LOOSE and len(call.body) <= self._config.lane_limit_bytes:  # it is not large
            verdict = scheduler.on_loose_call(call, session, call.number, capacity, self._now())
        elif handler.is_forwarded and call.affinity is not None:
            verdict = Verdict.START  # the call has a routing key, and waits in the worker process that owns that key
        elif treated_as is Binding.LOOSE and (
            verdict_for_offer := scheduler.on_large_call(call, session, call.number, capacity, self._now())
        ):
            # The call is large, and had an offer. Without an offer, `on_large_call` returns None.
            verdict = verdict_for_offer
        else:  # a bound call, or a large call for which no slot was offered
            treated_as = BOUND
            verdict = scheduler.on_bound_call(call, call.number, capacity)
            if verdict is Verdict.HOLD:
                scheduler.on_overtaken(call.number)

        # Carry out its verdict.
        if call.is_tentative or (
            treated_as is Binding.LOOSE and scheduler.awaits_offer(session, call.number, is_large=call.own_stream)
        ):
            # The caller may be waiting for a new offer before it uploads its next call. That offer cannot be made here,
            # because this call does not count as running yet. So let the timer make it in a moment.
            self._watch(slots, 0.0)
        if treated_as is BOUND and verdict is Verdict.START and capacity.free <= 0:
            # The call starts without free capacity: it only lacks a thread, and threads have a queue of their own. By
            # waiting in that queue, the call overtakes the callers of all methods that need threads.
            self._on_overtaken(call)
        if verdict is Verdict.RETURN:
            self.give_back(call)
        elif verdict is Verdict.HOLD:
            self._hold(call, slots)
        return verdict is Verdict.START

    def screen(self) -> None:
        """Look at the newly queued calls while no handler can start.

        A loose call is held or returned, so that it can go to another node. The other calls stay, as ``QUEUED``.
        """
        waiting = self._queue.waiting
        new = list[IncomingCall]()  # the calls at the end of the queue that have not been looked at
        while waiting and waiting[-1].binding not in (Binding.QUEUED, Binding.GRANTED):
            new.append(waiting.pop())
        for call in reversed(new):
            handler = self._table.get(call.number)
            if handler is not None and handler.slots is not None and call.binding is Binding.LOOSE:
                # A call that is going to be dropped or refused must not take a slot. In particular, a tentative call
                # from a caller without permission would keep its slot while that caller is asked to confirm it.
                will_end = call.is_cancelled or (
                    call.is_tentative and not _is_allowed(call.session, call.number, handler)
                )
                if not will_end:
                    is_admitted = self.admit(call, handler, handler.slots)
                    if not is_admitted:
                        continue  # The call has been held or returned, so it leaves the queue.
                # The call stays in the queue. If it is going to end, this releases the offer that it came for. If it
                # was admitted, it is already bound, and there is nothing to release.
                self.forget(call)
            elif handler is not None and not handler.is_builtin:
                self._on_overtaken(call)  # The call waits in the queue, ahead of the calls that wait at their callers.
            call.binding = Binding.QUEUED
            waiting.append(call)

    def forget(self, call: IncomingCall) -> None:
        """Release the slot or the offer that was reserved for a call that ends without being admitted."""
        binding = call.binding
        call.binding = BOUND
        handler = self._table.get(call.number)
        if handler is not None and handler.slots in self.contended:
            if binding is Binding.GRANTED:
                # The scheduler counts a granted call as about to start. `on_started` only ends that count.
                handler.slots.scheduler.on_started(call.number)
            elif binding is Binding.LOOSE:
                session = cast(ServerSession, call.session)
                # `settle` uses up the offer for which the call has come, if there was one.
                handler.slots.scheduler.settle(session, call.number, is_tentative=call.is_tentative)
            self._watch(handler.slots)

    def give_back(self, call: IncomingCall) -> None:
        """Return a loose call to its caller."""
        call.mark_returned()
        self._refuse(call, Returned())

    def _on_overtaken(self, call: IncomingCall) -> None:
        """Tell all schedulers that a call takes capacity for which their callers may be waiting."""
        for slots in self.contended:
            slots.scheduler.on_overtaken(call.number, slots.capacity(self._room()))

    def _hold(self, call: IncomingCall, slots: MethodSlots) -> None:
        """Let a call wait here, now that the scheduler has queued it. Refuse it if the queue is too long."""
        now = self._now()
        most = self._config.max_waiting_calls
        call.mark_queued(now)
        # When the caller cancels a call, its session calls `call.scope.cancel()`. For a held call, that ends the wait.
        call.scope = _HeldScope(lambda: self._end_held(call, slots, None))
        if len(slots.scheduler.held) > most:
            self._shed(call, slots, f"the node is full: {most} calls wait already (max_waiting_calls)")
        elif call.deadline != math.inf:
            self._refuse_late(slots, now)
        self._watch(slots)

    def _shed(self, call: IncomingCall, slots: MethodSlots, why: str) -> None:
        """Refuse a held call because of overload. A loose call is only returned, so it does not count as shed."""
        if not slots.scheduler.held[call].is_loose:
            self._queue.shed += 1
        self._end_held(call, slots, ResourceExhausted(why, never_ran=True))

    def _end_held(self, call: IncomingCall, slots: MethodSlots, error: StatusError | None) -> None:
        """End a held call with an error, or with None if its caller has cancelled it. A loose call is returned."""
        held = slots.scheduler.release(call)
        call.scope = None
        if error is None:
            self._drop(call)
        elif held.is_loose:
            self.give_back(call)
        else:
            self._refuse(call, error)

    def _refuse_late(self, slots: MethodSlots, now: float) -> None:
        """Refuse the held calls that would miss their deadline, if it is time to look for them."""
        if slots.concurrency is None or now < slots.policy.review_at or not self._config.refuse_late_calls:
            return
        # `slots.policy` simulates the queue (`queue_policy.py`). It needs the method and the start of each running
        # call, and the number of slots, which it calls `servers`.
        running = [
            (active.call.number, active.suspended_at or now)
            for active in self._table.suspended
            if active.handler.slots is slots
        ]
        slots.policy.servers = max(slots.own_capacity(0).slots, 1)  # The 0 only affects the number of free slots.
        for call, wait in slots.policy.review(slots.held_calls(), running, now).items():
            self._shed(call, slots, too_late("a slot (concurrency)", wait, call.deadline - now))

    def hand_back(self, stays: Callable[[IncomingCall], bool]) -> None:
        """Make no more offers, because the node drains or stops.

        A held call is refused, unless ``stays(call)`` is true.
        """
        if not self._is_draining:
            # Calls for these slots may already be on their way, so `rpc_server.py` lets them in despite the drain.
            self._table.awaited = set(self.contended)
        self._is_draining = True
        for slots in self.contended:
            slots.scheduler.forget_callers()
            for call in [held for held in slots.scheduler.held if not stays(held)]:
                self._end_held(call, slots, Unavailable(DRAINING, never_ran=True))

    # --- callers

    def on_demand(self, session: ServerSession, number: int, demand: Demand) -> None:
        """Take note of the calls that wait at a caller. ``number`` is the number of their method.

        Raises:
            ProtocolError: the method has no slots.
        """
        handler = self._table.get(number)
        if handler is None or handler.slots is None:
            raise ProtocolError(f"DEMAND frame: no method with slots has the number {number}")
        if self._is_draining:
            return
        if demand.wanted and not _is_allowed(session, number, handler):
            # The caller is not allowed. Let it send its calls without reserving a slot, so that they get the error. The
            # offer is for all wanted calls. Its other fields, the numbers of slots and the cost of a call, are 0.
            session.send_offer(number, Offer(demand.wanted, 0, 0, 0.0))
            return
        self._queue.shed += demand.refused  # The calls that the caller has refused itself count as shed here.
        is_idempotent = handler.definition.idempotent
        handler.slots.scheduler.on_demand(session, number, demand, self._now(), is_idempotent=is_idempotent)
        self._watch(handler.slots)
        self.advance()

    def on_confirm(self, call: IncomingCall) -> None:
        """Start a tentative call that its caller has confirmed, unless its slot has gone to another call."""
        handler = self._table.get(call.number)
        if handler is not None and handler.slots is not None and handler.slots.scheduler.on_confirm(call):
            call.is_tentative = False
            self._grant(call)

    def _grant(self, call: IncomingCall) -> None:
        """Start a held call, which has got its slot."""
        call.binding = Binding.GRANTED
        call.scope = None
        self._start(call)

    def advance(self, *, has_ended: bool = False) -> None:
        """Give away the slots that are free.

        ``has_ended`` says that a call has just ended, which is the moment when an overtaken caller gets its offer.
        """
        now = self._now()
        for slots in tuple(self.contended):
            self._perform(slots, slots.scheduler.advance(slots.capacity(self._room()), now, has_ended=has_ended), now)

    def _perform(self, slots: MethodSlots, actions: Actions[IncomingCall, ServerSession], now: float) -> None:
        """Carry out what a scheduler has decided."""
        for call in actions.ask:
            cast(ServerSession, call.session).ask_to_confirm(call)
        for call in actions.give_back:
            self.give_back(call)
        for session, number, offer in actions.offers:
            # An offer says how long a call takes (`cost`), so that the caller can refuse its own late calls. Hide that
            # if this node is configured not to refuse late calls.
            session.send_offer(number, offer if self._config.refuse_late_calls else offer._replace(cost=0.0))
        if not slots.scheduler.held:  # The policy that refuses late calls has to know when its queue is empty.
            n_free = slots.policy.servers - slots.running - len(actions.start)
            slots.policy.on_empty(now, max(n_free, 0))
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
        """Note that somebody waits for these slots, and let the timer fire within ``delay`` seconds."""
        self.contended[slots] = None
        self._interval = _FIRST_INTERVAL
        self._due = min(self._due, self._now() + delay)
        self._timer.rearm_in(self._nursery)

    def _on_timer(self, now: float) -> None:
        """End the held calls that have waited too long, and give away the slots that have become free unnoticed."""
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
            # `expire` takes back unused offers, returns the loose calls that were held too long, and makes new offers.
            self._perform(slots, slots.scheduler.expire(slots.capacity(self._room()), now), now)
        self._due = now + self._interval if self.contended else math.inf
        self._interval = min(1.25 * self._interval, _LONGEST_INTERVAL)
        if now >= self._check_at:
            self._warn_of_cancelled_handlers(now)

    def _warn_of_cancelled_handlers(self, now: float) -> None:
        """Warn of cancelled handlers that keep other calls waiting, if they already did so at the previous check."""
        contended_schedulers = {slots.scheduler for slots in self.contended if slots.concurrency is not None}
        lacks_threads = any(slots.uses_threads and slots.concurrency is None for slots in self.contended)

        def keeps_calls_waiting(handler: Handler) -> bool:
            if handler.slots is None:
                return False
            # A unary handler ends by itself, but a generator may wait for its next value forever.
            may_keep_thread = handler.slots.uses_threads and handler.definition.shape.streams_results
            return handler.slots.scheduler in contended_schedulers or (lacks_threads and may_keep_thread)

        at_previous_check = self._cancelled
        self._check_at = now + _LINGERS_AFTER
        # A handler is identified by its `id()` together with its start, because an `id()` may be reused.
        self._cancelled = {
            (id(active), active.suspended_at): active.handler.definition.full_name
            for active in self._table.suspended
            if active.call.is_cancelled and keeps_calls_waiting(active.handler)
        }
        if methods := sorted({method for key, method in self._cancelled.items() if key in at_previous_check}):
            self._check_at = now + _WARNING_INTERVAL
            log.warning(
                "calls wait for the slot of a cancelled handler of %s that still runs: a plain def cannot be "
                "interrupted, and only a worker process is killed, after --kill-after",
                ", ".join(methods),
            )


def _is_allowed(session: CallSession, number: int, handler: Handler) -> bool:
    """Return whether a method's guard, which checks permissions, would accept a dummy call from this connection."""
    if handler.guard is not None:
        call = IncomingCall(session, 0, 0, number, b"")  # The zeros are the ids of the stream and of the call.
        call.own_stream = True  # A streaming call without a QUIC stream of its own would be rejected for that reason.
        try:
            handler.guard(call)
        except StatusError:
            return False
    return True
