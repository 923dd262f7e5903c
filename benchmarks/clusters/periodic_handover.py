"""For how long two nodes or none run a periodic method around a failure, in virtual time.

``python benchmarks/clusters/periodic_handover.py [--seeds 3]`` prints a table of benchmarks/figures.md. Five nodes with
the default settings serve a method that is due every 0.1 s and runs until it is cancelled. The fault hits the node that
runs it.
"""

from __future__ import annotations

import argparse
import logging
import statistics
from collections import Counter
from collections.abc import Awaitable, Callable

import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

STEP = 0.1
WATCHED_SECONDS = 25
Fault = Callable[[SimulatedCluster, list[SimulatedNode]], Awaitable[object]]


@rpcnet.service
class Job:
    """Notes on which nodes it runs."""

    def __init__(self, running: set[str]) -> None:
        self._running = running

    @rpcnet.periodic(every=STEP)
    async def work(self) -> None:
        """Run until cancelled."""
        name = rpcnet.current_call().node.name
        self._running.add(name)
        try:
            await trio.sleep_forever()
        finally:
            self._running.discard(name)


async def kill(cluster: SimulatedCluster, nodes: list[SimulatedNode]) -> None:
    """End the first node's process."""
    await cluster.kill(nodes[0])


async def crash(cluster: SimulatedCluster, nodes: list[SimulatedNode]) -> None:
    """Switch off the first node's machine."""
    await cluster.crash(nodes[0])


async def cut_off(cluster: SimulatedCluster, nodes: list[SimulatedNode]) -> None:
    """Separate the first node from the others."""
    cluster.partition(nodes[:1], nodes[1:])


async def split(cluster: SimulatedCluster, nodes: list[SimulatedNode]) -> None:
    """Put the first node on the smaller side of a partition."""
    cluster.partition(nodes[:2], nodes[2:])


async def heal(cluster: SimulatedCluster, _: list[SimulatedNode]) -> None:
    """End the partition."""
    cluster.repair()


async def pause(cluster: SimulatedCluster, nodes: list[SimulatedNode]) -> None:
    """Stop the first node's process for longer than the others wait."""
    cluster.pause(nodes[0])
    await trio.sleep(15)
    cluster.resume(nodes[0])


FAULTS: dict[str, Fault] = {
    "it drains": lambda _, nodes: nodes[0].node.drain(),
    "its process is killed": kill,
    "its machine is lost": crash,
    "it is cut off alone": cut_off,
    "it is cut off with one other node": split,
    "that partition heals": heal,
    "its process is paused for 15 s, in the middle of a run": pause,
}


def measure(fault: Fault, seed: int) -> tuple[float, float]:
    """Return the seconds for which no node runs the method after a fault, and those for which several do."""
    running: set[str] = set()
    samples = Counter[int]()

    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(5, services=lambda _: [Job(running)])
        await cluster.converged()
        await trio.sleep(12 + seed * 0.37 % 1)
        if running != {nodes[0].name}:
            raise RuntimeError(f"before the fault, it runs on {running}")
        if fault is heal:
            await split(cluster, nodes)
            await trio.sleep(WATCHED_SECONDS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fault, cluster, nodes)
            if fault in {kill, crash}:  # a dead process runs no `finally` block
                running.clear()
            for _ in range(round(WATCHED_SECONDS / STEP)):
                await trio.sleep(STEP)
                samples[min(len(running), 2)] += 1
        if len(running) != 1:
            raise RuntimeError(f"in the end, it runs on {running}")

    run(scenario, seed=seed)
    return samples[0] * STEP, samples[2] * STEP


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(parser.parse_args().seeds)
    logging.disable(logging.WARNING)
    print("| the chosen node | no node runs it | two nodes run it |\n| --- | --- | --- |")
    for name, fault in FAULTS.items():
        columns = zip(*(measure(fault, seed) for seed in seeds), strict=True)
        cells = [f"{statistics.median(seconds):.1f} s ({max(seconds):.1f} s)" for seconds in columns]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
