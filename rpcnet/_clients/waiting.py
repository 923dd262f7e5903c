"""The one queue of a client: calls wait here for a worker to appear, for their ``LoadLimit``, or for a slot.

``_core/scheduling/backlog.py`` has the rules of the queue. The rules of this file:

* A call with a key or a fixed node has no choice, and waits at its node.
* Every other *job*, which is a call of a method with ``concurrency``, waits here. A call that only needs a thread or a
  handler does so unless it has little time, is a part of another call, or has a ``LoadLimit`` that decides instead.
* A job with large arguments is only sent on an offer. So is the retry of a job, which thus never goes to a dead node.
* A retry waits for a node that it has not tried, unless the first attempt of a job has only lost its connection.
  For a job, ``places.py`` chooses the nodes instead.
* If a farm was at work a moment ago, its jobs wait through an outage in which no worker can be reached. Those of
  a handler whose own node serves them do not: that node drains then, and takes them without offers.
* If the last workers drain, the other calls that have waited for their slots are sent, and wait there.
"""

from __future__ import annotations

import enum
import logging
from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from functools import partial
from math import inf
from random import Random
from typing import Any, Protocol, cast

import attrs
import trio

from rpcnet._core.balancing.versions import count_arguments
from rpcnet._core.calls.bodies import SlotKind, SlotRule
from rpcnet._core.calls.queue_policy import QueuePolicy
from rpcnet._core.scheduling.backlog import REVIEW_INTERVAL, Backlog, Grant, QueuedCall, Reach, RemoteSlots
from rpcnet._core.scheduling.load_limit import LoadLimit
from rpcnet._core.scheduling.messages import PATIENT_AFTER
from rpcnet._core.scheduling.transfers import UploadTurns
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.expiries import Expiry, withdraw
from rpcnet._tasks.channels.subscriptions import Listeners
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.context import call_depth, call_maker, served_call
from rpcnet.errors import ResourceExhausted
from rpcnet.events import NodeInfo

from .demand import UnseenDemand
from .targets import Request, Target, next_order

log = logging.getLogger("rpcnet.client")
MAX_WAITING = 1_000_000
OUTAGE_TIMEOUT = 120.0
_MAX_METHODS, _MAX_ASKED = 1024, 32
_TIME_TO_ASK = 0.5
"""A shorter limit on waiting could end a call before the offer of an idle worker has arrived."""
_CONCURRENCY, _SHARED = SlotKind.CONCURRENCY, SlotKind.SHARED  # looking up the member of an enum is slow


class Need(enum.Enum):
    """What a call waits for."""

    WORKER = enum.auto()
    LIMIT = enum.auto()
    SLOT = enum.auto()


class Candidates(Protocol):
    """Returns the workers for a call, and only the avoided ones, given by id, if there is no other.

    ``since`` is when the call began to wait.
    """

    def __call__(
        self, target: Target, body: bytes, avoided: tuple[str, ...], *, degraded: bool, since: float = 0.0
    ) -> tuple[NodeInfo, ...]: ...


@attrs.define(eq=False)
class _Method:
    rule: SlotRule
    """The latest announcement of the kind for which most calls wait."""
    policy: QueuePolicy = attrs.field(factory=lambda: QueuePolicy(1))
    reached_at: float = -inf
    """When it was last known to be at work."""
    is_local: bool = False
    """Whether the client's own node has been among its workers."""
    has_warned: bool = False


class _Group:
    """The calls that wait for the same thing on the same workers; see ``Workers``."""

    def __init__(
        self, queue: WaitingCalls, target: Target, need: Need, usable: Callable[[], tuple[NodeInfo, ...]]
    ) -> None:
        self._queue, self.target, self.need, self._usable = queue, target, need, usable
        self.method = queue.methods.get(target.name) if need is Need.SLOT else None
        self.backlog = Backlog(self, queue.rng, None if self.method is None else self.method.policy)
        self.timer: Expiry | None = None
        self.is_patient = self.is_nested = self.has_retries = False
        self.asked: BoundedDict[str, NodeInfo] = BoundedDict(_MAX_ASKED)
        """Workers for whose slots it has waited, by id."""

    def close(self) -> None:
        """Free the arguments of the first call without the garbage collector."""
        self._usable = tuple

    def usable(self) -> tuple[NodeInfo, ...]:
        return self._usable()

    def reach(self, node: NodeInfo) -> RemoteSlots | Reach:
        if self.method is None:
            return Reach.UNLIMITED
        self.method.is_local |= node.name == self._queue.own_name
        reach = self._queue.reach(self.target, node)
        if reach is Reach.DIALLING and not self._queue.dial(node):
            return Reach.UNREACHABLE
        if isinstance(reach, RemoteSlots):
            self.asked[node.id] = node
        is_refusing = isinstance(reach, RemoteSlots) and reach.rule.kind is SlotKind.LIMIT and self._queue.limit is None
        return Reach.UNANNOUNCED if is_refusing else reach

    def in_flight(self, node: NodeInfo) -> int:
        return self._queue.in_flight(node)

    def is_at_limit(self, node: NodeInfo) -> bool:
        limit = self._queue.limit
        return limit is not None and self.need is not Need.WORKER and self.in_flight(node) >= limit.max_in_flight


class WaitingCalls:
    """The calls of one client that have not been sent.

    Args:
        endpoint: owns the connections.
        listeners: are called when workers join, leave or change.
        rng: chooses the workers to ask.
        limit: the client's own limit.
        active: its attempts in flight, by node id.
        candidates: returns the workers for a call.
        find: returns the latest record of a node, given its id.
        unsent: functions that return how many calls a batch has yet to make.
        demand: counts the calls that no worker does.
        on_overload: is told when a call gets no slot in time, and returns whether that has made more workers usable.
        on_wait: is told for how long the oldest call with a deadline has waited, and the time that it has left.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        listeners: Listeners,
        rng: Random,
        *,
        limit: LoadLimit | None,
        active: Mapping[str, int],
        candidates: Candidates,
        find: Callable[[str], NodeInfo | None],
        unsent: Mapping[Callable[[], int], Target],
        demand: UnseenDemand,
        on_overload: Callable[[Target], bool],
        on_wait: Callable[[Target, float, float], None],
    ) -> None:
        self._endpoint, self._listeners, self.rng, self.limit = endpoint, listeners, rng, limit
        self._active, self._candidates, self._find, self._unsent = active, candidates, find, unsent
        self.own_name = endpoint.name
        self._now = endpoint.pump.clock.current_time
        self.methods: BoundedDict[tuple[str, str], _Method] = BoundedDict(_MAX_METHODS)
        """The methods for which a worker has announced slots."""
        self.groups: dict[Hashable, _Group] = {}
        self._woken = Counter[str]()
        """The calls that have a worker, and whose tasks have not run yet, by node id."""
        self._dials: dict[str, None] = {}
        self._turns = UploadTurns()
        self.shed = 0
        """How many calls were refused."""
        self.is_exported = False
        """Whether the metrics of a node have the statistics of this client."""
        self._demand, self._on_overload, self._on_wait = demand, on_overload, on_wait
        demand.sources.add(self)

    def by_service(self, *, reported: bool = False) -> dict[str, int]:
        """Return how many calls wait; with ``reported``, only those that a worker counts."""
        found = Counter[str]()
        for group in self.groups.values():
            if not reported or group.backlog.reports_to is not None:
                found[group.target.name[0]] += len(group.backlog)
        return dict(+found)

    def unseen_calls(self) -> Mapping[str, int]:
        """Return the calls that neither a worker nor the client's own metrics count; see ``UnseenDemand``."""
        found, seen = Counter[str](), dict[tuple[str, str], bool]()
        for group in self.groups.values():
            name, is_reported = group.target.name, group.backlog.reports_to is not None
            found[name[0]] += 0 if is_reported or self.is_exported else len(group.backlog)
            seen[name] = is_reported or seen.get(name, False)
        for count, target in self._unsent.items():
            if not seen.get(target.name, True):
                found[target.name[0]] += count()
        return found

    @property
    def for_room(self) -> int:
        """How many calls wait although they have workers."""
        return sum([len(group.backlog) for group in self.groups.values() if group.need is not Need.WORKER])

    # --- workers

    def in_flight(self, node: NodeInfo) -> int:
        """Return the calls on a node, including those that are about to be sent."""
        return self._active.get(node.id, 0) + self._woken.get(node.id, 0)

    def below_limit(self, nodes: tuple[NodeInfo, ...], limit: LoadLimit) -> tuple[NodeInfo, ...]:
        """Return the nodes that may get another call."""
        if not self._woken and max(self._active.values(), default=0) < limit.max_in_flight:
            return nodes
        return tuple([node for node in nodes if self.in_flight(node) < limit.max_in_flight])

    def reach(self, target: Target, node: NodeInfo) -> RemoteSlots | Reach:
        """Return the slots of a method on a node; ``DIALLING`` if it needs a connection."""
        session = self._endpoint.session(node.address, node.name)
        if session is None:
            return Reach.DIALLING
        entry = session.methods.get(target.name)
        if entry is not None and (slots := session.slots.get(entry.number) or session.slots_of(entry)) is not None:
            return slots
        is_known = entry is not None and session.peer_hello is not None and session.peer_hello.knows_slots
        return Reach.UNLIMITED if is_known else Reach.UNANNOUNCED

    def is_draining(self, node: NodeInfo) -> bool:
        """Return whether a node is still connected, but takes no new calls."""
        if self._endpoint.session(node.address, node.name) is None:
            return self._endpoint.is_peer_draining(node.address, node.name)
        latest = self._find(node.id)
        return latest is not None and latest.boot_id == node.boot_id and latest.is_usable and not latest.services

    def dial(self, node: NodeInfo) -> bool:
        """Connect to a node in the background; return False if it is unreachable, or drains."""
        if node.id not in self._dials and self._endpoint.dial_soon(
            (node.address, node.name), partial(self._on_dial, node)
        ):
            self._dials[node.id] = None
        return node.id in self._dials

    def _on_dial(self, node: NodeInfo) -> None:
        self.on_worker(node)  # first, so that only the next review repeats a dial that has failed
        del self._dials[node.id]

    def on_worker(self, node: NodeInfo) -> None:
        """Let the oldest calls use a worker on which a call has ended."""
        for backlog in sorted([group.backlog for group in self.groups.values() if group.backlog], key=Backlog.oldest):
            backlog.on_worker(node)

    def refresh(self) -> None:
        """Follow a change of the workers, or the end of the client."""
        for group in sorted(
            [each for each in self.groups.values() if each.backlog], key=lambda one: one.backlog.oldest()
        ):
            if not self._endpoint.is_closed:
                group.backlog.refresh()
            self._release_if_stranded(group)

    # --- which calls wait for slots

    def learn(self, target: Target, rule: SlotRule) -> None:
        """Record that a worker has slots for a method."""
        method = self.methods.get(target.name)
        if method is None:
            self.methods[target.name] = _Method(rule)
        elif rule.kind is _CONCURRENCY or (
            method.rule.kind is not _CONCURRENCY and (rule.kind is _SHARED) == (self.limit is None)
        ):  # workers may differ, as during a deployment
            method.rule = rule

    def is_loose(self, target: Target, rule: SlotRule, time_left: float) -> bool:
        """Return whether a call with so many seconds until its deadline waits here for such slots, not at its node."""
        kind = rule.kind
        if kind is _SHARED:
            waits = time_left > PATIENT_AFTER and self.limit is None and not (served_call.get() or call_depth.get())
        else:
            waits = kind is _CONCURRENCY or self.limit is not None
            if kind is _CONCURRENCY and served_call.get() is not None:
                self._warn_of_recursion(target)
        return waits and target.node is None and not target.keys.are_used

    def _is_patient(self, deadline: float) -> bool:
        return deadline - self._now() > PATIENT_AFTER

    def _warn_of_recursion(self, target: Target) -> None:
        served, make, method = served_call.get(), call_maker.get(), self.methods.get(target.name)
        if served is None or make is None or method is None or method.has_warned:
            return
        own = cast("Any", served.context or make(served))._handler.definition  # noqa: SLF001 - private only for users
        if own.full_name == target.full_name or (own.service_concurrency and own.service_name == target.name[0]):
            method.has_warned = True
            log.warning(
                "%s calls itself, and keeps its slot meanwhile: it waits forever when all its slots do (concurrency)",
                own.service_name if own.service_concurrency else own.full_name,
            )

    def is_job(self, target: Target) -> bool:
        """Return whether a method is known to declare ``concurrency``, and a call of it can choose its worker."""
        method = self.methods.get(target.name)
        return method is not None and method.rule.kind is _CONCURRENCY and self.is_loose(target, method.rule, inf)

    def note_work(self, target: Target) -> None:
        """Record that a worker has had a call of a method until now."""
        if (method := self.methods.get(target.name)) is not None:
            method.reached_at = self._now()

    def survives_outage(self, target: Target, deadline: float) -> bool:
        """Return whether a call would wait now, even if no worker can be reached."""
        return self._is_patient(deadline) and self._expects_workers(target, is_nested=served_call.get() is not None)

    def _expects_workers(self, target: Target, *, is_nested: bool) -> bool:
        if self._endpoint.is_closed or not self.is_job(target):
            return False
        method = self.methods[target.name]
        return self._now() < method.reached_at + OUTAGE_TIMEOUT and not (is_nested and method.is_local)

    def has_backlog(self, target: Target) -> bool:
        """Return whether older calls wait for the same slots."""
        return any(
            each.need is Need.SLOT
            and each.target.name == target.name
            and each.target.where == target.where
            and each.backlog
            for each in self.groups.values()
        )

    def count_retries(self, target: Target) -> int:
        """Return how many calls of a method wait after a failed attempt."""
        groups = [each for each in self.groups.values() if each.has_retries and each.target.name == target.name]
        return sum([len(each.backlog) for each in groups])

    # --- waiting

    async def wait_for_worker(self, target: Target, body: bytes) -> None:
        """Wait until a worker serves a call, however busy it is, or the client has stopped. A checkpoint."""
        await self._wait(target, body, Need.WORKER)

    async def wait_for_limit(self, target: Target, body: bytes, limit: LoadLimit) -> NodeInfo | None:
        """Wait until a worker is below the limit; see :meth:`wait_for_slot`."""
        why = f"every worker for {target.full_name} has {limit.max_in_flight} calls of this client in flight"
        if self.for_room >= limit.max_waiting:
            await trio.lowlevel.checkpoint()
            raise self._refusal(f"{why}, and {limit.max_waiting} wait already; see LoadLimit")
        with trio.move_on_after(limit.max_wait):
            grant = await self._wait(target, body, Need.LIMIT)
            return grant.node if isinstance(grant, Grant) else None
        raise self._refusal(f"{why}, and none has ended within {limit.max_wait:g} s; see LoadLimit")

    async def wait_for_slot(self, request: Request, preferred: NodeInfo | None) -> Grant | None:
        """Wait for a slot. The call must start before its task sleeps again. A checkpoint.

        Returns:
            None if no worker can be reached, or the deadline has passed.

        Raises:
            ResourceExhausted: too many calls wait, or this one has waited too long or would be late; nothing was sent.
        """
        target, limit = request.target, self.limit
        why = f"no worker for {target.full_name} has a free slot"
        timeout, setting = self.methods[target.name].rule.queue_timeout, "queue_timeout"
        if limit is not None and self.for_room >= max(limit.max_waiting, 1):
            if self.for_room >= limit.max_waiting + self._unused_room(request, limit):
                await trio.lowlevel.checkpoint()
                raise self._refusal(f"{why}, and {self.for_room} calls wait already; see LoadLimit")
            timeout, setting = _TIME_TO_ASK, "LoadLimit"
        if limit is not None and limit.max_wait < timeout:
            timeout, setting = limit.max_wait, "LoadLimit"
        with trio.move_on_at(min(trio.current_time() + max(timeout, _TIME_TO_ASK), request.deadline)):
            while (grant := await self._wait_unless_late(request, preferred)) is not None:
                if self._still_holds(grant, request):
                    break
                self._pass_on(grant)
            return grant
        if trio.current_time() >= request.deadline:
            return None
        self._on_overload(target)
        raise self._refusal(f"{why} after {timeout:g} s ({setting})")

    async def _wait_unless_late(self, request: Request, preferred: NodeInfo | None) -> Grant | None:
        target, wait = request.target, partial(self._wait, request.target, request.body, Need.SLOT, request, preferred)
        outcome = await wait()
        if isinstance(outcome, float) and self._on_overload(target):  # it may have been late because of a pause
            outcome = await wait()
        if isinstance(outcome, Grant | None):
            return outcome
        raise self._too_late(target, outcome, request.deadline)

    def _still_holds(self, grant: Grant, request: Request) -> bool:
        """Return whether a woken call may use its node, which may have failed a job or got its one trial since."""
        avoided = request.state.avoided
        return self.is_draining(grant.node) or any(
            node.id == grant.node.id
            for since in (self._now(), -inf)  # a retry may have waited for long
            for node in self._candidates(request.target, request.body, avoided, degraded=True, since=since)
        )

    def _unused_room(self, request: Request, limit: LoadLimit) -> int:
        """Return how many calls may only be waiting for an offer to arrive, as those with large arguments do."""
        return sum(
            max(min(slots.room, limit.max_in_flight) - slots.in_flight, 0)
            for node in self._candidates(request.target, request.body, (), degraded=True)
            if isinstance(slots := self.reach(request.target, node), RemoteSlots)
        )

    def _refusal(self, message: str) -> ResourceExhausted:
        self.shed += 1
        return ResourceExhausted(message, never_ran=True)

    async def _wait(
        self, target: Target, body: bytes, need: Need, request: Request | None = None, preferred: NodeInfo | None = None
    ) -> Grant | float | None:
        """Queue a call, and return what ``QueuedCall.wake`` gets."""
        order, deadline = (next_order(), inf) if request is None else (request.order, request.deadline)
        avoided = () if request is None else tuple(sorted(request.state.avoided))
        is_patient = request is not None and self._is_patient(deadline)
        is_nested = request is not None and served_call.get() is not None
        key = (
            target.contracted,
            count_arguments(body),
            target.where,
            target.node,
            need,
            avoided,
            is_patient,
            is_nested,
        )
        if key not in self.groups:
            # A busy machine often stalls. If it offers a slot all the same, that is better than waiting.
            usable = partial(self._candidates, target, body, avoided, degraded=need is Need.SLOT, since=self._now())
            self._open(key, _Group(self, target.changed(on_attempt=None), need, usable))
        group, woken, outcomes = self.groups[key], trio.Event(), list[Grant | float | None]()
        if len(group.backlog) >= MAX_WAITING:
            raise self._refusal(f"{MAX_WAITING} calls of {target.full_name} wait already; use scatter for more")

        def wake(outcome: Grant | float | None) -> None:
            if isinstance(outcome, Grant):
                self._woken[outcome.node.id] += 1
            outcomes.append(outcome)
            woken.set()

        admit = None if deadline == inf else partial(self._admit, body, deadline)
        call = QueuedCall(order, deadline, self._now(), wake, body=body, admit=admit)
        group.is_patient, group.is_nested, group.has_retries = is_patient, is_nested, bool(avoided)
        if preferred is not None:
            group.asked[preferred.id] = preferred
        try:
            group.backlog.add(call, preferred)
            group.backlog.refuse_late(self._now())
            if len(group.backlog) == 1:
                self._release_if_stranded(group)
            await woken.wait()
            if isinstance(first := outcomes[0], Grant) and first.slots and not 0 < first.slots.cost < REVIEW_INTERVAL:
                await trio.lowlevel.checkpoint()  # the task of the job that had the slot may yet report a failure
        except BaseException:
            group.backlog.remove(call)
            if outcomes and isinstance(outcomes[0], Grant):
                self._claim(outcomes[0])
                self._pass_on(outcomes[0])
            raise
        finally:
            if not group.backlog and self.groups.get(key) is group:
                self._close(key)
        if isinstance(outcome := outcomes[0], Grant):
            self._claim(outcome)
        return outcome

    def _admit(self, body: bytes, deadline: float, node: NodeInfo) -> bool:
        session, now = self._endpoint.session(node.address, node.name), self._now()
        return session is None or self._turns.admit(session, session.bytes_to_send(body), deadline - now, now)

    def _too_late(self, target: Target, wait: float, deadline: float) -> ResourceExhausted:
        return self._refusal(
            f"the workers of {target.full_name} are overloaded: after about {wait:.2f} s of waiting for a slot, "
            f"the call may not end in the {deadline - self._now():.2f} s that it has left. A caller's timeout "
            "includes that wait; @rpc(timeout=) limits only the handler"
        )

    def _claim(self, grant: Grant) -> None:
        self._woken[grant.node.id] -= 1
        if not self._woken[grant.node.id]:
            del self._woken[grant.node.id]

    def _pass_on(self, grant: Grant) -> None:
        if grant.slots is not None:
            grant.slots.release(declines=True)
        self.on_worker(grant.node)

    def _open(self, key: Hashable, group: _Group) -> None:
        self.groups[key] = group
        self._demand.on_wait()
        self._listeners[self.refresh] = self._endpoint.on_close[self.refresh] = None
        if group.method is not None:
            group.timer = self._endpoint.expiries.add(self._now() + REVIEW_INTERVAL, partial(self._review, group))

    def _close(self, key: Hashable) -> None:
        group = self.groups.pop(key)
        if group.timer is not None:
            withdraw(group.timer)
        if group.method is not None:
            group.method.policy.on_empty(self._now())
        group.close()
        if not self.groups:
            self._listeners.pop(self.refresh, None)
            del self._endpoint.on_close[self.refresh]

    def _review(self, group: _Group) -> None:
        name, now = group.target.name, self._now()
        first = next(each for each in self.groups.values() if each.target.name == name and each.need is Need.SLOT)
        unsent = sum([count() for count, target in self._unsent.items() if target.name == name and group is first])
        if group.backlog and (oldest := group.backlog.oldest()).deadline != inf:
            self._on_wait(group.target, now - (oldest.waits_since or now), oldest.deadline - now)
        pause = group.backlog.review(now, unsent)
        self._release_if_stranded(group)
        group.timer = self._endpoint.expiries.add(now + pause, partial(self._review, group))

    def _release_if_stranded(self, group: _Group) -> None:
        backlog = group.backlog
        if self._endpoint.is_closed:
            backlog.release_all()
        elif backlog.reports_to is not None:
            self.note_work(group.target)
        elif group.need is Need.WORKER or (
            group.is_patient and self._expects_workers(group.target, is_nested=group.is_nested)
        ):
            return
        elif backlog.is_stranded:
            draining = [node for node in group.asked.values() if self.limit is None and self.is_draining(node)]
            if any(self._endpoint.session(node.address, node.name) for node in draining):
                return  # gossip has overtaken its GOAWAY
            while draining and backlog:
                backlog.grant(Grant(min(draining, key=self.in_flight)))
            backlog.release_all()
