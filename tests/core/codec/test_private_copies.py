"""A copy for middleware or another task shares no data with its original."""

from __future__ import annotations

import array
import collections
import ctypes
import dataclasses
import enum
import mmap
import operator
import threading
import time
import types
from typing import Any, NamedTuple

import numpy as np
import pydantic
import pytest
from _contracts import codec

import rpcnet
from rpcnet._core.codec import private_copies
from rpcnet._core.codec.buffer_copies import LONG_BUFFER, memory_owner, shared_copy, unchanging
from rpcnet._core.codec.bulky import BULKY_ELEMENTS, Bulky
from rpcnet._core.codec.ownership import COUNTS_ARE_EXACT
from rpcnet._core.codec.private_copies import copy_of_arguments, copy_of_result

LONG = LONG_BUFFER + 8


@dataclasses.dataclass(eq=False)
class Box:
    content: Any


class Model(pydantic.BaseModel):
    numbers: list[int]
    unset: int = 0


class Point(NamedTuple):
    numbers: list[int]


class Stack(list):
    pass


class Pair(tuple):
    __slots__ = ()


class Wrapped:
    def __init__(self, numbers):
        self.numbers = list(numbers)
        if None in self.numbers:
            raise ValueError("not a number")


rpcnet.register_type(Wrapped, sent_as=list[int], encode=lambda wrapped: wrapped.numbers, decode=Wrapped)

PLACES = {
    "list": (lambda inner: [inner], lambda outer: outer[0]),
    "subclass": (lambda inner: Stack([inner]), lambda outer: outer[0]),
    "deque": (lambda inner: collections.deque([inner]), lambda outer: outer[0]),
    "tuple": (lambda inner: (1, inner), lambda outer: outer[1]),
    "subclass of tuple": (lambda inner: Pair((1, inner)), lambda outer: outer[1]),
    "named tuple": (Point, lambda outer: outer.numbers),
    "dict": (lambda inner: collections.OrderedDict(key=inner), lambda outer: outer["key"]),
    "object": (Box, lambda outer: outer.content),
    "model": (lambda inner: Model.model_construct(numbers=inner), lambda outer: outer.numbers),
}
COPIES = {"arguments": copy_of_arguments, "result": lambda value: copy_of_result([value], may_block=False)}
copies = pytest.mark.parametrize("copy_of", COPIES.values(), ids=COPIES)


@copies
@pytest.mark.parametrize(("wrap", "unwrap"), PLACES.values(), ids=PLACES)
def test_a_copy_has_the_same_class_and_its_own_data(copy_of, wrap, unwrap):
    value = wrap(numbers := [1, 2])
    made = copy_of(value)
    numbers.clear()
    assert (type(made), unwrap(made)) == (type(value), [1, 2])


@copies
def test_sets_mappings_and_registered_classes_are_copied(copy_of):
    numbers, names, wrapped = {1}, {"one": 1}, Wrapped([1])
    made = copy_of([numbers, types.MappingProxyType(names), wrapped])
    for each in (numbers, names, wrapped.numbers):
        each.clear()
    assert [*made[:2], made[2].numbers] == [{1}, {"one": 1}, [1]]


@copies
def test_an_object_that_its_conversion_does_not_restore_is_copied_as_it_is(copy_of):
    class Sorted(Wrapped):
        pass

    value = Sorted([2, 1])
    made = copy_of(value)
    value.numbers.clear()
    assert (type(made), made.numbers) == (Sorted, [2, 1])


@copies
def test_a_model_keeps_which_fields_are_unset(copy_of):
    assert copy_of(Model(numbers=[1])).model_dump(exclude_unset=True) == {"numbers": [1]}


@copies
def test_an_object_that_refers_to_itself_has_a_copy_that_does(copy_of):
    box = Box(None)
    box.content = [box]
    made = copy_of(box)
    assert made.content[0] is made is not box


@copies
@pytest.mark.parametrize("size", [8, LONG])
def test_the_memory_of_a_c_library_is_copied(copy_of, size):
    memory = (ctypes.c_ubyte * size)()
    made = copy_of(memoryview(memory))
    memory[0] = 1
    assert bytes(made) == bytes(size)


@copies
def test_a_part_that_cannot_be_copied_does_not_keep_the_rest_from_it(copy_of):
    parts = [memoryview(np.zeros(2, ">i4")), time.struct_time(([],) * 9)]
    made = copy_of([*parts, numbers := [1]])
    numbers.clear()
    assert all(map(operator.is_, made, parts))
    assert made[-1] == [1]


@copies
def test_what_cannot_be_copied_stays_as_it_is(copy_of):
    class Temporary(Box):
        def __del__(self): ...

    circle, invalid = [], Wrapped([])
    circle.append(circle)
    invalid.numbers += [None, threading.Lock()]
    for value in (Temporary([]), enum.Enum("Color", "RED").RED, object(), circle, invalid, memoryview(b"")):
        assert copy_of(value) is value


@pytest.mark.medium
@copies
@pytest.mark.parametrize("size", [8, LONG])
@pytest.mark.parametrize(
    "make",
    [
        bytearray,
        lambda size: memoryview(bytearray(size)).cast("I"),
        lambda size: memoryview(bytearray(2 * size))[::2],
        lambda size: array.array("B", bytes(size)),
        lambda size: np.zeros(size, np.uint8),
        lambda size: np.zeros((2, size), ">u2", order="F"),
        lambda size: np.zeros(2 * size, np.uint8)[::2],
    ],
)
def test_arrays_and_buffers_are_copied(copy_of, make, size):
    buffer = make(size)
    buffer[1] = 7
    before = np.array(buffer)
    made = copy_of(Box(buffer)).content
    buffer[0] = 1
    assert type(made) is type(buffer)
    np.testing.assert_array_equal(np.asarray(made), before, strict=True)


@pytest.mark.skipif(not COUNTS_ARE_EXACT, reason="references cannot be counted")
def test_a_result_keeps_only_the_long_arrays_that_are_its_own():
    kept = np.zeros(LONG, np.uint8)
    held = [[np.zeros(LONG, np.uint8), kept[:]]]
    own = id(held[0][0])
    first, second = copy_of_result(held, may_block=False)
    assert id(first) == own
    assert not np.shares_memory(second, kept)


def test_the_event_loop_copies_bulky_arguments_but_no_bulky_result():
    rows = [Box(1)] * (BULKY_ELEMENTS + 1)
    made = copy_of_arguments(rows)
    assert made is not rows
    assert made[0] is not rows[0]
    with pytest.raises(Bulky):
        copy_of_result([rows], may_block=False)
    assert copy_of_result([rows], may_block=True)[0] is not rows[0]


def test_the_objects_of_a_tree_count_as_elements(monkeypatch):
    monkeypatch.setattr(private_copies, "BULKY_ELEMENTS", 2)
    with pytest.raises(Bulky):
        copy_of_result([Box(Box(Box(None)))], may_block=False)
    with pytest.raises(Bulky):
        copy_of_result([Wrapped([1, 2, 3])], may_block=False)


def test_calls_share_the_copy_of_a_long_array_until_it_changes():
    values = np.zeros(LONG, np.uint8)
    first, second = shared_copy(values), shared_copy(values)
    values[1] = 1  # which is not among the bytes that are sampled
    third = shared_copy(values)
    assert np.shares_memory(first, second)
    assert np.shares_memory(first, shared_copy(first))
    assert (first[1], third[1], first.flags.writeable) == (0, 1, False)


def test_only_memory_that_is_read_only_for_everyone_is_not_copied():
    frozen, values = np.zeros(LONG, np.uint8), np.zeros(LONG, np.uint8)
    view = values[:]
    frozen.flags.writeable = view.flags.writeable = False
    assert np.shares_memory(shared_copy(frozen), frozen)
    assert not np.shares_memory(shared_copy(view), values)
    mapped = memoryview(mmap.mmap(-1, 8, access=mmap.ACCESS_READ))
    assert unchanging(mapped) is mapped
    foreign = np.asarray(types.SimpleNamespace(__array_interface__=values.__array_interface__))
    assert not np.shares_memory(shared_copy(foreign), values)


def test_encoded_arguments_do_not_follow_their_arrays():
    method, short, long = codec(np.ndarray, np.ndarray, max_bytes=2 * LONG), np.zeros(1), np.zeros(LONG, np.uint8)
    body = method.encode_arguments((short, long), {})
    short[:] = long[:] = 1
    assert not any(values.any() for values in method.decode_arguments(bytes(body)))


def test_the_search_for_an_owner_ends_although_each_view_has_another_base() -> None:
    class View:
        def __init__(self, depth: int) -> None:
            self.depth = depth

        @property
        def base(self) -> object:
            assert self.depth < 1000
            return View(self.depth + 1)

    assert memory_owner(View(0)).depth > 1
