"""How long the large requests and results of one caller take, which decides when ``slots.py`` offers it a slot.

An offer binds a job to a node. If it comes too late, the slot is idle during the upload. If it comes too early, the job
queues on a slow link while other nodes have nothing to do.

The rules of this file:

* A caller has open offers for one upload, and for as many more as take a moment together.
* An upload is measured from its offer, or from the end of the one before it, so it includes the round trip.
* A busy slot is offered two upload times before it is expected to be free, because jobs and uploads vary.
* While results queue, a job is only taken if the link will be almost free when that job ends.

A node only sees its own connection. If uploads to several nodes share a thin link, they all end late, so the caller
makes them take turns:

* A job with a deadline waits while the uploads to other nodes need more than an eighth of the time that it has left.
* A full link has a queue, which delays every packet. So a node that answers a demand as quickly as ever during
  uploads is not behind the same link, and its jobs wait no longer. Finding that out takes a few round trips.
"""

from __future__ import annotations

import math
import weakref
from typing import Protocol

import attrs

from .messages import MAX_OFFERS

_SMALL_BYTES, LARGE_RESULT_BYTES = 16 << 10, 64 << 10
ASSUMED_RATE = 1e6
"""The bytes per second of a link that has not been measured."""
_INSTANT, _MOMENT = 0.001, 0.25
_NEGLIGIBLE = 0.03
"""An upload that takes this share of a job is not worth binding the job early."""
_CALM_AFTER = 1.0
_TRIPS_TO_FILL = 5
"""The round trips after which an upload has filled a thin link."""
_JITTER = 0.02
_RECOVERY = 3.0
"""Seconds for which a full link may have no queue, because its senders have slowed down after losses."""
_ROUTE_LIFETIME = 30.0
"""Seconds after which answers that are always late count as usual."""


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


@attrs.define(eq=False)
class Path:
    """How quickly a node answers the first demand for a method, which it does immediately."""

    usual: float = math.inf
    """The seconds without a queue."""
    late_at: float = -math.inf
    """When an answer was last late."""
    _usual_at: float = -math.inf
    _asked_at: dict[int, float | None] = attrs.field(factory=dict)
    """For the methods that want offers; None once the node has answered."""
    _clear_at: float = -math.inf
    _late: int = 0
    """How many answers in a row were late."""
    _queued_at: float = -math.inf

    def on_demand(self, method: int, wanted: int, now: float) -> None:
        """Record a demand."""
        if wanted:
            self._asked_at.setdefault(method, now)
        else:
            self._asked_at.pop(method, None)

    def on_offer(self, method: int, round_trip: float, unsent: int, now: float) -> None:
        """Record an offer, with the smoothed round-trip time and the unsent bytes of the connection."""
        if (asked_at := self._asked_at.get(method)) is None:
            return
        self._asked_at[method] = None
        seconds = max(now - asked_at, round_trip / 2)  # the offer may answer an earlier demand
        if now > self._usual_at + _ROUTE_LIFETIME:
            self.usual = seconds
        if seconds < 1.25 * self.usual + _JITTER:
            self.usual, self._usual_at, self._late = min(self.usual, seconds), now, 0
            if now > self._queued_at + _RECOVERY:
                self._clear_at = asked_at
        elif unsent <= _SMALL_BYTES:  # or its own upload may be the cause
            self._clear_at, self._late, self.late_at = -math.inf, self._late + 1, now
            if self._late > 1:  # once, a process may have paused
                self._queued_at = now

    def passes(self, since: float) -> bool:
        """Return whether it has proved not to be delayed by uploads that have run since then."""
        return self._clear_at >= since + _TRIPS_TO_FILL * self.usual + _JITTER


class Link(Protocol):
    """The connection with a node."""

    path: Path

    @property
    def output(self) -> tuple[int, int]:
        """The bytes that the node has acknowledged, and those that it has not."""


@attrs.define(eq=False)
class _Upload:
    sent: int
    size: int = 0
    admitted_at: float = 0.0
    """These two are of the latest request, which its task sends a moment later."""


class Uplink:
    """The uploads of one caller that may share a link."""

    def __init__(self) -> None:
        self._uploads: weakref.WeakKeyDictionary[Link, _Upload] = weakref.WeakKeyDictionary()
        self._rate = 0.0
        """The bytes that were sent in about the last second."""
        self._busy_since = self._measured_at = -math.inf

    def admit(self, link: Link, size: int, seconds: float, now: float) -> bool:
        """Return whether a job with so many seconds left may send some bytes now, and if so, count them."""
        if size <= _SMALL_BYTES:
            return True
        elapsed, self._measured_at, ahead = now - self._measured_at, now, 0
        self._rate *= math.exp(-max(elapsed, 0))
        for other, upload in list(self._uploads.items()):
            sent, unsent = other.output
            self._rate += (sent - upload.sent) / max(elapsed, 1)
            upload.sent = sent
            if now < upload.admitted_at + _JITTER:
                unsent = max(unsent, upload.size)
            if unsent <= _SMALL_BYTES:
                del self._uploads[other]
            elif other is not link:
                ahead += unsent
        if not self._uploads and elapsed > _CALM_AFTER:
            self._busy_since = now
        if link.path.passes(self._busy_since):
            return True
        if ahead > max(self._rate, ASSUMED_RATE) * seconds / 8:
            return False
        upload = self._uploads.setdefault(link, _Upload(link.output[0]))
        upload.size, upload.admitted_at = size, now
        return True
