"""Makes sure that the process of a serving command, such as ``rpcnet run``, exits in time after it was told to stop.

A process manager only restarts a process that has ended. But Python waits forever for a thread or a
full pipe. So the steps of the exit have limits. The server first has its *drain timeout* to finish its running calls.
All limits count from the *base time*, which is 17 seconds after that timeout. Each step must be over by::

    1. the server drains, and runs its services' `__exit__`      base + 1
    2. Python waits for threads, executors and `to_thread`       base; after a slow step 1, at most base + 1.5
    3. the exit handlers run                                     no limit in the main thread; base + 2 otherwise
    4. open files are flushed                                    base + 2.7
    5. Python frees its objects, and libraries clean up          base + 3

Step 1 usually ends long before the base time. If it ends later than base - 1, step 2 gets one second from then on, as
far as base + 1.5 allows.

The main thread takes these steps as in any program. If it misses a limit, a thread called the *watcher* takes over: it
reports what is late, takes the steps 3 and 4 that remain, kills the children of ``multiprocessing``, and skips step 5.

The countdown pauses while the main thread is in step 3. An exit handler may be saving the application's work, and a
program may rely on Python to wait for it. The pause covers the handlers that were registered during the command.

The timeline of the countdown:

* ``start`` sets the base time and starts the watcher. It also starts a timer of ``faulthandler``, which ends the
  process at the limit of step 5 even if the watcher cannot get the GIL.
* ``note_stopped`` tells the watcher that step 1 is over.
* ``_claim_exit_handlers`` begins step 3. It pauses the countdown, and cancels the timer of ``faulthandler``.
* ``_resume_countdown`` ends step 3. It postpones the base time by the length of the pause, and sends the new time to
  the watcher. Except on Windows, it also schedules a SIGALRM for just after the limit of step 5.

The rules of this file:

* A signal or ``rpcnet leave`` starts the countdown. For a signal, that happens in the signal handler, because the event
  loop may be blocked. If the server ends with an error instead, the countdown starts at the end of step 1, and includes
  no drain timeout.
* A process that exits in time is not affected. Neither is a program that goes on after the command has returned, such
  as a test runner or a debugger.
* The watcher waits without a limit only during the pause. It gives each action that can block to a thread of its own,
  and stops waiting for that thread at the action's limit.
* The exit handlers run only once. The main thread and the watcher compete for a lock, and the winner runs them.
* A worker process needs no watcher, because its node kills it together with its children.
"""

from __future__ import annotations

import _thread
import atexit
import faulthandler
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from time import monotonic, sleep
from types import FrameType
from typing import Any

from .exiting import flush_files, flush_files_at_exit, run_exit_handlers

_THREAD_SECONDS = 17.0
"""Seconds from the end of the drain timeout to the base time, which is the usual limit of step 2."""
# The other limits, in seconds after the base time.
_SERVER_AFTER = 1.0  # step 1
_LATEST_THREADS_AFTER = 1.5  # step 2, if step 1 has ended late
_EXIT_HANDLERS_AFTER = 2.0  # step 3
_FLUSH_AFTER = 2.7  # step 4
_DEADLINE_AFTER = 3.0  # step 5

_LEAST_THREAD_SECONDS = 1.0
"""How long step 2 gets after a slow step 1, so that the idle threads of an executor can end."""
_REPORT_SECONDS = 0.2
"""How long the watcher waits for its report to be written, since stderr may be a full pipe."""
_ALARM_DELAY = 0.2
"""Seconds after the deadline at which SIGALRM kills the process. It comes last, because it leaves no exit code."""
_TERMINATE_SECONDS = 0.3
"""The time of a child process between SIGTERM and SIGKILL."""
_LONGEST_DRAIN = 30 * 86400.0
"""A longer drain timeout is cut to this, because timers refuse infinity, and on Windows more than 49 days."""


class _Action:
    """A function that may block forever, and the thread that waits to call it."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._requests: SimpleQueue[None] = SimpleQueue()
        self._ends: SimpleQueue[None] = SimpleQueue()
        _thread.start_new_thread(self._serve, (function,))

    def _serve(self, function: Callable[[], object]) -> None:
        self._requests.get()
        try:
            function()
        finally:
            self._ends.put(None)

    def run(self, *, until: float) -> None:
        """Let the thread call the function, and wait until it returns or until a time of ``monotonic()``."""
        self._requests.put(None)
        with suppress(Empty):
            self._ends.get(timeout=_seconds_until(until))


class ExitLimit:
    """Limits the exit of this process.

    It does nothing unless :meth:`enforced` was entered, so it does not affect a program that embeds a command.
    """

    def __init__(self) -> None:
        self._pid: int | None = None
        """The process that has entered :meth:`enforced`. A fork of that process must not be limited."""
        self._limit: float | None = None
        """The base time, by ``monotonic()``; None unless the countdown has started."""
        self._code: int | None = None
        """The exit code; None during step 1."""
        self._has_command_returned = False
        self._server_ends: SimpleQueue[None] = SimpleQueue()
        """Gets an item when step 1 is over. A queue wakes the watcher without needing a lock in the main thread."""
        self._exit_handlers = threading.RLock()
        """The thread that acquires this lock runs the exit handlers. The lock is never released."""
        self._paused_at = 0.0
        """The time at which the main thread began to run the exit handlers."""
        self._postponed_limits: SimpleQueue[float] = SimpleQueue()
        """Gets the new base time when the main thread has run the exit handlers."""

    # --- in the main thread

    @contextmanager
    def enforced(self) -> Iterator[None]:
        """Limit the end of a process whose whole command runs in the block."""
        self._pid = os.getpid()
        # Exit handlers run in the reverse order of their registration. So the order at the exit is:
        # `_claim_exit_handlers`, the handlers of the application, `_resume_countdown`, and the flush.
        flush_files_at_exit()
        atexit.register(self._resume_countdown)
        code = 1
        try:
            yield
            code = 0
        except SystemExit as end:
            code = exit_code_of(end)
            raise
        finally:
            self.note_stopped(code)
            atexit.register(self._claim_exit_handlers)
            self._has_command_returned = True

    @contextmanager
    def started_by(self, signals: Iterable[int], drain_timeout: float) -> Iterator[None]:
        """Start the countdown when one of the signals arrives during the block.

        Each signal must already have a handler, which is still called.
        """
        handlers: dict[int, Any] = {number: signal.getsignal(number) for number in signals}

        def on_signal(number: int, frame: FrameType | None) -> None:
            self.start(drain_timeout)
            handlers[number](number, frame)

        for number in handlers:
            signal.signal(number, on_signal)
        try:
            yield
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)

    def note_stopped(self, code: int) -> None:
        """Note that step 1 is over, and with which code the process should exit."""
        self._code = code
        self._server_ends.put(None)
        self.start(drain_timeout=0)  # This does nothing if a signal has already started the countdown.

    def start(self, drain_timeout: float) -> None:
        """Start the countdown, unless it is already running. A signal handler may call this."""
        if self._pid != os.getpid() or self._limit is not None:
            return
        base = monotonic() + min(drain_timeout, _LONGEST_DRAIN) + _THREAD_SECONDS
        self._limit = base
        # All threads are started now, because Python refuses new threads while it shuts down. They are plain threads of
        # `_thread`, whose start takes no lock that the code interrupted by the signal may hold.
        with suppress(RuntimeError, OSError):  # The process has run out of threads or descriptors.
            report = _Action(self._report)
            exit_handlers = _Action(_run_late_exit_handlers)
            flush = _Action(flush_files)
            _thread.start_new_thread(self._watch, (base, report, exit_handlers, flush))
            # The watcher cannot run while an extension holds the GIL, but this timer can. It exits with 1. Its stacks
            # are discarded, because writing them to a full pipe would block it.
            nowhere = os.open(os.devnull, os.O_WRONLY)
            faulthandler.dump_traceback_later(_seconds_until(base + _DEADLINE_AFTER), exit=True, file=nowhere)

    def _claim_exit_handlers(self) -> None:
        """Run as the first exit handler, and pause the countdown.

        If the watcher has claimed the handlers, block until it ends the process.
        """
        if not self._is_main_thread() or self._limit is None:
            return
        self._exit_handlers.acquire()
        faulthandler.cancel_dump_traceback_later()
        self._paused_at = monotonic()

    def _resume_countdown(self) -> None:
        """Run after the application's exit handlers, and postpone the remaining limits by the time that they took."""
        if not self._is_main_thread() or self._limit is None:
            return
        self._limit += monotonic() - self._paused_at
        self._postponed_limits.put(self._limit)
        # Python stops all threads in step 5, so only the kernel can end a process in which a library is stuck.
        if sys.platform != "win32":
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.setitimer(signal.ITIMER_REAL, _seconds_until(self._limit + _DEADLINE_AFTER) + _ALARM_DELAY)

    def _is_main_thread(self) -> bool:
        """Return whether this is the main thread of the limited process, and not a watcher's thread or a fork."""
        return threading.get_ident() == threading.main_thread().ident and self._pid == os.getpid()

    # --- in other threads

    def _watch(self, base: float, report: _Action, exit_handlers: _Action, flush: _Action) -> None:
        """Run the watcher. If the process exits in time, this thread ends with it while it is still waiting."""
        self._wait_for_first_steps(base)
        if self._has_command_returned and _program_goes_on():
            # The command was only a part of a longer program, such as a test runner. Stop the countdown.
            faulthandler.cancel_dump_traceback_later()
            self._limit = None
            return
        if self._exit_handlers.acquire(blocking=False):
            # The main thread has not reached the exit handlers, so it is late.
            report.run(until=monotonic() + _REPORT_SECONDS)
            exit_handlers.run(until=base + _EXIT_HANDLERS_AFTER)
        else:
            # The main thread has claimed the exit handlers. Wait for them, however long they take.
            base = self._postponed_limits.get()
            # The main thread now flushes the files, and may get stuck in one. So take over when the time of step 4
            # begins, which leaves that time for flushing the other files.
            sleep(_seconds_until(base + _EXIT_HANDLERS_AFTER))
            report.run(until=monotonic() + _REPORT_SECONDS)
        flush.run(until=base + _FLUSH_AFTER)
        try:
            kill_children()
        finally:
            os._exit(1 if self._code is None else self._code)

    def _wait_for_first_steps(self, base: float) -> None:
        """Wait until the time for steps 1 and 2 is over."""
        try:
            self._server_ends.get(timeout=_seconds_until(base + _SERVER_AFTER))
        except Empty:
            return  # Step 1 has missed its limit, so step 2 has not even begun.
        # Step 2 lasts until the base time, or for a second from now if step 1 has ended late, but never into step 3.
        threads_limit = max(base, monotonic() + _LEAST_THREAD_SECONDS)
        sleep(_seconds_until(min(threads_limit, base + _LATEST_THREADS_AFTER)))

    def _report(self) -> None:
        """Write to stderr what keeps the process from exiting."""
        place = _place_of_main_thread()
        if self._code is None:
            text = f"the server has not stopped in time. The main thread is in {place}"
        elif names := _awaited_threads():
            text = (
                f"these threads still run: {', '.join(names)}. "
                "Stop them, or close their connections, in the service's __exit__ or __aexit__"
            )
        else:
            text = f"the main thread is still in {place}"
        with suppress(OSError):  # The descriptor may be closed. Another thread may hold the lock of `sys.stderr`.
            os.write(2, f"rpcnet: exiting although {text}\n".encode(errors="backslashreplace"))


exit_limit = ExitLimit()


def exit_code_of(end: SystemExit) -> int:
    """Return the code with which Python exits after this exception."""
    if end.code is None:
        return 0
    return end.code if isinstance(end.code, int) else 1


def kill_children() -> None:
    """Kill the children of ``multiprocessing``. They would wait for work forever, and forks would keep the port."""
    for child in _children():
        child.kill()


def _run_late_exit_handlers() -> None:
    """Run the exit handlers, and end the children just before the handler of ``multiprocessing`` waits for them.

    Until then, the exit handlers of the application can still use a ``Manager``, or stop their children gently.
    """
    util = sys.modules.get("multiprocessing.util")
    if util is not None:
        util.Finalize(None, _end_children, exitpriority=0)
    run_exit_handlers()


def _end_children() -> None:
    """Send SIGTERM to the children of ``multiprocessing``, and SIGKILL if they do not end soon."""
    children = _children()
    for child in children:
        child.terminate()
    until = monotonic() + _TERMINATE_SECONDS
    for child in children:
        child.join(_seconds_until(until))
        child.kill()


def _children() -> list[Any]:
    multiprocessing = sys.modules.get("multiprocessing")
    return [] if multiprocessing is None else multiprocessing.active_children()


def _awaited_threads() -> list[str]:
    """Return the names of the threads for which Python waits at exit.

    These are the threads that are not daemons, and the threads of executors, which are joined even if they are daemons.
    """
    of_executors = getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", ())
    others = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]
    return [thread.name for thread in others if not thread.daemon or thread in of_executors]


def _program_goes_on() -> bool:
    """Return whether the main thread still runs its program, instead of shutting down the interpreter.

    A main thread without a frame is flushing the standard streams, which is part of the shutdown.
    """
    is_shutting_down = getattr(threading, "_SHUTTING_DOWN", True)
    return not is_shutting_down and _frame_of_main_thread() is not None


def _frame_of_main_thread() -> FrameType | None:
    return sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001 - documented


def _place_of_main_thread() -> str:
    """Return the function and the line that the main thread is executing, for a message."""
    frame = _frame_of_main_thread()
    if frame is None:
        return "native code"
    return f"{frame.f_code.co_name} ({frame.f_code.co_filename}, line {frame.f_lineno})"


def _seconds_until(time: float) -> float:
    return max(time - monotonic(), 0.0)
