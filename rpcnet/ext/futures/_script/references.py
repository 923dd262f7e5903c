"""Walks the references between objects in a worker.

A worker keeps the entries of a ``functools.cache`` from task to task, although each task has its own copy of the
globals of the user's script. ``cache_checks.py`` uses this file to find out whether an entry refers to objects of the
task that has added it.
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

    Following all references of functions, classes, modules and the like (``_DEFINITIONS``) would lead to the whole
    program. So from such an object, the walk only goes on to the objects that ``parts_of`` returns for it.
    """
    seen: set[int] = set()
    unread = list(start)
    for value in unread:  # The list grows during the loop, and so serves as the queue.
        if type(value) not in (str, int, float) and id(value) not in seen:
            seen.add(id(value))
            yield value
            unread += parts_of(value) if issubclass(type(value), _DEFINITIONS) else gc.get_referents(value)


def kept_parts(definition: Any) -> Iterator[object]:
    """Yield the parts of a function or class that stay the same when the next task is loaded.

    This is the ``parts_of`` for a walk from the entries of a cache, since only these parts can keep old objects.

    A class of the current task has no such parts, because loading a task sets all its attributes again.
    """
    if type(definition) is FunctionType:
        yield from (definition.__closure__, definition.__defaults__, definition.__kwdefaults__)
        yield from vars(definition).values()
    elif issubclass(type(definition), type) and vars(definition).get("__module__") == scopes.MAIN:
        # It is a class of the script. `scopes.current.classes` has the classes that came with the current task.
        if all(definition is not cls for cls in scopes.current.classes.values()):
            yield from (*definition.__bases__, *vars(definition).values())
    elif type(definition) is CachedFunction:
        yield definition.__wrapped__
