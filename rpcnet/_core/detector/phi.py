"""The mathematics of accrual failure detection: from late answers to evidence, from evidence to a verdict.

All phi are ``-log10`` of a probability: 2 is one chance in a hundred.

* **Round trips.** ``F`` is the distribution of the time until an answer that is not lost arrives (``round_trips.py``).
* **Loss.** ``l`` is the probability that a ping or its answer is lost, pooled over all probes, with a Beta prior of one
  in twenty and exponential forgetting. The one-way loss is ``p = 1 - sqrt(1 - l)``. Gossip needs to react within
  seconds when loss begins, so it uses the greater of this and an estimate from about the last ten probes.
* **Evidence** of one probe cycle with attempts at times ``t_e``, each with its own loss ``l_e`` (Hayashibara et al.
  2004, with retransmission)::

      m(t)  = prod over e of [ l_e + (1 - l_e) (1 - F(ln((t - t_e) / predicted))) ]
      phi_i = -log10( m(t) + q_i )
      q_i   = max(1e-3, f_i^2),   f_i = failed / (tested + 10) over the latest cycles to 20 distinct targets

  ``q_i`` is the probability that the observer itself is the cause (Lifeguard's local health as a probability). So no
  observer reports more than 3, and one whose probes fail everywhere reports hardly anything. Targets that other nodes
  accuse too are left out of ``f_i``.
* **Helpers** report if they got no answer either (Lifeguard's nack). Such a helper is alive and was reached, so its
  factor in ``m`` is reduced to the probability that all its pings were lost, and it counts as an answering target in
  ``f_i``. If no helper of a cycle reports anything, they count as half a failed target in ``f_i``.
* **Conviction** after suspicion at ``t_s``, with ``E_j`` the sum of the accusers' evidence::

      Phi      = conviction_phi + max(0, log10(N / 40))
      need     = min(Phi, 2 ceil((N - 1) / 2))
      T_s      = P_j + D                    D: news has reached 99 %, as measured (``gossip.py``)
      P_j      = pause_tolerance + the longest stall of the class that j publishes, at most 60 s
      S        = 1 + the seconds by which this node was repeatedly late (``overload.py``), at most 4
      phi_j(t) = -log10( [10^(-Phi E_j / need) + 10^(-Phi (t - t_s) / (S T_s))] / 2 )

  This is a smooth minimum: it takes evidence *and* time. A node that pauses for up to ``P_j`` has ``D`` left to refute,
  for every N. A node has failed at ``phi_j >= Phi``, and after ``4 T_s`` regardless of the evidence.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable

import attrs

from rpcnet._util.bounded_dict import BoundedDict

from .round_trips import RoundTripModel

MOST_TIMEOUTS = 4.0
"""How many times T_s a suspect has at most."""

_FORGET = 0.99
_FORGET_SOON = 0.9
_WINDOW = 20
_MIN_DOUBT = 1e-3
_RECENT = 10
_SILENT_HELPERS = 0.5


class LossModel:
    """How often a ping or its answer is lost, pooled over all probes."""

    def __init__(self) -> None:
        self._lost = self._recently_lost = 0.0
        self._arrived = self._recently_arrived = 0.0

    def observe(self, *, lost: int) -> None:
        """Record an answered probe that lost ``lost`` pings."""
        self._lost = self._lost * _FORGET + lost
        self._arrived = self._arrived * _FORGET + 1.0
        self._recently_lost = self._recently_lost * _FORGET_SOON + lost
        self._recently_arrived = self._recently_arrived * _FORGET_SOON + 1.0

    @property
    def round_trip(self) -> float:
        """The probability that a ping gets no answer although its target is alive."""
        return (self._lost + 1.0) / (self._lost + self._arrived + 20.0)

    @property
    def one_way(self) -> float:
        """The probability that one datagram is lost."""
        return 1.0 - math.sqrt(1.0 - self.round_trip)

    @property
    def recent_one_way(self) -> float:
        """The same, or more if the latest probes lost more."""
        round_trip = self._recently_lost / (self._recently_lost + self._recently_arrived + 2.0)
        return max(1.0 - math.sqrt(1.0 - round_trip), self.one_way)

    def through_helper(self, pings: int) -> float:
        """Return the probability that a request to a helper, which sends ``pings`` pings, gets no answer."""
        arrives = (1.0 - self.one_way) ** 2
        return 1.0 - arrives * (1.0 - self.unanswered(pings))

    def unanswered(self, pings: int) -> float:
        """Return the probability that none of ``pings`` pings is answered although the target is alive."""
        return self.round_trip**pings


@attrs.frozen
class Trial:
    """One attempt to get an answer."""

    at: float
    loss: float
    """The probability that no answer comes although the target is alive."""
    hops: int = 1
    """Round trips that it takes: 2 through a helper, and 0 once it is over, so that an answer can no longer be late."""


def silence_probability(model: RoundTripModel, peer: str, trials: Iterable[Trial], now: float) -> float:
    """Return m(t): the probability that a live ``peer`` has answered none of the trials by ``now``."""
    product = 1.0
    for trial in trials:
        late = 1.0 - model.probability_answered(peer, now - trial.at, trial.hops) if trial.hops else 0.0
        product *= trial.loss + (1.0 - trial.loss) * late
    return product


class Credibility:
    """How credible this node's own probes are: q, from the latest cycles to 20 distinct targets."""

    def __init__(self) -> None:
        self._outcomes: BoundedDict[str, float] = BoundedDict(_WINDOW)

    def observe(self, target: str, *, failed: bool, were_helpers_silent: bool = False) -> None:
        """Record the result of the latest cycle to ``target``, or another sign of life from it."""
        self._outcomes.renew(target, failed * (1.0 + _SILENT_HELPERS * were_helpers_silent))

    def forget(self, target: str) -> None:
        self._outcomes.pop(target, None)

    def failed(self) -> list[str]:
        """Return the targets whose latest cycle failed."""
        return [target for target, count in self._outcomes.items() if count]

    def recent(self) -> list[tuple[str, bool]]:
        """Return the latest results, the newest last: each target, and whether it did not answer."""
        return [(target, count > 0) for target, count in list(self._outcomes.items())[-_RECENT:]]

    def doubt(self, accused_by_others: Container[str]) -> float:
        """Return q, the probability that this node itself causes its probes to fail.

        Args:
            accused_by_others: targets that other nodes accuse too, which say nothing about this node.
        """
        own = [count for target, count in self._outcomes.items() if target not in accused_by_others]
        tested = len(own) + sum(max(count - 1.0, 0.0) for count in own)
        share = sum(own) / (tested + 10)
        return max(_MIN_DOUBT, share * share)


def conviction_phi(base: float, n_members: int) -> float:
    """Return Phi: the phi required to declare a node failed in a cluster of ``n_members``."""
    return base + max(0.0, math.log10(max(n_members, 1) / 40))


def needed_evidence(phi: float, n_members: int) -> float:
    """Return the evidence that yields Phi: less in clusters too small to have many accusers."""
    return min(phi, 2.0 * math.ceil(max(n_members - 1, 1) / 2))


def joint_phi(phi: float, evidence: float, need: float, elapsed: float, min_timeout: float) -> float:
    """Return phi_j(t), the smooth minimum of evidence and time; ``min_timeout`` is T_s."""
    by_evidence = phi * evidence / need
    by_time = phi * max(elapsed, 0.0) / min_timeout
    # the greater power is factored out, so that a float can hold the sum even if both are tiny
    return min(by_evidence, by_time) + math.log10(2.0 / (1.0 + 10.0 ** -abs(by_evidence - by_time)))


def conviction_time(phi: float, evidence: float, need: float, min_timeout: float, slowness: float = 1.0) -> float:
    """Return how many seconds after its start a suspicion becomes a verdict if no more evidence arrives.

    Args:
        phi: the phi required for a verdict.
        evidence: the sum of the accusers' evidence.
        need: the evidence that yields this phi.
        min_timeout: T_s on a node that is not overloaded.
        slowness: S, how much more time this node gives.
    """
    latest = MOST_TIMEOUTS * min_timeout
    rest = 2.0 * 10.0**-phi - 10.0 ** (-phi * evidence / need)
    if rest <= 0.0:
        return latest
    return min(latest, -math.log10(rest) * slowness * min_timeout / phi)
