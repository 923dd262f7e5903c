"""msgspec structs and pydantic models are sent like other classes, and their libraries validate them on both sides."""

from __future__ import annotations

import datetime as dt
import ipaddress
import uuid
from typing import Annotated, Any, Generic, TypeVar

import cbor2
import pydantic
import pytest
from _contracts import Color, Point, codec, round_trip
from _versions import (
    BOOK,
    BOOK_MAYBE,
    BOOK_NEEDS_PAGES,
    BOOK_WITH_PAGES,
    TABLE,
    BookDict,
    BookTuple,
    Version,
    check,
    generic,
)

from rpcnet._core.schemas.compatibility import differences
from rpcnet._core.schemas.contracts import schema_hash
from rpcnet._core.schemas.schema import describe_method
from rpcnet._types.annotations import check_annotation
from rpcnet._types.levels import show
from rpcnet.errors import ConfigError, InvalidArgument

msgspec = pytest.importorskip("msgspec")

T = TypeVar("T")
ID = uuid.UUID(int=7)
WHEN = dt.datetime(2030, 1, 2, tzinfo=dt.UTC)


class BookStruct(msgspec.Struct):
    title: str
    pages: Annotated[int, msgspec.Meta(ge=0)] = 0


class Event(msgspec.Struct, frozen=True, array_like=True, rename="camel", kw_only=True):
    """A struct that msgspec itself would encode differently."""

    event_id: uuid.UUID
    books: list[BookStruct] = msgspec.field(default_factory=list)
    started_at: dt.datetime | None = None
    cause: Event | None = None


class BookModel(pydantic.BaseModel):
    title: str
    pages: Annotated[int, pydantic.Field(ge=0)] = 0


class Order(pydantic.BaseModel):
    id: uuid.UUID = pydantic.Field(alias="orderId")
    books: list[BookModel]
    color: Color = Color.RED
    note: str | None = None
    created: dt.datetime = pydantic.Field(default_factory=lambda: WHEN)
    replaces: Order | None = None

    @pydantic.field_validator("books")
    @classmethod
    def _check(cls, books: list[BookModel]) -> list[BookModel]:
        if not books:
            raise ValueError("nothing is ordered")
        return books


class Box(pydantic.BaseModel, Generic[T]):
    content: T


ORDER = Order(orderId=ID, books=[BookModel(title="w")], note="a")
MODELS: list[tuple[Any, list[Any]]] = [
    (BookStruct, [BookStruct("w"), BookStruct("w", 9)]),
    (Event, [Event(event_id=ID), Event(event_id=ID, books=[BookStruct("w")], cause=Event(event_id=ID))]),
    (BookModel, [BookModel(title="w"), BookModel(title="w", pages=9)]),
    (Order, [ORDER, Order(orderId=ID, books=ORDER.books, replaces=ORDER, color=Color.BLUE)]),
    (Box[int], [Box[int](content=9)]),
    (generic(list, BookStruct | BookModel | Point), [[BookStruct("w"), BookModel(title="w"), Point(1)]]),
    (dict[str, BookModel | None], [{"title": BookModel(title="w"), "pages": None}, {"title": None}]),
]


@pytest.mark.parametrize(("annotation", "values"), MODELS, ids=[show(annotation) for annotation, _ in MODELS])
def test_an_object_of_another_library_arrives_as_it_was_sent(annotation: Any, values: list[Any]) -> None:
    check_annotation(annotation, "here")
    for value in values:
        arrived = round_trip(annotation, value)
        assert arrived == value
        assert type(arrived) is type(value)


class Change(msgspec.Struct):
    """Changes some fields of a record."""

    title: str | msgspec.UnsetType = msgspec.UNSET
    pages: int | msgspec.UnsetType | None = msgspec.UNSET


def test_fields_that_are_unset_in_a_struct_are_not_sent() -> None:
    check_annotation(Change, "here")
    for change, sent in (
        (Change(), {}),
        (Change(pages=None), {"pages": None}),
        (Change("w", 3), {"title": "w", "pages": 3}),
    ):
        assert cbor2.loads(codec(Change).encode_arguments((change,), {})) == [sent]
        assert round_trip(Change, change) == change


class Reader(msgspec.Struct):
    nickname: Annotated[str, msgspec.Meta(min_length=3)] = ""


def test_the_default_of_a_struct_is_not_validated() -> None:
    assert round_trip(Reader, Reader()) == Reader()
    with pytest.raises(InvalidArgument, match=r"p0.nickname: Reader rejects it"):
        round_trip(Reader, Reader("x"))


class Visitor(pydantic.BaseModel):
    """Has fields of the types that pydantic adds."""

    page: pydantic.HttpUrl
    address: ipaddress.IPv4Address | ipaddress.IPv6Address
    seen: list[pydantic.AwareDatetime]
    born: pydantic.PastDate | None = None
    quota: pydantic.ByteSize = pydantic.ByteSize(0)
    store: pydantic.PostgresDsn | None = None


def test_types_of_pydantic_are_sent_as_their_content() -> None:
    visitor = Visitor(page="https://a.b/c?d=1", address="::1", seen=[WHEN], born="2000-01-02", quota="2kB", store=None)
    check_annotation(Visitor, "here")
    assert round_trip(Visitor, visitor) == visitor
    body = codec(Visitor).encode_arguments((visitor,), {})
    assert cbor2.loads(body) == [
        {
            "page": "https://a.b/c?d=1",
            "address": ["IPv6Address", "::1"],
            "seen": ["2030-01-02T00:00:00+00:00"],
            "born": "2000-01-02",
            "quota": 2000,
            "store": None,
        }
    ]


@pytest.mark.parametrize(
    ("annotation", "value", "sent", "problem"),
    [
        (pydantic.HttpUrl, "https://a.b", "ftp://a.b", "HttpUrl"),
        (ipaddress.IPv4Network, ipaddress.IPv4Address("10.0.0.1"), "10.0.0.1/8", "IPv4Network"),
    ],
)
def test_invalid_addresses_are_rejected_on_both_sides(annotation: Any, value: Any, sent: str, problem: str) -> None:
    one = codec(annotation)
    with pytest.raises(InvalidArgument, match=f"p0: expected {problem}, got {type(value).__name__}$"):
        one.encode_arguments((value,), {})
    with pytest.raises(InvalidArgument, match=f"p0: expected {problem} as text, got another str$"):
        one.decode_arguments(cbor2.dumps([sent]))


def test_the_schema_of_an_address_is_that_of_text() -> None:
    hashes = {
        schema_hash(describe_method(codec(one).definition)) for one in (pydantic.HttpUrl, ipaddress.IPv4Address, str)
    }
    assert len(hashes) == 1


BOOKS = (BOOK, BOOK_WITH_PAGES, BOOK_NEEDS_PAGES, BOOK_MAYBE, BookDict, BookTuple, dict[str, Any])
VERSIONS = [Version.of(*pair) for pair in (*MODELS, *(pair for pair in TABLE if pair[0] in BOOKS))]


@pytest.mark.medium
@pytest.mark.parametrize(("annotation", "values"), MODELS, ids=[show(annotation) for annotation, _ in MODELS])
def test_models_are_compatible_with_other_versions_exactly_if_calls_succeed(annotation: Any, values: list[Any]) -> None:
    model = Version.of(annotation, values)
    for other in VERSIONS:
        check(model, other)
        check(other, model)


def test_a_model_has_the_schema_of_a_class_with_the_same_fields() -> None:
    hashes = {schema_hash(describe_method(codec(one).definition)) for one in (BookStruct, BookModel, BOOK_WITH_PAGES)}
    assert len(hashes) == 1
    assert schema_hash(describe_method(codec(BOOK).definition)) not in hashes


@pytest.mark.parametrize(
    ("value", "sent", "problem"),
    [
        (BookStruct("w", -1), {"title": "w", "pages": -1}, r"p0.pages: BookStruct rejects it: Expected `int` >= 0"),
        (
            BookModel.model_construct(title="w", pages=-1),
            {"title": "w", "pages": -1},
            r"p0.pages: BookModel rejects it: Input should be greater than or equal to 0",
        ),
        (
            Order.model_construct(id=ID, books=[]),
            {"id": ID.bytes, "books": []},
            r"p0.books: Order rejects it: nothing is ordered",
        ),
        (
            Order.model_construct(id=ID, books=[ORDER.books[0], BookModel.model_construct(title=7)]),
            {"id": ID.bytes, "books": [{"title": "w"}, {"title": 7}]},
            r"p0.books\[1\].title: expected str, got int",
        ),
    ],
)
def test_both_sides_validate_with_the_library(value: Any, sent: dict[str, Any], problem: str) -> None:
    one = codec(type(value))
    with pytest.raises(InvalidArgument, match=f"^Service.method: {problem}$"):
        one.encode_arguments((value,), {})
    with pytest.raises(InvalidArgument, match=f"^Service.method: {problem}$"):
        one.decode_arguments(cbor2.dumps([sent]))


def test_fields_that_were_never_set_arrive_so() -> None:
    arrived = round_trip(Order, ORDER)
    assert arrived.model_dump(exclude_unset=True).keys() == {"id", "books", "note"}
    changed = BookModel(title="w")
    changed.__dict__["pages"] = 3  # as a validator may do
    assert round_trip(BookModel, changed).pages == 3
    assert differences(*(describe_method(codec(one).definition) for one in (BookModel, BOOK_NEEDS_PAGES))) == [
        "Service.method: parameter 'p0', field Book.pages may be left out by the client, the server requires it"
    ]


class Strict(msgspec.Struct):
    """Raises an error that looks like one of pydantic."""

    size: int

    def __post_init__(self) -> None:
        if self.size > 9:
            problem = ValueError("too large")
            problem.errors = ["size"]  # type: ignore[attr-defined]
            raise problem


def test_other_errors_of_a_constructor_are_shown_as_they_are() -> None:
    assert round_trip(Strict, Strict(9)) == Strict(9)
    with pytest.raises(InvalidArgument, match=r"p0: Strict rejects it: too large$"):
        codec(Strict).decode_arguments(cbor2.dumps([{"size": 10}]))


class Open(pydantic.BaseModel, extra="allow"):
    title: str


def test_extra_fields_only_arrive_if_the_class_allows_them() -> None:
    assert round_trip(Open, Open(title="w", more=1)) == Open(title="w", more=1)
    closed = Box[int](content=1)
    object.__setattr__(closed, "__pydantic_extra__", {"more": 1})
    with pytest.raises(InvalidArgument, match="its extra field 'more' would be lost"):
        codec(Box[int]).encode_arguments((closed,), {})


class Dangling(pydantic.BaseModel):
    x: NotThere  # type: ignore[name-defined]  # noqa: F821


@pytest.mark.parametrize(
    ("annotation", "problem"),
    [
        (Dangling, "Dangling names something that is not defined at module level"),
        (set[BookModel], "the elements of a set must be hashable"),
        (Box[type], r"field Box\[type\].content: type is not supported"),
    ],
)
def test_a_model_that_cannot_be_sent_is_rejected_when_declared(annotation: Any, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        check_annotation(annotation, "here")


def test_an_old_pydantic_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    class Fresh(pydantic.BaseModel):
        page: int

    monkeypatch.setattr(pydantic, "VERSION", "2.11.9")
    with pytest.raises(ConfigError, match=r"pydantic 2.11.9 is installed, at least 2.12 is needed$"):
        check_annotation(Fresh, "here")
