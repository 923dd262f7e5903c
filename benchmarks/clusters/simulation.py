"""The cost of a simulation: ``python benchmarks/clusters/simulation.py [--bounces 1000]``.

Prints the CPU time of a run with calls and a crash, or the memory that dead processes keep until the end of a run.
"""

from __future__ import annotations

import argparse
import logging
import resource
import statistics
import sys
import time
from functools import partial

import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, run


@rpcnet.service
class Echo:
    """A handler of each kind."""

    @rpcnet.rpc(idempotent=True)
    async def in_trio(self, value: int) -> int:
        """Return the argument."""
        return value

    @rpcnet.rpc(idempotent=True)
    def in_thread(self, value: int) -> int:
        """Return the argument."""
        return value


async def calls(method: str, cluster: SimulatedCluster) -> None:
    """Make five calls per second for a minute, on three nodes of which one restarts."""
    a, _, c = await cluster.start(3, services=lambda _: [Echo()])
    await cluster.converged()
    call = getattr(a.node.stub(Echo), method)
    for number in range(300):
        await call(number)
        await trio.sleep(0.2)
        if number == 50:
            await cluster.bounce(c)


def peak_megabytes() -> float:
    """Return the largest resident memory so far."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1e6 if sys.platform == "darwin" else 1e6 / 1024)


async def bounces(count: int, cluster: SimulatedCluster) -> None:
    """Restart one of three nodes again and again."""
    *_, node = await cluster.start(3, services=lambda _: [Echo()])
    before = peak_megabytes()
    for _ in range(count):
        await cluster.bounce(node)
        await trio.sleep(0.5)
    print(f"{count} bounces: {peak_megabytes() - before:.0f} MB")


def main() -> None:
    """Run what the command line asks for."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bounces", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=7, help="runs, of which the median is shown")
    options = parser.parse_args()
    logging.disable()
    if options.bounces:
        run(partial(bounces, options.bounces))
        return
    for method in ("in_trio", "in_thread"):
        seconds = []
        for seed in range(options.seeds):
            begun = time.process_time()
            run(partial(calls, method), seed=seed)
            seconds.append(time.process_time() - begun)
        print(f"{method}: {statistics.median(seconds):.3f} s of CPU time")


if __name__ == "__main__":
    main()
