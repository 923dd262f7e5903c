"""Middleware can lose whole requests and responses, which QUIC would repair if only their datagrams were lost."""

import random

import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, run


async def unreliable(call: rpcnet.ServerCall, proceed: rpcnet.Proceed) -> object:
    await trio.sleep(random.uniform(0, 0.2))  # Later calls can overtake this call.
    if random.random() < 0.1:
        await trio.sleep_forever()  # The request is lost, and the caller's timeout ends the call.
    result = await proceed()
    if random.random() < 0.1:
        await trio.sleep_forever()  # The response is lost.
    return result


@rpcnet.service
class Counter:
    value = 0

    @rpcnet.rpc
    async def add(self) -> None:
        self.value += 1


async def add_a_hundred_times(cluster: SimulatedCluster) -> None:
    counter = Counter()
    acknowledged = 0
    async with rpcnet.Node(services=[counter], middleware=[unreliable]) as node:
        for _ in range(100):
            with trio.move_on_after(1):
                await node.stub(Counter).add()
                acknowledged += 1
    assert acknowledged < counter.value < 100


def test_middleware_loses_both_requests_and_responses() -> None:
    run(add_a_hundred_times, strict=True)
