"""The searches, each limited by CPU time or by a number of seeds, and the seeds that ``random_schedule`` has found."""

from __future__ import annotations

import json
import re
import time
from functools import partial
from itertools import count
from pathlib import Path

import attrs
import hypothesis
from _catalogue import Program

from rpcnet.testing import FaultSchedule, random_schedule, run
from rpcnet.testing.strategies import fault_schedules

CPU_SECONDS = 60
N_SEEDS = 300
FOUND_SEEDS = Path(__file__).with_name("found_seeds.json")
"""The seed that reveals each bug with ``overlap=True`` on the native engine, or null if the search has found none."""


@attrs.frozen
class Outcome:
    """How a search has ended."""

    is_found: bool
    runs: int
    cpu_seconds: float

    def __str__(self) -> str:
        return f"{self.cpu_seconds:.0f} s, run {self.runs}" if self.is_found else f"**missed** in {self.runs} runs"


class SearchIsOver(BaseException):
    """Ends a search of Hypothesis, which would catch an ``Exception`` and shrink its example."""


def found_seeds() -> dict[str, int | None]:
    return json.loads(FOUND_SEEDS.read_text(encoding="utf-8"))


def schedule_of(program: Program, seed: int, *, overlap: bool = True) -> FaultSchedule:
    schedule = random_schedule(seed, nodes=3, seconds=program.seconds, overlap=overlap)
    if program.kinds is None:
        return schedule
    return FaultSchedule(3, [fault for fault in schedule.faults if isinstance(fault, program.kinds)])


def run_seed(program: Program, seed: int) -> None:
    run(partial(program.scenario, schedule=schedule_of(program, seed)), seed=seed)


def finding(program: Program, seed: int, schedule: FaultSchedule | None = None) -> BaseException | None:
    """Run a program, by default with the schedule of the seed, and return the error of a broken invariant, if any."""
    try:
        if schedule is None:
            run_seed(program, seed)
        else:
            run(partial(program.scenario, schedule=schedule), seed=seed)
    except (AssertionError, ExceptionGroup) as error:
        if not _has_symptom(error, program.symptom):
            raise
        return error
    return None


def _has_symptom(error: BaseException, symptom: str) -> bool:
    if isinstance(error, ExceptionGroup):
        return all(_has_symptom(inner, symptom) for inner in error.exceptions)
    return isinstance(error, AssertionError) and re.search(symptom, str(error)) is not None


def search_with_overlap(program: Program) -> int | None:
    """Return the first of ``N_SEEDS`` seeds that reveals the bug with ``overlap=True``, if any."""
    return next((seed for seed in range(N_SEEDS) if finding(program, seed) is not None), None)


def search_seeds(program: Program, first_seed: int = 0, cpu_seconds: float = CPU_SECONDS) -> Outcome:
    """Try consecutive seeds without ``overlap``. A run that ends after the time limit does not count."""
    began = time.process_time()
    for runs in count(1):
        seed = first_seed + runs - 1
        error = finding(program, seed, schedule_of(program, seed, overlap=False))
        spent = time.process_time() - began
        if error is not None or spent > cpu_seconds:
            return Outcome(spent <= cpu_seconds, runs, spent)
    raise AssertionError("unreachable")


def search_with_hypothesis(program: Program) -> Outcome:
    """Try ``fault_schedules`` until the first failure, without shrinking it."""
    began = time.process_time()
    tried: set[FaultSchedule] = set()

    @hypothesis.seed(0)
    @hypothesis.settings(max_examples=100_000, deadline=None, database=None)
    @hypothesis.given(fault_schedules(nodes=3, seconds=30, kinds=program.kinds))
    def test(schedule: FaultSchedule) -> None:
        if schedule in tried:  # The pytest plugin also runs each schedule only once.
            return
        tried.add(schedule)
        error = finding(program, 0, schedule)
        spent = time.process_time() - began
        if error is not None or spent > CPU_SECONDS:
            raise SearchIsOver(Outcome(spent <= CPU_SECONDS, len(tried), spent))

    try:
        test()
    except SearchIsOver as end:
        return end.args[0]
    raise AssertionError("Hypothesis has run out of examples")
