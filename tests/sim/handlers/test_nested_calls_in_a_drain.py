"""A drain fails no call that was running, even if that needs another service of its node."""

from __future__ import annotations

import pytest
import trio

import rpcnet
from rpcnet.testing import run

pytestmark = pytest.mark.traced


@rpcnet.service
class Prices:
    @rpcnet.rpc
    async def seller(self) -> str:
        return rpcnet.current_call().node.tags.get("role", "other")


@rpcnet.service
class Orders:
    def __init__(self):
        self.has_begun = trio.Event()

    @rpcnet.rpc
    async def place(self, pause: float, where: str = "") -> str:
        call = rpcnet.current_call()
        self.has_begun.set()
        await call.draining.wait()
        await trio.sleep(pause)
        return await call.node.stub(Prices, where=where).seller()


async def place_during_drain(cluster, *arguments, others=()):
    async def drain():
        await orders.has_begun.wait()
        async with trio.open_nursery() as draining:
            for each in (shop, *others):
                draining.start_soon(cluster.run_on, each, each.node.drain)
            await trio.sleep(0.5)
            with pytest.raises(rpcnet.NoWorkers):
                await shop.node.stub(Prices, where="role=shop").seller()

    orders = Orders()
    (shop,) = await cluster.start(1, services=lambda _: [orders, Prices()], tags=lambda _: {"role": "shop"})
    await cluster.converged()
    async with rpcnet.connect(shop.address, security=cluster.security) as connection, trio.open_nursery() as nursery:
        nursery.start_soon(drain)
        try:
            return await connection.stub(Orders).place(*arguments)
        except rpcnet.RpcNetError as error:
            return error


@pytest.mark.parametrize("pause", [0, 2])
def test_a_running_call_reaches_its_own_node_although_new_calls_do_not(pause):
    async def scenario(cluster):
        assert await place_during_drain(cluster, pause) == "shop"

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("drains_too", "pause", "seller"), [(False, 2, "other"), (True, 0, "shop"), (True, 2, "shop")])
def test_it_prefers_another_node_unless_that_drains_too(drains_too, pause, seller):
    async def scenario(cluster):
        (other,) = await cluster.start(1, services=lambda _: [Prices()])
        assert await place_during_drain(cluster, pause, others=[other] if drains_too else []) == seller

    run(scenario)


def test_a_nested_call_that_finds_no_worker_makes_its_call_unavailable(caplog):
    async def scenario(cluster):
        error = await place_during_drain(cluster, 2, "role=warehouse")
        assert (type(error), error.never_ran) == (rpcnet.Unavailable, False)
        assert "no live node serves Prices" in error.message

    run(scenario)
    assert "Traceback" not in caplog.text
