"""The phi accrual failure detector for regular streams (Hayashibara, Defago, Yared, Katayama 2004).

Instead of a fixed timeout, it learns the intervals between heartbeats, and says how improbable the present silence is.
This public class is for the regular signals of an application, such as heartbeats on a connection. Cluster members are
judged differently (``detector.py``), because no two of them communicate regularly.

The rules of this file:

* Intervals are assumed to be normally distributed. ``phi(t)`` is ``-log10`` of the probability that a heartbeat is
  still to come after ``t`` seconds of silence. The tail is exact, even where it is too small for a float.
* The estimate starts from two made-up intervals, a quarter below and a quarter above the expected one (Akka's
  bootstrap).
* An interval is not learned if it ended a silence so long that the source counted as unavailable. Otherwise the
  detector would learn to tolerate what it should detect.
* If the clock goes backwards, phi is zero and nothing is learned.
"""

from __future__ import annotations

import math
from collections import deque

from rpcnet._util.checks import is_number
from rpcnet.errors import ConfigError

_EXACT_UNTIL = 25.0  # In standard deviations.
_SQRT_2 = math.sqrt(2.0)
_LOG_SQRT_2_PI = 0.5 * math.log(2.0 * math.pi)


def normal_phi(z: float) -> float:
    """Return ``-log10`` of the probability that a standard normal variable exceeds ``z``."""
    if z < _EXACT_UNTIL:
        return -math.log10(0.5 * math.erfc(z / _SQRT_2)) + 0.0  # Adding 0.0 turns -0.0 into 0.0.
    # Far out in the tail, ``erfc`` would underflow, so use its asymptotic series (Abramowitz and Stegun, 26.2.12).
    series = math.log1p(-1.0 / (z * z) * (1.0 - 3.0 / (z * z)))
    return (0.5 * z * z + math.log(z) + _LOG_SQRT_2_PI - series) / math.log(10.0)


class PhiAccrualDetector:
    """Judges one source of heartbeats. It has no clock of its own; the caller passes the time.

    Args:
        threshold: phi from which the source counts as unavailable; 8 is one chance in a hundred million.
        expected_interval: seconds between heartbeats, used until some are measured.
        min_std_deviation: lower bound for the standard deviation of the intervals, in seconds.
        acceptable_pause: seconds by which a heartbeat may be late without raising suspicion.
        window: how many intervals are remembered, at least two.

    Raises:
        ConfigError: an argument is not positive, or ``acceptable_pause`` is negative.
    """

    def __init__(
        self,
        *,
        threshold: float = 8.0,
        expected_interval: float = 1.0,
        min_std_deviation: float = 0.1,
        acceptable_pause: float = 0.0,
        window: int = 1000,
    ) -> None:
        positive = {
            "threshold": threshold,
            "expected_interval": expected_interval,
            "min_std_deviation": min_std_deviation,
            "window": window,
        }
        for name, value in positive.items():
            if not (is_number(value) and 0 < value < math.inf):
                raise ConfigError(f"PhiAccrualDetector({name}={value!r}): must be a positive number")
        if not (is_number(acceptable_pause) and 0 <= acceptable_pause < math.inf):
            raise ConfigError(f"PhiAccrualDetector(acceptable_pause={acceptable_pause!r}): must not be negative")
        self._threshold = threshold
        self._expected = expected_interval
        self._min_std = min_std_deviation
        self._pause = acceptable_pause
        self._window = max(window, 2)
        self.clear()

    def clear(self) -> None:
        """Forget all heartbeats."""
        quarter = self._expected / 4
        self._intervals: deque[float] = deque()
        self._sum = self._squares = 0.0
        self._since_exact = 0
        self._last: float | None = None
        self._n_measured = 0
        for guess in (self._expected - quarter, self._expected + quarter):
            self._learn(guess)

    @property
    def sample_count(self) -> int:
        """The number of measured intervals in use."""
        return min(self._n_measured, self._window)

    def heartbeat(self, now: float) -> None:
        """Record a heartbeat at ``now``, in seconds of any clock that does not jump."""
        if self._last is not None and now >= self._last and self.is_available(now):
            self._learn(now - self._last)
            self._n_measured += 1
        self._last = now

    def phi(self, now: float) -> float:
        """Return how improbable the current silence is; 0 before the first heartbeat."""
        if self._last is None or now <= self._last:
            return 0.0
        size = len(self._intervals)
        mean = self._sum / size
        deviation = max(math.sqrt(max(self._squares / size - mean * mean, 0.0)), self._min_std)
        return normal_phi((now - self._last - mean - self._pause) / deviation)

    def is_available(self, now: float) -> bool:
        """Return whether phi is below the threshold; a source without any heartbeat yet is available."""
        return self.phi(now) < self._threshold

    def _learn(self, interval: float) -> None:
        """Add an interval to the window, and to the running sums for the mean and the variance."""
        self._intervals.append(interval)
        self._sum += interval
        self._squares += interval * interval
        if len(self._intervals) > self._window:
            gone = self._intervals.popleft()
            self._sum -= gone
            self._squares -= gone * gone
        self._since_exact += 1
        if self._since_exact >= self._window:
            # Running sums drift, and computing them exactly once per window is cheap.
            self._since_exact = 0
            self._sum = math.fsum(self._intervals)
            self._squares = math.fsum(interval * interval for interval in self._intervals)
