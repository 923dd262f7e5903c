"""The list in which the worker processes of a host name the files that their tasks are about to create.

A *host* runs tasks for the user's *script*, in groups called *chunks*. The mirror brings the files of a chunk to the
script together with the chunk's results, while other chunks still run.

Suppose that a running task has just created ``tmp.dat``. No result needs that file yet. It may also be a *scratch
file*, which the task deletes again, and whose name the tasks of other hosts use too. So the mirror holds it back. Such
a file, which was created after the latest chunk ended, is called a *birth*. The worker process adds it to the list, and
the end of any chunk deletes the list.

inotify shows most births, even those of subprocesses. The list is needed for the others: in a new directory, on a host
without inotify, and on a host that works *in place*, in the script's own directory, where the script creates files too.
File times cannot replace the list: a network file system may date a file after the end of its task, whose result would
then arrive without that file.

A second list of the same form has the *discards*: the births that their own tasks are about to delete or rename. If
such a file has reached the script with the result of another task, the script need not keep a copy when it is deleted.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterable

_MAX_BYTES = 1 << 20
_ATTEMPTS = 10
_open = os.open
"""The original function. A worker process later wraps ``os.open``, to watch its tasks."""


def add_birth(births: str, path: str) -> bool:
    """Add a path to the list of births unless the path exists. Return True if it does not exist.

    In place, the path stays a birth even if the script creates the same name afterwards. ``Agent._scratch_names`` makes
    an exception for newly submitted tasks, which may need a birth such as a checkpoint.
    """
    if os.path.lexists(path):
        return False
    # `add_path` checks again after it has opened the list. If another process creates the path and ends its chunk after
    # that, it deletes the list, so the wrong entry is harmless.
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
                # The leading NUL separates this entry from an earlier entry that was cut short.
                os.write(descriptor, b"\0%b\0\0" % os.fsencode(path))
        finally:
            os.close(descriptor)


def read_paths(listing: str) -> set[str]:
    """Return the paths of a list, except one that a full disk has cut short."""
    try:
        with open(listing, "rb") as file:
            # Each entry is `\0PATH\0\0`, so whatever follows the last `\0\0` is incomplete.
            entries = os.fsdecode(file.read()).split("\0\0")[:-1]
    except OSError:
        return set()
    return {entry.rpartition("\0")[2] for entry in entries}


def find_scratch(names: Collection[str], prefix: str, born: Callable[[Collection[str]], Iterable[str]]) -> set[str]:
    """Return the new names that are births, or that no longer exist.

    A scratch file that each chunk creates again is missing from the list between two chunks. So its absence from the
    list only counts if the file has not changed while the list was read. Otherwise it is checked again.

    Args:
        names: the names to check.
        prefix: turns a name into a path on this machine.
        born: reads the list, and returns which of the given names are births.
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
    """Return when a path has last changed; None if it does not exist."""
    with contextlib.suppress(OSError):
        return os.lstat(path).st_ctime_ns
    return None
