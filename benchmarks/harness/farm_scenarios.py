"""The scenarios of ``farm.py``, and the ideal queue. Dask's processes import this too, so it needs no library."""

from __future__ import annotations

import heapq
import itertools
import json
import statistics
import time
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, NamedTuple


class Machine(NamedTuple):
    """A worker."""

    slots: int
    slowness: float = 1.0
    joins_at: float = 0.0


class Job(NamedTuple):
    """A job, which sleeps while it holds a slot."""

    number: int
    seconds: float
    arrives_at: float = 0.0


class Run(NamedTuple):
    """Where and when a job ran, in seconds since the start of its scenario."""

    number: int
    machine: int
    start: float
    end: float
    received: float


class Scenario(NamedTuple):
    """A farm and its jobs, which the callers share equally."""

    title: str
    machines: Sequence[Machine]
    jobs: Callable[[Random], list[Job]]
    callers: int = 1


def _batch(seconds: Sequence[float]) -> Callable[[Random], list[Job]]:
    return lambda rng: [Job(number, each * rng.uniform(0.7, 1.3)) for number, each in enumerate(seconds)]


def _traffic(rng: Random) -> list[Job]:
    """Return Poisson arrivals that keep 70 % of six slots busy."""
    seconds = [0.05] * 175 + [0.2] * 50 + [2.0] * 25
    rng.shuffle(seconds)
    rate = 0.7 * 6 / statistics.mean(seconds)
    arrivals = itertools.accumulate(rng.expovariate(rate) for _ in seconds)
    return [job._replace(arrives_at=at) for job, at in zip(_batch(seconds)(rng), arrivals, strict=True)]


def _sized(*slots: int) -> list[Machine]:
    return [Machine(each) for each in slots]


SCENARIOS = {
    "equal": Scenario("equal machines", _sized(2, 2, 2, 2), _batch([0.4] * 160)),
    "long": Scenario("a few long jobs", _sized(2, 2, 2, 2), _batch(([4.0] + [0.1] * 79) * 6)),
    "sizes": Scenario("different sizes", _sized(16, 2, 1, 1), _batch([1.0] * 100)),
    "slow": Scenario("one machine five times as slow", [*_sized(2, 2, 2), Machine(2, 5.0)], _batch([0.4] * 100)),
    "join": Scenario("machines join", [Machine(2), *[Machine(4, joins_at=2.0)] * 3], _batch([1.5] * 60)),
    "large": Scenario("a large farm", _sized(64, 64, 64, 64), _batch([1.0] * 1280)),
    "callers": Scenario("four callers", _sized(8, 4, 2, 1), _batch([1.0] * 96), callers=4),
    "traffic": Scenario("eight callers at 70 % load: mean latency", _sized(*[1] * 6), _traffic, callers=8),
    "mixture": Scenario(
        "different sizes, a slow machine and a late one",
        [*_sized(8, 1), Machine(2, 5.0), Machine(4, joins_at=2.0)],
        _batch([0.4] * 300),
    ),
    "empty": Scenario("empty jobs per second", _sized(2, 2), _batch([0.0] * 3000)),
}


def ideal_runs(machines: Sequence[Machine], jobs: Sequence[Job]) -> list[Run]:
    """Return what one central queue without any delay does: it gives the oldest job to the first free slot."""
    free = sorted((machine.joins_at, index) for index, machine in enumerate(machines) for _ in range(machine.slots))
    runs = []
    for job in jobs:
        free_at, index = free[0]
        start = max(free_at, job.arrives_at)
        end = start + job.seconds * machines[index].slowness
        heapq.heapreplace(free, (end, index))
        runs.append(Run(job.number, index, start, end, end))
    return runs


def cost(jobs: Sequence[Job], runs: Sequence[Run]) -> float:
    """Return the time of a batch, or the mean latency of jobs that arrive over time."""
    latencies = [run.received - jobs[run.number].arrives_at for run in runs]
    return statistics.mean(latencies) if jobs[-1].arrives_at else max(latencies)


def runs_by_slot(runs: Sequence[Run], machine: int) -> list[list[Run]]:
    """Return the runs of a machine on as few slots as possible."""
    slots: list[list[Run]] = []
    for run in sorted((run for run in runs if run.machine == machine), key=lambda run: run.start):
        free = next((slot for slot in slots if slot[-1].end <= run.start), None)
        if free is None:
            slots.append([run])
        else:
            free.append(run)
    return slots


# --- in the processes of both candidates, which share the monotonic clock


def run_job(job: Sequence[Any], machine: int, slowness: float) -> tuple[int, int, float, float]:
    """Run a job, and return the first fields of its ``Run``."""
    start = time.monotonic()
    if job[1]:
        time.sleep(job[1] * slowness)
    return job[0], machine, start, time.monotonic()


def nap(job: tuple[int, float]) -> int:
    """Sleep for some seconds, and return the number of the job. Its module is quick to import in many processes."""
    if job[1]:
        time.sleep(job[1])
    return job[0]


def tell(value: object) -> None:
    """Send a value to the benchmark."""
    print(json.dumps(value), flush=True)


def wait_for_start(delay: float = 0.0) -> float:
    """Report that this process is ready, block until some seconds after the start, and return the start."""
    tell("ready")
    start = json.loads(input())
    time.sleep(seconds_until(start + delay))
    return start


def seconds_until(moment: float) -> float:
    """Return the time to sleep."""
    return max(0.0, moment - time.monotonic())
