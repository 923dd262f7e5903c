"""Adds up the counters of worker processes, so that their node reports the totals as its own.

Each function takes the statistics of the running processes and of the processes that have ended. Cumulative counters
include both, so that they never decrease. Current values, such as the number of waiting calls, only include the running
processes.
"""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import attrs

from rpcnet._core.calls.batch_meter import BatchStatistics
from rpcnet._services.loaded import LoadedStatistics

Batches = Mapping[str, BatchStatistics]
"""The statistics of ``@batched`` methods, by the name of the method."""
Loaded = Mapping[str, LoadedStatistics]
"""The statistics of ``@loaded`` methods, which load and cache costly values such as models, by method name."""
ClientCounts = Mapping[str, Any]
"""The fields of ``ClientStatistics`` as plain data; empty for a process without a client."""
_BY_KEY = ("waiting_calls", "reported_calls", "waiting_reasons")
"""The fields of ``ClientStatistics`` that are mappings of current counts."""
_CLIENT_TOTALS = ("calls", "retries", "failures", "hedges", "hedges_won", "ejections", "shed", "cold", "spill_overs")
"""The fields of ``ClientStatistics`` that are cumulative."""


def read_batches(reported: Mapping[str, Mapping[str, Any]]) -> Batches:
    """Return the statistics that a worker process has sent."""
    return {
        name: BatchStatistics(**{**fields, "sizes": tuple(fields["sizes"]), "waits": tuple(fields["waits"])})
        for name, fields in reported.items()
    }


def total_batches(running: Iterable[Batches], ended: Iterable[Batches]) -> Batches:
    """Return the sum of the statistics of batches; in processes that have ended, no calls wait."""
    parts = [(name, attrs.evolve(statistics, waiting=0)) for part in ended for name, statistics in part.items()]
    parts += [item for part in running for item in part.items()]
    totals: dict[str, BatchStatistics] = {}
    for name, statistics in parts:
        totals[name] = _sum(totals[name], statistics) if name in totals else statistics
    return totals


def _sum(first: BatchStatistics, second: BatchStatistics) -> BatchStatistics:
    return BatchStatistics(
        sizes=tuple(map(operator.add, first.sizes, second.sizes)),
        calls=first.calls + second.calls,
        waits=tuple(map(operator.add, first.waits, second.waits)),
        wait_seconds=first.wait_seconds + second.wait_seconds,
        waiting=first.waiting + second.waiting,
    )


def total_loaded(running: Iterable[Loaded], ended: Iterable[Loaded]) -> Loaded:
    """Return the sum of the statistics of loaded values; processes that have ended hold no values and no calls."""
    parts = [item for part in running for item in part.items()]
    parts += [
        (name, attrs.evolve(statistics, items=0, waiting=0)) for part in ended for name, statistics in part.items()
    ]
    totals: dict[str, LoadedStatistics] = {}
    for name, statistics in parts:
        before = attrs.astuple(totals.get(name, LoadedStatistics()))
        totals[name] = LoadedStatistics(*map(operator.add, before, attrs.astuple(statistics)))
    return totals


def total_client(running: Iterable[ClientCounts], ended: Iterable[ClientCounts]) -> ClientCounts:
    """Return the sum of the statistics of clients; of processes that have ended, only the cumulative counters count."""
    running = [part for part in running if part]
    running_and_ended = running + [part for part in ended if part]
    totals: dict[str, Any] = {}
    for name in _CLIENT_TOTALS:
        totals[name] = sum(part[name] for part in running_and_ended)
    for name in ("waiting", "warm"):
        totals[name] = sum(part[name] for part in running)

    per_node: dict[str, Counter[str]] = {}
    for part in running:
        for node_id, attempts in part["per_node"].items():
            per_node.setdefault(node_id, Counter()).update(attempts)
    totals["per_node"] = per_node

    # `dict.fromkeys` removes duplicates, and keeps the order.
    totals["ejected"] = tuple(dict.fromkeys(node_id for part in running for node_id in part["ejected"]))
    totals["avoided"] = tuple(dict.fromkeys(tuple(entry) for part in running for entry in part.get("avoided", ())))
    for name in _BY_KEY:
        counts = Counter[str]()
        for part in running:
            counts += Counter(part.get(name, {}))
        totals[name] = dict(counts)
    return totals
