"""Measure the cost of choosing a worker with each strategy, among 3, 100, 1,000 and 10,000 workers.

Run it with ``python benchmarks/selection.py``. It prints the machine, and the processor time of a choice in
microseconds, including the creation of its view. Half of the workers have calls in flight; with ``--all-busy``, all do.

Each figure is the median of several rounds of choices from one tuple of workers, as a snapshot provides it. The last
rows show the uncached cases: the first choice for a slot of ``ConsistentHash``, and a choice from a new tuple each
time, as happens when a worker is unreachable.
"""

from __future__ import annotations

import argparse
import platform
import statistics
import time
from collections.abc import Callable, Mapping
from random import Random

import attrs

import rpcnet
from rpcnet import NodeInfo, NodeState, WorkerView

SIZES = (3, 100, 1000, 10_000)
ROUNDS, CHOICES, FIRST_CHOICES = 7, 4000, 200
STRATEGIES: Mapping[str, Callable[[], rpcnet.LoadBalancingStrategy]] = {
    "LeastConnections()": rpcnet.LeastConnections,
    "LatencyAware()": rpcnet.LatencyAware,
    "PowerOfTwoChoices()": rpcnet.PowerOfTwoChoices,
    "RoundRobin()": rpcnet.RoundRobin,
    "Random()": rpcnet.Random,
    'Weighted("capacity")': lambda: rpcnet.Weighted("capacity"),
    "PreferZone()": rpcnet.PreferZone,
    "PreferZone(spill_over=3)": lambda: rpcnet.PreferZone(spill_over=3),
    "ConsistentHash()": rpcnet.ConsistentHash,
}


@attrs.frozen(eq=False)
class Crowd:
    """Workers, and their calls in flight."""

    nodes: tuple[NodeInfo, ...]
    active: Mapping[str, int]
    rng: Random

    @classmethod
    def of(cls, size: int, *, is_all_busy: bool) -> Crowd:
        """Create workers in three zones, with four capacities."""
        rng = Random(size)
        nodes = tuple(_worker(number) for number in range(size))
        return cls(nodes, {node.id: rng.randint(1, 3) for node in nodes[:: 1 if is_all_busy else 2]}, rng)

    def microseconds(self, strategy: rpcnet.LoadBalancingStrategy, keys: list[str], *, is_new: bool = False) -> float:
        """Return the duration of a choice, from the same tuple or from a new one each time."""
        begun = time.process_time()
        for key in keys:
            nodes = (*self.nodes[1:],) if is_new else self.nodes
            strategy.select(WorkerView(nodes, self.active, self.rng, key=key, own_tags=_own_tags))
        return (time.process_time() - begun) / len(keys) * 1e6


def _worker(number: int) -> NodeInfo:
    return NodeInfo(
        id=f"{number:032x}",
        name=f"w{number}",
        address="10.0.0.1:7946",
        boot_id=1,
        incarnation=0,
        state=NodeState.ALIVE,
        tags={"zone": "abc"[number % 3], "capacity": str(1 + number % 4)},
    )


def _own_tags() -> Mapping[str, str]:
    return {"zone": "a"}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="What it costs to choose a worker.")
    parser.add_argument("--all-busy", action="store_true", help="all workers have calls in flight, not every other")
    chosen = parser.parse_args()
    print(f"{platform.platform()}, {platform.machine()}, Python {platform.python_version()}")
    crowds = [Crowd.of(size, is_all_busy=chosen.all_busy) for size in SIZES]
    keys = [f"user:{number}" for number in range(CHOICES)]
    print("| strategy | " + " | ".join(f"{size:,} workers" for size in SIZES) + " |")
    print("| --- |" + " --- |" * len(SIZES))
    for name, make in STRATEGIES.items():
        cells = []
        for crowd in crowds:
            strategy = make()
            crowd.microseconds(strategy, keys)
            cells.append(statistics.median([crowd.microseconds(strategy, keys) for _ in range(ROUNDS)]))
        print(f"| `{name}` | " + " | ".join(f"{cell:.1f} µs" for cell in cells) + " |")
    again = [crowd.microseconds(rpcnet.ConsistentHash(), keys[:1] * FIRST_CHOICES, is_new=True) for crowd in crowds]
    print("| `ConsistentHash()`, new tuples | " + " | ".join(f"{cell:.0f} µs" for cell in again) + " |")
    first = [crowd.microseconds(rpcnet.ConsistentHash(), keys[:FIRST_CHOICES]) for crowd in crowds]
    print("| `ConsistentHash()`, first choice of a slot | " + " | ".join(f"{cell:.0f} µs" for cell in first) + " |")


if __name__ == "__main__":
    main()
