"""A validator that masks a result applies as in FastAPI, but a conversion is not repeated, and no object is changed."""

import collections
import copy
import dataclasses
import json
import sys
from collections.abc import AsyncIterator, Sequence
from typing import Annotated, NamedTuple

import pydantic
import pytest
from _sites import call, events_of, in_asyncio, in_both_styles, site
from pydantic import AfterValidator, BaseModel, Field, field_validator, model_validator
from typing_extensions import TypedDict

import rpcnet
from rpcnet._json.bodies import embedded
from rpcnet._json.node_codec import NodeCodec
from rpcnet._json.styles import Style
from rpcnet._types.frozen_dicts import FrozenDict
from rpcnet.services import definition_of

NUMBER = "4111111111111111"
MASKED = "************1111"


def mask(number):
    return number[-4:].rjust(len(number), "*")


def mask_card(card):
    card.number = mask(card.number)
    return card


def codec_of(annotation, style, max_bytes=1 << 26):
    async def get(self) -> annotation: ...

    method = definition_of(rpcnet.service(type("Wallet", (), {"get": rpcnet.rpc(get)}))).methods["get"]
    return NodeCodec(method, Style(style), max_depth=64, max_bytes=max_bytes, engine=None)


def written(annotation, value, style):
    """Return the JSON of a result, which must stay as it was."""
    before = copy.deepcopy(value)
    text = embedded(codec_of(annotation, style).encode_result(value))
    assert value == before
    return json.loads(text)


Masked = Annotated[str, AfterValidator(mask)]


class Plain(BaseModel):
    number: str


class Card(Plain):
    _mask = model_validator(mode="after")(mask_card)


class Wrapped(Plain):
    _mask = model_validator(mode="wrap")(lambda cls, data, handler: mask_card(handler(data)))


class Replaced(Plain, frozen=True):
    _mask = model_validator(mode="after")(lambda card: card.model_copy(update={"number": mask(card.number)}))


class Forgetful(Plain):
    _mask = model_validator(mode="after")(lambda card: mask_card(card) and None)


class Revalidated(BaseModel, revalidate_instances="always"):
    number: Masked = Field(validation_alias="No")


class Picky(Plain):
    _mask = model_validator(mode="after")(lambda card: int(card.number) and mask_card(card))


@dataclasses.dataclass
class Data:
    number: str
    _mask = model_validator(mode="after")(mask_card)


class Fields(TypedDict):
    number: Masked


class Methods(TypedDict):
    number: str
    _mask = field_validator("number")(lambda cls, number: mask(number))


class Row(NamedTuple):
    number: Masked


type Tree = Card | list[Tree]
CARD = Card.model_construct(number=NUMBER)
RESULTS = [
    *((cls, cls.model_construct(number=NUMBER)) for cls in (Card, Wrapped, Replaced, Forgetful, Revalidated, Picky)),
    (Data, Data(NUMBER)),
    (Fields, {"number": NUMBER}),
    (Methods, {"number": NUMBER}),
    (Row, Row(NUMBER)),
    (Masked, NUMBER),
    (Masked | None, NUMBER),
    (Annotated[str, pydantic.BeforeValidator(mask)], NUMBER),
    (Annotated[str, pydantic.PlainValidator(mask)], NUMBER),
    (Annotated[str, pydantic.WrapValidator(lambda number, handler: mask(handler(number)))], NUMBER),
    (Annotated[Plain, AfterValidator(mask_card)], Plain(number=NUMBER)),
    (set[Masked], {NUMBER}),
    (dict[Masked, int], {NUMBER: 1}),
    (dict[str, Card], {"first": CARD}),
    (tuple[int, Card], (1, CARD)),
    (tuple[Card, ...], (CARD,)),
    (Sequence[Card], (CARD,)),
    (collections.deque[Card], collections.deque([CARD])),
    (list[Plain | Card | None], [CARD, None]),
    (list[int] | list[Card], [CARD]),
    (Tree, [[CARD], CARD]),
]


@in_both_styles
@pytest.mark.parametrize(("annotation", "value"), RESULTS, ids=range(len(RESULTS)))
def test_a_masking_validator_applies_to_a_copy_of_the_result(annotation, value, style):
    text = json.dumps(written(annotation, value, style))
    assert MASKED in text
    assert NUMBER not in text


class Line(BaseModel):
    number: str
    cents: int


class Invoice(BaseModel):
    lines: list[Line]
    by_name: dict[str, Line]
    notes: list[str]

    @model_validator(mode="after")
    def complete(self):
        for line in (*self.lines, *self.by_name.values()):
            mask_card(line).cents *= 2
        self.notes.append("taxed")
        return self


@in_both_styles
def test_a_conversion_is_not_repeated_even_beside_a_mask(style):
    invoice = Invoice(lines=[Line(number="", cents=1)], by_name={"tip": Line(number="", cents=1)}, notes=[])
    invoice.lines[0].number = invoice.by_name["tip"].number = NUMBER
    line = {"number": MASKED, "cents": 2}
    assert written(Invoice, invoice, style) == {"lines": [line], "by_name": {"tip": line}, "notes": ["taxed"]}


@in_both_styles
@pytest.mark.parametrize("kind", ["deque", "frozendict"])
def test_a_mask_beside_a_conversion_also_applies_in_other_containers(kind, style):
    line = Line(number=NUMBER, cents=1)
    if kind == "deque":
        annotation, lines, key = collections.deque[Line], collections.deque([line]), 0
    elif sys.version_info >= (3, 15):
        annotation, lines, key = FrozenDict[str, Line], FrozenDict(tip=line), "tip"
    else:
        pytest.skip("frozendict is new in Python 3.15")

    class Bill(BaseModel):
        lines: annotation

        @model_validator(mode="after")
        def complete(self):
            mask_card(self.lines[key]).cents *= 2
            return self

    assert written(Bill, Bill.model_construct(lines=lines), style)["lines"][key] == {"number": MASKED, "cents": 1}


def index_lines(order):
    for line in order.lines:
        order._by_number[line.number] = line
        order._by_cents[line.cents].append(line)
    return order


class Order(BaseModel):
    lines: list[Line]
    _by_number = pydantic.PrivateAttr(default_factory=dict)
    _by_cents = pydantic.PrivateAttr(default_factory=lambda: collections.defaultdict(list))


class IndexedOrder(Order):
    _index = model_validator(mode="after")(index_lines)


@in_both_styles
def test_a_validator_does_not_fill_the_private_index_of_a_stored_object_with_copies(style):
    line = Line(number="1", cents=1)
    for annotation, order in [
        (IndexedOrder, IndexedOrder(lines=[line])),
        (Annotated[Order, AfterValidator(index_lines)], index_lines(Order(lines=[line]))),
    ]:
        written(annotation, order, style)
        assert order._by_number["1"] is line
        assert order._by_cents == {1: [line]}


@in_both_styles
def test_a_result_that_a_validator_rejects_is_not_sent_and_not_shown(style):
    class Short(Plain):
        @model_validator(mode="after")
        def check(self):
            if len(self.number) > 4:
                raise ValueError("too long")
            return self

    with pytest.raises(TypeError, match=r"Wallet\.get: returned a value that a validator rejects.*too long") as raised:
        written(list[Short], [Short.model_construct(number=NUMBER)], style)
    assert NUMBER not in str(raised.value)
    assert raised.value.__context__ is None


@rpcnet.service
class Wallet:
    @rpcnet.rpc
    def in_thread(self) -> Card:
        return CARD

    @rpcnet.rpc
    async def cards(self) -> AsyncIterator[Card]:
        yield CARD

    @rpcnet.rpc
    async def blocks(self) -> AsyncIterator[Annotated[bytes, AfterValidator(lambda block: block[-4:])]]:
        yield NUMBER.encode()


@pytest.mark.medium
@in_both_styles
@in_asyncio
async def test_results_and_the_items_of_streams_are_masked(style):
    async with site(Wallet(), style) as (http, _):
        assert await call(http, "/Wallet/in_thread") == {"number": MASKED}
        assert events_of(await http.post("/Wallet/cards", json={})) == [{"number": MASKED}]
        assert (await http.post("/Wallet/blocks", json={})).content == b"1111"
