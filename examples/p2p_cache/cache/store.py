"""The entries of one node, limited in bytes and time. No I/O, and the time is an argument.

The rules of this file:

* The higher version of a key wins, whichever arrived first.
* Expired and deleted entries are remembered as deleted for ``tombstone_seconds``, so that an older value that survived
  elsewhere does not return. A node that was away for longer can bring it back.
* Above ``max_bytes``, the least recently used entry is evicted, whether it is a deletion or a value. The size of an
  entry is the memory that Python uses for it, not the length of its value. Expired entries that are never read are
  evicted in the same way.
"""

from __future__ import annotations

import math
import sys
from collections import OrderedDict

import attrs

from .contract import Entry, Version

__all__ = ["ENTRY_BYTES", "Store", "StoreStatistics"]

ENTRY_BYTES = 288
"""The memory of an entry besides key and value: four objects, and a slot in a hash table that is not always full."""


@attrs.frozen(weakref_slot=False)
class _Stored:
    version: Version
    value: bytes | None
    flags: int
    ends_at: float
    """When the value expires, or when the deletion is forgotten."""


@attrs.frozen
class StoreStatistics:
    """The counters of a store."""

    entries: int
    """The number of entries, including deletions."""
    bytes: int
    """The memory in use."""
    max_bytes: int
    """The maximum memory."""
    evictions: int
    """The number of entries evicted for lack of room."""


class Store:
    """Entries by key.

    Args:
        max_bytes: the maximum memory of all entries.
        tombstone_seconds: how long deletions are remembered.
    """

    def __init__(self, *, max_bytes: int = 64 << 20, tombstone_seconds: float = 600.0) -> None:
        self.tombstone_seconds = tombstone_seconds
        """How long deletions are remembered, in seconds."""
        self._max_bytes = max_bytes
        self._entries: OrderedDict[str, _Stored] = OrderedDict()
        self._bytes = 0
        self._evictions = 0

    def __len__(self) -> int:
        """Return the number of entries, including deleted and expired ones."""
        return len(self._entries)

    def keys(self) -> list[str]:
        """Return all keys, the least recently used first."""
        return list(self._entries)

    def peek(self, key: str, now: float) -> Entry | None:
        """Return the entry of a key, which may be a deletion, without counting this as a use."""
        stored = self._current(key, now)
        if stored is None:
            return None
        seconds_left = None if stored.ends_at == math.inf else stored.ends_at - now
        return Entry(stored.version, stored.value, seconds_left, stored.flags)

    def get(self, key: str, now: float) -> Entry | None:
        """Return the entry of a key, which may be a deletion."""
        entry = self.peek(key, now)
        if entry is not None:
            self._entries.move_to_end(key)
        return entry

    def put(self, key: str, entry: Entry, now: float) -> Version | None:
        """Store an entry and return None. If the key already has a later version, keep that, and return it instead."""
        existing = self._current(key, now)
        if existing is not None and existing.version >= entry.version:
            return existing.version if existing.version > entry.version else None
        self._forget(key)
        default_seconds = math.inf if entry.value is not None else self.tombstone_seconds
        ends_at = now + (default_seconds if entry.seconds_left is None else entry.seconds_left)
        version = Version(entry.version.counter, sys.intern(entry.version.writer))
        self._entries[key] = stored = _Stored(version, entry.value, entry.flags, ends_at)
        self._bytes += _size(key, stored)
        while self._bytes > self._max_bytes:
            self._forget(next(iter(self._entries)))
            self._evictions += 1
        return None

    def drop(self, key: str, version: Version) -> None:
        """Remove a key without leaving a deletion, but only if it still has this version."""
        if key in self._entries and self._entries[key].version == version:
            self._forget(key)

    def clear(self, now: float) -> int:
        """Delete everything; return the highest counter of the deletions.

        Each deletion gets the counter of its value plus one. So all nodes that have a value delete it with the same
        version, and agree without communication. A concurrent write may get that same counter. The write then wins,
        because the deletion has an empty writer, which sorts before all others.
        """
        highest = 0
        for key, stored in list(self._entries.items()):
            if stored.value is not None:
                version = Version(stored.version.counter + 1, "")
                self.put(key, Entry(version, None), now)
                highest = max(highest, version.counter)
        return highest

    def statistics(self) -> StoreStatistics:
        """Return the counters."""
        return StoreStatistics(len(self._entries), self._bytes, self._max_bytes, self._evictions)

    def _current(self, key: str, now: float) -> _Stored | None:
        """Return the stored entry. An expired value first becomes a deletion, and an expired deletion is forgotten."""
        stored = self._entries.get(key)
        if stored is not None and stored.value is not None and stored.ends_at <= now:
            self._bytes -= _size(key, stored)
            stored = _Stored(stored.version, None, 0, stored.ends_at + self.tombstone_seconds)
            self._entries[key] = stored
            self._bytes += _size(key, stored)
        if stored is not None and stored.ends_at <= now:
            self._forget(key)
            return None
        return stored

    def _forget(self, key: str) -> None:
        stored = self._entries.pop(key, None)
        if stored is not None:
            self._bytes -= _size(key, stored)


def _size(key: str, stored: _Stored) -> int:
    value = 0 if stored.value is None else sys.getsizeof(stored.value)
    return sys.getsizeof(key) + value + ENTRY_BYTES
