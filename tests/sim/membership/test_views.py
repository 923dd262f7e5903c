"""The cluster state that an application can read and wait for."""

from __future__ import annotations

import random

import pytest
import trio
from _world import World, stub

import rpcnet
from rpcnet.testing import SimulatedCluster, run

ALIVE, FAILED, LEFT = rpcnet.NodeState.ALIVE, rpcnet.NodeState.FAILED, rpcnet.NodeState.LEFT


@pytest.mark.slow
def test_nodes_can_be_awaited_by_number_tag_and_state() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (first,) = await cluster.start(1)
        found: dict[str, list[str]] = {}

        async def wait(name: str, n: int, where: str, state: rpcnet.NodeState) -> None:
            nodes = await first.node.registry.wait_for(n, where=where, state=state)
            found[name] = [node.name for node in nodes]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait, "three", 3, "", ALIVE)
            nursery.start_soon(wait, "odd", 1, "odd", ALIVE)
            nursery.start_soon(wait, "failed", 1, "", FAILED)
            nursery.start_soon(wait, "nobody", 0, "nobody-has-it", ALIVE)
            others = await cluster.start(2, tags=lambda name: {"odd": "yes"} if name == "n1" else {})
            await trio.sleep(1)
            assert found == {"nobody": [], "three": ["n0", "n1", "n2"], "odd": ["n1"]}
            await cluster.crash(others[0])
        assert found["failed"] == ["n1"]

    run(scenario)


@pytest.mark.slow
def test_selectors_return_only_usable_nodes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3, tags=lambda name: {"role": "worker"})
        await cluster.converged()
        registry = nodes[0].node.registry
        assert len(registry.where("role=worker")) == 3
        await cluster.crash(nodes[1])
        await registry.wait_for(1, state=FAILED)
        await cluster.stop(nodes[2])
        await registry.wait_for(1, state=LEFT)
        assert [node.name for node in registry.where("role=worker")] == ["n0"]
        assert [node.name for node in registry.nodes()] == ["n0", "n1", "n2"]
        with pytest.raises(rpcnet.ConfigError, match="column"):
            registry.where("role=")

    run(scenario)


@pytest.mark.slow
def test_the_worker_registry_counts_and_selects_workers_and_tracks_running_calls() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await world.start(3)
        (idle,) = await cluster.start(1)
        await cluster.converged()
        workers = idle.node.workers
        assert workers.worker_count() == 3
        assert [node.name for node in workers.workers()] == ["n0", "n1", "n2"]
        assert workers.select_worker().name in {"n0", "n1", "n2"}
        with pytest.raises(rpcnet.NoWorkers, match="gpu"):
            workers.select_worker("gpu")
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(stub(idle).again, "key", 1.0)
            await trio.sleep(0.5)
            assert [workers.active_calls(node.node.id) for node in nodes] == [2, 2, 2]
            assert [node.node.statistics().active_calls for node in nodes] == [2, 2, 2]
        assert [workers.active_calls(node.node.id) for node in nodes] == [0, 0, 0]
        assert [node.node.statistics().active_calls for node in nodes] == [0, 0, 0]

    run(scenario)


def test_waiting_for_nodes_ends_when_the_node_ends() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        errors: list[Exception] = []

        async def wait(node: rpcnet.Node) -> None:
            try:
                await node.registry.wait_for(5)
            except RuntimeError as error:
                errors.append(error)

        async with trio.open_nursery() as nursery, rpcnet.Node("a", security=cluster.security) as node:
            nursery.start_soon(wait, node)
            await trio.sleep(1)
        assert len(errors) == 1

    run(scenario)


@pytest.mark.slow
def test_phi_grows_while_a_node_is_silent() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3)
        await cluster.converged()
        await trio.sleep(10)
        membership, lost = nodes[0].node.membership, nodes[2].node.id
        assert membership.phi(lost) < 1
        await cluster.crash(nodes[2])
        async with nodes[0].node.events(rpcnet.NodeSuspected) as events:
            await anext(events)
        await trio.sleep(1)
        assert membership.phi(lost) > 0
        await nodes[0].node.registry.wait_for(1, state=FAILED)
        await trio.sleep(0.1)
        assert membership.phi(lost) == float("inf")
        assert membership.phi("nobody") == 0
        assert membership.phi(nodes[0].node.id) == 0

    run(scenario)


@pytest.mark.slow
def test_the_statistics_of_a_client_stay_limited_while_nodes_come_and_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcnet._clients.cluster_caller._MAX_COUNTED_NODES", 2)

    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, *others = await world.start(5)
        for other in others:
            assert await stub(one, other).who() == other.name
        counted = one.node.statistics().client.per_node
        assert [counted[other.node.id].done for other in others[-2:]] == [1, 1]
        assert len(counted) == 2

    run(scenario)


class Nearest:
    """Chooses the worker with the shortest round trip."""

    def select(self, workers: rpcnet.WorkerView) -> rpcnet.NodeInfo:
        def far(node: rpcnet.NodeInfo) -> float:
            rtt = workers.rtt(node.id)
            return 9.0 if rtt is None else rtt

        return min(workers.nodes, key=far)


@pytest.mark.slow
def test_a_strategy_can_use_round_trip_times_without_a_ping() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        first, near, far = await world.start(3)
        for source, destination in ((first, far), (far, first), (near, far), (far, near)):
            cluster.set_latency(source, destination, 0.05, 0.05)
        await trio.sleep(90)
        assert first.node.rtt("n1") == pytest.approx(0.002, rel=0.5)
        assert first.node.rtt("n2") == pytest.approx(0.1, rel=0.5)
        assert first.node.rtt("n0") == 0
        with pytest.raises(rpcnet.NotFound, match="no node 'n9'"):
            first.node.rtt("n9")
        client = rpcnet.ClusterClient(first.node, balancing=Nearest())
        workers = [node for node in first.node.workers.workers() if node.name != "n0"]
        view = rpcnet.WorkerView(tuple(workers), {}, random.Random(1), first.node.membership.rtt)
        assert Nearest().select(view).name == "n1"
        assert client.workers.select_worker().name == "n0"

    run(scenario)


def test_names_of_tags_and_kinds_of_events_may_come_in_collections() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [handle] = await cluster.start(tags=lambda _: dict.fromkeys(["a", "b", "ab", "cd", "ef", "kept"], ""))
        node = handle.node
        await node.remove_tags(["ab"], "cd", {"ef": ""})
        with pytest.raises(rpcnet.ConfigError, match="remove_tags: name = b'b': must be a str"):
            await node.remove_tags("a", b"b")
        assert set(node.tags) == {"a", "b", "kept"}
        both = (rpcnet.NodeFailed, rpcnet.NodeJoined)
        for kinds in (list(both), both, rpcnet.NodeFailed | rpcnet.NodeJoined):
            async with node.events(kinds) as events:
                assert isinstance(await anext(events), rpcnet.NodeJoined)
        for wrong in ("NodeFailed", rpcnet.NodeState, [None]):
            with pytest.raises(rpcnet.ConfigError, match="is not a class of events"):
                node.events(wrong)

    run(scenario)


def test_wrong_constructor_calls_name_the_working_form() -> None:
    node = rpcnet.Node("a")
    with pytest.raises(TypeError, match=r"use node\.registry"):
        rpcnet.NodeRegistry(node)
    with pytest.raises(TypeError, match=r"ClusterClient\(node, balancing=strategy\)\.workers"):
        rpcnet.WorkerRegistry(node, strategy=rpcnet.RoundRobin())
    with pytest.raises(TypeError, match=r"not NodeRegistry: use ClusterClient\(node"):
        rpcnet.ClusterClient(node.registry)


@rpcnet.service
class Sleeper:
    @rpcnet.rpc
    async def sleep(self) -> None:
        await trio.sleep(1)


@pytest.mark.medium
def test_the_figures_of_a_worker_are_found_by_its_name() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        caller, worker = await cluster.start(2, services=lambda _: [Sleeper()])
        await cluster.converged()
        client = rpcnet.ClusterClient(caller.node, balancing=rpcnet.LatencyAware())
        sleeper, workers = client.stub(Sleeper, node=worker.name), client.workers
        await sleeper.sleep()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sleeper.sleep)
            await trio.sleep(0.5)
            for figure in (workers.active_calls, workers.load, workers.latency):
                assert figure(worker.name) == figure(worker.node.id) > 0
            assert workers.active_calls("unknown") == 0

    run(scenario)


def test_the_four_tasks_have_their_own_names() -> None:
    def names(task: trio.lowlevel.Task) -> set[str]:
        return {task.name}.union(*(names(child) for each in task.child_nurseries for child in each.child_tasks))

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(1)
        four = {"rpcnet membership", "rpcnet failure detector", "rpcnet registry", "rpcnet RPC server"}
        assert four <= names(trio.lowlevel.current_root_task())

    run(scenario)
