"""What ``ClusterExecutor.statistics()`` returns."""

from __future__ import annotations

from collections.abc import Mapping

import attrs


@attrs.frozen(kw_only=True)
class ExecutorStatistics:
    """The tasks and the hosts of an executor at one moment. Cancelled tasks are not counted."""

    waiting: int
    """The tasks that have not been sent yet, without the items that ``map`` has not taken."""
    running: int
    """The tasks that were sent and have no outcome yet, even if they still wait for a worker or in their chunk."""
    finished: int
    """The tasks that have returned a result."""
    failed: int
    """The tasks that have ended with an exception."""
    hosts: Mapping[str, str]
    """The state of each host, by name.

    * ``"starting"``: its first start has not ended yet, as when it waits in the queue of a batch system.
    * ``"running"``: it takes tasks.
    * ``"restarting"``: it was lost, and is being started again. Tasks that can run on no other host wait for it.
    * ``"lost"``: it has been away for so long that such tasks fail. The attempts to restart it go on.
    * ``"left out"``: its first start has failed.
    * ``"stopped"``: the executor has ended.
    """
