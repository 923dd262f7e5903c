"""End all tasks of a node as if its process were killed: immediately, despite shields.

The rules of this file:

* A killed process does nothing more. The tasks of a simulated node share a process that continues, so they are
  cancelled instead. Code between two checkpoints, such as in a ``finally``, still runs, but no await succeeds: existing
  and new shields are opened.
* After each step of such a task, the shields that it has created are opened.
* The node's asyncio loop ends at once too, so its tasks are abandoned.
* The task of a node's block, and the one below it that holds all servers, keep their shields: they wait only for the
  other tasks, and report their errors.
"""

from __future__ import annotations

from collections.abc import Iterator

import trio
from trio.lowlevel import Task

from rpcnet._util.trio_internals import AsyncioWait, remove_shields

from ._pausing import ancestry


def open_shields(task: trio.lowlevel.Task) -> None:
    """Open the shields inside a task's parent nursery, for the task and its descendants."""
    remove_shields(task, task.parent_nursery)
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            open_shields(child)


class ShieldOpener(trio.abc.Instrument):
    """Opens all shields in the tasks of a node, existing and new.

    Args:
        root: the task of the node's block.
        jobs: the nursery of tasks that run on the node for a scenario.
    """

    def __init__(self, root: Task, jobs: trio.Nursery | None) -> None:
        self._root = root
        self._jobs = jobs

    def begin(self) -> None:
        """Open existing shields, and new ones from now on."""
        for nursery in self._root.child_nurseries:
            for task in nursery.child_tasks:
                for below in (task,) if nursery is self._jobs else _below(task):
                    open_shields(below)
        trio.lowlevel.add_instrument(self)

    def end(self) -> None:
        """Leave new shields alone again."""
        trio.lowlevel.remove_instrument(self)

    def after_task_step(self, task: Task) -> None:
        """Open the shields around a task."""
        above = tuple(ancestry(task))
        if self._root not in above or task is self._root:
            return
        if above[1] is not self._root or task.parent_nursery is self._jobs:
            remove_shields(task, task.parent_nursery)

    def after_io_wait(self, timeout: float) -> None:
        """Resume the cancelled tasks that wait for asyncio."""
        tasks = [self._root]
        for task in tasks:
            tasks += _below(task)
            if isinstance(task.custom_sleep_data, AsyncioWait):
                task.custom_sleep_data.abandon(task)


def _below(task: Task) -> Iterator[Task]:
    for nursery in task.child_nurseries:
        yield from nursery.child_tasks
