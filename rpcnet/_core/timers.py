"""Helpers for the timers of state machines, which have no clock, but tell their caller when to call them next.

* :class:`Timers` keeps many due times, of which only the earliest matters. Each operation takes logarithmic time at
  most. A timer that was reset or cancelled leaves its old entry in the heap, where it is skipped when it comes up; the
  heap is rebuilt when most entries are stale.
* :class:`WakeUps` aligns periodic work, so that an idle node wakes up as seldom as possible.
"""

from __future__ import annotations

import heapq
from collections.abc import Hashable
from math import floor

_SMALL_HEAP = 64
_USUAL_STEP = 0.5
_ROUNDING = 0.001  # A time that is only this share of an interval ahead counts as reached.


def earlier(a: float | None, b: float | None) -> float | None:
    """Return the earlier of two times, where None means never."""
    if a is None:
        return b
    return b if b is not None and b < a else a


class WakeUps:
    """The regular times at which a node wakes up anyway, in Trio time.

    Waking an idle process costs more than most of its periodic work. Work that may be a little early or late is done at
    these times, and so costs no wake-up of its own.
    """

    def __init__(self) -> None:
        self.start: float = 0.0
        """Any one of these times, past or future. It is set to the time at which a probe is due."""
        self.step = _USUAL_STEP
        """Seconds between two of these times."""

    def next(self, interval: float, now: float, *, offset: float = 0.0) -> float:
        """Return the next time that is ``offset`` seconds after a whole number of intervals from ``start``."""
        start = self.start + offset
        return start + (floor((now - start) / interval + _ROUNDING) + 1) * interval

    def after(self, seconds: float, now: float) -> float:
        """Return the regular time that is nearest to ``seconds`` from now. A wait of less than one step stays exact."""
        at = now + seconds
        # The first regular time after half a step before ``at`` is the one that is nearest to ``at``.
        return at if seconds < self.step else self.next(self.step, at - self.step / 2)


class Timers[K: Hashable]:
    """Due times by key, with one timer per key."""

    def __init__(self) -> None:
        self._due: dict[K, float] = {}
        self._heap: list[tuple[float, int, K]] = []
        """Entries of (due time, serial number, key). An entry is stale if ``_due`` has another time for its key."""
        self._count = 0

    def __len__(self) -> int:
        return len(self._due)

    def set(self, key: K, at: float) -> None:
        """Set the timer of ``key`` to ``at``, in place of any time that it had before."""
        self._due[key] = at
        self._count += 1
        heapq.heappush(self._heap, (at, self._count, key))
        if len(self._heap) > _SMALL_HEAP + 2 * len(self._due):
            # Keep one entry for each timer that is set.
            current = {
                entry_key: (entry_at, serial, entry_key)
                for entry_at, serial, entry_key in self._heap
                if self._due.get(entry_key) == entry_at
            }
            self._heap = list(current.values())
            heapq.heapify(self._heap)

    def cancel(self, key: K) -> None:
        """Remove the timer of ``key``, if there is one."""
        self._due.pop(key, None)

    def next(self) -> float | None:
        """Return the earliest due time, or None if no timer is set."""
        heap = self._heap
        due = self._due
        while heap:
            at, _, key = heap[0]
            if due.get(key) == at:
                return at
            heapq.heappop(heap)
        return None

    def pop(self, now: float) -> tuple[K, float] | None:
        """Remove the earliest timer that is due by ``now``, and return its key and due time; None if nothing is due."""
        at = self.next()
        if at is None or at > now:
            return None
        _, _, key = heapq.heappop(self._heap)
        del self._due[key]
        return key, at
