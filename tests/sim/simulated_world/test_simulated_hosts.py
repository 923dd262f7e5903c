"""Faults of simulated hosts: lag, pauses, crashes, and disks that are full, broken or wiped."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio
from _observations import one_cluster
from _world import World, seen, stub
from trio._core._run import GLOBAL_RUN_CONTEXT

import rpcnet
from rpcnet.errors import ConfigError
from rpcnet.testing import SimulatedCluster, SimulatedNode, current_environment, run
from rpcnet.testing._pausing import FreezableQueue


def path(_: str) -> str:
    return "/var/lib/rpcnet/snapshot"


async def turns(cluster: SimulatedCluster, node: SimulatedNode, count: int) -> float:
    """Return how long a node takes for some turns of the scheduler."""

    async def turn() -> None:
        for _ in range(count):
            await trio.lowlevel.checkpoint()

    begun = trio.current_time()
    await cluster.run_on(node, turn)
    return trio.current_time() - begun


# --- lag


def test_event_loop_lag_delays_only_its_own_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        slow, other = await cluster.start(2)
        cluster.set_lag(slow, 0.1)
        assert 1.0 < await turns(cluster, slow, 40) < 4.2
        assert await turns(cluster, other, 40) == 0.0
        cluster.set_lag(slow, 0.0)
        assert await turns(cluster, slow, 40) == 0.0

    run(scenario)


def test_a_lagging_node_answers_late() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        slow, other = await world.start(2)
        assert await stub(other, slow).who() == slow.name
        begun = trio.current_time()
        await stub(other, slow).who()
        prompt = trio.current_time() - begun
        cluster.set_lag(slow, 0.2)
        begun = trio.current_time()
        await stub(other, slow).who()
        assert trio.current_time() - begun > prompt + 0.05

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "is_told"), [(3.0, True), (0.1, False)])
def test_a_heavily_lagging_node_reports_that_it_is_degraded(seconds: float, is_told: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        slow, *_ = await cluster.start(3)
        await cluster.converged()
        cluster.set_lag(slow, seconds)
        await trio.sleep(15)

    assert bool(seen(run(scenario), "LocalDegraded")) == is_told


@pytest.mark.medium
def test_lag_persists_across_a_crash_and_does_not_prevent_shutdown() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        slow, _ = await cluster.start(2)
        cluster.set_lag(slow, 0.1)
        begun = trio.current_time()
        await cluster.crash(slow)
        assert trio.current_time() == begun
        await cluster.bounce(slow)
        assert await turns(cluster, slow, 40) > 1.0

    run(scenario)


@pytest.mark.medium
def test_a_lagging_node_still_lags_after_a_pause() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (slow,) = await cluster.start(1)
        cluster.set_lag(slow, 0.1)
        async with trio.open_nursery() as nursery:
            done = trio.Event()

            async def work() -> None:
                await turns(cluster, slow, 3)
                done.set()

            cluster.pause(slow)
            nursery.start_soon(work)
            await trio.sleep(30)
            assert not done.is_set()
            cluster.resume(slow)
            await done.wait()
        assert await turns(cluster, slow, 40) > 1.0
        cluster.pause(slow)
        cluster.set_lag(slow, 0.0)
        with trio.move_on_after(10) as waiting:
            await turns(cluster, slow, 1)
        assert waiting.cancelled_caught
        cluster.resume(slow)
        assert await turns(cluster, slow, 40) == 0.0

    run(scenario)


@pytest.mark.parametrize("seconds", [-1.0, 0.0001, 61.0, float("nan")])
def test_an_invalid_lag_is_rejected(seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (node,) = await cluster.start(1)
        with pytest.raises(ConfigError, match="seconds = "):
            cluster.set_lag(node, seconds)

    run(scenario)


async def test_the_run_queue_of_trio_can_be_replaced() -> None:
    runner: Any = GLOBAL_RUN_CONTEXT.runner
    before = runner.runq
    queue = FreezableQueue.install()
    try:
        assert runner.runq is queue
        root = trio.lowlevel.current_task()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.lowlevel.checkpoint)
            (task,) = nursery.child_tasks
            assert list(queue) == [task]
            queue.freeze(root)
            assert list(queue) == []
            queue.freeze(root, "more")
            queue.thaw(root)
            assert list(queue) == []
            queue.thaw(root, "more")
            assert list(queue) == [task]
    finally:
        before.extend(queue)
        runner.runq = before


# --- what a crash takes with it


@pytest.mark.medium
def test_a_crash_loses_unsent_datagrams() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        sender, receiver = await world.start(2)
        assert await stub(sender, receiver).measure(bytes(10), 0.0) == 10
        cluster.set_latency(None, None, 0.1)
        cluster.trace_messages()
        async with trio.open_nursery() as nursery:

            async def call() -> None:
                with pytest.raises(trio.BrokenResourceError):
                    await cluster.run_on(sender, stub(sender, receiver).measure, bytes(1_000_000), 0.0)

            nursery.start_soon(call)
            await trio.sleep(0.25)  # the window has opened once or twice; most of it waits for acknowledgements
            await cluster.crash(sender)
        crashed = trio.current_time()
        await trio.sleep(30)
        told = [(entry, entry.message) for entry in cluster.trace if entry.message and entry.message.source == "n0"]
        sent = [(entry.at, message.size) for entry, message in told if entry.what == "sent"]
        arrived = [entry.at for entry, _ in told if entry.what == "delivered"]
        assert 10_000 < sum(size for _, size in sent) < 500_000
        assert max(sent)[0] <= crashed
        assert max(arrived) <= crashed + 0.1
        assert world.works["n1"].runs["measure"] == 1

    run(scenario)


async def with_an_unread_call(cluster: SimulatedCluster) -> tuple[World, SimulatedNode]:
    """Return a node that stands still, with a call in its socket; its caller has given up."""
    world = World(cluster)
    sender, receiver = await world.start(2)
    await stub(sender, receiver).who()
    cluster.pause(receiver)
    with trio.move_on_after(0.5):
        await stub(sender, receiver).once("unread", 0.0)
    return world, receiver


@pytest.mark.medium
def test_a_crash_loses_unread_datagrams() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world, receiver = await with_an_unread_call(cluster)
        work = world.works["n1"]
        await cluster.crash(receiver)
        await world.bounce(receiver)
        await cluster.converged()
        assert work.runs["unread"] == world.works["n1"].runs["unread"] == 0

    run(scenario)


@rpcnet.service(name="stubborn")
class Stubborn:
    """Does not want to end."""

    def __init__(self) -> None:
        self.begun = 0
        self.done: list[str] = []

    @rpcnet.rpc
    async def shielded(self) -> None:
        """Take a while even if it is cancelled, and then record that."""
        self.begun += 1
        try:
            with trio.CancelScope(shield=True):
                await trio.sleep(500)
            self.done.append("slept")
        finally:
            with trio.CancelScope(shield=True):
                await current_environment().write_file("/last words", b"...")
                self.done.append("written")


@pytest.mark.slow
def test_a_killed_node_does_nothing_more_even_in_shielded_scopes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        services = [Stubborn() for _ in range(2)]
        one, other = await cluster.start(2, services=lambda name: [services[int(name[1:])]])
        await cluster.converged()
        for verb in (cluster.crash, cluster.kill):
            async with trio.open_nursery() as nursery:

                async def call() -> None:
                    with pytest.raises(rpcnet.Unavailable):
                        await one.node.stub(Stubborn, node=other.name).shielded()

                nursery.start_soon(call)
                await trio.sleep(1)
                begun = trio.current_time()
                await verb(other)
                assert trio.current_time() == begun
            await trio.sleep(600)
            await cluster.bounce(other)
            await cluster.converged()
        assert services[1].begun == 2
        assert services[1].done == []
        assert other.disk.files == {}

    run(scenario)


def test_a_graceful_shutdown_respects_shielded_scopes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (node,) = await cluster.start()
        done: list[float] = []

        async def work() -> None:
            with trio.CancelScope(shield=True):
                await trio.sleep(5)
            done.append(trio.current_time())

        async with trio.open_nursery() as nursery:

            async def unfinished() -> None:
                await cluster.run_on(node, work)

            nursery.start_soon(unfinished)
            await trio.sleep(1)
            begun = trio.current_time()
            await cluster.stop(node)
        assert done == [begun + 4]

    run(scenario)


@pytest.mark.medium
def test_a_handler_runs_on_the_host_of_its_node() -> None:
    @rpcnet.service(name="local")
    class Local:
        @rpcnet.rpc
        async def write(self, path: str) -> float:
            await current_environment().write_file(path, b"mine")
            return current_environment().wall_clock()

        @rpcnet.rpc
        async def values(self) -> AsyncIterator[float]:
            yield current_environment().wall_clock()

    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await cluster.start(2, services=lambda _: [Local()])
        await cluster.converged()
        cluster.set_clock_skew(other, offset=100.0)
        local = one.node.stub(Local, node=other.name)
        assert await local.write("/a") == pytest.approx(one.environment.wall_clock() + 100.0)
        async with local.values() as values:
            assert [value async for value in values] == [pytest.approx(one.environment.wall_clock() + 100.0)]
        assert (one.disk.files, other.disk.files) == ({}, {"/a": b"mine"})

    run(scenario)


@pytest.mark.medium
def test_a_paused_node_reads_received_datagrams_when_it_resumes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world, receiver = await with_an_unread_call(cluster)
        cluster.resume(receiver)
        await trio.sleep(1)
        assert "unread" in world.works["n1"].runs

    run(scenario)


# --- disks


async def remembered(cluster: SimulatedCluster) -> list[SimulatedNode]:
    nodes = await cluster.start(3, snapshot=path)
    await cluster.converged()
    await trio.sleep(15)
    return nodes


@pytest.mark.slow
def test_each_host_has_its_own_disk() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await remembered(cluster)
        assert [list(node.disk.files) for node in nodes] == [[path("")]] * 3
        assert len({node.disk.files[path("")] for node in nodes}) == 3

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("wipe", [False, True])
def test_a_restarted_node_keeps_its_disk_unless_it_is_wiped(wipe: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await remembered(cluster)
        await cluster.bounce(nodes[2], seeds=(), wipe=wipe)
        alone = {info.name for info in nodes[2].node.registry.nodes()} == {"n2"}
        await trio.sleep(3)
        assert alone == wipe
        if not wipe:
            await one_cluster([node.node for node in nodes], within=20)
        assert seen(cluster.trace, "starts", "again") == ["n2"]

    run(scenario)


@pytest.mark.slow
def test_a_node_with_a_full_disk_keeps_running_and_keeps_existing_files() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await remembered(cluster)
        before = dict(nodes[2].disk.files)
        cluster.set_disk(nodes[2], full=True)
        await cluster.start()
        await cluster.converged()
        await trio.sleep(15)
        assert nodes[2].disk.files == before
        await cluster.bounce(nodes[2], seeds=())
        await cluster.converged(within=60)
        assert nodes[2].disk.files == before
        cluster.set_disk(nodes[2])
        await trio.sleep(30)
        assert nodes[2].disk.files != before

    run(scenario)


@pytest.mark.slow
def test_a_node_with_a_failing_disk_keeps_running() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await remembered(cluster)
        cluster.set_disk(nodes[2], broken=True)
        await trio.sleep(15)
        await cluster.converged()
        with pytest.raises(OSError, match="error"):
            await nodes[2].environment.read_file(path(""))
        with pytest.raises(OSError, match="error"):
            await nodes[2].environment.read_head("/etc/hostname", 10)

    run(scenario)
