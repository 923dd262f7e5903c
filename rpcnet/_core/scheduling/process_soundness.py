"""Which worker processes get the jobs of one method, given how their earlier jobs have ended.

A broken process fails in milliseconds, so it is always the one with a free slot. The rules of this file:

* A process is *sound* unless its last job has failed. A later job that has run twice as long also makes it sound. An
  earlier one may have begun before the process broke, so even its success only makes up for one failure.
* One that is not sound pauses while another is, or has failed less often in a row: one bad input there must not end
  the pause. The first failure is free. The pause then starts at the duration of a failure, and doubles.
* A failed job that comes again goes to a sound process that it has not tried, or else to the untried one with the
  latest success.
* A job that fails in a second process is a bad input, and prolongs no pause. Jobs that fail together count once.
* A process is known by its index, because its successor has the same device. But a single crash does not keep a job
  from the successor.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rpcnet._util.bounded_dict import BoundedDict

LONGEST_PAUSE = 30.0
_SHORTEST_FAILURE = 0.05
"""Seconds; the duration of a quicker one is mostly noise."""
_MAX_FAILED_JOBS, _MAX_IN_A_ROW = 1024, 32


class _Failures(NamedTuple):
    in_a_row: int
    seconds: float
    at: float

    @property
    def paused_until(self) -> float:
        return self.at + min(self.seconds * ((1 << self.in_a_row - 1) - 1), LONGEST_PAUSE)


class ProcessSoundness:
    """The outcomes of one method in the processes of a pool. A job is a checksum, or None if it is never repeated."""

    def __init__(self) -> None:
        self.failures: dict[int, _Failures] = {}
        """The processes whose last job has failed."""
        self.tried: BoundedDict[int | None, tuple[int, ...]] = BoundedDict(_MAX_FAILED_JOBS)
        """The processes in which each job has failed."""
        self._succeeded_at: dict[int, float] = {}

    def on_success(self, index: int, job: int | None, start: float, now: float) -> None:
        """Record a result."""
        if (last := self.failures.pop(index, None)) and start < last.at and last.in_a_row > 1:
            self.failures[index] = last._replace(in_a_row=last.in_a_row - 1)
        self.tried.pop(job, None)
        self._succeeded_at[index] = now

    def on_failure(self, index: int, job: int | None, start: float, now: float, *, is_crash: bool = False) -> int:
        """Record a failure; return how many in a row now count against the process, or 0 if this one does not."""
        tried, last = self.tried.get(job, ()), self.failures.get(index, _Failures(0, 0.0, -math.inf))
        is_bad_input = bool(tried) and index not in tried
        if is_bad_input and len(tried) == 1 and (first := self.failures.get(tried[0])):
            self.failures[tried[0]] = first._replace(in_a_row=max(first.in_a_row - 1, 1))
        if job is not None and index not in tried and (last.in_a_row or not is_crash):
            self.tried.renew(job, (*tried, index))
        if start < last.at or (is_bad_input and last.in_a_row):
            return 0
        count = min(last.in_a_row + 1, _MAX_IN_A_ROW)
        self.failures[index] = _Failures(count, max(now - start, _SHORTEST_FAILURE), now)
        return count

    def barred(self, starts: Mapping[int, Sequence[float]], job: int | None, now: float) -> list[int]:
        """Return the processes that must not get a job now; never all of them.

        Args:
            starts: for each process that is worth waiting for, when its running jobs began.
            job: the job.
            now: the time.
        """
        counts = dict.fromkeys(starts, 0)
        for index, last in self.failures.items():
            if index in starts and not any(last.at <= start < now - 2 * last.seconds for start in starts[index]):
                counts[index] = last.in_a_row
        if job in self.tried and (untried := [index for index in starts if index not in self.tried[job]]):
            best = max(untried, key=lambda index: (self._succeeded_at.get(index, -math.inf), -counts[index]))
            chosen = {index for index in untried if not counts[index]} or {best}
            return [index for index in starts if index not in chosen]
        least = min(counts.values(), default=0)
        return [index for index, count in counts.items() if count > least and now < self.failures[index].paused_until]
