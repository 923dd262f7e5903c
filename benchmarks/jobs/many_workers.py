"""Jobs that sleep for 10 ms, on 2 to 64 worker processes: ``start_workers``, ``ClusterExecutor`` and joblib.

Such jobs need no cores, so even a small machine shows how many jobs one script can hand out. The script's CPU time
covers all its threads, among them the node of ``start_workers``, and none of the worker processes.

Run it with ``python benchmarks/jobs/many_workers.py``; it needs joblib. The candidates keep their processes and take
turns, and every result is verified.
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import BENCHMARKS
from harness.launcher import Child, Launcher
from harness.measure import machine
from harness.session import PeerFailed

CANDIDATES = {"start_workers": "`start_workers`", "cluster_map": "`ClusterExecutor`", "joblib": "joblib"}
JOB_SECONDS = 0.01
JOBS_PER_WORKER, MOST_JOBS = 150, 3000


def run_batch(script: Child, jobs: int, seconds: float) -> tuple[float, float]:
    """Return the jobs per second, and the milliseconds of CPU time that each has cost the script."""
    script.send([jobs, seconds])
    elapsed, cpu, is_correct = script.receive()
    if not is_correct:
        raise PeerFailed(f"the results of {script.process.args} are wrong")
    return jobs / elapsed, 1000 * cpu / jobs


def measure(workers: int, options: argparse.Namespace) -> str:
    """Return the row for a number of workers."""
    jobs = options.jobs or min(JOBS_PER_WORKER * workers, MOST_JOBS)
    scripts, rounds = {}, {candidate: [] for candidate in options.candidates}
    with Launcher() as launcher:
        for candidate in options.candidates:
            command = [sys.executable, BENCHMARKS / "peers/many_workers_script.py", candidate, str(workers)]
            scripts[candidate] = launcher.start(command, PYTHONDONTWRITEBYTECODE="")
            for _ in range(3):  # a pool may start its processes on demand
                run_batch(scripts[candidate], 2 * workers, 0.1)
        for number in range(options.rounds):
            for candidate in options.candidates[:: -1 if number % 2 else 1]:
                rate, cpu = figures = run_batch(scripts[candidate], jobs, JOB_SECONDS)
                rounds[candidate].append(figures)
                print(f"{workers} workers, {candidate}: {rate:.0f} jobs/s, {cpu:.2f} ms", file=sys.stderr, flush=True)
        for script in scripts.values():
            script.process.stdin.close()
            script.process.wait(120)
    medians = [map(statistics.median, zip(*each, strict=True)) for each in rounds.values()]
    cells = [f"{rate:,.0f} ({cpu:.2f})" for rate, cpu in medians]
    return f"| {workers} | {workers / JOB_SECONDS:,.0f} | {' | '.join(cells)} |"


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 8, 32, 64])
    parser.add_argument("--candidates", nargs="+", choices=CANDIDATES, default=list(CANDIDATES))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, help="run this many jobs in each round")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(f"| workers | ideal | {' | '.join(CANDIDATES[each] for each in options.candidates)} |")
    print("| --- " * (2 + len(options.candidates)) + "|")
    try:
        for workers in options.workers:
            print(measure(workers, options), flush=True)
    except PeerFailed as error:
        sys.exit(str(error))
    here = machine()
    print(f"\nJobs per second (ms of the script's CPU time for each). Medians of {options.rounds} rounds.")
    print(f"{here['processor']}, {here['usable_cores']} cores")


if __name__ == "__main__":
    main()
