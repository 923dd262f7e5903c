"""Degraded links between live nodes: one-way links, and members that answer pings while calls to them fail.

The failure detector only decides whether a member is alive. A member may be alive and still be useless to this node,
for example behind a firewall that blocks one direction. :class:`LinkMonitor` reports such cases as ``LinkDegraded``. A
*helper* is another node that pings the member on this node's behalf, and a *period* is the time between two probes.

The rules of this file:

* A member that answers helpers but not this node is alive. It is probed again in the next periods. If it has not
  answered directly for more than three periods, the link is degraded. This is reported once, until the member answers
  directly.
* The link is also degraded if a member answers pings, but several calls within a short time find no connection to it.
  This is reported once, until something from the member arrives on a connection.
"""

from __future__ import annotations

import msgspec

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.events import ClusterEvent, LinkDegraded, NodeInfo

_SILENT_PERIODS = 3.0
_FAILED_CALLS = 3
_WINDOW_PERIODS = 60.0  # The failed calls must fall within this time. One unanswered dial takes several periods.
_MAX_WATCHED = 1024


class _Problem(msgspec.Struct, eq=False):
    """A sign of a degraded link to one member: since when it shows, and how many calls have failed."""

    since: float
    count: int = 0
    is_reported: bool = False


class LinkMonitor:
    """The links of this node that may be degraded."""

    def __init__(self, local_id: str, period: float) -> None:
        self._local_id = local_id
        self._period = period
        self._indirect: BoundedDict[str, _Problem] = BoundedDict(_MAX_WATCHED)
        """The members that only answer helpers."""
        self._calls: BoundedDict[str, _Problem] = BoundedDict(_MAX_WATCHED)
        """The members to which calls have found no connection."""

    def answered_through_others(self, node: NodeInfo, since: float, now: float) -> list[ClusterEvent]:
        """Record that only a helper got an answer in the probe that began at ``since``; return any event due."""
        problem = _watch(self._indirect, node.id, since)
        if problem.is_reported or now - problem.since <= _SILENT_PERIODS * self._period:
            return []
        return [self._report(problem, node, "it answers others, but not this node", now)]

    def should_probe_again(self, node_id: str) -> bool:
        """Return whether a member answers only through helpers and this was not reported yet."""
        problem = self._indirect.get(node_id)
        return problem is not None and not problem.is_reported

    def answered_directly(self, node_id: str) -> None:
        self._indirect.pop(node_id, None)

    def call_failed(self, node: NodeInfo, reason: str, now: float, *, is_answering: bool) -> list[ClusterEvent]:
        """Record that a call found no connection.

        Args:
            node: the target of the call.
            reason: the cause.
            now: Trio time.
            is_answering: whether the latest probe of the node was answered and it is not suspected.
        """
        problem = _watch(self._calls, node.id, now)
        if not problem.is_reported and not 0.0 <= now - problem.since <= _WINDOW_PERIODS * self._period:
            # The earlier failures are too old to count.
            problem.since = now
            problem.count = 0
        problem.count += 1
        if problem.is_reported or problem.count < _FAILED_CALLS or not is_answering:
            return []
        return [self._report(problem, node, f"calls fail, though pings are answered: {reason}", now)]

    def heard(self, node_id: str) -> None:
        """Record that something from a member arrived on a connection."""
        self._calls.pop(node_id, None)

    def forget(self, node_id: str) -> None:
        self._indirect.pop(node_id, None)
        self._calls.pop(node_id, None)

    def delay(self, lag: float) -> None:
        """Exclude the time for which this node itself was stalled."""
        for problem in self._indirect.values():
            problem.since += lag

    def _report(self, problem: _Problem, node: NodeInfo, reason: str, now: float) -> ClusterEvent:
        problem.is_reported = True
        return LinkDegraded(node=node, observer=self._local_id, reason=reason, at=now)


def _watch(table: dict[str, _Problem], node_id: str, since: float) -> _Problem:
    """Return a node's entry, a new one if necessary."""
    problem = table.get(node_id)
    if problem is None:
        problem = table[node_id] = _Problem(since)
    return problem
