"""Behind the gateway, the code of a class runs as often as in FastAPI, and the handler gets what that code has made.

Each seed nests dataclasses, pydantic's dataclasses and models. Every piece of their code counts its runs, and changes a
value in a way that a second run would show. The real FastAPI and the gateway then get the same JSON.
"""

import collections
import dataclasses
import datetime as dt
import itertools
import json
import random
from collections.abc import AsyncIterator
from typing import Annotated

import attrs
import msgspec
import pydantic
import pytest
from _sites import LINES, call, client_of, in_asyncio, in_both_styles, refusal, site
from pydantic import AfterValidator, BaseModel, Field, field_validator, model_validator
from test_gateway_validators import service_of

import rpcnet
from rpcnet._core.codec.bulky import BULKY_ELEMENTS

pytestmark = pytest.mark.medium


@dataclasses.dataclass
class Other:
    other: int


class Classes:
    """Generates classes, each with a function that returns valid JSON for it."""

    def __init__(self, rng):
        self.rng = rng
        self.runs = collections.Counter()
        self.count = 0

    def ran(self, piece):
        self.runs[piece] += 1
        return self.runs[piece]

    def nested(self, depth):
        if not depth:
            return dt.date, lambda: "2030-01-02"
        cls, make = self.cls(depth - 1)
        return self.rng.choice(
            [
                (cls, make),
                (cls | None, make),
                (Other | cls, make),
                (list[cls], lambda: [make(), make()]),
                (dict[str, cls], lambda: {"key": make()}),
                (tuple[int, cls], lambda: [1, make()]),
            ]
        )

    def code(self, name, kind):
        """Return some of the methods that this kind of class can have."""

        def marked(piece, text):
            return f"{text} {piece}{self.ran(f'{name}.{piece}')}"

        def mark(piece, instance):
            instance.text = marked(piece, instance.text)
            return instance

        def with_mark(piece, data):
            return data | {"text": marked(piece, data["text"])}

        methods = {
            "field": field_validator("text")(lambda cls, text: marked("field", text)),
            "before": model_validator(mode="before")(lambda cls, data: with_mark("before", data)),
            "wrap": model_validator(mode="wrap")(lambda cls, data, handler: mark("wrap", handler(data))),
            "after": model_validator(mode="after")(lambda instance: mark("after", instance)),
        }
        if kind == "model":
            methods["model_post_init"] = lambda instance, _: mark("post_init", instance)
            methods["__init__"] = lambda instance, **data: BaseModel.__init__(instance, **with_mark("init", data))
        else:
            methods["__post_init__"] = lambda instance: mark("post_init", instance)
        chance = {"__post_init__": 0.8} if kind == "dataclass" else dict.fromkeys(methods, 0.3)
        return {key: method for key, method in methods.items() if self.rng.random() < chance.get(key, 0.05)}

    def cls(self, depth):
        rng = self.rng
        kind = rng.choice(["dataclass", "pydantic's dataclass", "model"])
        inner, make_inner = self.nested(depth)
        self.count += 1
        name = f"Class{self.count}"
        exclaimed = Annotated[str, AfterValidator(lambda text: text + "!" * self.ran(f"{name}.note"))]
        hints = {"text": str, "the_inner": inner, "note": rng.choice([str, exclaimed, exclaimed | None]), "number": int}
        key = "the_inner"
        if kind != "dataclass" and rng.random() < 0.5:
            key = "theInner"
            hints["the_inner"] = Annotated[inner, Field(alias=key)]
        field = Field if kind == "model" else dataclasses.field
        body = {"__annotations__": hints, "__module__": __name__, **self.code(name, kind)}
        body["number"] = field(default_factory=lambda: self.ran(f"{name}.factory"))
        if kind == "model":
            cls = type(name, (BaseModel,), body)
        else:
            decorate = dataclasses.dataclass if kind == "dataclass" else pydantic.dataclasses.dataclass
            cls = decorate(type(name, (), body))
        return cls, lambda: {"text": "a", key: make_inner(), "note": "b", **rng.choice([{}, {}, {"number": 9}])}


@in_both_styles
@pytest.mark.parametrize("seed", range(12))
@in_asyncio
async def test_handlers_get_equal_objects_and_all_code_runs_as_often_as_in_fastapi(seed, style):
    classes = Classes(random.Random(seed))
    kinds = [classes.nested(depth) for depth in (1, 1, 2, 2, 3, 3)]
    service, app = service_of([annotation for annotation, _ in kinds], received := [])
    async with site(service, style) as (gateway, _), client_of(app) as fastapi:
        for number, (_, make) in 2 * list(enumerate(kinds)):
            value = make()
            outcomes = []
            for http in (fastapi, gateway):
                classes.runs.clear()
                await call(http, f"/Users/m{number}", value=value)
                outcomes.append((received.pop(), dict(classes.runs)))
            assert outcomes[0] == outcomes[1], value


@dataclasses.dataclass
class Price:
    cents: int
    is_approved: bool = dataclasses.field(default=False, init=False)

    def __post_init__(self):
        self.cents *= 100


@attrs.define
class Fee:
    cents: int = attrs.field(converter=lambda euros: 100 * euros)


class Tip(msgspec.Struct):
    cents: int

    def __post_init__(self):
        self.cents *= 100


class Bill(msgspec.Struct):
    price: Price
    fee: Fee
    tip: Tip


ONE_EURO = Price(1)


@rpcnet.service
class Till:
    @rpcnet.rpc
    async def pay(self, price: Price = ONE_EURO, times: int = 1) -> tuple[int, bool]:
        return times * price.cents, price.is_approved

    @rpcnet.rpc
    async def add(self, bills: AsyncIterator[Bill]) -> list[int]:
        return [part.cents async for bill in bills for part in (bill.price, bill.fee, bill.tip)]


@in_both_styles
@in_asyncio
async def test_a_constructor_converts_json_but_neither_a_default_nor_the_object_of_a_stub(style):
    async with site(Till(), style) as (http, node):
        assert await call(http, "/Till/pay", price={"cents": 2, "is_approved": True}) == [200, False]
        assert await call(http, "/Till/pay", times=3) == [300, False]
        assert await node.stub(Till).pay(Price(2)) == (200, False)


@in_both_styles
@pytest.mark.parametrize("decorate", [dataclasses.dataclass, pydantic.dataclasses.dataclass])
@in_asyncio
async def test_a_request_cannot_set_a_field_that_the_constructor_of_a_class_without_code_lacks(decorate, style):
    @decorate
    class Member:
        name: str
        is_admin: bool = dataclasses.field(default=False, init=False)

    service, _ = service_of([Member], received := [])
    async with site(service, style) as (http, _):
        await call(http, "/Users/m0", value={"name": "Ann", "is_admin": True})
    assert received == [Member("Ann")]


@in_both_styles
@in_asyncio
async def test_the_classes_of_attrs_and_msgspec_convert_the_items_of_a_stream_once(style):
    bill = {"price": {"cents": 1}, "fee": {"cents": 2}, "tip": {"cents": 3}}
    async with site(Till(), style) as (http, _):
        assert (await http.post("/Till/add", content=json.dumps(bill), headers=LINES)).json() == [100, 200, 300]


@in_both_styles
@pytest.mark.parametrize("count", [1, pytest.param(BULKY_ELEMENTS + 1, marks=pytest.mark.slow)])
@in_asyncio
async def test_returning_a_model_runs_neither_its_validators_nor_its_factories(style, count):
    numbers = itertools.count(1)

    class Ticket(BaseModel):
        number: int = Field(default_factory=numbers.__next__)
        password: Annotated[str, AfterValidator(lambda text: f"hash of {text}")]
        _check = model_validator(mode="after")(lambda ticket: ticket)

    @rpcnet.service
    class Desk:
        @rpcnet.rpc
        async def open(self, ticket: Ticket) -> tuple[Ticket, list[int]]:
            return ticket, [0] * count

    async with site(Desk(), style) as (http, _):
        tickets = [(await call(http, "/Desk/open", ticket={"password": "a"}))[0] for _ in range(2)]
    assert tickets == [{"number": number, "password": "hash of a"} for number in (1, 2)]


class Note(BaseModel):
    text: str = ""


class Transfer(BaseModel):
    cents: pydantic.PositiveInt


class Letter(BaseModel):
    pages: int


@in_asyncio
async def test_an_invalid_member_of_a_union_is_reported_and_does_not_arrive_as_another_member():
    def order(annotation):
        return pydantic.create_model("Order", how=Annotated[annotation, AfterValidator(lambda how: how)])

    service, _ = service_of([order(Note | Transfer), order(Letter | Transfer)], [])
    async with site(service, "rpcnet") as (http, _):
        for path in ("/Users/m0", "/Users/m1"):
            assert "greater than 0" in await refusal(http, path, value={"how": {"cents": -1}})
