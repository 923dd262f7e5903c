"""A job that waits needs no task, and costs its caller the same on any number of nodes."""

import sys
from functools import partial

import pytest
import trio
from _farms import Farm, Jobs

import rpcnet
from rpcnet.testing import run

pytestmark = pytest.mark.medium


async def test_the_waiting_jobs_of_a_scatter_have_no_tasks(simulated_cluster):
    farm = await Farm.make(simulated_cluster, 2)
    job = partial(farm.client.stub(Jobs).work, seconds=1)
    await job(-1)  # the first call waits for a connection, in a task
    async with rpcnet.scatter(job, range(60), concurrency=40) as results:
        await trio.sleep(0.5)
        [scatter] = trio.lowlevel.current_task().child_nurseries[-1].child_tasks
        assert farm.client.statistics().waiting == 38
        assert len(scatter.child_nurseries[0].child_tasks) <= 2  # the node returns the jobs of its first offers
        assert len([each async for each in results]) == 60


def calls_per_job(nodes):
    """Return the Python calls of the caller's own rules, for each job of a long batch."""
    count = 0

    def profile(frame, event, _):
        nonlocal count
        path = frame.f_code.co_filename.replace("\\", "/")
        count += event == "call" and ("/_clients/" in path or "/balancing/" in path or path.endswith("/backlog.py"))

    async def scenario(cluster):
        farm = await Farm.make(cluster, *[1] * nodes)
        job = partial(farm.client.stub(Jobs).work, seconds=0.01 * nodes / 8)
        async with rpcnet.scatter(job, range(1000)) as results:
            for number in range(800):
                await anext(results)
                sys.setprofile(profile if number >= 299 else None)
            sys.setprofile(None)

    try:
        run(scenario)
    finally:
        sys.setprofile(None)
    return count / 500


@pytest.mark.release
def test_a_job_costs_its_caller_as_much_on_many_nodes_as_on_few():
    few, many = calls_per_job(2), calls_per_job(16)
    assert 50 < many < 1.25 * few, (few, many)
