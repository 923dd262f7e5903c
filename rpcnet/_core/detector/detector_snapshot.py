"""Read access to the state of the failure detector, for a node's statistics and for ``membership.phi``.

It is a live view, because a copy would have to include every member. It is read in the thread of the event loop, and so
is always current. *Phi* says how improbable a member's silence is: a phi of 2 is one chance in a hundred.
"""

from __future__ import annotations

import math

import attrs

from rpcnet._core.membership.stalls import StallMonitor
from rpcnet._util.by_fields import ByFields

from .evidence import Evidence
from .probe_schedule import Peers
from .prober import Prober
from .suspicion import SuspicionTable


@attrs.define(eq=False)
class DetectorCounters:
    """Counters that no other part of the detector keeps."""

    failed_probes: int = 0
    suspicions: int = 0
    false_suspicions: int = 0


@attrs.frozen(eq=False, repr=False, kw_only=True)
class DetectorStatistics(ByFields):
    """Counters and the current state of the failure detector; the counters restart at zero if its task is restarted."""

    probes: int = 0
    """How often a member was probed; a probe without an answer takes several pings, and helpers."""
    failed_probes: int = 0
    """How many of these probes got no answer."""
    suspicions: int = 0
    """How often a member became suspected, by any node."""
    false_suspicions: int = 0
    """How many of these suspicions the member refuted."""
    highest_phi: float = 0.0
    """The highest phi of any member that has not failed; see :meth:`ClusterMembership.phi`."""
    loop_lag: float = 0.0
    """The greatest lateness of this node's event loop in this minute and the one before, in seconds."""
    loop_lag_total: float = 0.0
    """The total lateness of the event loop in seconds, measured two to ten times a second."""


class DetectorSnapshot:
    """What the detector knows about the other nodes."""

    def __init__(
        self,
        local_id: str,
        *,
        peers: Peers,
        suspicions: SuspicionTable,
        evidence: Evidence,
        prober: Prober,
        stalls: StallMonitor,
        counters: DetectorCounters,
    ) -> None:
        self._local_id = local_id
        self._peers = peers
        self._suspicions = suspicions
        self._evidence = evidence
        self._prober = prober
        self._stalls = stalls
        self._counters = counters

    def phi(self, node_id: str, now: float) -> float:
        """Return how improbable the node's silence is if it is alive, as -log10 of the probability.

        This is at most 3, from this node's own latest probe, if the node is not suspected; the joint evidence if it is;
        and infinite if the node failed, left or is unknown.
        """
        suspicion = self._suspicions.get(node_id)
        if suspicion is not None:
            return suspicion.phi(now)
        is_known = node_id in self._peers or node_id == self._local_id
        return self._evidence.latest(node_id) if is_known else math.inf

    def rtt(self, node_id: str) -> float | None:
        """Return the round trip to a member in seconds, measured recently or predicted from coordinates, or None."""
        return self._prober.rtt(node_id)

    def statistics(self, now: float) -> DetectorStatistics:
        """Return the counters and the current state; the cost grows with the number of suspected or silent members."""
        suspected = [
            suspicion.phi(now)
            for node_id in self._suspicions
            if (suspicion := self._suspicions.get(node_id)) is not None
        ]
        return DetectorStatistics(
            **attrs.asdict(self._counters),
            probes=self._prober.started,
            highest_phi=max([self._evidence.highest, *suspected]),
            loop_lag=self._stalls.longest,
            loop_lag_total=self._stalls.total,
        )
