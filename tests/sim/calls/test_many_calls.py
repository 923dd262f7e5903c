"""Many calls whose answers arrive together: the first half of the next calls is sent before the others are made."""

from __future__ import annotations

import pytest
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.quick

TASKS = 16


@rpcnet.service
class Echo:
    @rpcnet.rpc(idempotent=True)
    async def echo(self, number: int) -> int:
        return number


async def call_in_turns(cluster: SimulatedCluster, on_flush) -> None:
    """Let each of several tasks make three calls, and call a function before the client sends anything."""
    caller, worker = await cluster.start(2, services=lambda name: [Echo()] if name == "n1" else [])
    await cluster.converged()
    stub = caller.node.stub(Echo)
    assert await stub.echo(7) == 7
    made = 0
    pump = caller.node._running.endpoint.pump
    flush = pump.flush

    def observed() -> None:
        on_flush(caller, worker, made)
        flush()

    pump.flush = observed

    async def call() -> None:
        nonlocal made
        for number in range(3):
            made += 1
            assert await stub.echo(number) == number

    async with trio.open_nursery() as nursery:
        for _ in range(TASKS):
            nursery.start_soon(call)


def is_half(made) -> bool:
    """Whether several tasks have made their second call, and several have not."""
    return TASKS + 3 < made < 2 * TASKS - 3


def test_the_server_gets_the_first_half_before_the_others_are_made() -> None:
    made_at_flush = set()

    async def scenario(cluster: SimulatedCluster) -> None:
        await call_in_turns(cluster, lambda _caller, _worker, made: made_at_flush.add(made))

    run(scenario)
    assert any(is_half(made) for made in made_at_flush), made_at_flush


def test_calls_are_repeated_if_the_connection_ends_while_half_of_them_are_sent() -> None:
    ended = []

    def end_once(caller, worker, made) -> None:
        if is_half(made) and not ended:
            session = caller.node._running.endpoint.session(worker.node.address, worker.node.name)
            session.shut()
            ended.append(session)

    async def scenario(cluster: SimulatedCluster) -> None:
        await call_in_turns(cluster, end_once)

    run(scenario)
    assert ended
