"""A slow call is also made on another worker, and leaves nothing behind."""

from __future__ import annotations

from random import Random

import pytest
import trio
from _uneven_workers import Field, Uneven

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced

AFTER_100_MS = rpcnet.HedgePolicy(delay=0.1)


def client_of(field: Field, hedge: rpcnet.HedgePolicy = AFTER_100_MS) -> rpcnet.ClusterClient:
    return rpcnet.ClusterClient(field.caller.node, balancing=rpcnet.RoundRobin(), hedge=hedge)


def check_counts(client: rpcnet.ClusterClient, calls: int, attempts: int) -> None:
    """See to it that every attempt was counted, and that none is under way."""
    statistics = client.statistics()
    assert statistics.calls == calls
    nodes = statistics.per_node.values()
    assert sum(node.done + node.failed for node in nodes) == attempts
    assert sum(node.active for node in nodes) == 0
    assert attempts == calls + statistics.retries + statistics.hedges


@pytest.mark.slow
def test_a_slow_call_is_answered_by_another_worker_and_cancelled_on_the_first() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3)
        field.services["n1"].seconds = 60
        client = client_of(field)
        stub = client.stub(Uneven)
        begun = trio.current_time()
        answers = [await stub.work() for _ in range(9)]
        assert trio.current_time() - begun < 1
        assert "n1" not in answers
        await trio.sleep(0.1)
        assert (field.services["n1"].begun, field.services["n1"].cancelled) == (3, 3)
        statistics = client.statistics()
        assert (statistics.hedges, statistics.hedges_won, statistics.failures, statistics.retries) == (3, 3, 0, 0)
        check_counts(client, 9, 12)

    run(scenario)


@pytest.mark.slow
def test_a_non_idempotent_method_is_not_hedged() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3)
        for service in field.services.values():
            service.seconds = 5
        client = client_of(field)
        assert await client.stub(Uneven).once() in field.services
        assert await client.call_worker("uneven.once") in field.services
        assert await client.stub(Uneven, node="n0").work() == "n0"
        assert sum(service.begun for service in field.services.values()) == 3
        check_counts(client, 3, 3)

    run(scenario)


def test_a_method_called_by_name_is_hedged_if_the_server_declares_it_idempotent() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 2)
        client = client_of(field)
        assert {await client.call_worker("uneven.work") for _ in range(2)} == {"n0", "n1"}
        field.services["n0"].seconds = 60
        assert {await client.call_worker("uneven.work") for _ in range(2)} == {"n1"}
        assert client.statistics().hedges == 1

    run(scenario)


@pytest.mark.slow
def test_each_further_hedge_goes_to_another_worker() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 4)
        for service in field.services.values():
            service.seconds = 0.25
        client = client_of(field, rpcnet.HedgePolicy(delay=0.1, max_hedges=5))
        begun = trio.current_time()
        await client.stub(Uneven).work()
        assert 0.25 < trio.current_time() - begun < 0.27
        await trio.sleep(0.1)
        assert sorted(service.begun for service in field.services.values()) == [0, 1, 1, 1]
        assert sum(service.cancelled for service in field.services.values()) == 2
        assert (client.statistics().hedges, client.statistics().hedges_won) == (2, 0)

    run(scenario)


@pytest.mark.slow
def test_an_error_raised_by_a_handler_ends_the_call_but_a_lost_worker_does_not() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 2)
        client = client_of(field)
        stub = client.stub(Uneven)
        n0, n1 = field.services["n0"], field.services["n1"]
        n0.seconds = n1.seconds = 0.3
        n0.error = n1.error = rpcnet.NotFound("no such thing")
        with pytest.raises(rpcnet.NotFound) as caught:
            await stub.work()
        assert caught.value.hops
        await trio.sleep(0.1)
        assert sorted([n0.cancelled, n1.cancelled]) == [0, 1]
        n0.error = n1.error = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub.work)
            await trio.sleep(0.2)
            assert n0.running == n1.running == 1
            await cluster.crash(field.nodes[0])
        assert client.statistics().failures == 1
        check_counts(client, 2, 4 + client.statistics().retries)

    run(scenario)


@pytest.mark.medium
def test_cancelling_a_hedged_call_cancels_all_its_handlers() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 2)
        for service in field.services.values():
            service.seconds = 60
        client = client_of(field)
        with trio.move_on_after(0.5) as scope:
            try:
                await client.stub(Uneven).work()
            except trio.Cancelled:  # bare, not in a group
                assert scope.cancel_called
                raise
        assert scope.cancelled_caught
        await trio.sleep(0.1)
        assert [service.cancelled for service in field.services.values()] == [1, 1]
        check_counts(client, 1, 2)

    run(scenario)


@pytest.mark.slow
def test_if_all_workers_are_slow_hedging_stays_within_its_budget() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3)
        for service in field.services.values():
            service.seconds = 1
        client = client_of(field, rpcnet.HedgePolicy(delay=0.1, budget_burst=5, budget_ratio=0.1))
        for _ in range(20):
            async with trio.open_nursery() as nursery:
                for _ in range(10):
                    nursery.start_soon(client.stub(Uneven).work)
        assert client.statistics().hedges == 5 + 19  # the burst, then one for each ten calls
        check_counts(client, 200, 224)

    run(scenario)


@pytest.mark.slow
def test_the_measured_delay_reduces_tail_latency_with_few_duplicate_calls() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 4)
        times: dict[bool, list[float]] = {}
        for is_hedged in (False, True):
            rng, taken = Random(5), times.setdefault(is_hedged, [])
            client = rpcnet.ClusterClient(
                field.caller.node,
                retry=rpcnet.RetryPolicy(max_attempts=1),
                hedge=rpcnet.HedgePolicy() if is_hedged else None,
            )
            stub = client.stub(Uneven)
            for _ in range(300):
                for service in field.services.values():  # each now and then has a pause, as machines have
                    service.seconds = 1.0 if rng.random() < 0.02 else 0.01 + 0.005 * rng.random()
                begun = trio.current_time()
                await stub.work()
                taken.append(trio.current_time() - begun)
        plain, hedged = sorted(times[False]), sorted(times[True])
        assert plain[297] > 1
        assert hedged[297] < 0.05
        assert client.statistics().hedges < 300 * 0.12

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_under_faults_every_hedged_call_ends_and_every_attempt_is_counted(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field, rng = await Field.make(cluster, 5), Random(seed)
        client = client_of(field, rpcnet.HedgePolicy(delay=0.05, max_hedges=2, budget_burst=1000))
        outcomes: list[str] = []

        async def call() -> None:
            await trio.sleep(rng.random() * 10)
            with trio.move_on_after(rng.choice([0.06, 1.0, 30.0])):
                try:
                    outcomes.append(await client.stub(Uneven).work())
                except (rpcnet.Unavailable, rpcnet.NoWorkers) as error:
                    outcomes.append(type(error).__name__)

        async with trio.open_nursery() as nursery:
            for _ in range(150):
                nursery.start_soon(call)
            for _ in range(8):
                await trio.sleep(rng.random() * 2)
                node = rng.choice(field.nodes)
                field.services[node.name].seconds = rng.choice([0.01, 0.2, 5])
                if node.is_running and len(cluster.running) > 3:
                    await cluster.crash(node)
                elif not node.is_running:
                    await cluster.bounce(node)
        statistics = client.statistics()
        assert len(outcomes) > 100
        assert statistics.hedges_won > 0
        check_counts(client, 150, 150 + statistics.retries + statistics.hedges)
        await trio.sleep(1)
        assert sum(service.running for service in field.services.values()) == 0

    run(scenario, seed=seed)


def test_an_invalid_policy_is_rejected_immediately() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [node] = await cluster.start()
        with pytest.raises(rpcnet.ConfigError, match="hedge = 3: must be a HedgePolicy"):
            rpcnet.ClusterClient(node.node, hedge=3)  # type: ignore[arg-type]
        with pytest.raises(rpcnet.ConfigError, match="hedge = 3: must be a HedgePolicy"):
            rpcnet.connect_cluster([node.address], hedge=3)  # type: ignore[arg-type]

    run(scenario)
