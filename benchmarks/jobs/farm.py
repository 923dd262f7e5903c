"""Job farms: the time of a batch with rpcnet and with Dask, as a multiple of that with one ideal central queue.

Run it with ``python benchmarks/jobs/farm.py``. Dask needs Linux, root and iproute2: the first run installs it in a
virtual environment of its own, and everything then runs in a network namespace that has only loopback.

Each machine is a process. The callers of a scenario are separate clients in one process. A job sleeps, and its length
varies by 30 %. The candidates take turns, with fresh processes and the same jobs, and every result is verified.
"""

from __future__ import annotations

import argparse
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import BENCHMARKS
from harness.farm_scenarios import SCENARIOS, Job, Machine, Run, cost, ideal_runs, runs_by_slot
from harness.launcher import Child, Launcher
from harness.measure import machine as this_machine
from harness.network import NoNetwork, leave_network
from harness.session import PeerFailed

from rpcnet._simulator.traces.drawing import PALE, document, rectangle, text

DASK_VERSION = "2026.11.0"
CANDIDATES = {"rpcnet": "rpcnet", "dask": "Dask"}
GROUPS = (("sizes", "join", "callers", "traffic"), ("long", "mixture", "equal", "slow"), ("large",), ("empty",))
"""Scenarios that run side by side, because they need little CPU time."""
LOOPBACK_MTU = 65536
_STAGGER = 0.3
"""Seconds between the starts within a group, because a start needs the most CPU time."""


class Result(NamedTuple):
    """One round of a scenario."""

    figure: float
    runs: list[Run]
    ideal: list[Run]


def install_dask(environment: Path) -> None:
    """Create Dask's virtual environment, unless it exists."""
    if not any(environment.glob(f"lib/*/site-packages/distributed-{DASK_VERSION}.dist-info")):
        print(f"installing Dask in {environment}", file=sys.stderr, flush=True)
        subprocess.run([sys.executable, "-m", "venv", environment], check=True)
        pip = [environment / "bin/python", "-m", "pip"]
        subprocess.run([*pip, "install", "--quiet", f"distributed=={DASK_VERSION}"], check=True)


def run_group(command: Sequence[str | Path], jobs: Mapping[str, list[Job]]) -> dict[str, Result]:
    """Start the processes of some scenarios, and run their jobs when all are ready."""
    with tempfile.TemporaryDirectory() as scratch, Launcher() as launcher:

        def start(*role: object) -> Child:
            child = launcher.start(command, TMPDIR=scratch)
            child.send(role)
            return child

        heads, children, starts = {name: start("head") for name in jobs}, {}, {}
        for name, head in heads.items():
            address, (_, machines, _, callers) = head.receive(), SCENARIOS[name]
            children[name] = [start("worker", address, *each) for each in enumerate(machines)]
            shares = [jobs[name][first::callers] for first in range(callers)]
            children[name].append(start("callers", address, sum(not each.joins_at for each in machines), shares))
            for child in children[name]:
                child.line("ready")
        for number, name in enumerate(jobs, 1):
            starts[name] = time.monotonic() + number * _STAGGER
            for child in children[name]:
                child.send(starts[name])
        told = {name: children[name][-1].receive() for name in jobs}
    return {
        name: evaluate(name, jobs[name], [Run(*row[:2], *(at - starts[name] for at in row[2:])) for row in rows])
        for name, rows in told.items()
    }


def evaluate(name: str, jobs: list[Job], runs: list[Run]) -> Result:
    """Verify the runs of a scenario, and compare them with the ideal queue."""
    machines = SCENARIOS[name].machines
    if sorted(run.number for run in runs) != [job.number for job in jobs]:
        raise PeerFailed(f"{name}: a job has no result, or several")
    if any(len(runs_by_slot(runs, index)) > machine.slots for index, machine in enumerate(machines)):
        raise PeerFailed(f"{name}: a machine ran more jobs than it has slots")
    ideal = ideal_runs(machines, jobs)
    figure = len(jobs) / cost(jobs, runs) if name == "empty" else cost(jobs, runs) / cost(jobs, ideal)
    return Result(figure, runs, ideal)


def markdown(results: Mapping[str, Mapping[str, list[Result]]], candidates: Sequence[str]) -> str:
    """Return the table of the medians, with two significant digits."""
    rows = [["scenario", "jobs", "slots of the machines", *(CANDIDATES[each] for each in candidates)]]
    rows.append(["---"] * len(rows[0]))
    for name in filter(results.__contains__, SCENARIOS):
        title, machines, jobs, _ = SCENARIOS[name]
        medians = [f"{statistics.median(one.figure for one in results[name][each]):#.2g}" for each in candidates]
        cells = [f"{float(each):,.0f}" if name == "empty" else each.rstrip(".") for each in medians]
        rows.append([title, f"{len(jobs(Random(0))):,}", ", ".join(map(_label, machines)), *cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _label(machine: Machine) -> str:
    return f"{machine.slots}{' slow' if machine.slowness > 1 else ''}{' late' if machine.joins_at else ''}"


_LEFT, _WIDTH, _ROW = 90, 740, 9
_COLOURS = ("#2a7f45", "#3b6fb0", "#b5532a", "#8659a8")


def picture(machines: Sequence[Machine], panels: Mapping[str, list[Run]]) -> str:
    """Return the jobs on each slot over time in SVG, with one panel for each candidate."""
    ends = {title: max(run.received for run in runs) for title, runs in panels.items()}
    scale, y = _WIDTH / max(ends.values()), 30
    parts = [text(12, 22, "The jobs on each slot over time; each colour is a machine", size=15)]
    for title, runs in panels.items():
        parts.append(text(_LEFT, y + 20, f"{title}: {ends[title]:.1f} s", size=13))
        y += 28
        for index, machine in enumerate(machines):
            parts.append(text(_LEFT - 8, y + 4 + machine.slots * _ROW / 2, _label(machine), anchor="end", fill=PALE))
            for row, slot in enumerate(runs_by_slot(runs, index)):
                for run in slot:
                    x, width = round(_LEFT + run.start * scale, 1), round((run.end - run.start) * scale - 1, 1)
                    parts.append(rectangle(x, y + row * _ROW, max(width, 0.5), _ROW - 1, _COLOURS[index % 4]))
            y += machine.slots * _ROW + 3
    parts.append(text(_LEFT - 8, 50, "slots", anchor="end", fill=PALE))
    ticks = range(0, int(max(ends.values())) + 1, 2)
    parts += [text(round(_LEFT + tick * scale), y + 14, f"{tick} s", anchor="middle", fill=PALE) for tick in ticks]
    return document(_LEFT + _WIDTH + 20, y + 24, parts)


def measure(options: argparse.Namespace) -> dict[str, dict[str, list[Result]]]:
    """Return the result of each round, by scenario and candidate."""
    results: dict[str, dict[str, list[Result]]] = defaultdict(lambda: defaultdict(list))
    for number in range(options.rounds):
        for group in GROUPS:
            jobs = {
                name: SCENARIOS[name].jobs(Random(number))[: options.jobs] for name in group if name in options.only
            }
            for candidate in options.candidates[:: -1 if number % 2 else 1]:
                python = options.peers / "bin/python" if candidate == "dask" else sys.executable
                for name, result in run_group([python, BENCHMARKS / f"peers/farm_{candidate}.py"], jobs).items():
                    results[name][candidate].append(result)
                    print(f"round {number + 1}, {name}, {candidate}: {result.figure:.2f}", file=sys.stderr, flush=True)
    return results


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--candidates", nargs="+", choices=CANDIDATES, default=list(CANDIDATES))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, help="run only this many jobs of each scenario, as a smoke test")
    peers = BENCHMARKS.parent / "build" / "farm-peers"
    parser.add_argument("--peers", type=Path, default=peers, help="the virtual environment of Dask")
    parser.add_argument("--plot", type=Path, help="draw rpcnet's median round of the mixture in this SVG file")
    options = parser.parse_args()
    if options.plot and "mixture" not in options.only:
        parser.error("--plot needs the scenario mixture")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if "dask" in options.candidates:
            install_dask(options.peers)
            leave_network(LOOPBACK_MTU)  # Dask would look for a route to a public address
        results = measure(options)
    except (NoNetwork, PeerFailed) as error:
        sys.exit(str(error))
    here = this_machine()
    print(markdown(results, options.candidates))
    print(
        f"\nMedians of {options.rounds} rounds. {here['processor']}, {here['usable_cores']} cores, Dask {DASK_VERSION}."
    )
    if options.plot:
        first = results["mixture"][options.candidates[0]]
        number = first.index(statistics.median_low(first))
        panels = {CANDIDATES[each]: rounds[number].runs for each, rounds in results["mixture"].items()}
        panels["One ideal queue"] = first[number].ideal
        options.plot.write_text(picture(SCENARIOS["mixture"].machines, panels), "utf-8")


if __name__ == "__main__":
    main()
