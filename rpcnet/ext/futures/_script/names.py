"""Finds the names that a function uses, also in the functions, classes and comprehensions inside it."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from functools import lru_cache
from itertools import chain
from types import CodeType
from typing import Literal

_LOADS_IN_CLASSES = ("LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
_IMPLICIT = ("__name__", "__annotations__")
"""The compiler makes class bodies read these."""


def names_in(code: CodeType) -> Iterator[str]:
    """Yield the names of all globals and attributes."""
    for each in _with_nested(code):
        yield from each.co_names


@lru_cache(maxsize=1024)
def globals_in(code: CodeType, operation: Literal["LOAD_GLOBAL", "STORE_GLOBAL"]) -> frozenset[str]:
    """Return the globals that functions read, or those that they assign."""
    instructions = chain.from_iterable(map(dis.get_instructions, _with_nested(code)))
    return frozenset(each.argval for each in instructions if each.opname == operation)


@lru_cache(maxsize=1024)
def globals_of_class_bodies(code: CodeType) -> tuple[str, ...]:
    """Return the names that class bodies may read before they assign them. cloudpickle overlooks these globals."""
    names = []
    for each in _with_nested(code):
        is_annotation = "__classdict__" in each.co_freevars  # newer Pythons evaluate those in a function of their own
        if each.co_flags & inspect.CO_OPTIMIZED and not is_annotation:
            continue
        assigned, has_branched = set(_IMPLICIT), False
        for instruction in dis.get_instructions(each):
            has_branched |= instruction.opcode in dis.hasjrel
            if instruction.opname == "STORE_NAME" and not has_branched:
                assigned.add(instruction.argval)
            elif instruction.opname in _LOADS_IN_CLASSES and instruction.argval not in assigned:
                names.append(instruction.argval)
    return tuple(dict.fromkeys(names))


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _with_nested(each)
