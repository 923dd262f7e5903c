"""Lets functions of the user's script with ``functools.cache`` or ``lru_cache`` keep their entries in a worker.

Each task brings a new copy of the script's functions and globals. So a cached ``load_model()`` would run again for
every task. Instead, the worker keeps the wrapper that holds the entries, and unpickling the function returns that same
wrapper. But the wrapper must call each task's own copy of the function, and ``lru_cache`` offers no way to replace its
function. So the wrapper calls a ``partial``, whose function can be replaced::

    wrapper from lru_cache  ->  partial ("target")  ->  load_model
    kept, with its entries      kept, and redirected    a new copy in each task

The rules of this file:

* A cache has a *version*: the digest of its function and of the globals that the function uses. If a task brings
  another version, the old entries may be wrong, so the worker starts a new cache.
* Only the entries last. After a miss, the cache calls the current task's copy of the function, with that task's
  globals.
* Some entries are only valid in the task that has added them, such as an entry that refers to that task's globals.
  ``cache_checks.py`` finds such caches after the task, and clears their ``is_lasting``.
"""

from __future__ import annotations

import functools
import gc
from typing import Any, NamedTuple

import attrs

from . import scopes

CachedFunction = type(functools.lru_cache(id))
"""The type of the wrappers from ``cache`` and ``lru_cache``, which has no public name."""
MAX_CACHES = 64
"""The most caches that a worker keeps."""


class Version(NamedTuple):
    """Which cache of the script this is, and what its entries depend on."""

    address: int
    """The ``id`` of the cached function in the script."""
    digest: bytes
    """The digest of the function's pickle, which includes the values of its globals."""
    names: tuple[str, ...]
    """The names of the globals that the function uses."""


@attrs.define(eq=False)
class Cache:
    """A cached function of the script, as a worker keeps it."""

    version: Version
    cached: Any
    """The wrapper from ``lru_cache``, which holds the entries."""
    target: Any
    """The ``partial`` that the wrapper calls. Unlike a forwarding function, it adds no frame to a recursion."""
    is_lasting: bool
    """Whether the next task gets these entries."""
    state: bytes | None = None
    """For ``cache_checks.py``: the digest of the function and its globals before the first task. If it differs after a
    task, the cached function may have side effects, which later tasks would miss."""
    check_seconds: float = 1
    """For ``cache_checks.py``: the seconds left for checks. A task that adds entries raises it by its own duration."""

    def redirect(self, function: object) -> None:
        """Set the function that the cache calls after a miss."""
        _redirect(self.target, function)

    def entries(self) -> list[object]:
        """Return objects that lead to the keys and values. ``lru_cache`` only reveals them to the garbage collector."""
        other_parts = id(self.target), id(vars(self.cached))
        return [referent for referent in gc.get_referents(self.cached) if id(referent) not in other_parts]


_caches: dict[int, Cache] = {}
"""The caches of this worker, by ``Version.address``. The least recently used comes first."""


def reduce_cache(cached: Any, version: Version | None) -> Any:
    """Return how to pickle a cached function, without its entries. Without a version, it arrives with a new cache.

    Loading calls :func:`_find` for the wrapper. It then loads the wrapper's attributes, among which ``__wrapped__`` is
    the function itself, and passes them to :func:`_set_state`.
    """
    # `cache_parameters` is left out, because the new wrapper gets its own from `lru_cache`.
    attributes = {name: value for name, value in vars(cached).items() if name != "cache_parameters"}
    # The tuple has the form of `__reduce__`: (make, args, state, None, None, set_state).
    return _find, (version, cached.cache_parameters()), (version, attributes), None, None, _set_state


def _find(version: Version | None, parameters: dict[str, Any]) -> Any:
    """Unpickle a cached function: return the existing wrapper if its entries are valid, and otherwise a new one.

    The cases are:

    * No version: a new wrapper, which the worker does not keep.
    * A version that the worker does not have: a new wrapper, whose entries last until ``cache_checks.py`` objects.
    * The same version, still lasting: the existing wrapper.
    * The same version, after a failed check: a new wrapper that is not lasting either, so each task starts empty.
    """
    if version is None:
        return functools.lru_cache(**parameters)(functools.partial(id))  # `_set_state` replaces the placeholder `id`.
    cache = _caches.pop(version.address, None)
    is_new_version = cache is None or cache.version != version
    if cache is None or is_new_version or not cache.is_lasting:
        new_wrapper = _find(None, parameters)
        cache = Cache(version, new_wrapper, new_wrapper.__wrapped__, is_lasting=is_new_version)
    _caches[version.address] = cache
    if len(_caches) > MAX_CACHES:
        del _caches[next(iter(_caches))]
    # Register the cache in the scope (the loaded globals and classes) of the task that is being loaded. `_set_state`
    # replaces None with that task's copy of the function.
    scopes.current.caches[version.address] = cache, None
    return cache.cached


def _set_state(cached: Any, state: tuple[Version | None, dict[str, Any]]) -> None:
    """Finish unpickling: make the wrapper call the function that has just been loaded.

    The wrapper's ``__wrapped__`` changes its meaning here. In a new wrapper, it is the partial. After this function, it
    is the script's function, as it is in the script.
    """
    version, attributes = state
    target = cached.__wrapped__  # Without a version, the wrapper is always new, so this is the partial.
    function = attributes["__wrapped__"]
    if version is not None:
        cache, _ = scopes.current.caches[version.address]
        scopes.current.caches[version.address] = cache, function
        target = cache.target  # The wrapper may be from an earlier task, so only its `Cache` still knows the partial.
    _redirect(target, function)
    vars(cached).update(attributes)


def _redirect(target: Any, function: object) -> None:
    """Replace the function of a ``partial`` in place, which only ``__setstate__`` can do."""
    target.__setstate__((function, (), None, None))
