"""Flushes open files at the end of a serving process, so that nothing that a service has written is lost.

In a script, an object is freed when its last reference goes, and a file is closed from the outside in: first the text
layer, then the buffer, then the descriptor. In a server, the service objects are in reference cycles with their
handlers, so the garbage collector frees them, in any order. It may close the descriptor of a file before the buffer is
flushed, and Python then drops the error. So this file finds all open files, and flushes them explicitly.

``exit_limit.py`` lists the steps of the exit, and limits their time.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import select
import stat
import sys
from collections.abc import Iterable
from contextlib import suppress
from time import monotonic
from typing import IO, Any, NoReturn

_BUFFERED = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_READER_SECONDS = 1.0
"""How long the readers of all full pipes and sockets together may take to make room."""


def release(services: list[object]) -> None:
    """Free the service objects by emptying their list, so that they close their files in the usual order."""
    # Flush first, for a service that the application keeps alive, or has put into a cycle itself.
    _flush(_open_files())
    # Collect the cycles that refer to the services, while the list still keeps the services themselves alive.
    gc.collect()
    services.clear()


def exit_without_main_thread(code: int) -> NoReturn:
    """End the process from another thread, because the main thread is stuck in a handler that was abandoned."""
    run_exit_handlers()
    flush_files()
    os._exit(code)


def flush_files_at_exit() -> None:
    """Save the buffers of open files in a process that uses ``gc.freeze()``, where Python would never close them.

    Call this before the application is imported, so that its own exit handlers run first.
    """
    atexit.register(flush_files)


def run_exit_handlers() -> None:
    """Run the functions of ``atexit`` in the current thread."""
    atexit._run_exitfuncs()  # noqa: SLF001 - as in multiprocessing


def flush_files() -> None:
    """Flush all open files for the last time, including the files that ``gc.freeze()`` hides."""
    is_frozen = gc.get_freeze_count() > 0
    gc.unfreeze()
    files = _open_files()
    if is_frozen:
        gc.freeze()
    _flush(files)
    # `_flush` skips a full pipe. For the standard streams, wait however slow their readers are, as Python itself does.
    _flush_each([sys.stdout, sys.stderr])


def _open_files() -> list[IO[Any]]:
    """Return all buffered files of this process that the garbage collector knows."""
    return [candidate for candidate in gc.get_objects() if type(candidate) in _BUFFERED]


def _flush(files: Iterable[IO[Any]]) -> None:
    """Flush files, beginning with the regular files on disk, because pipes, sockets and devices may block."""
    on_disk = []
    without_descriptor = []
    with_reader = []
    for file in files:
        try:
            is_on_disk = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
        except Exception:  # noqa: BLE001 - the file is closed, or it wraps an object of the application
            without_descriptor.append(file)
            continue
        if is_on_disk:
            on_disk.append(file)
        else:
            with_reader.append(file)
    _flush_each(on_disk)
    _flush_each(without_descriptor)
    # A member of a ZIP archive, for example, has no descriptor. Its flush has only filled the buffer of the archive's
    # own file, so the files on disk are flushed again.
    _flush_each(on_disk)
    until = monotonic() + _READER_SECONDS
    # A thread that is stuck in a write to a full pipe or socket holds the lock of its file, perhaps forever.
    _flush_each(file for file in with_reader if _has_room(file, until))


def _flush_each(files: Iterable[IO[Any]]) -> None:
    for file in files:
        with suppress(Exception):  # the file is closed, or it wraps an object of the application
            file.flush()


def _has_room(file: IO[Any], until: float) -> bool:
    """Wait until a pipe, a socket or a device accepts data. Return False if it has not done so at ``until``."""
    if sys.platform == "win32":  # It cannot poll a pipe.
        return True
    try:
        if not file.writable():
            return False
        poller = select.poll()
        poller.register(file, select.POLLOUT)
        return bool(poller.poll(max(until - monotonic(), 0) * 1000))
    except OSError, ValueError:  # Another thread has closed it.
        return False
