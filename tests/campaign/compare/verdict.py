"""Decide whether the candidate is worse than the release in a history.

The rules of this file:

* Another value, a second run of a job that is not idempotent, and a crash count the first time.
* Placement is random, so any other difference is only a suspicion, and the history is repeated with other simulation
  seeds. The suspicion ends as soon as the means are close.
* It is confirmed if each of the first runs of the candidate is clearly worse than each of the release, or if the
  Mann-Whitney test rules out chance. It also ends if that test shows no trend.
* A caller that loses clearly fewer good calls may wait longer, and its jobs may run more often. No other caller may.
* A suspicion that has outlasted the first runs also ends if the release is as bad in a control; see ``controls.py``.
  That excuses no repeated runs, and nothing with real processes, which are too noisy.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import fmean

import attrs

from campaign.compare.controls import CONTROLS
from campaign.compare.histories import History
from campaign.compare.intended import CHANGES, Change
from campaign.compare.measures import TIMES, Measure, measure, tolerated
from campaign.compare.versions import RELEASES, Outcome, Version

FIRST_RUNS, MOST_RUNS = 5, 16
TREND, PROOF = 1.0, 3.2
"""In standard deviations. Chance exceeds the second once in 1,500 tests."""
REAL_RUNS = 3
"""For real processes, which take seconds. Only a clear difference in all of them counts."""


@attrs.frozen
class Figures:
    """One measure of one caller, in each run."""

    caller: int
    what: Measure
    released: list[float]
    candidate: list[float]
    expected: list[float]
    """The values of the release after the most costly intended change."""

    def __str__(self) -> str:
        """Return the means, and the ranges if the runs differ."""
        intended = f" (intended: {fmean(self.expected):.3g})" if self.expected != self.released else ""
        return f"caller {self.caller}, {self.what.value}: {_span(self.released)}{intended} -> {_span(self.candidate)}"

    @property
    def evidence(self) -> float:
        """By how many standard deviations the ranks of the candidate's runs are too high."""
        values, runs = self.candidate + self.expected, len(self.candidate)
        ranks = [sum((value > other) - (value < other) for other in values) for value in values]
        deviation = math.sqrt(fmean(rank**2 for rank in ranks) * runs**2 / (2 * runs - 1))
        return sum(ranks[:runs]) / deviation if deviation else 0.0


def _span(values: list[float]) -> str:
    return f"{fmean(values):.3g}" + f" [{min(values):.3g} to {max(values):.3g}]" * (min(values) != max(values))


@attrs.define
class Comparison:
    """The runs of one history on both versions."""

    history: History
    changes: list[Change]
    released: list[Outcome] = attrs.Factory(list)
    candidate: list[Outcome] = attrs.Factory(list)
    differences: list[str] = attrs.Factory(list)
    explained: dict[tuple[int, Measure], str] = attrs.Factory(dict)
    """The differences that a control accounts for, by caller and measure."""

    def figures(self) -> list[Figures]:
        found = []
        for index, caller in enumerate(self.history.callers):
            old = [measure(self.history, caller, each.records) for each in self.released]
            new = [measure(self.history, caller, each.records) for each in self.candidate]
            for what in old[0]:
                expected = released = [each[what] for each in old]
                for change in self.changes:
                    if what in change.measures:
                        raised = [change.expected(self.history, caller, each) for each in released]
                        expected = [max(pair) for pair in zip(expected, raised, strict=True)]
                found.append(Figures(index, what, released, [each[what] for each in new], expected))
        return found

    def suspicions(self) -> list[Figures]:
        figures = self.figures()
        failures = [each for each in figures if each.what is Measure.FAILED]
        served = {each.caller for each in failures if fmean(each.released) - fmean(each.candidate) >= 2}
        excused = {(caller, what) for caller in served for what in (*TIMES, Measure.GOOD_RERUNS)}
        # A call that fails in the release too is not worse for failing before its run.
        failing = {each.caller for each in failures if self._is_worse(each)}
        return [
            each
            for each in figures
            if self._is_worse(each) and (each.caller, each.what) not in excused
            if each.what is not Measure.NEVER_RAN or each.caller in failing
        ]

    def _is_worse(self, figures: Figures) -> bool:
        return fmean(figures.candidate) > self._limit(figures, fmean)

    def is_always_worse(self, figures: Figures) -> bool:
        return min(figures.candidate) > self._limit(figures, max)

    def _limit(self, figures: Figures, summary: Callable[[list[float]], float]) -> float:
        released = summary(figures.released)
        return tolerated(self.history, figures.what, released) + summary(figures.expected) - released

    def is_explained(self, figures: Figures, release: Version, engine: str) -> bool:
        """Return whether the release is about as slow, or loses as much, in a control."""
        history, what, runs = self.history, figures.what, range(len(self.candidate))
        if history.kind == "processes" or what in {Measure.GOOD_RERUNS, Measure.INVALID_RERUNS}:
            return False
        if what is Measure.NEVER_RAN and (figures.caller, Measure.FAILED) in self.explained:
            return True
        for control in [each for each in CONTROLS if each.after in _releases_from(release.commit)]:
            altered = control.alter(history, history.callers[figures.caller])
            if altered == history:
                continue
            outcomes = [release.play(altered, run, engine) for run in runs]
            if any(each.crash for each in outcomes):
                continue
            values = [measure(altered, altered.callers[figures.caller], each.records)[what] for each in outcomes]
            has_cost = fmean(values) > tolerated(history, what, fmean(figures.released))
            if has_cost and fmean(figures.candidate) <= tolerated(history, what, fmean(values)):
                self.explained[figures.caller, what] = f"{figures}; {_span(values)} in a control. {control.reason}"
                return True
        return False

    def certain_differences(self) -> list[str]:
        """Return what needs no repetition, of the latest run."""
        old, new = self.released[-1], self.candidate[-1]
        if old.crash or new.crash:
            return [f"the {'candidate' if new.crash else 'release'} crashes:\n{new.crash or old.crash}"]
        found = []
        for job in self.history.jobs:
            before, now = old.records[job.number], new.records[job.number]
            if now.value not in {None, before.value} and (before.value is not None or not job.is_valid):
                found.append(f"job {job.number} has another value: {before.value or before.error} -> {now.value}")
            if not self.history.is_idempotent and len(now.places) > max(len(before.places), 1):
                found.append(f"job {job.number} is not idempotent, and runs {len(now.places)} times")
            if now.error == "no response" != before.error:
                found.append(f"job {job.number} gets no response")
        return found[:3]


def _releases_from(commit: str | None) -> tuple[str, ...]:
    index = next((index for index, each in enumerate(RELEASES) if commit and commit.startswith(each)), len(RELEASES))
    return RELEASES[index:]


def changes_since(commit: str | None) -> list[Change]:
    """Return the intended changes that a commit does not have; none unless it is a release."""
    return [change for change in CHANGES if change.after in _releases_from(commit)]


def compare(history: History, release: Version, candidate: Version) -> Comparison:
    engine = os.environ.get("RPCNET_ENGINE") or ("native" if release.is_native and candidate.is_native else "aioquic")
    comparison = Comparison(history, [change for change in changes_since(release.commit) if change.applies(history)])
    first, most = (REAL_RUNS, REAL_RUNS) if history.kind == "processes" else (FIRST_RUNS, MOST_RUNS)
    for run in range(most):
        with ThreadPoolExecutor(1) as thread:
            released = thread.submit(release.play, history, run, engine)
            comparison.candidate.append(candidate.play(history, run, engine))
            comparison.released.append(released.result())
        comparison.differences = comparison.certain_differences()
        if comparison.differences:
            break
        suspicions, comparison.explained = comparison.suspicions(), {}
        if run + 1 >= first:
            suspicions = [each for each in suspicions if each.evidence >= TREND]
            suspicions = [each for each in suspicions if not comparison.is_explained(each, release, engine)]
            proved = [each for each in suspicions if comparison.is_always_worse(each) or each.evidence >= PROOF]
            comparison.differences = [str(each) for each in proved]
        if comparison.differences or not suspicions:
            break
    return comparison
