"""Signs that the machine is overloaded: how much more time suspects get, and which stalls this node announces.

On an overloaded machine, live nodes answer late. A failure detector that reacts with more probes, accusations and
gossip adds to the load, until healthy nodes are declared failed. A node measures the *stalls* of its own event loop by
how late a regular timer, its *tick*, fires. It *announces* long stalls by gossip, so that other nodes allow for them,
and treat it as *degraded*. A *suspect* is a silent member that is declared failed unless it responds in time.

The rules of this file:

* Nodes on one machine are overloaded together, and an overloaded node answers only after many short stalls. So if this
  node has been late repeatedly in the last minute or two, suspects get more time. Each second of lateness in total adds
  the usual time once more, up to four times the usual time.
* A handler that blocks the loop is always announced immediately, and the node's own application hears of every stall.

When 32 or more nodes join within twenty seconds (a *mass join*), they probably share a busy machine. Counted from the
last of these joins:

* For 20 seconds, the detector is *lenient*: silence means nothing. Other nodes are not asked to ping a silent member,
  because that alone can keep the machine busy.
* For the same 20 seconds, late ticks are not announced. Every node would tell every other that it is degraded, and a
  minute later that it has recovered, and that work would cause the next stalls.
* For 40 seconds, suspects have four times the usual time.

A node that has just started, or found its first member, does not know yet whether it is part of a mass join. So it
begins a *hold*, which postpones the announcement of late ticks:

1. During the hold, the node only remembers its greatest lateness. If a mass join is detected, that lateness is dropped.
2. The hold ends when the event loop has run for three seconds, stalls not counted, or after six seconds in total.
3. The next tick announces the remembered lateness.
"""

from __future__ import annotations

import math

from rpcnet._core.membership.stalls import StallMonitor
from rpcnet.events import ClusterEvent

_MOST_SLOWNESS = 4.0
_MANY_ARRIVALS = 32
_ARRIVALS_COUNT_FOR = 20.0
_LENIENT_FOR = 20.0
_CROWDED_FOR = 40.0  # Seconds after a mass join for which suspects have the most time.
_HOLD_FOR = 3.0  # Seconds for which a node that has just started holds back the announcement of its stalls.
_LONGEST_HOLD = 6.0


class OverloadMonitor:
    """Watches this node's stalls and the rate at which nodes join."""

    def __init__(self, now: float) -> None:
        self.stalls = StallMonitor(now)
        """All stalls of this node."""
        self._announced = StallMonitor(now)
        """Only the stalls that other nodes are told about."""
        self._held = 0.0
        """The greatest lateness that has yet to be announced. Between ticks, it is 0 except during a hold."""
        self._n_arrivals = 0
        """How many nodes have joined since ``_arrivals_from``."""
        self._arrivals_from = now
        self._mass_join_at = -math.inf
        """The time of the last join that was part of a mass join; minus infinity if there was none."""
        self.hold_stalls(now)

    @property
    def announced_stall(self) -> float:
        """The length of this node's stalls that other nodes are told, in seconds, rounded down to a power of two."""
        return self._announced.stall

    @property
    def lenient_until(self) -> float:
        """Until when the silence of a member means nothing."""
        return self._mass_join_at + _LENIENT_FOR

    def slowness(self, now: float) -> float:
        """Return the factor by which the time of a silent suspect is extended."""
        if now < self._mass_join_at + _CROWDED_FOR:
            return _MOST_SLOWNESS
        return min(1.0 + self.stalls.repeated, _MOST_SLOWNESS)

    def count_arrival(self, now: float) -> None:
        """Count a node that has joined, to detect a mass join."""
        if now > self._arrivals_from + _ARRIVALS_COUNT_FOR:
            self._n_arrivals = 0
            self._arrivals_from = now
        self._n_arrivals += 1
        if self._n_arrivals >= _MANY_ARRIVALS:
            self._mass_join_at = now

    def hold_stalls(self, now: float) -> None:
        """Begin a hold: announce no late ticks until it is clear whether many nodes are joining."""
        self._hold_until = now + _HOLD_FOR  # Each late tick postpones this end of the hold.
        self._hold_limit = now + _LONGEST_HOLD  # This end is never postponed.

    def record_handler(self, handler: str | None, seconds: float, now: float) -> None:
        """Record which handler blocked the loop just now, and for how long."""
        self.stalls.record_handler(handler, seconds, now)
        self._announced.record_handler(handler, seconds, now)

    def observe(self, lateness: float, now: float) -> list[ClusterEvent]:
        """Record the lateness of a tick, and return the events for the application."""
        due = now - lateness
        # A tick that was due during a mass join is not announced. The mass join also explains the lateness that was
        # held back so far, so that lateness is dropped too.
        self._held = 0.0 if due < self.lenient_until else max(self._held, lateness)
        is_holding = due < self._hold_until and now <= self._hold_limit
        if is_holding:
            self._hold_until += lateness  # Only the time in which the loop runs counts.
            self._announced.observe(0.0, now)  # To other nodes, this tick was punctual.
        else:
            self._announced.observe(self._held, now)
            self._held = 0.0
        return self.stalls.observe(lateness, now) or []
