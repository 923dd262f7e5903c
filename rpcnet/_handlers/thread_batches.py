"""Runs short plain ``def`` handlers in batches, without a task or a turn of the scheduler for each.

The rules of this file:

* A plain handler without middleware hands its call to a thread, and yields that ``Job`` to the dispatcher's leader.
* The leader starts the next calls of such handlers too, blocks briefly for all of them, and answers those that ended.
* A call that has not ended by then continues as any suspended handler: one in the leader's task, the others in new
  workers. So a handler that blocks delays others only for that moment.
* Starting and answering each stop after ``SLICE_SECONDS``, so that the port gets its turn.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, cast

from rpcnet._core.bulky import BULKY_BYTES
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.rpc.server_session import IncomingCall

from .handler_table import HandlerTable
from .handler_threads import Job
from .loop_watch import LoopWatch
from .shedding import Shedder
from .suspended import Suspended
from .turns import SLICE_SECONDS

MAX_BATCH = 40
"""So many calls at most, which bounds how long the event loop blocks."""
Start = Callable[[IncomingCall], Suspended | None]
"""Runs a call until its handler ends or yields."""
Continue = Callable[[Suspended, bool], Suspended | None]
"""Runs a call that has yielded its job until it ends or suspends; takes whether it may stay in the current task."""


class Pool(Protocol):
    """What a batch needs of the dispatcher."""

    queue: CallQueue
    shedder: Shedder
    watch: LoopWatch
    now: Callable[[], float]

    @property
    def room(self) -> int: ...
    def name_of(self, call: IncomingCall) -> str: ...
    def move(self, suspended: Suspended) -> None: ...


class ThreadBatches:
    """Runs the batches of one dispatcher."""

    def __init__(self, pool: Pool, table: HandlerTable) -> None:
        self._pool = pool
        self._table = table

    def run(self, first: Suspended, start: Start | None, resume: Continue) -> Suspended | None:
        """Run the batch that begins with a call, and return the call that goes on in the current task, if any.

        Args:
            first: has yielded its job.
            start: starts further calls; None if the current task must not take any from the queue.
            resume: continues a call.
        """
        pool, batch = self._pool, [first]
        begun = pool.watch.clock()
        try:
            kept = None if start is None else self._gather(batch, start)
            size = len(batch)
            if kept is None and (size > 1 or not pool.queue.waiting):  # one call is not worth delaying others
                self._table.threads.wait_briefly([cast("Job", started.trap) for started in batch])
            kept = kept or self._answer(batch, resume)
        finally:
            for started in batch:
                pool.move(cast("Suspended", resume(started, False)))  # noqa: FBT003 - see `Continue`
        if kept is None:
            seconds = first.loop_seconds + pool.watch.clock() - begun
            pool.shedder.loop.record(first.call.number, seconds / size, pool.now())
        return kept

    def _gather(self, batch: list[Suspended], start: Start) -> Suspended | None:
        """Start the next calls as long as they fit into the batch; return one that has suspended after all."""
        pool, waiting = self._pool, self._pool.queue.waiting
        most, now = min(MAX_BATCH, pool.room), pool.watch.clock()
        pause_at = now + SLICE_SECONDS
        while waiting and len(batch) < most and now <= pause_at and self._fits(waiting[0]):
            started = start(call := waiting.popleft())
            now = self._end_step(call, now)
            if started is not None:
                if type(started.trap) is not Job:
                    return started
                batch.append(started)
        return None

    def _fits(self, call: IncomingCall) -> bool:
        handler = self._table.get(call.number)
        is_plain = handler is not None and handler.may_batch and len(call.body) <= BULKY_BYTES
        return is_plain and self._table.threads.starts_at_once(call.number)

    def _answer(self, batch: list[Suspended], resume: Continue) -> Suspended | None:
        """Take calls from the batch and continue them, those that have ended first, until one suspends."""
        batch.sort(key=lambda started: cast("Job", started.trap).outcome is None)
        now = self._pool.watch.clock()
        pause_at, kept = now + SLICE_SECONDS, None
        while batch and kept is None and now <= pause_at:
            started = batch.pop(0)
            kept = resume(started, True)  # noqa: FBT003 - see `Continue`
            now = self._end_step(started.call, now)
        return kept

    def _end_step(self, call: IncomingCall, begun: float) -> float:
        """Return the time, and report a step that was too long."""
        watch = self._pool.watch
        now = watch.clock()
        if now - begun > watch.limit:
            watch.on_step(self._pool.name_of(call), begun)
        return now
