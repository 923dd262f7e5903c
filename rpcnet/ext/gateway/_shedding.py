"""Refuses the requests whose clients would give up before the answer, although they have named no deadline.

A node sheds load by the deadlines of its calls. But most HTTP clients only disconnect when their time is up. Without
this file, an overloaded node would start each call just before that, and answer none in time.

The rules of this file:

* The patience of a method's clients is the time after which they have recently disconnected. It only decides which
  requests are refused at once. It is no deadline, so a call that has started is never cut short.
* There is no patience unless most of the latest requests that waited so long were given up. A client that leaves
  sooner than the method can answer at all does not count.
* A request is refused only with evidence of a queue, by the same rules as at a node: see ``ConcurrencyLimit``.
* The patience is forgotten soon after the last refusal or disconnect.
"""

from __future__ import annotations

import math
import statistics
from collections import deque

from rpcnet._core.calls.concurrency_limit import ConcurrencyLimit

_MIN_DISCONNECTS, _RECENT = 3, 16
_FORGET_AFTER = 5.0
_CLEARLY_LONGER = 1.2
_SHORT, _ONE_IN = 0.05, 8
"""Of the calls that take less than so many seconds, only some are recorded, because that takes time too."""


class Shedder:
    """The requests for one method without streams."""

    def __init__(self) -> None:
        self._limit = ConcurrencyLimit()
        self._answers: deque[float] = deque(maxlen=_RECENT)
        """The seconds that the latest answers took."""
        self._waits: deque[float] = deque(maxlen=_RECENT)
        """The seconds after which clients left; infinity for each that stayed clearly longer, until its answer."""
        self._shortest_stay = math.inf
        self._patience = math.inf
        self._forget_at = -math.inf
        self._short_calls = 0

    def refuses(self, now: float) -> bool:
        """Return whether a new request without a deadline would be answered too late."""
        if now > self._forget_at or self._patience == math.inf or self._limit.refusal(self._patience, now) is None:
            return False
        self._forget_at = now + _FORGET_AFTER + 2 * self._patience
        return True

    def begin(self) -> int:
        """Count a call until :meth:`end`, and return how many are ahead of it."""
        self._limit.running += 1
        return self._limit.running - 1

    def end(self) -> None:
        """Stop counting a call, however it has ended."""
        self._limit.running -= 1

    def on_answer(self, ahead: int, seconds: float, now: float) -> None:
        """Record a call that has ended with a result."""
        if seconds < _SHORT:
            self._short_calls += 1
            if self._short_calls % _ONE_IN != 1:
                return
        self._limit.record(ahead, seconds, now, work=seconds)
        self._answers.append(seconds)
        if seconds > self._shortest_stay and now <= self._forget_at:
            self._add_wait(math.inf)

    def on_disconnect(self, ahead: int, seconds: float, now: float) -> None:
        """Record a call whose client has left."""
        if seconds < min(self._answers, default=0.0):
            return
        self._limit.record(ahead, seconds, now, work=seconds, is_late=True)
        if now > self._forget_at:
            self._waits.clear()
        self._forget_at = now + _FORGET_AFTER + 2 * seconds
        self._add_wait(seconds)

    def _add_wait(self, seconds: float) -> None:
        self._waits.append(seconds)
        disconnects = [wait for wait in self._waits if wait != math.inf]
        self._shortest_stay = _CLEARLY_LONGER * statistics.median(disconnects or [math.inf])
        self._patience = statistics.median_low(self._waits) if len(disconnects) >= _MIN_DISCONNECTS else math.inf
