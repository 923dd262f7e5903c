"""Keeps the worker processes of a pool running, and chooses one for each call.

The rules of this file:

* The first process that has entered its services defines the methods that the node serves. Callers keep them for as
  long as they are connected, so a later process with other methods counts as one that could not start.
* A process that ends is restarted, after a pause that doubles while processes end soon after their start. If
  it had a job, the input is the likely reason, and there is no pause.
* If no process can start, the node does not start. Later, it crashes when all have failed to start several times.
* On a reload, a process is only stopped when its successor is ready. It then finishes its calls, however long they
  take, unless its successor is replaced too.
* A process whose cancelled handler does not end is replaced at once. Its other calls have ``drain_timeout`` to finish.
* A call goes to the process with the fewest calls. One that starts none of its waiting calls is stalled: it gets no
  more, and those that wait go to others.
* A job waits here for a process with a slot; see ``takers.py``. With no more ``max_running_handlers`` than processes,
  a call waits for one without any other.
* A call with a key goes to the first process in the key's order that is not crowded. It bears with a short stall,
  because what it needs is in that process. ``placement.py`` changes the order for keys that evict each other.
* After a second a stalled process is frozen, and does not count as ready. If none is left, the waiting calls go back to
  their callers, once, if another node is ready. Calls that come later have chosen this node although it is not ready.
  A process with keys has two seconds, like a silent node.
* A process that is frozen for ``kill_after`` is killed if that fails no call. Otherwise it is replaced as on a reload,
  like one that is worn out. That waits until its predecessor has ended, so that it fails no call either.
* Such a process is *spent*, and gets no further job, if its jobs have the time to wait for the successor. Once it is
  idle, it stops without waiting for its turn, unless it is the last one, or its keys would have to move. If its files
  have changed, it waits too: the new code may not start, and a process that has stopped cannot be brought back.
* An executor may replace a process after each task, and the next task waits for that. So an idle process that has
  a successor stops immediately, and its slot is offered as soon as it has ended.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Any

import attrs
import trio
from trio.lowlevel import ParkingLot, enable_ki_protection

from rpcnet._core.balancing.affinity import first_uncrowded, process_order
from rpcnet._core.balancing.ejections import KEYS_STAY
from rpcnet._core.scheduling.messages import PATIENT_AFTER
from rpcnet._handlers.method_slots import Usage
from rpcnet._handlers.processes.app_metrics import Family
from rpcnet._handlers.shedding import DEFAULT_QUEUE_TIMEOUT
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._services.code import Code
from rpcnet._services.keys import NEVER
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.hidden import Hidden
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError, NodeCrashed, RpcNetError, StatusError, Unavailable
from rpcnet.processes import ProcessPool, ProcessStatistics
from rpcnet.service import ServiceDefinition

from . import reaper
from .app_metrics import COLLECT_TIMEOUT, Part, merged
from .counters import Batches, ClientCounts, Loaded, total_batches, total_client, total_loaded
from .described import Described, changes, use_descriptions
from .jobs import PoolJobs, Retry
from .json_descriptions import JsonDescriptions
from .launching import Launcher, spawn
from .logs import log_levels
from .placement import Placement
from .process import Route, SentCall, State, WorkerProcess
from .process_socket import Message
from .random_states import RandomStates
from .socket_reader import SocketReader
from .takers import PoolTakers

log = logging.getLogger("rpcnet.node")
_CHECK_INTERVAL = 0.05
_LONG_STALL = 1.0
"""Seconds after which calls leave a stalled process even for one that has a backlog of its own."""
_GIVE_BACK_AFTER = 1.0
"""Further seconds after which they leave the node; by then, callers have heard that it is not ready."""
_FIRST_PAUSE = 0.1
_LONGEST_PAUSE = 10.0
_STABLE_AFTER = 10.0
_MAX_FAILED_STARTS = 5
_MAX_RECENT_CODE = 16
_RAISED = re.compile(r"^  .*\n([\w.]+)(?=:|$)", re.MULTILINE)
"""Finds the class of an exception below its traceback."""


@attrs.define(eq=False)
class _Slot:
    """A number in the pool, which processes fill one after another."""

    index: int
    current: WorkerProcess | None = None
    previous: WorkerProcess | None = None
    last_failed: WorkerProcess | None = None
    starts: int = 0
    finished_starts: int = 0
    failed_starts: int = 0
    """In a row."""
    restarts: int = 0
    pause: float = 0.0
    start_seconds: float = 0.0
    """How long the last start has taken."""
    is_stale: bool = False

    @property
    def longest_start(self) -> float:
        return PATIENT_AFTER + 2 * self.start_seconds

    @property
    def is_serving(self) -> bool:
        return self.current is not None and self.current.state is State.READY

    @property
    def was_recycled(self) -> bool:
        return self.current is not None and self.current.has_stopped_on_request and not self.failed_starts


class PoolSupervisor:
    """The running worker processes of one pool on one node.

    Args:
        settings: those of the pool.
        name: of the node.
        config: its settings.
        launcher: says how to start a process.
        about_node: what a process needs to know before it enters its services.
        draining: set when the node rejects new calls.
        on_described: called once with the services, before the node starts.
        offer_slots: tells the node that a process may have become free.
        set_ready: takes whether a service is ready, and its name.
        is_ready_elsewhere: returns whether another node is ready for a service.
    """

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
        set_ready: Callable[[bool, str], None],
        is_ready_elsewhere: Callable[[str], bool],
    ) -> None:
        self.settings, self.config = settings, config
        self.definitions: list[ServiceDefinition] = []
        """The services as the node serves them."""
        self._name = name
        self._launcher = launcher
        self._about_node = about_node
        self._draining = draining
        self._on_described = on_described
        self._set_ready = set_ready
        self._is_ready_elsewhere = is_ready_elsewhere
        self._slots = [_Slot(index) for index in range(settings.workers)]
        self._offer_slots = offer_slots
        self._is_executor = settings._is_executor  # noqa: SLF001 - they are one component
        self._shown_app = "" if self._is_executor else settings.app
        self._failing: set[_Slot] = set()
        """Those whose last start has failed, or whose start in progress has taken so long that it may hang."""
        self._placement = Placement(settings.workers)
        self._random_states = RandomStates(settings.app)
        self._room_since: dict[WorkerProcess, dict[str, float]] = {}
        self._processes: list[WorkerProcess] = []
        self._takers = PoolTakers(
            self._processes,
            self._is_spent,
            is_exclusive=config.rpc.max_running_handlers <= settings.workers,
            waits_for_exit=self._is_executor,
        )
        self._json, self._jobs = JsonDescriptions(self._processes), PoolJobs(self._takers)
        self._services: Sequence[Described] | None = None
        self._ready: dict[str, bool] = {}
        self._node: Mapping[str, object] | None = None
        self._changes, self._room, self._idle = ParkingLot(), ParkingLot(), ParkingLot()
        """For the tasks that manage processes, for the calls that wait for one, and for :meth:`_watch`."""
        self._calls = 0
        self._reader = SocketReader(needs_task=True)  # a result resumes hooks, which may use anyio
        self._waiting = Counter[str]()
        self._ended_batches: Batches = {}
        self._ended_loaded: Loaded = {}
        self._ended_client: ClientCounts = {}
        self._ended_metrics: Sequence[Family] = ()
        self._wants_reload = self._is_closing = False
        self._reload_problem: str | None = ""
        """Why the latest reload has left old code; empty if it has worked, and None until it has ended."""
        self._recent_code: BoundedDict[int, Code] = BoundedDict(_MAX_RECENT_CODE)
        self._logged_failure = ""
        self._working_arguments = settings._arguments  # noqa: SLF001 - a pool and its supervisor are one component

    def statistics(self) -> list[ProcessStatistics]:
        """Return the state of each process, and of each slot that has none."""
        found = []
        for slot in self._slots:
            down = ProcessStatistics(
                pool=self.settings.app, index=slot.index, pid=None, state="down", calls=0, restarts=slot.restarts
            )
            found += [
                attrs.evolve(down, pid=process.pid, state=_state_of(process), calls=len(process.calls))
                for process in self._processes
                if process.index == slot.index
            ] or [down]
        return found

    @property
    def processes(self) -> Sequence[WorkerProcess]:
        """The processes that have not ended."""
        return self._processes

    def running_processes(self) -> list[WorkerProcess]:
        """Return the processes that take calls, and are not stalled."""
        return [each for each in self._processes if _state_of(each) == "ready"]

    def code(self, *, also_earlier: bool = False) -> dict[int, Code]:
        """Return the code of the processes that take calls, by digest, and optionally that of earlier ones."""
        chosen = (each for each in self._processes if also_earlier or each.state is State.READY)
        found = {each.digest: each.code for each in chosen if each.code is not None}
        return {**self._recent_code, **found} if also_earlier else found

    def waiting_calls(self) -> Counter[str]:
        """Return by service how many calls wait for a process or inside one."""
        return sum((process.waiting_calls() for process in self._processes), +self._waiting)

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
            parts.append((labels if process is self._slots[process.index].current else None, process.metrics))
        return parts

    # --- the life of the pool

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncGenerator[None, None]:
        """Start the processes, wait until one has entered its services, and stop all of them after the block.

        Raises:
            ConfigError: the application does not exist, or cannot be served.
            NodeCrashed: no process could start; the message has the traceback.
        """
        outcome: Exception | None = None
        async with running_reaper() as reap, trio.open_nursery() as nursery:
            await nursery.start(self._reader.run)
            for slot in self._slots:
                nursery.start_soon(self._keep_filled, slot, nursery, reap, name=f"rpcnet worker process {slot.index}")
            for task in (self._watch, self._replace_on_request, self._drain_with_node):
                nursery.start_soon(task)
            try:
                await self._wait_entered()
                yield
            except Exception as error:  # noqa: BLE001 - raised again below, outside the nursery and its group
                outcome = error
            await self._stop_all()
            nursery.cancel_scope.cancel()
        if outcome is not None:
            raise outcome

    async def _wait_entered(self) -> None:
        await self._until(lambda: self._services is not None or all(slot.failed_starts for slot in self._slots))
        if self._services is None:
            raise self._error_of_start()
        self._on_described(self, self._services)
        self._json.provide(self.definitions)
        self._ready = {service["name"]: True for service in self._services}

    def _error_of_start(self) -> RpcNetError:
        process = next(slot.last_failed for slot in self._slots if slot.last_failed is not None)
        return ConfigError(process.failure) if process.is_misconfigured else NodeCrashed(f"{process} {process.failure}")

    async def begin(self, node: Mapping[str, object]) -> None:
        """Tell the processes that the node runs, and wait until one is ready or has failed. A checkpoint.

        Args:
            node: the argument of ``Message.NODE_RUNS``.
        """
        self._node = node = {**node, "moves_keys": len(self._slots) > 1}
        entered = [process for process in self._processes if process.has_entered]
        for process in entered:
            process.tell(Message.NODE_RUNS, node)
        await self._until(lambda: not entered or any(process.state is not State.STARTING for process in entered))
        if self.settings._waits_for_all:  # noqa: SLF001 - a pool and its supervisor are one component
            await self._until(lambda: all(slot.finished_starts for slot in self._slots))
        await trio.lowlevel.checkpoint()

    async def _stop_all(self) -> None:
        self._is_closing = True
        for process in self._processes:
            self._stop(process)
        await self._until(lambda: not any(process.has_entered for process in self._processes))

    def _stop(self, process: WorkerProcess) -> None:
        if process.request_stop():
            self._takers.reset()
            self._limit(process)

    def _limit(self, process: WorkerProcess) -> None:
        """Give a stopping process at most ``drain_timeout`` from now."""
        process.limit_life(self.config.drain_timeout)
        self._idle.unpark()

    def _retire(self, process: WorkerProcess) -> None:
        """Give a process no more calls, and stop it when it has none."""
        if process.retire():
            if self._is_executor and not process.calls:
                self._stop(process)
            self._idle.unpark()
            self._note_change()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._changes.park()

    def _note_change(self) -> None:
        self._takers.reset()
        self._changes.unpark_all()
        self._room.unpark_all()
        if self._node is None or self._is_closing:
            return
        if self._is_executor:
            self._offer_slots()
        serving = [process for process in self._processes if process.state is State.READY and not process.is_frozen]
        for name, was_ready in self._ready.items():
            is_ready = self._ready[name] = any(name not in process.not_ready for process in serving)
            if is_ready != was_ready:
                self._set_ready(is_ready, name)

    @enable_ki_protection
    async def _drain_with_node(self) -> None:
        await self._draining.wait()
        self._note_change()

    # --- the life of a process

    @enable_ki_protection
    async def _keep_filled(self, slot: _Slot, nursery: trio.Nursery, reap: Callable[[int], None]) -> None:
        while not (self._is_closing or self._draining.is_set()):
            slot.is_stale = False
            slot.starts += 1
            slot.restarts += slot.starts > 1 and not (slot.is_serving or slot.was_recycled)
            process = WorkerProcess(
                self._shown_app,
                slot.index,
                self.config.rpc.stream_window_bytes,
                reader=self._reader,
                on_message=self._take,
                on_job_end=self._on_job_end,
                on_change=self._takers.on_change,
            )
            self._processes.append(process)
            nursery.start_soon(self._run, process, reap)
            await self._fill(slot, process)
            await self._until(lambda: slot.is_stale or not slot.is_serving)
            if not slot.is_serving:
                await self._wait_before_restart(slot, process)

    async def _wait_before_restart(self, slot: _Slot, process: WorkerProcess) -> None:
        if process.needs_successor and not process.calls:  # so that its memory is free
            await self._until(lambda: process not in self._processes)
        had_job = bool(process.jobs) or any(route.method.concurrency for route in process.lost)
        is_excused = had_job or slot.was_recycled
        slot.pause = 0.0 if is_excused else pause_before_restart(slot.pause, process.ready_since)
        await trio.sleep(slot.pause)

    async def _fill(self, slot: _Slot, process: WorkerProcess) -> None:
        """Wait for the start of a process, and let it replace the current one of its slot."""
        begun = trio.current_time()
        with trio.move_on_after(slot.longest_start) as overdue:
            await self._until(lambda: process.state is not State.STARTING)
        if overdue.cancelled_caught:
            self._failing.add(slot)
            self._note_change()
            await self._until(lambda: process.state is not State.STARTING)
        slot.start_seconds = trio.current_time() - begun
        slot.finished_starts += 1
        if process.ready_since is not None:
            if slot.previous is not None:
                self._limit(slot.previous)
            slot.previous = slot.current
            slot.current = process
            slot.failed_starts = 0
            if slot.previous is not None:
                self._retire(slot.previous)
        elif not (process.is_superseded or self._is_closing or (self._node is not None and self._draining.is_set())):
            slot.failed_starts += 1
            slot.last_failed = process
            if self._services is not None or not all(each.failed_starts for each in self._slots):
                self._log_failed_start(process)
            if all(each.failed_starts >= _MAX_FAILED_STARTS and not each.is_serving for each in self._slots):
                raise self._error_of_start()
        (self._failing.add if slot.failed_starts else self._failing.discard)(slot)
        self._note_change()

    def _log_failed_start(self, process: WorkerProcess) -> None:
        is_repeated = process.failure == self._logged_failure and "\n" in process.failure
        self._logged_failure = process.failure
        log.error("%s %s", process, "has failed with the same traceback" if is_repeated else process.failure)

    @enable_ki_protection
    async def _run(self, process: WorkerProcess, reap: Callable[[int], None]) -> None:
        launch = self._launcher.launch(process.index)
        max_calls = self.settings.max_calls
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
            "max_calls": max_calls and max_calls + Random().randint(0, self.settings.max_calls_jitter),
            "max_memory_bytes": self.settings.max_memory_bytes,
            "is_executor": self._is_executor,
        }
        try:
            await process.run(launch, settings, reap)
        finally:
            self._processes.remove(process)
            self._room_since.pop(process, None)
            self._ended_batches = total_batches([], [self._ended_batches, process.batches])
            self._ended_loaded = total_loaded([], [self._ended_loaded, process.loaded])
            self._ended_client = total_client([], [self._ended_client, process.client])
            self._ended_metrics = merged([(None, self._ended_metrics), (None, process.metrics)])
            self._note_change()
        if process.ready_since is not None and not process.has_stopped_on_request:
            self._logged_failure = ""
            methods = ", ".join(sorted({route.method.full_name for route in process.lost}))
            log.error(
                "%s %s%s", process, process.failure, self._shown_app and methods and f"; it was running {methods}"
            )

    def _take(self, process: WorkerProcess, message: Message, argument: Any) -> None:
        if process.failure:
            return
        if message is Message.FAILED:
            is_misconfigured, reason = argument
            process.note_failure(reason, is_misconfigured=is_misconfigured)
            self._limit(process)  # a thread of the application may keep it from exiting
            self._retire(process)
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
        elif message is Message.ROOM:
            now = trio.current_time()
            self._room_since[process] = {name: now - idle for name, idle in argument.items() if idle is not None}
            return  # this is sent regularly, and nothing waits for it
        elif message is Message.THRASHING:
            self._move_key(process, *argument)
        elif process.state is State.STARTING:
            for definition, described in zip(self.definitions, process.become_ready(*argument), strict=False):
                use_descriptions(definition, described)
            if process.code is not None:
                self._recent_code.renew(process.digest, process.code)
        self._note_change()

    def _check_services(self, process: WorkerProcess, services: Sequence[Described]) -> None:
        self._services = self._services or services
        process.note_entered(services)
        if changed := changes(self._services, services):
            process.reject(f"has another contract for {', '.join(changed)}; only a restart of the node changes that")
            self._limit(process)
        elif self._node is not None:
            process.tell(Message.NODE_RUNS, self._node)

    # --- replacing

    def reload(self) -> None:
        """Replace the processes one by one, in the background."""
        log.warning("the reload of %s begins", self.settings.app)  # at a level that is shown by default
        self._wants_reload = True
        self._logged_failure = ""
        self._reload_problem = None
        for process in self._processes:  # a successor has older code, and its start may hang
            if not process.has_entered and self._slots[process.index].is_serving:
                process.supersede()
        self._changes.unpark_all()

    async def wait_reloaded(self) -> str:
        """Wait until no reload is in progress, and return why the latest one has left old code, if it has."""
        await self._until(lambda: self._reload_problem is not None or self._draining.is_set())
        return "the node stops before the end of the reload" if self._reload_problem is None else self._reload_problem

    def _ask_for_successor(self, process: WorkerProcess, reason: str, is_warning: bool) -> None:  # noqa: FBT001
        if process.request_successor():
            log.log(logging.WARNING if is_warning else logging.INFO, "%s is replaced, because %s", process, reason)
            self._note_change()

    def _slot_to_renew(self) -> _Slot | None:
        """Return the slot of the oldest process that needs a successor and can have one."""
        for process in self._processes:
            slot = self._slots[process.index]
            if process.needs_successor and process.state is State.READY and slot.previous not in self._processes:
                return slot
        return None

    def _is_spent(self, process: WorkerProcess) -> bool:
        if not process.needs_successor or process.least_time_left is None or self._draining.is_set():
            return False
        slot = self._slots[process.index]
        if self._failing or (slot.previous is not None and slot.previous.calls):
            return False  # its successor may never come
        patience = min(process.least_time_left, self.config.rpc.queue_timeout or math.inf)
        return patience > slot.longest_start

    def _can_stop_early(self, process: WorkerProcess) -> bool:
        if process.calls or process.owns_keys or not self._is_spent(process):
            return False
        others = [each for each in self._processes if each is not process]
        has_successor = any(each.index == process.index for each in others)
        is_last = not any(_state_of(each) == "ready" and not each.not_ready for each in others)
        return not has_successor and not is_last and process.has_current_files()

    @enable_ki_protection
    async def _replace_on_request(self) -> None:
        """Replace one process at a time, so that there is memory for its successor."""
        while True:
            await self._until(lambda: self._node is not None and (self._wants_reload or bool(self._slot_to_renew())))
            if self._wants_reload:
                self._wants_reload = False
                await self._replace_all()
            elif (slot := self._slot_to_renew()) is not None and not await self._replace(slot):
                with trio.move_on_after(_LONGEST_PAUSE):
                    await self._until(lambda: self._wants_reload)

    async def _replace_all(self) -> None:
        arguments = self.settings._arguments  # noqa: SLF001 - as above
        for slot in self._slots:
            has_worked = await self._replace(slot)
            if self._wants_reload:
                return
            if not has_worked:
                self.settings._arguments = self._working_arguments  # noqa: SLF001 - or no crashed process could restart
                log.error("the reload of %s has stopped; the remaining processes keep running", self.settings.app)
                self._end_reload(f"{_why_not_started(slot.last_failed)}; the old processes keep running")
                return
        self._working_arguments = arguments
        digests = " and ".join(f"{digest:08x}" for digest in self.code())
        log.warning(
            "the worker processes of %s were reloaded%s", self.settings.app, digests and f", with the code {digests}"
        )
        is_mixed = _have_different_files(self.code().values())
        self._end_reload(
            f"the files of {self.settings.app} have changed during the reload; repeat it" if is_mixed else ""
        )

    def _end_reload(self, problem: str) -> None:
        self._reload_problem = problem
        self._changes.unpark_all()

    async def _replace(self, slot: _Slot) -> bool:
        """Start a new process in a slot, and return whether that has worked."""
        slot.is_stale = True
        begun = slot.starts
        old = slot.current
        self._changes.unpark_all()
        await self._until(lambda: slot.finished_starts > begun)
        if slot.current is old:
            return False
        with trio.move_on_after(self.config.drain_timeout):  # so that its memory is free
            await self._until(lambda: slot.previous not in self._processes)
        return True

    # --- calls

    def usage(self, route: Route) -> Usage:
        """Return the state of the processes, for the slots of a method."""
        takers, method = self._takers.of(route), route.method
        count, (places, in_service) = len(takers.processes), self._jobs.places(takers)
        aside = places - (method.concurrency or 0) * count
        of_service = in_service - (method.service_concurrency or 0) * count
        vacant = takers.vacant - self._waiting.total() if self._takers.is_exclusive else None
        return count, takers.threads, aside, of_service, vacant

    async def choose(self, route: Route, call: IncomingCall) -> WorkerProcess:
        """Return the process for a call. A checkpoint only if it has to wait for one.

        Raises:
            Unavailable: none became ready in time.
        """
        if process := self.choose_now(route, call):
            return process
        self._waiting[route.service] += 1
        try:
            if (retry := self._jobs.retry_of(route, call)) and (process := await self._wait_for_untried(call, retry)):
                return self._count_call(process)
            process = await self._wait_for_process(route)
        finally:
            self._waiting[route.service] -= 1
        return self.choose_now(route, call) or self._count_call(process)

    def choose_now(self, route: Route, call: IncomingCall) -> WorkerProcess | None:
        """Return the process for a call; None if none is ready."""
        owner = call.affinity and self._owner(route.service, *call.affinity)
        process = owner or self._jobs.least_busy(route, self._jobs.retry_of(route, call))
        return None if process is None else self._count_call(process)

    def _owner(self, service: str, key_slot: int, spill_over: int) -> WorkerProcess | None:
        """Return the process for a call with a key; None if each is down, not ready, or has long been stalled."""
        stays = spill_over == NEVER
        order = process_order(key_slot, len(self._slots)) if stays else self._placement.order(service, key_slot)
        able = [
            process
            for index in order
            if (process := self._slots[index].current) is not None
            and process.state is State.READY
            and service not in process.not_ready
            and (process.stalled_since is None or trio.current_time() - process.stalled_since < KEYS_STAY)
        ]
        if service in self._placement.shortages:
            is_spare = self._placement.is_spare
            now = trio.current_time()
            able[1:] = [each for each in able[1:] if is_spare(service, each.index, self._room_since.get(each, {}), now)]
        return able[first_uncrowded([len(process.calls) for process in able], spill_over)] if able else None

    def _move_key(self, source: WorkerProcess, method: str, key_slot: int, interval: float) -> None:
        service = method.rpartition(".")[0]
        now = trio.current_time()
        room_since = {
            process.index: by_method[method]
            for process, by_method in self._room_since.items()
            if method in by_method and _state_of(process) == "ready" and service not in process.not_ready
        }
        target = self._placement.move(
            service, key_slot, source=source.index, loaded_at=now - interval, room_since=room_since, now=now
        )
        if target is None:
            self._placement.note_shortage(service, method, interval, now)
        else:
            log.info("a key of %s moves from %s, where it is often evicted, to process %d", method, source, target)

    def _count_call(self, process: WorkerProcess) -> WorkerProcess:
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

    async def _wait_for_untried(self, call: IncomingCall, retry: Retry) -> WorkerProcess | None:
        """Wait for a process in which a job has not failed, for at most half of its time."""
        seconds = min(call.deadline - trio.current_time(), self.config.rpc.queue_timeout or math.inf)
        with trio.move_on_after(max(seconds / 2, 0)):
            async with self._jobs.turn_of(retry):
                while self._takers.of(retry.route).processes and self._must_wait(retry.route, retry):
                    await self._room.park()
        return self._jobs.least_busy(retry.route, retry)

    async def _wait_for_process(self, route: Route) -> WorkerProcess:
        timeout = self.config.rpc.queue_timeout
        while True:
            with trio.move_on_after(DEFAULT_QUEUE_TIMEOUT if timeout is None else timeout):
                while self._must_wait(route, None):
                    await self._room.park()
            if (process := self._jobs.least_busy(route, None)) is not None:
                return process
            state = "free" if self._takers.of(route).processes else "running"
            if timeout is not None or self._draining.is_set() or state != "free":
                app = self._shown_app and f" of {self._shown_app}"
                raise Unavailable(f"no worker process{app} is {state}", never_ran=True)

    def _must_wait(self, route: Route, retry: Retry | None) -> bool:
        return self._jobs.least_busy(route, retry) is None and not self._draining.is_set()

    @enable_ki_protection
    async def _watch(self) -> None:
        """Check the processes regularly, as long as there are calls or one of them is stopping."""
        while True:
            calls = self._calls
            await trio.sleep(_CHECK_INTERVAL)
            now = trio.current_time()
            for process in self._processes:
                if process.calls or process.stalled_since is not None or process.is_frozen:
                    self._check_stall(process, now)
                    self._check_cancelled(process, now)
                    process.check_deadline()
                if process.needs_successor and self._can_stop_early(process):
                    self._retire(process)
                if process.state is State.STOPPING and not process.calls:
                    self._stop(process)
                if now >= process.kill_at:
                    process.kill(f"was killed, because it did not stop within {self.config.drain_timeout:g} s")
            if self._waiting.total():
                self._room.unpark_all()
            elif calls == self._calls and not any(map(_needs_watching, self._processes)):
                await self._idle.park()

    def _check_stall(self, process: WorkerProcess, now: float) -> None:
        was_frozen = process.is_frozen
        frozen_after = KEYS_STAY if process.owns_keys else _LONG_STALL
        seconds = process.check_progress(now, frozen_after)
        if process.is_frozen != was_frozen:
            self._note_change()
        if process.stalled_since is None:
            return
        if not process.is_frozen and process.has_keyed_backlog:
            return
        others = [each for each in self._processes if each.state is State.READY and each.stalled_since is None]
        if any(process.is_frozen or not other.has_backlog for other in others):
            process.take_back()
        elif seconds >= frozen_after + _GIVE_BACK_AFTER and not process.has_given_back:
            self._give_back(process)
        if process.is_frozen and seconds >= self.settings.kill_after:
            self._end_frozen(process)

    def _give_back(self, process: WorkerProcess) -> None:
        if all(map(self._is_ready_elsewhere, process.waiting_calls())):
            process.give_back()

    def _end_frozen(self, process: WorkerProcess) -> None:
        reason = f"it has started no call for {self.settings.kill_after:g} s"
        if not process.has_started_calls:
            process.take_back()
        if process.calls:
            self._ask_for_successor(process, reason, is_warning=True)
        else:
            self._retire(process)
            process.kill(f"was killed, because {reason}")

    def _check_cancelled(self, process: WorkerProcess, now: float) -> None:
        seconds = min(self.settings.kill_after, self.settings._kill_cancelled_after)  # noqa: SLF001 - as above
        overdue = now - seconds
        if not process.has_overdue_handler(overdue):
            return
        process.take_back()  # a call that has not started is no reason
        if not process.has_overdue_handler(overdue):
            return
        reason = f"a cancelled handler did not end within {seconds:g} s"
        if process.state is State.READY:
            log.warning("%s is replaced, because %s", process, reason)
            self._retire(process)
        self._limit(process)
        if len(process.cancelled) == len(process.calls) or now >= process.kill_at:
            process.kill(f"was killed, because {reason}")


def _why_not_started(process: WorkerProcess | None) -> str:
    """Describe a failed start for a caller. The traceback and the text of an exception are only for the log."""
    if process is None:
        return "a new worker process was not started"
    if process.is_misconfigured:
        return f"the new {process} cannot start: {process.failure}"
    if "\n" not in process.failure:
        return f"the new {process} {process.failure}"
    raised = [*_RAISED.findall(process.failure)[-1:], "an exception"][0]
    return f"the new {process} has failed with {raised}, whose traceback is in the node's log"


def _have_different_files(codes: Iterable[Code]) -> bool:
    versions = {version for code in codes for version in code.files.items()}
    return len(dict(versions)) < len(versions)


def _needs_watching(process: WorkerProcess) -> bool:
    is_stalled = process.stalled_since is not None or process.is_frozen
    return bool(process.calls) or is_stalled or process.state is State.STOPPING or process.kill_at < math.inf


def _state_of(process: WorkerProcess) -> str:
    return "stalled" if process.state is State.READY and process.stalled_since is not None else process.state.value


def pause_before_restart(last_pause: float, ready_since: float | None) -> float:
    """Return the seconds until a process is replaced. They double while processes end soon after their start."""
    is_stable = ready_since is not None and trio.current_time() - ready_since >= _STABLE_AFTER
    if is_stable:
        return 0.0
    return min(max(2 * last_pause, _FIRST_PAUSE), _LONGEST_PAUSE)


@contextlib.asynccontextmanager
async def running_reaper() -> AsyncGenerator[Callable[[int], None], None]:
    """Run ``reaper.py``, and yield a function that sends it a line."""
    reading, writing = os.pipe()
    command = [sys.executable, "-I", "-S", reaper.__file__, str(os.getpid())]

    def reap(group: int) -> None:
        with contextlib.suppress(OSError):  # someone has killed it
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
