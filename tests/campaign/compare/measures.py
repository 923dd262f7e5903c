"""What is measured for each caller in a run, and how much more counts as clearly worse. Less is always better."""

from __future__ import annotations

import enum
from collections import Counter
from statistics import fmean

from campaign.compare.callers import Record
from campaign.compare.histories import Caller, History


class Measure(enum.Enum):
    FAILED = "good calls that fail"
    NEVER_RAN = "good calls that fail without a run"
    GOOD_RERUNS = "repeated runs of good jobs"
    INVALID_RERUNS = "repeated runs of invalid inputs"
    MEAN_WAIT = "mean seconds until a good result"
    DURATION = "seconds until the last response"
    BUSIEST = "percent of the good jobs that the busiest process runs"
    BEHIND = "good jobs that end after the very long one"


TIMES = {Measure.MEAN_WAIT, Measure.DURATION, Measure.BUSIEST, Measure.BEHIND}
"""The last two replace times for real processes, whose speed depends on the load of the machine."""
SLOWER = 1.2


def measure(history: History, caller: Caller, records: list[Record]) -> dict[Measure, float]:
    mine = [records[job.number] for job in caller.jobs]
    good = [records[job.number] for job in caller.jobs if job.is_valid]
    invalid = [records[job.number] for job in caller.jobs if not job.is_valid]
    served = [each for each in good if each.error is None]
    found: dict[Measure, float] = {
        Measure.FAILED: len(good) - len(served),
        Measure.NEVER_RAN: sum(each.error is not None and not each.places for each in good),
        Measure.GOOD_RERUNS: sum(len(each.places[1:]) for each in good),
        Measure.INVALID_RERUNS: sum(len(each.places[1:]) for each in invalid),
    }
    if history.kind == "processes":
        return found | _counts_for_times(history, caller, records)
    # An ordered scatter holds results back, which would hide when they were ready.
    waits = [((each.finished or 0) if caller.way == "ordered scatter" else each.answered) - each.due for each in served]
    found[Measure.MEAN_WAIT] = fmean(waits or [0])
    found[Measure.DURATION] = max(each.answered for each in mine) - min(each.due for each in mine)
    return found


def _counts_for_times(history: History, caller: Caller, records: list[Record]) -> dict[Measure, float]:
    good = [job for job in caller.jobs if job.is_valid]
    if caller.way == "one by one" or not good:
        return {}
    longest = max(good, key=lambda job: job.seconds)
    if longest.seconds > 5 * history.job_seconds:
        ends = [records[job.number].finished or 0 for job in good]
        return {Measure.BEHIND: sum(end > (records[longest.number].finished or 0) for end in ends)}
    runs = Counter(place for job in good for place in records[job.number].places)
    return {Measure.BUSIEST: 100 * max(runs.values(), default=0) / max(runs.total(), 1)}


def tolerated(history: History, what: Measure, released: float) -> float:
    """Return the highest value that is not clearly worse than that of the release."""
    if what in {Measure.MEAN_WAIT, Measure.DURATION}:
        # The order of the jobs shifts the end of a batch by one job. A further round trip or two is not clear harm.
        jobs = max(each.slowness for each in history.machines) if what is Measure.DURATION else 0.1
        return SLOWER * released + jobs * history.job_seconds + 4 * history.latency + 0.005
    if what is Measure.BEHIND:
        return released + len(history.machines)
    if what is Measure.BUSIEST:
        return released + 20
    return 1.1 * released + 0.3
