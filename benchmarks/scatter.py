"""Compare ``rpcnet.scatter`` with the same calls from a loop of ``start_soon``.

Run it with ``python benchmarks/scatter.py``. A second process runs five echo nodes. This process sends many items with
limited concurrency and collects the results in order: once with ``scatter``, and once with a nursery that has a task
per item and a limiter. The two alternate, so that other load on the machine affects them equally. The output lists the
medians of the rounds, and of their ratios.
"""

from __future__ import annotations

import argparse
import platform
import statistics
import time
from collections.abc import Awaitable, Callable

import attrs
import trio
from echo_nodes import NODES, Echo, serving

import rpcnet

Way = Callable[[Echo, list[bytes], int], Awaitable[list[bytes]]]


@attrs.frozen
class Taken:
    """The cost of one round, per call."""

    seconds: float
    """From the first call to the last result."""
    cpu_seconds: float
    """The processor time of the calling process."""


async def with_scatter(echo: Echo, items: list[bytes], concurrency: int) -> list[bytes]:
    """Call for all items through ``scatter``."""
    async with rpcnet.scatter(echo.echo, items, concurrency=concurrency) as results:
        return [result async for result in results]


async def with_start_soon(echo: Echo, items: list[bytes], concurrency: int) -> list[bytes]:
    """Call for all items in tasks of a nursery."""
    results = [b""] * len(items)
    limiter = trio.CapacityLimiter(concurrency)

    async def call(number: int, item: bytes) -> None:
        async with limiter:
            results[number] = await echo.echo(item)

    async with trio.open_nursery() as nursery:
        for number, item in enumerate(items):
            nursery.start_soon(call, number, item)
    return results


WAYS: dict[str, Way] = {"scatter": with_scatter, "start_soon": with_start_soon}


async def measure(address: str, chosen: argparse.Namespace) -> dict[str, list[Taken]]:
    """Alternate between both variants, after one round that opens the connections."""
    items = [number.to_bytes(64, "big") for number in range(chosen.items)]
    taken: dict[str, list[Taken]] = {name: [] for name in WAYS}
    async with rpcnet.Node("caller", seeds=[address]) as node:
        await node.registry.wait_for(NODES + 1)
        for number in range(chosen.rounds + 1):
            for name, way in WAYS.items():
                begun, cpu_begun = time.perf_counter(), time.process_time()
                results = await way(node.stub(Echo), items, chosen.concurrency)
                seconds, cpu_seconds = time.perf_counter() - begun, time.process_time() - cpu_begun
                assert results == items
                if number:
                    taken[name].append(Taken(seconds / len(items), cpu_seconds / len(items)))
    return taken


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="rpcnet.scatter next to a loop of start_soon.")
    parser.add_argument("--items", type=int, default=10_000, help="calls in each round (%(default)s)")
    parser.add_argument("--concurrency", type=int, default=64, help="how many at once (%(default)s)")
    parser.add_argument("--rounds", type=int, default=7, help="how often each takes its turn (%(default)s)")
    chosen = parser.parse_args()
    with serving() as address:
        taken = trio.run(measure, address, chosen)
    print(f"{platform.platform()}, {platform.machine()}, Python {platform.python_version()}")
    print("| calls by | calls per second | processor time each |\n| --- | --- | --- |")
    for name, rounds in taken.items():
        rate = 1 / statistics.median([each.seconds for each in rounds])
        cpu = statistics.median([each.cpu_seconds for each in rounds])
        print(f"| `{name}` | {rate:,.0f} | {cpu * 1e6:.0f} µs |")
    pairs = list(zip(taken["scatter"], taken["start_soon"], strict=True))
    speed = statistics.median([by_hand.seconds / ours.seconds for ours, by_hand in pairs])
    saved = statistics.median([ours.cpu_seconds / by_hand.cpu_seconds for ours, by_hand in pairs])
    print(f"scatter is {speed:.2f} times as fast, with {saved:.2f} times the processor time")


if __name__ == "__main__":
    main()
