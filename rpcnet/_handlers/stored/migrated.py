"""Finds the mistakes of a function in ``migrate=`` after which a default would silently replace stored data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


def mistakes(before: Any, result: Any, complete: Any, path: str = "") -> Iterator[str]:
    """Yield what a function has done wrong, as the end of a sentence.

    Args:
        before: the plain data that the function has got.
        result: the plain data that it has returned.
        complete: the plain data of the value that was decoded from the result. It has exactly the fields of the class.
        path: the names of the fields around these data, each followed by a dot.
    """
    if type(result) is list and type(complete) is list:
        old_items = before if type(before) is list and before else [None]
        for index, (item, complete_item) in enumerate(zip(result, complete, strict=False)):
            yield from mistakes(old_items[min(index, len(old_items) - 1)], item, complete_item, path)
    elif type(result) is dict and type(complete) is dict:
        old = before if type(before) is dict else {}
        yield from _mistakes_in_fields(old, result, complete, path)
        for name in result.keys() & complete.keys():
            yield from mistakes(old.get(name), result[name], complete[name], f"{path}{name}.")


def _mistakes_in_fields(
    old: dict[Any, Any], result: dict[Any, Any], complete: dict[Any, Any], path: str
) -> Iterator[str]:
    defaulted = [name for name in complete if name not in result]
    unknown = [name for name in result if name not in complete]
    for name in defaulted:
        if name in old:
            yield f"has left out the field {path}{name}; return all fields that the class keeps"
    for name in unknown:
        if name not in old:
            yield f"has added the field {path}{name}, which the class lacks"
    # An old field may be left over, and a new field may get its default. But both together look like a lost renaming.
    has_set_new_field = any(name in result and name not in old for name in complete)
    if defaulted and unknown and not has_set_new_field:
        yield f"has neither removed the old field {path}{unknown[0]} nor set the new field {path}{defaulted[0]}"
