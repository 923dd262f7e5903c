"""The limits of ``keep_globals``, which the script and each worker apply to the functions that they hold."""

from __future__ import annotations

from typing import Generic, TypeVar

_T = TypeVar("_T")
MAX_FUNCTIONS = 32
MAX_KEPT_BYTES = 512 << 20
"""Of their pickles. A script that changes its model in each round must not fill the workers with the earlier ones."""


class Kept(Generic[_T]):
    """Values by the digests of functions. Beyond the limits, the least recently used go, but never the latest."""

    def __init__(self) -> None:
        self._entries: dict[bytes, tuple[_T, int]] = {}

    def get(self, digest: bytes) -> _T | None:
        """Return a value, which counts as a use."""
        if digest not in self._entries:
            return None
        entry = self._entries[digest] = self._entries.pop(digest)
        return entry[0]

    def put(self, digest: bytes, value: _T, size: int) -> int:
        """Add or replace a value, and return the size of those that had to go for it."""
        entries = self._entries
        entries.pop(digest, None)
        before = left = sum(each for _, each in entries.values())
        while entries and (len(entries) >= MAX_FUNCTIONS or left + size > MAX_KEPT_BYTES):
            left -= entries.pop(next(iter(entries)))[1]
        entries[digest] = value, size
        return before - left
