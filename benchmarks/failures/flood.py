"""Flood a node with 100,000 invalid datagrams per second over loopback, while it serves 1,000 calls.

The kinds of datagrams alternate; ``--each`` also tests each kind alone. The rate that the sender reaches depends on the
machine, so the output includes it. The kernel drops what the node does not read in time. A new node joins during the
flood, and the output says how long that took.

Exit code 1 means that a call failed, a member was declared failed, or a task of the node had to be restarted.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

import attrs
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.measure import machine

# isort: split
# These are in tests/realnet, which importing ``harness`` adds to the path.
from _flood import KINDS
from _fork_server import ForkServer
from _garbage import Figures, Plan, flooded
from _stage import member_processes, stage

HEAD = "garbage          sent/s   read/s unseen/s    calls   errors   p50 ms   p99 ms   max ms  node CPU  newcomer"


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--garbage", type=float, default=100_000.0, help="datagrams per second")
    parser.add_argument("--calls", type=float, default=1000.0, help="calls per second")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--each", action="store_true", help="also every kind alone")
    return parser.parse_args()


async def measured(opened: ForkServer, plan: Plan) -> Figures:
    async with stage(opened) as built:
        return await flooded(built, plan)


def row(name: str, figures: Figures) -> str:
    errors = figures.begun - figures.endings.get("ok", 0)
    rates = f"{figures.rate:8.0f} {figures.read / figures.lasted:8.0f} {figures.unseen / figures.lasted:8.0f}"
    times = " ".join(f"{figures.seconds.get(key, 0.0) * 1000:8.1f}" for key in ("p50", "p99", "max"))
    costs = f"{figures.node_cpu / figures.lasted:9.2f} {figures.joined:7.2f} s"
    shown = f"{name:14s} {rates} {figures.begun:8d} {errors:8d} {times} {costs}"
    return shown if not errors else f"{shown}   {figures.endings}"


def main() -> int:
    given = arguments()
    plan = Plan(garbage=given.garbage, calls=given.calls, seconds=given.seconds)
    print(f"{machine()}; load {os.getloadavg()[0]:.1f} at the beginning\n{HEAD}")
    is_well = True
    with member_processes() as opened:
        calm = attrs.evolve(plan, garbage=1.0)
        cases = [("none", calm), ("all kinds", plan)]
        cases += [(kind, attrs.evolve(plan, kinds=(kind,))) for kind in KINDS if given.each]
        for name, case in cases:
            figures = trio.run(measured, opened, case)
            print(row(name, figures), flush=True)
            is_well = is_well and set(figures.endings) == {"ok"} and not figures.failed and not figures.restarts
    return 0 if is_well else 1


if __name__ == "__main__":
    sys.exit(main())
