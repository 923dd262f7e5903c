"""Decides whether the entries of a cache may outlast the task that has added them.

Later tasks have other copies of the globals. So each gets a new cache, which is always correct, in four cases:

* The task has changed what the cached function uses. A cached ``setup()`` would otherwise be skipped by all tasks but
  the first, and they would lack its effect.
* An entry refers to a mutable object of the task. As a key it would never be found again, and as a value it would not
  be the object that a later task has.
* An entry refers to a function of the script, which keeps the globals and the closure of the task that has made it.
  Its bytecode cannot prove that harmless, because any task may change them.
* Checking that takes longer than the tasks that add entries, so the cache saves little.
"""

from __future__ import annotations

import time
from contextlib import suppress
from itertools import islice
from types import FunctionType
from typing import Any

from rpcnet.ext.futures._pickles import digest_of
from rpcnet.ext.futures._warnings.watches import SLOW_TASK

from . import scopes
from .caches import Cache
from .picklers import Pickler, has_identity
from .references import kept_parts, reachable

_MAX_ENTRY_OBJECTS = 100_000


class CacheUse:
    """The caches of the current scope during one task, which has a function and arguments."""

    def __init__(self, *task: object) -> None:
        self._task, self._globals = task, scopes.current.namespaces.get(scopes.MAIN, {})
        self._before: list[tuple[Cache, object, int]] = []
        for cache, function in scopes.current.caches.values():
            cache.redirect(function)
            if cache.is_lasting and cache.state is None:
                cache.state = _state_of(function)
            self._before.append((cache, function, cache.cached.cache_info().misses))
        self._values, self._begun = self._globals.copy(), time.perf_counter()

    def end(self) -> list[str]:
        """Check the caches with new entries, and return the names of those whose loss may cost much time."""
        seconds = time.perf_counter() - self._begun
        lost = []
        for cache, function, misses in self._before:
            if cache.cached.cache_info().misses != misses:
                cache.check_seconds += seconds
                cache.is_lasting = cache.is_lasting and self._may_last(cache, function)
                if seconds > SLOW_TASK and not cache.is_lasting and cache.cached.cache_info().currsize == 1:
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
        unique = set()
        for value in islice(reachable(cache.entries(), kept_parts), _MAX_ENTRY_OBJECTS):
            if type(value) is FunctionType and value.__globals__ is self._globals:
                return True
            if has_identity(value):
                unique.add(id(value))
        initialized = scopes.initialized.get(scopes.MAIN, ())
        copies = [value for name, value in self._values.items() if name not in initialized and name[:2] != "__"]
        return bool(unique) and not unique.isdisjoint(map(id, reachable([*self._task, *copies])))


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
