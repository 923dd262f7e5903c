"""A node that stops starts only the calls that it expects to finish, whichever queue they wait in."""

from functools import partial

import pytest
import trio
from _farms import Farm, Jobs, batch

import rpcnet

pytestmark = pytest.mark.medium

slow = partial(pytest.param, marks=pytest.mark.slow)


@pytest.mark.parametrize("limit", ["concurrency", slow("max_threads"), slow("max_running_handlers")])
@pytest.mark.parametrize("key", [1, slow(None)])
async def test_a_restart_of_the_only_node_cuts_off_no_call(simulated_cluster, limit, key):
    farm = await Farm.make(simulated_cluster, 2, limit=limit)
    (worker,) = farm.workers
    async with trio.open_nursery() as nursery:
        nursery.start_soon(batch, farm.client.stub(Jobs, key=key, wait_for_worker=60).once, [3] * 12)
        await trio.sleep(1)
        await simulated_cluster.stop(worker)
        assert farm.starts.total() == (2 if (limit, key) == ("concurrency", None) else 6)  # jobs wait at their caller
        await farm.add(2)
    assert farm.starts == dict.fromkeys(range(12), 1)


@pytest.mark.slow
async def test_one_long_call_does_not_keep_short_ones_from_using_the_drain(simulated_cluster):
    farm = await Farm.make(simulated_cluster, 1)
    once = farm.client.stub(Jobs, key=1).once
    await batch(once, [1, 1])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(once, 2, 20)
        await trio.sleep(19)
        nursery.start_soon(batch, once, [1] * 8, 3)
        await trio.sleep(0.5)
        await simulated_cluster.stop(*farm.workers)
    assert farm.starts.total() == 11


@pytest.mark.slow
async def test_a_batch_that_would_be_cut_off_is_handed_back(simulated_cluster):
    @rpcnet.service
    class Model:
        @rpcnet.rpc
        @rpcnet.batched(max_size=2, max_wait=0.1)
        async def predict(self, item: list[int]) -> list[int]:
            started.extend(item)
            await trio.sleep(4)
            return item

    async def call(item):
        try:
            await caller.node.stub(Model).predict(item)
        except rpcnet.Unavailable as error:
            never_ran.append(error.never_ran)

    (caller,), started, never_ran = await simulated_cluster.start(1), [], []
    (worker,) = await simulated_cluster.start(1, services=lambda _: [Model()])
    await simulated_cluster.converged()
    async with trio.open_nursery() as nursery:
        for item in range(10):
            nursery.start_soon(call, item)
        await trio.sleep(1)
        await simulated_cluster.stop(worker)
    assert (len(started), never_ran) == (4, [True] * 6)
