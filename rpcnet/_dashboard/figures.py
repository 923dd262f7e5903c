"""Computes calls per second, errors per second and quantiles of durations from the counters of the workers.

A *worker* is a node with services. Each worker counts its finished calls since its start, so its counters only grow.
The dashboard takes a *reading* of these counters every few seconds.

The rules of this file:

* Recent activity is the difference between two readings of the same worker. If a counter has decreased, the worker has
  restarted, and the whole new value counts as the difference.
* Old figures are never current. They are removed when their node does not answer, or has not been asked for long. Only
  its oldest calls stay for a minute, with their age, because one of them may be the reason why the node is silent.
* Durations are counted in a histogram, whose buckets end at ``DURATIONS``. Unlike quantiles, the histograms of many
  workers can be added.
* A quantile is interpolated within its bucket. The total duration of the calls shows where in the bucket they lie on
  average. The calls are assumed to be spread evenly around that mean, as widely as the bucket allows. For example, if
  the calls between 10 and 25 ms take 12 ms on average, they are assumed to take from 10 to 14 ms.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from operator import add, mul
from typing import Any, NamedTuple, Self

import attrs

from rpcnet._builtin.admin_contract import MemberReport
from rpcnet._core.calls.call_meter import DURATIONS, MethodCalls
from rpcnet._handlers.call_listing import CallReport
from rpcnet.errors import Status, error_for_status
from rpcnet.services import BUILTIN_PREFIX

_NO_FAULT = (Status.OK, Status.CANCELLED)  # Cancelling a call is not an error.
SERVER_ERRORS = (
    Status.INTERNAL,
    Status.UNKNOWN,
    Status.UNAVAILABLE,
    Status.DEADLINE_EXCEEDED,
    Status.RESOURCE_EXHAUSTED,
)
"""The statuses that show a problem of a service, as in ``alerts.yml``. A healthy service also returns the others."""
ERROR_WINDOW = 60.0
"""Seconds for which errors are listed, and the last calls of a node that no longer answers."""
_CURRENT_FOR = 12.0
"""Seconds after which the figures of a node are removed, unless it has answered again."""
_RECENT_RUNS = 100
"""Makes the mean run time of a service a moving average, over about this many calls.

When new calls are added to the mean, all earlier calls together count as at most this many. The average moves with the
number of calls and not with time, because a single job may take hours.
"""


@attrs.frozen
class Rates:
    """The rates of a set of calls, per second."""

    durations: tuple[float, ...] = (0.0,) * (len(DURATIONS) + 1)
    """Finished calls, by the buckets of ``DURATIONS``. The last bucket has all longer calls."""
    errors: float = 0.0
    """Calls that failed."""
    positions: tuple[float, ...] = (0.0,) * (len(DURATIONS) + 1)
    """For each bucket, the sum of the *positions* of its calls.

    A call's position is where its duration lies in the bucket, from 0 at the start to 1 at the end. Dividing the sum by
    the bucket's calls gives their mean position. Sums are stored because they can be added, and means cannot.
    """
    server_errors: float = 0.0
    """Calls that failed with one of ``SERVER_ERRORS``."""

    @property
    def calls(self) -> float:
        """All finished calls."""
        return sum(self.durations)

    def __add__(self, other: Self) -> Rates:
        """Return the rates of both sets of calls together."""
        return Rates(
            durations=tuple(map(add, self.durations, other.durations)),
            errors=self.errors + other.errors,
            positions=tuple(map(add, self.positions, other.positions)),
            server_errors=self.server_errors + other.server_errors,
        )

    def quantile(self, share: float) -> float | None:
        """Return the duration in seconds that this share of the calls did not exceed; None if there were no calls."""
        # Walk through the buckets, until `rank` is the place of the wanted call among the calls of one bucket.
        rank = self.calls * share
        if not rank:
            return None
        for number, calls in enumerate(self.durations):
            if calls and rank <= calls:
                if number == len(DURATIONS):
                    break  # The last bucket has no end, so its start is the best answer.
                start = DURATIONS[number - 1] if number else 0.0
                # The calls lie evenly between `mean - spread` and `mean + spread`, as positions from 0 to 1.
                mean = self.positions[number] / calls
                spread = min(mean, 1 - mean)  # as far as the nearer end of the bucket
                # `2 * rank / calls - 1` is -1 for the fastest call in the bucket, and 1 for the slowest.
                position = mean + spread * (2 * rank / calls - 1)
                return start + (DURATIONS[number] - start) * position
            rank -= calls
        return DURATIONS[-1]

    def row(self) -> list[float | None]:
        """Return calls per second, the median and the 99th percentile in seconds, and errors per second."""
        return [rounded(value) for value in (self.calls, self.quantile(0.5), self.quantile(0.99), self.errors)]

    def service_row(self) -> list[float | None]:
        """Return :meth:`row`, followed by the server errors per second, which the headline of the page reports."""
        return [*self.row(), rounded(self.server_errors)]


def rounded(value: float | None) -> float | None:
    """Round a number to three digits, so that invisible changes are not sent."""
    return None if value is None else float(f"{value:.3g}")


def service_of(method: str) -> str:
    """Return the service in the name ``"service.method"``."""
    return method.rpartition(".")[0] or method


def served_in(statistics: Mapping[str, Any]) -> dict[str, MethodCalls]:
    """Return the counters of the application's methods in a node's statistics, which are plain data."""
    fields = attrs.fields_dict(MethodCalls)  # A node of another version may have other fields.
    return {
        method: MethodCalls(**{name: value for name, value in counted.items() if name in fields})
        for method, counted in statistics.get("served", {}).items()
        if not method.startswith(BUILTIN_PREFIX)
    }


class _Reading(NamedTuple):
    """The counters of one worker at one time."""

    at: float
    methods: Mapping[str, MethodCalls]


@attrs.define(eq=False)
class CallBook:
    """The latest figures about the calls on all queried nodes.

    Unless their description says otherwise, the dictionaries have the id of a node as their key. They only contain the
    nodes that have answered the latest query.
    """

    waiting: dict[str, Mapping[str, int]] = attrs.field(factory=dict, init=False)
    """The waiting calls of each node, by service."""
    running: dict[str, Mapping[str, int]] = attrs.field(factory=dict, init=False)
    """The running calls of each node, by service."""
    slots: dict[str, Mapping[str, int]] = attrs.field(factory=dict, init=False)
    """How many calls each node can run concurrently, by service. These are called its *slots*."""
    method_slots: dict[str, Mapping[str, Sequence[int]]] = attrs.field(factory=dict, init=False)
    """``(running calls, slots)`` of each node, for each method that has its own limit ``concurrency``."""
    run_times: dict[str, tuple[int, float]] = attrs.field(factory=dict, init=False)
    """By service: the weight of its earlier calls, and the moving average of their run times in seconds."""
    processes: dict[str, Sequence[Mapping[str, Any]]] = attrs.field(factory=dict, init=False)
    """The worker processes of each node."""
    oldest: dict[str, Sequence[CallReport]] = attrs.field(factory=dict, init=False)
    """The oldest calls of each node."""
    last_seen: dict[str, tuple[float, Sequence[CallReport]]] = attrs.field(factory=dict, init=False)
    """For each node that no longer answers: the time of its last answer, and the oldest calls in that answer."""
    blocked: dict[str, Sequence[Any] | None] = attrs.field(factory=dict, init=False)
    """``(method, seconds)`` for the handler that has lately blocked the event loop of each node, if any."""
    now: float = attrs.field(default=0.0, init=False)
    """The time of the latest :meth:`expire`."""
    _answered_at: dict[str, float] = attrs.field(factory=dict, init=False)
    _asked_at: dict[str, float] = attrs.field(factory=dict, init=False)
    """When :meth:`next_to_ask` has last chosen each worker."""
    avoided: dict[str, Sequence[tuple[str, ...]]] = attrs.field(factory=dict, init=False)
    """The nodes that callers avoid because calls fail there, as far as each node knows: ``(name, method, reason)``.

    An empty name means the node itself.
    """
    draining: set[str] = attrs.field(factory=set, init=False)
    """The nodes that drain: they reject new calls, usually before they leave. A node stays here while it is silent."""
    is_stream: dict[str, dict[str, bool]] = attrs.field(factory=dict, init=False)
    """For each node, whether a method has a stream. It only contains the methods that have had a long call."""
    _errors: deque[tuple[float, Counter[tuple[str, int, str]]]] = attrs.field(factory=deque, init=False)
    """The time of each recent reading with new errors, and the number of these errors by method, status and name."""
    _last: dict[str, _Reading] = attrs.field(factory=dict, init=False)
    """The latest reading of each worker. It is kept while the worker does not answer."""
    _rates: dict[str, dict[str, Rates]] = attrs.field(factory=dict, init=False)
    """The rates of each worker between its last two readings, by method."""

    def take(self, node_id: str, counted: Mapping[str, MethodCalls], now: float) -> None:
        """Store a reading of a worker's counters, by method, and compute its rates since the previous reading."""
        previous = self._last.get(node_id)
        self._last[node_id] = _Reading(now, counted)
        for name, method in counted.items():
            self._take_runs(service_of(name), method, None if previous is None else previous.methods.get(name))
        if previous is None or now <= previous.at:
            return  # A rate needs two readings at different times.
        seconds = now - previous.at
        rates: dict[str, Rates] = {}
        errors = Counter[tuple[str, int, str]]()
        for name, method in counted.items():
            durations, position, faults = _difference(previous.methods.get(name), method)
            per_second = tuple([calls / seconds for calls in durations])
            # All buckets get the same mean position, because a worker only reports one total duration for a method.
            positions = tuple([calls * position for calls in per_second])
            server_errors = sum(calls for (status, _), calls in faults.items() if status in SERVER_ERRORS)
            rates[name] = Rates(per_second, faults.total() / seconds, positions, server_errors / seconds)
            errors.update({(name, status, error): calls for (status, error), calls in faults.items()})
        self._rates[node_id] = rates
        if errors:
            self._errors.append((now, errors))

    def _take_runs(self, service: str, counted: MethodCalls, last: MethodCalls | None) -> None:
        """Add the calls that one method has run since its last reading to the mean run time of its service.

        A *run* is a call whose handler has started. Its run time excludes the time that the call has waited.
        """
        runs = sum(counted.runs)
        seconds = counted.run_seconds
        if last is not None and sum(last.runs) <= runs and last.run_seconds <= seconds:  # The worker has not restarted.
            runs -= sum(last.runs)
            seconds -= last.run_seconds
        if runs:
            weight, mean = self.run_times.get(service, (0, 0.0))
            new_mean = (weight * mean + seconds) / (weight + runs)
            self.run_times[service] = (min(weight + runs, _RECENT_RUNS), new_mean)

    def take_statistics(self, node_id: str, statistics: Mapping[str, Any], now: float) -> None:
        """Store the calls, slots and worker processes from a node's statistics."""
        self._answered_at[node_id] = now
        self.last_seen.pop(node_id, None)
        self.blocked[node_id] = statistics.get("blocked_by")
        client = statistics.get("client", {})
        # Calls wait in two places: in the node's server (`statistics`), and in its client, for a worker to become free.
        # The client reports some of its waiting calls to a worker, which counts them too. Subtract these calls, so that
        # the sum over all nodes has each call only once.
        unreported = Counter[str](client.get("waiting_calls")) - Counter[str](client.get("reported_calls"))
        self.waiting[node_id] = Counter[str](statistics.get("waiting_calls")) + unreported
        self.running[node_id] = statistics.get("running_calls", {})
        self.slots[node_id] = statistics.get("slots", {})
        self.method_slots[node_id] = statistics.get("method_slots", {})
        self.processes[node_id] = statistics.get("processes", ())
        # The node lists its own methods that callers avoid; "" stands for its name. Its client lists other nodes.
        avoided_by_callers = [("", *entry) for entry in statistics.get("avoided", ())]
        self.avoided[node_id] = [*avoided_by_callers, *map(tuple, client.get("avoided", ()))]

    def take_draining(self, node_id: str, *, is_draining: bool) -> None:
        """Store whether a node drains."""
        if is_draining:
            self.draining.add(node_id)
        else:
            self.draining.discard(node_id)

    def next_to_ask(self, workers: Sequence[str], most: int, now: float) -> list[str]:
        """Return the workers that have not been asked for the longest time, so that all workers get their turn."""
        chosen = sorted(workers, key=lambda node_id: self._asked_at.get(node_id, -math.inf))[:most]
        self._asked_at.update(dict.fromkeys(chosen, now))
        return chosen

    def miss(self, node_id: str) -> None:
        """Remove the figures of a worker that did not answer, but keep its counters for the next difference."""
        answered_at = self._answered_at.pop(node_id, None)
        if answered_at is not None and self.oldest.get(node_id):
            self.last_seen[node_id] = (answered_at, self.oldest[node_id])
        for counts in (self._rates, self.waiting, self.running, self.slots, self.method_slots):
            counts.pop(node_id, None)
        for lists in (self.processes, self.oldest, self.avoided, self.blocked):
            lists.pop(node_id, None)

    def forget_all_but(self, node_ids: Iterable[str]) -> None:
        """Remove the workers that are no longer queried."""
        for gone in {*self._last, *self._answered_at, *self._asked_at}.difference(node_ids):
            self._last.pop(gone, None)
            self._asked_at.pop(gone, None)
            self.is_stream.pop(gone, None)
            self.miss(gone)

    def expire(self, now: float) -> None:
        """Remove the figures, the errors and the calls that are too old to be shown."""
        self.now = now
        for node_id in [node_id for node_id, at in self._answered_at.items() if at < now - _CURRENT_FOR]:
            self.miss(node_id)
        while self._errors and self._errors[0][0] <= now - ERROR_WINDOW:
            self._errors.popleft()
        self.last_seen = {node_id: seen for node_id, seen in self.last_seen.items() if seen[0] > now - ERROR_WINDOW}

    def recent_errors(self) -> Counter[tuple[str, str]]:
        """Return the number of recently failed calls by method and error. Workers that have gone since count too."""
        total = Counter[tuple[str, str]]()
        for _, errors in self._errors:
            for (method, _, error), calls in errors.items():
                total[method, error] += calls
        return total

    def recent_server_errors(self) -> Counter[str]:
        """Return the number of calls that have recently failed with one of ``SERVER_ERRORS``, by method."""
        total = Counter[str]()
        for _, errors in self._errors:
            for (method, status, _), calls in errors.items():
                if status in SERVER_ERRORS:
                    total[method] += calls
        return total

    def mean_duration(self, method: str) -> float:
        """Return the mean duration of all finished calls of a method, in seconds; 0 if there are none."""
        counted = [reading.methods[method] for reading in self._last.values() if method in reading.methods]
        n_calls = sum(sum(calls.durations) for calls in counted)
        return sum(calls.seconds for calls in counted) / n_calls if n_calls else 0.0

    def load_of(self, member: MemberReport) -> int:
        """Return the number of calls on a member.

        ``member.load`` comes from gossip, and is rough. A member at its limit only gossips that it is full, which may
        count as a single call. So the running calls that it has reported directly are used if there are more of them.
        """
        return max(member.load, sum(self.running.get(member.id, {}).values()))

    def has_rates(self, node_id: str) -> bool:
        """Return whether the rates of a worker are known, which takes two readings."""
        return node_id in self._rates

    def of_worker(self, node_id: str) -> Rates | None:
        """Return the rates of all calls of one worker; None if they are unknown."""
        methods = self._rates.get(node_id)
        return None if methods is None else sum(methods.values(), Rates())

    def of_methods(self) -> dict[str, Rates]:
        """Return the rates of each method, over all workers."""
        return _added(pair for methods in self._rates.values() for pair in methods.items())

    def of_services(self) -> dict[str, Rates]:
        """Return the rates of each service, over all workers."""
        return _added((service_of(method), rates) for method, rates in self.of_methods().items())


def _added(named_rates: Iterable[tuple[str, Rates]]) -> dict[str, Rates]:
    """Add up the rates that have the same name."""
    totals: dict[str, Rates] = {}
    for name, rates in named_rates:
        totals[name] = totals[name] + rates if name in totals else rates
    return totals


def _difference(last: MethodCalls | None, counted: MethodCalls) -> tuple[list[int], float, Counter[tuple[int, str]]]:
    """Compare two readings of the counters of one method.

    Returns:
        The new calls in each bucket; their mean position within their buckets, from 0 to 1; and the number of new
        errors by status and name.
    """
    if last is None or sum(counted.durations) < sum(last.durations):  # The method is new, or the worker has restarted.
        last = MethodCalls({}, (0,) * len(counted.durations), 0.0)
    durations = [max(0, now - then) for now, then in zip(counted.durations, last.durations, strict=True)]
    # `least` is the total time if each call were at the start of its bucket, and `most` if each were at the end. Where
    # the real total lies between them is the mean position. For two calls between 10 and 25 ms, the range is 20 to
    # 50 ms, so a real total of 26 ms gives 0.2. If the real total is outside the range, the middle is assumed.
    least = sum(map(mul, durations, (0.0, *DURATIONS)))
    # The last bucket has no end, so `DURATIONS` is one item shorter than `durations`, and `map` leaves that bucket out.
    most = sum(map(mul, durations, DURATIONS))
    seconds = counted.seconds - last.seconds
    position = (seconds - least) / (most - least) if least < seconds <= most else 0.5
    return durations, position, _faults(counted) - _faults(last)


def _faults(counted: MethodCalls) -> Counter[tuple[int, str]]:
    """Return the number of failed calls by their status and the name of their error."""
    faults = Counter[tuple[int, str]]()
    for status, calls in counted.statuses.items():
        if status in _NO_FAULT:
            continue
        declared = counted.declared.get(status, {})
        faults.update({(status, name): count for name, count in declared.items()})
        faults[status, type(error_for_status(status, "")).__name__] += calls - sum(declared.values())
    return faults
