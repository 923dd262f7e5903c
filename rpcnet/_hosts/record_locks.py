"""Finds the files on which this process holds a POSIX record lock, as SQLite does on its database.

When a process closes any descriptor of a file, it loses all its record locks on that file. So if rpcnet read the
program's open database in order to copy it, it would silently unlock that database.

There are two tests, and the second is a fast filter for the first:

* :meth:`RecordLocks.is_locked` asks whether *this* process has locked a file. It lists all open descriptors, which is
  slow, and examines each descriptor of that file.
* ``RecordLocks._may_have_any_lock`` asks whether *any* process has locked an open file. On Linux, that takes one system
  call. Elsewhere, or if that call fails, it falls back to the first test.

A lock that the program takes while its file is being copied is preserved, because :meth:`RecordLocks.close` checks
again. It is only lost if the program takes it between that last check and the ``close`` that follows.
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
"""Seconds for which the list of open files is reused."""
_F_OFD_GETLK = 36
"""Linux's ``fcntl`` command that tests for any lock, even of this process. Builds of Python for old systems lack it."""
_FLOCK = struct.Struct("h62x")
"""Room for Linux's ``struct flock``, which begins with the type. Zeros in the rest mean the whole file."""
_unclosed: deque[int] = deque()
"""Descriptors that rpcnet has opened, and cannot close yet because the program has locked their files meanwhile."""


class RecordLocks:
    """Checks files for locks of this process. It caches the list of open files briefly, because listing is slow."""

    def __init__(self) -> None:
        self._descriptors: dict[tuple[int, int], list[int]] = {}
        """The open descriptors of this process, by device and inode."""
        self._listed_at = -math.inf

    def is_locked(self, status: os.stat_result) -> bool:
        """Return whether this process may hold a lock on the file with this ``stat``."""
        if time.monotonic() > self._listed_at + _CACHE_FOR:
            self._descriptors = _descriptors_by_file()
            self._listed_at = time.monotonic()
        return any(map(_may_hold_own_lock, self._descriptors.get((status.st_dev, status.st_ino), ())))

    def close(self, descriptor: int) -> None:
        """Close a file, or leave that to a later call if another thread has locked it since it was opened."""
        # A new `RecordLocks` lists the descriptors again. The cached list may lack the descriptor with the new lock.
        if self._may_have_any_lock(descriptor) and RecordLocks().is_locked(os.fstat(descriptor)):
            _unclosed.append(descriptor)
        else:
            os.close(descriptor)
        # Try again to close the descriptors that were left open.
        with suppress(IndexError):  # another thread has taken the rest
            for _ in range(len(_unclosed)):
                earlier = _unclosed.popleft()
                if self._may_have_any_lock(earlier):
                    _unclosed.append(earlier)
                else:
                    os.close(earlier)

    def _may_have_any_lock(self, descriptor: int) -> bool:
        """Quickly check whether a file may be locked. On Linux, this is also true for a lock of another process.

        Plain ``F_GETLK`` would not work, because it ignores the locks of the calling process.
        """
        if sys.platform == "linux":
            import fcntl  # noqa: PLC0415 - Windows lacks it

            with suppress(OSError):
                answer = fcntl.fcntl(descriptor, _F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK))
                return _FLOCK.unpack(answer) != (fcntl.F_UNLCK,)
        with suppress(OSError):
            return self.is_locked(os.fstat(descriptor))
        return False


@contextmanager
def open_keeping_locks(path: str) -> Iterator[BinaryIO]:
    """Open a file for reading, and close it in a way that keeps the program's locks."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        with os.fdopen(descriptor, "rb", closefd=False) as file:
            yield file
    finally:
        RecordLocks().close(descriptor)


def _descriptors_by_file() -> dict[tuple[int, int], list[int]]:
    """Return the open descriptors of this process, by the device and the inode of their file."""
    by_file = defaultdict(list)
    with suppress(OSError):
        for descriptor in [int(entry.name) for entry in Path("/dev/fd").iterdir()]:
            with suppress(OSError):
                status = os.fstat(descriptor)
                by_file[status.st_dev, status.st_ino].append(descriptor)
    return by_file


def _may_hold_own_lock(descriptor: int) -> bool:
    """Return whether this process may hold a record lock through a descriptor.

    Only Linux lists the locks. Elsewhere, a file that is open for reading and writing counts as a locked database.
    """
    with suppress(OSError):
        if sys.platform == "linux":
            return b" POSIX " in Path(f"/proc/self/fdinfo/{descriptor}").read_bytes()
        elif sys.platform != "win32":  # noqa: RET505 - for the type checker
            import fcntl  # noqa: PLC0415 - Windows lacks it

            return bool(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_RDWR)
    return False
