"""Plain methods that call each other, wherever they run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import rpcnet
from rpcnet.testing import call_plain, run


@rpcnet.service
class Shop:
    def __init__(self):
        self.charged, self.is_closed = [], False

    def __enter__(self):
        self.charge(1)

    def __exit__(self, *error):
        pass

    @rpcnet.rpc
    def charge(self, amount: int) -> int:
        self.charged.append(amount)
        return amount

    @rpcnet.rpc
    def charge_each(self, amounts: list[int]) -> Iterator[int]:
        try:
            for amount in amounts:
                yield self.charge(amount)
        finally:
            self.is_closed = self.charge(0) == 0

    @rpcnet.rpc
    def add(self, amounts: Iterator[int]) -> int:
        return sum(amounts)

    @rpcnet.rpc
    def order(self) -> int:
        return self.charge(10) + self.add(self.charge_each([2, 3]))

    @rpcnet.rpc
    def order_in_other_ways(self) -> list[int]:
        async def awaited(amount):
            return await self.charge(amount)

        with ThreadPoolExecutor(1) as threads:
            in_a_thread = threads.submit(self.charge, 2).result()
        return [in_a_thread, trio.from_thread.run(self.charge, 3), trio.run(awaited, 4), trio.run(self.charge, 5)]

    @rpcnet.rpc
    async def ping(self) -> int:
        return await self.charge(7)

    @rpcnet.rpc
    async def pings(self) -> AsyncIterator[int]:
        yield 1


async def test_a_plain_handler_runs_the_methods_that_it_calls():
    shop = Shop()
    async with rpcnet.Server([shop]) as server, rpcnet.connect(server.address) as connection:
        stub = connection.stub(Shop)
        assert await stub.order() == 15
        assert shop.charged == [1, 10, 2, 3, 0]
        async with stub.charge_each([4]) as values:
            assert [value async for value in values] == [4]
        assert await stub.order_in_other_ways() == [2, 3, 4, 5]
        assert await stub.ping() == 7


def test_a_simulated_handler_does_too():
    shop = Shop()

    async def scenario(cluster):
        [server] = await cluster.start(services=lambda _: [shop])
        stub = server.node.stub(Shop, wait_for_worker=60)
        assert [await stub.order(), await stub.ping(), await shop.order()] == [15, 7, 15]

    run(scenario)
    assert shop.charged[:5] == [1, 10, 2, 3, 0]


def test_an_event_loop_can_run_a_method_that_calls_others():
    async def awaited():
        return await Shop().order()

    assert [trio.run(awaited), trio.run(Shop().order)] == [15, 15]
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert [runner.run(awaited()), runner.run(Shop().order()), runner.run(Shop().ping())] == [15, 15, 7]


def test_a_test_without_async_code_calls_plain_methods():
    shop = Shop()
    assert call_plain(shop.order) == 15
    assert list(call_plain(shop.charge_each, amounts=[5, 6])) == [5, 6]
    shop = Shop()
    values = call_plain(shop.charge_each, [5, 6])
    assert next(values) == 5
    values.close()
    assert (shop.charged, shop.is_closed) == ([5, 0], True)


@pytest.mark.parametrize("name", ["ping", "pings"])
def test_call_plain_rejects_an_async_method(name):
    with pytest.raises(TypeError, match=f"Shop.{name} is not a plain def"):
        call_plain(getattr(Shop(), name))
