"""Connections that are opened before the first call, kept while needed, and closed afterwards."""

from __future__ import annotations

import pytest
import trio
from _uneven_workers import Field, Uneven

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced

IDLE = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(idle_timeout=6))
FAR = 0.05


def far_away(field: Field) -> None:
    for node in field.nodes:
        field.cluster.set_latency(field.caller, node, FAR, FAR)


def connected(field: Field) -> set[str]:
    """Return the workers that the caller has a connection to which it has dialled."""
    endpoint = field.caller.node._running.endpoint
    return {node.name for node in field.nodes if endpoint.session(node.node.address, node.name) is not None}


async def time_of_a_call(field: Field, name: str) -> float:
    begun = trio.current_time()
    assert await field.caller.node.stub(Uneven, node=name).once() == name
    return trio.current_time() - begun


@pytest.mark.slow
def test_the_first_call_on_a_warm_connection_takes_one_round_trip_even_much_later() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3, IDLE)
        far_away(field)
        await trio.sleep(20)
        assert connected(field) == set()
        cold = await time_of_a_call(field, "n0")
        async with field.caller.node.client.keep_warm(Uneven):
            assert connected(field) == {"n0", "n1", "n2"}
            assert await time_of_a_call(field, "n1") < cold / 2
            await trio.sleep(30)
            assert await time_of_a_call(field, "n2") < cold / 2
        await trio.sleep(20)
        assert connected(field) == set()

    run(scenario)


@pytest.mark.slow
def test_returning_workers_are_reconnected_and_lost_ones_delay_nobody() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3)
        await cluster.crash(field.nodes[1])
        async with field.caller.node.client.keep_warm(Uneven):
            await cluster.converged()
            await cluster.bounce(field.nodes[1])
            await cluster.converged()
            await trio.sleep(15)
            assert connected(field) == {"n0", "n1", "n2"}

    run(scenario)


@pytest.mark.slow
def test_a_client_keeps_connections_to_a_constant_subset_of_many_workers() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 6, IDLE)
        await trio.sleep(20)
        async with field.caller.node.client.keep_warm(Uneven, policy=rpcnet.WarmPolicy(max_connections=2)):
            kept = connected(field)
            assert len(kept) == 2
            for number in range(3):
                await field.nodes[0].node.update_tags({"number": str(number)})
                await trio.sleep(5)
            assert connected(field) == kept

    run(scenario)


def test_errors_in_the_block_are_raised_unchanged() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 1)
        client = field.caller.node.client
        with pytest.raises(ZeroDivisionError):
            async with client.keep_warm(Uneven):
                raise ZeroDivisionError
        with trio.move_on_after(1) as scope:
            try:
                async with client.keep_warm(Uneven):
                    await trio.sleep_forever()
            except trio.Cancelled:
                assert scope.cancel_called
                raise
        assert scope.cancelled_caught

    run(scenario)


@pytest.mark.slow
def test_statistics_show_calls_that_waited_for_a_connection_and_warm_connections() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3, IDLE)
        client = field.caller.node.client
        await trio.sleep(20)
        await time_of_a_call(field, "n0")
        async with client.stub(Uneven, node="n1").tick() as ticks:
            assert await anext(ticks) == "n1"
        assert (client.statistics().cold, client.statistics().warm) == (2, 0)
        async with client.keep_warm(Uneven), client.keep_warm(Uneven, where="!gpu"):
            for name in ("n0", "n1", "n2"):
                await time_of_a_call(field, name)
            assert (client.statistics().cold, client.statistics().warm) == (2, 3)
            await cluster.crash(field.nodes[1])
            await cluster.converged()
            assert client.statistics().warm == 2
            await cluster.bounce(field.nodes[1])
            await cluster.converged()
            await trio.sleep(15)
            await time_of_a_call(field, "n1")
            assert (client.statistics().cold, client.statistics().warm) == (2, 3)
        assert client.statistics().warm == 0

    run(scenario)


@pytest.mark.slow
def test_a_silent_worker_delays_neither_the_block_nor_new_workers() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 2, IDLE)
        await trio.sleep(20)
        cluster.hold(field.caller, field.nodes[0])
        begun = trio.current_time()
        policy = rpcnet.WarmPolicy(max_wait=0.5, max_dials=2)
        async with field.caller.node.client.keep_warm(Uneven, policy=policy):
            assert trio.current_time() == begun + 0.5
            assert connected(field) == {"n1"}
            [newcomer] = await cluster.start(services=lambda name: [Uneven(name)])
            field.nodes.append(newcomer)
            await trio.sleep(2)
            assert connected(field) == {"n1", newcomer.name}

    run(scenario)


def test_an_invalid_policy_is_rejected_immediately() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [node] = await cluster.start()
        with pytest.raises(rpcnet.ConfigError, match="policy = 3: must be a WarmPolicy"):
            node.node.client.keep_warm(Uneven, policy=3)  # type: ignore[arg-type]

    run(scenario)
    for most in (0, True, 2.5, 5000):
        with pytest.raises(rpcnet.ConfigError, match=r"max_connections = .*: must be a whole number from 1 to 4096"):
            rpcnet.WarmPolicy(max_connections=most)  # type: ignore[arg-type]
