"""Walks the references between objects in a worker.

``cache_checks.py`` uses this to find out whether the entries of a cache, which outlive their task, refer to objects of
that task.
"""

from __future__ import annotations

import enum
import gc
import logging
from collections.abc import Callable, Iterable, Iterator
from types import FunctionType, ModuleType
from typing import Any

from . import scopes
from .caches import CachedFunction

_DEFINITIONS = (type, ModuleType, FunctionType, CachedFunction, enum.Enum, logging.Logger)


def reachable(start: Iterable[object], parts_of: Callable[[Any], Iterable[object]] = lambda _: ()) -> Iterator[object]:
    """Yield the objects in ``start`` and all objects that they refer to, breadth first, except for numbers and strings.

    Functions, classes, modules and the like would lead to the whole program. So for those, only ``parts_of`` is
    followed.
    """
    seen: set[int] = set()
    unread = list(start)
    for value in unread:
        if type(value) not in (str, int, float) and id(value) not in seen:
            seen.add(id(value))
            yield value
            unread += parts_of(value) if issubclass(type(value), _DEFINITIONS) else gc.get_referents(value)


def kept_parts(definition: Any) -> Iterator[object]:
    """Yield the parts of a function or class that stay the same when the next task is loaded.

    A class of the current task has no such parts, because loading a task sets all its attributes again.
    """
    if type(definition) is FunctionType:
        yield from (definition.__closure__, definition.__defaults__, definition.__kwdefaults__)
        yield from vars(definition).values()
    elif issubclass(type(definition), type) and vars(definition).get("__module__") == scopes.MAIN:
        if all(definition is not cls for cls in scopes.current.classes.values()):
            yield from (*definition.__bases__, *vars(definition).values())
    elif type(definition) is CachedFunction:
        yield definition.__wrapped__
