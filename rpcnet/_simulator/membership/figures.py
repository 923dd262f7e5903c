"""The names of what the membership simulator measures, and the statistics that it computes.

A run yields any number of *samples* for each *measure* in the table below; ``measures.py`` computes them. The samples
of all runs are pooled before a *statistic* is computed. A *figure* names a measure and a statistic: ``all_know.p95``.

===================== =================================================================================================
``all_know``          per node that crashes, is killed or leaves: seconds until every live node knows it, and no longer
                      changes its mind
``known``             the same, but with one sample for each live node
``false_deaths``      per run: how many times a node was wrongly declared failed
``failed_leavers``    per run: how many nodes that said goodbye were listed as failed by any other
``suspicions``        per run: suspicions per node and minute, each counted once, however many nodes heard of it
``datagrams``         per run: datagrams sent per node and second
``bytes``             per run: bytes sent per node and second, including headers, streams and handshakes
``stream_bytes``      per run: the part of these bytes that was sent over streams
``spread``            per change of tags and live node: seconds until the node lists the change
``separate``          per partition: seconds until every node lists all nodes of the other sides as failed
``minority``          per partition: seconds until every node outside the largest side reports being in a minority
``healed``            per partition: seconds from its end until every live node lists every other one as alive
``complete``          per restart of all, and for nodes that start joining: seconds from the last start until every
                      node lists every other one as alive, with its new boot id
``link_degraded``     per one-way block: 1 if a node reported the link as degraded, 0 if not
``degraded``          per busy loop: 1 if the node reported itself as degraded, 0 if not
===================== =================================================================================================

A node's *boot id* counts its starts. Events that did not happen during the run count as infinite. The statistics are
``p50``, ``p95``, ``p99``, ``p9999``, ``mean``, ``max``, ``min`` and ``sum``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

MEASURES = (
    "all_know",
    "known",
    "false_deaths",
    "failed_leavers",
    "suspicions",
    "datagrams",
    "bytes",
    "stream_bytes",
    "spread",
    "separate",
    "minority",
    "healed",
    "complete",
    "link_degraded",
    "degraded",
)


def _quantile(q: float) -> Callable[[Sequence[float]], float]:
    """Return a function that computes a quantile by nearest rank."""

    def at(samples: Sequence[float]) -> float:
        return sorted(samples)[max(0, math.ceil(q * len(samples)) - 1)]

    return at


STATISTICS: Mapping[str, Callable[[Sequence[float]], float]] = {
    "p50": _quantile(0.5),
    "p95": _quantile(0.95),
    "p99": _quantile(0.99),
    "p9999": _quantile(0.9999),
    "mean": lambda samples: math.fsum(samples) / len(samples),
    "max": max,
    "min": min,
    "sum": math.fsum,
}


def statistic(name: str, samples: Mapping[str, Sequence[float]]) -> float:
    """Return a statistic by a name like ``"all_know.p95"``; NaN without samples."""
    measured, _, kind = name.partition(".")
    values = samples.get(measured, ())
    return STATISTICS[kind](values) if values else math.nan


def is_figure(name: str) -> bool:
    """Return whether a name refers to an existing measure and statistic."""
    measured, _, kind = name.partition(".")
    return measured in MEASURES and kind in STATISTICS
