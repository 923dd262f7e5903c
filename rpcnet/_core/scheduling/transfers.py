"""Measures how fast a link carries large messages, and decides which jobs with large messages have to wait.

A *job* waits at its caller until a node *offers* it a *slot*, that is, room to run (``slots.py`` and ``backlog.py``).
The offer binds the job to that node, and only then are its arguments uploaded. If the offer comes too late, the slot is
idle during the upload. If it comes too early, the job queues on a slow link while other nodes have nothing to do.
Below, a *moment* is a quarter of a second, and a *thin* link carries 1 MB/s.

The rules for one link:

* Each direction of a connection has one estimate, the :class:`Throughput` that its sender measures: the caller for
  arguments, the node for results.
* A caller asks for one offer, plus as many more as it can upload in a moment (:meth:`Throughput.offers_for`).
* A node offers a busy slot two upload times before it expects the slot to be free, because jobs and uploads vary
  (:func:`early_offers`).
* While results queue on a link, a node only takes another job if the link will be almost free when that job ends.
  For that, ``slots.py`` compares :meth:`Throughput.seconds_for` with the duration of a job.

Uploads to several nodes may share one thin link, such as the caller's own. They would then all end late, so the caller
makes them take turns (:class:`UploadGate`). A job with a deadline waits while the uploads to other nodes would need
over an eighth of its remaining time. Jobs for a node that is not behind the full link do not wait (:class:`Path`).
"""

from __future__ import annotations

import math
import weakref
from typing import NamedTuple, Protocol

import attrs

from .messages import MAX_OFFERS

SMALL_BYTES = 16 << 10
"""A request up to this size is small: the rules of this file do not apply to it."""
LARGE_RESULT_BYTES = 64 << 10
"""A node measures the transfer of a result that is longer than this."""
_FIRST_BYTES = 250_000
"""The bytes that a caller may upload on a link of unknown speed, in addition to one request."""
_INSTANT = 0.001  # No transfer is taken to be quicker, so that a rate is finite.
_MOMENT = 0.25
_THIN_RATE = _FIRST_BYTES / _MOMENT
_TIME_TO_SPARE = 3.0
"""A job with at least this many seconds left may have to wait even before a link has proved slow. An eighth of this
time is enough to measure the link, and to ask a node for another offer."""
_NEGLIGIBLE = 0.03
"""An upload that takes no more than this share of a job's duration is not worth binding the job early."""
_CALM_AFTER = 1.0  # Seconds without large messages after which a link no longer counts as busy or slow.
_MAX_IDLE_LINKS = 32
_TRIPS_TO_FILL = 5
"""The round trips after which an upload has filled a thin link."""
_JITTER = 0.02  # Seconds of delay that an event loop can explain.
_RECOVERY = 3.0
"""Seconds for which a full link may have no queue, because its senders have slowed down after losses."""
_ROUTE_LIFETIME = 30.0
"""If round trips have been longer than usual for this many seconds, the longer time becomes the usual one."""


class Sent(NamedTuple):
    """A large message on its way."""

    size: int
    end: int
    """The total of acknowledged bytes of the connection at which this message will have arrived."""


@attrs.define(eq=False)
class Throughput:
    """How fast the peer acknowledges what one end of a connection sends. Measurements fade in about a second.

    A link has three conditions, which can overlap::

        condition   meaning                                      recorded by      in
        busy        a large message is on its way                add, update      busy_since, busy_at
        slow        it has been busy for more than a moment      update           slow_at
        congested   the rest of a result needs over a moment     seconds_for      _congested_at

    The rate is only measured while the link is busy. ``slow_at`` is for the uploads of a caller (:class:`UploadGate`),
    and congestion is for the results of a node.

    Positions count the bytes of the whole connection. While a large message is on its way, they are in this order::

        _acknowledged              _end                    _acknowledged + _unsent
        |-------- queued ----------|---- small messages ----|
    """

    rate: float = math.inf
    """The bytes per second while large messages are on their way; infinite until that is known."""
    busy_since: float = math.inf
    """Since when large messages have been on their way without a gap; infinite if none is now."""
    busy_at: float = -math.inf
    """When a large message was last on its way."""
    slow_at: float = -math.inf
    """When the link had last been busy for more than a moment without a gap."""
    recent_seconds: float = 0.0
    """For how much of the last second the link was busy."""
    recent_bytes: float = 0.0
    """The bytes that were acknowledged in the last second, of messages of any size."""
    _acknowledged: int = 0
    """The total bytes that the peer has acknowledged."""
    _unsent: int = 0
    """The unacknowledged bytes. Throughout this file, *unsent* also includes the bytes that are in flight."""
    _end: int = 0
    """The value of ``_acknowledged`` at which the last large message will have arrived."""
    _updated_at: float = -math.inf
    _congested_at: float = -math.inf
    """When more than a moment's worth of results was last queued."""

    @property
    def queued(self) -> int:
        """The unacknowledged bytes up to the end of the last large message. Small messages behind it do not count."""
        return max(min(self._end - self._acknowledged, self._unsent), 0)

    @property
    def is_busy(self) -> bool:
        """Whether a large message is on its way."""
        return self.busy_since != math.inf

    def update(self, acknowledged: int, unsent: int, now: float) -> None:
        """Record the total bytes that the peer has acknowledged, and how many it has not. Call this before reading."""
        arrived = acknowledged - self._acknowledged
        elapsed = max(now - self._updated_at, 0.0)
        self._unsent = unsent
        if self.is_busy and unsent and not arrived and elapsed <= _MOMENT:
            return  # This says nothing yet: the next acknowledgement may be a round trip away.
        # "The last second" is an exponential window. If the last update was longer ago, only one second's share of the
        # bytes counts as recent: a third of them after three seconds.
        fade = math.exp(-elapsed)
        self.recent_bytes = self.recent_bytes * fade + arrived / max(elapsed, 1)
        self.recent_seconds *= fade
        self._acknowledged = acknowledged
        self._updated_at = now
        if self.is_busy:
            self._record(arrived, elapsed, now)

    def _record(self, arrived: int, elapsed: float, now: float) -> None:
        """Update the rate with the bytes that have arrived in ``elapsed`` seconds, during which the link was busy."""
        # The rate is bytes divided by busy seconds. The old rate counts for the faded seconds in which it was measured.
        earlier_bytes = 0.0 if self.rate == math.inf else self.rate * self.recent_seconds
        self.recent_seconds += elapsed
        self.rate = max(earlier_bytes + arrived, 1) / max(self.recent_seconds, _INSTANT)
        self.busy_at = now
        if now > self.busy_since + _MOMENT:
            self.slow_at = now
        if self._unsent <= SMALL_BYTES:
            # Hardly anything is left to send, so the last large message cannot end later than that. ``_end`` is too
            # high if a long message was only partly sent.
            self._end = min(self._end, self._acknowledged + self._unsent)
        if not self.queued:
            self.busy_since = math.inf

    def add(self, size: int, now: float) -> Sent:
        """Record that a large message is about to be sent."""
        self._unsent += size
        self._end = self._acknowledged + self._unsent
        self.busy_since = min(self.busy_since, now)
        self.busy_at = now
        return Sent(size, self._end)

    def offers_for(self, size: int, round_trip: float) -> int:
        """Return how many open offers a caller can use for requests of this size.

        That is one offer, plus the requests that the link can carry in a moment and a round trip.
        """
        if size <= SMALL_BYTES:
            return MAX_OFFERS
        bytes_soon = _FIRST_BYTES if self.rate == math.inf else (_MOMENT + round_trip) * self.rate
        return 1 + int(bytes_soon / size)

    def seconds_for(self, last: Sent, more: int, now: float) -> float:
        """Record whether the link is congested, and return for how long results will keep it busy.

        Args:
            last: the latest result, of which a part may still be queued.
            more: how many jobs are running or have an offer. Their results are assumed to be as large as ``last``.
            now: the current time.

        Returns:
            0 if the link has not been congested in the last second. Otherwise the seconds that all these results need,
            minus a moment. That can be negative.
        """
        queued = max(min(last.end - self._acknowledged, self.queued), 0)
        if queued > _MOMENT * self.rate:
            self._congested_at = now
        is_congested = now < self._congested_at + _CALM_AFTER
        return (queued + more * last.size) / self.rate - _MOMENT if is_congested else 0.0


def is_worth_hiding(upload: float, cost: float, since_end: float) -> bool:
    """Return whether a job should be uploaded while its slot is still busy.

    That is so if the upload would leave the slot idle for a noticeable time, and jobs are still ending as expected:
    the last job has ended less than two rounds of upload and work ago.

    Args:
        upload: the seconds that an upload takes.
        cost: the seconds that a job takes.
        since_end: the seconds since a job has last ended on the node.
    """
    # With an unknown cost of 0, the first comparison is false.
    return 0 < _NEGLIGIBLE * cost < upload and since_end < 2 * (cost + upload)


def early_offers(upload: float, slots: int, cost: float, since_end: float) -> int:
    """Return how many busy slots should be offered now. The other arguments are as for :func:`is_worth_hiding`.

    For example, with 4 slots, jobs of 8 s and uploads of 0.5 s, a slot becomes free every 2 s, and the lead time is
    1 s. So one slot is offered, from 1 s after the end of the last job on.
    """
    lead = 2 * upload  # A slot is offered this many seconds before it is expected to be free.
    # Busy slots become free at the rate ``slots / cost``. Offer the slots that are expected within the lead time. Two
    # counts limit them: how many slots become free in any period of that length, and how many are due between the end
    # of the last job and the end of the lead time.
    freed_in_any_lead = math.ceil(slots * lead / cost)
    due_since_last_end = int(slots * (since_end + lead) / cost)
    return min(slots, freed_in_any_lead, due_since_last_end)


@attrs.define(eq=False)
class Distance:
    """The round trip of a connection without queues and stalls."""

    seconds: float = math.inf
    _seen_at: float = -math.inf
    """When a round trip was last about that short."""

    def record(self, round_trip: float, now: float) -> bool:
        """Record a round trip, and return whether it is as short as usual.

        If no round trip has been that short for a long time, the route has changed, and the estimate starts again.
        """
        if now > self._seen_at + _ROUTE_LIFETIME:
            self.seconds = round_trip
        if round_trip >= 1.25 * self.seconds + _JITTER:  # Up to a quarter more, plus jitter, still counts as usual.
            return False
        self.seconds = min(self.seconds, round_trip)
        self._seen_at = now
        return True


@attrs.define(eq=False)
class Path:
    """Finds out whether the route to one node avoids a full link.

    A full link has a queue, which delays every packet. A node answers a caller's new *demand* for slots immediately,
    with an offer. So if that answer comes as quickly as ever during uploads, the node is not behind the full link.

    :meth:`on_offer` times the first answer to each demand, and concludes::

        answer                                       conclusion
        quick                                        the route was clear when the demand was sent (`_clear_at`)
        quick, within `_RECOVERY` of a queue         no sign, because the queue may only have drained for a while
        late                                         the route no longer counts as clear
        late, twice or more in a row                 the same, and the route has a queue (`_queue_seen_at`)
        late, during an upload to this very node     none, because that upload may have caused the delay

    :meth:`passes` then asks whether the route was clear after the other uploads had filled their link.
    """

    usual: Distance = attrs.field(factory=Distance)
    late_at: float = -math.inf
    """When an answer was last late."""
    _asked_at: dict[int, float | None] = attrs.field(factory=dict)
    """When the demand for each method began; None once the node has answered it."""
    _clear_at: float = -math.inf
    """When the route last proved clear; minus infinity if it does not count as clear."""
    _late: int = 0
    """How many answers in a row were late."""
    _queue_seen_at: float = -math.inf
    """When the route last showed a queue, by several late answers in a row."""

    def on_demand(self, method: int, wanted: int, now: float) -> None:
        """Record a demand for ``wanted`` offers, where 0 ends the demand. Only the start of a demand is timed."""
        if wanted:
            self._asked_at.setdefault(method, now)
        else:
            self._asked_at.pop(method, None)

    def on_offer(self, method: int, round_trip: float, unsent: int, now: float) -> None:
        """Record an offer, with the smoothed round-trip time and the unsent bytes of the connection."""
        if (asked_at := self._asked_at.get(method)) is None:
            return  # There is no demand, or this is not its first offer. Later offers also wait for a free slot.
        self._asked_at[method] = None
        # The offer may answer an earlier demand, and seem too quick. So at least half a round trip is counted.
        seconds = max(now - asked_at, round_trip / 2)
        is_quick = self.usual.record(seconds, now)
        if is_quick:
            self._late = 0
            if now > self._queue_seen_at + _RECOVERY:
                self._clear_at = asked_at
        elif unsent <= SMALL_BYTES:  # Otherwise an upload to this very node may have caused the delay.
            self._clear_at = -math.inf
            self._late += 1
            self.late_at = now
            if self._late > 1:  # A single late answer may only mean that a process has paused.
                self._queue_seen_at = now

    def passes(self, since: float) -> bool:
        """Return whether this route avoids the link that other uploads are filling. They began at the time ``since``.

        Uploads need a few round trips to fill a link. So the evidence is a quick answer to a demand sent after that.
        """
        return self._clear_at >= since + _TRIPS_TO_FILL * self.usual.seconds + _JITTER


class Link(Protocol):
    """The connection with a node."""

    path: Path

    @property
    def round_trip(self) -> float:
        """The round-trip time, in seconds."""

    @property
    def throughput(self) -> Throughput:
        """The measurements of the link towards the node, as of now."""

    def bytes_to_send(self, body: bytes) -> int:
        """Return how much of a request has to be uploaded; 0 for a small one."""


class UploadGate:
    """Decides which uploads of one caller wait for others, because they may share a slow link.

    Each :class:`Link` is the connection with one node. The *shared link* is the part of the network that these
    connections may have in common. A *burst* is a series of uploads, which ends when a second passes without any.

    A job waits while the uploads to other nodes need over an eighth of its remaining time. It never waits if its route
    avoids the shared link. How fast the shared link is taken to be depends on the stage of the burst:

    1. Nothing has proved slow yet. An upload cannot be taken back, so the shared link is assumed to be thin, unless a
       connection has been measured to be faster. Only jobs with at least ``_TIME_TO_SPARE`` seconds wait.
    2. An upload has taken longer than a moment (``_is_slow``). For the rest of the burst, the measured rate of all
       connections together applies, and any job may have to wait.
    """

    def __init__(self) -> None:
        self._latest: weakref.WeakKeyDictionary[Link, tuple[int, float]] = weakref.WeakKeyDictionary()
        """The size and the time of the latest admitted upload on each link. Its task only begins it slightly later."""
        self._busy_since = -math.inf
        """When the current burst of uploads began, after a second without any."""
        self._is_slow = False
        """Whether any link has been slow during this burst."""

    def admit(self, link: Link, size: int, seconds: float, now: float) -> bool:
        """Return whether a job with ``seconds`` left may upload ``size`` bytes now.

        An admitted upload is recorded, so that later jobs wait for it. That does not apply to a small upload, or to an
        upload that is known to bypass a slow link.
        """
        if size <= SMALL_BYTES:
            return True
        recent = self._recent(now)
        if not recent:  # A new burst begins.
            self._busy_since = now
            self._is_slow = False
        self._is_slow |= any(throughput.slow_at > self._busy_since for throughput, _ in recent.values())
        # The job only has to wait for uploads to other nodes, and not even for these if its route avoids the full link.
        is_on_other_route = link.path.passes(self._busy_since)
        bytes_ahead = sum([unsent for busy_link, (_, unsent) in recent.items() if busy_link is not link])

        if self._is_slow:
            if is_on_other_route:
                return True
            # The shared link has carried ``recent_bytes`` in ``busy_seconds``. Concurrent uploads overlap, so their
            # times cannot add up to more than the length of the burst. These times fade exponentially, so a burst of t
            # seconds counts as 1 - exp(-t).
            recent_bytes = sum([throughput.recent_bytes for throughput, _ in recent.values()])
            summed_seconds = sum([throughput.recent_seconds for throughput, _ in recent.values()])
            busy_seconds = min(summed_seconds, 1 - math.exp(self._busy_since - now))
            # This is ``bytes_ahead / rate > seconds / 8`` with ``rate = recent_bytes / busy_seconds``. It is multiplied
            # out, because either part of the rate may be 0.
            if bytes_ahead * busy_seconds > recent_bytes * seconds / 8:
                return False  # The uploads ahead need more than an eighth of the job's time.
        elif seconds >= _TIME_TO_SPARE and not is_on_other_route:
            # Nothing has proved slow. Assume a thin link, unless a connection has been measured to be faster.
            rates = [throughput.rate for throughput, _ in recent.values() if throughput.rate != math.inf]
            assumed_rate = max([_THIN_RATE, *rates])
            if bytes_ahead > assumed_rate * seconds / 8:
                return False
        self._latest[link] = size, now
        return True

    def _recent(self, now: float) -> dict[Link, tuple[Throughput, int]]:
        """Return the links with uploads in the last second, each with its throughput and its unsent bytes."""
        recent: dict[Link, tuple[Throughput, int]] = {}
        for link, (size, admitted_at) in list(self._latest.items()):
            throughput = link.throughput
            # An upload that has just been admitted is not in the connection's queue yet.
            unsent = max(throughput.queued, size if now < admitted_at + _JITTER else 0)
            is_calm = now > max(throughput.busy_at, admitted_at) + _CALM_AFTER
            # Forget a link that has nothing to send, after a calm second or if too many links are remembered.
            if not unsent and (is_calm or len(self._latest) > _MAX_IDLE_LINKS):
                del self._latest[link]
            else:
                recent[link] = throughput, unsent
        return recent
