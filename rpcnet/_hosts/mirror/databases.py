"""What the mirror knows about SQLite, so that it can copy a database while a worker process has it open.

A database is one file, but its state may also depend on its *companions*: ``-journal`` during a transaction, and
``-wal`` and ``-shm`` with a write-ahead log. Copies of those files would be of no use, because the first reader on the
other machine merges or deletes them. So the mirror waits for a moment at which the database file is complete by itself,
and copies only that file.

A process that closes a file loses its locks on it. So only a host's agent may call the functions that open a database,
and not the process that uses it.
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path

from .stamps import Stamp

COMPANIONS = ("-journal", "-wal", "-shm")
_HEADER = b"SQLite format 3\0"
_SMALLEST_PAGE_BYTES = 512
_LOCK_TIMEOUT = 0.1
# The bytes that SQLite locks, as the offset and the length; see "Database File Format" and "WAL-mode File Format".
_LOCKED_BY_COMMIT = (0x40000002, 510)
_LOCKED_BY_CHECKPOINT = (121, 1)


def database_of(name: str) -> str:
    """Return the database of which a name would be a companion, or else the name itself."""
    return name.rpartition("-")[0] if name.endswith(COMPANIONS) else name


def is_leftover_of_reader(name: str, stamp: Stamp) -> bool:
    """Return whether a file is a companion without any data, which a reader with ``mode=ro`` leaves behind."""
    is_without_data = name.endswith("-shm") or (name.endswith("-wal") and not stamp.size)
    return is_without_data and os.path.isfile(database_of(name))


def may_be_database(stamp: Stamp) -> bool:
    """Return whether a file has the size of a database, which saves opening most other files."""
    return stamp.size > 0 and stamp.size % _SMALLEST_PAGE_BYTES == 0


def is_database(path: str) -> bool:
    with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
        return file.read(len(_HEADER)) == _HEADER
    return False


def has_log(path: str) -> bool:
    """Return whether a database has a write-ahead log that is not empty."""
    with contextlib.suppress(OSError):
        return os.path.getsize(f"{path}-wal") > 0
    return False


def checkpoint(path: str) -> bool:
    """Copy the commits from a database's log into the database file, and return whether that has covered them all."""
    try:
        import sqlite3  # noqa: PLC0415 - few programs need it, and Python can be built without it
    except ImportError:
        return False
    uri = f"{Path(path).as_uri()}?mode=rw"
    with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(uri, timeout=0, uri=True)) as database:
        # A passive checkpoint makes no reader and no writer wait.
        is_busy, frames, copied_frames = database.execute("pragma wal_checkpoint(passive)").fetchone()
        return not is_busy and bool(copied_frames == frames)
    return False


def committed_content(path: str) -> bytes | None:
    """Read a database like any other reader, for which a commit may have to wait. Return None if it stays locked."""
    try:
        import sqlite3  # noqa: PLC0415 - as in `checkpoint`
    except ImportError:
        return None
    uri = f"{Path(path).as_uri()}?mode=rw"
    with (
        contextlib.suppress(sqlite3.Error, AttributeError),  # An old SQLite lacks `serialize`.
        contextlib.closing(sqlite3.connect(uri, timeout=_LOCK_TIMEOUT, uri=True)) as database,
    ):
        return database.serialize()
    return None


def is_being_changed(path: str) -> bool:
    """Return whether a process is in the middle of writing to a database file."""
    return _is_locked(path, *_LOCKED_BY_COMMIT) or _is_locked(f"{path}-shm", *_LOCKED_BY_CHECKPOINT)


def _is_locked(path: str, offset: int, length: int) -> bool:
    """Return whether another process has a write lock on a part of a file."""
    if sys.platform == "win32":
        raise NotImplementedError
    with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
        file.seek(offset)
        try:
            os.lockf(file.fileno(), os.F_TEST, length)
        except BlockingIOError, PermissionError:
            return True
    return False
