"""Caches for what annotations mean.

Taking an annotation apart is slow, so the results are cached. But ``register_type`` changes what an annotation means.
Every such cache therefore adds a function to ``CACHE_CLEARERS``, and a registration calls :func:`forget_annotations`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

_MAX_CACHED = 16_384
CACHE_CLEARERS: list[Callable[[], None]] = []
"""The functions that empty the caches whose entries depend on which classes are registered."""


def cached_by_identity[T](function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache the results of a function by the identity of its argument.

    ``functools.cache`` would not do: unions are slow to hash, and ``A | B`` equals ``B | A`` although the order counts.
    """
    cache: dict[int, tuple[Any, T]] = {}
    CACHE_CLEARERS.append(cache.clear)

    @functools.wraps(function)
    def cached(argument: Any) -> T:
        entry = cache.get(id(argument))
        if entry is None:
            if len(cache) >= _MAX_CACHED:
                cache.clear()
            # The entry keeps the argument alive, so that no other object gets its id.
            entry = cache[id(argument)] = argument, function(argument)
        return entry[1]

    return cached


def forget_annotations() -> None:
    """Empty the caches of what annotations mean."""
    for clear in CACHE_CLEARERS:
        clear()
