"""Whole nodes that are short of CPU time send less than punctual ones, and still notice deaths."""

from __future__ import annotations

import math
from statistics import mean

import pytest
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.slow


class Processor(trio.abc.Instrument):
    """One processor for all nodes: each step of a task takes time, and so does another program."""

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if task.name.startswith("rpcnet "):
            trio.lowlevel.current_clock().jump(0.0002)

    async def run(self) -> None:
        trio.lowlevel.add_instrument(self)
        try:
            while True:
                trio.lowlevel.current_clock().jump(0.8)
                await trio.sleep(0.2)
        finally:
            trio.lowlevel.remove_instrument(self)


def datagrams_per_change(size: int, n_changes: int, pause: float, seed: int = 0) -> list[float]:
    """Return what a punctual and a late node send from one replacement of a member to the next."""
    costs = []

    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = list(await cluster.start(size))
        staying = nodes[: size - 2 * n_changes]

        def sent() -> int:
            return sum(each.node.statistics().membership.sent for each in staying)

        async def churn() -> None:
            before = sent()
            for _ in range(n_changes):
                due = trio.current_time() + pause
                await cluster.stop(nodes.pop())
                await cluster.start(1)
                await trio.sleep_until(due)
                assert all(each.node.membership.writable for each in staying)
            costs.append((sent() - before) / len(staying) / n_changes)

        await cluster.converged()
        await trio.sleep(45 if size > 32 else 15)  # until the nodes are sure of their voters
        await churn()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Processor().run)
            await trio.sleep(12)
            await churn()
            nursery.cancel_scope.cancel()
        assert all(each.node.membership.local.stall and not each.node.membership.health.failed for each in staying)

    run(scenario, seed=seed, max_trace_entries=100, stuck_after=None)
    return costs


def test_a_late_node_sends_less_under_continuous_churn() -> None:
    runs = [datagrams_per_change(20, 5, 6.0, seed) for seed in range(3)]  # Seeds differ by more than the saving.
    punctual, late = map(mean, zip(*runs, strict=True))
    assert late < punctual


@pytest.mark.parametrize(
    ("size", "n_changes", "pause"), [(44, 1, 15.0), pytest.param(64, 9, 8.0, marks=pytest.mark.release)]
)
def test_the_cost_of_a_change_grows_at_most_with_the_logarithm_of_the_size(size, n_changes, pause) -> None:
    def mean_costs(size):
        seeds = range(3 if n_changes == 1 else 1)  # the cost of a single change varies by a quarter
        return map(mean, zip(*(datagrams_per_change(size, n_changes, pause, seed) for seed in seeds), strict=True))

    (_, small), (punctual, large) = mean_costs(20), mean_costs(size)
    assert large < 1.15 * small * math.log(size) / math.log(20)
    assert large < punctual


@pytest.mark.release
def test_the_costliest_size_for_continuous_churn() -> None:
    """Below 48 voters, a node asks two in each round, because with one it would confirm changes later than 0.6."""
    punctual, late = datagrams_per_change(44, 9, 8.0)
    assert late < 1.35 * punctual
    assert late < 1.15 * datagrams_per_change(20, 9, 8.0)[1] * math.log(44) / math.log(20)


@pytest.mark.parametrize(("fault", "within"), [("crash", 55), ("kill", 25)])
def test_nodes_that_are_late_in_every_turn_declare_only_the_dead_one_failed(fault: str, within: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        *others, victim = await cluster.start(5)
        await trio.sleep(10)
        for each in others:
            cluster.set_lag(each, 0.6)
        await trio.sleep(10)
        await getattr(cluster, fault)(victim)
        with trio.fail_after(within):
            for each in others:
                failed = await each.node.registry.wait_for(1, state=rpcnet.NodeState.FAILED)
                assert [node.name for node in failed] == [victim.name]

    run(scenario)


@pytest.mark.parametrize("seed", range(3))
def test_a_starved_node_whose_answers_are_very_late_stays_a_member(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        starved, *others = nodes = await cluster.start(3)
        await trio.sleep(20)
        for each in nodes:
            cluster.set_lag(each, 12.0 if each is starved else 0.6)
        for _ in range(80):
            await trio.sleep(1)
            assert not any(each.node.membership.health.failed for each in others)
        for each in nodes:
            cluster.set_lag(each, 0)

    run(scenario, seed=seed, stuck_after=None)
