"""Makes the tasks of simulated processes end immediately when the scenario is over, even in shielded cancel scopes.

A simulated *process* is the tree of Trio tasks that runs one node, and the *scenario* is the test's async function.
When a test kills a process, its tasks are only no longer scheduled, so they still exist. But ``trio.run`` returns only
when all tasks have ended. So after the scenario, the tasks of all processes are cancelled.

Cleanup code often waits in a shielded scope, for example to say goodbye to its peers, and a dead process must not do
that. To *open* a shield means to set ``scope.shield`` to False, so that the cancellation gets through.

The rules of this file:

* All shields of the process are opened. Code between two checkpoints, such as in a ``finally``, still runs, but every
  await raises ``Cancelled``.
* Cleanup code may enter new shielded scopes, so the shields of a task are opened again after each of its steps.
* The asyncio loop of the process stops immediately too. So a Trio task that waits for an asyncio task stops waiting,
  and the asyncio tasks unwind afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import trio
from trio.lowlevel import Task

from rpcnet._util.trio_internals import AsyncioWait, remove_shields

from ._pausing import ancestry


def open_shields(task: trio.lowlevel.Task) -> None:
    """Open the shields that a task and its descendants have entered. Shields around the task's nursery stay closed."""
    for member in _tree(task):
        remove_shields(member, member.parent_nursery)


class ShieldOpener(trio.abc.Instrument):
    """A Trio instrument that keeps opening all shields in some trees of tasks, including shields that are set later."""

    def __init__(self) -> None:
        self._roots: dict[Task, None] = {}
        """The topmost task of each tree."""
        self._spared: set[Task] = set()

    def add(self, root: Task, spared: Iterable[Task] = ()) -> None:
        """Open the shields of a task and its descendants from now on. The tasks in ``spared`` keep their shields."""
        self._roots[root] = None
        self._spared.update(spared)
        for task in _tree(root):  # A task that waits behind a shield takes no step, so open the present shields now.
            self.after_task_step(task)
        trio.lowlevel.add_instrument(self)

    def task_exited(self, task: Task) -> None:
        """Forget a tree that has ended."""
        self._roots.pop(task, None)

    def after_task_step(self, task: Task) -> None:
        """Open the shields around a task, if the task is in one of the trees."""
        if task not in self._spared and any(ancestor in self._roots for ancestor in ancestry(task)):
            remove_shields(task, task.parent_nursery)

    def after_io_wait(self, timeout: float) -> None:
        """Resume the cancelled tasks that wait for an asyncio task. Trio calls this in each iteration of its loop.

        Such a task would normally wait until the asyncio task has ended, even after a cancellation. It is recognized by
        the ``AsyncioWait`` in its ``custom_sleep_data``.
        """
        for root in self._roots:
            for task in _tree(root):
                if isinstance(task.custom_sleep_data, AsyncioWait):
                    task.custom_sleep_data.abandon(task)


def _tree(root: Task) -> Iterator[Task]:
    """Yield a task and all its descendants."""
    tasks = [root]
    for task in tasks:  # The list grows during the iteration.
        tasks += [child for nursery in task.child_nurseries for child in nursery.child_tasks]
        yield task
