"""The HTTP gateway as an ASGI application, in front of real nodes."""

from __future__ import annotations

import asyncio
import base64
import datetime as dt
import functools
import gzip
import hashlib
import json
import logging
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import attrs
import httpx
import pytest
from _store import BLOCK, Store, Types
from fastapi import FastAPI
from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

import rpcnet
import rpcnet.ext.asyncio
from _calendars import BERLIN, Taken
from _stepping import PATIENCE, run_program
from rpcnet.ext.gateway import Gateway, GatewayLimits, _catalog, _errors, _lingering, _responses

TOKEN = "0123456789abcdef"
URL = "http://127.0.0.1:8080"
JSON, BYTES, LINES = ({"content-type": f"application/{name}"} for name in ("json", "octet-stream", "x-ndjson"))
EVERYTHING = {
    "number": "NaN",
    "data": "AAE=",
    "id": "12345678-1234-5678-1234-567812345678",
    "day": "2030-01-02",
    "moment": "2030-01-02T03:04:05+00:00",
    "clock": "03:04:05",
    "duration": "PT1H30M",
    "price": "19.99",
    "pair": [2**62, True],
    "counts": {"7": ["a"]},
    "mode": 2,
    "extras": 3,
    "anything": {"a": [1.5, None]},
    "wrapping": ["Box", {"inside": ["Bag", {"inside": None}]}],
}


def in_asyncio(test):
    @functools.wraps(test)
    def run(*args, **kwargs):
        run_program(asyncio.wait_for(test(*args, **kwargs), PATIENCE))

    return run


@pytest.fixture(autouse=True)
def _timers_do_not_depend_on_the_machine(monkeypatch):
    monkeypatch.setattr(_responses, "HEAD_AFTER", PATIENCE)
    monkeypatch.setattr(_responses, "KEEP_ALIVE_INTERVAL", PATIENCE)
    monkeypatch.setattr(_errors, "WRITE_TIMEOUT", PATIENCE)


def node_of(*services, seeds=()):
    return rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=services, seeds=seeds)


def client_of(app, address="127.0.0.1"):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(address, 1234)), base_url=URL)


@attrs.frozen
class Site:
    gateway: Gateway
    http: httpx.AsyncClient
    store: Store
    node: rpcnet.Node

    async def call(self, path: str, /, **arguments) -> Any:
        response = await self.http.post(path, json=arguments)
        assert (response.status_code, response.headers["content-type"]) == (200, "application/json"), response.text
        return response.json()


@asynccontextmanager
async def site(expose=("Types", "Store"), **options) -> AsyncIterator[Site]:
    gateway, store = Gateway(expose, **options), Store()
    async with node_of(Types(), store) as node, gateway.serving(node.client), client_of(gateway) as http:
        yield Site(gateway, http, store, node)


def error_of(response: httpx.Response) -> tuple[int, str, str]:
    assert response.headers["content-type"] == "application/json"
    return response.status_code, response.json()["code"], response.json()["message"]


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 - the condition changes in Trio
        await asyncio.sleep(0.005)


class Connection:
    """One request, whose client sends and reads only when the test says so."""

    def __init__(self, gateway: Gateway, target: str, headers=JSON, body: bytes | None = b"{}") -> None:
        path, _, query = target.partition("?")
        scope = {"type": "http", "method": "POST", "path": path, "query_string": query.encode()}
        scope["headers"] = [(name.encode(), value.encode()) for name, value in {"host": "localhost", **headers}.items()]
        self.incoming, self.outgoing = asyncio.Queue(1), asyncio.Queue(1)
        if body is not None:
            self.incoming.put_nowait({"type": "http.request", "body": body})
        self.task = asyncio.create_task(gateway({**scope, "client": ("::1", 1)}, self.incoming.get, self.outgoing.put))

    async def write(self, block: bytes, *, more=True) -> None:
        await self.incoming.put({"type": "http.request", "body": block, "more_body": more})

    async def status(self) -> int:
        return (await self.outgoing.get())["status"]

    async def read(self) -> bytes:
        return (await self.outgoing.get())["body"]

    async def disconnect(self) -> None:
        await self.incoming.put({"type": "http.disconnect"})
        await self.task


# --- values


@pytest.mark.slow
@in_asyncio
async def test_arguments_and_results_are_json():
    async with site() as at:
        assert await at.call("/Types/order", item={"name": "tea", "count": 2.0}) == 5.0
        assert await at.call("/Types/everything", value=EVERYTHING) == EVERYTHING
        assert await at.call("/Types/customer", name="Ann") == {"name": "Ann", "country": "FR"}
        assert await at.call("/Types/unwrap", wrapping=["Box", {"inside": None}]) is None
        assert (await at.http.post("/Store/history", headers=JSON)).json() == []


@rpcnet.service
class Agenda:
    @rpcnet.rpc
    async def in_berlin(self, moment: dt.datetime) -> dict[str, dt.datetime]:
        return {"start": moment.astimezone(BERLIN)}

    @rpcnet.rpc(raises=[Taken])
    async def book(self, moment: dt.datetime) -> None:
        raise Taken(moment.astimezone(BERLIN))


@pytest.mark.medium
@in_asyncio
async def test_a_datetime_with_a_zone_is_a_text_with_its_offset():
    gateway, moment, expected = Gateway(["Agenda"]), "2030-10-27T01:30:00Z", "2030-10-27T02:30:00+01:00"
    async with node_of(Agenda()) as node, gateway.serving(node.client), client_of(gateway) as http:
        assert (await http.post("/Agenda/in_berlin", json={"moment": moment})).json() == {"start": expected}
        [detail] = (await http.post("/Agenda/book", json={"moment": moment})).json()["details"]
        assert detail["debug"] == {"until": expected}


@pytest.mark.slow
@in_asyncio
async def test_arrays_are_lists_whose_floats_are_rounded():
    async with site() as at:
        assert await at.call("/Types/vector", values=[[0.5, 1 + 1e-12]]) == [[0.5, 1.0]]
        assert await at.call("/Types/vector", values=["NaN", 1 + 1e-12]) == ["NaN", 1.0]
        assert await at.call("/Types/vector", values=[0.25] * 12_000) == [0.25] * 12_000  # in threads


def nested(depth: int) -> bytes:
    return b'{"wrapping":' + b'{"inside":' * depth + b"7" + b"}" * (depth + 1)


def with_keys(keys) -> bytes:
    return json.dumps({"value": {**EVERYTHING, "counts": {str(key): [] for key in keys}}}).encode()


INVALID = [
    ("everything", with_keys(["1", "1.0"]), "value.counts['1.0']: is the same key"),
    ("order", b"{", "not valid JSON"),
    ("order", b'"\xff"', "not UTF-8"),
    ("order", b"[]", "must be a JSON object"),
    ("order", b"{}", "item: is missing: Item"),
    ("order", b'{"item": {}, "item": {}}', "a key twice"),
    ("order", b'{"item": {"name": 7}}', "item.name: expected str, got 7"),
    ("order", b'{"item": {"name": "", "size": "xl"}}', 'item.size: expected Size, one of "s", "l"'),
    ("order", b'{"item": {"name": "\\ud800"}}', "item: cannot be sent"),
    ("order", b'{"item": {"name": "", "count": 1e99999999999999999999}}', "exponent"),
    ("order", b'{"item": {"name": "", "count": 1' + b"0" * 5000 + b"}}", "not valid JSON"),
    ("order", b'{"item": {"name": "", "count": 1e999999999}}', "item.count: expected int"),
    ("order", b'{"item": {"name": "", "count": 1e-999999999}}', "item.count: expected int"),
    ("order", b'{"colour": 1}', "has no parameter 'colour'"),
    ("order?note=a", b"{}", "belong in the body"),
    ("greet", b'{"customer": {"name": "much too long"}}', "customer.name"),
    ("gaps", '{"first": "é"}'.encode(), "first: expected bytes in base64"),
    ("vector", b'{"values": [1e300]}', "values: expected array[float32]"),
    ("vector", b'{"values": ["' + b"1" * 100_000 + b'"' + b",1" * 100_000 + b"]}", "values: expected array"),
    ("points", b'{"rows": [[1, 2, 3]]}', "shape (*, 2)"),
    ("points", b'{"rows": [[1.5, 2]]}', "rows: expected array"),
    ("unwrap", nested(31), "wrapping: an object does not fit"),  # 2**31 attempts, if none were remembered
    ("unwrap", nested(32), "the limit is 32 levels"),
    ("unwrap", b"[" * 500_000, "the limit is 32 levels"),
]


@pytest.mark.slow
@in_asyncio
async def test_invalid_arguments_get_an_error_that_names_the_field_or_the_limit():
    async with site() as at:
        for method, body, text in INVALID:
            status, code, message = error_of(await at.http.post(f"/Types/{method}", content=body, headers=JSON))
            assert (status, code) == (400, "invalid_argument"), message
            assert text in message


@pytest.mark.slow
@in_asyncio
async def test_numbers_that_were_chosen_to_have_one_hash_are_rejected():
    numbers = [number * sys.hash_info.modulus for number in range(300)]
    async with site() as at:
        assert await at.call("/Store/distinct", numbers=[*numbers[:200], *range(1, 301)]) == 500
        as_set = await at.http.post("/Store/distinct", json={"numbers": numbers})
        as_dict = await at.http.post("/Types/everything", content=with_keys(numbers), headers=JSON)
        in_groups = [number + offset for offset in range(8) for number in numbers[:250]]
        as_groups = await at.http.post("/Types/everything", content=with_keys(in_groups), headers=JSON)
    assert error_of(as_groups)[2] == "value.counts: the hashes of its keys or elements collide too often"
    assert error_of(as_set)[2] == "numbers: more than 256 of its keys or elements have the same hash"
    assert error_of(as_dict)[2] == "value.counts: more than 256 of its keys or elements have the same hash"


@in_asyncio
async def test_the_size_of_a_body_is_limited_however_it_is_sent():
    async def pieces():
        while True:
            yield b" " * 60

    async with site(limits=GatewayLimits(max_body_bytes=100)) as at:
        post = functools.partial(at.http.post, "/Store/history")
        packed = {**JSON, "content-encoding": "gzip"}
        assert (await post(content=b"{}".ljust(100), headers=JSON)).status_code == 200
        assert (await post(content=gzip.compress(b"{}".ljust(100)), headers=packed)).status_code == 200
        for content, headers in [(b"{}".ljust(101), JSON), (pieces(), JSON), (gzip.compress(b" " * 9999), packed)]:
            status, code, message = error_of(await post(content=content, headers=headers))
            assert (status, code) == (413, "resource_exhausted")
            assert "limit of 100 bytes" in message
        first, second = gzip.compress(b"{".ljust(50)), gzip.compress(b"}".ljust(50))
        assert (await post(content=first + second, headers=packed)).status_code == 200
        assert (await post(content=first + second + gzip.compress(b" "), headers=packed)).status_code == 413
        for content in (b"{}", gzip.compress(b"{}")[:-1], first + second[:-1], gzip.compress(b"{}") + b"junk"):
            assert error_of(await post(content=content, headers=packed))[2] == "the body is not valid gzip"
        assert (await post(headers={**JSON, "content-encoding": "br"})).headers["accept-encoding"] == "gzip, identity"
        assert (await post(headers={**JSON, "connect-protocol-version": "2"})).status_code == 400


# --- errors


@pytest.mark.medium
@in_asyncio
async def test_a_declared_error_has_its_fields_as_a_detail():
    async with site() as at:
        response = await at.http.post("/Types/order", json={"item": {"name": "tea", "count": 11}})
    assert error_of(response) == (400, "failed_precondition", "SoldOut(left=10)")
    [detail] = response.json()["details"]
    assert (detail["type"], detail["debug"]) == ("Types.SoldOut", {"left": 10})
    assert json.loads(base64.b64decode(detail["value"] + "==")) == {"left": 10}


PUBLIC = {"INVALID_ARGUMENT": 400, "NOT_FOUND": 404, "ALREADY_EXISTS": 409, "FAILED_PRECONDITION": 400}
PUBLIC |= {"ABORTED": 409, "OUT_OF_RANGE": 400}
HIDDEN = {"CANCELLED": 499, "UNKNOWN": 500, "DEADLINE_EXCEEDED": 504, "PERMISSION_DENIED": 403, "UNIMPLEMENTED": 501}
HIDDEN |= {"RESOURCE_EXHAUSTED": 429, "INTERNAL": 500, "UNAVAILABLE": 503, "DATA_LOSS": 500, "UNAUTHENTICATED": 401}


@pytest.mark.medium
@in_asyncio
async def test_only_messages_about_the_request_reach_the_client(caplog):
    caplog.set_level(logging.INFO, "rpcnet.gateway")
    async with site() as at:
        for name, expected in (PUBLIC | HIDDEN).items():
            status, code, message = error_of(await at.http.post("/Store/fail", json={"status": name}))
            assert (status, code) == (expected, name.lower().replace("ll", "l"))
            assert ("10.1.2.3" in message) is (name in PUBLIC)
        bug = error_of(await at.http.post("/Store/fail", json={"status": "bug"}))
        assert bug[:2] == (500, "internal")
        assert bug[2].startswith("internal error [call ")
        assert error_of(await at.http.post("/Store/fail_further_on", json={})) == (404, "not_found", "not found")
        assert error_of(await at.http.post("/Store/guarded", json={}))[2] == "permission denied"
    assert "secret-role" in caplog.text


@pytest.mark.parametrize(("length", "kept"), [(8192, 8192), (9000, 8192)])
def test_the_message_of_an_error_has_the_same_limit_as_in_a_call(length, kept):
    error = _errors.public_error(rpcnet.InvalidArgument("x" * length), "/Store/fail")
    assert json.loads(error.body)["message"] == "x" * kept


@pytest.mark.medium
@in_asyncio
async def test_a_rejected_call_of_a_handler_does_not_reveal_its_method(caplog):
    caplog.set_level(logging.INFO, "rpcnet.gateway")
    async with site(["Store.call_wrongly"]) as at:
        for mistake, method in [("argument", "Store.fail"), ("constraint", "Types.greet"), ("item", "Store.upload")]:
            response = await at.http.post("/Store/call_wrongly", json={"mistake": mistake})
            assert error_of(response) == (400, "invalid_argument", "invalid argument")
            assert method in caplog.text


@pytest.mark.medium
@in_asyncio
async def test_a_bug_in_the_gateway_is_logged_but_not_shown(monkeypatch, caplog):
    monkeypatch.setattr(_catalog.Method, "is_large", lambda *_: {}["a secret"])
    async with site() as at:
        assert error_of(await at.http.post("/Store/history", json={})) == (500, "internal", "internal error")
    assert "Traceback" in caplog.text


@pytest.mark.medium
@in_asyncio
async def test_a_message_above_the_limit_of_the_nodes_is_no_overload(caplog):
    config, gateway = rpcnet.RpcConfig(max_message_bytes=BLOCK // 2, lane_limit_bytes=1024), Gateway(["Store", "Types"])
    async with (
        rpcnet.ext.asyncio.Node(
            bind="127.0.0.1:0", services=[store := Store()], config=rpcnet.NodeConfig(rpc=config)
        ) as node,
        rpcnet.ext.asyncio.connect_cluster([node.address]) as cluster,
        gateway.serving(cluster),
        client_of(gateway) as http,
    ):
        store.log.append("a" * BLOCK)
        for path, arguments, status, what in [
            ("/Store/history", {}, 500, "result"),
            ("/Store/download", {"count": 1}, 500, "result"),
            ("/Store/echo", {"item": {"name": "a" * BLOCK}}, 413, "request"),
        ]:
            message = f"the {what} is larger than the service's limit max_message_bytes"
            assert error_of(await http.post(path, json=arguments)) == (status, "resource_exhausted", message)
            assert f"{path!r} failed with ResourceExhausted" in caplog.text


# --- access


@pytest.mark.medium
@in_asyncio
async def test_only_what_is_exposed_can_be_called_or_seen():
    async with site(["Types.order", "rpcnet", "Types.missing"]) as at:
        paths = ["/Types/greet", "/Store/history", "/Types/missing", "/Nothing/at_all", "/Types/order/", "/", "/Types"]
        paths += ["/rpcnet.Admin/info", "/rpcnet/Admin.info", "/rpcnet.Reflection/services", "/Types.order/order"]
        answers = {error_of(await at.http.post(path, json={})) for path in paths}
        assert answers == {(404, "unimplemented", "there is no such method; /openapi.json lists the methods")}
        document = await at.http.get("/openapi.json")
        assert list(document.json()["paths"]) == ["/Types/order"]
        assert "Customer" not in document.text
        assert (await at.http.get("/Types/order")).headers["allow"] == "POST"
        assert (await at.http.post("/openapi.json")).status_code == 405


@pytest.mark.quick
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"expose": []}, "at least one"),
        ({"expose": "Store"}, "must be a list"),
        ({"expose": ["rpcnet.Admin"]}, "built-in services cannot"),
        ({"expose": ["*"]}, "write 'Service'"),
        ({"expose": [Store]}, "write 'Service'"),
        ({"token": ""}, "at least 16"),
        ({"no_token": "false"}, "True or False"),
        ({"token": TOKEN, "no_token": True}, "also told to have none"),
        ({"token": TOKEN, "headers": ["Authorization"]}, "services must not get"),
        *[
            ({"origins": [one]}, "as browsers do")
            for one in ("*", "null", "https://a.example/", "https://a.example:443")
        ],
        ({"hosts": ["a.example:80"]}, "without a port"),
        ({"headers": "x-id"}, "must be a list"),
    ],
)
def test_unsafe_settings_are_rejected(options, text):
    with pytest.raises(rpcnet.ConfigError, match=text):
        Gateway(**{"expose": ["Store"], **options})


@pytest.mark.quick
@pytest.mark.parametrize(
    "limit", [{"max_depth": 0}, {"max_requests": 1.5}, {"timeout": float("nan")}, {"timeout": "1"}]
)
def test_a_limit_must_be_a_positive_number(limit):
    with pytest.raises(rpcnet.ConfigError, match="number above 0"):
        GatewayLimits(**limit)


@pytest.mark.medium
@in_asyncio
async def test_with_a_token_every_request_needs_it():
    async with site(token=TOKEN) as at, client_of(at.gateway, "192.0.2.1") as remote:
        for value in (
            "",
            "Bearer",
            f"Bearer {TOKEN}0",
            f"Bearer {TOKEN[:-1]}",
            f"Basic {TOKEN}",
            TOKEN,
            b"Bearer \xff",
        ):
            for path in ("/Store/wait", "/Nothing/at_all", "/openapi.json"):
                response = await remote.post(path, json={}, headers={"authorization": value})
                assert (response.status_code, response.headers["www-authenticate"]) == (401, "Bearer")
        assert (await at.http.get("/openapi.json")).status_code == 401
        remote.headers.update({"authorization": f"bearer {TOKEN}", "host": "any.example"})
        assert (await remote.post("/Store/history", json={})).json() == []
        assert (await remote.get("/openapi.json")).json()["security"] == [{"token": []}]


@pytest.mark.quick
@pytest.mark.parametrize("no_token", [False, True])
@in_asyncio
async def test_without_a_token_other_machines_need_an_explicit_setting(no_token):
    gateway = Gateway(["Store"], no_token=no_token)
    for address, is_local in [("192.0.2.1", False), ("localhost", False), ("::1", True), ("::ffff:127.0.0.1", True)]:
        async with client_of(gateway, address) as http:
            assert (await http.get("/")).status_code == (404 if is_local or no_token else 403)


@pytest.mark.parametrize(("options", "status"), [({}, 403), ({"no_token": True}, 404), ({"token": TOKEN}, 404)])
@in_asyncio
async def test_the_clients_of_a_proxy_on_this_machine_are_not_local(options, status):
    trusting = ProxyHeadersMiddleware(Gateway(["Store"], **options), "*")  # it takes the address from the header
    async with client_of(trusting) as http:
        http.headers["authorization"] = f"Bearer {TOKEN}"
        assert (await http.get("/")).status_code == 404
        for name in ("Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-IP", "Via"):
            assert (await http.get("/", headers={name: "127.0.0.1"})).status_code == status


@pytest.mark.parametrize("no_token", [False, True])
@in_asyncio
async def test_a_name_that_was_pointed_at_the_gateway_is_rejected(no_token):
    async with client_of(Gateway(["Store"], hosts=["API.example"], no_token=no_token)) as http:
        for host in ("localhost", "LOCALHOST:1", "127.0.0.1:8080", "[::1]:8080", "api.example:443"):
            assert (await http.get("/", headers={"host": host})).status_code == 404
        for host in ("evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "a@localhost", "", "[::1"):
            assert (await http.get("/", headers={"host": host, "origin": f"http://{host}"})).status_code == 403


@in_asyncio
async def test_a_second_header_cannot_hide_the_first_or_be_hidden_by_it():
    async with client_of(Gateway(["Store"])) as http:
        for name, good, bad in [("host", "localhost", "evil.example"), ("origin", URL, "https://evil.example")]:
            assert (await http.get("/", headers={name: good})).status_code == 404
            for values in ((good, bad), (bad, good)):
                assert (await http.get("/", headers=[(name, value) for value in values])).status_code == 403


@pytest.mark.slow
@in_asyncio
async def test_pages_of_other_origins_must_be_listed():
    listed, token = "https://app.example", {"authorization": f"Bearer {TOKEN}"}
    asks = {
        "access-control-request-method": "POST",
        "access-control-request-headers": "content-type,authorization,x-id",
    }
    async with site(origins=[listed], token=TOKEN, headers=["X-Id"]) as at:
        for origin in ("https://evil.example", "null", "http://app.example", "http://127.0.0.1:8081"):
            for response in (
                await at.http.post("/Store/wait", json={}, headers={"origin": origin, **token}),
                await at.http.options("/Store/wait", headers={"origin": origin, **asks}),
            ):
                assert response.status_code == 403
                assert "access-control-allow-origin" not in response.headers
        for status, response in (
            (200, await at.http.options("/Store/history", headers={"origin": listed, **asks})),
            (200, await at.http.post("/Store/history", json={}, headers={"origin": listed, **token})),
            (401, await at.http.post("/Store/history", json={}, headers={"origin": listed})),
        ):
            assert (response.status_code, response.headers["access-control-allow-origin"]) == (status, listed)
            assert response.headers["x-content-type-options"] == "nosniff"
            assert "access-control-allow-credentials" not in response.headers
        assert (await at.http.post("/Store/history", json={}, headers={"origin": URL, **token})).json() == []


@pytest.mark.medium
@in_asyncio
async def test_no_content_type_of_a_form_is_accepted():
    kinds = ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data", "text/plain;application/json"]
    kinds += ["application/json;charset=utf-16", "application/json;,text/plain", "application/proto"]
    async with site() as at:
        for path in ("/Store/wait", "/Store/ignore", "/Store/totals"):
            for headers in ({}, *({"content-type": kind} for kind in kinds)):
                assert (await at.http.post(path, content=b"{}", headers=headers)).status_code == 415
        for charset in ("UTF-8", '"utf-8"', "utf8", "US-ASCII", "ascii"):
            usual = {"content-type": f"Application/JSON; charset={charset}"}
            assert (await at.http.post("/Store/history", headers=usual, content=b"\xef\xbb\xbf{}")).json() == []
        latin = {"content-type": "application/json; charset=iso-8859-1"}
        assert error_of(await at.http.post("/Store/history", headers=latin))[2].endswith("in UTF-8")


@pytest.mark.slow
@in_asyncio
async def test_only_listed_headers_become_metadata():
    sent = [("X-Id", "1"), ("x-id", "2"), ("x-user", "root"), ("cookie", "a=b")]
    async with site(headers=["X-ID", "traceparent"]) as at:
        assert (await at.http.post("/Store/about", json={}, headers=sent)).json()["metadata"] == {"x-id": "1, 2"}
        assert (await at.call("/Store/about"))["metadata"] == {}
        assert (await at.http.post("/Store/about", json={}, headers={"x-id": "1" * 9000})).status_code == 431


# --- time


@pytest.mark.medium
@in_asyncio
async def test_a_client_can_shorten_the_deadline_but_not_extend_it():
    async with site(limits=GatewayLimits(timeout=5000)) as at:

        async def post(path, milliseconds):
            return await at.http.post(path, json={}, headers={"connect-timeout-ms": milliseconds})

        assert 4000 < (await at.call("/Store/about"))["seconds"] <= 5001
        assert 4000 < (await post("/Store/about", "9999999999")).json()["seconds"] <= 5001
        assert 1000 < (await post("/Store/about", "2000000")).json()["seconds"] <= 2001
        for short in ("0", "30"):
            assert error_of(await post("/Store/wait", short))[:2] == (504, "deadline_exceeded")
        for invalid in ("-1", "1.5", "1" * 11, ""):
            assert "Connect-Timeout-Ms" in error_of(await post("/Store/about", invalid))[2]


@pytest.mark.medium
@in_asyncio
async def test_a_deadline_that_the_gateway_has_set_names_its_limit():
    async with site(limits=GatewayLimits(timeout=0.05, stream_timeout=0.25)) as at:
        for path, arguments, milliseconds, cause in [
            ("/Store/wait", {}, "9000", ": the gateway's timeout is 0.05 s"),
            ("/Store/wait", {}, "10", ""),
        ]:
            response = await at.http.post(path, json=arguments, headers={"connect-timeout-ms": milliseconds})
            assert error_of(response) == (504, "deadline_exceeded", f"the deadline has passed{cause}")
        await at.http.get("/openapi.json")  # until a method is known to have streams, the shorter limit applies
        response = await at.http.post("/Store/news", json={"count": 0, "then": "wait"})
        assert error_of(response)[2] == "the deadline has passed: the gateway's stream_timeout is 0.25 s"


@pytest.mark.slow
@pytest.mark.parametrize("end", ["body", "disconnect", "LINGER_TIMEOUT", "_SILENCE_TIMEOUT"])
@in_asyncio
async def test_a_refusal_is_sent_at_once_but_ends_only_with_its_upload_or_a_time_limit(end, monkeypatch):
    for name in ("LINGER_TIMEOUT", "_SILENCE_TIMEOUT"):
        monkeypatch.setattr(_lingering, name, 0.05 if name == end else 3600)
    async with site(limits=GatewayLimits(max_requests=1)) as at:
        headers = {**BYTES, "connection": "close", "transfer-encoding": "chunked"}
        connection = Connection(at.gateway, "/Store/refuse", headers, None)
        assert await connection.status() == 409
        assert (await connection.outgoing.get())["more_body"]
        await at.call("/Store/history")  # it holds no place
        if end == "body":
            for more in (True, True, False):
                await connection.write(b"a", more=more)
        await (connection.disconnect() if end == "disconnect" else connection.task)
        assert not (await connection.outgoing.get()).get("more_body")


@pytest.mark.slow
@in_asyncio
async def test_a_client_that_disconnects_within_its_body_causes_no_call():
    async with site(limits=GatewayLimits(timeout=3600)) as at:
        await at.call("/Store/history")
        connection = Connection(at.gateway, "/Store/wait", body=None)
        await connection.write(b"{}")
        await connection.disconnect()
        assert (await at.call("/Store/history"), connection.task.cancelling()) == ([], 0)


@pytest.mark.slow
@in_asyncio
async def test_the_end_of_a_drain_cancels_the_calls_and_tells_their_clients():
    async with site(limits=GatewayLimits(timeout=3600)) as at:
        call = asyncio.create_task(at.http.post("/Store/wait", json={}))
        await until(lambda: at.store.log)
        at.gateway.cancel_requests()
        assert error_of(await call) == (503, "unavailable", "the gateway is shutting down")
        await until(lambda: at.store.log == ["waiting", "cancelled"])


@pytest.mark.slow
@in_asyncio
async def test_a_body_that_never_ends_runs_into_the_time_limit():
    async with site(limits=GatewayLimits(timeout=0.05, stream_timeout=0.05)) as at:
        for target, headers in [("/Store/history", JSON), ("/Store/upload?name=a", BYTES)]:
            connection = Connection(at.gateway, target, headers, None)
            assert await connection.status() == 504
            await connection.task


@pytest.mark.medium
@pytest.mark.parametrize(
    ("path", "body"),
    [("wait", {}), ("news", {"count": 1, "then": "wait"}), ("download", {"count": 0, "then": "wait"})],
)
@in_asyncio
async def test_a_client_that_disconnects_cancels_its_call_and_frees_its_place(path, body):
    async with site(limits=GatewayLimits(max_requests=1, timeout=3600)) as at:
        connection = Connection(at.gateway, f"/Store/{path}", body=json.dumps(body).encode())
        await until(lambda: at.store.log == ["waiting"])
        assert "limit of 1 requests" in error_of(await at.http.post("/Store/history", json={}))[2]
        await connection.disconnect()
        await until(lambda: at.store.log == ["waiting", "cancelled"])
        await at.call("/Store/history")


# --- streams


@pytest.mark.slow
@in_asyncio
async def test_results_are_events_and_the_last_one_says_how_they_ended():
    async with site() as at:

        async def news(count, then):
            return await at.http.post("/Store/news", json={"count": count, "then": then})

        complete = await news(2, "end")
        assert complete.headers["content-type"] == "text/event-stream"
        assert complete.text == "data: 0\n\ndata: 1\n\nevent: end\ndata: {}\n\n"
        assert (await news(0, "end")).text == "event: end\ndata: {}\n\n"
        error = '{"code":"out_of_range","message":"no more"}'
        assert (await news(1, "fail")).text == f"data: 0\n\nevent: error\ndata: {error}\n\n"
        assert error_of(await news(0, "fail")) == (400, "out_of_range", "no more")
        assert len((await at.http.post("/Types/countdown", json={"start": 1})).text.splitlines()) == 5


@pytest.mark.medium
@in_asyncio
async def test_a_silent_stream_starts_and_stays_open(monkeypatch):
    monkeypatch.setattr(_responses, "HEAD_AFTER", 0.01)
    monkeypatch.setattr(_responses, "KEEP_ALIVE_INTERVAL", 0.01)
    async with site() as at:
        connection = Connection(at.gateway, "/Store/totals?start=10", LINES, None)
        assert await connection.status() == 200
        assert [await connection.read() for _ in range(3)] == [b":\n\n"] * 3
        await connection.write(b'{"name": "a"}\n')
        while (event := await connection.read()) == b":\n\n":
            pass
        assert event == b"data: 11\n\n"
        await connection.disconnect()


@pytest.mark.medium
@in_asyncio
async def test_bytes_are_plain_bodies():
    data = b"\0" * BLOCK + b"\1" * BLOCK
    async with site() as at:
        response = await at.http.post("/Store/download", json={"count": 2})
        assert (response.headers["content-type"], response.content) == ("application/octet-stream", data)
        assert (await at.http.post("/Store/download", json={"count": 0})).content == b""
        assert (await at.http.post("/Store/download", json={"count": 0, "then": "fail"})).status_code == 400
        with pytest.raises(_errors.ResponseAborted, match="no more"):
            await at.http.post("/Store/download", json={"count": 1, "then": "fail"})
        response = await at.http.post('/Store/upload?name="7"&day=2030-01-02', content=data, headers=BYTES)
        assert response.json() == ['"7"', "2030-01-02", hashlib.sha256(data).hexdigest()]
        for query, text in [
            ("", "name: is missing"),
            ("name=a&name=b", "name: is given twice"),
            ("name=%ff", "not UTF-8"),
            ("name=a&day=soon", "day: expected date"),
            ("name=a&day=" + "[" * 33 + "]" * 33, "32 levels"),
        ]:
            assert text in error_of(await at.http.post(f"/Store/upload?{query}", headers=BYTES))[2]


@pytest.mark.medium
@pytest.mark.parametrize("end", ["disconnect", "limit"])
@in_asyncio
async def test_an_upload_that_is_cut_off_does_not_look_complete(end):
    async with site(limits=GatewayLimits(max_upload_bytes=10)) as at:
        connection = Connection(at.gateway, "/Store/upload?name=a", BYTES, None)
        await connection.write(b"12345")
        await until(lambda: at.store.log)
        if end == "limit":
            await connection.write(b"678901", more=False)
            assert await connection.status() == 413
        await (connection.task if end == "limit" else connection.disconnect())
        await until(lambda: len(at.store.log) == 2)
        assert at.store.log == ["receiving", "broken"]


@pytest.mark.medium
@in_asyncio
async def test_other_requests_are_json_lines():
    async def pieces(*blocks):
        for block in blocks:
            yield block

    async with site(limits=GatewayLimits(max_body_bytes=40)) as at:
        post = functools.partial(at.http.post, "/Store/totals", headers=LINES)
        response = await post(content=pieces(b'{"name": "a"}\r\n\n{"na', b'me": "b", "count": 2}'))
        assert response.text == "data: 1\n\ndata: 3\n\nevent: end\ndata: {}\n\n"
        assert error_of(await post(content=b'\n{"name": 1}'))[2] == "line 2: name: expected str, got 1"
        for blocks in ([b" " * 30, b" " * 30], [b" " * 41 + b"\n"]):
            assert error_of(await post(content=pieces(*blocks)))[2] == "a line is larger than the limit of 40 bytes"


@pytest.mark.medium
@in_asyncio
async def test_a_stream_of_lines_has_the_limits_of_a_body_and_of_an_upload():
    async def lines():
        while True:
            yield b"\n" * 30

    async with site(limits=GatewayLimits(max_upload_bytes=100, max_depth=2)) as at:
        post = functools.partial(at.http.post, "/Store/totals")
        for content in (b"\n" * 101, lines()):
            assert error_of(await post(content=content, headers=LINES))[2].endswith("limit of 100 bytes")
        assert "the limit is 2 levels" in error_of(await post(content=b"[[[1]]]", headers=LINES))[2]
        assert (await post(content=b"", headers={**LINES, "content-encoding": "gzip"})).status_code == 415


@pytest.mark.slow
@in_asyncio
async def test_many_lines_in_one_block_keep_their_order_and_their_numbers():
    lines = b"".join(b'{"name": "a", "count": %d}\n' % number for number in range(600))
    async with site() as at:
        post = functools.partial(at.http.post, "/Store/totals", headers=LINES)
        totals = "".join(f"data: {number * (number + 1) // 2}\n\n" for number in range(601))
        long = b'{"name": "%b", "count": 600}' % (b"a" * 40_000)  # in a thread
        assert (await post(content=lines + long)).text == f"{totals}event: end\ndata: {{}}\n\n"
        for _ in range(8):  # the error races with the results, which must never end as if they were complete
            text = (await post(content=lines + b"\n{\n" + lines)).text
            assert ("line 602: not valid JSON" in text, "event: end" in text) == (True, False)


async def settled(at: Site, count: Callable[[], int]) -> int:
    """Return a count once it has stayed the same during several other calls."""
    before = -1
    while before != count():
        before = count()
        for _ in range(20):
            await at.call("/Store/history")
    return before


@pytest.mark.slow
@in_asyncio
async def test_a_slow_side_slows_down_the_other_one():
    async with site() as at:
        download = Connection(at.gateway, "/Store/download", body=b'{"count": 2000}')
        assert await download.status() == 200
        assert await settled(at, lambda: at.store.blocks_sent) < 1000
        await download.disconnect()

        upload, written = Connection(at.gateway, "/Store/ignore", BYTES, None), []

        async def write():
            for number in range(2000):
                await upload.write(bytes(BLOCK))
                written.append(number)

        writer = asyncio.create_task(write())
        await until(lambda: len(written) > 4)
        assert await settled(at, lambda: len(written)) < 1000
        writer.cancel()
        upload.task.cancel()
        await asyncio.wait([writer, upload.task])


@pytest.mark.medium
@in_asyncio
async def test_a_client_that_does_not_read_an_error_is_cut_off(monkeypatch):
    monkeypatch.setattr(_errors, "WRITE_TIMEOUT", 0.01)
    async with site() as at:
        events = Connection(at.gateway, "/Store/news", body=b'{"count": 1, "then": "fail"}')
        assert await events.status() == 200
        others = [Connection(at.gateway, "/"), Connection(at.gateway, "/", {"origin": "null"})]
        for connection in (events, *others):
            with pytest.raises(_errors.ResponseAborted):
                await connection.task


@pytest.mark.medium
@in_asyncio
async def test_comments_between_events_lose_no_value(monkeypatch):
    monkeypatch.setattr(_responses, "HEAD_AFTER", 0)
    monkeypatch.setattr(_responses, "KEEP_ALIVE_INTERVAL", 0)

    async def lines():
        for _ in range(50):
            await asyncio.sleep(0)
            yield b'{"name": "a"}\n'

    async with site() as at:
        text = (await at.http.post("/Store/totals", content=lines(), headers=LINES)).text
    assert ":\n\n" in text
    assert text.replace(":\n\n", "") == "".join(f"data: {n}\n\n" for n in range(1, 51)) + "event: end\ndata: {}\n\n"


# --- versions


@attrs.frozen
class OldReceipt:
    total: int


@rpcnet.service(name="Till")
class OldTill:
    @rpcnet.rpc
    async def pay(self, cents: int) -> OldReceipt:
        return OldReceipt(cents)

    @rpcnet.rpc
    async def old(self) -> str:
        return "old"


@rpcnet.service(name="Till", version=2)
class NewTill:
    @rpcnet.rpc
    async def pay(self, amount: str) -> str:
        return amount

    @rpcnet.rpc
    async def new(self) -> str:
        return "new"


@pytest.mark.slow
@in_asyncio
async def test_the_gateway_follows_an_upgrade():
    async with site(["Till"]) as at:

        async def methods(count):
            await until(lambda: sum("Till" in one.services for one in at.node.registry.alive()) == count)
            paths = (await at.http.get("/openapi.json")).json()["paths"]
            return [path["post"]["summary"].partition(" ->")[0] for path in paths.values()]

        assert error_of(await at.http.post("/Till/pay", json={})) == (503, "unavailable", "the service is unavailable")
        assert await methods(0) == []
        async with node_of(OldTill(), seeds=[at.node.address]):
            assert await methods(1) == ["old()", "pay(cents: int)"]
            async with node_of(NewTill(), seeds=[at.node.address]):
                await until(lambda: sum("Till" in one.services for one in at.node.registry.alive()) == 2)
                assert await at.call("/Till/new") == "new"
                assert await methods(2) == ["new()", "old()", "pay(amount: str)"]
                for _ in range(5):
                    assert await at.call("/Till/pay", cents=5) == {"total": 5}
                    assert await at.call("/Till/pay", amount="5") == "5"
                assert error_of(await at.http.post("/Till/pay", json={}))[2] == "amount: is missing: str"
            assert await methods(1) == ["old()", "pay(cents: int)"]
        assert await methods(0) == ["old()", "pay(cents: int)"]
        assert (await at.http.post("/Till/pay", json={"cents": 5})).status_code == 503


@pytest.mark.medium
@in_asyncio
async def test_a_worker_that_describes_another_service_is_asked_again(monkeypatch, caplog):
    read = _catalog.read_service
    monkeypatch.setattr(_catalog, "_RETRY_INTERVAL", 0)
    monkeypatch.setattr(_catalog, "read_service", lambda data: attrs.evolve(read(data), name="rpcnet.Admin"))
    async with site() as at:
        assert (await at.http.post("/Store/history", json={})).status_code == 503
        assert "describes another service" in caplog.text
        monkeypatch.setattr(_catalog, "read_service", read)
        assert await at.call("/Store/history") == []


# --- as an application


@pytest.mark.medium
@in_asyncio
async def test_it_can_be_mounted_in_fastapi():
    gateway, app = Gateway(["Types.order"]), FastAPI()
    app.mount("/rpc", gateway)
    order = {"item": {"name": "tea"}}
    async with node_of(Types()) as node, client_of(app) as http:
        async with rpcnet.ext.asyncio.connect_cluster([node.address]) as cluster, gateway.serving(cluster):
            assert (await http.post("/rpc/Types/order", json=order)).json() == 2.5
            assert (await http.get("/rpc/openapi.json")).json()["servers"] == [{"url": "/rpc"}]
            with pytest.raises(RuntimeError, match="already serving"):
                await gateway.serving(cluster).__aenter__()
        assert (await http.post("/rpc/Types/order", json=order)).status_code == 503


@in_asyncio
async def test_websockets_are_refused():
    sent = asyncio.Queue()
    await Gateway(["Store"])({"type": "websocket"}, sent.get, sent.put)
    assert sent.get_nowait() == {"type": "websocket.close"}


@pytest.mark.medium
@in_asyncio
async def test_the_document_describes_the_json_that_is_taken_and_sent():
    jsonschema = pytest.importorskip("jsonschema")
    async with site() as at:
        document = (await at.http.get("/openapi.json")).json()

    def fits(method, value, response=None):
        operation = document["paths"][f"/Types/{method}"]["post"]
        part = operation["requestBody"] if response is None else operation["responses"][response]
        schema = {**part["content"]["application/json"]["schema"], "components": document["components"]}
        return jsonschema.Draft202012Validator(schema).is_valid(value)

    assert fits("everything", {"value": EVERYTHING})
    assert fits("everything", {**EVERYTHING, "newer": 1}, "200")
    wrong = {"newer": 1, "number": "1", "pair": [1], "counts": {"a": []}, "mode": "b", "wrapping": ["Tin", {}]}
    assert [name for name, value in wrong.items() if fits("everything", {"value": {**EVERYTHING, name: value}})] == []
    assert [fits("points", {"rows": rows}) for rows in ([[1, 2]], [[1]], [1, 2], [[1.5, 2]])] == [True, *[False] * 3]
    assert [fits("vector", values, "200") for values in ([[1.5, "NaN"]], ["a"])] == [True, False]
    assert [fits("gaps", given) for given in ({}, {"first": "", "second": 1}, {"second": 1})] == [True, True, True]
    detail = {"type": "Types.SoldOut", "value": "", "debug": {"left": "a"}}
    assert not fits("order", {"code": "aborted", "message": "", "details": [detail]}, "default")
