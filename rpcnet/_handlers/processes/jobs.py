"""Which worker processes have a slot for a *job*, which is a call of a method with ``concurrency``.

``_core/scheduling/process_soundness.py`` has the rules for failures. The rules of this file:

* A slot belongs to a process. One that is worn out or frozen passes a slot to its successor when the job in it ends.
* An undeclared error, a crash and the method's timeout count against a process. The failure of a nested call does not.
* Only callers repeat jobs. The node knows such a job by its arguments. While it waits for a process that it has not
  tried, it uses no slot. Equal jobs then count as new ones, or a whole batch of them could gather here.
"""

from __future__ import annotations

import contextlib
import logging
import zlib
from collections import defaultdict
from collections.abc import Generator, Sequence
from typing import cast

import trio

from rpcnet._core.codec.typed_arrays import as_parts
from rpcnet._core.scheduling.process_soundness import ProcessSoundness
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet.errors import Status, StatusError
from rpcnet.service import Shape

from .process import Job, Route, State, WorkerProcess

log = logging.getLogger("rpcnet.node")
_FAILURES = (Status.INTERNAL, Status.UNAVAILABLE, Status.RESOURCE_EXHAUSTED)
_SAMPLE_BYTES = 4096
_WARN_AFTER = 5
_NEARLY_ALL = 0.9
"""The share of its timeout after which a job's error is put down to it. The clock of its process starts earlier."""


class PoolJobs:
    """The jobs of one pool, given its changing list of processes."""

    def __init__(self, processes: Sequence[WorkerProcess]) -> None:
        self._processes = processes
        self._soundness = defaultdict[int, ProcessSoundness](ProcessSoundness)
        self._waiting: dict[int, Route] = {}
        """The retries that wait for an untried process, by checksum."""

    def choose(self, route: Route, takers: Sequence[WorkerProcess], retry: int | None) -> list[WorkerProcess]:
        """Return those of some processes that suit a job best: with a slot, the fewest jobs, and no failure."""
        failures = self._soundness[route.number].failures
        ranks = {each: (len(each.jobs), each.index in failures) for each in self._free(route, takers, retry)}
        best = min(ranks.values(), default=None)
        return [process for process, rank in ranks.items() if rank == best]

    def places(self, route: Route, takers: Sequence[WorkerProcess], *, of_service: bool) -> int:
        """Return how many jobs of a method or of its service the pool has, and could start."""
        key = route.service if of_service else route.number
        free = (
            self._left(key, route.method.service_concurrency, takers) if of_service else self._free(route, takers, None)
        )
        retries = [
            not self._free(other, takers, retry)
            for retry, other in self._waiting.items()
            if key in (other.service, other.number)
        ]
        return sum([each.jobs_of[key] for each in self._processes]) + sum(retries) + sum(free.values())

    def _left(self, key: int | str, slots: int | None, takers: Sequence[WorkerProcess]) -> dict[WorkerProcess, int]:
        """Return the processes that are below a limit for a method or a service, and by how much."""
        kept = {
            each.index: each.jobs_of[key]
            for each in self._processes
            if each.needs_successor and each.state is State.STOPPING
        }
        most = cast("int", slots)
        return {each: left for each in takers if (left := most - each.jobs_of[key] - kept.get(each.index, 0)) > 0}

    def _free(self, route: Route, takers: Sequence[WorkerProcess], retry: int | None) -> dict[WorkerProcess, int]:
        free, soundness = self._left(route.number, route.method.concurrency, takers), self._soundness[route.number]
        if free and route.method.service_concurrency is not None:
            shared = self._left(route.service, route.method.service_concurrency, list(free))
            free = {each: min(free[each], left) for each, left in shared.items()}
        if free and (soundness.failures or retry is not None):
            barred = soundness.barred(self._starts(route), retry, trio.current_time())
            free = {each: left for each, left in free.items() if each.index not in barred}
        return free

    def _starts(self, route: Route) -> dict[int, list[float]]:
        starts = {}
        for process in self._processes:
            live = [job for call_id, job in process.jobs.items() if call_id not in process.cancelled]
            is_stuck = not live and (process.jobs or process.is_frozen)
            if process.state is State.READY and route.service not in process.not_ready and not is_stuck:
                starts[process.index] = [job.sent_at for job in live if job.route is route]
        return starts

    def retry_of(self, route: Route, call: IncomingCall) -> int | None:
        """Return the checksum of a call if it repeats a job that has failed here."""
        if route.method.concurrency is None or not (tried := self._soundness[route.number].tried):
            return None
        checksum = _checksum(route, call)
        return checksum if checksum in tried and checksum not in self._waiting else None

    @contextlib.contextmanager
    def waiting(self, route: Route, retry: int) -> Generator[None, None, None]:
        """Let a retry use no slot during a block."""
        self._waiting[retry] = route
        try:
            yield
        finally:
            del self._waiting[retry]

    def on_end(self, process: WorkerProcess, job: Job, error: StatusError | None) -> None:
        """Record the outcome of a job."""
        (route, call, sent_at), now = job, trio.current_time()
        soundness = self._soundness[route.number]
        is_late = call.timeout is not None and now >= call.deadline - (1 - _NEARLY_ALL) * call.timeout
        if not call.is_cancelled and (error is None or error.wire_fields is not None):
            soundness.on_success(process.index, _checksum(route, call) if soundness.tried else None, sent_at, now)
        elif is_late or (error is not None and not call.is_cancelled and _is_failure(error)):
            checksum, is_crash = None if is_late else _checksum(route, call), process.state is State.ENDED
            if soundness.on_failure(process.index, checksum, sent_at, now, is_crash=is_crash) == _WARN_AFTER:
                text = "%s has failed %d jobs of %s in a row; it gets fewer while other processes succeed"
                log.warning(text, process, _WARN_AFTER, route.method.full_name)


def _is_failure(error: StatusError) -> bool:
    return error.status in _FAILURES and not (error.never_ran or error.hops or error.is_passed_on)


def _checksum(route: Route, call: IncomingCall) -> int | None:
    """Return what identifies an idempotent job. A collision only changes where a job runs."""
    if not route.method.idempotent or route.method.shape is not Shape.UNARY:  # the streams before it may never end
        return None
    body = as_parts(call.body)  # a slice of the body itself would join all its parts
    return hash((route.number, len(body), zlib.crc32(body[:_SAMPLE_BYTES]), zlib.crc32(body[-_SAMPLE_BYTES:])))
