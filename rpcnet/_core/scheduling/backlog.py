"""The caller's side of late binding: the calls that wait, and the nodes that they ask. ``slots.py`` is the other side.

A node has a number of *slots* for a method: the calls that it can run concurrently. A call that finds no free slot
waits at its caller, so that whichever node becomes free first can take it. The caller sends a *demand* to the nodes
that could run the call. A node with a free slot replies with an *offer*, and keeps the slot for that caller::

    Backlog (calls 7, 8, 9)  --- DEMAND for some calls -->  nodes a and b, which are both full
                             <-- OFFER for one call ------  b, when a call has ended there
    call 7 leaves            --- the call itself -------->  b

A :class:`Backlog` holds the waiting calls that can use the same workers. A :class:`RemoteSlots` stands for the slots of
one method on one node, and several backlogs may ask it. A node's *room* is its slots plus a few short calls that it
accepts in advance. An *early* offer is for a slot that is still busy, so that large arguments can travel meanwhile.

A waiting call is a ``Job``. Each ``Job.move(state, slots)`` also counts the job in the ``in_flight`` of the given
slots, and no longer in that of its previous slots. So a job counts against a node from its offer until its end.

The rules of this file:

* A caller sends a node no more calls than it has room for. While any calls wait for a node, its slots are only reached
  through its offers, so that a new call cannot overtake them.
* An offer goes to the oldest waiting call. An offer that no call can use is declined immediately.
* A backlog first asks the worker that the balancing strategy prefers. It asks more workers when these are full, as the
  backlog grows, and as time passes. It also asks every worker that joins. So one call costs only a few messages, in a
  cluster of any size.
* A timer runs a regular *review* of each backlog. The review asks more workers, and refuses the calls that would miss
  their deadline, with the same ``QueuePolicy`` that a node uses for its own queues.
* For large requests, a caller wants no more offers than its link can soon use, and says how long an upload takes.
* Calls that wait for a worker to appear, or because of the client's own ``LoadLimit``, use the same queue, but send no
  demand.

Some calls wait at their node instead: those with a key, with ``node=``, through ``connect``, or of a batched method. So
does a call that only waits for ``max_threads`` or ``max_running_handlers``, if it has less than 10 s left, is made by a
handler, or comes from a client with a ``LoadLimit``. The same holds if the node asks to refuse calls, by a
``queue_timeout`` below 10 s, or by fewer ``max_waiting_calls`` than ``max_calls_per_connection``.

A call that a full node returns costs no attempt, and is not an error in hooks, metrics or traces. ``watch_attempts``
sees the attempt end without an error, and the next attempt has the same number.
"""

from __future__ import annotations

import enum
import heapq
import math
from collections.abc import Callable
from itertools import islice, takewhile
from typing import TYPE_CHECKING, NamedTuple, Protocol

from rpcnet._core.calls.bodies import SlotKind, SlotRule
from rpcnet._core.calls.queue_policy import GRACE, QueuePolicy
from rpcnet.events import NodeInfo

from .job import Job, JobState
from .messages import MAX_OFFERS, REFRESH_INTERVAL, Demand, Offer
from .transfers import SMALL_BYTES, Link

if TYPE_CHECKING:
    from random import Random

_STEP = 8
"""How many more workers are asked at each review."""
_QUICK_WIDTH = 32
"""After a new call, up to this many more workers are asked as others turn out to be full, before any review."""
REVIEW_INTERVAL = 0.1
_CALM_INTERVAL = 0.5
"""The seconds between reviews when all workers have been asked, and no call has a deadline."""


class Reach(enum.Enum):
    """What a caller knows about a worker that it cannot ask for slots."""

    DIALLING = enum.auto()
    UNREACHABLE = enum.auto()
    UNLIMITED = enum.auto()
    """The worker announces no slots for the method, and takes every call."""
    UNANNOUNCED = enum.auto()
    """The worker does not tell this caller when it is full."""


class Workers(Protocol):
    """The workers that the calls of one backlog can use."""

    def usable(self) -> tuple[NodeInfo, ...]:
        """Return the workers, however busy they are."""

    def reach(self, node: NodeInfo) -> RemoteSlots | Reach:
        """Return the slots of a worker, or why it cannot be asked for any. Dial the worker if necessary."""

    def in_flight(self, node: NodeInfo) -> int:
        """Return how many calls the client has on a worker, including calls that were just woken for it."""

    def is_at_limit(self, node: NodeInfo) -> bool:
        """Return whether the client itself allows no further call on a worker.

        That is the case at its ``LoadLimit``, and while retries are held back during an outage (``cooldown.py``).
        """

    def slots_under_repair(self) -> int:
        """For a backlog of retries, return the number of slots on the workers that keep failing them; otherwise 0."""

    def admits(self, job: Job, node: NodeInfo) -> bool:
        """Return whether the upload of a call with a deadline may begin now; if so, it counts as begun."""

    def wake(self, job: Job, outcome: NodeInfo | float | None) -> None:
        """Take over a call that has left the backlog.

        ``outcome`` is the worker to send the call to; or its expected wait in seconds, if it is refused because it
        would be late; or None if it must look for workers again.
        """


class _Pace(NamedTuple):
    """How fast a backlog is served. Paces are compared by their first field."""

    calls_per_second: float
    servers: int
    """The slots that this caller is using."""
    cost: float
    """The seconds that a call takes."""


class _BestPace:
    """The fastest pace of the current period and the one before."""

    def __init__(self) -> None:
        self.period = 0.0
        """The length of a period in seconds, which :meth:`Backlog.add` sets."""
        self._begun = -math.inf
        """When the current period began."""
        self._before = self._current = _Pace(0.0, 0, 0.0)

    def including(self, pace: _Pace, now: float) -> _Pace:
        """Record the present pace, and return the fastest one."""
        if now >= self._begun + self.period:
            self._before = self._current
            self._current = pace
            self._begun = now
        self._current = max(self._current, pace)
        return max(self._before, self._current)


class RemoteSlots:
    """The slots of one method at the other end of a connection, for all clients that share it.

    Args:
        rule: the limit that the node has announced for the method.
        send: sends a demand to the node.
        link: the connection to the node.
        goes_early: whether the method can use early offers. A node only makes them if the demand has an upload time.
    """

    def __init__(self, rule: SlotRule, send: Callable[[Demand], None], link: Link, *, goes_early: bool = True) -> None:
        self.rule: SlotRule = rule
        self._send = send
        self._link = link
        self._goes_early = goes_early
        # These three values come from the latest offer: how many calls the node runs concurrently, how many it accepts
        # at a time, and the seconds that a call usually takes there, or 0 if that is unknown.
        self.slots: int = rule.slots
        self.room: int = rule.slots
        self.cost: float = 0.0
        self.in_flight: int = 0
        """The calls that count against the room: those that have an offer or have been sent."""
        self.request_bytes: int = 0
        """The size of the latest call that has got an offer."""
        self.backlogs: dict[Backlog, NodeInfo] = {}
        """The backlogs that wait for offers from these slots, each with the node as that backlog knows it."""
        self._told = Demand(0)
        """The demand that the node last got, without ``declined`` and ``refused``, which are only reported once."""

    @property
    def has_room(self) -> bool:
        """Whether a call may be sent without an offer."""
        return self.in_flight < self.room and not self.backlogs

    def take(self, job: Job, *, is_large: bool) -> bool:
        """Give room to a call that has no offer; return whether there was room.

        A large job gets no room here, and must wait for an offer. The exception is a method whose slots are ``SHARED``:
        it has no limit of its own, only the threads and handlers that all methods of the node use.
        """
        if self.in_flight >= self.room or self.backlogs or (is_large and self.rule.kind is not SlotKind.SHARED):
            return False
        job.move(JobState.RUNNING, self)
        return True

    def on_offer(self, offer: Offer) -> None:
        """Give the offered slots to the oldest waiting calls, and decline the rest.

        One message may hold several offers, of which ``early`` are for busy slots. The free slots are used first. For
        example, with three offers and ``early=1``, two calls become ``OFFERED``, and the third becomes ``EARLY``.
        """
        left, self.slots, self.room, self.cost, early = offer  # ``left`` counts the offers that are still unused.
        if not left:  # An offer for no calls says that the node is full.
            for backlog in list(self.backlogs):
                backlog.on_full()
        for backlog in list(self.backlogs):  # A backlog that can no longer use this node leaves ``self.backlogs`` here.
            backlog.check_workers()

        # Each iteration either uses an offer, or makes one backlog stop asking these slots.
        while left and self.backlogs:
            backlog = min(self.backlogs, key=Backlog.first_order)  # This backlog has the oldest waiting call.
            node = self.backlogs[backlog]
            job = backlog.oldest()
            is_early = left <= early  # Only offers for busy slots are left.
            # Without a known cost, nobody can tell when a busy slot will be free. If another worker is idle meanwhile,
            # the call could miss a deadline that it would meet there.
            is_risky = is_early and not self.cost and backlog.has_unused_slots(besides=self)
            if backlog.workers.is_at_limit(node):
                backlog.on_worker(node)  # This withdraws the backlog's demand from a worker at the client's limit.
            elif job.deadline != math.inf and (is_risky or not backlog.workers.admits(job, node)):
                # A call with a deadline declines the offer if it would wait for a busy slot for an unknown time, or if
                # its upload would have to wait for other uploads. The backlog's next review may ask this worker again.
                backlog.drop(node.id)
            else:
                self.request_bytes = len(job.body)
                left -= 1
                backlog.remove(job)
                job.move(JobState.EARLY if is_early else JobState.OFFERED, self)
                backlog.workers.wake(job, node)

        # The node must hear of declined offers and of the end of the demand. With large requests, the demand also
        # depends on the state of the link.
        has_large = self.request_bytes > SMALL_BYTES or any(backlog.large_bodies() for backlog in self.backlogs)
        if left or has_large or (self._told.wanted and not self.backlogs):
            self.tell(declined=left)

    def probe(self) -> None:
        """Ask for an offer only to time the reply, which shows whether the route is congested (``transfers.Path``).

        If no call waits when the offer arrives, :meth:`on_offer` declines the offer and ends this demand.
        """
        if not self._told.wanted:
            self._told = Demand(1)
            self._send(self._told)

    def tell(self, *, declined: int = 0, refused: int = 0, repeats: bool = False) -> None:
        """Send the demand of all backlogs to the node, if it has changed.

        Args:
            declined: how many offers are given back.
            refused: how many waiting calls were refused, which the node counts in its statistics.
            repeats: send the demand even if it is unchanged, so that the node does not forget this caller.
        """
        wanted = min(sum([backlog.wanted for backlog in self.backlogs]), MAX_OFFERS)
        link = self._link
        upload = 0.0
        sizes = [link.bytes_to_send(body) for backlog in self.backlogs for body in backlog.large_bodies()]
        size = max(sizes, default=0)
        if size:
            # Ask for no more large calls than the link can soon carry, besides the small calls that wait before them.
            throughput = link.throughput
            small = min([backlog.count_leading_small(self.room) for backlog in self.backlogs])
            wanted = min(wanted, small + throughput.offers_for(size, link.round_trip))
            upload = size / throughput.rate if self._goes_early else 0.0
        # Each backlog counts its waiting calls in the statistics of only one of the nodes that it asks.
        reported = sum([backlog.reported for backlog in self.backlogs if backlog.reports_to is self])
        demand = Demand(wanted, reported, declined, refused, upload)
        if repeats or demand != self._told:
            self._told = Demand(wanted, reported, upload=upload)
            self._send(demand)


class Backlog:
    """The waiting calls of one client that can use the same workers.

    A backlog does not involve all workers from the start. To *consider* a worker is to find out how it can be reached,
    and the backlog's *width* is the number of considered workers. Each worker of ``_nodes`` is in one of four states::

        state           recorded in                 meaning
        not considered  _nodes only                 the backlog ignores the worker so far
        asked           _considered and _asked      the worker has the backlog's demand, and will make offers
        direct          _considered and _direct     the worker makes no offers, and gets calls from _serve_directly
        on hold         _considered only            the worker is being dialled, unreachable, or at the client's limit

    ``_consider`` puts a worker into one of the last three states, and ``drop`` returns it to the first. ``_widen``
    considers more workers. When the last call leaves, all workers are dropped.

    Args:
        workers: the workers that the calls can use.
        rng: chooses which of them to ask.
        policy: refuses late calls. None if the calls do not wait for slots; all workers are then considered at once.
    """

    def __init__(self, workers: Workers, rng: Random, policy: QueuePolicy | None) -> None:
        self.workers: Workers = workers
        self._rng = rng
        self._policy = policy
        self._calls: dict[int, Job] = {}
        """The waiting calls, by ``Job.order``. A retried call keeps its old order, so the keys may not be sorted."""
        self._heap: list[int] = []
        """The orders of the calls. An order stays here for a while after its call has left."""
        self._nodes: tuple[NodeInfo, ...] = ()
        """All usable workers."""
        self._considered: dict[str, tuple[NodeInfo, RemoteSlots | Reach]] = {}
        """The considered workers by id, and how each can be reached."""
        self._asked: dict[RemoteSlots, None] = {}
        """The slots of the considered workers that have this backlog's demand."""
        self._direct: dict[str, tuple[NodeInfo, Reach]] = {}
        """The considered workers that take calls without offers."""
        self._with_deadline = 0
        """How many of the calls have a deadline."""
        self._max_width_on_full = 0
        """The width up to which :meth:`on_full` considers more workers, without waiting for a review."""
        self._repeated_at = math.inf
        """When the demand was last repeated, or else the time of the first review."""
        self._best_pace = _BestPace()
        self.wanted: int = 0
        """The offers to ask for. It doubles when the calls outgrow it, so it seldom changes. 0 without calls."""
        self.reported: int = 0
        """The number of waiting calls plus the calls that a batch has yet to make, at the last review."""

    def __len__(self) -> int:
        """Return the number of calls."""
        return len(self._calls)

    @property
    def reports_to(self) -> RemoteSlots | None:
        """The slots whose node counts these calls as waiting. Only one node does, so that each call counts once."""
        return next(iter(self._asked), None)

    @property
    def is_stranded(self) -> bool:
        """Whether there is no worker, or each has proved unreachable."""
        return sum([reach is Reach.UNREACHABLE for _, reach in self._considered.values()]) == len(self._nodes)

    # --- calls

    def add(self, call: Job, now: float, preferred: NodeInfo | None = None) -> None:
        """Queue a call; ``preferred`` is the worker to ask first."""
        self._calls[call.order] = call
        call.waits_since = now
        call.move(JobState.WAITING)
        heapq.heappush(self._heap, call.order)
        if call.deadline != math.inf:
            self._with_deadline += 1
            # The best pace is remembered for a fifth (``GRACE``) of the time that calls have until their deadline.
            self._best_pace.period = GRACE * (call.deadline - now)
        is_first_call = not self.wanted
        if is_first_call:
            self._nodes = self.workers.usable()
        if preferred is not None and not any(node is preferred for node in self._nodes):
            preferred = None  # This backlog cannot use that worker.

        # Double the demand whenever the calls outgrow it.
        if self.wanted < min(len(self._calls), MAX_OFFERS):
            self.wanted = max(2 * self.wanted, 1)
            for slots in self._asked:
                slots.tell()

        # With each new call, the backlog considers that call's preferred worker, or else two more random workers. A
        # backlog without a policy does not wait for slots, and considers all workers. ``_widen`` is called even if it
        # adds no worker, because it also gives the calls to the workers that need no offers.
        if preferred is not None:
            self._consider(preferred)
        self._max_width_on_full = len(self._considered) + _QUICK_WIDTH
        width = len(self._considered) if preferred else len(self._considered) + 2
        self._widen(len(self._nodes) if self._policy is None else width)

    def remove(self, call: Job) -> None:
        """Take a call out of the queue. It is ``NEW`` again, which means that it neither waits nor has a slot."""
        del self._calls[call.order]
        call.move(JobState.NEW)
        if call.deadline != math.inf:
            self._with_deadline -= 1
        if len(self._heap) > 2 * len(self._calls):
            self._heap = sorted(self._calls)  # Drop the orders of the calls that have left; a sorted list is a heap.
        if not self._calls:
            # Withdraw the demand from all workers.
            self.wanted = self.reported = 0
            for node_id in reversed(list(self._considered)):
                self.drop(node_id)

    def first_order(self) -> int:
        """Return the order of the oldest call. The backlog must not be empty."""
        while self._heap[0] not in self._calls:
            heapq.heappop(self._heap)
        return self._heap[0]

    def oldest(self) -> Job:
        """Return the oldest call. The backlog must not be empty."""
        return self._calls[self.first_order()]

    def _in_order(self) -> list[Job]:
        return [self._calls[order] for order in sorted(self._calls)]

    def large_bodies(self) -> list[bytes]:
        """Return the encoded arguments of the oldest and the newest call, if large. They serve as a sample."""
        calls = (self.oldest(), next(reversed(self._calls.values()))) if self._calls else ()
        return [call.body for call in calls if len(call.body) > SMALL_BYTES]

    def count_leading_small(self, most: int) -> int:
        """Return how many small calls were queued before the first large one, but no more than ``most``."""
        if not self._calls or len(self.oldest().body) > SMALL_BYTES:
            return 0
        return len(list(takewhile(lambda call: len(call.body) <= SMALL_BYTES, islice(self._calls.values(), most))))

    def grant(self, node: NodeInfo) -> None:
        """Give the oldest call a worker that has made no offer."""
        self._wake(self.oldest(), node)

    def release_all(self) -> None:
        """Let all calls look for workers again."""
        for call in self._in_order():
            self._wake(call, None)

    def _wake(self, call: Job, outcome: NodeInfo | float | None) -> None:
        self.remove(call)
        self.workers.wake(call, outcome)

    # --- workers

    def check_workers(self) -> None:
        """Refresh if the usable workers have changed. Call this before using an offer, whose worker may be gone."""
        nodes = self.workers.usable()
        if nodes is not self._nodes and nodes != self._nodes:
            self.refresh()

    def has_unused_slots(self, *, besides: RemoteSlots) -> bool:
        """Return whether another worker that was asked has more slots than this caller has calls on it."""
        return any(slots is not besides and slots.in_flight < slots.slots for slots in self._asked)

    def refresh(self) -> None:
        """Follow changes of the workers and their connections."""
        before = self._nodes
        self._nodes = self.workers.usable()
        nodes = [node for node, _ in self._considered.values()]
        if self._calls and before != self._nodes:
            # Drop the workers that have gone, and add the ones that have joined. If very many have joined, the reviews
            # add the rest.
            known = {node.id for node in before}
            current = {node.id for node in self._nodes}
            for node in nodes:
                if node.id not in current:
                    self.drop(node.id)
            joined = [node for node in self._nodes if node.id not in known]
            nodes = [node for node in self._nodes if node.id in self._considered] + joined[:_QUICK_WIDTH]
        # Consider the same workers again, because their connections or the client's limits may have changed.
        for node in nodes:
            self._consider(node)
        # Consider at least as many workers as there are calls.
        self._widen(len(self._nodes) if self._policy is None else len(self))

    def on_worker(self, node: NodeInfo) -> None:
        """Look at one worker again, because a call on it or a dial has ended."""
        self.check_workers()
        if node.id in self._considered:
            known_node, _ = self._considered[node.id]
            self._consider(known_node)
            self._serve_directly()

    def on_full(self) -> None:
        """Ask more workers, because one has no room."""
        self._widen(min(len(self._considered) + 2, self._max_width_on_full))

    def _widen(self, width: int) -> None:
        """Consider further random workers, up to ``width`` in total. Then give calls to those that make no offers."""
        nodes = self._nodes
        while self._calls and len(self._considered) < min(width, len(nodes)):
            # Take a random worker, or else the nearest worker before it that is not considered yet.
            index = int(self._rng.random() * len(nodes))
            while nodes[index].id in self._considered:
                index -= 1  # A negative index wraps around.
            self._consider(nodes[index])
        self._serve_directly()

    def _consider(self, node: NodeInfo) -> None:
        """Look at how a worker can be reached now, and send it the demand if it has slots."""
        reach = self.workers.reach(node)
        is_at_limit = self.workers.is_at_limit(node)
        if node.id in self._considered:
            _, old_reach = self._considered[node.id]
            if is_at_limit or old_reach is not reach:
                self.drop(node.id)
        self._considered[node.id] = node, reach
        if is_at_limit:
            return  # The worker counts as considered, but gets neither calls nor a demand for now.
        if isinstance(reach, Reach):
            if reach in (Reach.UNLIMITED, Reach.UNANNOUNCED):
                self._direct[node.id] = node, reach
        elif reach not in self._asked:
            self._asked[reach] = None
            reach.backlogs[self] = node
            reach.tell()

    def drop(self, node_id: str) -> None:
        """Stop asking a worker, until it is considered again."""
        _, reach = self._considered.pop(node_id)
        self._direct.pop(node_id, None)
        if isinstance(reach, RemoteSlots) and reach in self._asked:
            del self._asked[reach], reach.backlogs[self]
            reach.tell()

    def _serve_directly(self) -> None:
        """Give calls to the workers that make no offers, the least loaded first.

        An unlimited worker takes all calls. Any other worker takes its equal share of the calls that wait or are in
        flight. When the last call leaves, :meth:`remove` drops all workers, which ends the loop.
        """
        in_flight = self.workers.in_flight
        if not self._direct:
            return
        share = (len(self) + sum([in_flight(node) for node, _ in self._considered.values()])) / len(self._considered)
        while free := [
            node
            for node, reach in self._direct.values()
            if (reach is Reach.UNLIMITED or in_flight(node) < share) and not self.workers.is_at_limit(node)
        ]:
            self.grant(min(free, key=in_flight))

    # --- time

    def review(self, now: float, unsent: int = 0) -> float:
        """Refuse late calls, ask more workers, and report the backlog; return the seconds until the next review.

        Args:
            now: the time, on the clock of the deadlines.
            unsent: the calls that a batch has yet to make.
        """
        self.refresh()
        self.refuse_late(now)
        if not self._calls:
            return _CALM_INTERVAL

        # Repeat the demand now and then, because a node forgets a silent caller.
        self.reported = len(self) + unsent
        repeats = now >= self._repeated_at + REFRESH_INTERVAL
        # The first review only starts this clock: ``min`` replaces the initial infinity, and otherwise changes nothing.
        self._repeated_at = now if repeats else min(now, self._repeated_at)
        for slots in self._asked:
            slots.tell(repeats=repeats)
        is_calm = len(self._considered) >= len(self._nodes) and not self._with_deadline
        self._widen(len(self._considered) + _STEP)
        return _CALM_INTERVAL if is_calm else REVIEW_INTERVAL

    def refuse_late(self, now: float) -> None:
        """Refuse the calls that would miss their deadline, if it is time to look for them."""
        policy = self._policy
        if policy is None or not self._with_deadline or now < policy.review_at:
            return
        measured = [slots for slots in self._asked if slots.cost]  # These workers have said how long a call takes.
        if not measured:
            return
        # ``cost`` is the average seconds of a call: the number of slots, divided by the calls that they finish per
        # second. For example, one slot at 1 s and one at 0.25 s finish 5 calls per second, so the cost is 0.4 s.
        n_slots = sum([slots.slots or 1 for slots in measured])
        cost = n_slots / sum([(slots.slots or 1) / slots.cost for slots in measured])
        # ``servers`` is the number of slots that work on this backlog. A node offers its slots to all callers in turn,
        # so this caller cannot count on all of them, but can expect to keep as many as it is using now.
        servers = sum([min(slots.in_flight, slots.slots) for slots in self._asked])
        servers = max(servers + sum([self.workers.in_flight(node) for node, _ in self._direct.values()]), 1)
        # The best recent pace counts, because one long job, or a moment in which other callers have the slots, says
        # little about a long wait.
        _, servers, cost = self._best_pace.including(_Pace(servers / cost, servers, cost), now)
        # A backlog of retries also counts the slots of the workers that keep failing its calls, because refusing a
        # retry would lose a job that a repair could have saved. At a caller, the policy cannot measure running calls
        # itself, so ``assume`` gives it the number of slots and the cost.
        policy.assume(servers + self.workers.slots_under_repair(), cost, now)
        # The policy needs the method (always 0) and the start of each running call. Assume evenly spaced starts.
        running = [(0, now - cost * (index + 1) / servers) for index in range(servers)]
        late = policy.review(self._in_order(), running, now)
        for call, wait in late.items():
            self._wake(call, wait)
        measured[0].tell(refused=len(late))  # Only one node counts the refusals, so that each is counted once.
