"""An event for threads that a signal handler may interrupt."""

from __future__ import annotations

from contextlib import suppress
from queue import Empty, SimpleQueue


class Latch:
    """Like a ``threading.Event`` that is never cleared.

    The event's ``wait`` takes a lock. If a signal handler raises at the wrong moment, the lock stays held, and ``set``
    blocks forever. Here each waiting thread has a queue of its own.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: set[SimpleQueue[None]] = set()

    def is_set(self) -> bool:
        """Return whether :meth:`set` has been called."""
        return self._is_set

    def set(self) -> None:
        """Wake all threads that wait, now or later."""
        self._is_set = True
        for waiter in self._waiters.copy():
            waiter.put(None)

    def wait(self, timeout: float) -> bool:
        """Wait for at most some seconds, and return whether the latch is set."""
        waiter: SimpleQueue[None] = SimpleQueue()
        try:
            self._waiters.add(waiter)
            if not self._is_set:
                with suppress(Empty):
                    waiter.get(timeout=timeout)
        finally:
            self._waiters.discard(waiter)
        return self._is_set
