"""Chooses the places for whose slots a failed job waits. A late job is better than a lost one.

A *job* is a call of a method that limits its ``concurrency``. A *place* is a node or a worker process that runs jobs,
one in each of its *slots*. A job has only a few attempts. The places with a free slot are often the broken ones,
because they fail quickly. So a retry does not take any free slot, but waits for a place that is likely to work, even if
that place is busy.

``place_record.py`` has the evidence about each place, in these terms:

* A place's *run* is its failures since its latest success. The place is *healthy* if there are none, and otherwise
  *failing*. A failing place *hangs* if its latest failure was a timeout.
* ``worked`` is the time at which the place began its latest good job, and ``run.since`` is the time at which it began
  the first failed job of its run. ``may_have_worked_at`` is like ``worked``, but accepts weaker evidence of a good job.
  For a healthy place it is infinite.
* A place is *proven broken* if a job that failed there has then succeeded elsewhere. The cross-check stays when the
  place is healthy again, until its next run begins. A job that fails elsewhere too is a *bad input*. A place *may be
  innocent* if it neither hangs nor is proven broken.
* A healthy place is *trusted* if several of its failures have turned out to be bad inputs.
* A failing place may be *paused*, and then gets no new jobs until ``run.resumes_at``. It has *rested* when it has had
  no failure for a while.

The rules of this file:

* A retry waits for the best of the places that it has not tried; :meth:`RetryChoice._rank` orders them.
* The best places may be small or busy. So when the retry has waited for the time of an average job (or of the latest
  failure, if that took longer), it also accepts a *second choice*: a place that probably works too.
* If the job would have another attempt afterwards, it then also *probes* places that only may work. Without such
  probes, a place that has failed the whole batch would get no new job that could show its repair.
* A retry stops waiting for a place on which its caller has had no job for a long time: the slots there may be stuck.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import inf

import msgspec

from .place_record import FEW_FAILURES, PlaceRecord

# The patience is the time for which a retry waits for slots that may be stuck. A shorter one spends attempts on broken
# places while the good places are only busy.
_PATIENCE_IN_JOBS = 10
_MIN_PATIENCE = 60.0
_UNKNOWN_PATIENCE = 600.0  # Before the first result, when jobs may be long.
_HUNG_PATIENCE = 2.0  # After a timeout, when the slots probably are stuck.
_NEGLIGIBLE_SHARE = 1 / 6
"""If the failing places that have rested hold at most this share of all slots, no job risks an attempt on them."""


class RetryChoice(msgspec.Struct, frozen=True, kw_only=True):
    """The choice of places for one failed job, at one moment."""

    tried: Collection[PlaceRecord]
    """The place of each earlier attempt."""
    waits_since: float
    """When the job began to wait for this attempt."""
    now: float
    is_last: bool
    """Whether this attempt may be the job's last."""
    is_urgent: bool
    """Whether the caller's waiting retries need so long that all of them may miss their deadlines."""
    is_busy: Callable[[PlaceRecord], bool]
    """Returns whether a place is known to run a job."""
    slots_of: Callable[[PlaceRecord], int]
    job_seconds: float | None
    """The average length of a successful job; None before the first result."""
    fails_after: float
    """The seconds that the latest failure in any place has taken."""

    def among(self, places: list[PlaceRecord]) -> list[PlaceRecord]:
        """Return the places, out of these usable ones, in which the job would take a free slot now."""
        # A job that times out is lost. So a place that hangs, and has been paused for its failures, gets no retries,
        # unless there is no other place.
        places = [place for place in places if not (place.hangs and place.run.pause)] or places
        # A job that has tried all places chooses among all of them again.
        untried = [place for place in places if place not in self.tried] or places
        # The places that are worth waiting for, each with its rank.
        awaited = {place: self._rank(place) for place in untried if not self._seems_stuck(place)}
        if not awaited:
            return places
        best = max(awaited.values())
        chosen = {place for place, rank in awaited.items() if rank == best}
        has_waited_for_a_job = self.now >= self.waits_since + max(self.job_seconds or 0.0, self.fails_after)
        if has_waited_for_a_job:
            chosen.update(self._second_choices(places, awaited))
            if not self.is_last:
                chosen.update(self._probes(places, awaited))
        return [place for place in places if place in chosen]

    def _rank(self, place: PlaceRecord) -> tuple[bool, float, int]:
        """Return how safe a place is, as a sort key in which greater is safer.

        The order, from the safest place down:

        1. Healthy places. If the job has already failed twice, the places that have had a success come first.
        2. Failing places, by how recently they have worked. In a tie, a place with a short run comes first.
        3. Hung places, in the same order as failing places.

        ``merit`` breaks the ties within each group.
        """
        if not place.is_healthy:
            merit = 1 if place.run.length <= FEW_FAILURES else 0
        elif len(self.tried) > 1 and place.has_worked:
            # Machines often break together, so a success since the tried places began to fail counts most.
            has_worked_since = all(place.worked >= tried.run.since for tried in self.tried)
            merit = 2 if has_worked_since else 1
        else:
            merit = 0
        return not place.hangs, place.may_have_worked_at, merit

    def _seems_stuck(self, place: PlaceRecord) -> bool:
        """Return whether the job has waited for too long for a place on which nothing is known to run or end."""
        if place.hangs:
            patience = _HUNG_PATIENCE
        elif self.job_seconds is None:
            patience = _UNKNOWN_PATIENCE
        else:
            patience = max(_PATIENCE_IN_JOBS * self.job_seconds, _MIN_PATIENCE)
        return self.now >= max(place.ended_at, self.waits_since) + patience and not self.is_busy(place)

    def _second_choices(self, places: list[PlaceRecord], awaited: Collection[PlaceRecord]) -> list[PlaceRecord]:
        """Return the places that probably work, although they are not the best.

        ``awaited`` are the places that the job has not tried, and that do not seem stuck.
        """
        # A trusted place may be used even if the job has failed there: its other failures were bad inputs.
        choices = [place for place in places if place.is_trusted(self.now)]
        if self.is_urgent:
            choices += filter(self._seems_unlucky, awaited)
        # A failure counts as slow if it took at least half as long as an average job.
        failures_are_slow = 2 * self.fails_after >= (self.job_seconds or inf)
        if failures_are_slow:
            # If the best place is healthy, this time is infinite, so that no place is added below.
            best_worked_at = max([place.may_have_worked_at for place in awaited])
            # If the best place is failing too, it alone would need a long time for all these slow retries. So also use
            # the places that have worked, and only began to fail after the best place had started its last good job.
            choices += [place for place in awaited if place.has_worked and place.run.since > best_worked_at]
        return choices

    def _seems_unlucky(self, place: PlaceRecord) -> bool:
        """Return whether a place has worked, and has since failed only a few jobs, none of them quickly."""
        # A failure counts as quick if it took less than a quarter of an average job.
        is_mild = place.run.length <= FEW_FAILURES and 4 * place.run.quickest >= (self.job_seconds or inf)
        return is_mild and place.has_worked and place.may_be_innocent

    def _probes(self, places: list[PlaceRecord], awaited: Collection[PlaceRecord]) -> list[PlaceRecord]:
        """Return the places that are worth a spare attempt, because they have been repaired, or may have been."""
        # A *culprit* has failed a good job. Either that job was in its latest run, or the cross-check has come while
        # this job was waiting.
        culprits = {place for place in places if place.is_proven_broken or place.proven_at > self.waits_since}
        idle = [place for place in places if not self.is_busy(place)]

        # Places that were broken and work again, and idle places whose failures may have been bad inputs.
        probed = [place for place in places if place in culprits and place.is_healthy]
        probed += [place for place in idle if place in awaited and self._may_have_had_bad_inputs(place)]

        # Failing places that have rested for a while, if they have enough slots to be worth the risk. The job only
        # returns to a place that it has tried if that place is a culprit, because the job itself may then be good.
        usual = self.job_seconds or 0.0
        rested = [place for place in idle if self.now >= place.rested_at(usual, is_urgent=self.is_urgent)]
        if rested and sum(map(self.slots_of, rested)) > _NEGLIGIBLE_SHARE * sum(map(self.slots_of, places)):
            probed += [place for place in rested if place in culprits or place in awaited]
        return probed

    def _may_have_had_bad_inputs(self, place: PlaceRecord) -> bool:
        """Return whether bad inputs could explain the failures of a place, and its pause, if it has one, is over."""
        may_work = place.has_worked or place.run.length <= FEW_FAILURES
        return may_work and place.may_be_innocent and self.now >= place.run.resumes_at
