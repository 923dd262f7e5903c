"""The calls with which a gateway learns about services belong to no request, and repeat no slow work."""

from contextvars import ContextVar
from unittest import mock

import httpx
import pydantic
import pytest
from _sites import in_asyncio

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._core.schemas import schema
from rpcnet._json import layouts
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


class Order(pydantic.BaseModel):
    item: str = pydantic.Field(serialization_alias="Item")


@rpcnet.service
class Orders:
    @rpcnet.rpc
    async def echo(self, order: Order) -> Order:
        return order


@in_asyncio
async def test_the_first_request_reads_each_model_and_each_description_once():
    app = Gateway(["Orders"])
    with (
        mock.patch.object(layouts, "adapter_of", wraps=layouts.adapter_of) as read_model,
        mock.patch.object(schema, "_check_names", wraps=schema._check_names) as read_description,
    ):
        async with (
            rpcnet.ext.asyncio.Node(services=[Orders()]) as node,
            rpcnet.ext.asyncio.connect_cluster([node.address]) as cluster,
            app.serving(cluster),
            httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as http,
        ):
            response = await http.post("/Orders/echo", json={"order": {"item": "tea"}})
    assert response.json() == {"item": "tea"}
    assert read_model.call_args_list == [mock.call(Order)]
    assert [call.args[0].full_name for call in read_description.call_args_list] == ["Orders.echo"]
