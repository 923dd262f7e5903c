"""Estimates the *capacity* of nodes: how many calls a node serves concurrently before calls begin to queue.

``PreferZone`` uses the estimate to send calls to other zones when the worker in the caller's zone is full. A client
infers the capacity from the durations of its own calls. For example, a method usually takes 10 ms. If it takes 40 ms
on a node that has 20 calls in progress, that node works at a quarter of the speed, so its capacity is 5.

The rules of this file:

* The usual duration of a method follows the median of a few calls. It falls quickly, but rises only over minutes.
* A node queues if three calls in a row take more than twice as long as usual. By Little's law, its capacity is then its
  *load*, the number of calls in progress there, divided by the slowdown (as TCP Vegas estimates a window).
* If a node refuses a call, its capacity is taken to be half of its load.
* An estimate expires after ten seconds, because the calls may just have become longer.
"""

from __future__ import annotations

import math

import msgspec

from rpcnet._util.bounded_dict import BoundedDict

_SAMPLES = 7  # The usual duration is updated with the median of this many calls, which is an odd number.
_IN_A_ROW = 3
_SLOW_FACTOR = 2.0  # A call is slow if it takes this many times the usual duration, plus the margin in seconds.
_SLOW_MARGIN = 0.01
_DOUBLES_AFTER = 120.0  # The usual duration rises at most at the rate that would double it in this many seconds.
_LIFETIME = 10.0
_MAX_REMEMBERED = 4096


class _Usual(msgspec.Struct, eq=False):
    """The usual duration of one method."""

    seconds: float = math.inf
    """Infinite until the first samples are complete."""
    at: float = 0.0
    """When ``seconds`` was last updated."""
    samples: list[float] = msgspec.field(default_factory=list)

    def add(self, seconds: float, now: float) -> None:
        self.samples.append(seconds)
        if len(self.samples) == _SAMPLES:
            latest = sorted(self.samples)[_SAMPLES // 2]  # The median; importing `statistics` would slow the start.
            # Start at the median if there is no estimate yet, or if it is 0, from which it could never rise.
            before = latest if self.seconds in (0.0, math.inf) else self.seconds
            # Go half of the way to the new median, but limit the rise by the time that has passed.
            self.seconds = min((before + latest) / 2, before * (1 + (now - self.at) / _DOUBLES_AFTER))
            self.at = now
            self.samples = []


class Capacities:
    """The estimates of one client."""

    def __init__(self) -> None:
        self._usual: BoundedDict[str, _Usual] = BoundedDict(_MAX_REMEMBERED)
        self._slow: BoundedDict[str, list[float]] = BoundedDict(_MAX_REMEMBERED)
        """By node id: the speeds of its latest slow calls in a row, as shares of the usual speed."""
        self._known: BoundedDict[str, tuple[float, float]] = BoundedDict(_MAX_REMEMBERED)
        """By node id: its capacity, and when that estimate expires."""

    def of(self, node_id: str, now: float) -> float:
        """Return the capacity of a node; infinity if calls have not queued there recently."""
        calls, until = self._known.get(node_id, (math.inf, now))
        return calls if now < until else math.inf

    def took(self, node_id: str, method: str, seconds: float, load: int, now: float) -> None:
        """Record the duration of a call, and the load of its node."""
        usual = self._usual.get(method)
        if usual is None:
            usual = self._usual[method] = _Usual()
        before = self._slow.pop(node_id, [])  # A call of normal speed ends the row.
        if seconds > _SLOW_FACTOR * usual.seconds + _SLOW_MARGIN:
            speeds = self._slow[node_id] = [*before, usual.seconds / seconds][-_IN_A_ROW:]
            if len(speeds) == _IN_A_ROW:
                self.overloaded(node_id, load, now, max(speeds))
        usual.add(seconds, now)

    def overloaded(self, node_id: str, load: int, now: float, speed: float = 1 / _SLOW_FACTOR) -> None:
        """Record that a node queues or refuses calls at this load; ``speed`` is a share of its usual speed."""
        self._known[node_id] = (max(load * speed, 1.0), now + _LIFETIME)
