"""Keeps a broken node from failing a whole batch of jobs. A client has one :class:`JobPlaces` for each method.

A *job* is a call of a method that declares ``concurrency``. A broken node fails jobs in milliseconds, so it always has
a free slot, and would receive most of a batch. The state machine ``Places`` (``_core/balancing/places.py``), here
called the *judge*, tells such a node from a row of bad inputs. This file applies its decisions to a client.

Terms:

* A *place* is where jobs run. Here it is one process of a node, so a node that restarts begins without failures.
* A node that is to blame *pauses*: it gets no jobs for a while, and then a few *trials*.
* A *cooldown* holds all retries back briefly while every node fails, as during an outage of a shared database.
* A node that a client avoids is *ejected*. The client keeps these nodes in its table of ``Ejections``.
* An *attempt* is one try of a job on one node. A ``Request`` has what all attempts of a job share.
* ``Watch`` (``watch.py``) is the part of a client that observes its workers, and drives this class.

The rules of this file:

* A node that pauses is put into the table of ejections. Other ejections end at a fixed time (they are *timed*). But the
  trials of a pausing node, and the end of its pause, come from the judge.
* Deadlines come first. If :meth:`JobPlaces.cannot_wait` says that a job would miss its deadline, ``Watch`` ends the
  pauses. A cooldown only applies while all retries have plenty of time.
* If a retry has to wait, its error is logged, because the caller will only see that error much later, or never.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf

import trio

from rpcnet._core.balancing.cooldown import Cooldown
from rpcnet._core.balancing.ejections import Ejection, Ejections, Nodes, Reason
from rpcnet._core.balancing.places import Failure, Places
from rpcnet._core.scheduling.backlog import REVIEW_INTERVAL
from rpcnet._core.scheduling.messages import PATIENT_AFTER
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.expiries import withdraw
from rpcnet.events import NodeInfo

from .attempt import Attempt
from .targets import Place, Request

log = logging.getLogger("rpcnet.client")
_LOG_INTERVAL = 45.0
"""The least number of seconds between two warnings about waiting retries of one method."""
_LOG_AFTER = 1.0
"""Seconds for which a retry must have waited before its error is logged."""
_RESERVE_IN_JOBS = 1.5
"""The time that a job keeps in reserve before its deadline, as a multiple of the usual duration of a job.

A larger reserve suits jobs whose durations vary, but sends more jobs to doubtful nodes.
"""


def place_of(node: NodeInfo) -> Place:
    """Return what identifies a node as a place."""
    return node.id, node.boot_id


class JobPlaces:
    """What one client knows about the jobs of one method.

    Args:
        method: the full name of the method.
        ejections: the client's table of avoided nodes, to which the pausing nodes are added.
        running: the attempts in flight, with their nodes. ``Watch`` keeps this up to date.
    """

    def __init__(self, method: str, ejections: Ejections, running: dict[Attempt[NodeInfo], NodeInfo]) -> None:
        self._method = method
        self._ejections = ejections
        self._running = running
        self.judge: Places[Place] = Places()
        self.workers: Callable[[], Nodes] = tuple
        """Returns the workers that the most recently failed job could use. ``Watch`` sets this after each failure."""
        self._failing: dict[Place, tuple[NodeInfo, Reason]] = {}
        """The places that have failed jobs lately, each with its node and the kind of its latest failure."""
        self._report_at = -inf
        """The earliest time at which the error of a waiting retry may be logged again."""
        self._cooldown = Cooldown()
        self._resting = trio.lowlevel.ParkingLot()
        """The failed jobs that rest after their backoff. Each result may change how long, and so wakes them."""
        self.retrying = 0
        """How many jobs are between two attempts. Such a job first backs off, and then waits for a slot. Once its next
        attempt is in flight, :meth:`count_retries` counts it instead."""
        self.backing_off = 0
        """How many of the retrying jobs are still in their backoff, and do not wait for a slot yet."""
        self._first_deadline = self._last_deadline = inf
        """The earliest and the latest deadline of the retrying jobs. Both start afresh when no job is retrying."""

    def succeeded(self, attempt: Attempt[NodeInfo], node: NodeInfo, now: float) -> None:
        """Count a job with a result."""
        # The judge also gets the earlier failures of this job. Its success shows that its input was not their cause.
        earlier = () if attempt.request is None else attempt.request.failures
        self.judge.succeeded(place_of(node), attempt.begun, now, earlier)
        if self.backing_off:
            self._resting.unpark_all()

    def failed(self, request: Request, node: NodeInfo, reason: Reason, begun: float, now: float) -> None:
        """Count a job that has failed or timed out."""
        place = place_of(node)
        self.judge.failed(place, begun, now, request.failures, hangs=reason is Reason.TIMEOUTS)
        request.failures.append(Failure(place, begun))
        self._failing[place] = node, reason

    def review(self, now: float) -> float:
        """Bring the table of ejections in line with the judge's decisions. Return the time of the next review."""
        if not self._failing:
            return inf
        # An attempt that still waits for a connection, and so has `leave_dial`, is not running in its place.
        jobs = [(place_of(node), job.begun) for job, node in self._running.items() if job.leave_dial is None]
        places = dict.fromkeys(map(place_of, self.workers()))
        table = self._ejections
        due = self.judge.review(places, jobs, now)
        # The judge has updated `paused`. Add, update or remove the ejection of each failing place accordingly.
        for place, (node, reason) in list(self._failing.items()):
            ejection = table.get(node, self._method)
            trials = self.judge.paused.get(place)  # How many new jobs it may get, 0 or 1; None unless it pauses.
            if ejection is None and trials is not None:
                table.add(Ejection(node, self._method, reason, now, inf, trials=trials))  # It has no fixed end.
            elif ejection is not None and not ejection.is_timed:  # A timed ejection was not added here, and is kept.
                if trials is None:
                    table.remove(ejection)
                else:
                    table.set_trials(ejection, trials)
            if place not in self.judge.failing:
                del self._failing[place]
        return min(due, self._review_cooldown(places, now))

    def _review_cooldown(self, places: Collection[Place], now: float) -> float:
        """Begin or end a cooldown. Return when the current cooldown ends; infinity if there is none."""
        cooldown = self._cooldown
        before = self._cooldown.until  # The end of the current cooldown; None if there is none.
        if before is not None:
            # A cooldown ends when its time is up, when a place works again, or when no job from before the failures
            # is running any more. While such a job runs, the batch cannot finish anyway, so holding the retries back
            # costs nothing. After that, a cooldown would delay a batch whose failures may only be bad inputs.
            has_earlier_job = any(attempt.begun < cooldown.failing_since for attempt in self._running)
            if now >= before or not has_earlier_job or any(map(self.judge.works, places)):
                cooldown.end()
        elif (since := self.judge.all_fail_since(places)) is not None:
            # All places have been failing since `since`. `consider` begins a cooldown of a few job durations, if enough
            # jobs are being retried and these failures have not had a cooldown yet.
            cooldown.consider(since, self.retrying + self.count_retries(), self.judge.job_seconds or 0.0, now)
        if cooldown.until != before:
            self._ejections.has_changed = True  # makes the queues look at their workers again
        return inf if cooldown.until is None else cooldown.until

    def cools_down(self, node: NodeInfo) -> bool:
        """Return whether retries must not go to a node now, because all nodes fail."""
        if (until := self._cooldown.until) is None or place_of(node) not in self._failing:
            return False
        # A cooldown must not cost any job its deadline. So the time from the end of the cooldown to the earliest
        # deadline must suffice for all retries, with `PATIENT_AFTER` seconds to spare. All nodes fail now, so the
        # length of `_failing` is the number of nodes.
        return self._first_deadline - until > PATIENT_AFTER + self._seconds_for_retries(len(self._failing))

    def _seconds_for_retries(self, nodes: int) -> float:
        """Return how long the waiting retries need with one slot on each node, with a reserve."""
        return (_RESERVE_IN_JOBS + self.retrying / nodes) * (self.judge.job_seconds or 0.0)

    async def back_off(self, request: Request, seconds: float) -> None:
        """Let a failed job wait for the ``seconds`` of its retry policy, and then *rest* as long as the judge demands.

        For example, a job fails on the broken node A, and then on B, which used to work. Perhaps B and C have broken at
        the same moment as A, and a third attempt on C would be wasted. So the job rests for the usual duration of a
        job, in which other jobs find out which nodes still work. A checkpoint.
        """
        # `retrying` already counts this job. If no other job is retrying, the stored deadlines are stale: start afresh.
        self._first_deadline = min(request.deadline, self._first_deadline if self.retrying > 1 else inf)
        self._last_deadline = max(request.deadline, self._last_deadline if self.retrying > 1 else -inf)
        self.backing_off += 1
        try:
            await trio.sleep(seconds)
            begun = trio.current_time()
            # The rest normally ends through the deadline of this scope. Each result of another job wakes the loop,
            # which then moves that deadline, or ends if the judge demands no more delay.
            with trio.CancelScope() as rest:
                while delay := self.judge.delay_after(request.failures):
                    # The rest takes at most a quarter of the job's remaining time.
                    rest.deadline = begun + min(delay, (request.deadline - begun) / 4)
                    await self._resting.park()
        finally:
            self.backing_off -= 1

    def for_retry(
        self,
        nodes: Nodes,
        tried: Collection[str],
        since: float,
        now: float,
        *,
        is_last: bool,
        slots_of: Callable[[NodeInfo], int],
    ) -> Nodes:
        """Return the nodes for whose slots a failed job waits.

        Args:
            nodes: the workers to choose from.
            tried: the ids of the nodes on which the job has been tried.
            since: when the job began to wait.
            now: the current time.
            is_last: whether the next attempt is the job's last.
            slots_of: returns the number of slots of a node.
        """
        by_id = {node.id: place_of(node) for node in nodes}

        def is_busy(place: Place) -> bool:
            return any(node.id == place[0] for node in self._running.values())

        # The judge only knows places, so convert the nodes to places, and its choice back to nodes.
        earlier = [by_id.get(node_id, (node_id, 0)) for node_id in tried]  # a node that is gone gets a dummy boot id
        node_at = {by_id[node.id]: node for node in nodes}
        chosen = self.judge.for_retry(
            list(node_at),
            earlier,
            since,
            now,
            is_last=is_last,
            is_busy=is_busy,
            slots_of=lambda place: slots_of(node_at[place]),
            # If even the latest deadline is too near, waiting for the safest places may cost all retries their
            # deadlines. The judge then also offers doubtful places.
            are_urgent=self._last_deadline < now + self._seconds_for_retries(len(node_at) or 1),
        )
        return tuple([node_at[place] for place in chosen])

    def count_retries(self) -> int:
        """Return how many of the attempts in flight follow a failure."""
        return sum(map(_is_retry, self._running))

    def jobs_in_time(self, timeout: float) -> float:
        """Return how many jobs a single slot can run in a quarter of the timeout; 0 if their duration is unknown.

        A ``scatter`` with a timeout takes at most this many further items in place of jobs that are being retried.
        """
        usual = self.judge.job_seconds
        return timeout / 4 / usual if usual else 0

    def broken(self) -> list[NodeInfo]:
        """Return the nodes that pause, or that keep failing jobs which succeed elsewhere."""
        return [node for place, (node, _) in self._failing.items() if self.judge.is_broken(place)]

    def cannot_wait(self, waited: float, time_left: float) -> bool:
        """Return whether a job must start now to meet its deadline.

        ``waited`` is how long the job has waited for a slot, and ``time_left`` the time until its deadline, in seconds.
        """
        usual = self.judge.job_seconds
        if usual is None:
            return time_left < waited  # without a known duration, the job may wait for half of its time
        # Waiting jobs are only reviewed every `REVIEW_INTERVAL` seconds, so the answer must be yes a little early.
        return time_left < _RESERVE_IN_JOBS * usual + 2 * REVIEW_INTERVAL

    @contextmanager
    def between_attempts(self, endpoint: Endpoint, node: NodeInfo, error: str) -> Iterator[None]:
        """Count a failed job as retrying during the block, and log its error if the block lasts more than a second."""
        report_at = trio.current_time() + _LOG_AFTER
        timer = endpoint.expiries.add(report_at, partial(self._report_wait, node, error, report_at))
        self.retrying += 1
        try:
            yield
        finally:
            self.retrying -= 1
            withdraw(timer)

    def _report_wait(self, node: NodeInfo, error: str, now: float) -> None:
        """Log the error of a job whose retry waits, because its caller only gets that much later."""
        if now >= self._report_at:
            self._report_at = now + _LOG_INTERVAL
            text = "a job of %s has failed on %s, and waits for its next attempt: %s"
            log.warning(text, self._method, node.name, error, extra={"peer": node.name, "method": self._method})


def _is_retry(attempt: Attempt[NodeInfo]) -> bool:
    """Return whether an attempt follows a failure of its job."""
    return attempt.request is not None and bool(attempt.request.failures)
