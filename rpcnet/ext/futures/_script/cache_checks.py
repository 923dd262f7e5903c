"""Decides whether the entries of a cache may outlast the task that has added them.

Later tasks have other copies of the globals. So each gets a new cache, which is always correct, in four cases:

* The task has changed what the cached function uses. A cached ``setup()`` would otherwise be skipped by all tasks but
  the first, and they would lack its effect.
* An entry refers to a mutable object of the task, or to a function that uses the task's variables. As
  a key it would never be found again, and as a value it would not be the object that a later task has.
* A function in an entry uses a function, a class or a module by a global name that a later task may assign. Code that
  calls ``globals``, ``eval`` or ``exec`` counts as using and assigning every name.
* Checking that takes longer than the tasks that add entries, so the cache saves little.
"""

from __future__ import annotations

import enum
import gc
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from rpcnet.ext.futures._pickles import digest_of

from . import scopes
from .caches import Cache, CachedFunction
from .names import globals_in, globals_of_class_bodies
from .picklers import Pickler, has_identity

_MAX_ENTRY_OBJECTS = 100_000
_DEFINITIONS = (type, ModuleType, FunctionType, CachedFunction, enum.Enum, logging.Logger)
_NUMPY_FUNCTIONS = ("ufunc", "_ArrayFunctionDispatcher")
_DYNAMIC_ACCESS = frozenset({"globals", "eval", "exec"})
_SLOW_TASK = 0.05
"""Seconds. A new cache for each shorter task is not worth a warning."""


class CacheUse:
    """The caches of the current scope during one task, which has a function and arguments."""

    def __init__(self, *task: object) -> None:
        self._task, self._globals = task, scopes.current.namespaces.get(scopes.MAIN, {})
        self._before: list[tuple[Cache, object, int]] = []
        for cache, function in scopes.current.caches.values():
            cache.redirect(function)
            if cache.globals_of_entries and _may_assign(cache.globals_of_entries):
                cache.cached.cache_clear()
                cache.is_lasting, cache.globals_of_entries = False, set()
            if cache.is_lasting and cache.state is None:
                cache.state = _state_of(function)
            self._before.append((cache, function, cache.cached.cache_info().misses))
        self._values, self._begun = self._globals.copy(), time.perf_counter()

    def end(self) -> list[str]:
        """Check the caches with new entries, and return the names of those whose loss may cost much time."""
        seconds, lost = time.perf_counter() - self._begun, []
        for cache, function, misses in self._before:
            if cache.cached.cache_info().misses != misses:
                cache.check_seconds += seconds
                cache.is_lasting = cache.is_lasting and self._may_last(cache, function)
                if seconds > _SLOW_TASK and not cache.is_lasting and cache.cached.cache_info().currsize == 1:
                    lost.append(getattr(function, "__qualname__", ""))
        return [name for name in lost if name.isidentifier()]  # that of a method belongs to its object anyway

    def _may_last(self, cache: Cache, function: object) -> bool:
        if any(self._globals.get(name) is not self._values.get(name) for name in cache.version.names):
            return False
        if cache.state is None or cache.check_seconds < 0:
            return False
        begun = time.thread_time()
        may_last = _state_of(function) == cache.state and not self._refers_to_task(cache)
        cache.check_seconds -= time.thread_time() - begun
        return may_last

    def _refers_to_task(self, cache: Cache) -> bool:
        own = cache.target, vars(cache.cached)
        entries = [each for each in gc.get_referents(cache.cached) if not any(each is one for one in own)]
        unique, names = set(), set()
        for value in islice(_reachable(entries, self._parts_of), _MAX_ENTRY_OBJECTS):
            if type(value) is FunctionType:
                names.update(self._names_of(value))
            elif has_identity(value):
                unique.add(id(value))
        initialized = scopes.initialized.get(scopes.MAIN, ())
        used = (self._globals[name] for name in names if name in self._globals and name not in initialized)
        if names and (not all(map(_is_fixed, used)) or _may_assign(names)):
            return True
        cache.globals_of_entries |= names
        copies = [value for name, value in self._values.items() if name not in initialized and name[:2] != "__"]
        return bool(unique) and not unique.isdisjoint(map(id, _reachable([*self._task, *copies])))

    def _names_of(self, function: FunctionType) -> set[str]:
        """Return the globals of the task that a function reads or assigns."""
        if function.__globals__ is not self._globals:
            return set()
        code = function.__code__
        return {*globals_in(code, "LOAD_GLOBAL"), *globals_in(code, "STORE_GLOBAL"), *globals_of_class_bodies(code)}

    def _parts_of(self, definition: Any) -> Iterator[object]:
        """Yield what a function or a class in an entry keeps when the next task is loaded."""
        if type(definition) is FunctionType:
            yield from (definition.__closure__, definition.__defaults__, definition.__kwdefaults__)
            yield from vars(definition).values()
            named = map(self._globals.get, self._names_of(definition))
            yield from (each for each in named if issubclass(type(each), _DEFINITIONS))
        elif issubclass(type(definition), type) and vars(definition).get("__module__") == scopes.MAIN:
            if all(definition is not each for each in scopes.current.classes.values()):
                yield from (*definition.__bases__, *vars(definition).values())
        elif type(definition) is CachedFunction and all(definition is not each.cached for each, _, _ in self._before):
            yield definition.__wrapped__


def _is_fixed(value: object) -> bool:
    """Return whether the value of a global means the same in each task."""
    if type(value) is BuiltinFunctionType:
        return type(value.__self__) is ModuleType
    return issubclass(type(value), _DEFINITIONS) or type(value).__name__ in _NUMPY_FUNCTIONS


def _may_assign(names: set[str]) -> bool:
    """Return whether the current task has code that may assign one of these globals."""
    return any(
        names & globals_in(code, "STORE_GLOBAL") or _DYNAMIC_ACCESS & globals_in(code, "LOAD_GLOBAL")
        for code in scopes.current.code.values()
    )


def _reachable(start: Iterable[object], parts_of: Callable[[Any], Iterable[object]] = lambda _: ()) -> Iterator[object]:
    """Yield objects, and all to which they lead. A definition only leads to its ``parts_of``."""
    seen: set[int] = set()
    unread = list(start)
    for value in unread:
        if type(value) not in (str, int, float) and id(value) not in seen:
            seen.add(id(value))
            yield value
            unread += parts_of(value) if issubclass(type(value), _DEFINITIONS) else gc.get_referents(value)


class _StatePickler(Pickler):
    """Leaves out the globals of the initializer. Changes to them last, and they may hold connections."""

    def _reduce_function(self, function: FunctionType, reduced: Any) -> Any:
        for name in scopes.initialized.get(scopes.MAIN, ()):
            reduced[2][1]["__globals__"].pop(name, None)
        return reduced


def _state_of(function: object) -> bytes | None:
    with suppress(Exception):
        return digest_of(_StatePickler().pickled(function))
    return None
