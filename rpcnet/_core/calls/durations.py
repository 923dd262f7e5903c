"""Estimates how long the calls of a method take, from its recent calls.

Queues, schedulers and the detection of failing nodes all need this, but a wrong estimate harms them in different ways.
So :class:`Durations` has several estimates:

* ``mean`` is a moving average, for planning, such as when to offer a slot to a caller.
* ``usual`` is the same average, but it is None until a few calls have been measured.
* ``cost`` is for refusing calls that would be late. A needless refusal is worse than a late call, so this estimate is
  low. It is 0 until a few calls have been measured, and again after an idle minute. The slowest call is ignored. If the
  latest calls were much faster than the rest, only they count.
* ``longest`` is high: the slowest recent call, apart from outliers. It is for deciding whether a call will end before
  its node stops.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from typing import NamedTuple

_SAMPLES = 32  # How many of the latest durations are kept.
_MIN_SAMPLES = 3  # With fewer, the cost is 0.
_LATEST_SAMPLES = 4  # This many fast calls in a row show that the method has become faster.
_FORGET_AFTER = 60.0  # Seconds without a call after which the samples are void.
_AVERAGED = 8  # The moving average covers about this many calls.
_USUAL_AFTER = 4


class Cost(NamedTuple):
    """A low estimate of the seconds of a call: the average, and the time of a fast call; 0 if they are unknown."""

    mean: float = 0.0
    least: float = 0.0


class Durations:
    """The seconds that the recent calls of one method have taken.

    Args:
        first_weight: for how many calls the first call counts. Each later call moves the average by ``1 / weight`` of
            the difference, and the weight grows with each call, up to 8. A first weight above 8 never changes, which
            gives an average that is steady from the start.
    """

    def __init__(self, first_weight: int = 1) -> None:
        self.mean: float | None = None
        """The moving average; None without a call."""
        self._first_weight = first_weight
        self._weight = 0
        self._ended_at = -math.inf
        self._samples: deque[float] = deque(maxlen=_SAMPLES)

    def record(self, seconds: float, now: float) -> None:
        """Record a call that has just ended."""
        if now - self._ended_at > _FORGET_AFTER + seconds:  # The time of the call itself was not idle.
            self._samples.clear()
        self._samples.append(seconds)
        self._ended_at = now
        if self.mean is None:
            self.mean = seconds
            self._weight = self._first_weight
        else:
            if self._weight < _AVERAGED:
                self._weight += 1
            self.mean += (seconds - self.mean) / self._weight

    def restart_mean(self) -> None:
        """Forget the average, because it has proved wrong."""
        self.mean = None

    def assume(self, seconds: float, now: float) -> None:
        """Make :meth:`cost` return these seconds; for an owner that sees no calls, but is told their duration."""
        self._samples = deque([seconds] * _MIN_SAMPLES, _SAMPLES)
        self._ended_at = now

    @property
    def usual(self) -> float | None:
        """The average, once it has the weight of four calls; None before that."""
        return self.mean if self._weight >= _USUAL_AFTER else None

    @property
    def longest(self) -> float:
        """The longest recent call, ignoring calls that took more than twice the median; 0 if there was no call."""
        samples = sorted(self._samples) or [0.0]
        median = samples[len(samples) // 2]
        return samples[bisect_right(samples, 2 * median) - 1]

    def cost(self, now: float) -> Cost:
        """Return the seconds to expect when a queue decides which calls would be late."""
        samples = list(self._samples)
        if len(samples) < _MIN_SAMPLES or now - self._ended_at > _FORGET_AFTER + samples[-1]:
            return Cost()
        kept = sorted(samples)[:-1]  # Without the slowest call.
        latest = samples[-_LATEST_SAMPLES:]
        if max(latest) < sum(kept) / len(kept) / 2:
            kept = sorted(latest)  # The method has become much faster.
        # A "fast call" is the one with an eighth of the samples below it.
        return Cost(mean=sum(kept) / len(kept), least=kept[len(kept) // 8])
