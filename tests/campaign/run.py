"""Run many seeds on all cores and print the violations; the exit code is 1 if there are any.

``make campaign`` runs seeds from 0 on for ``CAMPAIGN_SECONDS``, by default an hour. Each failure is printed
with the command that repeats it. ``--help`` lists the options.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence

import attrs

from .plans import WORKLOADS, Plan, Size, draw
from .player import Report, play
from .world import Violation

__all__ = ["Job", "command_of", "main", "play_one"]

_HOUR = 3600
_CHECKED_EVERY = 10
_SLOWEST = 1800.0
"""Real seconds after which a run counts as endless; most take less than a minute of CPU time."""
_COLUMNS = ("runs", "virtual h", "faults", "calls", "messages", "values", "violations")


@attrs.frozen
class Job:
    """One run."""

    seed: int
    """The seed."""
    workload: str | None
    """The workload; None to let the seed decide."""
    size: Size
    """The size of the plan."""
    is_checked: bool = False
    """Whether to run it twice and compare the results."""


def play_one(job: Job) -> Report:
    """Run one job."""
    report = play(draw(job.seed, job.workload, job.size))
    if not job.is_checked or report.violations:
        return report
    again = play(report.plan)
    if (again.digest, again.counts) == (report.digest, report.counts):
        return report
    text = "two runs of the same plan differ"
    return attrs.evolve(report, violations=(Violation("determinism", text, report.virtual_seconds),))


def command_of(plan: Plan) -> str:
    """Return the command that repeats a run."""
    short = " --short" if plan.size == "short" else ""
    return f'make campaign ARGS="--seed {plan.seed} --workload {plan.workload}{short}"'


def _jobs(options: argparse.Namespace, until: float) -> Iterator[Job]:
    """Yield jobs as long as there is time."""
    seeds = itertools.count(options.first) if options.seed is None else iter(options.seed)
    if options.seeds is not None:
        seeds = itertools.islice(seeds, options.seeds)
    for seed in seeds:
        if options.seed is None and options.seeds is None and time.monotonic() >= until:
            return
        is_checked = options.check_determinism or (options.seed is None and seed % _CHECKED_EVERY == 0)
        for workload in options.workload or (None,):
            yield Job(seed, workload, "short" if options.short else "full", is_checked)


def _reports(jobs: Iterator[Job], processes: int) -> Iterator[Report]:
    """Run jobs in several processes."""
    if processes == 1:
        yield from map(play_one, jobs)
        return
    with multiprocessing.get_context("spawn").Pool(processes) as pool:
        running = [(job, pool.apply_async(play_one, (job,))) for job in itertools.islice(jobs, 2 * processes)]
        while running:
            job, result = running.pop(0)
            try:
                yield result.get(_SLOWEST)
            except multiprocessing.TimeoutError:
                yield _endless(job)
                return  # a process is lost
            running += [(job, pool.apply_async(play_one, (job,))) for job in itertools.islice(jobs, 1)]


def _endless(job: Job) -> Report:
    plan = draw(job.seed, job.workload, job.size)
    violation = Violation("everything ends", f"the run has not ended after {_SLOWEST} s of real time", 0.0)
    return Report(plan, (violation,), Counter(), virtual_seconds=0.0, cpu_seconds=0.0, digest="")


def _tell(report: Report) -> None:
    print(f"\nseed {report.plan.seed}: {report.plan}")
    for violation in report.violations:
        print(f"  {violation}")
    print(f"  repeat it with: {command_of(report.plan)}", flush=True)


def _table(totals: dict[str, Counter[str]], virtual: Counter[str]) -> str:
    rows: list[tuple[str, ...]] = [("workload", *_COLUMNS)]
    for name in WORKLOADS:
        if name in totals:
            counts = totals[name]
            hours = f"{virtual[name] / 3600:.2f}"
            figures = [hours if column == "virtual h" else str(counts[column]) for column in _COLUMNS]
            rows.append((name, *figures))
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    return "\n".join(
        "  ".join(cell.ljust(width) if not column else cell.rjust(width) for column, (cell, width) in enumerate(line))
        for line in (list(zip(row, widths, strict=True)) for row in rows)
    )


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make campaign", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--seed", type=int, action="append", help="run this seed; repeatable")
    parser.add_argument("--seeds", type=int, help="run this many seeds, however long it takes")
    parser.add_argument("--first", type=int, default=0, help="the first seed (%(default)s)")
    parser.add_argument("--workload", action="append", choices=list(WORKLOADS), help="only this workload; repeatable")
    parser.add_argument("--short", action="store_true", help="small clusters and a few seconds, as in the suite")
    parser.add_argument("--check-determinism", action="store_true", help="run every seed twice, not only every tenth")
    parser.add_argument("--until-found", action="store_true", help="stop at the first violation")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, help="number of processes (%(default)s)")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the campaign, print the results, and return the exit code."""
    options = _options(arguments)
    seconds = float(os.environ.get("CAMPAIGN_SECONDS", _HOUR))
    totals: dict[str, Counter[str]] = {}
    virtual: Counter[str] = Counter()
    processes = 1 if options.seed is not None else options.processes
    for report in _reports(_jobs(options, time.monotonic() + seconds), processes):
        counts = totals.setdefault(report.plan.workload, Counter())
        counts.update(report.counts)
        counts.update(runs=1, violations=len(report.violations))
        virtual.update({report.plan.workload: round(report.virtual_seconds)})
        if report.violations:
            _tell(report)
            if options.until_found:
                break
    print(f"\n{_table(totals, virtual)}", flush=True)
    found = sum(counts["violations"] for counts in totals.values())
    print(f"\n{found} violations" if found else "\nno violations", flush=True)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
