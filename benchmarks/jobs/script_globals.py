"""Scripts that keep their state in globals, on two workers: ``ClusterExecutor`` and a forked ``ProcessPoolExecutor``.

The workers have started and have imported the libraries. The time includes bringing them the globals, except on the
host. It needs scikit-learn. The candidates take turns, and every result is verified. It takes about ten
minutes, most of them for the default settings.
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
from collections import defaultdict
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import BENCHMARKS
from harness.launcher import Child, Launcher
from harness.measure import machine

SCRIPTS = {
    "dict": "1,000 tasks of 1 ms read a dict of 200,000 words",
    "submit": "150 `submit`s of 20 ms read that dict",
    "forest": "600 predictions of a fitted forest",
    "array": "5,000 medians of the rows of an array of 40 MB",
    "lazy": "200 tasks load a model of 0.5 s on first use",
    "cached": "the same with `lru_cache`",
}
CANDIDATES = {
    "fork": "forked pool",
    "chunks": "with `chunksize`",
    "kept": "`keep_globals=True`",
    "host": "on a host",
    "default": "by default",
}


def measure(name: str, children: dict[str, Child], rounds: int, tasks: int | None) -> str:
    """Return the row of a script."""
    times = defaultdict(list)
    left_out = ["chunks"] if name == "submit" else []
    for number in range(rounds):
        for candidate in [each for each in children if each not in left_out][:: -1 if number % 2 else 1]:
            children[candidate].send([name, tasks])
            elapsed, is_correct = children[candidate].receive()
            if not is_correct:
                sys.exit(f"the results of {name} with {candidate} are wrong")
            times[candidate].append(elapsed)
    forked, *others = (statistics.median(times.get(each, [0])) for each in children)
    cells = [f"{each / forked:#.2g}" if each else "" for each in others]
    return f"| {SCRIPTS[name]} | {forked:#.2g} s | {' | '.join(cells)} |"


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, help="run only the first so many tasks of each script")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(f"| script | {' | '.join(CANDIDATES.values())} |\n{'| --- ' * (1 + len(CANDIDATES))}|")
    with Launcher() as launcher:
        command = [sys.executable, BENCHMARKS / "peers/globals_script.py"]
        children = {each: launcher.start([*command, each], PYTHONDONTWRITEBYTECODE="") for each in CANDIDATES}
        for child in children.values():
            child.send(["cached", options.tasks])
        for child in children.values():  # none may still be starting while another is timed
            child.receive()
        for name in options.only:
            print(measure(name, children, options.rounds, options.tasks), flush=True)
        for child in children.values():
            child.process.stdin.close()
            child.process.wait(120)
    here = machine()
    print(f"\nMultiples of the forked pool's time. Medians of {options.rounds} rounds.")
    print(f"{here['processor']}, {here['usable_cores']} cores")


if __name__ == "__main__":
    main()
