"""Ends a simulation that hangs, with an error that says where. ``_run.py`` uses one ``Watchdog`` for each run.

The *scenario* is the async function of the test. A *turn* is one iteration of Trio's scheduler. Virtual time only
advances when all tasks wait. A scenario can hang in three ways:

1. **It waits forever.** Virtual time then jumps to the limit of the run, and ``_run.py`` cancels the scenario. The
   watchdog only records where the scenario was waiting, for the error message.
2. **Its tasks never all wait,** so virtual time stands still. The watchdog counts the turns at each virtual instant.
   Above a limit, it counts the steps of each task for a while. Then it cancels the scenario, with an error that names
   the busiest tasks and their positions.
3. **Its code does not return to Trio.** A thread checks periodically whether the scheduler has made a turn. If there
   was none, the thread writes the stack to stderr and sends SIGINT to the main thread. Trio raises KeyboardInterrupt in
   the stuck code, and ``_run.py`` converts that into the error. This repeats while the code stays stuck. If the
   scenario runs in another thread than the main thread, only the stack is written.

The rules of this file:

* If a cancelled scenario does not end for a while, the shields of its cancel scopes are removed. If that does not end
  the scenario either, the run is *abandoned*: the clock raises an error, which ends Trio's own loop.
* The thread acts only after several checks in a row have found no turn, so that a suspended machine does not count.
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
"""Limit on turns of the scheduler at one virtual instant."""
STUCK_AFTER = 60.0
"""Limit on real seconds without a turn of the scheduler."""

_INSTANT = 1e-3
"""Virtual seconds that count as one instant, so that tiny sleeps do not evade the check."""
_LOOKED_TURNS = 1000
_MORE_TURNS = 5_000
"""The turns that a cancelled scenario gets to end. It gets as many again after its shields are removed."""
_MORE_TIME = 100.0
"""Virtual seconds that a cancelled scenario gets to end, and as many again without shields."""
_LOOKS = 4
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
        max_turns: the maximum of turns of the scheduler at one virtual instant.
        stuck_after: real seconds that one turn may take; None for no limit.
    """

    def __init__(
        self, clock: MockClock, *, max_turns: int = MAX_TURNS, stuck_after: float | None = STUCK_AFTER
    ) -> None:
        self.error: ScenarioStuck | None = None
        """The error that describes the hang; None if there was no hang."""
        self.threads = SimulatedThreads()
        """The simulated threads. While one of them runs, its stack is examined instead of the event loop's."""
        self.stood = ""
        """Where the scenario was waiting at its time limit, one line per frame; empty if it did not reach the limit."""
        self._scope: trio.CancelScope | None = None
        """Cancels the scenario."""
        self._task: trio.lowlevel.Task | None = None
        self._outer = 0
        self._limit = math.inf
        """The virtual time at which the watchdog takes its next measure against a scenario that has not ended."""
        self._clock = clock
        self._max_turns = max_turns
        self._turns = self._since_turn = 0
        self._instant = 0.0
        self._look: _Look | None = None
        self._are_shields_open = self._is_over = False
        self._done = threading.Event()
        self._thread: threading.Thread | None = None
        if stuck_after is not None:
            self._thread = threading.Thread(target=self._watch, args=[stuck_after], name="rpcnet watchdog", daemon=True)
        self._watched = threading.current_thread()

    def bind(self, scope: trio.CancelScope) -> None:
        """Set the scope that cancels the scenario; called from the task that runs it."""
        self._scope, self._task, self._limit = scope, trio.lowlevel.current_task(), scope.deadline
        self._outer = len(self._task.child_nurseries)

    # --- a scenario that waits forever, or keeps time from advancing

    def before_io_wait(self, timeout: float) -> None:
        """Count a turn of the scheduler, and check the limits. Trio calls this once in each turn."""
        self._turns += 1
        if self._is_over:
            return
        now = self._clock.current_time()
        if now >= self._limit:
            self._outlive(now)
        elif now - self._instant > _INSTANT:
            # Time has advanced, so the count starts again.
            self._instant = now
            self._since_turn = self._turns
            if self._look is not None:
                self._look.end()
                self._look = None
        elif self._turns - self._since_turn > self._max_turns:
            self._spin(self._turns - self._since_turn - self._max_turns)

    def _spin(self, over: int) -> None:
        if self._look is None:
            self._look = _Look()
        if over == _LOOKED_TURNS:
            turns = f"{self._turns - self._since_turn} turns of the scheduler at {self._instant:g} virtual seconds"
            self.error = ScenarioStuck(f"{turns}: time does not pass{self._found(self._look)}")
            if self._scope is not None:
                self._scope.cancel(reason="virtual time does not pass")
        elif over == _LOOKED_TURNS + _MORE_TURNS:
            self._open_shields()
        elif over == _LOOKED_TURNS + 2 * _MORE_TURNS:
            self._end()

    def _found(self, look: _Look) -> str:
        if not look.steps:
            return f", since nothing is due; the scenario stands here:{self._standing()}"
        return "\n".join([f". Of the last {_LOOKED_TURNS} turns ran", *look.found()])

    def _standing(self) -> str:
        """Return where the scenario and the tasks in its own nurseries are waiting."""
        if self._task is None:
            return " nowhere"
        lines = [f"  {place}" for place in _places(self._task)]
        below = list(_children(self._task.child_nurseries[self._outer :]))
        for task in below[:_NAMED_TASKS]:
            lines += [f"  {task.name}", *(f"      {place}" for place in _places(task))]
        if len(below) > _NAMED_TASKS:
            lines.append(f"  and {len(below) - _NAMED_TASKS} tasks more")
        return "".join(f"\n{line}" for line in lines)

    def _outlive(self, now: float) -> None:
        """Record where the scenario is waiting at the limit of the run, and later that it has not ended."""
        if not self.stood:
            self.stood = self._standing()
            self._limit = now + _MORE_TIME
            return
        late = f"the scenario is not done at {now:g} virtual seconds, although it was cancelled long before"
        self.error = self.error or ScenarioStuck(f"{late}; it stands here:{self._standing()}")
        if self._are_shields_open:
            self._end()
        else:
            self._limit = now + _MORE_TIME
            self._open_shields()

    def _open_shields(self) -> None:
        self._are_shields_open = True
        if self._task is not None:
            open_shields(self._task)

    def _end(self) -> None:
        """End Trio's loop, which reads the clock in each turn."""
        self._is_over = True
        vars(self._clock)["current_time"] = self._raise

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
        before = -1
        looks = 0
        while not self._done.wait(seconds / _LOOKS):
            if self._turns != before or _is_debugged(self._frame()):
                before = self._turns
                looks = 0
                continue
            looks += 1
            if looks == _LOOKS:
                looks = 0
                self._bark(self._frame(), seconds)

    def _frame(self) -> FrameType | None:
        """Return the current frame of the running thread. Do not store it: that would keep its variables alive."""
        thread = self.threads.running or self._watched.ident or 0
        return sys._current_frames().get(thread)  # noqa: SLF001 - documented, for debuggers

    def _bark(self, frame: FrameType | None, seconds: float) -> None:
        stack = "".join(traceback.format_list(_below_trio(traceback.extract_stack(frame))))
        text = f"the scenario has not returned to Trio for {seconds:g} s of real time; it stands here:\n{stack}"
        self.error = self.error or ScenarioStuck(text)
        if sys.__stderr__ is not None:
            sys.__stderr__.write(text)
            sys.__stderr__.flush()
        # Python runs signal handlers only in the main thread. Without a handler, SIGINT is ignored or ends the process.
        if self._watched is threading.main_thread() and callable(signal.getsignal(signal.SIGINT)):
            if sys.platform == "win32":
                signal.raise_signal(signal.SIGINT)
            else:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)


class _Look(trio.abc.Instrument):
    """Counts the steps of each task from now on."""

    def __init__(self) -> None:
        self.steps: Counter[trio.lowlevel.Task] = Counter()
        trio.lowlevel.add_instrument(self)

    def end(self) -> None:
        """Stop counting."""
        trio.lowlevel.remove_instrument(self)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps[task] += 1

    def found(self) -> list[str]:
        """Return the busiest tasks and their positions."""
        lines = []
        for task, steps in sorted(self.steps.items(), key=lambda item: (-item[1], item[0].name))[:_NAMED_TASKS]:
            lines.append(f"  in {steps}: {task.name}")
            lines += [f"      {place}" for place in _places(task)]
        return lines


def _children(nurseries: Iterable[trio.Nursery]) -> Iterator[trio.lowlevel.Task]:
    """Yield the tasks in these nurseries and their descendants."""
    for nursery in nurseries:
        for task in sorted(nursery.child_tasks, key=lambda task: task.name):
            yield task
            yield from _children(task.child_nurseries)


def _places(task: trio.lowlevel.Task) -> Iterator[str]:
    """Return the innermost frames of a task, innermost last, without those inside Trio."""
    places = [
        f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}"
        for frame, line in task.iter_await_frames()
        if not frame.f_globals.get("__name__", "").startswith("trio.")
    ]
    yield from places[-_FRAMES:]


def _below_trio(stack: list[traceback.FrameSummary]) -> list[traceback.FrameSummary]:
    """Return the part of a stack that belongs to the running task: the frames after Trio's run loop."""
    depths_of_run_loops = [depth for depth, frame in enumerate(stack, 1) if frame.name == "unrolled_run"]
    return stack[depths_of_run_loops[-1] :] if depths_of_run_loops else stack


def _is_debugged(frame: FrameType | None) -> bool:
    """Return whether a debugger has a frame on this stack."""
    while frame is not None:
        if str(frame.f_globals.get("__name__", "")).startswith(_DEBUGGERS):
            return True
        frame = frame.f_back
    return False
