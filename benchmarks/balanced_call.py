"""Measure the latency that each balancing strategy adds to a call, compared with a direct connection.

Run it with ``python benchmarks/balanced_call.py``. A second process runs five nodes with the same service. This process
calls one of them over a direct connection, and any of them through one ``ClusterClient`` per strategy. The kinds of
calls alternate, so that other load on the machine affects them equally. The output lists the medians, and the
difference of each to the direct call.
"""

from __future__ import annotations

import argparse
import platform
import statistics
import time
from collections.abc import Awaitable, Callable, Mapping

import trio
from echo_nodes import NODES, Echo, serving

import rpcnet

PAYLOAD = bytes(64)
STRATEGIES: Mapping[str, Callable[[], rpcnet.LoadBalancingStrategy]] = {
    "LeastConnections()": rpcnet.LeastConnections,
    "LatencyAware()": rpcnet.LatencyAware,
    "PowerOfTwoChoices()": rpcnet.PowerOfTwoChoices,
    "RoundRobin()": rpcnet.RoundRobin,
}


async def measure(address: str, calls: int) -> dict[str, list[float]]:
    """Return the durations of the calls by kind, in the order of the calls."""
    async with rpcnet.connect(address) as connection, rpcnet.Node("caller", seeds=[address]) as node:
        await node.registry.wait_for(NODES + 1)
        kinds: dict[str, Callable[[bytes], Awaitable[bytes]]] = {"direct": connection.stub(Echo).echo}
        for name, make in STRATEGIES.items():
            kinds[name] = rpcnet.ClusterClient(node, balancing=make()).stub(Echo).echo
        taken: dict[str, list[float]] = {name: [] for name in kinds}
        for number in range(calls + calls // 10):
            for name, echo in kinds.items():
                begun = time.perf_counter()
                answer = await echo(PAYLOAD)
                if number >= calls // 10:  # the earlier calls open the connections
                    taken[name].append(time.perf_counter() - begun)
                assert answer == PAYLOAD
        return taken


def main() -> None:
    """Start the other process, measure and print."""
    parser = argparse.ArgumentParser(description="What balancing adds to the latency of a call.")
    parser.add_argument("--calls", type=int, default=3000, help="how many of each kind")
    chosen = parser.parse_args()
    with serving() as address:
        taken = trio.run(measure, address, chosen.calls)
    print(f"{platform.platform()}, {platform.machine()}, Python {platform.python_version()}")
    print("| call | p50 | more than direct |\n| --- | --- | --- |")
    direct = statistics.median(taken["direct"])
    for name, seconds in taken.items():
        median = statistics.median(seconds)
        print(f"| `{name}` | {median * 1e6:.0f} µs | {(median - direct) * 1e6:.0f} µs |")


if __name__ == "__main__":
    main()
