"""Chooses the places for whose slots a failed job waits. A late job is better than a lost one.

The rules of this file:

* A retry waits for the untried places that come first in one ranking, :meth:`RetryChoice._rank`.
* Those may be small or busy. So after the time of a job, it also takes a *second choice*, which probably works.
* With an attempt to spare, it then also *probes* places that may work. One that has failed the whole batch gets no new
  job that could show its repair.
* It stops waiting for a place on which its caller has had no job for long: the slots there may be stuck.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import inf

import attrs

from .place_record import FEW_FAILURES, PlaceRecord

_PATIENCE_IN_JOBS = 10
_MIN_PATIENCE = 60.0
"""The wait for slots that may be stuck. A shorter one spends attempts on broken places while others are only busy."""
_UNKNOWN_PATIENCE = 600.0
_HUNG_PATIENCE = 2.0
"""The same before the first result, when jobs may be long, and after a timeout, when slots probably are stuck."""
_NEGLIGIBLE_SHARE = 1 / 6
"""The share of all slots that may stay idle after a repair, so that no job risks an attempt for it."""


@attrs.frozen(kw_only=True)
class RetryChoice:
    """A failed job at one moment. ``Places.for_retry`` describes the fields."""

    tried: Collection[PlaceRecord]
    waits_since: float
    now: float
    is_last: bool
    is_urgent: bool
    is_busy: Callable[[PlaceRecord], bool]
    slots_of: Callable[[PlaceRecord], int]
    job_seconds: float | None
    fails_after: float
    """The seconds that the latest failure in any place has taken."""

    def among(self, places: list[PlaceRecord]) -> list[PlaceRecord]:
        """Return those of the usable places for which it waits."""
        # A job that times out is lost, so a place that keeps hanging only gets its trials.
        places = [each for each in places if not (each.hangs and each.run.pause)] or places
        untried = [each for each in places if each not in self.tried] or places
        awaited = {each: self._rank(each) for each in untried if not self._seems_stuck(each)}
        if not awaited:
            return places
        best = max(awaited.values())
        chosen = {each for each, rank in awaited.items() if rank == best}
        if self.now >= self.waits_since + max(self.job_seconds or 0.0, self.fails_after):
            chosen.update(self._second_choices(places, awaited))
            if not self.is_last:
                chosen.update(self._probes(places, awaited))
        return [each for each in places if each in chosen]

    def _rank(self, place: PlaceRecord) -> tuple[bool, float, int]:
        """Return how safe a place is: the healthy ones first, then the one that has worked last, and hung ones last."""
        if not place.is_healthy:
            merit = int(place.run.length <= FEW_FAILURES)
        elif len(self.tried) > 1 and place.has_worked:  # machines often break together, so a recent success counts more
            merit = 1 + all(place.worked >= each.run.since for each in self.tried)
        else:
            merit = 0
        return not place.hangs, place.standing, merit

    def _seems_stuck(self, place: PlaceRecord) -> bool:
        if place.hangs:
            patience = _HUNG_PATIENCE
        elif self.job_seconds is None:
            patience = _UNKNOWN_PATIENCE
        else:
            patience = max(_PATIENCE_IN_JOBS * self.job_seconds, _MIN_PATIENCE)
        return self.now >= max(place.ended_at, self.waits_since) + patience and not self.is_busy(place)

    def _second_choices(self, places: list[PlaceRecord], awaited: Collection[PlaceRecord]) -> list[PlaceRecord]:
        found = [each for each in places if each.is_trusted(self.now)]
        if self.is_urgent:
            found += filter(self._seems_unlucky, awaited)
        if 2 * self.fails_after >= (self.job_seconds or inf):  # one place would need long for all such failures
            latest = max([each.standing for each in awaited])
            found += [each for each in awaited if each.has_worked and each.run.since > latest]
        return found

    def _seems_unlucky(self, place: PlaceRecord) -> bool:
        """Return whether a place has worked, and has since failed only a few jobs, none of them quickly."""
        is_mild = place.run.length <= FEW_FAILURES and 4 * place.run.quickest >= (self.job_seconds or inf)
        return is_mild and place.has_worked and place.may_be_innocent

    def _probes(self, places: list[PlaceRecord], awaited: Collection[PlaceRecord]) -> list[PlaceRecord]:
        """Return the places that are repaired, and the idle ones that may be."""
        blamed = {each for each in places if each.is_proven_broken or each.blamed_at > self.waits_since}
        idle = [each for each in places if not self.is_busy(each)]
        usual = self.job_seconds or 0.0
        found = [each for each in places if each in blamed and each.is_healthy]
        found += [each for each in idle if each in awaited and self._may_have_had_bad_inputs(each)]
        rested = [each for each in idle if self.now >= each.rested_at(usual, is_urgent=self.is_urgent)]
        if rested and sum(map(self.slots_of, rested)) > _NEGLIGIBLE_SHARE * sum(map(self.slots_of, places)):
            found += [each for each in rested if each in blamed or each in awaited]
        return found

    def _may_have_had_bad_inputs(self, place: PlaceRecord) -> bool:
        may_work = place.has_worked or place.run.length <= FEW_FAILURES
        return may_work and place.may_be_innocent and self.now >= place.run.resumes_at
