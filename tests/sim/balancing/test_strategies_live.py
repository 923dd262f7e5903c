"""Strategies with a live registry: keys stay on their nodes, and zones follow the current tags."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

import rpcnet
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

pytestmark = pytest.mark.medium

ZONES: Mapping[str, str] = {"n0": "eu", "n1": "eu", "n2": "us", "n3": "us", "n4": "us"}


@rpcnet.service
class Desk:
    def __init__(self, name: str) -> None:
        self.name = name

    @rpcnet.rpc(idempotent=True)
    async def who(self) -> str:
        return self.name


async def started(cluster: SimulatedCluster) -> list[SimulatedNode]:
    nodes = await cluster.start(5, services=lambda name: [Desk(name)], tags=lambda name: {"zone": ZONES[name]})
    await cluster.converged()
    return nodes


async def homes(node: SimulatedNode, strategy: rpcnet.LoadBalancingStrategy) -> dict[str, str]:
    client = rpcnet.ClusterClient(node.node, balancing=strategy)
    keys = [f"user:{number}" for number in range(40)]
    return {key: await client.stub(Desk, key=key).who() for key in keys}


@pytest.mark.slow
def test_all_clients_send_a_key_to_the_same_node_and_only_keys_of_a_dead_node_move() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster)
        strategy = rpcnet.ConsistentHash()
        before = await homes(nodes[0], strategy)
        assert await homes(nodes[1], rpcnet.ConsistentHash()) == before
        assert set(before.values()) == set(ZONES)
        await cluster.crash(nodes[4])
        during = await homes(nodes[0], strategy)  # calls to the dead one are repeated elsewhere
        await cluster.converged()
        after = await homes(nodes[0], strategy)
        moved = {key for key in before if before[key] != after[key]}
        assert moved == {key for key, home in before.items() if home == "n4"}
        assert during == after
        await cluster.bounce(nodes[4])
        await cluster.converged()
        assert await homes(nodes[1], rpcnet.ConsistentHash()) == await homes(nodes[0], strategy) == before

    run(scenario)


def test_calls_by_name_support_keys() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster)
        client = rpcnet.ClusterClient(nodes[2].node, balancing=rpcnet.ConsistentHash())
        before = await homes(nodes[0], rpcnet.ConsistentHash())
        assert before == {key: await client.call_worker("Desk.who", key=key) for key in before}
        assert before == {
            key: await nodes[2].node.client.call_worker("Desk.who", node=home) for key, home in before.items()
        }

    run(scenario)


@pytest.mark.slow
def test_a_client_uses_the_current_zone_of_its_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster)
        client = rpcnet.ClusterClient(nodes[0].node, balancing=rpcnet.PreferZone())
        assert {await client.stub(Desk).who() for _ in range(20)} == {"n0", "n1"}
        await nodes[0].node.update_tags({"zone": "us"})
        assert {await client.stub(Desk).who() for _ in range(40)} == {"n0", "n2", "n3", "n4"}
        await cluster.stop(nodes[2])
        await cluster.converged()
        assert {await client.stub(Desk).who() for _ in range(40)} == {"n0", "n3", "n4"}

    run(scenario)


@pytest.mark.slow
def test_calls_fail_over_to_another_zone_and_back_and_are_counted() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster)
        [caller] = await cluster.start(tags=lambda _: {"zone": "eu"})
        await cluster.converged()
        client = rpcnet.ClusterClient(caller.node, balancing=rpcnet.PreferZone())

        async def zones() -> set[str]:
            return {ZONES[await client.stub(Desk).who()] for _ in range(20)}

        assert await zones() == {"eu"}
        for node in nodes[:2]:
            await cluster.kill(node)
        await cluster.converged()
        assert await zones() == {"us"}
        for node in nodes[:2]:
            await cluster.bounce(node)
        await cluster.converged()
        assert await zones() == {"eu"}
        done = {node.name: client.statistics().per_node[node.node.id].done for node in nodes}
        assert sum(done[name] for name in ("n0", "n1")) == 40
        assert sum(done[name] for name in ("n2", "n3", "n4")) == 20

    run(scenario)
