"""The parts of the check of services that need no handler: values, descriptions and deployed contracts."""

from __future__ import annotations

import builtins
import datetime as dt
import decimal
import enum
import itertools
import sys
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import attrs
import numpy as np
import numpy.typing as npt
import pydantic
import pytest
from hypothesis import strategies as st

import rpcnet
from rpcnet import ConfigError
from rpcnet._core.schemas.schema import describe_service
from rpcnet.services import definition_of
from rpcnet.testing import check_service


class Color(enum.Enum):
    RED = "red"
    BLUE = 3


class Right(enum.Flag):
    READ = 1
    WRITE = 2


@attrs.frozen
class Tree:
    name: str
    left: Tree | None = None
    children: list[Tree] = attrs.field(factory=list)
    _size: int = 3
    weight: float = attrs.field(init=False, default=1.0)


@attrs.frozen
class Number:
    value: int


@attrs.frozen
class Sum:
    left: Sum | Number
    right: Sum | Number


@dataclass
class Page:
    at: dt.datetime
    cost: decimal.Decimal | None
    day: dt.date = dt.date(2030, 1, 1)
    notes: dict[str, tuple[int, ...]] = field(default_factory=dict)


class Point(NamedTuple):
    x: float
    y: float = 0.0


class Options(TypedDict, total=False):
    point: Point
    loud: bool


class Item(pydantic.BaseModel):
    pieces: Annotated[int, pydantic.Field(ge=1, alias="count")]
    every: dt.timedelta | None = None


class OutOfPaper(rpcnet.ApplicationError):
    tray: int
    sizes: list[str] = attrs.field(factory=list)


@rpcnet.service
class Everything:
    """Every kind of type that a contract may contain."""

    @rpcnet.rpc(idempotent=True, raises=[OutOfPaper])
    async def values(
        self, tree: Tree, total: Sum, color: Color, rights: Right, page: Page, kind: Literal["a", 2] | None = "a"
    ) -> Page:
        return page

    @rpcnet.rpc
    async def models(self, at: dt.time, item: Item, options: Options) -> Options:
        return options

    @rpcnet.rpc
    async def containers(
        self,
        names: Sequence[str],
        seen: set[int],
        pairs: frozenset[tuple[int, str]],
        by_id: Mapping[int, Color],
        plain: Any,
        which: uuid.UUID | str | list[int],
        blob: bytes,
    ) -> None: ...

    @rpcnet.rpc
    async def both(self, prefix: str, trees: AsyncIterator[Tree]) -> AsyncIterator[Tree | None]:
        async for tree in trees:
            yield tree


@pytest.mark.slow
def test_whatever_may_be_in_a_contract_travels() -> None:
    check_service(Everything, generated=8)


def test_a_contract_without_handlers_is_checked_by_itself() -> None:
    @rpcnet.service
    class Contract:
        @rpcnet.rpc
        async def add(self, a: int, b: int = 2) -> int:
            raise NotImplementedError

    check_service(Contract, generated=5)


# --- values that do not round-trip


def _grown(size: int) -> int:
    return 0 if size < 0 else 7


@attrs.frozen
class Doubling:
    """Changes when it is made, but not always."""

    size: int = attrs.field(converter=_grown)


@attrs.frozen
class Refusing:
    """Rejects every value."""

    size: int

    def __attrs_post_init__(self) -> None:
        raise ValueError("too large")


@attrs.frozen
class Even:
    """Accepts only a rare value."""

    size: str = attrs.field(validator=attrs.validators.matches_re(r"v\d+\.\d+\.\d+-final"))


_numbers = itertools.count()


@attrs.define
class Counting:
    """Compares state that is not sent."""

    name: str
    number: Any = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.number = next(_numbers)


@attrs.frozen
class Narrowing:
    """Is more than it says, and forgets it."""

    text: str

    def __attrs_post_init__(self) -> None:
        if self.text:
            object.__setattr__(self, "text", 0)


class Loud(rpcnet.ApplicationError):
    text: str

    def __attrs_post_init__(self) -> None:
        self.text = f"{self.text}!"[:2]


@rpcnet.service
class Broken:
    @rpcnet.rpc
    async def doubles(self, a: int, doubling: Doubling) -> None: ...

    @rpcnet.rpc
    async def counts(self) -> Counting:
        raise NotImplementedError

    @rpcnet.rpc
    async def streams(self, items: AsyncIterator[Doubling]) -> None: ...

    @rpcnet.rpc(raises=[Loud])
    async def raises(self) -> None: ...

    @rpcnet.rpc
    async def refuses(self, size: Refusing) -> None: ...

    @rpcnet.rpc
    async def forgets(self, text: Narrowing) -> None: ...


def one_method(name: str) -> type:
    """Return the contract with one of the methods only."""
    return rpcnet.service(type("Broken", (), {name: vars(Broken)[name]}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "told"),
    [
        (
            "doubles",
            r"Broken.doubles: its arguments: parameter 'doubling': size was 0 and arrived as 7; the",
        ),
        (
            "counts",
            r"Broken.counts: its result: the value was Counting\(.*which is not equal: it has state",
        ),
        ("streams", r"Broken.streams: an item of 'items': size was 0 and arrived as 7"),
        ("raises", r"Broken.raises: error Loud: text was '!' and arrived as '!!'"),
        (
            "refuses",
            r"Broken.refuses: its arguments: no value could be generated, because the class rejected all; .*",
        ),
        (
            "forgets",
            r"Broken.forgets: .*Narrowing\(text=0\).* cannot be sent: .*expected str, got int",
        ),
    ],
)
def test_a_value_that_does_not_round_trip_is_reported(method: str, told: str) -> None:
    with pytest.raises(AssertionError, match=told):
        check_service(one_method(method), generated=40)


@pytest.mark.slow
def test_a_class_that_refuses_most_values_is_made_as_its_user_says() -> None:
    @rpcnet.service
    class Versions:
        @rpcnet.rpc
        async def take(self, even: Even) -> None: ...

    with pytest.raises(AssertionError, match="no value could be generated"):
        check_service(Versions, generated=5)
    check_service(Versions, generated=5, strategies={Even: st.integers(0, 9).map(lambda n: Even(f"v1.2.{n}-final"))})


def test_values_are_made_with_an_extra_only(monkeypatch: pytest.MonkeyPatch) -> None:
    real = builtins.__import__

    def without(name: str, *args: Any) -> Any:
        if name.partition(".")[0] == "hypothesis":
            raise ModuleNotFoundError(name)
        return real(name, *args)

    monkeypatch.setattr(builtins, "__import__", without)
    for name in [name for name in sys.modules if name.partition(".")[0] == "hypothesis"]:
        monkeypatch.delitem(sys.modules, name)
    with pytest.raises(ConfigError, match=r"needs Hypothesis: pip install hypothesis, or pass generated=0"):
        check_service(Everything)
    check_service(Everything, generated=0)


# --- descriptions


def test_an_error_whose_name_only_its_own_class_knows_is_reported() -> None:
    class Größe(rpcnet.ApplicationError):  # noqa: PLC2401 - that is what is broken
        cm: int

    @rpcnet.service
    class Tailor:
        @rpcnet.rpc(raises=[Größe])
        async def measure(self) -> None: ...

    with pytest.raises(AssertionError, match=r"Tailor.measure: its description: cannot name the error Größe; .* ASCII"):
        check_service(Tailor, generated=0)


@attrs.define
class Mood:
    """Encodes differently each time."""

    name: str = "calm"

    def __getattribute__(self, name: str) -> Any:
        return str(next(_numbers)) if name == "name" else super().__getattribute__(name)


def test_a_default_that_differs_each_time_is_reported() -> None:
    @rpcnet.service
    class Feeling:
        @rpcnet.rpc
        async def feel(self, mood: Mood = Mood()) -> None: ...  # noqa: B008 - that is what is broken

    with pytest.raises(AssertionError, match=r"Feeling.feel: its description: differs the second time"):
        check_service(Feeling, generated=0)


# --- what is deployed


def described(service: type) -> dict[str, Any]:
    return describe_service(definition_of(service))


@rpcnet.service(name="Store")
class Old:
    @rpcnet.rpc
    async def get(self, key: str) -> str | None:
        raise NotImplementedError

    @rpcnet.rpc
    async def drop(self, key: str) -> None: ...


def test_an_extended_service_is_compatible_with_the_deployed_one() -> None:
    @rpcnet.service(name="Store")
    class New:
        @rpcnet.rpc
        async def get(self, key: str, default: str | None = None) -> str | None:
            raise NotImplementedError

        @rpcnet.rpc
        async def drop(self, key: str) -> None: ...

        @rpcnet.rpc
        async def list(self) -> list[str]:
            raise NotImplementedError

    check_service(New, generated=0, deployed=described(Old))


def test_a_change_that_breaks_old_clients_is_reported() -> None:
    @rpcnet.service(name="Store")
    class New:
        @rpcnet.rpc
        async def get(self, key: str, zone: str) -> str | None:
            raise NotImplementedError

        @rpcnet.rpc
        async def drop(self, key: str) -> None: ...

    with pytest.raises(AssertionError, match=r"Store.get: .*'zone'.*; the rule: old clients can call the new service"):
        check_service(New, generated=0, deployed=described(Old))


def test_a_change_that_breaks_new_clients_is_reported() -> None:
    @rpcnet.service(name="Store")
    class New:
        @rpcnet.rpc
        async def get(self, key: str) -> str:
            raise NotImplementedError

        @rpcnet.rpc
        async def drop(self, key: str | int) -> None: ...

    with pytest.raises(AssertionError, match=r"Store\..*; the rule: .* clients can call"):
        check_service(New, generated=0, deployed=described(Old))


def test_a_removed_method_is_reported() -> None:
    @rpcnet.service(name="Store")
    class New:
        @rpcnet.rpc
        async def get(self, key: str) -> str | None:
            raise NotImplementedError

    with pytest.raises(AssertionError, match=r"Store.drop: is gone; the rule: old clients can call the new service"):
        check_service(New, generated=0, deployed=described(Old))


@pytest.mark.parametrize("deployed", [{}, {"name": "Other", "methods": {}}, {"name": "Store", "methods": {"get": {}}}])
def test_an_invalid_description_is_rejected(deployed: Mapping[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"check_service: deployed"):
        check_service(Old, generated=0, deployed=deployed)


def test_an_object_that_is_not_a_service_is_rejected() -> None:
    with pytest.raises(ConfigError, match="is not a service"):
        check_service(Color)


@pytest.mark.medium
def test_arrays_of_dates_and_durations_are_generated() -> None:
    @rpcnet.service
    class Calendar:
        @rpcnet.rpc
        async def gaps(self, days: npt.NDArray[np.datetime64]) -> npt.NDArray[np.timedelta64]:
            raise NotImplementedError

    check_service(Calendar, generated=10)
