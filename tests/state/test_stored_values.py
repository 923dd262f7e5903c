"""A committed value comes back as its block has left it, or the block fails."""

import array
import builtins
import enum
import functools
import math
import random
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Annotated, Any, NamedTuple, NotRequired, TypedDict
from zoneinfo import ZoneInfo

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
from _one_name import assign, served

import rpcnet

PARIS = ZoneInfo("Europe/Paris")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state.db"


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Item:
    name: str = ""
    tags: list[str] = field(default_factory=list)


@attrs.define
class AttrsItem:
    name: str = ""
    tags: list[str] = attrs.Factory(list)


class ModelItem(pydantic.BaseModel):
    name: str = ""
    tags: list[str] = []


class StructItem(msgspec.Struct, omit_defaults=True, rename="upper"):
    name: str = ""
    tags: list[str] = []


@pydantic.dataclasses.dataclass
class ValidatedItem:
    name: str = ""
    tags: list[str] = field(default_factory=list)


class Options(TypedDict):
    size: int
    note: NotRequired[str]


class Money:
    def __init__(self, cents=0):
        self.cents = cents

    def __repr__(self):
        return f"Money({self.cents})"


rpcnet.register_type(Money, sent_as=int, encode=lambda money: money.cents, decode=Money)


def holder_of(annotation):
    return make_dataclass("Holder", [("content", annotation | None, None)])


# --- what comes back


@pytest.mark.parametrize("cls", [Item, AttrsItem, ModelItem, StructItem, ValidatedItem])
async def test_an_object_keeps_assignments_and_changes_in_place(path, cls):
    async with served(path, cls) as value:
        async with value("k") as item:
            item.tags.append("new")
        await assign(value("k"), name="lamp")
        assert await value("k").get() == cls(name="lamp", tags=["new"])


CONTAINERS = {
    "list": (list[int], list, lambda value: value.append(1), [1]),
    "dict": (dict[int, str], dict, lambda value: value.update({1: "a"}), {1: "a"}),
    "plain dict": (dict, dict, lambda value: value.update(a=[1, None]), {"a": [1, None]}),
    "plain dict with numbers": (dict, dict, lambda value: value.update({1: {2.5: b""}}), {1: {2.5: b""}}),
    "set": (set[str], set, lambda value: value.add("a"), {"a"}),
    "deque": (deque[int], deque, lambda value: value.appendleft(1), deque([1])),
    "Counter": (Counter[str], Counter, lambda value: value.update("aa"), Counter(a=2)),
    "defaultdict": (
        defaultdict[str, list[int]],
        lambda: defaultdict(list),
        lambda value: value["a"].append(1),
        defaultdict(list, a=[1]),
    ),
    "TypedDict": (Options, lambda: {"size": 1}, lambda value: value.update(note="a"), {"size": 1, "note": "a"}),
    "bytearray": (bytearray, bytearray, lambda value: value.extend(b"ab"), bytearray(b"ab")),
    "ndarray": (np.ndarray, lambda: np.zeros(2), lambda value: value.fill(7), np.array([7.0, 7.0])),
    "registered": (Money, Money, lambda value: setattr(value, "cents", 5), Money(5)),
    "RootModel": (
        pydantic.RootModel[list[int]],
        lambda: pydantic.RootModel[list[int]]([]),
        lambda value: value.root.append(1),
        pydantic.RootModel[list[int]]([1]),
    ),
}


@pytest.mark.parametrize("case", CONTAINERS)
async def test_a_container_can_be_changed_in_place_after_it_was_read_from_its_row(path, case):
    annotation, first_value, change, expected = CONTAINERS[case]
    async with served(path, annotation, first_value) as value:
        async with value("k"):
            pass
        async with value("k") as container:
            change(container)
        assert repr(await value("k").get()) == repr(expected)


@pytest.mark.skipif(not hasattr(builtins, "frozendict"), reason="frozendict is new in Python 3.15")
async def test_a_frozendict_is_stored_with_the_changes_inside_it(path):
    frozendict = vars(builtins)["frozendict"]
    cls = make_dataclass("Shelf", [("items", frozendict[str, ModelItem], field(default=frozendict()))])
    async with served(path, cls) as value:
        await assign(value("k"), items=frozendict(lamp=ModelItem()))
        async with value("k") as shelf:
            shelf.items["lamp"].tags.append("new")
        assert repr(await value("k").get()) == repr(cls(frozendict(lamp=ModelItem(tags=["new"]))))


EXACT_FIELDS = [
    (float, math.nan),
    (list[float], [math.nan, -0.0, math.inf]),
    (dict[str, float], {"a": math.nan}),
    (int, -(2**200)),
    (Decimal, Decimal("1.10")),
    (Decimal, Decimal("NaN")),
    (Fraction, Fraction(1, 3)),
    (datetime, datetime(2030, 1, 2, 3, 4, 5, 6)),  # noqa: DTZ001
    (datetime, datetime(2030, 1, 2, tzinfo=UTC)),
    (datetime, datetime(2030, 10, 27, 2, 30, tzinfo=PARIS)),
    (datetime, datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=PARIS)),
    (datetime, datetime(2030, 3, 31, 2, 30, tzinfo=PARIS)),  # The clocks skip this hour.
    (dict[date, timedelta], {date(2030, 1, 2): timedelta(microseconds=-1)}),
    (uuid.UUID, uuid.UUID(int=7)),
    (Color, Color.BLUE),
    (Point, Point(1, 2)),
    (OrderedDict[str, int], OrderedDict(b=1, a=2)),
    (dict[str, int], {"b": 1, "a": 2}),
    (np.ndarray, np.array([[1, np.nan]], dtype=np.float32)),
    (array.array, array.array("i", [1, 2])),
    (list[Money], [Money(3)]),
    (Item | AttrsItem, AttrsItem("a")),
]


async def test_a_field_comes_back_exactly(path):
    cls = make_dataclass("Fields", [(f"f{index}", kind | None, None) for index, (kind, _) in enumerate(EXACT_FIELDS)])
    fields = {f"f{index}": content for index, (_, content) in enumerate(EXACT_FIELDS)}
    async with served(path, cls) as value:
        await assign(value("k"), **fields)
        stored = await value("k").get()
    assert {name: repr(getattr(stored, name)) for name in fields} == {name: repr(fields[name]) for name in fields}


async def test_a_change_that_only_compares_equal_is_committed(path):
    @dataclass
    class Reading:
        at: datetime = datetime(2030, 10, 27, 2, 30, tzinfo=PARIS)
        price: Decimal = Decimal("1.0")
        note: str = field(default="", compare=False)

    async with served(path, Reading) as value:
        await assign(value("k"))
        await assign(value("k"), at=Reading.at.replace(fold=1), price=Decimal("1.00"), note="new")
        stored = await value("k").get()
    assert (stored.at.fold, str(stored.price), stored.note) == (1, "1.00", "new")


async def test_numbers_of_numpy_and_an_int_for_a_float_are_accepted(path):
    cls = make_dataclass("Sums", [("count", int, 0), ("mean", float, 0.0), ("total", float, 0.0)])
    async with served(path, cls) as value:
        await assign(value("k"), count=np.int64(3), mean=np.float32(0.1), total=4)
        assert await value("k").get() == cls(3, float(np.float32(0.1)), 4.0)


async def test_a_first_value_that_the_service_shares_is_never_changed(path):
    shared = ModelItem(name="empty")
    async with served(path, ModelItem, lambda: shared) as value:
        async with value("a") as item:
            item.tags.append("of a")
        async with value("b") as item:
            assert item.tags == []
    assert shared.tags == []
    assert shared.model_dump(exclude_unset=True) == {"name": "empty"}


@dataclass
class Tree:
    number: int
    share: float
    text: str | bytes | None
    times: dict[str, datetime]
    marks: set[int]
    models: list[ModelItem]
    children: list[Tree]


def random_tree(rng, depth):
    def some(make):
        return [make() for _ in range(rng.randrange(3))]

    def text():
        return "".join(some(lambda: rng.choice("a\0é😀$")))

    def time():
        near_a_repeated_hour = 1919293200 + rng.randrange(-7200, 7200)
        return datetime.fromtimestamp(near_a_repeated_hour, rng.choice([UTC, PARIS]))

    return Tree(
        number=rng.getrandbits(rng.randrange(1, 100)) - 5,
        share=rng.choice([math.nan, -0.0, rng.random(), 1e300]),
        text=rng.choice([None, text(), rng.randbytes(3)]),
        times=dict(some(lambda: (text(), time()))),
        marks=set(some(lambda: rng.randrange(8))),
        models=some(lambda: rng.choice([ModelItem(), ModelItem(name=text())])),
        children=some(lambda: random_tree(rng, depth - 1)) if depth else [],
    )


@pytest.mark.medium
async def test_random_values_come_back_equal(path):
    rng = random.Random(1)
    async with served(path, list[Tree], list) as value:
        for _ in range(100):
            tree = random_tree(rng, 3)
            async with value("k") as trees:
                trees[:] = [tree]
            assert repr(await value("k").get()) == repr([tree])


# --- what would not come back


@dataclass
class Overwritten:
    visits: int = field(init=False)

    def __post_init__(self):
        self.visits = 0


class OverwrittenModel(pydantic.BaseModel):
    visits: int = 0

    def model_post_init(self, context):
        self.visits = 0


@dataclass
class Balance:
    amount: int = 0

    def __post_init__(self):
        if self.amount < 0:
            raise ValueError("overdrawn")


class BalanceModel(pydantic.BaseModel):
    amount: pydantic.NonNegativeInt = 0


class Scaled(pydantic.BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)] = 0


class Private(pydantic.BaseModel):
    name: str = ""
    _visits: int = 0


@dataclass
class Nested:
    groups: dict[str, list[Item]] = field(default_factory=lambda: {"a": [Item()]})


@dataclass
class Special(Item):
    discount: int = 5


@dataclass
class Loose:
    content: Any = None


def setting(name, content):
    return lambda value: setattr(value, name, content)


LOSSES = {
    "init=False": (Overwritten, setting("visits", 3), r"value\.visits would not be read back"),
    "model_post_init": (OverwrittenModel, setting("visits", 3), r"value\.visits would not be read back"),
    "undeclared": (Item, setting("nmae", "typo"), r"value\.nmae would not be read back"),
    "undeclared at depth": (
        Nested,
        lambda value: setattr(value.groups["a"][0], "price", 3),
        r"value\.groups\['a'\]\[0\]\.price would not be read back",
    ),
    "private": (Private, setting("_visits", 3), r"value\._visits: Private does not send private attributes"),
    "validator": (Scaled, setting("cents", 2), r"value\.cents: Scaled would change it"),
    "never decodes": (Balance, setting("amount", -5), "overdrawn"),
    "constraint": (BalanceModel, setting("amount", -5), "amount"),
    "wrong type": (Item, setting("name", 5), "name"),
    "lone surrogate": (Item, setting("name", "\ud800"), ""),
    "deleted field": (Nested, lambda value: delattr(value, "groups"), "groups"),
    "subclass": (Nested, lambda value: value.groups["a"].append(Special()), r"groups"),
    "object in Any": (Loose, setting("content", Item()), "content"),
    "datetime in Any": (Loose, setting("content", datetime(2030, 1, 1, tzinfo=UTC)), "content"),
    "cycle": (Loose, lambda value: setattr(value, "content", vars(value)), "itself|deep"),
    "maxlen": (holder_of(deque[int]), setting("content", deque(maxlen=3)), "maxlen"),
    "unknown key": (holder_of(Options), setting("content", {"size": 1, "typo": 2}), "content"),
    "rounded": (holder_of(float), setting("content", 2**53 + 1), "content"),
}


@pytest.mark.parametrize("case", LOSSES)
async def test_a_block_fails_and_changes_nothing_if_its_value_would_not_come_back(path, case):
    cls, change, reason = LOSSES[case]
    async with served(path, cls) as value:
        await assign(value("k"))
        with pytest.raises(TypeError, match=rf"Keeper\.value\('k'\) cannot be stored: .*({reason})"):
            async with value("k") as content:
                change(content)
        async with value("k") as content:
            assert content == cls()


async def test_an_undeclared_attribute_of_an_element_of_a_set_fails_the_block(path):
    @dataclass(unsafe_hash=True)
    class Seat:
        number: int

    seat = Seat(1)
    async with served(path, set[Seat], set) as value:
        async with value("k") as seats:
            seats.add(seat)
        with pytest.raises(TypeError, match=r"\.guest would not be read back"):
            async with value("k") as seats:
                next(iter(seats)).guest = "ann"


async def test_a_first_value_of_the_wrong_type_fails_the_block_before_its_body(path):
    async with served(path, Item, lambda: None) as value:
        with pytest.raises(TypeError, match=r"Keeper\.value\('k'\) cannot be stored"):
            async with value("k"):
                pytest.fail("the body has run")


# --- attrs and pydantic


@dataclass
class CachedInDict:
    prices: list[int] = field(default_factory=list)

    @functools.cached_property
    def total(self):
        return sum(self.prices)


@attrs.define
class CachedInSlot:
    prices: list[int] = attrs.Factory(list)

    @functools.cached_property
    def total(self):
        return sum(self.prices)


class CachedInModel(pydantic.BaseModel):
    prices: list[int] = []

    @functools.cached_property
    def total(self):
        return sum(self.prices)


@pytest.mark.parametrize("cls", [CachedInDict, CachedInSlot, CachedInModel])
async def test_a_cached_property_is_not_stored_and_may_be_stale(path, cls):
    async with served(path, cls) as value:
        for expected in (0, 5, 10):
            async with value("k") as cart:
                assert cart.total == expected
                cart.prices.append(5)


async def test_a_converter_does_not_change_a_stored_value_at_each_read(path):
    @attrs.define
    class Price:
        cents: int = attrs.field(default=0, converter=lambda euros: euros * 100)
        _currency: str = attrs.field(default="eur", converter=str.upper)

    async with served(path, Price) as value:
        await assign(value("k"), cents=2, _currency="usd")
        await assign(value("k"))
        assert attrs.astuple(await value("k").get()) == (200, "USD")


def models_with_default(default):
    class Inner(pydantic.BaseModel, frozen=True):
        limit: int = default

    @dataclass
    class Wrapper:
        inner: Inner

    class Outer(pydantic.BaseModel):
        limit: int = default
        direct: Inner = Inner()
        deep: dict[str, list[Wrapper]] = {"a": [Wrapper(Inner())]}
        unordered: set[Inner] = {Inner()}

    return Outer


async def test_a_new_default_does_not_change_the_unset_fields_of_stored_models(path):
    async with served(path, models_with_default(1)) as value:
        await assign(value("k"))
    async with served(path, models_with_default(2)) as value:
        stored = await value("k").get()
    parts = [stored, stored.direct, stored.deep["a"][0].inner, *stored.unordered]
    assert [part.limit for part in parts] == [1, 1, 1, 1]


async def test_a_new_model_keeps_a_default_that_was_changed_in_place(path):
    async with served(path, list[ModelItem], list) as value:
        async with value("k") as lines:
            lines.append(ModelItem())
            lines[0].tags.append("unset")
        assert await value("k").get() == [ModelItem(tags=["unset"])]


async def test_a_default_from_a_factory_is_only_drawn_once(path):
    class Order(pydantic.BaseModel):
        id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    async with served(path, list[Order], list) as value:
        async with value("k") as orders:
            orders.append(Order())
        assert await value("k").get() == orders


async def test_aliases_excluded_fields_secrets_and_extra_fields_are_stored(path):
    class Profile(pydantic.BaseModel, extra="allow"):
        name: str = pydantic.Field("", alias="userName")
        city: str = pydantic.Field("", validation_alias="town", serialization_alias="place")
        hidden: str = pydantic.Field("", exclude=True)
        token: pydantic.SecretStr = pydantic.SecretStr("")

    async with served(path, Profile) as value:
        await assign(value("k"), name="ann", city="Rome", hidden="x", token=pydantic.SecretStr("t"), other=[1])
        stored = await value("k").get()
    assert (stored.name, stored.city, stored.hidden, stored.other) == ("ann", "Rome", "x", [1])
    assert stored.token.get_secret_value() == "t"


async def test_a_future_datetime_that_has_passed_makes_only_its_row_unreadable_until_migrate_repairs_it(path, caplog):
    class Offer(pydantic.BaseModel):
        ends_at: pydantic.FutureDatetime | None = None

    def forget_past_ends(data):
        return {"ends_at": None}

    later = datetime(2999, 1, 1, tzinfo=UTC)
    # No test can set pydantic's clock. So a class with the same schema writes the rows of an earlier year.
    async with served(path, pydantic.create_model("Offer", ends_at=(datetime | None, None))) as value:
        await assign(value("old"), ends_at=datetime(2002, 1, 1, tzinfo=UTC))
        await assign(value("new"), ends_at=later)
    async with served(path, Offer) as value:
        with pytest.raises(rpcnet.DataLoss, match=r"Keeper\.value\('old'\) cannot be read.*migrate="):
            await assign(value("old"))
        await assign(value("new"))
    assert "Keeper.value('old') cannot be read" in caplog.text

    async with served(path, Offer, migrate=forget_past_ends) as value:
        assert (await value("old").get()).ends_at is None
        assert (await value("new").get()).ends_at == later
