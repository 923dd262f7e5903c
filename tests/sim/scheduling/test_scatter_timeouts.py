"""The default window of ``scatter`` takes no item that would use up its timeout by waiting."""

from functools import partial
from random import Random

import pytest
import trio
from _farms import Farm, Jobs

import rpcnet
from rpcnet.ext import sync

pytestmark = pytest.mark.slow


async def timed(method, items):
    begun = trio.current_time()
    async with rpcnet.scatter(method, items) as results:
        assert len([each async for each in results]) == len(items)
    return trio.current_time() - begun


@pytest.mark.parametrize("seconds", [0.1, 0.5, 1.4, 5])
async def test_no_job_is_late_and_the_slots_are_busy(simulated_cluster, seconds):
    farm = await Farm.make(simulated_cluster, 3, 1)
    work = partial(farm.client.stub(Jobs, timeout=6).work, seconds=seconds)
    assert await timed(work, range(72)) < 1.1 * 18 * seconds


async def test_the_same_holds_for_a_blocking_program(simulated_cluster):
    def program():
        with (
            sync.connect_cluster([farm.callers[0].address], timeout=6) as client,
            sync.scatter(partial(client.stub(Jobs).work, seconds=1), range(40)) as results,
        ):
            names.extend(results)

    farm, names = await Farm.make(simulated_cluster, 1, 1), []
    await simulated_cluster.spawn(partial(trio.to_thread.run_sync, program), name="batch")
    await trio.sleep(22)
    assert len(names) == 40


async def test_a_method_without_slots_keeps_its_window(simulated_cluster):
    farm = await Farm.make(simulated_cluster, 1000, limit="max_running_handlers")
    assert await timed(partial(farm.client.stub(Jobs, timeout=6).work, seconds=5), range(64)) < 5.1


@pytest.mark.release
async def test_uploads_to_many_nodes_do_not_all_end_late(simulated_cluster):
    farm, rng = await Farm.make(simulated_cluster, *[1] * 10), Random(0)
    simulated_cluster.set_bandwidth(farm.callers, None, 10e6)
    simulated_cluster.set_latency(farm.callers, None, 0.015, both_ways=True)
    work = partial(farm.client.stub(Jobs, timeout=6).work, 0, 1)
    assert await timed(work, [rng.randbytes(1_000_000) for _ in range(10)]) < 11


async def test_one_slow_link_does_not_pause_the_other_workers(simulated_cluster):
    farm, rng = await Farm.make(simulated_cluster, 1, 1, 1, 1), Random(0)
    simulated_cluster.set_bandwidth(farm.callers, next(iter(farm.workers)), 300_000)
    work = partial(farm.client.stub(Jobs, timeout=16).work, 0, 4.1)
    assert await timed(work, [rng.randbytes(330_000) for _ in range(13)]) < 18


async def test_no_job_waits_for_the_room_that_the_copies_of_its_argument_take(simulated_cluster):
    farm = await Farm.make(simulated_cluster, 8, max_request_bytes=400_000)
    work = partial(farm.client.stub(Jobs, timeout=1.2).work, seconds=0.8, data=bytes(160_000))
    assert await timed(work, range(12)) < 5.2  # two at a time
