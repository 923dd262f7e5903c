"""The state of one *seat* in a pool of worker processes. ``supervisor.py`` keeps each seat filled."""

from __future__ import annotations

import msgspec

from rpcnet._core.scheduling.messages import PATIENT_AFTER

from .process import State, WorkerProcess


class Seat(msgspec.Struct, eq=False):
    """A seat in the pool, which processes with the same index fill one after another.

    The seat's task, ``PoolSupervisor._keep_filled``, repeats these steps:

    1. It clears ``is_stale``, adds 1 to ``starts``, and starts a process.
    2. It waits for the outcome, and adds 1 to ``finished_starts``. There are three outcomes:

       * Ready: ``current`` becomes ``previous`` and is retired, and the new process becomes ``current``.
         ``failed_starts`` returns to 0.
       * Failed: the new process becomes ``last_failed``, and ``failed_starts`` grows. ``current`` may keep serving.
       * Given up for a newer reload or for the shutdown: none of these fields changes.

    3. It waits until ``_replace`` sets ``is_stale``, or until the seat is not serving. If the seat is not serving, the
       task also sleeps for ``pause``.
    """

    index: int
    current: WorkerProcess | None = None
    """The latest process that has become ready. It may have ended since."""
    previous: WorkerProcess | None = None
    """The predecessor of the current process, which may still be finishing its calls."""
    last_failed: WorkerProcess | None = None
    """The latest process that could not start."""
    starts: int = 0
    """How many starts have begun."""
    finished_starts: int = 0
    """How many starts have succeeded or failed."""
    failed_starts: int = 0
    """How many starts have failed in a row."""
    restarts: int = 0
    """How many starts were needed because of a failure, for the statistics."""
    spill_overs: int = 0
    """How many calls have passed over the seat's process because of its load, for the statistics."""
    pause: float = 0.0
    """The seconds of the latest pause before a restart."""
    start_seconds: float = 0.0
    """How long the last start has taken."""
    is_stale: bool = False
    """Set to make the seat's task start a successor, although the current process still serves."""

    @property
    def longest_start(self) -> float:
        """The seconds within which a start is expected to end: a fixed allowance, plus twice the last start's time.

        A longer start may hang.
        """
        return PATIENT_AFTER + 2 * self.start_seconds

    @property
    def is_serving(self) -> bool:
        return self.current is not None and self.current.state is State.READY

    @property
    def was_recycled(self) -> bool:
        """Whether the current process has exited because it was told to, and no start has failed since."""
        return self.current is not None and self.current.has_stopped_on_request and not self.failed_starts
