"""Finds the worker process that owns a key, among the processes of one pool.

The node only knows a key by its hash, the key's *bucket*. Each bucket has an order of the pool's *seats*, the numbered
places that the supervisor keeps filled with processes (``_processes/pool_seat.py``).

The rules of this file:

* The *owner* of a key is the first process in that order that is ready for the service.
* A *strict* key, which never spills over, has its state only in its owner. So its calls wait while the owner is frozen,
  and during the first start of its seat. The key only goes to the next process while its own has ended or is not ready.
* Any other key leaves a process that has been *stalled*, and so has started none of its waiting calls, for
  ``KEYS_STAY`` seconds. If the owner has too many calls, a call *spills over* to the next process that has room.
* The order of such a key changes if its ``@loaded`` value keeps being evicted in its owner; see ``placement.py``.
* A call of a broadcast has the index of a seat in place of a bucket. It only runs in the process of that seat.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

import trio

from rpcnet._core.balancing.affinity import first_uncrowded, process_order
from rpcnet._core.balancing.ejections import KEYS_STAY
from rpcnet._core.calls.bodies import TO_PROCESS
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._processes.pool_seat import Seat
from rpcnet._processes.process import State, WorkerProcess
from rpcnet._services.keys import NEVER

from .placement import Placement

log = logging.getLogger("rpcnet.node")


class PoolKeys:
    """The owners of the keys in a pool, given the pool's seats."""

    def __init__(self, seats: Sequence[Seat]) -> None:
        self._seats = seats
        self._placement = Placement(len(seats))
        self._room_since: dict[WorkerProcess, dict[str, float]] = {}
        """Since when the cache of each ``@loaded`` method has had room in each process."""
        self.strict_services: set[str] = set()
        """The services that have had a call with a strict key."""

    def has_fixed_process(self, call: IncomingCall) -> bool:
        """Return whether only one process may run a call, because its key is strict, or because it names a seat."""
        if call.affinity is None:
            return False
        key_bucket, spill_over = call.affinity
        return spill_over == NEVER or self._names_seat(key_bucket, spill_over)

    def _names_seat(self, key_bucket: int, spill_over: int) -> bool:
        return spill_over == TO_PROCESS and key_bucket < len(self._seats)

    def choose(self, service: str, key_bucket: int, spill_over: int) -> WorkerProcess | None:
        """Return the process for a call with a key; None if no process that may have the key can take the call now.

        Args:
            service: the name of the service.
            key_bucket: the hash of the key.
            spill_over: how crowded a process must be for the call to spill over to the next one, or ``NEVER``.
        """
        if spill_over == NEVER:
            self.strict_services.add(service)
            owner = self.fixed_owner(service, key_bucket)
            return None if owner is None or owner.is_frozen else owner
        if self._names_seat(key_bucket, spill_over):
            named = self._seats[key_bucket].current
            takes_calls = named is not None and named.state is State.READY and not named.is_frozen
            return named if takes_calls else None
        candidates = self._candidates(service, self._placement.order(service, key_bucket))
        if service in self._placement.shortages:
            # A key of this service is evicted again and again, and no cache had room for it (see `move`). A call that
            # spills over would evict another key's value, so it may only go to a process with room to spare.
            now = trio.current_time()
            candidates[1:] = [
                process
                for process in candidates[1:]
                if self._placement.is_spare(service, process.index, self._room_since.get(process, {}), now)
            ]
        if not candidates:
            return None
        loads = [len(process.calls) for process in candidates]
        position = first_uncrowded(loads, spill_over)
        if position > 0:
            self._seats[candidates[0].index].spill_overs += 1
        return candidates[position]

    def fixed_owner(self, service: str, key_bucket: int) -> WorkerProcess | None:
        """Return the process that owns a strict key; None if its first start has not ended, or if no process runs."""
        last_resort = None  # If no process is ready for the service, the first running process has the key.
        for index in process_order(key_bucket, len(self._seats)):
            seat = self._seats[index]
            if seat.finished_starts == 0:
                return None  # Another process would lose the key, and its state, in a moment.
            process = seat.current
            if process is None or process.state is not State.READY:
                continue
            if service not in process.not_ready:
                return process
            last_resort = last_resort or process
        return last_resort

    def _candidates(self, service: str, order: Sequence[int]) -> list[WorkerProcess]:
        """Return the processes that may get keys that spill over, in the given order of their seats."""
        candidates = []
        for index in order:
            process = self._seats[index].current
            if process is None or process.state is not State.READY or service in process.not_ready:
                continue
            if process.stalled_since is None or trio.current_time() - process.stalled_since < KEYS_STAY:
                candidates.append(process)
        return candidates

    def note_room(self, process: WorkerProcess, idle_seconds: Mapping[str, float | None]) -> None:
        """Record for how long the cache of each ``@loaded`` method has had room in a process; None if it has none."""
        now = trio.current_time()
        self._room_since[process] = {name: now - idle for name, idle in idle_seconds.items() if idle is not None}

    def forget(self, process: WorkerProcess) -> None:
        """Forget a process that has ended."""
        self._room_since.pop(process, None)

    def move(self, source: WorkerProcess, method: str, key_bucket: int, interval: float) -> None:
        """Move a key whose ``@loaded`` value is evicted and loaded again every ``interval`` seconds in its process.

        The key goes to a process whose cache has room. If there is no such process, the shortage is noted.
        """
        service = method.rpartition(".")[0]
        now = trio.current_time()
        room_since = {}
        for process, by_method in self._room_since.items():
            is_running = process.state is State.READY and process.stalled_since is None
            if is_running and method in by_method and service not in process.not_ready:
                room_since[process.index] = by_method[method]
        target = self._placement.move(
            service, key_bucket, source=source.index, loaded_at=now - interval, room_since=room_since, now=now
        )
        if target is not None:
            log.info("a key of %s moves from %s, where it is often evicted, to process %d", method, source, target)
        elif not self._placement.has_changed_since(source.index, now - interval):  # Otherwise the report is outdated.
            self._placement.note_shortage(service, method, interval, now)
