"""Pauses one node of a simulation, as SIGSTOP pauses a process: its tasks stop while its clock continues.

All nodes of a simulation share one Trio scheduler. So the scheduler's queue of runnable tasks is replaced by a
``FreezableQueue``, which holds back the tasks of paused nodes. A node is identified by its *root* task, from which all
its other tasks descend.

The rules of this file:

* Datagrams, timers and cancellation still make the tasks of a paused node runnable, but the tasks run only when the
  node resumes. The node then finds all its timers overdue, and the datagrams of the meantime waiting in its socket.
* A node may be paused for several reasons at once: by the test, by its lag, or because it was killed. It resumes when
  no reason is left. ``freeze`` adds a reason, and ``thaw`` removes it.
* Lag is simulated by pausing a node again and again. Between two pauses, each task that has become runnable runs one
  step. That resembles an event loop in which every iteration takes as long as the pause.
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
class _Pause:
    """The state of one paused node."""

    reasons: dict[str, None] = attrs.field(factory=dict)
    """The reasons for the pause, as an ordered set. The empty string stands for ``SimulatedCluster.pause``."""
    kept_back: list[Task] = attrs.field(factory=list)
    """The tasks of the node that are runnable."""


class FreezableQueue(deque[Task]):
    """Trio's queue of runnable tasks, except that the tasks of paused nodes wait aside."""

    def __init__(self) -> None:
        super().__init__()
        self._pauses: dict[Task, _Pause] = {}
        """The paused nodes, by their root tasks."""

    @classmethod
    def install(cls) -> FreezableQueue:
        """Replace the queue of the current run, until the run ends."""
        queue = cls()
        replace_run_queue(queue)
        return queue

    def freeze(self, root: Task, reason: str = "") -> None:
        """Pause a task and its descendants, from the next iteration of the scheduler on.

        Args:
            root: the root task of the node.
            reason: the label by which :meth:`thaw` ends this pause. The default is that of ``SimulatedCluster.pause``.
        """
        self._pauses.setdefault(root, _Pause()).reasons[reason] = None
        # Some tasks of the node may be in the queue already. `append` holds those back, so append all tasks again.
        waiting = list(self)
        self.clear()
        for task in waiting:
            self.append(task)

    def thaw(self, root: Task, reason: str | None = "") -> None:
        """Remove a reason for a pause. If no reason is left, the tasks resume.

        Args:
            root: the root task of the node.
            reason: the label that was given to :meth:`freeze`, with the same default. None removes all reasons.
        """
        pause = self._pauses.get(root)
        if pause is None:
            return
        if reason is None:
            pause.reasons.clear()
        else:
            pause.reasons.pop(reason, None)
        if not pause.reasons:
            del self._pauses[root]
            self.extend(pause.kept_back)

    def append(self, task: Task) -> None:
        """Add a task that has become runnable, or hold it back if its node is paused. Trio calls this."""
        pauses = self._pauses
        ancestor = task
        # Look for a paused root among the ancestors. The generator `ancestry` is too slow for every step of every task.
        while pauses and (nursery := ancestor.parent_nursery) is not None:
            if ancestor in pauses:
                pauses[ancestor].kept_back.append(task)
                return
            ancestor = nursery.parent_task
        super().append(task)


async def lag(queue: FreezableQueue, root: Task, seconds: float, rng: Random) -> None:
    """Delay each step of a task and its descendants by up to this many seconds, until cancelled."""
    try:
        while True:
            queue.freeze(root, LAG)
            await trio.sleep(rng.uniform(0.0, seconds))
            queue.thaw(root, LAG)
            await trio.lowlevel.cancel_shielded_checkpoint()  # Let the released tasks run one step.
    finally:
        queue.thaw(root, LAG)


def ancestry(task: Task) -> Iterator[Task]:
    """Yield a task and its ancestors."""
    ancestor: Task | None = task
    while ancestor is not None:
        yield ancestor
        nursery = ancestor.parent_nursery
        ancestor = None if nursery is None else nursery.parent_task
