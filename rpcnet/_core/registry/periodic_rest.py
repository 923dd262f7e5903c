"""Decides which periodic methods a node leaves to other nodes, because its link flaps.

The oldest writable node runs a periodic method (``periodic_choice.py``). If its link keeps failing, it would take the
method back after each cut, and the next cut would cancel its run. So such a node *rests*: it is writable, but
*withholds* its periodic methods, which means that its tag does not list them. Nodes of all versions choose by that tag,
so they all agree. For example::

     0 s  The node is halted, because it is cut off.
     5 s  It is writable again, and runs its methods as before.
    15 s  It is halted a second time, and withholds its methods.
    20 s  It is writable again, and rests. Another node runs the methods.
    50 s  It has been writable for 30 s, and offers the methods again.

The rules of this file:

* A single halt causes no rest, so the method stays on its node.
* The link flaps if the node is halted again within ``REST_SECONDS``, which is also the length of a rest. So a link that
  fails at regular intervals either keeps its node resting, or never makes it rest.
* The node withholds its methods as soon as it is halted. Other nodes then never see it writable with these methods.
* A resting node offers a method again as soon as no other node can run it, and keeps offering it until the next halt.
  If a switch flaps, all nodes rest, and they would otherwise keep passing the method to each other.
* A node of 0.12.0 cancels its run when the method is taken back. So if a run has become due during the rest, the node
  keeps withholding that method until shortly before its next run.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

REST_SECONDS = 30.0
_HANDOVER_SECONDS = 5.0
"""How long before its next run a method is offered again, so that the other node hears of that in time."""


class PeriodicRest:
    """Follows the halts of one node.

    Args:
        intervals: the seconds between two runs of each periodic method that runs on only one node, by its full name.
    """

    def __init__(self, intervals: Mapping[str, float]) -> None:
        self._intervals = intervals
        self._is_writable = False
        self._steady_at = -math.inf
        """When the node will have been writable for ``REST_SECONDS`` after its last halt; infinity during a halt."""
        self._began_at = 0.0
        """When the current rest began."""
        self._offered_at: dict[str, float] = {}
        """When each withheld method will be offered again; infinity during a halt."""

    @property
    def withheld(self) -> frozenset[str]:
        """The methods that the node does not offer."""
        return frozenset(self._offered_at)

    def next_timer(self) -> float:
        """Return when :meth:`update` is due even if nothing changes; infinity unless the node rests."""
        return min(self._offered_at.values(), default=math.inf)

    def update(self, now: float, unix_time: float, *, is_writable: bool, has_substitute: Callable[[str], bool]) -> None:
        """Bring ``withheld`` up to date.

        Args:
            now: Trio time.
            unix_time: the same moment in seconds since 1970, which determines when runs are due.
            is_writable: whether the node is writable now.
            has_substitute: returns whether another node can run a method.
        """
        if self._is_writable and not is_writable:
            self._begin_halt(now)
        self._is_writable = is_writable
        if not is_writable:
            return
        if self._steady_at == math.inf:
            self._end_halt(now, unix_time)
        self._offered_at = {
            method: time for method, time in self._offered_at.items() if now < time and has_substitute(method)
        }

    def _begin_halt(self, now: float) -> None:
        if not self._offered_at:
            self._began_at = now
        is_flapping = now < self._steady_at
        self._offered_at = dict.fromkeys(self._intervals if is_flapping else self._offered_at, math.inf)
        self._steady_at = math.inf

    def _end_halt(self, now: float, unix_time: float) -> None:
        """Choose when each withheld method is offered again, unless the node is halted before that."""
        self._steady_at = now + REST_SECONDS
        for method in self._offered_at:
            interval = self._intervals[method]
            last_due_at = self._steady_at - (unix_time + REST_SECONDS) % interval
            self._offered_at[method] = self._steady_at
            if last_due_at >= self._began_at:
                self._offered_at[method] = max(self._steady_at, last_due_at + interval - _HANDOVER_SECONDS)
