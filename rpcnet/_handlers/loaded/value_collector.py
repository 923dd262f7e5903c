"""Frees the closed values of ``@loaded`` methods that have reference cycles, such as Keras models.

A ``@loaded`` method loads a costly value and caches it. Reference counting cannot free such a value if it has a cycle.
Python's garbage collector counts objects and not bytes, so by itself it may leave several models in memory, and never
runs on an idle node. But a full collection stops all threads. The rules of this file:

* A value without a cycle causes no collection. A value that is too large to search is assumed to have a cycle.
* A value that was slow to load is always worth a collection. The collections for other values share a budget of CPU
  time. When that budget is used up, a value stays until a later collection.
"""

from __future__ import annotations

import enum
import gc
import logging
import time
from types import FunctionType, ModuleType

import trio

SLOW_LOAD = 0.1
"""Seconds from which a load is slow. A slow load suggests a large value, whose real size is unknown, as on a GPU."""
_MAX_REFERENCES = 5000
"""The search for a cycle gives up after this many references."""
_PERMANENT = (type, ModuleType, enum.Enum, logging.Logger)
"""Objects that outlive any value, so that their cycles do not matter."""
_MAX_BUDGET = 1.0
"""The most seconds of CPU time that the budget can save up."""
_SHARE_OF_TIME = 0.02
"""The budget grows by this share of the time that passes."""
_RETURN_TIME = 0.01
"""Seconds for the thread of the last handler to return, and so to drop its references to the value."""


def may_have_cycle(value: object) -> bool:
    """Return whether reference counting may fail to free a value, or a part of it."""
    # A depth-first search. The path has each object with the parts that are still to be visited.
    # `is_on_path` has the state of each object, by id():
    #   missing   The object has not been visited.
    #   True      Its parts are being searched, so meeting the object again closes a cycle.
    #   False     Its parts have been searched, and have no cycle.
    path: list[tuple[object, list[object]]] = [(None, [value])]
    is_on_path: dict[int, bool] = {}
    references = 0
    while path and references <= _MAX_REFERENCES:
        owner, parts = path[-1]
        if not parts:
            is_on_path[id(owner)] = False
            path.pop()
            continue
        part = parts.pop()
        if is_on_path.get(id(part)):
            return True
        if id(part) not in is_on_path and gc.is_tracked(part) and not issubclass(type(part), _PERMANENT):
            is_on_path[id(part)] = True
            inner = _parts_of(part)
            path.append((part, inner))
            references += len(inner)
    return bool(path)  # If a path remains, the search was cut short, and the value is assumed to have a cycle.


def _parts_of(owner: object) -> list[object]:
    """Return the objects to which an object refers."""
    if type(owner) is FunctionType:  # its globals belong to a module
        return [owner.__closure__, owner.__defaults__, owner.__kwdefaults__, vars(owner)]
    return gc.get_referents(owner)


class ValueCollector:
    """Runs the collections for the values of a node."""

    def __init__(self) -> None:
        self._budget = _MAX_BUDGET
        """The seconds of CPU time that collections may still take. It refills with time, and with each load."""
        self._updated_at = time.monotonic()

    async def collect(self, load_seconds: float) -> None:
        """Collect garbage if a value is worth it, given how long its load took. A checkpoint for a slow load."""
        if load_seconds >= SLOW_LOAD:
            await trio.sleep(_RETURN_TIME)  # the thread of the last handler may still have the value in a variable
            gc.collect()
            return
        now = time.monotonic()
        earned = load_seconds + (now - self._updated_at) * _SHARE_OF_TIME
        self._budget = min(self._budget + earned, _MAX_BUDGET)
        self._updated_at = now
        if self._budget > 0:
            begun = time.thread_time()
            gc.collect()
            self._budget -= time.thread_time() - begun
