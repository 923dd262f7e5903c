"""Finds the files on which this process holds a POSIX record lock, as SQLite does on its database.

Closing any descriptor of such a file releases all of these locks, so rpcnet must not open it behind the program's back.
"""

from __future__ import annotations

import math
import os
import struct
import sys
import time
from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

_CACHE_FOR = 0.01
_F_OFD_GETLK = 36
"""Builds of Python for old systems lack this constant of Linux."""
_FLOCK = struct.Struct("h62x")
"""Room for Linux's ``struct flock``, which begins with the type. Zeros in the rest mean the whole file."""
_unclosed: deque[int] = deque()


class RecordLocks:
    """Caches the list of open files briefly, because it costs more than reading a small file."""

    def __init__(self) -> None:
        self._descriptors: dict[tuple[int, int], list[int]] = {}
        self._listed_at = -math.inf

    def is_locked(self, status: os.stat_result) -> bool:
        if time.monotonic() > self._listed_at + _CACHE_FOR:
            self._descriptors, self._listed_at = _descriptors_by_file(), time.monotonic()
        return any(map(_may_hold_lock, self._descriptors.get((status.st_dev, status.st_ino), ())))

    def close(self, descriptor: int) -> None:
        """Close a file, or leave that to a later call if another thread has locked it since it was opened."""
        if self._may_be_locked(descriptor) and RecordLocks().is_locked(os.fstat(descriptor)):  # with a fresh list
            _unclosed.append(descriptor)
        else:
            os.close(descriptor)
        with suppress(IndexError):  # another thread has taken the rest
            for _ in range(len(_unclosed)):
                if self._may_be_locked(each := _unclosed.popleft()):
                    _unclosed.append(each)
                else:
                    os.close(each)

    def _may_be_locked(self, descriptor: int) -> bool:
        """Linux tells with one call whether any process has a lock. Plain ``F_GETLK`` would ignore this one."""
        if sys.platform == "linux":
            import fcntl  # noqa: PLC0415 - Windows lacks it

            with suppress(OSError):
                found = fcntl.fcntl(descriptor, _F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK))
                return _FLOCK.unpack(found) != (fcntl.F_UNLCK,)
        with suppress(OSError):
            return self.is_locked(os.fstat(descriptor))
        return False


@contextmanager
def open_keeping_locks(path: str) -> Iterator[BinaryIO]:
    """Open a file for reading."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        with os.fdopen(descriptor, "rb", closefd=False) as file:
            yield file
    finally:
        RecordLocks().close(descriptor)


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
