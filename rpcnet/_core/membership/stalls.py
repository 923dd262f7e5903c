"""Measures the stalls of this node's event loop, and rounds them to one of a few classes for the other nodes.

A node whose loop stops for two seconds cannot answer probes in that time. If the other nodes know this *stall class*,
they wait longer before they suspect the node. From ``DEGRADED_STALL`` on, they also avoid it for calls.

The rules of this file:

* The measure is the lateness of a regular timer, the *tick*. It covers everything that stops the loop: a handler, the
  garbage collector, a paused process or a busy machine. Thus a node knows its own stalls soon, while the other nodes
  together would need minutes to detect them.
* A node without recent stalls ticks twice per second, so its first stall may seem up to half a second shorter than it
  was. Handlers that block the loop are also measured directly.
* A class is a lower bound that doubles: 0 below a quarter of a second, then 0.25, 0.5, 1 ... 64.
* The class rises immediately. It falls at the end of a minute, to the longest stall of that minute and the one before.
  So stalls that occur once a minute do not make it oscillate, and others hear of a fall at most once a minute.
* A single stall may be a garbage collection, but repeated ones mean that the machine is overloaded. So the monitor also
  adds up the lateness of all ticks in those two minutes, except for the worst tick and those that are hardly late.
* After a stall, a node ticks faster, to measure the next stalls exactly. It returns to slow ticks when the summed
  lateness reaches a second, because fast ticks of all nodes would keep their machine overloaded.
* The application gets one ``LocalDegraded`` when the class reaches ``DEGRADED_STALL``, and no further one until the
  class has been below that again.
"""

from __future__ import annotations

from rpcnet.events import DEGRADED_STALL, ClusterEvent, LocalDegraded

# All of these are seconds.
_LEAST = 0.25  # The lowest class above 0.
_MOST = 64.0  # The highest class.
_MINUTE = 60.0
_HANDLER_AGE = 1.0  # A stall is attributed to a handler that has blocked the loop at most this long ago.
_PUNCTUAL_AFTER = 10.0  # After this long without a stall, a node returns to slow ticks.
_LEAST_LATENESS = 0.05  # Ticks that are late by no more than this are not added up.
_OVERLOADED = 1.0  # The sum of repeated lateness from which the machine counts as overloaded.


def stall_class(seconds: float) -> float:
    """Return the class of a stall: the largest of 0.25, 0.5, 1 ... 64 that does not exceed it; 0 for a shorter one."""
    if not seconds >= _LEAST:  # Unlike ``seconds < _LEAST``, this also holds for NaN.
        return 0.0
    lower_bound = _LEAST
    while lower_bound < _MOST and lower_bound * 2.0 <= seconds:
        lower_bound *= 2.0
    return lower_bound


def longest_of_class(stall: float) -> float:
    """Return the upper bound of the stalls in a class: where the next class begins."""
    return 2.0 * stall


class StallMonitor:
    """Measures this node's stall class and reports stalls to its application.

    The monitor also chooses the speed of the ticks (:attr:`needs_fast_ticks`). The first row that applies counts::

        a handler has blocked the loop since the last tick     fast
        no stall in the last ten seconds (*punctual*)          slow
        `repeated` has reached a second (*overloaded*)         slow
        otherwise                                              fast
    """

    def __init__(self, now: float) -> None:
        self.stall = 0.0
        """The current class."""
        self.total = 0.0
        """The total lateness of all ticks, in seconds."""
        # The greatest lateness and the sum of all lateness, each for the current minute and for the one before.
        self._longest = 0.0
        self._longest_before = 0.0
        self._sum = 0.0
        self._sum_before = 0.0
        self._minute_at = now + _MINUTE
        """When the current minute ends."""
        self._handler: str | None = None
        """The handler that blocked the loop last, at ``_handler_at``."""
        self._handler_at = now
        self._blocked = 0.0
        """The longest time for which a handler has blocked the loop since the last tick."""
        self._stalled_at = now - _PUNCTUAL_AFTER
        """The time of the last tick that was late enough for a class above 0."""
        self._is_punctual = True
        """Whether ``_stalled_at`` was at least ``_PUNCTUAL_AFTER`` ago, as of the last tick."""

    @property
    def needs_fast_ticks(self) -> bool:
        """Whether the event loop has stalled in the last ten seconds, and the machine is not known to be overloaded."""
        return bool(self._blocked) or (not self._is_punctual and self.repeated < _OVERLOADED)

    @property
    def longest(self) -> float:
        """The greatest lateness of a tick in this minute and the one before, in seconds."""
        return max(self._longest, self._longest_before)

    @property
    def repeated(self) -> float:
        """The total lateness of late ticks in this minute and the one before, without the greatest, in seconds."""
        return max(self._sum + self._sum_before - self.longest, 0.0)

    def record_handler(self, handler: str | None, seconds: float, now: float) -> None:
        """Record which handler blocked the loop just now, and for how long."""
        self._handler = handler
        self._handler_at = now
        self._blocked = max(self._blocked, seconds)

    def observe(self, lateness: float, now: float) -> list[ClusterEvent] | None:
        """Record the lateness of a tick.

        Returns:
            None if the class is unchanged. Otherwise the events to emit: a ``LocalDegraded`` if the class has just
            reached ``DEGRADED_STALL``, and an empty list for any other change.
        """
        lateness = max(lateness, self._blocked)
        before = self.stall
        self.stall = self._measure(lateness, now)
        self._blocked = 0.0
        if stall_class(lateness):
            self._stalled_at = now
        self._is_punctual = now >= self._stalled_at + _PUNCTUAL_AFTER
        if self.stall == before:
            return None
        has_become_degraded = before < DEGRADED_STALL <= self.stall
        if not has_become_degraded:
            return []
        is_recent = 0.0 <= now - self._handler_at <= _HANDLER_AGE
        return [LocalDegraded(stall=self.stall, handler=self._handler if is_recent else None, at=now)]

    def _measure(self, lateness: float, now: float) -> float:
        """Add the lateness of a tick to the statistics of the minute, and return the class that follows."""
        self.total += max(lateness, 0.0)
        late = lateness if lateness > _LEAST_LATENESS else 0.0
        if now < self._minute_at:
            self._longest = max(self._longest, lateness)
            self._sum += late
            return max(self.stall, stall_class(lateness))
        # A new minute begins. The old one only counts as the minute before if no whole minute has passed in between.
        is_next = now < self._minute_at + _MINUTE
        self._longest_before = self._longest if is_next else 0.0
        self._longest = max(lateness, 0.0)
        self._sum_before = self._sum if is_next else 0.0
        self._sum = late
        self._minute_at = now + _MINUTE
        return stall_class(self.longest)
