"""``Gateway.guard`` gives other routes the checks of a gateway, as in the chat example."""

from __future__ import annotations

import asyncio
import runpy
from contextlib import asynccontextmanager

import httpx
import pytest
from _sites import client_of, in_asyncio
from starlette.responses import Response

import rpcnet.ext.asyncio
from examples.chat_model.chat import Chat
from rpcnet.ext.gateway import Gateway

KEY = "0123456789abcdef"
SERVED = [200, 200, 404]


@asynccontextmanager
async def chat_example(monkeypatch):
    """Yield a function that returns the status of each route. It loads no model."""

    async def statuses(headers: dict[str, str], address: str = "127.0.0.1") -> list[int]:
        transport = httpx.ASGITransport(app, client=(address, 1))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost", headers=headers) as http:
            responses = [
                await http.post("/rpc/Chat/models", json={}),
                await http.get("/v1/models"),
                await http.post("/v1/chat/completions", json={"model": "missing", "messages": []}),
            ]
        assert responses[2].status_code != 404 or "the models are" in responses[2].json()["error"]["message"]
        return [response.status_code for response in responses]

    async with rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[Chat()]) as node:
        monkeypatch.setenv("RPCNET_SEEDS", node.address)
        app = runpy.run_module("examples.chat_model.web")["app"]
        async with app.router.lifespan_context(app):
            yield statuses


@pytest.mark.slow
@in_asyncio
async def test_without_a_key_the_chat_example_only_serves_its_own_machine(monkeypatch):
    monkeypatch.delenv("CHAT_API_KEY", raising=False)
    async with chat_example(monkeypatch) as statuses:
        assert await statuses({"authorization": "Bearer unused"}) == SERVED
        assert await statuses({}, "192.0.2.1") == [403] * 3
        for headers in [{"x-forwarded-for": "192.0.2.1"}, {"host": "example.com"}, {"origin": "https://example.com"}]:
            assert await statuses(headers) == [403] * 3


@pytest.mark.slow
@in_asyncio
async def test_with_a_key_every_route_of_the_chat_example_needs_it(monkeypatch):
    monkeypatch.setenv("CHAT_API_KEY", KEY)
    async with chat_example(monkeypatch) as statuses:
        assert await statuses({}) == await statuses({"authorization": "Bearer unused"}) == [401] * 3
        assert await statuses({"authorization": f"Bearer {KEY}", "via": "proxy"}, "192.0.2.1") == SERVED


@in_asyncio
async def test_a_listed_origin_may_use_any_method_and_header_of_a_guarded_application():
    origin = {"origin": "https://example.com"}
    asked = {"access-control-request-method": "PUT", "access-control-request-headers": "authorization, x-client"}
    async with client_of(Gateway(["Chat"], token=KEY, origins=origin.values()).guard(Response("hello"))) as http:
        assert (await http.options("/", headers=origin | asked)).status_code == 200
        assert (await http.get("/docs", headers=origin)).json()["code"] == "unauthenticated"
        response = await http.put("/", headers=origin | {"authorization": f"Bearer {KEY}"})
    assert (response.text, response.headers["access-control-allow-origin"]) == ("hello", origin["origin"])


@pytest.mark.parametrize(("kind", "expected"), [("lifespan", "reached"), ("websocket", "websocket.close")])
@in_asyncio
async def test_a_guarded_application_gets_its_lifespan_but_no_websockets(kind, expected):
    async def app(scope, receive, send):
        await send({"type": "reached"})

    sent = asyncio.Queue()
    await Gateway(["Chat"], token=KEY).guard(app)({"type": kind}, sent.get, sent.put)
    assert sent.get_nowait() == {"type": expected}
