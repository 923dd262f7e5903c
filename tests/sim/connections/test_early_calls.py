"""Calls that go out with the first packets of a resumed connection."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio
from _servers import serve
from _world import Work, World, stub

import rpcnet
from rpcnet.config import NodeConfig, RpcConfig
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

pytestmark = pytest.mark.traced

CONFIG = NodeConfig(rpc=RpcConfig(idle_timeout=2.0))
WITHOUT_TICKETS = NodeConfig(rpc=RpcConfig(idle_timeout=2.0, resumption=False))
LATENCY = 0.05
PAUSE = 7.0


async def two(cluster: SimulatedCluster, config: NodeConfig = CONFIG) -> tuple[World, SimulatedNode, SimulatedNode]:
    """Start two nodes that are far from each other, let one dial, and wait until the connection is closed."""
    world = World(cluster)
    one, other = await world.start(2, config=config)
    for source, destination in ((one, other), (other, one)):
        cluster.set_latency(source, destination, LATENCY, LATENCY)
    await trio.sleep(PAUSE)  # until the connection is closed on which the other one joined
    await stub(one, other).who()
    await trio.sleep(PAUSE)
    return world, one, other


def early(node: SimulatedNode) -> tuple[int, int]:
    quic = node.node.statistics().quic
    return quic.early, quic.early_lost


def test_an_idempotent_call_takes_one_round_trip_on_a_resumed_connection() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, one, other = await two(cluster)
        before, begun = early(one), trio.current_time()
        assert await stub(one, other).who() == "n1"
        took = trio.current_time() - begun
        assert 1.99 * LATENCY < took < 3 * LATENCY
        assert early(one) == (before[0] + 1, before[1])
        assert await stub(one, other).who() == "n1"

    run(scenario)


@pytest.mark.medium
def test_a_non_idempotent_call_waits_for_the_handshake() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world, one, other = await two(cluster)
        begun = trio.current_time()
        assert await stub(one, other).once("key", 0.0) == "n1"
        assert trio.current_time() - begun > 3.99 * LATENCY
        assert world.ran("key") == 1

    run(scenario)


@pytest.mark.slow
def test_several_calls_are_sent_early_together_and_each_is_answered() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, one, other = await two(cluster)
        sizes: list[int] = []

        async def measure(size: int) -> None:
            sizes.append(await stub(one, other).measure(bytes(size), 0.0))

        async with trio.open_nursery() as nursery:
            for size in range(100, 130):
                nursery.start_soon(measure, size)
        assert sorted(sizes) == list(range(100, 130))

    run(scenario)


@pytest.mark.slow
def test_calls_with_a_repeated_argument_wait_for_the_handshake_and_send_it_once() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world, one, other = await two(cluster)
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(stub(one, other).measure, bytes(200_000), 0.0)
        assert (world.ran("measure"), one.node.statistics().client.retries) == (5, 0)
        assert other.node.statistics().port.bytes_received < 300_000

    run(scenario)


@pytest.mark.slow
def test_early_calls_to_a_restarted_node_are_sent_again() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world, one, other = await two(cluster)
        await world.bounce(other)
        for source, destination in ((one, other), (other, one)):
            cluster.set_latency(source, destination, LATENCY, LATENCY)
        assert await stub(one, other).who() == "n1"
        assert await stub(one, other).again("key", 0.1) == "n1"

    run(scenario)


@pytest.mark.medium
def test_without_a_ticket_idempotent_calls_of_a_client_leave_with_the_end_of_the_handshake() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_latency(None, None, LATENCY, LATENCY)
        address = "10.9.9.9:7000"
        config = RpcConfig(idle_timeout=2.0, resumption=False)

        async def round_trips(call: Callable[[], Awaitable[str]]) -> int:
            begun = trio.current_time()
            assert await call() == "server"
            return round((trio.current_time() - begun) / (2 * LATENCY))

        async with trio.open_nursery() as nursery:
            served = await serve(nursery, cluster, bind=address, config=config)
            async with rpcnet.connect(address, security=cluster.security, config=config) as connection:
                work = connection.stub(Work)
                assert await round_trips(work.who) == 1
                await trio.sleep(PAUSE)
                assert await round_trips(work.who) == 2
                await trio.sleep(PAUSE)
                assert await round_trips(lambda: work.once("key", 0.0)) == 3
                await trio.sleep(PAUSE)
                await served.stop()
                await serve(nursery, cluster, bind=address, config=config)
                assert await round_trips(work.who) == 3
                await trio.sleep(PAUSE)
                assert await round_trips(work.who) == 2
            nursery.cancel_scope.cancel()

    run(scenario)


@pytest.mark.slow
def test_a_large_answer_may_overtake_the_hello_of_the_server() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, one, other = await two(cluster, WITHOUT_TICKETS)
        cluster.set_loss(other, one, 0.3)
        assert len(await stub(one, other).produce(100_000, 0.0)) == 100_000
        assert one.node.statistics().client.retries == 0

    run(scenario)


@pytest.mark.medium
def test_a_large_answer_that_pauses_for_half_of_the_idle_timeout_arrives() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async def interrupt() -> None:
            await trio.sleep(5 * LATENCY)  # during the answer
            cluster.set_loss(other, one, 1.0)
            await trio.sleep(1.0)
            cluster.set_loss(other, one, 0.0)

        _, one, other = await two(cluster)
        await stub(one, other).who()
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(interrupt)
                nursery.start_soon(stub(other, one).produce, 100, 0.5)
                assert len(await stub(one, other).produce(300_000, 0.0)) == 300_000
        assert one.node.statistics().client.retries == 0

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("config", [CONFIG, WITHOUT_TICKETS], ids=["tickets", "no tickets"])
def test_a_lossy_network_loses_no_early_call(config: NodeConfig) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, one, other = await two(cluster, config)
        for source, destination in ((one, other), (other, one)):
            cluster.set_loss(source, destination, 0.3)
        for _ in range(5):
            with trio.fail_after(30):
                assert await stub(one, other).who() == "n1"
            await trio.sleep(PAUSE)

    for seed in range(3):
        run(scenario, seed=seed)
