"""Runs scenarios of the membership simulator with many seeds on all cores, and checks their requirements.

``rpcnet sim`` prints the result as a table. One run of a scenario yields *samples* of several *measures*, such as the
seconds until all nodes know of a failure. A *requirement* limits a statistic of the samples from all runs, such as
their 95th percentile. ``figures.py`` lists the measures.

The rules of this file:

* A run depends only on its scenario and its seed, so runs may happen in any order and in any process. Their samples are
  pooled in the order of the seeds.
* A broken invariant (``invariants.py``) in one run does not stop the other runs. It is reported, and the scenario has
  failed.
"""

from __future__ import annotations

import gc
import math
import multiprocessing
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed

import attrs

from .figures import statistic
from .invariants import InvariantBroken
from .running import SimulationResult, simulate
from .scenario import Requirement, Scenario
from .scenarios import COMPARISONS, Comparison

_LARGE = 500
"""After a run with at least this many nodes, its memory is freed immediately."""


@attrs.frozen
class Breach:
    """A broken invariant in one run."""

    seed: int
    text: str


@attrs.frozen
class Row:
    """One requirement and the measured value: a row of the table."""

    scenario: str
    measure: str
    required: str
    """The limit as text, such as ``"<= 12"``."""
    measured: float
    is_met: bool


@attrs.frozen
class Report:
    """The results of all runs of one scenario."""

    scenario: Scenario
    seeds: tuple[int, ...]
    samples: Mapping[str, tuple[float, ...]]
    """The samples of all runs, by measure."""
    breaches: tuple[Breach, ...]
    core_seconds: float
    """The total CPU time of the runs, in seconds of one core."""
    recorded: SimulationResult | None = None
    """The first run that broke no invariant and has recorded its states, for a plot; None if there is no such run."""

    def value(self, name: str) -> float:
        """Return a statistic of a measure over all runs; NaN without samples."""
        return statistic(name, self.samples)

    def rows(self) -> list[Row]:
        """Return the requirements with the measured values."""
        rows = [self._row(requirement) for requirement in self.scenario.required]
        if self.breaches:
            rows.append(Row(self.scenario.name, "invariants", "hold", float(len(self.breaches)), is_met=False))
        return rows

    def _row(self, requirement: Requirement) -> Row:
        measured = self.value(requirement.measure)
        is_met = requirement.is_met(measured)
        return Row(self.scenario.name, requirement.measure, str(requirement), measured, is_met)

    @property
    def is_met(self) -> bool:
        """Whether all requirements are met and all invariants hold."""
        return all(row.is_met for row in self.rows())


def compare(reports: Sequence[Report], comparisons: Iterable[Comparison] = COMPARISONS) -> list[Row]:
    """Return a row for each requirement that compares two scenarios, if both scenarios were run."""
    by_name = {report.scenario.name: report for report in reports}
    rows = []
    for comparison in comparisons:
        if comparison.scenario not in by_name or comparison.other not in by_name:
            continue
        baseline = by_name[comparison.other].value(comparison.measure)
        value = by_name[comparison.scenario].value(comparison.measure)
        ratio = value / baseline if baseline else math.nan
        required = f"<= {comparison.at_most:g} x {comparison.other}"
        rows.append(Row(comparison.scenario, comparison.measure, required, ratio, is_met=ratio <= comparison.at_most))
    return rows


def _run_one(scenario: Scenario, seed: int, *, is_recorded: bool) -> SimulationResult | Breach:
    """Run a scenario with one seed. ``is_recorded`` says whether to keep how the nodes saw each other, for a plot."""
    try:
        return simulate(scenario, seed=seed, keeps_beliefs=is_recorded)
    except InvariantBroken as error:
        return Breach(seed, str(error))
    finally:
        if scenario.nodes >= _LARGE:
            gc.collect()  # Otherwise the objects of this run would stay in memory during the next run.


def run_all(
    scenarios: Sequence[Scenario],
    seeds: Sequence[int],
    *,
    jobs: int | None = None,
    records_first: bool = False,
    on_report: Callable[[Report], None] = lambda _: None,
) -> list[Report]:
    """Run each scenario with each seed, and return a report for each scenario, in their order. Synchronous.

    Args:
        scenarios: the scenarios, with unique names.
        seeds: the seeds for each scenario.
        jobs: the number of processes, by default one per core; with 1, everything runs in this process.
        records_first: whether the first run of each scenario records how the nodes see each other.
        on_report: called as soon as all runs of a scenario are done.
    """
    jobs = min(jobs or os.cpu_count() or 1, len(scenarios) * len(seeds))
    if jobs <= 1:
        reports = []
        for scenario in scenarios:
            runs = [_run_one(scenario, seed, is_recorded=records_first and seed == seeds[0]) for seed in seeds]
            reports.append(_report(scenario, seeds, runs))
            on_report(reports[-1])
        return reports
    return _run_in_processes(scenarios, seeds, jobs, on_report, records_first=records_first)


def _run_in_processes(
    scenarios: Sequence[Scenario],
    seeds: Sequence[int],
    jobs: int,
    on_report: Callable[[Report], None],
    *,
    records_first: bool,
) -> list[Report]:
    """Do the work of :func:`run_all` in a pool of processes."""
    results: dict[str, dict[int, SimulationResult | Breach]] = {scenario.name: {} for scenario in scenarios}
    reports: dict[str, Report] = {}
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, mp_context=context) as pool:
        # Start the long runs first, so that no core is left alone with a long run at the end.
        largest_first = sorted(scenarios, key=lambda scenario: -scenario.nodes * scenario.seconds)
        futures = {}
        for scenario in largest_first:
            for seed in seeds:
                future = pool.submit(_run_one, scenario, seed, is_recorded=records_first and seed == seeds[0])
                futures[future] = (scenario, seed)
        for future in as_completed(futures):
            scenario, seed = futures[future]
            done = results[scenario.name]
            done[seed] = future.result()
            if len(done) == len(seeds):
                reports[scenario.name] = _report(scenario, seeds, [done[seed] for seed in seeds])
                on_report(reports[scenario.name])
    return [reports[scenario.name] for scenario in scenarios]


def _report(scenario: Scenario, seeds: Sequence[int], runs: Sequence[SimulationResult | Breach]) -> Report:
    """Pool the results of all runs of one scenario."""
    samples: dict[str, list[float]] = {}
    results = [run for run in runs if isinstance(run, SimulationResult)]
    for result in results:
        for name, values in result.samples.items():
            samples.setdefault(name, []).extend(values)
    return Report(
        scenario,
        tuple(seeds),
        {name: tuple(values) for name, values in samples.items()},
        tuple(run for run in runs if isinstance(run, Breach)),
        math.fsum(result.core_seconds for result in results),
        next((result for result in results if result.beliefs is not None), None),
    )
