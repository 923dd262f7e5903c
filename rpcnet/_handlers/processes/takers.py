"""The *takers* of a method, which are the worker processes that get its calls, and how much room they have.

Each call asks several times, so the answers are kept, and its cost does not depend on the number of processes.

The rules of this file:

* Processes that are stalled or not ready only take calls if no other could.
* A call that starts or ends changes the share of its own process, which is counted again at the next question.
* Anything else is rare, such as a process that starts, stalls or stops. Then all counts are made anew.
* A slot belongs to a process. One that is worn out or frozen passes a slot to its successor when the job in it ends.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Sequence

from .process import Route, State, WorkerProcess


class Takers:
    """The takers of one method, given all processes of the pool, and a function that tells those which get no jobs."""

    def __init__(
        self, route: Route, processes: Sequence[WorkerProcess], is_spent: Callable[[WorkerProcess], bool]
    ) -> None:
        self.route, self._is_spent = route, is_spent
        ready = [each for each in processes if each.state is State.READY]
        running = [each for each in ready if each.stalled_since is None] or ready
        self.processes = [each for each in running if route.service not in each.not_ready] or running
        self._positions = {each: position for position, each in enumerate(self.processes)}
        self._worn = {each.index: each for each in processes if each.needs_successor and each.state is State.STOPPING}
        self.changed = dict.fromkeys(processes)
        """The processes whose shares are out of date."""
        self.threads = self.vacant = self.places = self.places_of_service = 0
        """The busy threads, the takers without a call, and the jobs that run or could start."""
        self._shares: dict[WorkerProcess, tuple[int, int, int, int]] = {}
        """What each process adds to these."""
        self.free: dict[WorkerProcess, int] = {}
        """The takers that could start jobs of the method, and how many."""
        self.order: list[tuple[int, int, int, int]] = []
        """The ranks of the takers with room, the least busy first: their jobs, calls, last call and position."""
        self.ranks: dict[WorkerProcess, tuple[int, int, int, int]] = {}

    def recount(self) -> None:
        """Bring the shares of the changed processes up to date."""
        route, method = self.route, self.route.method
        for process in self.changed:
            threads = vacant = free = free_in_service = 0
            if rank := self.ranks.pop(process, None):
                del self.order[bisect_left(self.order, rank)]
                self.free.pop(process, None)
            if (position := self._positions.get(process)) is not None:
                threads, vacant = process.busy_threads(route), not process.calls
                if method.concurrency is not None and not (process.needs_successor and self._is_spent(process)):
                    free = self._left(process, route.number, method.concurrency)
                    if method.service_concurrency is not None:
                        free_in_service = self._left(process, route.service, method.service_concurrency)
                        free = min(free, free_in_service)
                if free:
                    self.free[process] = free
                if free or method.concurrency is None:
                    rank = len(process.jobs) if free else 0, len(process.calls), process.last_call, position
                    self.ranks[process] = rank
                    insort(self.order, rank)
            places, in_service = process.jobs_of[route.number] + free, process.jobs_of[route.service] + free_in_service
            before, self._shares[process] = (
                self._shares.get(process, (0, 0, 0, 0)),
                (threads, vacant, places, in_service),
            )
            self.threads += threads - before[0]
            self.vacant += vacant - before[1]
            self.places += places - before[2]
            self.places_of_service += in_service - before[3]
        self.changed.clear()

    def _left(self, process: WorkerProcess, key: int | str, slots: int) -> int:
        """Return by how much a process is below the limit of a method or of a service."""
        predecessor = self._worn.get(process.index)
        return max(slots - process.jobs_of[key] - (0 if predecessor is None else predecessor.jobs_of[key]), 0)


class PoolTakers:
    """The takers of all methods of a pool, given its changing list of processes."""

    def __init__(self, processes: Sequence[WorkerProcess], is_spent: Callable[[WorkerProcess], bool]) -> None:
        self._processes, self._is_spent = processes, is_spent
        self._by_number: dict[int, Takers] = {}

    def of(self, route: Route) -> Takers:
        """Return the takers of a method, with current counts."""
        if (takers := self._by_number.get(route.number)) is None:
            takers = self._by_number[route.number] = Takers(route, self._processes, self._is_spent)
        if takers.changed:
            takers.recount()
        return takers

    def on_change(self, process: WorkerProcess) -> None:
        """Note that the load of a process has changed, or that it is stalled or is about to go on."""
        if process.state is not State.READY or process.stalled_since is not None:
            self.reset()
        for takers in self._by_number.values():
            takers.changed[process] = None

    def reset(self) -> None:
        """Forget all counts, because other processes may take calls now."""
        self._by_number.clear()
