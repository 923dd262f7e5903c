"""The list in which the worker processes of a host name the files that their tasks are about to create.

A *host* runs tasks for the user's *script*, in groups called *chunks*. The mirror brings the files of a chunk to the
script together with the chunk's results, while other chunks still run.

Suppose that a running task has just created ``tmp.dat``. It may be a *scratch file*, which the task deletes again, and
whose name the tasks of other hosts use too. No result needs that file yet, so the mirror holds it back. But once any
chunk ends, that chunk may have used the file, and its result may need it. So only a file that was created after the
latest chunk ended is held back. Such a file is called a *birth*.

The list is a file that all worker processes of a host share (``marks.py``). A worker process appends a path before its
task creates that path, and deletes the whole list when its chunk ends. The mirror reads the list before it sends files.

The mirror learns of most births from inotify, and needs the list for the others: in a new directory, on a host without
inotify, and on a host that works *in place*, in the script's own directory, where the script creates files too. File
times cannot replace the list: a network file system may date a file after the end of its task, whose result would then
arrive without that file.

``marks.py`` also uses :func:`add_path` and :func:`read_paths` for a second list, the *discards*: the files that a task
has created, and is about to delete or rename. The script normally keeps a backup of a file that a host has deleted, but
usually needs none of a discard.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterable

_MAX_BYTES = 1 << 20
"""A list of this size is full. Further paths are left out, so the list does not hold their files back."""
_ATTEMPTS = 10
_open = os.open
"""The original function. A worker process later wraps ``os.open``, to watch its tasks."""


def add_birth(births: str, path: str) -> bool:
    """Add a path to the list in the file ``births``, unless the path exists. Return True if it does not exist."""
    if os.path.lexists(path):
        return False
    # Another process may create the path and end its chunk right now. The path is then no birth, because that chunk's
    # result needs it. So `add_path` checks again after it has opened the list. If the path only appears after that
    # check, the end of the other chunk deletes the opened list, and the wrong entry with it.
    add_path(births, path, only_if_free=True)
    return True


def add_path(listing: str, path: str, *, only_if_free: bool = False) -> None:
    """Append a path to the list in the file ``listing``, unless the list is full.

    With ``only_if_free``, a path that exists after the list has been opened is left out.
    """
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

    Suppose that each chunk creates and deletes ``tmp.dat``. The mirror sees the file of chunk 1. That chunk ends, so
    the mirror reads an empty list. Then chunk 2 creates the file again, and the mirror would send it. So a name that
    is not on the list is checked again if its file has changed while the list was read. After ``_ATTEMPTS`` checks,
    the name is taken not to be a birth.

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
