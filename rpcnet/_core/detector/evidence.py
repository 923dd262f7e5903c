"""What the results of this node's probes say about other members, and about this node itself.

A probe is a *cycle* of several pings to one member. If it fails, either the member is down, or this node's own network
is. A node whose cable is pulled would otherwise accuse every member. So :class:`Evidence` weighs each failure by how
well this node's other probes go, and :class:`Isolation` handles the case that the node itself is cut off. Evidence is
measured in *phi* (``phi.py``): a phi of 2 means that a live member would be this silent once in 10^2 times.

Evidence against a member:

* The latest cycle to each member yields a phi, which is 0 if the member answered. Only other values are stored.
* A cycle is *refused* if the member's host reported that the port is closed. Such a report does not depend on this
  node's condition, so it yields at least a phi of 3.
* Each further failed cycle to the same member in a row adds half a point.

Isolation:

* This node is cut off if more than half of its latest cycles failed, each to a different member, and other nodes accuse
  less than a quarter of those members. For this decision, a refused cycle counts as answered, because the host has
  answered. Its member is still unreachable, and is given up like a silent member.
* That conclusion needs cycles to at least five members. In a smaller cluster it needs all members, and at least two.
* A node that is cut off neither accuses members nor declares them failed for the cluster.
* After four times the usual wait for a verdict, it *gives up* the unreachable members: it lists them as failed, but
  tells nobody. If no member has answered in the meantime, it gives up all members.
* The isolation ends when enough probes succeed again, or when other nodes accuse the same members.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from rpcnet._core.signals import IsolationEnded
from rpcnet.events import ClusterEvent, NodeInfo, SelfIsolated

from .phi import Credibility
from .probe_schedule import Peers
from .prober import Cycle
from .suspicion import REFUSED_PHI, SuspicionTable

# A node can only seem cut off once it has probed `_ENOUGH_TARGETS` members. If there are fewer, it must have probed all
# of them, and at least `_MIN_TARGETS`.
_ENOUGH_TARGETS = 5
_MIN_TARGETS = 2
_MOST_INTERVALS_OVERDUE = 4  # Short stalls postpone giving up members by at most this many times the usual wait.


def looks_isolated(outcomes: Sequence[tuple[str, bool]], accused_by_others: Sequence[str], n_others: int) -> bool:
    """Return whether a node with these results is cut off itself.

    Args:
        outcomes: each target, and whether the latest cycle to it failed.
        accused_by_others: the targets that other nodes accuse too.
        n_others: the number of other members.
    """
    n_needed = max(_MIN_TARGETS, min(_ENOUGH_TARGETS, n_others))
    if len(outcomes) < n_needed:
        return False
    failed = [target for target, has_failed in outcomes if has_failed]
    supported = [target for target in failed if target in accused_by_others]
    return 2 * len(failed) > len(outcomes) and 4 * len(supported) < len(failed)


class Isolation:
    """Whether this node is cut off, and when it gives up the unreachable members.

    An isolation takes these steps:

    1. :meth:`begin` plans when to give up members first. It stores that time in ``_planned_at``, which no stall moves,
       and in ``_gives_up_at``, which is the actual timer.
    2. If this node stalls, :meth:`delay` moves the timer. If the detector is late for the timer, it calls
       :meth:`postpone` once, to read the answers that may be waiting in its socket.
    3. When the timer is due, :meth:`give_up` restarts the timer, and makes ``_planned_at`` infinite. Steps 2 and 3 then
       repeat.
    4. :meth:`end` may come after any step. It makes ``_gives_up_at`` infinite, which means "not cut off".

    :meth:`take_end` reports whichever of steps 3 and 4 comes first.
    """

    def __init__(self) -> None:
        self._gives_up_at = math.inf
        """When members are given up next, including the delays for stalls of this node."""
        self._interval = 0.0
        """The seconds from the start of the isolation to giving up members, and from then to the next time."""
        self._planned_at = math.inf
        """When a node without stalls would first give up members; infinite once it has done so."""
        self._unreported_since: float | None = None
        """When the isolation began; None once :meth:`take_end` has reported its outcome."""
        self.is_postponed = False
        """Whether :meth:`postpone` was called since the last :meth:`begin` or :meth:`give_up`."""
        self._has_answered = False
        """Whether any member has answered during this isolation."""
        self._unreached: dict[str, None] = {}
        """The members whose latest cycle has failed during this isolation, as an ordered set."""

    @property
    def is_on(self) -> bool:
        """Whether this node is cut off."""
        return self._gives_up_at < math.inf

    @property
    def gives_up_at(self) -> float:
        """When to give up unreachable members; infinite if this node is not cut off."""
        return self._gives_up_at

    def take_end(self, now: float) -> list[ClusterEvent]:
        """Return ``IsolationEnded``, once per isolation: when it has ended, or when members were first given up.

        In the second case, this node is still cut off. The event only says that the detector has reached a decision.
        """
        since = self._unreported_since
        # With `since` at None, there is no isolation to report. With a finite `_planned_at`, nobody was given up yet.
        if since is None or (self.is_on and self._planned_at < math.inf):
            return []
        self._unreported_since = None
        return [IsolationEnded(since, at=now)]

    def begin(self, failed: Sequence[str], give_up_after: float, now: float) -> None:
        """Begin an isolation, after the cycles to the ``failed`` members got no answer."""
        self._interval = give_up_after
        self._planned_at = now + give_up_after
        self._gives_up_at = now + give_up_after
        self.is_postponed = False
        self._unreported_since = now
        self._has_answered = False
        self._unreached = dict.fromkeys(failed)

    def end(self) -> None:
        self._gives_up_at = math.inf
        self._unreached = {}

    def delay(self, lag: float, now: float, *, judge_from: float, is_long: bool) -> None:
        """Postpone giving up members because this node has stalled for ``lag`` seconds.

        A stall counts in full only up to a limit::

            stall   its limit                                       within the limit     beyond the limit
            long    it began before `_planned_at`                   restarts the timer   pauses it; new probes get time
            short   it ended by `_planned_at` plus four intervals   pauses the timer     is ignored

        The limits exist because a node that keeps stalling must give up the members eventually. Otherwise it would
        never ask for the external lease with which ``LeaseQuorum`` decides a partition. Once members have been given
        up, ``_planned_at`` is infinite, so every stall is within its limit.

        ``judge_from`` is the time by which the datagrams that have waited during the stall will have been read.
        """
        if not self.is_on:
            return
        if is_long and now - lag < self._planned_at:  # A long stall that began before the planned time: restart.
            self._gives_up_at = now + self._interval
        elif is_long:  # A later long stall: pause the timer, and leave at least a quarter of the wait for new probes.
            self._gives_up_at = max(self._gives_up_at + lag, now + self._interval / 4)
        elif now <= self._planned_at + _MOST_INTERVALS_OVERDUE * self._interval:  # A short stall: pause the timer.
            self._gives_up_at = max(self._gives_up_at + lag, judge_from)

    def postpone(self, at: float) -> None:
        """Postpone giving up members until ``at``."""
        self._gives_up_at = at
        self.is_postponed = True

    def note(self, target: str, *, failed: bool) -> None:
        """Record the result of a cycle to ``target``."""
        if not self.is_on:
            return
        if failed:
            self._unreached[target] = None
        else:
            self._has_answered = True
            self._unreached.pop(target, None)

    def forget(self, target: str) -> None:
        self._unreached.pop(target, None)

    def give_up(self, members: Sequence[str], now: float) -> list[str]:
        """Return the members to give up now, and schedule the next time.

        If any member has answered during this isolation, these are the unreached members. Otherwise they are all.
        """
        self._gives_up_at = now + self._interval
        self.is_postponed = False
        self._planned_at = math.inf
        return list(self._unreached) if self._has_answered else list(members)


REPEATED_FAILURE = 0.5
"""The phi that each further failure to reach the same member adds."""


class Evidence:
    """The results of this node's probe cycles."""

    def __init__(self, local_id: str, peers: Peers, suspicions: SuspicionTable) -> None:
        self._local_id = local_id
        self._peers = peers
        self._suspicions = suspicions
        self._credibility = Credibility()
        """Remembers whether the latest cycle to each recent target has failed, to estimate this node's own fault."""
        self._streaks: dict[str, int] = {}
        """How many cycles to each member have failed in a row."""
        self._latest: dict[str, float] = {}
        """The phi of the latest cycle to each member that did not answer it."""
        self.isolation = Isolation()
        """Whether this node is cut off."""

    def latest(self, node_id: str) -> float:
        """Return the phi of the latest cycle to a member: 0 if it answered."""
        return self._latest.get(node_id, 0.0)

    @property
    def highest(self) -> float:
        """The highest phi of the latest cycles to all members."""
        return max(self._latest.values(), default=0.0)

    def forget(self, node_id: str) -> None:
        """Drop everything that is known about a member."""
        self._streaks.pop(node_id, None)
        self._latest.pop(node_id, None)
        self._credibility.forget(node_id)
        self.isolation.forget(node_id)

    def clear(self, node_id: str) -> None:
        """Drop the phi of the latest cycle to a member, when its suspicion ends.

        Unlike :meth:`answered`, this keeps the count of its failures in a row.
        """
        self._latest.pop(node_id, None)

    def answered(self, node_id: str) -> None:
        """Record a sign of life from a member."""
        self._streaks.pop(node_id, None)
        self._latest.pop(node_id, None)
        self._credibility.observe(node_id, failed=False)
        self.isolation.note(node_id, failed=False)

    def failed(self, cycle: Cycle, silence: float) -> float:
        """Record a failed cycle; return the evidence against its member, including the failures in a row before it.

        Args:
            cycle: the failed cycle.
            silence: how probable the cycle's silence is if the member is alive.
        """
        node_id = cycle.node_id
        # A refusal shows that this node's network works, but the member itself has not been reached. If even the
        # helpers that were asked to ping the member have not answered, the failure says more about this node.
        self._credibility.observe(node_id, failed=not cycle.is_refused, were_helpers_silent=cycle.were_helpers_silent)
        self.isolation.note(node_id, failed=True)
        streak = self._streaks.get(node_id, 0)
        self._streaks[node_id] = streak + 1
        # If the member is alive, either its answers were lost, or this node itself is the cause. `silence` and `doubt`
        # are the probabilities of these two. For example, 0.009 and 0.001 add up to 1 in 100, which is a phi of 2.
        # Failed targets that other nodes accuse too do not raise the doubt.
        doubt = self._credibility.doubt(self._supported(self._credibility.failed()))
        phi = -math.log10(silence + doubt)
        if cycle.is_refused:
            phi = max(phi, REFUSED_PHI)
        self._latest[node_id] = max(phi, 0.0)  # The sum of the two estimates may exceed 1, which makes phi negative.
        return phi + streak * REPEATED_FAILURE

    def _supported(self, targets: Iterable[str]) -> list[str]:
        """Return the targets that other nodes accuse too."""
        return [target for target in targets if self._suspicions.is_supported(target, self._local_id)]

    def reconsider(self, give_up_after: float, now: float) -> list[ClusterEvent]:
        """Decide whether this node is cut off. When an isolation ends, the clocks of all suspicions restart."""
        outcomes = self._credibility.recent()
        failed = [target for target, has_failed in outcomes if has_failed]
        is_isolated = looks_isolated(outcomes, self._supported(failed), len(self._peers))
        if is_isolated == self.isolation.is_on:
            return []
        if is_isolated:
            self.isolation.begin(failed, give_up_after, now)
            return [SelfIsolated(failed=tuple(failed), at=now)]
        self.isolation.end()
        self._suspicions.delay(0.0, now, judge_from=now, is_long=True)  # As after a long stall, the clocks restart.
        return []

    def expired_members(self, now: float) -> list[NodeInfo]:
        """Return the members to give up, and schedule the next time. Only call this when ``gives_up_at`` has come."""
        nodes = [self._peers.get(node_id) for node_id in self.isolation.give_up(list(self._peers), now)]
        return [node for node in nodes if node is not None]
