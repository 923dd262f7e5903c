"""Lets the asyncio loop wait for Trio's sockets and timers, on Linux.

In its normal guest mode, Trio waits for I/O in a thread. That thread has to be woken, and has to wake the loop in turn,
whenever asyncio gives Trio work. Here, the loop watches Trio's epoll descriptor itself. When that is readable, or
a timer is due, the loop runs one *iteration* of Trio's scheduler.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextvars import Context

from rpcnet._util.trio_internals import SteppedGuest

_RESOLUTION = 0.001
"""Seconds that loops can tell apart; uvloop does not wait at all for less."""


class GuestDriver:
    """Runs the iterations of Trio, the *guest*, in the callbacks of an asyncio loop."""

    _guest: SteppedGuest
    """Gives access to the internals of Trio's run: its epoll descriptor, and single iterations."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._context = Context()
        self._timer: asyncio.TimerHandle | None = None
        self._at = math.inf
        """When the timer fires, in the time of the loop."""
        self._is_scheduled = False
        """Whether an iteration is waiting in the loop's queue of callbacks, or is running."""
        self._is_declined = False
        """Whether taking over has proved impossible, so that Trio waits in its thread as usual."""

    def take_over(self, tick: Callable[[], object]) -> None:
        """Accept the callback for Trio's first iteration, and run all iterations from then on.

        Trio calls this as its ``run_sync_soon_not_threadsafe``. If taking over is not possible, this only schedules
        ``tick``, as the normal guest mode expects.
        """
        try:
            if not self._is_declined:
                self._guest = SteppedGuest(tick)
                self._loop.add_reader(self._guest.descriptor, self._schedule)
                self._guest.report_to(self._schedule, self._close)  # called when Trio has new work, and when it ends
                self._schedule()
                return
        except AttributeError, NotImplementedError:  # no epoll, another Trio, or a loop without readers
            self._is_declined = True
        self._loop.call_soon(tick)

    def _schedule(self) -> None:
        """Let the loop run an iteration soon, unless one is on its way."""
        if not self._is_scheduled and not self._loop.is_closed():
            self._is_scheduled = True
            self._loop.call_soon(self._iterate, context=self._context)

    def _iterate(self) -> None:
        """Run one iteration, and arrange for the next.

        ``_is_scheduled`` stays set during the iteration, so that work which the iteration causes schedules no second
        iteration. The result of ``guest.iterate()`` already says whether such work is waiting.
        """
        seconds = self._guest.iterate()  # the time until Trio needs its next iteration; None if the run has ended
        if seconds is None:
            return
        self._is_scheduled = False
        if seconds <= 0:
            self._schedule()
            return
        at = self._loop.time() + max(seconds, _RESOLUTION)
        # Only replace the timer with a clearly earlier one. A timer that fires too early just causes an idle iteration.
        if at < self._at - _RESOLUTION / 2:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(at, self._on_timer)
            self._at = at

    def _on_timer(self) -> None:
        self._at = math.inf
        self._timer = None
        self._schedule()

    def _close(self) -> None:
        self._loop.remove_reader(self._guest.descriptor)
        if self._timer is not None:
            self._timer.cancel()
