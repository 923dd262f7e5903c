"""Slow nodes are not dead: whole nodes whose process pauses for a while, in virtual time.

All nodes of a simulation live in one process, so they stop together when the clock jumps: every timer is late at once,
and what was on its way waits in the sockets.
"""

from __future__ import annotations

import itertools

import pytest
import trio
from _world import seen
from trio.testing import MockClock

from rpcnet._core.partition.partition import PartitionSnapshot
from rpcnet._core.signals import OwnVitals
from rpcnet._net.membership_port import ReceivedRefusal
from rpcnet.events import LocalDegraded, SelfIsolated
from rpcnet.testing import SimulatedCluster, SimulatedNode, run


def stop_for(seconds: float) -> None:
    """Let the process stand still."""
    clock = trio.lowlevel.current_clock()
    assert isinstance(clock, MockClock)
    clock.jump(seconds)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.15, 0.6, 8.0, 600.0])
def test_a_paused_process_suspects_nobody_when_it_resumes(seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(5)
        await cluster.converged()
        for pause in range(4):
            await trio.sleep(3.0 + 0.23 * pause)
            stop_for(seconds)
        await trio.sleep(30)
        await cluster.converged()

    trace = run(scenario)
    assert seen(trace, "NodeSuspected") == []
    assert seen(trace, "NodeFailed") == []


@pytest.mark.slow
def test_nodes_that_keep_stalling_confirm_their_voters_and_stay_writable() -> None:
    async def stall(times: int) -> None:
        for _ in range(times):
            stop_for(0.45)
            await trio.sleep(0.3)

    async def scenario(cluster: SimulatedCluster) -> None:
        *others, last = await cluster.start(5)
        await cluster.converged()
        await trio.sleep(10)
        await stall(20)
        await cluster.kill(last)
        await stall(60)
        for each in others:
            state = each.node._running.bus.latest(PartitionSnapshot)
            assert state.follower.is_blind
            assert [len(generation.boots) for generation in state.generations.live] == [4]

    assert seen(run(scenario), "WritableChanged") == []


async def lose_one(cluster: SimulatedCluster) -> tuple[list[SimulatedNode], SimulatedNode]:
    """Cut off the last of five nodes; what it sends takes a while."""
    *others, lost = await cluster.start(5)
    await cluster.converged()
    for other in others:
        cluster.set_latency(lost, other, 0.2, 0.2)
    await trio.sleep(10)
    cluster.partition(others, [lost])
    return others, lost


@pytest.fixture(scope="module")
def verdict_at() -> float:
    """When the lost node is declared failed if nothing happens; the same run as in the tests so far."""

    async def scenario(cluster: SimulatedCluster) -> None:
        await lose_one(cluster)
        await trio.sleep(20)

    return next(entry.at for entry in run(scenario) if entry.what.startswith("NodeFailed n4"))


@pytest.mark.slow
@pytest.mark.parametrize(("before", "seconds"), [(0.6, 0.3), (0.8, 0.3), (0.8, 0.8), (1.0, 4.0)])
def test_a_received_refutation_is_read_before_an_overdue_verdict(
    before: float, seconds: float, verdict_at: float
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, lost = await lose_one(cluster)
        await trio.sleep_until(verdict_at - before)
        cluster.repair()
        was = lost.node.membership.local.incarnation
        for _ in range(1000):
            if lost.node.membership.local.incarnation > was:
                break
            await trio.sleep(0.002)
        assert trio.current_time() < verdict_at < trio.current_time() + max(seconds, before)
        stop_for(seconds)
        await trio.sleep(8)
        await cluster.converged()

    trace = run(scenario)
    assert "n4" not in {entry.what.split()[1] for entry in trace if entry.what.startswith("NodeFailed")}
    assert len(set(seen(trace, "NodeRecovered", "n4"))) == 4


@pytest.mark.slow
def test_a_paused_node_reports_its_degradation_for_a_minute_or_two() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3)
        await cluster.converged()
        await trio.sleep(5)
        heard = nodes[0].node._running.bus.mailbox("the test", OwnVitals, LocalDegraded)
        stop_for(3.0)
        await trio.sleep(150)
        vitals: list[OwnVitals] = []
        degraded: list[LocalDegraded] = []
        with trio.move_on_after(0):
            while True:
                event = await heard.get()
                if isinstance(event, OwnVitals):
                    vitals.append(event)
                elif isinstance(event, LocalDegraded):
                    degraded.append(event)
        stalls = [stall for stall, _ in itertools.groupby(event.stall for event in vitals)]
        assert stalls == [2.0, 0.0]
        assert [event.stall for event in degraded] == [2.0]

    run(scenario)


@pytest.mark.slow
def test_an_isolated_node_reports_it_and_causes_no_false_failures_for_others() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        *others, alone = await cluster.start(6)
        await cluster.converged()
        await trio.sleep(10)
        heard = alone.node._running.bus.mailbox("the test", SelfIsolated)
        cluster.partition(others, [alone])
        with trio.fail_after(20):
            event = await heard.get()
        assert isinstance(event, SelfIsolated)
        assert len(event.failed) >= 3
        await trio.sleep(45)
        assert [info.name for info in alone.node.registry.alive()] == [alone.name]
        cluster.repair()
        await trio.sleep(20)
        await cluster.converged()

    trace = run(scenario)
    failed = {(entry.node, entry.what.split()[1]) for entry in trace if entry.what.startswith("NodeFailed")}
    assert {about for node, about in failed if node != "n5"} <= {"n5"}
    assert {about for node, about in failed if node == "n5"} == {f"n{i}" for i in range(5)}


def test_all_pending_membership_input_is_read_in_one_turn() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node, _ = await cluster.start(2)
        await cluster.converged()
        parts = node.node._running
        assert parts is not None
        port = parts.endpoint.membership
        for _ in range(60):
            port.deliver(ReceivedRefusal("10.66.0.1:7946", trio.current_time()))
        for _ in range(3):
            await trio.lowlevel.checkpoint()
        assert port.receive_nowait() is None

    run(scenario)
