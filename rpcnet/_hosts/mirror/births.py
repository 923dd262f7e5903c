"""The list in which the worker processes of a host name the files that their tasks are about to create.

A *birth* since the last chunk ended belongs to no result. It may be a scratch file, whose name the tasks of other hosts
use too, so it waits. Events show births, even those of subprocesses, but not in a new directory, on a host that scans,
or in place, where the script also creates files. There, only this list does.

Times cannot replace it: a network file system may date a file after the end of its task, whose result would then come
without that file.

In place, a birth waits even if the script creates the same name afterwards. A new batch gets it all the same, because
it may be a checkpoint, unless the host has a single worker (``agent.py``).

A second list of the same form has the *discards*: the births that their own tasks are about to delete or rename. If
such a file has come back with a neighbour's result, the script need not keep it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterable

_MAX_BYTES = 1 << 20
_ATTEMPTS = 10
_open = os.open
"""A worker process later wraps the original, to watch its tasks."""


def add_birth(births: str, path: str) -> bool:
    """Add a path to a list if it is free, and return whether it is."""
    if os.path.lexists(path):
        return False
    # If a neighbour creates the path and ends after this second check, the birth goes to a deleted list.
    add_path(births, path, only_if_free=True)
    return True


def add_path(listing: str, path: str, *, only_if_free: bool = False) -> None:
    """Add a path to a list, unless that is full."""
    with contextlib.suppress(OSError):
        descriptor = _open(listing, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            if only_if_free and os.path.lexists(path):
                return
            if os.fstat(descriptor).st_size < _MAX_BYTES:
                os.write(descriptor, b"\0%b\0\0" % os.fsencode(path))
        finally:
            os.close(descriptor)


def read_paths(listing: str) -> set[str]:
    """Return the paths of a list, except one that a full disk has cut short."""
    try:
        with open(listing, "rb") as file:
            entries = os.fsdecode(file.read()).split("\0\0")[:-1]
    except OSError:
        return set()
    return {entry.rpartition("\0")[2] for entry in entries}


def find_scratch(names: Collection[str], prefix: str, born: Callable[[Collection[str]], Iterable[str]]) -> set[str]:
    """Return those of some new names that are births or gone.

    A scratch name is not in the list between two chunks. So that only counts if the name was there all the time.
    """
    scratch: set[str] = set()
    for _ in range(_ATTEMPTS):
        if not names:
            break
        before = {name: change_time(prefix + name) for name in names}
        scratch.update(name for name in names if before[name] is None)
        scratch.update(born(names))
        names = [name for name in names if name not in scratch and change_time(prefix + name) != before[name]]
    return scratch


def change_time(path: str) -> int | None:
    """Return when a path has last changed; None if it is free."""
    with contextlib.suppress(OSError):
        return os.lstat(path).st_ctime_ns
    return None
