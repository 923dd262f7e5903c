"""The JSON of the gateway in its two styles: names, unions, queries, OpenAPI, limits, and nodes of other versions."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime as dt
import decimal
import enum
import json
import logging
import math
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import attrs
import cbor2
import jsonschema
import msgspec
import pydantic
import pytest
from _accounts import shown
from _gateway_processes import ENVIRONMENT, posix
from _gateway_processes import client_of as client_at
from _pets import Cat, Dog, Pets
from _sites import LINES, call, client_of, events_of, in_asyncio, in_both_styles, refusal, site
from pydantic import BaseModel, Field
from pydantic.alias_generators import to_camel
from typing_extensions import TypeAliasType

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._json import gateway_codec
from rpcnet.ext.gateway import Gateway
from test_released_api import LAST_RELEASE, ROOT, unpack_release

Nested = TypeAliasType("Nested", "int | list[Nested]")
Rights = enum.Flag("Rights", "READ WRITE")


class Point(NamedTuple):
    x: int
    y: int = 0


class Search(BaseModel, alias_generator=to_camel):
    page_size: int
    pets: list[Cat | Dog] = []
    when: str | dt.date | None = None
    image: bytes = b""
    at: dt.datetime = dt.datetime(2030, 1, 2, tzinfo=dt.UTC)
    point: Point = Point(1)
    limit: float = math.inf

    @pydantic.computed_field
    @property
    def page_count(self) -> int:
        return 1


class Circle(msgspec.Struct, tag=True, rename="camel", omit_defaults=True):
    line_width: Annotated[int, msgspec.Meta(ge=1, description="In pixels.")] = 1
    dashes: list[int] = []
    label: str | msgspec.UnsetType = msgspec.UNSET


class Square(msgspec.Struct, tag=True, array_like=True):
    side: int = 1


class Numbers(BaseModel):
    distinct: set[int] = set()
    names: dict[int, str] = {}


class Timed(BaseModel, ser_json_timedelta="float"):
    took: dt.timedelta


@dataclasses.dataclass
class Odd:
    nested: Nested
    rights: Rights
    price: Annotated[decimal.Decimal, Field(gt=0)]
    mode: Literal["a", 2]
    size: int = dataclasses.field(init=False)

    def __post_init__(self):
        self.size = 2


class _Hidden(rpcnet.ApplicationError):
    size: int


@rpcnet.service
class Catalog:
    @rpcnet.rpc
    async def echo(self, search: Search) -> Search:
        return search

    @rpcnet.rpc
    async def types(self, search: Search) -> list[str]:
        return [type(one).__name__ for one in (search.when, *search.pets)]

    @rpcnet.rpc
    async def tally(self, found: dict[str, list[Search | Cat]], other: dict[str, int]) -> int:
        return len(found)

    @rpcnet.rpc
    async def shapes(self, shapes: list[Circle | Square]) -> list[Circle | Square]:
        return shapes

    @rpcnet.rpc
    async def show(
        self, plain: list[float | int | str] = (), tagged: list[float | int | str | dt.date] = (), data: bytes = b""
    ) -> str:
        return repr([*plain, *tagged, data])

    @rpcnet.rpc
    async def page(self, size: Annotated[int, Field(alias="pageSize", ge=1, description="How many.")] = 10) -> int:
        return size

    @rpcnet.rpc
    async def upload(
        self, pets: AsyncIterator[Cat | Dog], name: str | None, key: int | str | None = 0, cat: Cat | None = None
    ) -> str:
        return repr([name, key, cat and cat.lives, *[pet.kind async for pet in pets]])

    @rpcnet.rpc
    async def count(self, numbers: Numbers) -> int:
        return len(numbers.distinct) + len(numbers.names)

    @rpcnet.rpc
    async def odd(self, odd: Odd) -> tuple[Odd, Timed]:
        return odd, Timed(took=dt.timedelta(seconds=1.5))

    @rpcnet.rpc(raises=[_Hidden])
    async def fail(self) -> None:
        raise _Hidden(1)

    @rpcnet.rpc
    async def zeros(self, size: int) -> bytes:
        return bytes(size)

    @rpcnet.rpc
    async def texts(self, size: int) -> Search:
        return Search(pageSize=1, when="\0" * size)

    @rpcnet.rpc
    async def wrong(self) -> Search:
        return {"page_size": 1}


CAT, DOG = {"kind": "cat", "lives": 9}, {"kind": "dog", "tricks": []}
RESPONSES = {
    "rpcnet": {
        "page_size": 5,
        "pets": [["Cat", CAT], ["Dog", DOG]],
        "when": None,
        "image": "abcd",
        "at": "2030-01-02T00:00:00+00:00",
        "point": {"x": 1, "y": 0},
        "limit": "Infinity",
        "page_count": 1,
    },
    "fastapi": {
        "pageSize": 5,
        "pets": [CAT, DOG],
        "when": None,
        "image": "abcd",
        "at": "2030-01-02T00:00:00Z",
        "point": [1, 0],
        "limit": None,
        "pageCount": 1,
    },
}


def fits(document, path, value, *, is_request=False):
    operation = document["paths"][path]["post"]
    part = operation["requestBody"] if is_request else operation["responses"]["200"]
    schema = {**part["content"]["application/json"]["schema"], "components": document["components"]}
    return jsonschema.Draft202012Validator(schema).is_valid(value)


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_requests_may_have_either_name_and_either_form_of_a_union(style):
    async with site(Catalog(), style) as (http, _):
        for name in ("page_size", "pageSize"):
            for pets in ([CAT, DOG], [["Cat", CAT], ["Dog", DOG]], [CAT, ["Dog", DOG]]):
                search = {name: 5, "pets": pets, "image": "abcd"}
                assert await call(http, "/Catalog/echo", search=search) == RESPONSES[style]
        returned = RESPONSES[style] | {"limit": 1.5}
        assert await call(http, "/Catalog/echo", search=returned) == returned
        for when, expected in [("2030-01-02", "str"), (["date", "2030-01-02"], "date")]:
            assert await call(http, "/Catalog/types", search={"pageSize": 1, "when": when}) == [expected]
        for pet in (CAT | {"lives": "many"}, ["Cat", CAT | {"lives": "many"}]):
            assert "lives" in await refusal(http, "/Catalog/echo", search={"pageSize": 1, "pets": [pet]})
        assert [await call(http, "/Catalog/page", **{name: 3}) for name in ("size", "pageSize")] == [3, 3]
        assert "twice" in await refusal(http, "/Catalog/page", size=1, pageSize=2)
        assert "greater than or equal to 1" in await refusal(http, "/Catalog/page", size=0)


@pytest.mark.medium
@in_both_styles
@in_asyncio
async def test_an_alias_cannot_replace_the_value_that_middleware_sees_under_the_name_of_a_field(style):
    twice = {"page_size": 1, "pageSize": 2}
    async with site(Catalog(), style) as (http, _):
        assert "given twice" in await refusal(http, "/Catalog/types", search=twice)
        assert "given twice" in await refusal(http, "/Catalog/tally", found={"a": [["Search", twice]]}, other={})
        await refusal(http, "/Catalog/tally", found={"a": [twice]}, other={})
        assert await call(http, "/Catalog/tally", found={"a": [{"pageSize": 1}]}, other=twice) == 1


@pytest.mark.medium
@in_both_styles
@in_asyncio
async def test_structs_have_the_json_of_msgspec_in_the_style_of_fastapi(style):
    own = json.loads(msgspec.json.encode([Circle(2), Circle(dashes=[1], label="a"), Square(3)]))
    by_name = [["Circle", {"line_width": 2, "dashes": []}], ["Circle", {"line_width": 1, "dashes": [1], "label": "a"}]]
    by_name += [["Square", {"side": 3}]]
    async with site(Catalog(), style) as (http, _):
        expected = own if style == "fastapi" else by_name
        assert await call(http, "/Catalog/shapes", shapes=[*own[:2], {"type": "Square", "side": 3}]) == expected
        assert await call(http, "/Catalog/shapes", shapes=own) == expected
        assert await call(http, "/Catalog/shapes", shapes=by_name) == expected
        assert "line_width" in await refusal(http, "/Catalog/shapes", shapes=[{"type": "Circle", "lineWidth": "a"}])
        assert "twice" in await refusal(http, "/Catalog/shapes", shapes=[own[0] | {"line_width": 1}])
        assert "does not fit" in await refusal(http, "/Catalog/shapes", shapes=[["Square", 1, 2]])
        document = (await http.get("/openapi.json")).json()
    assert fits(document, "/Catalog/shapes", expected)
    assert fits(document, "/Catalog/shapes", {"shapes": expected}, is_request=True)
    width = {"type": "integer", "minimum": 1, "description": "In pixels.", "default": 1}
    assert width in document["components"]["schemas"]["Catalog.Circle"]["properties"].values()


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_values_arrive_unchanged(style):
    values = [9007199254740993, 2.0, "Infinity"]
    async with site(Catalog(), style) as (http, _):
        assert await call(http, "/Catalog/show", plain=values, tagged=values) == repr([*values, *values, b""])
        for text in ("+/8=", "-_8=", "-_8"):
            assert await call(http, "/Catalog/show", data=text) == repr([b"\xfb\xff"])
        for text in ("A", "AA=", "A A="):
            assert "base64" in await refusal(http, "/Catalog/show", data=text)
        marked = await http.post(
            "/Catalog/page", content=b'\xef\xbb\xbf{"size": 3}', headers={"content-type": "application/json"}
        )
        assert marked.json() == 3
        odd = {"nested": [1, [2]], "rights": 3, "price": "1.50", "mode": 2}
        result = await call(http, "/Catalog/odd", odd=odd)
        assert result == [odd | {"size": 2} if style == "rpcnet" else odd, {"took": 1.5}]  # pydantic leaves it out
        assert fits((await http.get("/openapi.json")).json(), "/Catalog/odd", result)
        error = (await http.post("/Catalog/fail", json={})).json()
        assert (error["message"], error["details"][0]["debug"]) == ("_Hidden(size=1)", {"size": 1})


@pytest.mark.medium
@in_both_styles
@in_asyncio
async def test_a_query_has_text_and_lines_have_json(style):
    async def upload(query, lines=b""):
        return (await http.post(f"/Catalog/upload?{query}", content=lines, headers=LINES)).json()

    async with site(Catalog(), style) as (http, _):
        assert await upload("name=null&key=null") == repr(["null", "null", None])
        assert await upload('name="7"&key=7&cat={"kind":"cat"}') == repr(['"7"', 7, 9])
        lines = b"\xef\xbb\xbf" + b"\r\n".join(json.dumps(pet).encode() for pet in (CAT, ["Dog", DOG]))
        assert await upload("name=", lines) == repr(["", 0, None, "cat", "dog"])
        for line in (b'{"kind": "cat", "lives": 10}', b'{"kind": "dog", "tricks": ["\\ud800"]}'):
            assert (await upload("name=", line))["code"] == "invalid_argument"


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_numbers_that_were_chosen_to_have_one_hash_do_not_reach_a_model(style):
    numbers = [number * sys.hash_info.modulus for number in range(300)]
    async with site(Catalog(), style) as (http, _):
        assert await call(http, "/Catalog/count", numbers={"distinct": [*range(400)]}) == 400
        for given in ({"distinct": numbers}, {"names": dict.fromkeys(map(str, numbers), "")}):
            assert "have the same hash" in await refusal(http, "/Catalog/count", numbers=given)
        if style == "fastapi":  # where pydantic reads numbers from text
            assert "same hash" in await refusal(http, "/Catalog/count", numbers={"distinct": [*map(str, numbers)]})


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_results_are_checked_and_limited_as_for_any_caller(style):
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_message_bytes=100_000))
    async with site(Catalog(), style, config=config) as (http, _):
        assert (await http.post("/Catalog/wrong", json={})).status_code == 500
        assert await call(http, "/Catalog/zeros", size=99_000) == "A" * 132_000  # longer than a message
        assert (await http.post("/Catalog/zeros", json={"size": 100_001})).is_error
        response = await http.post("/Catalog/texts", json={"size": 50_000})
        assert response.is_success is (style == "rpcnet")  # pydantic's text is six times as long


class Chain(BaseModel):
    rest: Chain | None = None


@rpcnet.service
class Chains:
    @rpcnet.rpc
    async def one(self, chain: Chain) -> None:
        pass

    @rpcnet.rpc
    async def many(self, chains: AsyncIterator[Chain]) -> int:
        return len([chain async for chain in chains])


@in_both_styles
@in_asyncio
async def test_requests_nest_no_deeper_than_the_node_allows(style):
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_depth=16))
    async with site(Chains(), style, config=config) as (http, _):
        for depth, status in [(10, 200), (20, 400)]:
            text = '{"rest":' * depth + "null" + "}" * depth
            assert (await http.post("/Chains/one", json={"chain": json.loads(text)})).status_code == status
            assert (await http.post("/Chains/many", content=text, headers=LINES)).status_code == status


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_the_document_has_docstrings_descriptions_and_constraints(style, caplog):
    async with site(Pets(), style) as (http, _):
        document = (await http.get("/openapi.json")).json()
    schemas, operations = (
        document["components"]["schemas"],
        {path: one["post"] for path, one in document["paths"].items()},
    )
    assert document["tags"] == [{"name": "Pets", "description": "A pet shop."}]
    assert operations["/Pets/save"]["description"] == "Store an owner.\n\nThe password is never shown."
    assert [schemas[name].get("description") for name in ("Pets.Owner", "Pets.Size", "Pets.Leash")] == [
        "Someone with pets.",
        "How much room it needs.",
        None,
    ]
    name = schemas["Pets.Owner-Input"]["properties"]["fullName" if style == "fastapi" else "full_name"]
    assert name == {"type": "string", "maxLength": 40, "description": "As in the passport."}
    assert schemas["Pets.Dog"]["properties"]["tricks"]["items"] == {"type": "string", "minLength": 1}
    count = operations["/Pets/order"]["requestBody"]["content"]["application/json"]["schema"]["properties"]["count"]
    assert count == {"type": "integer", "minimum": 1, "description": "How many.", "default": 1}
    assert (schemas["Pets.Basket"]["properties"]["price"] == {"type": "number"}) is (style == "fastapi")
    stretch = operations["/Pets/stretch"]
    assert stretch["requestBody"]["content"]["application/x-ndjson"]["schema"]["$ref"].endswith("Pets.Leash-Input")
    assert stretch["responses"]["200"]["content"]["text/event-stream"]["schema"]["anyOf"][0]["$ref"].endswith(
        "Pets.Leash"
    )
    assert schemas["Pets.SoldOut"]["properties"]["left"] == {"type": "integer"}
    assert len({one["title"] for one in schemas.values()}) == len(schemas)
    assert caplog.text == ""


def item_service(name, /, **fields):
    item = pydantic.create_model("Item", **fields)
    other = pydantic.create_model("Item", other=int)

    async def both(self):
        raise NotImplementedError

    both.__annotations__ = {"return": tuple[item, other]}
    return rpcnet.service(type(name, (), {"both": rpcnet.rpc(both)}))()


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_classes_of_the_same_name_have_schemas_and_titles_of_their_own(style):
    first, second = item_service("First", name=str), item_service("Second", size=int)
    async with (
        site(first, style, ["First", "Second"]) as (http, node),
        rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[second], seeds=[node.address]),
    ):
        while len((document := (await http.get("/openapi.json")).json())["paths"]) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    values = [{"name": ""}, {"other": 1}]
    assert [fits(document, f"/{name}/both", values) for name in ("First", "Second")] == [True, False]
    assert not fits(document, "/First/both", values[::-1])
    titles = [one["title"] for one in document["components"]["schemas"].values()]
    assert len(set(titles)) == len(titles) == 6


class Indescribable(BaseModel):
    size: int = 1

    @classmethod
    def __get_pydantic_json_schema__(cls, *_):
        raise RuntimeError("no schema")

    @pydantic.model_serializer
    def _size(self) -> int:
        return self.size


@rpcnet.service
class Strange:
    @rpcnet.rpc
    async def get(self) -> Indescribable:
        return Indescribable()


@pytest.mark.medium
@in_both_styles
@in_asyncio
async def test_a_type_that_cannot_be_described_can_still_be_sent(style, caplog):
    async with site(Strange(), style) as (http, _):
        assert await call(http, "/Strange/get") == 1
        assert fits((await http.get("/openapi.json")).json(), "/Strange/get", "anything")
    assert "Strange.get: OpenAPI cannot describe a type: RuntimeError('no schema')" in caplog.text


def test_an_unknown_style_is_rejected():
    with pytest.raises(rpcnet.ConfigError, match="must be 'rpcnet' or 'fastapi'"):
        Gateway(["Pets"], json_style="flask")


@in_asyncio
async def test_the_page_needs_no_other_host_and_its_files_need_the_token():
    token = {"authorization": "Bearer 0123456789abcdef"}
    async with client_of(Gateway(["Pets"], token="0123456789abcdef")) as http:
        refused, page = await http.get("/docs"), await http.get("/docs", headers=token)
        assert (refused.status_code, page.status_code, refused.text) == (401, 200, page.text)
        assert page.headers["content-security-policy"].startswith("default-src 'none'; script-src 'sha256-")
        assert "://" not in page.text
        assert (await http.get("/docs/")).text == (await http.get("/docs/", headers=token)).text == page.text
        for name in ("swagger-ui-bundle.js", "swagger-ui.css"):
            assert (await http.get(f"/docs/{name}")).json()["code"] == "unauthenticated"
            assert "swagger-ui" in (await http.get(f"/docs/{name}", headers=token)).text
        assert (await http.get("/docs/__init__.py", headers=token)).status_code == 404


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_requests_of_http_clients_share_no_argument(style):
    @rpcnet.service
    class Texts:
        @rpcnet.rpc
        async def size(self, text: str) -> int:
            return len(text)

    gateway, text = Gateway(["Texts"], json_style=style), "x" * 200_000
    async with (
        rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[Texts()]) as node,
        rpcnet.ext.asyncio.connect_cluster([node.address]) as client,
        gateway.serving(client),
        client_of(gateway) as http,
    ):
        assert await asyncio.gather(*(call(http, "/Texts/size", text=text) for _ in range(5))) == [len(text)] * 5
        assert node.statistics().port.bytes_received > 5 * len(text)


# --- invalid calls, and other versions

HEAD = b"\x42\x01\x01"
BAD_BODIES = [
    b"\x42",
    b"\x42\x07\x00\x80",
    HEAD,
    HEAD + b"\xff",
    *(HEAD + cbor2.dumps(one) for one in ([], [None], [7], ["{"], ["[" * 100_000], [b"\x80"], [b"\xff"], ["{}", "{}"])),
]


@pytest.mark.slow
@in_asyncio
async def test_an_invalid_json_call_ends_only_itself(monkeypatch, caplog):
    caplog.set_level(logging.WARNING)
    async with site(Catalog(), "fastapi") as (http, node):
        stub, search = node.client.stub(Catalog), Search(pageSize=2)
        bad, encode = [], gateway_codec.GatewayCodec.encode_arguments
        monkeypatch.setattr(
            gateway_codec.GatewayCodec,
            "encode_arguments",
            lambda *args, **more: bad[0] if bad else encode(*args, **more),
        )
        for body in BAD_BODIES:
            bad.append(body)
            found = await asyncio.gather(refusal(http, "/Catalog/echo", search={}), stub.echo(search))
            bad.clear()
            assert (found[0].startswith("Catalog.echo: "), found[1]) == (True, search), body[:20]
        assert (await call(http, "/Catalog/echo", search={"pageSize": 5}))["pageSize"] == 5
        with pytest.raises(rpcnet.NotFound):
            await node.client.stub(rpcnet.Reflection, node=node.name).describe_json("Catalog", "flask")
    assert caplog.text == ""


@attrs.frozen
class Everything:
    pets: list[Cat | Dog]
    times: tuple[dt.datetime, dt.time, dt.timedelta]
    amounts: dict[float, decimal.Decimal]
    points: set[Point]
    rights: Rights = Rights.READ
    data: bytes = b"\xff"
    anything: Any = None


@rpcnet.service
class Mirror:
    @rpcnet.rpc(raises=[_Hidden])
    async def echo(self, value: Everything, key: bytes = b"", times: int = 1) -> AsyncIterator[Everything]:
        yield attrs.evolve(value, anything={1: (b"a", math.nan), None: value.anything})


@pytest.mark.slow
@in_asyncio
async def test_a_request_may_skip_an_argument_whose_default_is_not_json(caplog):
    async def exchange(style):
        async with site(Mirror(), style) as (http, _):
            gap = await http.post("/Mirror/echo", json={"value": value, "times": 2})
            events = events_of(await http.post("/Mirror/echo", json={"value": value}))
            return events, gap.status_code, (await http.get("/openapi.json")).json()

    value = {
        "pets": [["Cat", {"kind": "cat"}], DOG],
        "times": ["2030-01-02T03:04:05Z", "03:04:05Z", "P400D"],
        "amounts": {"1.5": 2, "Infinity": "0.10"},
        "points": [{"x": 1}],
        "anything": [1.5],
    }
    events, status, document = await exchange("rpcnet")
    assert (status, caplog.text) == (200, "")
    assert fits(document, "/Mirror/echo", {"value": events[0], "times": 2}, is_request=True)
    assert (await exchange("fastapi"))[0][0]["pets"] == [CAT, DOG]


@posix
@pytest.mark.parametrize("commit", LAST_RELEASE)
@pytest.mark.untraced
def test_gateways_and_nodes_of_a_release_work_with_these(commit, tmp_path):
    def start(package, *arguments):
        path = f"{package}:{Path(__file__).parent}:{tmp_path / 'app'}"
        environment = ENVIRONMENT | {"PYTHONPATH": path, "RPCNET_ENGINE": "aioquic"}
        command = [sys.executable, "-m", "rpcnet", *arguments, "--bind", "127.0.0.1:0"]
        log = stack.enter_context((tmp_path / "log").open("a"))
        process = subprocess.Popen(command, cwd=package, env=environment, stdout=subprocess.PIPE, stderr=log, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process.stdout.readline()

    def gateway(package, style="rpcnet"):
        options = ["--expose", "Accounts", "--expose", "Shop", "--json-style", style, "--seed", seed]
        return stack.enter_context(client_at(start(package, "gateway", *options).split()[0]))

    def check_orders(http):
        order = {"due_on": "2030-01-02", "shipping": "post", "shipTo": {"zipCode": "é"}, "others": [], "coupon": "A"}
        order["shipTo"]["kind"] = "address"
        number = http.post("/Shop/place", json={"order": order}).json()
        lines = http.post("/Shop/place_all", content=json.dumps(order) + "\r\n", headers=LINES)
        assert lines.json() == [number + 1]
        assert "due" in http.post("/Shop/place", json={"order": order | {"due_on": "never"}}).json()["message"]
        assert http.post("/Accounts/me", json={}).is_success

    def users(http):
        return [http.post("/Accounts/me", json={}).json() for _ in range(20)]

    unpack_release(commit, tmp_path)
    # The release cannot import trio-asyncio. It runs a factory in an asyncio loop if any asyncio service is declared.
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "served.py").write_text(
        "import rpcnet\nfrom _accounts import Accounts\nfrom _orders import Shop\n"
        "def make(): return [Accounts(), Shop()]\n"
        "@rpcnet.service(asyncio=True)\nclass Unused:\n @rpcnet.rpc\n async def ping(self) -> None: pass"
    )
    with ExitStack() as stack:
        seed = json.loads(start(tmp_path, "run", "served:make", "--json"))["address"]
        new_gateway = gateway(ROOT)
        assert users(new_gateway) == [shown()] * 20
        assert new_gateway.get("/openapi.json").is_success
        check_orders(new_gateway)
        check_orders(gateway(ROOT, "fastapi"))

        seed = json.loads(start(ROOT, "run", "served:make", "--json"))["address"]
        old_gateway = gateway(tmp_path)
        assert {user["name"] for user in users(old_gateway)} == {"ann"}
        check_orders(old_gateway)
        check_orders(gateway(tmp_path, "fastapi"))


@rpcnet.service
class Texts:
    @rpcnet.rpc
    async def measure(self, text: str) -> int:
        return len(text)


@pytest.mark.slow
@in_asyncio
async def test_the_gateway_shares_no_argument_between_its_clients():
    async with site(Texts(), "fastapi") as (http, node):
        for _ in range(4):
            assert await call(http, "/Texts/measure", text="x" * 200_000) == 200_000
        assert node.statistics().port.bytes_received > 4 * 200_000
