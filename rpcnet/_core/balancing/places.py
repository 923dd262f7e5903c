"""Stops sending jobs to a broken node or process, without mistaking bad inputs for a breakdown.

A *job* is a call of a method that limits its ``concurrency``. A *place* runs jobs, one in each of its *slots*. For a
client, the places are the nodes; for a node, they are its worker processes. A broken place fails in milliseconds, so it
always has a free slot, and would get and fail most jobs of a batch. But a healthy place fails a row of bad inputs just
as quickly, so counting failures is not enough. Only running the same job elsewhere tells the two cases apart.

For example, node b lacks a package:

1. b fails job 1. That begins a *run*: the failures of a place in a row, since its latest success.
2. b fails job 2. From the second failure on, ``failed`` prepares a *pause*, a time without new jobs. The pause does not
   apply yet.
3. The jobs are retried on node a. They may be bad inputs, so b awaits the outcome, and goes on getting jobs.
4. Job 1 succeeds on a. That is the *cross-check*, which shows that b is broken.
5. ``review`` finds b *to blame*: another place does better, and no cross-check is awaited. Only now does the pause
   apply.
6. After the pause, b gets one job as a *trial*. If the trial fails, the pause doubles. If it succeeds, the run is over.

The rules of this file:

* If all places fail alike, none is to blame, and all go on getting jobs.
* If failed jobs are not retried, no cross-check can ever come, so none is awaited. A place that *hangs*, which means
  that its latest job has timed out, needs no cross-check either.
* A running job has *outlasted* the failures once it has run for twice as long as they took. It has then probably got
  past their cause, and counts as a success. So nobody has to wait for the end of a long job to see that a place works.
* A place is *healthy* if it has never failed, or if a job that counts as a success has begun since its run began.
  ``is_healthy`` is a stored state, so ``check_health()`` must recompute it after the run or the successes change.

Each place has a ``PlaceRecord`` (``place_record.py``). Its main fields are times, with ``-inf`` for never::

    run.since           the start of the first failed job of the run
    run.resumes_at      the end of the prepared pause
    run.tried_at        the end of the latest failed job, not counting retries that seem to be bad inputs
    succeeded           the start of the latest successful job
    outlasting          the start of the latest running job that has outlasted the failures, by more than `_JITTER`
    barely_outlasting   the same without that margin; it is known sooner, but does not make the place healthy
    worked              the later of `succeeded` and `outlasting`
    proven_at           when the latest cross-check against the place has come

The two flags for the cross-check are not opposites. ``run.lacks_cross_check`` says that a cross-check is awaited, which
holds back the pause. ``is_proven_broken`` says that any cross-check has come since the run began::

    what happens to a job of the run    noted by        run.lacks_cross_check           is_proven_broken
    it begins the run                   `failed`        False                           False
    it is retried                       `repeats`       True, unless proven broken      unchanged
    it succeeds elsewhere               `succeeded`     False                           True
    it fails elsewhere too              `failed`        True, even if proven broken     unchanged

Retries avoid every failing place, even one that does not pause. But the place may get repaired. So one retry goes there
as a test after a *rest*, which is a period without failures since ``run.tried_at``. ``retry_choice.py`` makes these
choices.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from math import inf
from typing import NamedTuple

from rpcnet._core.calls.durations import Durations
from rpcnet._util.bounded_dict import BoundedDict

from .ejections import MAX_PAUSE
from .place_record import BAD_INPUTS_FOR_TRUST, FEW_FAILURES, FailureRun, Finding, PlaceRecord, State
from .retry_choice import RetryChoice

_JITTER = 0.05
"""Seconds that the network and the event loops may add to a failure. A pause that would be shorter is skipped."""
_PAUSE_PER_JOB = 0.2
"""The first pause is at least this share of an average job, or of a second if jobs are longer. That costs little, and
saves several trials."""
_FORGET_AFTER = 3 * MAX_PAUSE
"""Seconds without a job after which a pause is forgotten. That may cost a job, but an idle client needs no timer."""
_STEADY_WEIGHT = 10
"""One job moves the average length by at most a tenth of the difference, so that pauses and waits are steady."""
_FAR_LONGER = 6
"""A run that is this many times longer than another is clearly worse."""
_FAILURES_PER_EXTRA_TRIAL = 6
"""While the best place fails too, paused places get an extra trial after this many of its failures. Fewer would find a
working place sooner, but feed more jobs to broken places."""
_MAX_PLACES = 4096


class Failure[K: Hashable](NamedTuple):
    """An earlier attempt of a job: where it failed, and when it began."""

    place: K
    begun: float


class Places[K: Hashable]:
    """Judges the places that run the jobs of one method. ``K`` is the type of the key that names a place.

    The code that hands out the jobs reports the outcome of each job, then calls :meth:`review`, and reads
    :attr:`paused`. In all methods, ``begun`` is when a job's attempt began, and ``earlier`` are the failed attempts of
    the same job before that attempt.

    Args:
        share_one_machine: whether the places are the worker processes of one pool, instead of nodes.
    """

    def __init__(self, *, share_one_machine: bool = False) -> None:
        self._share_one_machine = share_one_machine
        self._places: BoundedDict[K, PlaceRecord] = BoundedDict(_MAX_PLACES)
        self._last_failure_took = 0.0
        """The seconds that the latest failure in any place took."""
        self.failing: dict[K, PlaceRecord] = {}
        """The places that have failed recently. Without any, no review is needed.

        A place stays here while it is healthy only because of a running job, since that job may yet fail.
        """
        self.paused: dict[K, int] = {}
        """The places that were paused or on trial at the last review, and how many new jobs each may get: 0 or 1."""
        self._durations = Durations(_STEADY_WEIGHT)

    @property
    def job_seconds(self) -> float | None:
        """The moving average of the length of successful jobs; None before the first result."""
        return self._durations.mean

    def _place(self, key: K) -> PlaceRecord:
        place = self._places.get(key)
        if place is None:
            place = self._places[key] = PlaceRecord()
        return place

    # --- outcomes

    def succeeded(self, key: K, begun: float, now: float, earlier: Iterable[Failure[K]] = ()) -> None:
        """Count a job that has succeeded. Each other place where it has failed ``earlier`` is now proven broken."""
        place = self._place(key)
        place.succeeded = max(place.succeeded, begun)
        place.ended_at = now
        if not place.is_healthy:
            place.check_health()
        self._durations.record(now - begun, now)
        for failure in earlier:
            if failure.place != key:
                broken = self._place(failure.place)
                broken.proven_at = now
                if failure.begun >= broken.run.since:  # The failure belongs to the current run of that place.
                    broken.run.lacks_cross_check = False

    def failed(
        self, key: K, begun: float, now: float, earlier: Collection[Failure[K]] = (), *, hangs: bool = False
    ) -> int:
        """Count a job that has failed, or timed out if ``hangs``; return the length of the run in its place."""
        place = self._place(key)
        place.ended_at = now
        if begun in (place.outlasting, place.barely_outlasting):
            # This job had outlasted the failures, and has wrongly counted as a success while it ran.
            place.outlasting = place.barely_outlasting = -inf
            place.check_health()

        # If the job has failed elsewhere too, it seems to be a bad input, which speaks for those other places. They
        # need a new cross-check before they pause: an older cross-check may have come from an error that has passed.
        failed_elsewhere = [failure for failure in earlier if failure.place != key]
        for failure in failed_elsewhere:
            self._place(failure.place).bad_inputs += 1
            self._demand_cross_check(failure)

        # Add the failure to the place's run, or begin a new run.
        if place.is_healthy:
            place.run = FailureRun(begun)
            place.check_health()
        run = place.run
        took = now - begun
        run.length += 1
        run.quickest = min(run.quickest, took)

        # Restart the place's rest, unless this is a retry of a bad input, which says little about the place. Its signs
        # are that it got much further than the other failures here, or has already failed in two other places.
        got_further = bool(earlier) and took > max(2 * run.quickest + _JITTER, (self.job_seconds or 0.0) / 2)
        seems_bad_input = got_further or len({failure.place for failure in failed_elsewhere}) > 1
        if run.length == 1 or not seems_bad_input:
            run.tried_at = now

        # Prepare the pause, with exponential backoff. Jobs that were sent together must double it only once, so only a
        # job that began after the last pause counts. A pause that is too short to apply doubles with every failure.
        is_beyond_tolerance = run.length > run.tolerated_length  # Normally, only the first failure is tolerated.
        if is_beyond_tolerance and (begun >= run.resumes_at or run.pause < _JITTER):
            first = max(took, _PAUSE_PER_JOB * min(self.job_seconds or 1.0, 1.0))
            run.pause = min(2 * run.pause if run.pause else first, MAX_PAUSE)
            run.resumes_at = now + run.pause
        run.hangs = hangs
        run.fails_after = took
        self._last_failure_took = took
        self.failing[key] = place
        if earlier:
            # This attempt was itself a retry, so jobs of its kind are retried, and a cross-check can come.
            self.repeats(Failure(key, begun))
        return run.length

    def repeats(self, failure: Failure[K]) -> None:
        """Record that a job is retried after this failure. Its place then awaits the cross-check, unless it has one."""
        if not self._place(failure.place).is_proven_broken:
            self._demand_cross_check(failure)

    def _demand_cross_check(self, failure: Failure[K]) -> None:
        """Let a place wait for a cross-check before it pauses, if this failure belongs to its current run."""
        run = self._place(failure.place).run
        is_in_current_run = failure.begun >= run.since
        run.lacks_cross_check = run.lacks_cross_check or is_in_current_run

    def reconsider(self, now: float) -> bool:
        """End all pauses with a trial now, because a job cannot wait; return whether any pause was still running."""
        waiting = [
            place.run for key, place in self.failing.items() if key in self.paused and place.run.resumes_at > now
        ]
        for run in waiting:
            run.resumes_at = now
        return bool(waiting)

    # --- new jobs

    def review(self, keys: Collection[K], running: Iterable[tuple[K, float]], now: float) -> float:
        """Update the states of the places and :attr:`paused`; return when the next review is due.

        Args:
            keys: the usable places.
            running: the place and the start of each running job.
            now: the time.
        """
        # `under_test` has the places with a running job that began during their run. That job will show if they work.
        under_test, due = self._note_running_jobs(keys, running, now)

        # Forget the runs that have ended, and find the next time at which a pause ends or is forgotten.
        for key, place in list(self.failing.items()):
            run = place.run
            has_just_recovered = place.is_healthy and run.length > 1
            if has_just_recovered:
                self._end_pauses_after_recovery(run.length, now)
                # The place may stay in `failing`. Shorten its run, so that the next review sees no second recovery.
                run.length = 1
                run.length_at_extra_trials = 0
            forget_at = inf if key in under_test else place.ended_at + _FORGET_AFTER
            has_succeeded = place.succeeded >= run.since  # Unlike for `is_healthy`, only a finished job counts.
            if has_succeeded or now >= forget_at:
                del self.failing[key]
                run.cancel_pause()
                place.apply(Finding.NOT_TO_BLAME)
            else:
                due = min([due, *[at for at in (run.resumes_at, forget_at) if at > now]])

        # Decide which of the remaining places pause. `apply` gives a finding to the place's state machine. A place that
        # is to blame ends up as PAUSED while its pause runs, and as ON_TRIAL afterwards.
        blamed = self._assign_blame(keys, now)
        self.paused = {}
        for key, place in self.failing.items():
            place.apply(Finding.TO_BLAME if key in blamed else Finding.NOT_TO_BLAME)
            place.apply(Finding.PAUSE_IS_OVER if now >= place.run.resumes_at else Finding.PAUSE_RUNS)
            if place.state in (State.PAUSED, State.ON_TRIAL):
                needs_trial = place.state is State.ON_TRIAL and key not in under_test
                self.paused[key] = 1 if needs_trial else 0
        next_rested_at = self._presume_broken(keys, now)
        return min(due, next_rested_at)

    def _presume_broken(self, keys: Collection[K], now: float) -> float:
        """Treat nodes with many quick failures as proven broken, if a long job may be delaying the real cross-check.

        For example, node b has failed many jobs. Their retries wait for node a, which is busy with one long job, so no
        cross-check can come. A retry only returns to b once b has rested and is proven broken. If b is repaired
        meanwhile, nobody would find out. So this method presumes the cross-check as soon as b has rested.

        Returns:
            When the next such node will have rested, so that another review is due.
        """
        if self._share_one_machine:
            return inf
        due = inf
        usual = self.job_seconds
        for place in self.failing.values():
            run = place.run
            fails_quickly = 2 * run.fails_after < (usual or inf)
            is_likely_broken = run.lacks_cross_check and run.length > 2 * FEW_FAILURES and fails_quickly
            is_excused = place.bad_inputs >= BAD_INPUTS_FOR_TRUST  # Several of its failures were bad inputs.
            if not is_likely_broken or place.is_proven_broken or is_excused:
                continue
            rested_at = place.rested_at(usual or 0.0)
            if now < rested_at:
                due = min(due, rested_at)
            elif any(-inf < self._place(key).outlasting <= run.tried_at for key in keys):
                # Some place still runs a long job (`outlasting` is its start), which it had begun before the latest
                # failure here. The retries may be waiting behind that job.
                place.proven_at = now
        return due

    def _note_running_jobs(
        self, keys: Iterable[K], running: Iterable[tuple[K, float]], now: float
    ) -> tuple[set[K], float]:
        """Count the running jobs that have outlasted the failures as successes of their places.

        A place records the start of its latest such job twice: as ``barely_outlasting`` immediately, and as
        ``outlasting`` once ``_JITTER`` cannot explain the job's length either. Only the second makes it healthy.

        Returns:
            The places that run a job which began during their current run of failures, and the next time at which a
            job will have outlasted the failures.
        """
        under_test = set[K]()
        due = inf
        # Both times are computed anew from the jobs that run now, so a job that has ended no longer counts.
        affected = {key: self._place(key) for key in keys}
        for place in affected.values():
            place.outlasting = place.barely_outlasting = -inf
        for key, begun in running:
            place = affected[key] = self._place(key)
            # A job is measured against the failures of its own place, or else against the latest failure anywhere.
            fails_after = place.run.fails_after if key in self.failing else self._last_failure_took
            outlasts_at = begun + 2 * fails_after
            if now >= outlasts_at:
                place.barely_outlasting = max(place.barely_outlasting, begun)
            if now >= outlasts_at + _JITTER:
                place.outlasting = max(place.outlasting, begun)
            else:
                due = min(due, outlasts_at + _JITTER)
            if begun >= place.run.since:
                under_test.add(key)
        for place in affected.values():
            place.check_health()
        return under_test, due

    def _end_pauses_after_recovery(self, length: int, now: float) -> None:
        """Give the paused places a trial now, because one place has recovered by itself from ``length`` failures.

        Those failures had some other cause, which may explain the failures of the other places too. Places whose jobs
        time out are left as they are.
        """
        for run in [place.run for place in self.failing.values() if not place.run.hangs]:
            run.resumes_at = min(run.resumes_at, now)
            if self._share_one_machine and run.length <= length:
                # The processes of a pool are alike, so each of them may fail that many jobs too before it pauses.
                run.tolerated_length = length
                run.pause = 0.0

    def _grant_extra_trials(self, best_run: FailureRun, now: float) -> None:
        """Now and then, give paused places an extra trial, because the place that does best keeps failing too.

        That place may have broken as well. The trials go to the places that have failed fewer jobs than are in its
        ``best_run``, and that ``may_be_innocent``: they neither hang nor are proven broken.
        """
        if best_run.length < best_run.length_at_extra_trials + _FAILURES_PER_EXTRA_TRIAL:
            return
        best_run.length_at_extra_trials = best_run.length
        for key, place in self.failing.items():
            may_work = place.run.length < best_run.length and place.may_be_innocent
            if may_work and key in self.paused and place.run.resumes_at > now:
                place.run.pause /= 2  # If the extra trial fails, the pause doubles back to its present length.
                place.run.resumes_at = now

    def _assign_blame(self, keys: Collection[K], now: float) -> set[K]:
        """Compare each failing place with the usable places, ``keys``, and return the places that are to blame.

        A place that is no worse than the others is *among the best*. This method cancels its pause, and may grant
        extra trials because of its failures. Any other place is to blame if it has a pause and awaits no cross-check.
        """
        usable = [self._place(key) for key in keys]
        # `may_have_worked_at` is the later of `worked` and `barely_outlasting`, and infinite for a healthy place. So a
        # healthy place outdoes every failing place.
        last_worked_at = max([place.may_have_worked_at for place in usable], default=-inf)
        all_hang = all(place.hangs for place in usable)
        # The fewest failures among the places that neither have a pause nor hang.
        shortest_run = min([place.run.length for place in usable if not (place.run.pause or place.hangs)], default=inf)

        blamed = []
        for key, place in self.failing.items():
            run = place.run
            # A place is outdone if another place has worked since its failures began, or has failed far fewer jobs.
            is_outdone = last_worked_at >= run.since or run.length > _FAR_LONGER * shortest_run
            # A place that hangs is judged differently: it is worse than any place that does not hang.
            is_worse = not all_hang if place.hangs else is_outdone
            has_better_rival = is_worse and len(usable) > 1
            is_among_best = key in keys and not has_better_rival
            if is_among_best:
                run.cancel_pause()
                self._grant_extra_trials(run, now)
            elif run.pause >= _JITTER and not place.is_healthy and (place.hangs or not run.lacks_cross_check):
                # The pause is long enough to matter, and no cross-check is awaited. A place that hangs needs no
                # cross-check.
                blamed.append(key)

        if keys and set(blamed).issuperset(keys):
            # Every usable place is blamed. That happens if a running job has barely outlasted the failures: the job
            # sets `last_worked_at`, but does not yet make its own place healthy. Pausing all places would achieve
            # nothing, because jobs would then go to all of them again. So spare the place of that job.
            blamed = [key for key in blamed if self.failing[key].barely_outlasting < last_worked_at]
        if not self._share_one_machine:
            return set(blamed)

        # The processes of a pool share a machine and its code. So without a cross-check, at most half of them pause:
        # the processes whose last success is longest ago.
        worst_first = sorted([key for key in blamed if key in keys], key=lambda key: self.failing[key].worked)
        return {
            key for rank, key in enumerate(worst_first) if rank < len(keys) // 2 or self.failing[key].is_proven_broken
        }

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
            is_last: whether the coming attempt may be the job's last.
            is_busy: returns whether a place is known to run a job.
            slots_of: returns how many slots a place has.
            are_urgent: whether the wait for the safest places may cost all retries their deadlines.
        """
        key_of = {self._place(key): key for key in keys}
        choice = RetryChoice(
            tried=[self._place(key) for key in tried],
            waits_since=waits_since,
            now=now,
            is_last=is_last,
            is_urgent=are_urgent,
            is_busy=lambda place: is_busy(key_of[place]),
            slots_of=lambda place: slots_of(key_of[place]),
            job_seconds=self.job_seconds,
            fails_after=self._last_failure_took,
        )
        return [key_of[place] for place in choice.among(list(key_of))]

    def all_fail_since(self, keys: Iterable[K]) -> float | None:
        """Return since when all places keep failing jobs quickly, while earlier jobs still run; None if they do not.

        That is the sign of an outage of something that all places share; see ``cooldown.py``.
        """
        places = [self._place(key) for key in keys]
        quick = (self.job_seconds or 0.0) / 2
        if any(place.is_healthy or place.run.length < 2 or place.run.fails_after >= quick for place in places):
            return None
        # No place is healthy, so a job that has outlasted the failures must have begun before them.
        has_earlier_job = any(place.outlasting > -inf for place in places)
        return max([place.run.since for place in places]) if has_earlier_job else None

    def works(self, key: K) -> bool:
        """Return whether a place has had a result since its latest failures, if there were any."""
        place = self._place(key)
        return place.succeeded >= place.run.since

    def is_broken(self, key: K) -> bool:
        """Return whether a place pauses, or has not worked since it failed a job that has succeeded elsewhere."""
        place = self._place(key)
        return key in self.paused or (place.is_proven_broken and not place.is_healthy)

    def was_broken(self, key: K) -> bool:
        """Return whether a job that had failed in a place has ever succeeded elsewhere."""
        return self._place(key).proven_at > -inf

    def delay_after(self, earlier: Sequence[Failure[K]]) -> float:
        """Return the seconds for which a job waits before its third attempt, given its ``earlier`` attempts.

        For example, a job fails on node b, which is proven broken, and then on node a, which used to work. So a may
        just have broken too, and further nodes with it. An immediate third attempt could be wasted on such a node.
        The job therefore waits for the time of one average job, in which other jobs find out which nodes still work.
        So one wait is enough, and later attempts get no delay.
        """
        places = [self._place(failure.place) for failure in earlier]
        is_at_risk = len(places) == 2 and places[0].is_proven_broken and places[1].has_worked
        return (self.job_seconds or 0.0) if is_at_risk else 0.0
