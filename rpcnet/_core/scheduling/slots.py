"""The node's side of late binding: which call gets a free slot. ``backlog.py`` is the caller's side.

A node has a number of *slots* for a method: the calls that it can run concurrently. A call that waits at a node cannot
move to another node that becomes free, and is lost if its node dies. So a call waits at its caller until some node can
start it, as in Sparrow (Ousterhout and others, 2013). The caller sends a *demand*, and when a slot is free, the node
sends an *offer*, and keeps the slot for that caller. For example, a node has one slot::

    A sends call 1                     the slot is free                  START
    B sends call 2                     the slot is busy                  RETURN; B keeps the call, and sends a demand
    call 1 ends                        B is the next waiting caller      offer to B
    B sends call 2 again               it uses up the offer              START

A slot would be idle while an offer and its call travel. So there are three kinds of offers:

1. An offer that *promises* a free slot, as above.
2. An offer to *prefetch* a short call, which then waits here for a moment. A node prefetches as many calls as its slots
   finish in two round trips. Its slots and its prefetched calls together are its *room*.
3. An *early* offer for a slot that is still busy, so that large arguments can travel meanwhile (``transfers.py``).

Two things limit the slots: the ``concurrency`` that a method declares, and the node's threads, which methods share.
A call that waits at the node is *held*. Whether a call is held depends on its kind:

* A *loose* call could go to another node. Without an offer, it is returned if there is no room, or if other callers
  wait. If it was promised no slot and does not start soon, it is returned after all.
* A *bound* call must run here, for example because it has a key. It is held until ``concurrency`` lets it start. It is
  not held if it only lacks a thread, because threads have a queue of their own.
* A *tentative* call has used an early offer, and is not idempotent. It only starts when its caller has confirmed it
  (:meth:`SlotScheduler.on_tentative_call`).

The rules of this file:

* The scheduler does not count running calls. It gets their :class:`Capacity` with each input, so no slot can leak.
* Waiting callers get offers in turn. A caller may *decline* an offer that it cannot use. A caller that lets an offer
  expire gets no other offer until it is heard again.
* A bound call that has to wait *overtakes* the waiting callers, and a stream of such calls would starve them. So when
  the next call ends, one waiting caller gets an offer, even if no slot is free.

When a node drains, a waiting call that can go to another node does so after half a second; for a batched method, the
node keeps the next two batches. Any other call only starts if it is expected to end in time. When the last worker
drains, that also applies to the calls that wait at their callers, unless their client has a ``LoadLimit``, or they are
jobs that wait for new workers. ``node.drain()`` alone has no time limit, so the node then starts all waiting calls.
"""

from __future__ import annotations

import enum
import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple, Protocol

import msgspec

from rpcnet._core.calls.durations import Durations

from .messages import MAX_OFFERS, REFRESH_INTERVAL, Demand, Offer
from .transfers import Distance, Sent, Throughput, early_offers, is_worth_hiding

OFFER_TIMEOUT = 1.0
"""Seconds for which an offer holds a slot, in addition to four round trips."""
UPLOAD_TIMEOUT = 60.0
"""Further seconds for which an offer holds a slot, while a large request of its caller keeps arriving."""
_FORGET_AFTER = 3 * REFRESH_INTERVAL
"""A caller that has not repeated its demand for this many seconds is forgotten."""
# The limits of the *horizon*: the seconds for which the node prefetches ahead, which are two round trips.
_MIN_HORIZON = 0.03
_MAX_HORIZON = 1.0
_CONFIRM_TIMEOUT = OFFER_TIMEOUT + 2 * _MAX_HORIZON
"""Seconds for which a tentative call keeps its slot while its caller is asked to confirm it."""
_DISTANT = 0.05
"""A caller is distant if its round trip is longer than this. A shorter one may only show that a process was busy."""
_SHORT = 5
"""Calls are short, and may be prefetched, if they take less than this many horizons."""


class Caller(Protocol):
    """The connection of a caller."""

    @property
    def round_trip(self) -> float:
        """The round-trip time, in seconds."""

    @property
    def is_uploading(self) -> bool:
        """Whether a large request is arriving."""

    @property
    def calls_in_flight(self) -> int:
        """The calls of all methods that this caller has in flight on this node."""

    @property
    def throughput(self) -> Throughput:
        """The measurements of the link towards the caller, as of now."""

    results: dict[int, Sent]
    """The latest large result of each method."""
    distance: Distance
    """The round-trip time without queues and stalls."""


class Capacity(NamedTuple):
    """What the running calls leave for further calls."""

    slots: int
    """How many calls can run concurrently."""
    free: int
    """How many calls could start now, given both ``concurrency`` and the threads; negative if some await a thread."""
    allowed: float = math.inf
    """How many calls could start by ``concurrency`` alone. This is what counts for bound calls."""
    of_method: Callable[[int], Capacity] | None = None
    """Returns the capacity of one method, if the methods that share these slots also have limits of their own."""

    def spare(self, method: int, *claims: Counter[int], is_bound: bool = False) -> float:
        """Return how many more calls of a method could start after the ``claims``.

        A *claim* is a call that does not run yet, but for which room is kept. Each counter has a number of claims for
        each method. If the claims exceed the free slots, the result is negative by that excess.

        For example, the methods f and g share 4 free slots, f may only use 1, and 3 calls of f are held. These take
        just one shared slot, so that they do not keep g waiting. The result is 3 for g, and -2 for f.
        """
        shared_limit = self.allowed if is_bound else self.free
        if self.of_method is None:
            return shared_limit - sum(map(Counter.total, claims))

        counts = {method: 0}
        for claim in claims:  # Adding the counters would be several times as slow.
            for claimant, count in claim.items():
                if count:
                    counts[claimant] = counts.get(claimant, 0) + count

        shared_left = shared_limit
        own_left = math.inf
        for claimant, count in counts.items():
            own_limit = self.of_method(claimant).allowed if is_bound else self.of_method(claimant).free
            # If the method's own limit is the stricter one, its claims beyond that limit cannot start anyway, so they
            # take no shared slot. Otherwise all its claims count, even if they make `shared_left` negative.
            shared_left -= min(count, max(own_limit, 0)) if own_limit < shared_limit else count
            if claimant == method:
                own_left = own_limit - count
        return min(shared_left, own_left)

    def slots_of(self, method: int) -> int:
        """Return how many calls of one method can run concurrently."""
        return self.slots if self.of_method is None else self.of_method(method).slots


class Verdict(enum.Enum):
    """What happens to a call that arrives."""

    START = enum.auto()
    HOLD = enum.auto()
    RETURN = enum.auto()


class _Reservation(NamedTuple):
    """An open offer for one call."""

    made_at: float
    expires_at: float
    promises_slot: bool
    """False for an offer to prefetch and for an early offer. Their calls can still be returned."""
    is_early: bool
    """Whether the offer is for a busy slot, and only made so that a long upload can begin."""


class _Consent(enum.Enum):
    """Whether the caller of a held call allows its start; see the table in :class:`_Held`."""

    GIVEN = enum.auto()
    """The call is not tentative."""
    NEEDED = enum.auto()
    """The call is tentative, and has no slot yet."""
    REQUESTED = enum.auto()
    """The call is tentative, has a slot, and its caller has been asked to confirm it."""


class _Held(NamedTuple):
    """A call that waits at this node.

    The call is in one of four states::

        state                           returns_at   consent     next step
        bound, or promised a slot       infinite     GIVEN       `advance` starts it
        loose, and promised no slot     finite       GIVEN       `advance` starts it
        tentative, without a slot       finite       NEEDED      `advance` gives it a slot, and asks its caller
        tentative, with a slot          finite       REQUESTED   `on_confirm` starts it

    If the next step has not come by ``returns_at``, ``expire`` returns the call to its caller.
    """

    method: int
    returns_at: float = math.inf
    """When the call is returned to its caller if it has not started; never, if it is bound or was promised a slot."""
    consent: _Consent = _Consent.GIVEN
    caller: Caller | None = None
    """Only set while the caller's consent is ``NEEDED``."""

    @property
    def is_loose(self) -> bool:
        """Whether the call may still be returned. A call that was promised a slot counts as bound from then on.

        A loose call needs a free thread to start, as well as a slot.
        """
        return self.returns_at != math.inf


class _Waiter[P: Caller](msgspec.Struct, eq=False):
    """A caller that has a demand for one method, or open offers."""

    caller: P
    method: int
    demand: Demand
    since: float
    """When the first demand arrived."""
    heard_at: float
    """When the latest demand arrived."""
    is_idempotent: bool
    """Whether the method is idempotent, so that the calls for its early offers are not tentative."""
    offers: deque[_Reservation] = msgspec.field(default_factory=deque)
    """The open offers, the oldest first."""

    def pop_offer(self, *, is_tentative: bool = False) -> _Reservation | None:
        """Remove and return the oldest offer that fits a call; None if there is none.

        If the method is idempotent, any offer fits. Otherwise a tentative call only uses an early offer. Any other call
        prefers an offer that is not early, and falls back on an early one.
        """
        for index, offer in enumerate(self.offers):
            if self.is_idempotent or offer.is_early == is_tentative:
                del self.offers[index]
                return offer
        return self.offers.popleft() if self.offers and not is_tentative else None


class Actions[C, P: Caller](msgspec.Struct, frozen=True):
    """What the node has to do as the result of a decision."""

    start: list[C] = msgspec.field(default_factory=list)
    """The held calls to start. Each keeps its slot reserved until :meth:`SlotScheduler.on_started`."""
    ask: list[C] = msgspec.field(default_factory=list)
    """The tentative calls whose callers must be asked to confirm them. These calls must not start yet."""
    give_back: list[C] = msgspec.field(default_factory=list)
    """The held calls to return to their callers."""
    offers: list[tuple[P, int, Offer]] = msgspec.field(default_factory=list)
    """The offers to send, each with its caller and its method."""


def _horizon(caller: Caller) -> float:
    """Return for how many seconds ahead the node prefetches calls from a caller: two round trips, within limits."""
    return min(max(2 * caller.round_trip, _MIN_HORIZON), _MAX_HORIZON)


class SlotScheduler[C, P: Caller]:
    """Assigns the slots of one method, or of several methods that share their slots.

    The owner (``slot_keeper.py``) reports every arrival and demand with an ``on_...`` method, and calls :meth:`advance`
    after every change.

    Until a call runs, it is a claim in one of three counters. It skips the stages that it does not need::

        counter     the call                                  until
        _offered    has an open offer, of any kind            it arrives (`settle`), or `_take_back` cancels the offer
        _held       waits here for a slot                     it gets a slot (`advance`), or leaves (`release`)
        _starting   has a slot, but is not in the capacity    it runs (`on_started`), or leaves unconfirmed (`release`)

    Each decision passes to :meth:`Capacity.spare` the claims that have priority over the call in question. A new offer
    comes after all three counters, for example, while a call that was promised a slot only comes after ``_starting``.

    A waiter, which is a caller with a demand or with open offers for one method, is in one of three states::

        state         the waiter                                in rotation   until
        wanting       wants more offers than it has             yes           it has enough offers
        supplied      has all the offers that it wants          no            it wants more, or loses or uses an offer
        passed over   has let an offer expire                   no            its next demand or call arrives

    A waiter is forgotten when it neither wants nor has an offer, or when it stops repeating its demand.
    """

    def __init__(self) -> None:
        self.held: OrderedDict[C, _Held] = OrderedDict()
        """The calls that wait here, the oldest first.

        Their claims are in ``_held``, except that a tentative call with a slot has its claim in ``_starting``.
        """
        self._waiters: dict[tuple[P, int], _Waiter[P]] = {}
        """By caller and method."""
        self._rotation: OrderedDict[_Waiter[P], None] = OrderedDict()
        """The waiters that can use another offer, in the order in which they get one."""
        self._unanswered: dict[_Waiter[P], int] = {}
        """The waiters that have just begun to wait. Each must get an ``Offer``, for 0 calls if the node is full.

        The values are always 0. :meth:`advance` uses them as the start of its count of new offers for each waiter.
        """
        # The claims, counted by method; see the table above.
        self._offered = Counter[int]()
        self._held = Counter[int]()
        self._starting = Counter[int]()
        self._promised = (self._offered, self._held, self._starting)
        """All three counters. They include every kind of offer, and not only the offers that promise a slot."""
        self.durations: defaultdict[int, Durations] = defaultdict(Durations)
        """The durations of the calls that had a result, by method."""
        self._ended_at = -math.inf
        """When the latest call with a result ended."""
        self.awaits_transfers: bool = False
        """Whether an offer may soon be due although no call arrives or ends, because it depends on a transfer.

        ``_make_offer`` clears this, and its helpers ``_is_link_busy`` and ``_early_slots`` set it. While it is set, the
        owner (``slot_keeper.py``) uses a timer to look again.
        """
        self._overtaken_by: int | None = None
        """The method of a bound call that has overtaken the waiting callers; None once they have been served.

        1. A bound call has to wait here, and :meth:`on_overtaken` sets this.
        2. Some call ends. ``_make_offer`` then promises a slot to one waiter, even if no slot is free.
        3. ``_reserve`` records that promise, or any other promise of a slot, and clears this.
        """

    @property
    def is_contended(self) -> bool:
        """Whether any caller or call waits. If not, a call that finds a free slot may start without the scheduler."""
        return bool(self._waiters or self.held or self._starting.total())

    def backlogs(self) -> list[tuple[int, int]]:
        """Return, for each waiting caller, the method and the number of waiting calls that it has reported."""
        return [(waiter.method, waiter.demand.backlog) for waiter in self._waiters.values()]

    # --- calls

    def on_loose_call(self, call: C, caller: P, method: int, capacity: Capacity, now: float) -> Verdict:
        """Decide about a small call that may be returned to its caller."""
        offer = self.settle(caller, method)
        if offer is not None and offer.promises_slot:
            return self._admit_promised(call, method, capacity)
        if offer is None:
            if self._rotation:
                return Verdict.RETURN  # The call must not overtake the callers that wait.
            room_left = capacity.spare(method, *self._promised) + self._prefetch_limit(caller, method, capacity, now)
            if room_left <= 0:
                return Verdict.RETURN
        # The call was prefetched, or has come without an offer and found room. If it has to wait, it is returned after
        # twice the longest time that a short call takes, which is `_SHORT` horizons.
        return self._admit_unpromised(call, method, capacity, now + 2 * _SHORT * _horizon(caller))

    def on_large_call(self, call: C, caller: P, method: int, capacity: Capacity, now: float) -> Verdict | None:
        """Decide about a loose call that is too large to be returned and sent again without need.

        Returns None if the call has no offer. It must then be treated as a bound call.
        """
        if (offer := self.settle(caller, method)) is None:
            return None
        if offer.promises_slot:
            return self._admit_promised(call, method, capacity)
        returns_at = now + self._patience(method, now - offer.made_at)
        return self._admit_unpromised(call, method, capacity, returns_at)

    def on_tentative_call(self, call: C, caller: P, method: int, now: float) -> Verdict:
        """Hold a call that may only start when its caller has confirmed it.

        If such a call simply waited here and the node died, its caller could not tell whether it had run. So when it
        gets a slot, the node asks the caller to *confirm* it. Until then, the caller knows that the call has never run.
        """
        offer = self.settle(caller, method, is_tentative=True)
        patience = self._patience(method, 0.0 if offer is None else now - offer.made_at)
        return self._hold(call, _Held(method, now + patience, _Consent.NEEDED, caller))

    def on_confirm(self, call: C) -> bool:
        """Process a caller's confirmation of a tentative call; return whether the call has a slot and must start now.

        Like a call of ``Actions.start``, it then keeps its slot reserved until :meth:`on_started`.
        """
        if call not in self.held or self.held[call].consent is not _Consent.REQUESTED:
            return False
        self._starting[self.release(call).method] += 1
        return True

    def _patience(self, method: int, upload: float) -> float:
        """Return the seconds for which a call that was sent early waits for its slot, before it is returned.

        ``upload`` is the time from the offer to the arrival of the call.
        """
        return OFFER_TIMEOUT + (self.durations[method].mean or 0.0) + 2 * upload

    def _admit_promised(self, call: C, method: int, capacity: Capacity) -> Verdict:
        """Start a call that was promised a slot. If the slot is taken after all, hold the call until the next is free.

        That can happen after a decline or an expiry, because calls and declines do not say which offer they belong to.

        The call cannot be returned any more, so only ``concurrency`` limits it, as for a bound call. But its slot was
        kept for it, so it goes ahead of the held calls, unlike a bound call or a call without a promise.
        """
        if capacity.spare(method, self._starting, is_bound=True) > 0:
            return Verdict.START
        return self._hold(call, _Held(method))

    def _admit_unpromised(self, call: C, method: int, capacity: Capacity, returns_at: float) -> Verdict:
        """Start a loose call that was promised no slot, unless others come first; else hold it until ``returns_at``."""
        if not self._held[method] and capacity.spare(method, self._starting, self._held) > 0:
            return Verdict.START
        return self._hold(call, _Held(method, returns_at))

    def on_bound_call(self, call: C, method: int, capacity: Capacity) -> Verdict:
        """Decide about a call that stays at this node."""
        if capacity.spare(method, self._starting, self._held, is_bound=True) > 0:
            return Verdict.START
        return self._hold(call, _Held(method))

    def _hold(self, call: C, held: _Held) -> Verdict:
        self.held[call] = held
        self._held[held.method] += 1
        return Verdict.HOLD

    def release(self, call: C) -> _Held:
        """Stop holding a call, and return its record."""
        held = self.held.pop(call)
        if held.consent is _Consent.REQUESTED:
            self._starting[held.method] -= 1
        else:
            self._held[held.method] -= 1
        return held

    def settle(self, caller: P, method: int, *, is_tentative: bool = False) -> _Reservation | None:
        """Use up and return one of a caller's offers, because its call has arrived; None if it has no offer."""
        waiter = self._waiters.get((caller, method))
        if waiter is None:
            return None
        offer = waiter.pop_offer(is_tentative=is_tentative)
        if offer is not None:
            self._offered[method] -= 1
        self._update_rotation(waiter)
        return offer

    def on_overtaken(self, method: int, capacity: Capacity | None = None) -> None:
        """Record that a bound call of a method has to wait at this node, and so overtakes the waiting callers.

        Args:
            method: the method of the bound call.
            capacity: None if this scheduler holds the call, which then always overtakes. If the call waits elsewhere,
                such as in the queue for threads, this is the capacity of this scheduler's slots. Such a call only
                overtakes if ``concurrency`` would allow another offer, because otherwise the callers must wait anyway.
        """
        if self._rotation and (capacity is None or capacity.allowed > sum(map(Counter.total, self._promised))):
            self._overtaken_by = method

    def on_started(self, method: int) -> None:
        """Record that a call of ``Actions.start`` now counts in the capacity as running, or has already ended."""
        self._starting[method] -= 1

    def record(self, method: int, seconds: float, now: float) -> None:
        """Record the duration of a call with a result.

        Errors do not count. Otherwise a broken node, whose calls fail quickly, would prefetch the most.
        """
        self.durations[method].record(seconds, now)
        self._ended_at = now

    # --- callers

    def on_demand(self, caller: P, method: int, demand: Demand, now: float, *, is_idempotent: bool = False) -> None:
        """Record a caller's demand, and take back the offers that it declines."""
        waiter = self._waiters.setdefault((caller, method), _Waiter(caller, method, Demand(0), now, now, is_idempotent))
        if demand.wanted:
            caller.distance.record(caller.round_trip, now)
        if demand.wanted and not waiter.demand.wanted:  # The caller has just begun to wait.
            self._unanswered[waiter] = 0
        waiter.demand = demand
        waiter.heard_at = now
        # Even with nothing declined, this puts the waiter into the rotation, or forgets it if it wants nothing more.
        self._take_back(waiter, demand.declined)

    def awaits_offer(self, caller: P, method: int, *, is_large: bool) -> bool:
        """Return whether a caller whose call has arrived may need a new offer, in order to begin its next upload."""
        waiter = self._waiters.get((caller, method))
        return waiter is not None and (is_large or waiter.demand.upload > 0)

    def forget_callers(self) -> None:
        """Withdraw all offers, and forget all demands."""
        for waiter in list(self._waiters.values()):
            self._forget(waiter)

    def _forget(self, waiter: _Waiter[P]) -> None:
        waiter.demand = Demand(0)
        self._take_back(waiter, MAX_OFFERS)

    def _take_back(self, waiter: _Waiter[P], count: int) -> None:
        """Cancel up to ``count`` of a waiter's open offers."""
        for _ in range(min(count, len(waiter.offers))):
            waiter.pop_offer()
            self._offered[waiter.method] -= 1
        self._update_rotation(waiter)

    def _update_rotation(self, waiter: _Waiter[P]) -> None:
        """Keep a waiter in the queue while it wants more offers; forget it when it neither wants nor has any."""
        if len(waiter.offers) < waiter.demand.wanted:
            self._rotation[waiter] = None
            return
        self._rotation.pop(waiter, None)
        if not waiter.offers:
            del self._waiters[waiter.caller, waiter.method]

    # --- decisions

    def expire(self, capacity: Capacity, now: float) -> Actions[C, P]:
        """Take back late offers, forget silent callers, return stuck calls, and then :meth:`advance`."""
        for waiter in list(self._waiters.values()):
            # The seconds since the oldest offer has expired; negative if no offer has.
            overdue = now - waiter.offers[0].expires_at if waiter.offers else -math.inf
            if 0 <= overdue < UPLOAD_TIMEOUT and waiter.caller.is_uploading:
                continue  # The call for the offer is still arriving.
            if now >= waiter.heard_at + _FORGET_AFTER:
                self._forget(waiter)
            elif overdue >= 0:
                # The caller may be paused, so it also leaves the rotation until it is heard again.
                self._take_back(waiter, MAX_OFFERS)
                self._rotation.pop(waiter, None)

        stuck = [call for call, held in self.held.items() if held.returns_at <= now]
        for call in stuck:
            # Release the call. It has not started as soon as expected, so the method's mean duration was wrong.
            self.durations[self.release(call).method].restart_mean()
        return msgspec.structs.replace(self.advance(capacity, now), give_back=stuck)

    def advance(self, capacity: Capacity, now: float, *, has_ended: bool = False) -> Actions[C, P]:
        """Give free slots to held calls, and offer the rest; ``has_ended`` says that a call has just ended."""
        actions: Actions[C, P] = Actions()

        # Held calls come first. A tentative call keeps its slot while its caller is asked: it goes back into `held`,
        # but stays counted in `_starting`, and `_next_to_start` skips it from now on.
        while (call := self._next_to_start(capacity)) is not None:
            held = self.release(call)
            self._starting[held.method] += 1
            if held.consent is _Consent.GIVEN:
                actions.start.append(call)
            else:
                actions.ask.append(call)
                self.held[call] = _Held(held.method, now + _CONFIRM_TIMEOUT, _Consent.REQUESTED)

        # Reserve the remaining room for the waiting callers, one call at a time, in turn.
        counts = self._unanswered
        self._unanswered = {}
        while (waiter := self._make_offer(capacity, now, has_ended=has_ended)) is not None:
            counts[waiter] = counts.get(waiter, 0) + 1

        # Each of these callers gets one message with all of its new offers.
        for waiter, count in counts.items():
            slots = capacity.slots_of(waiter.method)
            room = slots + self._prefetch_limit(waiter.caller, waiter.method, capacity, now)
            # The message says how many of the new offers are early. The new offers are the last `count` entries of
            # `waiter.offers`.
            early = sum([reservation.is_early for reservation in islice(reversed(waiter.offers), count)])
            offer = Offer(count, slots, room, self.durations[waiter.method].usual or 0.0, early)
            actions.offers.append((waiter.caller, waiter.method, offer))
        return actions

    def _next_to_start(self, capacity: Capacity) -> C | None:
        """Return the oldest held call that can have a slot now; None if there is none."""
        # The calls of one method start in order. So a method is *blocked* if its oldest call cannot start.
        blocked: dict[int, int] = {}  # The number of held calls of each blocked method.
        for call, held in self.held.items():
            if held.method in blocked or held.consent is _Consent.REQUESTED:  # A `REQUESTED` call already has its slot.
                continue
            has_slot = capacity.spare(held.method, self._starting, is_bound=not held.is_loose) > 0
            if has_slot and (held.consent is _Consent.GIVEN or self._has_slot_for_tentative(held, capacity)):
                return call
            blocked[held.method] = self._held[held.method]
            # A younger call can only start if its method has another limit, and is not blocked too. So stop if all
            # methods have the same limit, or if the blocked methods account for all held calls.
            if capacity.of_method is None or sum(blocked.values()) == len(self.held):
                break
        return None

    def _has_slot_for_tentative(self, held: _Held, capacity: Capacity) -> bool:
        """Return whether a tentative call can have a slot other than the ones that are promised to its own caller.

        If it took such a slot, the call that is on its way to that slot would have to wait here, and would be lost with
        the node. The tentative call does take a slot that is promised to another caller, whose upload may need a
        minute.
        """
        waiters = [waiter for waiter in self._waiters.values() if waiter.caller is held.caller]
        offered = Counter([waiter.method for waiter in waiters for offer in waiter.offers if offer.promises_slot])
        return capacity.spare(held.method, self._starting, offered) > 0

    def _make_offer(self, capacity: Capacity, now: float, *, has_ended: bool) -> _Waiter[P] | None:
        """Reserve room for one call of the next waiter that can use some; return that waiter, or None."""
        self.awaits_transfers = False
        for waiter in self._rotation:
            caller = waiter.caller
            method = waiter.method
            # `results` is only filled for a caller with large results.
            if caller.results and self._is_link_busy(waiter, capacity, now):
                continue
            # Promise a slot if possible; else offer to prefetch; else make an early offer. The claims beyond the free
            # slots make `spare` negative, so adding `spare` to a limit gives what is left of that limit.
            spare = capacity.spare(method, *self._promised)
            promises_slot = spare > 0 or (has_ended and self._was_overtaken(method, capacity))
            has_room = promises_slot or spare + self._prefetch_limit(caller, method, capacity, now) > 0
            if has_room or spare + self._early_slots(waiter, capacity, now) > 0:
                expires_at = now + OFFER_TIMEOUT + 2 * _horizon(caller)
                self._reserve(waiter, _Reservation(now, expires_at, promises_slot, is_early=not has_room))
                return waiter
            if capacity.of_method is None:
                break  # All waiters have the same limit, and this waiter stays first.
        return None

    def _is_link_busy(self, waiter: _Waiter[P], capacity: Capacity, now: float) -> bool:
        """Return whether the result of another call would only queue on a caller's connection."""
        caller = waiter.caller
        method = waiter.method
        n_offers = len(waiter.offers)
        if method not in caller.results:
            return False
        # The results of the calls that this caller already has here must be sent by the time that another call ends.
        # ``calls_in_flight`` counts all methods, so it is capped by the calls that run in or wait for these slots.
        n_running_or_held = capacity.slots - capacity.free + len(self.held)
        n_results = n_offers + min(caller.calls_in_flight, n_running_or_held)
        seconds = caller.throughput.seconds_for(caller.results[method], n_results, now)
        is_busy = seconds > (self.durations[method].mean or 0.0) + 2 * caller.round_trip
        self.awaits_transfers |= is_busy
        return is_busy

    def _early_slots(self, waiter: _Waiter[P], capacity: Capacity, now: float) -> int:
        """Return how many busy slots may be offered now, so that the uploads end before these slots are free."""
        caller = waiter.caller
        upload = waiter.demand.upload
        cost = self.durations[waiter.method].mean or 0.0
        # A free slot can only be predicted while calls end regularly, so this also checks the time since the last end.
        if not is_worth_hiding(upload, cost, now - self._ended_at):
            return 0
        self.awaits_transfers = True
        # A caller that has only just learned that this node is full may still find an idle node, so it gets no early
        # offer yet. The exception is a caller whose own calls and offers are enough to fill all slots of this node.
        if caller.calls_in_flight + len(waiter.offers) < capacity.slots and now < waiter.since + 2 * _horizon(caller):
            return 0
        return early_offers(upload, capacity.slots_of(waiter.method), cost, now - self._ended_at)

    def _was_overtaken(self, method: int, capacity: Capacity) -> bool:
        """Return whether a bound call has taken a slot that a waiting caller of this method could have used."""
        if self._overtaken_by is None:
            return False
        if self._overtaken_by == method or capacity.of_method is None:
            return True
        # Another method has taken the slot. That only matters if this method's own limit would allow another call.
        return capacity.of_method(method).allowed > self._offered[method] + self._held[method]

    def _reserve(self, waiter: _Waiter[P], offer: _Reservation) -> None:
        """Record an offer, and move its waiter to the end of the queue."""
        waiter.offers.append(offer)
        self._offered[waiter.method] += 1
        if offer.promises_slot:
            self._overtaken_by = None
        del self._rotation[waiter]
        if len(waiter.offers) < waiter.demand.wanted:
            self._rotation[waiter] = None

    def _prefetch_limit(self, caller: P, method: int, capacity: Capacity, now: float) -> int:
        """Return how many calls may wait here beyond the slots, so that no slot is idle while an offer travels.

        For example, with a horizon of 0.1 s, 4 slots whose calls take 0.05 s finish 8 calls, so 8 are prefetched.
        """
        horizon = _horizon(caller)
        cost = self.durations[method].usual  # The seconds that a call takes.
        if cost is None or max(cost, now - self._ended_at) >= _SHORT * horizon:
            return 0  # Calls are not known to be short, or none has ended for a long time.
        # A stall can inflate the latest round trip, and with it the horizon. So test again whether calls are short,
        # with a horizon of twice the caller's `distance`, which is its round-trip time without queues and stalls.
        if cost >= 2 * _SHORT * max(caller.distance.seconds, _DISTANT):
            return 0  # Calls only seem short, because a stall has inflated the round-trip time.
        # The seconds of work that the slots finish within the horizon.
        work = capacity.slots_of(method) * horizon
        if cost / 2 < work < cost and caller.round_trip > _DISTANT:
            # Round up. With one slot, for example, a round trip takes more than a quarter of `cost` here. Without a
            # prefetched call, the slot would be idle for that long after each call: over a fifth of the time.
            return 1
        if work > cost * MAX_OFFERS:
            return MAX_OFFERS
        # A `cost` of 0 only gets here if `work` is 0 too, so testing `work` prevents a division by zero.
        return int(work / cost) if work else 0
