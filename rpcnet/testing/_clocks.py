"""Lets the clock of a simulated node run fast or slow (*drift*), although all nodes share one Trio run and its clock.

The clock of the run shows *true* time. The clock of a node shows *local* time, and that is what ``trio.current_time()``
returns in the node's tasks. For example, a node drifts by +10 % from true time 100 on. At true time 110 its clock shows
111, and a ``trio.sleep(11)`` that it began at 100 ends.

The rules of this file:

* Local time does not jump when the drift changes. It continues from its current value at the new rate.
* A node sets its deadlines in local time, but Trio waits in true time. So Trio's heap of deadlines is replaced by one
  that converts each deadline, and that heap is rebuilt whenever a drift changes.
* A task belongs to the node whose *root task*, the first task of its simulated process, is its ancestor. A cancel scope
  belongs to the node in which it was entered.
* The conversion of a deadline rounds up, so a task that wakes up at its deadline sees that the deadline has passed.
* Timestamps of different nodes are not comparable, as between real machines. Likewise, a task outside the node reads
  true time even while it uses the node's objects, so it must not pass deadlines to them.
* Until the first clock drifts, Trio's heap of deadlines is not replaced and no time is converted.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs
import trio
from trio.lowlevel import Task

from rpcnet._util.concurrency.threads import current_turn
from rpcnet._util.trio_internals import ConvertedDeadlines, encloses, task_inside

from ._pausing import ancestry

_INFINITY = math.inf


@attrs.define(eq=False)
class NodeClock:
    """The clock of a node: local time as a linear function of true time."""

    true_base: float = 0.0
    """The true time at which the rate was last changed."""
    local_base: float = 0.0
    """The local time at that moment."""
    rate: float = 1.0
    """Local seconds per true second."""

    def local(self, true: float) -> float:
        """Convert true time to local time."""
        return self.local_base + (true - self.true_base) * self.rate

    def true(self, local: float) -> float:
        """Return the earliest true time at which the clock has reached a local time."""
        if not math.isfinite(local):
            return local
        true = self.true_base + (local - self.local_base) / self.rate
        while self.local(true) < local:  # Rounding may have made the result slightly too early.
            true = math.nextafter(true, _INFINITY)
        return true

    def change(self, true: float, rate: float) -> None:
        """Change the rate from a given true time on."""
        self.local_base = self.local(true)
        self.true_base = true
        self.rate = rate


class NodeClocks:
    """The clocks of all nodes of a run."""

    def __init__(self) -> None:
        clock: Any = trio.lowlevel.current_clock()
        self._true: Callable[[], float] = clock.current_time
        self._read: Any = partial(self._true)
        """Replaces the method ``current_time`` of Trio's clock. It returns true time until the first clock drifts, and
        local time from then on.

        The method cannot simply be replaced at the first drift, because nodes keep references to it. But the function
        inside a ``partial`` can be changed in place, which ``_update_deadlines`` does.
        """
        clock.current_time = self._read
        self._clocks: dict[Task, NodeClock] = {}
        """The clock of each node, by its root task."""
        self._deadlines: ConvertedDeadlines | None = None
        """The replacement of Trio's heap of deadlines; None until a clock drifts."""

    def true_time(self) -> float:
        """Return the time of the run, in any task."""
        return self._true()

    def put(self, root: Task, clock: NodeClock) -> None:
        """Give a task and all its descendants a clock of their own."""
        self._clocks[root] = clock
        differs_from_true_time = clock.rate != 1.0 or clock.local_base != clock.true_base
        if differs_from_true_time:
            self._update_deadlines()

    def remove(self, root: Task) -> None:
        """Let a root task read true time again, because its node has ended."""
        self._clocks.pop(root, None)
        if self._deadlines is not None:
            self._deadlines.map_again()  # Convert all deadlines anew, now without this node's clock.

    def set_rate(self, clock: NodeClock, rate: float) -> None:
        """Change the rate of a clock from now on."""
        clock.change(self._true(), rate)
        self._update_deadlines()

    def _update_deadlines(self) -> None:
        """Convert all deadlines again after a clock has changed. The first call also switches to local times."""
        if self._deadlines is None:
            self._deadlines = ConvertedDeadlines(self._true_deadline)
            # Make the `partial` call `_current_time`. Its state is (function, arguments, keywords, attributes).
            self._read.__setstate__((self._current_time, (), None, None))
        self._deadlines.map_again()

    def _current_time(self) -> float:
        """Return the local time of the caller. Trio's run loop belongs to no node, and gets true time."""
        now = self._true()
        if trio.lowlevel.in_trio_task():
            clock = self.clock_of(trio.lowlevel.current_task())
        elif (turn := current_turn()) is not None:
            clock = self.clock_of(turn.task)  # A simulated thread has the clock of the task that waits for it.
        else:
            clock = None
        return now if clock is None else clock.local(now)

    def clock_of(self, task: Task) -> NodeClock | None:
        """Return the clock of the node that a task belongs to; None if the task belongs to no node."""
        clocks = self._clocks
        return next((clocks[ancestor] for ancestor in ancestry(task) if ancestor in clocks), None)

    def _true_deadline(self, scope: trio.CancelScope, deadline: float) -> float:
        """Convert a deadline to true time, with the clock of the node in which its scope was entered."""
        # A scope does not know its node. But if it was entered in a node, all tasks inside it belong to that node.
        task = task_inside(scope)
        if task is None:
            return deadline
        root = next((ancestor for ancestor in ancestry(task) if ancestor in self._clocks), None)
        if root is None or root.parent_nursery is None:
            return deadline  # The task belongs to no node.
        if encloses(scope, root.parent_nursery):
            return deadline  # The scope surrounds the whole node, so it was entered outside.
        return self._clocks[root].true(deadline)
