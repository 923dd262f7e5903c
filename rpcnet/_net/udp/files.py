"""Reads and replaces small files while the program runs, without blocking it on a disk.

``RealEnvironment`` uses this for files that list the addresses of other nodes (seed files), and for the snapshot in
which a node remembers its cluster across restarts.

The rules of this file:

* Files are read and written in threads, and a cancelled task does not wait for its thread. If a file system is gone,
  such threads may hang, so their number is limited. Further reads or writes then wait until they are cancelled.
* Only regular files are read: a pipe or a device could block the reader indefinitely.
* A new file is written to the disk and then renamed over the old one. Readers find either the old or the new content,
  even after the machine has failed. A symbolic link is kept; its target is replaced.
"""

from __future__ import annotations

import contextlib
import os
import stat
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio

from rpcnet._util.system.file_system import sync_folder

_MAX_THREADS = 4
_readers: trio.lowlevel.RunVar[trio.CapacityLimiter] = trio.lowlevel.RunVar("rpcnet file readers")
_writers: trio.lowlevel.RunVar[trio.CapacityLimiter] = trio.lowlevel.RunVar("rpcnet file writers")


async def _in_thread[T](
    threads: trio.lowlevel.RunVar[trio.CapacityLimiter], function: Callable[..., T], *arguments: Any
) -> T:
    """Run a function in a thread, under the limiter in ``threads``, which is created on its first use in each run."""
    try:
        limiter = threads.get()
    except LookupError:
        limiter = trio.CapacityLimiter(_MAX_THREADS)
        threads.set(limiter)
    return await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True, limiter=limiter)


async def read_head(path: str, limit: int) -> bytes:
    """Return the first ``limit`` bytes of a file. A checkpoint; cancelling does not wait for the disk.

    Raises:
        OSError: the file cannot be read, or is not a regular file.
    """
    return await _in_thread(_readers, read_head_now, path, limit)


def read_head_now(path: str, limit: int) -> bytes:
    """Return the first ``limit`` bytes of a file, in this thread.

    Raises:
        OSError: the file cannot be read, or is not a regular file.
    """
    descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_NONBLOCK", 0))  # Opening a pipe would block otherwise.
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(f"{path} is not a regular file")
        with open(descriptor, "rb", closefd=False) as file:
            return file.read(limit)
    finally:
        os.close(descriptor)


async def replace_file(path: str, data: bytes) -> None:
    """Replace a file atomically. A checkpoint; cancelling does not wait for the disk.

    Raises:
        OSError: the file cannot be written; the old content remains.
    """
    await _in_thread(_writers, replace_now, path, data)


def replace_now(path: str, data: bytes) -> None:
    """Replace a file atomically, in this thread; only this user may read the new one.

    Raises:
        OSError: the file cannot be written; the old content remains.
    """
    target = Path(os.path.realpath(path))  # unlike Path.resolve, this also accepts circular links
    descriptor, name = tempfile.mkstemp(prefix=f".{target.name[:100]}.", dir=target.parent)
    draft = Path(name)
    try:
        with open(descriptor, "wb") as file:  # noqa: PTH123 - opened above, under a unique name
            file.write(data)
            file.flush()
            os.fsync(descriptor)
        draft.replace(target)
    except BaseException:
        with contextlib.suppress(OSError):
            draft.unlink()
        raise
    sync_folder(target.parent)
