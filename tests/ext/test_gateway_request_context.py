"""The tokens, request ids and trace context that a gateway passes on and logs."""

import logging
import re
import subprocess
import traceback
from contextlib import asynccontextmanager

import httpx
import pytest
from _gateway_processes import TOKEN, client_of, gateway, posix, store_node
from _sites import in_asyncio

import rpcnet
import rpcnet.ext.asyncio
from rpcnet.ext.gateway import Gateway

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
PARENT = f"00-{TRACE}-00f067aa0ba902b7-01"
USER = {"authorization": "Bearer the-token-of-ann"}


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def seen(self) -> dict[str, str]:
        return dict(rpcnet.current_call().metadata)


@asynccontextmanager
async def posting(node_limit=8192, middleware=(), **options):
    app, config = Gateway(["Echo"], **options), rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_metadata_bytes=node_limit))
    async with (
        rpcnet.ext.asyncio.Node(services=[Echo()], config=config) as node,
        rpcnet.ext.asyncio.connect_cluster([node.address], middleware=middleware) as cluster,
        app.serving(cluster),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as http,
    ):
        yield lambda headers, path="/Echo/seen", verb="POST": http.request(verb, path, json={}, headers=headers)


@pytest.mark.slow
@in_asyncio
async def test_a_valid_trace_context_is_passed_on_unless_that_is_switched_off():
    context = {"traceparent": PARENT, "tracestate": "a=b"}
    async with posting() as post:
        assert (await post({**context, "baggage": "c=d"})).json() == context
        assert (await post({**context, "tracestate": "a" * 9000})).json() == {"traceparent": PARENT}
        assert (await post({"traceparent": f"01{PARENT[2:]}-more"})).json()
        assert (await post([("traceparent", PARENT)] * 2)).json() == {}
        for invalid in ("", PARENT.upper(), f"{PARENT}-more", f"ff{PARENT[2:]}", PARENT.replace(TRACE, "0" * 32)):
            assert (await post({**context, "traceparent": invalid})).json() == {}
    async with posting(trace_context=False, headers=["baggage"]) as post:
        assert (await post({**context, "baggage": "c=d"})).json() == {"baggage": "c=d"}


@in_asyncio
async def test_headers_above_the_limit_of_the_gateway_or_of_the_node_get_431(caplog):
    async with posting(1000, headers=["authorization"]) as post:
        for size, limit in [(9000, 8192), (2000, 1000)]:
            response = await post({"authorization": "z" * size})
            assert (response.status_code, "max_metadata_bytes" in response.text) == (431, True)
            assert f"above the limit of {limit}" in caplog.text
    assert "zzzz" not in caplog.text


@pytest.mark.medium
@in_asyncio
async def test_the_token_of_the_user_is_forwarded_and_that_of_the_gateway_never():
    own, bearer = {"x-door": TOKEN}, {"authorization": f"Bearer {TOKEN}"}
    async with posting(token=TOKEN, token_header="X-Door", headers=["Authorization"]) as post:
        assert (await post(own | USER)).json() == USER
        for headers in (own, bearer, own | bearer, [*own.items(), *bearer.items(), *USER.items()]):
            assert (await post(headers)).json() == {}
        for headers in ({}, USER, {"x-door": ""}, {"x-door": TOKEN[:-1], **USER}):
            assert (await post(headers)).status_code == 401
        document = (await post(own, "/openapi.json", "GET")).json()
    assert document["components"]["securitySchemes"]["token"] == {"type": "apiKey", "in": "header", "name": "x-door"}
    assert document["security"] == [{"token": [], "user": []}, {"token": []}]


@pytest.mark.medium
@in_asyncio
async def test_no_variable_of_the_gateway_shows_a_token_to_an_error_reporter():
    shown = []

    @rpcnet.ext.asyncio.middleware
    async def report(call, proceed):
        frames = [frame for frame, _ in traceback.walk_stack(None) if frame.f_globals["__name__"].startswith("rpcnet")]
        shown.extend(repr(frame.f_locals) for frame in frames)
        return await proceed()

    async with posting(middleware=[report], token=TOKEN, token_header="x-door", headers=["authorization"]) as post:
        await post({"x-door": TOKEN, **USER})
    assert "x-door" in str(shown)
    assert [each for each in shown if TOKEN in each or "of-ann" in each] == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"token": TOKEN, "headers": ["authorization"]}, "--token-header"),
        ({"token": TOKEN, "token_header": "X-Door", "headers": ["x-door"]}, "services must not get"),
        ({"token": TOKEN, "token_header": "X-Door", "log_metadata": ["x-door"]}, "never logged"),
        ({"token": TOKEN, "token_header": "Cookie"}, "without another use"),
        ({"token_header": "x-door"}, "needs a token"),
        ({"log_metadata": ["Authorization"]}, "never logged"),
        ({"trace_context": "false"}, "trace_context"),
    ],
)
def test_settings_that_would_reveal_a_token_or_do_nothing_are_refused(options, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        Gateway(["Echo"], **options)


@pytest.mark.medium
@in_asyncio
async def test_every_request_is_logged_with_its_id(caplog):
    own, key = {"authorization": f"Bearer {TOKEN}"}, "x-request-id"
    caplog.set_level(logging.INFO, "rpcnet.access")
    async with posting(token=TOKEN, access_log=True, headers=[key], log_metadata=[key]) as post:
        response = await post({**own, "traceparent": PARENT})
        await post({key: 'a" b'}, "/x%0Ay?password=1")
        await post({**own, key: "r3"}, "/Echo/missing")
    records = [record for record in caplog.records if record.name == "rpcnet.access"]
    assert [(re.sub(r" \S+ ms", "", each.message), each.x_request_id, each.trace_id) for each in records] == [
        ("127.0.0.1 POST /Echo/seen 200 OK", response.json()[key], TRACE),
        ("127.0.0.1 POST /x%0Ay 401 UNAUTHENTICATED", "a%22%20b", ""),
        ("127.0.0.1 POST /Echo/missing 404 UNIMPLEMENTED", "r3", ""),
    ]
    assert (response.headers[key], records[0].method) == (response.json()[key], "Echo.seen")


@posix
@pytest.mark.slow
def test_the_command_runs_client_middleware_whose_records_have_the_request_id():
    prelude = "import logging, rpcnet\nnote = rpcnet.hook(lambda call: logging.warning('calling %s', call.method))"
    options = ("--client-middleware=__main__:note", "--access-log", "--log-metadata=x-request-id")
    with store_node() as (_, node), gateway(node, *options, prelude=prelude, stderr=subprocess.PIPE) as (process, url):
        with client_of(url) as http:
            http.post("/Store/history", json={}, headers={"x-request-id": "r1"}).raise_for_status()
        process.terminate()
        log = process.stderr.read()
    assert "WARNING root: calling Store.history [x_request_id=r1]" in log
    assert re.search(r"INFO rpcnet.access: 127.0.0.1 POST /Store/history 200 OK \S+ ms \[x_request_id=r1\]", log)
