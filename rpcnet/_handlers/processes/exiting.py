"""The end of a serving process, which must lose nothing that a service has written.

In a script, an object is freed when its last reference goes, and closes its files from the outside in. Here the service
objects are in reference cycles with their handlers. The garbage collector may close the descriptor of such a file
before it has flushed its buffer, and Python then drops the error.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
from contextlib import suppress
from typing import NoReturn

_BUFFERED = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def release(services: list[object]) -> None:
    """Free the service objects after everything that refers to them, and empty their list."""
    _flush_files()  # for an object that the application keeps alive, or has put into a cycle itself
    gc.collect()
    services.clear()


def exit_without_main_thread(code: int) -> NoReturn:
    """End the process from another thread, because the main one runs a handler that was abandoned."""
    atexit._run_exitfuncs()  # noqa: SLF001 - as in multiprocessing
    _flush_files()
    os._exit(code)


def flush_files_at_exit() -> None:
    """Save the buffers of open files in a process that uses ``gc.freeze()``, where Python would never close them.

    Call this before the application is imported, so that its own exit handlers run first.
    """
    atexit.register(_flush_frozen_files)


def _flush_frozen_files() -> None:
    gc.unfreeze()  # Otherwise they would not be found.
    _flush_files()
    gc.freeze()


def _flush_files() -> None:
    for found in gc.get_objects():
        if type(found) in _BUFFERED:
            with suppress(Exception):  # it is closed, or its target is the application's own
                found.flush()
