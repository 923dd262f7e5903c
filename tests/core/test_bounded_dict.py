"""Dicts with a limited number of entries."""

from __future__ import annotations

import pytest

from rpcnet._util.bounded_dict import BoundedDict

pytestmark = pytest.mark.quick


def test_the_oldest_entry_is_dropped_beyond_the_limit() -> None:
    table = BoundedDict(2, {"a": 1, "b": 2})
    table["a"] = 3
    assert list(table.items()) == [("a", 3), ("b", 2)]
    table["c"] = 4
    assert list(table.items()) == [("b", 2), ("c", 4)]


def test_a_renewed_entry_is_the_newest() -> None:
    table = BoundedDict(2, {"a": 1, "b": 2})
    table.renew("a", 3)
    table["c"] = 4
    assert list(table.items()) == [("a", 3), ("c", 4)]
