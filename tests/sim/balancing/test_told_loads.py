"""The reported load of workers: independent clients avoid the same busy worker."""

from __future__ import annotations

from collections import Counter

import pytest
import trio
from _followers import follow

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.medium


@rpcnet.service
class Mill:
    def __init__(self, name: str) -> None:
        self.name = name

    @rpcnet.rpc
    async def grind(self, seconds: float) -> str:
        await trio.sleep(seconds)
        return self.name


async def grind(client: rpcnet.ClusterClient, times: int, seconds: float, node: str | None = None) -> Counter[str]:
    """Call so many times at once and return who answered."""
    answers: Counter[str] = Counter()

    async def call() -> None:
        answers[await client.stub(Mill, node=node).grind(seconds)] += 1

    async with trio.open_nursery() as nursery:
        for _ in range(times):
            nursery.start_soon(call)
    return answers


async def choices(client: rpcnet.ClusterClient, times: int = 60) -> Counter[str]:
    return Counter([client.workers.select_worker("mill").name for _ in range(times)])


def test_results_report_the_load_caused_by_other_callers() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(4, services=lambda name: [Mill(name)] if name < "n2" else [])
        await cluster.converged()
        one, other = nodes[2].node, nodes[3].node
        async with trio.open_nursery() as nursery:
            nursery.start_soon(grind, one.client, 30, 20.0, "n0")
            await trio.sleep(1)
            assert await grind(other.client, 1, 0.1, "n0") == {"n0": 1}
            assert other.workers.load(nodes[0].node.id) == 30
            assert other.workers.active_calls(nodes[0].node.id) == 0
            assert one.workers.load(nodes[0].node.id) == 30  # its own are not counted twice
            assert await grind(other.client, 20, 0.1) == {"n1": 20}

    run(scenario)


@pytest.mark.slow
def test_overload_and_its_end_are_reported_by_gossip_to_nodes_that_never_called_the_worker() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(
            6, services=lambda name: [Mill(name)], tags=lambda name: {"mill": "yes"} if name < "n4" else {}
        )
        await cluster.converged()
        crowded, other = nodes[0].node, nodes[5].node
        async with follow(cluster, nodes[4]) as outsider, trio.open_nursery() as nursery:
            nursery.start_soon(grind, nodes[1].node.client, 40, 60.0, "n0")
            await trio.sleep(20)
            for client in (other.client, outsider):
                assert client.workers.load(crowded.id) > 10
                assert set(await choices(client)) == {"n1", "n2", "n3"}
            await trio.sleep(80)
            for client in (other.client, outsider):
                assert client.workers.load(crowded.id) == 0
                assert set(await choices(client)) == {"n0", "n1", "n2", "n3"}

    run(scenario)


@pytest.mark.slow
def test_the_reported_load_of_a_worker_is_discarded_when_it_restarts() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(4, services=lambda name: [Mill(name)])
        await cluster.converged()
        crowded, other = nodes[0].node.id, nodes[3].node

        async def call() -> None:
            with pytest.raises(rpcnet.StatusError):
                await nodes[1].node.stub(Mill, node="n0").grind(1000.0)

        async with trio.open_nursery() as nursery:
            for _ in range(40):
                nursery.start_soon(call)
            await trio.sleep(20)
            assert other.workers.load(crowded) > 10
            await cluster.bounce(nodes[0])
        await cluster.converged()
        await trio.sleep(1)
        assert other.workers.load(crowded) == 0

    run(scenario)


@pytest.mark.slow
def test_followers_do_not_count_as_load_and_internal_events_are_not_published() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3, services=lambda name: [Mill(name)])
        await cluster.converged()
        async with nodes[1].node.events() as events, follow(cluster, nodes[0]), follow(cluster, nodes[0]):
            await grind(nodes[2].node.client, 30, 10.0, "n0")
            await trio.sleep(30)
            await grind(nodes[2].node.client, 1, 0.0, "n0")
            assert nodes[2].node.workers.load(nodes[0].node.id) == 0
            seen = []
            with trio.move_on_after(1):
                async for event in events:
                    seen.append(event)  # noqa: PERF401 - it is cut off in time
            assert {type(event) for event in seen} == {rpcnet.NodeJoined}

    run(scenario)


@pytest.mark.slow
def test_the_latency_strategy_sends_fewer_calls_to_a_slow_worker() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(4, services=lambda name: [Mill(name)] if name < "n3" else [])
        await cluster.converged()
        cluster.set_latency(nodes[0], nodes[3], 0.2)
        client = rpcnet.ClusterClient(nodes[3].node, balancing=rpcnet.LatencyAware())
        for _ in range(30):  # few answers say little
            for worker in nodes[:3]:
                await client.stub(Mill, node=worker.name).grind(0.001)
        answers: Counter[str] = Counter()
        for _ in range(300):
            answers[await client.stub(Mill).grind(0.001)] += 1
        assert answers["n0"] < 20
        assert min(answers["n1"], answers["n2"]) > 30
        latencies = [client.workers.latency(node.node.id) for node in nodes[:2]]
        assert latencies[0] is not None
        assert latencies[1] is not None
        assert latencies[0] > 5 * latencies[1]
        assert client.workers.latency(nodes[3].node.id) is None

    run(scenario)
