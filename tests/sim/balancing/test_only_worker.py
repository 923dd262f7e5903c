"""Calls of a service that only one node serves, which take the way of the previous call as long as nothing changes."""

from __future__ import annotations

import pytest

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.quick


@rpcnet.service
class Desk:
    def __init__(self, name: str) -> None:
        self.name = name

    @rpcnet.rpc(idempotent=True)
    async def who(self) -> str:
        return self.name


@pytest.mark.medium
def test_calls_follow_the_workers_of_the_service() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        caller, worker = await cluster.start(2, services=lambda name: [Desk(name)] if name == "n1" else [])
        await cluster.converged()
        stub = caller.node.stub(Desk)
        assert [await stub.who() for _ in range(3)] == ["n1"] * 3
        await cluster.start(1, services=lambda name: [Desk(name)])
        await cluster.converged()
        assert {await stub.who() for _ in range(20)} == {"n1", "n2"}
        await cluster.stop(worker)
        assert [await stub.who() for _ in range(3)] == ["n2"] * 3
        statistics = caller.node.client.statistics()
        assert sum(calls.done for calls in statistics.per_node.values()) == statistics.calls == 26
        assert not any(calls.active for calls in statistics.per_node.values())

    run(scenario)


def test_calls_of_a_restarted_worker_use_a_new_connection() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        caller, worker = await cluster.start(2, services=lambda name: [Desk(name)] if name == "n1" else [])
        await cluster.converged()
        stub = caller.node.stub(Desk, node="n1", wait_for_worker=60)
        assert [await stub.who() for _ in range(3)] == ["n1"] * 3
        await cluster.crash(worker)
        await cluster.bounce(worker)
        assert [await stub.who() for _ in range(3)] == ["n1"] * 3

    run(scenario)
