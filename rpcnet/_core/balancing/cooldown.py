"""Keeps a short outage of something that all nodes share, such as a database, from using up the attempts of a batch.

A job fails in milliseconds then, so one free slot on each node can fail all waiting jobs, in all their attempts. A row
of bad inputs looks the same, and must not slow a batch down. So retries only wait while that costs next to nothing.

The rules of this file:

* A *cooldown* begins when all places keep failing, and several jobs are being retried. A single caller with bad
  requests gets its errors as quickly as ever.
* It only holds retries. New jobs go on, and the first result of one ends it. That a job lasts proves nothing,
  because it may be waiting inside a pool.
* It also ends with the jobs that were running before, because until then the batch could not have ended anyway.
* It delays the errors of bad inputs, so it is short, and happens once for the same failures. A ``RetryPolicy`` with
  more attempts is the remedy for longer outages.
"""

from __future__ import annotations

from math import inf

_MIN_RETRIES = 4
"""With fewer, a single caller with bad requests would wait. With more, an outage loses more jobs before it."""
_MAX_JOBS = 3
_MAX_SECONDS = 5.0
"""A longer one outlasts more outages, and delays the errors of bad inputs."""


class Cooldown:
    """Whether the retries of one method wait, because all its places fail."""

    def __init__(self) -> None:
        self.until: float | None = None
        """When it ends at the latest; None if retries do not wait."""
        self.failing_since: float = -inf
        """When the failures began that have caused the latest one."""
        self._begun = -inf

    def consider(self, failing_since: float, retries: int, job_seconds: float, now: float) -> None:
        """Begin it if the rules allow that, given how many jobs are being retried, and their usual length."""
        if failing_since > self._begun and retries >= _MIN_RETRIES:
            self.failing_since = failing_since
            self._begun = now
            self.until = now + min(_MAX_JOBS * job_seconds, _MAX_SECONDS)

    def end(self) -> None:
        """Let retries go on."""
        self.until = None
