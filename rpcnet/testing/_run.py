"""``rpcnet.testing.run``, which runs a *scenario*, the async function of a test, with a simulated cluster.

It starts a Trio run with a virtual clock and an in-memory network, and returns the *trace*: the record of what has
happened. The calls nest like this: ``run`` -> ``_run_once`` -> ``trio.run`` -> ``_main`` -> the scenario. Below
``run``, errors are returned instead of raised, because a check of determinism compares the errors of two runs.

The rules of this file:

* Trio runs the runnable tasks in random order. During a run, the seed determines this order.
* A scenario that waits for something that never happens is cancelled after ``limit`` virtual seconds, with an error
  that says where it was waiting. ``_watchdog.py`` ends a scenario that keeps time from advancing, or that does not
  return to Trio.
* The scenario's error is raised as it is: the simulation's own nurseries do not wrap it in an exception group. It gets
  a note on how to reproduce the run, and where its trace is.
* Datagrams are recorded if two runs are compared, or if the trace of a failure is saved. But the trace that ``run``
  returns contains them only with ``trace_messages=True``.
"""

from __future__ import annotations

import inspect
import logging
import math
import os
import re
import threading
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import attrs
import trio
from trio.testing import MockClock

from rpcnet._middleware.middleware import sole_error
from rpcnet._net.environment import set_environment
from rpcnet._net.variables import read_variable
from rpcnet._simulator.net.memory import STARTS_AT, MemoryNetwork, SimulatedEnvironment, thread_seconds
from rpcnet._simulator.net.memory_threads import no_threads, threads_of_run
from rpcnet._simulator.traces.recorder import MAX_ENTRIES, Recorder
from rpcnet._simulator.traces.summary import summary
from rpcnet._simulator.traces.trace import Trace
from rpcnet._util.checks import check_number, check_whole
from rpcnet._util.concurrency.threads import set_portal_runner
from rpcnet._util.trio_internals import seeded_scheduler
from rpcnet.errors import ConfigError, NodeCrashed, RpcNetError

from ._cluster import SimulatedCluster
from ._determinism import FinishedRun, compare, is_check_wanted
from ._history import NotLinearizable
from ._observing import described
from ._processes import Supervision, start_thread_task
from ._schedule_listing import listing
from ._watchdog import MAX_TURNS, STUCK_AFTER, Watchdog

TRACE_DIR_VARIABLE = "RPCNET_TRACE_DIR"
_TEST_VARIABLE = "PYTEST_CURRENT_TEST"
_MAX_NAME = 150
"""The maximum length of a test's name in the name of a trace file."""


@attrs.frozen
class Reproduction:
    """What a user needs in order to reproduce a failed run."""

    scenario: str
    """The name of the scenario's function."""
    call: str | None
    """The call of ``run`` that repeats the run; None if the scenario has no name, or needs further arguments."""
    seed: int
    test: str
    """The id of the test in pytest; empty outside pytest."""
    directory: Path | None
    """The directory for the traces of failed runs; None to save no traces."""
    is_native: bool
    """Whether the run uses the native engine, with which the same seed gives another run."""

    @classmethod
    def of(cls, scenario: ScenarioFunction, seed: int, options: _Options, directory: str | Path | None) -> Reproduction:
        """Collect the values for a run; environment variables supply the test and the default directory."""
        trace_dir = directory or read_variable(TRACE_DIR_VARIABLE)
        test = os.environ.get(_TEST_VARIABLE, "").rpartition(" (")[0]  # pytest appends the phase, as in " (call)".
        name = getattr(scenario, "__qualname__", type(scenario).__qualname__)
        is_native = read_variable("RPCNET_ENGINE") == "native"
        has_name = inspect.isfunction(scenario) and scenario.__name__.isidentifier()
        call = f"rpcnet.testing.run({scenario.__name__}, seed={seed})" if has_name and options.are_defaults else None
        return cls(name, call, seed, test, Path(trace_dir) if trace_dir else None, is_native)

    @property
    def saves(self) -> bool:
        """Whether the trace is saved if the run fails."""
        return self.directory is not None

    def explain(self, error: BaseException, *recorders: Recorder) -> None:
        """Save the trace of each run, and add notes to the error: how to reproduce it, and what happened."""
        test = f", in {self.test}" if self.test else ""
        engine = " with RPCNET_ENGINE=native" if self.is_native else ""
        call = self.call or f"pass seed={self.seed} to the same call of rpcnet.testing.run"
        error.add_note(f"Seed {self.seed}. The same again: {call}{engine}{test}")
        if self.directory is not None:
            for number, recorder in enumerate(recorders, 1):
                error.add_note(self._save(self.directory, recorder, f"-run{number}" if len(recorders) > 1 else ""))
        if lines := _report(sole_error(error), recorders[0]):
            error.add_note("\n".join(["What happened:", *lines]))

    def _save(self, directory: Path, recorder: Recorder, suffix: str) -> str:
        """Save the complete trace of one run, and return the note that tells the user where it is."""
        name = re.sub(r"[^A-Za-z0-9_.\[\]=-]+", "-", self.test or self.scenario).strip("-")[-_MAX_NAME:]
        path = directory / f"{name}-seed{self.seed}{suffix}.trace.jsonl"
        try:
            directory.mkdir(parents=True, exist_ok=True)
            recorder.complete.save(path)
        except OSError as error:
            return f"The trace is not saved: {path}: {error.strerror}"
        return f"The trace is saved; see it with: rpcnet sim replay {path}"


def _report(error: BaseException, recorder: Recorder) -> list[str]:
    """Return the lines that show the faults and the story of a failed run."""
    trace = recorder.without_messages
    ended_at = math.inf if recorder.ended_at is None else recorder.ended_at
    # A history is checked at the end of a run, but its error knows when the violation happened.
    failed_at = error.at if isinstance(error, NotLinearizable) else None
    story = summary(
        trace, described(error), parameters=recorder.parameters, failed_at=failed_at, raised_at=recorder.raised_at
    )
    lines = [*listing(recorder.schedules, ended_at, trace.nodes), *story]
    if recorder.dropped_log_level:
        level = "INFO" if recorder.dropped_log_level >= logging.INFO else "DEBUG"
        remedy = f"pass --log-level={level}" if _TEST_VARIABLE in os.environ else f"set the root logger to {level}"
        lines.append(f"Records below the log level were dropped. To see them here, {remedy}.")
    return lines


ScenarioFunction = Callable[[SimulatedCluster], Awaitable[object]]
_MAX_STARTS_AT = 1e11
"""A day in the year 5138."""


def run(
    scenario: ScenarioFunction,
    *,
    seed: int = 0,
    limit: float = 3600.0,
    starts_at: float = STARTS_AT,
    check_determinism: bool | None = None,
    trace_messages: bool = False,
    trace_dir: str | Path | None = None,
    max_trace_entries: int = MAX_ENTRIES,
    max_turns: int = MAX_TURNS,
    stuck_after: float | None = STUCK_AFTER,
    strict: bool = False,
    allow_errors: tuple[type[BaseException], ...] = (),
) -> Trace:
    """Run a scenario in virtual time and return its trace. Synchronous: call it from an ordinary test function.

    Args:
        scenario: an async function that takes the cluster. Nodes still running when it returns are ended without a
            goodbye.
        seed: determines everything that is random; an integer, 0 or more.
        limit: virtual seconds after which the run is ended.
        starts_at: the time of all wall clocks when the run begins, in seconds since 1970; by default in 2030.
            Certificates are validated against these clocks, so certificates from files need a time at which they are
            valid.
        check_determinism: whether to run the scenario twice and compare. Its side effects then happen twice. Both runs
            share this process, so effects of ``PYTHONHASHSEED``, such as the order of a set of strings, go unnoticed.
            None reads the environment variable ``RPCNET_CHECK_DETERMINISM``: any value but 0 checks every run.
        trace_messages: whether the trace includes the fate of each datagram.
        trace_dir: the directory for the trace of a failed run, messages included. None reads the environment variable
            ``RPCNET_TRACE_DIR``; if that is not set, no trace is saved.
        max_trace_entries: how many events and faults the trace keeps, and how many messages. The latest are kept.
        max_turns: the maximum number of iterations of Trio's scheduler at one virtual instant.
        stuck_after: real seconds that the scenario may run without returning to Trio; None for no limit.
        strict: whether the scenario and the nodes from ``start`` are treated like programs; see ``cluster.spawn``.
        allow_errors: the exceptions that programs, handlers and periodic methods may raise without failing the run.

    Raises:
        ConfigError: an argument is out of range, or the scenario is not an async function; a ValueError.
        TimeoutError: the scenario took longer than ``limit`` virtual seconds; the message shows where it was waiting.
        ScenarioStuck: the scenario kept time from advancing, or did not return to Trio; a TimeoutError.
        NotDeterministic: the scenario was run twice, and the runs differed; an AssertionError.
        NodeCrashed: a node of the cluster had an internal error.
    """
    __tracebackhide__ = True
    _check(scenario, seed, max_trace_entries)
    runs_twice = is_check_wanted() if check_determinism is None else check_determinism
    options = _Options(starts_at, limit, max_turns, stuck_after, strict, allow_errors)
    reproduction = Reproduction.of(scenario, seed, options, trace_dir)
    needs_datagrams = runs_twice or reproduction.saves
    run_once = partial(_record, scenario, seed, options, max_trace_entries, keeps=needs_datagrams, shows=trace_messages)
    first = run_once()
    second = run_once() if runs_twice else first
    error = _explained(first, second, reproduction)
    if error is not None:
        try:
            raise error
        finally:
            del error, first, second  # Avoid a reference cycle through the traceback and this frame.
    return first.recorder.trace


def _record(
    scenario: ScenarioFunction, seed: int, options: _Options, max_entries: int, *, keeps: bool, shows: bool
) -> FinishedRun:
    """Run a scenario once, with a new recorder.

    ``keeps`` says whether datagrams are recorded, and ``shows`` whether they are in the trace that ``run`` returns.
    """
    recorder = Recorder(seed, max_entries=max_entries, keeps_messages=keeps)
    if shows:
        recorder.show_messages()
    return FinishedRun(recorder, _run_once(scenario, seed, options, recorder))


def _explained(first: FinishedRun, second: FinishedRun, reproduction: Reproduction) -> BaseException | None:
    """Return the error that ``run`` raises, with notes on how to reproduce it; None if the test has passed.

    The result is the error of the first run, or else the difference between the runs. Without a check of determinism,
    the scenario has run only once, and ``second`` is the same object as ``first``.
    """
    error = first.error
    difference = compare(first, second)
    if difference is not None and error is not None:
        error.add_note(f"This error may not be reproducible: {difference}")
    error = error or difference
    if error is not None:
        recorders = [first.recorder] if difference is None else [first.recorder, second.recorder]
        reproduction.explain(error, *recorders)
    return error


@attrs.frozen
class _Options:
    """The validated arguments of :func:`run` that apply to each single run."""

    starts_at: float
    limit: float
    max_turns: int
    stuck_after: float | None
    is_strict: bool
    allowed: Any
    """The argument ``allow_errors``."""

    @property
    def are_defaults(self) -> bool:
        usual_limit = inspect.signature(run).parameters["limit"].default
        return self == _Options(STARTS_AT, usual_limit, MAX_TURNS, STUCK_AFTER, is_strict=False, allowed=())

    def __attrs_post_init__(self) -> None:
        are_classes = isinstance(self.allowed, tuple) and all(
            isinstance(kind, type) and issubclass(kind, BaseException) for kind in self.allowed
        )
        if not are_classes:
            raise ConfigError(f"allow_errors = {self.allowed!r}: must be a tuple of exception classes")
        if not 0.0 <= self.starts_at <= _MAX_STARTS_AT:
            raise ConfigError(f"starts_at = {self.starts_at!r}: must be seconds between 0 and {_MAX_STARTS_AT:g}")
        if not self.limit > 0.0:
            raise ConfigError(f"limit = {self.limit!r}: must be virtual seconds, above 0")
        check_number("max_turns", self.max_turns, 1)
        if self.stuck_after is not None and not 0.0 < self.stuck_after <= threading.TIMEOUT_MAX:
            raise ConfigError(f"stuck_after = {self.stuck_after!r}: must be seconds, above 0, or None")


def _check(scenario: object, seed: object, max_trace_entries: int) -> None:
    """Validate the arguments of :func:`run` that are not part of ``_Options``."""
    if inspect.iscoroutine(scenario):
        scenario.close()  # Avoid the warning that the coroutine was never awaited.
    if not callable(scenario):
        raise ConfigError(f"scenario: must be an async function of the cluster, not {scenario!r}")
    check_whole("seed", seed, 0)
    check_number("max_trace_entries", max_trace_entries, 1)


def _run_once(scenario: ScenarioFunction, seed: int, options: _Options, recorder: Recorder) -> BaseException | None:
    """Run a scenario in a new Trio run, and return the error with which it has failed, if any."""
    clock = MockClock(autojump_threshold=0)
    watchdog = Watchdog(clock, max_turns=options.max_turns, stuck_after=options.stuck_after)
    # The cluster shares this object: it reports a failing process there, and registers the globals that it replaces.
    supervision = Supervision(seed, options.is_strict, options.allowed)
    main = partial(_main, scenario, supervision, options, recorder, watchdog)
    try:
        with (
            watchdog,
            seeded_scheduler(seed),
            no_threads(thread_seconds, start_thread_task),  # `trio.to_thread` uses simulated threads.
            watchdog.threads.installed(),  # In simulated threads, `time.sleep` and locks wait in virtual time.
            supervision.patches,  # This undoes what the cluster replaces during the run.
        ):
            error = trio.run(main, clock=clock, instruments=[watchdog])
    except BaseException as raised:
        # The watchdog stops stuck code with SIGINT, which looks like Ctrl-C. But it sets `watchdog.error` first.
        if watchdog.error is None and not isinstance(raised, Exception):
            raise  # A real interruption, such as Ctrl-C.
        error = raised
    if error is not None and not options.is_strict:
        _hint_at_security(sole_error(error))
    # A failing process and the watchdog both cancel the scenario, so their errors are the cause of any other.
    return supervision.failure or watchdog.error or error


def _hint_at_security(error: BaseException) -> None:
    """Add a note to an error that probably comes from a node or client that lacks the cluster's secret."""
    if isinstance(error, RpcNetError) and re.search("certificate|without a secret", str(error)):
        error.add_note(
            "A simulated cluster has its own secret. Pass security=cluster.security to the nodes and clients that "
            "the test opens itself, or run it with strict=True."
        )


async def _main(
    scenario: ScenarioFunction, supervision: Supervision, options: _Options, recorder: Recorder, watchdog: Watchdog
) -> BaseException | None:
    """Be the main task of the Trio run: set up network and cluster, run the scenario, and return its error, if any."""
    # Set up what nodes get instead of a real machine: the network, the environment and the threads.
    seed = supervision.seed
    threads_of_run.set(watchdog.threads)
    network = MemoryNetwork(Random(seed))
    if recorder.keeps_messages:
        network.observer = recorder.carry
    environment = SimulatedEnvironment(network, seed)
    environment.starts_at = options.starts_at
    set_environment(environment)
    set_portal_runner(environment.run_with_portal)  # Simulate the threads that call back into Trio through a portal.
    # Run the scenario, and then end all nodes.
    error: BaseException | None = None
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(network.run)
            cluster = SimulatedCluster(nursery, network, recorder)
            cluster._supervise(supervision)  # noqa: SLF001 - not for scenarios
            try:
                with supervision.scope:  # A process that fails the run cancels this scope.
                    error = await _error_of(scenario, cluster, seed, options.limit, watchdog)
                recorder.ended_at = network.clock()
                await _end(cluster, supervision, recorder, error)
            except BaseException as interruption:
                # The run is interrupted, so let all processes unwind, without waiting for them as `end` does. After
                # GeneratorExit, even that is impossible: the watchdog has ended Trio's loop, so no task runs any more.
                if not isinstance(interruption, GeneratorExit):
                    cluster._abort()  # noqa: SLF001 - as above
                raise
            nursery.cancel_scope.cancel(reason="the scenario is over")
    except ExceptionGroup as group:
        return _main_error(group, error)
    return error


async def _end(
    cluster: SimulatedCluster, supervision: Supervision, recorder: Recorder, error: BaseException | None
) -> None:
    """End all processes after the scenario, given the scenario's error."""
    if error is None or supervision.failure is not None:
        await cluster.end()
        return
    recorder.raised_at = cluster._raised_at(error)  # noqa: SLF001 - not for scenarios
    await cluster.end()
    # The end can reveal the failure of a background task, which must not hide the scenario's own error.
    _add_other_errors(error, [supervision.failure])
    supervision.failure = None


async def _error_of(
    scenario: ScenarioFunction, cluster: SimulatedCluster, seed: int, limit: float, watchdog: Watchdog
) -> BaseException | None:
    """Run the scenario for at most ``limit`` virtual seconds, and return its error; None if it has succeeded."""
    __tracebackhide__ = True
    try:
        with trio.move_on_after(limit) as scope:
            watchdog.bind(scope)  # The watchdog notes where the scenario is at the limit, and can cancel it if stuck.
            await _called(scenario, cluster)
    except trio.Cancelled, KeyboardInterrupt, SystemExit, GeneratorExit:
        raise
    except BaseException as error:  # Not only `Exception`, from which the errors of `pytest.fail` do not derive.
        if isinstance(error, BaseExceptionGroup) and not isinstance(error, Exception):
            raise  # The group contains an interruption, such as one of those above.
        return error
    if not scope.cancelled_caught:
        return None
    late = f"the scenario is not done after {limit} virtual seconds (seed {seed})"
    return TimeoutError(f"{late}; it was waiting here:{watchdog.position_at_limit}")


def _called(scenario: ScenarioFunction, cluster: SimulatedCluster) -> Awaitable[object]:
    """Call the scenario, and return its coroutine."""
    returned: Any = scenario(cluster)
    if not inspect.isawaitable(returned):
        raise ConfigError(f"scenario: must be an async function of the cluster; {scenario!r} returned {returned!r}")
    return returned


def _main_error(group: ExceptionGroup[Exception], scenario_error: BaseException | None) -> BaseException:
    """Choose the error to raise when tasks of the cluster have failed, and add all other errors to it as notes.

    That error is a ``NodeCrashed`` if the group contains one, and otherwise the whole group.
    """
    chosen: BaseException = next((error for error in group.exceptions if isinstance(error, NodeCrashed)), group)
    other_errors = [scenario_error]
    if chosen is not group:
        other_errors += group.exceptions
    _add_other_errors(chosen, other_errors)
    return chosen


def _add_other_errors(chosen: BaseException, other_errors: list[BaseException | None]) -> None:
    for error in other_errors:
        if error is not None and error is not chosen:
            chosen.add_note("Another error occurred too:\n" + "".join(traceback.format_exception(error)).rstrip())
