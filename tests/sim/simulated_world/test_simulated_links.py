"""Faults of simulated links, and their effect on the whole stack."""

from __future__ import annotations

import pytest
import trio
from _world import World, seen, stub

import rpcnet
from rpcnet.errors import ConfigError, StatusError
from rpcnet.testing import Latency, LatencyMixture, Link, SimulatedCluster, SimulatedNode, run

pytestmark = pytest.mark.traced


def link(cluster: SimulatedCluster, source: SimulatedNode, destination: SimulatedNode) -> Link:
    """Return the link from one node to another."""
    (found,) = [one for one in cluster.links() if (one.source, one.destination) == (source.name, destination.name)]
    return found


async def pair(cluster: SimulatedCluster) -> tuple[World, SimulatedNode, SimulatedNode]:
    world = World(cluster)
    one, other = await world.start(2)
    await stub(one, other).who()
    return world, one, other


@pytest.mark.slow
def test_links_connect_all_pairs_of_hosts_and_are_named_after_nodes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3)
        await cluster.converged()
        names = [node.name for node in nodes]
        ends = [(one.source, one.destination) for one in cluster.links()]
        assert ends == [(source, end) for source in names for end in names if source != end]
        before = link(cluster, nodes[0], nodes[1])
        await trio.sleep(5)
        after = link(cluster, nodes[0], nodes[1])
        assert 0 < before.sent < after.sent == after.delivered + after.flying
        await cluster.crash(nodes[1])
        await trio.sleep(1)
        assert link(cluster, nodes[0], nodes[1]).lost > 0

    run(scenario)


def test_a_held_call_is_answered_after_the_release() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world, one, other = await pair(cluster)
        cluster.hold(one, other)
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub(one, other).once, "held", 0.0)
            await trio.sleep(0.5)
            assert world.ran("held") == 0
            assert link(cluster, one, other).waiting > 0
            assert link(cluster, other, one).settings.is_held
            cluster.release(one, other)
        assert 0.5 < trio.current_time() - begun < 0.6
        assert world.ran("held") == 1
        assert not link(cluster, other, one).settings.is_held

    run(scenario)


@pytest.mark.medium
def test_holding_one_direction_delivers_the_call_and_delays_the_result() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world, one, other = await pair(cluster)
        cluster.hold_oneway(other, one)
        done: list[float] = []

        async def call() -> None:
            await stub(one, other).once("held", 0.0)
            done.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await trio.sleep(0.5)
            assert world.ran("held") == 1
            assert not done
            cluster.release_oneway(other, one)
        assert done

    run(scenario)


@pytest.mark.slow
def test_a_cluster_recovers_after_all_its_links_were_held() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(3)
        await cluster.converged()
        cluster.hold(None, None)
        await trio.sleep(20)
        cluster.release()
        await cluster.converged()

    trace = run(scenario)
    assert seen(trace, "NodeSuspected")
    assert not seen(trace, "NodeReplaced")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_calls_and_streams_tolerate_duplicate_late_and_lost_datagrams(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other, third = await world.start(3)
        cluster.set_duplication(None, None, 0.2)
        cluster.set_reordering(None, None, 0.2, by=0.05)
        cluster.set_loss(None, None, 0.02)
        cluster.set_latency(None, None, Latency(0.01, 0.5, "lognormal"))
        cluster.set_latency(one, third, LatencyMixture((0.002, 0.1), weights=(19, 1)), both_ways=True)
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(stub(one, other).once, f"key {number}", 0.0)
        assert [world.ran(f"key {number}") for number in range(20)] == [1] * 20
        assert await stub(one, other).measure(bytes(50_000), 0.0) == 50_000
        assert await stub(other, third).produce(50_000, 0.0) == bytes([50_000 % 251]) * 50_000
        await trio.sleep(10)
        busy = link(cluster, one, other)
        assert min(busy.duplicated, busy.reordered, busy.lost) > 0

    assert not seen(run(scenario, seed=seed), "NodeFailed")


# --- sizes


@pytest.mark.slow
@pytest.mark.parametrize("refused", [False, True])
def test_with_too_small_an_mtu_no_connection_is_made_and_the_call_fails_in_time(refused: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        gossip = rpcnet.GossipConfig(sync_interval=1000.0)
        one, other = await world.start(2, config=rpcnet.NodeConfig(gossip=gossip))
        await trio.sleep(90)  # connections that nobody uses are closed
        cluster.set_mtu(one, other, 1199, refused=refused, both_ways=True)
        begun = trio.current_time()
        with pytest.raises(rpcnet.Unavailable) as failed, trio.fail_after(60):
            await stub(one, other).who()
        assert failed.value.never_ran
        assert trio.current_time() - begun < 30
        assert (link(cluster, one, other).lost > 0) == (not refused)
        assert world.ran("who") == 0

    run(scenario)


@pytest.mark.slow
def test_after_the_mtu_shrinks_small_calls_succeed_and_large_ones_fail() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world, one, other = await pair(cluster)
        cluster.set_mtu(one, other, 800)
        assert await stub(one, other).who() == other.name
        with pytest.raises((StatusError, trio.TooSlowError)), trio.fail_after(10):
            await stub(one, other).measure(bytes(5000), 0.0)
        assert world.ran("measure") == 0
        assert not seen(cluster.trace, "NodeFailed")
        cluster.set_mtu(one, other, 1200)
        assert await stub(one, other).measure(bytes(5000), 0.0) == 5000

    run(scenario)


# --- whom a verb is for


def settings(cluster: SimulatedCluster) -> dict[tuple[str, str], float]:
    return {(one.source, one.destination): one.settings.loss for one in cluster.links()}


@pytest.mark.slow
def test_network_functions_accept_one_node_several_or_all() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, b, c = await cluster.start(3)
        cluster.set_loss(a, [b, c], 0.1)
        cluster.set_loss(b, None, 0.2)
        cluster.set_loss(c, a, 0.3)
        assert settings(cluster) == {
            ("n0", "n1"): 0.1,
            ("n0", "n2"): 0.1,
            ("n1", "n0"): 0.2,
            ("n1", "n2"): 0.2,
            ("n2", "n0"): 0.3,
            ("n2", "n1"): 0.0,
        }
        cluster.set_loss(a, None, 0.4, both_ways=True)
        cluster.set_loss([b, c], [b, c], 0.5)
        assert settings(cluster) == dict.fromkeys([("n0", "n1"), ("n0", "n2"), ("n1", "n0"), ("n2", "n0")], 0.4) | {
            ("n1", "n2"): 0.5,
            ("n2", "n1"): 0.5,
        }
        cluster.set_loss(None, None, 0.0)
        await cluster.start()
        assert set(settings(cluster).values()) == {0.0}

    run(scenario)


@pytest.mark.slow
def test_an_isolated_node_is_also_isolated_from_new_nodes_until_the_repair() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, b = await cluster.start(2)
        await cluster.converged()
        cluster.partition(a, None)
        (c,) = await cluster.start(1, seeds=[b.address])
        await trio.sleep(15)
        assert seen(cluster.trace, "NodeFailed", "n0")
        assert [info.name for info in c.node.registry.alive()] == ["n1", "n2"]
        cluster.repair(a)
        await cluster.converged(within=60)

    run(scenario)


@pytest.mark.medium
def test_a_partition_can_be_repaired_in_part() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, b, c = await cluster.start(3)

        def cut() -> set[tuple[str, str]]:
            return {(one.source, one.destination) for one in cluster.links() if one.settings.is_blocked}

        cluster.partition([a], [b, c])
        assert cut() == {("n0", "n1"), ("n0", "n2"), ("n1", "n0"), ("n2", "n0")}
        cluster.repair_oneway(a, b)
        assert cut() == {("n0", "n2"), ("n1", "n0"), ("n2", "n0")}
        cluster.repair(a, c)
        assert cut() == {("n1", "n0")}
        cluster.partition_oneway([b, c], a)
        cluster.repair()
        assert cut() == set()

    run(scenario)


def test_every_network_change_is_in_the_trace() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, b = await cluster.start(2)
        cluster.partition([a], [b])
        cluster.repair()
        cluster.hold(a, b)
        cluster.release()
        cluster.set_latency(a, b, 0.1, 0.2)
        cluster.set_loss(None, b, 0.5, both_ways=True)
        cluster.set_duplication(a, [a, b], 0.5)
        cluster.set_reordering(a, b, 0.5)
        cluster.set_mtu(a, b, 1000, refused=True)

    assert [entry.what for entry in run(scenario) if entry.node == "network"] == [
        "partition ['n0'] | ['n1']",
        "repair",
        "hold n0 <-> n1",
        "release all <-> all",
        "latency n0 -> n1 is Latency(median=0.15000000000000002, spread=0.3333333333333333, shape='uniform')",
        "loss all <-> n1 is 0.5",
        "duplication n0 -> n0, n1 is 0.5",
        "reordering n0 -> n1 is 0.5 by 0.01",
        "mtu n0 -> n1 is 1000 refused",
    ]


def test_network_functions_reject_invalid_arguments() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, b = await cluster.start(2)
        with pytest.raises(ConfigError, match="loss"):
            cluster.set_loss(a, b, 1.5)
        with pytest.raises(ConfigError, match="latency between"):
            cluster.set_latency(a, b, 0.2, 0.1)
        with pytest.raises(TypeError, match="not both"):
            cluster.set_latency(a, b, Latency(), 0.1)
        with pytest.raises(ConfigError, match="mtu"):
            cluster.set_mtu(a, b, 0)

    run(scenario)
