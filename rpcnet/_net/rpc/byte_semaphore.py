"""Limits the bytes that several tasks use at the same time, first come, first served.

A ``ClientSession`` uses this to keep its large requests within the ``max_request_bytes`` that the server has announced.
"""

from __future__ import annotations

from collections import deque

import trio


class ByteSemaphore:
    """A semaphore that counts bytes.

    Args:
        size: the capacity; a larger request is granted only while nothing else is taken.
    """

    def __init__(self, size: int) -> None:
        self.size: int = size
        self._taken = 0
        self._waiting: deque[tuple[int, trio.Event]] = deque()
        self._is_limited = True

    async def take(self, amount: int) -> None:
        """Take bytes, waiting in turn until enough are free. A checkpoint only if it waits."""
        if not self._waiting and self._fits(amount):
            self._taken += amount
            return
        granted = trio.Event()
        entry = (amount, granted)
        self._waiting.append(entry)
        try:
            await granted.wait()
        except BaseException:
            if granted.is_set():  # The bytes were granted just before the cancellation.
                self.release(amount)
            else:
                self._waiting.remove(entry)
                self._serve()
            raise

    def release(self, amount: int) -> None:
        self._taken -= amount
        self._serve()

    def lift_limit(self) -> None:
        """Grant every request from now on. When the connection has ended, this lets the waiting calls fail."""
        self._is_limited = False
        self._serve()

    def _fits(self, amount: int) -> bool:
        return not self._is_limited or self._taken == 0 or self._taken + amount <= self.size

    def _serve(self) -> None:
        """Grant the waiting requests in their order, until one does not fit."""
        while self._waiting and self._fits(self._waiting[0][0]):
            amount, event = self._waiting.popleft()
            self._taken += amount
            event.set()
