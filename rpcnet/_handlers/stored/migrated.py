"""Finds the mistakes of a function in ``migrate=`` after which a default would silently replace stored data.

The functions compare three versions of a value's plain data, and yield each mistake as the end of a sentence:

* ``before`` is what the function has got.
* ``result`` is what the last function has returned.
* ``complete`` comes from the value that was decoded from the result. It has exactly the fields of the class.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

type _Fields = dict[Any, Any]


def left_out(before: Any, result: Any, complete: Any) -> Iterator[str]:
    """Yield a mistake for each stored field of the class that the result lacks."""
    for old, new, whole, path in _objects(before, result, complete, ""):
        for name in whole:
            if name in old and name not in new:
                yield f"has left out the field {path}{name}; return all fields that the class keeps"


def mistakes(before: Any, result: Any, complete: Any) -> Iterator[str]:
    """Yield all mistakes of the last function."""
    yield from left_out(before, result, complete)
    for old, new, whole, path in _objects(before, result, complete, ""):
        defaulted = [name for name in whole if name not in new]
        unknown = [name for name in new if name not in whole]
        for name in unknown:
            if name not in old:
                yield f"has added the field {path}{name}, which the class lacks"
        # An old field may be left over, and a new one may get its default. But both together look like a lost renaming.
        has_set_new_field = any(name in new and name not in old for name in whole)
        if defaulted and unknown and not has_set_new_field:
            yield f"has neither removed the old field {path}{unknown[0]} nor set the new field {path}{defaulted[0]}"


def _objects(before: Any, result: Any, complete: Any, path: str) -> Iterator[tuple[_Fields, _Fields, _Fields, str]]:
    """Yield the three versions of each object, and the names of the fields around it, each followed by a dot."""
    if type(result) is list and type(complete) is list:
        old_items = before if type(before) is list and before else [None]
        by_member = {_member(item): item for item in old_items}
        for index, (item, complete_item) in enumerate(zip(result, complete, strict=False)):
            # The function may have moved or dropped items, and a set or a validator may have changed their order.
            old_item = old_items[min(index, len(old_items) - 1)]
            if _member(old_item) != (member := _member(item)):
                old_item = by_member.get(member, old_item)
            if _member(complete_item) == member:
                yield from _objects(old_item, item, complete_item, path)
    elif type(result) is dict and type(complete) is dict:
        old = before if type(before) is dict else {}
        yield old, result, complete, path
        for name in result.keys() & complete.keys():
            yield from _objects(old.get(name), result[name], complete[name], f"{path}{name}.")


def _member(data: Any) -> object:
    """Return what tells the members of a union apart: the tag of ``[tag, fields]``, or else the type."""
    match data:
        case [str() as tag, dict()]:
            return tag
    return type(data)
