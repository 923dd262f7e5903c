"""A snapshot gives a copy of a value as it was, whatever has happened to the value since."""

import collections
import copy
import dataclasses
import operator
import time
import types
from typing import Any, NamedTuple

import attrs
import msgspec
import numpy as np
import pydantic
import pytest

from rpcnet._core.codec.snapshots import SLOW_PART_COST, Snapshot


@dataclasses.dataclass
class Plain:
    content: Any
    number: int = 1


@attrs.define
class Slotted:
    content: Any
    number: int = 1


class Model(pydantic.BaseModel):
    content: Any
    number: int = 1


class Deprecated(Model):
    old: int = pydantic.Field(0, deprecated=True)


class Struct(msgspec.Struct):
    content: Any
    number: int = 1


@dataclasses.dataclass
class WithProperty(Plain):
    @property
    def number(self) -> int:
        return self._cents

    @number.setter
    def number(self, euros: int) -> None:
        self._cents = 100 * euros


class Pair(NamedTuple):
    first: Any
    second: Any


CONTAINERS = [
    lambda part: [part, 1],
    lambda part: ((part,), None),
    lambda part: Pair(part, part),
    lambda part: {"key": part, "other": 1},
    lambda part: collections.deque([part]),
    lambda part: collections.OrderedDict(key=part),
    lambda part: collections.defaultdict(list, key=[part]),
]


@pytest.mark.parametrize("cls", [Plain, Slotted, Model, Deprecated, Struct, WithProperty])
def test_later_changes_do_not_reach_the_copy_at_any_depth(cls: Any) -> None:
    inner = [cls(content=[{number}]) for number in range(1500)]
    outer = [cls(content=CONTAINERS[index % len(CONTAINERS)](part)) for index, part in enumerate(inner)]
    value = {"all": outer, "first": inner[0]}
    expected = copy.deepcopy(value)
    snapshot = Snapshot(value)
    for part in inner:
        part.content[0].clear()
        part.content.clear()
        part.number = 2
    for part in outer:
        part.content = None
    outer.clear()
    clone = snapshot.copy()
    assert clone == expected
    assert repr(clone["all"][:9]) == repr(expected["all"][:9])
    if cls is Model:
        assert clone["first"].model_fields_set == {"content"}


def test_an_array_is_copied_and_attributes_that_are_not_sent_are_kept() -> None:
    value = Plain(np.zeros(1))
    value.cache = "kept"
    snapshot = Snapshot(value)
    value.content[0] = 1
    clone = snapshot.copy()
    assert (clone.content[0], clone.cache) == (0, "kept")


def test_a_part_that_occurs_twice_is_copied_once_even_in_a_cycle() -> None:
    circle: list[Any] = []
    circle += [Plain((circle,))] * 1000
    clone = Snapshot(circle).copy()
    assert clone is not circle
    assert clone[0] is clone[-1]
    assert clone[0].content[0] is clone


def test_parts_beyond_the_limit_are_shared() -> None:
    value = [Plain(number) for number in range(4)]
    clone = Snapshot(value, max_parts=3).copy()
    assert clone == value
    assert list(map(operator.is_, clone, value)) == [False, False, True, True]


def test_the_limit_is_lower_for_objects_that_must_be_copied_one_by_one() -> None:
    class Watched(Plain):
        number = property(lambda self: vars(self)["n"], lambda self, number: vars(self).update(n=number))

    value = [Watched(number) for number in range(4)]
    clone = Snapshot(value, max_parts=1 + 2 * SLOW_PART_COST).copy()
    assert clone == value
    assert list(map(operator.is_, clone, value)) == [False, False, True, True]


def test_an_object_with_a_finalizer_is_not_copied() -> None:
    class Temporary(Plain):
        def __del__(self) -> None: ...

    value = Temporary([])
    assert Snapshot(value).copy() is value


def test_nested_tuples_are_copied_unless_they_cannot_change() -> None:
    inner = ([1],)
    snapshot = Snapshot([[(inner,)], inner])  # The inner tuple is found first.
    inner[0].clear()
    clone = snapshot.copy()
    assert clone == [[(([1],),)], ([1],)]
    assert clone[0][0][0] is clone[1]
    constant = (1, "a")
    assert Snapshot([constant]).copy()[0] is constant


def test_fields_and_other_slots_that_are_not_set_stay_so() -> None:
    class Cached(Slotted):
        __slots__ = ("cache",)

    full, bare = Cached([1]), Cached([2])
    full.cache = "kept"
    del bare.content
    first, second = Snapshot([full, bare]).copy()
    assert (first.content, first.cache) == ([1], "kept")
    assert (second is bare, hasattr(second, "content"), hasattr(second, "cache")) == (False, False, False)


def forbidden(*_: object) -> None:
    raise AssertionError("code of the subclass has run")


@pytest.mark.parametrize(
    "standard",
    [
        [[1]],
        ([1],),
        {1},
        {"key": [1]},
        collections.deque([[1]], maxlen=5),
        collections.OrderedDict(b=[1], a=[2]),
        collections.defaultdict(list, key=[1]),
        collections.Counter(key=1),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_subclass_of_a_container_is_recorded_without_running_its_code(standard: Any) -> None:
    base = type(standard)
    subclass: Any = type("Own", (base,), {})
    content = copy.deepcopy(standard)
    if base is collections.deque:
        value = subclass(content, 5)
    else:
        value = subclass(list, content) if base is collections.defaultdict else subclass(content)
    expected = repr(value)
    overridden = ("__init__", "__copy__", "copy", "__setitem__", "update", "extend", "append", "clear")
    for name in overridden:
        setattr(subclass, name, forbidden)
    snapshot = Snapshot(value)
    for inner in value.values() if isinstance(value, dict) else value:
        if isinstance(inner, list):
            inner.clear()
    if base is not tuple:
        base.clear(value)
    clone = snapshot.copy()
    for name in overridden:
        delattr(subclass, name)
    assert (type(clone), repr(clone)) == (subclass, expected)


@pytest.mark.parametrize("make", [types.MappingProxyType, collections.ChainMap, collections.UserDict])
def test_a_mapping_that_is_not_a_dict_is_recorded_as_a_dict(make: Any) -> None:
    content = {"key": [1]}
    snapshot = Snapshot(make(content))
    content["key"].clear()
    content.clear()
    assert snapshot.copy() == {"key": [1]}


def test_a_mapping_inside_a_pydantic_model_keeps_the_class_that_its_serializer_expects() -> None:
    class Settings(pydantic.BaseModel, arbitrary_types_allowed=True):
        layers: list[pydantic.InstanceOf[collections.ChainMap[str, int]]]

    settings = Settings(layers=[collections.ChainMap({"a": 1}, {"a": 2})])
    snapshot = Snapshot([settings, [[collections.ChainMap({"b": 1})]]])
    settings.layers.clear()
    clone, [[outside]] = snapshot.copy()
    assert (clone.layers[0].maps, type(outside)) == ([{"a": 1}, {"a": 2}], dict)


def test_containers_that_cannot_be_copied_are_left_to_the_codec() -> None:
    class Labelled(list[int]):
        pass

    class Closed(collections.UserDict[str, int]):
        __iter__ = forbidden

    labelled = Labelled([1])
    labelled.label = "would be lost"
    value = [labelled, Closed(), time.gmtime(0)]
    assert all(map(operator.is_, Snapshot(value).copy(), value))
