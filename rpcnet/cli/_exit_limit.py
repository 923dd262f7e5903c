"""Ends the process of a stopped node in time, although the application has left threads running.

Python waits for every thread that is not a daemon, such as that of an open aiosqlite connection. A process manager
would then never restart a node that has failed. The threads may still be saving something, so they get all the time
that the manual allows for a shutdown.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from contextlib import suppress

from rpcnet._handlers.processes.exiting import exit_without_main_thread

# Together these stay below the manual's 20 s after the drain timeout.
_THREAD_SECONDS = 17.0
_EXIT_HANDLER_SECONDS = 2.0
_LEAST_SECONDS = 1.0  # Even after the slowest shutdown, the idle threads of an executor can end.
_WATCHER = "rpcnet exit limit"


class ExitLimit:
    """The time by which this process ends."""

    def __init__(self) -> None:
        self._drained_by: float | None = None

    def note_drain(self, timeout: float) -> None:
        """Let the limit count from the end of a drain timeout that begins now."""
        self._drained_by = time.monotonic() + timeout

    def enforce(self, code: int) -> None:
        """Exit with a code if threads outlast the limit. The main thread calls this just before it ends."""
        if not _awaited_threads():
            return
        now = time.monotonic()
        deadline = max((self._drained_by or now) + _THREAD_SECONDS, now + _LEAST_SECONDS)
        is_late = threading.Event()
        # Both start now, because Python refuses new threads while it shuts down.
        threading.Thread(target=_exit_when, args=(is_late, code), name="rpcnet exit", daemon=True).start()
        # Python waits for this one, so the main thread cannot run the exit handlers a second time.
        threading.Thread(target=_watch, args=(deadline, is_late, code), name=_WATCHER).start()


exit_limit = ExitLimit()


def _awaited_threads() -> list[threading.Thread]:
    own = (threading.main_thread(), threading.current_thread())
    return [thread for thread in threading.enumerate() if thread.is_alive() and not thread.daemon and thread not in own]


def _watch(deadline: float, is_late: threading.Event, code: int) -> None:
    while (threads := _awaited_threads()) and time.monotonic() < deadline:
        threads[0].join(deadline - time.monotonic())
    if threads:
        is_late.set()
        time.sleep(_EXIT_HANDLER_SECONDS)  # An exit handler may wait for one of the threads.
        os._exit(code)


def _exit_when(is_late: threading.Event, code: int) -> None:
    is_late.wait()
    names = ", ".join(thread.name for thread in _awaited_threads() if thread.name != _WATCHER)
    with suppress(OSError, ValueError):  # The stream may be closed.
        sys.stderr.write(
            f"rpcnet: exiting although these threads still run: {names}. "
            "Stop them, or close their connections, in the service's __exit__ or __aexit__\n"
        )
    exit_without_main_thread(code)
