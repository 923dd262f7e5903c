"""Run one workload until a check finds a violation, and print the check as JSON.

It runs inside a copy of the project with a bug in it, and imports everything from the working directory.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from typing import NamedTuple

import pytest

from campaign import quorum
from campaign.plans import draw
from campaign.player import play

from .table import SUITES

__all__ = ["Outcome", "main"]


class Outcome(NamedTuple):
    """The result of a search."""

    runs: int
    """The number of seeds or tests."""
    case: str | None = None
    """The seed or test that failed; None if none did."""
    checker: str | None = None
    """The check that failed."""
    text: str = "no violation was found"
    """The violation, or why there is none."""


def _first_violation(seed: int, workload: str, size: str) -> tuple[str, str] | None:
    """Return the check that fails in one run, and its text."""
    if workload != "quorum":
        report = play(draw(seed, workload, "short" if size == "short" else "full"))
        return next(((each.checker, each.text) for each in report.violations), None)
    try:
        quorum.play(seed)
    except quorum.Violation as violation:
        return violation.args
    return None


def _run_seeds(workload: str, size: str, seeds: Sequence[str]) -> Outcome:
    for runs, seed in enumerate(seeds, 1):
        if found := _first_violation(int(seed), workload, size):
            return Outcome(runs, seed, *found)
    return Outcome(len(seeds))


class _Recorder:
    """A plugin for pytest. Only the body of a test detects a bug: a failed import or fixture does not."""

    outcome = Outcome(0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call":
            runs = self.outcome.runs + 1
            self.outcome = Outcome(runs, report.nodeid, report.head_line, "failed") if report.failed else Outcome(runs)


def _run_tests(tests: Sequence[str]) -> Outcome:
    recorder = _Recorder()
    code = pytest.main(["--exitfirst", "--quiet", "--tb=no", *tests], plugins=[recorder])
    if code and recorder.outcome.case is None:
        sys.exit(f"pytest could not run the tests: {code!r}")
    return recorder.outcome


def main(workload: str, size: str, *cases: str) -> None:
    """Run seeds or tests until there is a violation."""
    print(json.dumps(_run_tests(cases) if workload in SUITES else _run_seeds(workload, size, cases)))


if __name__ == "__main__":
    main(*sys.argv[1:])
