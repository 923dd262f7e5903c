"""Detects the handlers that block the event loop, and logs their names.

The rules of this file:

* The code that runs handlers measures each of their *steps*, which is the code between two suspensions. A step that
  takes longer than the limit is reported.
* A thread that holds the GIL stops the loop too. No step shows that, but the node's timers fire late. So if no step
  explains a late timer, the log names the methods that have been running in threads meanwhile.
* At most one line per method and minute is logged. ``on_blocked`` is still called for every long step.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence

import attrs

from .step_queue import StepQueue

log = logging.getLogger("rpcnet.rpc")
_QUIET_FOR = 60.0
"""Seconds for which a warning is not repeated."""
_USE_A_THREAD = "%s blocked the event loop for %.2f s%s; a plain def runs in a thread"
_USE_PROCESSES = (
    "%s ran in a thread while the event loop stood still for %.2f s%s; if it holds the GIL that long, the node may be "
    "declared failed: serve it in worker processes, with `rpcnet run --workers N` or rpcnet.ProcessPool"
)


@attrs.define(eq=False)
class LoopWatch:
    """Detects handlers that block the event loop."""

    limit: float
    """Seconds above which a step is too long."""
    clock: Callable[[], float] = time.perf_counter
    """A clock that is fast to read."""
    on_blocked: Callable[[float, str], None] | None = None
    """Called for each step that is too long, with its seconds and the name of its method."""
    in_threads: Callable[[float], Sequence[str]] = lambda _: ()
    """Returns the methods that have had a thread since a time."""
    step_queue: StepQueue = attrs.field(factory=StepQueue)
    """Makes the node read its port between the long steps of handlers; see ``step_queue.py``."""
    _blocked_at: float = -math.inf
    """When a step that was too long has last ended."""
    _reported: dict[str, float] = attrs.field(factory=dict)
    """When each warning was last logged."""
    _unreported: dict[str, int] = attrs.field(factory=dict)
    """How often each warning has been left out since then."""

    def on_step(self, name: str, begun: float) -> None:
        """Check a step that has just ended. ``name`` is its method, and ``begun`` its start, on ``clock``."""
        now = self.clock()
        if now - begun > self.limit:
            self._report(name, now - begun, now)

    def on_late_timer(self, due: float) -> None:
        """Check a timer that has fired. If it is late, and no step explains that, blame the methods in threads."""
        now = self.clock()
        is_unexplained = now - due > self.limit and self._blocked_at < due
        if is_unexplained and (methods := self.in_threads(due)):
            self._log(_USE_PROCESSES, " or ".join(methods), now - due, now, key=_USE_PROCESSES)

    def _report(self, method: str, seconds: float, now: float) -> None:
        self._blocked_at = now
        if self.on_blocked is not None:
            self.on_blocked(seconds, method)
        # A plain def can take the GIL during the step that starts its thread. It needs different advice.
        is_thread = method in self.in_threads(now - seconds)
        self._log(_USE_PROCESSES if is_thread else _USE_A_THREAD, method, seconds, now, key=method)

    def _log(self, text: str, method: str, seconds: float, now: float, *, key: str) -> None:
        """Log a warning, or only count it if a warning with the same ``key`` was logged lately."""
        if now - self._reported.get(key, -math.inf) < _QUIET_FOR:
            self._unreported[key] = self._unreported.get(key, 0) + 1
            return
        self._reported[key] = now
        more = self._unreported.pop(key, 0)
        again = f", and {more} more times since the last warning" if more else ""
        fields = {"method": method, "seconds": seconds}
        log.warning(text, method, seconds, again, extra=fields)
