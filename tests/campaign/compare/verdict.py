"""The three checks by which a candidate is compared with a release. None has exceptions.

1. No run has a wrong value, a forbidden repetition, a call without a response, or a crash.
2. A fixed farm loses no more jobs than on the release, beyond the spread of that, and takes at most a fifth more time
   and runs.
3. All random histories together lose at most a tenth more calls, and take at most a tenth more time.

Placement is random, so a release is worse than itself in some small histories. A single one therefore proves nothing.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import fmean, geometric_mean
from typing import NamedTuple

import attrs

from campaign.compare.callers import Record, right_value
from campaign.compare.histories import Caller, History
from campaign.compare.versions import Outcome, Version

RUNS_OF_A_FARM = 3
FARM_LIMIT, TOTAL_LIMIT = 1.2, 1.1
LEAST_SPREAD = 0.9
"""A few runs may agree by chance. One more lost job in each run still counts."""
DEFAULT_ATTEMPTS = 3
SHORTEST = 0.001
"""Seconds to which times are rounded up, so that they have a ratio. The histories of a gateway measure none."""


class Figures(NamedTuple):
    """The cost of a history. Less is better."""

    lost: float
    """The valid jobs that have failed."""
    seconds: float
    """The geometric mean of the callers."""
    runs: float

    @classmethod
    def of(cls, history: History, outcomes: Sequence[Outcome]) -> Figures:
        """Return the means of some runs."""
        runs = [each.records for each in outcomes]
        return cls(
            fmean(sum(job.is_valid and run[job.number].error is not None for job in history.jobs) for run in runs),
            geometric_mean(max(_seconds(caller, run), SHORTEST) for run in runs for caller in history.callers),
            fmean(sum(len(each.places) for each in run) for run in runs),
        )


def _seconds(caller: Caller, records: list[Record]) -> float:
    """Return the length of a batch. A schedule fixes that, so its mean response time counts instead."""
    own = [records[job.number] for job in caller.jobs]
    if caller.way == "on schedule":
        return fmean(each.answered - each.due for each in own)
    return max(each.answered for each in own) - min(each.due for each in own)


@attrs.frozen
class Comparison:
    """The runs of one history on both versions. It has no figures if one has crashed."""

    history: History
    released: list[Outcome]
    candidate: list[Outcome]

    @property
    def before(self) -> Figures:
        return Figures.of(self.history, self.released)

    @property
    def after(self) -> Figures:
        return Figures.of(self.history, self.candidate)

    @property
    def slowdown(self) -> float:
        return self.after.seconds / self.before.seconds

    def __str__(self) -> str:
        """Return the figures of the release and of the candidate."""
        figures = zip(Figures._fields, self.before, self.after, strict=True)
        return ", ".join(f"{name} {before:.4g} -> {after:.4g}" for name, before, after in figures)


def compare(history: History, release: Version, candidate: Version, runs: int = 1) -> Comparison:
    """Play a history on both versions concurrently, so that real processes meet the same load."""
    engine = os.environ.get("RPCNET_ENGINE") or ("native" if release.is_native and candidate.is_native else "aioquic")

    def play(version: Version) -> list[Outcome]:
        return [version.play(history, run, engine) for run in range(runs)]

    with ThreadPoolExecutor(1) as thread:
        released = thread.submit(play, release)
        return Comparison(history, candidate=play(candidate), released=released.result())


def check_guarantees(comparison: Comparison) -> list[str]:
    """Return the first violations of the first check."""
    pairs = zip(comparison.released, comparison.candidate, strict=True)
    return [text for pair in pairs for text in _violations(comparison.history, *pair)][:3]


def _violations(history: History, released: Outcome, candidate: Outcome) -> Iterator[str]:
    if released.crash or candidate.crash:
        yield f"the {'candidate' if candidate.crash else 'release'} crashes:\n{candidate.crash or released.crash}"
        return
    attempts = (history.max_attempts or DEFAULT_ATTEMPTS) if history.is_idempotent else 1
    for caller in history.callers:
        for job in caller.jobs:
            before, record = released.records[job.number], candidate.records[job.number]
            if history.kind == "gateway":  # nothing is random there
                values, most_runs = {before.value}, max(len(before.places), 1)
            else:
                values, most_runs = {None, right_value(caller, job)}, attempts
            if record.value not in values:
                yield f"job {job.number} has a wrong value: {record.value or record.error}"
            if len(record.places) > most_runs:
                yield f"job {job.number} runs {len(record.places)} times"
            if record.error == "no response":
                yield f"job {job.number} gets no response"


def check_farm(comparison: Comparison) -> list[str]:
    """Return the violations of the first check, or else of the second."""
    if violations := check_guarantees(comparison):
        return violations
    before, losses = comparison.before, [Figures.of(comparison.history, [each]).lost for each in comparison.released]
    spread = max(max(losses) - min(losses), LEAST_SPREAD)
    limits = Figures(before.lost + spread, FARM_LIMIT * before.seconds, FARM_LIMIT * before.runs)
    figures = zip(Figures._fields, comparison.after, limits, strict=True)
    return [f"{name}: {value:.4g} is more than {limit:.4g}" for name, value, limit in figures if value > limit]


class Totals(NamedTuple):
    """The figures of the third check."""

    lost_before: float
    lost_after: float
    slowdown: float

    @classmethod
    def of(cls, comparisons: Sequence[Comparison]) -> Totals:
        return cls(
            sum(each.before.lost for each in comparisons),
            sum(each.after.lost for each in comparisons),
            geometric_mean([each.slowdown for each in comparisons if each.history.kind != "gateway"] or [1]),
        )

    @property
    def are_acceptable(self) -> bool:
        return self.lost_after <= TOTAL_LIMIT * self.lost_before and self.slowdown <= TOTAL_LIMIT
