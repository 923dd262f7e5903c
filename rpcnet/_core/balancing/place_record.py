"""What is known about one place that runs jobs. ``places.py`` keeps these records, and has the rules that use them."""

from __future__ import annotations

from collections.abc import Collection
from math import inf

import attrs

PROOF_LIFETIME = 600.0
BAD_INPUTS_FOR_TRUST, FEW_FAILURES = 3, 4
_IDLE_JOBS, _MIN_IDLE = 3, 5.0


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
    quickest: float = inf
    """The fewest seconds that one of them has taken."""
    pause: float = 0.0
    resumes_at: float = -inf
    lacks_proof: bool = False
    """Whether its jobs are repeated, and none has succeeded elsewhere since the latest bad input."""


@attrs.define(eq=False)
class PlaceRecord:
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

    @property
    def worked(self) -> float:
        return max(self.succeeded, self.lasting)

    @property
    def is_sound(self) -> bool:
        return self.worked >= self.run.since

    @property
    def hangs(self) -> bool:
        return self.run.hangs and not self.is_sound

    @property
    def standing(self) -> float:
        """The start of its latest job that has not failed; infinity if it is sound."""
        return inf if self.is_sound else max(self.hopeful, self.worked)

    @property
    def is_proven_broken(self) -> bool:
        return self.blamed_at > self.run.since

    def deserves_trial(self, now: float) -> bool:
        """Return whether it may only have had bad inputs and its pause is over."""
        may_work = self.worked > -inf or self.run.length <= FEW_FAILURES
        return may_work and now >= self.run.resumes_at and not (self.hangs or self.is_proven_broken)

    def seems_unlucky(self, job_seconds: float) -> bool:
        """Return whether it has worked, and has since failed only a few jobs, none of them quickly."""
        is_mild = self.run.length <= FEW_FAILURES and 4 * self.run.quickest >= job_seconds
        return is_mild and self.worked > -inf and not (self.hangs or self.is_proven_broken)

    def rested_at(self, job_seconds: float, *, is_urgent: bool = False) -> float:
        """Return when its failures will have ended longer ago than they have lasted, and than a few jobs take."""
        idle = job_seconds if is_urgent else max(_IDLE_JOBS * job_seconds, _MIN_IDLE)
        least = max(self.run.tried_at - self.run.since, idle)
        return inf if self.is_sound or self.hangs else self.run.tried_at + least

    def is_blamed(self, now: float) -> bool:
        return now < self.blamed_at + PROOF_LIFETIME

    def is_trusted(self, now: float) -> bool:
        return self.is_sound and self.bad_inputs >= BAD_INPUTS_FOR_TRUST and not self.is_blamed(now)


def safest(places: Collection[PlaceRecord], tried: Collection[PlaceRecord]) -> list[PlaceRecord]:
    """Return the sound places, or else those that have worked last, or have failed little."""
    sound = [each for each in places if each.is_sound]
    if len(tried) > 1:  # machines often break together
        broke = max([each.run.since for each in tried])
        proven = [each for each in sound if each.worked > -inf]
        sound = [each for each in proven if each.worked >= broke] or proven or sound
    ranks = {each: (not each.hangs, each.standing, each.run.length <= FEW_FAILURES) for each in places}
    best = max(ranks.values())
    return sound or [each for each, rank in ranks.items() if rank == best]
