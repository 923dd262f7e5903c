"""rpcnet's own writer finds every way in which pydantic changes the JSON of a value, and then has pydantic's JSON."""

import collections
import dataclasses
import datetime as dt
import json
from collections.abc import Mapping, Sequence
from typing import Annotated, Generic, NamedTuple, NewType, NotRequired, TypeVar

import attrs
import jsonschema
import pydantic
import pytest
from _accounts import ANN, HIDDEN, MASK, Code, Keys, Masked, Page, Summary, User
from pydantic import BaseModel, Field, PlainSerializer, SecretStr, WrapSerializer
from pydantic_core import core_schema
from typing_extensions import TypeAliasType, TypedDict

import rpcnet
from rpcnet._json.bodies import embedded
from rpcnet._json.describing import describe_json
from rpcnet._json.node_codec import NodeCodec
from rpcnet._json.styles import Style
from rpcnet.services import definition_of

T = TypeVar("T")
TEXT = f"{HIDDEN}42"
Alias = TypeAliasType("Alias", list[Masked])
Fresh = NewType("Fresh", Masked)
Named = Annotated[User, PlainSerializer(lambda user: user.name, str)]


class Starred(BaseModel):
    first: str

    @pydantic.field_serializer("*")
    def _all(self, _) -> int:
        return 0


class Derived(Starred):
    second: str


@dataclasses.dataclass
class Inner:
    text: str


with pytest.warns(pydantic.PydanticDeprecatedSince20):

    class Encoded(BaseModel, json_encoders={str: lambda _: "x"}):
        text: str
        inner: Inner


class Validated(BaseModel):
    text: Annotated[Masked, pydantic.PlainValidator(str)]
    other: Annotated[Masked, pydantic.WrapValidator(lambda value, inner: inner(value))]
    note: str = Field(exclude=True)

    @pydantic.model_validator(mode="wrap")
    @classmethod
    def _around(cls, value, inner):
        return inner(value)

    @pydantic.model_validator(mode="before")
    @classmethod
    def _before(cls, value):
        return value


class Tree(BaseModel):
    note: str = Field(HIDDEN, exclude=True)
    left: "Tree | None" = None
    right: Annotated["Tree | None", WrapSerializer(lambda _, __: 0, int)] = None


class Holder(BaseModel):
    user: Named
    users: list[User]
    summary: Annotated[Summary, PlainSerializer(lambda _: "", str)]
    collected: collections.deque[Masked]
    by_code: Mapping[Masked, Sequence[Masked]]


class Revealed(BaseModel):
    key: Annotated[SecretStr, PlainSerializer(SecretStr.get_secret_value, str)]


@dataclasses.dataclass
class Box(Generic[T]):
    content: T


@dataclasses.dataclass
class Counted:
    text: Annotated[str, Field(exclude=True)]

    @pydantic.computed_field
    @property
    def size(self) -> int:
        return len(self.text)


class Sparse(TypedDict):
    note: NotRequired[Annotated[str, Field(exclude=True)]]
    code: NotRequired[Masked]


class Card:
    def __init__(self, number):
        self.number = number

    def __eq__(self, other):
        return isinstance(other, Card) and self.number == other.number

    __hash__ = None

    @classmethod
    def __get_pydantic_core_schema__(cls, *_):
        short = core_schema.plain_serializer_function_ser_schema(lambda card: card.number[-2:])
        return core_schema.is_instance_schema(cls, serialization=short)


rpcnet.register_type(Card, sent_as=str, encode=lambda card: card.number, decode=Card)


class Wallet(BaseModel):
    cards: list[Card]
    day: Annotated[dt.date, PlainSerializer(lambda day: day.year, int, "json-unless-none")] | None


CASES = [
    (Derived, Derived(first=HIDDEN, second=HIDDEN)),
    (Encoded, Encoded(text=HIDDEN, inner=Inner(HIDDEN))),
    (Validated, Validated(text=TEXT, other=TEXT, note=HIDDEN)),
    (Tree, Tree(left=Tree(right=Tree()))),
    (Holder, Holder(user=ANN, users=[ANN], summary=Summary(text=HIDDEN), collected=[TEXT], by_code={TEXT: [TEXT]})),
    (Revealed, Revealed(key="meant to be shown")),
    (Page[Masked], Page[Masked](items=[TEXT])),
    (Page[Keys], Page(items=[{"public": "", "private": HIDDEN}])),
    (Box[Masked], Box(TEXT)),
    (Box[Box[User]], Box(Box(ANN))),
    (list[Counted], [Counted(HIDDEN)]),
    (Sparse, {"note": HIDDEN, "code": TEXT}),
    (Alias, [TEXT]),
    (dict[str, Fresh | None], {"a": TEXT, "b": None}),
    (tuple[Named, User], (ANN, ANN)),
    (Card, Card(TEXT)),
    (Wallet, Wallet(cards=[Card(TEXT)], day=dt.date(2030, 1, 2))),
]


def written(annotation, value, style):
    """Return the JSON of a result, after checking it against its schema."""

    async def get(self):
        raise NotImplementedError

    get.__annotations__ = {"return": annotation}
    definition = definition_of(rpcnet.service(type("Service", (), {"get": rpcnet.rpc(get)})))
    codec = NodeCodec(definition.methods["get"], style, max_depth=64, max_bytes=1 << 20, engine=None)
    found, described = json.loads(embedded(codec.encode_result(value))), describe_json(definition, style)
    assert HIDDEN not in json.dumps([found, described])
    jsonschema.validate(found, {**described["methods"]["get"]["result"], "components": described})
    return found


@pytest.mark.medium
@pytest.mark.parametrize("style", Style)
@pytest.mark.parametrize(("annotation", "value"), CASES, ids=range(len(CASES)))
def test_a_value_has_the_json_that_pydantic_gives_it(annotation, value, style, caplog):
    expected = pydantic.TypeAdapter(annotation).dump_python(value, mode="json")
    outer = attrs.make_class("Outer", {"inner": attrs.field()})  # which pydantic cannot write
    outer.__annotations__ = {"inner": annotation}
    assert written(annotation, value, style) == expected
    assert written(outer, outer(value), style) == {"inner": expected}
    assert caplog.text == ""


class Salted(BaseModel):
    salt: str = HIDDEN

    @pydantic.model_serializer
    def _nothing(self) -> int:
        return 0


class Coded(NamedTuple):
    code: Masked = TEXT


class Settings(BaseModel, validate_default=True):
    key: SecretStr = HIDDEN
    more_keys: list[pydantic.Secret[str]] = [HIDDEN]
    keys: Keys = {"public": "", "private": HIDDEN}
    user: User = {"name": "ann", "password_hash": HIDDEN}
    code: Code = TEXT
    coded: Coded | None = None
    salted: Salted | None = None
    sizes: list[int] = [7]


@pytest.mark.parametrize("style", Style)
def test_a_default_is_only_described_if_it_hides_nothing(style, caplog):
    @rpcnet.service
    class Service:
        @rpcnet.rpc
        async def echo(self, settings: Settings) -> Settings:
            return settings

    described = describe_json(definition_of(Service), style)
    assert HIDDEN not in json.dumps(described)
    assert described["schemas"]["Settings-Input"]["properties"]["sizes"]["default"] == [7]
    assert caplog.text == ""


class Unvalidated(BaseModel):
    key: SecretStr = HIDDEN
    data: pydantic.SecretBytes = HIDDEN.encode()
    optional: SecretStr | None = HIDDEN
    several: list[SecretStr] = [HIDDEN]


def test_a_secret_whose_default_is_plain_text_is_masked():
    expected = {"key": MASK, "data": MASK, "optional": MASK, "several": [MASK]}
    assert written(Unvalidated, Unvalidated(), Style.RPCNET) == expected


def test_metadata_stays_known_if_a_class_gets_the_name_of_another_module():
    @dataclasses.dataclass
    class Moved:
        code: "Masked"

    assert written(Moved, Moved(TEXT), Style.RPCNET) == {"code": "42"}
    Moved.__module__ = "json"
    assert written(Moved, Moved(TEXT), Style.RPCNET) == {"code": "42"}
