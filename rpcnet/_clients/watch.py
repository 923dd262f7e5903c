"""Watches the attempts of a client, so that it stops calling nodes that fail, hang or are much slower than others.

Membership only notices a node that is dead. A node that answers probes but fails its calls must be noticed by its
callers. :class:`Watch` is told when each attempt begins and ends, and has a timer for attempts that do not end. It
gives this evidence to several *judges*, most of which are state machines in ``_core/balancing/``:

* ``Outliers`` compares the errors and durations of a method's calls between nodes.
* ``JobPlaces`` does so for *jobs*, the calls of a method that declares ``concurrency``.
* ``Silence`` finds *silent* nodes, which have stopped acknowledging packets.
* ``Announcements`` reads the reports of nodes that a method fails for all their callers.
* ``Breakers`` has the circuit breakers, if the application has configured them.

Terms:

* A judge *ejects* a node by adding it to the table ``Ejections``. The node then gets no calls during a *pause*, and
  after the pause a *trial* call. The table ends a *timed* ejection itself, and the judge ends any other ejection.
* An *attempt* is one try of a call on one node. It is *late* if it has run much longer than calls on other nodes do.
* To *accuse* a node is to count an attempt against it.
* A *place* is what the judge of jobs calls a node: one run of the node's process.
* A call may have a routing *key*, which ties it to the node that has the key's state. Its ``Tie`` is ``NONE`` without a
  key, ``KEY`` if it may spill over to another node, and ``STRICT_KEY`` if it may not. Each ejection only diverts the
  calls up to a certain tie. No ejection diverts a call with a ``STRICT_KEY``.
* A *tick* is one firing of the timer. Ticks are usually at least ``TICK`` seconds apart.

An attempt is in ``_Method.running`` from :meth:`Watch.begin` until the first of these events:

* It ends. :meth:`Watch.end` gives its outcome to the judges.
* A tick finds that it is late, or it loses against its *hedge*, the attempt that was started beside it. It may then be
  counted as slow. When it ends afterwards, its error is not counted again, and its result is noted as a late success.

An attempt is never in ``running`` if its call is for a fixed node, or if outlier detection is off.

The rules of this file:

* A call that never ran says nothing about its node. Neither does a duration during which this process has stalled.
* A job is never late. If it loses its connection, that is not counted against its node.
* Other calls that may be slow on a healthy node are never late either: streams, large uploads, and calls with a key,
  whose node may be loading the key's state.
* An attempt is *overdue* if it is late, or if its node is silent and the calls of its method are usually short.
  ``hedging.py`` may then start another attempt beside it.
* To stay cheap, the timer only runs while an attempt can become overdue, and only looks at a method's oldest attempts.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from itertools import islice
from math import inf
from random import Random
from typing import Protocol

import cbor2

from rpcnet._core.balancing.breaker import Breakers, CircuitBreaker, Verdict, verdict_on
from rpcnet._core.balancing.capacity import Capacities
from rpcnet._core.balancing.ejections import ALL_METHODS, Ejection, Ejections, Nodes, Reason, Tie
from rpcnet._core.balancing.failing import Announcements
from rpcnet._core.balancing.outliers import Outliers
from rpcnet._core.calls.bodies import MethodEntry
from rpcnet._core.calls.framing import FrameKind
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.expiries import Expiry, withdraw
from rpcnet._net.rpc.pending_call import PendingCall
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.errors import DeadlineExceeded, Internal, ResourceExhausted, StatusError, Unauthenticated, Unavailable
from rpcnet.events import NodeInfo
from rpcnet.services import Shape

from .attempt import Attempt
from .jobs.job_places import JobPlaces, place_of
from .silence import TICK, Silence
from .targets import Request, Target

log = logging.getLogger("rpcnet.client")
_STALL = 0.1
"""A timer that is late by so many seconds shows that this process has stalled."""
_LARGE_BYTES = 1 << 20
"""A call with arguments of this size is a large upload, which is never late."""
_LOG_INTERVAL = 45.0
"""Seconds between two warnings about the same ejection."""
_BRIEF = 2.0
"""A node that is slow, silent or pausing between jobs for fewer seconds is not logged."""
_MAX_METHODS = 1024
_MAX_SETS = 32
"""How many tuples of workers are remembered in ``_Method.read``."""
_MAX_SCANNED = 256
"""How many running attempts of a method are looked at in one step."""
_JOB_NODE_ERRORS = (Internal, Unavailable, DeadlineExceeded, ResourceExhausted, Unauthenticated)
"""The errors of a job that its node may have caused."""
_EXPLANATIONS = {
    Reason.ERRORS: "it fails more calls than other nodes",
    Reason.REFUSALS: "it returns only errors where other nodes return results",
    Reason.TIMEOUTS: "it misses more deadlines than other nodes",
    Reason.SLOW: "it is much slower than other nodes",
    Reason.SILENT: "it acknowledges nothing",
    Reason.ANNOUNCED: "it reports that the method fails for all its callers",
    Reason.BREAKER: "its circuit breaker is open",
}


class Watched(Protocol):
    """What a watch needs from its caller. ``HedgingCaller`` documents the methods."""

    def workers_of(self, target: Target) -> Nodes: ...
    def load_of(self, node: NodeInfo) -> int: ...
    def is_repeatable(self, target: Target) -> bool: ...
    def is_job(self, target: Target) -> bool: ...
    def tie_of(self, target: Target, body: bytes) -> Tie: ...
    def on_overdue(self, attempt: Attempt[NodeInfo]) -> None: ...
    def request_of(self, attempt: Attempt[NodeInfo]) -> Request: ...


class _Method:
    """The judges of one method, and its running attempts."""

    def __init__(self, name: str, outliers: Outliers, announcements: Announcements) -> None:
        self.name = name
        self.outliers = outliers
        self.announcements = announcements
        self.read: BoundedDict[int, Nodes] = BoundedDict(_MAX_SETS)
        """The tuples of workers whose announcements have been read, by the ``id`` of the tuple.

        A new announcement makes a new tuple. The entry keeps the tuple alive, so that no other tuple gets its id.
        """
        self.running: dict[Attempt[NodeInfo], NodeInfo] = {}
        """The attempts that have not been judged yet, with their nodes. The oldest attempt comes first."""
        self.places: JobPlaces | None = None
        """The judge of jobs; None until the client has handled a call of the method as a job."""


class Watch:
    """What one client has seen of its workers. It calls ``on_change`` when other nodes may have become usable."""

    def __init__(
        self,
        caller: Watched,
        endpoint: Endpoint,
        rng: Random,
        breaker: CircuitBreaker | None,
        on_change: Callable[[], None],
    ) -> None:
        self._caller = caller
        self._endpoint = endpoint
        self._rng = rng
        self._on_change = on_change
        self._now = endpoint.pump.clock.current_time
        self._detects_outliers = endpoint.config.outlier_detection
        policy = breaker or CircuitBreaker()
        self.ejections = Ejections(policy.probes, policy.max_ejected)
        self._breakers = None if breaker is None else Breakers(breaker, self.ejections)
        self._pauses = None if breaker is None else (breaker.ejection, breaker.max_ejection)
        """The first and the longest pause of an ejected node, in seconds, if the application has configured them."""
        self._silence = Silence(endpoint, self.ejections)
        self._capacities: Capacities | None = None
        """Estimates how many calls each node can take; None until a strategy asks for that."""
        self._methods: BoundedDict[tuple[str, str], _Method] = BoundedDict(_MAX_METHODS)
        self._timer: Expiry | None = None
        self._due = inf
        """When the timer should fire next."""
        self._resumed_at = -inf
        """When the latest stall of this process ended."""
        self._log_at: dict[tuple[str, int, str], float] = {}
        """When to log each ejection next, by its key in ``Ejections.current``."""

    def _method(self, target: Target) -> _Method:
        """Return the judges of a method, which are created on first use."""
        if target.name not in self._methods:
            name = target.full_name
            table = self.ejections
            method = _Method(name, Outliers(name, table, self._pauses), Announcements(name, table, self._rng))
            self._methods[target.name] = method
        return self._methods[target.name]

    # --- questions

    def usable(self, target: Target, nodes: Nodes, tie: Tie = Tie.NONE) -> Nodes:
        """Leave out the ejected nodes, unless that is all of them. While nothing changes, the same tuple is returned.

        Only the ejections that divert calls with this ``tie`` count.
        """
        method = self._methods.get(target.name) or self._method(target)
        # Read the announcements in each new tuple of workers. A method with keys ignores them, because a single key
        # whose calls always fail can cause an announcement.
        if id(nodes) not in method.read and not target.keys.are_used:
            method.read[id(nodes)] = nodes
            is_repeatable = self._caller.is_repeatable(target)
            # A job that can be repeated ignores them too. Trying a failing node costs it nothing, whereas the corrupt
            # inputs of several callers could make a healthy node announce failures, and leave it idle.
            is_repeatable_job = is_repeatable and method.places is not None
            if len(nodes) > 1 and self._detects_outliers and not is_repeatable_job:
                method.announcements.read(nodes, self._now(), is_repeatable=is_repeatable)
                self._tick_if_changed()
        return self.ejections.usable(method.name, nodes, tie) if self.ejections.current else nodes

    def is_ejected(self, target: Target, node: NodeInfo) -> bool:
        """Return whether a node is ejected for this method or for all methods, by any judge."""
        return self._method(target).outliers.is_ejected(node)

    def is_silent(self, node: NodeInfo) -> bool:
        ejection = self.ejections.get(node, ALL_METHODS)
        return ejection is not None and ejection.reason is Reason.SILENT

    def works_elsewhere(self, target: Target, node: NodeInfo, tie: Tie) -> bool:
        """Return whether a call that has failed on a node will probably succeed on another."""
        method = self._method(target)
        # A call without a key may go anywhere. A call with a key only moves if its node fails other keys too, or if
        # the node's ejection diverts such calls anyway.
        may_move = tie is Tie.NONE or (tie is Tie.KEY and method.outliers.fails_several_keys(node))
        may_move = may_move or self.ejections.excludes(node, method.name, tie)
        if not may_move:
            return False  # a node without the key's state might succeed with a wrong result
        alternatives = (worker for worker in self._caller.workers_of(target) if worker.id != node.id)
        if all(self.ejections.get(worker, method.name) for worker in alternatives):
            return False  # every other worker is ejected
        # If no attempt on another node has ended yet, a running attempt is enough, since the first jobs may take long.
        runs_elsewhere = any(worker.id != node.id for worker in islice(method.running.values(), _MAX_SCANNED))
        return method.outliers.works_elsewhere(node, if_unknown=runs_elsewhere)

    def capacity_of(self, node_id: str) -> float:
        """Return the load above which a node queues its calls. Measuring begins when a strategy first asks."""
        self._capacities = self._capacities or Capacities()
        return self._capacities.of(node_id, self._now())

    # --- jobs

    def places_of(self, target: Target) -> JobPlaces:
        """Return the judge of a method's jobs. From now on, the calls of the method are judged as jobs."""
        method = self._method(target)
        method.places = method.places or JobPlaces(method.name, self.ejections, method.running)
        return method.places

    def for_retry(self, target: Target, nodes: Nodes, tried: tuple[str, ...], since: float, *, is_last: bool) -> Nodes:
        """Return the nodes for whose slots a failed job waits; see ``JobPlaces.for_retry``.

        Of all ejections, only an open circuit breaker excludes a node here.
        """
        nodes = self.ejections.usable(ALL_METHODS, nodes, Tie.JOB_RETRY)
        slots_of = partial(self._slots_of, target)
        return self.places_of(target).for_retry(nodes, tried, since, self._now(), is_last=is_last, slots_of=slots_of)

    def entry_of(self, target: Target, node: NodeInfo) -> MethodEntry | None:
        """Return what a connected node has announced about a method."""
        session = self._endpoint.session(node.address, node.name)
        return None if session is None else session.methods.get(target.name)

    def _slots_of(self, target: Target, node: NodeInfo) -> int:
        entry = self.entry_of(target, node)
        return 1 if entry is None or entry.slots is None else max(entry.slots.slots, 1)

    def count_backoffs(self) -> int:
        """Return how many failed jobs, of all methods, are in their backoff before the next attempt."""
        return sum([method.places.backing_off for method in self._methods.values() if method.places])

    def pause_of(self, target: Target, node: NodeInfo) -> float | None:
        """Return the seconds until an ejected node gets a trial; None if it is not ejected."""
        method = self._method(target)
        ejection = self.ejections.get(node, method.name) or self.ejections.get(node, ALL_METHODS)
        if ejection is None:
            return None
        # The table knows the end of a timed ejection. For the pause of a job's node, only the judge of jobs knows it.
        place = None if method.places is None else method.places.judge.failing.get(place_of(node))
        # `place.run` is the judge's record of the jobs that have failed in a row on this node.
        due = ejection.due if ejection.is_timed or place is None else place.run.resumes_at
        return max(due - self._now(), 0.0)

    def _judge_job(self, method: _Method, attempt: Attempt[NodeInfo], node: NodeInfo, error: StatusError) -> None:
        """Count a failed job against its node, unless the failure says nothing about that node."""
        places = self.places_of(attempt.target)
        now = self._now()
        reason = Reason.ERRORS if isinstance(error, (Internal, Unavailable)) else Reason.REFUSALS
        if isinstance(error, DeadlineExceeded):
            reason = Reason.TIMEOUTS
            # A job that has run for twice as long as an average job had a fair chance.
            was_sent_in_time = now - attempt.begun > 2 * (places.judge.job_seconds or 0.0)
            # A timeout well before the caller's deadline always counts. A timeout at that deadline is not the node's
            # fault if this process has stalled, or if the job was sent too late.
            is_at_callers_deadline = now >= attempt.deadline - _STALL
            if is_at_callers_deadline and (self._has_stalled(attempt) or not was_sent_in_time):
                return
        if self._endpoint.session(node.address, node.name) is not None:  # a lost connection is not counted
            # The judge keeps this function for its later reviews, so the target is stripped of this call's own data.
            places.workers = partial(self._caller.workers_of, attempt.target.changed(on_attempt=None, metadata=b""))
            method.outliers.failed_job(node, now)  # This only records the failure among the recent outcomes.
            request = self._caller.request_of(attempt)
            places.failed(request, node, reason, attempt.begun, now)  # This judges it, and adds it to `failures`.
            # If the job will be repeated, the judge can wait for a cross-check of the node: the job's success on
            # another node. That is not done for an error with `hops`, which comes from a call that the handler made.
            if reason is Reason.ERRORS and not error.hops and self._caller.is_repeatable(attempt.target):
                places.judge.repeats(request.failures[-1])

    def _review(self, method: _Method) -> None:
        """Let the judge of a method's jobs pause and resume nodes now, and set the timer for its next review."""
        if method.places is not None and (due := method.places.review(self._now())) < self._due:
            self._tick_at(due)
        self._tick_if_changed()

    # --- attempts

    def begin(self, attempt: Attempt[NodeInfo], node: NodeInfo) -> None:
        """Watch an attempt until it ends."""
        target = attempt.target
        now = attempt.begun
        method = self._methods.get(target.name) or self._method(target)
        attempt.judge = self.end  # This is called with the outcome of the attempt.
        if target.node is None:  # a call for a fixed node has no choice, so only a circuit breaker judges it
            if self.ejections.current:
                # If the node is ejected and may have a trial, this attempt is that trial.
                self.ejections.begin(node, method.name, now)
            if self._detects_outliers:
                # The next tick looks for late attempts in `running`, and for silent nodes among those in `called`.
                method.running[attempt] = self._silence.called[node.id] = node
                if self._due > now + TICK:
                    self._tick_at(now + TICK)

    def end(self, attempt: Attempt[NodeInfo], node: NodeInfo, error: StatusError | None) -> None:  # noqa: PLR0912 - for speed
        """Judge an attempt by its error, or None for a result."""
        method = self._methods.get(attempt.target.name) or self._method(attempt.target)
        now = self._now()
        if method.running.pop(attempt, None) is None:  # it has already been judged as late, or is not watched
            if error is None and attempt.target.node is None:
                method.outliers.succeeded_late(node, attempt.begun, now)
        elif error is None and attempt.target.hold_verdict is not None:
            # The result may contain a failure, so its reader decides later, and then calls `_judge_deferred`.
            attempt.target.hold_verdict(attempt, self._caller.request_of(attempt), partial(self._judge_deferred, node))
        elif error is None:
            method.outliers.succeeded(node, attempt.begun, now)
            if method.places is not None:
                method.places.succeeded(attempt, node, now)
                if method.places.judge.failing:
                    self._review(method)
        else:
            self._judge_error(method, attempt, node, error)
            # The verdict is UNKNOWN for a cancellation or a local error. Such an error is not counted, so it only
            # causes a review while nodes are ejected.
            if method.places is not None and (self.ejections.current or verdict_on(error) is not Verdict.UNKNOWN):
                self._review(method)

        # The circuit breakers and the estimates of capacity see every attempt.
        if self._breakers is not None:
            self._breakers.end(node, verdict_on(error), attempt.begun, now)
        if self._capacities is not None:
            if isinstance(error, ResourceExhausted) and error.never_ran and not error.is_local:
                self._capacities.overloaded(node.id, self._caller.load_of(node), now)
            elif attempt.target.shape is Shape.UNARY and (error is None or isinstance(error, DeadlineExceeded)):
                self._capacities.took(node.id, method.name, now - attempt.begun, self._caller.load_of(node), now)
        if self.ejections.has_changed:
            self._tick_if_changed()

    def _judge_deferred(self, node: NodeInfo, attempt: Attempt[NodeInfo], error: StatusError | None) -> None:
        """Judge an attempt whose verdict was held back until its result had been read, as if it had ended just now.

        The attempt is put back into ``running``, because :meth:`end` would otherwise take it for an attempt that has
        been judged already. ``jobs/verdicts.py`` has cleared ``hold_verdict``, so the verdict is not held back again.
        """
        self._method(attempt.target).running[attempt] = node
        self.end(attempt, node, error)

    def on_overload(self, target: Target) -> bool:
        """Try the ejected nodes again, because the others have no room; return whether that ends a pause."""
        if not self.ejections.current:
            return False
        method = self._method(target)
        self.ejections.reconsider(method.name, self._now())
        has_ended = method.places is not None and method.places.judge.reconsider(self._now())
        self._review(method)
        return has_ended

    def on_wait(self, target: Target, waited: float, time_left: float) -> None:
        """End the pauses of a method's nodes if its oldest waiting job would otherwise miss its deadline."""
        places = self._method(target).places
        if places is not None and places.judge.paused and places.cannot_wait(waited, time_left):
            self.on_overload(target)

    def overtaken(self, attempt: Attempt[NodeInfo]) -> None:
        """Count an attempt that has lost against its hedge as late. Otherwise a node that hangs would look idle.

        The attempt is not counted if it has ended, as the winner of the race has, or if it was never sent.
        """
        method = self._method(attempt.target)
        node = method.running.pop(attempt, None)
        if node is None or not attempt.is_in_flight:
            return
        if not (attempt.target.keys.are_used or self._is_job(attempt, node)):
            self._accuse(method, attempt, node, Reason.SLOW)

    def _judge_error(self, method: _Method, attempt: Attempt[NodeInfo], node: NodeInfo, error: StatusError) -> None:
        """Give a failed attempt to the judge that is responsible for its kind of error."""
        if error.never_ran or verdict_on(error) is Verdict.UNKNOWN:  # the error says nothing about the node's health
            if isinstance(error, ResourceExhausted) and not error.is_local:
                self.on_overload(attempt.target)  # The node is full, so the ejected nodes are needed.
        # `wire_fields` is only set for an error that the method declares, which is an ordinary outcome.
        elif isinstance(error, _JOB_NODE_ERRORS) and error.wire_fields is None and self._caller.is_job(attempt.target):
            self._judge_job(method, attempt, node, error)
        elif isinstance(error, (Internal, Unavailable)):
            self._accuse(method, attempt, node, Reason.ERRORS)
        elif isinstance(error, DeadlineExceeded):
            if not self._has_stalled(attempt):
                self._accuse(method, attempt, node, Reason.TIMEOUTS)
        else:
            # The request itself may have caused this status. A declared error, or the error of a call with a key,
            # counts like a result. Other errors only matter if the node returns nothing else.
            is_result = error.wire_fields is not None or attempt.target.keys.of(attempt.body) is not None
            count_outcome = method.outliers.succeeded if is_result else method.outliers.refused
            count_outcome(node, attempt.begun, self._now())
            if method.places is not None:  # The judge of jobs takes each of these errors for a job that has worked.
                method.places.succeeded(attempt, node, self._now())

    def _has_stalled(self, attempt: Attempt[NodeInfo]) -> bool:
        """Return whether this process has stalled since an attempt began: a tick has been late, or is late now."""
        return self._resumed_at > attempt.begun or self._now() >= self._due + _STALL

    def _accuse(self, method: _Method, attempt: Attempt[NodeInfo], node: NodeInfo, reason: Reason) -> None:
        """Count an attempt against its node, unless the node is silent anyway, or such calls have no other node."""
        target = attempt.target
        if self._caller.tie_of(target, attempt.body) is Tie.STRICT_KEY:
            return
        if not self.is_silent(node) and len(self._caller.workers_of(target)) > 1:
            key = target.keys.of(attempt.body)
            is_repeatable = self._caller.is_repeatable(target)
            method.outliers.failed(node, reason, attempt.begun, self._now(), key=key, is_repeatable=is_repeatable)

    def _is_job(self, attempt: Attempt[NodeInfo], node: NodeInfo) -> bool:
        """Return whether an attempt is a job, and so must not be treated as late or overdue.

        The caller's ``is_job`` uses what the client knows about the method as a whole. This also asks the attempt's own
        node, because workers may differ in whether they declare ``concurrency``, as during a deployment.
        """
        entry = self.entry_of(attempt.target, node)
        return (entry is not None and bool(entry.concurrency)) or self._caller.is_job(attempt.target)

    # --- time

    def _tick_if_changed(self) -> None:
        """Make sure that a tick follows soon if the ejections have changed. The tick logs and announces the change."""
        if self.ejections.has_changed and self._due > (soon := self._now() + TICK):
            self._tick_at(soon)

    def _tick_at(self, due: float) -> None:
        """Set the timer to a new time; infinity turns it off."""
        if self._timer is not None:
            withdraw(self._timer)
        self._timer = None if due == inf else self._endpoint.expiries.add(due, self._tick)
        self._due = due

    def _tick(self) -> None:
        """Do everything that depends on the passing of time, and set the timer again."""
        now = self._now()
        ejections = self.ejections
        if now >= self._due + _STALL:
            self._resumed_at = now

        # Find silent nodes and late attempts.
        silent = self._silence.tick(now)
        next_tick_in = self._silence.next_tick(now)
        for method in [method for method in self._methods.values() if method.running]:
            if silent:
                self._escape_silent_nodes(method, silent)
            next_tick_in = min(next_tick_in, self._judge_late_attempts(method, now))

        # Give trials to the nodes whose pause is over.
        if ejections.due() <= now:
            ejections.on_time(now)
        for method in self._methods.values():
            if method.places:
                next_tick_in = min(next_tick_in, method.places.review(now) - now)

        self._tick_at(max(min(now + next_tick_in, ejections.due()), now + TICK))
        self._log(now)
        if ejections.has_changed:
            ejections.has_changed = False
            self._on_change()

    def _escape_silent_nodes(self, method: _Method, silent: set[str]) -> None:
        """Act for the attempts on the silent nodes with these ids: give up their dials, or report them as overdue."""
        # Unless nine of ten calls end within a second, the method's calls are treated like jobs, and are not overdue.
        is_short = method.outliers.is_short()
        for attempt, node in [(attempt, node) for attempt, node in method.running.items() if node.id in silent]:
            if attempt.leave_dial is not None:
                # The attempt still waits for a connection. If its call may use another node, let it choose again.
                if self.ejections.excludes(node, method.name, self._caller.tie_of(attempt.target, attempt.body)):
                    attempt.leave_dial()
            elif is_short and not self._is_job(attempt, node):
                self._caller.on_overdue(attempt)

    def _judge_late_attempts(self, method: _Method, now: float) -> float:
        """Judge the attempts that are late, and return the seconds until another attempt may be late."""
        first = next(iter(method.running))
        if first.target.shape is not Shape.UNARY or first.target.keys.are_used:
            return inf  # Streams and calls with a key are never late.
        if now - first.begun < TICK:
            return TICK  # Even the oldest attempt has only just begun.
        oldest, age_elsewhere = self._oldest(method, now)
        next_tick_in = inf
        for node, attempts in oldest:
            session = self._endpoint.session(node.address, node.name)
            if session is None or self._is_job(attempts[0], node):
                continue
            # `limit` is the age from which an attempt is late; infinity if the judge cannot tell for this node.
            limit = method.outliers.late_after(node, now, age_elsewhere) + session.link.statistics().rtt
            if limit != inf:
                next_tick_in = TICK
            # The time before the end of a stall of this process does not count.
            late = [attempt for attempt in attempts if now - max(attempt.begun, self._resumed_at) > limit]
            if late:  # they count once, because one hiccup delays them all
                self._accuse(method, late[-1], node, Reason.SLOW)
            for attempt in late:
                del method.running[attempt]
                self._caller.on_overdue(attempt)
        return next_tick_in

    def _oldest(self, method: _Method, now: float) -> tuple[list[tuple[NodeInfo, list[Attempt[NodeInfo]]]], float]:
        """Return the attempts that may be late, grouped by node, and the age of the attempt that ends the scan.

        A node is only slow if it is slower than all others. Apart from ejected nodes, that can only be true of the node
        with the oldest attempt. So the scan ends at the first attempt on a second node that is not ejected.

        For example, the running attempts are on the nodes ``a a e b a``, oldest first, and only e is ejected. The
        result has the first two attempts on a, the attempt on e, and the age of the attempt on b.
        If no attempt ends the scan, the age is 0.
        """
        by_node: dict[str, tuple[NodeInfo, list[Attempt[NodeInfo]]]] = {}
        has_oldest = False  # Whether the scan has met the first node that is not ejected.
        for attempt, node in islice(method.running.items(), _MAX_SCANNED):
            if node.id not in by_node and not method.outliers.is_ejected(node):
                if has_oldest:
                    return list(by_node.values()), now - attempt.begun
                has_oldest = True
            if len(attempt.body) < _LARGE_BYTES and not attempt.target.keys.are_used:
                by_node.setdefault(node.id, (node, []))[1].append(attempt)
        return list(by_node.values()), 0.0

    def _log(self, now: float) -> None:
        """Log each ejected node now and then, and tell the node, so that its own statistics show the fault."""
        current = self.ejections.current
        # Forget the ejections that are over. Keep the recently logged ejections, so that they are not logged again
        # if they come back. Only logging moves an entry beyond the latest time that a first warning can have.
        latest_first_log = now + _BRIEF
        self._log_at = {key: at for key, at in self._log_at.items() if key in current or at > latest_first_log}
        for key, ejection in current.items():
            # An ejection without a fixed end is that of a silent node, or the pause of a node that fails jobs.
            may_be_brief = ejection.reason is Reason.SLOW or not ejection.is_timed
            first_log_at = now + _BRIEF if may_be_brief else now
            if now >= self._log_at.setdefault(key, first_log_at):
                self._log_at[key] = now + _LOG_INTERVAL
                name = ejection.node.name
                what = "all methods" if ejection.method == ALL_METHODS else ejection.method
                fields = {"peer": name, "method": ejection.method, "reason": ejection.reason.value}
                log.warning("avoiding %s for %s: %s", name, what, _EXPLANATIONS[ejection.reason], extra=fields)
                # A silent node would not get the message, and a node that announces its failures knows of them.
                if ejection.reason not in (Reason.SILENT, Reason.ANNOUNCED):
                    self._tell(ejection)

    def _tell(self, ejection: Ejection) -> None:
        """Tell a node why it is avoided, without waiting for its response."""
        session = self._endpoint.session(ejection.node.address, ejection.node.name)
        if session is not None and (entry := session.methods.get(("rpcnet.Cluster", "report_avoided"))) is not None:
            body = cbor2.dumps([ejection.method, ejection.reason.value])
            if session.can_send(body):
                # Nobody waits for this `PendingCall`. The 0 means that the call has no timeout.
                session.send_call(PendingCall(), FrameKind.CALL, entry.number, body, 0)
