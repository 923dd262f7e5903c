"""Balancing prefers workers that are ready, and a node that enters its services is live but not ready."""

from __future__ import annotations

import pytest
import trio
from _followers import follow

import rpcnet
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

pytestmark = pytest.mark.traced


@rpcnet.service
class Model:
    @rpcnet.rpc
    async def who(self) -> str:
        return rpcnet.current_call().node.name


@rpcnet.service(name="Other")
class Other(Model):
    pass


async def two_workers(cluster: SimulatedCluster) -> list[SimulatedNode]:
    nodes = await cluster.start(2, services=lambda _: [Model(), Other()], tags=lambda _: {"zone": "eu"})
    await cluster.converged()
    return nodes


async def called(client: rpcnet.ClusterClient, service: type[Model] = Model) -> set[str]:
    await trio.sleep(2)  # for gossip
    return {await client.stub(service).who() for _ in range(20)}


@pytest.mark.slow
@pytest.mark.parametrize("policies", [{}, {"limit": rpcnet.LoadLimit()}, {"breaker": rpcnet.CircuitBreaker()}])
def test_a_worker_that_is_not_ready_gets_calls_only_if_no_other_is_ready(policies: dict[str, object]) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        first, second = await two_workers(cluster)
        client = rpcnet.ClusterClient(first.node, **policies)  # type: ignore[arg-type]
        second.node.health.set_ready(False)
        assert await called(client) == {"n0"}
        assert {client.workers.select_worker().name for _ in range(20)} == {"n0"}
        assert await client.stub(Model, node="n1").who() == "n1"
        assert len(await client.call_all_workers("Model.who")) == 2
        first.node.health.set_ready(False)
        assert await called(client) == {"n0", "n1"}
        second.node.health.set_ready(True)
        assert await called(client) == {"n1"}
        assert second.node.tags == {"zone": "eu"}

    run(scenario)


@pytest.mark.slow
def test_clients_outside_the_cluster_avoid_only_the_service_that_is_not_ready() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        first, second = await two_workers(cluster)
        async with follow(cluster, first) as client:
            second.node.health.set_ready(False, "Model")
            assert await called(client) == {"n0"}
            assert await called(client, Other) == {"n0", "n1"}
            second.node.health.set_live(False)
            assert await called(client, Other) == {"n0"}

    run(scenario)


@pytest.mark.slow
def test_readiness_and_the_tags_of_the_application_do_not_overwrite_each_other() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        first, second = await two_workers(cluster)
        second.node.health.set_ready(False)
        await trio.sleep(1)
        await second.node.update_tags({**second.node.tags, "gpu": "yes"})
        assert await called(first.node.client) == {"n0"}
        second.node.health.set_ready(True)
        assert await called(first.node.client) == {"n0", "n1"}
        assert second.node.tags == {"zone": "eu", "gpu": "yes"}

    run(scenario)


def test_a_node_that_is_not_ready_from_the_start_is_never_seen_as_ready() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [first] = await cluster.start(services=lambda _: [Model()])
        node = rpcnet.Node("loading", services=[Model()], seeds=[first.node.address], security=cluster.security)
        node.health.set_ready(False)
        async with first.node.events(rpcnet.NodeJoined) as events, node:
            assert (await anext(events)).node.name == "n0"
            assert (await anext(events)).node.tags == {"rpcnet.not_ready": "*"}

    run(scenario)


def test_tags_that_leave_no_room_for_readiness_are_kept_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        tags = {"long": "x" * (rpcnet.GossipConfig().max_metadata_bytes - 25)}
        [only] = await cluster.start(services=lambda _: [Model()], tags=lambda _: tags)
        only.node.health.set_ready(False)
        await trio.sleep(1)
        assert only.node.tags == tags

    run(scenario)
    assert "n0 cannot tell the cluster that it is not ready" in caplog.text
