"""The start of a pool, and the replacement of its processes, beside joblib's pool and those of the standard library."""

from __future__ import annotations

import argparse
import re
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.launcher import Launcher

SCRIPT = """
import os, sys, time

sys.path[:] = [entry for entry in sys.path if entry != {unused!r}]

def task(number):
    time.sleep({seconds})
    return number, os.getpid()

if __name__ == "__main__":
    {imports}
    with Pool({arguments}) as pool:
        print("created", flush=True)
        numbers, pids = zip(*pool.map(task, range({tasks})))
        assert numbers == tuple(range({tasks}))
        print("processes", len(set(pids)), flush=True)
        input()
"""
OURS = "from rpcnet.ext.futures import ClusterExecutor as Pool"
STANDARD = "import multiprocessing; from concurrent.futures import ProcessPoolExecutor as Pool"


class Candidate(NamedTuple):
    """How a script creates one kind of pool."""

    imports: str
    options: str = ""
    can_replace: bool = True
    checkout: Path | None = None


CANDIDATES = {
    "rpcnet": Candidate(OURS),
    "host": Candidate(
        f"{OURS}; from rpcnet.ext.sync import Host", "hosts=[Host('a', command=['env'])]", can_replace=False
    ),
    "joblib": Candidate("from joblib.externals.loky import ProcessPoolExecutor as Pool", can_replace=False),
    "spawn": Candidate(STANDARD, "mp_context=multiprocessing.get_context('spawn')"),
    "forkserver": Candidate(STANDARD, "mp_context=multiprocessing.get_context('forkserver')"),
    "fork": Candidate(STANDARD, "mp_context=multiprocessing.get_context('fork')", can_replace=False),
}


def memory_of(pid: int | str) -> float:
    """Return the proportional set size of a process and its descendants, in MiB."""
    own = re.search(r"^Pss:\s+(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii"), re.MULTILINE)
    children = [child for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]
    return int(own[1]) / 1024 + sum(map(memory_of, children))


def measure(candidate: Candidate, workers: int, replacements: int) -> tuple[float, ...]:
    """Return the seconds to one result per worker, and the memory; with replacements, the tasks per second."""
    text = SCRIPT.format(
        # Another rpcnet would take this checkout for the script's code, and spend a second on copying it to the host.
        unused=str(Path(__file__).resolve().parents[2]) if candidate.checkout else None,
        imports=candidate.imports,
        arguments=f"{workers}, {'max_tasks_per_child=1, ' if replacements else ''}{candidate.options}",
        tasks=replacements or workers,
        seconds=0 if replacements else 0.05,
    )
    variables = {"PYTHONPATH": str(candidate.checkout or ""), "PYTHONDONTWRITEBYTECODE": ""}
    with tempfile.TemporaryDirectory() as directory, Launcher() as launcher:
        script = Path(directory, "script.py")
        script.write_text(text, encoding="utf-8")
        began = time.perf_counter()
        child = launcher.start(["env", "-C", directory, sys.executable, script], **variables)
        child.line("created")
        created = time.perf_counter()
        processes = int(child.line("processes").split()[1])
        ended = time.perf_counter()
        if replacements:
            if processes != replacements:
                sys.exit(f"{replacements} tasks have run in {processes} processes")
            figures = (replacements / (ended - created),)
        else:
            time.sleep(0.5)  # some pools return results while other workers still start
            figures = (ended - began, memory_of(child.process.pid))
        child.send("end")
        child.process.wait(120)
    return figures


def main() -> None:
    """Print the medians of alternating rounds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--candidates", nargs="+", choices=CANDIDATES, default=list(CANDIDATES))
    parser.add_argument("--workers", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--replace", type=int, default=0, metavar="N", help="run N tasks with max_tasks_per_child=1")
    parser.add_argument("--against", type=Path, help="another checkout of rpcnet, to measure as well")
    options = parser.parse_args()
    chosen = {}
    for name in options.candidates:
        if options.replace and not CANDIDATES[name].can_replace:
            continue
        chosen[name] = CANDIDATES[name]
        if options.against and OURS in chosen[name].imports:
            chosen[f"{name}, other checkout"] = chosen[name]._replace(checkout=options.against.resolve())
    rounds = [
        {name: measure(candidate, options.workers, options.replace) for name, candidate in chosen.items()}
        for _ in range(options.rounds)
    ]
    row = "{:.1f} tasks/s" if options.replace else "{:.2f} s, {:.0f} MiB"
    for name in chosen:
        columns = zip(*(measured[name] for measured in rounds), strict=True)
        print(f"{name}: {row.format(*map(statistics.median, columns))}")


if __name__ == "__main__":
    main()
