"""Seconds from the start of a script to its first result, with ``start_workers`` and with joblib's ``Parallel``."""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

from harness.launcher import Launcher

SCRIPTS = {
    "rpcnet": """
import rpcnet
from rpcnet.ext.sync import scatter, start_workers
{imports}

@rpcnet.service(concurrency=1)
class Jobs:
    @rpcnet.rpc
    def double(self, value: {kind}) -> {kind}:
        return value * 2

if __name__ == "__main__":
    with start_workers(Jobs) as cluster, scatter(cluster.method(Jobs.double), [{item}] * 8) as results:
        for result in results:
            print({number}, flush=True)
""",
    "joblib": """
from joblib import Parallel, delayed
{imports}

def double(value):
    return value * 2

for result in Parallel(n_jobs=-1, return_as="generator")(delayed(double)(item) for item in [{item}] * 8):
    print({number}, flush=True)
""",
}
JOBS = {
    "number": {"imports": "", "kind": "int", "item": "21", "number": "result"},
    "frame": {
        "imports": "import pandas as pd",
        "kind": "pd.DataFrame",
        "item": "pd.DataFrame({'n': [21]})",
        "number": "result['n'][0]",
    },
}


def measure(candidate: str, job: str) -> float:
    """Run one script to its end, and return when its first result came."""
    with tempfile.TemporaryDirectory() as directory, Launcher() as launcher:
        script = Path(directory, "script.py")
        script.write_text(SCRIPTS[candidate].format(**JOBS[job]), encoding="utf-8")
        began = time.perf_counter()
        child = launcher.start([sys.executable, script], PYTHONDONTWRITEBYTECODE="")
        child.line("42")
        seconds = time.perf_counter() - began
        child.process.wait(120)
    return seconds


def main() -> None:
    """Print the medians of alternating rounds, after one that fills the caches."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    rounds = parser.parse_args().rounds
    print("| job | rpcnet | joblib | difference |\n| --- | --- | --- | --- |")
    for job in JOBS:
        times = [[measure(candidate, job) for candidate in SCRIPTS] for _ in range(rounds + 1)]
        ours, theirs = map(statistics.median, zip(*times[1:], strict=True))
        print(f"| {job} | {ours:.2f} s | {theirs:.2f} s | {ours - theirs:+.2f} s |")


if __name__ == "__main__":
    main()
