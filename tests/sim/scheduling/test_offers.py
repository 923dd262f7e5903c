"""Each offer is either used or declined. The first jobs of a connection need none."""

from collections.abc import AsyncIterator
from contextlib import suppress
from random import Random

import pytest
import trio

import rpcnet

LATENCY = 0.02


@rpcnet.service(concurrency=1)
class Steps:
    def __init__(self):
        self.starts = {}

    @rpcnet.rpc
    async def unary(self, number: int, ending: str, data: bytes) -> None:
        self.starts[number] = trio.current_time()
        await trio.sleep(0.002 if ending == "error" else 2)
        if ending == "error":
            raise rpcnet.InvalidArgument("an invalid input")

    @rpcnet.rpc
    async def stream(self, number: int, ending: str, data: bytes) -> AsyncIterator[int]:
        await self.unary(number, ending, data)
        yield number


async def one_worker(cluster):
    steps = Steps()
    cluster.set_latency(None, None, LATENCY)
    [node] = await cluster.start(1, services=lambda _: [steps])
    return steps, rpcnet.connect_cluster([node.address], security=cluster.security)


@pytest.mark.medium
@pytest.mark.parametrize("shape", ["unary", "stream"])
async def test_large_jobs_that_fail_bind_no_others_to_a_busy_node(simulated_cluster, shape):
    async def call(number):
        arguments = number, "error" if number < 6 else "result", Random(number).randbytes(20_000)
        with suppress(rpcnet.InvalidArgument):
            if shape == "unary":
                await client.stub(Steps).unary(*arguments)
            else:
                async with client.stub(Steps).stream(*arguments) as values:
                    assert [each async for each in values] == [number]

    steps, connecting = await one_worker(simulated_cluster)
    async with connecting as client, trio.open_nursery() as nursery:
        for number in range(16):
            nursery.start_soon(call, number)
            await trio.sleep(0.001)
        await trio.sleep(1.5)
        assert (len(steps.starts), client.statistics().waiting_reasons) == (7, {"busy": 9})


async def test_a_job_that_is_cancelled_during_its_upload_gives_its_offer_back(simulated_cluster):
    steps, connecting = await one_worker(simulated_cluster)
    async with connecting as client, trio.open_nursery() as nursery:
        await client.stub(Steps).unary(0, "result", b"")
        async with trio.open_nursery() as uploading:
            uploading.start_soon(client.stub(Steps).unary, 1, "result", Random(1).randbytes(200_000))
            await trio.sleep(3 * LATENCY)
            nursery.start_soon(client.stub(Steps).unary, 2, "result", b"")
            await trio.sleep(LATENCY)
            uploading.cancel_scope.cancel()
        cancelled_at = trio.current_time()
    assert list(steps.starts) == [0, 2]
    assert steps.starts[2] - cancelled_at < 0.5


@pytest.mark.medium
async def test_a_first_batch_starts_in_order_and_as_soon_as_a_single_call(simulated_cluster):
    delays, steps = [], Steps()
    simulated_cluster.set_latency(None, None, LATENCY)
    [node] = await simulated_cluster.start(1, services=lambda _: [steps])
    for count in (1, 1, 20):  # later clients may resume the session of the first
        steps.starts.clear()
        async with rpcnet.connect_cluster([node.address], security=simulated_cluster.security) as client:
            began = trio.current_time()
            async with trio.open_nursery() as nursery:
                for number in range(count):
                    nursery.start_soon(client.stub(Steps).unary, number, "result", b"")
                    await trio.sleep(0.0001)
        assert list(steps.starts) == list(range(count))
        delays.append(steps.starts[0] - began)
    assert delays[2] < delays[1] + LATENCY
