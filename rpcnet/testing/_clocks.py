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
* Trio is not patched unless a clock drifts.
* This relies on private parts of Trio: the deadlines of a run, the tasks of a scope, and the clock's method. A test
  fails when they change.
"""

# ruff: noqa: SLF001 - private names of Trio, see above

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from typing import Any

import attrs
import trio
from trio._core._run import GLOBAL_RUN_CONTEXT, CancelReason, Deadlines
from trio.lowlevel import Task

from ._pausing import ancestry

_MAX_STALE = 1000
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
        clock = trio.lowlevel.current_clock()
        self._true: Callable[[], float] = clock.current_time
        self._clock: Any = clock
        self._clocks: dict[Task, NodeClock] = {}
        self._deadlines: _Deadlines | None = None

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
            runner: Any = GLOBAL_RUN_CONTEXT.runner
            runner.deadlines = self._deadlines = _Deadlines(self, runner.deadlines)
            self._clock.current_time = self._current_time
        self._deadlines.map_again()

    def _current_time(self) -> float:
        """Replace the clock's method. The run loop, which is not in a task, reads true time."""
        now = self._true()
        task = getattr(GLOBAL_RUN_CONTEXT, "task", None)
        clock = None if task is None else self.clock_of(task)
        return now if clock is None else clock.local(now)

    def clock_of(self, task: Task) -> NodeClock | None:
        """Return the clock of the node that a task belongs to."""
        clocks = self._clocks
        return next((clocks[above] for above in ancestry(task) if above in clocks), None)

    def clock_of_scope(self, scope: Any) -> NodeClock | None:
        """Return the clock of the node in which a scope was entered."""
        status = scope._cancel_status
        task = None if status is None else _some_task(status)
        root = None if task is None else next((above for above in ancestry(task) if above in self._clocks), None)
        if root is None or root.parent_nursery is None:
            return None
        outside: Any = root.parent_nursery._cancel_status
        while outside is not None:
            if outside is status:  # the scope encloses the whole node
                return None
            outside = outside._parent
        return self._clocks[root]


def _some_task(status: Any) -> Task | None:
    """Return any task inside a scope: in a node's scope, all tasks belong to the node."""
    todo = [status]
    while todo:
        current = todo.pop()
        for task in current._tasks:
            found: Task = task
            return found
        todo.extend(current._children)
    return None


class _Deadlines(Deadlines):
    """The deadlines of a run, ordered by true time.

    Args:
        clocks: convert deadlines to true time.
        before: the deadlines that this object replaces.
    """

    def __init__(self, clocks: NodeClocks, before: Deadlines) -> None:
        super().__init__()
        self._clocks = clocks
        self._scopes: dict[Any, float] = {}
        """The true time of each scope's deadline. Heap entries with another time are stale."""
        self._order: list[tuple[float, int, Any]] = []
        self._count = 0
        for local, _, scope in sorted(before._heap, key=lambda entry: entry[0]):
            if local == scope._registered_deadline and scope not in self._scopes:
                self.add(local, scope)

    def add(self, deadline: float, cancel_scope: Any) -> None:
        """Add a scope with its local deadline."""
        clock = self._clocks.clock_of_scope(cancel_scope)
        true = deadline if clock is None else clock.true(deadline)
        self._scopes[cancel_scope] = true
        self._count += 1
        heapq.heappush(self._order, (true, self._count, cancel_scope))

    def remove(self, deadline: float, cancel_scope: Any) -> None:
        del self._scopes[cancel_scope]

    def next_deadline(self) -> float:
        """Return the earliest deadline, in true time."""
        order = self._order
        while order:
            true, _, scope = order[0]
            if self._scopes.get(scope) == true:
                return true
            heapq.heappop(order)
        return _INFINITY

    def expire(self, now: float) -> bool:
        """Cancel the scopes whose deadline has passed; return whether there were any."""
        did_something = False
        while self.next_deadline() <= now:
            did_something = True
            _, _, scope = heapq.heappop(self._order)
            scope._cancel(CancelReason(source="deadline"))
        if len(self._order) > 2 * len(self._scopes) + _MAX_STALE:
            self._sort()
        return did_something

    def map_again(self) -> None:
        """Recompute all deadlines after a clock has changed."""
        for scope in self._scopes:
            clock = self._clocks.clock_of_scope(scope)
            deadline = scope._registered_deadline
            self._scopes[scope] = deadline if clock is None else clock.true(deadline)
        self._sort()

    def _sort(self) -> None:
        self._order = []
        for scope, true in self._scopes.items():
            self._count += 1
            heapq.heappush(self._order, (true, self._count, scope))
