"""Shows on the terminal how far a transfer of mirrored files has got."""

from __future__ import annotations

import contextlib
import math
import sys
import threading
import time
from typing import Self

_SHOWN_AFTER = 1.0
_INTERVAL = 0.2


class Progress:
    """Counts the bytes of several threads. It shows nothing for a short transfer, and removes its line at the end."""

    def __init__(self, activity: str, *, is_wanted: bool = True) -> None:
        self._activity = activity
        self._lock = threading.Lock()
        self._done = self._total = 0
        self._next_at = time.monotonic() + _SHOWN_AFTER if is_wanted else math.inf
        self._is_shown = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_shown:
            self._show("")

    def expect(self, size: int) -> None:
        with self._lock:
            self._total += size

    def count(self, size: int) -> None:
        with self._lock:
            self._done += size
            if (now := time.monotonic()) >= self._next_at:
                self._next_at = now + _INTERVAL
                self._show(f"{self._activity}: {self._done / 1e6:,.1f} of {self._total / 1e6:,.1f} MB")

    def _show(self, text: str) -> None:
        with contextlib.suppress(OSError, ValueError, AttributeError):  # it is closed, or None
            if sys.stderr.isatty():
                self._is_shown = True
                sys.stderr.write(f"\r{text}\x1b[K")
                sys.stderr.flush()
