"""A node that loses all others attributes the fault to itself, and no other node is affected."""

from __future__ import annotations

import contextlib

import pytest
import trio
from _observations import one_cluster, subjects
from _world import seen

import rpcnet
from rpcnet.testing import SimulatedCluster, run

NAMES = {f"n{i}" for i in range(10)}


@pytest.mark.release
@pytest.mark.parametrize("seed", range(1))
@pytest.mark.parametrize("seconds", [20.0, 75.0])
def test_an_isolated_node_of_ten_reports_it_and_declares_no_other_failed(seconds: float, seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(10)
        await cluster.converged()
        await trio.sleep(12)
        *others, alone = nodes
        cluster.partition(others, [alone])
        await trio.sleep(seconds)
        assert seen(cluster.trace, "SelfIsolated") == ["n9"]
        assert not alone.node.membership.writable
        assert all(node.node.membership.writable for node in others)
        if seconds > 60:
            assert [info.name for info in alone.node.registry.alive()] == ["n9"]
        cluster.repair()
        await one_cluster([node.node for node in nodes], within=20)
        await trio.sleep(20)
        await one_cluster([node.node for node in nodes], within=1)

    trace = run(scenario, seed=seed)
    assert subjects([entry for entry in trace if entry.node != "n9"], "NodeFailed") == {"n9"}
    assert subjects(trace, "NodeFailed", by="n9") == (NAMES - {"n9"} if seconds > 60 else set())


@pytest.mark.release
def test_a_node_that_receives_almost_nothing_causes_no_false_failures() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(10)
        await cluster.converged()
        await trio.sleep(12)
        *others, deaf = nodes
        for other in others:
            cluster.set_loss(other, deaf, 0.9)
        await trio.sleep(90)
        for other in others:
            cluster.set_loss(other, deaf, 0.0)
        await one_cluster([node.node for node in nodes], within=20)

    trace = run(scenario, seed=5)
    assert subjects([entry for entry in trace if entry.node != "n9"], "NodeFailed") <= {"n9"}


async def acquire() -> bool:
    return False


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [rpcnet.KeepMajority(), rpcnet.StaticQuorum(2), rpcnet.LeaseQuorum(acquire)])
def test_short_cuts_of_one_node_after_another_only_halt_each_node_briefly(strategy) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3, config=rpcnet.NodeConfig(partition=rpcnet.PartitionConfig(strategy=strategy)))
        await cluster.converged()
        await trio.sleep(20)
        for alone in nodes:
            async with alone.node.events(rpcnet.SelfIsolated) as events:
                cluster.partition([node for node in nodes if node is not alone], [alone])
                with trio.fail_after(10):
                    await anext(aiter(events))
            await trio.sleep(0.1)
            assert not alone.node.membership.writable
            cluster.repair()
            await trio.sleep(8)
            assert all(node.node.membership.writable for node in nodes)

    run(scenario)


@rpcnet.service
class Chores:
    def __init__(self, runs):
        self.runs = runs

    @rpcnet.periodic(every=0.5)
    async def sweep(self) -> None:
        self.runs.append(rpcnet.current_node().name)

    @rpcnet.rpc(idempotent=True)
    async def ping(self) -> None: ...


async def keep_calling(caller, callee):
    while True:
        with contextlib.suppress(rpcnet.RpcNetError):
            await caller.node.stub(Chores, node=callee.name, timeout=1).ping()
        await trio.sleep(0.2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
def test_a_node_that_continues_after_a_cut_knows_who_has_taken_over_its_periodic_method(seed) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        runs = []
        nodes = await cluster.start(5, services=lambda _: [Chores(runs)])
        first, successor, *others = nodes
        await cluster.converged()
        for node in nodes:
            node.node.health.set_ready(False)
        await trio.sleep(12)
        assert runs[-1] == first.name
        async with trio.open_nursery() as nursery, first.node.events(rpcnet.SelfIsolated) as events:
            nursery.start_soon(keep_calling, others[0], first)
            cluster.partition(first, [successor, *others])
            successor.node.health.set_ready(True)  # The gossip about this ends during the cut.
            await anext(events)
            await trio.sleep(0.5)
            cluster.repair()
            runs.clear()
            await trio.sleep(10)
            nursery.cancel_scope.cancel()
        assert first.node.membership.writable
        assert set(runs) == {successor.name}

    run(scenario, seed=seed)
