"""Keeps a broken place from using up a batch, without taking bad inputs for a broken place.

A *place* runs jobs, the calls of a method with ``concurrency``. For a client it is a node, and for a node a worker
process. A broken place fails in milliseconds, so it always has a free slot, and ``outliers.py``, which compares
finished attempts, takes its failures for universal. But a healthy place fails a row of bad inputs just as quickly. Only
running the same job elsewhere tells them apart.

The rules of this file:

* A place is *sound* unless its latest job has failed. Jobs count in the order of their start, and one that has run for
  twice as long as failures take counts as a success.
* A place that fails jobs in a row pauses before each new job, while another one does better. The pause doubles.
* Blame needs proof. If the failed jobs are repeated, the place only pauses once one of them has succeeded elsewhere.
* When a place recovers, its failures had another cause. So the others get a trial at once.
* The place that does best may break too. While it keeps failing, those that have failed less get extra trials.
* A retry waits for a sound place that it has not tried. If there is none, it takes the one that has worked last.
* After the time of a job, it takes more places. With an attempt to spare, it tries an idle or a repaired one.
  It also returns to a *trusted* one, which is sound, and whose failed jobs have failed elsewhere too.
  If all retries are near their deadlines, they also take one that has worked, and has only had a few late failures.
* A place that has failed the whole batch gets no new job to prove its repair. So when it has long been idle, it gets a
  retry. That costs an attempt, so the time doubles, and it is not risked for a small share of the slots.
  If a long job in some place may have delayed a proof until then, many quick failures count as proof.
  If all retries are near their deadlines, the time of one job is long enough.
* The processes of a pool share a machine and its code, so at most half of them pause without proof.
* A retry stops waiting for a place on which its caller has had no job for long: the slots there may be stuck.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from math import inf
from typing import Generic, NamedTuple, TypeVar

from rpcnet._core.calls.durations import Durations
from rpcnet._util.bounded_dict import BoundedDict

from .ejections import MAX_PAUSE
from .place_record import BAD_INPUTS_FOR_TRUST, FEW_FAILURES, FailureRun, PlaceRecord, safest

K = TypeVar("K", bound=Hashable)
_JITTER = 0.05
"""Seconds that the network and the event loops may add to a failure. Shorter pauses are skipped."""
_PAUSE_PER_JOB = 0.2
"""The first pause is at least this share of a job, or of a second. That costs little, and saves several trials."""
_FORGET_AFTER = 3 * MAX_PAUSE
_PATIENCE_IN_JOBS, _MIN_PATIENCE, _UNKNOWN_PATIENCE, _HUNG_PATIENCE = 10, 60.0, 600.0, 2.0
_NEGLIGIBLE_SHARE = 1 / 6
_STEADY_WEIGHT = 10
"""No later job moves the average by more than a tenth of its difference, so that pauses and patience are steady."""
_FAR_MORE = 6
_MAX_PLACES = 4096


class Failure(NamedTuple, Generic[K]):
    """An earlier attempt of a job."""

    place: K
    begun: float


class Places(Generic[K]):
    """How some places run the jobs of one method. :meth:`review` applies what the other methods record.

    Args:
        share_one_machine: whether they are the processes of one pool.
    """

    def __init__(self, *, share_one_machine: bool = False) -> None:
        self._share_one_machine = share_one_machine
        self._places: BoundedDict[K, PlaceRecord] = BoundedDict(_MAX_PLACES)
        self._fails_after = 0.0
        self.failing: dict[K, PlaceRecord] = {}
        """The places that have failed recently. Without any, no review is needed."""
        self.paused: dict[K, int] = {}
        """The places that only get trials, and how many they may get now."""
        self._durations = Durations(_STEADY_WEIGHT)

    @property
    def job_seconds(self) -> float | None:
        """The moving average of the jobs that have succeeded."""
        return self._durations.mean

    def _place(self, key: K) -> PlaceRecord:
        place = self._places.get(key)
        if place is None:
            place = self._places[key] = PlaceRecord()
        return place

    # --- outcomes

    def succeeded(self, key: K, begun: float, now: float, earlier: Iterable[Failure[K]] = ()) -> None:
        """Count a job with a result, given its earlier attempts."""
        place = self._place(key)
        place.succeeded, place.ended_at = max(place.succeeded, begun), now
        self._durations.record(now - begun, now)
        for failure in earlier:
            if failure.place != key:
                other = self._place(failure.place)
                other.blamed_at = now
                if failure.begun >= other.run.since:
                    other.run.lacks_proof = False

    def failed(
        self, key: K, begun: float, now: float, earlier: Collection[Failure[K]] = (), *, hangs: bool = False
    ) -> int:
        """Count a job that has failed or timed out; return how many have done so in a row in its place."""
        place = self._place(key)
        place.ended_at = now
        if begun in (place.lasting, place.hopeful):
            place.lasting = place.hopeful = -inf
        for failure in [each for each in earlier if each.place != key]:
            self._place(failure.place).bad_inputs += 1
            self._demand_proof(failure)  # again, since an older one may have come from an error that has passed
        if place.is_sound:
            place.run = FailureRun(begun)
        run = place.run
        run.length, run.quickest = run.length + 1, min(run.quickest, now - begun)
        got_further = earlier and now - begun > max(2 * run.quickest + _JITTER, (self.job_seconds or 0.0) / 2)
        if run.length == 1 or not (got_further or len({each.place for each in earlier} - {key}) > 1):
            run.tried_at = now
        if run.length > run.allowed and (begun >= run.resumes_at or run.pause < _JITTER):
            # Jobs that were sent together count once.
            first = max(now - begun, _PAUSE_PER_JOB * min(self.job_seconds or 1.0, 1.0))
            run.pause = min(2 * run.pause or first, MAX_PAUSE)
            run.resumes_at = now + run.pause
        run.hangs, run.fails_after = hangs, now - begun
        self._fails_after, self.failing[key] = run.fails_after, place
        if earlier:
            self.repeats(Failure(key, begun))
        return run.length

    def repeats(self, failure: Failure[K]) -> None:
        """Record that a job gets another attempt after a failure, which may prove its place broken."""
        if not self._place(failure.place).is_proven_broken:
            self._demand_proof(failure)

    def _demand_proof(self, failure: Failure[K]) -> None:
        run = self._place(failure.place).run
        run.lacks_proof |= failure.begun >= run.since

    def reconsider(self, now: float) -> bool:
        """Let each place have its next trial now, because a job cannot wait; return whether one had to wait."""
        waiting = [
            place.run for key, place in self.failing.items() if key in self.paused and place.run.resumes_at > now
        ]
        for run in waiting:
            run.resumes_at = now
        return bool(waiting)

    # --- new jobs

    def review(self, keys: Collection[K], running: Iterable[tuple[K, float]], now: float) -> float:
        """Update ``paused``, given the usable places and the starts of running jobs; return when to do so again."""
        on_trial, due = self._follow(keys, running, now)
        for key, place in list(self.failing.items()):
            run = place.run
            if place.is_sound and run.length > 1:
                self._excuse(run.length, now)
                run.length, run.doubted = 1, 0
            forget_at = inf if key in on_trial else place.ended_at + _FORGET_AFTER
            if place.succeeded >= run.since or now >= forget_at:
                del self.failing[key]
                run.pause, run.resumes_at = 0.0, -inf
            else:
                due = min([due, *[at for at in (run.resumes_at, forget_at) if at > now]])
        self.paused = {
            key: int(now >= self.failing[key].run.resumes_at and key not in on_trial)
            for key in self._pausing(keys, now)
        }
        return min(due, self._presume_outage(keys, now))

    def _presume_outage(self, keys: Collection[K], now: float) -> float:
        """Blame places with many quick failures if a long job may delay a proof; return when that may next be due."""
        due, usual = inf, self.job_seconds
        for place in () if self._share_one_machine else self.failing.values():
            run = place.run
            is_suspect = run.lacks_proof and run.length > 2 * FEW_FAILURES and 2 * run.fails_after < (usual or inf)
            if not is_suspect or place.is_proven_broken or place.bad_inputs >= BAD_INPUTS_FOR_TRUST:
                continue
            if now < (rested_at := place.rested_at(usual or 0.0)):
                due = min(due, rested_at)
            elif any(-inf < self._place(key).lasting <= run.tried_at for key in keys):
                place.blamed_at = now
        return due

    def _follow(self, keys: Iterable[K], running: Iterable[tuple[K, float]], now: float) -> tuple[set[K], float]:
        """Note the jobs that have outlasted failures; return the places on trial, and when the next job will."""
        on_trial, due = set[K](), inf
        for place in map(self._place, keys):
            place.lasting = place.hopeful = -inf
        for key, begun in running:
            place = self._place(key)
            lasts_at = begun + 2 * (place.run.fails_after if key in self.failing else self._fails_after)
            if now >= lasts_at:
                place.hopeful = max(place.hopeful, begun)
            if now >= lasts_at + _JITTER:
                place.lasting = max(place.lasting, begun)
            else:
                due = min(due, lasts_at + _JITTER)
            if begun >= place.run.since:
                on_trial.add(key)
        return on_trial, due

    def _excuse(self, length: int, now: float) -> None:
        """Try the other places, because one has recovered from so many failures. Processes may fail as often."""
        for run in [place.run for place in self.failing.values() if not place.run.hangs]:
            run.resumes_at = min(run.resumes_at, now)
            if self._share_one_machine and run.length <= length:
                run.allowed, run.pause = length, 0.0

    def _doubt(self, run: FailureRun, now: float) -> None:
        """Try the places that pause without proof and after fewer failures, whenever this run has grown by a few."""
        if run.length < run.doubted + _FAR_MORE:
            return
        run.doubted = run.length
        for key, place in self.failing.items():
            may_work = place.run.length < run.length and not (place.hangs or place.is_proven_broken)
            if may_work and key in self.paused and place.run.resumes_at > now:
                place.run.pause, place.run.resumes_at = place.run.pause / 2, now  # a failure doubles it again

    def _pausing(self, keys: Collection[K], now: float) -> list[K]:
        places = [self._place(key) for key in keys]
        best = max([each.standing for each in places], default=-inf)
        all_hang = all(each.hangs for each in places)
        fewest = min([each.run.length for each in places if not (each.run.pause or each.hangs)], default=inf)
        found = []
        for key, place in self.failing.items():
            run = place.run
            is_worse = not all_hang if place.hangs else best >= run.since or run.length > _FAR_MORE * fewest
            if key in keys and not (is_worse and len(places) > 1):
                run.pause, run.resumes_at = 0.0, -inf
                self._doubt(run, now)
            elif run.pause >= _JITTER and not place.is_sound and (place.hangs or not run.lacks_proof):
                found.append(key)
        if keys and set(found).issuperset(keys):  # all would get jobs then, so keep the one whose trial is going well
            found = [key for key in found if self.failing[key].hopeful < best]
        if not self._share_one_machine:
            return found
        worst = sorted([key for key in found if key in keys], key=lambda key: self.failing[key].worked)
        return [key for rank, key in enumerate(worst) if rank < len(keys) // 2 or self.failing[key].is_proven_broken]

    # --- retries

    def for_retry(
        self,
        keys: Sequence[K],
        tried: Collection[K],
        waits_since: float,
        now: float,
        *,
        is_last: bool,
        is_busy: Callable[[K], bool],
        slots_of: Callable[[K], int] = lambda _: 1,
        are_urgent: bool = False,
    ) -> list[K]:
        """Return the places for whose slots a failed job waits.

        Args:
            keys: the usable places.
            tried: the place of each earlier attempt.
            waits_since: when the job began to wait.
            now: the time.
            is_last: whether it may have no attempt after this one.
            is_busy: returns whether a place is known to run a job.
            slots_of: returns the size of a place.
            are_urgent: whether the wait for the safest places may cost all retries their deadlines.
        """
        # A job that times out is lost, so a place that keeps hanging only gets its trials.
        places = {key: self._place(key) for key in keys}
        places = {key: each for key, each in places.items() if not (each.hangs and each.run.pause)} or places
        untried = {key: each for key, each in places.items() if key not in tried} or places
        awaited = {
            key: each
            for key, each in untried.items()
            if now < max(each.ended_at, waits_since) + self._patience(each) or is_busy(key)
        }
        if not awaited:
            return list(places)
        chosen = safest(awaited.values(), [self._place(key) for key in tried])
        if now >= waits_since + max(self.job_seconds or 0.0, self._fails_after):
            chosen += [each for each in places.values() if each.is_trusted(now)]
            if not is_last:
                idle = [key for key in places if not is_busy(key)]
                chosen += self._worth_an_attempt(
                    places, awaited, idle, waits_since, now, slots_of=slots_of, is_urgent=are_urgent
                )
            if are_urgent:
                chosen += [each for each in awaited.values() if each.seems_unlucky(self.job_seconds or inf)]
            if 2 * self._fails_after >= (self.job_seconds or inf):  # one place would need long for all such failures
                latest = max([each.standing for each in awaited.values()])
                chosen += [each for each in awaited.values() if each.worked > -inf and each.run.since > latest]
        return [key for key, each in places.items() if each in chosen]

    def _worth_an_attempt(
        self,
        places: dict[K, PlaceRecord],
        awaited: Collection[K],
        idle: list[K],
        waits_since: float,
        now: float,
        *,
        slots_of: Callable[[K], int],
        is_urgent: bool,
    ) -> list[PlaceRecord]:
        """Return the places that are repaired, or may be, for a retry with an attempt to spare."""
        broken = {key for key, each in places.items() if each.is_proven_broken or each.blamed_at > waits_since}
        found = [key for key in broken if places[key].is_sound]
        found += [key for key in idle if key in awaited and places[key].deserves_trial(now)]
        rested = [key for key in idle if now >= places[key].rested_at(self.job_seconds or 0.0, is_urgent=is_urgent)]
        if rested and sum(map(slots_of, rested)) > _NEGLIGIBLE_SHARE * sum(map(slots_of, places)):
            found += [key for key in rested if key in broken or key in awaited]
        return [places[key] for key in found]

    def all_fail_since(self, keys: Iterable[K]) -> float | None:
        """Return since when all places keep failing jobs quickly, while earlier jobs still run; None if they do not."""
        places, quick = [self._place(key) for key in keys], (self.job_seconds or 0.0) / 2
        if any(each.is_sound or each.run.length < 2 or each.run.fails_after >= quick for each in places):
            return None
        return max([each.run.since for each in places]) if any(each.lasting > -inf for each in places) else None

    def works(self, key: K) -> bool:
        """Return whether a place has had a result since its latest failures, if there were any."""
        place = self._place(key)
        return place.succeeded >= place.run.since

    def is_broken(self, key: K) -> bool:
        """Return whether a place pauses, or has not worked since it failed a job that has succeeded elsewhere."""
        place = self._place(key)
        return key in self.paused or (place.is_proven_broken and not place.is_sound)

    def was_broken(self, key: K) -> bool:
        """Return whether a job that had failed in a place has ever succeeded elsewhere."""
        return self._place(key).blamed_at > -inf

    def delay_after(self, earlier: Sequence[Failure[K]]) -> float:
        """Return how long a job rests if it has met a broken place, and then one that may just have broken.

        Others may have broken at the same moment. Other jobs find that out meanwhile, so one rest is enough.
        """
        places = [self._place(each.place) for each in earlier]
        is_at_risk = len(places) == 2 and places[0].is_proven_broken and places[1].worked > -inf
        return (self.job_seconds or 0.0) if is_at_risk else 0.0

    def _patience(self, place: PlaceRecord) -> float:
        if place.hangs:
            return _HUNG_PATIENCE
        return (
            _UNKNOWN_PATIENCE if self.job_seconds is None else max(_PATIENCE_IN_JOBS * self.job_seconds, _MIN_PATIENCE)
        )
