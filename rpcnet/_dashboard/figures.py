"""Calls per second, errors and durations, from counters that only increase.

The rules of this file:

* Each worker counts its own calls. Recent activity is the difference between two readings of the same counter; a
  counter that has decreased belongs to a restarted node.
* Durations are counted in buckets, so those of many workers can be added. A quantile is interpolated within its bucket,
  as if the calls were spread evenly over as much of it as their mean duration allows.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from operator import add, mul
from typing import Any, Self

import attrs

from rpcnet._builtin.admin_contract import MemberReport, MethodReport
from rpcnet._core.calls.call_meter import DURATIONS
from rpcnet._handlers.call_listing import CallReport
from rpcnet.errors import Status

_NO_FAULT = (Status.OK, Status.CANCELLED)  # cancelling a call is not an error
SERVER_ERRORS = (
    Status.INTERNAL,
    Status.UNKNOWN,
    Status.UNAVAILABLE,
    Status.DEADLINE_EXCEEDED,
    Status.RESOURCE_EXHAUSTED,
)
"""The statuses that show a problem of a service, as in ``alerts.yml``. A healthy one also responds with the others."""
ERROR_WINDOW = 60.0
"""Seconds for which errors are listed."""
_RECENT_RUNS = 100
"""The most weight that earlier calls have in the mean run time. It does not fade, because jobs may take hours."""


@attrs.frozen
class Rates:
    """Rates of some calls, per second."""

    durations: tuple[float, ...] = (0.0,) * (len(DURATIONS) + 1)
    """Finished calls, by the buckets of ``DURATIONS``."""
    errors: float = 0.0
    """Calls that failed."""
    positions: tuple[float, ...] = (0.0,) * (len(DURATIONS) + 1)
    """For each bucket, its calls times their mean position in it, from 0 at its start to 1 at its end."""
    server_errors: float = 0.0
    """Calls that failed with one of ``SERVER_ERRORS``."""

    @property
    def calls(self) -> float:
        """All finished calls."""
        return sum(self.durations)

    def __add__(self, other: Self) -> Rates:
        """Return the sum of both."""
        durations, positions = map(add, self.durations, other.durations), map(add, self.positions, other.positions)
        server_errors = self.server_errors + other.server_errors
        return Rates(tuple(durations), self.errors + other.errors, tuple(positions), server_errors)

    def quantile(self, share: float) -> float | None:
        """Return the duration in seconds that this share of the calls did not exceed; None if there were no calls."""
        wanted = self.calls * share
        if not wanted:
            return None
        for number, calls in enumerate(self.durations):
            if calls and wanted <= calls:
                if number == len(DURATIONS):
                    break
                start = DURATIONS[number - 1] if number else 0.0
                mean = self.positions[number] / calls
                position = mean + min(mean, 1 - mean) * (2 * wanted / calls - 1)
                return start + (DURATIONS[number] - start) * position
            wanted -= calls
        return DURATIONS[-1]

    def row(self) -> list[float | None]:
        """Return calls per second, the median and the 99th percentile in seconds, and errors per second."""
        return [rounded(value) for value in (self.calls, self.quantile(0.5), self.quantile(0.99), self.errors)]

    def service_row(self) -> list[float | None]:
        """Return :meth:`row`, followed by the server errors per second, which the headline reports."""
        return [*self.row(), rounded(self.server_errors)]


def rounded(value: float | None) -> float | None:
    """Round a number to three digits, so that invisible changes are not sent."""
    return None if value is None else float(f"{value:.3g}")


@attrs.define(eq=False)
class CallBook:
    """The calls of all queried workers, by service."""

    waiting: dict[str, Mapping[str, int]] = attrs.field(factory=dict, init=False)
    """The waiting calls of each worker that answers, by service."""
    running: dict[str, Mapping[str, int]] = attrs.field(factory=dict, init=False)
    slots: dict[str, Mapping[str, int]] = attrs.field(factory=dict, init=False)
    method_slots: dict[str, Mapping[str, Sequence[int]]] = attrs.field(factory=dict, init=False)
    """The running calls and the slots of each worker that answers, by method with ``concurrency``."""
    run_times: dict[str, tuple[int, float]] = attrs.field(factory=dict, init=False)
    """The number and the mean run time of the latest calls of each service."""
    processes: dict[str, Sequence[Mapping[str, Any]]] = attrs.field(factory=dict, init=False)
    """The worker processes of each worker that answers."""
    oldest: dict[str, Sequence[CallReport]] = attrs.field(factory=dict, init=False)
    """The oldest calls of each worker that answers."""
    avoided: dict[str, Sequence[tuple[str, ...]]] = attrs.field(factory=dict, init=False)
    """The avoided nodes that each one knows of: their name, which is empty for itself, the method and the reason."""
    _errors: deque[tuple[float, Counter[tuple[str, int]]]] = attrs.field(factory=deque, init=False)
    _last: dict[str, tuple[float, Mapping[str, MethodReport]]] = attrs.field(factory=dict, init=False)
    _rates: dict[str, dict[str, Rates]] = attrs.field(factory=dict, init=False)

    def take(self, node_id: str, counted: Mapping[str, MethodReport], now: float) -> None:
        """Store the counters of a worker since its start, by method."""
        last = self._last.get(node_id)
        self._last[node_id] = (now, counted)
        for name, method in counted.items():
            self._take_runs(name.rpartition(".")[0], method, None if last is None else last[1].get(name))
        if last is None or now <= last[0]:
            return
        services: dict[str, Rates] = {}
        errors = Counter[tuple[str, int]]()
        for name, method in counted.items():
            service = name.rpartition(".")[0] or name
            durations, position, faults = _difference(last[1].get(name), method)
            seconds = now - last[0]
            per_second = tuple([calls / seconds for calls in durations])
            positions = tuple([calls * position for calls in per_second])
            server_errors = sum(faults[status] for status in SERVER_ERRORS)
            rates = Rates(per_second, faults.total() / seconds, positions, server_errors / seconds)
            services[service] = services.get(service, Rates()) + rates
            errors.update({(name, status): calls for status, calls in faults.items()})
        self._rates[node_id] = services
        if errors:
            self._errors.append((now, errors))

    def _take_runs(self, service: str, counted: MethodReport, last: MethodReport | None) -> None:
        runs = counted.runs
        seconds = counted.run_seconds
        if last is not None and last.runs <= runs and last.run_seconds <= seconds:
            runs, seconds = runs - last.runs, seconds - last.run_seconds
        if runs:
            weight, mean = self.run_times.get(service, (0, 0.0))
            self.run_times[service] = min(weight + runs, _RECENT_RUNS), (weight * mean + seconds) / (weight + runs)

    def take_statistics(self, node_id: str, statistics: Mapping[str, Any]) -> None:
        """Store the calls, slots and worker processes of a node; an older one may report none of them."""
        client = statistics.get("client", {})
        unreported = Counter[str](client.get("waiting_calls")) - Counter[str](client.get("reported_calls"))
        self.waiting[node_id] = Counter[str](statistics.get("waiting_calls")) + unreported
        self.running[node_id], self.slots[node_id] = statistics.get("running_calls", {}), statistics.get("slots", {})
        self.method_slots[node_id] = statistics.get("method_slots", {})
        self.processes[node_id] = statistics.get("processes", ())
        own = [("", *each) for each in statistics.get("avoided", ())]
        self.avoided[node_id] = [*own, *map(tuple, client.get("avoided", ()))]

    def miss(self, node_id: str) -> None:
        """Remove the figures of a worker that did not answer, but keep its counters for the next difference."""
        for figures in (self._rates, self.waiting, self.running, self.slots, self.processes, self.oldest, self.avoided):
            figures.pop(node_id, None)
        self.method_slots.pop(node_id, None)

    def forget_all_but(self, node_ids: Iterable[str]) -> None:
        """Remove the workers that are no longer queried."""
        kept = set(node_ids)
        for gone in [node_id for node_id in (*self._last, *self.waiting) if node_id not in kept]:
            self._last.pop(gone, None)
            self.miss(gone)

    def forget_old_errors(self, now: float) -> None:
        """Remove the errors that are older than ``ERROR_WINDOW``."""
        while self._errors and self._errors[0][0] <= now - ERROR_WINDOW:
            self._errors.popleft()

    def recent_errors(self) -> Counter[tuple[str, int]]:
        """Return the number of failed calls by method and status, also of workers that have gone."""
        found = Counter[tuple[str, int]]()
        for _, errors in self._errors:
            found.update(errors)
        return found

    def load_of(self, member: MemberReport) -> int:
        """Return the calls on a member. Its gossiped load is rough, and has no number if it is full."""
        return max(member.load, sum(self.running.get(member.id, {}).values()))

    def has_rates(self, node_id: str) -> bool:
        """Return whether the rates of a worker are known, which takes two readings."""
        return node_id in self._rates

    def of_worker(self, node_id: str) -> Rates | None:
        """Return the rates of all calls of one worker; None if they are unknown."""
        services = self._rates.get(node_id)
        return None if services is None else sum(services.values(), Rates())

    def of_services(self) -> dict[str, Rates]:
        """Return the rates of each service, over all workers."""
        services: dict[str, Rates] = {}
        for worker in self._rates.values():
            for name, rates in worker.items():
                services[name] = services.get(name, Rates()) + rates
        return services


def _difference(last: MethodReport | None, counted: MethodReport) -> tuple[list[int], float, Counter[int]]:
    """Return the calls between two readings by duration, their mean position in the buckets, and the failed ones."""
    if last is None or sum(counted.durations) < sum(last.durations):
        last = MethodReport({}, [0] * len(counted.durations))
    durations = [max(0, now - then) for now, then in zip(_durations(counted), _durations(last), strict=True)]
    least, most = (sum(map(mul, durations, bounds)) for bounds in ((0.0, *DURATIONS), DURATIONS))
    seconds = counted.seconds - last.seconds  # 0 for an older node
    position = (seconds - least) / (most - least) if least < seconds <= most else 0.5
    return durations, position, _faults(counted) - _faults(last)


def _durations(counted: MethodReport) -> list[int]:
    """Return the calls in all buckets. An older node's calls above 30 seconds count as the next bucket."""
    known = [*counted.durations[:-1], *counted.longer] if counted.longer else counted.durations
    return known + [0] * (len(DURATIONS) + 1 - len(known))


def _faults(counted: MethodReport) -> Counter[int]:
    return Counter({status: count for status, count in counted.statuses.items() if status not in _NO_FAULT})
