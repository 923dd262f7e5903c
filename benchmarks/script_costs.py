"""The CPU time and the peak memory of ten scripts with large data, as multiples of those with earlier releases.

Each script has one worker, and both figures are sums over the two processes. The time leaves out the start of the pool,
but includes the initializer. The versions take turns, and every result is verified. It needs Linux and git's history.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from harness import BENCHMARKS
from harness.launcher import Launcher
from harness.measure import machine

ROOT = BENCHMARKS.parent
RELEASES = {"0.6.0": "468156b7", "0.7.0": "78102eb0"}
SCRIPTS = {
    "table": "an initializer builds a table of two million rows",
    "initargs": "an initializer gets an array of 100 MB",
    "dict": "a `map` reads a global dict of 100,000 words",
    "submit": "`submit`s read that dict",
    "array": "a `map` reads a global array of 40 MB",
    "assigned": "each task assigns 8 MB to a global",
    "classes": "the items have two classes, and one reads the dict",
    "objects": "each item has 5,000 dataclasses",
    "arrays": "joblib sends arrays of 8 MB there and back",
    "results": "each result has 20,000 dicts",
}


def unpack(commit: str, directory: Path) -> Path:
    """Return a directory with the package of a commit, and with this checkout's native engine."""
    archive = directory / f"{commit}.zip"
    subprocess.run(["git", "archive", "--output", archive, commit, "rpcnet"], cwd=ROOT, check=True)
    shutil.unpack_archive(archive, directory / commit)
    for engine in ROOT.glob("rpcnet/_net/quic/_native*.so"):
        shutil.copy(engine, directory / commit / engine.relative_to(ROOT))
    subprocess.run([sys.executable, "-m", "compileall", "-q", directory / commit], check=True)
    return directory / commit


def measure(name: str, releases: list[Path], rounds: int) -> str:
    """Return the row of a script."""
    runs = defaultdict(list)
    versions = [ROOT, *releases]
    for _ in range(rounds):
        versions.reverse()
        for version in versions:
            with Launcher() as launcher:
                command = [sys.executable, BENCHMARKS / "peers/costs_script.py", name]
                child = launcher.start(command, PYTHONPATH=str(version), PYTHONDONTWRITEBYTECODE="")
                runs[version].append(child.receive())
                child.process.wait(120)
    cells = []
    for cost in "seconds", "bytes":
        medians = {version: statistics.median(run[cost] for run in runs[version]) for version in versions}
        cells += [f"{medians[ROOT] / medians[release]:#.2g}" for release in releases]
    return f"| {SCRIPTS[name]} | {' | '.join(cells)} |"


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    columns = [f"{cost} against {release}" for cost in ("CPU time", "memory") for release in RELEASES]
    print(f"| script | {' | '.join(columns)} |\n{'| --- ' * (1 + len(columns))}|")
    with tempfile.TemporaryDirectory() as directory:
        releases = [unpack(commit, Path(directory)) for commit in RELEASES.values()]
        for name in options.only:
            print(measure(name, releases, options.rounds), flush=True)
    here = machine()
    print(f"\nMedians of {options.rounds} rounds. {here['processor']}, {here['usable_cores']} cores")


if __name__ == "__main__":
    main()
