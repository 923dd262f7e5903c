"""Keeps a short outage of something that all nodes share, such as a database, from using up the attempts of a batch.

A job fails in milliseconds then, so one free slot on each node can fail all waiting jobs, in all their attempts. A row
of bad inputs looks the same, and must not slow a batch down. So retries only wait while that costs next to nothing.

The rules of this file:

* A *cooldown* begins when all places keep failing, and several jobs are between two attempts. A single caller with bad
  requests gets its errors as quickly as ever.
* It only holds retries. New jobs go on, and the first one that works ends it.
* It also ends with the jobs that were running before, because until then the batch could not have ended anyway.
* It delays the errors of bad inputs, so it is short, happens once for the same failures, and takes at most a tenth of
  the time. A ``RetryPolicy`` with more attempts is the remedy for longer outages.
"""

from __future__ import annotations

from math import inf

_MIN_RETRIES = 4
_MAX_JOBS, _MAX_SECONDS = 3, 5.0
_MAX_SHARE = 0.1


class Cooldown:
    """Whether the retries of one method wait, because all its places fail."""

    def __init__(self) -> None:
        self.until: float | None = None
        """When it ends at the latest; None if retries do not wait."""
        self._begun = self._allowed_at = -inf

    def review(self, failing_since: float | None, retries: int, job_seconds: float, now: float) -> None:
        """Begin or end it.

        Args:
            failing_since: the result of ``Places.all_fail_since``.
            retries: how many jobs are between two attempts.
            job_seconds: the usual length of a job.
            now: the time.
        """
        if self.until is not None:
            if failing_since is None or now >= self.until:
                lasted = min(now, self.until) - self._begun
                self.until, self._allowed_at = None, self._begun + lasted / _MAX_SHARE
            return
        is_new = failing_since is not None and failing_since > self._begun
        if is_new and retries >= _MIN_RETRIES and now >= self._allowed_at:
            self._begun, self.until = now, now + min(_MAX_JOBS * job_seconds, _MAX_SECONDS)
