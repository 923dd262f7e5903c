"""Limits the concurrent calls of a method whose handlers wait for each other, at a lock, a pool or the processor.

Suppose that each handler holds a lock for 10 ms, and that calls have a timeout of 1 s. With 200 calls running, a new
call would take 2 s, so it is better refused immediately. But that queue is inside the handlers, where the node cannot
see it. The node only knows how long each call took, and its *company*: how many other calls were running at its start.
From these two numbers, :class:`ConcurrencyLimit` infers whether there is a queue. It keeps the average duration for
each *octave* of company: 0, 1, 2 to 3, 4 to 7, and so on. In the code, ``ahead`` is a call's company, and its
*concurrency* is ``ahead + 1``, because that includes the call itself.

A call's *work* is its duration without its longest wait. If the running calls have little work, as long polls do, they
cannot be waiting for each other, and every call is admitted. Otherwise, a new call is refused if both of these hold:

* It is expected to be late. Its expected duration is the number of running calls, including itself, times the recent
  seconds per running call (Little's law). In the example, that is 201 times 10 ms. This estimate is ignored if calls
  with as much company have needed less than half the timeout.
* There is *evidence* of a queue: recent calls took a good part of the timeout, and clearly longer than calls that had
  less company. A method that is merely slow, or whose calls differ, gives no such evidence. For a method that runs in
  threads, it is also evidence if many calls in a row were late while all threads were in use.

A needless refusal is worse than a late call, so the first refusal is the hardest to get. Each refusal on evidence makes
the method *limited* for a while. What happens to a call that is expected to be late depends on that state::

    the method is   evidence         the call is
    not limited     strong           refused, unless it is spared, as in a burst (`_spares_first_refusal`)
    not limited     weak or none     admitted
    limited         strong or weak   refused
    limited         none             admitted, up to a third more calls than have recently been running

The last row lifts the limit. If calls turn out to be no faster with less company, the evidence disappears, and the
concurrency grows step by step until no call is refused.

The server keeps ``running`` up to date, asks :meth:`ConcurrencyLimit.refusal` before it starts a call, and reports each
finished call to :meth:`ConcurrencyLimit.record`.
"""

from __future__ import annotations

import math

import attrs

_GAIN = 1 / 8  # The weight of the latest call in a moving average.
_MIN_RUNNING = 2
"""This many calls may always run: one uses the contended resource, and the next is ready to take it over."""
# Strong evidence of a queue: recent calls take this share of the timeout, and exceed calls with less company both by
# this ratio and by this many standard errors.
_LATE_SHARE = 1 / 3
_STRONG_RATIO = 1.5
_STANDARD_ERRORS = 3.0
_WEAK_RATIO = 1.2  # This ratio alone is weak evidence.
_LESS_CONCURRENCY = 0.75  # Up to this share of the recent company counts as less company.
_MARGIN = 0.05  # A call must be expected to end this share of its time before its deadline.
_GROWTH = 1.3  # The factor by which the limit rises when the evidence has gone.
_SURGE = 2.0  # Company that has grown by this factor is no gradual change.
_NEARLY_LATE = 0.9  # A call that takes this share of the timeout has nearly missed its deadline.
_SLOWER = 4.0  # A call that takes this many times longer than a queue could explain shows that the method has changed.
_OWN_SHARE = 1 / 4  # The work of the running calls must amount to this share of the timeout.
_WORK_DECAY = 1 / 256  # Like ``_GAIN``, but for a call with less work than usual.
_FORGET_AFTER = 5.0  # Seconds without a call after which the recent averages are void.
_RECENT_CALLS = 32  # How many of the latest calls count as recent, for the noise and for a row of late calls.


@attrs.define(eq=False)
class _Average:
    """A moving average with its mean deviation. Until it has ``most_weight`` values, it is their plain average.

    ``weight`` is the number of values so far, up to that maximum. So a weight of 0 means that there is no value yet.
    """

    mean: float = 0.0
    deviation: float = 0.0
    weight: float = 0.0

    def add(self, value: float, most_weight: float = 1 / _GAIN) -> None:
        error = value - self.mean
        if self.weight:
            self.deviation += (abs(error) - self.deviation) / self.weight
        self.weight = min(self.weight + 1, most_weight)
        self.mean += error / self.weight


class ConcurrencyLimit:
    """The limit of one method."""

    def __init__(self) -> None:
        self.running = 0
        """The calls that have started and not ended. The owner of this object keeps the count."""
        self._by_octave: dict[int, _Average] = {}
        """The durations of calls, by the ``bit_length`` of their company."""
        self._seconds = _Average()
        """The durations of recent calls."""
        self._concurrency = _Average()
        """The concurrency of recent calls: how many calls were running at the start of each, including itself."""
        self._per_call = _Average()
        """The durations of recent calls, each divided by its concurrency."""
        self._noise = _Average()
        """By how much the duration differs from one call to the next."""
        self._work = 0.0
        """The usual *work* of a call: its seconds without its longest wait. A long poll has hardly any."""
        self._limited_until = -math.inf
        """Until when the method counts as limited, so that weak evidence is enough."""
        self._late_in_a_row = 0
        """How many calls in a row have missed their deadlines while the node had run out of threads."""
        self._most_served = 0
        """The most concurrent calls that were served in time since a call was last late."""
        self._ended_at = -math.inf
        """When the latest call ended."""
        self._running_at_end = 0
        """How many calls were running at that moment."""
        self._last = 0.0
        """The duration of the latest call."""
        self._last_per_call = 0.0
        """The value that the latest call has added to ``_per_call``."""

    def record(
        self, ahead: int, seconds: float, now: float, *, work: float, is_late: bool = False, was_full: bool = False
    ) -> None:
        """Record a call that has ended.

        Args:
            ahead: the call's company: the number of other calls that were running when it started.
            seconds: how long the call ran.
            now: the time.
            work: these seconds without the call's longest wait; all of them if that wait is unknown.
            is_late: whether the call missed its deadline.
            was_full: whether the call ran in a thread, and all threads were in use at some time.
        """
        if is_late and seconds < self._seconds.mean / 2:
            return  # Its timeout was unusually short, which says nothing about other calls.
        # Idle means that the pause since the previous call ended is much longer than this call's own duration.
        has_been_idle = now - self._ended_at > _FORGET_AFTER + 2 * seconds
        if has_been_idle or self._has_become_faster(ahead, seconds, now):
            # The recent calls no longer describe the method.
            self._seconds = _Average()
            self._concurrency = _Average()
            self._per_call = _Average()
            self._late_in_a_row = self._most_served = 0

        self._ended_at = now
        self._running_at_end = self.running
        self._late_in_a_row = self._late_in_a_row + 1 if is_late and was_full else 0
        self._most_served = 0 if is_late else max(self._most_served, ahead + 1)
        # The estimate of the work rises quickly and falls slowly, because calls without a queue understate it. Suppose
        # that a handler waits for a lock, and then for a query of 10 ms. In a queue, its longest wait is for the lock,
        # so the query counts as work. Without a queue, its longest wait is the query, so it seems to have no work.
        self._work += (work - self._work) * (_GAIN if work > self._work else _WORK_DECAY)
        per_call = seconds / (ahead + 1)
        self._add_to_octave(ahead.bit_length(), seconds, per_call)
        if self._seconds.weight:
            # Unlike the deviation from the mean, the difference from the previous call does not grow with a trend.
            self._noise.add(abs(seconds - self._last), _RECENT_CALLS / 2)
        self._last = seconds
        self._seconds.add(seconds)
        self._concurrency.add(ahead + 1)
        # A call that has missed its deadline may have been cut short, so its duration counts twice.
        self._last_per_call = max(2 * per_call, self._per_call.mean) if is_late else per_call
        self._per_call.add(self._last_per_call)

    def _has_become_faster(self, ahead: int, seconds: float, now: float) -> bool:
        """Return whether the method itself has become faster: this call is much quicker than earlier ones like it.

        This only concerns a call with less company than the recent calls. Suppose that a method took 1 s with any
        company, and now takes 0.1 s. Its first quick call would make the slow recent calls look as if they had queued,
        so :meth:`record` forgets those. While the method is limited, quicker calls are the effect of the limit.
        """
        if ahead + 1 > _LESS_CONCURRENCY * self._concurrency.mean or now < self._limited_until:
            return False
        similar = self._by_octave.get(ahead.bit_length())
        return similar is not None and similar.mean > _STRONG_RATIO * seconds

    def _add_to_octave(self, octave: int, seconds: float, per_call: float) -> None:
        """Add a call's duration to the average of the calls with similar company."""
        # If all calls queue behind each other, `per_call` is the time that one call would take alone. With less
        # queueing, it is lower still. So no octave's average should be far below `per_call`. If one is, the method
        # itself has become slower since that octave was measured, and the octave is forgotten.
        self._by_octave = {known: old for known, old in self._by_octave.items() if old.mean * _SLOWER >= per_call}
        if octave not in self._by_octave:
            self._by_octave[octave] = _Average()
        # The average remembers half as many calls as the octave is wide: for a company of 16 to 31, that is 8 calls.
        # So if the company rises once from 16 to 31, these 16 calls replace most of what was known about the octave.
        highest_concurrency = 1 << octave  # 32 in the example, which is twice the width.
        self._by_octave[octave].add(seconds, max(highest_concurrency / 4, 1))

    def refusal(self, time_left: float, now: float) -> float | None:
        """Decide about a new call: return the seconds that it would take if it must be refused, or None to admit it.

        ``time_left`` is the number of seconds until the call's deadline. The comments call it the timeout.
        """
        if self.running < _MIN_RUNNING or self._work * self.running < _OWN_SHARE * time_left:
            # The work of this method's own calls cannot explain a queue. That exempts long polling, and cheap methods
            # that wait behind expensive ones.
            return None

        # The first condition: is the call expected to be late?
        # Twice the mean deviation is added, as for TCP's retransmission timer (RFC 6298).
        expected = (self._per_call.mean + 2 * self._per_call.deviation) * (self.running + 1)
        similar = self._by_octave.get(self.running.bit_length())
        if expected <= time_left * (1 - _MARGIN) or (similar is not None and similar.mean < time_left / 2):
            return None  # The call should be in time, or calls with as much company have needed under half its time.

        # The second condition: is there evidence of a queue?
        is_limited = now < self._limited_until
        if not is_limited and self._spares_first_refusal(time_left):
            return None
        if self._has_queue(time_left, now):
            self._limited_until = now + 2 * max(time_left, self._seconds.mean)  # Two timeouts, or two slow calls.
            return expected
        # The evidence has gone, so the concurrency may grow, step by step. A refusal here does not prolong the limit.
        # Otherwise, handlers that hang would keep `running` high, and the method would stay limited for ever.
        grows_too_fast = is_limited and self.running >= _GROWTH * self._concurrency.mean
        return expected if grows_too_fast else None

    def _spares_first_refusal(self, time_left: float) -> bool:
        """Return whether there is any reason to spare a call the first refusal."""
        # As many concurrent calls have just been served in time, so this is only a burst.
        has_served_as_many = self.running < self._most_served and self._seconds.mean < time_left
        # The company has not doubled, and the latest call was not nearly late. A method that slowly becomes slower also
        # gets more company, which only looks like a queue. Doubling is measured from the recent average or from the
        # moment when the latest call ended, whichever had fewer calls.
        usual = min(self._concurrency.mean, self._running_at_end)
        is_gradual = self.running < _SURGE * usual and self._last < _NEARLY_LATE * time_left
        # The estimate that the call will be late comes from an average, but the latest call alone says otherwise.
        latest_predicts_success = self._last_per_call * (self.running + 1) <= time_left * (1 - _MARGIN)
        return has_served_as_many or is_gradual or latest_predicts_success

    def _has_queue(self, time_left: float, now: float) -> bool:
        """Return whether there is evidence of a queue: recent calls are slower than calls with less company."""
        recent = self._seconds
        if now - self._ended_at > _FORGET_AFTER + 2 * recent.mean:
            return False  # No call has ended for a long time, so the recent averages are out of date.
        if self._late_in_a_row >= _RECENT_CALLS:
            # A thread cannot be cancelled, so these calls have kept all threads busy beyond their deadlines. Long polls
            # may fill the threads too, but they return in time.
            return True

        # Compare the recent calls with a baseline, which takes in one octave of less company after the other. For
        # example, if recent calls ran 16 at a time, the baseline is first the calls with a company of 0, then of 0 to
        # 1, of 0 to 3, and of 0 to 7. The least company gives the most contrast, but more calls give a smaller error.
        base_seconds = base_weight = 0.0
        for octave, average in sorted(self._by_octave.items()):
            highest_concurrency = 1 << octave
            if highest_concurrency > _LESS_CONCURRENCY * self._concurrency.mean:
                break
            base_seconds += average.mean * average.weight
            base_weight += average.weight
            base = base_seconds / base_weight
            # The standard error of the difference between the two averages.
            error = self._noise.mean * math.sqrt(1 / base_weight + 1 / recent.weight)
            if recent.mean > max(_LATE_SHARE * time_left, _STRONG_RATIO * base, base + _STANDARD_ERRORS * error):
                return True  # This is strong evidence.
        # While the method is limited, weak evidence is enough: `recent.mean > _WEAK_RATIO * base`, for the widest
        # baseline. Both sides are multiplied by `base_weight`, which is 0 if there is no baseline.
        return now < self._limited_until and recent.mean * base_weight > _WEAK_RATIO * base_seconds
