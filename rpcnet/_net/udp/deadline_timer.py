"""A timer for a state machine that knows when it next has something to do.

One task sleeps in a cancel scope until that time. When the time changes, the owner calls ``rearm``, which only moves
the scope's deadline, without waking the task.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from contextvars import Context

import trio
from trio.lowlevel import enable_ki_protection

_NEVER = float("inf")
_SLACK = 0.0005  # Seconds; see `rearm`.


class DeadlineTimer:
    """Calls ``fire(now)`` whenever ``due()`` says so, without polling.

    Args:
        due: returns when to call ``fire``, in Trio time; None for never.
        fire: the function to call; it must not await.
    """

    def __init__(self, due: Callable[[], float | None], fire: Callable[[float], None]) -> None:
        self._due = due
        self._fire = fire
        self._scope: trio.CancelScope | None = None
        self._has_task = False
        self.at: float = _NEVER
        """When the timer will fire, in Trio time."""

    def rearm(self) -> None:
        """Read the due time again; call this after anything that may have changed it.

        If the new time is within half a millisecond of the old time, the timer stays as it is. Otherwise it is moved,
        even to a later time, because a needless wake-up costs more than moving it.
        """
        at = self._due()
        if at is None:
            return
        if abs(at - self.at) > _SLACK:
            self.at = at
            if self._scope is not None:
                self._scope.deadline = at

    def rearm_in(self, nursery: trio.Nursery) -> None:
        """Call :meth:`rearm`, and the first time start a task for :meth:`run`. So an unused timer needs no task."""
        if not self._has_task:
            self._has_task = True
            with suppress(RuntimeError):  # the nursery has ended, and its timers with it
                Context().run(nursery.start_soon, self.run)
        self.rearm()

    @enable_ki_protection
    async def run(self) -> None:
        """Serve until cancelled."""
        while True:
            at = self._due()
            self.at = _NEVER if at is None else at
            with trio.CancelScope(deadline=self.at) as self._scope:
                await trio.sleep_forever()
            self._scope = None
            self.at = _NEVER
            self._fire(trio.current_time())
