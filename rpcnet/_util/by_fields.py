"""Comparison and ``repr`` for attrs classes that rarely need them.

attrs generates and compiles these methods for each class, which is almost half of what the class costs at the start of
a process. The shared methods cost nothing then, but are slower to call.
"""

from __future__ import annotations

from typing import Any

import attrs


class ByFields:
    """Gives a class with ``@attrs.frozen(eq=False, repr=False)`` the methods that attrs would have generated."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        if type(other) is not type(self):
            return NotImplemented
        return _compared(self) == _compared(other)

    def __hash__(self) -> int:
        return hash(_compared(self))

    def __repr__(self) -> str:
        shown = (f"{field.name}={getattr(self, field.name)!r}" for field in _fields(self) if field.repr)
        return f"{type(self).__name__}({', '.join(shown)})"


def _fields(value: Any) -> Any:
    return attrs.fields(type(value))


def _compared(value: object) -> tuple[object, ...]:
    return tuple(getattr(value, field.name) for field in _fields(value) if field.eq)
