"""Makes sure that the process of a serving command, such as ``rpcnet run``, exits in time after it was told to stop.

A process manager only restarts a process that has ended. But Python waits forever for a thread or a full pipe. So the
steps of the exit have limits. The server first has its *drain timeout* to finish its running calls. All limits count
from the *base time*, which is 17 seconds after that timeout. Each step must be over by::

    1. the command stops its server, and closes its event loop   base + 1; no limit while it may be saving data
    2. Python waits for threads and executors                    base
    3. the exit handlers run                                     no limit in the main thread; base + 2 otherwise
    4. open files are flushed                                    base + 2.7
    5. Python frees its objects, and libraries clean up          base + 3

Step 1 usually ends long before the base time. It is late if a service exits slowly, if the event loop is blocked,
or if asyncio waits for a function in ``to_thread``. That code may be saving a service's data, and a late exit is better
than lost data. So the process waits for that code, and postpones the base time until a second after step 1. It does not
wait for an asyncio task that merely survives its cancellation.

But such code may also wait forever, as in ``to_thread(queue.get)``. So the time that a late step 1 gets, the
*overtime*, depends on whether there can be anything to save, and on whether anyone would end the wait::

    the command has no services, or its start has failed     none, because it has nothing to save
    `--reload` ends the process                              none, because the next process waits for the port
    a signal or `rpcnet leave` has stopped a ready server    no limit, because whoever has asked can kill the process
    an error has stopped it, or it has never been ready      300 seconds if the exit of a service is unfinished;
                                                             otherwise none, so that the process is restarted

The main thread takes these steps as in any program. If it misses a limit, a thread called the *watcher* takes over: it
reports what is late, takes the steps 3 and 4 that remain, kills the children of ``multiprocessing``, and skips step 5.

The countdown pauses while the main thread is in step 3. An exit handler may be saving the application's work, and a
program may rely on Python to wait for it. The pause covers the handlers that were registered during the command.

The timeline of the countdown:

* ``start`` sets the base time and starts the watcher.
* ``_note_returned`` ends step 1, and sends the base time to the watcher. It also starts a timer of ``faulthandler``,
  which ends the process at the limit of step 5 even if the watcher cannot get the GIL. If there can be no overtime,
  that timer already runs from ``start`` on.
* ``_claim_exit_handlers`` begins step 3. It pauses the countdown, and cancels the timer of ``faulthandler``.
* ``_resume_countdown`` ends step 3. It postpones the base time by the length of the pause, and sends the new time to
  the watcher. Except on Windows, it also schedules a SIGALRM for just after the limit of step 5.

The rules of this file:

* A signal or ``rpcnet leave`` starts the countdown. For a signal, that happens in the signal handler, because the event
  loop may be blocked. If the server ends with an error instead, the countdown starts when the server has stopped, and
  includes no drain timeout.
* If any step is cut off, work may be lost, so the exit code is not 0. Nobody can tell whether a late thread was idle.
* A process that exits in time is not affected. Neither is a program that goes on after the command has returned, such
  as a test runner or a debugger.
* The watcher waits without a limit only in step 1 and during the pause. It gives each action that can block to a
  thread of its own, and stops waiting for that thread at the action's limit.
* The exit handlers run only once. The main thread and the watcher compete for a lock, and the winner runs them.
* A worker process needs no watcher, because its node kills it together with its children. It gets the drain timeout,
  and at least 5 seconds, before its services exit, and again for its threads and exit handlers.

What an application can notice in rare cases:

* asyncio itself waits only 300 seconds for a function in ``to_thread`` that no ``__aexit__`` awaits, unless uvloop is
  installed.
* An exit handler that was registered before the command began, or by a thread after it returned, has no pause. A
  thread's handler that is still running at the limit of step 2 is called a second time.
* If native code holds the GIL at the last limit, or step 5 is late, the process ends without a message, with code 1 or
  by SIGALRM. Its children keep running.
* The application's own timer of ``faulthandler`` and its handler of SIGALRM are replaced. The limits also apply while
  a debugger has paused the shutdown.
"""

from __future__ import annotations

import _thread
import atexit
import faulthandler
import math
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from time import monotonic, sleep
from types import FrameType
from typing import Any

from .exiting import flush_files, flush_files_at_exit, run_exit_handlers

_THREAD_SECONDS = 17.0
"""Seconds from the end of the drain timeout to the base time, which is the usual limit of step 2."""
# The other limits, in seconds after the base time.
_COMMAND_AFTER = 1.0  # step 1
_EXIT_HANDLERS_AFTER = 2.0  # step 3
_FLUSH_AFTER = 2.7  # step 4
_DEADLINE_AFTER = 3.0  # step 5

_LIMITED_OVERTIME = 300.0
"""Seconds for the unfinished exit of a service. asyncio waits as long for its threads."""
_LEAST_THREAD_SECONDS = 1.0
"""How long step 2 gets after a slow step 1, so that the idle threads of an executor can end."""
_CHECK_INTERVAL = 1.0
"""Seconds between two checks whether a late step 1 may still be saving data."""
_IDLE_SECONDS = 0.2
"""How soon an event loop must answer if it is not blocked, and for how long it must then stay idle."""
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
        """The exit code; None until the server has stopped."""
        self.cut_off_code = 1
        """The exit code in place of 0, if the watcher has to end the process."""
        self._may_have_data = False
        """Whether the command can get overtime at all."""
        self._was_ready = False
        self._has_failed = False
        """Whether an error has started the countdown."""
        self._unfinished_exit: Callable[[], str] = lambda: ""
        self._call_in_loop: Callable[..., object] | None = None
        """The ``call_soon_threadsafe`` of the command's asyncio loop, if it has one."""
        self._exit_handlers = threading.RLock()
        """The thread that acquires this lock runs the exit handlers. The lock is never released."""
        self._paused_at = 0.0
        """The time at which the main thread began to run the exit handlers."""
        self._postponed_limits: SimpleQueue[float] = SimpleQueue()
        """Gets the new base time after step 1, and again after step 3. A queue needs no lock in the main thread."""

    # --- in the main thread

    @contextmanager
    def enforced(self, *, has_services: bool = False) -> Iterator[None]:
        """Limit the end of a process whose whole command runs in the block.

        Args:
            has_services: whether the command serves the application's services, which may have data to save.
        """
        self._may_have_data = has_services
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
            self._note_returned()

    @property
    def has_started(self) -> bool:
        """Whether the countdown has started, so that this process is about to end."""
        return self._limit is not None

    def note_asyncio_loop(self) -> None:
        """Remember the asyncio loop in which the command runs, if there is one."""
        asyncio = sys.modules.get("asyncio")
        if asyncio is not None:
            with suppress(RuntimeError):  # Only Trio is running.
                self._call_in_loop = asyncio.get_running_loop().call_soon_threadsafe

    def note_ready(self) -> None:
        """Note that the server has started, and takes calls."""
        self._was_ready = True

    def forgo_overtime(self) -> None:
        """Let step 1 keep its limit, whatever it is waiting for. Any thread may call this."""
        self._may_have_data = False

    def note_services(self, unfinished_exit: Callable[[], str]) -> None:
        """Remember a function that tells any thread the name of a service whose exit is running, or was cancelled."""
        self._unfinished_exit = unfinished_exit

    def note_stopped(self, code: int) -> None:
        """Note that the server has stopped, and with which code the process should exit."""
        self._code = code
        if code != 0 and self._limit is None:
            self._has_failed = True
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
            notice = _Action(self._report_waiting)
            report = _Action(self._report_exit)
            exit_handlers = _Action(_run_late_exit_handlers)
            flush = _Action(flush_files)
            _thread.start_new_thread(self._watch, (base, notice, report, exit_handlers, flush))
        is_overtime_known = not self._may_have_data or self._has_failed
        if is_overtime_known and not self._overtime():
            _start_last_timer(base)

    def _overtime(self) -> float:
        """Return the seconds by which step 1 may exceed its limit while it may be saving data."""
        has_start_failed = self._has_failed and not self._was_ready
        if has_start_failed or not self._may_have_data:
            return 0.0
        if self._was_ready and not self._has_failed:
            return math.inf
        return _LIMITED_OVERTIME if self._unfinished_exit() else 0.0

    def _note_returned(self) -> None:
        """End step 1, and begin to enforce the limits."""
        if self._pid != os.getpid() or self._limit is None:
            return
        base = max(self._limit, monotonic() + _LEAST_THREAD_SECONDS)
        self._limit = base
        _start_last_timer(base)
        self._postponed_limits.put(base)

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

    def _watch(self, base: float, notice: _Action, report: _Action, exit_handlers: _Action, flush: _Action) -> None:
        """Run the watcher. If the process exits in time, this thread ends with it while it is still waiting."""
        postponed = self._wait_for_command(base, notice)
        if postponed is None:
            base = max(base, monotonic() - _COMMAND_AFTER)  # The remaining steps keep their time.
        else:
            base = postponed
            sleep(_seconds_until(base))  # step 2
            if _program_goes_on():
                # The command was only a part of a longer program, such as a test runner. Stop the countdown.
                faulthandler.cancel_dump_traceback_later()
                self._limit = None
                return
        code = self._code or self.cut_off_code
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
            os._exit(code)

    def _wait_for_command(self, base: float, notice: _Action) -> float | None:
        """Wait for the end of step 1, and return the new base time. Return None to give up on that step."""
        limit = base + _COMMAND_AFTER
        with suppress(Empty):
            return self._postponed_limits.get(timeout=_seconds_until(limit))
        if not self._overtime() or not self._may_be_saving():
            return None
        notice.run(until=monotonic() + _REPORT_SECONDS)
        while True:
            with suppress(Empty):
                return self._postponed_limits.get(timeout=_CHECK_INTERVAL)
            if monotonic() >= limit + self._overtime() or not self._may_be_saving():
                return None

    def _may_be_saving(self) -> bool:
        """Return whether a late step 1 may be saving the data of a service."""
        is_server_stopping = self._code is None
        if is_server_stopping or not self._is_idle():
            return True
        sleep(_IDLE_SECONDS)  # The first check may have come between two parts of the work, or just at its end.
        return not self._is_idle()

    def _is_idle(self) -> bool:
        """Return whether the asyncio loop runs without being blocked, and no thread of an executor runs a job."""
        if self._call_in_loop is None or _busy_executor_threads():
            return False
        answers: SimpleQueue[None] = SimpleQueue()
        try:
            self._call_in_loop(answers.put, None)
            answers.get(timeout=_IDLE_SECONDS)
        except Empty, RuntimeError:  # RuntimeError says that the loop is closed, so step 1 is about to end.
            return False
        return True

    def _report_waiting(self) -> None:
        """Write to stderr what step 1 is waiting for."""
        text = f"the main thread, which is in {_place_of(threading.main_thread())}"
        # Once the server has stopped, the main thread only waits for the functions in `to_thread`.
        if self._code is not None and (busy := _busy_executor_threads()):
            text = ", ".join(f"the thread {thread.name} in {_place_of(thread)}" for thread in busy)
        elif service := self._unfinished_exit():
            text = f"the exit of {service}; the main thread is in {_place_of(threading.main_thread())}"
        _say(f"the exit is late, and still waits for {text}")

    def _report_exit(self) -> None:
        """Write to stderr what the watcher is about to cut off."""
        place = _place_of(threading.main_thread())
        if self._code is None and (service := self._unfinished_exit()):
            text = f"the exit of {service} is unfinished. The main thread is in {place}"
        elif self._code is None:
            text = f"the server has not stopped in time. The main thread is in {place}"
        elif names := _awaited_threads():
            text = (
                f"these threads still run: {', '.join(names)}. "
                "Stop them, or close their connections, in the service's __exit__ or __aexit__"
            )
        else:
            text = f"the main thread is still in {place}"
        _say(f"exiting although {text}")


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


def _start_last_timer(base: float) -> None:
    """Let ``faulthandler`` end the process with code 1 at the limit of step 5. This replaces an earlier timer."""
    with suppress(RuntimeError, OSError):  # The process has run out of threads or descriptors.
        # The watcher cannot run while an extension holds the GIL, but this timer can. Its stacks are discarded, because
        # writing them to a full pipe would block it.
        nowhere = os.open(os.devnull, os.O_WRONLY)
        faulthandler.dump_traceback_later(_seconds_until(base + _DEADLINE_AFTER), exit=True, file=nowhere)


def _say(text: str) -> None:
    with suppress(OSError):  # The descriptor may be closed. Another thread may hold the lock of `sys.stderr`.
        os.write(2, f"rpcnet: {text}\n".encode(errors="backslashreplace"))


def _awaited_threads() -> list[str]:
    """Return the names of the threads for which Python waits at exit.

    These are the threads that are not daemons, and the threads of executors, which are joined even if they are daemons.
    """
    of_executors = _executor_threads()
    others = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]
    return [thread.name for thread in others if not thread.daemon or thread in of_executors]


def _executor_threads() -> list[threading.Thread]:
    known = getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", ())
    return [thread for thread in threading.enumerate() if thread in known]


def _busy_executor_threads() -> list[threading.Thread]:
    """Return the threads of executors that run a job. An idle thread waits in ``_worker``."""
    frames = {thread: _frame_of(thread) for thread in _executor_threads()}
    return [thread for thread, frame in frames.items() if frame is not None and frame.f_code.co_name != "_worker"]


def _program_goes_on() -> bool:
    """Return whether the main thread still runs its program, instead of shutting down the interpreter.

    A main thread without a frame is flushing the standard streams, which is part of the shutdown.
    """
    is_shutting_down = getattr(threading, "_SHUTTING_DOWN", True)
    return not is_shutting_down and _frame_of(threading.main_thread()) is not None


def _frame_of(thread: threading.Thread) -> FrameType | None:
    return sys._current_frames().get(thread.ident or 0)  # noqa: SLF001 - documented


def _place_of(thread: threading.Thread) -> str:
    """Return the function and the line that a thread is executing, for a message."""
    frame = _frame_of(thread)
    if frame is None:
        return "native code"
    return f"{frame.f_code.co_name} ({frame.f_code.co_filename}, line {frame.f_lineno})"


def _seconds_until(time: float) -> float:
    return max(time - monotonic(), 0.0)
