"""Ends a simulation that hangs, with an error that says where. ``_run.py`` uses one ``Watchdog`` for each run.

The *scenario* is the async function of the test. An *iteration* is one pass of Trio's scheduler. Virtual time only
advances when all tasks wait. A scenario can hang in three ways:

1. **It waits forever.** Virtual time then jumps to the limit of the run, and ``_run.py`` cancels the scenario. The
   watchdog only records where the scenario was waiting, for the error message.
2. **Its tasks never all wait,** so virtual time stands still. The watchdog counts the iterations at each virtual
   instant. Above a limit, it counts the steps of each task for a while. Then it cancels the scenario, with an error
   that names the busiest tasks and their positions.
3. **Its code does not return to Trio.** A thread checks periodically whether the scheduler has made an iteration. If
   there was none, the thread writes the stack to stderr and sends SIGINT to the main thread. Trio raises
   KeyboardInterrupt in the stuck code, and ``_run.py`` converts that into the error. This repeats while the code stays
   stuck. If the scenario runs in another thread than the main thread, only the stack is written.

The rules of this file:

* If a cancelled scenario does not end for a while, its shields are *opened*: ``shield`` is set to False on its cancel
  scopes. If that does not end the scenario either, the run is *abandoned*: the clock raises an error, which ends Trio's
  own loop.
* The thread acts only after several checks in a row have found no iteration, so that a suspended machine does not
  count.
* A scenario under a debugger is not interrupted.
* Nothing here changes the order in which tasks run.
"""

from __future__ import annotations

import math
import signal
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from types import FrameType, TracebackType
from typing import Self

import trio
from trio.testing import MockClock

from rpcnet._simulator.net.memory_threads import SimulatedThreads

from ._killing import open_shields

MAX_TURNS = 100_000
"""Limit on iterations of the scheduler at one virtual instant."""
STUCK_AFTER = 60.0
"""Limit on real seconds without an iteration of the scheduler."""

_INSTANT = 1e-3
"""Virtual seconds that count as one instant, so that tiny sleeps do not evade the check."""
_SAMPLED_ITERATIONS = 1000
"""The iterations during which the steps of each task are counted, to find the busiest tasks."""
_MORE_ITERATIONS = 5_000
"""The iterations that a cancelled scenario gets to end. It gets as many again after its shields are removed."""
_MORE_TIME = 100.0
"""The virtual seconds that a cancelled scenario gets to end. It gets as many again after its shields are removed."""
_CHECKS = 4
"""How many checks the thread makes within ``stuck_after`` seconds."""
_NAMED_TASKS = 5
"""The maximum number of tasks in an error message."""
_FRAMES = 4
"""The maximum number of frames that are shown for each task."""
_DEBUGGERS = ("bdb", "pdb", "pydevd", "_pydevd", "debugpy", "IPython.core.debugger")


class ScenarioStuck(TimeoutError):
    """A scenario kept virtual time from advancing, or did not return to Trio."""


class Watchdog(trio.abc.Instrument):
    """Watches one run, as a Trio instrument and from a thread; a context manager around the run.

    Args:
        clock: the clock of the run.
        max_turns: the maximum of iterations of the scheduler at one virtual instant.
        stuck_after: real seconds that one iteration may take; None for no limit.
    """

    def __init__(
        self, clock: MockClock, *, max_turns: int = MAX_TURNS, stuck_after: float | None = STUCK_AFTER
    ) -> None:
        self.error: ScenarioStuck | None = None
        """The error that describes the hang; None if there was no hang."""
        self.threads = SimulatedThreads()
        """The simulated threads. While one of them runs, its stack is examined instead of the event loop's."""
        self.position_at_limit = ""
        """Where the scenario was waiting at its time limit, one line per frame; empty if it did not reach the limit."""
        self._scope: trio.CancelScope | None = None
        """Cancels the scenario."""
        self._task: trio.lowlevel.Task | None = None
        """The task that runs the scenario."""
        self._n_outer_nurseries = 0
        """How many nurseries that task had open before the scenario began. They contain the cluster's tasks."""
        self._limit = math.inf
        """The virtual time of the next call of ``_on_time_limit``. At first, this is the deadline of the scenario."""
        self._clock = clock
        self._max_turns = max_turns
        self._iterations = 0
        """The number of iterations so far."""
        self._instant = 0.0
        """The virtual time at which the clock was last seen to advance."""
        self._iterations_before_instant = 0
        """The value of ``_iterations`` at that time."""
        self._step_counter: _StepCounter | None = None
        """Counts the steps of each task; None unless there were too many iterations at the current instant."""
        self._are_shields_open = False
        """Whether the shields were opened. If the scenario still does not end, the next stage abandons the run."""
        self._is_abandoned = False
        """Whether the clock has been made to raise. ``before_io_wait`` must not read it any more then."""
        self._done = threading.Event()
        """Tells the watching thread to end."""
        self._thread: threading.Thread | None = None
        if stuck_after is not None:
            self._thread = threading.Thread(target=self._watch, args=[stuck_after], name="rpcnet watchdog", daemon=True)
        self._watched = threading.current_thread()
        """The thread that runs Trio."""

    def bind(self, scope: trio.CancelScope) -> None:
        """Set the scope that cancels the scenario; called from the task that runs it."""
        self._scope = scope
        self._task = trio.lowlevel.current_task()
        self._limit = scope.deadline
        self._n_outer_nurseries = len(self._task.child_nurseries)

    # --- a scenario that waits forever, or keeps time from advancing

    def before_io_wait(self, timeout: float) -> None:
        """Count an iteration of the scheduler, and check the limits. Trio calls this once in each iteration."""
        self._iterations += 1
        if self._is_abandoned:
            return
        now = self._clock.current_time()
        iterations_at_instant = self._iterations - self._iterations_before_instant
        if now >= self._limit:
            self._on_time_limit(now)
        elif now - self._instant > _INSTANT:
            # Time has advanced, so the count starts again.
            self._instant = now
            self._iterations_before_instant = self._iterations
            if self._step_counter is not None:
                self._step_counter.end()
                self._step_counter = None
        elif iterations_at_instant > self._max_turns:
            self._on_too_many_iterations(iterations_at_instant)

    def _on_too_many_iterations(self, iterations_at_instant: int) -> None:
        """Escalate while time stands still: count steps, cancel the scenario, open its shields, abandon the run."""
        if self._step_counter is None:
            self._step_counter = _StepCounter()
        # This is called in every iteration above the limit, so each stage is reached exactly once.
        excess = iterations_at_instant - self._max_turns
        if excess == _SAMPLED_ITERATIONS:
            summary = f"{iterations_at_instant} turns of the scheduler at {self._instant:g} virtual seconds"
            self.error = ScenarioStuck(f"{summary}: time does not pass{self._describe_busy_tasks(self._step_counter)}")
            if self._scope is not None:
                self._scope.cancel(reason="virtual time does not pass")
        elif excess == _SAMPLED_ITERATIONS + _MORE_ITERATIONS:
            self._open_shields()
        elif excess == _SAMPLED_ITERATIONS + 2 * _MORE_ITERATIONS:
            self._abandon_run()

    def _describe_busy_tasks(self, counter: _StepCounter) -> str:
        """Return the end of the error message: the tasks that have run, or where the scenario waits if none has."""
        if not counter.steps:
            return f", since nothing is due; the scenario is waiting here:{self._describe_waits()}"
        return "\n".join([f". The busiest tasks of the last {_SAMPLED_ITERATIONS} turns:", *counter.describe_busiest()])

    def _describe_waits(self) -> str:
        """Return where the scenario and the tasks in its own nurseries are waiting."""
        if self._task is None:
            return " nowhere"
        lines = [f"  {position}" for position in _positions(self._task)]
        descendants = list(_children(self._task.child_nurseries[self._n_outer_nurseries :]))
        for task in descendants[:_NAMED_TASKS]:
            lines.append(f"  {task.name}")
            lines += [f"      {position}" for position in _positions(task)]
        if len(descendants) > _NAMED_TASKS:
            lines.append(f"  and {len(descendants) - _NAMED_TASKS} more tasks")
        return "".join(f"\n{line}" for line in lines)

    def _on_time_limit(self, now: float) -> None:
        """Escalate while the scenario outlives its limit. This is called up to three times, ``_MORE_TIME`` apart.

        The first call records where the scenario waits, the second opens its shields, and the third abandons the run.
        """
        if not self.position_at_limit:
            # The scenario's own deadline is about to cancel it.
            self.position_at_limit = self._describe_waits()
            self._limit = now + _MORE_TIME
            return
        late = f"the scenario is not done at {now:g} virtual seconds, although it was cancelled long before"
        self.error = self.error or ScenarioStuck(f"{late}; it is waiting here:{self._describe_waits()}")
        if self._are_shields_open:
            self._abandon_run()
        else:
            self._limit = now + _MORE_TIME
            self._open_shields()

    def _open_shields(self) -> None:
        self._are_shields_open = True
        if self._task is not None:
            open_shields(self._task)

    def _abandon_run(self) -> None:
        """Make the clock raise an error. That ends Trio's loop, which reads the clock in each iteration."""
        self._is_abandoned = True
        vars(self._clock)["current_time"] = self._raise  # This hides the method, on this one clock object.

    def _raise(self) -> float:
        raise self.error or ScenarioStuck("the scenario is over")

    # --- code that does not return

    def __enter__(self) -> Self:
        """Start watching the current thread."""
        self._watched = threading.current_thread()
        if self._thread is not None:
            self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        """Stop watching. A signal already sent arrives before this returns."""
        self._done.set()
        if self._thread is not None:
            self._thread.join()

    def _watch(self, seconds: float) -> None:
        """Interrupt the scenario whenever one iteration takes more than this many seconds. This runs in a thread."""
        iterations_seen = -1
        checks_without_iteration = 0
        while not self._done.wait(seconds / _CHECKS):
            if self._iterations != iterations_seen or _is_debugged(self._frame()):
                iterations_seen = self._iterations
                checks_without_iteration = 0
                continue
            checks_without_iteration += 1
            if checks_without_iteration == _CHECKS:
                checks_without_iteration = 0
                self._interrupt(self._frame(), seconds)

    def _frame(self) -> FrameType | None:
        """Return the current frame of the running thread. Do not store it: that would keep its variables alive."""
        thread = self.threads.running or self._watched.ident or 0
        return sys._current_frames().get(thread)  # noqa: SLF001 - documented, for debuggers

    def _interrupt(self, frame: FrameType | None, seconds: float) -> None:
        """Record and print where the scenario is stuck, and interrupt it with SIGINT if that is possible."""
        stack = "".join(traceback.format_list(_below_trio(traceback.extract_stack(frame))))
        text = f"the scenario has not returned to Trio for {seconds:g} s of real time; it is stuck here:\n{stack}"
        self.error = self.error or ScenarioStuck(text)
        if sys.__stderr__ is not None:
            sys.__stderr__.write(text)
            sys.__stderr__.flush()
        # SIGINT only helps if the scenario runs in the main thread, because Python runs signal handlers only there. It
        # also needs a handler. Without a handler, the signal would be ignored, or would end the whole process.
        if self._watched is threading.main_thread() and callable(signal.getsignal(signal.SIGINT)):
            if sys.platform == "win32":
                signal.raise_signal(signal.SIGINT)
            else:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)


class _StepCounter(trio.abc.Instrument):
    """Counts the steps of each task from now on."""

    def __init__(self) -> None:
        self.steps: Counter[trio.lowlevel.Task] = Counter()
        trio.lowlevel.add_instrument(self)

    def end(self) -> None:
        """Stop counting."""
        trio.lowlevel.remove_instrument(self)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps[task] += 1

    def describe_busiest(self) -> list[str]:
        """Return lines that name the busiest tasks, with their numbers of steps and their positions."""
        lines = []
        for task, steps in sorted(self.steps.items(), key=lambda item: (-item[1], item[0].name))[:_NAMED_TASKS]:
            lines.append(f"  {task.name} ran in {steps} turns")
            lines += [f"      {position}" for position in _positions(task)]
        return lines


def _children(nurseries: Iterable[trio.Nursery]) -> Iterator[trio.lowlevel.Task]:
    """Yield the tasks in these nurseries and their descendants."""
    for nursery in nurseries:
        for task in sorted(nursery.child_tasks, key=lambda task: task.name):
            yield task
            yield from _children(task.child_nurseries)


def _positions(task: trio.lowlevel.Task) -> Iterator[str]:
    """Yield file, line and function for the innermost frames of a task, innermost last. Trio's frames are left out."""
    positions = [
        f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}"
        for frame, line in task.iter_await_frames()
        if not frame.f_globals.get("__name__", "").startswith("trio.")
    ]
    yield from positions[-_FRAMES:]


def _below_trio(stack: list[traceback.FrameSummary]) -> list[traceback.FrameSummary]:
    """Return the part of a stack that belongs to the running task: the frames after Trio's run loop."""
    # `unrolled_run` is the function of Trio's run loop.
    depths_of_run_loops = [depth for depth, frame in enumerate(stack, 1) if frame.name == "unrolled_run"]
    return stack[depths_of_run_loops[-1] :] if depths_of_run_loops else stack


def _is_debugged(frame: FrameType | None) -> bool:
    """Return whether a debugger has a frame on this stack."""
    while frame is not None:
        if str(frame.f_globals.get("__name__", "")).startswith(_DEBUGGERS):
            return True
        frame = frame.f_back
    return False
