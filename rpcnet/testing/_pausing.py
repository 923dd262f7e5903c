"""Pause one node of a simulation, as SIGSTOP pauses a process: its tasks stop while its clock continues.

The rules of this file:

* All nodes of a simulation share one scheduler. Its queue of runnable tasks is replaced by one that holds back the
  tasks of paused nodes. Datagrams, timers and cancellation still make them runnable, but they run only when the node
  resumes. Then everything is late at once, and the datagrams received meanwhile wait in the socket.
* A node is the task in which its block runs, and all descendants of that task.
* A node may be paused for several reasons at once. It resumes when none is left.
* A lagging node is paused repeatedly. Between two pauses, the tasks that became runnable during the first one run one
  step each, as in an event loop whose every turn takes that long.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from random import Random

import attrs
import trio
from trio.lowlevel import Task

from rpcnet._util.trio_internals import replace_run_queue

LAG = "lag"
"""The reason for the pauses of a lagging node."""


@attrs.define(eq=False)
class _Stop:
    reasons: dict[str, None] = attrs.field(factory=dict)
    kept_back: list[Task] = attrs.field(factory=list)


class FreezableQueue(deque[Task]):
    """The queue of runnable tasks, which hides those of paused nodes."""

    def __init__(self) -> None:
        super().__init__()
        self._stops: dict[Task, _Stop] = {}

    @classmethod
    def install(cls) -> FreezableQueue:
        """Replace the queue of the current run, until the run ends."""
        queue = cls()
        replace_run_queue(queue)
        return queue

    def freeze(self, root: Task, reason: str = "") -> None:
        """Pause a task and its descendants from the next scheduler turn on."""
        self._stops.setdefault(root, _Stop()).reasons[reason] = None
        waiting = list(self)
        self.clear()
        for task in waiting:
            self.append(task)

    def thaw(self, root: Task, reason: str | None = "") -> None:
        """Remove a reason for a pause, or all if None; resume the tasks if none is left. Does nothing if they run."""
        stop = self._stops.get(root)
        if stop is None:
            return
        if reason is None:
            stop.reasons.clear()
        else:
            stop.reasons.pop(reason, None)
        if not stop.reasons:
            del self._stops[root]
            self.extend(stop.kept_back)

    def append(self, task: Task) -> None:
        """Add a task that has become runnable."""
        stops = self._stops
        above = task
        while stops and (nursery := above.parent_nursery) is not None:  # as `ancestry`, which is slower
            if above in stops:
                stops[above].kept_back.append(task)
                return
            above = nursery.parent_task
        super().append(task)


async def lag(queue: FreezableQueue, root: Task, seconds: float, rng: Random) -> None:
    """Delay each turn of a task and its descendants by up to this many seconds, until cancelled."""
    try:
        while True:
            queue.freeze(root, LAG)
            await trio.sleep(rng.uniform(0.0, seconds))
            queue.thaw(root, LAG)
            await trio.lowlevel.cancel_shielded_checkpoint()
    finally:
        queue.thaw(root, LAG)


def ancestry(task: Task) -> Iterator[Task]:
    """Yield a task and its ancestors."""
    above: Task | None = task
    while above is not None:
        yield above
        nursery = above.parent_nursery
        above = None if nursery is None else nursery.parent_task
