"""What ``@loaded(exclusive=True)`` costs: the time of a call, the requests for new keys, and the memory of open keys.

``python benchmarks/failures/exclusive_values.py [--only time,requests,memory]`` prints the figures of
benchmarks/figures.md.

* *time*: calls on loopback that enter a block of an open key, with and without the option, in alternating rounds.
* *requests*: how often three simulated nodes ask each other while callers use new keys.
* *memory*: what Python allocates for each open key of a node, with a value that takes no memory itself.
"""

from __future__ import annotations

import argparse
import gc
import statistics
import time
import tracemalloc
from typing import Any
from unittest import mock

import trio

import rpcnet
from rpcnet._core.handover.locks import KeyLocks
from rpcnet.testing import SimulatedCluster, run

NODES = 3


def service_class(*, is_exclusive: bool, is_async: bool = True, max_items: int = 1) -> Any:
    """Return a service whose method ``use`` enters the block of a key."""

    @rpcnet.service(name=f"Tasks{is_exclusive}")
    class InTasks:
        @rpcnet.loaded(exclusive=is_exclusive, max_items=max_items)
        async def value(self, _key: str) -> None:
            return None

        @rpcnet.rpc(key="key")
        async def use(self, key: str) -> None:
            async with self.value(key):
                pass

    @rpcnet.service(name=f"Threads{is_exclusive}")
    class InThreads:
        @rpcnet.loaded(exclusive=is_exclusive, max_items=max_items)
        def value(self, _key: str) -> None:
            return None

        @rpcnet.rpc(key="key")
        def use(self, key: str) -> None:
            with self.value(key):
                pass

    return InTasks if is_async else InThreads


async def measure_time(calls: int, rounds: int, *, is_async: bool) -> None:
    """Print the CPU time of a call with and without the option. Caller and node share this process."""
    classes = [service_class(is_exclusive=is_exclusive, is_async=is_async) for is_exclusive in (False, True)]
    seconds: dict[Any, list[float]] = {cls: [] for cls in classes}
    async with (
        rpcnet.Node("node", bind="127.0.0.1:0", services=[cls() for cls in classes]) as node,
        rpcnet.connect(node.address) as connection,
    ):
        for cls in classes * rounds:
            stub = connection.stub(cls)
            await stub.use("key")
            begun = time.process_time()
            for _ in range(calls):
                await stub.use("key")
            seconds[cls].append((time.process_time() - begun) / calls)
    shared, exclusive = (statistics.median(seconds[cls]) * 1e6 for cls in classes)
    kind = "an async def" if is_async else "a def"
    print(f"a call of {kind}: {shared:.1f} us shared, {exclusive:.1f} us exclusive, ratio {exclusive / shared:.2f}")


def count_requests(keys: int) -> None:
    """Print how many requests a stable cluster needs for its first keys, and for further keys."""
    cls = service_class(is_exclusive=True, max_items=keys)
    first_keys = 100

    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(NODES, services=lambda _: [cls()])
        await cluster.converged()
        await trio.sleep(1)
        stub = nodes[0].node.stub(cls)
        for number in range(first_keys):
            await stub.use(f"first {number}")
        first_requests = requests.call_count
        for number in range(keys):
            await stub.use(f"further {number}")
        print(f"requests among {NODES} nodes: {first_requests} for the first {first_keys} keys,", end=" ")
        print(f"{requests.call_count - first_requests} for {keys:,} further keys")

    with mock.patch.object(KeyLocks, "on_request", autospec=True, side_effect=KeyLocks.on_request) as requests:
        run(scenario)


async def measure_memory(keys: int) -> None:
    """Print the bytes that each open key takes in a node."""
    service = service_class(is_exclusive=True, max_items=keys + 1)()
    async with rpcnet.Node("node", bind="127.0.0.1:0", services=[service]) as node:
        await service.use("first")
        tracemalloc.start()
        for number in range(keys):
            await service.use(f"key {number}")
        gc.collect()
        size, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        [counted] = node.statistics().loaded.values()
        print(f"memory of {counted.items - 1:,} open keys: {size / keys:,.0f} bytes each")


def main() -> None:
    """Run the chosen measurements."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="time,requests,memory", help="the measurements, separated by commas")
    parser.add_argument("--calls", type=int, default=5000, help="calls in each round, and further keys for requests")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--keys", type=int, default=100_000, help="open keys for memory")
    options = parser.parse_args()
    parts = options.only.split(",")
    if "time" in parts:
        trio.run(lambda: measure_time(options.calls, options.rounds, is_async=True))
        trio.run(lambda: measure_time(options.calls, options.rounds, is_async=False))
    if "requests" in parts:
        count_requests(options.calls)
    if "memory" in parts:
        trio.run(measure_memory, options.keys)


if __name__ == "__main__":
    main()
