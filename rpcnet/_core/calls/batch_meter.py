"""Counters of a batched method: the sizes of its batches, and how long calls waited for them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

import attrs

from rpcnet._util.by_fields import ByFields

from .call_meter import SHORT_DURATIONS

BATCH_SIZES = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)
"""The upper bounds of the histogram buckets for sizes; the last bucket has none."""


@attrs.frozen(eq=False, repr=False)
class BatchStatistics(ByFields):
    """The batches of one method that have started."""

    sizes: tuple[int, ...]
    """How many batches had at most 1, 2, 4 and so on up to 1,024 calls, and how many had more."""
    calls: int
    """The calls in all of these batches."""
    waits: tuple[int, ...]
    """How many calls waited for a time in each bucket; the buckets are the ones for durations of calls, up to 30 s."""
    wait_seconds: float
    """The total time that calls waited for their batches."""
    waiting: int
    """The calls that wait now."""

    @property
    def batches(self) -> int:
        """The number of batches."""
        return sum(self.sizes)


class BatchMeter:
    """Counts the batches of one method."""

    def __init__(self) -> None:
        self._sizes = [0] * (len(BATCH_SIZES) + 1)
        self._waits = [0] * (len(SHORT_DURATIONS) + 1)
        self._seconds = 0.0

    def record(self, waits: Sequence[float]) -> None:
        """Count a batch, given the seconds that each of its calls has waited."""
        self._sizes[bisect_left(BATCH_SIZES, len(waits))] += 1
        self._seconds += sum(waits)
        for seconds in waits:
            self._waits[bisect_left(SHORT_DURATIONS, seconds)] += 1

    def statistics(self, waiting: int) -> BatchStatistics:
        """Return the counters, given the number of calls that wait."""
        return BatchStatistics(tuple(self._sizes), sum(self._waits), tuple(self._waits), self._seconds, waiting)
