"""What the classes of SDKs have: extra fields, unions of typed dicts, iterables, and types that only pydantic knows."""

import dataclasses
import datetime as dt
import enum
import fractions
import functools
import itertools
import re
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import IO, Annotated, Any, Generic, Literal, NotRequired, TypeVar

import cbor2
import pydantic
import pytest
from _contracts import NATIVE, codec, round_trip
from pydantic import BaseModel, Field, create_model
from pydantic_core import core_schema
from typing_extensions import TypedDict

import rpcnet
from rpcnet._core.codec.bulky import BULKY_ELEMENTS, Bulky
from rpcnet._core.codec.private_copies import copy_of_arguments
from rpcnet._core.schemas.compatibility import changes
from rpcnet._core.schemas.contracts import contract_of, schema_hash
from rpcnet._core.schemas.schema import describe_method
from rpcnet._types.annotations import check_annotation
from rpcnet.errors import ConfigError, InvalidArgument
from rpcnet.services import definition_of

T = TypeVar("T")


def sent(value, annotation=None, **limits):
    return cbor2.loads(codec(annotation or type(value), engine=NATIVE, **limits).encode_arguments((value,), {}))[0]


def received(annotation, content):
    return codec(annotation, engine=NATIVE).decode_arguments(cbor2.dumps([content]))[0]


def model(annotation, **config):
    return create_model("Model", __config__={"arbitrary_types_allowed": True, **config}, it=(annotation, ...))


class Open(BaseModel, extra="allow"):
    count: int = 0
    tags: list[str] = Field(default_factory=list)


class Days(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, dt.date]


class Aliased(BaseModel, extra="allow"):
    user_id: int = Field(alias="userId")

    def __init__(self, **data):
        super().__init__(**data)


class Meta(TypedDict, extra_items=pydantic.PositiveInt):
    token: str


class MoreMeta(Meta):
    pass


class Part(TypedDict):
    data: str | IO[bytes]
    on_done: NotRequired[Callable[[], None]]


class Question(TypedDict):
    role: Literal["user"]
    content: str | Iterable[Part]


class Reply(TypedDict):
    role: Literal["assistant"]
    content: str


class Chat(BaseModel, arbitrary_types_allowed=True):
    messages: list[Question | Reply]


class Left(TypedDict):
    child: "Left | Right | None"
    last: int


class Right(TypedDict):
    child: "Left | Right | None"
    last: str


VALIDATED = []
COUNTED = pydantic.AfterValidator(lambda value: VALIDATED.append(None) or value)


class Odd(TypedDict):
    kind: Literal["odd"]
    child: "Annotated[Odd | Even | None, Field(discriminator='kind'), COUNTED]"


class Even(TypedDict):
    kind: Literal["even"]
    child: "Annotated[Odd | Even | None, Field(discriminator='kind'), COUNTED]"


class Foreign:
    def __init__(self, text):
        self.text = text

    def __eq__(self, other):
        return vars(self) == vars(other)

    def __repr__(self):
        return self.text

    __hash__ = None


class Code(Foreign):
    """Its validator only takes text, not its own objects."""

    @classmethod
    def __get_pydantic_core_schema__(cls, *_):
        write = core_schema.plain_serializer_function_ser_schema(repr)
        return core_schema.no_info_after_validator_function(cls, core_schema.str_schema(), serialization=write)


class Uncompared(Code):
    __eq__, __hash__ = object.__eq__, object.__hash__


class Ambiguous(Code):
    def __eq__(self, other):
        raise ValueError("like a table, it has no truth value")

    __hash__ = None


class Decorated(BaseModel, arbitrary_types_allowed=True):
    it: Foreign | None = None
    key: pydantic.SecretStr
    _read = pydantic.field_validator("it", mode="before")(lambda text: Foreign(text))  # noqa: PLW0108
    _write = pydantic.field_serializer("it")(lambda self, value: value.text)


@pydantic.dataclasses.dataclass
class Coded:
    code: Code


class Numbered(BaseModel):
    number: int = Field(default_factory=itertools.count().__next__)


class Page(BaseModel, Generic[T]):
    items: list[T]


class Ratio(enum.Enum):
    HALF = 0.5


ASKED = {"role": "user", "content": [{"data": "Hello"}]}
MARKED = Annotated[Foreign, pydantic.PlainValidator(Foreign), pydantic.PlainSerializer(lambda it: it.text)]
MODELS = [
    Open(count=1, later={"a": [1, b"b"], 2: None}),
    Days(first="2030-01-02"),
    Aliased(userId=1, later=2),
    Open.model_construct(count=2.0, later=1),
    Chat.model_construct(messages=[ASKED]),
    model(list[Code] | None)(it=["a"]),
    model(complex)(it=1 + 2j),
    model(tuple[Ratio, dt.date], strict=True)(it=(Ratio.HALF, dt.date(2030, 1, 2))),
    model(MARKED | None)(it="a"),
    model(tuple[Code, Numbered])(it=("a", {})),
    model(BaseModel | list | enum.Enum | type[int] | Foreign)(it=[b"b"]),
    pydantic.RootModel[list[Code]](["a"]),
    Decorated(it="a", key="secret"),
    Decorated(key="secret"),
    Coded("a"),
    model(list[Page[int] | object])(it=[{"items": [1]}, 2]),
]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((type(value), value) for value in MODELS),
        (Page, Page[int](items=[1])),
        (MoreMeta, {"token": "t", "version": 2}),
        (list[Question | Reply | str | None], [ASKED, OrderedDict(role="assistant", content="Hi"), "a", None]),
        (list[dict[str, int] | Meta], [{"token": "t"}, {"token": 1}]),
        (list[tuple[int, int] | tuple[int, int, int]], [(1, 2, 3), (1, 2)]),
        (list[tuple[float, float] | tuple[float, int]], [(0.5, 2**60 + 1), (0.5, 0.5)]),
        (list[Sequence[int] | tuple[int, ...]], [(1,), [1]]),
    ],
)
def test_a_value_and_its_copy_arrive_equal(annotation, value):
    check_annotation(annotation, "here")
    assert round_trip(annotation, value) == value
    assert sent(copy_of_arguments(value), annotation) == sent(value, annotation)


def test_only_the_field_without_a_converter_is_sent_as_json():
    assert sent(Decorated(it="a", key="secret")) == {"it": "a", "key": "secret"}
    assert sent(model(Uncompared)(it="a")) == {"it": "a"}


def with_state():
    value = model(Code)(it="a")
    value.it.note = "not in its JSON"
    return value


def with_extra(name):
    value = Open()
    value.__pydantic_extra__[name] = 1
    return value


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (None, Open(later=dt.date.min), r"p0\['later'\]: expected plain data, got date; convert this extra field"),
        (None, with_extra("count"), r"p0\['count'\]: the name of this extra field is taken"),
        (None, Open.model_construct(count="2"), r"p0\.count: expected int, got str"),
        (None, model(Ambiguous)(it="a"), r"p0\.it: pydantic does not read it back equal"),
        (None, with_state(), r"p0\.it: pydantic does not read it back equal .*register_type"),
        (None, model(tuple[Code, pydantic.SecretStr])(it=("a", "b")), r"p0\.it\[1\]: pydantic does not read it back"),
        (None, model(tuple[Code, Any])(it=("a", Foreign("b"))), r"p0\.it: pydantic cannot serialize it"),
        (None, model(str | Foreign)(it=Foreign("a")), r"p0\.it: expected str, got Foreign; .*register_type"),
        (None, model(Reply | Foreign).model_construct(it={}), r"p0\.it\.role: is not set$"),
        (Part, {"data": "a", "on_done": print}, r"p0\.on_done: .*cannot be sent"),
        (Question | Reply, {"role": "assistant", "content": 1}, r"p0\.content: expected str, got int"),
        (Question | Reply, {"role": "user", "content": iter([])}, r"p0\.content: expected .*got list_iterator"),
        (Question | Reply, {**ASKED, "other": 1}, "Question rejects it: it has no key 'other'"),
    ],
)
def test_what_would_not_arrive_equal_is_refused_with_its_field(annotation, value, message):
    with pytest.raises(InvalidArgument, match=message):
        sent(value, annotation)


@pytest.mark.parametrize(
    ("annotation", "content", "message"),
    [
        (Meta, {"token": "t", "version": 0}, r"p0\['version'\]: .*greater than 0"),
        (Open, {1: 2}, "a key: expected str"),
        (Aliased, {"user_id": 1, "userId": 2}, "'userId' is the alias of a field"),
        (Coded, {"code": 1}, r"p0\.code: .*valid string"),
        (model(set[complex]), {"it": [0] * 1001}, "limited to 1000 elements"),
    ],
)
def test_the_receiver_checks_what_a_peer_sends(annotation, content, message):
    with pytest.raises(InvalidArgument, match=message):
        received(annotation, content)


@pytest.mark.parametrize(
    "annotation", [Foreign, re.Pattern | None, tuple[Code, fractions.Fraction], tuple[Code, pydantic.ImportString]]
)
def test_a_field_without_json_or_with_a_dangerous_validator_cannot_be_declared(annotation):
    with pytest.raises(ConfigError, match="is not supported"):
        check_annotation(model(annotation), "here")


def test_limits_apply_to_delegated_fields():
    cls = model(tuple[Code, Any])
    with pytest.raises(InvalidArgument, match=r"p0\.it.*nests deeper than 3"):
        sent(cls(it=("a", [[[[1]]]])), max_depth=3)
    with pytest.raises(rpcnet.ResourceExhausted):
        sent(cls(it=("a" * 200, 1)), max_bytes=100)
    with pytest.raises(Bulky):
        codec(result=cls).encode_result(cls(it=("a", [0] * BULKY_ELEMENTS)), may_block=False)


def test_nested_unions_of_typed_dicts_take_linear_time():
    value = None
    for _ in range(30):
        value = {"child": value, "last": "a"}
    assert received(Left | Right, sent(value, Left | Right)) == value


def test_the_names_of_members_do_not_depend_on_their_order():
    for union in (tuple[int] | tuple[int, str], tuple[int, str] | tuple[int]):
        assert sent((1,), union) == ["tuple[int]", [1]]


@pytest.mark.parametrize("prepare", [copy_of_arguments, lambda value: value])
def test_sending_a_model_does_not_use_up_its_iterables(prepare):
    chat = Chat(messages=[ASKED])
    assert received(Chat, sent(prepare(chat))).messages == chat.messages == [ASKED]
    chat = Chat(messages=[ASKED])
    next(chat.messages[0]["content"])
    with pytest.raises(InvalidArgument, match="has already been read"):
        sent(prepare(chat))


@pytest.mark.parametrize("prepare", [copy_of_arguments, lambda value: value])
@pytest.mark.parametrize(
    ("annotation", "item"),
    [
        pytest.param(int, 1, marks=pytest.mark.slow),
        (Part, {"data": "a" * (1 << 20)}),
        (Iterable[bytes], [bytes(1 << 20)] * 100),
    ],
)
def test_an_endless_iterable_is_refused(annotation, item, prepare):
    with pytest.raises(InvalidArgument, match=r"Iterable in 'it' .*is too long; assign a list, or use a stream"):
        sent(prepare(model(Iterable[annotation])(it=itertools.repeat(item))))


def test_the_limit_on_iterables_does_not_apply_to_an_assigned_list(monkeypatch):
    monkeypatch.setattr("rpcnet._types.iterables.MAX_ITERATED_BYTES", 1000)
    cls = pydantic.dataclasses.dataclass(dataclasses.make_dataclass("Lazy", [("it", Iterable[int])]))
    with pytest.raises(InvalidArgument, match="Iterable in 'it' is too long"):
        sent(value := cls(range(100)))
    value.it = list(range(100))
    assert received(cls, sent(value)) == value


@pytest.mark.parametrize("prepare", [copy_of_arguments, lambda value: value])
@pytest.mark.parametrize("name", ["later", "_id"])
def test_an_extra_attribute_of_a_dataclass_is_refused(name, prepare):
    @pydantic.dataclasses.dataclass(config={"extra": "allow"})
    class Loose:
        count: int

    assert round_trip(Loose, Loose(1)) == Loose(1)
    value = Loose(1, **{name: 2})
    for outer in (value, model(list[Loose])(it=[value])):
        with pytest.raises(InvalidArgument, match=rf"\.{name}: Loose does not send extra attr.*make it a field"):
            sent(prepare(outer))


def test_an_open_dataclass_may_have_attributes_that_it_creates_itself():
    @pydantic.dataclasses.dataclass(config={"extra": "allow"})
    class Derived:
        count: int
        half = functools.cached_property(lambda self: self.count / 2)

        def __post_init__(self):
            self.double, self._lock = 2 * self.count, threading.Lock()

    value = Derived(2)
    assert value.half == 1
    assert received(Derived, sent(value)).double == 4


def test_a_discriminator_makes_a_recursive_union_in_a_model_cheap():
    cls, value = model(Odd), None
    for _ in range(12):
        value = {"kind": "odd", "child": value}
    content = sent(cls(it=value))
    VALIDATED.clear()
    assert received(cls, content).it == value
    assert 12 <= len(VALIDATED) <= 12 * 12


def test_a_copy_has_its_own_extra_fields():
    made = copy_of_arguments(value := Open(later=[[1]]))
    value.later[0].append(2)
    assert made.later == [[1]]


def test_a_receiver_without_extra_fields_causes_a_warning():
    closed = create_model("Open", count=(int, 0), tags=(list[str], Field(default_factory=list)))
    ours, theirs = (describe_method(codec(one).definition) for one in (Open, closed))
    assert schema_hash(ours) != schema_hash(theirs)
    assert "the server ignores extra fields" in changes(ours, theirs).warnings[0]
    assert changes(ours, ours).warnings == changes(theirs, ours).warnings == []


def test_a_model_with_a_delegated_field_can_still_be_registered():
    cls = model(complex)
    rpcnet.register_type(cls, sent_as=float, encode=lambda value: value.it.imag, decode=lambda imag: cls(it=imag * 1j))
    assert sent(cls(it=2j)) == 2.0


def test_a_derived_field_that_released_versions_do_not_send_stays_local():
    field = dataclasses.field(init=False, default=())
    assert sent(dataclasses.make_dataclass("Local", [("it", Iterable[int], field)])()) == {}


def test_methods_that_share_classes_have_the_hashes_of_their_own_descriptions():
    @rpcnet.service
    class Shared:
        @rpcnet.rpc
        def first(self, tree: Left, chat: Chat) -> Days: ...

        @rpcnet.rpc
        def second(self, tree: Right, question: Question) -> Decorated: ...

    contract = contract_of(definition_of(Shared))
    assert contract.describe()["methods"] == contract.descriptions
    assert contract.hashes == {name: schema_hash(one) for name, one in contract.descriptions.items()}


class Table(BaseModel, extra="allow"):
    notes: list[str] = Field([], deprecated=True)
    phase: complex = Field(0j, deprecated="it has no effect")


class Document(BaseModel):
    tables: list[Table]
    _check = pydantic.model_validator(mode="after")(lambda self: self)


def test_deprecated_fields_are_copied_and_sent_without_a_warning():
    value = Document(tables=[Table(), Table(notes=["a"], phase=1j, more=[1])])
    assert round_trip(Document, value) == value
    copy = copy_of_arguments(value)
    assert copy == value
    assert vars(copy.tables[1])["notes"] is not vars(value.tables[1])["notes"]
    assert copy.tables[1].more is not value.tables[1].more


class OtherRole(str):
    __slots__ = ()

    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        return core_schema.no_info_after_validator_function(cls, core_schema.str_schema())


class Turn(TypedDict):
    role: Literal["user"] | OtherRole


@dataclasses.dataclass
class Delta:
    details: bytes | Callable[[], bytes] | None


@pytest.mark.parametrize(
    ("cls", "usual", "unusual"),
    [(Turn, {"role": "user"}, {"role": OtherRole("a")}), (Delta, Delta(b"a"), Delta(bytes))],
)
def test_an_unsupported_member_of_a_union_only_refuses_its_own_values(cls, usual, unusual):
    assert round_trip(cls, usual) == usual
    with pytest.raises(InvalidArgument, match="the other types of this field cannot be sent"):
        sent(unusual, cls)


def test_inside_a_model_pydantic_converts_a_class_with_such_a_member():
    assert sent(model(Delta)(it=Delta(b"a"))) == {"it": {"details": "a"}}
    cls = model(Turn)
    assert type(round_trip(cls, cls(it={"role": "a"})).it["role"]) is OtherRole


@dataclasses.dataclass
class Folder:
    children: "list[Folder]"


def test_a_reference_cycle_is_named_as_the_cause():
    folder = Folder([])
    folder.children.append(folder)
    with pytest.raises(InvalidArgument, match="reference cycle"):
        sent(folder)
    with pytest.raises(TypeError, match="reference cycle"):
        codec(result=Folder).encode_result(folder)

    class Checked(BaseModel):
        it: Annotated[
            Folder | complex, pydantic.PlainValidator(lambda _: folder), pydantic.PlainSerializer(lambda _: "1j")
        ]

    outer = model(Annotated[Checked, pydantic.AfterValidator(lambda same: same)])
    with pytest.raises(InvalidArgument, match="reference cycle"):
        sent(outer(it=Checked(it=folder)))
