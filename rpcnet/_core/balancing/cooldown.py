"""Keeps a short outage of something that all nodes share, such as a database, from using up the attempts of a batch.

A *job* is a call of a method with ``concurrency``, and a *place* is a node that runs jobs. During such an outage, a job
fails in milliseconds. So one free slot on each node can fail all waiting jobs, in all their attempts. The remedy is to
let retries wait for a moment, which is called a *cooldown*. But a row of bad inputs looks just like an outage, and must
not slow a batch down. So retries only wait while that costs next to nothing. ``_clients/jobs/job_places.py`` watches
the jobs, and begins and ends the cooldown.

The rules of this file:

* A cooldown begins when all places keep failing, and several jobs are being retried. So a single caller with bad
  requests gets its errors as quickly as ever.
* A cooldown only holds back retries. New jobs go on, and the first result of a new job ends the cooldown. A new job
  that merely keeps running proves nothing, because it may be waiting inside a pool.
* A cooldown also ends when the jobs that were running before the failures have ended. While these jobs run, the batch
  cannot finish anyway, so waiting costs nothing.
* A cooldown delays the errors of bad inputs, so it is short, and happens only once for the same run of failures. A
  ``RetryPolicy`` with more attempts is the remedy for longer outages.
"""

from __future__ import annotations

from math import inf

_MIN_RETRIES = 4
"""The jobs that must be waiting for a retry. With fewer, a single caller with bad requests would wait. With more, an
outage would lose more jobs before the cooldown begins."""
_MAX_JOBS = 3
_MAX_SECONDS = 5.0
"""A cooldown lasts for three average jobs, but at most this long. A longer cooldown would outlast more outages, but
delay the errors of bad inputs more."""


class Cooldown:
    """Whether the retries of one method wait, because all its places fail."""

    def __init__(self) -> None:
        self.until: float | None = None
        """When the cooldown ends at the latest; None if retries do not wait."""
        self.failing_since: float = -inf
        """The start of the failures that have caused the latest cooldown."""
        self._begun = -inf
        """When the latest cooldown began. Failures that started before then have already had their cooldown."""

    def consider(self, failing_since: float, retries: int, job_seconds: float, now: float) -> None:
        """Begin a cooldown if these failures have not had one yet, and enough jobs are being retried.

        Args:
            failing_since: since when all places keep failing.
            retries: how many jobs are being retried.
            job_seconds: the average length of a job.
            now: the time.
        """
        if failing_since > self._begun and retries >= _MIN_RETRIES:
            self.failing_since = failing_since
            self._begun = now
            self.until = now + min(_MAX_JOBS * job_seconds, _MAX_SECONDS)

    def end(self) -> None:
        """Let retries go on."""
        self.until = None
