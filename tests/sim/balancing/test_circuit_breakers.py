"""A failing worker gets no calls for a while, is tried again, and returns when it succeeds."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import trio
from _uneven_workers import Field, Uneven
from _world import Work

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced


@rpcnet.service
class Sink:
    @rpcnet.rpc
    async def swallow(self, numbers: AsyncIterator[int]) -> int:
        async for _ in numbers:
            pass
        await trio.sleep_forever()


ONCE = rpcnet.RetryPolicy(max_attempts=1)


def client_of(field: Field, **policy: object) -> rpcnet.ClusterClient:
    """Return a client that calls all in turn and repeats nothing, so that each failure is seen."""
    breaker = rpcnet.CircuitBreaker(**policy)  # type: ignore[arg-type]
    return rpcnet.ClusterClient(field.caller.node, balancing=rpcnet.RoundRobin(), retry=ONCE, breaker=breaker)


async def call(client: rpcnet.ClusterClient, times: int) -> list[str]:
    """Return what so many calls end with that wait for half a second each."""
    outcomes = []
    for _ in range(times):
        outcome = "late"
        with trio.move_on_after(0.5):
            try:
                outcome = await client.stub(Uneven).work()
            except rpcnet.StatusError as error:
                outcome = type(error).__name__
        outcomes.append(outcome)
    return outcomes


@pytest.mark.slow
def test_an_unresponsive_node_is_avoided_until_it_answers_again() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3)
        client, hanging = client_of(field, failures=3), field.services["n1"]
        hanging.seconds = 3600
        assert (await call(client, 12)).count("late") == 3
        assert client.statistics().ejected == (field.nodes[1].node.id,)
        assert set(await call(client, 100)) == {"n0", "n2"}
        await trio.sleep(5)
        assert (await call(client, 30)).count("late") == 1  # it was tried
        hanging.seconds = 0.01
        assert "n1" not in await call(client, 30)
        await trio.sleep(10)
        assert (await call(client, 30)).count("n1") >= 9
        assert (client.statistics().ejected, client.statistics().ejections) == ((), 4)  # twice each: method and node

    run(scenario)


@pytest.mark.slow
def test_a_node_that_rejects_calls_costs_a_few_retries_and_then_none() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3)
        breaker = rpcnet.CircuitBreaker(ejection=60)
        client = rpcnet.ClusterClient(field.caller.node, balancing=rpcnet.RoundRobin(), breaker=breaker)
        field.services["n1"].error = rpcnet.Unavailable("its database is gone")
        assert set(await call(client, 90)) == {"n0", "n2"}
        assert field.services["n1"].begun == 3  # its peers show sooner than five failures that it is broken
        assert client.statistics().retries == 3

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("error", [rpcnet.Internal("a bug"), rpcnet.ResourceExhausted("your quota")], ids=repr)
def test_errors_raised_by_handlers_eject_no_node(error: Exception) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 2)
        client = client_of(field, failures=1)
        for service in field.services.values():
            service.error = error
        assert set(await call(client, 10)) == {type(error).__name__}
        assert client.statistics().ejections == 0

    run(scenario)


def test_an_oversized_request_ejects_no_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_message_bytes=1 << 20))
        [server] = await cluster.start(services=lambda name: [Work(name)], config=config)
        client = rpcnet.ClusterClient(server.node, breaker=rpcnet.CircuitBreaker(failures=1))
        with pytest.raises(rpcnet.ResourceExhausted):
            await client.stub(Work).measure(bytes(5 << 20), 0.0)
        assert client.statistics().ejections == 0

    run(scenario)


@pytest.mark.slow
def test_calls_continue_while_all_nodes_fail_and_succeed_as_soon_as_they_recover() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 4)
        client = client_of(field, failures=2, max_ejected=1)
        for service in field.services.values():
            service.error = rpcnet.Unavailable("no database anywhere")
        assert set(await call(client, 40)) == {"Unavailable"}
        assert len(client.statistics().ejected) == 4
        for service in field.services.values():
            service.error = None
        assert set(await call(client, 40)) == set(field.services)

    run(scenario)


@pytest.mark.slow
def test_a_node_that_only_this_client_cannot_reach_is_avoided_only_by_it() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 4)
        client = client_of(field, failures=3)
        await call(client, 8)
        cluster.set_loss(field.caller, field.nodes[2], 1.0)
        assert (await call(client, 200)).count("n2") == 0
        statistics = client.statistics()
        failed = statistics.calls - sum(node.done for node in statistics.per_node.values())
        assert failed <= 10
        cluster.set_loss(field.caller, field.nodes[2], 0.0)
        await cluster.converged()
        await trio.sleep(60)
        assert (await call(client, 40)).count("n2") >= 9

    run(scenario)


@pytest.mark.slow
def test_a_restarted_node_starts_with_a_clean_record() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 3)
        client = client_of(field, failures=1, ejection=3600, max_ejection=3600)
        field.services["n1"].error = rpcnet.Unavailable("broken")
        assert (await call(client, 9)).count("Unavailable") == 1
        await cluster.bounce(field.nodes[1])
        await cluster.converged()
        assert (await call(client, 9)).count("n1") == 3

    run(scenario)


@pytest.mark.slow
def test_a_stream_lost_with_its_node_counts_as_a_failure_but_leaving_a_stream_early_does_not() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 2)
        client = client_of(field, failures=1)
        for _ in range(4):
            async with client.stub(Uneven).tick() as names:
                await anext(names)
        assert client.statistics().ejections == 0

        async def lose() -> None:
            async with client.stub(Uneven).tick() as names:
                lost = await anext(names)
                await cluster.crash(next(node for node in field.nodes if node.name == lost))
                async for _ in names:
                    pass

        with pytest.raises(rpcnet.Unavailable):
            await lose()
        assert client.statistics().ejections == 1

    run(scenario)


@pytest.mark.slow
def test_a_stream_without_a_response_before_its_deadline_counts_as_a_failure() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        field = await Field.make(cluster, 2)
        client = client_of(field, failures=2, ejection=60)
        field.services["n0"].seconds = 3600
        begun = 0
        for _ in range(20):
            with trio.move_on_after(0.5):
                async with client.stub(Uneven).tick() as names:
                    begun += await anext(names) == "n1"
                    field.services["n1"].seconds = 3600  # from here on it is silent, which a stream may be
                    await anext(names)
            field.services["n1"].seconds = 0.01
        assert (begun, field.services["n0"].begun) == (18, 2)
        assert client.statistics().ejected == (field.nodes[0].node.id,)

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize(("has_requests", "ejections"), [(True, 1), (False, 0)])
def test_a_timeout_while_the_caller_still_sends_does_not_count_as_a_failure(has_requests: bool, ejections: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(services=lambda name: [Sink()])
        [caller] = await cluster.start()
        await cluster.converged()
        client = rpcnet.ClusterClient(caller.node, breaker=rpcnet.CircuitBreaker(failures=1))

        async def requests() -> AsyncIterator[int]:
            yield 1
            if not has_requests:
                await trio.sleep_forever()

        with trio.move_on_after(1):
            await client.stub(Sink).swallow(requests())
        assert client.statistics().ejections == ejections

    run(scenario)


def test_an_invalid_policy_is_rejected_immediately() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [node] = await cluster.start()
        with pytest.raises(rpcnet.ConfigError, match="breaker = 3: must be a CircuitBreaker"):
            rpcnet.ClusterClient(node.node, breaker=3)  # type: ignore[arg-type]

    run(scenario)
