"""How long the large requests and results of one caller take, which decides when ``slots.py`` offers it a slot.

An offer binds a job to a node. If it comes too late, the slot is idle during the upload. If it comes too early, the job
queues on a slow link while other nodes have nothing to do.

The rules of this file:

* A caller has open offers for one upload, and for as many more as take a moment together.
* An upload is measured from its offer, or from the end of the one before it, so it includes the round trip.
* A busy slot is offered two upload times before it is expected to be free, because jobs and uploads vary.
* While results queue, a job is only taken if the link will be almost free when that job ends.
"""

from __future__ import annotations

import math

import attrs

from .messages import MAX_OFFERS

_SMALL_BYTES, LARGE_RESULT_BYTES = 16 << 10, 64 << 10
ASSUMED_RATE = 1e6
"""The bytes per second of a link that has not been measured."""
_INSTANT, _MOMENT = 0.001, 0.25
_NEGLIGIBLE = 0.03
"""An upload that takes this share of a job is not worth binding the job early."""
_CALM_AFTER = 1.0


def first_offers(size: int) -> int:
    """Return how many offers a caller wants for requests of this size, until the node has measured one."""
    return MAX_OFFERS if size <= _SMALL_BYTES else 1 + int(_MOMENT * ASSUMED_RATE / size)


@attrs.define(eq=False)
class Uploads:
    """The large requests of one method on one connection."""

    seconds: float = 0.0
    """The moving average for one of them."""
    _arrived_at: float = -math.inf

    def record(self, offered_at: float, now: float) -> None:
        """Record that a request has arrived."""
        seconds, self._arrived_at = now - max(offered_at, self._arrived_at), now
        self.seconds = (3 * self.seconds + seconds) / 4 if seconds < self.seconds else seconds

    def fade(self) -> bool:
        """Record a small request, and return whether the large ones no longer matter."""
        self.seconds *= 3 / 4
        return self.seconds < _INSTANT

    def has_room(self, offers: int, round_trip: float) -> bool:
        """Return whether an upload could begin soon, after those for some open offers."""
        return offers * self.seconds <= _MOMENT + round_trip

    def are_worth_hiding(self, cost: float, since_end: float) -> bool:
        """Return whether they would leave slots idle, and jobs of this length still end as expected."""
        return 0 < _NEGLIGIBLE * cost < self.seconds and since_end < 2 * (cost + self.seconds)

    def early_offers(self, slots: int, cost: float, since_end: float) -> int:
        """Return for how many busy slots a job should travel now, so many seconds after the last job has ended."""
        lead = 2 * self.seconds
        return min(slots, math.ceil(slots * lead / cost), int(slots * (since_end + lead) / cost))


@attrs.define(eq=False)
class Results:
    """The large results of one method on one connection. A position counts all bytes sent on that connection."""

    _size: int = 0
    _rate: float = ASSUMED_RATE
    _start: tuple[int, float] | None = None
    """The position and the time at which results began to queue; None if none does."""
    _end: int = 0
    _congested_at: float = -math.inf

    def record(self, size: int, sent: int, unsent: int, now: float) -> None:
        """Record a result, which follows the bytes that are acknowledged and those that are not."""
        if not self._queued(sent, unsent, now):
            self._start, self._end = (sent, now), sent + unsent
        self._size, self._end = size, self._end + size

    def _queued(self, sent: int, unsent: int, now: float) -> int:
        """Return the bytes up to the end of the last result, and measure the link."""
        if self._start is None:
            return 0
        queued, seconds = max(min(self._end - sent, unsent), 0), now - self._start[1]
        rate = max(sent - self._start[0], 1) / max(seconds, _INSTANT)
        if not queued:  # perhaps long ago
            self._start, self._rate = None, max(self._rate, rate)
        elif seconds > _MOMENT or rate > self._rate:
            self._rate = rate
        return queued

    def seconds_for(self, jobs: int, sent: int, unsent: int, now: float) -> float:
        """Return for how long the link is busy, including the results of some jobs; 0 unless it is congested."""
        queued = self._queued(sent, unsent, now)
        if queued > _MOMENT * self._rate:
            self._congested_at = now
        return (queued + jobs * self._size) / self._rate - _MOMENT if now < self._congested_at + _CALM_AFTER else 0.0
