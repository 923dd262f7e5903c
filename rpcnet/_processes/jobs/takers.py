"""Counts how much room the worker processes of a pool have for each method, and sorts them by their load.

The *takers* of a method are the processes that currently get its calls. A *job* is a call of a method with
``concurrency``, and needs one of the *slots* that each process has for that method.

The node asks for these counts several times for each call. So the counts are cached and updated incrementally, and the
cost of a call does not depend on the number of processes.

The rules of this file:

* A process is passed over if it is *stalled*, which means that it starts none of its waiting calls, or if its service
  is marked as not ready. Such processes only take calls if no other process could.
* Each total is a sum of one *share* for each process. When a call starts or ends, only the share of its own process is
  recounted, and only when the counts are next read.
* Other changes are rare, as when a process starts, stalls or stops. After such a change, everything is recounted.

A process that has reached a limit, such as ``max_calls``, is replaced by a *successor* with the same index. The slots
pass from this *predecessor* to its successor in these steps:

1. The predecessor has ``needs_successor``. If new jobs can afford to wait for the successor, the predecessor is *spent*
   and gets no further job. Otherwise it keeps taking jobs.
2. The predecessor is stopping. Its remaining jobs count against the slots of the successor, so the successor gains one
   slot whenever one of these jobs ends.
3. The predecessor has exited. With ``waits_for_exit``, the successor gets its first slot only now. The pool of a
   ``ClusterExecutor`` sets that option, because a task may hold GPU memory that only the exit frees.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Sequence

import attrs

from rpcnet._processes.process import Route, State, WorkerProcess

_READY = State.READY  # a member of an enum is slower to look up
_Rank = tuple[int, int, int, int]
"""The sort key of a process. The smallest rank gets the next call.

It consists of the number of jobs (0 for a method without slots), the number of calls, ``last_call`` (which is smallest
for the process that has rested longest), and the position in ``Takers.processes``.
"""


@attrs.define(eq=False)
class PoolTakers:
    """The takers of all methods of a pool."""

    processes: Sequence[WorkerProcess]
    """The supervisor's live list of the pool's processes, the oldest first."""
    is_spent: Callable[[WorkerProcess], bool]
    """Returns whether a process that is due for replacement gets no further job."""
    is_exclusive: bool
    """Whether each call gets a process of its own."""
    waits_for_exit: bool
    """Whether a process gets no job while an earlier process with the same index exists."""
    _by_number: dict[int, Takers] = attrs.Factory(dict)
    """The cached takers, by the number of their method."""

    def of(self, route: Route) -> Takers:
        """Return the takers of a method, with current counts."""
        if (takers := self._by_number.get(route.number)) is None:
            takers = self._by_number[route.number] = Takers(route, self)
        while takers.changed:
            takers.recount(takers.changed.pop())
        return takers

    def on_change(self, process: WorkerProcess) -> None:
        """Note that the load of a process has changed, or that a stall begins or ends."""
        # A process reports the end of a stall before it clears `stalled_since`, so the end causes a reset too.
        if process.state is not _READY or process.stalled_since is not None:
            self.reset()
        for takers in self._by_number.values():
            takers.changed.add(process)

    def reset(self) -> None:
        """Forget all counts, because the set of processes that take calls may have changed."""
        self._by_number.clear()


class Takers:
    """The takers of one method."""

    def __init__(self, route: Route, pool: PoolTakers) -> None:
        self.route = route
        self._pool = pool
        # Each `or` falls back to the wider list if the filter leaves nothing.
        ready = [process for process in pool.processes if process.state is State.READY]
        running = [process for process in ready if process.stalled_since is None] or ready
        self.processes = [process for process in running if route.service not in process.not_ready] or running
        """The takers."""
        self.seats = len({process.index for process in self.processes})
        """The number of takers, where a process and its successor count as one. Both are ready for a moment, until
        the predecessor is retired."""
        self._positions = {process: position for position, process in enumerate(self.processes)}
        self._predecessors = {
            process.index: process
            for process in pool.processes
            if process.needs_successor and process.state is State.STOPPING
        }
        """The replaced processes whose jobs still occupy slots of their successors, by index."""
        self._oldest = {process.index: process for process in reversed(pool.processes)}
        """The oldest process with each index. The list is reversed because the last entry for a key wins."""
        self.threads = 0
        """The calls in all takers that have a thread or wait for one."""
        self.vacant = 0
        """The number of takers without any call."""
        self.places = 0
        """How many jobs of the method the pool can hold: those in all processes, plus the free slots of the takers."""
        self.places_of_service = 0
        """The same for all methods of the service, if the service has a ``concurrency`` of its own."""
        self._shares = dict.fromkeys(pool.processes, (0, 0, 0, 0))
        """What each process adds to the four totals above."""
        self.changed = set(pool.processes)
        """The processes whose shares are out of date."""
        self.free: dict[WorkerProcess, int] = {}
        """The number of free slots of each taker that has any."""
        self.ranks: dict[WorkerProcess, _Rank] = {}
        """The rank of each taker that has room for a call."""
        self.order: list[_Rank] = []
        """The values of :attr:`ranks` in sorted order, so the least busy taker is first."""

    def recount(self, process: WorkerProcess) -> None:
        """Bring the share and the rank of a process up to date."""
        route = self.route
        method = route.method

        # Remove the process from the candidates for the next call.
        if rank := self.ranks.pop(process, None):
            del self.order[bisect_left(self.order, rank)]
        self.free.pop(process, None)

        # Count the room of the process. A process that is not a taker has no room.
        threads = vacant = free = free_in_service = 0
        position = self._positions.get(process)
        if position is not None:
            threads = process.busy_threads(route)
            vacant = 0 if process.calls else 1
            if method.concurrency is not None:
                is_spent = process.needs_successor and self._pool.is_spent(process)
                if not is_spent:
                    free = self._left(process, route.number, method.concurrency)
                    if method.service_concurrency is not None:
                        free_in_service = self._left(process, route.service, method.service_concurrency)
                        free = min(free, free_in_service)
            if free:
                self.free[process] = free

            # If the process has room for a call, make it a candidate again.
            has_slot = free or method.concurrency is None
            if has_slot and (vacant or not self._pool.is_exclusive):
                jobs = len(process.jobs) if free else 0  # Here, `free` is only 0 if the method has no slots.
                self.ranks[process] = (jobs, len(process.calls), process.last_call, position)
                insort(self.order, self.ranks[process])

        # Replace its old share of the totals with the new share. `jobs_of` counts each job under two keys: the number
        # of its method, and the name of its service.
        places = process.jobs_of[route.number] + free
        in_service = process.jobs_of[route.service] + free_in_service
        old_threads, old_vacant, old_places, old_in_service = self._shares[process]
        self._shares[process] = (threads, vacant, places, in_service)
        self.threads += threads - old_threads
        self.vacant += vacant - old_vacant
        self.places += places - old_places
        self.places_of_service += in_service - old_in_service

    def _left(self, process: WorkerProcess, key: int | str, slots: int) -> int:
        """Return how many slots of a method or of a service are free in a process.

        Args:
            process: a taker.
            key: the number of the method, or the name of the service.
            slots: the ``concurrency`` of that method or service.
        """
        if self._pool.waits_for_exit and process is not self._oldest[process.index]:
            return 0
        used = process.jobs_of[key]
        predecessor = self._predecessors.get(process.index)
        if predecessor is not None:
            used += predecessor.jobs_of[key]
        return max(slots - used, 0)
