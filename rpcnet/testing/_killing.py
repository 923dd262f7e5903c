"""Unwind the tasks of simulated processes when the scenario is over: immediately, despite shields.

The rules of this file:

* ``trio.run`` only returns when all tasks have ended, so those of dead processes are cancelled in the end. Code between
  two checkpoints, such as in a ``finally``, then runs, but no await succeeds: existing and new shields are opened.
* After each step of such a task, the shields that it has created are opened.
* The asyncio loop of the process stops immediately too. Its tasks unwind afterwards, and nothing waits for them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import trio
from trio.lowlevel import Task

from rpcnet._util.trio_internals import AsyncioWait, remove_shields

from ._pausing import ancestry


def open_shields(task: trio.lowlevel.Task) -> None:
    """Open the shields inside a task's parent nursery, for the task and its descendants."""
    for each in _tree(task):
        remove_shields(each, each.parent_nursery)


class ShieldOpener(trio.abc.Instrument):
    """Opens all shields in trees of tasks, existing and new."""

    def __init__(self) -> None:
        self._roots: dict[Task, None] = {}
        self._spared: set[Task] = set()

    def add(self, root: Task, spared: Iterable[Task] = ()) -> None:
        """Open the shields of a task and its descendants from now on, except those of some tasks."""
        self._roots[root] = None
        self._spared.update(spared)
        for task in _tree(root):
            self.after_task_step(task)
        trio.lowlevel.add_instrument(self)

    def task_exited(self, task: Task) -> None:
        """Forget a tree that has ended."""
        self._roots.pop(task, None)

    def after_task_step(self, task: Task) -> None:
        """Open the shields around a task."""
        if task not in self._spared and any(above in self._roots for above in ancestry(task)):
            remove_shields(task, task.parent_nursery)

    def after_io_wait(self, timeout: float) -> None:
        """Resume the cancelled tasks that wait for asyncio."""
        for root in self._roots:
            for task in _tree(root):
                if isinstance(task.custom_sleep_data, AsyncioWait):
                    task.custom_sleep_data.abandon(task)


def _tree(root: Task) -> Iterator[Task]:
    tasks = [root]
    for task in tasks:
        tasks += [child for nursery in task.child_nurseries for child in nursery.child_tasks]
        yield task
