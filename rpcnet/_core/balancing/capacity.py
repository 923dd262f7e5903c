"""Estimates how many calls a node serves without queueing, so that a zone can spill over when it is full.

The rules of this file:

* The usual duration of a method is the median of a few calls. It falls quickly, and rises over minutes.
* A node queues if several calls in a row take twice as long. By Little's law, its capacity is then its load, divided by
  that factor (as TCP Vegas estimates a window). A node that refuses a call is taken to have twice its capacity.
* An estimate expires, because the calls may only have become longer.
"""

from __future__ import annotations

import math
from statistics import median

import attrs

from rpcnet._util.bounded_dict import BoundedDict

_SAMPLES = 7
_IN_A_ROW = 3
_SLOW_FACTOR = 2.0
_SLOW_MARGIN = 0.01
_DOUBLES_AFTER = 120.0
_LIFETIME = 10.0
_MAX_REMEMBERED = 4096


@attrs.define(eq=False)
class _Usual:
    seconds: float = math.inf
    at: float = 0.0
    samples: list[float] = attrs.Factory(list)

    def add(self, seconds: float, now: float) -> None:
        self.samples.append(seconds)
        if len(self.samples) == _SAMPLES:
            latest = median(self.samples)
            before = latest if self.seconds in (0.0, math.inf) else self.seconds
            self.seconds = min((before + latest) / 2, before * (1 + (now - self.at) / _DOUBLES_AFTER))
            self.at = now
            self.samples = []


class Capacities:
    """The estimates of one client."""

    def __init__(self) -> None:
        self._usual: BoundedDict[str, _Usual] = BoundedDict(_MAX_REMEMBERED)
        self._slow: BoundedDict[str, list[float]] = BoundedDict(_MAX_REMEMBERED)
        self._known: BoundedDict[str, tuple[float, float]] = BoundedDict(_MAX_REMEMBERED)

    def of(self, node_id: str, now: float) -> float:
        """Return the load from which a node queues; infinity if it has not done so recently."""
        calls, until = self._known.get(node_id, (math.inf, now))
        return calls if now < until else math.inf

    def took(self, node_id: str, method: str, seconds: float, load: int, now: float) -> None:
        """Record the duration of a call, and the load of its node."""
        usual = self._usual.get(method)
        if usual is None:
            usual = self._usual[method] = _Usual()
        before = self._slow.pop(node_id, [])
        if seconds > _SLOW_FACTOR * usual.seconds + _SLOW_MARGIN:
            speeds = self._slow[node_id] = [*before, usual.seconds / seconds][-_IN_A_ROW:]
            if len(speeds) == _IN_A_ROW:
                self.overloaded(node_id, load, now, max(speeds))
        usual.add(seconds, now)

    def overloaded(self, node_id: str, load: int, now: float, speed: float = 1 / _SLOW_FACTOR) -> None:
        """Record that a node queues or refuses calls at this load."""
        self._known[node_id] = (max(load * speed, 1.0), now + _LIFETIME)
