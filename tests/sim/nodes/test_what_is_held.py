"""The memory of nodes does not grow with the number of calls, or of nodes that came and went.

``benchmarks/failures/soak.py`` checks the same for half an hour, in processes, whose memory has no known owner. Here
objects are counted: those of rpcnet and of its QUIC engine by their classes, and everything else by the blocks it
takes.
"""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import AsyncIterator
from itertools import pairwise

import attrs
import pytest
import trio
from _world import free_dead_processes
from trio._core._run import GLOBAL_RUN_CONTEXT

import rpcnet
from rpcnet.testing import SimulatedCluster, run

CALLS = 200
STARTS = 5
OURS = ("rpcnet.", "aioquic.")


@rpcnet.service
class Mirror:
    """Returns what it gets, in every shape."""

    @rpcnet.rpc
    async def one(self, data: bytes) -> bytes:
        return data

    @rpcnet.rpc
    async def down(self, count: int) -> AsyncIterator[int]:
        for number in range(count):
            yield number

    @rpcnet.rpc
    async def up(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    @rpcnet.rpc
    async def both(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield number


async def numbers() -> AsyncIterator[int]:
    for number in range(5):
        yield number


async def call(stub: Mirror, count: int) -> None:
    """Make calls of every shape, and large ones."""
    for number in range(count):
        match number % 5:
            case 0:
                assert await stub.one(b"small") == b"small"
            case 1:
                assert len(await stub.one(bytes(20_000))) == 20_000
            case 2:
                async with stub.down(5) as values:
                    assert [value async for value in values] == [0, 1, 2, 3, 4]
            case 3:
                assert await stub.up(numbers()) == 10
            case _:
                async with stub.both(numbers()) as values:
                    assert [value async for value in values] == [0, 1, 2, 3, 4]


def held() -> tuple[Counter[str], int]:
    """Return how many objects of which class of ours there are, and how many blocks of memory all objects take."""
    GLOBAL_RUN_CONTEXT.runner.deadlines._prune()  # Trio lets a thousand of those gather that are over
    gc.collect()
    kinds = (type(each) for each in gc.get_objects())
    return Counter(kind.__name__ for kind in kinds if str(kind.__module__).startswith(OURS)), sys.getallocatedblocks()


DESCRIPTIONS = ("Hello", "MethodEntry", "NodeIdentity", "ServiceEntry")
"""Of what the cached descriptions of nodes consist."""


@pytest.mark.slow
def test_calls_leave_nothing_behind_on_either_side() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with (
            rpcnet.Server([Mirror()], security=cluster.security) as server,
            rpcnet.connect(server.address, security=cluster.security) as connection,
        ):
            seen = []
            for _ in range(5):  # the first calls fill what is kept on purpose
                await call(connection.stub(Mirror), CALLS)
                await trio.sleep(5)
                seen.append(held())
        steps = list(pairwise(seen[1:]))  # what is left of calls is left every time; other things come and go
        assert [dict(later - before) for (before, _), (later, _) in steps].count({}) > 0
        assert min(later - before for (_, before), (_, later) in steps) < CALLS / 2, "something is left of each call"

    run(scenario, check_determinism=False, max_trace_entries=1)


@pytest.mark.release
def test_former_nodes_leave_only_the_data_needed_against_replays() -> None:
    config = attrs.evolve(rpcnet.NodeConfig.local(), rpc=rpcnet.RpcConfig(max_tickets=2, max_resumable_peers=2))

    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(3, services=lambda _: [Mirror()], config=config)
        seen = []
        for _ in range(3):
            for start in range(STARTS):
                await (cluster.stop if start % 2 else cluster.crash)(nodes[2])
                await free_dead_processes(cluster)
                await trio.sleep(4)
                await cluster.bounce(nodes[2])
                await call(nodes[0].node.stub(Mirror, node="n2"), 2)
                await call(nodes[2].node.stub(Mirror, node="n1"), 2)
            await trio.sleep(120)  # until connections that nobody uses have ended
            seen.append(held()[0])
        assert seen[2]["Hello"] - seen[0]["Hello"] <= 64, "more descriptions of nodes are kept than the cache allows"
        grown = (seen[1] - seen[0]) & (seen[2] - seen[1])  # a leak grows in each round; other things come and go
        left = {name: n for name, n in grown.items() if n >= STARTS and name not in DESCRIPTIONS}
        assert left == {"_Sender": 2 * STARTS}, "each of two nodes knows what it heard of each start, 16,384 at most"

    run(scenario, check_determinism=False, max_trace_entries=1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_idle_nodes_hold_no_closed_connection(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        before = held()[0]["QuicLink"]
        nodes = await cluster.start(3, services=lambda _: [Mirror()])
        await call(nodes[0].node.stub(Mirror, node="n2"), 5)
        await call(nodes[2].node.stub(Mirror, node="n1"), 1)
        assert held()[0]["QuicLink"] > before
        await trio.sleep(120)  # until connections that nobody uses have ended
        assert held()[0]["QuicLink"] <= before

    run(scenario, seed=seed, check_determinism=False, max_trace_entries=1)
