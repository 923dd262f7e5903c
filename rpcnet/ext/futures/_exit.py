"""The exit of an executor's workers, which waits for the threads and the exit handlers that tasks have left.

A task may save its output in a thread, and return. Any pool waits for that thread, because the output would otherwise
be lost without an error. The rules of this file:

* A thread of a task is not a daemon, unless the task says so.
* The wait has no limit, because nobody can tell a slow upload from an endless loop. A late worker names its threads.
* Ctrl-C ends the wait. If Ctrl-C has already stopped the tasks, the workers only get the ten seconds for which a node
  waits when it closes.
"""

from __future__ import annotations

import atexit
import logging
import multiprocessing.util
import signal
import sys
import threading
import time
from typing import TYPE_CHECKING

import trio

import rpcnet
from rpcnet._hosts.executor_pool import Workers

if TYPE_CHECKING:
    from rpcnet.ext.sync import ClusterClient

log = logging.getLogger("rpcnet.node")
_CHECK_INTERVAL = 0.1
"""How often the wait checks for Ctrl-C."""
_NOTICE_AFTER = 5.0
"""Seconds after which an exiting worker says what it waits for."""
_CLEANUP_SECONDS = 10
"""How long Python and its libraries may clean up after the exit handlers of the tasks."""


# --- in the script


class WorkersExit:
    """The script's wait for the exit of its workers."""

    def __init__(self) -> None:
        self.is_interrupted = False
        """Whether Ctrl-C has stopped all tasks, and no task has been added since. Any thread may set this."""

    def wait(self, cluster: ClusterClient) -> None:
        """Let the workers of all nodes exit, and return when they have, or when :attr:`is_interrupted` is set."""
        if not self.is_interrupted:
            cluster._run("ending the workers", self._finish)  # noqa: SLF001 - private only for users

    async def _finish(self, client: rpcnet.ClusterClient) -> None:
        async def cancel_if_interrupted() -> None:
            while not self.is_interrupted:  # noqa: ASYNC110 - another thread sets it
                await trio.sleep(_CHECK_INTERVAL)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_if_interrupted)
            await client.call_all_workers(Workers.finish)  # A call only fails with its host, whose loss is logged.
            nursery.cancel_scope.cancel()


# --- in a worker


def prepare_exit() -> None:
    """Make this process wait for the threads of its tasks. Call this in the tasks' thread, before the initializer."""
    # A new thread is a daemon if its creator is a daemon, as the threads of handlers are. The public setter refuses a
    # running thread.
    vars(threading.current_thread())["_daemonic"] = False
    # This runs before Python waits for any thread. The functions of `atexit` only run afterwards.
    threading._register_atexit(_begin_exit)  # type: ignore[attr-defined]  # noqa: SLF001 - as concurrent.futures does
    # Exit handlers run in reverse order, so those of the tasks come first. The handler with which `multiprocessing`
    # waits for subprocesses was registered earlier, so it is registered again.
    atexit.register(_limit_cleanup)
    atexit.register(multiprocessing.util._exit_function)  # type: ignore[attr-defined]  # noqa: SLF001 - it runs only once


def _begin_exit() -> None:
    threading.Thread(target=_name_late_threads, name="rpcnet exit", daemon=True).start()


def _name_late_threads() -> None:
    time.sleep(_NOTICE_AFTER)
    main = threading.main_thread()
    names = [thread.name for thread in threading.enumerate() if not thread.daemon and thread is not main]
    if names:
        text = "a worker's exit waits for threads of its tasks: %s. If a thread never ends, create it with daemon=True"
        log.warning(text, ", ".join(names))
    else:
        log.warning("a worker's exit waits for the exit handlers or the subprocesses of its tasks")


def _limit_cleanup() -> None:
    """End the process if a library hangs in its cleanup. No thread runs by then, so only the kernel can do that."""
    if sys.platform != "win32" and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(_CLEANUP_SECONDS)
