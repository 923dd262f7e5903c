"""Keeps a broken machine from using up a batch: which nodes get new jobs, and which get the retry of a failed one.

Jobs, the calls of a method with ``concurrency``, fail in milliseconds and succeed in minutes, so ``outliers.py``,
which compares finished attempts, takes every failure for universal. A *place* is a node, as one caller sees it.

The rules of this file:

* A place is *sound* unless its latest job has failed. Jobs count in the order of their start, and one that has run for
  twice as long as failures take counts as a success.
* A failed job goes to a sound place that it has not tried, or else to the one with the latest success. After two
  failures it prefers those that have worked since, because machines often break together.
* A retry with an attempt to spare may at length try an idle place, which may only have had a bad input.
* A retry stops waiting for a place on which its caller has had no job for long: the slots there may be stuck.
* A place that is not sound pauses before each new job, as long as another one has worked since, or has failed far less.
  The first failure costs nothing. The pause then starts at the duration of a failure, and doubles.
* A job that has failed on several places, in all its attempts, was a bad input. These places are forgiven.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from math import inf

import attrs

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.events import NodeInfo

from .ejections import MAX_PAUSE, Ejection, Ejections, Nodes, Reason

_JITTER = 0.05
"""Seconds that the network and the event loops may add to a failure. Shorter pauses are skipped."""
_PAUSE_PER_JOB = 0.2
"""The first pause is at least this share of a job, or of a second. That costs little, and saves several trials."""
_FORGET_AFTER = 3 * MAX_PAUSE
_PATIENCE_IN_JOBS, _MIN_PATIENCE, _UNKNOWN_PATIENCE, _HUNG_PATIENCE = 10, 60.0, 600.0, 2.0
_SMOOTHING = 0.1
_FAR_MORE, _IDLE_JOBS = 6, 3
_MAX_PLACES = 4096


@attrs.define(eq=False)
class _Place:
    node: NodeInfo
    succeeded: float = -inf
    """The start of its latest job that has succeeded."""
    lasting: float = -inf
    """The start of its latest running job that has outlasted failures."""
    fails_since: float = -inf
    """The start of the first job in its latest run of failures."""
    in_a_row: int = 0
    reason: Reason = Reason.ERRORS
    fails_after: float = 0.0
    pause: float = 0.0
    resumes_at: float = -inf
    ended_at: float = -inf
    """When its latest job has ended."""

    @property
    def worked(self) -> float:
        return max(self.succeeded, self.lasting)

    @property
    def is_sound(self) -> bool:
        return self.worked >= self.fails_since

    @property
    def hangs(self) -> bool:
        return self.reason is Reason.TIMEOUTS and not self.is_sound


class Places:
    """How the nodes run the jobs of one method for one client. :meth:`review` applies what the other methods record."""

    def __init__(self, method: str, ejections: Ejections, max_attempts: int) -> None:
        self._method, self._ejections, self._max_attempts = method, ejections, max_attempts
        self._places: BoundedDict[tuple[str, int], _Place] = BoundedDict(_MAX_PLACES)
        self._fails_after = 0.0
        self.failing: dict[_Place, None] = {}
        """The places that have failed recently. Without any, no review is needed."""
        self.job_seconds: float | None = None
        """The moving average of the jobs that have succeeded."""

    def _place(self, node: NodeInfo) -> _Place:
        place = self._places.get((node.id, node.boot_id))
        if place is None:
            place = self._places[node.id, node.boot_id] = _Place(node)
        return place

    # --- outcomes

    def succeeded(self, node: NodeInfo, begun: float, now: float) -> bool:
        """Count a job with a result; return whether that needs a review."""
        place, mean = self._place(node), self.job_seconds
        place.succeeded, place.ended_at = max(place.succeeded, begun), now
        self.job_seconds = now - begun if mean is None else mean + _SMOOTHING * (now - begun - mean)
        return place in self.failing

    def failed(self, node: NodeInfo, reason: Reason, begun: float, now: float) -> None:
        """Count a job that has failed or timed out."""
        place = self._place(node)
        if place.lasting == begun:
            place.lasting = -inf
        if place.is_sound:
            place.fails_since, place.in_a_row, place.pause, place.resumes_at = begun, 0, 0.0, -inf
        elif begun >= place.resumes_at or place.pause < _JITTER:  # jobs that were sent together count once
            first = max(now - begun, _PAUSE_PER_JOB * min(self.job_seconds or 1.0, 1.0))
            place.pause = min(2 * place.pause or first, MAX_PAUSE)
            place.resumes_at = now + place.pause
        place.reason, place.fails_after, place.ended_at = reason, now - begun, now
        place.in_a_row += 1
        self._fails_after = place.fails_after
        self.failing[place] = None

    def forgive(self, tried: Collection[str]) -> None:
        """End the pauses of the nodes with these ids, on all of which one job has failed."""
        for place in self.failing:
            if place.node.id in tried and len(set(tried)) > 1 and not place.hangs:
                place.in_a_row, place.pause, place.resumes_at = 1, 0.0, -inf

    def reconsider(self, now: float) -> None:
        """Let each place have its next trial now, because the others are overloaded."""
        for place in self.failing:
            place.resumes_at = min(place.resumes_at, now)

    # --- new jobs

    def review(self, workers: Nodes, running: Iterable[tuple[NodeInfo, float]], now: float) -> float:
        """Pause and resume places, given the jobs in flight with their starts; return when to do so again."""
        places, on_trial, due = [self._place(node) for node in workers], set[_Place](), inf
        hopeful = dict[_Place, float]()  # without allowing for jitter, during which hundreds of jobs can fail
        for place in places:
            place.lasting = -inf
        for node, begun in running:
            place = self._place(node)
            lasts_at = begun + 2 * (place.fails_after if place in self.failing else self._fails_after)
            if now >= lasts_at:
                hopeful[place] = begun
            if now >= lasts_at + _JITTER:
                place.lasting = max(place.lasting, begun)
            else:
                due = min(due, lasts_at + _JITTER)
            if begun >= place.fails_since:
                on_trial.add(place)
        best = max([inf if each.is_sound else hopeful.get(each, each.worked) for each in places], default=-inf)
        all_hang = all(each.hangs for each in places)
        fewest = min([each.in_a_row for each in places if not (each.pause or each.hangs)], default=inf)
        for place in list(self.failing):
            forget_at = inf if place in on_trial else place.ended_at + _FORGET_AFTER
            is_over = place.succeeded >= place.fails_since or now >= forget_at
            is_worse = best >= place.fails_since or place.in_a_row > _FAR_MORE * fewest
            is_needed = len(places) < 2 or (all_hang if place.hangs else not is_worse)
            if is_over or (is_needed and place in places):
                place.pause, place.resumes_at = 0.0, -inf
            self._apply(place, now, trials=int(now >= place.resumes_at and place not in on_trial))
            if is_over:
                del self.failing[place]
            else:
                due = min(due, place.resumes_at if now < place.resumes_at else forget_at)
        return due

    def _apply(self, place: _Place, now: float, trials: int) -> None:
        table, pauses = self._ejections, place.pause >= _JITTER and not place.is_sound
        ejection = table.get(place.node, self._method)
        if ejection is None and pauses:
            table.add(Ejection(place.node, self._method, place.reason, now, inf, trials=trials))
        elif ejection is not None and not ejection.is_timed:
            table.set_trials(ejection, trials) if pauses else table.remove(ejection)

    # --- retries

    def for_retry(
        self, nodes: Nodes, tried: Collection[str], waits_since: float, now: float, is_busy: Callable[[NodeInfo], bool]
    ) -> Nodes:
        """Return the nodes for whose slots a failed job waits; ``is_busy`` says whether the caller has a job on one."""
        # A job that times out is lost, so a place that keeps hanging only gets its trials.
        nodes = tuple([node for node in nodes if not ((place := self._place(node)).hangs and place.pause)]) or nodes
        places = [self._place(node) for node in nodes]
        untried = [each for each in places if each.node.id not in tried] or places
        awaited = [
            each
            for each in untried
            if now < max(each.ended_at, waits_since) + self._patience(each) or is_busy(each.node)
        ]
        if not awaited:
            return nodes
        chosen = [each for each in awaited if each.is_sound]
        if len(tried) > 1:
            broke = max([each.fails_since for each in places if each.node.id in tried], default=-inf)
            proven = [each for each in chosen if each.worked > -inf]
            chosen = [each for each in proven if each.worked >= broke] or proven or chosen
        if not chosen:
            best = max([(not each.hangs, each.worked) for each in awaited])
            chosen = [each for each in awaited if (not each.hangs, each.worked) == best]
        long_ago = now - _IDLE_JOBS * (self.job_seconds or inf)
        if len(tried) + 1 < self._max_attempts and waits_since <= long_ago:
            rested = [each for each in awaited if each.ended_at <= long_ago and each.resumes_at <= now]
            chosen += [each for each in rested if not (each.is_sound or each.hangs or is_busy(each.node))]
        ids = {each.node.id for each in chosen}
        return tuple([node for node in nodes if node.id in ids])

    def _patience(self, place: _Place) -> float:
        if place.hangs:
            return _HUNG_PATIENCE
        return (
            _UNKNOWN_PATIENCE if self.job_seconds is None else max(_PATIENCE_IN_JOBS * self.job_seconds, _MIN_PATIENCE)
        )
