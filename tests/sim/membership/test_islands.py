"""Separately started clusters merge through their seeds without an operator; the cost of an unavailable seed."""

from __future__ import annotations

import pytest
import trio
from _observations import one_cluster, subjects

import rpcnet
from rpcnet._net.quic.engines import engine_name
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

SEEDS = ["dns://nodes.example:7946"]


async def by_name(cluster: SimulatedCluster, count: int) -> list[SimulatedNode]:
    """Start nodes that all look for each other under one name, which stands for the first of them so far."""
    cluster.set_name("nodes.example", [])
    first = await cluster.start(1, seeds=SEEDS, config=rpcnet.NodeConfig(join="background"))
    cluster.set_name("nodes.example", [first[0].host])
    return [*first, *await cluster.start(count - 1, seeds=SEEDS)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1))
def test_two_clusters_merge_when_their_seeds_name_both(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        ours = await by_name(cluster, 4)
        theirs = await by_name(cluster, 3)
        await one_cluster([node.node for node in ours], within=5)
        await one_cluster([node.node for node in theirs], within=5)
        cluster.set_name("nodes.example", [ours[0].host, theirs[0].host])
        await one_cluster([node.node for node in (*ours, *theirs)], within=60)
        await trio.sleep(20)
        await one_cluster([node.node for node in (*ours, *theirs)], within=1)

    trace = run(scenario, seed=seed)
    assert subjects(trace, "NodeFailed") == set()


@pytest.mark.parametrize("seed", range(1))
def test_two_nodes_that_each_started_a_cluster_merge(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await by_name(cluster, 1), await by_name(cluster, 1)
        cluster.set_name("nodes.example", [one[0].host, other[0].host])
        await one_cluster([one[0].node, other[0].node], within=60)

    run(scenario, seed=seed)


def traffic(nodes: list[SimulatedNode]) -> int:
    return sum(node.node.statistics().port.bytes_sent for node in nodes)


async def idle_traffic(cluster: SimulatedCluster, seeds: list[str], seconds: float) -> float:
    """Return what five idle nodes send per node and second, in bytes."""
    first = await cluster.start(1, seeds=())
    nodes = [*first, *await cluster.start(4, seeds=[first[0].address, *seeds])]
    await cluster.converged()
    await trio.sleep(60)
    before = traffic(nodes)
    await trio.sleep(seconds)
    return (traffic(nodes) - before) / seconds / len(nodes)


@pytest.mark.release
def test_an_unavailable_seed_causes_little_traffic() -> None:
    rates: dict[int, float] = {}

    async def without(cluster: SimulatedCluster) -> None:
        rates[0] = await idle_traffic(cluster, [], 200)

    async def with_one(cluster: SimulatedCluster) -> None:
        rates[1] = await idle_traffic(cluster, ["10.9.9.9:7946"], 200)

    run(without)
    run(with_one)
    assert 50 < rates[0] < 600
    limit = 300 if engine_name("aioquic") == "native" else 200  # it repeats a first packet more often
    assert rates[0] < rates[1] < rates[0] + limit


async def member(plan: dict[str, str]) -> None:
    async with rpcnet.Node(plan["name"], seeds=[plan["seed"]], advertise=plan.get("advertise")):
        await trio.sleep_forever()


@pytest.mark.slow
@pytest.mark.parametrize(("pause", "successor"), [(0, "other"), (2, "other"), (30, "other"), (30, "worker")])
def test_a_reused_address_merges_neither_members_nor_keys(pause: float, successor: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [first], [second] = await cluster.start(1), await cluster.start(1, seeds=[])
        await first.node.keys.install(bytes(range(32)))
        plan = {"name": "worker", "seed": first.address}
        host = await cluster.spawn(member, plan, name="host")
        await trio.sleep(10)
        await cluster.crash(host)
        await trio.sleep(pause)
        plan.update(name=successor, seed=second.address)
        await cluster.bounce(host)
        await trio.sleep(70)
        assert {node.name for node in first.node.registry.alive()} == {first.name}
        assert {node.name for node in second.node.membership.members()} == {second.name, successor}
        assert len((await second.node.keys.list()).keys) == 1

    run(scenario)


@pytest.mark.slow
def test_a_node_at_whose_address_datagrams_vanish_is_told(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(2)
        plan = {"name": "inner", "seed": nodes[0].address, "advertise": "192.168.9.2:7946"}
        inner = await cluster.spawn(member, plan, name="inner")
        await trio.sleep(30)
        assert [each.node.membership.health.is_reachable for each in (*nodes, inner)] == [True, True, False]

    run(scenario)
    assert caplog.text.count("cannot reach this node at 192.168.9.2:7946") == 1
