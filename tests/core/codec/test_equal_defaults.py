"""A field arrives as it was sent, also if it is equal to its default."""

from __future__ import annotations

import dataclasses
import datetime as dt
import zoneinfo
from decimal import Decimal
from typing import Annotated, Any

import attrs
import msgspec
import pydantic
import pytest
from _contracts import round_trip

NEW_YEAR = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
AN_HOUR_AHEAD = dt.timezone(dt.timedelta(hours=1))


@dataclasses.dataclass(frozen=True)
class Note:
    text: str = dataclasses.field(compare=False)


@attrs.frozen
class Price:
    amount: Decimal


class Frozen(msgspec.Struct, frozen=True):
    amount: Decimal


class Model(pydantic.BaseModel, frozen=True):
    amount: Decimal


EQUAL = [
    (Decimal, Decimal(0), Decimal("0.00")),
    (float, 0.0, -0.0),
    (dt.datetime, NEW_YEAR, NEW_YEAR.astimezone(AN_HOUR_AHEAD)),
    (dt.datetime, NEW_YEAR, NEW_YEAR.astimezone(zoneinfo.ZoneInfo("Europe/London"))),
    (dt.time, dt.time(0, tzinfo=dt.UTC), dt.time(1, tzinfo=AN_HOUR_AHEAD)),
    (tuple[Any, ...], (1,), (True,)),
    (frozenset[Decimal], frozenset({Decimal(1)}), frozenset({Decimal("1.0")})),
    (Note, Note("default"), Note("sent")),
    *((cls, cls(amount=Decimal(1)), cls(amount=Decimal("1.0"))) for cls in (Price, Frozen, Model)),
]


def struct(annotation: Any, default: Any) -> Any:
    return msgspec.defstruct("Holder", [("value", annotation, default)])


def pydantic_dataclass(annotation: Any, default: Any) -> Any:
    return pydantic.dataclasses.dataclass(
        type("Holder", (), {"__annotations__": {"value": annotation}, "value": default}),
        config={"arbitrary_types_allowed": True},
    )


@pytest.mark.medium
@pytest.mark.parametrize("make", [struct, pydantic_dataclass])
@pytest.mark.parametrize(("annotation", "default", "sent"), EQUAL)
def test_a_value_is_not_replaced_by_an_equal_default(make: Any, annotation: Any, default: Any, sent: Any) -> None:
    holder = make(annotation, default)
    assert sent == default
    assert repr(round_trip(holder, holder(sent)).value) == repr(sent)
    assert repr(round_trip(holder, holder()).value) == repr(default)


def test_an_unset_field_that_was_modified_to_an_equal_value_is_sent() -> None:
    holder = pydantic.create_model("Holder", value=(dict[str, list[Decimal]], {"a": [Decimal(1)]}))
    sent: Any = holder()
    sent.value["a"][0] = Decimal("1.0")
    assert repr(round_trip(holder, sent).value) == "{'a': [Decimal('1.0')]}"


@pytest.mark.parametrize("default", [(Price(Decimal(1)),), (NEW_YEAR, 0.5)])
def test_the_default_itself_is_still_not_validated(default: tuple[Any, ...]) -> None:
    elements = tuple[Price, ...] if len(default) == 1 else tuple[dt.datetime | float, ...]
    holder = struct(Annotated[elements, msgspec.Meta(max_length=0)], default)
    assert round_trip(holder, holder()).value == default
