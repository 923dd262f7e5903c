"""Refuses the requests whose clients would give up before the answer, although they have named no deadline.

A node sheds load by the deadlines of its calls. But most HTTP clients only disconnect when their time is up. Without
this file, an overloaded node would start each call just before that, and answer none in time.

So the shedder learns the *patience* of a method's clients: the median time after which they have recently disconnected.
For example, if clients leave after 2 s, and the queue ahead of a new request takes 5 s, that request gets 429
immediately. The patience is not a deadline, so a call that has started is never cut short.

The gateway uses a :class:`Shedder` like this, for each request::

    if shedder.refuses(now): ...        respond with 429, unless the request becomes a probe (see below)
    ahead = shedder.begin()             then make the call, and call `end`
    shedder.on_answer(ahead, ...)       or `on_disconnect`, if the client has left

Four things could make the patience wrong, and each has a remedy:

* Only a few clients may be impatient. So a client that waits clearly longer than the others have is recorded too, as a
  *stay*, which is an infinite wait. If most of the latest waits are stays, the median is infinite: nothing is refused.
* A client that crashes drops all its requests at once, after different waits, which says nothing about patience. So
  disconnects within ``_MOMENT`` seconds form one *moment*, and the patience is unknown until there are several moments.
* The clients may change. So the patience expires soon after the last disconnect. A refusal does not prolong it.
* Refusals prevent the long waits that would confirm or correct the patience. So a few requests become *probes*: instead
  of being refused, they wait in the gateway, where a client that leaves has wasted no work of a node.

Methods with streams are not judged. If requests arrive at three times the workers' capacity, the workers still complete
at least 85 % of that capacity in time. Learning the patience takes two to four times as long as the patience.
"""

from __future__ import annotations

import math
import statistics
from collections import deque

from rpcnet._core.calls.concurrency_limit import ConcurrencyLimit

_MIN_DISCONNECTS = 3
"""The patience is unknown until there have been this many disconnects, and also this many separate moments."""
_RECENT = 16
"""How many waits and answers are remembered."""
_FORGET_AFTER = 5.0
"""The patience expires after the last disconnect: by this many seconds, plus three times that client's wait."""
_CLEARLY_LONGER = 1.2
"""Two waits count as different if they differ by more than this factor."""
_MOMENT = 0.1
"""Seconds within which disconnects may have one cause."""
_RECOVERY_SHARE = 0.8
"""If clients still leave although requests are being refused, a new call must fit into this share of the patience.

A queue moves faster while clients leave it. Without a margin, it would grow too long again, and oscillate.
"""
_REFUSALS_PER_PROBE = 128
"""After this many refusals, the next probe is due almost immediately."""
_PROBE_AFTER = 2.0
"""If refusals are rare, the next probe is due this many seconds after the last probe's client should have left."""
_PROBE_LENGTH = 2.0
"""How long a probe waits, as a multiple of the patience."""
_SHORT = 0.05
"""Seconds below which a call counts as short."""
_ONE_IN = 8
"""Of the calls that take less than ``_SHORT`` seconds, only one in this many is recorded, to save time."""


class Shedder:
    """Learns the patience of the clients of one method without streams, and decides which requests to refuse.

    It is in one of three states, and only refuses requests in the last:

    * *Expired*, while ``now > _forget_at``. This is the initial state. The old waits stay in their fields, but do not
      count. The next client that leaves discards them, and starts the next state.
    * *Learning*, while ``_patience`` is infinite: there are too few disconnects or moments, or most waits are stays.
    * *Known*, while ``_patience`` is finite.

    ``_remember`` postpones the expiry. ``_add_wait`` moves between learning and known, in both directions.
    """

    def __init__(self) -> None:
        self._limit = ConcurrencyLimit()
        """Estimates whether a new call would end within a given time. It only refuses with evidence of a queue."""
        self._answers: deque[float] = deque(maxlen=_RECENT)
        """The seconds that the latest answers took."""

        # The patience. `_add_wait` computes `_shortest_stay` and `_patience` from `_waits`.
        self._waits: deque[float] = deque(maxlen=_RECENT)
        """The seconds after which the latest clients left, with infinity for each stay."""
        self._shortest_stay = math.inf
        """A client that waits for longer than this counts as a stay."""
        self._patience = math.inf
        """The median of ``_waits``; infinite while the patience is unknown."""
        self._forget_at = -math.inf
        """When the patience expires, unless another client leaves."""

        self._short_calls = 0
        """Counts the short calls, so that one in ``_ONE_IN`` is recorded."""

        # The moments, which `on_disconnect` counts.
        self._moments = 0
        """At how many separate moments clients have left, since the patience last expired."""
        self._moment_at = -math.inf
        """The time of the first disconnect of the latest moment."""
        self._moment_wait = 0.0
        """The seconds that the client of that disconnect had waited."""

        # The probes, which `start_probe` schedules.
        self._probed_at = -math.inf
        """When the last probe began."""
        self._refusals = 0
        """The refusals since the last probe."""

    def refuses(self, now: float) -> bool:
        """Return whether a new request without a deadline would be answered too late."""
        if now > self._forget_at or self._patience == math.inf:  # The state is "expired" or "learning".
            return False
        # Be stricter (see `_RECOVERY_SHARE`) if both of these have happened within twice the patience:
        # * A moment has begun, so clients are still leaving.
        # * A probe has begun. Only refused requests become probes, so requests are being refused.
        both_happened_since = min(self._moment_at, self._probed_at)
        is_recovering = now < both_happened_since + 2 * self._patience
        allowed_seconds = self._patience * _RECOVERY_SHARE if is_recovering else self._patience
        return self._limit.refusal(allowed_seconds, now) is not None

    def start_probe(self, now: float) -> float:
        """Decide whether a request that :meth:`refuses` has rejected becomes a probe.

        Returns:
            The seconds for which the request has to wait before :meth:`end_probe`; 0 to refuse it immediately.
        """
        self._refusals += 1
        # The more requests are refused, the more a wrong patience costs, so the sooner it is tested.
        interval = _MOMENT if self._refusals >= _REFUSALS_PER_PROBE else self._patience + _PROBE_AFTER
        if now < self._probed_at + interval:
            return 0.0
        self._probed_at = now
        self._refusals = 0
        return _PROBE_LENGTH * self._patience

    def end_probe(self, seconds: float, now: float, *, has_left: bool) -> None:
        """Record how long the client of a probe has waited."""
        if not has_left:
            self._note_stay(seconds, now)
        elif not self._is_too_soon(seconds):
            self._remember(seconds, now)
            # This client has left, so it confirms the patience, but must not raise it: that would fail the less patient
            # clients. Only the clients that stay, above, can end the refusals.
            self._add_wait(min(seconds, self._patience))

    def begin(self) -> int:
        """Count a call until :meth:`end`, and return how many are ahead of it."""
        self._limit.running += 1
        return self._limit.running - 1

    def end(self) -> None:
        """Stop counting a call, however it has ended."""
        self._limit.running -= 1

    def on_answer(self, ahead: int, seconds: float, now: float) -> None:
        """Record a call that has ended with a result after ``seconds``. ``ahead`` is the result of :meth:`begin`."""
        if seconds < _SHORT:
            self._short_calls += 1
            if self._short_calls % _ONE_IN != 1:
                return
        # The limit learns from such samples how long a call takes with so many calls ahead of it. The gateway does not
        # know how long the call has waited in the node, so all of its time counts as `work`.
        self._limit.record(ahead, seconds, now, work=seconds)
        self._answers.append(seconds)
        self._note_stay(seconds, now)

    def on_disconnect(self, ahead: int, seconds: float, now: float) -> None:
        """Record a call whose client has left after ``seconds``. ``ahead`` is the result of :meth:`begin`."""
        if self._is_too_soon(seconds):
            return
        self._limit.record(ahead, seconds, now, work=seconds, is_late=True)  # It counts like a missed deadline.
        self._remember(seconds, now)
        if now > self._moment_at + _MOMENT:  # A new moment begins.
            self._moment_at = now
            self._moment_wait = seconds
            self._moments += 1
        # Within one moment, only the disconnects after about the same wait as the first one count. Equal waits point
        # to a timeout of the clients, and different waits to a client that has crashed.
        is_same_wait = max(seconds, self._moment_wait) <= _CLEARLY_LONGER * min(seconds, self._moment_wait)
        if is_same_wait:
            self._add_wait(seconds)

    def _is_too_soon(self, seconds: float) -> bool:
        """Return whether a client has left sooner than the method can answer at all. Such a client does not count."""
        return seconds < min(self._answers, default=0.0)

    def _note_stay(self, seconds: float, now: float) -> None:
        """Record a stay if a client is still there after waiting clearly longer than the clients that left."""
        if seconds > self._shortest_stay and now <= self._forget_at:
            self._add_wait(math.inf)

    def _remember(self, seconds: float, now: float) -> None:
        """Postpone the expiry of the patience, after a disconnect.

        If the patience has expired already, forget the old waits. The caller's ``_add_wait`` then computes it anew.
        """
        if now > self._forget_at:
            self._waits.clear()
            self._moments = 0
        self._forget_at = max(self._forget_at, now + _FORGET_AFTER + 3 * seconds)

    def _add_wait(self, seconds: float) -> None:
        """Record a wait, and compute the patience again."""
        self._waits.append(seconds)
        disconnects = [wait for wait in self._waits if wait != math.inf]
        self._shortest_stay = _CLEARLY_LONGER * statistics.median(disconnects or [math.inf])
        is_known = min(len(disconnects), self._moments) >= _MIN_DISCONNECTS
        # If most of the waits are stays, the median is infinite too.
        self._patience = statistics.median_low(self._waits) if is_known else math.inf
