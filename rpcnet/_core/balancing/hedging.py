"""Hedging: repeating a slow call on a second worker.

A *hedge* is a second attempt that starts while the first one still runs; the first answer wins. This cuts the tail of
the latency, at the price of a few extra calls. This file decides when to hedge, and ``_clients/hedging.py`` does it.

The rules of this file:

* Only idempotent methods are hedged, and only on workers that do not have the call yet ("The Tail at Scale", Dean and
  Barroso, Communications of the ACM, 2013).
* The delay is fixed, or a percentile of the times that the client measured for the method. With the 95th percentile,
  one call in twenty is hedged under normal conditions.
* Only first attempts are measured. A first attempt that was cancelled after the delay counts with the time that it had
  taken so far. Leaving it out would hide exactly the slow calls, and so distort the percentile.
* Hedges have a budget. When all workers are slow, hedging does not help and must not double the load.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from itertools import accumulate

import attrs

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.checks import between, is_number
from rpcnet.errors import ConfigError

from .resilience import RetryBudget

_SHORTEST = 1e-5
_GROWTH = math.log(1.1)
_BUCKETS = 200
"""Each histogram bucket is a tenth wider than the one before, from 10 microseconds to half an hour."""
_LEAST = 20
"""The number of answers that are needed before a percentile is known."""
_REMEMBERED = 1000
"""Once this many new answers have arrived, older ones count half."""
_MAX_METHODS = 1024


@attrs.frozen(kw_only=True)
class HedgePolicy:
    """When a slow call is repeated on another worker; the first answer wins.

    Only methods with ``idempotent=True`` and a single result are hedged. ``HedgePolicy()`` hedges a call when it takes
    longer than 95 % of the calls to the same method, and also when it is very late or its node is silent.

    It is meant for reads: the attempt that loses may still take effect, even after the caller's next call.

    A hedge for a very late call or a silent node does not wait for the delay, and counts against the retry budget. It
    needs a call that has a deadline and is not a job, of a method that usually takes less than a second. A stub with
    ``node=`` gets no hedges. Without ``delay``, the percentile only applies after the first 20 calls of a method.

    If one attempt fails with ``Internal`` or ``Unavailable``, or is refused, the other one continues. Any other error
    ends the call. Hedges count towards ``max_attempts``. An attempt that loses counts as late for outlier detection. A
    hedge never waits for a slot: it is dropped if its node is full, or if its arguments are so large that they need an
    offer.
    """

    delay: float | None = attrs.field(default=None)
    """Seconds before another worker is called, from 0 to 3600; None to use ``percentile``."""
    percentile: float = attrs.field(default=95.0, validator=between(1, 99.9))
    """With ``delay=None``: the percentile of the method's response times after which a call is hedged.

    It is taken over the calls of this client, the latest one to two thousand of each method. The first 20 are never
    hedged.
    """
    min_delay: float = attrs.field(default=0.001, validator=between(0, 3600))
    """With ``delay=None``: the shortest delay in seconds, however fast the method is."""
    max_hedges: int = attrs.field(default=1, validator=between(1, 10))
    """Attempts of one call after the first; each starts ``delay`` after the one before."""
    budget_ratio: float = attrs.field(default=0.1, validator=between(0, 1))
    """Hedges per call that the client may make in the long run, over all its hedgeable calls."""
    budget_burst: int = attrs.field(default=100, validator=between(0, 1_000_000))
    """Hedges that the client may make in a burst, before the ratio applies."""

    @delay.validator
    def _check_delay(self, attribute: attrs.Attribute[float | None], value: float | None) -> None:
        if value is not None and not (is_number(value) and 0 <= value <= 3600):
            raise ConfigError(f"HedgePolicy.delay = {value!r}: must be a number from 0 to 3600, or None")


class ResponseTimes:
    """A histogram of the response times of one method, in which old answers fade."""

    __slots__ = ("_counts", "_total")

    def __init__(self) -> None:
        self._counts = [0.0] * _BUCKETS
        self._total = 0.0

    def add(self, seconds: float) -> None:
        """Add the response time of one call."""
        bucket = math.ceil(math.log(max(seconds, _SHORTEST) / _SHORTEST) / _GROWTH)
        self._counts[min(bucket, _BUCKETS - 1)] += 1
        self._total += 1
        if self._total >= 2 * _REMEMBERED:
            self._counts = [count / 2 for count in self._counts]
            self._total /= 2

    def percentile(self, share: float) -> float | None:
        """Return a percentile in seconds, at most a tenth too high; None if there are too few answers."""
        if self._total < _LEAST:
            return None
        bucket = bisect_left(list(accumulate(self._counts)), self._total * share / 100)
        return _SHORTEST * math.exp(bucket * _GROWTH)


class Hedging:
    """The response times and the hedging budget of one client."""

    def __init__(self, policy: HedgePolicy) -> None:
        self.policy = policy
        """The rules."""
        self._budget = RetryBudget(policy)
        self._times: BoundedDict[tuple[str, str], ResponseTimes] = BoundedDict(_MAX_METHODS)

    def begin(self, method: tuple[str, str]) -> float | None:
        """Count a call, and return after how many seconds to hedge it; None if that is not known yet."""
        self._budget.deposit()
        policy = self.policy
        if policy.delay is not None:
            return policy.delay
        times = self._times.get(method)
        usual = None if times is None else times.percentile(policy.percentile)
        return None if usual is None else max(usual, policy.min_delay)

    def may_hedge(self) -> bool:
        """Take one hedge from the budget; return False if the budget is empty."""
        return self._budget.withdraw()

    def answered(self, method: tuple[str, str], seconds: float) -> None:
        """Record how long the first attempt of a call took."""
        if self.policy.delay is not None:
            return
        times = self._times.get(method)
        if times is None:
            times = self._times[method] = ResponseTimes()
        times.add(seconds)

    def abandoned(self, method: tuple[str, str], seconds: float, delay: float) -> None:
        """Record a first attempt that was cancelled without an answer; it only counts if it outlasted ``delay``."""
        if seconds > delay:
            self.answered(method, seconds)
