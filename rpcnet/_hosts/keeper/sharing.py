"""Proves that a host has the script's own directories, and not merely others with the same paths.

The *script* is the user's program, and a *host* is another machine that runs its tasks, perhaps on the same network
file system.

Equal contents would prove nothing, and machines from one disk image even have equal inodes. So the script touches each
directory (:func:`touch`), the host reports what it sees (:func:`look`), and the script checks that the host has seen
the new change time (:func:`proved`). The *identity* of a directory is its inode and its change time. Only the clock of
the file system takes part, and no file appears in the project.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

_LOOK_TIMEOUT = 10.0


def _identity(directory: str) -> tuple[int, int]:
    descriptor = os.open(f"{directory}/.", os.O_RDONLY)  # unlike stat, this makes NFS ask its server
    try:
        status = os.fstat(descriptor)
    finally:
        os.close(descriptor)
    return status.st_ino, status.st_ctime_ns


def _touch(directory: str) -> None:
    if sys.platform == "win32":
        raise NotImplementedError
    # A read-only directory cannot be touched. If the host only has an exact clone of it, that is just as good.
    if os.access(directory, os.W_OK):
        try:
            # Setting the same owner updates the change time, but keeps the modification time, which `make` compares.
            os.chown(directory, Path(directory).stat().st_uid, -1)
        except OSError:
            os.utime(directory)


def touch(directories: Iterable[str]) -> dict[str, tuple[int, int]]:
    """In the script: change the times of some directories, and return their identities."""
    identities = {}
    for directory in directories:
        with contextlib.suppress(OSError):
            _identity(directory)  # This raises if the path is a file, which must not be touched.
            _touch(directory)
            identities[directory] = _identity(directory)
    return identities


def look(directories: Iterable[str]) -> dict[str, tuple[int, int]]:
    """On a host: return the identities of those directories that it has, even if a file system hangs."""
    identities = {}

    def look_at_all() -> None:
        for directory in directories:
            with contextlib.suppress(OSError):
                identities[directory] = _identity(directory)

    thread = threading.Thread(target=look_at_all, daemon=True)
    thread.start()
    thread.join(_LOOK_TIMEOUT)
    return identities.copy()


def proved(touched: Mapping[str, Sequence[int]], seen: Mapping[str, Sequence[int]]) -> list[str]:
    """In the script: return the shared directories, given the results of :func:`touch` and of the host's :func:`look`.

    Other programs may change a directory meanwhile, so the host may have seen any time between the touch and now.
    """
    shared = []
    for directory, (inode, earliest) in touched.items():
        with contextlib.suppress(OSError, LookupError, TypeError):
            seen_inode = seen[directory][0]
            seen_time = seen[directory][1]
            if seen_inode != inode:
                continue
            _, latest = _identity(directory)
            if earliest <= seen_time <= latest:
                shared.append(directory)
    return shared
