"""Caches for what annotations mean.

Taking an annotation apart is slow, so the results are cached. But ``register_type`` changes what an annotation means.
Every such cache therefore adds a function to ``CACHE_CLEARERS``, and a registration calls :func:`forget_annotations`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")
_MAX_CACHED = 16_384
CACHE_CLEARERS: list[Callable[[], None]] = []
"""Each empties a cache whose entries depend on which classes are registered."""


def cached_by_identity(function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache results by the identity of the argument: unions are slow to hash, and equal whatever their order."""
    cache: dict[int, tuple[Any, T]] = {}
    CACHE_CLEARERS.append(cache.clear)

    @functools.wraps(function)
    def cached(argument: Any) -> T:
        found = cache.get(id(argument))
        if found is None:
            if len(cache) >= _MAX_CACHED:
                cache.clear()
            found = cache[id(argument)] = argument, function(argument)  # so that its id is not reused
        return found[1]

    return cached


def forget_annotations() -> None:
    """Empty the caches of what annotations mean."""
    for clear in CACHE_CLEARERS:
        clear()
