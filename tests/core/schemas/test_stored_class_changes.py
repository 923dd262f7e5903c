"""Which changes of a stored value's class let a node use the rows of the other version."""

import enum
import itertools
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from typing import NotRequired, TypedDict

import pydantic
import pytest

from rpcnet._core.schemas.stored_classes import Verdict, describe_stored, judge, read_stored, stored_method

Status = enum.Enum("Status", "OPEN PAID")
StatusWithInsertion = enum.Enum("Status", "OPEN CANCELLED PAID")
LongerStatus = enum.Enum("Status", "OPEN PAID CANCELLED")


def version(class_name="Order", /, **types):
    """Return a dataclass in which each field has a default."""
    return make_dataclass(class_name, [(name, kind, field(default_factory=list)) for name, kind in types.items()])


def description(value_type, key_type=str):
    return describe_stored(stored_method("orders", key_type, value_type))


def verdict(written, read, written_key=str, read_key=str):
    return judge(read_stored(description(written, written_key)), read_stored(description(read, read_key)))


@dataclass
class Tree:
    children: list[Tree]
    label: str = ""


@dataclass
class BareTree:
    children: list[BareTree]


class Open(pydantic.BaseModel, extra="allow"):
    total: int = 0


class Sparse(TypedDict):
    total: NotRequired[int]


COMPATIBLE = {
    "nothing": (version(total=int), version(total=int)),
    "class renamed": (version(total=int), version("Purchase", total=int)),
    "field added": (version(total=int), version(total=int, note=str)),
    "nested field added": (list[version(total=int)], list[version(total=int, note=str)]),
    "type widened": (version(total=int), version(total=float | None)),
    "member appended": (version(status=Status), version(status=LongerStatus)),
    "default changed": (pydantic.create_model("A", total=(int, 1)), pydantic.create_model("A", total=(int, 2))),
    "default removed": (pydantic.create_model("A", total=(int, 1)), pydantic.create_model("A", total=int)),
    "optional key": (Sparse, Sparse),
}


@pytest.mark.parametrize("case", COMPATIBLE)
def test_a_compatible_change_has_no_problem(case):
    assert verdict(*COMPATIBLE[case]) == Verdict((), ())


def test_the_fields_that_the_own_class_lacks_are_kept_unless_it_keeps_extra_fields_itself():
    written = version(note=str, total=int, counts=dict[int, int])
    assert verdict(written, version(total=int)) == Verdict((), ("note", "counts"))
    assert verdict(written, Open) == Verdict((), ())


def test_a_required_field_can_be_kept():
    written = make_dataclass("Order", [("user", str), ("total", int)])
    assert verdict(written, version(total=int)) == Verdict((), ("user",))


LINE = version("Line", price=int, note=str)
BARE_LINE = version("Line", price=int)
INCOMPATIBLE = {
    "type changed": (version(total=int), version(total=str), "field Order.total"),
    "type narrowed": (version(total=int | None), version(total=int), "field Order.total"),
    "meaning changed": (version(day=date), version(day=str), "field Order.day"),
    "member inserted": (version(status=Status), version(status=StatusWithInsertion), "Status.PAID is 2"),
    "member removed": (version(status=LongerStatus), version(status=Status), "CANCELLED"),
    "required field": (version(), make_dataclass("Order", [("user", str)]), "Order.user is required"),
    "key required": (Sparse, make_dataclass("Order", [("total", int)]), "may be left out"),
    "renamed": (version(total=int), version(amount=int), "Order.total is removed and Order.amount is added"),
    "moved inwards": (version(line=BARE_LINE, note=str), version(line=LINE), "as in a rename"),
    "nested field removed": (version(line=LINE), version(line=BARE_LINE), "Line.note, which would be dropped"),
    "removed in a list": (list[LINE], list[BARE_LINE], "Line.note, which would be dropped"),
    "removed in a union": (LINE | list[int], BARE_LINE | list[int], "Line.note, which would be dropped"),
    "removed in a tree": (Tree, BareTree, "Tree.label, which would be dropped"),
    "removed and widened": (version(total=int, note=str), version(total=int | None), "field Order.total"),
    "extra fields dropped": (Open, version(total=int), "extra fields"),
}


@pytest.mark.parametrize("case", INCOMPATIBLE)
def test_an_incompatible_change_is_named(case):
    written, read, expected = INCOMPATIBLE[case]
    assert expected in "; ".join(verdict(written, read).problems)


def test_only_the_members_of_an_enum_can_change_the_meaning_of_a_key():
    assert verdict(LINE, LINE, int, str).problems == ()
    assert verdict(LINE, LINE, Status, LongerStatus).problems == ()
    assert "the key: Status.PAID is 2" in verdict(LINE, LINE, Status, StatusWithInsertion).problems[0]


def test_a_description_does_not_depend_on_defaults():
    numbers = itertools.count()

    def order():
        return make_dataclass("Order", [("number", int, next(numbers)), ("status", Status, Status.OPEN)])

    assert description(order()) == description(order())


@pytest.mark.parametrize("text", ["", "[]", "{}"])
def test_other_text_is_not_a_description(text):
    with pytest.raises(ValueError, match=r"Expecting value|description"):
        read_stored(text)
