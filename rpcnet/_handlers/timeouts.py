"""Records the moment at which a handler starts, and enforces the limit that ``@rpc(timeout=)`` sets from then on.

For example, with ``@rpc(timeout=2)``, a call waits 5 s for a thread and then starts. Two seconds later, the node
answers it with ``DeadlineExceeded``, and cancels the handler.

The rules of this file:

* The timeout begins when the handler itself starts: after its middleware, and after any wait for a thread or a batch.
  It then becomes the deadline of the call, unless the caller's deadline is earlier. So nested calls inherit it.
* The caller does not know this deadline, and a thread may never end. So the node answers at the deadline, without
  waiting for the cancelled handler. The handler still counts as running until it has ended.
* If the handler runs in a worker process, that process reports the start to its node, before the handler can block it.
  The node then answers and cancels at the deadline. If the handler goes on, ``kill_after`` ends its process.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any

import trio

from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._net.udp.deadline_timer import DeadlineTimer
from rpcnet._util.context import logged_as
from rpcnet.errors import DeadlineExceeded

from .handlers import Invoke
from .running import RunningCall

_RESOLUTION = 0.01
"""The least seconds between two scans of the running calls.

It is also the tolerance of ``has_expired``: a call that fails this close to its deadline counts as timed out, because a
nested call may report the inherited deadline slightly early.
"""


class HandlerTimeouts:
    """The timeouts of the handlers of one server."""

    def __init__(self) -> None:
        self.tell_node: Callable[[IncomingCall], None] | None = None
        """In a worker process, tells the node that the timeout of a call has begun. None in a node."""

    def open(self, nursery: trio.Nursery, suspended: Collection[RunningCall]) -> None:
        """Begin to watch the calls of a server.

        Args:
            nursery: runs the task of the timer.
            suspended: the calls whose handlers have had to wait, and have not ended yet. The server keeps this
                collection up to date.
        """
        self._nursery = nursery
        self._suspended = suspended
        self._now = trio.lowlevel.current_clock().current_time
        self._timer = DeadlineTimer(lambda: self._due, self._expire)
        self._due = math.inf
        """When the timer fires next."""

    def start(self, call: IncomingCall, timeout: float | None) -> None:
        """Record that the handler of a call starts now."""
        now = self._now()
        call.mark_started(now)
        if timeout is None or call.deadline <= now + timeout:
            return  # There is no timeout, or the caller's deadline comes first.
        call.timeout = timeout
        call.deadline = now + timeout
        if self.tell_node is not None:
            self.tell_node(call)
        self._due = min(self._due, call.deadline)
        # A worker process may report a start after the nursery has ended. `rearm_in` then starts no task.
        self._timer.rearm_in(self._nursery)

    def limited[T](self, invoke: Invoke[T], timeout: float | None) -> Invoke[T]:
        """Return a function that also starts the timeout of an ``async def``, if it has one."""

        def run(call: IncomingCall, arguments: list[object]) -> Any:
            self.start(call, timeout)
            return invoke(call, arguments)

        return invoke if timeout is None else run

    def has_expired(self, call: IncomingCall, answer: object) -> bool:
        """Return whether a call that has a ``timeout``, and is ending, has been cut off by that timeout.

        ``answer`` is the result or the error that the call would otherwise get.
        """
        is_cut = call.is_cancelled or isinstance(answer, DeadlineExceeded)
        return is_cut and self._now() >= call.deadline - _RESOLUTION

    def _expire(self, now: float) -> None:
        """Answer and cancel the calls whose timeout has passed, and set the timer for the next one."""
        due = math.inf
        watched = [running for running in self._suspended if running.call.timeout and not running.call.is_cancelled]
        for running in watched:
            call = running.call
            if call.deadline > now:
                due = min(due, call.deadline)
                continue
            # A node answers the caller now. A worker process only answers its node when the handler has ended.
            is_node = self.tell_node is None
            if is_node:
                call.end_early(timeout_error(running))
            else:
                call.cancel()
        self._due = max(due, now + _RESOLUTION)


def timeout_error(running: RunningCall) -> DeadlineExceeded:
    """Return the answer to a call whose timeout has passed."""
    name = running.handler.definition.full_name
    node = running.context.get(logged_as)  # the name of this node
    return DeadlineExceeded(f"{name} did not end within its limit, @rpc(timeout={running.call.timeout:g}) (on {node})")
