"""The builtin ``frozendict`` works wherever ``dict`` does, and the declared class arrives."""

import builtins
import collections
import dataclasses
import datetime as dt
from collections.abc import Mapping
from typing import Annotated, Any, TypedDict

import cbor2
import msgspec
import pydantic
import pytest
from _contracts import NATIVE, Page, codec, round_trip

from rpcnet._core.codec.private_copies import copy_of_arguments
from rpcnet._core.codec.snapshots import Snapshot
from rpcnet._core.schemas.contracts import schema_hash
from rpcnet._core.schemas.schema import describe_method
from rpcnet._services.stored_types import can_change_in_place
from rpcnet._types.annotations import check_annotation
from rpcnet._types.constraints import with_constraints
from rpcnet.errors import ConfigError, InvalidArgument

if not hasattr(builtins, "frozendict"):
    pytest.skip("frozendict is new in Python 3.15", allow_module_level=True)

frozendict: Any = vars(builtins)["frozendict"]
PRICES = frozendict(tea=3)
DAY = dt.date(2030, 1, 2)


class Prices(TypedDict):
    tea: int


class Drinks(TypedDict):
    milk: int


class Subclass(frozendict):
    pass


@dataclasses.dataclass
class Doubled:
    """Changes its field on every run, which the receiver must undo."""

    lists: frozendict[str, list[int]]

    def __post_init__(self) -> None:
        self.lists["a"].append(1)


class Model(pydantic.BaseModel):
    pages: frozendict[str, list[dt.date]]
    encoded: frozendict[str, pydantic.Base64Bytes] = frozendict()

    def model_post_init(self, _: Any) -> None:
        """Make the sender try a copy."""


class Struct(msgspec.Struct):
    prices: frozendict[str, int]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (frozendict[str, int], PRICES),
        (frozendict, frozendict({1: [None]})),
        (frozendict[dt.date, list[Page]], frozendict({DAY: [Page(1)]})),
        (list[frozendict[str, frozendict[str, int]]], [frozendict(a=PRICES)]),
        (set[frozendict[str, int]], {PRICES}),
        (frozendict[str, int] | None, PRICES),
        (frozendict[str, int] | dict[str, int], PRICES),
        (frozendict[str, int] | dict[str, int], {"tea": 3}),
        (frozendict[str, str] | frozendict[str, int], PRICES),
        (collections.defaultdict[str, frozendict[str, int]], collections.defaultdict(frozendict, a=PRICES)),
        (Doubled, Doubled(frozendict(a=[]))),
        (Model, Model(pages={"a": [DAY]}, encoded={"b": b"Y2FmZQ=="})),
        (Struct, Struct(PRICES)),
    ],
)
def test_the_declared_class_arrives(annotation: Any, value: Any) -> None:
    check_annotation(annotation, "here")
    assert repr(round_trip(annotation, value)) == repr(value)


@pytest.mark.parametrize("value", [PRICES, Subclass(PRICES)])
@pytest.mark.parametrize(
    "annotation", [dict[str, int], Mapping[str, int], Any, Prices, dict[str, int] | None, Prices | Drinks]
)
def test_a_frozendict_is_accepted_for_a_dict(annotation: Any, value: Any) -> None:
    assert repr(round_trip(annotation, value)) == "{'tea': 3}"


def test_a_frozendict_may_be_anywhere_in_plain_data() -> None:
    assert repr(round_trip(Any, [frozendict(a=(PRICES,))])) == "[{'a': [{'tea': 3}]}]"


@pytest.mark.parametrize("other", [frozendict[str, int], None, frozendict[str, str]])
def test_a_dict_is_accepted_for_a_frozendict(other: Any) -> None:
    assert repr(round_trip(frozendict[str, int] | other, {"tea": 3})) == repr(PRICES)


def test_the_contract_is_that_of_a_dict() -> None:
    frozen, mutable = (describe_method(codec(kind[str, int]).definition) for kind in (frozendict, dict))
    assert schema_hash(frozen) == schema_hash(mutable)


@pytest.mark.parametrize("engine", [None, NATIVE])
def test_wrong_values_are_refused_by_both_sides(engine: Any) -> None:
    one = codec(frozendict[str, int], engine=engine)
    labelled = Subclass(PRICES)
    labelled.label = "menu"
    with pytest.raises(InvalidArgument, match="whose own attributes would be lost"):
        one.encode_arguments((labelled,), {})
    with pytest.raises(InvalidArgument, match=r"p0\['tea'\]: expected int, got str"):
        one.decode_arguments(cbor2.dumps([{"tea": "3"}]))
    with pytest.raises(ConfigError, match="the elements of a set must be hashable"):
        check_annotation(set[frozendict[str, list[int]]], "here")


@pytest.mark.parametrize("constraint", [pydantic.Field(max_length=1), msgspec.Meta(max_length=1)])
def test_constraints_are_checked(constraint: Any) -> None:
    checked = with_constraints(Annotated[frozendict[str, int], constraint], "p0", converts=True, default=None)
    assert repr(round_trip(checked, PRICES)) == repr(PRICES)
    with pytest.raises(InvalidArgument, match="p0: "):
        codec(checked).decode_arguments(cbor2.dumps([{"a": 1, "b": 2}]))


@pytest.mark.parametrize("cls", [frozendict, Subclass])
@pytest.mark.parametrize("copy_of", [copy_of_arguments, lambda value: Snapshot(value).copy()])
def test_a_copy_keeps_the_class_and_shares_no_mutable_value(cls: Any, copy_of: Any) -> None:
    inner = [1]
    value = cls(a=(cls(b=inner),))
    expected = repr(value)
    clone = copy_of(value)
    inner.clear()
    assert repr(clone) == expected


def test_a_block_cannot_change_a_frozendict_in_place() -> None:
    assert not can_change_in_place(frozendict[str, int])


type Tree = frozendict[str, Tree] | Annotated[frozendict[str, Tree], pydantic.Field(min_length=1)] | int


def test_the_limit_on_recursive_unions_sees_through_frozendicts() -> None:
    class Filter(pydantic.BaseModel):
        tree: Tree

    data: Any = 1
    for _ in range(20):
        data = frozendict(a=data)
    with pytest.raises(InvalidArgument, match="nests too deep for a recursive union"):
        codec(Filter).encode_arguments((Filter.model_construct(tree=data),), {})
