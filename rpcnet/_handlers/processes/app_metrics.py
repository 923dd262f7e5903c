"""A Prometheus metric of the application, as a child process of the HTTP gateway pickles it for its parent.

A pickle names the module of its class, and after an upgrade the parent may be older than its children. So this class
must keep its module, its name and its fields; see ``__init__.py``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class Family(NamedTuple):
    """One metric with all its samples, which Prometheus calls a metric family."""

    name: str
    documentation: str
    type: str
    unit: str
    samples: Sequence[tuple[str, Mapping[str, str], float]]
    """The name, the labels and the value of each sample."""

    @classmethod
    def of(cls, metric: Any) -> Family:
        """Convert a ``prometheus_client.Metric``. Its ``_created`` samples are left out: they describe one process."""
        samples = [
            (sample.name, {str(name): str(value) for name, value in sample.labels.items()}, float(sample.value))
            for sample in metric.samples
            if sample.name != f"{metric.name}_created"
        ]
        return cls(metric.name, metric.documentation, metric.type, metric.unit, samples)

    @property
    def buckets(self) -> set[str]:
        """The upper bounds of the buckets, from the ``le`` labels; empty unless this is a histogram with samples."""
        return {labels["le"] for _, labels, _ in self.samples if "le" in labels and self.type == "histogram"}
