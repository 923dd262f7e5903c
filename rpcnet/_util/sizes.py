"""Estimates the size of a value without examining all its parts: its memory, or the length of its repr."""

from __future__ import annotations

import dataclasses
import sys
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import chain
from random import Random
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any

_CHARS_PER_PART = 64
_SAMPLE = 200
"""How many objects are measured at each depth."""
_MAX_DEPTH = 16
_SHARED = type, ModuleType, FunctionType
"""Values do not own objects of these types, so their memory is not counted."""
_FLAT = frozenset({type(None), bool, int, float, str, bytes})


def estimated_bytes(value: object) -> int:
    """Estimate the memory that a value keeps alive, from a sample of the objects at each depth.

    Few objects are measured, but the elements of each sampled container are listed, which takes linear time. A sampled
    object stands for the objects that were skipped, even if those are the same object. So a large object to which a
    long list refers again and again is counted many times.
    """
    if type(value) in _FLAT:
        return sys.getsizeof(value)
    level = [value]  # the objects at the current depth
    weight = 1.0  # how many objects each of them stands for
    total = 0.0
    seen = set[int]()
    for _ in range(_MAX_DEPTH):
        if len(level) > _SAMPLE:
            weight = weight * len(level) / _SAMPLE
            level = Random(0).sample(level, _SAMPLE)
        new = {id(part): part for part in level if id(part) not in seen and not issubclass(type(part), _SHARED)}
        seen.update(new)
        total += weight * sum(map(_own_bytes, new.values()))
        level = list(chain.from_iterable(map(_contents, new.values())))
        if not level:
            break
    return int(total)


def _contents(value: Any) -> Iterable[object]:
    """Return the elements or the stored attributes of a value, without running its properties."""
    kind = type(value)
    with suppress(Exception):  # a subclass may do anything, and another thread may change it
        if issubclass(kind, (list, tuple, set, frozenset, deque)):
            return list(value)
        if issubclass(kind, dict):
            return [*value, *value.values()]
        # The other built-in types, such as tracebacks and bound methods, are not opened. Their members lead to frames
        # and other machinery of the program, and the estimate must depend on the data alone.
        if kind.__module__ != "builtins":
            slots = [
                member for cls in kind.__mro__ for member in vars(cls).values() if type(member) is MemberDescriptorType
            ]
            return [_field(value, "__dict__"), *(_field(value, slot.__name__) for slot in slots)]
    return ()


def _own_bytes(value: Any) -> int:
    """Return the size of an object without its elements. An array reports its data as ``nbytes``."""
    with suppress(Exception):  # both may run code of the application
        return int(value.nbytes) if hasattr(type(value), "nbytes") else sys.getsizeof(value)
    return 0


def has_more_parts(value: object, limit: int) -> bool:
    """Return whether a repr would show more than ``limit`` elements and fields. 64 characters count as one element."""
    waiting = deque([value])
    while waiting and limit >= 0:
        part = waiting.popleft()
        if isinstance(part, (str, bytes, bytearray)):
            limit -= len(part) // _CHARS_PER_PART
        elif isinstance(part, (list, tuple, set, frozenset, deque, Mapping)):
            limit -= len(part)
            if limit >= 0:
                waiting += [*part, *part.values()] if isinstance(part, Mapping) else part
        elif part is not None and not isinstance(part, (int, float)):
            fields = [_field(part, name) for name in _shown_fields(type(part))]
            limit -= len(fields)
            waiting += fields
    return limit < 0


def _field(value: object, name: str) -> object:
    try:
        return getattr(value, name)
    except Exception:  # noqa: BLE001 - an ORM may fail to load a field that a custom repr leaves out
        return None


def _shown_fields(cls: Any) -> Iterable[str]:
    """Return the names of the fields in the repr of an attrs class, a dataclass or a model."""
    if hasattr(cls, "__attrs_attrs__"):
        return [field.name for field in cls.__attrs_attrs__ if field.repr]
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls) if field.repr]
    if hasattr(cls, "__pydantic_validator__"):
        return [name for name, field in cls.model_fields.items() if field.repr]
    return getattr(cls, "__struct_fields__", ())
