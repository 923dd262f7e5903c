"""Calls per second, errors and durations, from counters that only increase.

The rules of this file:

* Each worker counts its own calls. Recent activity is the difference between two readings of the same counter; a
  counter that has decreased belongs to a restarted node.
* Durations are counted in buckets, so those of many workers can be added. A quantile is interpolated within its bucket,
  as if the calls were spread evenly there.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Self

import attrs

from rpcnet._builtin.admin_contract import MethodReport
from rpcnet._core.calls.call_meter import DURATIONS
from rpcnet.errors import Status

_NO_FAULT = (Status.OK, Status.CANCELLED)  # cancelling a call is not an error


@attrs.frozen
class Rates:
    """Rates of some calls, per second."""

    durations: tuple[float, ...] = (0.0,) * (len(DURATIONS) + 1)
    """Finished calls, by the buckets of ``DURATIONS``."""
    errors: float = 0.0
    """Calls that failed."""

    @property
    def calls(self) -> float:
        """All finished calls."""
        return sum(self.durations)

    def __add__(self, other: Self) -> Rates:
        """Return the sum of both."""
        both = zip(self.durations, other.durations, strict=True)
        return Rates(tuple([mine + its for mine, its in both]), self.errors + other.errors)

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
                return start + (DURATIONS[number] - start) * wanted / calls
            wanted -= calls
        return DURATIONS[-1]

    def row(self) -> list[float | None]:
        """Return calls per second, the median and the 99th percentile in seconds, and errors per second."""
        return [rounded(value) for value in (self.calls, self.quantile(0.5), self.quantile(0.99), self.errors)]


def rounded(value: float | None) -> float | None:
    """Round a number to three digits, so that invisible changes are not sent."""
    return None if value is None else float(f"{value:.3g}")


@attrs.define(eq=False)
class CallBook:
    """The calls of all queried workers, by service."""

    _last: dict[str, tuple[float, Mapping[str, MethodReport]]] = attrs.field(factory=dict, init=False)
    _rates: dict[str, dict[str, Rates]] = attrs.field(factory=dict, init=False)

    def take(self, node_id: str, counted: Mapping[str, MethodReport], now: float) -> None:
        """Store the counters of a worker since its start, by method."""
        last = self._last.get(node_id)
        self._last[node_id] = (now, counted)
        if last is None or now <= last[0]:
            return
        services: dict[str, Rates] = {}
        for name, method in counted.items():
            service = name.rpartition(".")[0] or name
            rates = _rates(last[1].get(name), method, now - last[0])
            services[service] = services.get(service, Rates()) + rates
        self._rates[node_id] = services

    def forget_all_but(self, node_ids: Iterable[str]) -> None:
        """Remove the workers that are no longer queried."""
        kept = set(node_ids)
        for gone in [node_id for node_id in self._last if node_id not in kept]:
            del self._last[gone]
            self._rates.pop(gone, None)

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


def _rates(last: MethodReport | None, counted: MethodReport, seconds: float) -> Rates:
    if last is None or sum(counted.durations) < sum(last.durations):
        last = MethodReport({}, [0] * len(counted.durations))
    durations = [max(0, now - then) / seconds for now, then in zip(counted.durations, last.durations, strict=True)]
    return Rates(tuple(durations), max(0, _faults(counted) - _faults(last)) / seconds)


def _faults(counted: MethodReport) -> int:
    return sum(count for status, count in counted.statuses.items() if status not in _NO_FAULT)
