"""Clocks that run fast or slow for the tasks of one node, on top of the single clock of a run.

The rules of this file:

* The clock of the run shows *true* time. If the clock of a node drifts, ``trio.current_time()`` returns *local* time in
  its tasks. Local time continues from its value when the drift was set, faster or slower by the given fraction. The
  deadlines of that node are local; Trio's heap of deadlines holds true times and is rebuilt when a drift changes.
* A task belongs to the node in whose block it runs, and a cancel scope to the node in which it was entered. The true
  time of a deadline is never before the moment at which the node's clock shows it, despite rounding: a task that wakes
  up at a deadline sees that it has passed.
* Nodes may send each other timestamps, which the receiver must treat with caution, as between machines. Deadlines must
  not cross clocks: a task outside the node that works on the node's objects reads true time.
* Trio's deadlines are not replaced unless a clock drifts.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs
import trio
from trio.lowlevel import Task

from rpcnet._util.threads import current_turn
from rpcnet._util.trio_internals import ConvertedDeadlines, encloses, task_inside

from ._pausing import ancestry

_INFINITY = math.inf


@attrs.define(eq=False)
class NodeClock:
    """The clock of a node: local time as a linear function of true time."""

    true_base: float = 0.0
    local_base: float = 0.0
    rate: float = 1.0

    def local(self, true: float) -> float:
        """Convert true time to local time."""
        return self.local_base + (true - self.true_base) * self.rate

    def true(self, local: float) -> float:
        """Return the earliest true time at which the clock has reached a local time."""
        if not math.isfinite(local):
            return local
        true = self.true_base + (local - self.local_base) / self.rate
        while self.local(true) < local:
            true = math.nextafter(true, _INFINITY)
        return true

    def change(self, true: float, rate: float) -> None:
        """Change the rate from a given true time on."""
        self.true_base, self.local_base = true, self.local(true)
        self.rate = rate


class NodeClocks:
    """The clocks of all nodes of a run."""

    def __init__(self) -> None:
        clock: Any = trio.lowlevel.current_clock()
        self._true: Callable[[], float] = clock.current_time
        self._read: Any = partial(self._true)
        """The method of the clock. It is changed in place, because nodes keep it from before the first drift."""
        clock.current_time = self._read
        self._clocks: dict[Task, NodeClock] = {}
        self._deadlines: ConvertedDeadlines | None = None

    def true_time(self) -> float:
        """Return the time of the run, in any task."""
        return self._true()

    def put(self, root: Task, clock: NodeClock) -> None:
        """Give a task and all its descendants a clock of their own."""
        self._clocks[root] = clock
        if clock.rate != 1.0 or clock.local_base != clock.true_base:
            self._adjust()

    def remove(self, root: Task) -> None:
        """Return a task that has ended its work to the time of the run."""
        self._clocks.pop(root, None)
        if self._deadlines is not None:
            self._deadlines.map_again()

    def set_rate(self, clock: NodeClock, rate: float) -> None:
        """Change the rate of a clock from now on."""
        clock.change(self._true(), rate)
        self._adjust()

    def _adjust(self) -> None:
        if self._deadlines is None:
            self._deadlines = ConvertedDeadlines(self._true_deadline)
            self._read.__setstate__((self._current_time, (), None, None))
        self._deadlines.map_again()

    def _current_time(self) -> float:
        """Replace the clock's method. The run loop, which is not in a task, reads true time."""
        now = self._true()
        if trio.lowlevel.in_trio_task():
            clock = self.clock_of(trio.lowlevel.current_task())
        else:
            clock = None if (turn := current_turn()) is None else self.clock_of(turn.task)
        return now if clock is None else clock.local(now)

    def clock_of(self, task: Task) -> NodeClock | None:
        """Return the clock of the node that a task belongs to."""
        clocks = self._clocks
        return next((clocks[above] for above in ancestry(task) if above in clocks), None)

    def _true_deadline(self, scope: trio.CancelScope, deadline: float) -> float:
        """Convert a deadline with the clock of the node in which its scope was entered."""
        task = task_inside(scope)  # in a node's scope, all tasks belong to the node
        root = None if task is None else next((above for above in ancestry(task) if above in self._clocks), None)
        if root is None or root.parent_nursery is None or encloses(scope, root.parent_nursery):
            return deadline
        return self._clocks[root].true(deadline)
