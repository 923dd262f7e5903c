"""The distribution of round trips, pooled over all peers: how long an answer may take.

The failure detector must know when an answer to a ping is overdue. In a cluster of N nodes, it pings a given peer only
once in N seconds, which is too rarely to learn a distribution for each peer. So it predicts a typical round trip for
each peer, and learns from all peers together how much real round trips deviate from the prediction.

The rules of this file:

* ``ln(rtt / predicted)`` is assumed to be normally distributed, in the same way for all peers. So every node has one
  sample per second, regardless of the cluster size.
* ``predicted`` is the peer's own typical round trip if it was measured recently. Otherwise it is the prediction from
  both nodes' coordinates (``coordinates.py``), if these are certain enough, or else the typical round trip of all
  peers.
* A typical round trip of its own is only kept for the 1,024 peers that were measured last.
* Predictions from coordinates have an upper limit, so that a peer cannot gain unlimited time by claiming to be far
  away.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from rpcnet._util.bounded_dict import BoundedDict

_Z90 = 1.2815515655446004  # The 90th percentile of the standard normal distribution.
_FORGET = 0.99  # The weight that earlier samples keep with each new one.
_MIN_SIGMA = 0.1  # The least standard deviation: round trips are assumed to vary by at least a tenth.
_PRIOR_WEIGHT = 4.0  # The initial assumption weighs as much as this many samples.
_OWN_HISTORY_GAIN = 0.25  # The weight of a new sample in the typical round trip of its peer.
_MAX_PEERS = 1024
_LEAST = 1e-6  # A round trip of 0 would have no logarithm.


def _normal_cdf(z: float) -> float:
    return 0.5 * math.erfc(-z / math.sqrt(2.0))


def _unknown(_: str) -> float | None:
    return None


class RoundTripModel:
    """How long an answer takes if nothing is lost.

    Args:
        prior: the assumed round trip in seconds before the first measurement, within a factor of about three.
        predict: returns the round trip to a peer as predicted from coordinates, in seconds, or None.
    """

    def __init__(self, prior: float, predict: Callable[[str], float | None] = _unknown) -> None:
        self._predict = predict
        # The next three attributes hold the natural logarithms of seconds. The public methods take and return seconds.
        self._typical: BoundedDict[str, float] = BoundedDict(_MAX_PEERS)
        """The typical round trip of each recently measured peer."""
        self._all = math.log(prior)
        """The typical round trip of all peers."""
        self._most = math.log(12.5 * prior)
        """The upper limit for predictions from coordinates. If ``_all`` is higher, ``_all`` is the limit instead."""
        # The moving mean and variance of ``ln(rtt / predicted)``.
        self._mean = 0.0
        self._variance = 1.0
        self._weight = _PRIOR_WEIGHT
        """The total weight of the samples so far. Each new sample has the weight 1, and older samples fade."""

    def observe(self, peer: str, rtt: float) -> None:
        """Record a measured round trip of ``rtt`` seconds."""
        log_rtt = math.log(max(rtt, _LEAST))
        # Update the exponentially weighted mean and variance of the deviation from the prediction.
        residual = log_rtt - self._expected(peer)
        self._weight = self._weight * _FORGET + 1.0
        gain = 1.0 / self._weight
        surprise = residual - self._mean
        self._mean += gain * surprise
        self._variance = (1.0 - gain) * (self._variance + gain * surprise * surprise)

        # Update the predictions, for all peers and for this one.
        self._all += max(gain, 1.0 - _FORGET) * (log_rtt - self._all)
        log_typical = self._typical.get(peer, log_rtt)
        self._typical.renew(peer, log_typical + _OWN_HISTORY_GAIN * (log_rtt - log_typical))

    def forget(self, peer: str) -> None:
        self._typical.pop(peer, None)

    def measured(self, peer: str) -> float | None:
        """Return the recently measured round trip to ``peer`` in seconds; None if there is none."""
        log_typical = self._typical.get(peer)
        return None if log_typical is None else math.exp(log_typical)

    @property
    def typical(self) -> float:
        """The typical round trip of all peers, in seconds."""
        return math.exp(self._all)

    def predicted(self, peer: str) -> float:
        """Return the typical round trip to ``peer``, in seconds."""
        return math.exp(self._expected(peer))

    def probability_answered(self, peer: str, elapsed: float, hops: int = 1) -> float:
        """Return the probability that an answer that is not lost has arrived after ``elapsed`` seconds.

        ``hops`` is the number of round trips that the answer needs, which is 2 through another node.
        """
        if elapsed <= 0:
            return 0.0
        residual = math.log(elapsed / hops) - self._expected(peer)
        return _normal_cdf((residual - self._mean) / self._sigma)

    def q90(self, peer: str) -> float:
        """Return the time within which nine answers in ten arrive, in seconds."""
        return math.exp(self._expected(peer) + self._mean + _Z90 * self._sigma)

    def _expected(self, peer: str) -> float:
        """Return the logarithm of the predicted round trip."""
        log_typical = self._typical.get(peer)
        if log_typical is not None:
            return log_typical
        from_coordinates = self._predict(peer)
        if from_coordinates is None:
            return self._all
        log_predicted = math.log(max(from_coordinates, _LEAST))
        log_limit = max(self._most, self._all)
        return min(log_predicted, log_limit)

    @property
    def _sigma(self) -> float:
        return max(math.sqrt(self._variance), _MIN_SIGMA)
