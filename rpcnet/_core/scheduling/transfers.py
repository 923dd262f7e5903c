"""How fast a link carries large messages, and which of them have to wait.

An offer binds a job to a node. If it comes too late, the slot is idle during the upload. If it comes too early, the job
queues on a slow link while other nodes have nothing to do.

The rules of this file:

* Each direction of a connection has one estimate, the :class:`Throughput` that its sender measures: the caller for
  arguments, the node for results. Callers up to 0.5 measure nothing, so the node times their :class:`Arrivals`.
* A caller wants offers for one upload, and for as many more as take a moment together.
* A busy slot is offered two upload times before it is expected to be free, because jobs and uploads vary.
* While results queue, a job is only taken if the link will be almost free when that job ends.

If uploads to several nodes share a thin link, they all end late, so the caller makes them take turns:

* That begins when an upload has taken longer than a moment, and ends after a second without uploads.
* A job with a deadline then waits while the uploads to other nodes need over an eighth of the time that it has left.
* An upload cannot be taken back. So before that, a job with seconds to spare does not join a burst that would be too
  much for a thin link, unless the link has been measured to be faster. A job with less time never waits on suspicion.
* A full link has a queue, which delays every packet. So a node that answers a demand as quickly as ever during
  uploads is not behind the same link, and its jobs do not wait.
"""

from __future__ import annotations

import math
import weakref
from typing import NamedTuple, Protocol

import attrs

from .messages import MAX_OFFERS

SMALL_BYTES = 16 << 10
LARGE_RESULT_BYTES = 64 << 10
_FIRST_BYTES = 250_000
"""What a caller sends to find out how fast a link is, in addition to one request."""
_INSTANT = 0.001
_MOMENT = 0.25
_THIN_RATE = _FIRST_BYTES / _MOMENT
_TIME_TO_SPARE = 3.0
"""Seconds of which an eighth is enough to find out whether a link is slow, and to ask a node again."""
_NEGLIGIBLE = 0.03
"""An upload that takes this share of a job is not worth binding the job early."""
_CALM_AFTER = 1.0
_MAX_IDLE_LINKS = 32
_TRIPS_TO_FILL = 5
"""The round trips after which an upload has filled a thin link."""
_JITTER = 0.02
_RECOVERY = 3.0
"""Seconds for which a full link may have no queue, because its senders have slowed down after losses."""
_ROUTE_LIFETIME = 30.0
"""Seconds after which answers that are always late count as usual."""


class Sent(NamedTuple):
    """A large message on its way."""

    size: int
    end: int
    """How many bytes the peer will have acknowledged in all when it has arrived."""


@attrs.define(eq=False)
class Throughput:
    """How fast the peer acknowledges what one end of a connection sends. Measurements fade in about a second."""

    rate: float = math.inf
    """The bytes per second while large messages are on their way; infinity until that is known."""
    busy_since: float = math.inf
    """Since when some have been, without a gap; infinity if none is."""
    busy_at: float = -math.inf
    """When one last was."""
    slow_at: float = -math.inf
    """When that had last gone on for more than a moment."""
    recent_seconds: float = 0.0
    """For how much of the last second some were."""
    recent_bytes: float = 0.0
    """What was acknowledged in the last second, of messages of any size."""
    _acknowledged: int = 0
    _unsent: int = 0
    _end: int = 0
    _updated_at: float = -math.inf
    _congested_at: float = -math.inf

    @property
    def queued(self) -> int:
        """The bytes up to the end of the last large message."""
        return max(min(self._end - self._acknowledged, self._unsent), 0)

    @property
    def is_busy(self) -> bool:
        """Whether a large message is on its way."""
        return self.busy_since != math.inf

    def update(self, acknowledged: int, unsent: int, now: float) -> None:
        """Record the bytes that the peer has acknowledged, and those that it has not. Other methods rely on it."""
        arrived = acknowledged - self._acknowledged
        elapsed = max(now - self._updated_at, 0.0)
        self._unsent = unsent
        if self.is_busy and unsent and not arrived and elapsed <= _MOMENT:
            return  # the next acknowledgement may be a round trip away
        fade = math.exp(-elapsed)
        self.recent_bytes = self.recent_bytes * fade + arrived / max(elapsed, 1)
        self.recent_seconds *= fade
        self._acknowledged = acknowledged
        self._updated_at = now
        if self.is_busy:
            self._record(arrived, elapsed, now)

    def _record(self, arrived: int, elapsed: float, now: float) -> None:
        earlier = 0.0 if self.rate == math.inf else self.rate * self.recent_seconds
        self.recent_seconds += elapsed
        self.rate = max(earlier + arrived, 1) / max(self.recent_seconds, _INSTANT)
        self.busy_at = now
        if now > self.busy_since + _MOMENT:
            self.slow_at = now
        if self._unsent <= SMALL_BYTES:  # ``_end`` is too high if a long message was partly sent
            self._end = min(self._end, self._acknowledged + self._unsent)
        if not self.queued:
            self.busy_since = math.inf

    def add(self, size: int, now: float) -> Sent:
        """Record that a large message is about to be sent."""
        self._unsent += size
        self._end, self.busy_since, self.busy_at = self._acknowledged + self._unsent, min(self.busy_since, now), now
        return Sent(size, self._end)

    def offers_for(self, size: int, round_trip: float) -> int:
        """Return how many open offers a caller can use for requests of this size."""
        if size <= SMALL_BYTES:
            return MAX_OFFERS
        return 1 + int((_FIRST_BYTES if self.rate == math.inf else (_MOMENT + round_trip) * self.rate) / size)

    def seconds_for(self, last: Sent, more: int, now: float) -> float:
        """Return for how long a result and some more like it keep the link busy; 0 unless it is congested."""
        queued = max(min(last.end - self._acknowledged, self.queued), 0)
        if queued > _MOMENT * self.rate:
            self._congested_at = now
        return (queued + more * last.size) / self.rate - _MOMENT if now < self._congested_at + _CALM_AFTER else 0.0


@attrs.define(eq=False)
class Arrivals:
    """The large requests of one method from a caller that does not pace them."""

    seconds: float = 0.0
    """The moving average for one of them, from its offer or from the end of the one before it."""
    _arrived_at: float = -math.inf

    def record(self, offered_at: float, now: float) -> None:
        """Record that a request has arrived."""
        seconds = now - max(offered_at, self._arrived_at)
        self._arrived_at = now
        self.seconds = (3 * self.seconds + seconds) / 4 if seconds < self.seconds else seconds

    def fade(self) -> None:
        """Record a small request."""
        self.seconds *= 3 / 4

    def has_room(self, offers: int, round_trip: float) -> bool:
        """Return whether an upload could begin soon, after those for some open offers."""
        return offers * self.seconds <= _MOMENT + round_trip


def is_worth_hiding(upload: float, cost: float, since_end: float) -> bool:
    """Return whether uploads of so many seconds would leave slots idle, and jobs of a length still end as expected."""
    return 0 < _NEGLIGIBLE * cost < upload and since_end < 2 * (cost + upload)


def early_offers(upload: float, slots: int, cost: float, since_end: float) -> int:
    """Return for how many busy slots a job should travel now, so many seconds after the last job has ended."""
    lead = 2 * upload
    return min(slots, math.ceil(slots * lead / cost), int(slots * (since_end + lead) / cost))


@attrs.define(eq=False)
class Distance:
    """The round trip of a connection without queues and stalls."""

    seconds: float = math.inf
    _seen_at: float = -math.inf

    def record(self, round_trip: float, now: float) -> bool:
        """Return whether a round trip is as short as usual. If none has been for long, the route has changed."""
        if now > self._seen_at + _ROUTE_LIFETIME:
            self.seconds = round_trip
        if round_trip >= 1.25 * self.seconds + _JITTER:
            return False
        self.seconds = min(self.seconds, round_trip)
        self._seen_at = now
        return True


@attrs.define(eq=False)
class Path:
    """How quickly a node answers the first demand for a method, which it does immediately."""

    usual: Distance = attrs.field(factory=Distance)
    late_at: float = -math.inf
    """When an answer was last late."""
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
        if self.usual.record(seconds, now):
            self._late = 0
            if now > self._queued_at + _RECOVERY:
                self._clear_at = asked_at
        elif unsent <= SMALL_BYTES:  # or its own upload may be the cause
            self._clear_at, self._late, self.late_at = -math.inf, self._late + 1, now
            if self._late > 1:  # once, a process may have paused
                self._queued_at = now

    def passes(self, since: float) -> bool:
        """Return whether it has proved not to be delayed by uploads that have run since then."""
        return self._clear_at >= since + _TRIPS_TO_FILL * self.usual.seconds + _JITTER


class Link(Protocol):
    """The connection with a node."""

    path: Path

    @property
    def round_trip(self) -> float:
        """In seconds."""

    @property
    def throughput(self) -> Throughput:
        """That towards the node, as of now."""

    def bytes_to_send(self, body: bytes) -> int:
        """Return how much of a request has to be uploaded; 0 for a small one."""


class UploadTurns:
    """Decides which uploads of one caller wait for others, because they may share a slow link."""

    def __init__(self) -> None:
        self._latest: weakref.WeakKeyDictionary[Link, tuple[int, float]] = weakref.WeakKeyDictionary()
        """The size and the time of the latest upload to each node, which its task begins a moment later."""
        self._busy_since = -math.inf
        self._is_slow = False
        """These two are about the time since the last calm second."""

    def admit(self, link: Link, size: int, seconds: float, now: float) -> bool:
        """Return whether a job with so many seconds left may send some bytes now, and if so, count them."""
        if size <= SMALL_BYTES:
            return True
        recent = self._recent(now)
        if not recent:
            self._busy_since = now
            self._is_slow = False
        self._is_slow |= any(throughput.slow_at > self._busy_since for throughput, _ in recent.values())
        passes = link.path.passes(self._busy_since)
        ahead = sum([unsent for other, (_, unsent) in recent.items() if other is not link])
        if self._is_slow:
            if passes:
                return True
            sent = sum([throughput.recent_bytes for throughput, _ in recent.values()])
            sending = sum([throughput.recent_seconds for throughput, _ in recent.values()])
            if ahead * min(sending, 1 - math.exp(self._busy_since - now)) > sent * seconds / 8:
                return False
        elif seconds >= _TIME_TO_SPARE and not passes:
            rates = [throughput.rate for throughput, _ in recent.values() if throughput.rate != math.inf]
            if ahead > max([_THIN_RATE, *rates]) * seconds / 8:
                return False
        self._latest[link] = size, now
        return True

    def _recent(self, now: float) -> dict[Link, tuple[Throughput, int]]:
        """Return the links with uploads in the last second, and the bytes that they still have to send."""
        recent: dict[Link, tuple[Throughput, int]] = {}
        for link, (size, admitted_at) in list(self._latest.items()):
            throughput = link.throughput
            unsent = max(throughput.queued, size if now < admitted_at + _JITTER else 0)
            is_calm = now > max(throughput.busy_at, admitted_at) + _CALM_AFTER
            if not unsent and (is_calm or len(self._latest) > _MAX_IDLE_LINKS):
                del self._latest[link]
            else:
                recent[link] = throughput, unsent
        return recent
