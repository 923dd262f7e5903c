"""Lets functions of the user's script with ``functools.cache`` or ``lru_cache`` keep their entries in a worker.

Each task brings a new copy of the script's functions and globals. A cached ``load_model()`` would so run again for
every task. Instead, the worker keeps the cache object, and unpickling the function returns that same object.

The rules of this file:

* A cache has a *version*: the digest of its function and of the globals that the function uses. If a task brings
  another version, the old entries may be wrong, so the worker starts a new cache.
* Only the entries last. After a miss, the cache calls the current task's copy of the function, with that task's
  globals.
* ``cache_checks.py`` finds the caches whose entries must not last even so.
"""

from __future__ import annotations

import functools
import gc
from typing import Any, NamedTuple

import attrs

from . import scopes

CachedFunction = type(functools.lru_cache(id))
MAX_CACHES = 64


class Version(NamedTuple):
    """Which cache of the script this is, and what its entries depend on."""

    address: int
    """The ``id`` of the cached function in the script."""
    digest: bytes
    names: tuple[str, ...]
    """The names of the globals that the function uses."""


@attrs.define(eq=False)
class Cache:
    """A cached function of the script, as a worker keeps it."""

    version: Version
    cached: Any
    """The wrapper from ``lru_cache``, which holds the entries."""
    target: Any
    """What the wrapper calls. It is a ``partial``, which can be redirected, and adds no frame to a recursion."""
    is_lasting: bool
    """Whether the next task gets these entries."""
    state: bytes | None = None
    """The digest of the function in this worker. A task that adds entries must not change it."""
    check_seconds: float = 1
    """The time that is left for checks. Each task that adds entries increases it by its own duration."""

    def redirect(self, function: object) -> None:
        """Set the function that the cache calls after a miss."""
        _redirect(self.target, function)

    def entries(self) -> list[object]:
        """Return objects that lead to the keys and values. ``lru_cache`` only reveals them to the garbage collector."""
        no_entries = id(self.target), id(vars(self.cached))
        return [referent for referent in gc.get_referents(self.cached) if id(referent) not in no_entries]


_caches: dict[int, Cache] = {}
"""The caches of this worker, by ``Version.address``. The least recently used comes first."""


def reduce_cache(cached: Any, version: Version | None) -> Any:
    """Reduce a cached function without its entries. Without a version, it arrives with a new cache."""
    attributes = {name: value for name, value in vars(cached).items() if name != "cache_parameters"}
    return _find, (version, cached.cache_parameters()), (version, attributes), None, None, _set_state


def _find(version: Version | None, parameters: dict[str, Any]) -> Any:
    """Unpickle a cached function: return the existing wrapper if its entries are valid, and otherwise a new one."""
    if version is None:
        return functools.lru_cache(**parameters)(functools.partial(id))  # `_set_state` replaces the placeholder `id`.
    cache = _caches.pop(version.address, None)
    is_new = cache is None or cache.version != version
    if cache is None or is_new or not cache.is_lasting:
        cached = _find(None, parameters)
        cache = Cache(version, cached, cached.__wrapped__, is_lasting=is_new)
    _caches[version.address] = cache
    if len(_caches) > MAX_CACHES:
        del _caches[next(iter(_caches))]
    scopes.current.caches[version.address] = cache, None
    return cache.cached


def _set_state(cached: Any, state: tuple[Version | None, dict[str, Any]]) -> None:
    """Finish unpickling: make the wrapper call the function that has just been loaded."""
    version, attributes = state
    target = cached.__wrapped__
    function = attributes["__wrapped__"]
    if version is not None:
        cache, _ = scopes.current.caches[version.address]
        scopes.current.caches[version.address] = cache, function
        target = cache.target
    _redirect(target, function)
    vars(cached).update(attributes)


def _redirect(target: Any, function: object) -> None:
    """Replace the function of a ``partial`` in place, which only ``__setstate__`` can do."""
    target.__setstate__((function, (), None, None))
