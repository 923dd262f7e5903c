"""A small loop of callbacks around Trio, for the runs that rpcnet starts itself.

In Trio, only a task can wait for a socket or a thread, and each wake-up takes one or two *iterations* of the
scheduler. A *plain* handler is a ``def`` that runs in a thread. A call of such a handler wakes the node twice: when the
request arrives, and when the thread has the result. Each call that the handler itself makes wakes the node twice more.
These iterations cost more than the rest of the call. So this loop does all the waiting, and Trio runs in guest mode,
only when a task has work. One iteration of the loop takes these steps::

    wait for a descriptor, a timer, or Trio's next deadline
    run the callbacks of readable descriptors    the port is read; threads deliver results and start calls
    run the timers that are due                  QUIC acknowledges and retransmits
    run one iteration of Trio, if it has work    async handlers, and the tasks of the node
    run the callbacks of `call_soon`             plain handlers start; all output goes out together

The rules of this file:

* A program must not be able to tell this loop from ``trio.run``. Callbacks run the program's hooks, validators and log
  filters, which may ask Trio for the current task. They get the *stand-in*, a system task that does nothing else.
* Callbacks are protected from Ctrl-C, which Trio delivers to the main task. An error of a callback ends the run, like
  one of ``TrioToken.run_sync_soon``.
* Each step only runs what was ready when it began, so that no step starves the others.
* The loop needs epoll, and some private names of Trio. Without them, it leaves the program to ``trio.run``.
"""

from __future__ import annotations

import heapq
import itertools
import math
import os
import select
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from contextvars import Context, copy_context
from queue import SimpleQueue
from time import perf_counter
from typing import Any, cast

import trio
from outcome import Error, Outcome
from trio.lowlevel import Abort, enable_ki_protection

from rpcnet._util.concurrency.threads import set_run_soon
from rpcnet._util.trio_internals import SteppedGuest

from .host_loop import host_loop
from .thread_calls import EventWakeup, ThreadCalls

_Callback = tuple[Context, Callable[..., object], tuple[Any, ...]]
"""A function with its context and its arguments."""
_STAND_IN_NAME = "rpcnet callbacks"
_MAX_EVENTS = 32
"""The most descriptors that one iteration serves. If more are ready, epoll reports those first the next time."""
_MAX_CANCELLED = 100
"""How many cancelled timers the heap may hold, beyond one for each active timer."""


def run_with_callbacks[T](main: Callable[[], Awaitable[T]]) -> T:
    """Run a function like ``trio.run``, inside a :class:`CallbackLoop` if the system allows that."""
    if hasattr(select, "epoll") and hasattr(os, "eventfd"):
        with closing(CallbackLoop()) as loop:
            if loop.start(main):
                return cast("T", loop.run())
    return trio.run(main)


def in_real_task() -> bool:
    """Return whether a Trio task is running. The stand-in does not count: it is also current while the loop waits."""
    return trio.lowlevel.in_trio_task() and trio.lowlevel.current_task().name != _STAND_IN_NAME


def current_callback_loop() -> CallbackLoop | None:
    """Return the :class:`CallbackLoop` around the current run of Trio; None if there is none."""
    loop = host_loop.get()
    return loop if isinstance(loop, CallbackLoop) else None


class _Timer:
    """A callback of ``call_later``."""

    __slots__ = ("_number", "_timers")

    def __init__(self, timers: dict[int, _Callback], number: int) -> None:
        self._timers = timers
        self._number = number

    def cancel(self) -> None:
        self._timers.pop(self._number, None)


class CallbackLoop:
    """The event loop around one run of Trio. It has the methods of an asyncio loop that ``HostLoop`` lists."""

    _epoll: Any
    _guest: SteppedGuest  # Runs Trio's scheduler one iteration at a time, through private names of Trio.
    _token: trio.lowlevel.TrioToken
    _from_threads: ThreadCalls

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._context = copy_context()
        self._readers: dict[int, _Callback] = {}
        self._timers: dict[int, _Callback] = {}
        """The active timers, by their number. Each open connection of a service has one."""
        self._timer_heap: list[tuple[float, int]] = []
        """When each timer is due, and its number. An entry whose number is not in ``_timers`` has been cancelled."""
        self._timer_numbers = itertools.count()
        self._ready: deque[_Callback] = deque()
        self._iteration_at = -math.inf
        """When Trio needs its next iteration, unless it gets an event before."""
        self._outcomes: list[Outcome[Any]] = []
        """Empty while the run lasts. At its end, Trio appends one item: the result or the error of the main task."""
        self._wakeup: EventWakeup | None = EventWakeup()
        """An eventfd with which other threads wake this loop; None once the loop is closed."""
        self._wakeup_descriptor = self._wakeup.descriptor
        if sys.platform == "linux":
            self._epoll = select.epoll()
            # With edge triggering, each write wakes the loop, so the counter of the eventfd never has to be read.
            self._epoll.register(self._wakeup_descriptor, select.EPOLLIN | select.EPOLLET)

    def close(self) -> None:
        """Close the descriptors of the loop."""
        self._wakeup = None  # The eventfd closes itself when its last reference goes.
        self._epoll.close()
        self._readers.clear()
        self._timers.clear()
        self._ready.clear()
        # An abandoned thread may still refer to this loop. So drop the references that may lead from the loop to the
        # services, because the files of a service are only closed when the service is freed.
        self._context = Context()
        with suppress(AttributeError):  # the run has not started
            del self._guest
            self._from_threads.close()

    # --- callbacks

    def add_reader(self, descriptor: int, callback: Callable[..., object], /, *args: Any) -> None:
        """Call a function in each iteration in which a descriptor is readable, or has an error."""
        if descriptor not in self._readers:
            self._watch(descriptor)
        self._readers[descriptor] = (copy_context(), callback, args)

    def remove_reader(self, descriptor: int, /) -> bool:
        """Stop watching a descriptor before it is closed; return whether it was watched."""
        if self._readers.pop(descriptor, None) is None:
            return False
        # A forked child shares the epoll object. If the child unregistered, the parent would get no more events either.
        if os.getpid() == self._pid:
            self._epoll.unregister(descriptor)
        return True

    def call_soon(self, callback: Callable[..., object], /, *args: Any) -> None:
        """Call a function after the tasks that are ready now."""
        self._ready.append((copy_context(), callback, args))

    def call_later(self, delay: float, callback: Callable[..., object], /, *args: Any, context: Context) -> _Timer:
        """Call a function after some seconds."""
        if len(self._timer_heap) > 2 * len(self._timers) + _MAX_CANCELLED:
            # Drop the cancelled timers. A sorted list is a heap.
            self._timer_heap[:] = sorted(entry for entry in self._timer_heap if entry[1] in self._timers)
        number = next(self._timer_numbers)
        self._timers[number] = (context, callback, args)
        heapq.heappush(self._timer_heap, (perf_counter() + delay, number))
        return _Timer(self._timers, number)

    def _watch(self, descriptor: int) -> None:
        if sys.platform == "linux":
            self._epoll.register(descriptor, select.EPOLLIN)

    # --- the run

    @enable_ki_protection
    def start(self, main: Callable[[], Awaitable[object]]) -> bool:
        """Prepare the run of a function. Return False, without having called it, if Trio lacks a private name."""
        # In guest mode, Trio hands each step of its scheduler to the host loop as a callback, a *tick*, which lands in
        # this queue. Normally no tick is ever called: `SteppedGuest` only uses the first one to find the scheduler,
        # and then steps the scheduler directly.
        ticks: SimpleQueue[Callable[[], object]] = SimpleQueue()
        trio.lowlevel.start_guest_run(
            self._run_main, main, run_sync_soon_threadsafe=ticks.put, done_callback=self._outcomes.append
        )
        first_tick = ticks.get()
        try:
            self._guest = SteppedGuest(first_tick)
        except AttributeError:
            # The run has begun and must be finished, so call its ticks one by one, as an ordinary host loop does.
            # `host_loop` is not set, so `_run_main` returns without calling `main`. The caller can then start again
            # with `trio.run`.
            first_tick()
            while not self._outcomes:
                ticks.get()()
            self._outcomes.pop().unwrap()  # This raises if even the empty run has failed.
            return False
        self._token = trio.lowlevel.current_trio_token()
        # If code outside an iteration gives Trio work, as by waking a task, Trio calls `_request_iteration`. `on_close`
        # is for a loop that outlives the run, and must stop watching Trio's descriptor. This loop ends with the run.
        self._guest.report_to(self._request_iteration, on_close=lambda: None)
        # Trio has a pair of sockets to interrupt its own wait, but here it never waits. Closing the pair saves two
        # descriptors per run. That adds up if many threads each have a blocking client, which has a run of its own.
        self._guest.close_wakeup_sockets()
        self._watch(self._guest.descriptor)  # Trio's own epoll object, which is readable when Trio has I/O events
        trio.lowlevel.spawn_system_task(self._stand_in, name=_STAND_IN_NAME)
        trio.lowlevel.spawn_system_task(self._wait_for_end, name="rpcnet end of callbacks")
        host_loop.set(self)
        self._from_threads = ThreadCalls(cast("EventWakeup", self._wakeup), self._call_for_thread)
        set_run_soon(self._from_threads.run_soon)  # rpcnet's threads use this in place of `TrioToken.run_sync_soon`.
        return True

    @enable_ki_protection
    def run(self) -> object:
        """Run the function of :meth:`start`, and return its result."""
        # A signal handler may raise between two iterations, which leaves the run unfinished. Closing the guest abandons
        # such a run, so that the program's exit handlers do not find their thread still inside Trio.
        with closing(self._guest), self._guest.as_current_library():
            while not self._outcomes:
                self._iterate()
        return self._outcomes.pop().unwrap()

    async def _run_main(self, main: Callable[[], Awaitable[object]]) -> object:
        """Be Trio's main task. If :meth:`start` has given up, end without calling ``main``."""
        has_declined = host_loop.get() is not self
        return None if has_declined else await main()

    async def _stand_in(self) -> None:
        """Be the current task of the callbacks. A cancel scope that a callback opens must not wake this task."""
        self._guest.stand_in = trio.lowlevel.current_task()
        # Refusing every abort makes this wait immune to cancellation. Only `_on_end` ends it.
        await trio.lowlevel.wait_task_rescheduled(lambda _: Abort.FAILED)

    async def _wait_for_end(self) -> None:
        """Call :meth:`_on_end` when the main task has ended."""
        try:
            await trio.sleep_forever()
        except trio.Cancelled:  # Trio cancels its system tasks after the main task has ended
            self._on_end()
            raise

    def _on_end(self) -> None:
        """Let the stand-in end, and run the last functions that other threads have queued."""
        if self._guest.stand_in is not None:
            trio.lowlevel.reschedule(self._guest.stand_in)
            self._guest.stand_in = None
        self._from_threads.close()
        self._from_threads.run_waiting()

    def _iterate(self) -> None:
        """Wait, and take the steps that the top of this file lists."""
        ready = self._ready
        heap = self._timer_heap
        # Sleep no longer than until the next timer that is not cancelled, or until Trio's next iteration.
        while heap and heap[0][1] not in self._timers:
            heapq.heappop(heap)
        timer_at = heap[0][0] if heap else math.inf
        seconds = min(timer_at, self._iteration_at) - perf_counter()
        if ready or seconds < 0:
            seconds = 0

        # Wait, and serve the descriptors.
        trio_has_events = False
        for descriptor, _ in self._epoll.poll(seconds, _MAX_EVENTS):
            if descriptor == self._guest.descriptor:
                trio_has_events = True
            elif descriptor == self._wakeup_descriptor:
                self._from_threads.run_waiting()
            elif descriptor in self._readers:  # an earlier callback may have removed it
                self._call(self._readers[descriptor])

        # Run the timers, one iteration of Trio, and the callbacks of `call_soon`.
        now = perf_counter()
        if timer_at <= now:
            self._run_timers(now)
        if trio_has_events or self._iteration_at <= now:
            seconds_to_next_iteration = self._guest.iterate(has_events=trio_has_events)
            if seconds_to_next_iteration is None:
                # That was Trio's last iteration. It has filled `_outcomes`, so `run` returns.
                return
            self._iteration_at = perf_counter() + seconds_to_next_iteration
        if ready:
            for _ in range(len(ready)):  # Callbacks that are added meanwhile wait for the next iteration.
                self._call(ready.popleft())

    def _call(self, callback: _Callback) -> None:
        """Run a callback. If it raises, end the run with that error."""
        context, function, args = callback
        try:
            context.run(function, *args)
        except BaseException as error:  # noqa: BLE001 - Trio cancels all tasks, and then raises it
            self._token.run_sync_soon(Error(error).unwrap)  # `unwrap` raises the error again, this time inside Trio.

    def _call_for_thread(self, function: Callable[[], object]) -> None:
        self._call((self._context, function, ()))

    def _run_timers(self, now: float) -> None:
        """Run the timers that are due. They are collected first, so that a timer which they start has to wait."""
        heap = self._timer_heap
        due = []
        while heap and heap[0][0] <= now:
            due.append(heapq.heappop(heap)[1])
        for number in due:
            if number in self._timers:  # an earlier one may have cancelled it
                self._call(self._timers.pop(number))

    def _request_iteration(self) -> None:
        self._iteration_at = -math.inf
