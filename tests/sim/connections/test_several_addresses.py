"""A host name has several addresses, of which some are dead, slow or the wrong server."""

from __future__ import annotations

import pytest
import trio
from _servers import serve
from _world import Work, World

import rpcnet
from rpcnet.testing import run

IPS = [f"10.9.9.{number}" for number in range(1, 5)]
NAMED = "shop.test:7000"
SOON_IDLE = rpcnet.RpcConfig(idle_timeout=6)


def play(scenario, seed=0):
    async def main(cluster):
        cluster.set_name("shop.test", IPS)
        async with trio.open_nursery() as nursery:

            async def start(position, name=None):
                return await serve(nursery, cluster, bind=f"{IPS[position]}:7000", name=name or f"s{position}")

            await scenario(cluster, start)
            nursery.cancel_scope.cancel()

    run(main, seed=seed)


@pytest.mark.parametrize("position", [0, 1, 3])
def test_each_dead_address_delays_the_connection_by_a_second(position):
    async def scenario(cluster, start):
        await start(position)
        async with rpcnet.connect(NAMED, security=cluster.security) as connection:
            assert position <= trio.current_time() < position + 0.1
            assert await connection.stub(Work).who() == f"s{position}"
            await trio.sleep(5)
            assert connection.statistics().quic.links == 1

    play(scenario)


def test_a_short_connect_timeout_reaches_the_second_address():
    async def scenario(cluster, start):
        await start(1)
        config = rpcnet.RpcConfig(connect_timeout=1)
        async with rpcnet.connect(NAMED, security=cluster.security, config=config) as connection:
            assert await connection.stub(Work).who() == "s1"

    play(scenario)


def test_a_dial_fails_in_time_if_all_addresses_are_dead():
    async def scenario(cluster, start):
        with pytest.raises(rpcnet.Unavailable):
            async with rpcnet.connect(NAMED, security=cluster.security):
                pass
        assert trio.current_time() == pytest.approx(5, abs=0.1)

    play(scenario)


@pytest.mark.medium
def test_a_handshake_on_a_slow_link_survives_the_start_of_further_handshakes():
    async def scenario(cluster, start):
        await start(1)
        cluster.set_latency(None, None, 0.8, 0.8)
        async with rpcnet.connect(NAMED, security=cluster.security):
            assert trio.current_time() < 1 + 4 * 0.8 + 0.1

    play(scenario)


@pytest.mark.medium
def test_the_wrong_server_at_the_second_address_does_not_fail_a_late_first_server():
    async def scenario(cluster, start):
        await start(0)
        await start(1)
        cluster.set_latency(IPS[0], None, 1.5, 1.5)
        async with rpcnet.connect(NAMED, server="s0", security=cluster.security) as connection:
            assert await connection.stub(Work).who() == "s0"

    play(scenario)


@pytest.mark.medium
def test_a_draining_server_at_the_second_address_does_not_fail_a_late_first_server():
    async def scenario(cluster, start):
        first = await start(0)
        second = await start(1)
        async with (
            rpcnet.connect(NAMED, security=cluster.security, config=SOON_IDLE) as connection,
            rpcnet.connect(second.address, security=cluster.security) as holder,
            trio.open_nursery() as tasks,
        ):
            await trio.sleep(15)
            tasks.start_soon(holder.stub(Work).once, "holds the drain", 8.0)
            await trio.sleep(0.1)
            tasks.start_soon(second.stop)
            cluster._network.change(None, IPS[0], is_blocked=True)
            tasks.start_soon(connection.stub(Work).once, "key", 0.0)
            await trio.sleep(1.2)
            cluster.repair()
        assert first.work.runs == {"key": 1}

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("first_delay", "second_delay"),
    # The second handshake starts after a second, and each handshake waits for two answers.
    [(0.9, 0.001), (1.001, 0.001), (1.001, 0.501), (1.2, 0.7), (1.2, 0.699), (1.2, 0.2), (1.5, 0.3), (3, 0.001)],
)
def test_each_call_runs_on_one_server_whenever_the_addresses_answer(first_delay, second_delay):
    async def scenario(cluster, start):
        servers = [await start(0), await start(1)]
        async with rpcnet.connect(NAMED, security=cluster.security, config=SOON_IDLE) as connection:
            await trio.sleep(15)
            assert not connection.is_connected
            cluster.set_latency(IPS[0], None, first_delay, first_delay)
            cluster.set_latency(IPS[1], None, second_delay, second_delay)
            async with trio.open_nursery() as calls:
                calls.start_soon(connection.stub(Work).again, "early", 0.0)
                for number in range(12):
                    calls.start_soon(connection.stub(Work).once, str(number), 0.1)
                    await trio.sleep(0.25)
            await trio.sleep(20)
            assert connection.statistics().quic.links == 0
        runs = [{key: n for key, n in served.work.runs.items() if key != "early"} for served in servers]
        assert sorted(runs, key=len) == [{}, {str(number): 1 for number in range(12)}]

    play(scenario)


@pytest.mark.medium
def test_a_race_leaves_the_other_calls_of_a_port_alone():
    async def scenario(cluster, start):
        world = World(cluster)
        (seed,) = await world.start(1)
        cluster.set_name("shop.test", [IPS[0]])
        options = {"security": cluster.security, "seeds": [seed.address], "services": [Work("named")]}
        async with rpcnet.Node("named", bind=f"{IPS[0]}:7000", advertise=NAMED, **options):
            await trio.sleep(2)
            await start(1, "stranger")
            cluster.set_name("shop.test", [IPS[3], IPS[2], IPS[1], IPS[0]])
            async with (
                rpcnet.connect_cluster([seed.address], security=cluster.security) as client,
                trio.open_nursery() as calls,
            ):
                for number in range(10):
                    calls.start_soon(client.stub(Work, node=seed.name).once, str(number), 0.5 * number)
                assert await client.stub(Work, node="named").once("raced", 0.0) == "named"
        assert [world.ran(str(number)) for number in range(10)] == [1] * 10

    play(scenario)


@pytest.mark.medium
def test_a_node_joins_through_the_second_address_of_its_seed():
    async def scenario(cluster, start):
        (seed,) = await World(cluster).start(1)
        ip, port = seed.address.split(":")
        cluster.set_name("shop.test", [IPS[0], ip])
        with trio.fail_after(3):
            async with rpcnet.Node(
                "late", seeds=[f"shop.test:{port}"], security=cluster.security, bind=f"{IPS[1]}:7000"
            ) as node:
                assert await node.client.stub(Work).who() == seed.name

    play(scenario)
