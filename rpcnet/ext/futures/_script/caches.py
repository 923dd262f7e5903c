"""Functions of the script with ``functools.cache`` or ``lru_cache``, whose entries last in a worker.

The rules of this file:

* A cache has a version: the digest of its function with the globals that it uses. Another version replaces it.
* Only the entries last. After a miss, it calls the function of the current task, which has that task's globals.
* ``cache_checks.py`` finds the caches that must not last.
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
    digest: bytes
    names: tuple[str, ...]
    """Of the globals."""


@attrs.define(eq=False)
class Cache:
    """One in a worker."""

    version: Version
    cached: Any
    target: Any
    """A ``partial``, which can be redirected, and adds no frame to a recursion."""
    is_lasting: bool
    state: bytes | None = None
    """The digest of its function, which a task that adds entries must not change."""
    check_seconds: float = 1
    """What is left for checking such tasks. Each adds its own duration."""

    def redirect(self, function: object) -> None:
        """Set the function that it calls after a miss."""
        _redirect(self.target, function)

    def entries(self) -> list[object]:
        """Return objects that lead to its keys and values."""
        own = id(self.target), id(vars(self.cached))
        return [each for each in gc.get_referents(self.cached) if id(each) not in own]


_caches: dict[int, Cache] = {}
"""The least recently used comes first."""


def reduce_cache(cached: Any, version: Version | None) -> Any:
    """Reduce a cached function without its entries. Without a version, it arrives with a new cache."""
    attributes = {name: value for name, value in vars(cached).items() if name != "cache_parameters"}
    return _find, (version, cached.cache_parameters()), (version, attributes), None, None, _set_state


def _find(version: Version | None, parameters: dict[str, Any]) -> Any:
    if version is None:
        return functools.lru_cache(**parameters)(functools.partial(id))
    cache = _caches.pop(version.address, None)
    is_new = cache is None or cache.version != version
    if cache is None or is_new or not cache.is_lasting:
        cache = Cache(version, cached := _find(None, parameters), cached.__wrapped__, is_lasting=is_new)
    _caches[version.address] = cache
    if len(_caches) > MAX_CACHES:
        del _caches[next(iter(_caches))]
    scopes.current.caches[version.address] = cache, None
    return cache.cached


def _set_state(cached: Any, state: tuple[Version | None, dict[str, Any]]) -> None:
    version, attributes = state
    target = cached.__wrapped__
    function = attributes["__wrapped__"]
    if version is not None:
        cache, _ = scopes.current.caches[version.address]
        scopes.current.caches[version.address], target = (cache, function), cache.target
    _redirect(target, function)
    vars(cached).update(attributes)


def _redirect(target: Any, function: object) -> None:
    target.__setstate__((function, (), None, None))
