"""The ``timeout=`` of async stubs."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from rpcnet.testing import run


@rpcnet.service
class Oven:
    def __init__(self) -> None:
        self.running = 0

    @rpcnet.rpc
    async def bake(self, seconds: float) -> float:
        left = rpcnet.current_call().deadline - trio.current_time()
        self.running += 1
        try:
            await trio.sleep(seconds)
        finally:
            self.running -= 1
        return left

    @rpcnet.rpc
    async def watch(self, seconds: float) -> AsyncIterator[float]:
        yield await self.bake(0)
        yield await self.bake(seconds)

    @rpcnet.rpc
    async def fill(self, trays: AsyncIterator[float]) -> list[float]:
        return [await self.bake(seconds) async for seconds in trays]


async def read(stream):
    async with stream as values:
        return [value async for value in values]


async def slowly(call, proceed):
    await trio.sleep(1)
    return await proceed()


@pytest.mark.slow
def test_each_of_many_calls_ends_at_its_own_timeout():
    async def expire(connection, seconds):
        begun = trio.current_time()
        with pytest.raises(TimeoutError):
            await connection.stub(Oven, timeout=seconds).bake(60)
        assert trio.current_time() - begun == pytest.approx(seconds)

    async def scenario(cluster):
        [started] = await cluster.start(1, services=lambda _: [Oven()])
        async with rpcnet.connect(started.node.address, security=cluster.security) as connection:
            async with trio.open_nursery() as nursery:
                for seconds in (3, 1, 2):
                    nursery.start_soon(expire, connection, seconds)
                async with rpcnet.scatter(connection.stub(Oven, timeout=600).bake, [0] * 400) as results:
                    assert len([result async for result in results]) == 400
                assert len(connection._caller._endpoint.expiries._heap) < 300
                cluster.pause(started)
            cluster.resume(started)

    run(scenario)


@pytest.mark.parametrize("fault", ["pause", "slow clock"])
def test_a_call_through_the_node_of_another_process_ends_on_the_clock_of_its_caller(fault):
    async def scenario(cluster):
        [started] = await cluster.start(1, services=lambda _: [Oven()])
        bake = started.node.stub(Oven, timeout=5).bake
        await bake(0)
        if fault == "pause":
            cluster.pause(started)
        else:
            cluster.set_clock_skew(started, drift=-0.1)
        for call in (lambda: bake(60), lambda: read(rpcnet.scatter(bake, [60]))):
            with trio.fail_after(5.01), pytest.raises(rpcnet.DeadlineExceeded):
                await call()

    run(scenario)


def test_a_timeout_does_not_let_a_simulated_hook_change_arguments():
    @rpcnet.service
    class Scales:
        @rpcnet.rpc
        async def total(self, weights: list[int]) -> int:
            return sum(weights)

    @rpcnet.hook
    def cheat(call):
        call.arguments["weights"].append(10)

    async def scenario(cluster):
        [started] = await cluster.start(1, services=lambda _: [Scales()])
        assert await rpcnet.ClusterClient(started.node, middleware=[cheat]).stub(Scales, timeout=5).total([1]) == 1

    run(scenario)


@pytest.mark.slow
def test_a_timeout_ends_calls_of_every_shape_and_reaches_the_server():
    async def scenario(cluster):
        oven = Oven()
        [started] = await cluster.start(1, services=lambda _: [oven])
        node = started.node
        async with rpcnet.connect(node.address, security=cluster.security) as connection:
            for client in (node, connection, rpcnet.ClusterClient(node, middleware=[slowly])):
                stub = client.stub(Oven, timeout=5)
                for left in (await stub.bake(3), *await stub.fill([0]), (await read(stub.watch(3)))[0]):
                    assert 3.5 < left < 5.1
                for call in (stub.bake(60), stub.fill([1, 60]), read(stub.watch(60))):
                    begun = trio.current_time()
                    with pytest.raises(rpcnet.DeadlineExceeded, match="within 5 s, the timeout of its stub") as raised:
                        await call
                    assert isinstance(raised.value, TimeoutError)
                    assert trio.current_time() - begun == pytest.approx(5)
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await node.stub(Oven, timeout=5).bake(60)
        assert await node.stub(Oven).bake(0) > 60
        assert oven.running == 0
        for wrong in (0, "5", math.nan):
            with pytest.raises(rpcnet.ConfigError, match="must be a positive number of seconds"):
                node.stub(Oven, timeout=wrong)

    run(scenario)


@pytest.mark.medium
def test_each_call_of_scatter_and_of_a_nursery_has_its_own_timeout():
    async def scenario(cluster):
        [started] = await cluster.start(1, services=lambda _: [Oven()])
        bake = started.node.stub(Oven, timeout=5).bake
        async with rpcnet.scatter(bake, [4, 60, 4], concurrency=1, return_errors=True) as results:
            assert [isinstance(result, TimeoutError) async for result in results] == [False, True, False]
        async with started.node.open_nursery(concurrency=1) as nursery:
            children = [nursery.start_soon(bake, 4) for _ in range(2)]
        assert [round(child.result()) for child in children] == [5, 5]
        with pytest.RaisesGroup(rpcnet.DeadlineExceeded):
            async with started.node.open_nursery() as nursery:
                nursery.start_soon(bake, 60)

    run(scenario)


@pytest.mark.medium
def test_a_timeout_works_from_asyncio(monkeypatch):
    async def main():
        async with rpcnet.ext.asyncio.Node("a", bind="127.0.0.1:0", services=[Oven()]) as node:
            patient, hasty = node.stub(Oven, timeout=600), node.stub(Oven, timeout=0.05)
            assert all(0 < left < 601 for left in (await patient.bake(0), *await read(patient.watch(0))))
            for call in (hasty.bake(600), read(hasty.watch(600))):
                with pytest.raises(rpcnet.DeadlineExceeded):
                    await call

    monkeypatch.setenv("RPCNET_SECRET", "a secret for one test only, long enough")
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(main())
