"""Callers that reuse one object send what it held when each of them passed it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import numpy as np
import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from _asyncio_loops import run_in
from rpcnet._core.codec.bulky import BULKY_ELEMENTS


@rpcnet.service
class Till:
    @rpcnet.rpc
    async def charge(self, order: dict[str, int]) -> int:
        return order["user"]

    @rpcnet.rpc
    async def scan(self, image: np.ndarray) -> int:
        return int(image[-1])

    @rpcnet.rpc
    async def receipts(self, order: dict[str, int]) -> AsyncIterator[int]:
        yield order["user"]

    @rpcnet.rpc
    async def charge_all(self, orders: AsyncIterator[dict[str, int]], order: dict[str, int]) -> int:
        (user,) = {order["user"], *[each["user"] async for each in orders]}
        return user


async def waiting(_call, proceed):
    await trio.lowlevel.checkpoint()
    return await proceed()


class Caller:
    """Makes each kind of call with the same objects."""

    def __init__(self, client):
        self.client, self.till, self.order, self.image = client, client.stub(Till), {}, np.zeros(1 << 18)

    def filled(self, user):
        self.order["user"] = user
        return self.order

    async def each(self, user):
        yield self.filled(user)

    async def unary(self, user):
        return await self.till.charge(order=self.filled(user))

    async def long_array(self, user):
        self.image[:] = user
        return await self.till.scan(self.image)

    async def results(self, user):
        async with self.till.receipts(self.filled(user)) as receipts:
            return await anext(receipts)

    async def requests(self, user):
        return await self.till.charge_all(self.each(user), self.filled(user))

    async def named_requests(self, user):
        return await self.till.charge_all(orders=self.each(user), order=self.filled(user))

    async def by_name(self, user):
        return await self.client.call_worker("Till.charge", self.filled(user))

    async def all_workers(self, user):
        (result,) = (await self.client.call_all_workers(Till.charge, self.filled(user))).values()
        return result

    async def child(self, user):
        async with self.client.open_nursery() as nursery:
            return await nursery.start(Till.receipts, self.filled(user))


KINDS = ["unary", "long_array", "results", "requests", "named_requests", "by_name", "all_workers", "child"]
USERS = list(range(5))
layers = pytest.mark.parametrize("middleware", [[], [waiting]], ids=["plain", "middleware"])


@pytest.mark.slow
@layers
def test_asyncio_callers_get_their_own_results(middleware):
    async def scatter(caller, user):
        async with rpcnet.ext.asyncio.scatter(caller.till.charge, caller.each(user)) as results:
            return await anext(results)

    async def main():
        async with rpcnet.ext.asyncio.Node(services=[Till()]) as node:
            caller = Caller(rpcnet.ext.asyncio.ClusterClient(node, middleware=middleware))
            found = {kind: await asyncio.gather(*map(getattr(caller, kind), USERS)) for kind in KINDS}
            found["scatter"] = await asyncio.gather(*(scatter(caller, user) for user in USERS))
        assert found == dict.fromkeys(found, USERS)

    run_in("asyncio", main)


@pytest.mark.slow
@layers
def test_scatter_sends_a_bulky_item_as_it_was_and_returns_the_item_itself(middleware):
    order = dict.fromkeys(map(str, range(BULKY_ELEMENTS)), 0) | {"user": 1}

    async def orders():
        asyncio.get_running_loop().call_soon(order.update, {"user": 2})
        yield order

    async def main():
        async with rpcnet.ext.asyncio.Node(services=[Till()]) as node:
            till = rpcnet.ext.asyncio.ClusterClient(node, middleware=middleware).stub(Till)
            async with rpcnet.ext.asyncio.scatter(till.charge, orders()) as results:
                assert (await anext(results), results.item is order) == (1, True)

    run_in("asyncio", main)


@pytest.mark.medium
@layers
async def test_trio_callers_get_their_own_results(middleware):
    async def check(kind, user):
        assert (kind, await getattr(caller, kind)(user)) == (kind, user)

    async with rpcnet.Node(services=[Till()]) as node, trio.open_nursery() as nursery:
        caller = Caller(rpcnet.ClusterClient(node, middleware=middleware))
        for kind in KINDS:
            for user in USERS:
                nursery.start_soon(check, kind, user)


async def test_middleware_changes_what_is_sent_but_not_the_object_of_the_caller():
    async def rename(call, proceed):
        call.arguments["order"]["user"] += 1
        return await proceed()

    async with rpcnet.Server([Till()]) as server, rpcnet.connect(server.address, middleware=[rename]) as connection:
        order = {"user": 1}
        assert ([await connection.stub(Till).charge(order) for _ in range(2)], order) == ([2, 2], {"user": 1})
