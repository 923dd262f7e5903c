"""Finds the files on which this process holds a POSIX record lock, as SQLite does on its database.

Closing any descriptor of such a file releases all of these locks, so rpcnet must not open it behind the program's back.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

_CACHE_FOR = 0.01


class RecordLocks:
    """Caches the list of open files briefly, because it costs more than reading a small file."""

    def __init__(self) -> None:
        self._descriptors: dict[tuple[int, int], list[int]] = {}
        self._listed_at = -math.inf

    def is_locked(self, status: os.stat_result) -> bool:
        if time.monotonic() > self._listed_at + _CACHE_FOR:
            self._descriptors, self._listed_at = _descriptors_by_file(), time.monotonic()
        return any(map(_may_hold_lock, self._descriptors.get((status.st_dev, status.st_ino), ())))


def _descriptors_by_file() -> dict[tuple[int, int], list[int]]:
    found = defaultdict(list)
    with suppress(OSError):
        for descriptor in [int(each.name) for each in Path("/dev/fd").iterdir()]:
            with suppress(OSError):
                status = os.fstat(descriptor)
                found[status.st_dev, status.st_ino].append(descriptor)
    return found


def _may_hold_lock(descriptor: int) -> bool:
    """Only Linux lists the locks. Elsewhere, a file that is open for reading and writing counts as a database."""
    with suppress(OSError):
        if sys.platform == "linux":
            return b" POSIX " in Path(f"/proc/self/fdinfo/{descriptor}").read_bytes()
        elif sys.platform != "win32":  # noqa: RET505 - for the type checker
            import fcntl  # noqa: PLC0415 - Windows lacks it

            return bool(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_RDWR)
    return False
