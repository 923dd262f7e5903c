"""The right to take calls from the queue. Its holder, the *leader*, is one Trio task or one group of asyncio tasks.

A server has one queue of incoming calls, and at most one leader, which starts their handlers; ``dispatch.py`` explains
the pattern. The *pump* (``pump.py``) reads the port and sends the answers. The leader may take over the pump's *reading
role*, and read the port itself. The *shedder* (``shedding.py``) refuses calls when the node is overloaded.
"""

from __future__ import annotations

from collections import deque

from rpcnet._net.rpc.incoming_call import IncomingCall

from .active_calls import ActiveCalls
from .pump import Pump


class Lead:
    """Who takes calls from the queue. The leader also flushes the answers, and may read the port.

    Args:
        pump: reads and flushes the port.
        waiting: the queue.
        calls: the calls that have left the queue.
    """

    def __init__(self, pump: Pump, waiting: deque[IncomingCall], calls: ActiveCalls) -> None:
        self.pump = pump
        self.waiting = waiting
        self._calls = calls
        self.is_taken = False
        """Whether there is a leader, or a task has been woken to become the leader."""
        self.reads = False
        """Whether the leader has the reading role: it waits for the port's input, and the pump does not."""

    def take(self) -> bool:
        """Become the leader if there is none, and a waiting call can start. Return whether that has happened."""
        if self.is_taken or not self.waiting or self._calls.room <= 0:  # `room`: how many more handlers may run
            return False
        self.is_taken = True
        return True

    def give_up(self) -> None:
        """Stop leading: the pump reads and flushes on its own."""
        self.is_taken = False
        self.release_port()

    def release_port(self) -> None:
        """Send what was written, and let the pump read on its own."""
        self.pump.finish()
        if self.reads:
            self.reads = False
            self.pump.release_reading()

    def review(self) -> None:
        """Let the shedder refuse the waiting calls that would miss their deadline, and send those answers.

        This does nothing until the shedder's next review of the queue is due.
        """
        now = self._calls.now()
        shedder = self._calls.shedder
        if now >= shedder.loop.review_at:
            shedder.on_behind(now)
            self.release_port()
