"""An overloaded node spends its slots on jobs that end in time, whatever else its caller has queued."""

from contextlib import suppress

import pytest
import trio

import rpcnet
from campaign.farms import SELDOM_PROBES
from rpcnet.testing import run

pytestmark = pytest.mark.slow
SLOTS, SECONDS, JOBS, INTERVAL = 4, 2, 400, 0.3
CAPACITY = SLOTS * JOBS * INTERVAL / SECONDS


@rpcnet.service
class Work:
    is_broken = False

    @rpcnet.rpc(idempotent=True, concurrency=SLOTS)
    async def echo(self, number: int, seconds: float, data: bytes = b"") -> int:
        if self.is_broken:
            raise OSError("the disk is full")
        await trio.sleep(seconds)
        return number


@pytest.mark.parametrize("other_node", ["is_broken", "has_other_jobs"])
def test_a_queue_that_keeps_running_empty_does_not_hide_the_overload_of_another(other_node):
    async def call(stub, number):
        with suppress(rpcnet.StatusError):
            results[number] = await stub.echo(number, SECONDS)

    async def scenario(cluster):
        other = Work()
        services = {"n0": [Work()], "n1": [other]}
        await cluster.start(2, services=services.get, tags=lambda name: {"pool": name}, config=SELDOM_PROBES)
        [caller] = await cluster.start(1, config=SELDOM_PROBES)
        await cluster.converged(within=300)
        stub = caller.node.stub(Work, timeout=10, where="" if other_node == "is_broken" else "pool=n0")
        for number in range(16):
            await stub.echo(number, SECONDS)
        other.is_broken = other_node == "is_broken"
        async with trio.open_nursery() as nursery:
            for number in range(JOBS):
                nursery.start_soon(call, stub, number)
                if not other.is_broken and number % 2:  # large arguments always wait for an offer
                    nursery.start_soon(caller.node.stub(Work, where="pool=n1").echo, 0, 0, bytes(20_000))
                await trio.sleep(INTERVAL)

    results = {}
    run(scenario, limit=10_000, max_trace_entries=10, allow_errors=(OSError,))
    assert list(results) == list(results.values())
    assert len(results) > 0.9 * CAPACITY
