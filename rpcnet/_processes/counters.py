"""Adds up the counters of worker processes, so that their node reports them as its own."""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import attrs

from rpcnet._core.calls.batch_meter import BatchStatistics
from rpcnet._services.loaded import LoadedStatistics

Batches = Mapping[str, BatchStatistics]
"""By method."""
Loaded = Mapping[str, LoadedStatistics]
"""By method."""
ClientCounts = Mapping[str, Any]
"""The fields of ``ClientStatistics`` as plain data; empty for a process without a client."""
_BY_KEY = ("waiting_calls", "reported_calls", "waiting_reasons")
_CLIENT_TOTALS = ("calls", "retries", "failures", "hedges", "hedges_won", "ejections", "shed", "cold")


def read_batches(reported: Mapping[str, Mapping[str, Any]]) -> Batches:
    """Return the statistics that a worker process has sent."""
    return {
        name: BatchStatistics(**{**fields, "sizes": tuple(fields["sizes"]), "waits": tuple(fields["waits"])})
        for name, fields in reported.items()
    }


def total_batches(running: Iterable[Batches], ended: Iterable[Batches]) -> Batches:
    """Return the sum of the statistics of batches; in processes that have ended, no calls wait."""
    parts = [(name, attrs.evolve(each, waiting=0)) for part in ended for name, each in part.items()]
    parts += [item for part in running for item in part.items()]
    found: dict[str, BatchStatistics] = {}
    for name, statistics in parts:
        found[name] = _sum(found[name], statistics) if name in found else statistics
    return found


def _sum(one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
    return BatchStatistics(
        sizes=tuple(map(operator.add, one.sizes, other.sizes)),
        calls=one.calls + other.calls,
        waits=tuple(map(operator.add, one.waits, other.waits)),
        wait_seconds=one.wait_seconds + other.wait_seconds,
        waiting=one.waiting + other.waiting,
    )


def total_loaded(running: Iterable[Loaded], ended: Iterable[Loaded]) -> Loaded:
    """Return the sum of the statistics of loaded values; processes that have ended hold no values and no calls."""
    parts = [item for part in running for item in part.items()]
    parts += [(name, attrs.evolve(each, items=0, waiting=0)) for part in ended for name, each in part.items()]
    found: dict[str, LoadedStatistics] = {}
    for name, statistics in parts:
        before = attrs.astuple(found.get(name, LoadedStatistics()))
        found[name] = LoadedStatistics(*map(operator.add, before, attrs.astuple(statistics)))
    return found


def total_client(running: Iterable[ClientCounts], ended: Iterable[ClientCounts]) -> ClientCounts:
    """Return the sum of the statistics of clients; of processes that have ended, only the cumulative counters count."""
    running = list(filter(None, running))
    every = [*running, *filter(None, ended)]
    per_node: dict[str, Counter[str]] = {}
    for part in running:
        for node_id, attempts in part["per_node"].items():
            per_node.setdefault(node_id, Counter()).update(attempts)
    return {
        **{name: sum(part[name] for part in every) for name in _CLIENT_TOTALS},
        **{name: sum(part[name] for part in running) for name in ("waiting", "warm")},
        "per_node": per_node,
        "ejected": tuple(dict.fromkeys(node_id for part in running for node_id in part["ejected"])),
        "avoided": tuple(dict.fromkeys(tuple(each) for part in running for each in part.get("avoided", ()))),
        **{name: dict(sum((Counter(part.get(name, {})) for part in running), Counter[str]())) for name in _BY_KEY},
    }
