"""Estimates how busy and how fast other nodes are, for load balancing strategies.

A client knows its own calls, but not the calls that other clients make to the same node. It has two sources for these:
a count in every answer from that node, and the loads that nodes report by gossip (``load_gossip.py``).
:class:`LoadEstimator` combines the two, and also measures latencies. Strategies read the result as :class:`Loads`.

The rules of this file:

* The count in an answer is exact, but soon out of date. Its weight halves every four seconds, and the gossiped load
  takes over the rest of the weight.
* Gossiped loads are seconds old and the same for every caller. If all callers relied on them, all would pick the node
  that was idle then, which is worse than knowing nothing (Mitzenmacher, "How Useful Is Old Information?", 2000).
  Therefore a gossiped load only counts as far as it exceeds twice the average of the other nodes.
* By that rule, a node that this client has not called lately looks idle, even if all nodes are equally busy. That must
  not make the owner of a key look crowded. So there is a second estimate, the *whole* load, in which the gossiped load
  counts in full. Only ``affinity.py`` reads it.
* The latency of a node is a geometric mean, because answers may differ by a factor of a hundred. The weight of an
  answer halves every minute. The mean of all nodes is mixed in with the weight of ten answers, so a node without
  answers is average.
* If a call has been waiting for longer than its node's latency, the waiting time replaces the latency: a node that does
  not answer is slow.
* Estimates are computed when an answer arrives, and otherwise at most twice a second, so strategies only read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from types import MappingProxyType

import attrs

from rpcnet._core.common_signals import LoadReported
from rpcnet.events import ClusterEvent, NodeFailed, NodeJoined, NodeLeft, NodeReplaced

_HALF_LIFE = 4.0  # Seconds in which the count in an answer loses half of its weight.
_LATENCY_HALF_LIFE = 60.0
_PRIOR_ANSWERS = 10.0  # In the latency of one node, the mean of all nodes weighs as much as this many answers.
_USUAL_KEPT = 0.999  # In the mean of all nodes, the weight that earlier answers keep with each new one.
_CROWDED = 2.0  # A gossiped load only counts beyond this multiple of the average.
_MAX_IDLE_CALLS = 0.5  # An estimate of at most half a call counts as idle.
_REPORT_LIFETIME = 30.0  # Seconds after which the count in an answer is dropped.
_LEAST_SECONDS = 1e-6  # A response time of 0 would have no logarithm.
_REFRESH_INTERVAL = 0.5
_FORGET_INTERVAL = 10.0  # Seconds between two runs of ``LoadEstimator._fade``.
_FORGET_AFTER = 300.0  # Seconds without an answer after which a node's latency is forgotten.
_MAX_NODES = 4096


@attrs.frozen(eq=False)
class Loads:
    """What is known about the load of nodes, apart from the calls of this client."""

    others: Mapping[str, int] = MappingProxyType({})
    """Estimated calls in progress for other callers, by node id; idle nodes are missing."""
    latencies: Mapping[str, float] = MappingProxyType({})
    """Seconds that calls from this program take, by node id; nodes that have not answered recently are missing."""
    usual_latency: float = 0.0
    """The latency of all nodes together; 0 until a node has answered."""
    whole: Mapping[str, int] = MappingProxyType({})
    """Like ``others``, but the whole gossiped load replaces an old or missing answer, and not only its excess.

    A gossiped load includes the calls of this client, so they must not be added to this number.
    """


NO_LOADS = Loads()
"""The loads of a client that has not made any calls."""


@attrs.frozen
class ReportedLoad:
    """The load that a node reported by gossip."""

    calls: int
    """Calls in progress, increased if the event loop lags; rounded to the steps in ``load_gossip.py``."""
    until: float
    """Trio time at which the report expires."""


_IDLE = ReportedLoad(0, 0.0)
"""A report of no calls. Idle nodes are not stored, so :meth:`ReportedLoads.after` uses it to drop a node's report."""


@attrs.frozen(eq=False)
class ReportedLoads:
    """The loads that nodes reported by gossip, at one moment."""

    by_node: Mapping[str, ReportedLoad] = MappingProxyType({})
    """Reports by node id; idle nodes are missing."""

    def calls(self, now: float) -> dict[str, int]:
        """Return the load of each node whose report has not expired, by node id."""
        return {node_id: load.calls for node_id, load in self.by_node.items() if load.until >= now}

    def crowded(self, n_workers: int, now: float) -> dict[str, float]:
        """Return by how many calls each node exceeds twice the average of the other workers, if it does; by node id.

        ``n_workers`` includes the idle workers, which have no report. For example, if three workers have 10, 2 and 0
        calls, the average of the others is 1 for the first worker, so its excess is 10 - 2 * 1 = 8.
        """
        calls = self.calls(now)
        total = sum(calls.values())
        allowed_share = _CROWDED / max(n_workers - 1, 1)  # Of the calls on all other workers together.
        excess = {node_id: count - (total - count) * allowed_share for node_id, count in calls.items()}
        return {node_id: count for node_id, count in excess.items() if count > 0.0}

    def after(self, *events: ClusterEvent) -> ReportedLoads:
        """Return the reports after some events. A report is dropped when its node leaves, fails or restarts."""
        changed: dict[str, ReportedLoad] = {}
        now = 0.0  # The time of the latest event that changes something. Reports that have expired by then are dropped.
        for event in events:
            match event:
                case LoadReported(node_id=node_id):
                    changed[node_id] = ReportedLoad(event.load, event.until)
                    now = event.at
                case NodeJoined(node=node) | NodeReplaced(node=node) | NodeFailed(node=node) | NodeLeft(node=node):
                    if node.id in self.by_node or node.id in changed:
                        changed[node.id] = _IDLE
                        now = event.at
        if not changed:
            return self
        kept = {known: load for known, load in self.by_node.items() if load.until >= now and known not in changed}
        kept.update({node_id: load for node_id, load in changed.items() if load.calls})
        return ReportedLoads(MappingProxyType(kept))


NO_REPORTS = ReportedLoads()
"""The reports before any node has sent one."""


class _Answers:
    """The response times of one node: the weighted sum of their logarithms, and the total weight, as of ``at``."""

    __slots__ = ("at", "logarithms", "weight")

    def __init__(self) -> None:
        self.at = 0.0
        self.logarithms = self.weight = 0.0


def _weight_of_answer(age: float) -> float:
    """Return how far the count in an answer of this age is trusted, from 1 down to 0."""
    return float(0.5 ** (age / _HALF_LIFE))


class LoadEstimator:
    """Collects what one program learns about the nodes that it calls.

    It keeps two estimates for each node, and the observations behind them::

        estimate    computed from                             changed immediately by
        _others     _reports, and the gossiped loads          `reported`
        _latencies  _answers, _waiting, and the overall mean  `answered`

    "Report" has two senses in this file. ``_reports`` and :meth:`reported` concern the count in an *answer*.
    :class:`ReportedLoads` has the loads from *gossip*, which only enter here as arguments of :meth:`loads`.

    Strategies see both estimates through the read-only views in ``_loads``, so a changed entry shows immediately. There
    is no timer. Instead, :meth:`loads` ages the estimates when they are read:

    * After ``_REFRESH_INTERVAL``, ``_refresh`` recomputes ``_others``, and raises the latencies of unanswered calls.
    * After ``_FORGET_INTERVAL``, ``_refresh`` first calls ``_fade``, which recomputes all latencies from ``_answers``.
    """

    def __init__(self) -> None:
        self._reports: dict[str, tuple[int, float]] = {}
        """By node id: the count of other clients' calls in its latest answer, and the time of that answer."""
        self._answered_at: dict[str, float] = {}
        """By node id: the time of its latest answer, even if ``_reports`` omits that answer because it counts 0."""
        self._others: dict[str, int] = {}
        """By node id: the estimated calls of other clients; idle nodes are missing."""
        self._answers: dict[str, _Answers] = {}
        """By node id: the response times of the measured calls."""
        self._waiting: dict[str, float] = {}
        """By node id: when the call that is being timed (the *measured* call) was sent, while it is unanswered."""
        self._latencies: dict[str, float] = {}
        """By node id: the estimated seconds of a call, computed from ``_answers`` and ``_waiting``."""
        self._logarithms = self._weight = 0.0  # As in ``_Answers``, but for all nodes together.
        self._loads = NO_LOADS
        self._refreshed_at = self._faded_at = -1.0e9  # Long ago.

    # --- input from connections

    def reported(self, node_id: str, others: int, now: float) -> None:
        """Record how many calls a node has in progress for others, according to its latest answer."""
        self._answered_at[node_id] = now
        if others > 0:
            self._others[node_id] = others
            self._reports[node_id] = (others, now)
        elif node_id in self._others:
            # The node was thought to be busy, but is idle. Keep that 0, so that it outweighs a gossiped load for a
            # while. For a node that already counts as idle, there is nothing to correct.
            del self._others[node_id]
            self._reports[node_id] = (0, now)

    def sent(self, node_id: str, now: float) -> None:
        """Record that a call was sent whose response time will be reported, unless it is :meth:`abandoned`."""
        self._waiting[node_id] = now

    def answered(self, node_id: str, seconds: float, now: float) -> None:
        """Record how long a measured call took."""
        self._waiting.pop(node_id, None)
        answers = self._answers.get(node_id)
        if answers is None:
            answers = self._answers[node_id] = _Answers()
            if len(self._answers) > _MAX_NODES:
                self._forget(next(iter(self._answers)))  # The node that has been known for the longest time.
        logarithm = math.log(max(seconds, _LEAST_SECONDS))
        kept_share = 0.5 ** ((now - answers.at) / _LATENCY_HALF_LIFE)
        answers.logarithms = answers.logarithms * kept_share + logarithm
        answers.weight = answers.weight * kept_share + 1.0
        answers.at = now
        self._logarithms = self._logarithms * _USUAL_KEPT + logarithm
        self._weight = self._weight * _USUAL_KEPT + 1.0
        self._latencies[node_id] = self._latency(answers, now)

    def abandoned(self, node_id: str) -> None:
        """Record that a measured call ended without a result."""
        self._waiting.pop(node_id, None)

    # --- reading

    def loads(
        self,
        crowded: Callable[[float], Mapping[str, float]],
        now: float,
        gossiped: Callable[[float], Mapping[str, int]] = NO_REPORTS.calls,
    ) -> Loads:
        """Return the estimates for strategies.

        Args:
            crowded: returns :meth:`ReportedLoads.crowded` for a time; called only when the estimates are refreshed.
            now: Trio time.
            gossiped: returns :meth:`ReportedLoads.calls` in the same way.
        """
        # The very first answer has arrived, but `_loads` has no usual latency yet.
        lacks_first_answer = not self._loads.usual_latency and self._weight > 0.0
        if lacks_first_answer or now >= self._refreshed_at + _REFRESH_INTERVAL:
            self._refresh(crowded(now), gossiped(now), now)
        return self._loads

    def _refresh(self, crowded: Mapping[str, float], gossiped: Mapping[str, int], now: float) -> None:
        """Compute new estimates. ``gossiped`` has the gossiped loads, and ``crowded`` their excess."""
        if now >= self._faded_at + _FORGET_INTERVAL:
            self._faded_at = now
            self._fade(now)
        self._refreshed_at = now
        self._reports = {
            node_id: (count, at) for node_id, (count, at) in self._reports.items() if at > now - _REPORT_LIFETIME
        }
        self._answered_at = {node_id: at for node_id, at in self._answered_at.items() if at > now - _REPORT_LIFETIME}
        # Mix the count in each node's latest answer with its gossiped load. The older the answer, the less it weighs.
        estimated = dict(crowded)
        for node_id, (count, at) in self._reports.items():
            weight = _weight_of_answer(now - at)
            estimated[node_id] = count * weight + crowded.get(node_id, 0.0) * (1.0 - weight)
        self._others = {node_id: round(count) for node_id, count in estimated.items() if count > _MAX_IDLE_CALLS}
        # A node is at least as slow as its unanswered call shows.
        for node_id, since in self._waiting.items():
            self._latencies[node_id] = max(self._latencies.get(node_id, 0.0), now - since)
        usual = math.exp(self._logarithms / self._weight) if self._weight else 0.0
        whole = MappingProxyType(self._whole_loads(gossiped, now))
        self._loads = Loads(MappingProxyType(self._others), MappingProxyType(self._latencies), usual, whole)

    def _whole_loads(self, gossiped: Mapping[str, int], now: float) -> dict[str, int]:
        """Mix each gossiped load with the count in the latest answer of its node."""
        whole = {}
        for node_id, load in gossiped.items():
            count, reported_at = self._reports.get(node_id, (0, now))
            answered_at = self._answered_at.get(node_id, -math.inf)
            from_answer = count * _weight_of_answer(now - reported_at)
            from_gossip = load * (1.0 - _weight_of_answer(now - answered_at))
            whole[node_id] = round(from_answer + from_gossip)
        return whole

    def _fade(self, now: float) -> None:
        """Reduce the weight of old measurements, and forget nodes that have not answered for minutes."""
        for node_id in [node_id for node_id, answers in self._answers.items() if answers.at < now - _FORGET_AFTER]:
            self._forget(node_id)
        self._latencies = {node_id: self._latency(answers, now) for node_id, answers in self._answers.items()}

    def _latency(self, answers: _Answers, now: float) -> float:
        """Return the geometric mean of a node's response times, with the mean of all nodes mixed in."""
        kept_share: float = 0.5 ** ((now - answers.at) / _LATENCY_HALF_LIFE)
        usual = self._logarithms / self._weight
        logarithms = answers.logarithms * kept_share + _PRIOR_ANSWERS * usual
        return math.exp(logarithms / (answers.weight * kept_share + _PRIOR_ANSWERS))

    def _forget(self, node_id: str) -> None:
        del self._answers[node_id]
        self._latencies.pop(node_id, None)
