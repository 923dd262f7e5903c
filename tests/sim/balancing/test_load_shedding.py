"""Overload: clients queue calls, full nodes reject them immediately, and calls go elsewhere where possible."""

from __future__ import annotations

from random import Random

import pytest
import trio
from _followers import follow
from _uneven_workers import Field, Uneven

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced


def client_of(field: Field, **limit: object) -> rpcnet.ClusterClient:
    return rpcnet.ClusterClient(field.caller.node, limit=rpcnet.LoadLimit(**limit))  # type: ignore[arg-type]


def slow(field: Field, seconds: float) -> None:
    for service in field.services.values():
        service.seconds = seconds


@pytest.mark.slow
def test_calls_above_the_in_flight_limit_of_a_worker_are_queued() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3)
        slow(field, 0.5)
        client = client_of(field, max_in_flight=2)
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(24):
                nursery.start_soon(client.stub(Uneven).once)
            await trio.sleep(0.1)
            assert client.statistics().waiting == 18
        assert trio.current_time() - begun < 2.2  # four rounds of six
        assert {service.most for service in field.services.values()} == {2}
        statistics = client.statistics()
        assert (statistics.waiting, statistics.shed, statistics.failures, statistics.retries) == (0, 0, 0, 0)

    run(scenario)


def test_a_call_that_may_not_wait_any_longer_fails_and_is_not_sent() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 1)
        slow(field, 10)
        client = client_of(field, max_in_flight=1, max_waiting=1, max_wait=2)
        stub = client.stub(Uneven)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub.once)
            await trio.sleep(0.1)
            begun = trio.current_time()

            async def wait_in_vain() -> None:
                with pytest.raises(rpcnet.ResourceExhausted, match="none has ended within 2 s") as caught:
                    await client.stub(Uneven, node="n0").once()
                assert caught.value.never_ran
                assert trio.current_time() == begun + 2

            nursery.start_soon(wait_in_vain)
            await trio.sleep(0.1)
            with pytest.raises(rpcnet.ResourceExhausted, match=r"every worker for uneven.once has 1 calls .* 1 wait"):
                await client.call_worker("uneven.once")
            assert trio.current_time() < begun + 0.2
        assert field.services["n0"].begun == 1
        assert (client.statistics().shed, client.statistics().failures) == (2, 2)

    run(scenario)


@pytest.mark.slow
def test_a_busy_caller_does_not_starve_others() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 1)
        slow(field, 0.1)
        client, made = client_of(field, max_in_flight=1), [0] * 4

        async def keep_calling(number: int) -> None:
            while True:
                await client.stub(Uneven).once()
                made[number] += 1

        with trio.move_on_after(8.5):
            async with trio.open_nursery() as nursery:
                for number in range(len(made)):
                    nursery.start_soon(keep_calling, number)
        assert max(made) - min(made) <= 1
        assert min(made) > 15

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_no_call_slot_is_lost_when_calls_are_cancelled_and_nodes_die(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field, rng = await Field.make(cluster, 3), Random(seed)
        slow(field, 0.2)
        client = client_of(field, max_in_flight=2, max_wait=60)

        async def call() -> None:
            await trio.sleep(rng.random() * 3)
            with trio.move_on_after(rng.choice([0.1, 0.5, 60])):
                await client.stub(Uneven).work()

        async with trio.open_nursery() as nursery:
            for _ in range(150):
                nursery.start_soon(call)
            await trio.sleep(1)
            await cluster.crash(field.nodes[1])
        statistics = client.statistics()
        assert (statistics.waiting, statistics.failures) == (0, 0)
        assert sum(node.active for node in statistics.per_node.values()) == 0
        await cluster.bounce(field.nodes[1])
        await cluster.converged()
        slow(field, 1)
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(client.stub(Uneven).work)
        assert trio.current_time() - begun < 1.2  # all six places are there

    run(scenario, seed=seed)


@pytest.mark.slow
def test_a_new_worker_takes_queued_calls_immediately() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 1)
        slow(field, 3600)
        client = client_of(field, max_in_flight=2, max_wait=60)
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(client.stub(Uneven).once)
            await trio.sleep(0.1)
            answers: list[str] = []

            async def wait() -> None:
                answers.append(await client.stub(Uneven).once())

            for _ in range(4):
                nursery.start_soon(wait)
            await trio.sleep(5)
            assert client.statistics().waiting == 4
            [newcomer] = await cluster.start(services=lambda name: [Uneven(name)])
            await trio.sleep(1)
            assert answers == [newcomer.name] * 4
            nursery.cancel_scope.cancel()
        assert not field.caller.node._running.hub.listeners

    run(scenario)


@pytest.mark.slow
def test_a_call_queued_for_a_dead_worker_fails_or_waits_for_another_if_configured() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 1)
        slow(field, 3600)
        client = client_of(field, max_in_flight=1, max_wait=600)
        outcomes: dict[float, str] = {}

        async def call(patience: float) -> None:
            try:
                outcomes[patience] = await client.stub(Uneven, wait_for_worker=patience).once()
            except rpcnet.RpcNetError as error:
                outcomes[patience] = type(error).__name__

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, 1)
            await trio.sleep(0.1)
            nursery.start_soon(call, 0)
            nursery.start_soon(call, 300)
            await trio.sleep(0.1)
            await cluster.crash(field.nodes[0])
            await field.caller.node.registry.wait_for(1, state=rpcnet.NodeState.FAILED)
            await trio.sleep(1)
            assert outcomes == {1: "Unavailable", 0: "NoWorkers"}
            [newcomer] = await cluster.start(services=lambda name: [Uneven(name)])
        assert outcomes[300] == newcomer.name

    run(scenario)


@pytest.mark.slow
def test_calls_rejected_by_a_full_node_run_once_on_another() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_running_handlers=2, max_waiting_calls=0))
        field = await Field.make(cluster, 3, config)
        client = rpcnet.ClusterClient(field.caller.node, balancing=rpcnet.RoundRobin())
        field.services["n1"].seconds = 5
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(client.stub(Uneven, node="n1").once)
            await trio.sleep(0.1)
            answers = [await client.stub(Uneven).once() for _ in range(30)]
        assert set(answers) == {"n0", "n2"}
        assert sum(service.begun for service in field.services.values()) == 32
        refused = field.nodes[1].node.statistics().shed_calls
        assert refused == client.statistics().retries > 5

    run(scenario)


@pytest.mark.slow
def test_calls_of_a_full_method_go_elsewhere_while_its_service_stays_available() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        rpc = rpcnet.RpcConfig(method_limits={"uneven.work": 2, "uneven": 3})
        services = {name: Uneven(name) for name in ("n0", "n1")}
        nodes = await cluster.start(2, services=lambda name: [services[name]], config=rpcnet.NodeConfig(rpc=rpc))
        [caller] = await cluster.start()
        await cluster.converged()
        client = rpcnet.ClusterClient(caller.node, balancing=rpcnet.RoundRobin())
        services["n0"].seconds = 60
        full = client.stub(Uneven, node="n0")
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(full.work)
            await trio.sleep(0.1)
            assert {await client.stub(Uneven).work() for _ in range(10)} == {"n1"}
            with pytest.raises(
                rpcnet.ResourceExhausted, match=r"uneven\.work is full: 2 calls run, .*method_limits allows 2"
            ):
                await full.work()
            async with full.tick():
                await trio.sleep(0.1)
                with pytest.raises(rpcnet.ResourceExhausted, match=r"uneven is full: 3 calls"):
                    await full.once()
            nursery.cancel_scope.cancel()
        services["n0"].seconds = 0.01
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(full.work)  # the places of those that were cancelled are there
        assert services["n0"].begun == 5
        assert nodes[0].node.statistics().shed_calls > 5

    run(scenario)


def test_a_method_limit_must_be_valid_and_name_a_served_method() -> None:
    with pytest.raises(rpcnet.ConfigError, match=r"method_limits\['a'\] = 0: must be a whole number from 1"):
        rpcnet.RpcConfig(method_limits={"a": 0})
    with pytest.raises(rpcnet.ConfigError, match=r"method_limits = 3: must be numbers by the name"):
        rpcnet.RpcConfig(method_limits=3)  # type: ignore[arg-type]
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(method_limits={"uneven.wrk": 1}))
    with pytest.raises(rpcnet.ConfigError, match=r"method_limits: 'uneven\.wrk' is not served here"):
        rpcnet.Node("a", services=[Uneven("a")], config=config)


@pytest.mark.slow
def test_a_full_node_with_a_single_slot_still_answers_followers_and_health_checks() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        rpc = rpcnet.RpcConfig(max_running_handlers=1, max_waiting_calls=1, max_watchers=2)
        field = await Field.make(cluster, 1, rpcnet.NodeConfig(rpc=rpc))
        async with follow(cluster, field.nodes[0]) as first, trio.open_nursery() as nursery:
            assert await first.stub(Uneven).work() == "n0"
            slow(field, 60)
            for _ in range(2):
                nursery.start_soon(first.stub(Uneven).work)
            await trio.sleep(0.1)
            assert (await first.stub(rpcnet.Health, node="n0").check()).ready
            async with follow(cluster, field.nodes[0]) as second:
                with pytest.raises(rpcnet.ResourceExhausted, match="the node is full: 1 calls wait already"):
                    await second.stub(Uneven).work()
                with pytest.raises(rpcnet.JoinError, match=r"2 calls run, and RpcConfig\.max_watchers allows 2"):
                    async with follow(cluster, field.nodes[0]):
                        raise AssertionError
            assert field.services["n0"].most == 1
            nursery.cancel_scope.cancel()

    run(scenario)


@pytest.mark.medium
def test_a_call_queued_too_long_on_one_node_runs_on_another() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_running_handlers=1, queue_timeout=0.5))
        field = await Field.make(cluster, 2, config)
        client = rpcnet.ClusterClient(field.caller.node, balancing=rpcnet.RoundRobin())
        field.services["n0"].seconds = 60
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.stub(Uneven, node="n0").once)
            await trio.sleep(0.1)
            begun = trio.current_time()
            assert {await client.stub(Uneven).once() for _ in range(2)} == {"n1"}
            assert 0.5 < trio.current_time() - begun < 0.7
            nursery.cancel_scope.cancel()
        assert field.services["n0"].begun == 1

    run(scenario)


def test_an_invalid_limit_is_rejected_immediately() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [node] = await cluster.start()
        with pytest.raises(rpcnet.ConfigError, match="limit = 3: must be a LoadLimit"):
            rpcnet.ClusterClient(node.node, limit=3)  # type: ignore[arg-type]

    run(scenario)
