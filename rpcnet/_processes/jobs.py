"""What failures mean for the place of a *job*, which is a call of a method with ``concurrency``.

``_core/balancing/places.py`` has the rules for failures. The rules of this file:

* An undeclared error, a crash and the method's timeout count against a process. The failure of a nested call does not.
* Neither does that of a caller whose jobs have failed in several processes, until one of its jobs works.
* A process is known by its index, because its successor has the same device. But a single crash does not keep a job
  from the successor.
* Only callers repeat jobs. The node knows such a job by its arguments. While it waits for a process that it has not
  tried, it uses no slot. Equal jobs then count as new ones, or a whole batch of them could gather here.
"""

from __future__ import annotations

import contextlib
import logging
import zlib
from collections import defaultdict
from collections.abc import AsyncGenerator, Sequence

import attrs
import trio

from rpcnet._core.balancing.places import Failure, Places
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._core.codec.typed_arrays import as_parts
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.errors import Status, StatusError
from rpcnet.service import Shape

from .process import Route, SentCall, State, WorkerProcess
from .takers import PoolTakers, Takers

log = logging.getLogger("rpcnet.node")
_FAILURES = (Status.INTERNAL, Status.UNAVAILABLE, Status.RESOURCE_EXHAUSTED)
_SAMPLE_BYTES = 4096
_WARN_AFTER = 5
_NEARLY_ALL = 0.9
"""The share of its timeout after which a job's error is put down to it. The clock of its process starts earlier."""
_MAX_FAILED_JOBS = 4096
_MAX_FAILURES_OF_A_JOB = 8
_MAX_CALLERS = 1024
_USUAL_ATTEMPTS = RetryPolicy().max_attempts


@attrs.frozen(eq=False)
class Retry:
    """A job that has failed in this pool before."""

    route: Route
    checksum: int
    failures: Sequence[Failure[int]]
    arrived_at: float

    @property
    def tried(self) -> tuple[int, ...]:
        """The indexes of its processes."""
        return tuple(sorted([each.place for each in self.failures]))


@attrs.define(eq=False)
class _Queue:
    """The retries that wait for the same processes. Only the first one looks for a slot."""

    turn: trio.Lock = attrs.Factory(trio.Lock)
    retries: dict[Retry, None] = attrs.Factory(dict)


class _History:
    """The failures of one method."""

    def __init__(self) -> None:
        self.judge: Places[int] = Places(share_one_machine=True)
        self.jobs: BoundedDict[int | None, Sequence[Failure[int]]] = BoundedDict(_MAX_FAILED_JOBS)
        """The failures of each job, by its checksum."""
        self.callers: BoundedDict[str, set[int]] = BoundedDict(_MAX_CALLERS)
        """The processes in which the jobs of each caller have failed since its latest result, by its address."""


class PoolJobs:
    """The jobs of one pool, given its processes with their counts."""

    def __init__(self, takers: PoolTakers) -> None:
        self._processes = takers.processes
        self._takers = takers
        self._histories = defaultdict[int, _History](_History)
        self._queues: dict[tuple[int, tuple[int, ...]], _Queue] = {}
        self._waiting: set[int] = set()
        """The checksums of the retries in them."""

    def least_busy(self, route: Route, retry: Retry | None) -> WorkerProcess | None:
        """Return the taker with room that has the fewest jobs, no failure, the fewest calls and the longest rest."""
        takers, failing = self._takers.of(route), self._histories[route.number].judge.failing
        if not (failing or retry):
            return takers.processes[takers.order[0][-1]] if takers.order else None
        able = [each for each in self._free(takers, retry) if each in takers.ranks]
        return min(able, key=lambda each: (len(each.jobs), each.index in failing, takers.ranks[each]), default=None)

    def places(self, takers: Takers) -> tuple[int, int]:
        """Return how many jobs of a method the pool has and could start, and how many of its service."""
        route, places, in_service = takers.route, takers.places, takers.places_of_service
        if self._histories[route.number].judge.failing:
            places += sum(self._free(takers, None).values()) - sum(takers.free.values())
        for queue in self._queues.values():
            if (first := next(iter(queue.retries))).route.service == route.service:
                waiting = len(queue.retries) - bool(self._free(self._takers.of(first.route), first))
                places, in_service = places + waiting * (first.route is route), in_service + waiting
        return places, in_service

    def _free(self, takers: Takers, retry: Retry | None) -> dict[WorkerProcess, int]:
        """Return the free slots that recent failures allow a job to use. This looks at all processes."""
        free, judge = takers.free, self._histories[takers.route.number].judge
        if not (free and (starts := self._starts(takers.route))):
            return free
        now = trio.current_time()
        judge.review(starts, [(index, start) for index in starts for start in starts[index]], now)
        if retry is None:
            return {each: most for each, left in free.items() if (most := judge.paused.get(each.index, left))}
        is_last = len(retry.failures) + 1 >= min(_USUAL_ATTEMPTS, len(starts))
        chosen = judge.for_retry(
            list(starts), retry.tried, retry.arrived_at, now, is_last=is_last, is_busy=lambda index: bool(starts[index])
        )
        return {each: left for each, left in free.items() if each.index in chosen or each.index not in starts}

    def _starts(self, route: Route) -> dict[int, list[float]]:
        """Return the processes that are worth waiting for, with the starts of their jobs."""
        starts = {}
        for process in self._processes:
            live = [job for call_id, job in process.jobs.items() if call_id not in process.cancelled]
            is_stuck = not live and (process.jobs or process.is_frozen)
            if process.state is State.READY and route.service not in process.not_ready and not is_stuck:
                starts[process.index] = [job.sent_at for job in live if job.route is route]
        return starts

    def retry_of(self, route: Route, call: IncomingCall) -> Retry | None:
        """Return what is known about a call if it repeats a job that has failed here."""
        if route.method.concurrency is None or not (history := self._histories[route.number]).jobs:
            return None
        checksum = _checksum(route, call)
        now = trio.current_time()
        if checksum is None or checksum in self._waiting or (failures := history.jobs.get(checksum)) is None:
            return None
        history.judge.repeats(failures[-1])
        return Retry(route, checksum, failures, now)

    @contextlib.asynccontextmanager
    async def turn_of(self, retry: Retry) -> AsyncGenerator[None, None]:
        """Wait until a retry is the oldest of its kind. It uses no slot until the end of the block."""
        queue = self._queues.setdefault(key := (retry.route.number, retry.tried), _Queue())
        queue.retries[retry] = None
        self._waiting.add(retry.checksum)
        try:
            async with queue.turn:
                yield
        finally:
            self._waiting.remove(retry.checksum)
            del queue.retries[retry]
            if not queue.retries:
                del self._queues[key]

    def on_end(self, process: WorkerProcess, job: SentCall, error: StatusError | None) -> None:
        """Record the outcome of a job."""
        route = job.route
        call = job.call
        now = trio.current_time()
        history = self._histories[route.number]
        is_late = call.timeout is not None and now >= call.deadline - (1 - _NEARLY_ALL) * call.timeout
        if not call.is_cancelled and (error is None or error.wire_fields is not None):
            earlier = history.jobs.pop(_checksum(route, call), ()) if history.jobs else ()
            history.judge.succeeded(process.index, job.sent_at, now, earlier)
            if history.callers:
                history.callers.pop(call.session.peer_address, None)
        elif is_late or (error is not None and not call.is_cancelled and _is_failure(error)):
            self._on_failure(process, job, None if is_late else _checksum(route, call), now)

    def _on_failure(self, process: WorkerProcess, job: SentCall, checksum: int | None, now: float) -> None:
        history, index = self._histories[job.route.number], process.index
        earlier = history.jobs.get(checksum, ())
        has_failed_before = index in history.judge.failing
        if checksum is not None and (has_failed_before or process.state is not State.ENDED):
            history.jobs.renew(checksum, [*earlier, Failure(index, job.sent_at)][-_MAX_FAILURES_OF_A_JOB:])
        if not earlier and self._has_only_bad_requests(job, index, now):
            return
        if history.judge.failed(index, job.sent_at, now, earlier) == _WARN_AFTER:
            text = "%s has failed %d jobs of %s in a row; it gets fewer if it is broken"
            log.warning(text, process, _WARN_AFTER, job.route.method.full_name)

    def _has_only_bad_requests(self, job: SentCall, index: int, now: float) -> bool:
        """Note a failure; return whether its caller has others elsewhere, and no job that has outlasted it."""
        callers = self._histories[job.route.number].callers
        address = job.call.session.peer_address
        callers.renew(address, indexes := {index, *callers.get(address, ())})
        return len(indexes) > 1 and not any(
            other.call.session is job.call.session and now - other.sent_at > 2 * (now - job.sent_at)
            for process in self._processes
            for other in process.jobs.values()
        )


def _is_failure(error: StatusError) -> bool:
    return error.status in _FAILURES and not (error.never_ran or error.hops or error.is_passed_on)


def _checksum(route: Route, call: IncomingCall) -> int | None:
    """Return what identifies an idempotent job. A collision only changes where a job runs."""
    if not route.method.idempotent or route.method.shape is not Shape.UNARY:  # the streams before it may never end
        return None
    body = as_parts(call.body)  # a slice of the body itself would join all its parts
    return hash((route.number, len(body), zlib.crc32(body[:_SAMPLE_BYTES]), zlib.crc32(body[-_SAMPLE_BYTES:])))
