"""The state of one place that runs jobs, and the evidence behind it.

The rules of this file:

* Only ``TRANSITIONS`` changes a state. A place finds out itself whether it works, and ``places.py`` compares it with
  the others.
* A place works unless its latest job has failed. Jobs count in the order of their start, and one that outlasts
  failures counts as a success while it runs.
* A place is *proven broken* if a job that has failed there has succeeded elsewhere, since its failures began. A job
  that fails elsewhere too is a *bad input*.
"""

from __future__ import annotations

import enum
from math import inf

import attrs

FEW_FAILURES = 4
"""So many in a row may be chance. More would spend attempts on broken places, and fewer would idle unlucky ones."""
BAD_INPUTS_FOR_TRUST = 3
"""Fewer would send good jobs back to a flaky place, and more would queue bad inputs for a small one."""
_PROOF_LIFETIME = 600.0
"""Seconds for which a proof prevents trust; the same trade."""
_IDLE_JOBS = 3
_MIN_IDLE = 5.0
"""The rest before a retry tests a failing place. A shorter one finds a repair sooner, and costs more attempts."""


class State(enum.Enum):
    """Which new jobs a place gets."""

    HEALTHY = enum.auto()
    """As many as it has slots."""
    SUSPECT = enum.auto()
    """The same, because the inputs may be to blame for its failures. But retries avoid it."""
    PAUSED = enum.auto()
    """None."""
    ON_TRIAL = enum.auto()
    """One at a time."""


class Finding(enum.Enum):
    """What is true of a place now. Each is one of a pair."""

    WORKS = enum.auto()
    FAILS = enum.auto()
    TO_BLAME = enum.auto()
    """It keeps failing while another place does better, and no proof is outstanding."""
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
    (State.ON_TRIAL, Finding.PAUSE_RUNS): State.PAUSED,
}
"""Any other finding leaves the state as it is."""


@attrs.define(eq=False)
class FailureRun:
    """The failures of a place since its latest success."""

    since: float
    """The start of the first one."""
    tried_at: float = -inf
    """The end of the latest one, apart from retries that seem to be bad inputs."""
    length: int = 0
    allowed: int = 1
    """The length up to which it costs no pause."""
    doubted: int = 0
    """The length at which it has last caused extra trials elsewhere."""
    hangs: bool = False
    """Whether the latest one was a timeout."""
    fails_after: float = 0.0
    """The seconds that the latest one has taken."""
    quickest: float = inf
    """The fewest seconds that one of them has taken."""
    pause: float = 0.0
    resumes_at: float = -inf
    """These two only hold a place back while it is to blame."""
    lacks_proof: bool = False
    """Whether its jobs are repeated, and none has succeeded elsewhere since the latest bad input."""

    def cancel_pause(self) -> None:
        """End the pause, and let the next one be a first one."""
        self.pause = 0.0
        self.resumes_at = -inf


@attrs.define(eq=False)
class PlaceRecord:
    """One place. :meth:`check_health` must follow each change of ``succeeded``, ``lasting`` or ``run``."""

    state: State = State.HEALTHY
    succeeded: float = -inf
    """The start of its latest job that has succeeded."""
    lasting: float = -inf
    """The start of its latest running job that has outlasted failures."""
    hopeful: float = -inf
    """The same without allowing for jitter, during which hundreds of jobs can fail."""
    ended_at: float = -inf
    """When its latest job has ended."""
    run: FailureRun = attrs.Factory(lambda: FailureRun(-inf))
    blamed_at: float = -inf
    """When a job that had failed here has last succeeded elsewhere."""
    bad_inputs: int = 0
    """How many have failed elsewhere too."""

    def apply(self, finding: Finding) -> None:
        self.state = TRANSITIONS.get((self.state, finding), self.state)

    def check_health(self) -> None:
        if (works := self.worked >= self.run.since) != self.is_healthy:
            self.apply(Finding.WORKS if works else Finding.FAILS)

    @property
    def is_healthy(self) -> bool:
        return self.state is State.HEALTHY

    @property
    def worked(self) -> float:
        """The start of its latest job that counts as a success."""
        return max(self.succeeded, self.lasting)

    @property
    def has_worked(self) -> bool:
        return self.worked > -inf

    @property
    def hangs(self) -> bool:
        return self.run.hangs and not self.is_healthy

    @property
    def standing(self) -> float:
        """The start of its latest job that has not failed; infinity if it is healthy."""
        return inf if self.is_healthy else max(self.hopeful, self.worked)

    @property
    def is_proven_broken(self) -> bool:
        return self.blamed_at > self.run.since

    @property
    def may_be_innocent(self) -> bool:
        """Whether bad inputs could explain its failures."""
        return not (self.hangs or self.is_proven_broken)

    def rested_at(self, job_seconds: float, *, is_urgent: bool = False) -> float:
        """Return when its failures will have ended longer ago than they have lasted, and than a few jobs take."""
        idle = job_seconds if is_urgent else max(_IDLE_JOBS * job_seconds, _MIN_IDLE)
        least = max(self.run.tried_at - self.run.since, idle)
        return inf if self.is_healthy or self.hangs else self.run.tried_at + least

    def is_trusted(self, now: float) -> bool:
        """Return whether it is healthy, and the jobs that it has failed were bad inputs."""
        return self.is_healthy and self.bad_inputs >= BAD_INPUTS_FOR_TRUST and now >= self.blamed_at + _PROOF_LIFETIME
