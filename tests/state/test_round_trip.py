"""The comparison of many objects at a time finds the same losses as the comparison of each pair."""

import copy
import functools
import random
import tracemalloc
from dataclasses import dataclass, field

import attrs
import pydantic
import pytest

from rpcnet._handlers.stored import round_trip


@dataclass
class Plain:
    inner: object

    @functools.cached_property
    def cached(self):
        return random.random()


@attrs.define
class Slotted:
    inner: object


class Model(pydantic.BaseModel):
    inner: object
    _private: int = 0


def random_maker(rng, depth, made):
    """Return a function that makes values of one shape, and adds their objects to a list."""
    if depth == 0:
        return rng.choice([lambda: rng.choice([1, "a", None]), lambda: {1}, lambda: bytearray(b"a")])
    inner = random_maker(rng, depth - 1, made)
    cls = rng.choice([Plain, Slotted, Model])

    def make_object():
        made.append(cls(inner=inner()))
        return made[-1]

    return rng.choice([make_object, make_object, lambda: [inner(), inner()], lambda: {"a": inner(), "b": inner()}])


def change(rng, victim):
    if isinstance(victim, Plain):
        rng.choice([lambda: victim.cached, lambda: setattr(victim, "undeclared", 1), lambda: None])()
    elif isinstance(victim, Model) and rng.random() < 0.5:
        victim._private = 1
    else:
        victim.inner = rng.choice([2, [], victim.inner])


def test_both_comparisons_agree_on_random_values(monkeypatch):
    rng = random.Random(0)
    pairs = []
    for _ in range(300):
        made = []
        make = random_maker(rng, 3, made)
        written = [make(), make()]
        pairs.append((written, copy.deepcopy(written)))
        if made:
            change(rng, rng.choice(made))
    losses = [round_trip.first_loss(*pair) for pair in pairs]
    assert 50 < losses.count(None) < 250
    monkeypatch.setattr(round_trip, "_are_plainly_equal", lambda *_: False)
    assert [round_trip.first_loss(*pair) for pair in pairs] == losses


def test_children_that_refer_to_their_parent_end_the_comparison():
    @dataclass
    class Parent:
        children: list = field(default_factory=lambda: [Plain(number) for number in range(10)])

        def __post_init__(self):
            for child in self.children:
                child.parent = self

    with pytest.raises(RecursionError):
        round_trip.first_loss(Parent(), Parent())


def test_a_list_that_all_objects_share_is_not_repeated_in_memory():
    table = list(range(500))
    written, read = ([Plain(table) for _ in range(500)] for _ in range(2))
    tracemalloc.start()
    try:
        assert round_trip.first_loss(written, read) is None
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1_000_000
