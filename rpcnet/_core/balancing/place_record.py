"""The state of one place that runs jobs, and the evidence behind it.

A *job* is a call of a method that limits its ``concurrency``. A *place* is a node or a worker process that runs jobs,
one in each of its *slots*. A broken place fails jobs quickly, but so does a healthy place that gets a row of bad
inputs. :class:`PlaceRecord` keeps the evidence about one place. ``places.py`` compares the places with each other, and
``retry_choice.py`` ranks them for retries.

A place moves between these states, and returns to ``HEALTHY`` from any of them as soon as it works::

    HEALTHY --(a job fails)--> SUSPECT --(it is to blame)--> PAUSED --(the pause is over)--> ON_TRIAL
                                  ^                            |  ^                             |
                                  |                            |  +-----(its one job fails)-----+
                                  +--(it is not to blame)------+--------------------------------+

The rules of this file:

* Only ``TRANSITIONS`` changes a state. The record finds out itself whether its place works. Whether the place is to
  blame depends on the other places, so ``places.py`` decides that.
* A place *works* unless its latest job has failed, where jobs count in the order of their start.
* A running job that has already lasted much longer than the failures took has *outlasted* them. It counts as a success
  for as long as it runs.
* A place is *proven broken* if a job that has failed there has succeeded elsewhere, since the place's failures began.
  That success is the *cross-check*. A job that fails elsewhere too is a *bad input*.
* A *pause* keeps all jobs from a place that is to blame. A *rest* is for retries, which avoid any failing place: once
  the place has had no failure for a while, a retry may test whether it has been repaired.
* A retry normally avoids the places where its job has failed. A *trusted* place may get the job again, because its
  other failures were bad inputs. Without trust, all bad inputs could queue for one untried place with few slots.
"""

from __future__ import annotations

import enum
from math import inf

import msgspec

FEW_FAILURES = 4
"""Up to this many failures in a row may be chance. More would spend attempts on broken places, and fewer would leave
unlucky places idle."""
BAD_INPUTS_FOR_TRUST = 3
"""After this many of its failures have turned out to be bad inputs, a place is trusted with retries. Fewer would send
good jobs back to a flaky place, and more would make bad inputs queue for a small place."""
_CROSS_CHECK_LIFETIME = 600.0
"""Seconds for which a place is not trusted after it was proven broken. A shorter time would send good jobs back to a
flaky place, and a longer one would make bad inputs queue for a small place."""
_IDLE_JOBS = 3
_MIN_IDLE = 5.0
"""A failing place rests for three average jobs, and at least this many seconds, before a retry tests it. A shorter rest
finds a repair sooner, but costs more attempts."""


class State(enum.Enum):
    """Which new jobs a place gets."""

    HEALTHY = enum.auto()
    """The place gets as many jobs as it has slots."""
    SUSPECT = enum.auto()
    """It still gets new jobs, because the inputs may be to blame for its failures. But retries avoid it."""
    PAUSED = enum.auto()
    """It gets no jobs."""
    ON_TRIAL = enum.auto()
    """It gets one job at a time."""


class Finding(enum.Enum):
    """What is true of a place now. The findings come in three pairs of opposites."""

    WORKS = enum.auto()
    FAILS = enum.auto()
    TO_BLAME = enum.auto()
    """The place keeps failing while another place does better, and no cross-check is still awaited."""
    NOT_TO_BLAME = enum.auto()
    PAUSE_RUNS = enum.auto()
    PAUSE_IS_OVER = enum.auto()


TRANSITIONS = {
    (State.HEALTHY, Finding.FAILS): State.SUSPECT,
    (State.SUSPECT, Finding.WORKS): State.HEALTHY,
    (State.SUSPECT, Finding.TO_BLAME): State.PAUSED,
    (State.PAUSED, Finding.WORKS): State.HEALTHY,
    (State.PAUSED, Finding.NOT_TO_BLAME): State.SUSPECT,
    (State.PAUSED, Finding.PAUSE_IS_OVER): State.ON_TRIAL,
    (State.ON_TRIAL, Finding.WORKS): State.HEALTHY,
    (State.ON_TRIAL, Finding.NOT_TO_BLAME): State.SUSPECT,
    (State.ON_TRIAL, Finding.PAUSE_RUNS): State.PAUSED,  # The trial has failed, which has begun a new pause.
}
"""Any other finding leaves the state as it is."""


class FailureRun(msgspec.Struct, eq=False):
    """The failures of a place since its latest success, which are called a *run*."""

    since: float
    """When the first failed job began."""
    tried_at: float = -inf
    """When the latest failed job ended, which is when the rest begins.

    A retry that seems to be a bad input says little about the place, so its failure does not restart the rest.
    """
    length: int = 0
    """The number of failures."""
    tolerated_length: int = 1
    """Up to this length, the run costs no pause.

    The processes of a pool are alike. So if one of them recovers after ten failures, ``places.py`` lets the others fail
    ten jobs too.
    """
    length_at_extra_trials: int = 0
    """The length of this run when it last caused extra trials.

    If even the best place keeps failing, it may have broken too. So every few failures of its run, ``places.py`` tests
    the paused places before their pauses end.
    """
    hangs: bool = False
    """Whether the latest failure was a timeout."""
    fails_after: float = 0.0
    """The seconds that the latest job took to fail."""
    quickest: float = inf
    """The fewest seconds that a job took to fail."""
    pause: float = 0.0
    """The length of the latest pause in seconds; 0 if there was none."""
    resumes_at: float = -inf
    """The end of that pause. A pause only holds a place back while the place is to blame."""
    lacks_cross_check: bool = False
    """Whether a cross-check is awaited. Until it comes, the place is not blamed, unless it hangs.

    Only a retry can bring a cross-check. So ``places.py`` sets this when a job that has failed in this run is retried,
    or fails elsewhere too, and clears it when such a job succeeds elsewhere. If jobs are never retried, the flag stays
    false, and a place can be blamed without a cross-check.
    """

    def cancel_pause(self) -> None:
        """End the pause, and reset the backoff, so that the next pause is as short as a first one."""
        self.pause = 0.0
        self.resumes_at = -inf


class PlaceRecord(msgspec.Struct, eq=False):
    """What is known about one place.

    The float attributes are points in time, and ``-inf`` means never. Call :meth:`check_health` after changing
    ``succeeded``, ``outlasting`` or ``run``.
    """

    state: State = State.HEALTHY
    succeeded: float = -inf
    """The start of the latest job that has succeeded here."""
    outlasting: float = -inf
    """The start of the latest running job that has outlasted the failures, even allowing for network delays."""
    barely_outlasting: float = -inf
    """Like ``outlasting``, but with no allowance for delays. It does not make the place healthy, and only counts when
    places are compared. It is known sooner, and a broken place can fail hundreds of jobs in that short time."""
    ended_at: float = -inf
    """When the latest job has ended here."""
    run: FailureRun = msgspec.field(default_factory=lambda: FailureRun(-inf))
    """The current run of failures, or the last one if the place is healthy."""
    proven_at: float = -inf
    """When a job that had failed here has last succeeded elsewhere."""
    bad_inputs: int = 0
    """How many jobs that have failed here have failed elsewhere too."""

    def apply(self, finding: Finding) -> None:
        """Make the transition for a finding, if the current state has one."""
        self.state = TRANSITIONS.get((self.state, finding), self.state)

    def check_health(self) -> None:
        """Update the state: the place works if a job that counts as a success began no earlier than its failures."""
        # A place without any failure works too, because `run.since` is then `-inf`.
        works = self.worked >= self.run.since
        if works != self.is_healthy:
            self.apply(Finding.WORKS if works else Finding.FAILS)

    @property
    def is_healthy(self) -> bool:
        return self.state is State.HEALTHY

    @property
    def worked(self) -> float:
        """The start of its latest job that counts as a success."""
        return max(self.succeeded, self.outlasting)

    @property
    def has_worked(self) -> bool:
        return self.worked > -inf

    @property
    def hangs(self) -> bool:
        """Whether the place is failing, and its latest failure was a timeout."""
        return self.run.hangs and not self.is_healthy

    @property
    def may_have_worked_at(self) -> float:
        """Like ``worked``, but a job that has barely outlasted the failures counts too; inf if the place is healthy."""
        return inf if self.is_healthy else max(self.barely_outlasting, self.worked)

    @property
    def is_proven_broken(self) -> bool:
        """Whether a job that failed here has succeeded elsewhere since the current failures began."""
        return self.proven_at > self.run.since

    @property
    def may_be_innocent(self) -> bool:
        """Whether bad inputs could explain its failures. They are not accepted as the excuse for a timeout."""
        return not (self.hangs or self.is_proven_broken)

    def rested_at(self, job_seconds: float, *, is_urgent: bool = False) -> float:
        """Return when this failing place will have rested enough for a retry to test it; inf if no retry should.

        The rest begins with the latest failure. It lasts as long as the failures have lasted, and at least for a few
        average jobs of ``job_seconds``. One average job is enough if ``is_urgent``: the retries may miss their
        deadlines. For example, if jobs take 2 s and the place has been failing for 20 s, it rests for 20 s.
        """
        if self.is_healthy or self.hangs:
            return inf
        shortest_rest = job_seconds if is_urgent else max(_IDLE_JOBS * job_seconds, _MIN_IDLE)
        return self.run.tried_at + max(self.run.tried_at - self.run.since, shortest_rest)

    def is_trusted(self, now: float) -> bool:
        """Return whether the place is healthy, and the jobs that it has failed lately were bad inputs."""
        return (
            self.is_healthy
            and self.bad_inputs >= BAD_INPUTS_FOR_TRUST
            and now >= self.proven_at + _CROSS_CHECK_LIFETIME
        )
