"""Calls are freed without the garbage collector, also in the forms that tests/combinations does not have."""

import contextlib
import dataclasses
import functools
import gc
import logging
import traceback
from collections.abc import AsyncIterator

import pytest
import trio

import rpcnet
from combinations.memory import describe_what_is_left, watch
from rpcnet._util.tracebacks import clear_all_frames

pytestmark = pytest.mark.quick


@dataclasses.dataclass
class Job:
    ending: str


async def end(job):
    match watch(job).ending:
        case "error":
            raise KeyError
        case "retried":
            await trio.sleep(0.005)
            raise rpcnet.Unavailable("try again")
        case "timeout":
            await trio.sleep_forever()
    return job


@rpcnet.service
class Jobs:
    @rpcnet.rpc(idempotent=True)
    async def run(self, job: Job) -> Job:
        return await end(job)

    @rpcnet.rpc(idempotent=True)
    def in_thread(self, job: Job) -> Job:
        return trio.from_thread.run(end, job)

    @rpcnet.rpc
    async def follow(self, job: Job) -> AsyncIterator[Job]:
        yield await end(job)


async def hedged(node, jobs, job):
    client = rpcnet.ClusterClient(node, hedge=rpcnet.HedgePolicy(delay=0.001))
    await client.stub(Jobs, timeout=timeout_for(job)).run(job)


async def in_thread(node, jobs, job):
    await jobs.in_thread(job)


async def child(node, jobs, job):
    async with node.open_nursery() as nursery:
        task = nursery.start_soon(jobs.run, job)
    task.result()


async def started_child(node, jobs, job):
    async with node.open_nursery() as nursery:
        await nursery.start(jobs.follow, job)


async def scatter_that_raises(node, jobs, job):
    async with rpcnet.scatter(jobs.run, (job for _ in range(3))) as results:
        async for _ in results:
            pass


async def all_workers(node, jobs, job):
    await rpcnet.ClusterClient(node).call_all_workers(jobs.run, job)


def timeout_for(job):
    return 0.03 if job.ending == "timeout" else 60


@pytest.fixture
def no_collector(monkeypatch):
    monkeypatch.setattr(logging.getLogger("rpcnet.rpc"), "disabled", True)  # pytest would keep the errors
    gc.collect()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.medium
@pytest.mark.parametrize("call", [hedged, in_thread, child, started_child, scatter_that_raises, all_workers])
async def test_nothing_of_a_call_is_left(no_collector, call):
    async def make(node, job):
        with contextlib.suppress(rpcnet.RpcNetError, ExceptionGroup):
            await call(node, node.stub(Jobs, timeout=timeout_for(job)), watch(job))

    left = functools.partial(describe_what_is_left, with_bodies=False)
    options = {"bind": "127.0.0.1:0", "services": [Jobs()]}
    async with rpcnet.Node("a", **options) as a, rpcnet.Node("b", seeds=[a.address], **options):
        await a.registry.wait_for(2)
        for ending in ("result", "error", "retried", "timeout", b"cannot be encoded"):
            await make(a, Job(ending))
        with trio.move_on_after(10):
            while left():  # noqa: ASYNC110 - nothing announces that a cancelled handler was freed
                await trio.sleep(0.01)
        assert not left(), "\n".join(left(explains=True))


def test_clearing_frames_keeps_the_traceback_and_closes_no_generator():
    def fail(variable):
        raise KeyError

    def catching():
        try:
            fail(1)
        except KeyError as error:
            yield error
        yield "resumed"

    error = next(generator := catching())
    text, frame = traceback.format_exception(error), error.__traceback__.tb_next.tb_frame
    assert dict(frame.f_locals) == {"variable": 1}
    clear_all_frames(error)
    assert not frame.f_locals
    assert traceback.format_exception(error) == text
    assert next(generator) == "resumed"
