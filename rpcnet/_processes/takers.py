"""The *takers* of a method, which are the worker processes that get its calls, and how much room they have.

Each call asks several times, so the answers are kept, and its cost does not depend on the number of processes.

The rules of this file:

* Processes that are stalled or not ready only take calls if no other could.
* A call that starts or ends changes the share of its own process, which is counted again at the next question.
* Other changes are rare, as when a process starts, stalls or stops. After one, everything is recounted.
* A slot belongs to a process. One that is worn out or frozen passes a slot to its successor when the job in it ends.
  In the pool of an executor, it keeps the slot until it has exited: only that frees what a task has taken of a GPU.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Sequence

import attrs

from .process import Route, State, WorkerProcess

_READY = State.READY  # in Python 3.11, looking up a member of an enum is slow
_Rank = tuple[int, int, int, int]
"""The jobs of a process, its calls, its last call, and its position among the takers."""


@attrs.define(eq=False)
class PoolTakers:
    """The takers of all methods of a pool."""

    processes: Sequence[WorkerProcess]
    """The pool's changing list."""
    is_spent: Callable[[WorkerProcess], bool]
    """Returns whether a process gets no further job."""
    is_exclusive: bool
    """Whether each call gets a process of its own."""
    waits_for_exit: bool
    """Whether a process gets no job while an earlier one with its number exists."""
    _by_number: dict[int, Takers] = attrs.Factory(dict)

    def of(self, route: Route) -> Takers:
        """Return the takers of a method, with current counts."""
        if (takers := self._by_number.get(route.number)) is None:
            takers = self._by_number[route.number] = Takers(route, self)
        while takers.changed:
            takers.recount(takers.changed.pop())
        return takers

    def on_change(self, process: WorkerProcess) -> None:
        """Note that the load of a process has changed, or that it is stalled or is about to go on."""
        if process.state is not _READY or process.stalled_since is not None:
            self.reset()
        for takers in self._by_number.values():
            takers.changed.add(process)

    def reset(self) -> None:
        """Forget all counts, because other processes may take calls now."""
        self._by_number.clear()


class Takers:
    """The takers of one method."""

    def __init__(self, route: Route, pool: PoolTakers) -> None:
        self.route = route
        self._pool = pool
        ready = [each for each in pool.processes if each.state is State.READY]
        running = [each for each in ready if each.stalled_since is None] or ready
        self.processes = [each for each in running if route.service not in each.not_ready] or running
        self._positions = {each: position for position, each in enumerate(self.processes)}
        self._worn = {
            each.index: each for each in pool.processes if each.needs_successor and each.state is State.STOPPING
        }
        self._oldest = {process.index: process for process in reversed(pool.processes)}
        self.threads = self.vacant = self.places = self.places_of_service = 0
        """The busy threads, the takers without a call, and the jobs that run or could start."""
        self._shares = dict.fromkeys(pool.processes, (0, 0, 0, 0))
        """What each process adds to these."""
        self.changed = set(pool.processes)
        """The processes whose shares are out of date."""
        self.free: dict[WorkerProcess, int] = {}
        """The takers that could start jobs of the method, and how many."""
        self.ranks: dict[WorkerProcess, _Rank] = {}
        """Those of the takers that have room for a call."""
        self.order: list[_Rank] = []
        """The same, the least busy first."""

    def recount(self, process: WorkerProcess) -> None:
        """Bring the share and the rank of a process up to date."""
        route, method, threads, vacant, free, free_in_service = self.route, self.route.method, 0, 0, 0, 0
        if rank := self.ranks.pop(process, None):
            del self.order[bisect_left(self.order, rank)]
        self.free.pop(process, None)
        if (position := self._positions.get(process)) is not None:
            threads = process.busy_threads(route)
            vacant = not process.calls
            if method.concurrency is not None and not (process.needs_successor and self._pool.is_spent(process)):
                free = self._left(process, route.number, method.concurrency)
                if method.service_concurrency is not None:
                    free_in_service = self._left(process, route.service, method.service_concurrency)
                    free = min(free, free_in_service)
            if free:
                self.free[process] = free
            if (free or method.concurrency is None) and (vacant or not self._pool.is_exclusive):
                self.ranks[process] = len(process.jobs) if free else 0, len(process.calls), process.last_call, position
                insort(self.order, self.ranks[process])
        places = process.jobs_of[route.number] + free
        in_service = process.jobs_of[route.service] + free_in_service
        before, self._shares[process] = self._shares[process], (threads, vacant, places, in_service)
        self.threads += threads - before[0]
        self.vacant += vacant - before[1]
        self.places += places - before[2]
        self.places_of_service += in_service - before[3]

    def _left(self, process: WorkerProcess, key: int | str, slots: int) -> int:
        """Return by how much a process is below the limit of a method or of a service."""
        if self._pool.waits_for_exit and process is not self._oldest[process.index]:
            return 0
        predecessor = self._worn.get(process.index)
        return max(slots - process.jobs_of[key] - (0 if predecessor is None else predecessor.jobs_of[key]), 0)
