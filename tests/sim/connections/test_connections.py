"""Connections are shared by calls, kept while in use, closed when idle, and reopened automatically."""

from __future__ import annotations

import pytest
import trio
from _world import World, stub

import rpcnet
from rpcnet.testing import SimulatedCluster, SimulatedNode, run


async def disconnected(world: World, count: int) -> list[SimulatedNode]:
    """Start nodes, and wait until the connections on which they joined are closed because nobody uses them."""
    nodes = await world.start(count, config=rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(idle_timeout=6)))
    await trio.sleep(20)
    assert not any(node.node.statistics().quic.links for node in nodes)
    return nodes


@pytest.mark.release
def test_a_call_may_last_many_times_the_idle_timeout() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2)
        begun = trio.current_time()
        assert await stub(one, other).once("long", 1000.0) == "n1"
        assert 1000 <= trio.current_time() - begun < 1001
        assert world.ran("long") == 1

    run(scenario)


@pytest.mark.release
@pytest.mark.parametrize("pause", [59.9, 59.99, 59.995, 60.0, 60.001, 60.005, 60.01, 60.1, 150.0])
def test_a_call_around_the_idle_timeout_is_answered_without_delay(pause: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2)
        for _ in range(3):
            begun = trio.current_time()
            assert await stub(one, other).once("key", 0.0) == "n1"
            assert trio.current_time() - begun < 0.1
            await trio.sleep(pause)
        assert world.ran("key") == 3
        assert one.node.statistics().client.retries == 0

    run(scenario)


@pytest.mark.slow
def test_concurrent_first_calls_share_one_connection() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await disconnected(world, 2)
        before = one.node.statistics().quic.established
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(stub(one, other).again, "key", 0.1)
        assert one.node.statistics().quic.established == before + 1

    run(scenario)


@pytest.mark.slow
def test_cancelling_one_dial_does_not_affect_other_callers() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await disconnected(world, 2)
        cluster.set_latency(one, other, 0.2, 0.2)
        cluster.set_latency(other, one, 0.2, 0.2)
        answers: list[str] = []

        async def call(patience: float) -> None:
            with trio.move_on_after(patience):
                answers.append(await stub(one, other).once("key", 0.0))

        async with trio.open_nursery() as nursery:
            for patience in (0.05, 0.3, 0.5, 60.0):
                nursery.start_soon(call, patience)
        assert answers == ["n1"]
        assert world.ran("key") == 1

    run(scenario)


@pytest.mark.slow
def test_an_unreachable_node_costs_the_connect_timeout_and_another_takes_the_call() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await disconnected(world, 3)
        cluster.partition(nodes[:1], nodes[1:2])
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            answers: list[str] = []

            async def call() -> None:
                answers.append(await stub(nodes[0]).once("key", 0.1))

            for _ in range(9):
                nursery.start_soon(call)
        assert set(answers) == {"n0", "n2"}
        assert trio.current_time() - begun < 6
        assert world.ran("key") == 9

    run(scenario)


def test_a_short_outage_loses_no_call() -> None:
    """An outage that is shorter than detection loses datagrams, not calls."""

    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub(one, other).once, "across", 1.0)
            await trio.sleep(0.5)
            cluster.partition([one], [other])
            await trio.sleep(2.0)
            cluster.repair()
        assert world.ran("across") == 1
        assert one.node.statistics().client.retries == 0

    run(scenario)


def test_statistics_count_the_calls_of_a_client() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2)
        for _ in range(3):
            await stub(one, other).who()
        with pytest.raises(rpcnet.NoWorkers):
            await one.node.client.call_worker("nothing.at_all")
        with trio.move_on_after(0.1):
            await stub(one, other).once("key", 1.0)
        client = one.node.statistics().client
        assert (client.calls, client.failures, client.retries) == (5, 1, 0)
        calls = client.per_node[other.node.id]
        assert (calls.active, calls.done, calls.failed) == (0, 3, 1)

    run(scenario)


@pytest.mark.slow
def test_calls_go_elsewhere_when_the_address_of_a_dead_node_was_reused() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await world.start(3)
        await cluster.crash(nodes[1])
        async with rpcnet.Node("squatter", bind=nodes[1].address, security=cluster.security):
            answers = [await stub(nodes[0]).who() for _ in range(30)]
        assert set(answers) == {"n0", "n2"}

    run(scenario)
