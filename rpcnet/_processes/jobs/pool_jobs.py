"""Chooses the worker process for a job, and keeps jobs away from processes that keep failing.

A *job* is a call of a method with ``concurrency``, and needs one of the *slots* that each process has for that method.
A broken process, for example one whose GPU has failed, ends each job within milliseconds. So it always has a free slot,
and would attract and fail most jobs.

A *judge* (``Places`` in ``_core/balancing/places.py``) decides from the outcomes of jobs which processes must pause.
The judge also serves clients, so its word for a process is *place*. This file tells the judge the outcomes, and applies
its decisions to the *takers*: the processes that get the calls of a method (``takers.py``). For example:

1. A job fails in process 0. The judge notes that, and the node remembers a checksum of the job's arguments.
2. The caller repeats the job; the node itself never does. The node recognizes this *retry* by its checksum, and lets it
   wait for a process in which it has not failed yet. A retry uses no slot while it waits.
3. The retry succeeds in process 1, so the input was not to blame. If process 0 keeps failing, the judge pauses it.

The rules of this file:

* An undeclared error, a crash and the method's timeout count against a process. The failure of a nested call does not,
  because it has happened elsewhere.
* If the jobs of one caller have failed in several processes, its inputs are probably bad. Its failures then do not
  count, until one of its jobs succeeds.
* The judge knows a process by its index in the pool, because a restarted process with that index uses the same device.

The processes of a pool share a machine and their code, so an invalid input is a likelier cause than a broken process.
Two rules therefore differ from those for nodes:

* At most half of the processes pause without a cross-check against them. The cross-check is a job that has failed in
  the process, and then succeeded in another one. If all jobs of one caller fail, in several processes, the node blames
  that caller's inputs, and pauses no process for them.
* A retry waits for another process for at most half of the time until its deadline, or half of ``queue_timeout`` if
  that is shorter. Then it takes any process, even one in which it has failed. A retry with neither a deadline nor a
  ``queue_timeout`` waits for as long as the jobs in the other processes take.
"""

from __future__ import annotations

import contextlib
import logging
import zlib
from collections import defaultdict
from collections.abc import AsyncGenerator, Sequence

import msgspec
import trio

from rpcnet._core.balancing.places import Failure, Places
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._core.codec.typed_arrays import as_parts
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._processes.process import Route, SentCall, State, WorkerProcess
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.errors import Status, StatusError
from rpcnet.services import Shape

from .takers import PoolTakers, Takers

log = logging.getLogger("rpcnet.node")
_FAILURES = (Status.INTERNAL, Status.UNAVAILABLE, Status.RESOURCE_EXHAUSTED)
_SAMPLE_BYTES = 4096
"""The checksum of a job covers this many bytes at each end of its arguments."""
_WARN_AFTER = 5
"""A warning is logged when a process has failed this many jobs in a row."""
_NEARLY_ALL = 0.9
"""A job that fails after this share of its timeout counts as timed out.

The share is below 1 because the timeout starts earlier in the worker process than in the node.
"""
_MAX_FAILED_JOBS = 4096
_MAX_FAILURES_OF_A_JOB = 8
_MAX_CALLERS = 1024
_USUAL_ATTEMPTS = RetryPolicy().max_attempts
"""After how many attempts a caller is assumed to give up. The node does not know the caller's own policy."""


class Retry(msgspec.Struct, frozen=True, eq=False):
    """A job that has failed in this pool before."""

    route: Route
    checksum: int
    failures: Sequence[Failure[int]]
    """The earlier failures, the oldest first. The ``place`` of each is the index of its process."""
    arrived_at: float

    @property
    def tried(self) -> tuple[int, ...]:
        """The sorted indexes of the processes in which the job has failed."""
        return tuple(sorted([failure.place for failure in self.failures]))


class _Queue(msgspec.Struct, eq=False):
    """The retries of one method that have failed in the same processes. Only the oldest retry looks for a slot."""

    lock: trio.Lock = msgspec.field(default_factory=trio.Lock)
    """Held by the oldest retry."""
    retries: dict[Retry, None] = msgspec.field(default_factory=dict)
    """An ordered set, the oldest retry first."""


class _History:
    """The failures of one method."""

    def __init__(self) -> None:
        self.judge: Places[int] = Places(share_one_machine=True)
        self.jobs: BoundedDict[int | None, Sequence[Failure[int]]] = BoundedDict(_MAX_FAILED_JOBS)
        """The failures of each job, by its checksum. A job without a checksum is looked up as None, but not stored."""
        self.callers: BoundedDict[str, set[int]] = BoundedDict(_MAX_CALLERS)
        """By the address of a caller: the indexes of the processes that have failed its jobs since its last success."""


class PoolJobs:
    """Chooses processes for the jobs of one pool, and records how the jobs end."""

    def __init__(self, takers: PoolTakers) -> None:
        self._processes = takers.processes
        self._takers = takers
        self._histories = defaultdict[int, _History](_History)
        """By the number of the method."""
        self._queues: dict[tuple[int, tuple[int, ...]], _Queue] = {}
        """By the number of the method and :attr:`Retry.tried`."""
        self._waiting: set[int] = set()
        """The checksums of all retries in the queues."""

    def least_busy(self, route: Route, retry: Retry | None) -> WorkerProcess | None:
        """Return the best process that has room for a call; None if there is none.

        The criteria are, in this order: the fewest jobs, no recent failure, the fewest calls, and the longest time
        since the last call.
        """
        takers = self._takers.of(route)
        failing = self._histories[route.number].judge.failing  # The indexes of the processes with recent failures.
        # Each taker with room has a *rank*: (jobs, calls, number of its last call, position). The lowest is best.
        if not failing and not retry:
            # The usual case is fast, because the takers are already sorted.
            if not takers.order:
                return None
            _, _, _, position = takers.order[0]
            return takers.processes[position]
        candidates = [process for process in self._free(takers, retry) if process in takers.ranks]
        return min(
            candidates,
            key=lambda process: (len(process.jobs), process.index in failing, takers.ranks[process]),
            default=None,
        )

    def places(self, takers: Takers) -> tuple[int, int]:
        """Return how many jobs the pool can hold now: first for the method of the takers, then for its whole service.

        Each number is the sum of the running jobs, the usable free slots and the retries that wait without a slot. The
        node takes this as the pool's capacity. Here, a *place* is room for one job, and not a place of the judge.
        """
        route = takers.route
        of_method = takers.places
        of_service = takers.places_of_service
        if self._histories[route.number].judge.failing:
            # `takers.places` includes all free slots. Subtract the slots of paused processes. A pause only applies to
            # one method, so the number for the service stays as it is.
            usable = sum(self._free(takers, None).values())
            of_method += usable - sum(takers.free.values())
        # Add the retries that wait for a method of this service.
        for queue in self._queues.values():
            oldest = next(iter(queue.retries))
            if oldest.route.service != route.service:
                continue
            waiting = len(queue.retries)
            if self._free(self._takers.of(oldest.route), oldest):
                waiting -= 1  # The oldest retry is about to take a free slot, which is counted already.
            if oldest.route is route:
                of_method += waiting
            of_service += waiting
        return of_method, of_service

    def _free(self, takers: Takers, retry: Retry | None) -> dict[WorkerProcess, int]:
        """Return how many free slots of each process a job may use, given the recent failures.

        This is slow, because it looks at all processes.

        Args:
            takers: the takers of the job's method.
            retry: the earlier failures of the job; None for a new job.
        """
        free = takers.free
        judge = self._histories[takers.route.number].judge
        if not free:
            return free
        # The processes that are ready and not stuck: by index, the times at which their running jobs were sent.
        working = self._starts(takers.route)
        if not working:
            return free  # No process is worth waiting for, so any free slot will do.
        now = trio.current_time()
        running_jobs = [(index, sent_at) for index in working for sent_at in working[index]]
        # Update `judge.paused`. The judge needs the running jobs, since a job that lasts can show that a process works.
        judge.review(working, running_jobs, now)
        if retry is None:
            # `judge.paused` has the number of new jobs that each paused process may get: 0, or 1 to test whether it has
            # recovered. The other processes may use all their free slots.
            allowed = {process: judge.paused.get(process.index, slots) for process, slots in free.items()}
            return {process: slots for process, slots in allowed.items() if slots}
        # This attempt may be the last, because callers give up after a few, or because no other process is left. The
        # judge does not risk a last attempt on finding out whether a failing process has recovered.
        is_last = len(retry.failures) + 1 >= min(_USUAL_ATTEMPTS, len(working))
        # `chosen` has the indexes of the processes in which the retry may run now.
        chosen = judge.for_retry(
            list(working),
            retry.tried,
            retry.arrived_at,
            now,
            is_last=is_last,
            is_busy=lambda index: bool(working[index]),
        )
        # The judge has only considered the processes in `working`. If another process has a free slot, it is allowed.
        return {
            process: slots for process, slots in free.items() if process.index in chosen or process.index not in working
        }

    def _starts(self, route: Route) -> dict[int, list[float]]:
        """Return the processes that are worth waiting for: those that are ready, and not stuck.

        The result maps the index of each process to the times at which its running jobs of this method were sent.
        """
        starts = {}
        for process in self._processes:
            live = [job for call_id, job in process.jobs.items() if call_id not in process.cancelled]
            # A process with a live job is never stuck. Any other process is stuck if it still has jobs, which are then
            # cancelled jobs that do not end, or if it is frozen: it has started no waiting call for a long time.
            is_stuck = not live and (process.jobs or process.is_frozen)
            if process.state is State.READY and route.service not in process.not_ready and not is_stuck:
                starts[process.index] = [job.sent_at for job in live if job.route is route]
        return starts

    def retry_of(self, route: Route, call: IncomingCall) -> Retry | None:
        """Return the earlier failures of a call if it repeats a job that has failed here; None for any other call."""
        if route.method.concurrency is None:
            return None
        history = self._histories[route.number]
        if not history.jobs:
            return None
        checksum = _checksum(route, call)
        now = trio.current_time()
        if checksum is None or checksum in self._waiting:
            # While a retry waits, further jobs with its checksum count as new jobs. Otherwise a whole batch of equal
            # jobs could pile up in this node, since waiting retries use no slots.
            return None
        failures = history.jobs.get(checksum)
        if failures is None:
            return None
        history.judge.repeats(failures[-1])  # The outcome of the retry will show whether that process is broken.
        return Retry(route, checksum, failures, now)

    @contextlib.asynccontextmanager
    async def first_in_queue(self, retry: Retry) -> AsyncGenerator[None]:
        """Queue a retry, and enter the block when it is the oldest in its queue. In the block, it waits for a slot."""
        key = (retry.route.number, retry.tried)
        queue = self._queues.setdefault(key, _Queue())
        queue.retries[retry] = None
        self._waiting.add(retry.checksum)
        try:
            async with queue.lock:
                yield
        finally:
            self._waiting.remove(retry.checksum)
            del queue.retries[retry]
            if not queue.retries:
                del self._queues[key]

    def on_end(self, process: WorkerProcess, job: SentCall, error: StatusError | None) -> None:
        """Record the outcome of a job. The error is None if the job has returned a result."""
        route = job.route
        call = job.call
        now = trio.current_time()
        history = self._histories[route.number]
        # A job is late if it has used up nearly all of its timeout.
        is_late = call.timeout is not None and now >= call.deadline - (1 - _NEARLY_ALL) * call.timeout
        # A declared error, which has fields, shows that the process works, just as a result does.
        has_worked = error is None or error.wire_fields is not None
        if has_worked and not call.is_cancelled:
            # If this job was a retry, its success proves that the processes of its `earlier` failures were to blame.
            earlier = history.jobs.pop(_checksum(route, call), ()) if history.jobs else ()
            history.judge.succeeded(process.index, job.sent_at, now, earlier)
            if history.callers:
                history.callers.pop(call.session.peer_address, None)
        elif is_late:
            # A timeout counts even if the caller has cancelled the job. No checksum is passed, so a repetition of the
            # job is treated as a new job.
            self._on_failure(process, job, None, now)
        elif error is not None and not call.is_cancelled and _is_failure(error):
            self._on_failure(process, job, _checksum(route, call), now)

    def _on_failure(self, process: WorkerProcess, job: SentCall, checksum: int | None, now: float) -> None:
        """Record a failed job. If it has a checksum, remember the job, so that its retry is recognized."""
        history = self._histories[job.route.number]
        index = process.index
        earlier = history.jobs.get(checksum, ())

        # 1. Remember the job, so that its retry avoids this process. The exception is a crash of a process that has no
        # recent failure: the retry may then run in the restarted process.
        is_single_crash = process.state is State.ENDED and index not in history.judge.failing
        if checksum is not None and not is_single_crash:
            failures = [*earlier, Failure(index, job.sent_at)]
            history.jobs.renew(checksum, failures[-_MAX_FAILURES_OF_A_JOB:])

        # 2. If this was the job's first attempt, the caller may be to blame instead of the process.
        if not earlier:
            is_caller_to_blame = self._record_for_caller(job, index, now)
            if is_caller_to_blame:
                return

        # 3. Count the failure against the process. The judge also gets the earlier failures of the same input.
        failures_in_a_row = history.judge.failed(index, job.sent_at, now, earlier)
        if failures_in_a_row == _WARN_AFTER:
            text = "%s has failed %d jobs of %s in a row; it gets fewer if it is broken"
            log.warning(text, process, _WARN_AFTER, job.route.method.full_name)

    def _record_for_caller(self, job: SentCall, index: int, now: float) -> bool:
        """Record a failure for the job's caller, and return whether the caller seems to send only bad inputs.

        That is the case if its jobs have failed in several processes, unless it has a running job with a good input.
        """
        callers = self._histories[job.route.number].callers
        address = job.call.session.peer_address
        indexes = {index, *callers.get(address, ())}
        callers.renew(address, indexes)
        failed_after = now - job.sent_at
        if len(indexes) == 1:
            return False
        # A job that has already lasted twice as long as the failed job has not failed in the same way.
        has_good_input = any(
            running.call.session is job.call.session and now - running.sent_at > 2 * failed_after
            for process in self._processes
            for running in process.jobs.values()
        )
        return not has_good_input


def _is_failure(error: StatusError) -> bool:
    """Return whether an error counts against a process: a handler has run there, and no nested call is the cause."""
    # An error that has `hops`, or is passed on, comes from a call that the handler has made.
    return error.status in _FAILURES and not (error.never_ran or error.hops or error.is_passed_on)


def _checksum(route: Route, call: IncomingCall) -> int | None:
    """Return the checksum by which the retry of a job is recognized; None unless the job is idempotent and unary.

    A collision is harmless, because it only changes where a job runs.
    """
    if not route.method.idempotent:
        return None
    if route.method.shape is not Shape.UNARY:
        return None  # The retry of a stream would wait for other streams, which may never end.
    body = as_parts(call.body)  # a slice of the body itself would join all its parts
    return hash((route.number, len(body), zlib.crc32(body[:_SAMPLE_BYTES]), zlib.crc32(body[-_SAMPLE_BYTES:])))
