"""The part of ``SimulatedCluster`` that starts, observes and kills simulated processes.

The words of this file:

* The *scenario* is the test's own async function.
* A simulated *process* is a tree of Trio tasks. It runs either a node from ``SimulatedCluster.start``, or a *program*
  from ``spawn``: an async function of the user, which opens its own nodes, servers or clients.
* A *host* is the ``SimulatedNode`` on which a process runs. At a restart, the same host gets a new process.
  ``host.host`` is its IP address. ``host.node`` is its ``Node``, or a placeholder until a program has opened a node.
* In a *strict* process, functions of the standard library such as ``time.time`` and ``os.urandom`` return virtual time
  and seeded randomness (``_virtual.py``). Programs are always strict, and ``run(strict=True)`` makes the scenario and
  all nodes strict.
* A *fault schedule* is a list of faults, which ``SimulatedCluster.play`` injects at their times.

The root task of a process is ``_live``, and its calls nest like this::

    _live                       gives the task the clock and the environment of its host
      _run_with_background      opens a nursery for helper tasks
        _run_node               enters the node, and records its events; or else:
        _run_program            calls the program, and reports how it has ended

A real crash runs no ``finally``, but the only way to end a Trio task is to let it unwind. So a process dies in stages:

1. ``_kill`` takes the host off the network, and *freezes* the tasks: the scheduler skips them (``_pausing.py``).
2. ``_finish_killing`` cancels the frozen tasks. They still do not run. But a cancelled task stops waiting, so a lock or
   a channel that it shares with other processes is not handed to a dead task.
3. ``_unwind`` lets the tasks run to their end, but only after the scenario is over (``_killing.py``).

Two flags say why a process ends, and so what happens to an error that reaches ``_live``:

    process.is_dead   _is_ending   the process                           its error
    yes               either       was killed, and unwinds in stage 3    is ignored
    no                yes          outlived the scenario: only stage 3   is ignored for a program, and raised for a node
    no                no           has returned or raised by itself      is raised

A failed ``assert`` in any process fails the run. In a strict process, so does every exception that its program raises,
or that a handler raises without declaring it.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from functools import partial
from typing import Any

import attrs
import trio

from rpcnet._core.codec.shared_parts import parts_in_use
from rpcnet._handlers.abandoning import CLEANUP_TIMEOUT
from rpcnet._handlers.asyncio.hints import lacks_asyncio
from rpcnet._middleware.middleware import sole_error
from rpcnet._net.environment import set_environment_here
from rpcnet._simulator.net.memory import MemoryNetwork
from rpcnet._simulator.net.memory_store import is_failure_of_store
from rpcnet._simulator.traces.fields import CallStep, HostChange
from rpcnet._simulator.traces.recorder import Moment, Recorder
from rpcnet._util.observers import RunObserver, run_observer
from rpcnet._util.tracebacks import keeping_frames
from rpcnet._util.trio_internals import default_limiter_from
from rpcnet.errors import JoinError
from rpcnet.events import ClusterEvent, EventsDropped, LinkDegraded, NodeEvent
from rpcnet.node import Node

from ._call_identity import Port
from ._host_faults import HostFaults
from ._killing import ShieldOpener, open_shields
from ._nodes import DiskLoss, Process, SimulatedNode, current_process
from ._observing import CallRecorder, Calls, described, recorded_log, watched_callers, watched_exits, watched_log_level
from ._virtual import virtual_machine

RETRY_INTERVAL = 1.0
"""Seconds after which a process starts again, if it could not join while a fault schedule was injecting faults."""
_DEAD = "dead"
"""The reason for which the tasks of a killed process are frozen."""
_FIRST_SEEN = "_first_seen_by_simulation"
"""The attribute in which an exception keeps the token of a run, and the ``Moment`` at which that run first saw it. A
table of exceptions would keep their frames alive.
"""
_MAX_INTACT = 10
"""How many recently killed processes keep their connections, because the scenario may still be looking at them. Older
ones drop their connections, to save memory.
"""


@attrs.define(eq=False)
class Supervision:
    """The options and the state that ``run`` shares with its cluster."""

    seed: int = 0
    is_strict: bool = False
    allowed: tuple[type[BaseException], ...] = ()
    """The classes of exceptions that do not fail the run; see ``allow_errors``."""
    patches: ExitStack = attrs.field(factory=ExitStack)
    """Undoes all replacements of global functions after the run."""
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    """Cancels the scenario."""
    failure: BaseException | None = None
    """The first exception in a process that fails the run."""


def leaves_of(error: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions inside a group and its nested groups. For any other exception, yield the exception."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from leaves_of(inner)
    else:
        yield error


def _is_assertion(error: BaseException) -> bool:
    """Return whether an exception comes from a failed ``assert``, or from ``pytest.fail`` or ``pytest.raises``."""
    is_of_pytest = type(error).__name__ == "Failed" and not isinstance(error, Exception)
    return is_of_pytest or isinstance(error, AssertionError)


def _describe(event: ClusterEvent) -> str:
    """Return the text of a membership event for the trace."""
    match event:
        case NodeEvent(node=node):
            return f"{type(event).__name__} {node.name} boot={node.boot_id} inc={node.incarnation} {node.state.value}"
        case LinkDegraded(node=node):
            return f"LinkDegraded {node.name}"
        case EventsDropped(count=count):
            return f"EventsDropped {count}"
        case _:
            return type(event).__name__


class Processes(HostFaults):
    """Runs the processes of a cluster. ``SimulatedCluster`` derives from this class, and calls its private methods.

    ``HostFaults`` and its base ``ClusterState`` provide ``_network``, the ``_clocks`` of the hosts, the scheduler's
    ``_queue``, ``_note``, which adds an entry to the trace, and ``_notify``, which wakes the tasks that wait for a
    change in the cluster.
    """

    def __init__(self, nursery: trio.Nursery, network: MemoryNetwork, recorder: Recorder) -> None:
        super().__init__(nursery, network, recorder)
        self._supervision = Supervision()
        self._scenario = Process("scenario", self._environment, background=nursery)
        self._trees: dict[Process, None] = {}
        """The processes whose tasks still exist, including killed processes; the oldest first."""
        self._recently_dead: list[Process] = []
        """The killed processes that still have their connections; see ``_MAX_INTACT``."""
        self._opener = ShieldOpener()
        """Removes the shields of cancel scopes in the processes that unwind."""
        self._calls = Calls(recorder.parameters)
        """Numbers the calls, so that the trace can connect the entries of a caller and of a server."""
        self._n_processes = 0
        """How many processes were ever started."""
        self._n_schedules = 0
        """How many fault schedules are playing now."""
        self._is_virtual = False
        """Whether the clocks and the randomness of the standard library have been replaced."""
        self._is_ending = False
        """Whether the scenario is over. What processes do while they unwind is not recorded."""
        self._is_dropping = False
        """Whether a dead process is dropping its connections. That ends its calls, which the process cannot observe."""
        self._token = object()
        """Identifies this run in ``_FIRST_SEEN``, because a test may raise one exception object in several runs."""

    def _supervise(self, supervision: Supervision) -> None:
        """Install the hooks through which the cluster sees the nodes, calls and log messages of the run."""
        self._supervision = supervision
        self._environment.process = self._scenario
        self._scenario.is_strict = supervision.is_strict
        self._scenario.seed = str(supervision.seed)
        # Every node, server and client of this run reports to these hooks when it opens. The last two hooks give it the
        # nursery for helper tasks of its process, and a simulated asyncio loop.
        run_observer.set(
            RunObserver(self._on_endpoint, self._on_node, lambda: self._calling().background, self._open_loop)
        )
        # `parts_in_use` is the codec's global record of the large arguments that are still in memory. An earlier run
        # may have left such an argument for the garbage collector. If this run sent an equal argument, the codec would
        # take it for a repetition, so the run would depend on the runs before it.
        parts_in_use.clear()
        enter = supervision.patches.enter_context
        enter(recorded_log(lambda process, text: self._note_detail(process, process.name, text)))
        enter(watched_log_level(self._note_dropped_record))
        enter(watched_callers(self._calls))
        enter(watched_exits(self._note_exception))
        enter(default_limiter_from(_limiter_of_current_process))  # Each process has its own limit on threads.
        if supervision.is_strict:
            self._make_virtual()

    def _make_virtual(self) -> None:
        """Replace the clocks and the randomness of the standard library, when the first strict process needs them."""
        if not self._is_virtual:
            self._is_virtual = True
            self._supervision.patches.enter_context(virtual_machine(self._supervision.seed))

    # --- observing

    def _calling(self) -> Process:
        """Return the process that the calling code belongs to."""
        return current_process() or self._scenario

    def _on_endpoint(self, endpoint: Any) -> CallRecorder:
        """Note that the calling process has opened a node, server or client, and return the recorder of its calls."""
        process = self._calling()
        process.endpoints[endpoint] = None  # The dict serves as an ordered set.
        name = endpoint.name if process is self._scenario else process.name  # This name appears in the trace.
        note = partial(self._note_detail, process, name)
        report = partial(self._report, process, name)
        port = Port(endpoint.name, endpoint.address)
        return CallRecorder(port, self._calls, note, report, process, endpoint.expiries)

    def _on_node(self, node: Node, state: str) -> None:
        """Note that a node of the calling process is now "joining", "open" or "closed"."""
        process = self._calling()
        if state == "closed":
            process.nodes.pop(node, None)
        else:
            process.nodes[node] = state == "open"  # The value says whether the node has joined.
        # A program creates its nodes itself, so the cluster only learns about them here.
        if process.is_program and process.host is not None and not process.is_dead:
            if state == "open":
                process.owes_node = False  # After a restart, `SimulatedCluster.converged` has waited for this node.
                process.background.start_soon(self._follow, process, node)
            # `member` is the first node of the program, once that node has joined. The test sees it as `host.node`.
            if (member := process.member) is not None:
                process.host.node = member
                process.host.address = member.address
            self._notify()

    async def _follow(self, process: Process, node: Node) -> None:
        """Record the membership events of a node in the trace, until the node closes.

        For a node from ``start``, this also lets ``_bring_up`` return.
        """
        async with node.events() as events:
            # From now on, no event can be missed. For a program, `_run_program` has reported the start already.
            process.start.succeed()
            with suppress(trio.EndOfChannel):
                # `async for` has a checkpoint for each event, so the trace would lag behind the node's registry.
                while True:
                    event = await events._mailbox.get()  # noqa: SLF001 - see above
                    self._note(process.name, _describe(event), "event", event.cause)

    def _note_detail(
        self, process: Process, name: str, what: str, step: CallStep | None = None, cause: int = 0
    ) -> None:
        """Record a step of a call, or a log message. ``cause`` is the number of the call, and otherwise 0.

        The entry is in the trace that ``run`` returns only if the process is strict.
        """
        if not (self._is_ending or self._is_dropping):
            self._recorder.detail(self._clocks.true_time(), name, what, step, cause, is_shown=process.is_strict)

    def _note_dropped_record(self, level: int) -> None:
        if not self._is_ending:
            self._recorder.dropped_log_level = max(self._recorder.dropped_log_level, level)

    def _note_exception(self, error: BaseException) -> None:
        """Remember when an exception was first seen, in case the exception is reported later."""
        if not self._is_ending and self._first_seen(error) is None:
            moment = self._recorder.reserve(self._clocks.true_time())
            for leaf in leaves_of(error):
                vars(leaf)[_FIRST_SEEN] = (self._token, moment)

    def _first_seen(self, error: BaseException) -> Moment | None:
        marks = [vars(leaf).get(_FIRST_SEEN, (None, None)) for leaf in leaves_of(error)]
        return min((moment for token, moment in marks if token is self._token), default=None)

    def _raised_at(self, error: BaseException) -> float:
        """Return when an exception that has just reached the simulation was raised."""
        moment = self._first_seen(error)
        return self._clocks.true_time() if moment is None else moment.at

    def _report(self, process: Process, name: str, error: BaseException, where: str, cause: int = 0) -> None:
        """Record an exception that was raised in a process, and cancel the scenario if the exception fails the run.

        Args:
            process: the process in which the exception was raised.
            name: the name under which the trace shows the process.
            error: the exception.
            where: the code that raised it, such as a method or "its program".
            cause: the number of the call whose handler raised it; otherwise 0.
        """
        if self._is_ending:
            return
        error = sole_error(error)
        run = self._supervision
        # A trace must be reproducible. If the process is not strict, the message may differ between runs with one seed.
        text = described(error) if process.is_strict else type(error).__name__
        # A handler's exception stays among the steps of its call, in their order.
        moment = None if cause else self._first_seen(error)
        moment = moment or self._recorder.reserve(self._clocks.true_time())
        self._recorder.note_exception(moment, name, f"raises {text}, in {where}", cause)
        self._notify()
        # In a strict process, every unexpected exception fails the run. In other processes, only assertions do.
        unexpected = [leaf for leaf in leaves_of(error) if not isinstance(leaf, run.allowed)]
        fails_run = any(process.is_strict or _is_assertion(leaf) for leaf in unexpected)
        if fails_run and run.failure is None:  # Only the first failure is raised.
            error.add_note(f"Raised on {name}, in {where}. If the test expects this, name its class in allow_errors=.")
            run.failure = error
            self._recorder.raised_at = moment.at
            run.patches.enter_context(keeping_frames(error))  # A debugger needs the variables of these frames.
            run.scope.cancel(reason=f"{name} has failed")

    # --- living

    async def _bring_up(self, host: SimulatedNode) -> None:
        """Start a process, and wait until its node has joined or its program has begun.

        Raises:
            trio.BrokenResourceError: the process has ended before that. If its node has raised an error, that error is
                raised instead.
        """
        self._n_processes += 1
        process = Process(
            host.name,
            host.environment,
            background=self._nursery,
            host=host,
            scope=host.scope,
            # `owes_node` makes `SimulatedCluster.converged` wait for a node of this process. `host.node` is a real
            # `Node`, and not the placeholder, if the host comes from `start` or its program had a node before.
            owes_node=isinstance(host.node, Node),
            is_strict=self._supervision.is_strict or host.program is not None,
            seed=f"{self._supervision.seed} {self._n_processes}",
        )
        host.environment.process = process
        self._trees[process] = None
        self._nursery.start_soon(self._live, host, process)
        try:
            # This event is set in three cases, which are told apart below: success, an error, or the process's end.
            await process.start.over.wait()
        except trio.Cancelled:
            # Nothing else will wait for this start, so do not leave the process behind.
            with trio.CancelScope(shield=True):
                await self._kill(host, self._network.kill)
            raise
        if process.start.error is not None:
            raise process.start.error
        if not process.start.has_succeeded:
            raise trio.BrokenResourceError(f"{host.name} ended before it had started")

    async def _live(self, host: SimulatedNode, process: Process) -> None:
        """Run a process, from its start until it has unwound. This is the root task of the process."""
        root = trio.lowlevel.current_task()
        try:
            # The process may have been killed, or the scenario may have ended, before this task first got to run.
            if not (process.is_dead or self._is_ending):
                host.task = process.task = root
                self._clocks.put(root, host.clock)
                set_environment_here(host.environment)
                with process.scope:
                    await self._run_with_background(host, process)
        except Exception as error:
            if process.is_dead or (self._is_ending and process.is_program):
                pass  # Every await fails while a process unwinds. No program is written for that, so errors are normal.
            elif process.start.has_succeeded:
                raise  # A running node has crashed, which fails the run.
            else:
                process.start.error = error  # The node could not start, and `_bring_up` raises this error.
        finally:
            del self._trees[process]
            process.is_unwound.set()
            self._clocks.remove(root)
            if not process.is_dead:  # For a killed process, `_finish_killing` does this.
                self._mark_ended(host, process)

    async def _run_with_background(self, host: SimulatedNode, process: Process) -> None:
        """Run the node or the program inside the nursery ``process.background``, and then cancel its other tasks."""
        failure = None
        async with trio.open_nursery() as process.background:
            try:
                if host.program is None:
                    await self._run_node(host, process)
                else:
                    await self._run_program(host, process, host.program)
            except Exception as error:  # noqa: BLE001 - raised below, without a group
                failure = error
            finally:
                process.background.cancel_scope.cancel(reason="the process ends")
                for thread in process.threads:  # A process does not wait for the threads that it has abandoned.
                    self._opener.add(thread)
                # Without the shield, a cancellation from outside would be raised here, and replace the failure.
                process.background.cancel_scope.shield = failure is not None
        if failure is not None:
            raise failure

    async def _run_node(self, host: SimulatedNode, process: Process) -> None:
        """Run a node from ``start`` until the process is cancelled."""
        async with host.node as node:
            try:
                async with trio.open_nursery() as tasks:
                    self._mark_running(host, tasks)
                    await self._follow(process, node)
            finally:
                if not process.is_dead:  # A killed process unwinds late, when its host may have a new process.
                    host.tasks = None

    async def _run_program(self, host: SimulatedNode, process: Process, program: Callable[[], Awaitable[Any]]) -> None:
        """Run a program from ``spawn``, and report how it has ended.

        A fault schedule may cut a program off from its seeds or its store, so that its node does not start. That is not
        a failure of the program, so it is started again, as a process manager would do.
        """
        self._mark_running(host, process.background)
        process.start.succeed()
        while True:
            began_during_schedule = self._n_schedules > 0
            try:
                await (self._run_in_asyncio(program) if host.is_asyncio else program())
            except BaseException as error:
                leaves = [leaf for leaf in leaves_of(error) if not isinstance(leaf, trio.Cancelled)]
                if not leaves or any(isinstance(leaf, KeyboardInterrupt | GeneratorExit) for leaf in leaves):
                    raise  # The program was cancelled or interrupted from outside, and has not failed.
                may_have_met_faults = began_during_schedule or self._n_schedules > 0
                lacks_store = all(map(is_failure_of_store, leaves))
                if may_have_met_faults and (lacks_store or all(isinstance(leaf, JoinError) for leaf in leaves)):
                    self._note(host.name, f"reaches no {'store' if lacks_store else 'seed'} and tries again")
                    self._call_exit_callbacks(process)
                    await trio.sleep(RETRY_INTERVAL)
                    continue
                # Anything else is a failure, except for `sys.exit(0)`.
                is_clean_exit = all(isinstance(leaf, SystemExit) and not leaf.code for leaf in leaves)
                if not is_clean_exit:
                    self._report(process, host.name, _as_failure(error, is_asyncio=host.is_asyncio), "its program")
            if not self._is_ending:
                self._note(host.name, "exits", fields=HostChange("exit"))
            return

    def _open_loop(self, cleanup_timeout: float = CLEANUP_TIMEOUT) -> AbstractAsyncContextManager[Any]:
        """Return a context manager that runs a simulated asyncio loop in the calling process."""
        from ._asyncio_loop import open_loop  # noqa: PLC0415 - Trio programs do not import asyncio

        process = self._calling()
        return open_loop(process, partial(self._report, process, process.name), cleanup_timeout)

    async def _run_in_asyncio(self, program: Callable[[], Awaitable[object]]) -> None:
        async with self._open_loop(math.inf) as bridge:
            await bridge.run_program(program)

    def _mark_running(self, host: SimulatedNode, tasks: trio.Nursery) -> None:
        """Mark a host as running, and apply its lag, if any. ``tasks`` is the nursery for ``run_on``."""
        host.tasks = tasks
        host.is_running = True
        self._begin_lag(host)

    # --- dying

    async def _kill(self, host: SimulatedNode, unplug: Callable[[str], None]) -> None:
        """End the process of a host abruptly, and wait until the host is marked as down.

        Args:
            host: the host.
            unplug: closes the ports at an IP address. With the network's ``crash``, the host then stays silent. With
                its ``kill``, the host reports the ports as closed.
        """
        process: Process = host.environment.process
        unplug(host.host)
        if not (host.ended.is_set() or process.is_dead):
            process.is_dead = True
            if process.task is not None:
                self._queue.freeze(process.task, _DEAD)
            # The rest needs a task of its own, for two reasons. Trio runs its ready tasks in batches, and a frozen task
            # that is already in the current batch still takes one step. And the caller may be one of the frozen tasks.
            self._nursery.start_soon(self._finish_killing, host, process, unplug)
        had_jobs = bool(process.jobs)  # A job is a function that the test runs inside the process, with `run_on`.
        await host.ended.wait()
        if had_jobs:
            await trio.lowlevel.cancel_shielded_checkpoint()  # Let `run_on` raise in its callers before this returns.

    async def _finish_killing(self, host: SimulatedNode, process: Process, unplug: Callable[[str], None]) -> None:
        """Cancel a frozen process, and release what the rest of the simulation may be waiting for."""
        unplug(host.host)  # The last step of the process may have opened another port.
        process.cancel()
        if process.task is not None and process in self._trees:
            open_shields(process.task)  # The cancellation must also reach the tasks that wait in shielded scopes.
        process.close()  # This closes its ports and event subscriptions, on which the scenario may be waiting.
        self._recently_dead.append(process)
        if len(self._recently_dead) > _MAX_INTACT:
            self._drop_connections(self._recently_dead.pop(0))
        self._mark_ended(host, process)

    def _drop_connections(self, process: Process) -> None:
        self._is_dropping = True
        try:
            process.drop_connections()
        finally:
            self._is_dropping = False

    def _mark_ended(self, host: SimulatedNode, process: Process) -> None:
        """Mark a host as down, and wake all tasks that wait for its process."""
        host.is_running = host.is_paused = False
        host.tasks = None
        self._end_lag(host)
        self._call_exit_callbacks(process)
        for event in (process.start.over, *process.jobs, host.ended):
            event.set()
        self._notify()

    def _call_exit_callbacks(self, process: Process) -> None:
        """Call the functions that a process has registered with ``on_exit``, the latest first."""
        while process.exit_callbacks:
            self._call_back(process, process.exit_callbacks.pop(), "on_exit")

    def _lose_data(self, host: SimulatedNode, loss: DiskLoss) -> None:
        """Call the functions that were registered with ``on_disk_loss``, as soon as the host's process has ended."""
        process: Process = host.environment.process
        if not host.ended.is_set():
            # The process may still write in its last step, and in its own callbacks. So this callback runs after them.
            process.exit_callbacks.insert(0, partial(self._call_loss_callbacks, process, host, loss))
            return
        self._call_loss_callbacks(process, host, loss)

    def _call_loss_callbacks(self, process: Process, host: SimulatedNode, loss: DiskLoss) -> None:
        for callback, context in list(host._loss_callbacks.items()):  # noqa: SLF001 - not for scenarios
            self._call_back(process, partial(context.run, callback, loss), "on_disk_loss")

    def _call_back(self, process: Process, callback: Callable[[], object], registered_with: str) -> None:
        """Call a function that a process has registered. Its exception fails the run."""
        try:
            callback()
        except Exception as error:  # noqa: BLE001 - reported below
            # Report it for a strict copy of the process, so that it always fails the run.
            self._report(attrs.evolve(process, is_strict=True), process.name, error, f"a callback of {registered_with}")

    async def _end_processes(self) -> None:
        """Unwind all processes, one after the other."""
        # Report the asyncio tasks that have failed unnoticed, because nothing is reported once `_is_ending` is set.
        asyncio_loops = [loop for process in self._trees for loop in process.loops]
        for loop in asyncio_loops:
            loop.report_failed_tasks()
        self._is_ending = True
        while self._trees:
            process = next(iter(self._trees))  # The oldest comes first, because others may be waiting for its locks.
            self._unwind(process)
            await process.is_unwound.wait()
        self._call_exit_callbacks(self._scenario)

    def _abort(self) -> None:
        """Let all processes unwind, without waiting for them."""
        self._is_ending = True
        for process in self._trees:
            self._unwind(process)

    def _unwind(self, process: Process) -> None:
        """Let the tasks of a process run to their end. Every await raises ``Cancelled``, even in a shielded scope."""
        host = process.host
        root = process.task
        if host is None or root is None:
            return  # The process has never run.
        spared = []  # The tasks that keep the shields of their cancel scopes.
        if not process.is_dead:
            # The process was still running when the scenario ended. It must not say goodbye to its peers.
            self._network.crash(host.host)
            self._end_lag(host)
            # For a host from `start`, the root task and the node's own tasks only wait for other tasks, so they can
            # keep their shields. In a program, the root task runs the user's code, so no task is spared.
            if not process.is_program:
                spared = _supervising_tasks(root, (process.background, host.tasks))
        process.cancel()
        host.killing = self._opener
        self._opener.add(root, spared)  # From now on, the shields in this process are removed after every step.
        self._queue.thaw(root, None)  # Let the tasks run, whether they were killed, paused or lagging.


def _supervising_tasks(
    root: trio.lowlevel.Task, other_nurseries: tuple[trio.Nursery | None, ...]
) -> list[trio.lowlevel.Task]:
    """Return the task that has entered a node, and the tasks that the node has started directly.

    These tasks can keep their shields while the process unwinds. They only wait for other tasks, which are cancelled,
    and they report the errors of those tasks.

    Args:
        root: the task that has entered the node.
        other_nurseries: the nurseries of that task that belong to the simulation, and not to the node.
    """
    tasks = [root]
    for nursery in root.child_nurseries:
        if nursery not in other_nurseries:
            tasks += nursery.child_tasks
    return tasks


def start_thread_task(nursery: trio.Nursery, run: Callable[[], Awaitable[None]], *, name: str | None) -> None:
    """Start the task for a function of ``trio.to_thread``, so that it pauses and dies with the calling process."""
    process = current_process()
    if process is None or not process.is_program or trio.lowlevel.current_task() is not process.task:
        nursery.start_soon(run, name=name)
        return

    # The caller is the main task of a program. `nursery` contains that task, but belongs to no process.
    async def run_in_process() -> None:
        task = trio.lowlevel.current_task()
        process.threads[task] = None
        try:
            with trio.CancelScope(shield=True):  # `stop` cancels this nursery, but the caller may be shielded.
                await run()
        finally:
            del process.threads[task]

    process.background.start_soon(run_in_process, name=name)


def _limiter_of_current_process() -> trio.CapacityLimiter | None:
    process = current_process()
    return None if process is None else process.limiter


def _as_failure(error: BaseException, *, is_asyncio: bool) -> BaseException:
    """Return the exception with which the run fails because a program has raised ``error``.

    ``SystemExit`` is wrapped, because it would end the whole test session. The error of a program that lacks an asyncio
    loop is wrapped to name the missing argument of ``spawn``.
    """
    if isinstance(sole := sole_error(error), SystemExit):
        failure = RuntimeError(f"the program exited with {sole.code!r}")
    elif not is_asyncio and _needs_asyncio(sole):
        failure = RuntimeError("the program uses asyncio: pass its async function as spawn(main, ..., asyncio=True)")
    else:
        return error
    failure.__cause__ = error
    return failure


def _needs_asyncio(error: BaseException) -> bool:
    """Return whether an error comes from using asyncio in a program that runs in Trio."""
    if hasattr(error, "__notes__"):
        # If a service lacks asyncio, rpcnet has added a note that names the option for that service. The advice to
        # change the call of `spawn` would be wrong then.
        return False
    is_of_extension = type(error) is RuntimeError and str(error).startswith("rpcnet.ext.asyncio ")
    return is_of_extension or lacks_asyncio(error)
