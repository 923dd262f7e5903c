"""A pytest plugin that names each failure immediately, and with ``--tiers`` lists the tests in the wrong tier."""

from __future__ import annotations

import math
import os
import time
from collections import defaultdict

import pytest

SECONDS = {"no mark": (0, 0.3), "medium": (0.02, 1.0), "slow": (0.02, 10.0), "release": (0, math.inf)}
"""What a test of each tier may cost. The ranges overlap, so that the speed of a machine does not move tests."""
WAITING_SHARE = 0.25
"""Four tests run concurrently, so one that waits costs this share of its time."""


def cpu_seconds() -> float:
    """Return those of this process, and of its children that have ended."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


class Progress:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._costs: dict[tuple[str, str], list[float]] = defaultdict(list)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:  # a run that is killed prints no summary
            self._config.get_terminal_writer().line(f"\nfailed: {report.nodeid}", red=True, flush=True)
        if report.when == "call" and report.passed and self._config.getoption("--tiers"):
            tier, cpu = dict(report.user_properties)["cost"]
            self._costs[tier, report.nodeid.partition("[")[0]].append(max(cpu, WAITING_SHARE * report.duration))

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for tier, (least, most) in SECONDS.items():
            tests = {name: costs for (its_tier, name), costs in self._costs.items() if its_tier == tier}
            wrong = [(max(costs), name) for name, costs in tests.items() if sum(costs) < least or max(costs) > most]
            if wrong:
                terminalreporter.section(f"{tier}: tests outside of {least} to {most} s")
            for seconds, name in sorted(wrong, reverse=True):
                terminalreporter.line(f"{seconds:6.2f} s  {name}")
