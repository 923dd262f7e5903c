"""A node that is cut off stays halted, although its stalls postpone giving up the others."""

import pytest
import trio

import rpcnet
from rpcnet._core.detector.detector import DetectorMachine
from rpcnet.testing import run

pytestmark = pytest.mark.slow


class WritableMoments(trio.abc.Instrument):
    def __init__(self, node):
        self.node, self.times = node, []

    def after_task_step(self, task):
        if self.node.membership.writable:
            self.times.append(trio.current_time())


STALLS = [(0.6, 0), (1.0, 0), (0, 10), (0, 31), (0, 33), (0, 60), (1.0, 60)]


@pytest.mark.parametrize(
    ("strategy", "lag", "pause", "seed"),
    [
        *((rpcnet.KeepMajority(), *stalls, 0) for stalls in STALLS),
        *((rpcnet.StaticQuorum(2), 0, 34, seed) for seed in range(4)),
    ],
    ids=str,
)
def test_a_late_node_stays_halted_until_the_repair(strategy, lag, pause, seed):
    config = rpcnet.NodeConfig(partition=rpcnet.PartitionConfig(strategy=strategy))

    async def scenario(cluster):
        alone, *others = await cluster.start(3, config=config)
        await cluster.converged()
        await trio.sleep(30)
        cluster.set_lag(alone, lag)
        cluster.partition(alone, others)
        with trio.fail_after(120):
            while alone.node.membership.writable:  # noqa: ASYNC110 - no event tells this
                await trio.sleep(0.25)

        trio.lowlevel.add_instrument(writable := WritableMoments(alone.node))
        if pause:
            cluster.pause(alone)
            await trio.sleep(pause)
            cluster.resume(alone)
        await trio.sleep(150)
        trio.lowlevel.remove_instrument(writable)
        assert writable.times == []
        assert all(each.node.membership.writable for each in others)

        cluster.repair()
        await trio.sleep(90)
        assert all(each.node.membership.writable for each in (alone, *others))

    run(scenario, seed=seed)


async def becomes_writable_between_pauses(cluster, node, runs_for):
    for _ in range(12):
        cluster.pause(node)
        await trio.sleep(6.5)
        cluster.resume(node)
        await trio.sleep(runs_for)
        if node.node.membership.writable:
            return True
    return False


async def isolated_node(cluster, strategy):
    config = rpcnet.NodeConfig(partition=rpcnet.PartitionConfig(strategy=strategy))
    alone, *others = await cluster.start(3, config=config)
    await trio.sleep(30)
    cluster.partition(alone, others)
    with trio.fail_after(30):
        while alone.node.membership.writable:  # noqa: ASYNC110 - no event tells this
            await trio.sleep(0.25)
    return alone


@pytest.mark.parametrize("strategy", [rpcnet.KeepMajority(), rpcnet.StaticQuorum(2)], ids=str)
@pytest.mark.parametrize("is_repaired", [True, False])
def test_a_node_that_keeps_pausing_continues_only_after_the_repair(strategy, is_repaired):
    async def scenario(cluster):
        alone = await isolated_node(cluster, strategy)
        if is_repaired:
            cluster.repair()
            await trio.sleep(4)
        trio.lowlevel.add_instrument(writable := WritableMoments(alone.node))
        assert await becomes_writable_between_pauses(cluster, alone, runs_for=3) == is_repaired
        trio.lowlevel.remove_instrument(writable)
        assert bool(writable.times) == is_repaired

    run(scenario)


def test_a_survivor_that_keeps_pausing_gets_to_request_the_lease():
    async def acquire():
        return True

    async def scenario(cluster):
        alone = await isolated_node(cluster, rpcnet.LeaseQuorum(acquire))
        assert await becomes_writable_between_pauses(cluster, alone, runs_for=15)
        assert alone.node.membership.health.failed == 2

    run(scenario)


@pytest.mark.parametrize("lag", [3, 6, 12])
def test_no_lag_makes_an_isolated_node_writable(lag):
    async def scenario(cluster):
        alone = await isolated_node(cluster, rpcnet.KeepMajority())
        trio.lowlevel.add_instrument(writable := WritableMoments(alone.node))
        cluster.set_lag(alone, lag)
        await trio.sleep(150)
        cluster.set_lag(alone, 0)
        trio.lowlevel.remove_instrument(writable)
        assert writable.times == []

    run(scenario)


@pytest.mark.parametrize("is_repaired", [True, False])
def test_a_restarted_detector_neither_ends_a_halt_nor_prolongs_it_for_ever(monkeypatch, is_repaired):
    on_tick = DetectorMachine.on_tick

    def crash_if_isolated(self, lateness, now):
        if not self._isolation.is_on:
            return on_tick(self, lateness, now)
        monkeypatch.undo()
        raise RuntimeError("a bug")

    async def scenario(cluster):
        alone = await isolated_node(cluster, rpcnet.KeepMajority())
        trio.lowlevel.add_instrument(writable := WritableMoments(alone.node))
        cluster.set_lag(alone, 1.0)
        await trio.sleep(60)
        monkeypatch.setattr(DetectorMachine, "on_tick", crash_if_isolated)
        await trio.sleep(5)
        assert DetectorMachine.on_tick is on_tick
        if is_repaired:
            cluster.repair()
        await trio.sleep(90)
        trio.lowlevel.remove_instrument(writable)
        assert bool(writable.times) == is_repaired

    run(scenario)
