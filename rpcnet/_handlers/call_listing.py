"""Lists the running and waiting calls of a node and of its worker processes, for ``rpcnet calls``.

:func:`list_calls` first builds a :class:`CallReport` for each call from what the node knows. It then asks the worker
processes, the child processes that run some of the handlers, about the calls that they have.

The rules of this file:

* Calls pay nothing for this. The list is computed on request, from the queues that exist anyway.
* The node knows every call, including the calls that it has passed to a worker process. That process is only asked for
  their states and stacks. So the calls are listed even if the process hangs.
* Streams and periodic methods are listed. Calls of built-in services are not, and neither is a call that middleware in
  the node has already answered, even if its handler still runs in a worker process.
* A call gets its id when it is first listed. If it fails later, it is logged under that id.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING

import attrs
import trio

from rpcnet._net.environment import current_environment
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._util.by_fields import ByFields

from .call_stacks import StackFinder
from .handler_table import HandlerTable
from .handlers import Handler

if TYPE_CHECKING:
    from rpcnet._processes.process import WorkerProcess

MAX_CALLS = 1000
MAX_STACK_BYTES = 1 << 20
"""The size of all stacks in one response. The oldest calls get their stacks first."""
PROCESS_TIMEOUT = 2.0
"""Seconds for which the node waits for its worker processes."""
_Detail = tuple[str, list[list[str]]]
"""The state and the stacks of a call."""


@attrs.frozen(eq=False, repr=False)
class CallReport(ByFields):
    """A call that has reached a node and has not ended."""

    method: str
    """``"service.method"``."""
    caller: str
    """The name of the calling node or client."""
    state: str
    """``"running"``, ``"queued"``, ``"waiting for slot"``, ``"waiting for thread"``, ``"waiting for batch"``,
    ``"waiting for process"``, ``"cancelled"`` if its handler has not stopped yet, or ``"unresponsive"`` if its worker
    process does not respond.

    A queued call waits for the event loop, or until fewer than ``max_running_handlers`` handlers run.
    """
    age: float
    """Seconds since it arrived."""
    time_left: float | None
    """Seconds until its deadline, negative after it; None without a deadline."""
    pid: int
    """The process that has it: the node or a worker process."""
    worker: int | None
    """The index of that worker process in its pool; None for the node."""
    call_id: str
    """Identifies it in later listings, and in the log if it fails, unless it was only listed as ``"unresponsive"`` or
    ``"waiting for process"``."""
    stacks: list[list[str]]
    """On request, where each of its tasks and threads is: ``"file:line in function"``, the outermost frame first.

    There are at most 8 stacks of 64 frames, without the frames inside rpcnet and the event loop. An asyncio task that
    the call does not await has no stack, and neither has a ``threading.Thread``.
    """


@attrs.frozen(eq=False, repr=False)
class CallListing(ByFields):
    """The oldest calls of a node."""

    calls: list[CallReport]
    """The oldest first."""
    total: int
    """The number of matching calls, including those above the limit."""


class LocalCalls:
    """The calls of this process. It is created in the event loop, and can then be used from any thread.

    Args:
        table: the methods that are served.
        queued: the calls that have not been started.
    """

    def __init__(self, table: HandlerTable, queued: Collection[IncomingCall]) -> None:
        self._table = table
        self._queued = queued
        self._root = trio.lowlevel.current_root_task()
        self._thread = get_ident()

    def details(self, calls: Iterable[IncomingCall], *, stacks: bool) -> list[_Detail]:
        """Return the state of each call and, on request, its stacks."""
        table = self._table
        # Find the waiting calls, by their `id()`. All other calls are running.
        states = dict.fromkeys(map(id, tuple(self._queued)), "queued")
        states |= dict.fromkeys(table.threads.waiting_identities(), "waiting for thread")
        states |= dict.fromkeys(map(id, table.held_calls()), "waiting for slot")
        for batcher in table.batchers.values():
            states |= dict.fromkeys(map(id, batcher.waiting_calls()), "waiting for batch")
        # A call is *suspended* while its handler waits at an `await`. The finder needs the record of such a call.
        suspended = {running.call: running for running in tuple(table.suspended)}
        finder = StackFinder(self._root, self._thread) if stacks and self._root else None
        details = []
        room = MAX_STACK_BYTES  # how many more bytes of stacks may be collected
        for call in calls:
            has_stacks = room > 0 and id(call) not in states  # A waiting call has no handler yet, and so no stack.
            call_stacks = finder.stacks_of(call, suspended.get(call)) if finder and has_stacks else []
            room -= _size(call_stacks)
            details.append((states.get(id(call), "running"), call_stacks))
        return details


async def list_calls(
    table: HandlerTable,
    queued: Collection[IncomingCall],
    processes: Sequence[WorkerProcess],
    *,
    older_than: float,
    limit: int,
    stacks: bool,
    each_method: bool = False,
) -> CallListing:
    """Return the oldest calls of a node, without those of built-in services. A checkpoint."""
    now = trio.current_time()
    # An arrival is the time at which a call arrived, the call, and its handler.
    matching = [arrival for arrival in _arrivals(table, queued, now) if now - arrival[0] >= older_than]
    matching.sort(key=lambda arrival: arrival[0])
    oldest = first_of_each(matching, limit, lambda arrival: arrival[1].number) if each_method else matching[:limit]
    details = LocalCalls(table, queued).details([call for _, call, _ in oldest], stacks=stacks)
    reports: dict[IncomingCall, CallReport] = {}
    for (arrived_at, call, handler), (state, call_stacks) in zip(oldest, details, strict=True):
        call.log_id = call.log_id or current_environment().token_bytes(6).hex()
        reports[call] = CallReport(
            method=handler.definition.full_name,
            caller=call.session.peer_name or "",
            # For a method of worker processes, `may_have_run` says that the call has been passed on to their pool.
            state="waiting for process" if handler.is_forwarded and call.may_have_run else state,
            age=now - arrived_at,
            time_left=None if call.deadline == math.inf else call.deadline - now,
            pid=os.getpid(),
            worker=None,
            call_id=call.log_id,
            stacks=call_stacks,
        )

    # The worker processes correct the reports of their calls, and remove the calls that have ended meanwhile.
    async with trio.open_nursery() as nursery:
        for process in processes:
            nursery.start_soon(partial(_ask, process, _assign(process, reports), reports, stacks=stacks))
    # Only the listed calls were checked. A matching call above the limit still counts, even if it has ended too.
    n_ended = len(oldest) - len(reports)
    return CallListing(list(_finished(reports)), len(matching) - n_ended)


def first_of_each[T](items: Sequence[T], limit: int, group_of: Callable[[T], object]) -> list[T]:
    """Return at most ``limit`` items, in their order. Each group gets one item before any group gets a second."""
    seen = Counter[object]()
    ranks = []
    for position, item in enumerate(items):
        group = group_of(item)
        ranks.append((seen[group], position))
        seen[group] += 1
    chosen = sorted(position for _, position in sorted(ranks)[:limit])
    return [items[position] for position in chosen]


def _arrivals(
    table: HandlerTable, queued: Iterable[IncomingCall], now: float
) -> Iterable[tuple[float, IncomingCall, Handler]]:
    """Yield ``(arrival time, call, handler)`` for each call, except the calls of built-in services.

    Not every call records its arrival, so the earliest time that is known of it is used.
    """
    # `table.suspended` has the calls whose handlers have started and now wait for something. A handler's *first step*
    # is the code before its first wait, so the handler began `first_step_seconds` before it was suspended.
    begun = {running.call: (running.suspended_at or now) - running.first_step_seconds for running in table.suspended}
    # The other calls either are *held*, which means that they wait for a slot, or are queued and have not been started.
    for call in (*begun, *table.held_calls(), *(waiter for waiter in queued if not waiter.is_cancelled)):
        handler = table.get(call.number)
        if handler is not None and not handler.is_builtin:
            # `arrived_at` is only set if calls are measured, and `waits_since` only if the call was found waiting.
            times = (call.arrived_at, call.waits_since, begun.get(call), now)
            yield min(time for time in times if time is not None), call, handler


def _assign(process: WorkerProcess, reports: dict[IncomingCall, CallReport]) -> dict[int, IncomingCall]:
    """Mark the calls of a worker process with the state that applies if it does not respond.

    Return these calls by the numbers under which the process knows them.
    """
    calls = {}
    for call, number, is_started in process.forwarded():
        if call in reports:
            calls[number] = call
            state = "unresponsive" if is_started else "waiting for process"
            reports[call] = attrs.evolve(
                reports[call], state=state, pid=process.pid or 0, worker=process.index, stacks=[]
            )
    return calls


async def _ask(
    process: WorkerProcess, calls: Mapping[int, IncomingCall], reports: dict[IncomingCall, CallReport], *, stacks: bool
) -> None:
    """Update the reports with what a worker process knows about its calls."""
    if not calls:
        return
    details = None
    with trio.move_on_after(PROCESS_TIMEOUT):
        details = await process.inspector.ask([(number, call.log_id) for number, call in calls.items()], stacks)
    # The process returns one detail for each call, which is None if it does not have that call. If it has not answered
    # in time or has ended, `details` itself is None, and the reports keep the states that `_assign` gave them.
    for call, detail in zip(calls.values(), details or (), strict=False):
        if detail is not None:
            state, call_stacks = detail
            reports[call] = attrs.evolve(reports[call], state=state, stacks=call_stacks)
        elif reports[call].state == "unresponsive":  # it was started, so it has ended meanwhile
            del reports[call]


def _finished(reports: Mapping[IncomingCall, CallReport]) -> Iterable[CallReport]:
    """Yield the reports in their final form: mark the cancelled calls, and drop the stacks above the limit.

    Each process has applied the limit to its own stacks, but together they may still exceed it.
    """
    room = MAX_STACK_BYTES
    for call, report in reports.items():
        room -= _size(report.stacks)
        is_cancelled = report.state == "running" and (call.is_cancelled or (report.time_left or 0) < 0)
        state = "cancelled" if is_cancelled else report.state
        yield attrs.evolve(report, state=state, stacks=report.stacks if room >= 0 else [])


def _size(stacks: Iterable[Iterable[str]]) -> int:
    """Return the number of bytes in these stacks."""
    return sum(len(line.encode()) for stack in stacks for line in stack)
