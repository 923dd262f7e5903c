"""The native copier makes the same private copies as the Python one, or declines."""

import dataclasses

import pytest

from rpcnet._core.codec.quick_copies import QuickCopier
from rpcnet._net.quic.engines import native_codec

needs_engine = pytest.mark.skipif(native_codec() is None, reason="the native engine is not built")


@dataclasses.dataclass
class Row:
    values: list[int]
    labels: set[str]
    fixed: frozenset[str] = frozenset()


@dataclasses.dataclass
class Closing:
    def __del__(self):
        pass


def test_everything_is_declined_without_the_engine():
    assert QuickCopier(None, [Row]).copy([1]) is NotImplemented


@needs_engine
def test_a_copy_shares_nothing_mutable():
    row = Row([1], {"a"})
    made = QuickCopier(native_codec(), [Row]).copy({"rows": [row]})
    row.values.clear()
    row.labels.clear()
    assert made == {"rows": [Row([1], {"a"})]}


@needs_engine
def test_unusual_and_large_values_are_declined():
    copy, row, cycle = QuickCopier(native_codec(), [Row, Closing]).copy, Row([1], set()), []
    cycle += [cycle, cycle]
    many = range(100_000)
    for value in ([row, row], [row, row.labels], cycle, [bytearray(1)], Closing(), list(many), set(many)):
        assert copy(value) is NotImplemented


@needs_engine
def test_the_entries_of_flat_dicts_count_towards_the_limit():
    assert QuickCopier(native_codec(), []).copy([dict.fromkeys(range(1000)) for _ in range(100)]) is NotImplemented
