"""A metric, as a child of the gateway sends it to its parent. See ``__init__.py`` for why it is here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class Family(NamedTuple):
    """One metric."""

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
        """The upper bounds of a histogram that has samples."""
        return {labels["le"] for _, labels, _ in self.samples if "le" in labels and self.type == "histogram"}
