"""An LRU cache for the functions that workers keep between tasks, if the executor has ``keep_globals=True``.

A worker stores its loaded functions in such a cache. The user's program uses the same class, with the same limits, to
remember what it has pickled and sent.
"""

from __future__ import annotations

MAX_FUNCTIONS = 32
MAX_KEPT_BYTES = 512 << 20
"""The limit for the pickles of all kept functions. A program that changes its model in each round must not fill the
workers with the earlier models."""


class Kept[T]:
    """Maps digests of functions to values. It evicts the least recently used values, but never the latest value."""

    def __init__(self) -> None:
        self._entries: dict[bytes, tuple[T, int]] = {}
        """Each value with its size, the least recently used first."""

    def get(self, digest: bytes) -> T | None:
        """Return a value and mark it as recently used, or return None."""
        if digest not in self._entries:
            return None
        value, size = self._entries.pop(digest)
        self._entries[digest] = value, size
        return value

    def put(self, digest: bytes, value: T, size: int) -> int:
        """Add or replace a value, and return the total size of the values that were evicted for it."""
        entries = self._entries
        entries.pop(digest, None)
        before = left = sum(entry_size for _, entry_size in entries.values())
        while entries and (len(entries) >= MAX_FUNCTIONS or left + size > MAX_KEPT_BYTES):
            _, evicted_size = entries.pop(next(iter(entries)))
            left -= evicted_size
        entries[digest] = value, size
        return before - left
