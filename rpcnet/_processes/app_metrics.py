"""Collects the application's own Prometheus metrics, and merges the metrics of several worker processes.

Each worker process has its own ``prometheus_client.REGISTRY``, but Prometheus scrapes only the node. So the processes
send their metrics as plain data, and the node merges them.

A ``Family`` is one metric as plain data: its name, its type and its samples.

The rules of this file:

* Counters, histograms and summaries are summed over all processes, including the processes that have ended. So they
  have the same names and labels as without worker processes, and never decrease.
* Any other value, such as a gauge, cannot be summed. It gets labels that name its process, and disappears when that
  process ends.
* If processes disagree about the type or the buckets of a metric, as after a reload, the metric starts again with the
  values of the newest process.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Mapping
from typing import Any

import trio

from rpcnet._handlers.processes.app_metrics import Family

log = logging.getLogger("rpcnet.node")
COLLECT_TIMEOUT = 3.0
"""Seconds; Prometheus waits for ten by default."""
_CUMULATIVE = ("counter", "histogram", "summary")


Part = tuple[Mapping[str, str] | None, Iterable[Family]]
"""The labels that name a process, and its metrics. If the labels are None, only the values that are summed count."""
_Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]
"""The values of one metric, by the name of the sample and its sorted labels."""


class AppMetrics:
    """Reads the metrics of this process in a thread, because a collector may block.

    Args:
        client_middleware: the client middleware of this process. If it includes ``ClientCalls``, the middleware that
            measures outgoing calls for Prometheus, then the metrics of that middleware are collected too.
    """

    def __init__(self, client_middleware: Iterable[object] = ()) -> None:
        self._client_middleware = client_middleware
        self._one_thread = trio.CapacityLimiter(1)

    async def collect(self) -> list[Any] | None:
        """Return the metric objects of ``prometheus_client``.

        Returns None if the application has not imported that library, or if collecting has failed. A failure is logged.
        """
        registry = getattr(sys.modules.get("prometheus_client"), "REGISTRY", None)
        if registry is None:
            return None
        try:
            with trio.fail_after(COLLECT_TIMEOUT):
                return client_metrics(self._client_middleware) + await trio.to_thread.run_sync(
                    lambda: list(registry.collect()), abandon_on_cancel=True, limiter=self._one_thread
                )
        except trio.TooSlowError:
            log.warning("the application's metrics were not collected within %g s", COLLECT_TIMEOUT)
        except Exception:
            log.exception("the application's metrics could not be collected")
        return None


def client_metrics(middleware: Iterable[Any]) -> list[Any]:
    """Return the metrics of the first ``ClientCalls`` in a list, without importing the extension that defines it."""
    for layer in middleware:
        if hasattr(layer, "_prometheus_metrics"):
            metrics: list[Any] = layer._prometheus_metrics()  # noqa: SLF001
            return metrics
    return []


def merged(parts: Iterable[Part]) -> list[Family]:
    """Merge the metrics of several processes. The parts must be ordered from the oldest process to the newest."""
    by_name: dict[str, tuple[Family, _Samples]] = {}
    for process_labels, families in parts:
        for family in families:
            if family.name not in by_name or _replaces(family, by_name[family.name][0]):
                by_name[family.name] = family, {}
            _, values = by_name[family.name]
            for name, labels, value in family.samples:
                is_quantile = family.type == "summary" and "quantile" in labels
                if family.type in _CUMULATIVE and not is_quantile:
                    key = name, tuple(sorted(labels.items()))
                    values[key] = values.get(key, 0.0) + value
                elif process_labels is not None:
                    key = name, tuple(sorted(_labelled(labels, process_labels).items()))
                    values[key] = value
    return [
        family._replace(samples=[(name, dict(labels), value) for (name, labels), value in values.items()])
        for family, values in by_name.values()
    ]


def _replaces(new: Family, old: Family) -> bool:
    """Return whether a newer process defines a metric differently, so that the values so far must be discarded."""
    if new.type != old.type:
        return True
    if not new.samples:
        return False  # Without samples, the buckets are unknown.
    return not old.samples or new.buckets != old.buckets


def _labelled(sample_labels: Mapping[str, str], process_labels: Mapping[str, str]) -> dict[str, str]:
    """Add the labels of a process to those of a sample. A name that the application already uses gets a prefix."""
    labels = dict(sample_labels)
    for name, value in process_labels.items():
        labels[f"rpcnet_{name}" if name in sample_labels else name] = value
    return labels
