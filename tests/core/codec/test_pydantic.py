"""The models that teams use with FastAPI arrive as they were sent."""

from __future__ import annotations

import base64
import dataclasses
import datetime as dt
import decimal
import enum
import functools
import html
import itertools
import threading
import urllib.parse
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Sequence
from typing import Annotated, Any, Generic, Literal, NewType, Self, TypeVar
from zoneinfo import ZoneInfo

import cbor2
import msgspec
import numpy as np
import pydantic
import pytest
from _contracts import Color, Level, codec, round_trip
from pydantic import AliasChoices, AliasPath, BaseModel, Field, Json, PrivateAttr, RootModel
from pydantic.alias_generators import to_camel

from rpcnet._core.schemas.compatibility import differences
from rpcnet._core.schemas.contracts import schema_hash
from rpcnet._core.schemas.schema import describe_method
from rpcnet._types.annotations import check_annotation
from rpcnet._types.levels import show
from rpcnet.errors import ConfigError, InvalidArgument

T = TypeVar("T")
JPEG = b"\xff\xd8\xff\xe0"
ENCODED = base64.b64encode(JPEG)
Picture = NewType("Picture", pydantic.Base64Bytes)


def sent(value: Any, annotation: Any = None) -> Any:
    return cbor2.loads(codec(annotation or type(value)).encode_arguments((value,), {}))[0]


def received(annotation: Any, content: Any) -> Any:
    return codec(annotation).decode_arguments(cbor2.dumps([content]))[0]


def description(annotation: Any) -> Any:
    return describe_method(codec(annotation).definition)


class Album(BaseModel):
    cover: pydantic.Base64Bytes
    title: pydantic.Base64UrlStr | None = None
    pages: dict[int, list[Picture]] = {}
    back: tuple[int, pydantic.Base64Bytes] | None = None


class Point(BaseModel):
    x_position: int = Field(alias="x")


class Settings(BaseModel):
    sizes: Json[list[int]]
    origin: Json[Point] | None = None
    rest: Json = None


class Kind(enum.StrEnum):
    CAT = "cat"
    DOG = "dog"


class Pet(BaseModel, use_enum_values=True):
    kind: Kind
    color: Color = Color.RED
    levels: dict[Color, list[Level | None]] = {}
    other: Kind | Level | None = None
    tags: frozenset[Color] = frozenset()
    collar: Literal[Color.BLUE, "none"] = "none"


class Cat(BaseModel):
    kind: Literal[Kind.CAT] = Kind.CAT
    color: Literal[Color.RED, Color.BLUE, "none"] = "none"


class Dog(BaseModel):
    kind: Literal[Kind.DOG]


class Owner(BaseModel):
    pet: Cat | Dog = Field(discriminator="kind")


class Signup(BaseModel):
    name: str
    note: str = None  # type: ignore[assignment]
    nickname: str = Field("", min_length=3)
    friends: list[str] = Field(default_factory=list, min_length=1)
    motto: str = Field(default_factory=lambda: "", min_length=3)


class Purge(BaseModel, alias_generator=to_camel):
    dry_run: bool = False
    max_age: int = Field(0, validation_alias=AliasChoices("age", "maxAge"))
    min_size: int = Field(0, validation_alias=AliasPath("size", "min"))
    keep_last: int = 0

    def __init__(self, keep_last: int = 0, **data: Any) -> None:
        super().__init__(keepLast=keep_last, **data)


class Named(BaseModel, validate_by_alias=False, validate_by_name=True):
    dry_run: bool = Field(default=False, alias="dryRun")

    def __init__(self, **data: Any) -> None:
        super().__init__(**data)


@pydantic.dataclasses.dataclass(config={"use_enum_values": True})
class Query:
    text: Annotated[str, Field(alias="q")]
    page_size: int = Field(10, alias="pageSize")
    nickname: str = Field("", min_length=3)
    color: Color = Color.RED
    token: pydantic.Base64Bytes = b""
    words: list[str] = Field(default_factory=list)


@pydantic.dataclasses.dataclass
class Task:
    name: str
    id: uuid.UUID = dataclasses.field(init=False, default_factory=uuid.uuid4)
    attempts: int = Field(default=0, init=False)


@pydantic.dataclasses.dataclass
class Fee:
    cents: int
    label: str = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.cents *= 100
        self.label = f"{self.cents} ct"


def retried(task: Task) -> Task:
    task.attempts = 3
    return task


class Checked(BaseModel, strict=True, frozen=True, str_strip_whitespace=True):
    id: pydantic.UUID4
    count: pydantic.PositiveInt
    share: pydantic.confloat(ge=0, le=1)  # type: ignore[valid-type]
    price: pydantic.condecimal(decimal_places=2)  # type: ignore[valid-type]
    name: Annotated[str, pydantic.StringConstraints(to_lower=True)]
    sizes: pydantic.conlist(pydantic.StrictInt, min_length=1)  # type: ignore[valid-type]
    raw: pydantic.SkipValidation[int]
    ratios: Sequence[float]

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @functools.cached_property
    def double(self) -> int:
        return 2 * self.count


class Tags(RootModel[list[str]]):
    root: list[str] = Field(default_factory=list, max_length=2)


class Animal(RootModel[Cat | Dog]):
    pass


class Tree(RootModel):  # type: ignore[type-arg]
    root: dict[str, Tree | int]


class Shelter(BaseModel):
    tags: Tags
    animals: list[Animal]
    favorite: Animal | None = None
    size: RootModel[int] | str = ""


VALUES = [
    Album(cover=ENCODED),
    Album(cover=ENCODED, title="dGVh", pages={1: [ENCODED]}, back=(1, ENCODED)),
    Album(cover=b"", title=None, back=None),
    Settings(sizes="[1, 2]"),
    Settings(sizes="[]", origin='{"x": 1}', rest='{"a": [null, "b"]}'),
    Pet(kind=Kind.CAT),
    Pet(kind="dog", color="blue", levels={"red": [1, None]}, other=2, tags={"red"}, collar=Color.BLUE),
    Cat(),
    Cat(kind=Kind.CAT, color=Color.BLUE),
    Owner(pet=Cat()),
    Owner(pet=Dog(kind=Kind.DOG)),
    Signup(name="tea"),
    Purge(dryRun=True, age=3, size={"min": 4}, keep_last=5),
    Named(dry_run=True),
    Query(q="tea"),
    Query(q="tea", pageSize=50, color="blue", token=ENCODED, words=["a"]),
    Checked(id=uuid.uuid4(), count=1, share=0.5, price=decimal.Decimal("1.5"), name=" A", sizes=[1], raw=1, ratios=[]),
    retried(Task("print")),
    Fee(3),
    Tags(["a"]),
    RootModel[Any]({"a": [1]}),
    RootModel[pydantic.Base64Bytes](ENCODED),
    Tree({"a": {"b": 1}, "c": 2}),
    Shelter(tags=["a"], animals=[Cat(), Dog(kind="dog")], favorite=Cat(), size=3),
    Shelter(tags=[], animals=[], favorite=None, size="large"),
]


@pytest.mark.medium
@pytest.mark.parametrize("value", VALUES, ids=[show(type(value)) for value in VALUES])
def test_an_ordinary_model_arrives_as_it_was_sent(value: Any) -> None:
    check_annotation(type(value), "here")
    assert differences(description(type(value)), description(type(value))) == []
    arrived = round_trip(type(value), value)
    assert arrived == value
    assert repr(arrived) == repr(value)
    assert getattr(arrived, "model_fields_set", None) == getattr(value, "model_fields_set", None)


def test_values_are_sent_as_the_object_has_them() -> None:
    assert sent(Album(cover=ENCODED)) == {"cover": JPEG}
    assert sent(Settings(sizes="[1]")) == {"sizes": [1]}
    assert sent(Cat(kind=Kind.CAT, color=Color.BLUE)) == {"kind": "cat", "color": "blue"}


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (Pet.model_construct(kind="bird"), "kind: expected Kind, got str"),
        (Pet.model_construct(kind="cat", tags=7), "tags: expected frozenset, got int"),
        (Cat.model_construct(color="red"), "color: expected Literal"),
        (Album.model_construct(cover="text"), "cover: expected bytes, got str"),
        (Signup.model_construct(), "name: is not set"),
    ],
)
def test_a_model_that_was_not_validated_is_rejected_by_the_sender(value: Any, problem: str) -> None:
    with pytest.raises(InvalidArgument, match=f"p0.{problem}"):
        sent(value)


@pytest.mark.parametrize(
    ("cls", "content", "problem"),
    [
        (Signup, {"name": "a", "nickname": ""}, "nickname: Signup rejects it: String should have at least 3"),
        (Signup, {"name": "a", "friends": []}, "friends: Signup rejects it: List should have at least 1"),
        (Signup, {"name": "a", "motto": "x", "$rpcnet.unset": ["motto"]}, "motto: Signup rejects it: String should"),
        (Signup, {"name": "a", "nickname": "x", "$rpcnet.unset": ["name"]}, "nickname: Signup rejects it: String"),
        (Signup, {"name": "a", "$rpcnet.unset": [["motto"]]}, r"\$rpcnet.unset: expected a list of names, got list"),
        (Query, {"text": "a", "nickname": "x"}, "nickname: Query rejects it: String should have at least 3"),
        (Query, {}, "text: missing"),
        (Cat, {"kind": "dog"}, "kind: expected Literal"),
        (Tags, ["a", "b", "c"], " Tags rejects it: List should have at most 2"),
        (Tags, [1], r"root\[0\]: expected str, got int"),
    ],
)
def test_what_a_peer_sends_is_validated(cls: type, content: Any, problem: str) -> None:
    with pytest.raises(InvalidArgument, match=f"p0.{problem}"):
        received(cls, content)


class Plugin(BaseModel):
    entry: pydantic.ImportString[Any]


@pydantic.dataclasses.dataclass
class Plugins:
    entries: list[pydantic.ImportString[Any]]


@dataclasses.dataclass
class Entry:
    target: pydantic.ImportString[Any]


class Registry(BaseModel, revalidate_instances="always"):
    entries: list[Entry]


@pytest.mark.parametrize("cls", [Plugin, Plugins, Registry])
def test_a_class_with_which_a_peer_could_import_modules_is_rejected_when_declared(cls: type) -> None:
    with pytest.raises(ConfigError, match="it has an ImportString"):
        check_annotation(cls, "here")


class Samples(BaseModel, arbitrary_types_allowed=True):
    values: np.ndarray = np.zeros(1)
    limit: Annotated[decimal.Decimal, Field(allow_inf_nan=True)] = decimal.Decimal(0)
    ratio: float = 0.0


def test_a_model_may_have_values_that_cannot_be_compared() -> None:
    samples = Samples()
    samples.__dict__["values"] = np.zeros((1, 1))  # as a validator may do; it equals the default in numpy's sense
    assert round_trip(Samples, samples).values.shape == (1, 1)
    assert round_trip(Samples, Samples(values=np.arange(3), limit="sNaN", ratio="nan")).values.tolist() == [0, 1, 2]


# --- root models and generic models


def test_a_root_model_is_sent_and_described_as_its_root() -> None:
    assert sent(Tags(["a"])) == ["a"]
    assert sent(Tags()) == []
    assert schema_hash(description(Tags)) == schema_hash(description(list[str]))
    assert schema_hash(description(Tags | None)) == schema_hash(description(list[str] | None))
    assert schema_hash(description(Animal)) == schema_hash(description(Cat | Dog))
    assert round_trip(list[Tags | RootModel[Any] | None], [Tags(["a"]), RootModel[Any](None), None])[1].root is None


class Page(BaseModel, Generic[T]):
    items: list[T]


@pytest.mark.parametrize("annotation", [Page[int], Page[int] | None, Page[int] | Cat])
def test_a_generic_model_needs_no_type_argument_when_it_is_created(annotation: Any) -> None:
    assert round_trip(annotation, Page(items=[1])) == Page(items=[1])
    with pytest.raises(InvalidArgument, match=r"p0.items\[0\]: expected int, got str"):
        sent(Page(items=["a"]), annotation)


def test_a_generic_model_needs_its_type_argument_if_a_union_has_several() -> None:
    assert type(round_trip(Page[int] | Page[str], Page[str](items=[]))) is Page[str]
    with pytest.raises(InvalidArgument, match=r"p0: expected .*, got (test_pydantic.)?Page$"):
        sent(Page(items=[]), Page[int] | Page[str])


# --- fields that were never set

_numbers = itertools.count()


class Patch(BaseModel):
    name: str | None = None
    tags: list[str] = Field(default_factory=list)
    labels: list[str] = []
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    number: int = Field(default_factory=_numbers.__next__)
    slug: str = Field(default_factory=lambda data: str(data["name"]))


def test_a_field_with_a_factory_keeps_its_value_and_stays_unset() -> None:
    patch = Patch(name="tea")
    for _ in range(2):
        arrived = round_trip(Patch, patch)
        assert arrived == patch
        assert arrived.model_dump(exclude_unset=True) == {"name": "tea"}
        patch.tags.append("hot")
        patch.labels.append("new")
    assert Patch().number == patch.number + 1
    assert round_trip(Patch, Patch(tags=[])).model_fields_set == {"tags"}


class Change(BaseModel):
    name: str | None = None
    tags: list[str] = Field(default_factory=list)
    id: uuid.UUID = Field(default_factory=uuid.uuid4)


class CheckedAfter(Change):
    @pydantic.model_validator(mode="after")
    def check(self) -> Self:
        assert self.model_fields_set, "nothing is set"
        return self


class CheckedBefore(Change):
    @pydantic.model_validator(mode="before")
    @classmethod
    def check(cls, data: Any) -> Any:
        assert data, "nothing is set"
        return data


class CheckedInPostInit(Change):
    def model_post_init(self, _: Any) -> None:
        assert self.model_fields_set, "nothing is set"


@pytest.mark.parametrize("cls", [CheckedAfter, CheckedBefore, CheckedInPostInit])
def test_a_field_that_the_validators_require_cannot_be_marked_as_unset(cls: type[Change]) -> None:
    for name, value in {"name": "tea", "tags": ["hot"], "id": bytes(16)}.items():
        assert received(cls, {name: value, "$rpcnet.unset": [name]}).model_fields_set == {name}
    change = cls(name="tea")
    arrived = round_trip(cls, change)
    assert (arrived, arrived.model_fields_set) == (change, {"name"})


class Palette(BaseModel, use_enum_values=True):
    recent: deque[Color]
    named: OrderedDict[str, Color]
    counts: Counter[Level]
    pictures: defaultdict[str, list[pydantic.Base64Bytes]]


def test_collections_may_contain_values_that_the_model_stores_in_another_form() -> None:
    level = next(iter(Level))
    value = Palette(recent=[Color.RED], named={"a": Color.RED}, counts={level: level.value}, pictures={"a": [ENCODED]})
    assert repr(round_trip(Palette, value)) == repr(value)


class Labels(BaseModel):
    tags: list[str] = Field(default_factory=list)


def test_a_receiver_without_the_model_gets_only_the_fields() -> None:
    content = sent(Labels())
    assert content == {"tags": [], "$rpcnet.unset": ["tags"]}
    assert received(Any, [content]) == [{"tags": []}]
    assert received(dict[str, list[str]], content) == {"tags": []}
    assert received(Labels, {"tags": []}).model_fields_set == {"tags"}  # from a released node
    for other in (7, [], ["unknown"]):
        assert received(Any, {"$rpcnet.unset": other}) == {"$rpcnet.unset": other}


# --- validators that change values


class Price(BaseModel):
    amounts: list[float]

    @pydantic.model_validator(mode="after")
    def _add_tax(self) -> Self:
        self.amounts[:] = [amount * 1.2 for amount in self.amounts]
        return self


class Comment(BaseModel):
    text: Annotated[str, pydantic.AfterValidator(html.escape)]
    country: Annotated[str, pydantic.AfterValidator(str.lower)] = "de"


class Upload(BaseModel):
    data: Annotated[bytes, pydantic.AfterValidator(base64.b64decode)]


class Stamped(BaseModel):
    draft: bool
    sent_on: dt.date | None = None

    @pydantic.model_validator(mode="after")
    def _stamp(self) -> Self:
        if not self.draft:
            self.sent_on = dt.date(2030, 1, 2)
        return self


class Attachment(BaseModel):
    data: Annotated[bytes, pydantic.AfterValidator(base64.b64decode)] = b""


class Link(BaseModel):
    path: Annotated[str, pydantic.AfterValidator(urllib.parse.unquote)]
    query: Annotated[str, pydantic.AfterValidator(urllib.parse.unquote)] = ""


class Cart(BaseModel):
    prices: list[int]
    total: int = 0

    @pydantic.model_validator(mode="after")
    def _add_up(self) -> Self:
        self.total = sum(self.prices)
        return self


class Article(BaseModel, str_strip_whitespace=True):
    tags: list[str]


class Event(BaseModel):
    at: Annotated[dt.datetime, pydantic.AfterValidator(lambda at: at.replace(tzinfo=dt.UTC))] = Field(
        default_factory=lambda: dt.datetime.fromisoformat("2030-01-02")
    )


def changed(value: Any, **fields: Any) -> Any:
    return value.model_copy(update=fields)


@pytest.mark.parametrize(
    ("value", "place"),
    [
        (Price(amounts=[0, 100]), r"amounts\[1\]: Price"),
        (Comment(text="<b>"), "text: Comment"),
        (Attachment(data=ENCODED), "data: Attachment"),
        (Link(path="a%2520b"), "path: Link"),
        (Link(path="", query="a%2520b"), "query: Link"),
        (Upload(data=ENCODED), "data: Upload"),
    ],
)
def test_the_sender_rejects_a_model_that_its_validators_would_change(value: BaseModel, place: str) -> None:
    before = value.model_dump()
    with pytest.raises(InvalidArgument, match=f"p0.{place} would change it, so it cannot arrive as it was sent"):
        sent(value)
    assert value.model_dump() == before


@pytest.mark.parametrize(
    ("value", "corrected"),
    [
        (changed(Comment(text=""), country="FR"), Comment(text="", country="fr")),
        (changed(Article(tags=[]), tags=[" a", "b"]), Article(tags=["a", "b"])),
        (changed(Cart(prices=[1]), prices=[1, 2]), Cart(prices=[1, 2])),
        (changed(Cart(prices=[1]), prices=[]), Cart(prices=[])),
        (changed(Stamped(draft=True), draft=False), Stamped(draft=False)),
        (Event(), Event(at="2030-01-02")),
    ],
)
def test_a_model_that_was_not_validated_since_it_got_a_value_is_corrected(value: Any, corrected: Any) -> None:
    before = value.model_dump()
    assert round_trip(type(value), value) == corrected
    assert value.model_dump() == before


def test_a_peer_is_corrected_and_cannot_skip_a_validator() -> None:
    assert received(Comment, {"text": "a", "country": "FR"}) == Comment(text="a", country="fr")
    assert received(Comment, {"text": "<script>"}).text == "&lt;script&gt;"  # raw input, as from a call by name
    assert received(Price, {"amounts": [100]}).amounts == [120]


def test_the_old_kind_of_validators_does_not_see_the_objects_of_the_sender() -> None:
    with pytest.warns(pydantic.PydanticDeprecatedSince20):

        class Old(BaseModel):
            sizes: list[int]

            @pydantic.validator("sizes", pre=True)
            def _extend(cls, sizes: list[int]) -> list[int]:  # noqa: N805
                sizes.append(0)
                return sizes

    value = Old(sizes=[])
    with pytest.raises(InvalidArgument, match=r"p0.sizes: Old would change it"):
        sent(value)
    assert value.sizes == [0]


# --- private attributes


class Tenant:
    def __init__(self, name: str = "public") -> None:
        self.name = name


class Job(BaseModel):
    name: str
    _size: int = 0
    _color: Color = Color.RED
    _tenant: Tenant = PrivateAttr(default_factory=Tenant)
    _lock: Any = PrivateAttr(default_factory=threading.Lock)
    _zone: ZoneInfo = PrivateAttr(default_factory=lambda: ZoneInfo("UTC"))
    _later: int = PrivateAttr()

    def model_post_init(self, _: Any) -> None:
        self._size = len(self.name)


def test_private_attributes_that_the_receiver_sets_alike_are_allowed() -> None:
    arrived = round_trip(Job, Job(name="report"))
    assert (arrived._size, arrived._tenant.name, arrived._lock.locked()) == (6, "public", False)


@pytest.mark.parametrize(
    ("name", "value"),
    [("_size", 1), ("_color", Color.BLUE), ("_tenant", Tenant("north")), ("_zone", ZoneInfo("CET")), ("_later", 1)],
)
def test_a_changed_private_attribute_is_rejected(name: str, value: Any) -> None:
    job = Job(name="report")
    setattr(job, name, value)
    with pytest.raises(InvalidArgument, match=rf"p0\[0\].{name}: Job does not send private attributes"):
        sent([job], list[Job])


# --- callers that do not know the list of unset fields


@pytest.mark.parametrize("takes_names", [False, True])
def test_a_validator_reads_a_field_by_its_alias(takes_names: bool) -> None:
    class Booking(BaseModel, alias_generator=to_camel, populate_by_name=takes_names):
        first_day: int
        last_day: int = Field(validation_alias=AliasPath("days", -1))
        second_day: int = Field(validation_alias=AliasPath("days", 1))

        @pydantic.model_validator(mode="before")
        @classmethod
        def check(cls, data: Any) -> Any:
            if data["firstDay"] > data["days"][-1]:
                raise ValueError("it ends too early")
            return data

    value = Booking(firstDay=1, days=[1, 2, 3])
    assert round_trip(Booking, value) == value
    with pytest.raises(InvalidArgument, match="it ends too early"):
        received(Booking, {"first_day": 4, "second_day": 2, "last_day": 3})


def test_a_validator_gets_names_if_its_class_takes_them() -> None:
    seen = set()

    class Booking(BaseModel, alias_generator=to_camel, populate_by_name=True):
        first_day: int
        _check = pydantic.model_validator(mode="before")(lambda data: seen.update(data) or data)

    assert round_trip(Booking, Booking(first_day=1)).first_day == 1
    assert seen == {"first_day"}


def test_a_validator_may_write_aliases_and_an_extra_field_may_repeat_one() -> None:
    class Embeddings(BaseModel, extra="allow"):
        float_: list[float] = Field(alias="float")
        _rename = pydantic.model_validator(mode="before")(lambda data: {key.rstrip("_"): data[key] for key in data})

    value = Embeddings(float=[0.5], other=1)
    assert round_trip(Embeddings, value) == value
    value.float = [1.5]
    assert round_trip(Embeddings, value) == value


def test_a_validator_that_needs_a_name_gets_it() -> None:
    class Booking(BaseModel, alias_generator=to_camel):
        first_day: int
        _check = pydantic.model_validator(mode="before")(lambda data: data | {"first_day": abs(data["first_day"])})

    assert received(Booking, {"first_day": 4}).first_day == 4


KEEPING = {
    "default": lambda data, key: {key: "USD"} | data,
    "allowlist": lambda data, key: {name: data[name] for name in data if name in ("amount", key)},
    "rebuilt": lambda data, key: {"amount": data["amount"], key: data.get(key, "USD")},
    "derived": lambda data, key: data | {"amount": 500 if data.get(key) == "JPY" else 5},
}


@pytest.mark.medium
@pytest.mark.parametrize("takes_names", [False, True])
@pytest.mark.parametrize("key", ["currency_code", "currencyCode"])
@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
@pytest.mark.parametrize("kind", KEEPING)
def test_a_field_that_the_sender_has_set_arrives(kind: str, extra: Any, key: str, takes_names: bool) -> None:
    class Payment(BaseModel, alias_generator=to_camel, populate_by_name=takes_names, extra=extra):
        amount: int
        currency_code: str | None = Field(None, pattern="^[A-Z]+$")
        _check = pydantic.model_validator(mode="before")(lambda data: KEEPING[kind](data, key))

    arrived = round_trip(Payment, Payment.model_construct(amount=500, currency_code="JPY"))
    assert (arrived.amount, arrived.currency_code, arrived.model_extra or {}) == (500, "JPY", {})
    with pytest.raises(InvalidArgument):
        received(Payment, {"amount": 500, "currency_code": "?"})


def test_a_stub_needs_no_run_with_aliases_if_the_class_takes_names() -> None:
    class File(BaseModel, alias_generator=to_camel, populate_by_name=True):
        content: pydantic.Base64Bytes
        the_tags: list[str]

        @pydantic.model_validator(mode="before")
        @classmethod
        def split(cls, data: Any) -> Any:
            return data | {"theTags": data["theTags"].split()} if "theTags" in data else data

    value = File(content=b"AP8=", theTags="a b")
    assert round_trip(File, value) == value


@pytest.mark.parametrize("key", ["is_admin", "isAdmin"])
def test_a_class_that_only_takes_aliases_is_checked_in_either_spelling(key: str) -> None:
    def check(data: Any) -> Any:
        assert not getattr(data, "kwargs", data).get(key), "read-only"
        return data

    class User(BaseModel):
        is_admin: bool = Field(alias="isAdmin")
        _check = pydantic.model_validator(mode="before")(check)

    @pydantic.dataclasses.dataclass
    class Row:
        is_admin: bool = Field(alias="isAdmin")
        _check = pydantic.model_validator(mode="before")(check)

    for cls in (User, Row):
        assert received(cls, {"is_admin": False}).is_admin is False
        with pytest.raises(InvalidArgument, match="read-only"):
            received(cls, {"is_admin": True})


@pytest.mark.parametrize("takes_names", [False, True])
def test_input_without_the_class_has_its_inner_objects_converted_once(takes_names: bool) -> None:
    class Line(BaseModel):
        price: int

    class Order(BaseModel, alias_generator=to_camel, populate_by_name=takes_names):
        first_line: Line
        total: int
        _check = pydantic.model_validator(mode="before")(lambda data: data)

        def model_post_init(self, _: Any) -> None:
            self.total = self.first_line.price = 2 * self.first_line.price

    order = received(Order, {"first_line": {"price": 9}, "total": 0})
    assert (order.first_line.price, order.total) == (18, 18)


class StrictModel(BaseModel, extra="forbid"):
    cents: int


@pydantic.dataclasses.dataclass(config={"extra": "forbid"})
class StrictDataclass:
    cents: int


class StrictStruct(msgspec.Struct, forbid_unknown_fields=True):
    cents: int


@pytest.mark.parametrize("cls", [StrictModel, StrictDataclass, StrictStruct])
def test_a_class_that_forbids_unknown_fields_refuses_a_new_field(cls: Any) -> None:
    assert received(list[cls], [{"cents": 5}]) == [cls(cents=5)]
    with pytest.raises(InvalidArgument, match=r"\[0\]\.dry_run: Strict\w+ forbids unknown fields"):
        received(list[cls], [{"cents": 5, "dry_run": True}])


@pytest.mark.parametrize("validator", [pydantic.BeforeValidator, pydantic.PlainValidator])
@pytest.mark.parametrize("data", [b"\xca\xfe", b"cafe"])
def test_fromhex_does_not_decode_the_bytes_of_a_field_again(validator: Any, data: bytes) -> None:
    hexadecimal: Any = Annotated[bytes, validator(bytes.fromhex)]
    fields: Any = {"digest": (hexadecimal, ...), "others": (list[hexadecimal | None], ...)}
    cls = pydantic.create_model("Signed", **fields)
    arrived = round_trip(cls, cls(digest=data.hex(), others=[data.hex(), None]))
    assert (arrived.digest, arrived.others) == (data, [data, None])
