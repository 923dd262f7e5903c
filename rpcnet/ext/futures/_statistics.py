"""What ``ClusterExecutor.statistics()`` returns."""

from __future__ import annotations

from collections.abc import Mapping

import attrs


@attrs.frozen(kw_only=True)
class ExecutorStatistics:
    """The tasks and the hosts of an executor at one moment. Cancelled tasks are not counted."""

    waiting: int
    """The tasks that have not been sent yet."""
    running: int
    """The tasks that were sent and have no outcome yet, even if they still wait for a worker or in their chunk."""
    finished: int
    """The tasks that have returned a result."""
    failed: int
    """The tasks that have ended with an exception."""
    hosts: Mapping[str, str]
    """By name: ``"starting"``, ``"running"``, ``"restarting"``, ``"lost"``, ``"left out"`` or ``"stopped"``."""
