"""The classes of ``collections``, fractions and time zones, and the advice for types that cannot be sent."""

from __future__ import annotations

import dataclasses
import re
import sys
import uuid
from collections import ChainMap, Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from fractions import Fraction
from types import MappingProxyType
from typing import Annotated, Any, TypedDict

import cbor2
import pydantic
import pytest
from _contracts import Color, codec, round_trip

from rpcnet._core.schemas.contracts import schema_hash
from rpcnet._core.schemas.schema import describe_method
from rpcnet._types.annotations import check_annotation
from rpcnet._types.constraints import with_constraints
from rpcnet.errors import ConfigError, InvalidArgument


class Report(pydantic.BaseModel):
    recent: deque[int]
    columns: OrderedDict[str, list[int]]
    groups: defaultdict[str, list[str]]
    words: Counter[str]
    share: Fraction

    def model_post_init(self, _: Any) -> None:
        """Make the sender try a copy."""


@dataclasses.dataclass
class Rota:
    """Changes the order of its fields on every run."""

    people: deque[list[str]]
    shifts: OrderedDict[str, int]

    def __post_init__(self) -> None:
        self.people.rotate()
        self.shifts.move_to_end(next(iter(self.shifts)))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (deque[Color], deque([Color.RED])),
        (deque, deque([1, "a"])),
        (deque[int] | list[int], deque([1])),
        (OrderedDict[str, int], OrderedDict(b=1, a=2)),
        (defaultdict[str, list[int]], defaultdict(list, a=[1])),
        (Counter[Color], Counter({Color.RED: 2, Color.BLUE: -1})),
        (Counter, Counter("aab")),
        (Fraction, Fraction(-1, 3)),
        (Fraction, Fraction(4)),
        (Report, Report(recent=[1], columns={"b": [1], "a": []}, groups={"a": ["b"]}, words={"a": 1}, share="1/3")),
        (Rota, Rota(deque([["a"], ["b"], ["c"]]), OrderedDict(a=1, b=2, c=3))),
    ],
)
def test_a_value_arrives_in_its_own_class(annotation: Any, value: Any) -> None:
    check_annotation(annotation, "here")
    before = repr(value)
    assert repr(round_trip(annotation, value)) == before == repr(value)


@pytest.mark.parametrize(("one", "other"), [(deque[int], list[int]), (Counter[str], dict[str, int])])
def test_a_collection_has_the_schema_of_the_builtin(one: Any, other: Any) -> None:
    assert len({schema_hash(describe_method(codec(each).definition)) for each in (one, other)}) == 1


@pytest.mark.parametrize(
    ("annotation", "value", "problem"),
    [
        (deque[int], [1], "expected deque, got list"),
        (deque[int], deque([1], 5), "its maxlen would be lost; only None can be sent"),
        (defaultdict[str, int], defaultdict(lambda: 1), "its default_factory would be lost; only int can be sent"),
    ],
)
def test_a_collection_that_would_behave_differently_is_rejected(annotation: Any, value: Any, problem: str) -> None:
    with pytest.raises(InvalidArgument, match=f"p0: {problem}"):
        round_trip(annotation, value)


@pytest.mark.parametrize("text", ["1e999999999", "1/0", "1/2/3", "", "9" * 5000], ids=lambda text: text[:12])
def test_a_fraction_is_only_read_from_two_integers(text: str) -> None:
    with pytest.raises(InvalidArgument, match="expected Fraction as text"):
        codec(Fraction).decode_arguments(cbor2.dumps([text]))


def test_a_fraction_has_a_limit_even_if_the_program_has_lifted_that_of_python() -> None:
    limit = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(0)
    try:
        longest = Fraction(-(10**4300 - 1), 10**4299)
        assert round_trip(Fraction, longest) == longest
        with pytest.raises(InvalidArgument, match="expected Fraction as text"):
            round_trip(Fraction, Fraction(10**9000))
    finally:
        sys.set_int_max_str_digits(limit)


COLLIDING = [number * sys.hash_info.modulus for number in range(300)]


@pytest.mark.parametrize(
    ("annotation", "content"),
    [
        (set[Fraction], [str(number) for number in COLLIDING]),
        (frozenset[tuple[Fraction]], [[str(number)] for number in COLLIDING]),
        (Counter[Fraction], {str(number): 1 for number in COLLIDING}),
        (OrderedDict[uuid.UUID, int], {number.to_bytes(16): 1 for number in COLLIDING}),
    ],
    ids=["set", "tuples", "Counter", "OrderedDict"],
)
def test_keys_that_were_chosen_to_collide_are_rejected(annotation: Any, content: Any) -> None:
    with pytest.raises(InvalidArgument, match="p0: more than 256 of its keys or elements have the same hash"):
        codec(annotation).decode_arguments(cbor2.dumps([content]))


@pytest.mark.medium
def test_keys_that_collide_by_chance_are_accepted() -> None:
    powers = {Fraction(1, 2**exponent) for exponent in range(400)}
    assert round_trip(set[Fraction], powers) == powers
    assert round_trip(Counter[Fraction], Counter(powers)) == Counter(powers)


def test_the_constraints_of_untyped_keys_are_checked() -> None:
    annotation = dict[Annotated[Any, pydantic.Field(max_length=2)], int]
    constrained = with_constraints(annotation, "here", converts=True, default=None)
    assert round_trip(constrained, {"ab": 1}) == {"ab": 1}
    with pytest.raises(InvalidArgument, match="a key: Value should have at most 2"):
        round_trip(constrained, {"abc": 1})


@pytest.mark.parametrize(
    ("annotation", "advice"),
    [
        (re.Pattern, "write str"),
        (re.Pattern[str], "write str"),
        (defaultdict[str, Color], "write dict"),
    ],
)
def test_the_error_says_what_to_write_instead(annotation: Any, advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        check_annotation(annotation, "here")


class Options(TypedDict):
    colour: str


@pytest.mark.parametrize("other", [None, list[int], Rota, Options, Mapping[str, str]])
@pytest.mark.parametrize("make", [MappingProxyType, ChainMap])
def test_a_mapping_in_a_union_takes_what_it_takes_alone(other: Any, make: Any) -> None:
    assert round_trip(Mapping[str, int] | other, make({"a": 1})) == {"a": 1}


def test_a_dict_in_a_union_still_refuses_other_mappings() -> None:
    with pytest.raises(InvalidArgument, match="expected dict, got ChainMap"):
        codec(dict[str, int] | None).encode_arguments((ChainMap({"a": 1}),), {})
