"""Objects arrive as they were sent, whatever their class does when one is made."""

from __future__ import annotations

import abc
import dataclasses
import datetime as dt
import decimal
import functools
import itertools
import math
import threading
import uuid
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

import attrs
import cbor2
import pytest
from _contracts import Color, Film, Level, Point, codec, round_trip

from rpcnet._types.annotations import check_annotation
from rpcnet.errors import ApplicationError, ConfigError, InvalidArgument

T = TypeVar("T")
_numbers = itertools.count()


@dataclasses.dataclass
class Price:
    cents: int
    label: str = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.cents *= 100
        self.label = f"{self.cents} ct"


@dataclasses.dataclass(frozen=True, slots=True)
class Quoted:
    text: str
    size: int = 1

    def __post_init__(self) -> None:
        object.__setattr__(self, "text", f"<{self.text}>")


@dataclasses.dataclass
class Tagged:
    tags: list[str]

    def __post_init__(self) -> None:
        self.tags.append("new")


@dataclasses.dataclass
class Euros:
    euros: dataclasses.InitVar[int | None] = None
    cents: int = 0

    def __post_init__(self, euros: int | None) -> None:
        if euros is not None:
            self.cents = euros * 100


@dataclasses.dataclass
class Job:
    name: str
    id: uuid.UUID = dataclasses.field(init=False, default_factory=uuid.uuid4)
    number: int = dataclasses.field(init=False)
    attempts: int = dataclasses.field(init=False, default=0)
    lock: Any = dataclasses.field(init=False, default_factory=threading.Lock, compare=False, repr=False)

    def __post_init__(self) -> None:
        self.number = next(_numbers)


class Urgent(Job):
    pass


@dataclasses.dataclass
class Written:
    size: int

    def __init__(self, size: int) -> None:
        self.size = size * 2


@attrs.define
class Converted:
    _cents: int = attrs.field(converter=lambda euros: euros * 100)
    day: dt.date = attrs.field(converter=dt.date.fromisoformat)
    words: list[str] = attrs.field(converter=lambda text: text.split(","), default="a,b")


@attrs.frozen(cache_hash=True)
class Hashed:
    size: int
    double: int = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        object.__setattr__(self, "double", self.size * 2)


@attrs.define
class Prepared:
    size: int

    def __attrs_pre_init__(self) -> None:
        self.size = 0


@attrs.define
class Lazy:
    size: int

    @functools.cached_property
    def double(self) -> int:
        return self.size * 2


@attrs.frozen
class Account:
    _owner: str


@dataclasses.dataclass
class Share:
    """Takes a fraction and stores a percentage, which is usually too large to be a fraction."""

    percent: float

    def __post_init__(self) -> None:
        if self.percent > 1:
            raise ValueError("a share is at most 1")
        self.percent *= 100


@dataclasses.dataclass
class Invoice:
    """Takes euros and stores cents, and has no number until it is issued."""

    cents: int
    number: int = dataclasses.field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if not hasattr(self, "number"):
            self.cents *= 100


@dataclasses.dataclass
class Node:
    name: str
    parent: Node | None = dataclasses.field(default=None, init=False, repr=False, compare=False)
    children: list[Node] = dataclasses.field(default_factory=list)

    def __post_init__(self) -> None:
        for child in self.children:
            child.parent = self


def counted(job: Job) -> Job:
    job.attempts = 3
    return job


@pytest.mark.parametrize(
    "make",
    [
        lambda: Price(3),
        lambda: Quoted("a"),
        lambda: Tagged(["old"]),
        lambda: Euros(3),
        lambda: counted(Job("print")),
        lambda: counted(Urgent("print")),
        lambda: Written(3),
        lambda: Converted(3, "2030-01-02"),
        lambda: Hashed(3),
        lambda: Prepared(3),
        lambda: Lazy(3),
        lambda: Account("Ann"),
        lambda: Share(0.005),
        lambda: Invoice(3),
        lambda: Node("root", [Node("leaf")]),
    ],
)
def test_an_object_arrives_as_it_was_sent_whatever_its_constructor_does(make: Callable[[], Any]) -> None:
    value = make()
    arrived = round_trip(type(value), value)
    assert arrived == value
    assert type(arrived) is type(value)


def test_fields_that_are_not_sent_are_set_by_the_receiver() -> None:
    assert round_trip(Job, Job("print")).lock.acquire(blocking=False)
    assert hash(round_trip(Hashed, Hashed(3))) == hash(Hashed(3))
    assert round_trip(Lazy, Lazy(3)).double == 6
    tree = round_trip(Node, Node("root", [Node("leaf")]))
    assert tree.children[0].parent is tree


@dataclasses.dataclass
class Order:
    """Has an invariant, a rule and a spelling."""

    pieces: int
    price: int
    country: str = "de"
    total: int = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        if self.pieces < 1:
            raise ValueError("nothing is ordered")
        self.country = self.country.lower()
        self.total = self.pieces * self.price


def received(cls: type, **fields: Any) -> Any:
    """Return the object that a receiver builds from a peer's fields."""
    return codec(cls).decode_arguments(cbor2.dumps([fields]))[0]


def test_a_peer_cannot_send_what_the_constructor_rejects() -> None:
    assert received(Order, pieces=2, price=3, total=0, country="FR") == Order(2, 3, "fr")
    with pytest.raises(InvalidArgument, match=r"^Service.method: p0: Order rejects it: nothing is ordered$"):
        received(Order, pieces=0, price=3)
    with pytest.raises(InvalidArgument, match=r"p0.total: expected int, got str$"):
        received(Order, pieces=1, price=3, total="3")


@dataclasses.dataclass
class Meeting:
    day: dt.date

    def __post_init__(self) -> None:
        self.day = dt.date.fromisoformat(self.day)  # type: ignore[arg-type]


def test_a_constructor_that_rejects_existing_objects_is_explained() -> None:
    with pytest.raises(
        InvalidArgument, match=r"Meeting rejects it: .*must also accept the fields of an existing object$"
    ):
        round_trip(Meeting, Meeting("2030-01-02"))  # type: ignore[arg-type]


def test_fields_unknown_to_an_older_contract_get_their_defaults() -> None:
    assert received(Order, pieces=2, price=3) == Order(2, 3)
    assert received(Quoted, text="<a>") == Quoted("a")
    assert received(Converted, _cents=300, day="2030-01-02").words == ["a", "b"]
    assert received(Job, name="print").attempts == 0


# --- classes that no receiver could make


class Abstract(abc.ABC):
    @abc.abstractmethod
    def area(self) -> float: ...


@dataclasses.dataclass
class Shape(Abstract):
    name: str


@dataclasses.dataclass
class Secret:
    password: dataclasses.InitVar[str]
    digest: str = dataclasses.field(init=False)

    def __post_init__(self, password: str) -> None:
        self.digest = password[::-1]


@dataclasses.dataclass
class Parsed:
    size: int

    def __init__(self, text: str) -> None:
        self.size = int(text)


@dataclasses.dataclass
class Words(list[str]):
    language: str


@dataclasses.dataclass
class Box(Generic[T]):
    value: T


@dataclasses.dataclass
class NumberBox(Box[int]):
    size: int


@pytest.mark.parametrize(
    ("cls", "reason"),
    [
        (Shape, "it is abstract; name the classes that implement it, as in Circle | Square"),
        (Secret, "its __post_init__ needs 'password', an InitVar, which objects do not store; give it a default"),
        (Parsed, "its __init__ needs 'text', which is not a field, so it cannot be recreated"),
        (Words, "it derives from list, and its content is not a field"),
        (NumberBox, "a type variable is not a type; use a type, also for inherited fields"),
    ],
)
def test_a_class_that_cannot_be_rebuilt_from_its_fields_is_rejected_when_declared(cls: type, reason: str) -> None:
    with pytest.raises(ConfigError) as caught:
        check_annotation(list[cls], "here")  # type: ignore[valid-type]
    assert str(caught.value).endswith(f" is not supported: {reason}")


# --- named tuples and typed dicts


def test_a_typed_dict_has_its_required_keys_and_no_others() -> None:
    with pytest.raises(InvalidArgument, match=r"p0.title: is not set$"):
        codec(Film).encode_arguments(({"id": 1},), {})
    with pytest.raises(InvalidArgument, match=r"p0.id: missing$"):
        received(Film, title="a")
    with pytest.raises(InvalidArgument, match=r"p0.sequel: Film rejects it: it has no key 'more', which would be lost"):
        codec(Film).encode_arguments(({"title": "a", "id": 1, "sequel": {"title": "b", "id": 1, "more": 2}},), {})
    assert received(Film, title="a", id=1, more=2) == {"title": "a", "id": 1}
    assert type(round_trip(Film, OrderedDict(title="a", id=1))) is dict
    with pytest.raises(InvalidArgument, match=r"p0.title: is not set$"):
        codec(Film).encode_arguments((defaultdict(str, id=1),), {})
    with pytest.raises(InvalidArgument, match=r"p0: expected Film, got list$"):
        codec(Film).encode_arguments(([],), {})


def test_a_named_tuple_is_not_any_tuple() -> None:
    assert received(Point, x=1) == Point(1)
    with pytest.raises(InvalidArgument, match=r"p0: expected Point, got tuple$"):
        codec(Point).encode_arguments(((1, 2.0),), {})


# --- subclasses


@attrs.frozen
class Figure:
    name: str


@attrs.frozen
class Circle(Figure):
    radius: float


LOST = r": expected Figure, got its subclass Circle, whose own fields would be lost; to send both, annotate a union"


@pytest.mark.parametrize(
    ("annotation", "value", "place"),
    [
        (Figure, Circle("c", 1.0), ""),
        (Figure | None, Circle("c", 1.0), ""),
        (list[Figure], [Figure("a"), Circle("c", 1.0)], r"\[1\]"),
        (dict[str, tuple[Figure, ...]], {"a": (Circle("c", 1.0),)}, r"\['a'\]\[0\]"),
    ],
)
def test_an_object_of_a_subclass_is_rejected(annotation: Any, value: Any, place: str) -> None:
    one = codec(annotation, result=annotation, requests=annotation)
    with pytest.raises(InvalidArgument, match=f"p0{place}{LOST}"):
        one.encode_arguments((value,), {})
    with pytest.raises(InvalidArgument, match=f"items{place}{LOST}"):
        one.encode_request(value)
    with pytest.raises(TypeError, match=f"result{place}{LOST}"):
        one.encode_result(value)


def test_a_union_accepts_subclasses_as_members() -> None:
    figures = [Figure("a"), Circle("c", 1.0)]
    assert round_trip(list[Figure | Circle], figures) == figures


class Pair(NamedTuple):
    one: int
    other: int


class Noted(str):
    """A string with additional state."""

    __slots__ = ("note",)


class Listed(list[int]):
    note: str = ""


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (int, Level.HIGH),
        (tuple[int, int], Pair(1, 2)),
        (dict[str, int], OrderedDict(b=1, a=2)),
        (dict[str, int], defaultdict(int, a=1)),
        (dict[str, int], Counter("hello")),
        (list[int], Listed([1, 2])),
        (str, Noted("x")),
    ],
)
def test_a_subclass_of_a_builtin_arrives_as_an_equal_builtin(annotation: Any, value: Any) -> None:
    arrived = round_trip(annotation, value)
    assert arrived == value
    assert type(arrived).__module__ == "builtins"


def test_a_subclass_of_a_builtin_with_attributes_is_rejected() -> None:
    text, numbers = Noted("x"), Listed([1])
    text.note = numbers.note = "more"  # type: ignore[attr-defined]
    for annotation, value in ((str, text), (list[int], numbers), (str | None, text), (dict[str, str], {"a": text})):
        with pytest.raises(InvalidArgument, match=r"got (Noted|Listed), whose own attributes would be lost$"):
            codec(annotation).encode_arguments((value,), {})


class Precise(dt.datetime):
    """A time with nanoseconds, as pandas has it."""

    def isoformat(self, sep: str = "T", timespec: str = "auto") -> str:
        return f"{super().isoformat(sep, timespec)}.000000001"

    def __eq__(self, other: object) -> bool:
        return type(other) is Precise and super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = dt.datetime.__hash__


def test_a_time_more_precise_than_a_datetime_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="expected datetime, got Precise, which is more precise"):
        codec(dt.datetime).encode_arguments((Precise(2030, 1, 1),), {})


# --- messages


def test_modules_are_named_for_classes_with_the_same_name() -> None:
    other = attrs.make_class("Figure", ["name"])
    other.__module__ = "shop"
    for annotation in (Figure, Figure | None):
        with pytest.raises(InvalidArgument, match=r"expected (\w*\.?)test_classes.Figure.*, got shop.Figure$"):
            codec(annotation).encode_arguments((other("a"),), {})
    again = attrs.make_class("Figure", ["name"])
    again.__module__ = Figure.__module__
    with pytest.raises(InvalidArgument, match=r"Figure, from a second import of its module$"):
        codec(Figure).encode_arguments((again("a"),), {})
    with pytest.raises(InvalidArgument, match=r"expected Color, got Level$"):
        codec(Color).encode_arguments((Level.HIGH,), {})


class int64:  # noqa: N801 - as NumPy calls it
    """Stands for a scalar of NumPy."""

    def __index__(self) -> int:
        return 7

    def __float__(self) -> float:
        return 7.0

    def tolist(self) -> int:
        return 7


@pytest.mark.parametrize(
    ("annotation", "way"),
    [(int, "int(value)"), (float, "float(value)"), (Any, "value.tolist()"), (list[int], "value.tolist()")],
)
def test_the_error_for_a_foreign_number_suggests_a_conversion(annotation: Any, way: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        codec(annotation).encode_arguments((int64(),), {})
    assert str(caught.value).endswith(f", got int64; pass {way}")


# --- how long it takes to refuse something


@attrs.frozen
class Link:
    value: int
    next: Link | None = None
    all: list[Link] = attrs.field(factory=list)
    named: dict[str, Link | str] = attrs.field(factory=dict)


class Failure(ApplicationError):
    link: Link


class Wrong:
    """Counts how often a conversion asks what it is."""

    looks = itertools.count()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        next(self.looks)
        return Wrong


@pytest.mark.parametrize(
    "wrap", [lambda link: {"next": link}, lambda link: {"all": [link]}, lambda link: {"named": {"a": link}}]
)
def test_a_wrong_value_is_found_in_one_pass(wrap: Callable[[Any], dict[str, Any]]) -> None:
    link: Any = Link(Wrong())  # type: ignore[arg-type]
    sent: Any = {"value": "wrong"}
    for number in range(20):
        link, sent = Link(number, **wrap(link)), {"value": number, **wrap(sent)}
    one = codec(Link, result=Link, requests=Link, raises=(Failure,))
    problem = r"p0(\.\w+(\[[^]]+\])?){20}\.value: expected int, got "
    before = next(Wrong.looks)
    with pytest.raises(InvalidArgument, match=problem + "Wrong"):
        one.encode_arguments((link,), {})
    assert next(Wrong.looks) < before + 10
    with pytest.raises(InvalidArgument, match=problem + "str"):
        one.decode_arguments(cbor2.dumps([sent]))
    with pytest.raises(TypeError, match="expected int, got Wrong"):
        one.encode_error(Failure(link))


# --- code that changes what is inside the fields


@dataclasses.dataclass(eq=False, slots=True)
class Line:
    price: int
    basket: Basket | None = dataclasses.field(init=False, compare=False, repr=False)
    note: str = dataclasses.field(init=False)


@dataclasses.dataclass
class Basket:
    lines: tuple[Line, ...]
    extras: dict[str, list[Line]] | None
    origins: list[Point]
    seen: set[int]
    data: bytearray
    view: memoryview
    rest: Any

    def __post_init__(self) -> None:
        for line in (*self.lines, *(self.extras or {}).get("gifts", ())):
            line.price *= 100
            line.basket = self
        self.origins[0] = Point(self.origins[0].x + 1)
        self.seen.add(len(self.seen))
        self.data += b"!"
        self.view[0] += 1
        self.rest[len(self.rest)] = [None]


def test_changes_at_every_depth_are_not_made_again() -> None:
    basket = Basket((Line(3),), {"gifts": [Line(4)]}, [Point(0)], set(), bytearray(), memoryview(bytearray(1)), {})
    one = codec(Basket)
    arrived: Any = one.decode_arguments(one.encode_arguments((basket,), {}))[0]
    assert [(line.price, line.basket) for line in (*arrived.lines, *arrived.extras["gifts"])] == [
        (300, arrived),
        (400, arrived),
    ]
    assert (arrived.origins, arrived.seen, arrived.rest) == ([Point(1)], {0}, {0: [None]})
    assert (arrived.data, bytes(arrived.view)) == (b"!", b"\x01")


@dataclasses.dataclass
class Guarded:
    """Remembers that it has converted its field."""

    cents: int
    is_converted: bool = dataclasses.field(init=False, default=False, compare=False)

    def __post_init__(self) -> None:
        if not self.is_converted:
            self.cents *= 100
            self.is_converted = True


@dataclasses.dataclass
class Intercepted:
    cents: int

    def __setattr__(self, name: str, value: int) -> None:
        object.__setattr__(self, name, value * 100)


@attrs.define
class Appended:
    tags: list[str] = attrs.field(validator=lambda _, __, tags: tags.append("checked"))


@dataclasses.dataclass
class Payment:
    """Converts one field, computes one from it, and corrects a third."""

    cents: int
    country: str
    is_large: bool = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.cents *= 100
        self.country = self.country.lower()
        self.is_large = self.cents > 1000


@pytest.mark.parametrize("value", [Guarded(3), Intercepted(3), Appended([]), Payment(3, "FR")])
def test_code_in_other_places_does_not_change_an_object_again(value: Any) -> None:
    assert round_trip(type(value), value) == value


@dataclasses.dataclass
class Transfer:
    cents: int
    needs_approval: bool = False

    def __post_init__(self) -> None:
        self.cents *= 100
        self.needs_approval = self.cents > 1000


def test_a_change_that_follows_from_a_conversion_is_undone_with_it() -> None:
    arrived = round_trip(Transfer, Transfer(3))
    assert (arrived.cents, arrived.needs_approval) == (300, False)


@dataclasses.dataclass
class Limited:
    pieces: int
    total: int = dataclasses.field(init=False, default=0)

    def __post_init__(self) -> None:
        if self.total > 10:
            raise ValueError("too much")
        self.total = 2 * self.pieces


def test_a_correction_that_the_class_rejects_is_not_undone() -> None:
    with pytest.raises(InvalidArgument, match=r"p0: Limited rejects it: too much$"):
        received(Limited, pieces=50, total=1)


class InCents:
    """A descriptor that converts every value that is assigned."""

    def __get__(self, owner: Any, kind: type) -> int:
        return 0 if owner is None else int(owner.stored)

    def __set__(self, owner: Any, euros: int) -> None:
        owner.stored = euros * 100


@dataclasses.dataclass
class Described:
    cents: int = InCents()  # type: ignore[assignment]


def test_a_change_that_cannot_be_undone_is_rejected() -> None:
    assert round_trip(Described, Described(0)) == Described(0)
    with pytest.raises(InvalidArgument, match=r"p0.cents: Described would change it, so it cannot arrive as it was"):
        round_trip(Described, Described(3))


@dataclasses.dataclass
class Measured:
    """Replaces its numbers, and keeps objects in a field that could not be sent."""

    ratio: float
    amount: decimal.Decimal
    parts: list[Any]

    def __post_init__(self) -> None:
        self.ratio += 0.0
        self.amount = decimal.Decimal(str(self.amount))
        self.parts = [Parsed(part) if isinstance(part, str) else part for part in self.parts]


def test_values_that_are_not_equal_to_themselves_arrive() -> None:
    arrived = round_trip(Measured, Measured(math.nan, decimal.Decimal("sNaN"), []))
    assert math.isnan(arrived.ratio)
    assert arrived.amount.is_snan()


def test_a_correction_may_create_objects_that_could_not_be_sent() -> None:
    assert received(Measured, ratio=1.0, amount="1", parts=["7"]).parts == [Parsed("7")]
