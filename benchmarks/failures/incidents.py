"""What callers suffer in each incident: failed and slow calls under steady open-loop traffic, in virtual time.

Calls arrive at random, 100 a second over all clients, and half of them are idempotent. A handler takes 40 ms, and a
worker runs four at a time. Most incidents last 20 s. A call is slow if it succeeds after more than ten times its usual
duration. Failures that no client could avoid, such as poison calls, are not counted. Rows whose names begin with
"guard" have no broken node: they catch remedies that do harm.

Figures are medians over the seeds. Exit code 1 means that one misses its target. Those of the guards are for
default settings.
"""

from __future__ import annotations

import argparse
import gc
import logging
import os
import sys
from fnmatch import fnmatch
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.incident_cases import INCIDENTS, missed
from harness.incident_world import play

from rpcnet._net.quic.engines import native_codec

LEGEND = """idem, other: failed calls, idempotent or not; mean: ms; share: % of the handler runs on the victim;
runs: handler runs per call; moved: calls away from the first owner of their key"""
COLUMNS = ("calls", "idem", "other", "slow", "mean", "share", "runs", "ejections", "moved")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="*", help="names or patterns, with commas")
    parser.add_argument("--settings", default="default", choices=["default", "breaker", "hedge", "latency", "all"])
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=5, help="runs of each incident")
    parser.add_argument("--rate", type=float, default=100, help="calls per second")
    parser.add_argument("--clients", type=int, help="only the rows with so many clients")
    options = parser.parse_args()
    chosen = [each for each in INCIDENTS if any(fnmatch(each.name, name) for name in options.only.split(","))]
    if not chosen:
        parser.error(f"--only: the incidents are {', '.join(each.name for each in INCIDENTS)}")
    if native_codec() is not None:  # simulations use the slower engine by default
        os.environ.setdefault("RPCNET_ENGINE", "native")
    gc.set_threshold(50_000)  # collections would take much of the time
    logging.disable(logging.CRITICAL)
    print(LEGEND, " " * 51 + " ".join(f"{name[:5]:>5}" for name in COLUMNS), sep="\n")
    has_missed, seeds = False, range(options.seed, options.seed + options.seeds)
    for incident in chosen:
        for shape in [each for each in incident.shapes if options.clients in (None, each.clients)]:
            runs = [play(incident, shape, seed, options.settings, options.rate) for seed in seeds]
            figures = {name: (max if name == "twice" else median)([run[name] for run in runs]) for name in runs[0]}
            misses = ", ".join(missed(incident.name, shape, figures, options.settings))
            cells = [format(figures[name], "5.2f" if name == "runs" else "5.0f") for name in COLUMNS]
            print(f"{incident.name:20} {shape!s:29}", *cells, f"MISSED {misses}" if misses else "ok", flush=True)
            has_missed |= bool(misses)
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
