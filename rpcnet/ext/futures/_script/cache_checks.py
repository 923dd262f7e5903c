"""In a worker: decides whether the entries of a ``functools.cache`` may outlast the task that has added them.

Each task gets its own copy of the globals of the user's script, but ``caches.py`` lets cached functions keep their
entries from task to task. That is only correct if an entry does not depend on one task's copy. So after a task has
added entries, this file checks the cache. A cached ``load_model(name)`` that only returns a new object passes. But in
four cases, each later task gets a new, empty cache instead, which is always correct:

* The task has changed a value that the cached function uses. For example, a cached ``setup()`` fills a global. If its
  entry lasted, later tasks would skip ``setup()``, and their copies of that global would stay empty.
* An entry refers to a mutable object of the task, such as one of its arguments. Later tasks have their own copies of
  that object. If the object is the entry's key, they would never find the entry. If it is the entry's value, they
  would get a stale copy.
* An entry refers to a function of the script. Later tasks that call this function would use the globals and the closure
  of the task that has made the entry.
* These checks take longer than the tasks that add entries, so the cache saves little.
"""

from __future__ import annotations

import time
from contextlib import suppress
from itertools import islice
from types import FunctionType
from typing import Any

from rpcnet.ext.futures._pickles import digest_of
from rpcnet.ext.futures._warnings.watches import SLOW_TASK

from . import scopes, streams
from .caches import Cache
from .picklers import Pickler, has_identity
from .references import kept_parts, reachable

_MAX_ENTRY_OBJECTS = 100_000
"""The most objects that a check follows from the entries of a cache."""


class CacheUse:
    """Observes the caches during one task. Create it just before the task, with its function and its arguments.

    A ``Cache`` outlives this object, and carries three fields from task to task:

    * ``is_lasting``: whether the next task gets the entries. :meth:`end` clears it when a check fails.
    * ``state``: the digest of the cached function and of all values that it uses, taken before the first task. Each
      check compares it with a new digest. It is None if the function cannot be pickled.
    * ``check_seconds``: the time that checks may still take. A task that adds entries raises this budget by its own
      duration, and each check lowers the budget.
    """

    def __init__(self, *task: object) -> None:
        self._task = task
        # `scopes.current` has what was loaded for this task, and `scopes.initialized` what the initializer has set.
        self._globals = scopes.current.namespaces.get(scopes.MAIN, {})
        """This task's copy of the script's globals."""
        self._before: list[tuple[Cache, object, int]] = []
        """Each cache, with this task's copy of its function, and its number of misses before the task."""
        for cache, function in scopes.current.caches.values():
            cache.redirect(function)  # After a miss, the cache must call this task's copy.
            if cache.is_lasting and cache.state is None:
                cache.state = _state_of(function)
            self._before.append((cache, function, cache.cached.cache_info().misses))
        self._values = self._globals.copy()
        """The globals before the task."""
        self._begun = time.perf_counter()

    def end(self) -> list[str]:
        """Check the caches to which the task has added entries.

        Return the names of the functions that deserve a warning: a slow task has computed their only entry, and the
        next task will have to compute it again.
        """
        seconds = time.perf_counter() - self._begun
        lost = []
        for cache, function, misses in self._before:
            if cache.cached.cache_info().misses != misses:
                cache.check_seconds += seconds
                cache.is_lasting = cache.is_lasting and self._may_last(cache, function)
                if seconds > SLOW_TASK and not cache.is_lasting and cache.cached.cache_info().currsize == 1:
                    lost.append(getattr(function, "__qualname__", ""))
        # Leave out methods, whose qualified names have a dot. A method's entries belong to the task's object anyway.
        return [name for name in lost if name.isidentifier()]

    def _may_last(self, cache: Cache, function: object) -> bool:
        """Return whether none of the four cases at the top of this file applies to a cache."""
        if any(self._globals.get(name) is not self._values.get(name) for name in cache.version.names):
            return False  # The task has assigned to a global that the function uses.
        if cache.state is None or cache.check_seconds < 0:
            return False  # The function cannot be pickled for a comparison, or the checks have used up their time.
        begun = time.thread_time()
        may_last = _state_of(function) == cache.state and not self._refers_to_task(cache)
        cache.check_seconds -= time.thread_time() - begun
        return may_last

    def _refers_to_task(self, cache: Cache) -> bool:
        """Return whether an entry leads to a function of the task, or to one of its mutable arguments or globals."""
        # First collect the mutable objects in the entries. In a function or class, only follow the `kept_parts`, which
        # loading the next task does not replace. Objects beyond the limit are not checked.
        mutable = set()  # The addresses of the mutable objects in the entries.
        for value in islice(reachable(cache.entries(), kept_parts), _MAX_ENTRY_OBJECTS):
            if type(value) is FunctionType and value.__globals__ is self._globals:
                return True
            if has_identity(value):
                mutable.add(id(value))
        # Then look for those objects in what the task has its own copy of: its function, arguments and globals. The
        # globals from the initializer are left out, because they are the same objects in all tasks.
        initialized = scopes.initialized.get(scopes.MAIN, ())
        copies = [value for name, value in self._values.items() if name not in initialized and name[:2] != "__"]
        return bool(mutable) and not mutable.isdisjoint(map(id, reachable([*self._task, *copies])))


class _StatePickler(Pickler):
    """Pickles a function for :func:`_state_of`, without the globals that the executor's initializer has set.

    All tasks share those globals, so changes to them are not lost. They may also hold connections, which cannot be
    pickled.
    """

    def _reduce_function(self, function: FunctionType, reduced: Any) -> Any:
        for name in scopes.initialized.get(scopes.MAIN, ()):
            _, slots = reduced[2]  # The state of a function, as cloudpickle reduces it.
            slots["__globals__"].pop(name, None)
        return reduced

    def _reduce_value(self, value: Any, kind: type) -> Any:
        # Each task has other streams of random numbers, which is no change unless the task draws from them.
        if streams.is_generator(kind) and streams.worker.is_untouched(value):
            return int, ()
        return super()._reduce_value(value, kind)


def _state_of(function: object) -> bytes | None:
    """Return the digest of a function with all values that it uses, or None if it cannot be pickled."""
    with suppress(Exception):
        return digest_of(_StatePickler().pickled(function))
    return None
