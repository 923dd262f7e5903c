"""Measure the processor time of simulations, which run whole nodes in virtual time.

Run it with ``python benchmarks/simulation.py``. It prints the machine, and for each case its duration, its limit, and
the number of datagrams and turns of nodes. The exit code is 1 if a case exceeds its limit.

* ``calls``: 5 nodes for 60 virtual seconds, and 1,000 calls between them, evenly spread.
* ``idle``: 100 nodes for 60 virtual seconds, without a call. They start in that time, and find each other.
"""

from __future__ import annotations

import argparse
import cProfile
import platform
import pstats
import sys
import time
from collections.abc import Awaitable, Callable

import attrs
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, run

SECONDS = 60.0
CALLS = 1000


@rpcnet.service(name="echo")
class Echo:
    """An echo service."""

    @rpcnet.rpc(idempotent=True)
    async def echo(self, data: bytes) -> bytes:
        return data


@attrs.frozen
class Case:
    """One benchmark."""

    name: str
    scenario: Callable[[SimulatedCluster], Awaitable[None]]
    limit: float
    """The limit of its processor time in seconds."""


async def calls(cluster: SimulatedCluster) -> None:
    """Make calls between all pairs of nodes at an even rate."""
    nodes = await cluster.start(5, services=lambda _: [Echo()])
    await cluster.converged()
    begun = trio.current_time()
    for number in range(CALLS):
        await trio.sleep_until(begun + number * SECONDS / CALLS)
        caller = nodes[number % 5]
        called = nodes[(number + 1 + number // 5 % 4) % 5]
        await caller.node.stub(Echo, node=called.name).echo(b"x" * 100)
    await trio.sleep_until(SECONDS)
    _say(cluster)


async def idle(cluster: SimulatedCluster) -> None:
    """Start a hundred nodes, and leave them idle."""
    await cluster.start(100)
    await cluster.converged()
    await trio.sleep_until(SECONDS)
    _say(cluster)


CASES = (Case("calls", calls, 5.0), Case("idle", idle, 60.0))


def _say(cluster: SimulatedCluster) -> None:
    datagrams = sum(link.sent for link in cluster.links())
    sys.stdout.write(f"    {len(cluster.running)} nodes, {trio.current_time():g} virtual s, {datagrams} datagrams\n")


def measure(case: Case, *, profiled: bool) -> float:
    """Run a case and return how many processor seconds it took."""
    profiler = cProfile.Profile()
    begun = time.process_time()
    if profiled:
        profiler.enable()
    run(case.scenario, seed=1)
    taken = time.process_time() - begun
    if profiled:
        profiler.disable()
        pstats.Stats(profiler).sort_stats("tottime").print_stats(40)
    return taken


def main() -> int:
    """Measure, print, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", help="which; default: all")
    parser.add_argument("--profile", action="store_true", help="print where the time goes; this takes time itself")
    options = parser.parse_args()
    sys.stdout.write(f"{platform.platform()}, {platform.machine()}, Python {platform.python_version()}\n")
    is_slow = False
    for case in CASES:
        if options.cases and case.name not in options.cases:
            continue
        taken = measure(case, profiled=options.profile)
        is_slow |= taken > case.limit
        sys.stdout.write(f"{case.name}: {taken:.2f} s of one core, may take {case.limit:g} s\n")
    return int(is_slow and not options.profile)


if __name__ == "__main__":
    sys.exit(main())
