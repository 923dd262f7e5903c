"""A call that outlives its node fails at once, however many attempts it has left."""

from collections.abc import AsyncIterator

import pytest
import trio

import rpcnet
from rpcnet.testing import run

pytestmark = pytest.mark.medium


@rpcnet.service
class Endless:
    def __init__(self, *, fails):
        self.started, self.fails = trio.Event(), fails

    @rpcnet.rpc(idempotent=True)
    async def call(self, data: bytes) -> None:
        self.started.set()
        if self.fails:
            raise rpcnet.Unavailable("not now")
        await trio.sleep_forever()

    @rpcnet.rpc(idempotent=True, concurrency=1)
    async def job(self) -> None:
        await self.call(b"")

    @rpcnet.rpc(idempotent=True)
    async def items(self) -> AsyncIterator[int]:
        await self.call(b"")
        yield 0


async def read_stream(stub):
    async with stub.items() as items:
        return [item async for item in items]


CALLS = {
    "short": lambda stub: stub.call(b""),
    "long": lambda stub: stub.call(bytes(60_000)),
    "job": lambda stub: stub.job(),
    "stream": read_stream,
}


@pytest.mark.parametrize("kind", CALLS)
@pytest.mark.parametrize("state", ["running", "between attempts", "not begun"])
def test_a_call_that_may_wait_for_workers_ends_with_its_node(kind, state):
    async def scenario(cluster):
        service, failed_at = Endless(fails=state == "between attempts"), []
        await cluster.start(1, services=lambda _: [service])
        (caller,) = await cluster.start(1)
        await cluster.converged()
        retry = rpcnet.RetryPolicy(max_attempts=50, initial_backoff=60, max_backoff=60)
        client = rpcnet.ClusterClient(caller.node, retry=retry)
        stub = client.stub(Endless, wait_for_worker=60)

        async def call():
            with pytest.raises((rpcnet.Unavailable, rpcnet.NoWorkers)):
                await CALLS[kind](stub)
            failed_at.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            if state != "not begun":
                nursery.start_soon(call)
                await service.started.wait()
                await trio.sleep(0.1)  # of simulated time, in which an error arrives
            await cluster.stop(caller)
            stopped_at = trio.current_time()
            if state == "not begun":
                await call()
        assert failed_at[0] <= stopped_at
        assert client.statistics().retries <= 1

    run(scenario)
