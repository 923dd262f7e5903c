"""Notices *thrashing*: keys of a ``@loaded`` method that evict each other, and so are loaded again and again.

Such a method caches ``max_items`` values, such as models, by key. With ``max_items=1`` and calls that alternate between
two keys, every call has to load its model again.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Hashable

from rpcnet._util.bounded_dict import BoundedDict

log = logging.getLogger("rpcnet.rpc")
_MAX_KEYS = 1024
"""The most keys whose loads are remembered."""
_SOON = 60.0
_SOON_IN_LOADS = 10
"""Two loads of a key are *in a row* if at most ``_SOON + _SOON_IN_LOADS * load_seconds`` seconds lie between them."""
_THRASHING_LOADS = 3
"""A key is thrashing once it has had this many loads in a row."""
_WARNING_LOADS = 10
"""A warning is logged once a key has had this many loads in a row."""
_WARNING_INTERVAL = 600.0
"""Seconds for which the warning is not repeated."""


class Reloads:
    """The recent loads of one method. It keeps and logs no keys, which may be large or secret."""

    def __init__(self, name: str, max_items: int) -> None:
        self._name = name
        self._max_items = max_items
        self._loads: BoundedDict[int, tuple[int, float]] = BoundedDict(_MAX_KEYS)
        """By the hash of a key: how many loads in a row it has had, and the time of the last one."""
        self._warned_at = -math.inf

    def note_load(self, key: Hashable, load_seconds: float, now: float) -> float | None:
        """Count a load. Return the seconds since the key's previous load if the key is thrashing, and else None."""
        count, last = self._loads.get(hash(key), (0, now))
        count = count + 1 if now - last <= _SOON + _SOON_IN_LOADS * load_seconds else 1
        self._loads.renew(hash(key), (count, now))
        if count >= _WARNING_LOADS and now >= self._warned_at + _WARNING_INTERVAL:
            self._warned_at = now
            log.warning(
                "%s has loaded the same value %d times, because more than max_items=%d keys reach this process and "
                "evict each other; raise max_items, add worker processes, or assign the keys to nodes with tags. A key "
                "only moves to a worker process with room if the calling method declares key= and spill_over=",
                self._name,
                count,
                self._max_items,
            )
        return now - last if count >= _THRASHING_LOADS else None

    def forget(self, key: Hashable) -> None:
        """Forget the loads of a key whose value is closed although there is room, because that is not thrashing."""
        self._loads.pop(hash(key), None)
