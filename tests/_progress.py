"""A pytest plugin that names each failure immediately, and lists the tests that are too slow for ``make test``."""

from __future__ import annotations

import pytest

SLOW_SECONDS = 3.0
"""Tests share the cores, so this is several times the CPU time above which a test should be marked."""
MAX_LISTED = 15


class Progress:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._unmarked: list[tuple[float, str]] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:  # a run that is killed prints no summary
            self._config.get_terminal_writer().line(f"\nfailed: {report.nodeid}", red=True, flush=True)
        if report.when == "call" and report.duration > SLOW_SECONDS and self._config.getoption("--short"):
            self._unmarked.append((report.duration, report.nodeid))

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._unmarked:
            terminalreporter.section("the slowest tests that are not marked `slow`")
        for seconds, name in sorted(self._unmarked, reverse=True)[:MAX_LISTED]:
            terminalreporter.line(f"{seconds:5.1f} s  {name}")
