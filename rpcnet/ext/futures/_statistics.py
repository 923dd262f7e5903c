"""What ``ClusterExecutor.statistics()`` returns."""

from __future__ import annotations

from collections.abc import Mapping

import attrs


@attrs.frozen(kw_only=True)
class ExecutorStatistics:
    """The tasks and the hosts of an executor at one moment. Cancelled tasks are not counted."""

    waiting: int
    """The tasks that are still in the script."""
    running: int
    """Those that were sent, including the rest of their chunks, and those that wait for a worker."""
    finished: int
    """Those that have returned a result."""
    failed: int
    """Those that have ended with an exception."""
    hosts: Mapping[str, str]
    """By name: ``"starting"``, ``"running"``, ``"restarting"``, ``"lost"``, ``"left out"`` or ``"stopped"``."""
