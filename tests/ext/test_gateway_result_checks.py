"""A result with models is checked without their code, within the limits of any other result, and has the usual JSON."""

import dataclasses
import datetime as dt
import decimal
import enum
import json
import math
import sys
import uuid
from typing import Any, ClassVar, Literal, NotRequired

import pydantic
import pytest
from _sites import in_both_styles
from pydantic import BaseModel, Field
from test_gateway_result_validators import codec_of
from typing_extensions import TypedDict

import rpcnet
from rpcnet._core.codec.bulky import BULKY_ELEMENTS, Bulky
from rpcnet._json.bodies import embedded
from rpcnet._json.result_checks import QuickCheck
from rpcnet._json.styles import Style
from rpcnet._json.text import json_text
from rpcnet._json.writers import Writers
from rpcnet._types.frozen_dicts import FrozenDict

Colour = enum.Enum("Colour", {"RED": "red"})


class Inner(BaseModel):
    size: int = Field(1, alias="Size")


class Child(Inner):
    password: str = "hunter2"


class Open(BaseModel, extra="allow", use_enum_values=True):
    colour: Colour | None = None


class Fields(TypedDict):
    size: int
    name: NotRequired[str]


@dataclasses.dataclass
class Point:
    x: float = 0.5

    def __post_init__(self):
        pass


def holders(annotation, value):
    """Return a model and a dataclass with one field, each with an object that has this value, valid or not."""
    model = pydantic.create_model("Holder", it=(annotation, ...))
    data = dataclasses.make_dataclass("Holder", [("it", annotation)], namespace={"__post_init__": lambda _: None})
    return [(model, model.model_construct(it=value)), (data, data(value))]


NOON = dt.datetime(2030, 1, 2, 12, 0, 0, 250, dt.UTC)
USUAL = [
    (int, 2**70),
    (float, 1),
    (float, 1e300),
    (str, 'é\u2028"\0'),
    (bytes, b"abc"),
    (dt.datetime, NOON),
    (dt.datetime, NOON.astimezone(dt.timezone(dt.timedelta(hours=-3.5)))),
    (dt.datetime, NOON.replace(tzinfo=None, microsecond=0)),
    (dt.date, NOON.date()),
    (dt.timedelta, dt.timedelta(days=400)),
    (decimal.Decimal, decimal.Decimal("1.50E+3")),
    (uuid.UUID, uuid.UUID(int=7)),
    (pydantic.SecretStr, pydantic.SecretStr("hunter2")),
    (pydantic.HttpUrl, pydantic.HttpUrl("https://example.com")),
    (pydantic.EmailStr, "ann@example.com"),
    (Colour, Colour.RED),
    (Literal["a", 1], 1),
    (int | None, None),
    (list[int | str], [1, "a"]),
    (list[int] | list[str], ["a"]),
    (list[Inner | Point], [Inner(), Point()]),
    (tuple[int, Inner], (1, Inner())),
    (tuple[Point, ...], (Point(),)),
    (set[int], {1}),
    (dict[str, Any], {"a": [1.5, {"b": None}]}),
    (dict[int, str], {1: "a"}),
    (Fields, {"size": 1}),
    (Open, Open(colour="red", more=[1])),
]
WRONG = [
    (int, "1"),
    (int, [1]),
    (float, 10**400),
    (str, None),
    (dt.date, [2030]),
    (pydantic.SecretStr, 7),
    (Colour, "blue"),
    (Literal["a", 1], "b"),
    (Inner, Child()),
    (Inner, Point()),
    (Inner | None, Child()),
    (list[Inner], [Inner(), Child()]),
    (list[int] | list[str], [1, None]),
    (tuple[int, int], (1,)),
    (dict[str, int], {"a": None}),
    (Any, object()),
    (Fields, {"name": "a"}),
    (Fields, {"size": None}),
]


@pytest.mark.medium
@in_both_styles
def test_usual_results_need_no_other_check_and_have_the_json_of_the_writers(style):
    for annotation, value in USUAL:
        for cls, holder in holders(annotation, value):
            assert QuickCheck(cls, max_depth=64, max_bytes=1 << 20).size_of(holder, may_block=False), annotation
            codec = codec_of(cls, style)
            if style == "rpcnet" or codec._dump is None:
                expected = json_text(Writers(Style(style)).of(cls, cls)(holder), Style(style))
                assert json.loads(embedded(codec.encode_result(holder))) == json.loads(expected), annotation


@pytest.mark.medium
def test_wrong_types_are_never_usual():
    for annotation, value in WRONG:
        for cls, holder in holders(annotation, value):
            assert QuickCheck(cls, max_depth=64, max_bytes=1 << 20).size_of(holder, may_block=False) is None, value


@in_both_styles
def test_a_wrong_type_is_refused_with_its_place(style):
    cls, holder = holders(list[Inner], [Inner(), Child()])[0]
    with pytest.raises(TypeError, match=r"returned the wrong type: result\.it\[1\]"):
        codec_of(cls, style).encode_result(holder)


@pytest.mark.parametrize(("value", "shown"), [(math.nan, "NaN"), ("\ud800", "\ud800")], ids=["nan", "surrogate"])
def test_what_a_library_cannot_write_keeps_the_json_of_the_default_style(value, shown):
    for cls, holder in holders(type(value), value):
        assert json.loads(embedded(codec_of(cls, "rpcnet").encode_result(holder))) == {"it": shown}


@pytest.mark.parametrize(("style", "expected"), [("rpcnet", "+00:00"), ("fastapi", "Z")])
def test_a_long_list_of_dataclasses_without_code_has_the_same_json_as_a_short_one(style, expected):
    cls = dataclasses.make_dataclass("Reading", [("at", dt.datetime)])
    for count in (1, 200):
        text = embedded(codec_of(list[cls], style).encode_result([cls(NOON)] * count))
        assert json.loads(text) == [{"at": f"2030-01-02T12:00:00.000250{expected}"}] * count


class Contact(BaseModel):
    email: pydantic.EmailStr
    score: float = 0.0


@in_both_styles
def test_addresses_are_not_validated_again_and_long_work_leaves_the_event_loop(style, monkeypatch):
    contact = Contact(email="ann@example.com")
    codec = codec_of(list[Contact], style)
    monkeypatch.setattr(pydantic.networks, "validate_email", None)
    assert codec.encode_result([contact] * 1000, may_block=False)
    unusual = contact.model_copy(update={"score": math.inf})
    for result in ([contact] * BULKY_ELEMENTS, [unusual] * 1000):
        with pytest.raises(Bulky):
            codec.encode_result(result, may_block=False)


class Node(BaseModel):
    text: str = ""
    children: list[Node] = []


@pytest.mark.medium
@in_both_styles
def test_a_huge_or_endless_result_is_refused_before_it_is_written(style):
    huge = Node.model_construct(text="", children=[Node()] * 200_000)
    wordy = Node.model_construct(text="", children=[Node(text="x" * 50_000)] * 1000)
    endless = Node()
    endless.children.append(endless)
    codec = codec_of(Node, style, max_bytes=100_000)
    for result in (huge, wordy, endless):
        with pytest.raises((rpcnet.ResourceExhausted, TypeError), match=r"max_message_bytes|itself|deep"):
            codec.encode_result(result)


class Masking:
    """A descriptor that keeps the whole value in the object, but only shows its start."""

    def __get__(self, user, owner):
        return "" if user is None else vars(user)["name"][:3]

    def __set__(self, user, value):
        vars(user)["name"] = value


@dataclasses.dataclass
class KeepsArgument:
    name: str
    password: dataclasses.InitVar[str] = ""

    def __post_init__(self, password):
        self.password = password


@dataclasses.dataclass(slots=True)
class WithConstant:
    name: str
    PASSWORD: ClassVar[str] = "hunter2"


@dataclasses.dataclass
class WithDescriptor:
    name: str = Masking()


@in_both_styles
@pytest.mark.parametrize(
    "user",
    [KeepsArgument("ann", "hunter2"), WithConstant("ann"), WithDescriptor("ann:hunter2")],
    ids=lambda user: type(user).__name__,
)
def test_a_dataclass_shows_nothing_but_its_fields(user, style):
    cls = type(user)
    users = [user] * 300
    assert json.loads(embedded(codec_of(list[cls], style).encode_result(users))) == [{"name": "ann"}] * 300
    beside_model = json.loads(embedded(codec_of(tuple[cls, Inner], style).encode_result((user, Inner()))))
    assert beside_model[0] == {"name": "ann"}


@pytest.mark.skipif(sys.version_info < (3, 15), reason="frozendict is new in Python 3.15")
@in_both_styles
def test_the_models_in_a_frozendict_are_checked_and_written(style):
    codec = codec_of(FrozenDict[str, Node], style)
    assert json.loads(embedded(codec.encode_result(FrozenDict(a=Node())))) == {"a": {"text": "", "children": []}}
    with pytest.raises(TypeError, match="returned the wrong type"):
        codec.encode_result(FrozenDict(a=Child()))
