"""The mathematics of accrual failure detection: from late answers to evidence, from evidence to a verdict.

A fixed timeout is too short on a lossy network, and too long on a good one. An accrual detector asks instead how
probable the observed silence would be if the member were alive. *Phi* is ``-log10`` of that probability, so a phi of 2
is one chance in a hundred (Hayashibara et al. 2004). There are two stages.

**1. The evidence of one observer.** A probe, also called a *cycle*, consists of several *trials* to get an answer:
direct pings, and pings through other nodes, the *helpers*. A live member can stay silent in three ways:

* *A packet is lost,* with the probability ``l`` that :class:`LossModel` estimates.
* *The answer is still on its way.* ``F(t)`` is the probability that an answer that is not lost has arrived ``t``
  seconds after its ping (``round_trips.py``).
* *The observer itself is the cause,* with the probability ``q`` that :class:`Credibility` estimates.

With trials at the times ``t_e``, each with its own loss ``l_e``::

    m(t) = product over the trials e of [ l_e + (1 - l_e) (1 - F(t - t_e)) ]     all are lost or late
    phi  = -log10( m(t) + q )

For example, six pings that are long overdue at 5 % loss give m = 0.05^6. ``q`` is at least 0.001, so it dominates, and
phi is 3. No observer reports more than that, and an observer whose probes fail everywhere reports hardly anything.

**2. The verdict.** An observer with enough evidence *accuses* the member. The suspect is declared failed, or
*convicted*, when two conditions hold (:func:`joint_phi`):

* The phi of all accusers adds up to what is *needed* (:func:`needed_evidence`).
* The suspect has had the time to *refute* the suspicion. That *minimum timeout* is the longest pause that a live node
  may have, plus the time in which gossip spreads its refutation. ``suspicion.py`` sets it.

With weaker evidence, the verdict comes later. After four times the minimum timeout, it comes regardless.

In the functions for the verdict, the parameter ``phi`` is the threshold from :func:`conviction_phi`, ``evidence`` is
the sum of the phi that the accusers have reported, and ``need`` is the result of :func:`needed_evidence`.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable

import msgspec

from rpcnet._util.bounded_dict import BoundedDict

from .round_trips import RoundTripModel

MOST_TIMEOUTS = 4.0
"""A suspect has at most this many times the minimum timeout."""

_FORGET = 0.99  # The weight that earlier probes keep with each new one.
_FORGET_SOON = 0.9  # The same for the recent loss, which so covers about ten probes.
_WINDOW = 20  # The number of distinct targets by which a node judges its own probes.
_MIN_DOUBT = 1e-3  # The least value of ``q``.
_RECENT = 10  # How many of the latest targets are used to decide whether the node is cut off.
_SILENT_HELPERS = 0.5  # If no helper of a cycle reports anything, that counts as this much of a failed target.


class LossModel:
    """Estimates how often a ping or its answer is lost, from all probes together. Old probes fade."""

    def __init__(self) -> None:
        self._lost = self._recently_lost = 0.0
        self._arrived = self._recently_arrived = 0.0

    def observe(self, *, lost: int) -> None:
        """Record an answered probe, in which ``lost`` pings before the answered one were lost."""
        self._lost = self._lost * _FORGET + lost
        self._arrived = self._arrived * _FORGET + 1.0
        self._recently_lost = self._recently_lost * _FORGET_SOON + lost
        self._recently_arrived = self._recently_arrived * _FORGET_SOON + 1.0

    @property
    def round_trip(self) -> float:
        """The probability that a ping gets no answer although its target is alive."""
        return (self._lost + 1.0) / (self._lost + self._arrived + 20.0)  # The prior is one loss in twenty pings.

    @property
    def one_way(self) -> float:
        """The probability that one datagram is lost."""
        # A round trip succeeds if two datagrams arrive, hence the square root.
        return 1.0 - math.sqrt(1.0 - self.round_trip)

    @property
    def recent_one_way(self) -> float:
        """Like :attr:`one_way`, but higher if the latest probes have lost more, so that gossip can react in seconds."""
        # The 2 is a prior of two answered pings. It also keeps the divisor above 0 before the first probe.
        round_trip = self._recently_lost / (self._recently_lost + self._recently_arrived + 2.0)
        return max(1.0 - math.sqrt(1.0 - round_trip), self.one_way)

    def through_helper(self, pings: int) -> float:
        """Return the probability that a request to a helper, which sends ``pings`` pings, gets no answer."""
        arrives = (1.0 - self.one_way) ** 2  # Both the request and the relayed answer must arrive.
        return 1.0 - arrives * (1.0 - self.unanswered(pings))

    def unanswered(self, pings: int) -> float:
        """Return the probability that none of ``pings`` pings is answered although the target is alive."""
        return self.round_trip**pings


class Trial(msgspec.Struct, frozen=True):
    """One attempt to get an answer."""

    at: float
    loss: float
    """The probability that no answer comes although the target is alive."""
    hops: int = 1
    """The round trips that an answer needs: 2 through a helper.

    It is 0 once the helper has reported that it got no answer either (Lifeguard's nack). No answer is then on its way,
    and ``loss`` becomes the probability that all of the helper's own pings were lost.
    """


def silence_probability(model: RoundTripModel, peer: str, trials: Iterable[Trial], now: float) -> float:
    """Return m(t): the probability that a live ``peer`` has answered none of the trials by ``now``."""
    product = 1.0
    for trial in trials:
        # ``late`` is 1 - F(t - t_e). With 0 hops, a helper has reported its failure, so no answer can still be late.
        late = 1.0 - model.probability_answered(peer, now - trial.at, trial.hops) if trial.hops else 0.0
        product *= trial.loss + (1.0 - trial.loss) * late
    return product


class Credibility:
    """How credible this node's own probes are, judging by the latest cycles to 20 distinct targets.

    This is Lifeguard's local health, as a probability. A helper that reports anything counts as an answering target.
    """

    def __init__(self) -> None:
        self._outcomes: BoundedDict[str, float] = BoundedDict(_WINDOW)
        """The *weight* of each target's latest cycle, which is how many failed targets the cycle counts as.

        That is 0 if the target answered, and 1 if not. If the helpers were silent too, they count as a further half of
        a target that was tested and has failed, so the weight is 1.5.
        """

    def observe(self, target: str, *, failed: bool, were_helpers_silent: bool = False) -> None:
        """Record the result of the latest cycle to ``target``, or another sign of life from it."""
        weight = 1.0 + _SILENT_HELPERS if were_helpers_silent else 1.0
        self._outcomes.renew(target, weight if failed else 0.0)

    def forget(self, target: str) -> None:
        self._outcomes.pop(target, None)

    def failed(self) -> list[str]:
        """Return the targets whose latest cycle failed."""
        return [target for target, weight in self._outcomes.items() if weight]

    def recent(self) -> list[tuple[str, bool]]:
        """Return the latest results, the newest last: each target, and whether it did not answer."""
        return [(target, weight > 0) for target, weight in list(self._outcomes.items())[-_RECENT:]]

    def doubt(self, accused_by_others: Container[str]) -> float:
        """Return q, the probability that this node itself causes its probes to fail.

        It is ``(failed / (tested + 10))^2``: 0.001 if one target in 20 fails, and 0.44 if all 20 do.

        Args:
            accused_by_others: targets that other nodes accuse too, which say nothing about this node.
        """
        weights = [weight for target, weight in self._outcomes.items() if target not in accused_by_others]
        silent_helpers = sum(max(weight - 1.0, 0.0) for weight in weights)  # They are the part of a weight above 1.
        tested = len(weights) + silent_helpers
        failed = sum(weights)
        share = failed / (tested + 10)
        return max(_MIN_DOUBT, share * share)


def conviction_phi(base: float, n_members: int) -> float:
    """Return the phi required to declare a node failed: ``base`` up to 40 members, and one more for each factor 10."""
    return base + max(0.0, math.log10(max(n_members, 1) / 40))


def needed_evidence(phi: float, n_members: int) -> float:
    """Return the accusers' total evidence that is enough for a verdict.

    That is the required ``phi``, unless too few nodes could accuse: a phi of 2 from half of the other nodes is enough.
    For example, in a cluster of three, a single accuser with a phi of 2 is enough.
    """
    return min(phi, 2.0 * math.ceil(max(n_members - 1, 1) / 2))


def joint_phi(phi: float, evidence: float, need: float, elapsed: float, min_timeout: float) -> float:
    """Return how strongly a suspect is suspected. The verdict is due when the result reaches the required ``phi``.

    Evidence and time are each scaled so that they equal ``phi`` when they are just enough. The result is a smooth
    minimum of the two, so neither is enough alone::

        -log10((10 ^ -by_evidence + 10 ^ -by_time) / 2)

    ``elapsed`` is the age of the suspicion in seconds. An overloaded node extends the minimum timeout by a factor, its
    ``slowness``. Here, ``min_timeout`` must already include that factor.
    """
    by_evidence = phi * evidence / need
    by_time = phi * max(elapsed, 0.0) / min_timeout
    # The greater of the two powers is factored out, so that a float can hold their sum even if both are tiny.
    return min(by_evidence, by_time) + math.log10(2.0 / (1.0 + 10.0 ** -abs(by_evidence - by_time)))


def conviction_time(phi: float, evidence: float, need: float, min_timeout: float, slowness: float = 1.0) -> float:
    """Return how many seconds after its start a suspicion becomes a verdict if no more evidence arrives.

    Args:
        phi: the threshold for a verdict, from :func:`conviction_phi`.
        evidence: the sum of the phi that the accusers have reported.
        need: the evidence that is enough for a verdict.
        min_timeout: the least time of a suspect in seconds, on a node that is not overloaded.
        slowness: the factor by which this node extends that time, because it is overloaded.
    """
    latest = MOST_TIMEOUTS * min_timeout
    # Solve ``joint_phi = phi`` for the time: ``10 ^ -by_time = 2 * 10 ^ -phi - 10 ^ -by_evidence``, and ``rest`` is the
    # right side. If the evidence is too weak, ``rest`` is not positive, and there is no solution.
    rest = 2.0 * 10.0**-phi - 10.0 ** (-phi * evidence / need)
    if rest <= 0.0:
        return latest
    return min(latest, -math.log10(rest) * slowness * min_timeout / phi)
