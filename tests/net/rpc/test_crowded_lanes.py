"""Small calls of every kind share their lanes, beside other traffic on the port and with awkward timing."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from random import Random

import pytest
import trio

import rpcnet
from rpcnet._net.callback_loop import run_with_callbacks
from rpcnet.testing import run

CONFIG = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(lanes=2, max_calls_per_connection=12))


@rpcnet.service
class Mixed:
    def __init__(self) -> None:
        self.runs: Counter[str] = Counter()
        self.cancelled: list[trio.Event] = []

    @rpcnet.rpc
    async def echo(self, name: str, data: bytes, copies: int, seconds: float) -> tuple[str, bytes]:
        self.runs[name] += 1
        if seconds:
            await trio.sleep(seconds)
        return rpcnet.current_call().metadata.get("token", ""), data * copies

    @rpcnet.rpc(concurrency=2)
    async def job(self, name: str) -> str:
        self.runs[name] += 1
        await trio.sleep(0.002)
        raise rpcnet.NotFound(name)

    @rpcnet.rpc
    async def hang(self) -> None:
        cancelled = trio.Event()
        self.cancelled.append(cancelled)
        try:
            await trio.sleep_forever()
        finally:
            cancelled.set()

    @rpcnet.rpc
    async def count(self, upto: int) -> AsyncIterator[int]:
        for number in range(upto):
            yield number


async def make_any_call(node: rpcnet.Node, peer: str, name: str) -> None:
    rng = Random(name)
    await trio.sleep(rng.choice([0, 0, 0.001, 0.05]))
    metadata = rng.choice([{}, {"token": name}, {"token": name * 100}])
    stub = node.stub(Mixed, node=rng.choice([peer, None]), metadata=metadata, timeout=rng.choice([None, 300]))
    match rng.randrange(7):
        case 0:
            with pytest.raises(rpcnet.NotFound, match=name):
                await stub.job(name)
        case 1:  # CANCEL arrives in the packet of its call, or while the handler runs.
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stub.hang)
                await trio.sleep(rng.choice([0, 0.02]))
                nursery.cancel_scope.cancel()
        case 2:
            async with stub.count(30) as numbers:
                assert [number async for number in numbers] == list(range(30))
        case _:  # Some frames span packets, and some requests or results need a stream of their own.
            size, copies = rng.choices([(1, 1), (1190, 1), (70_000, 1), (100, 700)], [20, 10, 1, 1])[0]
            data = rng.randbytes(size)
            result = await stub.echo(name, data, copies, rng.choice([0, 0.003]))
            assert result == (metadata.get("token", ""), data * copies)


async def call_each_other(first: rpcnet.Node, second: rpcnet.Node, service: Mixed) -> None:
    with trio.fail_after(200):
        async with trio.open_nursery() as nursery:
            for number in range(80):
                nursery.start_soon(make_any_call, first, second.name, f"forth {number};")
                nursery.start_soon(make_any_call, second, first.name, f"back {number};")
        for cancelled in service.cancelled:
            await cancelled.wait()
    assert set(service.runs.values()) == {1}


@pytest.mark.medium
def test_each_call_gets_its_own_answer_although_packets_are_lost_repeated_and_reordered():
    async def main(cluster):
        service = Mixed()
        first, second = await cluster.start(2, services=lambda _: [service], config=CONFIG)
        cluster.set_loss(first, second, 0.03, both_ways=True)
        cluster.set_duplication(first, second, 0.1, both_ways=True)
        cluster.set_reordering(first, second, 0.2, both_ways=True)
        await call_each_other(first.node, second.node, service)

    run(main)


@pytest.mark.medium
@pytest.mark.parametrize("run_loop", [trio.run, run_with_callbacks])
def test_each_call_gets_its_own_answer_on_real_sockets(run_loop):
    async def main():
        service = Mixed()
        security = rpcnet.Security.shared_secret("n3Vv8ZyTq0-Lk2wXbR7mHd", cluster="lanes")
        options = {"services": [service], "config": CONFIG, "security": security}
        async with (
            rpcnet.Node("first", **options) as first,
            rpcnet.Node("second", seeds=[first.address], **options) as second,
        ):
            await call_each_other(first, second, service)

    run_loop(main)
