"""Load shedding: an overloaded node refuses some calls early, instead of answering all of them too late.

Calls wait in the port's queue for one of two resources. They wait for the *event loop* while the node is busy starting
earlier calls. They wait for a *slot* while ``max_running_handlers`` handlers are suspended, which means that they have
started and are waiting for something. The node is then *full*.

For example, each call takes 0.1 s of the event loop, and 30 calls are queued. A new call with 1 s until its deadline
would wait 3 s, so it is refused. A *review* is such a check of all waiting calls.

The *dispatchers* are the tasks that take calls from the queue and start them, and ``ActiveCalls`` (``active_calls.py``)
keeps track of the running handlers. They tell :class:`Shedder` about the queue:

* ``fall_behind``: calls have begun to wait for the event loop. ``on_behind`` follows whenever a review is due.
* ``on_full``: calls wait for a slot.
* ``on_empty``: both kinds of waiting are over.

The rules of this file:

* ``max_waiting_calls`` only applies while the node is full, and only a full node starts to enforce ``queue_timeout``.
  A burst that the node can start immediately is not an overload, whatever its length.
* Calls that would miss their deadline are refused. A ``QueuePolicy`` predicts the wait for a slot or for the event
  loop. A ``ConcurrencyLimit`` predicts how much the running calls of a method would slow a new call down inside its
  handler. ``threads/limiter.py`` does the same for threads.
* Nothing is measured until a call with a deadline arrives.
* Built-in services do not wait: health checks and clients that look for other nodes need an answer from a full node.
* A rejected call never ran, and its caller is notified immediately, so that it can use another node in time.
* If too many calls wait, the newest is rejected, because the others have already waited. Before that, calls at the head
  of the queue are dropped if their callers have cancelled them.
"""

from __future__ import annotations

import contextvars
import math
from collections.abc import Callable, Container, Iterable

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.calls.concurrency_limit import ConcurrencyLimit
from rpcnet._core.calls.queue_policy import QueuePolicy
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.definitions import MethodDefinition
from rpcnet.config import RpcConfig
from rpcnet.errors import ResourceExhausted, StatusError, Unavailable

DEFAULT_QUEUE_TIMEOUT = 30.0
"""Seconds that a call waits for a thread or a process that may never come, unless ``queue_timeout`` is set."""
DRAINING = "the node is draining"
"""The message with which a node that is about to stop refuses a call."""


def overloaded(call: IncomingCall, message: str) -> StatusError:
    """Return the error that refuses a call from inside its middleware, for example for lack of a thread.

    The error is ``Unavailable`` if the message is ``DRAINING``, and otherwise ``ResourceExhausted``.

    The error is remembered in the call, as its ``final_error``. Only that very object tells the caller that the call
    never ran, so a handler cannot make this claim by raising a similar error.
    """
    kind = Unavailable if message is DRAINING else ResourceExhausted
    call.final_error = error = kind(message, never_ran=True)
    return error


def no_thread(call: IncomingCall, error: BaseException) -> StatusError:
    """Return the error that refuses a call because its thread could not be started."""
    return overloaded(call, f"the node is full: the operating system refuses another thread ({error})")


def too_late(resource: str, wait: float, time_left: float) -> str:
    """Return the message for a call that would wait too long."""
    return f"the node is overloaded: the call would wait {wait:.2f} s for {resource}, and has {time_left:.2f} s left"


def too_slow(method: str, running: int, expected: float, time_left: float) -> str:
    """Return the message for a call that would be slowed down too much by the others of its method."""
    return (
        f"the node is overloaded: beside {running} running calls of {method}, the call would take {expected:.2f} s, "
        f"and has {time_left:.2f} s left"
    )


class Shedder:
    """Keeps the queue of a node short.

    Args:
        nursery: runs the timeout for waiting calls.
        queue: the waiting calls.
        config: limits.
        refuse: answers a call with an error.
        drop: ends a call that its caller has cancelled.
        is_exempt: returns whether a call need not wait in the queue, because its service is built in.
        let_pass: starts such a call immediately.
        running: returns the method number and the start of each suspended handler.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        queue: CallQueue,
        config: RpcConfig,
        *,
        refuse: Callable[[IncomingCall, ResourceExhausted], None],
        drop: Callable[[IncomingCall], None],
        is_exempt: Callable[[IncomingCall], bool],
        let_pass: Callable[[IncomingCall], None],
        running: Callable[[], Iterable[tuple[int, float]]],
    ) -> None:
        self._nursery = nursery
        self._queue = queue
        self._max_waiting = config.max_waiting_calls
        self._timeout = math.inf if config.queue_timeout is None else config.queue_timeout
        self._refuse = refuse
        self._drop = drop
        self._is_exempt = is_exempt
        self._run_now = let_pass
        self._is_watching = False
        """Whether the task of :meth:`_watch` runs."""
        self._running = running
        self._max_running = config.max_running_handlers
        self._refuses_late = config.refuse_late_calls
        self.loop = QueuePolicy(1)
        """Predicts the wait for the event loop, which serves one call at a time. ``ActiveCalls`` reports to it for how
        long each call has occupied the loop."""
        self.slots = QueuePolicy(self._max_running)
        """Predicts the wait for a slot. ``ActiveCalls`` reports to it for how long each handler has been suspended."""
        self.limits: dict[int, ConcurrencyLimit] = {}
        """The limits of the unary ``async def`` methods that have had a call with a deadline, by number."""
        self.services_with_lines: Container[str] = ()
        """The services whose calls only wait for calls with the same key, so that their methods get no limit."""
        self.has_seen_deadline = False
        """Whether a call with a deadline has arrived. Until then, the handlers are not measured. ``ActiveCalls`` sets
        this, also when a drain with a time limit begins."""
        self.is_behind = False
        """Whether calls have had to wait since the queue was last empty.

        :meth:`fall_behind` and :meth:`on_full` set it, and :meth:`on_empty` clears it. While it is set, the dispatchers
        call :meth:`on_behind` from time to time, before they start further calls.
        """

    def check_limit(self, call: IncomingCall, method: MethodDefinition, now: float) -> None:
        """Check that the running calls of an ``async def`` would not slow a new call down beyond its deadline.

        This is the last check before the call's handler starts.

        Raises:
            ResourceExhausted: the call would be late.
        """
        limit = self.limits.get(call.number)
        if limit is None:  # the method's first call with a deadline, so start measuring
            if self._refuses_late and method.service_name not in self.services_with_lines:
                self.limits[call.number] = ConcurrencyLimit()
        # `refusal` returns the seconds that the call would take if it must be refused, and otherwise None.
        elif limit.running and (expected := limit.refusal(call.deadline - now, now)) is not None:
            self._queue.shed += 1
            raise ResourceExhausted(too_slow(method.full_name, limit.running, expected, call.deadline - now))

    def fall_behind(self) -> None:
        """Record that calls have to wait for the event loop, until :meth:`on_empty`."""
        self.is_behind = True

    def on_behind(self, now: float) -> None:
        """Check the queue while calls wait for the event loop. The caller has checked ``loop.review_at``."""
        self._admit_new(now)
        self._review(self.loop, (), "the event loop", now)

    def on_empty(self, now: float) -> None:
        """Record that no call waits."""
        self.is_behind = False
        self.loop.on_empty(now)
        self.slots.on_empty(now, self._max_running)  # The second argument says how many slots count as free.

    def _review(self, policy: QueuePolicy, running: Iterable[tuple[int, float]], resource: str, now: float) -> None:
        """Refuse the waiting calls that, according to a policy, would get a resource too late.

        ``running`` has the method number and the start of each call that occupies the resource now. ``resource`` is its
        name for the error message.
        """
        waiting = self._queue.waiting
        # `late` maps each call that should be refused to the seconds that it would still have to wait.
        late = policy.review([call for call in waiting if call.deadline > now and not call.is_cancelled], running, now)
        if late and self._refuses_late:
            kept = [call for call in waiting if call not in late]
            waiting.clear()  # The deque is changed in place, because the dispatchers refer to it too.
            waiting.extend(kept)
            for call, wait in late.items():
                self._shed_call(call, too_late(resource, wait, call.deadline - now))

    def on_full(self) -> None:
        """Check the queue; called while no handler can be started."""
        waiting = self._queue.waiting
        now = trio.current_time()
        self._admit_new(now)
        self.is_behind = True
        if self.has_seen_deadline and now >= self.slots.review_at:  # Each review sets the time of the next one.
            self._review(self.slots, self._running(), "a handler to end (max_running_handlers)", now)
        # Enforce `max_waiting_calls`: first drop cancelled calls at the head, and then refuse the newest calls.
        while len(waiting) > self._max_waiting and waiting[0].is_cancelled:
            self._drop(waiting.popleft())
        while len(waiting) > self._max_waiting:
            self._shed_call(
                waiting.pop(), f"the node is full: {self._max_waiting} calls wait already (max_waiting_calls)"
            )
        if waiting and not self._is_watching and self._timeout != math.inf:
            self._is_watching = True
            # The task serves all calls, so it starts in an empty context instead of a copy of the current one.
            contextvars.Context().run(self._nursery.start_soon, self._watch)

    def _admit_new(self, now: float) -> None:
        """Run the new calls that need not wait, and record when the other new calls began to wait."""
        waiting = self._queue.waiting
        new = list[IncomingCall]()  # the new calls are at the end of the queue, and have no `waits_since` yet
        while waiting and waiting[-1].waits_since is None:
            new.append(waiting.pop())
        for call in reversed(new):
            if self._is_exempt(call):
                self._run_now(call)
            else:
                call.mark_queued(now)
                waiting.append(call)

    def _shed_call(self, call: IncomingCall, why: str) -> None:
        """Refuse a call because of overload, or only drop it if its caller has cancelled it."""
        if call.is_cancelled:
            self._drop(call)
            return
        self._queue.shed += 1
        self._refuse(call, ResourceExhausted(why, never_ran=True))

    @enable_ki_protection
    async def _watch(self) -> None:
        """Reject calls that have waited too long, as long as any are waiting."""
        waiting = self._queue.waiting
        try:
            while waiting:
                since = waiting[0].waits_since  # None if `_admit_new` has not seen the oldest call yet.
                left = self._timeout if since is None else since + self._timeout - trio.current_time()
                if left > 0:
                    await trio.sleep(left)
                else:
                    why = f"the node is full: no handler ended within {self._timeout:g} s (queue_timeout)"
                    self._shed_call(waiting.popleft(), why)
        finally:
            self._is_watching = False
