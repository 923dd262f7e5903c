"""Wrong clocks on single simulated hosts: fast, slow, or years off."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
import trio
from _world import Work, World, seen, stub
from trio._core._run import GLOBAL_RUN_CONTEXT, Deadlines
from trio.testing import MockClock

import rpcnet
from rpcnet.errors import ConfigError
from rpcnet.testing import SimulatedCluster, SimulatedNode, run
from rpcnet.testing._clocks import NodeClock, NodeClocks

pytestmark = pytest.mark.traced


async def one_node(cluster: SimulatedCluster) -> SimulatedNode:
    (node,) = await cluster.start()
    return node


async def taken(cluster: SimulatedCluster, node: SimulatedNode, seconds: float) -> float:
    """Return how long a node takes to sleep for some seconds of its own."""
    begun = trio.current_time()
    await cluster.run_on(node, trio.sleep, seconds)
    return trio.current_time() - begun


# --- drift


@pytest.mark.medium
@pytest.mark.parametrize(("drift", "seconds"), [(0.1, 10 / 1.1), (-0.1, 10 / 0.9), (0.0, 10.0), (1.0, 5.0)])
def test_timers_on_a_drifting_clock_expire_proportionally_early_or_late(drift: float, seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await one_node(cluster)
        cluster.set_clock_skew(node, drift=drift)
        assert await taken(cluster, node, 10.0) == pytest.approx(seconds)

    run(scenario)


def test_a_change_of_drift_affects_the_rest_of_a_sleep() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await one_node(cluster)
        took: list[float] = []

        async def sleep(seconds: float) -> None:
            took.append(await taken(cluster, node, seconds))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(sleep, 10.0)
            nursery.start_soon(sleep, 20.0)
            await trio.sleep(4.0)
            cluster.set_clock_skew(node, drift=1.0)
            await trio.sleep(4.0)
            cluster.set_clock_skew(node, drift=-0.5)
        assert took == [pytest.approx(4.0 + 6.0 / 2.0), pytest.approx(4.0 + 4.0 + 8.0 / 0.5)]

    run(scenario)


def test_the_local_time_is_continuous_when_its_drift_changes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await one_node(cluster)

        async def now() -> float:
            return trio.current_time()

        cluster.set_clock_skew(node, drift=0.5)
        assert await cluster.run_on(node, now) == pytest.approx(trio.current_time())
        await trio.sleep(10)
        assert await cluster.run_on(node, now) == pytest.approx(trio.current_time() + 5)
        cluster.set_clock_skew(node)
        assert await cluster.run_on(node, now) == pytest.approx(trio.current_time() + 5)
        await trio.sleep(10)
        assert await cluster.run_on(node, now) == pytest.approx(trio.current_time() + 5)

    run(scenario)


@pytest.mark.slow
def test_clock_drift_affects_only_its_own_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        wrong, right = await cluster.start(2)
        cluster.set_clock_skew(wrong, drift=1.0)
        begun = trio.current_time()
        assert await taken(cluster, right, 10.0) == pytest.approx(10.0)
        await trio.sleep(10)
        with trio.move_on_after(10):
            await cluster.run_on(wrong, trio.sleep, 30)
        assert trio.current_time() == pytest.approx(begun + 30)

    run(scenario)


def test_deadlines_inside_a_node_use_local_time_and_can_be_moved() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await one_node(cluster)
        cluster.set_clock_skew(node, drift=1.0)

        async def work() -> tuple[float, float]:
            begun = trio.current_time()
            with trio.move_on_after(50) as outer:
                with trio.move_on_after(10):
                    await trio.sleep_forever()
                inner = trio.current_time() - begun
                with trio.CancelScope(deadline=trio.current_time() + 1000):
                    outer.deadline = begun + 30
                    await trio.sleep_forever()
            return inner, trio.current_time() - begun

        begun = trio.current_time()
        assert list(await cluster.run_on(node, work)) == [pytest.approx(10), pytest.approx(30)]
        assert trio.current_time() - begun == pytest.approx(15)

    run(scenario)


@pytest.mark.slow
def test_a_task_woken_by_a_deadline_sees_that_it_has_passed() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await one_node(cluster)
        rng = Random(3)

        async def wait_for(deadline: float) -> int:
            turns = 0
            while trio.current_time() < deadline:
                await trio.sleep_until(deadline)
                turns += 1
            return turns

        async def work() -> set[int]:
            return {await wait_for(trio.current_time() + rng.uniform(1e-6, 0.1)) for _ in range(200)}

        for _ in range(5):
            cluster.set_clock_skew(node, drift=rng.uniform(-0.5, 0.5))
            assert await cluster.run_on(node, work) == {1}

    run(scenario, limit=100_000)


def test_converting_a_local_time_never_gives_an_earlier_true_time() -> None:
    rng = Random(5)
    for _ in range(1000):
        clock = NodeClock(rng.uniform(0, 1e6), rng.uniform(0, 1e6), rng.uniform(0.5, 1.5))
        local = clock.local_base + rng.uniform(0, 1e4)
        true = clock.true(local)
        assert clock.local(true) >= local
        assert clock.local(true) == pytest.approx(local, rel=1e-12)
    assert clock.true(float("inf")) == float("inf")
    assert clock.true(float("-inf")) == float("-inf")


@pytest.mark.medium
def test_network_delays_do_not_depend_on_node_clocks() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        fast, other = await world.start(2)
        cluster.set_clock_skew(fast, drift=0.5)
        await cluster.run_on(fast, stub(fast, other).who)
        cluster.set_latency(fast, other, 1.0, both_ways=True)
        begun = trio.current_time()
        await cluster.run_on(fast, stub(fast, other).who)
        assert trio.current_time() - begun == pytest.approx(2.0, abs=0.01)

    run(scenario)


def test_clock_drift_persists_across_restarts() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await one_node(cluster)
        cluster.set_clock_skew(node, drift=1.0)
        await cluster.bounce(node)
        assert await taken(cluster, node, 10.0) == pytest.approx(5.0)
        cluster.set_clock_skew(node)
        assert await taken(cluster, node, 10.0) == pytest.approx(10.0)

    run(scenario)


@pytest.mark.slow
def test_membership_and_calls_work_with_five_percent_drift_and_large_clock_offsets() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await world.start(4)
        for node, drift in zip(nodes, (-0.05, -0.02, 0.02, 0.05), strict=True):
            cluster.set_clock_skew(node, offset=30_000 * (0.05 + drift), drift=drift)
        for number in range(4):
            await trio.sleep(15)
            one, other = nodes[number], nodes[3 - number]
            assert await cluster.run_on(one, stub(one, other).who) == other.name
        await cluster.crash(nodes[3])
        await trio.sleep(20)
        await world.bounce(nodes[3])
        await cluster.converged()

    trace = run(scenario)
    assert len(seen(trace, "NodeFailed", "n3")) == len(seen(trace, "NodeFailed")) == 3
    assert len(seen(trace, "NodeSuspected", "n3")) == len(seen(trace, "NodeSuspected"))


@pytest.mark.slow
def test_a_run_with_clock_drift_is_reproducible() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3)
        for number, node in enumerate(nodes):
            cluster.set_clock_skew(node, drift=0.1 * (number - 1))
        await trio.sleep(10)
        await cluster.crash(nodes[1])
        await trio.sleep(10)

    run(scenario, check_determinism=True)


@pytest.mark.slow
def test_trace_times_use_the_clock_of_the_run() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        fast, _ = await cluster.start(2)
        await cluster.converged()
        cluster.set_clock_skew(fast, drift=1.0)
        await trio.sleep(100)
        await cluster.start()
        await cluster.converged()

    trace = run(scenario)
    assert seen(trace, "NodeJoined", "n2")
    assert [entry.at for entry in trace] == sorted(entry.at for entry in trace)
    assert trace[-1].at < 110


# --- offsets


@pytest.mark.slow
@pytest.mark.parametrize("starts_at", [0.0, 2e9])
def test_a_run_can_start_at_a_given_time(starts_at: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(2)
        await trio.sleep(100 - trio.current_time())
        cluster.set_clock_skew(nodes[1], offset=50)
        assert [node.environment.wall_clock() for node in nodes] == [starts_at + 100, starts_at + 150]

    run(scenario, starts_at=starts_at)


@pytest.mark.slow
@pytest.mark.parametrize("minutes", [-50, 50])
def test_boot_ids_reflect_the_offset_of_the_wall_clock(minutes: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3)
        await cluster.converged()
        await trio.sleep(5)
        before = nodes[1].node.membership.local.boot_id
        await cluster.crash(nodes[1])
        await trio.sleep(5)
        cluster.set_clock_skew(nodes[1], offset=60.0 * minutes)
        await cluster.bounce(nodes[1])
        await cluster.converged()
        boot_id = nodes[1].node.membership.local.boot_id
        assert boot_id > before
        assert (boot_id - before > 40 * 60_000) == (minutes > 0)

    run(scenario)


@pytest.mark.slow
def test_a_node_whose_wall_clock_is_hours_off_keeps_running_but_cannot_rejoin() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await world.start(3)
        for node in nodes[1:]:
            await stub(nodes[0], node).who()
        cluster.set_clock_skew(nodes[2], offset=5 * 3600.0)
        await trio.sleep(30)
        assert await stub(nodes[0], nodes[2]).who() == "n2"
        await cluster.converged(within=1)
        await cluster.crash(nodes[2])
        with pytest.raises(rpcnet.JoinError):
            await cluster.bounce(nodes[2])
        cluster.set_clock_skew(nodes[2])
        await cluster.bounce(nodes[2])
        await cluster.converged()

    run(scenario)


def test_a_clock_offset_does_not_affect_timers() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await one_node(cluster)
        cluster.set_clock_skew(node, offset=1e6)
        assert await taken(cluster, node, 10.0) == pytest.approx(10.0)
        wall = node.environment.wall_clock()
        await trio.sleep(5)
        assert node.environment.wall_clock() - wall == pytest.approx(5)

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize(
    "skew", [{"drift": -1.0}, {"drift": 10.0}, {"drift": float("nan")}, {"offset": float("inf")}, {"offset": -2e9}]
)
def test_an_invalid_clock_skew_is_rejected(skew: dict[str, float]) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await one_node(cluster)
        with pytest.raises(ConfigError, match=next(iter(skew))):
            cluster.set_clock_skew(node, **skew)

    run(scenario)


# --- tasks of a node's own


def test_tasks_run_on_a_node_end_with_it() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await one_node(cluster)
        async with trio.open_nursery() as nursery:

            async def work() -> None:
                with pytest.raises(trio.BrokenResourceError, match="n0 ended before"):
                    await cluster.run_on(node, trio.sleep_forever)

            nursery.start_soon(work)
            await trio.sleep(1)
            await cluster.crash(node)
        with pytest.raises(trio.BrokenResourceError, match="n0 does not run"):
            await cluster.run_on(node, trio.sleep, 1)

    run(scenario)


def test_a_task_run_on_a_node_passes_errors_to_its_caller_and_can_be_cancelled() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        (node,) = await world.start(1)
        ended: list[float] = []

        async def fail() -> None:
            raise ValueError("bad")

        async def work() -> None:
            try:
                await trio.sleep_forever()
            finally:
                ended.append(trio.current_time())

        with pytest.raises(ValueError, match="bad"):
            await cluster.run_on(node, fail)
        begun = trio.current_time()
        with trio.move_on_after(3):
            await cluster.run_on(node, work)
        await trio.sleep(1)
        assert ended == [begun + 3]
        assert await cluster.run_on(node, node.node.stub(Work).who) == "n0"

    run(scenario)


# --- what is taken for granted of Trio


def test_trio_is_not_patched_unless_a_clock_drifts() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        runner: Any = GLOBAL_RUN_CONTEXT.runner
        node = await one_node(cluster)
        cluster.set_clock_skew(node, offset=3600.0)
        await trio.sleep(10)
        assert type(runner.deadlines) is Deadlines
        cluster.set_clock_skew(node, drift=0.1)
        assert type(runner.deadlines) is not Deadlines

    run(scenario)


async def test_the_replaced_deadline_methods_match_those_of_trio(autojump_clock: MockClock) -> None:
    assert {name for name in vars(Deadlines) if callable(getattr(Deadlines, name)) and not name.startswith("__")} == {
        *("add", "remove", "next_deadline", "_prune", "expire")
    }
    runner: Any = GLOBAL_RUN_CONTEXT.runner
    with trio.CancelScope(deadline=5.0) as one, trio.CancelScope(deadline=7.0) as two:
        await trio.lowlevel.checkpoint()
        assert [scope for _, _, scope in runner.deadlines._heap] == [one, two]
        inside: Any = one
        assert inside._registered_deadline == one.deadline
        (status,) = inside._cancel_status._children
        assert trio.lowlevel.current_task() in status._tasks
    clocks = NodeClocks()
    begun = trio.current_time()
    with trio.move_on_after(5) as waiting:
        clocks.put(trio.lowlevel.current_task(), NodeClock(begun, begun, 2.0))
        await trio.sleep_forever()
    assert waiting.cancelled_caught
    assert clocks.true_time() - begun == 2.5


def test_a_clock_that_was_looked_up_before_the_first_drift_follows_it() -> None:
    async def main() -> None:
        now = trio.lowlevel.current_clock().current_time
        await trio.sleep(10)
        assert now() == trio.current_time()

    async def scenario(cluster: SimulatedCluster) -> None:
        host = await cluster.spawn(main)
        cluster.set_clock_skew(host, drift=0.1)
        await host.ended.wait()

    run(scenario)
