"""The application's own metrics, those of ``prometheus_client.REGISTRY``, as plain data that a node can add up.

The rules of this file:

* Counters, histograms and summaries are the sum over all processes, including those that have ended. So they have the
  same names and labels as without worker processes, and never fall.
* Any other value belongs to one process. It gets labels that name that process, and ends with it.
* If processes differ in the type or the buckets of a metric, as after a reload, it begins again with the newest.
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
"""The labels of a process, or None if only its sums count, and its metrics."""


class AppMetrics:
    """Reads the metrics of this process in a thread, because a collector may block.

    Args:
        client_middleware: that of the process; if it has a ``ClientCalls``, its metrics are included.
    """

    def __init__(self, client_middleware: Iterable[object] = ()) -> None:
        self._client_middleware = client_middleware
        self._one_thread = trio.CapacityLimiter(1)

    async def collect(self) -> list[Any] | None:
        """Return the objects of ``prometheus_client``; None if it is not imported, or has failed, which is logged."""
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
    return next((each._prometheus_metrics() for each in middleware if hasattr(each, "_prometheus_metrics")), [])  # noqa: SLF001


def merged(parts: Iterable[Part]) -> list[Family]:
    """Return the metrics of several processes together, given the oldest process first."""
    found: dict[str, tuple[Family, dict[tuple[str, tuple[tuple[str, str], ...]], float]]] = {}
    for of_process, families in parts:
        for family in families:
            if family.name not in found or _replaces(family, found[family.name][0]):
                found[family.name] = family, {}
            values = found[family.name][1]
            for name, labels, value in family.samples:
                if family.type in _CUMULATIVE and not (family.type == "summary" and "quantile" in labels):
                    key = name, tuple(sorted(labels.items()))
                    values[key] = values.get(key, 0.0) + value
                elif of_process is not None:
                    values[name, tuple(sorted(_labelled(labels, of_process).items()))] = value
    return [
        family._replace(samples=[(name, dict(labels), value) for (name, labels), value in values.items()])
        for family, values in found.values()
    ]


def _replaces(new: Family, old: Family) -> bool:
    return new.type != old.type or (bool(new.samples) and (not old.samples or new.buckets != old.buckets))


def _labelled(own: Mapping[str, str], of_process: Mapping[str, str]) -> dict[str, str]:
    return {**own, **{f"rpcnet_{name}" if name in own else name: value for name, value in of_process.items()}}
