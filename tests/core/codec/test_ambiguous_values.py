"""Values and annotations that look alike are not confused, and extra fields bypass no check."""

import dataclasses
import re
from collections.abc import Iterable
from typing import Annotated, Any, NamedTuple

import cbor2
import pytest
from _contracts import NATIVE, codec, round_trip
from pydantic import BaseModel, Field, SecretStr, create_model
from typing_extensions import TypedDict

import rpcnet
from rpcnet._core.schemas.schema import describe_method, read_description
from rpcnet._json.styles import Style
from rpcnet._json.values import Values
from rpcnet._json.writers import Writers
from rpcnet.errors import InvalidArgument

LARGE = 2**53 + 1


class Login(TypedDict):
    password: Annotated[str, Field(exclude=True)]
    age: float


class Example(TypedDict):
    password: str
    age: float


class Account(BaseModel, extra="allow"):
    api_key: SecretStr | None = Field(None, alias="apiKey")


@dataclasses.dataclass
class Rule:
    pattern: re.Pattern
    otherwise: "Rule | None" = None


class Numbers(NamedTuple):
    items: Iterable[int]


def either(first, second):
    return TypedDict("First", {"x": first}) | TypedDict("Second", {"x": second})


def received(annotation, content):
    return codec(annotation, engine=NATIVE).decode_arguments(cbor2.dumps([content]))[0]


def shown(annotation, value):
    return Writers(Style.FASTAPI).of(annotation, annotation)(value)


@pytest.mark.parametrize("annotation", [either(float, int), dict[str, float] | dict[str, int]])
@pytest.mark.parametrize("number", [LARGE, 1e300, 0.5])
def test_a_union_rounds_no_int_for_which_it_has_a_member(annotation, number):
    assert round_trip(annotation, {"x": number}) == {"x": number}


@pytest.mark.parametrize(("first", "value"), [(float, LARGE), (bytes, "text")])
def test_json_selects_the_member_that_leaves_it_unchanged(first, value):
    annotation = either(first, type(value))
    method = read_description(describe_method(codec(annotation).definition))
    wire = Values(method, for_programs=True).from_json({"x": value}, method.parameters[0].type)
    assert received(annotation, wire) == {"x": value}


def test_a_large_int_does_not_reveal_a_hidden_key():
    assert "password" not in shown(Login | dict[str, Any], {"password": "hunter2", "age": LARGE})


def test_unions_in_containers_keep_their_own_order():
    value = {"password": "hunter2", "age": 1.0}
    assert shown(tuple[list[Example | Login], list[Login | Example]], ([value], [value])) == [[value], [{"age": 1.0}]]


@pytest.mark.parametrize(("extra", "data"), [(re.Pattern, "a+"), (set[complex], [1]), (Rule, {"pattern": "a+"})])
def test_extra_fields_are_refused_if_pydantic_could_take_endless_time(extra, data):
    class Open(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, extra]

    assert received(Open, {}) == Open()
    with pytest.raises(InvalidArgument, match="later"):
        received(Open, {"later": data})


def test_an_extra_field_does_not_stand_in_for_a_field():
    with pytest.raises(InvalidArgument, match="'apiKey' is the alias of a field"):
        received(Account, {"apiKey": "hunter2"})
    assert received(Account, {"api_key": None, "apiKey": None}).model_extra == {"apiKey": None}


def test_an_iterable_in_a_named_tuple_arrives_as_a_list():
    model = create_model("Model", it=(Numbers, ...))
    assert round_trip(model, model(it=Numbers([1]))).it.items == [1]


def test_json_follows_a_later_registration():
    class Coin:
        pass

    class Purse(BaseModel, arbitrary_types_allowed=True):
        coin: Coin | None = None

    assert shown(Purse, Purse()) == {"coin": None}
    rpcnet.register_type(Coin, sent_as=int, encode=lambda _: 1, decode=lambda _: Coin())
    assert shown(Purse, Purse(coin=Coin())) == {"coin": 1}
