"""Values are counted without decoding them, and long loops can be stopped."""

from __future__ import annotations

import contextvars
import mmap
from typing import Any

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rpcnet._core.codec.bulky import (
    BULKY_BYTES,
    Abandoned,
    TooManyValues,
    checkpoint,
    has_more_values,
    is_abandoned,
    is_bulky,
    is_out_of_memory,
    paced,
)
from rpcnet._core.codec.cbor import MessageSizer, reader
from rpcnet._core.codec.typed_arrays import LongBody, ReceivedParts

SCALARS = st.one_of(
    st.integers(24, (1 << 64) - 1),
    st.integers(-(1 << 64), -1),
    st.floats(),
    st.text(max_size=30),
    st.sampled_from([0, 23, 24, 255, 256, 70_000]).map(lambda size: b"\x80" * size),
)
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(max_size=3), inner))
MANY = cbor2.dumps([1.5] * 40_000)


def count(value: Any) -> int:
    if isinstance(value, dict):
        return 1 + len(value) + sum(map(count, value.values()))
    return 1 + sum(map(count, value)) if isinstance(value, list) else 1


@pytest.mark.slow
@given(VALUES, st.sampled_from([1, 600]))
def test_values_are_counted_exactly(value: Any, repeats: int) -> None:
    message = [value, [1.5] * repeats, value]
    data = cbor2.dumps(message)
    assert has_more_values(data, count(message) - 1)
    assert not has_more_values(data, count(message))


def test_runs_of_small_numbers_count_as_one_value_for_64() -> None:
    data = cbor2.dumps([True, None, 0, 23] * 160)
    assert has_more_values(data, 10)
    assert not has_more_values(data, 11)


@pytest.mark.parametrize("invalid", [b"\x9f", b"\x5b" + b"\xff" * 8])
def test_counting_ends_where_decoding_would_fail(invalid: bytes) -> None:
    assert not has_more_values(b"\x80" + invalid + MANY, 2)


@pytest.mark.parametrize("kind", [bytes, LongBody, lambda data: ReceivedParts([data[:100], data[100:]])])
def test_only_long_messages_with_many_values_are_bulky(kind: Any) -> None:
    assert is_bulky(kind(MANY))
    for value in ([1.5] * 20_000, bytes(BULKY_BYTES), ["x" * BULKY_BYTES] * 3):
        assert not is_bulky(kind(cbor2.dumps(value)))


def test_a_message_with_too_many_values_is_refused_before_it_is_decoded() -> None:
    assert reader(max_depth=4, other_keys=False, max_values=40_001)(MANY) == [1.5] * 40_000
    with pytest.raises(TooManyValues, match="more than 30000 values"):
        reader(max_depth=4, other_keys=False, max_values=30_000)(MANY[:-1])


@pytest.mark.parametrize(
    "invalid", [b"\xc1\x00", b"\xa2\x61a\x00\x61a\x00", b"\x9f\xff", b"\x81" * 5 + b"\x00", b"\xa1\x00\x00", b"\x61"]
)
def test_bulky_messages_are_read_as_strictly_as_others(invalid: bytes) -> None:
    with pytest.raises(cbor2.CBORDecodeError):
        reader(max_depth=4, other_keys=False)(b"\x82" + MANY + invalid)


@pytest.mark.parametrize("work", ["loop", "read", "write"])
def test_abandoned_work_stops(work: str) -> None:
    def convert() -> None:
        is_abandoned.set(lambda: True)
        if work == "loop":
            list(paced(range(5000)))
        elif work == "read":
            reader(max_depth=4, other_keys=False)(MANY)
        else:
            MessageSizer(1 << 30).size_of([1.5] * 200_000)

    with pytest.raises(Abandoned):
        contextvars.copy_context().run(convert)


def test_work_stops_before_the_address_space_is_used_up(monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint()
    monkeypatch.setattr("rpcnet._core.codec.bulky._SPARE_BYTES", mmap.PAGESIZE << 48)
    with pytest.raises(MemoryError):
        checkpoint()


def test_the_search_for_a_lack_of_memory_ends_at_an_error_that_is_its_own_cause() -> None:
    error = ValueError()
    error.__cause__ = error  # as after `raise error from error` in a validator
    assert not is_out_of_memory(error)
