"""The queue in which the calls of a client wait: for a worker to appear, for their ``LoadLimit``, or for a slot.

A call that waits at a busy node cannot move to a node that becomes free, and is lost if its node dies. So it waits at
its caller until some node can start it. ``ClusterCaller`` puts such calls into :class:`WaitingCalls`. This file
connects that queue to connections and timers; the state machine is ``Backlog`` in ``_core/scheduling/backlog.py``.

Terms:

* A *slot* is a worker's capacity for one call. A worker sends an *offer* to a waiting caller when it has a free slot.
* A *job* is a call of a method that declares ``concurrency``. A variable ``job`` may hold any waiting call.
* A *loose* call waits here for a slot. A call that is not loose is sent immediately, and waits at its node.
* A *group* has the calls that wait for the same thing on the same workers. Each group has one ``Backlog``.
* The *waiter* of a call is the task or the callback that waits for its result. To *hand back* a call is to resume its
  waiter without having sent the call.
* A call is *patient* if its deadline is more than ``PATIENT_AFTER`` seconds away, and *nested* if a handler makes it.
* A node announces the *kind* of a method's slots. They come from its ``concurrency``, from ``method_limits``, or are
  *shared*: the threads and handlers that all methods of the node use.
* A ``LoadLimit`` is the client's own limit on its calls in flight on each worker.
* A group that asks workers for slots *reports* its number of calls to one of them, its backlog's ``reports_to``. That
  worker then counts the calls as waiting.

A call that waits for a worker to appear, or for its ``LoadLimit``, sleeps in its own task, in ``WaitingCalls.wait``.
Most of this file is about the calls that wait for a slot. Such a call is an ``Attempt``, and has these stages:

1. *Queued.* ``add`` puts the call into the backlog of its group, which asks workers for a slot. Meanwhile ``_review``
   runs regularly, and notices if no worker can be reached any more.
2. *Woken.* The backlog removes the call and passes it to ``wake``, usually because a worker has made an offer. The call
   has then been *granted* that worker, and ``_woken`` counts it there. It has not been sent yet.
3. *Settled.* A moment later, ``_settle`` does one of three things. It lets ``ClusterCaller`` send the call, if the call
   may still use its worker. Or it queues the call again, or hands it back.

In stages 1 and 2, the call has an entry in ``_waits``. If it is cancelled or times out there, ``_leave`` takes it out.
Despite its name, the call's flag ``is_in_flight`` is already true in these stages: the flag means that the waiter is
still to be resumed. Cancelling the call or handing it back clears the flag.

The rules of this file:

* A call that waits for a slot needs no task. The queue starts the call, in the context in which it was made.
* A call with a key or a fixed node cannot choose its worker, so it is never loose. Every other job is loose.
* A call that only needs a shared slot is loose if it is patient, is not nested, and its client has no ``LoadLimit``.
  A call with little time is better off at its node, which sheds load best.
* A new job only comes here if ``ClusterCaller`` sees no free slot for it. But a retry, or a job with large arguments,
  always waits here for an offer. So a retry never goes to a dead node.
* A retry normally waits for a node that it has not tried. For a job, ``job_places.py`` chooses these nodes, and may
  hold the retry back in a *cooldown* while all nodes fail.
* If no worker can be reached any more, the waiting calls are handed back. Two cases differ: patient jobs wait through
  the outage, and workers that only drain still get the calls. See ``_release_if_stranded``.
"""

from __future__ import annotations

import enum
import logging
from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from contextvars import Context, copy_context
from functools import partial
from math import inf
from random import Random
from typing import Any, Protocol, TypeAlias, cast

import msgspec
import trio

from rpcnet._clients.attempt import Attempt
from rpcnet._clients.scatter.farm import Stage
from rpcnet._clients.targets import Target
from rpcnet._clients.watch import Watch
from rpcnet._core.balancing.ejections import Nodes
from rpcnet._core.balancing.versions import count_arguments
from rpcnet._core.calls.bodies import SlotKind, SlotRule
from rpcnet._core.calls.queue_policy import QueuePolicy
from rpcnet._core.scheduling.backlog import REVIEW_INTERVAL, Backlog, Reach, RemoteSlots
from rpcnet._core.scheduling.job import Job, JobState
from rpcnet._core.scheduling.load_limit import LoadLimit
from rpcnet._core.scheduling.messages import PATIENT_AFTER
from rpcnet._core.scheduling.transfers import UploadGate
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.expiries import Expiry, withdraw
from rpcnet._tasks.channels.subscriptions import Listeners
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.context import call_depth, call_maker, served_call
from rpcnet.errors import ResourceExhausted
from rpcnet.events import NodeInfo

from .demand import UnseenDemand
from .wait_reasons import LASTING, STALL, Explanation, WaitReason, explain, report_stall

log = logging.getLogger("rpcnet.client")
MAX_WAITING = 1_000_000
OUTAGE_TIMEOUT = 120.0
"""Seconds for which patient jobs wait when no worker can be reached any more."""
_MAX_METHODS = 1024
_MAX_ASKED = 32
_MAX_POLICIES = 64
_TIME_TO_ASK = 0.5
"""The shortest limit on waiting, in seconds. With less, a call could end before an idle worker's offer has arrived."""
# Looking up the member of an enum is slow, so the members that every call needs are kept here.
_CONCURRENCY = SlotKind.CONCURRENCY
_SHARED = SlotKind.SHARED


class Need(enum.IntEnum):
    """What a call waits for."""

    WORKER = enum.auto()
    """Any worker at all, because the method has none at the moment."""
    LIMIT = enum.auto()
    """A worker on which the client is below its ``LoadLimit``."""
    SLOT = enum.auto()
    """A worker's offer of a slot."""


_Key: TypeAlias = tuple[Hashable, Need, int, tuple[str, ...], bool, bool]
"""What the calls of a ``_Group`` have in common: their method and selector, their need, their number of arguments, the
ids of the nodes that they have tried, whether they are patient, and whether they are nested."""


class Client(Protocol):
    """What the queue needs from ``ClusterCaller``, where the methods are documented."""

    watch: Watch
    stages: dict[Stage, None]

    def workers_of(self, target: Target) -> Nodes: ...
    def compatible(self, target: Target, n_arguments: int, nodes: Nodes) -> Nodes: ...
    def latest(self, node_id: str) -> NodeInfo | None: ...
    def start_granted(self, attempt: Attempt[NodeInfo], node: NodeInfo) -> None: ...

    def askable(self, target: Target, body: bytes, avoided: tuple[str, ...], *, degraded: bool, since: float) -> Nodes:
        """Return the workers that a waiting call may ask.

        The ``avoided`` workers, which the call has tried, are only the last resort. With ``degraded``, degraded nodes
        count like healthy nodes. ``since`` is when the call began to wait, and only matters for the retry of a job.
        """


class _Method(msgspec.Struct, eq=False):
    """What the queue knows about a method for which a worker has announced slots."""

    rule: SlotRule
    """The latest announcement of its slots. If workers differ, :meth:`WaitingCalls.learn` chooses among them."""
    policies: BoundedDict[_Key, QueuePolicy] = msgspec.field(default_factory=lambda: BoundedDict(_MAX_POLICIES))
    """The policy of each group, which refuses calls that would be late. It is kept here to outlast its group.

    A shared policy would miss the overload of one group while another group keeps running empty.
    """
    reached_at: float = -inf
    """When a worker was last known to be working on the method."""
    is_local: bool = False
    """Whether the client's own node has been among its workers."""
    has_warned: bool = False
    """Whether the warning that the method calls itself has been logged."""
    report_at: float = -inf
    """When to log why its calls wait. Each call that starts postpones this."""


class _Group:
    """The calls that wait for the same thing on the same workers.

    A group answers the questions of its ``Backlog``. ``Workers`` in ``backlog.py`` documents these methods.
    """

    def __init__(self, queue: WaitingCalls, key: _Key, target: Target, usable: Callable[[], Nodes]) -> None:
        self._queue = queue
        self.key = key
        self.target = target
        self.usable = usable
        """Returns the workers that the calls may ask now."""
        _, self.need, self.n_arguments, self.avoided, self.is_patient, self.is_nested = key
        # These three methods of `Workers` are the same for all groups.
        self.in_flight = queue.in_flight
        self.admits = queue.admits
        self.wake = queue.wake
        self.method = queue.methods.get(target.name) if self.need is Need.SLOT else None
        """None unless the calls wait for slots."""
        self.policy: QueuePolicy | None = None
        if self.method is not None:
            # Continue with the policy of an earlier group that had this key. A new policy assumes a single slot.
            self.policy = self.method.policies[key] = self.method.policies.get(key) or QueuePolicy(1)
        self.backlog = Backlog(self, queue.rng, self.policy)
        self.timer: Expiry | None = None
        """The timer of the next review."""
        self.asked: BoundedDict[str, NodeInfo] = BoundedDict(_MAX_ASKED)
        """The workers for whose slots the group has waited, by id."""
        self.stands_for = Explanation(WaitReason.BUSY), inf
        """The reason for waiting that the latest review has found, and since when the reviews have found it."""

    def postpone_report(self, now: float) -> None:
        """Do not log a stall of this method during the next ``STALL`` seconds."""
        if self.method is not None and self.method.report_at < now + STALL:
            self.method.report_at = now + STALL

    def reach(self, node: NodeInfo) -> RemoteSlots | Reach:
        """Return the slots of a worker, or a ``Reach`` that says why it has none to ask for. This may start a dial."""
        if self.method is None:
            return Reach.UNLIMITED
        self.method.is_local |= node.name == self._queue.own_name
        reach = self._queue.reach(self.target, node)
        if reach is Reach.DIALLING and not self._queue.dial(node):
            return Reach.UNREACHABLE
        if isinstance(reach, Reach):
            return reach
        self.asked[node.id] = node
        # Only a client with a `LoadLimit` waits for the slots of `method_limits`. Any other client treats such a worker
        # like one that announces no slots: it sends the call, which the worker may refuse.
        is_refusing = reach.rule.kind is SlotKind.LIMIT and self._queue.limit is None
        return Reach.UNANNOUNCED if is_refusing else reach

    def is_at_limit(self, node: NodeInfo) -> bool:
        """Return whether the calls must leave a worker alone for now, because of the ``LoadLimit`` or a cooldown.

        Only one of the two can apply, because a client with a ``LoadLimit`` has no cooldowns.
        """
        if (limit := self._queue.limit) is None:
            return bool(self.avoided) and self._queue.cools_down(self, node)  # a cooldown only holds retries
        return self.need is not Need.WORKER and self.in_flight(node) >= limit.max_in_flight

    def slots_under_repair(self) -> int:
        """For retries: return the number of slots on the workers that keep failing these jobs.

        The backlog counts these slots when it estimates the wait, so it refuses no retry that a repair could save.
        """
        return self._queue.broken_slots(self.target) if self.avoided else 0


class _Wait(msgspec.Struct, eq=False):
    """What the queue keeps for one waiting call."""

    group: _Group
    context: Context
    """The context in which the call was made, and in which it is started."""
    timer: Expiry | None = None
    """Ends the wait at the call's deadline, or at a limit on waiting."""
    node: NodeInfo | None = None
    """The worker that the call has been granted, until the call starts there."""


class WaitingCalls:
    """The calls of one client that have not been sent.

    Args:
        client: chooses their workers, and starts them.
        endpoint: owns the connections.
        listeners: are called when workers join, leave or change.
        rng: chooses the workers to ask.
        limit: the client's own limit.
        active: the number of the client's attempts in flight, by node id.
        demand: counts the waiting calls that no worker knows of, for autoscalers.
    """

    def __init__(
        self,
        client: Client,
        endpoint: Endpoint,
        listeners: Listeners,
        rng: Random,
        *,
        limit: LoadLimit | None,
        active: Mapping[str, int],
        demand: UnseenDemand,
    ) -> None:
        self._client = client
        self._endpoint = endpoint
        self._listeners = listeners
        self.rng = rng
        self.limit = limit
        self._active = active
        self._demand = demand
        self.own_name = endpoint.name
        self._now = endpoint.pump.clock.current_time
        self.methods: BoundedDict[tuple[str, str], _Method] = BoundedDict(_MAX_METHODS)
        """The methods for which a worker has announced slots."""
        self.groups: dict[Hashable, _Group] = {}
        self._waits: dict[Job, _Wait] = {}
        self._woken: dict[str, int] = {}
        """The number of calls that have been granted a worker, and have not started yet, by node id."""
        self._checked: tuple[Nodes, set[str]] = (), set()
        """A cache for :meth:`_still_holds`: the latest tuple of workers, and the set of their ids."""
        self._dials: dict[str, None] = {}
        """The ids of the nodes that are being dialled for waiting calls."""
        self._gate = UploadGate()
        """Orders the uploads of calls with deadlines; see :meth:`admits`."""
        self.shed = 0
        """How many calls were refused."""
        self.is_exported = False
        """Whether the metrics of a node have the statistics of this client."""
        self.expects_workers: Callable[[Target], bool] | None = None
        """Replaces ``OUTAGE_TIMEOUT`` for a client that starts its workers itself, and so knows if they will come."""
        demand.sources.add(self)

    def by_service(self, *, reported: bool = False) -> dict[str, int]:
        """Return how many calls wait, by service. With ``reported``, count only calls that are reported to a worker."""
        counts = Counter[str]()
        for group in self.groups.values():
            if not reported or group.backlog.reports_to is not None:
                counts[group.target.name[0]] += len(group.backlog)
        return dict(+counts)  # the plus drops the counts of zero

    def unseen_calls(self) -> Mapping[str, int]:
        """Return how many waiting calls an autoscaler would otherwise miss, by service; see ``UnseenDemand``.

        A call is already visible if its group reports to a worker, or if this client's metrics are exported.
        """
        counts = Counter[str]()
        is_method_reported = dict[tuple[str, str], bool]()
        for group in self.groups.values():
            name = group.target.name  # the service's name and the method's name
            is_reported = group.backlog.reports_to is not None
            is_visible = is_reported or self.is_exported
            # A service gets an entry even if its count is zero, which shows that calls are waiting.
            counts[name[0]] += 0 if is_visible else len(group.backlog)
            is_method_reported[name] = is_reported or is_method_reported.get(name, False)
        # A report to a worker includes the items that a `scatter` has yet to send. So these items only count here if
        # calls of their method are waiting, and no group of that method reports to a worker.
        for stage in self._client.stages:
            if not is_method_reported.get(stage.target.name, True):
                counts[stage.target.name[0]] += stage.unsent()
        return counts

    def by_reason(self) -> dict[str, int]:
        """Return how many calls wait for each ``WaitReason``, including the items that a ``scatter`` holds back."""
        counts = Counter({WaitReason.BACKOFF.value: self._client.watch.count_backoffs()})
        for group in self.groups.values():
            counts[self._explain(group).reason.value] += len(group.backlog)
        for farm in {stage.farm: None for stage in self._client.stages}:
            if (reason := farm.held_by) is not None:  # read once, since the thread of a blocking scatter may change it
                counts[reason.value] += farm.unread
        return dict(+counts)

    def _explain(self, group: _Group) -> Explanation:
        """Return why the calls of a group are waiting."""
        if group.need is not Need.SLOT:
            return Explanation(WaitReason.NO_WORKER if group.need is Need.WORKER else WaitReason.LOAD_LIMIT)
        nodes = self._client.compatible(group.target, group.n_arguments, self._client.workers_of(group.target))
        if any(self.cools_down(group, node) for node in nodes):
            return Explanation(WaitReason.BACKOFF)
        reachable, unreachable = self._endpoint.redialling.divide(nodes)
        workers = [(node, self.reach(group.target, node)) for node in reachable]
        workers += [(node, Reach.UNREACHABLE) for node in unreachable]
        pause_of = partial(self._client.watch.pause_of, group.target)
        return explain(group.backlog, workers, pause_of, has_failed=bool(group.avoided))

    def _report_stall(self, group: _Group, method: _Method, count: int, now: float) -> None:
        """Log why ``count`` calls of a group wait, if none has started for a while and the reason has lasted.

        The message needs two things: ``method.report_at`` has come, and the reviews have found the same reason for
        ``LASTING`` seconds. The reason ``BUSY`` is normal, and is never logged.
        """
        # The reason is only worked out when a report is almost due. Until then, `BUSY` stands in for it.
        why = self._explain(group) if now >= method.report_at - LASTING else Explanation(WaitReason.BUSY)
        earlier_why, since = group.stands_for
        has_reason_changed = (why.reason, why.node) != (earlier_why.reason, earlier_why.node)
        if has_reason_changed:
            group.stands_for = why, now
        elif why.reason is not WaitReason.BUSY and now >= max(method.report_at, since + LASTING):
            # One message covers all groups of the method that wait for the same reason.
            for sibling in self._for_slots_of(group.target):
                if sibling is not group:
                    its_why = self._explain(sibling)
                    if (its_why.reason, its_why.node) == (why.reason, why.node):
                        count += len(sibling.backlog)
            # `report_stall` logs the message, and returns the seconds until the next one is allowed.
            method.report_at = now + report_stall(count, group.target.full_name, why)

    @property
    def for_room(self) -> int:
        """How many calls wait for room on an existing worker: for a slot, or for the ``LoadLimit``."""
        return sum([len(group.backlog) for group in self.groups.values() if group.need is not Need.WORKER])

    # --- workers

    def in_flight(self, node: NodeInfo) -> int:
        """Return the calls on a node, including those that are about to be sent."""
        return self._active.get(node.id, 0) + self._woken.get(node.id, 0)

    def below_limit(self, nodes: Nodes, limit: LoadLimit) -> Nodes:
        """Return the nodes that may get another call."""
        if not self._woken and max(self._active.values(), default=0) < limit.max_in_flight:
            return nodes
        return tuple([node for node in nodes if self.in_flight(node) < limit.max_in_flight])

    def reach(self, target: Target, node: NodeInfo) -> RemoteSlots | Reach:
        """Return the slots of a method on a node or, if there are none to ask for, a ``Reach`` that says why.

        This method never dials. ``DIALLING`` only means that there is no connection yet.
        """
        session = self._endpoint.session(node.address, node.name)
        if session is None:
            return Reach.DIALLING
        entry = session.methods.get(target.name)
        # `slots_of` creates the entry in `session.slots` on first use, if the node has announced slots.
        if entry is not None and (slots := session.slots.get(entry.number) or session.slots_of(entry)) is not None:
            return slots
        return Reach.UNANNOUNCED if entry is None else Reach.UNLIMITED  # Without slots, a method takes every call.

    def is_draining(self, node: NodeInfo) -> bool:
        """Return whether a node is still connected, but takes no new calls."""
        if self._endpoint.session(node.address, node.name) is None:
            return self._endpoint.is_peer_draining(node.address, node.name)
        latest = self._client.latest(node.id)
        # Gossip may say so before the connection does: the same process is alive, but advertises no service.
        return latest is not None and latest.boot_id == node.boot_id and latest.is_usable and not latest.services

    def dial(self, node: NodeInfo) -> bool:
        """Connect to a node in the background; return False if it is unreachable, or drains."""
        if node.id not in self._dials:
            is_dialling = self._endpoint.dial_soon((node.address, node.name), partial(self._on_dial, node))
            if is_dialling:
                self._dials[node.id] = None
        return node.id in self._dials

    def _on_dial(self, node: NodeInfo) -> None:
        # The groups look at the node while it is still in `_dials`. If the dial has failed, they therefore cannot start
        # another dial immediately, and only the next review repeats it.
        self.on_worker(node)
        del self._dials[node.id]

    def _by_age(self) -> list[_Group]:
        """Return the groups that have calls, beginning with the group that has the oldest call."""
        groups = [group for group in self.groups.values() if group.backlog]
        return groups if len(groups) < 2 else sorted(groups, key=lambda group: group.backlog.first_order())

    def on_worker(self, node: NodeInfo) -> None:
        """Let the oldest calls use a worker that may have room now, for example because a call on it has ended."""
        for group in self._by_age():
            group.backlog.on_worker(node)

    def refresh(self) -> None:
        """Let all groups look at their workers again, because the workers have changed or the client has ended."""
        for group in self._by_age():
            if not self._endpoint.is_closed:
                group.backlog.refresh()
            self._release_if_stranded(group)

    # --- which calls wait for slots

    def learn(self, target: Target, rule: SlotRule) -> None:
        """Record that a worker has slots for a method.

        Workers may announce different kinds of slots, as during a deployment. The queue keeps the kind for which this
        client's calls wait. Slots from ``concurrency`` always win. Of the other two kinds, a client with a
        ``LoadLimit`` prefers ``method_limits``, and a client without one prefers shared slots.
        """
        method = self.methods.get(target.name)
        if method is None:
            self.methods[target.name] = _Method(rule)
        elif rule.kind is _CONCURRENCY:
            method.rule = rule
        elif method.rule.kind is not _CONCURRENCY:
            suits_client = (rule.kind is _SHARED) == (self.limit is None)
            if suits_client:
                method.rule = rule

    def is_loose(self, target: Target, rule: SlotRule, time_left: float) -> bool:
        """Return whether a call waits here for the slots of this rule, rather than at its node.

        ``time_left`` is the number of seconds until the call's deadline.
        """
        kind = rule.kind
        if kind is _SHARED:
            # A nested call is not loose. `served_call` is set in a handler, and `call_depth` is the number of plain
            # handlers, on any node, that may be waiting for this call.
            waits = time_left > PATIENT_AFTER and self.limit is None and not (served_call.get() or call_depth.get())
        else:
            waits = kind is _CONCURRENCY or self.limit is not None
            if kind is _CONCURRENCY and served_call.get() is not None:
                self._warn_of_recursion(target)
        return waits and target.node is None and not target.keys.are_used

    def _warn_of_recursion(self, target: Target) -> None:
        """Warn once if the current handler calls a method that needs the same slots as the handler itself."""
        served = served_call.get()
        make = call_maker.get()
        method = self.methods.get(target.name)
        if served is None or make is None or method is None or method.has_warned:
            return
        # Find the method that the current handler serves, through the object that `rpcnet.current_call()` returns.
        running = cast("Any", served.context or make(served))._handler.definition  # noqa: SLF001 - private only for users
        shares_service_slots = running.service_concurrency and running.service_name == target.name[0]
        if running.full_name == target.full_name or shares_service_slots:
            method.has_warned = True
            log.warning(
                "%s calls itself, and keeps its slot meanwhile: it waits forever when all its slots do (concurrency)",
                running.service_name if running.service_concurrency else running.full_name,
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
        is_patient = deadline - self._now() > PATIENT_AFTER
        return is_patient and self._expects_workers(target, is_nested=served_call.get() is not None)

    def _expects_workers(self, target: Target, *, is_nested: bool) -> bool:
        """Return whether the jobs of a method should keep waiting although no worker can be reached.

        They should if a worker has had such jobs within the last ``OUTAGE_TIMEOUT`` seconds.

        There is one exception. Suppose that a handler calls a method of its own node, and that no worker can be found.
        That node is evidently running, so it must be draining. It makes no more offers, but still accepts the calls of
        its own handlers. So the job should not wait.
        """
        if self._endpoint.is_closed or not self.is_job(target):
            return False
        if self.expects_workers is not None:
            return self.expects_workers(target)
        method = self.methods[target.name]
        return self._now() < method.reached_at + OUTAGE_TIMEOUT and not (is_nested and method.is_local)

    def _for_slots_of(self, target: Target) -> list[_Group]:
        """Return the groups that wait for the slots of a method."""
        return [group for group in self.groups.values() if group.need is Need.SLOT and group.target.name == target.name]

    def has_backlog(self, target: Target) -> bool:
        """Return whether older calls wait for the same slots."""
        return any(group.target.where == target.where and group.backlog for group in self._for_slots_of(target))

    def cools_down(self, group: _Group, node: NodeInfo) -> bool:
        """Return whether a group consists of retries that must not use a node now, because all nodes fail.

        Retries are never held back if a ``LoadLimit`` or a ``queue_timeout`` limits their wait.
        """
        may_wait = self.limit is None and group.method is not None and group.method.rule.queue_timeout == inf
        if not (group.avoided and may_wait and self.is_job(group.target)):
            return False
        return self._client.watch.places_of(group.target).cools_down(node)

    def broken_slots(self, target: Target) -> int:
        """Return the number of slots on the workers that keep failing the jobs of a method."""
        nodes = self._client.watch.places_of(target).broken() if self.is_job(target) else []
        reaches = [self.reach(target, node) for node in nodes]
        return sum([reach.slots for reach in reaches if isinstance(reach, RemoteSlots)])

    def count_retries(self, target: Target) -> int:
        """Return how many calls of a method wait after a failed attempt."""
        return sum([len(group.backlog) for group in self._for_slots_of(target) if group.avoided])

    # --- waiting

    async def wait_for_limit(self, target: Target, body: bytes, limit: LoadLimit) -> NodeInfo | None:
        """Wait until a worker is below the limit, and return it; None if the call has to look for a worker again.

        The worker is no longer reserved once this returns. So the call must start before its task sleeps again.
        """
        who = "every worker" if target.node is None else f"the node {target.node!r}"
        why = f"{who} for {target.full_name} has {limit.max_in_flight} calls of this client in flight"
        if self.for_room >= limit.max_waiting:
            await trio.lowlevel.checkpoint()
            raise self._refusal(f"{why}, and {limit.max_waiting} wait already; see LoadLimit")
        with trio.move_on_after(limit.max_wait):
            return await self.wait(target, body, Need.LIMIT)
        raise self._refusal(f"{why}, and none has ended within {limit.max_wait:g} s; see LoadLimit")

    async def wait(self, target: Target, body: bytes, need: Need = Need.WORKER) -> NodeInfo | None:
        """Wait for a worker, by default however busy it is; None if the call has to look again. A checkpoint."""
        job: Attempt[NodeInfo] = Attempt(target, body, inf, self._now())  # only holds a position, and is never sent
        self._queue(job, need)
        try:
            if not job.is_in_flight:  # The call is already handed back, so the next line may not be a checkpoint.
                await trio.lowlevel.checkpoint()
            await job.wait_for_start()
        except BaseException:
            job.cancel()
            raise
        return self._forget(job)

    def add(self, job: Attempt[NodeInfo], preferred: NodeInfo | None) -> None:
        """Let a call wait for a slot, and start it then.

        The call is handed back without a peer if no worker can be reached, or if its deadline has passed. It is handed
        back with an ``error`` if too many calls wait, if it has waited too long, or if it would be late.
        """
        limit = self.limit
        timeout = self.methods[job.target.name].rule.queue_timeout
        setting = "queue_timeout"  # the setting that an error message blames for the timeout
        # A `LoadLimit` limits both the number of waiting calls and their time. The queue always has room for one call,
        # even with `max_waiting=0`, because a call also waits here while an idle worker's offer is on its way.
        if limit is not None and self.for_room >= max(limit.max_waiting, 1):
            if self.for_room >= limit.max_waiting + self._unused_room(job, limit):
                job.error = self._no_slot(job, f", and {self.for_room} calls wait already; see LoadLimit")
                return
            # The queue is full, but workers seem to have free slots. So the call may just wait for their offers.
            timeout = _TIME_TO_ASK
            setting = "LoadLimit"
        if limit is not None and limit.max_wait < timeout:
            timeout = limit.max_wait
            setting = "LoadLimit"
        self._queue(job, Need.SLOT, preferred)
        until = min(job.begun + max(timeout, _TIME_TO_ASK), job.deadline)
        if until != inf and job in self._waits:  # `_queue` may have refused the call
            self._waits[job].timer = self._endpoint.expiries.add(until, partial(self._time_out, job, timeout, setting))

    def _unused_room(self, job: Attempt[NodeInfo], limit: LoadLimit) -> int:
        """Return how many more calls the workers could take now.

        That many of the waiting calls may only be waiting for an offer that is on its way.
        """
        return sum(
            max(min(slots.room, limit.max_in_flight) - slots.in_flight, 0)
            for node in self._client.askable(job.target, job.body, (), degraded=True, since=0.0)
            if isinstance(slots := self.reach(job.target, node), RemoteSlots)
        )

    def _refusal(self, message: str) -> ResourceExhausted:
        """Count a refused call, and return its error."""
        self.shed += 1
        return ResourceExhausted(message, never_ran=True)

    def _no_slot(self, job: Attempt[NodeInfo], detail: str) -> ResourceExhausted:
        return self._refusal(f"no worker for {job.target.full_name} has a free slot{detail}")

    def _queue(self, job: Attempt[NodeInfo], need: Need, preferred: NodeInfo | None = None) -> None:
        """Add a call to its group, which is created if necessary. ``preferred`` is the worker to ask first."""
        target = job.target
        now = self._now()
        for_slot = need is Need.SLOT
        avoided = () if job.request is None else tuple(sorted(job.request.state.avoided))
        is_patient = for_slot and job.deadline - now > PATIENT_AFTER
        is_nested = for_slot and served_call.get() is not None
        method_and_nodes = target.contracted, target.where, target.node
        key = method_and_nodes, need, count_arguments(job.body), avoided, is_patient, is_nested
        if (group := self.groups.get(key)) is None:
            # Degraded nodes are asked for slots too. A busy machine often stalls, but its offer is better than waiting.
            usable = partial(self._client.askable, target, job.body, avoided, degraded=for_slot, since=now)
            # The group is shared by many calls, so its target must not keep the callback of this one call.
            group = _Group(self, key, target.changed(on_attempt=None), usable)
            self._open(group)
        if len(group.backlog) >= MAX_WAITING:
            why = f"{MAX_WAITING} calls of {target.full_name} wait already; use scatter for more"
            self._hand_back(job, self._refusal(why))
            return
        # A call that is queued again keeps its context and its timer, but may belong to another group now.
        self._waits.setdefault(job, _Wait(group, copy_context())).group = group
        job.is_in_flight = True
        job.leave_queue = self._leave
        if preferred is not None:
            group.asked[preferred.id] = preferred
        group.backlog.add(job, now, preferred)
        group.backlog.refuse_late(now)
        if len(group.backlog) == 1:
            # The first call of a group finds out immediately if no worker can be reached, and not at the first review.
            self._release_if_stranded(group)

    def admits(self, job: Job, node: NodeInfo) -> bool:
        """Return whether a call with a deadline may begin its upload to a node now, or must let others finish first."""
        session = self._endpoint.session(node.address, node.name)
        now = self._now()
        return session is None or self._gate.admit(session, session.bytes_to_send(job.body), job.deadline - now, now)

    # --- the end of a wait

    def wake(self, job: Job, outcome: NodeInfo | float | None) -> None:
        """Accept a call that has left its backlog. It is settled later, because the backlog is in the middle of a step.

        Args:
            job: the call.
            outcome: the worker that the call has been granted; the expected wait in seconds if the call would be late;
                or None if the call has to look for workers again.
        """
        wait = self._waits[job]
        attempt = cast("Attempt[NodeInfo]", job)
        if isinstance(outcome, NodeInfo):
            wait.node = outcome
            self._woken[outcome.id] = self._woken.get(outcome.id, 0) + 1
        if wait.group.need is not Need.SLOT:
            attempt.hand_back()  # its task waits in `wait`
            return
        settle = partial(self._settle_in_context, attempt, outcome)
        after_reading = self._endpoint.pump.after_reading
        # Normally the call is settled a moment later, by `expiries.soon`. The slot may be free because the previous job
        # has failed, and the delay lets that job's task report the failure first. `_still_holds` can then keep this
        # call away from the failing node.
        #
        # But a short job is settled as soon as the pump has read the datagrams with the offer, so that the job is sent
        # with the very next flush. `after_reading` has the callbacks for that moment; it is None unless the pump is
        # reading now. `cost` is the usual duration of a job in seconds, or 0 if that is unknown.
        if after_reading is not None and job.slots is not None and 0 < job.slots.cost < REVIEW_INTERVAL:
            after_reading.append(settle)
        else:
            self._endpoint.expiries.soon(settle)

    def _settle_in_context(self, job: Attempt[NodeInfo], outcome: NodeInfo | float | None) -> None:
        if job.is_in_flight and (wait := self._waits.get(job)) is not None:  # otherwise the call is being cancelled
            wait.context.copy().run(self._settle, job, wait, outcome)

    def _settle(self, job: Attempt[NodeInfo], wait: _Wait, outcome: NodeInfo | float | None) -> None:
        """Start a woken call, queue it again, or hand it back. :meth:`wake` describes ``outcome``."""
        if outcome is None or self._endpoint.is_closed:
            self._hand_back(job)
        elif isinstance(outcome, NodeInfo) and self._still_holds(job, outcome):
            wait.group.postpone_report(self._now())
            self._forget(job)
            self._client.start_granted(job, outcome)
        elif isinstance(outcome, NodeInfo) or self._client.watch.on_overload(job.target):
            # Two cases queue the call again:
            # * The call was granted a node that it may no longer use. Another waiting call may get that node instead.
            # * The call would have been late. But the client was avoiding a failed node, and `on_overload` has just
            #   given that node another chance, so the wait may be shorter now.
            node = self._unclaim(wait)
            group = wait.group
            job.move(JobState.NEW)
            if node is not None:
                self.on_worker(node)
            self._close_if_empty(group)
            self._queue(job, Need.SLOT)
        else:
            why = (
                f"the workers of {job.target.full_name} are overloaded: after about {outcome:.2f} s of waiting for a "
                f"slot, the call may not end in the {job.deadline - self._now():.2f} s that it has left. A caller's "
                "timeout includes that wait; @rpc(timeout=) limits only the handler"
            )
            self._hand_back(job, self._refusal(why))

    def _still_holds(self, job: Attempt[NodeInfo], node: NodeInfo) -> bool:
        """Return whether a woken call may still use its node.

        Since the offer, the node may have failed a job. Or the client avoids the node, apart from a single trial call,
        and another call has used up that trial. A node that has begun to drain still accepts the call.
        """
        avoided = () if job.request is None else job.request.state.avoided
        if avoided and self.cools_down(self._waits[job].group, node):
            return False
        # The workers that a retry may use depend on how long it has waited. Accept the workers of both extremes: a
        # wait that has begun just now, and a wait that has lasted forever.
        for since in (self._now(), -inf):
            nodes = self._client.askable(job.target, job.body, avoided, degraded=True, since=since)
            if nodes is not self._checked[0]:
                self._checked = nodes, {worker.id for worker in nodes}
            if node.id in self._checked[1]:
                return True
        return self.is_draining(node)

    def _time_out(self, job: Attempt[NodeInfo], timeout: float, setting: str) -> None:
        """End the wait of a call at its deadline, or with an error after ``timeout``, which ``setting`` has set."""
        # Without an error from here, the waiter of the call notices by itself that the deadline has passed.
        if self._now() >= job.deadline or not job.is_in_flight:
            self._hand_back(job)
        else:
            self._client.watch.on_overload(job.target)  # Give the avoided nodes another chance, for the later calls.
            self._hand_back(job, self._no_slot(job, f" after {timeout:g} s ({setting})"))

    def _hand_back(self, job: Attempt[NodeInfo], error: ResourceExhausted | None = None) -> None:
        """Take a call out of the queue, and resume its waiter, with an error or to look for a worker itself."""
        job.error = error
        job.end(error)  # This only does the bookkeeping. For a call in the queue, it calls `_leave` (`leave_queue`).
        job.hand_back()  # This resumes the waiter.

    def _leave(self, job: Attempt[NodeInfo]) -> None:
        """Take out a call that will not start. If it has been granted a worker, let another call use that worker."""
        if job.state is JobState.WAITING:
            self._waits[job].group.backlog.remove(job)
        node = self._forget(job)
        job.move(JobState.DONE)
        if node is not None:
            self.on_worker(node)

    def _forget(self, job: Attempt[NodeInfo]) -> NodeInfo | None:
        """Drop what the queue has kept for a call. Return the worker that the call has been granted, if any."""
        wait = self._waits.pop(job)
        job.leave_queue = None
        if wait.timer is not None:
            withdraw(wait.timer)
        self._close_if_empty(wait.group)
        return self._unclaim(wait)

    def _unclaim(self, wait: _Wait) -> NodeInfo | None:
        """Stop counting a woken call on the worker that it has been granted, and return that worker, if any."""
        node = wait.node
        wait.node = None
        if node is not None and (count := self._woken.pop(node.id)) > 1:
            self._woken[node.id] = count - 1
        return node

    # --- groups

    def _open(self, group: _Group) -> None:
        """Register a new group, and start its reviews if it waits for slots."""
        self.groups[group.key] = group
        self._demand.on_wait()
        # While any group exists, `refresh` is called when the workers change, and when the client ends. Both dicts are
        # used as ordered sets of callbacks.
        self._listeners[self.refresh] = self._endpoint.on_close[self.refresh] = None
        if group.method is not None:
            group.postpone_report(self._now())
            group.timer = self._endpoint.expiries.add(self._now() + REVIEW_INTERVAL, partial(self._review, group))

    def _close_if_empty(self, group: _Group) -> None:
        if group.backlog or self.groups.get(group.key) is not group:
            return
        del self.groups[group.key]
        if group.timer is not None:
            withdraw(group.timer)
        if group.policy is not None:
            group.policy.on_empty(self._now())
        # `usable` holds the arguments of the first call, which would stay in a reference cycle with the group. So
        # replace it with a function that returns no workers.
        group.usable = tuple
        if not self.groups:
            self._listeners.pop(self.refresh, None)
            del self._endpoint.on_close[self.refresh]

    def _review(self, group: _Group) -> None:
        """Do the periodic work of a group that waits for slots, and set the timer for the next review."""
        name = group.target.name
        now = self._now()
        # Only the method's first group reports the items that a `scatter` has yet to send, so that they count once.
        unsent = 0
        if group is self._for_slots_of(group.target)[0]:
            unsent = sum([stage.unsent() for stage in self._client.stages if stage.target.name == name])
        if group.backlog and (oldest := group.backlog.oldest()).deadline != inf:
            # If the oldest job would miss its deadline, `on_wait` gives the avoided nodes another chance.
            self._client.watch.on_wait(group.target, now - (oldest.waits_since or now), oldest.deadline - now)
        pause = group.backlog.review(now, unsent)
        if group.backlog and group.method is not None:
            self._report_stall(group, group.method, len(group.backlog) + unsent, now)
        self._release_if_stranded(group)
        if self.groups.get(group.key) is group:  # The steps above may have emptied the group, and so closed it.
            group.timer = self._endpoint.expiries.add(now + pause, partial(self._review, group))

    def _release_if_stranded(self, group: _Group) -> None:
        """Hand back the calls of a group if none of its workers can be reached, unless the calls should wait on."""
        backlog = group.backlog
        if self._endpoint.is_closed:
            backlog.release_all()
        elif backlog.reports_to is not None:  # a worker is being asked for slots
            self.note_work(group.target)
        elif group.need is Need.WORKER:
            return  # these calls wait precisely because there is no worker
        elif group.is_patient and self._expects_workers(group.target, is_nested=group.is_nested):
            return  # these jobs wait through the outage
        elif backlog.is_stranded:
            # Draining workers make no offers, but still accept the calls that have waited for them. The loop below
            # gives them all calls at once, regardless of any limit, so it does not apply with a `LoadLimit`.
            draining = [node for node in group.asked.values() if self.limit is None and self.is_draining(node)]
            if any(self._endpoint.session(node.address, node.name) for node in draining):
                return  # gossip has reported the drain before the node's GOAWAY frame has arrived, so wait for that
            # Each grant takes one call out of the backlog, and counts it in `in_flight`, so the calls spread evenly.
            while draining and backlog:
                backlog.grant(min(draining, key=self.in_flight))
            backlog.release_all()
