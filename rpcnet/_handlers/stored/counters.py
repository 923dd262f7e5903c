"""Counts what a process does with its store, and logs the failures."""

from __future__ import annotations

import logging
import math

import attrs
import trio

from rpcnet._store.rows import StoreError
from rpcnet._store.statistics import StoreStatistics

log = logging.getLogger("rpcnet.rpc")
_LOG_INTERVAL = 10.0
"""Seconds for which a log record about the same kind of trouble is not repeated."""


@attrs.define(eq=False)
class StoreCounters:
    """The fields of ``StoreStatistics``, for one process."""

    commits: int = 0
    rows_written: int = 0
    bytes_written: int = 0
    commit_seconds: float = 0.0
    rows_read: int = 0
    conflicts: int = 0
    failures: int = 0
    alarms: int = 0
    alarm_delay_seconds: float = 0.0
    failed_alarms: int = 0
    _logged_at: dict[str, float] = attrs.field(factory=dict)

    def statistics(self) -> StoreStatistics:
        """Return a frozen copy."""
        return StoreStatistics(*[getattr(self, field.name) for field in attrs.fields(StoreStatistics)])

    def note_conflict(self, label: object) -> None:
        """Count a write or a confirmation that the store has refused."""
        self.conflicts += 1
        self._warn("a block of %s has failed, because another process has changed the value meanwhile", label)

    def note_failure(self, store: str, error: StoreError, label: object) -> None:
        """Count a request that has failed. ``label`` names the first of its keys."""
        self.failures += 1
        self._warn("the store %s has failed, first for %s: %s", store, label, error)

    def note_alarm(self, delay: float) -> None:
        """Count an alarm that was committed, and has begun some seconds late. Any thread may call this."""
        self.alarms += 1
        self.alarm_delay_seconds += delay

    def note_failed_alarm(self) -> None:
        """Count an attempt to run an alarm that has failed. Any thread may call this."""
        self.failed_alarms += 1

    def _warn(self, message: str, *arguments: object) -> None:
        now = trio.current_time()
        if now >= self._logged_at.get(message, -math.inf) + _LOG_INTERVAL:
            self._logged_at[message] = now
            log.warning(message, *arguments)
