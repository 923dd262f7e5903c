"""Keeps a broken node from failing a whole batch of jobs. A client has one :class:`JobPlaces` for each method.

A *job* is a call of a method that declares ``concurrency``. A broken node fails jobs in milliseconds, so it always has
a free slot, and would receive most of a batch. The state machine ``Places`` (``_core/balancing/places.py``), here
called the *judge*, tells such a node from a row of bad inputs. This file applies its decisions to a client.

A *place* is where jobs run. Here it is one process of a node, so a node that restarts begins without failures. An
*attempt* is one try of a job on one node, and a ``Request`` holds what all attempts of a job share. ``Watch``
(``_clients/watch.py``) is the part of a client that reports the outcome of each attempt to this class.

There are three kinds of delay:

* A *pause* keeps jobs away from one node that the judge blames. Afterwards, the node gets single jobs as *trials*. To
  apply a pause, this file *ejects* the node: it adds the node to ``Ejections``, the client's table of avoided nodes.
* A *rest* delays one job that has failed on two nodes, while other jobs find out which nodes still work.
* A *cooldown* briefly delays all retries while every node fails, as during an outage of a shared database.

A job that fails and is retried goes through these steps. ``_clients/cluster_caller.py`` wraps steps 2 and 3 in
:meth:`JobPlaces.between_attempts`::

    step                                    methods                  the job is counted by
    1. its attempt fails                    failed, review
    2. it backs off, and may then rest      back_off                 retrying, backing_off
    3. it waits for a slot                  for_retry, cools_down    retrying
    4. its next attempt is in flight                                 count_retries()
    5. that attempt succeeds, or see 1      succeeded, review

The rules of this file:

* The table of ejections ends a *timed* ejection by itself, at a fixed time. The ejection for a pause is not timed:
  :meth:`JobPlaces.review` copies its trials and its end from the judge.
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

from rpcnet._clients.attempt import Attempt
from rpcnet._clients.targets import Place, Request
from rpcnet._core.balancing.cooldown import Cooldown
from rpcnet._core.balancing.ejections import Ejection, Ejections, Nodes, Reason
from rpcnet._core.balancing.places import Failure, Places
from rpcnet._core.scheduling.backlog import REVIEW_INTERVAL
from rpcnet._core.scheduling.messages import PATIENT_AFTER
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.expiries import withdraw
from rpcnet.events import NodeInfo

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
        """Returns the workers that the most recently failed job could use; no workers before the first failure.

        ``Watch`` replaces this function after each failure.
        """
        self._failing: dict[Place, tuple[NodeInfo, Reason]] = {}
        """For each place in ``judge.failing``, what its ejection needs: the node and the kind of its latest failure."""
        self._cooldown = Cooldown()
        self._resting = trio.lowlevel.ParkingLot()
        """Where jobs rest. Each success wakes them, because it may change the length of their rest."""
        self.retrying = 0
        """How many jobs are between two attempts: they back off, rest, or wait for a slot."""
        self.backing_off = 0
        """How many failed jobs back off or rest, and so do not wait for a slot yet."""
        # The range of the deadlines of the jobs that are between attempts. A job that leaves does not narrow the range.
        # Instead, `back_off` resets the range when a job finds itself alone.
        self._earliest_deadline = inf
        self._latest_deadline = inf
        self._next_warning_at = -inf
        """The earliest time at which the error of a waiting retry may be logged again."""

    # --- outcomes and pauses

    def succeeded(self, attempt: Attempt[NodeInfo], node: NodeInfo, now: float) -> None:
        """Tell the judge that a job has succeeded, and wake the resting jobs."""
        # The judge also gets the earlier failures of this job. Its success shows that its input was not their cause.
        earlier = () if attempt.request is None else attempt.request.failures
        self.judge.succeeded(place_of(node), attempt.begun, now, earlier)
        if self.backing_off:
            self._resting.unpark_all()

    def failed(self, request: Request, node: NodeInfo, reason: Reason, begun: float, now: float) -> None:
        """Tell the judge that a job has failed or timed out, and add the failure to the job's ``request``."""
        place = place_of(node)
        self.judge.failed(place, begun, now, request.failures, hangs=reason is Reason.TIMEOUTS)
        request.failures.append(Failure(place, begun))
        self._failing[place] = node, reason

    def review(self, now: float) -> float:
        """Let the judge decide which nodes pause, and update the ejections and the cooldown accordingly.

        Returns:
            When the next review is due; infinity if none is needed.
        """
        if not self._failing:
            return inf
        # An attempt has a `leave_dial` while it waits for a connection. Such an attempt does not run on its node yet.
        running_jobs = [(place_of(node), job.begun) for job, node in self._running.items() if job.leave_dial is None]
        places = dict.fromkeys(map(place_of, self.workers()))  # The dict serves as an ordered set.
        table = self._ejections
        judge_due = self.judge.review(places, running_jobs, now)

        # `judge.paused` now has the places that pause, each with the number of trials that it may get: 0 or 1.
        for place, (node, reason) in list(self._failing.items()):
            ejection = table.get(node, self._method)
            trials = self.judge.paused.get(place)
            if ejection is None:
                if trials is not None:  # A pause begins. The infinite length makes its ejection untimed.
                    table.add(Ejection(node, self._method, reason, now, inf, trials=trials))
            elif ejection.is_timed:
                pass  # Other code has added this ejection, so it stays as it is.
            elif trials is None:  # The pause is over.
                table.remove(ejection)
            else:  # The pause goes on.
                table.set_trials(ejection, trials)
            if place not in self.judge.failing:
                del self._failing[place]

        cooldown_due = self._review_cooldown(places, now)
        return min(judge_due, cooldown_due)

    def broken(self) -> list[NodeInfo]:
        """Return the nodes that pause, or that keep failing jobs which succeed elsewhere."""
        return [node for place, (node, _) in self._failing.items() if self.judge.is_broken(place)]

    def cannot_wait(self, waited: float, time_left: float) -> bool:
        """Return whether a job must start now to meet its deadline.

        ``waited`` is how long the job has waited for a slot, and ``time_left`` the time until its deadline, in seconds.
        """
        job_seconds = self.judge.job_seconds
        if job_seconds is None:
            return time_left < waited  # Without a known duration, the job may wait for half of its time.
        # Waiting jobs are only reviewed every `REVIEW_INTERVAL` seconds, so the answer must be yes a little early.
        return time_left < _RESERVE_IN_JOBS * job_seconds + 2 * REVIEW_INTERVAL

    # --- the cooldown

    def _review_cooldown(self, places: Collection[Place], now: float) -> float:
        """Begin or end a cooldown. Return when the current cooldown ends; infinity if there is none."""
        cooldown = self._cooldown
        previous_end = cooldown.until
        if previous_end is None:  # There is no cooldown.
            all_fail_since = self.judge.all_fail_since(places)
            if all_fail_since is not None:
                # `consider` begins a cooldown if there are enough retries, and these failures have not had one yet.
                n_retries = self.retrying + self.count_retries()
                cooldown.consider(all_fail_since, n_retries, self.judge.job_seconds or 0.0, now)
        else:
            # While a job from before the failures still runs, the batch cannot finish anyway, so the cooldown costs
            # nothing. Afterwards, the cooldown would delay a batch whose failures may only be bad inputs.
            has_earlier_job = any(attempt.begun < cooldown.failing_since for attempt in self._running)
            if now >= previous_end or not has_earlier_job:
                cooldown.end()
            elif any(map(self.judge.works, places)):
                cooldown.end()  # A job has succeeded again, so the outage is over.
        if cooldown.until != previous_end:
            self._ejections.has_changed = True  # This makes the queues of waiting jobs look at their workers again.
        return inf if cooldown.until is None else cooldown.until

    def cools_down(self, node: NodeInfo) -> bool:
        """Return whether a cooldown keeps retries away from a node now."""
        cooldown_end = self._cooldown.until
        if cooldown_end is None or place_of(node) not in self._failing:
            return False
        # A cooldown must not cost any job its deadline. So it only applies if all retries can still finish afterwards,
        # with `PATIENT_AFTER` seconds to spare.
        seconds_after_cooldown = self._earliest_deadline - cooldown_end
        n_nodes = len(self._failing)  # During a cooldown, all nodes fail.
        return seconds_after_cooldown > PATIENT_AFTER + self._seconds_for_retries(n_nodes)

    # --- retries

    @contextmanager
    def between_attempts(self, endpoint: Endpoint, node: NodeInfo, error: str) -> Iterator[None]:
        """Count a job as between attempts during the block. If that lasts over a second, log its error on ``node``."""
        warn_at = trio.current_time() + _LOG_AFTER
        timer = endpoint.expiries.add(warn_at, partial(self._warn_of_wait, node, error, warn_at))
        self.retrying += 1
        try:
            yield
        finally:
            self.retrying -= 1
            withdraw(timer)

    def _warn_of_wait(self, node: NodeInfo, error: str, now: float) -> None:
        """Log the error of a job whose retry waits, unless such an error was logged recently."""
        if now >= self._next_warning_at:
            self._next_warning_at = now + _LOG_INTERVAL
            text = "a job of %s has failed on %s, and waits for its next attempt: %s"
            log.warning(text, self._method, node.name, error, extra={"peer": node.name, "method": self._method})

    async def back_off(self, request: Request, seconds: float) -> None:
        """Let a failed job wait for the ``seconds`` of its retry policy, and then rest as long as the judge demands.

        For example, a job fails on the broken node A, and then on B, which used to work. Perhaps B and C have broken at
        the same moment as A, and a third attempt on C would be wasted. So the job rests for the usual duration of a
        job, in which other jobs find out which nodes still work.

        Call this method inside :meth:`between_attempts`. It is a checkpoint.
        """
        has_other_jobs = self.retrying > 1  # The count already includes this job.
        if not has_other_jobs:
            # The stored deadlines belong to jobs that are no longer between attempts.
            self._earliest_deadline = inf
            self._latest_deadline = -inf
        self._earliest_deadline = min(request.deadline, self._earliest_deadline)
        self._latest_deadline = max(request.deadline, self._latest_deadline)

        self.backing_off += 1
        try:
            await trio.sleep(seconds)
            rest_began = trio.current_time()
            # The rest ends at the deadline of this scope, or when the judge demands a rest of 0 seconds. Each success
            # of another job wakes the loop, which then asks the judge again.
            with trio.CancelScope() as rest:
                while demanded_rest := self.judge.delay_after(request.failures):
                    longest_rest = (request.deadline - rest_began) / 4  # A quarter of the job's remaining time.
                    rest.deadline = rest_began + min(demanded_rest, longest_rest)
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
        # The judge only knows places, so convert the nodes to places, and its choice back to nodes.
        place_by_id = {node.id: place_of(node) for node in nodes}
        # A tried node may no longer be among `nodes`. Its place then gets the dummy boot id 0.
        tried_places = [place_by_id.get(node_id, (node_id, 0)) for node_id in tried]
        node_by_place = {place_by_id[node.id]: node for node in nodes}

        def is_busy(place: Place) -> bool:
            node_id = place[0]
            return any(node.id == node_id for node in self._running.values())

        chosen = self.judge.for_retry(
            list(node_by_place),
            tried_places,
            since,
            now,
            is_last=is_last,
            is_busy=is_busy,
            slots_of=lambda place: slots_of(node_by_place[place]),
            # Retries normally wait for the safest places. If that wait may cost even the job with the latest deadline
            # its result, the retries are urgent, and the judge also offers doubtful places.
            are_urgent=self._latest_deadline < now + self._seconds_for_retries(len(node_by_place) or 1),
        )
        return tuple([node_by_place[place] for place in chosen])

    def _seconds_for_retries(self, n_nodes: int) -> float:
        """Estimate how long the jobs that are between attempts need on one slot of each node, including a reserve."""
        jobs_per_node = self.retrying / n_nodes
        return (_RESERVE_IN_JOBS + jobs_per_node) * (self.judge.job_seconds or 0.0)

    def count_retries(self) -> int:
        """Return how many retries are in flight. The jobs that are between attempts are not included."""
        return sum(map(_is_retry, self._running))

    def jobs_in_time(self, timeout: float) -> float:
        """Return how many jobs a single slot can run in a quarter of the timeout; 0 if their duration is unknown.

        While jobs are being retried, a ``scatter`` starts further items in their place. If the jobs have a timeout,
        this number limits those further items.
        """
        job_seconds = self.judge.job_seconds
        return timeout / 4 / job_seconds if job_seconds else 0


def _is_retry(attempt: Attempt[NodeInfo]) -> bool:
    """Return whether an attempt follows a failure of its job."""
    return attempt.request is not None and bool(attempt.request.failures)
