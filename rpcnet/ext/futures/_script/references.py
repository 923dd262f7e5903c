"""Follows the references of objects that outlast their scope in a worker, to find what they keep of it."""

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
    """Yield objects, and all to which they lead. The nearest come first.

    A definition only leads to its ``parts_of``.
    """
    seen: set[int] = set()
    unread = list(start)
    for value in unread:
        if type(value) not in (str, int, float) and id(value) not in seen:
            seen.add(id(value))
            yield value
            unread += parts_of(value) if issubclass(type(value), _DEFINITIONS) else gc.get_referents(value)


def kept_parts(definition: Any) -> Iterator[object]:
    """Yield what a function or a class keeps when a task is loaded. The classes of that task get new attributes."""
    if type(definition) is FunctionType:
        yield from (definition.__closure__, definition.__defaults__, definition.__kwdefaults__)
        yield from vars(definition).values()
    elif issubclass(type(definition), type) and vars(definition).get("__module__") == scopes.MAIN:
        if all(definition is not each for each in scopes.current.classes.values()):
            yield from (*definition.__bases__, *vars(definition).values())
    elif type(definition) is CachedFunction:
        yield definition.__wrapped__
