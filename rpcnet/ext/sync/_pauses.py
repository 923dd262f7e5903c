"""A clock that stands still while its program does.

``start_workers`` runs a node and its client in the same program, each in a ``trio.run`` of its own, called a *run*.
After Ctrl-Z, a debugger's stop or a long call that holds the GIL, all their timers would expire together. Each would
take the other for dead, and lose the responses that wait in its socket.

This clock leaves such *pauses* out. If 60 s pass between two readings, it only advances by ``_TICK``.
"""

from __future__ import annotations

from time import perf_counter

import trio

_TICK = 0.25
"""The longest sleep of the run, in seconds. So a much longer gap between two readings of the clock cannot be idleness,
and must be a pause. The clock advances by this much for each pause."""
_SHORTEST_PAUSE = 1.0
"""A gap of at least this many seconds between two readings counts as a pause."""


class PausingClock(trio.abc.Clock):
    """The clock of one run, without the pauses between its readings."""

    def __init__(self) -> None:
        self._reading = perf_counter(), 0.0
        """The real time of the last reading, and the total seconds of pauses until then.

        They are one tuple, so that other threads read both atomically.
        """

    def start_clock(self) -> None:
        """Do nothing."""

    def current_time(self) -> float:
        """Return the time. Only for the thread of the run."""
        before, paused = self._reading
        now = perf_counter()
        if now - before >= _SHORTEST_PAUSE:
            paused += now - before - _TICK
        self._reading = now, paused
        return now - paused

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return for how many seconds the run may sleep."""
        return min(deadline - self.current_time(), _TICK)

    def paused(self) -> float:
        """Return the seconds that were left out so far, including a pause that the run has not noticed yet.

        Any thread may call this.
        """
        before, paused = self._reading
        now = perf_counter()
        return paused if now - before < _SHORTEST_PAUSE else paused + now - before - _TICK
