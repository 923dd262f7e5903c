"""Searches parsed JSON without regard to its types. Every request for pydantic may need such a search.

The searches go through the data level by level, so that most of their loops run in C.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from rpcnet._core.codec.collisions import MAX_COLLISIONS


def keys_in(data: Any) -> set[Any]:
    """Return the keys of all dicts."""
    keys = set[Any]()
    for dicts, _ in _levels(data):
        keys.update(*dicts)
    return keys


def lists_in(data: Any) -> Iterator[list[Any]]:
    """Yield all lists."""
    return chain.from_iterable(lists for _, lists in _levels(data))


def long_containers_in(data: Any) -> Iterator[Any]:
    """Yield the lists and dicts that are long enough for colliding hashes to matter."""
    for dicts, lists in _levels(data):
        yield from [container for container in chain(dicts, lists) if len(container) > MAX_COLLISIONS]


def _levels(data: Any) -> Iterator[tuple[list[dict[Any, Any]], list[list[Any]]]]:
    """Yield the dicts and the lists of each level."""
    values = [data]
    while values:
        classes = set(map(type, values))
        dicts = [value for value in values if type(value) is dict] if dict in classes else []
        lists = [value for value in values if type(value) is list] if list in classes else []
        yield dicts, lists
        values = [*chain.from_iterable(map(dict.values, dicts)), *chain.from_iterable(lists)]
