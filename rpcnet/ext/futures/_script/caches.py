"""Functions of the script with ``functools.cache`` or ``lru_cache``, whose entries last in a worker.

The rules of this file:

* A cache has a version: the digest of its function with the globals that it uses. Another version replaces it.
* Only the entries last. After a miss, it calls the function of the current task, which has that task's globals.
* If a task adds entries and changes those globals, later tasks get a new cache. Otherwise a cached ``setup()`` that
  assigns a global would be skipped by all tasks but the first, and they would lack that global.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from . import scopes

CachedFunction = type(functools.lru_cache(id))
MAX_CACHES = 64
_COMPARED_ITEMS, _COMPARED_LEVELS = 32, 2
"""How much of a global is searched for changes in place, beside its length. Each task pays for it."""


class Version(NamedTuple):
    """Which cache of the script this is, and what its entries depend on."""

    address: int
    digest: bytes
    names: tuple[str, ...]
    """Of the globals."""


class _Cache(NamedTuple):
    version: Version
    cached: Any
    target: Any
    """A ``partial``, which can be redirected, and adds no frame to a recursion."""


_caches: dict[int, _Cache] = {}
"""The least recently used comes first."""


def reduce_cache(cached: Any, version: Version | None) -> Any:
    """Reduce a cached function without its entries. Without a version, it arrives with a new cache."""
    attributes = {name: value for name, value in vars(cached).items() if name != "cache_parameters"}
    return _find, (version, cached.cache_parameters()), (version, attributes), None, None, _set_state


def _find(version: Version | None, parameters: dict[str, Any]) -> Any:
    if version is None:
        return functools.lru_cache(**parameters)(functools.partial(id))
    cache = _caches.pop(version.address, None)
    if cache is None or cache.version != version:
        cache = _Cache(version, cached := _find(None, parameters), cached.__wrapped__)
    _caches[version.address] = cache
    if len(_caches) > MAX_CACHES:
        del _caches[next(iter(_caches))]
    scopes.current.caches[version.address] = cache, None
    return cache.cached


def _set_state(cached: Any, state: tuple[Version | None, dict[str, Any]]) -> None:
    version, attributes = state
    target, function = cached.__wrapped__, attributes["__wrapped__"]
    if version is not None:
        cache, _ = scopes.current.caches[version.address]
        scopes.current.caches[version.address], target = (cache, function), cache.target
    _redirect(target, function)
    vars(cached).update(attributes)


def _redirect(target: Any, function: object) -> None:
    target.__setstate__((function, (), None, None))


class CacheUse:
    """The caches of the current scope during one task."""

    def __init__(self) -> None:
        self._globals = scopes.current.namespaces.get(scopes.MAIN, {})
        self._before: list[tuple[_Cache, int, list[Any]]] = []
        for cache, function in scopes.current.caches.values():
            _redirect(cache.target, function)
            self._before.append((cache, cache.cached.cache_info().misses, self._contents(cache)))

    def end(self) -> list[str]:
        """Drop the caches that other scopes must not have, and return the names of their functions."""
        dropped = []
        for cache, misses, before in self._before:
            if cache.cached.cache_info().misses != misses and _caches.get(cache.version.address) is cache:
                after = self._contents(cache)
                if len(after) != len(before) or not all(map(_is_same, before, after)):
                    del _caches[cache.version.address]
                    dropped.append(getattr(cache.cached, "__name__", "a function"))
        return dropped

    def _contents(self, cache: _Cache) -> list[Any]:
        return [each for name in cache.version.names for each in _outline(self._globals.get(name), _COMPARED_LEVELS)]


def _is_same(one: object, other: object) -> bool:
    return one is other or (type(one) is type(other) is int and one == other)


def _outline(value: Any, levels: int) -> Iterator[object]:
    """Yield a value, and the lengths and first items of the containers and the script's objects in it."""
    yield value
    kind = type(value)
    if (value if issubclass(kind, type) else kind).__module__ == scopes.MAIN and hasattr(value, "__dict__"):
        value = dict(vars(value))
    if levels and issubclass(type(value), (dict, list, set)):
        yield len(value)
        for item in islice(value.values() if isinstance(value, dict) else value, _COMPARED_ITEMS):
            yield from _outline(item, levels - 1)
