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
"""

from __future__ import annotations

import math
from collections.abc import Callable

REST_SECONDS = 30.0


class PeriodicRest:
    """Follows the halts of one node.

    Args:
        methods: the full names of the node's periodic methods that run on only one node.
    """

    def __init__(self, methods: frozenset[str]) -> None:
        self._methods = methods
        self._is_writable = False
        self._steady_at = -math.inf
        """When the node will have been writable for ``REST_SECONDS`` after its last halt; infinity during a halt."""
        self.withheld: frozenset[str] = frozenset()
        """The methods that the node does not offer."""

    def next_timer(self) -> float:
        """Return when :meth:`update` is due even if nothing changes; infinity unless the node rests."""
        return self._steady_at if self.withheld else math.inf

    def update(self, now: float, *, is_writable: bool, has_substitute: Callable[[str], bool]) -> None:
        """Bring ``withheld`` up to date.

        Args:
            now: Trio time.
            is_writable: whether the node is writable now.
            has_substitute: returns whether another node can run a method.
        """
        if self._is_writable and not is_writable:
            self._begin_halt(now)
        self._is_writable = is_writable
        if not is_writable:
            return
        if self._steady_at == math.inf:  # The halt has just ended.
            self._steady_at = now + REST_SECONDS
        if now >= self._steady_at:
            self.withheld = frozenset()
        else:
            self.withheld = frozenset(filter(has_substitute, self.withheld))

    def _begin_halt(self, now: float) -> None:
        is_flapping = now < self._steady_at
        if is_flapping:
            self.withheld = self._methods
        self._steady_at = math.inf
