"""A job that waits for a slot has no task, but ends as if it had one."""

import gc
import weakref
from contextlib import suppress
from functools import partial

import pytest
import trio
from _farms import Farm, Jobs

import rpcnet
from rpcnet._clients.jobs.waiting import WaitingCalls

pytestmark = pytest.mark.traced


@pytest.mark.parametrize("raises", [False, True])
async def test_a_watcher_may_cancel_its_call_when_that_gets_a_slot(simulated_cluster, raises):
    def give_up(attempt):
        scope.cancel()
        if raises:
            raise ValueError("not there")

    async def watching(call, proceed):
        if call.arguments["job"] == 2:
            call.watch_attempts(give_up)
        return await proceed()

    farm = await Farm.make(simulated_cluster, 1)
    watched = rpcnet.ClusterClient(farm.callers[0].node, middleware=[watching]).stub(Jobs)
    await watched.once(0, 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watched.once, 1, 2)
        await trio.sleep(1)
        with trio.CancelScope() as scope:
            await watched.once(2, 100)
        assert scope.cancelled_caught
    with trio.fail_after(1):
        await farm.client.stub(Jobs).once(3, 0)


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["break", "error"])
async def test_no_job_starts_while_the_items_of_an_ended_scatter_are_closed(simulated_cluster, ending):
    async def items():
        try:
            for number in range(10):
                yield number
            await trio.sleep(0.15)
            if ending == "error":
                yield "invalid"
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.9)

    farm = await Farm.make(simulated_cluster, 1)
    job = partial(farm.client.stub(Jobs).once, seconds=0.1)
    await job(-1)
    with suppress(TypeError, rpcnet.InvalidArgument):
        async with rpcnet.scatter(job, items()) as results:
            async for _ in results:
                if ending == "break":
                    break
    assert 2 <= len(farm.starts) <= 4


@pytest.mark.medium
async def test_queued_jobs_fail_when_their_client_closes(simulated_cluster):
    async def single():
        with pytest.raises(rpcnet.Unavailable) as caught:
            await stub.once(1, 0)
        errors.append(caught.value)

    async def scattered():
        async with rpcnet.scatter(partial(stub.once, seconds=0), [2, 3], return_errors=True) as results:
            errors.extend([each async for each in results])

    farm, errors = await Farm.make(simulated_cluster, 1), []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(farm.client.stub(Jobs).once, 0, 10)
        async with rpcnet.connect_cluster([farm.callers[0].address], security=simulated_cluster.security) as client:
            stub = client.stub(Jobs)
            for function in (single, scattered):
                await trio.sleep(1)
                nursery.start_soon(function)
            await trio.sleep(1)
    assert [(type(each), each.never_ran) for each in errors] == [(rpcnet.Unavailable, True)] * 3
    assert list(farm.starts) == [0]


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["result", "cancel", "timeout", "queue_timeout"])
async def test_a_job_that_has_waited_is_freed_without_the_garbage_collector(simulated_cluster, ending, monkeypatch):
    def add(queue, job, preferred):
        queued.append(weakref.ref(job))
        original(queue, job, preferred)

    queued, original = [], WaitingCalls.add
    monkeypatch.setattr(WaitingCalls, "add", add)
    farm = await Farm.make(simulated_cluster, 1, queue_timeout=1 if ending == "queue_timeout" else 100)
    stub = farm.client.stub(Jobs, timeout=1 if ending == "timeout" else 100)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(farm.client.stub(Jobs).once, 0, 3)
        await trio.sleep(1)
        gc.disable()
        try:
            with trio.move_on_after(1 if ending == "cancel" else 50), suppress(rpcnet.StatusError):
                await stub.once(1, 0)
            await trio.sleep(1)
            assert [each() for each in queued] == [None]
        finally:
            gc.enable()
    assert (1 in farm.starts) == (ending == "result")
