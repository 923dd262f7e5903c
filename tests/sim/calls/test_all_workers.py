"""``call_all_workers``: one entry for each worker, including late ones, with limited concurrency."""

from __future__ import annotations

from typing import Any, cast

import attrs
import pytest
import trio
from _followers import follow, until
from _workshop import WIRE, Shop, Workshop, simulate

import rpcnet
from rpcnet.testing import SimulatedCluster, random_schedule, run

pytestmark = pytest.mark.traced


def by_name(results: dict[rpcnet.NodeInfo, Any]) -> dict[str, Any]:
    return {node.name: result for node, result in results.items()}


@pytest.mark.slow
def test_results_in_time_are_returned_and_missing_ones_are_marked() -> None:
    async def scenario(shop: Shop) -> None:
        begun = trio.current_time()
        shop.cluster.set_latency(shop.cluster.nodes[0], shop.cluster.nodes[2], 3.0)
        results = await shop.node.client.call_all_workers(Workshop.once, "key", 2.0, within=4)
        assert trio.current_time() == begun + 4
        answers = by_name(results)
        late = answers.pop("n2")
        assert answers == {"n1": "n1"}
        assert isinstance(late, rpcnet.DeadlineExceeded)
        assert str(late) == "n2 has not answered Workshop.once within 4 s"
        assert not late.never_ran
        shop.cluster.set_latency(None, None, 0.001)
        await trio.sleep(5)

    simulate(scenario)


@pytest.mark.slow
def test_concurrency_is_limited_and_workers_not_called_in_time_are_marked() -> None:
    async def scenario(shop: Shop) -> None:
        client = shop.node.client
        results = await client.call_all_workers("Workshop.once", "key", 2.0, within=5, concurrency=2)
        assert by_name(results).keys() == {"n1", "n2", "n3", "n4", "n5"}
        assert sum(isinstance(result, str) for result in results.values()) == 4
        assert shop.diary.most_running == 2
        (late,) = [result for result in results.values() if not isinstance(result, str)]
        assert (type(late), late.never_ran) == (rpcnet.DeadlineExceeded, False)
        results = await client.call_all_workers("Workshop.once", "key", 9.0, within=5, concurrency=2)
        assert sorted(result.never_ran for result in results.values()) == [False, False, True, True, True]

    simulate(scenario, workers=5)


@pytest.mark.slow
def test_the_deadline_of_the_caller_cancels_all_calls() -> None:
    async def scenario(shop: Shop) -> None:
        with trio.move_on_after(1) as scope:
            await shop.node.client.call_all_workers(Workshop.once, "key", 60.0, within=5)
        assert scope.cancelled_caught
        await trio.sleep(WIRE)
        assert shop.diary.cancelled == {"key": 2}

    simulate(scenario)


@attrs.frozen
class Stock:
    """What a shelf has."""

    pens: int


@rpcnet.service
class Shelf:
    """A shelf."""

    @rpcnet.rpc
    async def count(self, least: int = 0) -> Stock:
        """Return what there is."""
        return Stock(least + 1)


def test_a_method_passed_as_a_function_returns_typed_results() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (node,) = await cluster.start(1, services=lambda _: [Shelf()], tags=lambda _: {"floor": "2"})
        client = node.node.client
        assert by_name(await client.call_all_workers(Shelf.count)) == {"n0": Stock(1)}
        assert by_name(await client.call_all_workers(Shelf.count, 6, where="floor=2")) == {"n0": Stock(7)}
        assert by_name(await client.call_all_workers("Shelf.count")) == {"n0": {"pens": 1}}
        assert await client.call_all_workers(Shelf.count, where="floor=3") == {}
        assert await client.call_all_workers(node.node.stub(Shelf, where="floor=3").count) == {}
        for options, message in (
            ({"within": 0}, r"within = 0: must be a number of seconds above 0, or None"),
            ({"concurrency": 0}, r"concurrency = 0: must be a whole number from 1"),
        ):
            with pytest.raises(rpcnet.ConfigError, match=message):
                await cast("Any", client).call_all_workers("Shelf.count", **options)
        with pytest.raises(rpcnet.ConfigError, match=r"Workshop\.open is server streaming"):
            await client.call_all_workers(cast("Any", Workshop.open), 0.0, 0.0)

    run(scenario)


@rpcnet.service
class Shard:
    @rpcnet.rpc(idempotent=True)
    async def search(self) -> int:
        return 1


@pytest.mark.slow
def test_a_node_that_has_stalled_or_is_not_ready_is_still_called() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        stalled, unready, caller = await cluster.start(3, services=lambda _: [Shard()])
        await cluster.converged()
        unready.node.health.set_ready(False)
        cluster.pause(stalled)
        await trio.sleep(2)
        cluster.resume(stalled)
        await trio.sleep(10)
        assert caller.node.registry.snapshot().get("n0").is_degraded
        assert by_name(await caller.node.client.call_all_workers(Shard.search)) == {"n0": 1, "n1": 1, "n2": 1}

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_every_member_that_serves_has_an_entry_under_random_faults(seed: int) -> None:
    n_errors = []

    async def broadcast(node: rpcnet.Node) -> None:
        while True:
            members = [member for member in node.registry.snapshot().nodes if "Shard" in member.services]
            serving = {member.name for member in members if member.state.value in ("alive", "suspect")}
            answers = by_name(await node.client.call_all_workers(Shard.search, within=0.5))
            assert answers.keys() == serving
            errors = [answer for answer in answers.values() if answer != 1]
            assert all(isinstance(error, rpcnet.RpcNetError) for error in errors)
            n_errors.append(len(errors))
            await trio.sleep(0.25)

    async def scenario(cluster: SimulatedCluster) -> None:
        *_, caller = await cluster.start(4, services=lambda name: [] if name == "n3" else [Shard()])
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(broadcast, caller.node)
            await cluster.play(random_schedule(seed, nodes=3, seconds=20))
            nursery.cancel_scope.cancel()
        await cluster.converged(within=60)
        assert by_name(await caller.node.client.call_all_workers(Shard.search)) == {"n0": 1, "n1": 1, "n2": 1}

    run(scenario, seed=seed)
    assert len(n_errors) > 20


def test_a_node_without_worker_processes_counts_as_one_process() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (member,) = await cluster.start(1, services=lambda _: [Shard()])
        client = member.node.client
        assert by_name(await client.call_all_workers(Shard.search, processes="one")) == {"n0": 1}
        assert by_name(await client.call_all_workers(Shard.search, processes="all")) == {"n0": [1]}
        with pytest.raises(rpcnet.ConfigError, match="processes = 2: must be 'one' or 'all'"):
            await cast("Any", client).call_all_workers(Shard.search, processes=2)

    run(scenario)


def test_a_client_that_knows_no_cluster_does_not_report_that_nobody_serves() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with rpcnet.connect_cluster(["10.9.9.9:7946"], security=cluster.security, join="background") as client:
            with pytest.raises(rpcnet.NoWorkers, match="this client reaches no node of its cluster"):
                await client.call_all_workers(Shard.search)
        (member,) = await cluster.start(1)
        async with follow(cluster, member) as client:
            assert await client.call_all_workers(Shard.search) == {}
            await cluster.stop(member)
            await until(lambda: client._host.unreachable_for() > 0, within=60)
            with pytest.raises(rpcnet.NoWorkers, match="this client reaches no node of its cluster"):
                await client.call_all_workers(Shard.search)

    run(scenario)


@rpcnet.service
class Buffer:
    @rpcnet.periodic(every=1, on="each")
    async def flush(self) -> None: ...


@pytest.mark.parametrize("workers", [2, "auto"])
def test_a_simulated_pool_needs_the_same_choices_as_a_real_one(workers: Any) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (member,) = await cluster.start(1, services=lambda _: [rpcnet.ProcessPool(Shard, workers=workers)])
        client = member.node.client
        with pytest.raises(rpcnet.ConfigError, match="pass processes='all'"):
            await client.call_all_workers(Shard.search)
        assert by_name(await client.call_all_workers(Shard.search, processes="one")) == {"n0": 1}
        assert by_name(await client.call_all_workers(Shard.search, processes="all")) == {"n0": [1]}
        await cluster.start(1, services=lambda _: [rpcnet.ProcessPool(Buffer, workers=1)])
        with pytest.raises(rpcnet.ConfigError, match=r"Buffer.flush: .* Add processes='all'"):
            async with rpcnet.Server([rpcnet.ProcessPool(Buffer, workers=workers)]):
                pass

    run(scenario)
