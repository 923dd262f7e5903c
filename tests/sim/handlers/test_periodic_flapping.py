"""Periodic methods while links flap, in virtual time."""

from __future__ import annotations

import itertools

import pytest
import trio

import rpcnet
from rpcnet.testing import run

pytestmark = pytest.mark.slow


@rpcnet.service
class Billing:
    def __init__(self):
        self.begun, self.finished = [], []

    @rpcnet.periodic(every=30)
    async def send_invoices(self):
        name = rpcnet.current_call().node.name
        self.begun.append(name)
        await trio.sleep(20)
        self.finished.append(name)

    def forget(self):
        self.begun.clear()
        self.finished.clear()


@rpcnet.service
class Sweeping:
    def __init__(self):
        self.runs = []

    @rpcnet.periodic(every=1)
    async def sweep(self):
        self.runs.append(rpcnet.current_call().node.name)

    async def runners(self, seconds):
        self.runs.clear()
        await trio.sleep(seconds)
        assert len(self.runs) == seconds
        return set(self.runs)


async def started(cluster, count, service):
    nodes = await cluster.start(count, services=lambda _: [service])
    await cluster.converged()
    await trio.sleep(30.5)
    return nodes


async def flap(cluster, *sides, times, down=5, up=10):
    for _ in range(times):
        for side, other_side in itertools.combinations(sides, 2):
            cluster.partition(side, other_side)
        await trio.sleep(down)
        cluster.repair()
        await trio.sleep(up)


@pytest.mark.parametrize("down", [5, 12])
def test_the_healthy_majority_finishes_its_runs_while_the_link_of_the_oldest_node_flaps(down):
    billing = Billing()

    async def scenario(cluster):
        first, *others = await started(cluster, 3, billing)
        await flap(cluster, first, others, times=3, down=down)
        billing.forget()
        await flap(cluster, first, others, times=6, down=down)
        assert set(billing.begun) == {others[0].name}
        assert len(billing.finished) >= 3

    run(scenario)


def test_a_minority_whose_link_flaps_leaves_the_method_to_the_majority():
    sweeping = Sweeping()

    async def scenario(cluster):
        nodes = await started(cluster, 5, sweeping)
        minority, majority = nodes[:2], nodes[2:]
        await flap(cluster, minority, majority, times=2, down=8)
        sweeping.runs.clear()
        await flap(cluster, minority, majority, times=3, down=8)
        assert set(sweeping.runs) <= {node.name for node in majority}
        assert len(sweeping.runs) >= 50

    run(scenario)


def test_after_a_single_cut_the_oldest_node_keeps_its_method():
    sweeping = Sweeping()

    async def scenario(cluster):
        first, *others = await started(cluster, 3, sweeping)
        await flap(cluster, first, others, times=1)
        assert await sweeping.runners(40) == {first.name}

    run(scenario)


def test_a_resting_node_is_writable_and_takes_its_method_back_when_its_link_has_held():
    sweeping = Sweeping()

    async def scenario(cluster):
        first, second, third = await started(cluster, 3, sweeping)
        await flap(cluster, first, [second, third], times=2)
        assert first.node.membership.writable
        await first.node.update_tags({"zone": "eu"})
        assert await sweeping.runners(15) == {second.name}
        await trio.sleep(15)
        assert await sweeping.runners(5) == {first.name}

    run(scenario)


@pytest.mark.parametrize("delay", [0, 10, 20])
def test_the_end_of_a_rest_cancels_no_run(delay, caplog):
    billing = Billing()

    async def scenario(cluster):
        first, second, third = await started(cluster, 3, billing)
        await trio.sleep(delay)
        await flap(cluster, first, [second, third], times=2)
        assert "no longer has the turn" in caplog.text
        caplog.clear()
        await trio.sleep(100)
        assert "no longer has the turn" not in caplog.text
        assert second.name in billing.finished
        assert billing.finished[-1] == first.name

    run(scenario)


@pytest.mark.parametrize("end", ["leave", "not ready", "absent"])
def test_a_resting_node_runs_a_method_that_no_other_node_can_run(end):
    sweeping = Sweeping()

    async def scenario(cluster):
        (first,) = await cluster.start(1, services=lambda _: [sweeping])
        (second,) = await cluster.start(1, services=lambda _: [] if end == "absent" else [sweeping])
        others = [second, *await started(cluster, 2, Billing())]
        await flap(cluster, first, others, times=2)
        if end == "leave":
            await second.node.leave()
        elif end == "not ready":
            second.node.health.set_ready(False)
        await trio.sleep(2)
        assert await sweeping.runners(5) == {first.name}

    run(scenario)


@pytest.mark.parametrize("seed", range(3))
def test_one_node_runs_the_method_after_a_switch_has_flapped(seed):
    sweeping = Sweeping()

    async def scenario(cluster):
        nodes = await started(cluster, 3, sweeping)
        await flap(cluster, *nodes, times=3, up=8)
        assert len(await sweeping.runners(15)) == 1

    run(scenario, seed=seed)


def test_a_resting_node_refuses_tags_that_would_not_fit_after_its_rest():
    async def longest_tag(node):
        for length in range(node.config.gossip.max_metadata_bytes, 0, -1):
            try:
                await node.update_tags({"note": "x" * length})
            except rpcnet.ConfigError:
                continue
            return length
        return 0

    async def scenario(cluster):
        first, *others = await started(cluster, 3, Sweeping())
        usual = await longest_tag(first.node)
        await flap(cluster, first, others, times=2)
        assert "rpcnet.periodic" not in first.node.registry.get(first.name).tags
        assert await longest_tag(first.node) == usual > 0

    run(scenario)
