"""The gateway passes the JSON for pydantic on without parsing it, and invalid JSON is still refused."""

import json
import random
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Any

import pytest
from _sites import LINES, call, client_of, in_asyncio, in_both_styles, site
from pydantic import BaseModel

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._json.invalid import InvalidInput
from rpcnet._json.parsing import can_pass_on, members_of, read_json, read_with_floats
from rpcnet.ext.gateway import Gateway

JSON = {"content-type": "application/json"}
SCALARS = ["1", "-0", "1.5", "1e400", "2E-400", "NaN", "null", "9" * 30, "0.1234567890123456789012", "01", "1."]
STRINGS = ['"a"', '"b"', '"\\u0061"', '":"', '"\\u003a"', '"[{"', '"]"', '"\\"["', '"\\\\"', '"é"', '"\\ud800"', '"\n"']


def random_text(rng, depth):
    if not depth or rng.random() < 0.25:
        usual = rng.random() < 0.9
        return rng.choice(STRINGS[:-2] + SCALARS[:3] if usual else SCALARS + STRINGS)
    values = [random_text(rng, depth - 1) for _ in range(rng.randrange(3))]
    if rng.random() < 0.5:
        return f"[{', '.join(values)}]"
    return "{" + ",".join(f"{rng.choice(STRINGS[:-2])} : {value}" for value in values) + "}"


def depth_of(data):
    if not isinstance(data, (list, dict)):
        return 0
    return 1 + max(map(depth_of, data.values() if isinstance(data, dict) else data), default=0)


def expected_data(text, max_depth, parse_float):
    """Return what the module json makes of a text, or None if the text must be refused."""

    def checked(pairs):
        if len(dict(pairs)) < len(pairs):
            raise ValueError
        return dict(pairs)

    try:
        data = json.loads(text, parse_float=parse_float, object_pairs_hook=checked)
    except ValueError:
        return None
    return repr(data) if depth_of(data) <= max_depth else None


def found_data(read, *arguments):
    try:
        return repr(read(*arguments))
    except InvalidInput:
        return None


@pytest.mark.parametrize("seed", range(4))
def test_the_quick_parser_accepts_and_refuses_the_same_texts_as_the_module_json(seed):
    rng = random.Random(seed)
    for _ in range(1000):
        text = random_text(rng, 5)
        encoded = text.encode()
        expected = expected_data(text, 3, float)
        assert found_data(read_json, text, 3) == expected_data(text, 3, Decimal), text
        assert found_data(read_with_floats, encoded, 3) == expected, text
        if (members := members_of(encoded, 3)) is not None:
            assert len(members) == len(json.loads(text, object_pairs_hook=list)), text
            assert {key: json.loads(value) for key, value in members.items()} == json.loads(text), text
        if can_pass_on(encoded, 3):
            json.dumps(json.loads(text), ensure_ascii=False).encode()  # It has no lone surrogate.


class Event(BaseModel):
    user: int
    data: Any = None


@rpcnet.service
class Events:
    @rpcnet.rpc
    async def add(self, event: Event, price: Decimal = Decimal(0)) -> str:
        return f"{event.data!r} {price}"

    @rpcnet.rpc
    async def add_all(self, events: AsyncIterator[Event]) -> int:
        return len([event async for event in events])

    @rpcnet.rpc
    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])


INVALID = [
    (b'{"user": 1, "user": 2}', "key twice"),
    (b'{"user": 1, "data": [{"a": 1, "\\u0061": "\\u003a"}]}', "key twice"),
    (b'{"user": 1, "data": "\xff"}', "UTF-8"),
    (b'{"user": 1, "data": "\\ud800"}', "surrogate"),
    (b'{"user": 1, "data": 01}', "not valid JSON"),
    (b'{"user": 1, "data": 1%b}' % (b"0" * 5000), "not valid JSON"),
    (b'{"user": 1, "data": %b}' % (b"[" * 40 + b"]" * 40), "the limit is 32 levels"),
    (b'{"user": 1, "data": %b}' % (b"[" * 400_000 + b"]" * 400_000), "nests too deeply"),
]


@pytest.mark.medium
@in_asyncio
async def test_invalid_json_is_refused_in_arguments_and_in_streams():
    async with site(Events(), "fastapi") as (http, _):
        for text, problem in INVALID:
            argument = await http.post("/Events/add", content=b'{"event": %b}' % text, headers=JSON)
            item = await http.post("/Events/add_all", content=text, headers=LINES)
            for response in (argument, item):
                assert (response.status_code, problem in response.text) == (400, True), (text[:50], response.text)
        twice = await http.post("/Events/add", content='{"event": {"user": 1}, "event": {"user": 2}}', headers=JSON)
        assert "key twice" in twice.text


@pytest.mark.medium
@in_asyncio
async def test_other_arguments_are_read_beside_json_that_is_passed_on():
    async with site(Events(), "fastapi") as (http, _):
        for data, shown in (("1.0", "1.0"), ("NaN", "nan"), (f'"{"x" * 40_000}"', repr("x" * 40_000))):
            body = f' {{"event": {{"user": 1, "data": {data}}}, "price": 0.12345678901234567890}}\n'
            response = await http.post("/Events/add", content=body, headers=JSON)
            assert response.json() == f"{shown} 0.12345678901234567890"


@pytest.mark.medium
@in_asyncio
async def test_a_hook_of_the_gateway_sees_data_and_not_text():
    seen = []

    @rpcnet.hook
    def look(call):
        seen.append(call.arguments["event"])

    gateway = Gateway(["Events"], json_style="fastapi")
    async with (
        rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[Events()]) as node,
        rpcnet.ext.asyncio.connect_cluster([node.address], middleware=[look]) as cluster,
        gateway.serving(cluster),
        client_of(gateway) as http,
    ):
        await call(http, "/Events/add", event={"user": 1})
    assert seen == [{"user": 1}]


@pytest.mark.medium
@in_both_styles
@in_asyncio
async def test_an_array_in_place_of_lines_is_named_as_such(style):
    async with site(Events(), style) as (http, _):
        for path, items in (("/Events/add_all", [{"user": 1}]), ("/Events/total", [1, 2])):
            for indent in (None, 2):
                response = await http.post(path, content=json.dumps(items, indent=indent), headers=LINES)
                message = response.json()["message"]
                assert message.startswith("line 1: ")
                assert "one JSON value on each line" in message
                assert "not valid JSON" not in message
