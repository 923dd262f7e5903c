"""The calls with which a gateway learns about services belong to no request."""

from contextvars import ContextVar

import httpx
import pytest
from _sites import in_asyncio

import rpcnet
import rpcnet.ext.asyncio
from rpcnet.ext.gateway import Gateway

pytestmark = pytest.mark.medium

token = ContextVar("token", default="")


@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def order(self) -> None:
        pass


@in_asyncio
async def test_client_middleware_can_neither_refuse_reflection_nor_give_it_a_token():
    app, seen = Gateway(["Shop"]), set()
    note = rpcnet.hook(lambda call: seen.add((call.method.rpartition(".")[0], token.get())))
    async with (
        rpcnet.ext.asyncio.Node(services=[Shop()]) as node,
        rpcnet.ext.asyncio.connect_cluster([node.address], middleware=[note]) as cluster,
        app.serving(cluster),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as http,
    ):
        token.set("ann")
        (await http.post("/Shop/order", json={})).raise_for_status()
    assert seen == {("Shop", "ann")}
