"""Transfers overlap with work, and a job that has travelled early still runs once. See ``benchmarks/jobs/links.py``."""

import runpy
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
import trio
from _farms import Farm, Jobs

import rpcnet

pytestmark = pytest.mark.slow
model = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[3] / "benchmarks/harness/link_cases.py")))


@pytest.mark.release
@pytest.mark.parametrize("name", ["one", "four", "arguments", "results"])
def test_a_batch_on_a_thin_link_is_near_the_ideal(name):
    ratio, failed = model.simulate(model.CASES[name], 0)
    assert not failed
    assert ratio < 1.15


async def batch(farm, lengths, size, meanwhile=trio.lowlevel.checkpoint, method="once"):
    """Return when each job has ended."""

    async def call(job, seconds):
        await trio.sleep(job / 1000)
        await getattr(farm.client.stub(Jobs), method)(job, seconds, Random(job).randbytes(size))
        ends[job] = trio.current_time() - begun

    begun, ends = trio.current_time(), [0] * len(lengths)
    async with trio.open_nursery() as nursery:
        for each in enumerate(lengths):
            nursery.start_soon(call, *each)
        await meanwhile()
    assert farm.starts == dict.fromkeys(range(len(lengths)), 1)
    return ends


async def behind_a_thin_link(cluster, *sizes):
    farm = await Farm.make(cluster, *sizes)
    farm.far = next(iter(farm.workers))
    cluster.set_bandwidth(farm.callers, farm.far, 500_000, both_ways=True)
    return farm


@pytest.mark.parametrize("method", ["work", "once"])
async def test_the_next_argument_travels_while_a_job_runs(simulated_cluster, method):
    ends = sorted(await batch(await behind_a_thin_link(simulated_cluster, 1), [1] * 8, 40_000, method=method))
    assert ends[-1] - ends[1] < 6.2


async def test_a_distant_worker_binds_only_the_job_that_it_receives(simulated_cluster):
    assert max(await batch(await behind_a_thin_link(simulated_cluster, 8, 2), [1] * 9, 260_000)) < 6


@pytest.mark.parametrize("method", ["work", "once"])
@pytest.mark.parametrize("drains", [False, True])
async def test_an_early_job_leaves_a_slot_that_stays_busy(simulated_cluster, drains, method):
    async def another_joins():
        await trio.sleep(10.5)
        assert not farm.client.statistics().waiting_calls  # the last job has been sent
        await farm.add(1)
        if drains:
            await farm.far.node.drain()

    farm = await behind_a_thin_link(simulated_cluster, 1)
    await getattr(farm.client.stub(Jobs), method)(0, 4)
    farm.starts.clear()
    ends = await batch(farm, [4, 14, 1], 40_000, another_joins, method)
    assert ends[2] < (13 if drains else 17) < ends[1]


@pytest.mark.parametrize(
    ("data", "metadata"),
    [(bytes(40_000), {}), (bytes(40_000), {"user": "a"}), (bytes(130_000), {}), (bytes(140_000), {}), (b"", {})],
    ids=["large", "metadata", "long", "shared", "small"],
)
async def test_a_job_whose_data_has_gone_ahead_survives_its_node(simulated_cluster, data, metadata):
    async def call(job, data):
        await trio.sleep(job / 1000)
        with suppress(rpcnet.Unavailable):
            names[job] = await farm.client.stub(Jobs, metadata=metadata).once(job, 4, data)

    farm, names = await behind_a_thin_link(simulated_cluster, 1), {}
    async with trio.open_nursery() as nursery:
        for job, each in enumerate([Random(0).randbytes(40_000), b"", data, bytes(140_000)]):
            nursery.start_soon(call, job, each)
        await trio.sleep(1)
        while not (farm.starts[1] and farm.far.node.statistics().active_calls == 2):  # noqa: ASYNC110 - no event
            await trio.sleep(0.02)
        assert not farm.starts[2]
        await simulated_cluster.kill(farm.far)
        other = await farm.add(1)
    assert names == {0: farm.far.name, 2: other.name, 3: other.name}
    assert farm.starts == dict.fromkeys(range(4), 1)


@pytest.mark.parametrize("patience", [None, 8])
async def test_a_repeated_argument_fills_many_slots_soon_after_its_upload(simulated_cluster, patience):
    farm = await Farm.make(simulated_cluster, 16, 16)
    simulated_cluster.set_bandwidth(farm.callers, None, 16e6)  # a second for both uploads
    simulated_cluster.set_latency(farm.callers, None, 0.015, both_ways=True)
    work = partial(farm.client.stub(Jobs, timeout=patience).work, seconds=5, data=Random(0).randbytes(1_000_000))
    async with rpcnet.scatter(work, range(64)):
        await trio.sleep(3)
        assert farm.running.total() == 32


async def test_idle_nodes_start_a_burst_with_a_short_deadline_together(simulated_cluster):
    async def call(job):
        await farm.client.stub(Jobs, timeout=0.15).once(job, 0.1, Random(job).randbytes(60_000))

    farm = await Farm.make(simulated_cluster, *[1] * 4)
    await batch(farm, [0.1] * 4, 0)
    for _ in range(2):
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            for job in range(4):
                nursery.start_soon(call, job)
    assert farm.starts.total() == 12


async def ends_within(farm, seconds, size):
    """Start a job of a second for each worker, and return when those ended that did not time out."""

    async def call(job):
        with suppress(rpcnet.DeadlineExceeded):
            await farm.client.stub(Jobs, timeout=seconds).once(job, 1, Random(job).randbytes(size))
            ends.append(trio.current_time() - begun)

    farm.cluster.set_latency(farm.callers, None, 0.015, both_ways=True)
    begun, ends = trio.current_time(), []
    async with trio.open_nursery() as nursery:
        for job in range(len(farm.workers)):
            nursery.start_soon(call, job)
    return ends


async def test_uploads_over_one_link_take_turns_so_that_not_all_are_late(simulated_cluster):
    farm = await Farm.make(simulated_cluster, *[1] * 8)
    simulated_cluster.set_bandwidth(farm.callers, None, 5e6)
    assert len(await ends_within(farm, 5, 500_000)) >= 2  # together, the uploads take 7 s


async def test_uploads_over_separate_links_do_not_wait_for_each_other(simulated_cluster):
    farm = await Farm.make(simulated_cluster, 1, 1, 1)
    for worker in farm.workers:
        simulated_cluster.set_bandwidth(farm.callers, worker, 2e6)
    assert len(await ends_within(farm, 4.5, 600_000)) == 3  # each upload takes 2.5 s
