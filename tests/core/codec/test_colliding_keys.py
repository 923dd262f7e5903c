"""Keys that were chosen to collide are refused by both codecs, and ordinary keys are not."""

from __future__ import annotations

import functools
import itertools
import sys
import uuid
from collections.abc import Iterable
from typing import Any

import cbor2
import numpy as np
import pytest
from _contracts import NATIVE, Page, codec

from rpcnet._core.codec.collisions import Colliding, check_elements, check_keys, check_maps
from rpcnet._core.codec.typed_arrays import LongBody
from rpcnet.errors import InvalidArgument

ENGINES = pytest.mark.parametrize("engine", dict.fromkeys([None, NATIVE]), ids=lambda one: str(one is not None))
SAME_HASH = [number * sys.hash_info.modulus for number in range(1000)]


@functools.cache
def in_one_run(bits: int, window: int) -> list[int]:
    """Return small numbers with different hashes: some fill a run of a table's probe sequence, the others enter it."""
    size = 1 << bits
    taken: dict[int, None] = {}
    at = 0
    while len(taken) < size // 2:
        taken |= dict.fromkeys(range(at, min(at + window, size)))
        at = (at * 5 + 1) % size

    run = {at for at in taken if all(slot in taken for slot in range(at, at + window))}

    def enters(number: int) -> bool:
        at = number % size
        while number and at in run:
            number >>= 5
            at = (at * 5 + number + 1) % size
        return at in run

    others = (high + at for high in itertools.count(size, size) for at in sorted(run))
    return [*taken, *itertools.islice(filter(enters, others), size // 11)]


def as_map(keys: Iterable[bytes]) -> bytes:
    """Return a map with these encoded keys, without making a dict."""
    items = [key + b"\0" for key in keys]
    return b"\xb9" + len(items).to_bytes(2) + b"".join(items)


def assert_refused(annotation: Any, body: bytes, engine: Any, problem: str = "collide too often") -> None:
    with pytest.raises(InvalidArgument, match=problem):
        codec(annotation, engine=engine).decode_arguments(b"\x81" + body)


@pytest.mark.slow
@ENGINES
@pytest.mark.parametrize("annotation", [dict[int, int], dict[float, int], Any])
def test_integer_keys_that_collide_are_refused(annotation: Any, engine: Any) -> None:
    for keys in (SAME_HASH, [-number for number in SAME_HASH], in_one_run(12, 1)):
        assert_refused(annotation, as_map(map(cbor2.dumps, keys)), engine)


@ENGINES
def test_objects_that_hash_like_such_integers_are_refused(engine: Any) -> None:
    numbers = in_one_run(12, 1)
    assert_refused(dict[uuid.UUID, int], as_map(cbor2.dumps(number.to_bytes(16)) for number in numbers), engine)
    assert_refused(Any, as_map(cbor2.dumps(float(number)) for number in numbers), engine)


@ENGINES
@pytest.mark.slow
@pytest.mark.untraced
def test_integers_that_collide_are_refused_even_if_the_floats_that_they_round_to_do_not(engine: Any) -> None:
    run, entering = in_one_run(15, 10)[:-2500], in_one_run(15, 10)[-2500:]
    alike = [number + times * sys.hash_info.modulus for number in entering for times in (1, 2)]
    numbers = [*run, *{float(number): number for number in alike}.values()]
    check_keys([hash(float(number)) for number in numbers])
    assert_refused(dict[float, int], as_map(map(cbor2.dumps, numbers)), engine)


@ENGINES
@pytest.mark.parametrize("annotation", [dict[float, int], Any])
def test_keys_that_are_not_a_number_do_not_collide(annotation: Any, engine: Any) -> None:
    one = codec(result=annotation, engine=engine)
    assert len(one.decode_result(one.encode_result({float("nan"): 0 for _ in range(1000)}))) == 1000


@ENGINES
@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.parametrize("annotation", [set[int], frozenset[int], set[Any]])
def test_elements_that_collide_are_refused(annotation: Any, engine: Any) -> None:
    for elements in ([number * sys.hash_info.modulus for number in range(3000)], in_one_run(15, 10)):
        assert_refused(annotation, cbor2.dumps(elements), engine)


@pytest.mark.medium
@pytest.mark.parametrize(
    "body",
    [
        b"\x82\x81\x61a" + as_map(map(cbor2.dumps, SAME_HASH)),
        b"\xa1" + as_map(map(cbor2.dumps, SAME_HASH)) + b"\0",
        as_map(map(cbor2.dumps, SAME_HASH))[:-3],
        as_map([*map(cbor2.dumps, SAME_HASH), b"\xff"]),
        as_map(b"\xd8\x02\x50" + number.to_bytes(16) for number in SAME_HASH),
        as_map([b"\x61a", *map(cbor2.dumps, SAME_HASH)]),
    ],
    ids=["nested", "as a key", "truncated", "invalid", "long tags", "after text"],
)
def test_the_keys_are_checked_before_cbor2_makes_a_dict(body: bytes) -> None:
    assert_refused(Any, body, None)


def test_a_field_that_would_be_ignored_is_checked_too() -> None:
    body = b"\x82\xa2\x66number\x01\x65other" + as_map(map(cbor2.dumps, SAME_HASH)) + b"\xa0"
    assert_refused(tuple[Page, dict[int, int]], body, None)


def test_a_long_map_has_no_containers_as_keys() -> None:
    keys = itertools.product((-1, -2), repeat=9)  # these two have the same hash
    assert_refused(Any, as_map(map(cbor2.dumps, keys)), None, "must be a scalar")


def test_the_check_stops_where_the_decoder_does() -> None:
    colliding = as_map(map(cbor2.dumps, SAME_HASH))
    check_maps(b"\0" + colliding, 8)
    check_maps(b"\x81" * 9 + colliding, 8)
    with pytest.raises(Colliding):
        check_maps(b"\x81" * 7 + colliding, 8)


@ENGINES
def test_ordinary_keys_arrive(engine: Any) -> None:
    numbers = [number << 40 for number in range(-200, 200)]
    for annotation, value in (
        (dict[int, int], dict.fromkeys([*numbers, 2**70], 0)),
        (Any, [{"text": 1}, dict.fromkeys([*numbers, "a", b"b", 1.5, None], 0)]),
        (Any, dict.fromkeys(map(str, numbers), 0)),
        (set[int], set(numbers)),
        (frozenset[str], frozenset(map(str, numbers))),
    ):
        one = codec(result=annotation, engine=engine)
        assert one.decode_result(one.encode_result(value)) == value


def test_a_long_map_arrives_beside_an_array_that_keeps_its_memory() -> None:
    one, numbers = codec(result=Any), dict.fromkeys(range(300), 0)
    array, arrived = one.decode_result(LongBody(bytes(one.encode_result([np.arange(10_000), numbers]))))
    assert (array.tolist(), arrived) == (list(range(10_000)), numbers)


@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.parametrize("step", [1, -1, 1000, 2**20, 2**32, 2**44, 2**48, 10**9, 0.5, 0.001, 2.0**-20])
def test_regular_numbers_do_not_count_as_colliding(step: float) -> None:
    numbers = [number * step for number in range(5000)]
    check_keys(list(map(hash, numbers)))
    check_elements(list(map(hash, numbers)))
    if NATIVE is not None:
        for annotation, value in ((set[type(step)], numbers), (dict[type(step), int], dict.fromkeys(numbers, 0))):
            assert len(codec(result=annotation, engine=NATIVE).result._native.writer.decode(cbor2.dumps(value))) == 5000
