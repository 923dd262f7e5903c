"""What a worker on another host reports about the files that its tasks have used.

A task may read a file that exists only on the machine of the *script* (the user's program), or write a file that stays
on the host. To warn of that, the worker (``watch.py``) reports each :class:`Access` with a :func:`fingerprint` of what
it has found. The script (``strays.py``) takes the fingerprint of its own file, and compares the two. The *mirror* is
the set of files from ``mirror=``, which are copied in both directions. The *project* is the script's own directories.
"""

from __future__ import annotations

import enum
import os
import stat
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from rpcnet._hosts.record_locks import RecordLocks, open_keeping_locks

LOCKED = "locked"
"""The fingerprint of a file on which this process holds a POSIX record lock, as SQLite does on its database. The file
is not read, because closing it would release the lock."""
_COMPARED_BYTES = 64 << 10
"""How much of each end of a file goes into its fingerprint."""
_COMPARED_NAMES = 10_000
"""A directory with this many entries counts as huge."""


class Use(enum.Enum):
    """What a task has done with a path."""

    LOOK = "looked for"
    READ = "read"
    LIST = "listed"
    WRITE = "written"


class Area(enum.Enum):
    """Where a path is."""

    PROJECT = "in the project"
    OUTSIDE = "outside the project"


class Access(NamedTuple):
    """One use of a path."""

    use: Use
    name: str
    """The path that the task would have used on the script's machine."""
    path: str
    """The path that the task has really used on the host."""
    area: Area
    found: object = None
    """A :func:`fingerprint`. A file that was written outside the project has its :func:`identity` instead, because that
    write is harmless if both machines share the file system."""


class FileReport(NamedTuple):
    """The files that a chunk (the tasks of one RPC call) has used. It travels in the reply of that call."""

    host: str
    accesses: list[Access]
    missing: Access | None
    """The access that has ended the chunk with a ``FileNotFoundError``, if any."""
    outputs: Mapping[str, str] = {}
    """The mirrored files that the chunk has written, each with its file status as text. Only a host that shares the
    script's file system reports these, so that the mirror does not send them until a later batch begins."""
    left_open: Sequence[str] = ()
    """From such a host too: the mirrored files that the worker still has open for writing."""
    appended: Sequence[str] = ()
    """The mirrored files that the chunk has opened for appending."""
    absent: Sequence[Access] = ()
    """The directories of the project that the chunk has tried to list, and that the host lacks."""


def fingerprint(path: str, use: Use) -> object:
    """Return a small value that summarizes what a use of a path finds, or None if the path does not exist.

    Fingerprints are only compared for equality, so their types may differ: a checksum of the names for listing, the
    size and a checksum for reading, and the size alone for other uses. To bound the time, only both ends of a file are
    read. For the same reason, all huge directories have the same fingerprint.
    """
    try:
        status = os.stat(path)
        if use is Use.LIST:
            with os.scandir(path) as entries:
                names = [entry.name for entry in islice(entries, _COMPARED_NAMES)]
            visible = (name for name in names if name[0] != "." and name != "__pycache__")
            # A huge directory gives True. Any other gives a checksum that does not depend on the order of its names.
            return len(names) == _COMPARED_NAMES or sum(zlib.crc32(os.fsencode(name)) for name in visible)
        if not stat.S_ISREG(status.st_mode):
            return "no file"
        if use is not Use.READ:
            return status.st_size
        if RecordLocks().is_locked(status):
            return LOCKED
        # Another thread may lock the file meanwhile, and closing an ordinary file object would release that lock.
        with open_keeping_locks(path) as file:
            first = zlib.crc32(file.read(_COMPARED_BYTES))
            file.seek(max(status.st_size - _COMPARED_BYTES, file.tell()))
            return status.st_size, zlib.crc32(file.read(_COMPARED_BYTES), first)
    except OSError, ValueError:
        return None


class Identity(NamedTuple):
    """The facts that show whether two machines see the very same file, as they do on a network file system."""

    directory_inode: int | None = None
    inode: int | None = None
    size_and_time: tuple[int, int] | None = None


def identity(path: str) -> Identity:
    """Return the identity of a regular file. If there is no such file, only its directory is identified."""
    result = Identity()
    with suppress(OSError, ValueError):
        result = Identity(os.stat(os.path.dirname(path)).st_ino)
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            result = result._replace(inode=status.st_ino, size_and_time=(status.st_size, int(status.st_mtime)))
    return result
