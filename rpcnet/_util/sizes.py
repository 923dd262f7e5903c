"""Tells whether a value is large, without going through all of it."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

_CHARS_PER_PART = 64
_FIELD_LISTS = ("__dataclass_fields__", "__pydantic_fields__", "__struct_fields__")


def has_more_parts(value: object, limit: int) -> bool:
    """Return whether a value has more elements and fields than a limit, at any depth; 64 characters count as one."""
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
            fields = [getattr(part, name, None) for name in _field_names(type(part))]
            limit -= len(fields)
            waiting += fields
    return limit < 0


def _field_names(cls: type) -> Iterable[str]:
    if hasattr(cls, "__attrs_attrs__"):
        return [field.name for field in cls.__attrs_attrs__]
    return next((getattr(cls, name) for name in _FIELD_LISTS if hasattr(cls, name)), ())
