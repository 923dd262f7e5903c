"""A dict with a limited number of entries."""

from __future__ import annotations

from collections.abc import Iterable, Mapping


class BoundedDict[K, V](dict[K, V]):
    """Drops the oldest entry when an assignment exceeds the limit.

    An entry keeps its age when its value is replaced; :meth:`renew` makes it the newest.

    Args:
        limit: the largest number of entries.
        entries: the initial entries, oldest first.
    """

    __slots__ = ("_limit",)

    def __init__(self, limit: int, entries: Mapping[K, V] | Iterable[tuple[K, V]] = ()) -> None:
        super().__init__(entries)
        self._limit = limit

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        if len(self) > self._limit:
            del self[next(iter(self))]

    def renew(self, key: K, value: V) -> None:
        """Store a value as the newest entry."""
        self.pop(key, None)
        self[key] = value
