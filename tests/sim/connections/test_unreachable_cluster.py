"""For how long a client that is not a member has reached no node. A gateway's readiness depends on that time."""

from __future__ import annotations

import pytest
import trio
from _followers import follow, until
from _world import World

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.slow


async def longest_unreachable(client: rpcnet.ClusterClient, seconds: int) -> float:
    """Return the highest value that the client reports in the next seconds."""
    longest = 0.0
    for _ in range(10 * seconds):
        await trio.sleep(0.1)
        longest = max(longest, client._host.unreachable_for())
    return longest


@pytest.mark.parametrize("ending", ["stop", "kill", "crash"])
def test_the_time_grows_after_the_last_node_has_gone_until_a_node_returns(ending: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [node] = await World(cluster).start(1)
        async with follow(cluster, node) as client:
            assert await longest_unreachable(client, 100) == 0
            await getattr(cluster, ending)(node)
            assert 25 < await longest_unreachable(client, 40) < 41
            await cluster.bounce(node)
            await until(lambda: client._host.unreachable_for() == 0, within=20)

    run(scenario)


def test_a_rolling_restart_leaves_the_cluster_reachable() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await World(cluster).start(3)
        async with follow(cluster, nodes[0]) as client:
            for node in nodes:
                await cluster.stop(node)
                assert await longest_unreachable(client, 15) == 0
                await cluster.bounce(node)
                await cluster.converged()

    run(scenario)


def test_the_cluster_stays_reachable_while_the_client_tries_dead_members() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await World(cluster).start(8)
        async with follow(cluster, nodes[0]) as client:
            await client.call_all_workers("work.who")  # This opens connections, which outlast their nodes.
            for node in nodes[:-1]:
                await cluster.crash(node)
            assert await longest_unreachable(client, 60) == 0

    run(scenario)
