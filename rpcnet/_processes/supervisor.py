"""Keeps the worker processes of a pool running, replaces them when necessary, and chooses a process for each call.

A pool has a fixed number of *seats* (:class:`Seat`), each with an index. One Trio task keeps each seat filled, and the
next process in a seat is the *successor* of the one before. ``process.py`` has the states of a process.

For example, the task of seat 0 starts a process, and :meth:`PoolSupervisor.choose` gives it calls once it is ready. If
the process crashes, the task starts another. To replace a process that still works, the task starts the successor
first, and the old process exits when it has finished its calls.

Words that this file uses:

* A process *enters* its services when it runs their ``__enter__`` or ``__aenter__``. After that it can become *ready*.
* A *job* is a call of a method with ``concurrency``. Each process runs a limited number of jobs at a time.
* Calls with equal *keys* go to the same process, which keeps their state, such as a model cached by ``@loaded``.
* A process is *stalled* if it starts none of its waiting calls (its *backlog*), as when a handler holds the GIL.
* A process is *frozen* when its stall has lasted for a second. A process that has had keys gets two seconds instead
  (``KEYS_STAY``), because moving a key is costly.
* A process is *worn out* when it has reached ``max_calls`` or ``max_memory_bytes`` (``wear.py``).
* To *retire* a process is to give it no more calls. It is then ``STOPPING``, and is told to exit when it has no calls.
* A *reload* replaces all processes, so that they import new code.

Starting and restarting:

* The first process that has entered its services defines the methods that the node serves. Callers rely on these
  methods for as long as they are connected, so a later process with other methods counts as a failed start.
* A process that ends is restarted, with exponential backoff while processes end soon after their start.
* If no process can start, the node does not start. A running node crashes when no process is serving, and every
  seat has failed to start several times in a row.

Choosing a process:

* A call goes to the process with the fewest calls. A stalled process gets no more calls, and its waiting calls go to
  other processes.
* A job waits in the node until a process has room for it (``jobs/takers.py``, ``jobs/pool_jobs.py``). If
  ``max_running_handlers`` is at most the number of processes, every call waits for a process that has no other call.
* A call with a key goes to the key's owner (``keys/pool_keys.py``), and waits out a short stall there. If the key is
  *strict*, so that it never spills over, the call also waits for a frozen owner, here in the node.
* A frozen process does not count as ready, except for a service with strict keys. If no other process can take its
  waiting calls and another node is ready, these calls go back to their callers.

Replacing a process:

* As a rule, a process is only retired when its successor is ready. It then finishes its calls, however long they take.
  But if the successor is replaced too, the old process has only ``drain_timeout`` left.
* Processes are replaced one at a time, because a process and its successor both need memory.
* If a cancelled handler does not end, its process is retired immediately. The other calls of that process have
  ``drain_timeout`` to finish.

A process that is worn out, or has been frozen for ``kill_after`` while it runs calls, goes through these steps:

1. It *needs a successor* (``_ask_for_successor``), but is still ``READY``.
2. If jobs can wait for the successor without timing out, the process is *spent*: it gets no further job
   (``_is_spent``). Otherwise it keeps taking jobs.
3. It is retired when its successor is ready (``_fill``). An idle spent process may be retired before its successor
   starts (``_can_stop_early``).
4. When it has no calls left, it is told to exit (``_stop``).
5. It is killed if it is late (``_watch``). Its services may be saving data, so they get five minutes to exit. The steps
   before and after their exit get ``drain_timeout`` each.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Any

import attrs
import trio
from trio.lowlevel import ParkingLot, enable_ki_protection

from rpcnet._core.balancing.ejections import KEYS_STAY
from rpcnet._handlers.abandoning import CLEANUP_TIMEOUT
from rpcnet._handlers.jobs.method_slots import Usage
from rpcnet._handlers.processes.app_metrics import Family
from rpcnet._handlers.shedding import DEFAULT_QUEUE_TIMEOUT
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.code import Code
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.hidden import Hidden
from rpcnet._util.lost_work import note_lost_work
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError, NodeCrashed, RpcNetError, StatusError, Unavailable
from rpcnet.processes import ProcessPool, ProcessStatistics
from rpcnet.services import ServiceDefinition

from . import reaper
from .app_metrics import COLLECT_TIMEOUT, Part, merged
from .counters import Batches, ClientCounts, Loaded, total_batches, total_client, total_loaded
from .described import Described, changes, use_descriptions
from .jobs.pool_jobs import PoolJobs, Retry
from .jobs.takers import PoolTakers
from .json_descriptions import JsonDescriptions
from .keys.pool_keys import PoolKeys
from .launching import Launcher, spawn
from .logs import log_levels
from .pool_seat import Seat
from .process import KeeperOfProcesses, Route, SentCall, State, StopLimits, WorkerProcess, why_not_started
from .process_socket import CANNOT_FOLLOW, Message
from .random_states import RandomStates
from .socket_reader import SocketReader

log = logging.getLogger("rpcnet.node")
_CHECK_INTERVAL = 0.05
_LONG_STALL = 1.0
"""Seconds after which a stalled process without keys is frozen."""
_GIVE_BACK_AFTER = 1.0
"""Further seconds until its waiting calls leave the node. By then, callers have heard that the node is not ready."""
_FIRST_PAUSE = 0.1
_LONGEST_PAUSE = 10.0
_STABLE_AFTER = 10.0
"""A process that has been ready for this many seconds resets the backoff of restarts."""
_LEAVING_SECONDS = 300.0
"""How long the services of a replaced process may take to exit. Nobody else would ever kill that process."""
_MAX_FAILED_STARTS = 5
_MAX_RECENT_CODE = 16


class PoolSupervisor:
    """The running worker processes of one pool on one node.

    Args:
        settings: the settings of the pool.
        name: the name of the node.
        config: the settings of the node.
        launcher: says how to start a process.
        about_node: what a process needs to know before it enters its services.
        draining: set when the node rejects new calls.
        on_described: called once with the services, before the node starts.
        offer_slots: tells the node that there may be room for more calls, which the node offers to its callers.
        review_keys: tells the node that keys may have moved to other processes.
        set_ready: takes whether a service is ready, and its name.
        is_ready_elsewhere: returns whether another node is ready for a service.
    """

    _services: Sequence[Described] | None = None
    """The services of the first process that has entered them; None until then."""
    _node: Mapping[str, object] | None = None
    """The argument of ``Message.NODE_RUNS``; None until the node runs."""
    keeper: KeeperOfProcesses | None = None
    _calls = 0
    """How many calls have been given to processes."""
    _is_closing = False
    # The states of a reload. A further request returns to "requested" from any state.
    #
    #   state                      set by                 _wants_reload   _reload_problem
    #   requested                  reload                 True            None
    #   in progress                _replace_on_request    False           None
    #   succeeded, or never asked  _end_reload            False           ""
    #   failed                     _end_reload            False           why old code is still running
    _wants_reload = False
    _reload_problem: str | None = ""
    _logged_failure = ""
    """The latest failure of a start that was logged, so that the same traceback is not repeated."""

    def __init__(
        self,
        settings: ProcessPool,
        name: str,
        config: NodeConfig,
        *,
        launcher: Launcher,
        about_node: Mapping[str, object],
        draining: trio.Event,
        on_described: Callable[[PoolSupervisor, Sequence[Described]], None],
        offer_slots: Callable[[], None],
        review_keys: Callable[[], None],
        set_ready: Callable[[bool, str], None],
        is_ready_elsewhere: Callable[[str], bool],
    ) -> None:
        self.settings = settings
        self.config = config
        self.definitions: list[ServiceDefinition] = []
        """The services as the node serves them."""
        self._name = name
        self._launcher = launcher
        self._about_node = about_node
        self._draining = draining
        self._on_described = on_described
        self._offer_slots = offer_slots
        self._review_keys = review_keys
        self._set_ready = set_ready
        self._is_ready_elsewhere = is_ready_elsewhere
        self._is_executor = settings._is_executor  # noqa: SLF001 - a pool and its supervisor are one component
        """Whether this is a ``ClusterExecutor``'s pool, where a successor gets no job until its predecessor exits."""
        self._shown_app = "" if self._is_executor else settings.app  # An executor's user has not named an application.
        self._working_arguments = settings._arguments  # noqa: SLF001 - as above
        """The application's arguments before a reload, which are restored if the reload fails."""
        self._init_processes()
        self._init_reports()
        self._changes = ParkingLot()
        """Where the tasks that manage processes wait for any change; see :meth:`_until`."""
        self._room = ParkingLot()
        """Where calls wait for a process with room."""
        self._idle = ParkingLot()
        """Where :meth:`_watch` waits while there is nothing to check."""

    def _init_processes(self) -> None:
        """Create the empty seats, and the helpers that look at the processes."""
        workers = self.settings.workers
        self._seats = [Seat(index) for index in range(workers)]
        self._failing: set[Seat] = set()
        """The seats whose last start has failed, or whose start in progress has taken so long that it may hang."""
        self._processes: list[WorkerProcess] = []
        """The processes that have not ended, the oldest first. The helpers share this list."""
        self._takers = PoolTakers(
            self._processes,
            self._is_spent,
            is_exclusive=self.config.rpc.max_running_handlers <= workers,
            waits_for_exit=self._is_executor,
        )
        """Counts the room in the *takers* of each method, which are the processes that currently get its calls."""
        self._jobs = PoolJobs(self._takers)
        self._json = JsonDescriptions(self._processes)
        self.keys = PoolKeys(self._seats)
        """Finds the process that owns a key."""
        self._reader = SocketReader(needs_task=True)  # a result resumes hooks, which may use anyio
        self._waiting = Counter[str]()
        """The number of calls that wait in the node for a process, by service."""

    def _init_reports(self) -> None:
        """Create the records of what the processes report."""
        self._ready: dict[str, bool] = {}
        """Whether each service is ready, as the node was last told."""
        self._random_states = RandomStates(self.settings.app)
        self._recent_code: BoundedDict[int, Code] = BoundedDict(_MAX_RECENT_CODE)
        """The code of the latest processes, by digest."""
        # The totals of the processes that have ended.
        self._ended_batches: Batches = {}
        self._ended_loaded: Loaded = {}
        self._ended_client: ClientCounts = {}
        self._ended_metrics: Sequence[Family] = ()

    def statistics(self) -> list[ProcessStatistics]:
        """Return the state of each process, and of each seat that has none."""
        statistics = []
        for seat in self._seats:
            down = ProcessStatistics(
                pool=self.settings.app,
                index=seat.index,
                pid=None,
                state="down",
                calls=0,
                restarts=seat.restarts,
                spill_overs=seat.spill_overs,
            )
            in_seat = [
                attrs.evolve(down, pid=process.pid, state=_shown_state(process), calls=len(process.calls))
                for process in self._processes
                if process.index == seat.index
            ]
            statistics += in_seat or [down]
        return statistics

    @property
    def processes(self) -> Sequence[WorkerProcess]:
        """The processes that have not ended."""
        return self._processes

    def running_processes(self) -> list[WorkerProcess]:
        """Return the processes that take calls, and are not stalled."""
        return [process for process in self._processes if _state_of(process) == "ready"]

    def code(self, *, also_earlier: bool = False) -> dict[int, Code]:
        """Return the code of the ready processes, by digest. Optionally include all other recent processes."""
        chosen = (process for process in self._processes if also_earlier or process.state is State.READY)
        by_digest = {process.digest: process.code for process in chosen if process.code is not None}
        return {**self._recent_code, **by_digest} if also_earlier else by_digest

    def waiting_calls(self) -> Counter[str]:
        """Return by service how many calls wait for a process or inside one."""
        in_node = +self._waiting  # a copy without the zeros
        return sum((process.waiting_calls() for process in self._processes), in_node)

    def batches(self) -> Batches:
        """Return the statistics of batches, including those of earlier processes."""
        return total_batches([process.batches for process in self._processes], [self._ended_batches])

    def loaded(self) -> Loaded:
        """Return the statistics of loaded values, including those of earlier processes."""
        return total_loaded([process.loaded for process in self._processes], [self._ended_loaded])

    def client(self) -> ClientCounts:
        """Return the counters of the calls that handlers have made, including those of earlier processes."""
        return total_client([process.client for process in self._processes], [self._ended_client])

    async def fetch_metrics(self) -> None:
        """Update :meth:`metrics`, as far as the processes answer in time. A checkpoint."""
        with trio.move_on_after(COLLECT_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for process in self._processes:
                    if process.ready_since is not None and not process.is_frozen:
                        nursery.start_soon(process.fetch_metrics)

    def metrics(self) -> list[Part]:
        """Return the application's metrics in earlier and in current processes."""
        parts: list[Part] = [(None, self._ended_metrics)]
        for process in self._processes:
            labels = {"pool": self.settings.app, "worker": str(process.index)}
            # A process and its successor would have the same labels, so only the current process gets them.
            is_current = process is self._seats[process.index].current
            parts.append((labels if is_current else None, process.metrics))
        return parts

    # --- the life of the pool

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Start the processes, wait until one has entered its services, and stop all of them after the block.

        Raises:
            ConfigError: the application does not exist, or cannot be served.
            NodeCrashed: no process could start; the message has the traceback.
        """
        outcome: Exception | None = None
        async with running_reaper() as reap, trio.open_nursery() as nursery:
            await nursery.start(self._reader.run)
            for seat in self._seats:
                nursery.start_soon(self._keep_filled, seat, nursery, reap, name=f"rpcnet worker process {seat.index}")
            nursery.start_soon(self._watch, nursery)
            for task in (self._replace_on_request, self._drain_with_node):
                nursery.start_soon(task)
            try:
                await self._wait_entered()
                yield
            except Exception as error:  # noqa: BLE001 - raised again below, outside the nursery and its group
                outcome = error
            # The node cancels this task when its services' time to exit is over, except while its start fails.
            has_start_failed = outcome is not None and self._node is None
            await self._stop_all(self.config.drain_timeout if has_start_failed else math.inf)
            nursery.cancel_scope.cancel()
        if outcome is not None:
            raise outcome

    async def _wait_entered(self) -> None:
        """Wait until the first process has entered its services, or raise if every seat has failed to start."""
        await self._until(lambda: self._services is not None or all(seat.failed_starts for seat in self._seats))
        if self._services is None:
            raise self._error_of_start()
        self._on_described(self, self._services)
        self._json.provide(self.definitions)
        self._ready = {service["name"]: True for service in self._services}  # The node assumes this at first.

    def _error_of_start(self) -> RpcNetError:
        """Return the error with which the node ends because no process can start."""
        process = next(seat.last_failed for seat in self._seats if seat.last_failed is not None)
        return ConfigError(process.failure) if process.is_misconfigured else NodeCrashed(f"{process} {process.failure}")

    async def begin(self, node: Mapping[str, object]) -> None:
        """Tell the processes that the node runs, and wait until one is ready or has failed. A checkpoint.

        Args:
            node: the argument of ``Message.NODE_RUNS``.
        """
        # A process only reports keys that should move if there is another process to move them to.
        self._node = node = {**node, "moves_keys": len(self._seats) > 1}
        entered = [process for process in self._processes if process.has_entered]
        for process in entered:
            process.begin(node, self.keeper)
        await self._until(lambda: not entered or any(process.state is not State.STARTING for process in entered))
        # By default, one ready process is enough for the node to start.
        if self.settings._waits_for_all:  # noqa: SLF001 - a pool and its supervisor are one component
            await self._until(lambda: all(seat.finished_starts for seat in self._seats))
        await trio.lowlevel.checkpoint()

    async def _stop_all(self, leaving_seconds: float) -> None:
        self._is_closing = True
        # `_stop` kills a process that has not entered its services, so only the other processes need time to exit.
        for process in self._processes:
            self._stop(process, leaving_seconds)
        await self._until(lambda: not any(process.has_entered for process in self._processes))

    def _stop(self, process: WorkerProcess, leaving_seconds: float = _LEAVING_SECONDS) -> None:
        """Tell a process to exit, and limit the time that it has for that. Its services get ``leaving_seconds``."""
        if self._is_executor:  # Threads of its tasks may be saving data. Only a closing node gives up on them.
            limits = StopLimits(math.inf, None)
        else:
            limits = StopLimits(max(self.config.drain_timeout, CLEANUP_TIMEOUT), leaving_seconds)
        if process.request_stop(limits):
            self._takers.reset()
            self._idle.unpark()  # `_watch` enforces the limits.

    def _limit(self, process: WorkerProcess) -> None:
        """Give a stopping process at most ``drain_timeout`` from now."""
        process.limit_life(self.config.drain_timeout)
        self._idle.unpark()  # `_watch` enforces the limit.

    def _retire(self, process: WorkerProcess) -> None:
        """Give a process no more calls, and stop it when it has none."""
        if process.retire():
            if self._is_executor and not process.calls:
                self._stop(process)  # The next call waits for this exit, so do not leave it to the next check.
            self._idle.unpark()
            self._note_change()

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition is true. It is checked again after each change of the pool."""
        while not condition():
            await self._changes.park()

    def _note_change(self) -> None:
        """Wake the tasks and calls that wait for a change of the pool, and update the readiness of the services."""
        self._takers.reset()  # The cached lists of the processes that take calls may be out of date.
        self._changes.unpark_all()
        self._room.unpark_all()
        if self._node is None or self._is_closing:
            return
        self._review_keys()
        if self._is_executor:
            self._offer_slots()  # Callers should hear of a successor as soon as the old process has ended.
        running = [process for process in self._processes if process.state is State.READY]
        unfrozen = [process for process in running if not process.is_frozen]
        for name, was_ready in self._ready.items():
            # A node that is not ready loses its keys, although a frozen process still has their state.
            serving = running if name in self.keys.strict_services else unfrozen
            is_ready = any(name not in process.not_ready for process in serving)
            self._ready[name] = is_ready
            if is_ready != was_ready:
                self._set_ready(is_ready, name)

    @enable_ki_protection
    async def _drain_with_node(self) -> None:
        """Wake everything that waits when the node begins to drain."""
        await self._draining.wait()
        self._note_change()

    # --- the life of a process

    @enable_ki_protection
    async def _keep_filled(self, seat: Seat, nursery: trio.Nursery, reap: Callable[[int], None]) -> None:
        """Start a process in a seat, and another whenever the current process stops serving or must be replaced."""
        while not (self._is_closing or self._draining.is_set()):
            seat.is_stale = False
            seat.starts += 1
            is_planned = seat.starts == 1 or seat.is_serving or seat.was_recycled
            if not is_planned:
                seat.restarts += 1
            process = WorkerProcess(
                self._shown_app,
                seat.index,
                self.config.rpc.stream_window_bytes,
                reader=self._reader,
                on_message=self._take,
                on_job_end=self._on_job_end,
                on_change=self._takers.on_change,
            )
            self._processes.append(process)
            nursery.start_soon(self._run, process, reap)
            await self._fill(seat, process)
            await self._until(lambda: seat.is_stale or not seat.is_serving)
            if not seat.is_serving:
                await self._wait_before_restart(seat, process)

    async def _wait_before_restart(self, seat: Seat, process: WorkerProcess) -> None:
        """Wait before the next start in a seat whose process has stopped serving, or could not start."""
        if process.needs_successor and not process.calls:  # Wait until its memory is free for the successor.
            await self._until(lambda: process not in self._processes)
        # The process may still be finishing jobs. If it has ended, `lost` has the methods that it was running.
        had_job = bool(process.jobs) or any(route.method.concurrency for route in process.lost)
        if had_job or seat.was_recycled:
            # Backoff is for a process that keeps failing by itself. If it was running a job, the job's input is the
            # likely reason for its end. If it was recycled, nothing has failed.
            seat.pause = 0.0
        else:
            seat.pause = pause_before_restart(seat.pause, process.ready_since)
        await trio.sleep(seat.pause)

    async def _fill(self, seat: Seat, process: WorkerProcess) -> None:
        """Wait until a process has started or failed. A started process replaces the current process of its seat."""
        begun = trio.current_time()
        with trio.move_on_after(seat.longest_start) as overdue:
            await self._until(lambda: process.state is not State.STARTING)
        if overdue.cancelled_caught:
            # The start may hang. It is not given up, but no other process may count on a quick successor.
            self._failing.add(seat)
            self._note_change()
            await self._until(lambda: process.state is not State.STARTING)
        seat.start_seconds = trio.current_time() - begun
        seat.finished_starts += 1
        node_drains = self._node is not None and self._draining.is_set()
        # A start that was given up, for a newer reload or for the shutdown, does not count as a failed start.
        was_given_up = process.is_superseded or self._is_closing or node_drains
        if process.ready_since is not None:  # The start has succeeded, even if the process has ended since.
            if seat.previous is not None:
                self._limit(seat.previous)  # Its successor is being replaced too, so its time is up.
            seat.previous = seat.current
            seat.current = process
            seat.failed_starts = 0
            if seat.previous is not None:
                self._retire(seat.previous)
        elif not was_given_up:
            self._note_failed_start(seat, process)
        if seat.failed_starts:
            self._failing.add(seat)
        else:
            self._failing.discard(seat)
        self._note_change()

    def _note_failed_start(self, failed_seat: Seat, process: WorkerProcess) -> None:
        """Count and log a failed start. Crash the node if no seat can start a process any more."""
        failed_seat.failed_starts += 1
        failed_seat.last_failed = process
        # If the node cannot start, `_wait_entered` raises the failure, so logging it would show it twice.
        node_cannot_start = self._services is None and all(seat.failed_starts for seat in self._seats)
        if not node_cannot_start:
            self._log_failed_start(process)
        if all(seat.failed_starts >= _MAX_FAILED_STARTS and not seat.is_serving for seat in self._seats):
            raise self._error_of_start()

    def _log_failed_start(self, process: WorkerProcess) -> None:
        # A failure with several lines is a traceback. A short failure is logged in full each time.
        is_repeated = process.failure == self._logged_failure and "\n" in process.failure
        self._logged_failure = process.failure
        log.error("%s %s", process, "has failed with the same traceback" if is_repeated else process.failure)

    @enable_ki_protection
    async def _run(self, process: WorkerProcess, reap: Callable[[int], None]) -> None:
        """Run a process until it has ended. Then keep its counters, and log an unexpected end."""
        launch = self._launcher.launch(process.index)
        max_calls = self.settings.max_calls
        if max_calls:  # The jitter keeps the processes from wearing out at the same time.
            max_calls += Random().randint(0, self.settings.max_calls_jitter)
        settings = {
            "name": self._name,
            "node": self._about_node,
            "arguments": self.settings._arguments,  # noqa: SLF001 - a pool and its supervisor are one component
            "inheritance": Hidden(self.settings._inheritance.as_data()),  # noqa: SLF001 - as above
            "read_variables": list(self.settings._read_variables),  # noqa: SLF001 - as above
            "middleware": self.settings.middleware,
            "client_middleware": self.settings.client_middleware,
            "path": [os.fsencode(entry) for entry in launch.path],
            "log_levels": log_levels(),
            "rpc": attrs.asdict(self.config.rpc),
            "drain_timeout": self.config.drain_timeout,
            "max_calls": max_calls,
            "max_memory_bytes": self.settings.max_memory_bytes,
            "is_executor": self._is_executor,
        }
        try:
            await process.run(launch, settings, reap)
        finally:
            self._processes.remove(process)
            self.keys.forget(process)
            # Add its counters to those of the ended processes. The empty list stands for the running processes.
            self._ended_batches = total_batches([], [self._ended_batches, process.batches])
            self._ended_loaded = total_loaded([], [self._ended_loaded, process.loaded])
            self._ended_client = total_client([], [self._ended_client, process.client])
            self._ended_metrics = merged([(None, self._ended_metrics), (None, process.metrics)])
            self._note_change()
        is_shutdown = process.has_entered and (self._is_closing or self._draining.is_set())
        has_lost_work = is_shutdown and not process.has_clean_exit and not self._is_executor
        if has_lost_work:
            note_lost_work()
        if has_lost_work or (process.ready_since is not None and not process.has_stopped_on_request):
            self._logged_failure = ""
            methods = ", ".join(sorted({route.method.full_name for route in process.lost}))
            detail = f"; it was running {methods}" if self._shown_app and methods else ""
            log.error("%s %s%s", process, process.failure, detail)

    def _take(self, process: WorkerProcess, message: Message, argument: Any) -> None:
        """Handle a message of a process. A process that has failed or was killed is ignored."""
        if process.failure:
            return
        if message is Message.FAILED:
            is_misconfigured, reason = argument
            self._take_failure(process, reason, is_misconfigured=is_misconfigured)
        elif message is Message.ENTERED:
            self._check_services(process, argument)
        elif message is Message.DESCRIBE_JSON:
            self._json.take(process, *argument)
        elif message is Message.RANDOM_STATES:
            self._random_states.compare(argument)
        elif message is Message.HEALTH:
            process.note_health(argument)
        elif message is Message.WORN_OUT:
            self._ask_for_successor(process, *argument)
        elif message is Message.ROOM:  # For each `@loaded` method: the seconds for which its cache has had room.
            self.keys.note_room(process, argument)
            return  # this is sent regularly, and nothing waits for it
        elif message is Message.THRASHING:  # The `@loaded` value of a key is evicted and loaded again and again.
            self.keys.move(process, *argument)
        elif process.state is State.STARTING:  # the only remaining message is READY
            services = process.become_ready(*argument)
            # The contracts are the same, but a reload may have changed docstrings, aliases or constraints.
            for definition, described in zip(self.definitions, services, strict=False):
                use_descriptions(definition, described)
            if process.code is not None:
                self._recent_code.renew(process.digest, process.code)
        self._note_change()

    def _take_failure(self, process: WorkerProcess, reason: str, *, is_misconfigured: bool) -> None:
        """Record why a process cannot serve, and see to it that the process ends."""
        if not reason.startswith(CANNOT_FOLLOW):
            process.note_failure(reason, is_misconfigured=is_misconfigured)
            self._limit(process)  # a thread of the application may keep it from exiting
            self._retire(process)
        elif self._draining.is_set():  # The node has refused the connection on purpose, so nothing has failed.
            self._stop(process)
        else:
            process.reject(reason, is_misconfigured=is_misconfigured)
            self._limit(process)

    def _check_services(self, process: WorkerProcess, services: Sequence[Described]) -> None:
        """Let a process that has entered its services go on, unless its methods differ from the node's."""
        self._services = self._services or services
        process.note_entered(services)
        if changed := changes(self._services, services):
            process.reject(f"has another contract for {', '.join(changed)}; only a restart of the node changes that")
            self._limit(process)
        elif self._node is not None:
            process.begin(self._node, self.keeper)

    # --- replacing

    def reload(self) -> None:
        """Replace the processes one by one, in the background."""
        log.warning("the reload of %s begins", self.settings.app)  # at a level that is shown by default
        self._wants_reload = True
        self._logged_failure = ""
        self._reload_problem = None
        for process in self._processes:
            # A successor that is still starting has older code, and its start may hang.
            if not process.has_entered and self._seats[process.index].is_serving:
                process.supersede()
        self._changes.unpark_all()

    async def wait_reloaded(self) -> str:
        """Wait until no reload is in progress. Return why the latest one has left old code; empty if it worked."""
        await self._until(lambda: self._reload_problem is not None or self._draining.is_set())
        if self._reload_problem is None:  # The reload is still requested or in progress.
            return "the node stops before the end of the reload"
        return self._reload_problem

    def _ask_for_successor(self, process: WorkerProcess, reason: str, is_warning: bool) -> None:  # noqa: FBT001
        """Mark a worn out or frozen process, so that :meth:`_replace_on_request` replaces it, and log the reason."""
        if process.request_successor():
            log.log(logging.WARNING if is_warning else logging.INFO, "%s is replaced, because %s", process, reason)
            self._note_change()

    def _seat_to_renew(self) -> Seat | None:
        """Return the seat of the oldest process that needs a successor, and whose own predecessor has ended.

        If the process were replaced while its predecessor still runs, the predecessor's calls would be cut off after
        ``drain_timeout``.
        """
        for process in self._processes:
            seat = self._seats[process.index]
            if process.needs_successor and process.state is State.READY and seat.previous not in self._processes:
                return seat
        return None

    def _is_spent(self, process: WorkerProcess) -> bool:
        """Return whether a process that needs a successor gets no further job, because jobs can afford to wait."""
        if not process.needs_successor:
            return False
        if process.least_time_left is None:
            return False  # The process has had no job, so it is unknown how long jobs can wait.
        if self._draining.is_set():
            return False  # A draining node starts no successor.
        seat = self._seats[process.index]
        if self._failing:
            return False  # Starts are failing or hanging, so the successor may never come.
        if seat.previous is not None and seat.previous.calls:
            return False  # The successor only starts when the predecessor has ended, which may take any time.
        # `least_time_left` is the shortest time to its deadline with which any job has reached this process. Assume
        # that future jobs can wait that long.
        patience = min(process.least_time_left, self.config.rpc.queue_timeout or math.inf)
        return patience > seat.longest_start

    def _can_stop_early(self, process: WorkerProcess) -> bool:
        """Return whether an idle spent process may stop before its successor has been started."""
        if process.calls or not self._is_spent(process):
            return False
        if process.owns_keys:
            return False  # Its keys would have to move to other processes until the successor is ready.
        others = [other for other in self._processes if other is not process]
        has_successor = any(other.index == process.index for other in others)
        # `not_ready` holds the services that a process has reported as not ready.
        another_serves_all = any(_state_of(other) == "ready" and not other.not_ready for other in others)
        if has_successor or not another_serves_all:
            return False
        # If the files on disk have changed, the new code may not start, and a stopped process cannot be brought back.
        return process.has_current_files()

    @enable_ki_protection
    async def _replace_on_request(self) -> None:
        """Replace one process at a time, so that there is memory for its successor."""
        while True:
            await self._until(lambda: self._node is not None and (self._wants_reload or bool(self._seat_to_renew())))
            if self._wants_reload:
                self._wants_reload = False
                await self._replace_all()
            elif (seat := self._seat_to_renew()) is not None:
                has_worked = await self._replace(seat)
                if not has_worked:
                    # Pause before the next attempt, unless a reload brings new code.
                    with trio.move_on_after(_LONGEST_PAUSE):
                        await self._until(lambda: self._wants_reload)

    async def _replace_all(self) -> None:
        """Carry out a reload: replace the process of each seat, and stop at the first successor that cannot start."""
        arguments = self.settings._arguments  # noqa: SLF001 - as above
        for seat in self._seats:
            has_worked = await self._replace(seat)
            if self._wants_reload:
                return  # A newer reload begins again with the first seat.
            if self._is_closing or self._draining.is_set():
                return  # The shutdown ends the reload, which has not failed.
            if not has_worked:
                # With the new arguments, a process that crashes later could not restart either.
                self.settings._arguments = self._working_arguments  # noqa: SLF001 - as above
                log.error("the reload of %s has stopped; the remaining processes keep running", self.settings.app)
                self._end_reload(f"{why_not_started(seat.last_failed)}; the old processes keep running")
                return
        self._working_arguments = arguments
        digests = " and ".join(f"{digest:08x}" for digest in self.code())
        detail = f", with the code {digests}" if digests else ""
        log.warning("the worker processes of %s were reloaded%s", self.settings.app, detail)
        if _have_different_files(self.code().values()):
            self._end_reload(f"the files of {self.settings.app} have changed during the reload; repeat it")
        else:
            self._end_reload("")

    def _end_reload(self, problem: str) -> None:
        self._reload_problem = problem
        self._changes.unpark_all()

    async def _replace(self, seat: Seat) -> bool:
        """Make the task of a seat start a new process, and return whether that process has become ready."""
        seat.is_stale = True
        earlier_starts = seat.starts
        old = seat.current
        self._changes.unpark_all()
        await self._until(lambda: seat.finished_starts > earlier_starts)  # A start that began earlier does not count.
        if seat.current is old:
            return False
        with trio.move_on_after(self.config.drain_timeout):  # The next replacement needs the old process's memory.
            await self._until(lambda: seat.previous not in self._processes)
        return True

    # --- calls

    def usage(self, route: Route) -> Usage:
        """Return the load and the capacity of the pool for a method. ``Usage`` explains the fields."""
        takers = self._takers.of(route)
        method = route.method
        count = takers.seats
        places, places_of_service = self._jobs.places(takers)  # how many jobs the pool can hold now
        # The node expects `concurrency` jobs in each process, and needs to know by how much the pool differs from that.
        correction = places - (method.concurrency or 0) * count
        service_correction = places_of_service - (method.service_concurrency or 0) * count
        # If each call needs a process of its own: how many idle processes are left after the waiting calls.
        vacant = takers.vacant - self._waiting.total() if self._takers.is_exclusive else None
        return count, takers.threads, correction, service_correction, vacant

    async def choose(self, route: Route, call: IncomingCall) -> WorkerProcess:
        """Return the process for a call. A checkpoint only if it has to wait for one.

        Raises:
            Unavailable: no process became ready in time.
        """
        if process := self.choose_now(route, call):
            return process
        self._waiting[route.service] += 1
        try:
            if self.keys.has_fixed_process(call):
                return await self._wait_for_owner(route, call)
            retry = self._jobs.retry_of(route, call)
            if retry is not None:
                process = await self._wait_for_untried(call, retry)
                if process is not None:
                    return self._count_call(process)
            process = await self._wait_for_process(route)
        finally:
            self._waiting[route.service] -= 1
        # The wait has ignored the call's key and its earlier failures, so prefer the usual choice if there is one now.
        return self.choose_now(route, call) or self._count_call(process)

    def choose_now(self, route: Route, call: IncomingCall) -> WorkerProcess | None:
        """Return the process for a call; None if no process can take the call now."""
        process = None
        if call.affinity:  # The call has a key.
            process = self.keys.choose(route.service, *call.affinity)
            if process is None and self.keys.has_fixed_process(call):
                return None
        if process is None:
            process = self._jobs.least_busy(route, self._jobs.retry_of(route, call))
        return None if process is None else self._count_call(process)

    def _count_call(self, process: WorkerProcess) -> WorkerProcess:
        """Record that a process gets a call, and return the process."""
        self._calls += 1
        process.last_call = self._calls
        self._takers.on_change(process)
        if self._idle:
            self._idle.unpark()
        return process

    def _on_job_end(self, process: WorkerProcess, job: SentCall, error: StatusError | None) -> None:
        self._jobs.on_end(process, job, error)
        if self._room:
            self._room.unpark_all()

    async def _wait_for_owner(self, route: Route, call: IncomingCall) -> WorkerProcess:
        """Wait until the only process that may run a call can take it, or raise ``Unavailable``."""
        timeout = self.config.rpc.queue_timeout
        with trio.move_on_after(DEFAULT_QUEUE_TIMEOUT if timeout is None else timeout):
            while not self._draining.is_set():
                await self._room.park()
                if process := self.choose_now(route, call):
                    return process
        raise Unavailable("the worker process for this call is blocked or is not running", never_ran=True)

    async def _wait_for_untried(self, call: IncomingCall, retry: Retry) -> WorkerProcess | None:
        """Wait for a process in which a job has not failed yet; return None if there is none in time.

        The job waits for at most half of its remaining time, so that it can still run in any other process.
        """
        seconds = min(call.deadline - trio.current_time(), self.config.rpc.queue_timeout or math.inf)
        with trio.move_on_after(max(seconds / 2, 0)):
            async with self._jobs.first_in_queue(retry):
                while self._takers.of(retry.route).processes and self._must_wait(retry.route, retry):
                    await self._room.park()
        return self._jobs.least_busy(retry.route, retry)

    async def _wait_for_process(self, route: Route) -> WorkerProcess:
        """Wait for any process with room for a call of a method, or raise ``Unavailable``."""
        timeout = self.config.rpc.queue_timeout
        while True:
            with trio.move_on_after(DEFAULT_QUEUE_TIMEOUT if timeout is None else timeout):
                while self._must_wait(route, None):
                    await self._room.park()
            if (process := self._jobs.least_busy(route, None)) is not None:
                return process
            all_are_busy = bool(self._takers.of(route).processes)
            # Without a `queue_timeout`, a call keeps waiting for busy processes, but not for a pool that is down.
            if all_are_busy and timeout is None and not self._draining.is_set():
                continue
            state = "free" if all_are_busy else "running"
            app = f" of {self._shown_app}" if self._shown_app else ""
            raise Unavailable(f"no worker process{app} is {state}", never_ran=True)

    def _must_wait(self, route: Route, retry: Retry | None) -> bool:
        return self._jobs.least_busy(route, retry) is None and not self._draining.is_set()

    # --- watching the processes

    @enable_ki_protection
    async def _watch(self, nursery: trio.Nursery) -> None:
        """Check the processes regularly, as long as there are calls or a process is stopping."""
        while True:
            calls_before = self._calls
            await trio.sleep(_CHECK_INTERVAL)
            now = trio.current_time()
            for process in self._processes:
                if process.calls or process.stalled_since is not None or process.is_frozen:
                    self._check_stall(process, now)
                    self._check_cancelled(process, now)
                    process.probe.check(now, nursery)
                    process.check_deadline()  # Kills the process if an executor's task has outrun its time limit.
                if process.needs_successor and self._can_stop_early(process):
                    self._retire(process)
                if process.state is State.STOPPING and not process.calls:
                    self._stop(process)
                if now >= process.kill_at:
                    process.kill("was killed, because it did not stop in time")
            if self._waiting.total():
                self._room.unpark_all()  # Room can also appear without an event, as when the pause of a process ends.
            elif calls_before == self._calls and not any(map(_needs_watching, self._processes)):
                await self._idle.park()  # until the next call, or until a process begins to stop

    def _check_stall(self, process: WorkerProcess, now: float) -> None:
        """Update the stall of a process, and move its waiting calls elsewhere if that helps.

        The longer the stall lasts, the more is done:

        1. From its start: the node *takes back* the waiting calls for another process, if there is a process without a
           backlog. A backlog that contains calls with keys stays.
        2. From ``frozen_after``: the calls are taken back if any other process is ready and not stalled.
        3. ``_GIVE_BACK_AFTER`` later: if there is no such process, the node *gives back* the calls to their callers.
        4. From ``kill_after``: the frozen process is killed or replaced.
        """
        was_frozen = process.is_frozen
        frozen_after = KEYS_STAY if process.owns_keys else _LONG_STALL
        seconds = process.check_progress(now, frozen_after)
        if process.is_frozen != was_frozen:
            self._note_change()
        if process.stalled_since is None:
            return
        if not process.is_frozen and process.has_keyed_backlog:
            return  # Calls with keys wait out a short stall.
        running = [other for other in self._processes if other.state is State.READY and other.stalled_since is None]
        # A short stall is only worth leaving for a process without a backlog. Any process is better than a frozen one.
        if any(process.is_frozen or not other.has_backlog for other in running):
            process.take_back()
        elif seconds >= frozen_after + _GIVE_BACK_AFTER and not process.has_given_back:
            # This happens only once in a stall, because the callers of later calls have chosen this node although they
            # knew that it is not ready.
            self._give_back(process)
        if process.is_frozen and seconds >= self.settings.kill_after:
            self._end_frozen(process)

    def _give_back(self, process: WorkerProcess) -> None:
        """Return the waiting calls of a frozen process to their callers, if other nodes are ready for all of them."""
        if all(map(self._is_ready_elsewhere, process.waiting_calls())):
            process.give_back()

    def _end_frozen(self, process: WorkerProcess) -> None:
        """Kill a process that has been frozen for ``kill_after``. If it is running calls, replace it gently instead."""
        reason = f"it has started no call for {self.settings.kill_after:g} s"
        if not process.has_started_calls:  # All of its calls still wait, so they can run in other processes.
            process.take_back()
        if process.calls:
            self._ask_for_successor(process, reason, is_warning=True)
        else:
            self._retire(process)
            process.kill(f"was killed, because {reason}")

    def _check_cancelled(self, process: WorkerProcess, now: float) -> None:
        """Replace a process in which a cancelled handler does not end. Kill it once no caller waits for its calls."""
        seconds = min(self.settings.kill_after, self.settings._kill_cancelled_after)  # noqa: SLF001 - as above
        overdue = now - seconds  # A handler that was cancelled before this time should have ended.
        if not process.has_overdue_handler(overdue):
            return
        process.take_back()  # The cancelled call may not even have started, which is no reason to replace the process.
        if not process.has_overdue_handler(overdue):
            return
        reason = f"a cancelled handler did not end within {seconds:g} s"
        if process.state is State.READY:
            log.warning("%s is replaced, because %s", process, reason)
            self._retire(process)
        self._limit(process)
        if len(process.cancelled) == len(process.calls) or now >= process.kill_at:
            process.kill(f"was killed, because {reason}")


def _have_different_files(codes: Iterable[Code]) -> bool:
    """Return whether any file has different versions in the given code."""
    versions = {version for code in codes for version in code.files.items()}
    return len(dict(versions)) < len(versions)  # the dict keeps only one version of each file


def _needs_watching(process: WorkerProcess) -> bool:
    """Return whether a process can change in a way that only a regular check notices."""
    is_stalled = process.stalled_since is not None or process.is_frozen
    return bool(process.calls) or is_stalled or process.state is State.STOPPING or process.kill_at < math.inf


def _state_of(process: WorkerProcess) -> str:
    """Return the name of a process's state, in which a stall takes the place of "ready"."""
    if process.state is State.READY and process.stalled_since is not None:
        return "stalled"
    return process.state.value


def _shown_state(process: WorkerProcess) -> str:
    """Return the state for the statistics, where a blocked process is stalled even if no call waits for it."""
    return "stalled" if process.state is State.READY and process.probe.is_blocked else _state_of(process)


def pause_before_restart(last_pause: float, ready_since: float | None) -> float:
    """Return the seconds until a process is restarted. They double as long as processes end soon after their start."""
    is_stable = ready_since is not None and trio.current_time() - ready_since >= _STABLE_AFTER
    if is_stable:
        return 0.0
    return min(max(2 * last_pause, _FIRST_PAUSE), _LONGEST_PAUSE)


@contextlib.asynccontextmanager
async def running_reaper() -> AsyncGenerator[Callable[[int], None]]:
    """Run ``reaper.py``, which kills process groups if the node dies. Yield a function that adds a group by its id.

    A negated id removes the group again.
    """
    reading, writing = os.pipe()
    command = [sys.executable, "-I", "-S", reaper.__file__, str(os.getpid())]

    def reap(group: int) -> None:
        with contextlib.suppress(OSError):  # someone has killed the reaper
            os.write(writing, b"%d\n" % group)

    with contextlib.ExitStack() as stack:
        stack.callback(os.close, writing)
        try:
            process = await spawn(command, stdin=reading, stdout=subprocess.DEVNULL)
        finally:
            os.close(reading)
        try:
            yield reap
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()
