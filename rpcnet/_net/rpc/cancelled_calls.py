"""Cancelled calls whose handlers are still cleaning up, and the tasks that wait for them.

A cancelled call normally returns immediately, while its handler may still run its ``finally`` blocks on the server.
The tasks of ``_clients/nursery.py`` must not end before that has happened. Such a task opens a :class:`Cleanup`, and
later awaits it. Each ``ClientSession`` records the cancelled calls of these tasks in :class:`CancelledCalls`.

The rules of this file:

* Cancelling a call never waits. Only a task that has opened a :class:`Cleanup` learns when the handlers of its
  cancelled calls have ended, and it waits for them only up to a timeout.
* For a small call, which shares a stream (a lane) with other calls, the server reports the end of the handler with an
  ERROR frame. For a streaming call, the server ends the call's stream.
* Large unary calls are not waited for. Cancelling such a call stops its stream, so the stream ends immediately and says
  nothing about the handler.
"""

from __future__ import annotations

from contextvars import ContextVar

import trio


class CancelledCalls:
    """The cancelled calls, or streams, of one connection whose handlers are being waited for."""

    __slots__ = ("_ends",)

    def __init__(self) -> None:
        self._ends: dict[int, trio.Event] = {}

    def add(self, call_id: int) -> bool:
        """Record that the current task has cancelled a call; return whether a task waits for its handler."""
        cleanup = _cleanup.get()
        if cleanup is None:
            return False
        end = self._ends[call_id] = trio.Event()
        cleanup.left.append((self, call_id, end))
        return True

    def has_ended(self, call_id: int) -> None:
        """Record that the server has ended a cancelled call."""
        end = self._ends.pop(call_id, None)
        if end is not None:
            end.set()

    def end_all(self) -> None:
        """Stop waiting for all handlers, because the connection has ended."""
        for call_id in list(self._ends):
            self.has_ended(call_id)


class Cleanup:
    """The cancelled calls of one task.

    Args:
        timeout: seconds that their handlers have to end.
    """

    __slots__ = ("_timeout", "left")

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self.left: list[tuple[CancelledCalls, int, trio.Event]] = []
        """For each call that the task has cancelled: the record of its connection, its id, and the event of its end."""

    def open(self) -> None:
        """Track the calls that the current task and its children cancel from now on."""
        _cleanup.set(self)

    async def wait(self) -> None:
        """Wait until the handlers of all cancelled calls have ended, up to the timeout and even if cancelled."""
        with trio.move_on_after(self._timeout, shield=True):
            for _, _, end in self.left:
                await end.wait()
        # After a timeout, the connections would otherwise keep the records of handlers that have not ended.
        for calls, call_id, _ in self.left:
            calls.has_ended(call_id)


_cleanup: ContextVar[Cleanup | None] = ContextVar("rpcnet cleanup", default=None)
