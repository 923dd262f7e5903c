"""Collects the application's own Prometheus metrics, and merges the metrics of several worker processes.

Each worker process has its own ``prometheus_client.REGISTRY``, but Prometheus scrapes only the node. So the processes
send their metrics as plain data, and the node merges them.

A ``Family`` is one metric as plain data: its name, its type and its samples.

The rules of this file:

* The library's own counters, histograms and summaries are summed over all processes, including the processes that
  have ended. So they have the same names and labels as without worker processes, and never decrease.
* Any other value cannot be summed. It gets labels that name its process, and disappears when that process ends. That
  applies to gauges, and to every value of a custom collector, which may report the same total in each process.
* If processes disagree about the type or the buckets of a metric, as after a reload, the metric starts again with the
  values of the newest process.
* A *collector* is an entry of a registry, such as a gauge with a function. If it raises or hangs, only its own metrics
  are left out. Its summed values are repeated from its last success, because Prometheus takes a lower sum for a reset.
* Collectors may share a database connection, so they are read one after another, unless one of them hangs.
"""

from __future__ import annotations

import copy
import logging
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

import trio

from rpcnet._handlers.processes.app_metrics import Family

log = logging.getLogger("rpcnet.node")
COLLECT_TIMEOUT = 3.0
"""Seconds; Prometheus waits for ten by default."""
_SECOND_PASS_TIMEOUT = 0.5
"""Seconds for the collectors that were queued behind a hanging collector, and for those that are known to be slow."""
_LOG_INTERVAL = 600.0
"""The minimum number of seconds between two log records about the same collector."""
_CUMULATIVE = ("counter", "histogram", "summary")
_OF_ONE_PROCESS = ("Counter", "Histogram", "Summary", "ProcessCollector", "GCCollector")
"""The collectors of ``prometheus_client`` whose counts are known to describe only their own process."""
_NOT_SUMMED = "rpcnet_not_summed"
"""The label with which a worker process marks the samples of a custom collector for its node. Its value is empty."""


Part = tuple[Mapping[str, str] | None, Iterable[Family]]
"""The labels that name a process, and its metrics. If the labels are None, only the values that are summed count."""
_Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]
"""The values of one metric, by the name of the sample and its sorted labels."""


class AppMetrics:
    """Reads the metrics of this process in a thread, because a collector may block.

    Args:
        client_middleware: the client middleware of this process. If it includes ``ClientCalls``, the middleware that
            measures outgoing calls for Prometheus, then the metrics of that middleware are collected too.
        is_merged: whether the metrics will be merged with those of other processes.
    """

    def __init__(self, client_middleware: Iterable[object] = (), *, is_merged: bool = False) -> None:
        self._client_middleware = client_middleware
        self._is_merged = is_merged
        self._reader = RegistryReader()

    async def collect(self) -> list[Any] | None:
        """Return the metric objects of ``prometheus_client``; None if the application has not imported that library."""
        registry = getattr(sys.modules.get("prometheus_client"), "REGISTRY", None)
        if registry is None:
            return None
        collected = await self._reader.collect_in_thread(registry, is_merged=self._is_merged)
        return client_metrics(self._client_middleware) + collected


class RegistryReader:
    """Reads each collector of a registry separately. The registry's own ``collect`` would end at the first error."""

    def __init__(self) -> None:
        self._sources: dict[Any, _Source] = {}
        """The state of each registered collector."""
        self._one_scrape = trio.Lock()

    def collect_here(self, registry: Any, *, required: type) -> list[Any]:
        """Return the metrics, read in the current thread. An error of a collector of the class ``required`` escapes."""
        metrics: list[Any] = []
        for source in self._begin_scrape(registry):
            if isinstance(source.collector, required):
                metrics += source.collect()
            else:
                source.read()
                metrics += source.report()
        return metrics

    async def collect_in_thread(self, registry: Any, *, is_merged: bool = False) -> list[Any]:
        """Return the metrics that another thread can read in time. A checkpoint."""
        async with self._one_scrape:
            sources = self._begin_scrape(registry)
            punctual = [source for source in sources if not source.is_slow]
            slow = [source for source in sources if source.is_slow]
            # The slow collectors take turns at being first, so that each can show that it has recovered.
            slow.sort(key=lambda source: source.started_at)
            unread = await _read_in_thread(punctual, COLLECT_TIMEOUT)
            if unread or slow:
                await _read_in_thread(unread + slow, _SECOND_PASS_TIMEOUT)
            return [metric for source in sources for metric in source.report(is_merged=is_merged)]

    def _begin_scrape(self, registry: Any) -> list[_Source]:
        """Return a source for each collector that is registered now, and mark its metrics as out of date."""
        known = self._sources
        self._sources = {collector: known.get(collector) or _Source(collector) for collector in _collectors(registry)}
        for source in self._sources.values():
            source.is_current = False
        return list(self._sources.values())


class _Source:
    """One collector, and the result of its last successful read."""

    def __init__(self, collector: Any) -> None:
        self.collector = collector
        library = sys.modules["prometheus_client"]
        self._is_custom = not isinstance(collector, tuple(getattr(library, name) for name in _OF_ONE_PROCESS))
        self.is_current = False
        """Whether a read has succeeded since the start of this scrape."""
        self.is_slow = False
        """Whether the last finished read took longer than a scrape waits."""
        self.started_at = -math.inf
        """When the latest read began."""
        self._metrics: list[Any] = []
        self._reading = threading.Lock()
        self._logged_at = -math.inf

    def collect(self) -> list[Any]:
        """Call the collector, and return its metrics."""
        return list(self.collector.collect())

    def read(self) -> None:
        """Call the collector, and keep its metrics or log its error. A collector that still hangs is not called."""
        # The thread of an earlier scrape may still be in the collector. It only hangs if it has used up its time.
        patience = max(self.started_at + COLLECT_TIMEOUT - time.monotonic(), 0)
        if not self._reading.acquire(timeout=patience):
            return
        self.started_at = time.monotonic()
        try:
            metrics = self.collect()
            for metric in metrics:
                Family.of(metric)  # This raises if a value is not a number, which would later fail the whole scrape.
            self._metrics = metrics
            self.is_current = True
        except Exception as error:  # noqa: BLE001 - the other collectors must still be read
            self._log(logging.ERROR, "has failed", error)
        finally:
            self.is_slow = time.monotonic() - self.started_at > COLLECT_TIMEOUT
            self._reading.release()

    def report(self, *, is_merged: bool = False) -> list[Any]:
        """Return the metrics for this scrape. If the collector has not delivered any, repeat its last summed values."""
        if self.is_current:
            return [_marked(metric) for metric in self._metrics] if is_merged and self._is_custom else self._metrics
        if self._reading.locked():
            self._log(logging.WARNING, "has not returned in time")
        if self._is_custom:
            return []
        return [_summed_part(metric) for metric in self._metrics if metric.type in _CUMULATIVE]

    def _log(self, level: int, problem: str, error: Exception | None = None) -> None:
        now = time.monotonic()
        if now >= self._logged_at + _LOG_INTERVAL:
            self._logged_at = now
            log.log(level, "the collector %r %s, so its metrics are left out", self.collector, problem, exc_info=error)


async def _read_in_thread(sources: list[_Source], seconds: float) -> list[_Source]:
    """Read sources in a new thread for at most so many seconds, and return the sources that it has not reached."""
    queue = deque(sources)

    def read_all() -> None:
        while True:
            try:
                source = queue.popleft()
            except IndexError:
                return
            source.read()

    try:
        with trio.move_on_after(seconds):
            # The number of threads needs no limit, because each collector can block only one thread.
            await trio.to_thread.run_sync(read_all, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))
        return list(queue)
    finally:
        queue.clear()  # An abandoned thread ends after its current collector.


def _collectors(registry: Any) -> list[Any]:
    """Return collectors that together yield the metrics of a registry.

    ``prometheus_client`` has no public way to list them. Without its private table, or if a subclass collects in its
    own way, the whole registry counts as one collector.
    """
    library = sys.modules["prometheus_client"]
    is_plain = getattr(registry.collect, "__func__", None) is library.CollectorRegistry.collect
    table = getattr(registry, "_collector_to_names", None)
    if not is_plain or table is None:
        return [registry]
    return [_TargetInfo(registry), *table]


class _TargetInfo:
    """Collects the only metric that a registry yields by itself, from the labels of ``set_target_info``."""

    def __init__(self, registry: Any) -> None:
        self._registry = registry

    def collect(self) -> list[Any]:
        labels = self._registry.get_target_info()
        if not labels:
            return []
        metric = sys.modules["prometheus_client"].Metric("target", "Target metadata", "info")
        metric.add_sample("target_info", labels, 1)
        return [metric]


def _is_summed(metric_type: str, labels: Mapping[str, str]) -> bool:
    """Return whether the values of a sample in several processes can be added up."""
    is_quantile = metric_type == "summary" and "quantile" in labels
    return metric_type in _CUMULATIVE and not is_quantile and _NOT_SUMMED not in labels


def _marked(metric: Any) -> Any:
    """Return a copy of a metric object whose samples are not summed."""
    marked = copy.copy(metric)
    if metric.type in _CUMULATIVE:
        marked.samples = [sample._replace(labels={**sample.labels, _NOT_SUMMED: ""}) for sample in metric.samples]
    return marked


def _summed_part(metric: Any) -> Any:
    """Return a copy of a metric object with only the samples that are summed."""
    part = copy.copy(metric)
    part.samples = [sample for sample in metric.samples if _is_summed(metric.type, sample.labels)]
    return part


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
                if _is_summed(family.type, labels):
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
    labels = {name: value for name, value in sample_labels.items() if name != _NOT_SUMMED}
    for name, value in process_labels.items():
        labels[f"rpcnet_{name}" if name in sample_labels else name] = value
    return labels
