"""A simulation in which three nodes find each other, and one makes a call."""

import sys

from shop import Order0, Shop

from rpcnet.testing import SimulatedCluster, run


async def scenario(cluster: SimulatedCluster) -> None:
    """Print the result of the call, and keep the cluster in memory."""
    caller, _, _ = await cluster.start(3, services=lambda _: [Shop()])
    await cluster.converged()
    print(await caller.node.stub(Shop).order0(Order0(item="tea")), flush=True)
    sys.stdin.read()


run(scenario, seed=0)
