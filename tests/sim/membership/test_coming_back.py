"""Nodes that return use their snapshot files, and stale records of other members do not bring back the dead."""

from __future__ import annotations

import logging

import attrs
import pytest
import trio
from _followers import until
from _observations import moments, one_cluster, subjects

import rpcnet
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

pytestmark = pytest.mark.medium

MOST_OF_AN_HOUR = 3000.0


def path(name: str) -> str:
    return f"/var/{name}.snapshot"


async def started(cluster: SimulatedCluster, count: int) -> list[SimulatedNode]:
    nodes = await cluster.start(count, snapshot=path)
    await cluster.converged()
    await trio.sleep(15)
    return nodes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1))
def test_a_killed_node_rejoins_without_seeds(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 4)
        before = nodes[2].node.membership.local.boot_id
        await cluster.kill(nodes[2])
        await trio.sleep(2)
        await cluster.bounce(nodes[2], seeds=())
        assert nodes[2].node.membership.local.boot_id > before
        await one_cluster([node.node for node in nodes], within=20)
        await cluster.crash(nodes[2])
        await trio.sleep(60)
        await cluster.bounce(nodes[2], seeds=())
        await one_cluster([node.node for node in nodes], within=20)

    run(scenario, seed=seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1))
def test_a_cluster_reforms_without_seeds_after_a_complete_outage(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 5)
        boots = {node.name: node.node.membership.local.boot_id for node in nodes}
        for node in nodes:
            await cluster.crash(node)
        await trio.sleep(600)
        for node in nodes:
            await cluster.bounce(node, seeds=())
            await trio.sleep(1)
        await one_cluster([node.node for node in nodes], within=60)
        for node in nodes:
            assert {i.name for i in nodes[0].node.registry.alive() if i.boot_id > boots[i.name]} == boots.keys()
            assert set(node.node.statistics().restarts.values()) == {0}

    trace = run(scenario, seed=seed)
    assert subjects(trace, "NodeFailed") == set()


@pytest.mark.slow
def test_a_restarted_node_whose_clock_was_set_back_still_gets_a_higher_boot_id() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 3)
        before = nodes[1].node.membership.local.boot_id
        await cluster.crash(nodes[1])
        cluster.set_clock_skew(nodes[1], offset=-MOST_OF_AN_HOUR)
        for start in range(1, 4):
            await cluster.bounce(nodes[1], seeds=())
            assert nodes[1].node.membership.local.boot_id == before + start
            await one_cluster([node.node for node in nodes], within=20)
            assert {i.boot_id for i in nodes[0].node.registry.alive() if i.name == "n1"} == {before + start}
            await trio.sleep(10)

    run(scenario)


def test_a_node_whose_clock_was_set_back_gets_a_higher_boot_id_even_without_a_snapshot() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3)
        await cluster.converged()
        before = nodes[1].node.membership.local.boot_id
        await cluster.crash(nodes[1])
        cluster.set_clock_skew(nodes[1], offset=-MOST_OF_AN_HOUR)
        await cluster.bounce(nodes[1])
        await one_cluster([node.node for node in nodes], within=20)
        assert nodes[1].node.membership.local.boot_id > before
        await trio.sleep(20)
        await one_cluster([node.node for node in nodes], within=1)

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("harm", "said"),
    [
        pytest.param(lambda data: data[:-1] + bytes([data[-1] ^ 1]), "is damaged", id="changed"),
        pytest.param(lambda data: data[:-5], "is damaged", id="cut off"),
        pytest.param(lambda _: b"", "is damaged", id="empty"),
        pytest.param(lambda _: b"[Unit]\nDescription=mine\n", "is not a snapshot of a node", id="something else"),
    ],
)
def test_a_damaged_snapshot_is_logged_and_the_node_starts(
    harm: object, said: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert callable(harm)

    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 3)
        await cluster.crash(nodes[1])
        disk = nodes[1].disk.files
        disk[path("n1")] = harm(disk[path("n1")])
        caplog.clear()
        with caplog.at_level(logging.WARNING, "rpcnet"):
            await cluster.bounce(nodes[1])
        assert [path("n1") in record.getMessage() and said in record.getMessage() for record in caplog.records] == [
            True
        ]
        await one_cluster([node.node for node in nodes], within=20)

    run(scenario)


@pytest.mark.slow
def test_a_snapshot_of_another_node_is_logged_and_not_changed(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await started(cluster, 3)
        await cluster.crash(nodes[1])
        disk = nodes[1].disk.files
        foreign = disk[path("n1")] = nodes[2].disk.files[path("n2")]
        with caplog.at_level(logging.WARNING, "rpcnet"):
            await cluster.bounce(nodes[1])
            await one_cluster([node.node for node in nodes], within=20)
            await cluster.stop(nodes[1])
        assert disk[path("n1")] == foreign
        assert "is of node 'n2'" in caplog.text

    run(scenario)


# --- the dead stay dead


FORGETFUL = rpcnet.GossipConfig(
    refresh_interval=4.0, refresh_per_member=0.01, dead_reap_after=16.0, sync_interval=5.0, heal_interval=2.0
)
"""Leases are 12 seconds long, and the dead are remembered for four refreshes."""


def forgetful() -> rpcnet.NodeConfig:
    return attrs.evolve(rpcnet.NodeConfig.lan(), gossip=FORGETFUL)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1))
@pytest.mark.parametrize("fault", ["is paused", "is cut off"])
def test_a_returning_node_restores_forgotten_dead_members_only_for_one_suspicion_timeout(fault: str, seed: int) -> None:
    back: list[float] = []

    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(5, config=forgetful())
        await cluster.converged()
        await trio.sleep(5)
        *others, away, dead = nodes
        if fault == "is paused":
            cluster.pause(away)
        else:
            cluster.partition([away], others)
        await trio.sleep(0.5)
        await cluster.crash(dead)
        await until(lambda: all(node.node.registry.get("n4") is None for node in others), within=60)
        cluster.repair()
        cluster.resume(away)
        back.append(trio.current_time())
        await trio.sleep(60)
        await one_cluster([node.node for node in nodes[:4]], within=1)
        assert all(node.node.registry.get("n4") is None for node in nodes[:4])

    trace = run(scenario, seed=seed)
    assert not moments(trace, "NodeRecovered", "n4")
    listed, failed = (moments(trace, kind, "n4", back[0]) for kind in ("NodeJoined", "NodeFailed"))
    assert all(at < failed[name] < at + 10 for name, at in listed.items())


@pytest.mark.slow
def test_a_forgotten_node_is_readmitted_when_it_responds_again() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(4, config=forgetful())
        await cluster.converged()
        *others, away = nodes
        cluster.pause(away)
        await until(lambda: all(node.node.registry.get("n3") is None for node in others), within=60)
        await trio.sleep(20)
        cluster.resume(away)
        await one_cluster([node.node for node in nodes], within=30)

    run(scenario)
