"""Supervision: a failed task of a node is replaced by a new task, and a task that keeps failing ends the node.

The rules of this file:

* Each start creates a new task object with a new state machine, because the failure may have left the old state
  inconsistent. State that must survive is kept outside of the task: on the bus, in the port, or in the hub of the
  application's subscriptions.
* More than ``max_restarts`` restarts within ``restart_window`` seconds end the node, with a group of all these errors.
* Cancellation is not a failure.
* ``NameConflict`` ends the node immediately. Another node has the name, and a restart would not change that.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

import msgspec
import trio

from rpcnet._middleware.middleware import sole_error
from rpcnet.config import SupervisionConfig
from rpcnet.errors import NameConflict

from .bus import Bus

log = logging.getLogger("rpcnet.node")


class NodeTask(Protocol):
    """One of the four tasks of a node."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; call ``task_status.started()`` once the task reads its mailbox."""


class _Failure(NamedTuple):
    at: float
    error: Exception


class _FirstStart(trio.TaskStatus[None]):
    """Forwards only the first ``started()`` of a task that may be started many times."""

    def __init__(self, status: trio.TaskStatus[None]) -> None:
        self._status: trio.TaskStatus[None] | None = status

    def started(self, value: None = None) -> None:
        """Report that the task has started; only the first call counts."""
        status = self._status
        self._status = None
        if status is not None:
            status.started()


class Supervisor(msgspec.Struct, eq=False):
    """Runs tasks and restarts them when they fail."""

    config: SupervisionConfig
    """When to give up."""
    bus: Bus
    """Has the mailboxes of the tasks, for the log."""
    restarts: dict[str, int] = msgspec.field(default_factory=dict)
    """How often each task was restarted, by its name."""

    async def supervise(
        self,
        name: str,
        make: Callable[[bool], NodeTask],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run one task until cancelled, and restart it if it fails.

        Args:
            name: the name of the task and of its mailbox.
            make: creates the task; its argument says whether this is a restart.
            task_status: started when the task has started for the first time.

        Raises:
            ExceptionGroup: the task failed too often; the group contains its errors.
            NameConflict: another node keeps this node's name.
        """
        failures: deque[_Failure] = deque()  # The failures within the window, the oldest first.
        first_start = _FirstStart(task_status)
        self.restarts[name] = 0
        while True:
            try:
                is_restart = self.restarts[name] > 0
                await make(is_restart).run(task_status=first_start)
            except Exception as error:
                cause = sole_error(error)
                if isinstance(cause, NameConflict):
                    raise cause from None
                now = trio.current_time()
                failures.append(_Failure(now, error))
                while now - failures[0].at > self.config.restart_window:
                    failures.popleft()
                if len(failures) > self.config.max_restarts:
                    message = f"the {name} task failed {len(failures)} times in {self.config.restart_window} s"
                    raise ExceptionGroup(message, [failure.error for failure in failures]) from None
                self.restarts[name] += 1
                position = self.bus.position(name)
                log.exception("the %s task failed after %d events and is restarted", name, position)
            else:
                raise RuntimeError(f"the {name} task returned")
            await trio.lowlevel.checkpoint()
