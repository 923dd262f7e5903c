"""The thread that sends the tasks of an executor to its workers, and passes on their outcomes.

::

    submit, map -> Group.waiting -> Dispatcher -> call of a chunk -> farm -> Tasks.run in a worker process
                        ^               |  ^                                            |
                        +-- not started +  +------------------- reply ------------------+
                                        +-> future, or iterator of the map

For example, ``pool.map(f, items)`` adds one task for each item. The thread packs some of those tasks into one RPC call,
and a free worker process runs them. The thread then gives their results to the iterator that ``map`` has returned.

The words of this file:

* The *script* is the user's program. A *task* is one call of its function. Its *outcome* is a result or an exception.
* A *group* holds the tasks of one ``submit`` or ``map``. A task's *position* is its index in the group.
* A *chunk* is one or more tasks of a group that travel in one RPC *call*.
* The *farm* is the scheduler in the client, which assigns each call to a free worker process (a *slot*). If the
  executor is idempotent, the farm also retries a lost call, before the dispatcher learns of the loss.
* A *host* is a machine from ``hosts=``, and the *roster* lists the hosts with their states.

Start reading at ``_step``, the body of the thread's loop. An ordinary chunk passes through ``_next_chunk``, ``_send``,
``_receive``, ``_after_reply`` and ``_finish``. Most other methods deal with failures, or with the *mirror*, which
copies the files from ``mirror=`` between the script and the hosts. Those two sections begin with their own rules.

The rules of this file:

* The dispatcher keeps one call in flight for each slot. If calls are short or large, it keeps two, so that a worker
  does not wait for its next chunk. All other tasks stay here, where they can still be cancelled, and where the size
  of their chunks can still be chosen.
* If no running host may take a task, the task is *held* here until the hosts change. It is not sent to wait in the
  farm, because a held task can be cancelled, and delays no other task.
* With a mirror, the outcomes of a chunk wait in a *parcel* until the files that its tasks have written are back.
* A task is sent again only if it has not started, or if the executor has ``idempotent=True``, by which the user allows
  tasks to run twice. Such an executor also gives a task a *second run* on another host after an ``OSError`` or
  ``ImportError``, because those may be the fault of the host.
* Other threads only add tasks and cancel them. Code of the application never runs under the lock.

An unfinished task is in exactly one of four places. Apart from cancellation and failure, it moves on like this::

    place                       moved by          to
    waiting (`group.waiting`)   `_send`           a call, or held if no running host may take the task
    held (`_held`)              `_release_held`   waiting, when the hosts have changed
    in a call (`_calls`)        `_receive`        finished (with a mirror: a parcel), or waiting, to be sent again
    in a parcel (`_parcels`)    `_deliver`        finished, or waiting if its files are lost and it may run twice
"""

from __future__ import annotations

import heapq
import logging
import math
import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import BrokenExecutor
from contextlib import closing, suppress
from contextvars import Context
from functools import partial
from queue import Empty, SimpleQueue
from typing import NamedTuple, cast

import rpcnet
from rpcnet._clients.captured import prepare_call
from rpcnet._clients.jobs.verdicts import Verdict
from rpcnet._clients.scatter.farm import Farm
from rpcnet._clients.stubs import RemoteMethod
from rpcnet._core.codec.shared_parts import SHARED_BYTES, expect_repeats
from rpcnet._core.scheduling.backlog import RemoteSlots
from rpcnet._hosts.roster import Entry, HostState, Roster
from rpcnet._services.layout import INSTALL
from rpcnet.errors import NoWorkers, RpcNetError, StatusError
from rpcnet.events import NodeInfo
from rpcnet.ext.sync import ClusterClient
from rpcnet.ext.sync._calls import UnaryCall
from rpcnet.ext.sync._clients import Method
from rpcnet.ext.sync._jobs import NEVER, BridgedTask, Job, Mailbox

from ._errors import Failure, WorkerLost, cause_of, machine_of, summary_of, timeout_error
from ._exit import WorkersExit
from ._groups import POLL_INTERVAL, FirstRun, Group, Outcome, Task, changed_inputs
from ._journal import Remains
from ._pickles import Pickle, pack, unpack
from ._project.accesses import FileReport
from ._project.files import ProjectFiles
from ._project.parcels import Parcel, Progress, hosts_far_ahead
from ._script.functions import FunctionPickles, RememberedFunctions
from ._script.kept import Kept
from ._script.picklers import Contents
from ._script.state import ScriptState, Surroundings
from ._service import LOADING, Reply, Stage, Tasks
from ._statistics import ExecutorStatistics
from ._unequal_hosts import UnequalHosts, all_but
from ._warnings.advisor import Advisor
from ._warnings.unread import UnreadFailures

log = logging.getLogger("rpcnet.client")
_SHORT_CALL = 0.5
"""Seconds. After longer calls, a worker loses less than 1 % if its next task is not ready to be sent."""
_LARGE_CALL = 1 << 20
"""Bytes. A task of this size should travel while the previous task runs."""
_EXTRA_SECOND_RUNS = 64
"""How many second runs may be in flight in addition to the usual limit of calls; see ``_has_room``. An executor with
more workers than this allows one for each worker."""
_MAX_CALLS = 3
"""The most times that a task is sent if its hosts keep getting lost. A limit is needed because the task itself may
bring the hosts down, or may need more time than a batch system gives to a host."""
_INITIALIZER_STAGES = (Stage.LOADING_INITIALIZER, Stage.INITIALIZING)
_OutcomesAndRest = tuple[dict[int, Outcome], list[Task]]
"""What has become of a chunk: the outcomes of its finished tasks by position, and the tasks to send again."""


class _Chunk(NamedTuple):
    """The tasks of one call."""

    group: Group
    tasks: list[Task]
    function: FunctionPickles
    avoided: frozenset[str] = frozenset()
    """The hosts that must not get the call."""
    verdict: Verdict | None = None
    """Reports to the farm whether the host has failed the tasks, so that the farm can pause a host that keeps failing.
    The farm cannot see that itself, because a task's exception travels in a successful response. With fewer than two
    hosts, this is None."""
    hosts: Mapping[str, Entry] = {}
    """The states of the hosts at the time when the chunk was sent."""


class Options(NamedTuple):
    """What the dispatcher needs of an executor's arguments."""

    workers: int
    """The number of workers until the farm reports more."""
    idempotent: bool
    task_timeout: float | None
    keeps_globals: bool
    """Whether workers keep a function and its globals between tasks, instead of loading a copy for each task."""
    uses_files: bool
    """Whether the workers can open files of the script, because all are on this machine."""
    counts_calls: bool
    """Whether a worker is replaced after a number of calls."""
    script: ScriptState


class Dispatcher:
    """Runs groups of tasks on the workers of a client from ``start_workers``, and closes the client at the end."""

    _are_calls_short = False
    """Whether the chunk of the latest reply has run for less than ``_SHORT_CALL``."""

    def __init__(self, cluster: ClusterClient, options: Options, files: ProjectFiles, roster: Roster) -> None:
        self.uses_files = options.uses_files
        """Whether long buffers reach the workers as files in memory; see ``_files.py``."""
        self.keeps_globals = options.keeps_globals
        """Whether the executor has ``keep_globals=True``, so that workers keep each function between its tasks."""
        self.advisor = Advisor(keeps_globals=options.keeps_globals)
        """Decides on the executor's warnings."""
        self.remembered = RememberedFunctions()
        """With ``keep_globals``: the pickles of recent functions, which ``submit`` reuses."""
        self.workers = options.workers
        """The most slots that the farm has had."""
        self.on_more_workers: dict[Callable[[], object], None] = {}
        """An ordered set of functions to call when ``workers`` grows. They must not block."""
        self.broken: Callable[[], BaseException] | None = None
        """Once the executor is broken, this function creates the error for all further tasks."""
        self._cluster = cluster
        self._options = options
        self._idempotent = options.idempotent
        self._files = files
        self._roster = roster
        self._hosts = UnequalHosts(roster, self.advisor.warn, idempotent=options.idempotent)
        """Records which hosts fail tasks, and says which hosts a task must avoid."""
        self._pid = os.getpid()
        self._lock = threading.RLock()  # the garbage collector may close a map in any thread
        self._mailbox: Mailbox = SimpleQueue()
        """Functions that the dispatcher's thread has to call. None only wakes the thread."""
        self._queue: deque[Group] = deque()
        """The groups with waiting tasks. Chunks are taken from the first group."""
        self._held: dict[Group, list[Task]] = {}
        """The tasks that no running host may take, by group."""
        self._calls: dict[Job, _Chunk] = {}
        """The calls in flight. A ``Job`` is the blocking client's handle for a call."""
        self._parcels: list[Parcel] = []
        """The outcomes that wait for their files, the oldest first."""
        self._ended: deque[Job] = deque()
        """The calls whose response or error has arrived, but has not been processed yet. ``Job.on_end`` adds them."""
        self._second_runs: set[Job] = set()
        """Those calls in flight that are the second run of a task."""
        self._method: Method = getattr(cluster.stub(Tasks), "run_idempotent" if options.idempotent else "run")
        self._finished = self._failed = 0
        self._unread = UnreadFailures()
        self._kept_functions = Kept[int]()
        """With ``keep_globals``: the sizes of the functions that some worker has kept, by their digests."""
        self._farm = Farm(self._count_workers)
        self._is_closing = False
        """Set by ``close`` and ``_break``. New tasks are refused, and the thread ends when no task is left."""
        self._exit = WorkersExit()
        self._over = threading.Event()
        """Set when the thread has ended the workers."""
        self._thread = threading.Thread(target=Context().run, args=(self._run,), name="rpcnet executor", daemon=True)

    # --- in any thread

    def start(self) -> None:
        """Count the workers, and start the thread."""
        # The *bridge* runs functions in the client's Trio thread. `remote` is the method that runs a chunk.
        self._bridge, remote, _ = self._method.bind()
        # The thread has to wake up when a host changes its state, and when a transfer of the mirror has ended.
        self._roster.on_change = partial(self._mailbox.put, None)
        if self._files.mirror is not None:
            self._files.mirror.on_receipt = self._roster.on_change

        async def follow_slots(client: rpcnet.ClusterClient) -> None:
            """Make the farm count the slots for tasks, from now on."""
            async with client.keep_warm(Tasks):  # This connects to the nodes, which then announce their slots.
                # Make the farm follow the slots of the method. Infinity means that any number of calls may come.
                self._farm.note(remote.caller, remote.target, math.inf)
                caller = client._caller  # noqa: SLF001 - as below
                if self._roster.hosts:
                    # `caller.waiting` is the client's queue of calls that wait for a free slot. Tell that queue now
                    # that the method has slots, so that even the first call waits there.
                    for node in caller.workers_of(remote.target):
                        if isinstance(slots := caller.waiting.reach(remote.target, node), RemoteSlots):
                            caller.waiting.learn(remote.target, slots.rule)

        self._cluster._run("connecting to the workers", follow_slots)  # noqa: SLF001 - private only for users
        self._thread.start()

    @property
    def script(self) -> ScriptState:
        """Finds what tasks need from the script beside their pickles."""
        return self._options.script

    def surroundings(self, contents: Contents) -> Surroundings:
        """Return the state of the script for the tasks with some contents. This raises if pickling it fails."""
        surroundings = self.script.surroundings(contents, in_files=self.uses_files)
        self.advisor.check_modules(surroundings.modules)
        return surroundings

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the process that has created the dispatcher, and so lacks its thread."""
        return os.getpid() != self._pid

    def check_open(self) -> None:
        """Raise ``RuntimeError`` unless tasks can be added."""
        if self.is_inherited:
            raise RuntimeError("this executor belongs to the parent process: create another one after a fork")
        if self.broken is not None:
            raise self.broken()
        if self._is_closing:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def note_failure(self, group: Group, summary: str, node: str = "local", count: int = 1) -> None:
        """Count failed tasks, and record them for a warning in case the script never reads their results."""
        self._unread.add(group.failures, machine_of(node), summary, count)
        self._count(failed=count)

    def _count(self, *, finished: int = 0, failed: int = 0) -> None:
        with self._lock:
            self._finished += finished
            self._failed += failed

    def statistics(self) -> ExecutorStatistics:
        """Return the numbers of tasks, and the states of the hosts."""
        if self.is_inherited:  # Raise instead of taking the lock, which may stay locked forever after a fork.
            self.check_open()
        is_over = self._over.is_set()
        states = {name: entry.state for name, entry in self._roster.hosts.items()}
        states |= dict.fromkeys(self._files.left_out(), HostState.LEFT_OUT)
        # The executor expects hosts that are running or starting. After the shutdown, it reports them as "stopped".
        hosts = {name: "stopped" if is_over and state.is_expected else state.value for name, state in states.items()}
        with self._lock:
            queued = sum(group.count_waiting() for group in self._queue)
            held = sum(map(len, self._held.values()))
            in_calls = sum(len(chunk.tasks) for chunk in self._calls.values())
            in_parcels = sum(len(parcel.tasks) for parcel in self._parcels)
            return ExecutorStatistics(
                waiting=queued + held,
                running=in_calls + in_parcels,
                finished=self._finished,
                failed=self._failed,
                hosts=hosts,
            )

    def add(self, group: Group, tasks: list[Task]) -> None:
        """Add tasks, unless their group was cancelled.

        Raises:
            RuntimeError: the executor is shut down or broken.
        """
        # From time to time, warn if the pickles of the waiting tasks take much memory.
        if self.advisor.is_memory_due(tasks[0].arguments.size * len(tasks)):
            with self._lock:
                waiting = [task.arguments for queued in self._queue for task in queued.waiting]
                waiting += [pickled for queued in self._queue for pickled in queued.function.pickles]
            self.advisor.check_memory(waiting)
        with self._lock:
            if self._is_closing or self.broken is not None:
                self.check_open()
            if not group.is_cancelled:
                self._exit.is_interrupted = False
                # New tasks have the highest positions, so appending them keeps the list a heap. With a mirror,
                # `submitted` requests the transfer of the script's files, and sets the `submitted_at` of the tasks.
                group.waiting += self._files.submitted(group, tasks)
                if not group.is_queued:
                    self._queue.append(group)
                    group.is_queued = True
                    self.wake()
                return
        # The group is cancelled. Cancelling a future runs its callbacks, so that must happen outside the lock.
        group.cancel(tasks)

    def wake(self) -> None:
        """Make the thread look at the groups again."""
        self._mailbox.put(None)

    def cancel(self, groups: Iterable[Group] | None = None, *, kills: bool = False) -> None:
        """Cancel the waiting tasks of some groups, or of all groups. With ``kills``, also stop their running tasks."""
        if self.is_inherited:
            return
        with self._lock:
            running = [chunk.group for chunk in self._calls.values()] + [parcel.group for parcel in self._parcels]
            chosen = dict.fromkeys([*running, *self._held, *self._queue] if groups is None else groups)
            for group in chosen:
                group.is_cancelled = True
            if groups is None:
                self._exit.is_interrupted |= kills
                # No task is left that needs the mirror's current transfer to the hosts, so interrupt that transfer now.
                # Later tasks need transfers again, so the dispatcher's thread lifts the stop when it reads its mailbox.
                self._files.stop_sending(is_stopped=True)
                self._mailbox.put(partial(self._files.stop_sending, is_stopped=False))
            self._mailbox.put(partial(self._end_cancelled, list(chosen), kills=kills))

    def close(self, *, cancels: bool = False) -> None:
        """Take no further tasks, and end the workers after the last task. With ``cancels``, cancel the unsent tasks."""
        if cancels:
            # Send the tasks for which a worker is free, and only then cancel the rest. Otherwise it would depend on the
            # timing of the thread whether those tasks run.
            self._mailbox.put(self._send_chunks)
            self._mailbox.put(self.cancel)
        self._is_closing = True
        self.wake()

    def shut_down(self, *, waits: bool, cancels: bool) -> None:
        """Close the dispatcher.

        With ``waits``, wait for its end, and raise the mirror's errors that nobody has seen.
        """
        # A fork has no thread to wait for. A callback of a future runs in that thread, which cannot wait for itself.
        waits = waits and not (self.is_inherited or threading.current_thread() is self._thread)
        self._files.is_shutdown_awaited |= waits  # If nobody waits, the mirror's errors are logged instead of raised.
        self.close(cancels=cancels)
        if waits:
            self.join()
            self._files.raise_unseen()

    def join(self) -> None:
        """Wait until the workers have ended. Ctrl-C stops the running tasks, and is raised."""
        if self.is_inherited or threading.current_thread() is self._thread:
            return
        try:
            while not self._over.wait(POLL_INTERVAL):
                pass
        except KeyboardInterrupt:
            self._files.is_shutdown_awaited = False
            if not (self._calls or self._held or self._queue):  # No task is left, so the wait may be for the mirror.
                self._files.abandon()
            self.cancel(kills=True)
            raise
        self._thread.join()

    def _count_workers(self) -> None:
        """Raise ``workers`` if the farm has more slots than before. The farm calls this when its slots change."""
        if (supply := self._farm.supply) is not None and supply.slots > self.workers:
            self.workers = supply.slots
            self.wake()
            for function in self.on_more_workers.copy():
                function()

    # --- in its own thread

    def _run(self) -> None:
        try:
            while not self._is_done():
                self._step()
        except BaseException as error:  # such as SystemExit from a callback; no future may wait forever
            log.exception("the executor has failed")
            self._break(partial(BrokenExecutor, f"the executor has failed: {error!r}"))
        finally:
            try:
                self.remembered.clear()
                self._unread.report()
                self._farm.close()
                # The mirror closes after the workers have exited, so it fetches what they have written at their exit.
                with closing(self._cluster), closing(self._files):
                    self._exit.wait(self._cluster)
            finally:
                self._over.set()

    def _is_done(self) -> bool:
        with self._lock:
            return self._is_closing and not (self._queue or self._held or self._calls or self._parcels)

    def _step(self) -> None:
        """Wait for a message, process all messages and ended calls, and send as many chunks as there is room for."""
        message = self._mailbox.get()
        with suppress(Empty):
            while True:
                if message is not None:
                    message()
                message = self._mailbox.get_nowait()
        while self._ended:
            # The call may have been cancelled, or failed by `_break`, since it ended.
            if (job := self._ended.popleft()) in self._calls:
                self._receive(job)
        # Once the hosts have changed, there may be a host for the held tasks.
        if self._hosts.take_news():
            self._release_held()
        self._send_chunks()
        if self._files.mirror is not None:
            self._deliver_parcels()

    def _send_chunks(self) -> None:
        """Send chunks until no task is ready, or enough calls are in flight."""
        while True:
            # A task may only be sent if it was submitted before the moment `sent_until`, because the hosts do not have
            # the input files of later tasks yet. Without a mirror, `sent_until` is infinite, and `problem` is empty.
            sent_until, problem = self._files.sent()
            if problem:
                self._fail_waiting(partial(self._files.error_of_sending, problem), sent_until)
            if (chunk := self._next_chunk(sent_until)) is None:
                return
            self._send(chunk)

    def _is_idle(self) -> bool:
        """Return whether no task runs or is still to be sent."""
        with self._lock:
            return not (self._calls or self._held or any(group.count_waiting() for group in self._queue))

    def _release_held(self) -> None:
        """Return all held tasks to their groups. ``_send`` holds them again if there is still no host for them."""
        with self._lock:
            while self._held:
                self._requeue(*self._held.popitem())

    def _end_cancelled(self, groups: list[Group], *, kills: bool) -> None:
        """End the tasks of groups that :meth:`cancel` has marked."""
        if kills:
            for job, chunk in self._calls.copy().items():
                if chunk.group.is_cancelled and chunk.group in groups and not job.is_over:
                    job.cancel()
                    self._forget(job).group.cancel(chunk.tasks)
        for group in groups:
            with self._lock:
                tasks = group.waiting + self._held.pop(group, [])
                group.waiting = []
            group.cancel(tasks)

    def _break(self, error: Callable[[], BaseException]) -> None:
        """Fail all unfinished tasks, and refuse further tasks, with the exception that ``error`` creates."""
        with self._lock:
            self.broken = error
            self._is_closing = True
            self._release_held()
            lost = [(group, group.waiting) for group in self._queue]
            lost += [(chunk.group, chunk.tasks) for chunk in self._calls.values()]
            lost += [(parcel.group, parcel.tasks) for parcel in self._parcels]
            for group in self._queue:
                group.waiting = []
            self._queue.clear()
            self._parcels.clear()
            self._calls.clear()
            self._second_runs.clear()
            self._count(failed=sum(len(tasks) for _, tasks in lost))
        for group, tasks in lost:
            with suppress(BaseException):
                group.finish({task.position: error for task in tasks})

    def _forget(self, job: Job) -> _Chunk:
        """Remove a call from the calls in flight, and return its chunk."""
        with self._lock:
            self._second_runs.discard(job)
            return self._calls.pop(job)

    def _next_chunk(self, sent_until: float) -> _Chunk | None:
        """Take the next chunk from the first group with waiting tasks, or return None if no chunk may be sent now."""
        with self._lock:
            while self._queue:
                group = self._queue[0]
                if group.waiting and not group.is_cancelled:
                    # `waiting` is a heap by position. Its first task may go once the hosts have its input files.
                    hosts_have_inputs = group.waiting[0].submitted_at < sent_until
                    if hosts_have_inputs and self._has_room(group):
                        return _Chunk(group, group.take(self.workers, sent_until), group.function)
                    return None
                if group.waiting:  # The group is cancelled, and `_end_cancelled` is already in the mailbox.
                    return None
                self._queue.popleft().is_queued = False  # The group is empty for now. `add` may queue it again.
        return None

    def _has_room(self, group: Group) -> bool:
        """Return whether the next chunk of a group may be taken now."""
        if self._hosts.are_all_away():
            # No host runs now, so tasks have to wait. The exception is a group whose future was cancelled, for which
            # `count_waiting` is 0. Its task needs no host, and taking the task removes the group from the queue.
            return not group.count_waiting()
        far_ahead = self._far_ahead()  # The hosts that must pause until more of their output files are back.
        if far_ahead and self._hosts.running() <= far_ahead | self._hosts.left_out:
            return False  # Each running host must pause, or is left out because its disk has no room for the mirror.
        is_large = group.waiting[0].arguments.size >= _LARGE_CALL
        # A second run may wait for a particular host, so some second runs do not count as calls in flight. Otherwise a
        # few bad inputs could use up the limit, and leave a healthy host idle.
        uncounted_calls = 0 if is_large else min(len(self._second_runs), max(_EXTRA_SECOND_RUNS, self.workers))
        calls_per_worker = 2 if is_large or self._are_calls_short else 1
        return len(self._calls) - uncounted_calls < self.workers * calls_per_worker

    def _send(self, chunk: _Chunk) -> None:
        """Start the call of a chunk. If that is not possible, hold its tasks or end them."""
        group, tasks, *_ = chunk
        if self._files.mirror is not None and not self._provide_files(chunk):
            return  # The tasks have failed or were cancelled.
        if not group.start():
            return  # The future was cancelled.

        # Choose the hosts that the call must avoid. The first task decides, because all tasks of a chunk avoid the same
        # hosts.
        chunk = chunk._replace(hosts=self._roster.hosts)
        avoided = self._hosts.avoided_by(group, tasks[0])
        first_run = tasks[0].first_run  # None unless this is the task's second run.
        no_host_for_second_run = avoided is None  # For a first run, `avoided_by` always returns a set.
        if no_host_for_second_run and first_run is not None:
            # The error of the first run stands.
            self.note_failure(group, first_run.summary, first_run.host)
            self._finish(chunk, {tasks[0].position: first_run.error})
            return
        avoided = (avoided or frozenset()) | self._hosts.left_out  # `left_out` have no disk space for the mirror.
        if avoided and self._hosts.running() <= avoided:
            self._hold(group, tasks)
            return
        far_ahead = self._far_ahead()  # The hosts that should pause until more of their output files are back.
        # Avoid those hosts too, but only if some other host remains.
        if far_ahead and self._hosts.running() - avoided - far_ahead:
            avoided |= far_ahead
        # With several hosts, the chunk gets a verdict, which will tell the farm whether the host has failed the tasks.
        # With one host, there is no choice to make: if that host had to be avoided, the tasks were held above.
        if len(self._roster.hosts) > 1:
            earlier_verdict = None if first_run is None else first_run.verdict
            chunk = chunk._replace(avoided=avoided, verdict=Verdict(earlier_verdict))

        # Build the call, and give it to the client's thread.
        try:
            chunk = chunk._replace(tasks=[task.for_sending(in_files=self.uses_files) for task in tasks])
            job = self._call(chunk)
        except RpcNetError as error:
            group.finish(self._lose(group, tasks, *cause_of(error)))
            return
        except OSError as error:  # the file of a memmap cannot be read
            self.note_failure(group, summary_of(error), count=len(tasks))
            group.finish(dict.fromkeys([task.position for task in tasks], partial(OSError, *error.args)))
            return
        except BaseException:  # such as MemoryError; return the tasks to their group, where `_break` will fail them
            with self._lock:
                group.waiting += tasks
            raise
        job.on_end = partial(self._ended.append, job)
        with self._lock:
            self._calls[job] = chunk
        if first_run is not None:
            self._second_runs.add(job)
        job.bridge.submit(job)

    def _hold(self, group: Group, tasks: list[Task]) -> None:
        """Set tasks aside until the hosts change, or end them if their group was cancelled."""
        with self._lock:
            if not group.is_cancelled:
                self._held.setdefault(group, []).extend(tasks)
                return
        group.cancel(tasks)

    def _call(self, chunk: _Chunk) -> Job:
        """Serialize a chunk, and return its call, which has not started yet."""
        group, tasks, function, avoided, verdict, _ = chunk
        bridge, remote, _ = self._method.bind()
        if verdict is not None:
            # There are several hosts, so this call gets its own choice among them. With `hold_verdict`, the farm does
            # not judge the host by the response, but waits for `_report_to_farm`.
            target = remote.target.changed(where=all_but(avoided), hold_verdict=verdict.hold)
            remote = RemoteMethod.of(remote.caller, target, remote.config)
        # `limits` is the header of the chunk: when the worker must stop, and what else it has to know.
        surroundings = group.surroundings  # A `map` may replace it at any time.
        limits = group.limits(self.workers)._replace(
            digest=function.digest,
            surroundings=surroundings.header,
            may_repeat=self._may_repeat(chunk),
            supplements=[task.supplement for task in tasks],
            seeds=[task.seeds for task in tasks],
        )
        parts = pack([*surroundings.pickles, *[task.arguments for task in tasks]], limits)
        request = prepare_call(remote, (self._function_parts(chunk), parts), {})
        # `request` is usually the serialized request. But if the call cannot take the client's fast path, `request` is
        # an async function that makes the call, and so needs a Trio task. `NEVER` means that the call has no deadline.
        if callable(request):
            return BridgedTask(bridge, remote.name, NEVER, partial(request, None), self._mailbox)
        if group.waiting and type(request) is not bytes:  # Only a request without long parts is plain bytes.
            # The call's arguments are the function (index 0) and the tasks (index 1). Further chunks of the group only
            # differ in the tasks. So tell the client that the function's long parts will repeat, and need not be sent
            # each time.
            expect_repeats(request, 1)
        return UnaryCall(bridge, remote, request, NEVER, self._mailbox)

    def _function_parts(self, chunk: _Chunk) -> list[memoryview]:
        """Return the function of a chunk as parts of a message, or an empty list if its worker probably has it.

        With ``keep_globals``, calls leave a large function out once some worker has kept it. A worker that lacks the
        function returns the chunk, which is then sent again with the function.
        """
        pickles, size, digest, independent = chunk.function
        if self.uses_files or size < SHARED_BYTES:
            # Sending the function costs less than a call that comes back because its worker lacks the function.
            return pack(pickles, independent)
        # If workers are replaced after a number of calls, new workers without the function keep appearing.
        is_needed = self._options.counts_calls or chunk.tasks[0].needs_function
        # Only a function with `keep_globals` has a digest.
        if digest is not None and not is_needed and self._kept_functions.get(digest):
            return []
        return pack([pickled.for_sending(in_files=False) for pickled in pickles], independent)

    def _may_repeat(self, chunk: _Chunk) -> bool:
        """Return whether a task of the chunk may get a second run on another host."""
        has_several_hosts = chunk.verdict is not None
        return self._idempotent and has_several_hosts and chunk.tasks[0].first_run is None

    def _receive(self, job: Job) -> None:
        """Process a call that has ended: pass on its outcomes, and let its other tasks wait again."""
        chunk = self._calls[job]
        job.on_end = None  # it refers to the job, which holds the response
        node = None
        try:
            response = job.result()
        except RpcNetError as error:
            outcomes, rest = self._after_loss(chunk, error)
        else:
            node = cast("NodeInfo", cast("UnaryCall", job).peer)
            # If the worker's process has died, its node responds instead, with what the process has left behind.
            if (remains := Remains.of(response)) is not None:
                outcomes, rest = self._after_crash(chunk, node.name, remains)
            else:
                outcomes, rest = self._after_reply(chunk, node, *unpack(response))
        if self.broken is not None:  # A failed initializer has broken the executor, which has failed all tasks.
            return
        self._put_back(job, rest)
        self._finish(chunk, outcomes, node)

    def _finish(self, chunk: _Chunk, outcomes: dict[int, Outcome], node: NodeInfo | None = None) -> None:
        """Pass on outcomes. With a mirror, put them into a parcel, where they wait for the files of ``node``."""
        if (mirror := self._files.mirror) is None or not outcomes:
            self._pass_on(chunk.group, outcomes)
            return
        host_copy = None
        is_of_former_host = False
        # `mirror.remotes` has the state of each host's copy of the files, and `prefix` is the directory of that copy.
        # Without a prefix, the host works on the script's own files, and nothing has to come back.
        if node is not None and mirror.remotes[node.name].prefix:
            host_copy = mirror.remotes[node.name]
            # The host may have been lost since it ran the chunk, or restarted, which gives it another boot id.
            is_of_former_host = self._roster.hosts[node.name] != Entry(HostState.RUNNING, node.boot_id)
        tasks = [task for task in chunk.tasks if task.position in outcomes]
        with self._lock:
            parcel = Parcel(chunk.group, tasks, outcomes, host_copy, mirror.ledger.now(), is_of_former_host)
            self._parcels.append(parcel)

    def _pass_on(self, group: Group, outcomes: dict[int, Outcome]) -> None:
        """Count the results, which are the outcomes of type ``Pickle``, and give all outcomes to their group."""
        self._count(finished=sum([type(outcome) is Pickle for outcome in outcomes.values()]))
        group.finish(outcomes)

    # --- in its own thread: what becomes of a chunk whose call has ended
    #
    # A call ends in one of three ways, each with its own method:
    #
    # * `_after_reply`: the worker has replied. It runs the tasks in order, and stops at the first failure.
    # * `_after_crash`: the worker's process has died. Its journal (`_journal.py`) has the results so far.
    # * `_after_loss`: there is no response at all, for example because the host is gone.
    #
    # If it is unknown which task has caused a crash, an idempotent executor sends each suspected task again in a chunk
    # of its own (`is_alone`), which the farm retries. So only a task that crashes fails.

    def _after_reply(self, chunk: _Chunk, node: NodeInfo, results: list[Pickle], reply: Reply) -> _OutcomesAndRest:
        """Handle a worker's reply. If a task has failed, the last of ``results`` is its exception."""
        self._learn(chunk, reply, results)
        group = chunk.group
        task = chunk.tasks[len(results) - 1]  # The last task that the worker has begun.
        rest = chunk.tasks[len(results) :]
        if reply.failed is None:
            self._report_to_farm(chunk, has_failed=False)
            return self._record_outcomes(chunk, node.name, results, reply.files), rest

        # The task has failed. `stage` says whether that was while it ran, or in a step before or after that.
        stage, failure = reply.failed
        # `may_be_of_host` says that the exception is an `OSError` or an `ImportError`.
        may_be_fault_of_host = self._idempotent and stage is Stage.RUNNING and failure.may_be_of_host
        # A failure outside the task's own code says nothing about the host, so the farm is then told None.
        self._report_to_farm(chunk, has_failed=may_be_fault_of_host if stage is Stage.RUNNING else None)
        if (retry := self._retry_unstarted(group, task, node, stage, failure)) is not None:
            return self._record_outcomes(chunk, node.name, results[:-1], reply.files), [retry, *rest]
        if stage in _INITIALIZER_STAGES:
            self._break_for_initializer(failure, results[-1], node.name)
            return {}, []

        # The exception becomes the outcome of the task, unless the task gets a second run.
        error = partial(failure.error, results[-1], machine_of(node.name))
        outcomes = self._record_outcomes(chunk, node.name, [*results[:-1], error], reply.files)
        # With `needs_cross_check`, there is only a warning about the host if a second run succeeds on another host.
        self._hosts.note_failure(node.name, failure.summary, needs_cross_check=may_be_fault_of_host)
        if may_be_fault_of_host and self._may_repeat(chunk) and not group.is_cancelled:
            # The exception is taken out of the outcomes. It is only passed on if no host is left for the second run.
            first_run = FirstRun(node.name, failure.summary, outcomes.pop(task.position), chunk.verdict)
            rest.append(task._replace(refused_by=task.refused_by | {node.name}, is_alone=True, first_run=first_run))
        else:
            self.note_failure(group, failure.summary, node.name)
        return outcomes, rest

    def _record_outcomes(
        self, chunk: _Chunk, host: str, in_order: Sequence[Outcome], files: FileReport | None
    ) -> dict[int, Outcome]:
        """Return a dictionary from position to outcome. ``in_order`` has the outcomes of the chunk's first tasks.

        If the first task has a result, also record that the host works. ``files`` is the worker's report of the files
        that the tasks have used, which may lead to warnings.
        """
        outcomes = {task.position: outcome for task, outcome in zip(chunk.tasks, in_order, strict=False)}
        for position, error in changed_inputs(chunk.function, chunk.tasks, outcomes):
            outcomes[position] = partial(OSError, error)
            self.note_failure(chunk.group, f"OSError: {error}", host)
        if problem := self._files.error_of(host, files):
            results = [position for position, outcome in outcomes.items() if isinstance(outcome, Pickle)]
            outcomes |= dict.fromkeys(results, partial(FileNotFoundError, problem))
            if results:
                self.note_failure(chunk.group, f"FileNotFoundError: {problem}", host, len(results))
        if in_order and isinstance(in_order[0], Pickle):
            self._hosts.note_result(host, chunk.tasks[0])
        if files is not None:
            self._files.take_report(files, outcomes)
        return outcomes

    def _report_to_farm(self, chunk: _Chunk, *, has_failed: bool | None) -> None:
        """Tell the farm whether the host has failed a chunk. None means that the call says nothing about the host."""
        if chunk.verdict is not None:
            self._bridge.run_soon(partial(chunk.verdict.give, has_failed=has_failed))

    def _learn(self, chunk: _Chunk, reply: Reply, results: list[Pickle]) -> None:
        """Use the measurements and reports in a reply, for the size of later chunks and for warnings."""
        group = chunk.group
        function = chunk.function
        if reply.failed is not None and reply.failed[0] is Stage.FINDING_FUNCTION:
            return  # The worker lacks the function, so it has measured nothing.
        if reply.failed is not None and reply.failed[0] is Stage.LOADING_FUNCTION:
            # A remembered function includes the classes of earlier arguments. The cause may be such a class, which
            # later tasks do not need, so the next `submit` pickles its function anew.
            self.remembered.clear()
        self._are_calls_short = reply.seconds < _SHORT_CALL
        if reply.failed is None:
            group.measure(reply, results)
            if function.digest is not None:
                self._kept_functions.put(function.digest, function.size, function.size)
        # The advisor warns if copying the data of tasks takes longer than running them.
        copying = reply.copy_seconds + group.pickling_seconds
        group.pickling_seconds = 0
        sizes = function.size, chunk.tasks[0].arguments.size
        self.advisor.note_costs(group.contents, sizes, copying, reply.run_seconds)
        self.advisor.note_reports(reply.reports, group.contents, self.workers)

    def _after_loss(self, chunk: _Chunk, error: RpcNetError) -> _OutcomesAndRest:
        """Handle a call that has ended with an error of rpcnet, so that nothing is known about its tasks."""
        group, tasks, *_ = chunk
        host, cause = cause_of(error)
        hosts = self._roster.hosts
        never_ran = isinstance(error, NoWorkers) or (isinstance(error, StatusError) and error.never_ran)
        if never_ran and (self._hosts.are_all_away() or self._roster.hosts is not chunk.hosts):
            return {}, tasks  # A host is expected, or the hosts have changed. So a later call may succeed.
        # The farm has already retried an idempotent call. Another call is still worthwhile in two cases:
        # * The chunk has several tasks. Perhaps just one of them is the cause, so each is sent alone.
        # * The host was lost. The farm gives up when no host runs, but new hosts may come, as when the allocations of a
        #   batch system expire together.
        # A host counts as lost if its state differs from the state that it had when the chunk was sent.
        is_host_lost = host is not None and hosts.get(host) != chunk.hosts.get(host)
        may_go_on = len(tasks) > 1 or (is_host_lost and tasks[0].lost_calls + 1 < _MAX_CALLS)
        if self._idempotent and may_go_on and not isinstance(error, NoWorkers):
            return {}, [task._replace(is_alone=True, lost_calls=task.lost_calls + 1) for task in tasks]
        return self._lose(group, tasks, host, cause, is_crash=not never_ran), []

    def _after_crash(self, chunk: _Chunk, host: str, remains: Remains) -> _OutcomesAndRest:
        """Handle a chunk whose process has crashed or timed out, with the help of the journal that it has left."""
        group, tasks, *_ = chunk
        # `hung_at` is the stack of a task that has timed out, and None after a crash. Only a crash counts against the
        # host.
        self._report_to_farm(chunk, has_failed=True if remains.hung_at is None else None)
        if self._files.mirror is not None:
            self._files.mirror.note_crash(host)
        outcomes = self._record_outcomes(chunk, host, remains.results or (), files=None)
        # The suspect is the first task without a result. If the results were not recorded, all tasks are suspects.
        end = len(tasks) if remains.results is None else len(outcomes) + 1
        suspects = tasks[len(outcomes) : end]
        not_started = tasks[end:]
        if remains.hung_at is not None and len(suspects) == 1:
            # The task that has timed out is known, so only that task fails.
            error = partial(timeout_error, self._options.task_timeout, machine_of(host), remains.hung_at)
            summary = summary_of(error())
            self._hosts.note_failure(host, summary)
            self.note_failure(group, summary, host)
            return outcomes | {suspects[0].position: error}, not_started
        if self._idempotent and len(tasks) > 1:  # Each suspect runs again alone, which shows the real cause.
            return outcomes, [task._replace(is_alone=True) for task in suspects] + not_started
        # The suspects must not run twice, or the task was alone in its call, which the farm has already retried.
        return outcomes | self._lose(group, suspects, host, remains.cause, is_crash=True), not_started

    def _lose(
        self, group: Group, tasks: list[Task], host: str | None, cause: str, *, is_crash: bool = False
    ) -> dict[int, Outcome]:
        """Count tasks as failed, and return ``WorkerLost`` as the outcome of each."""
        text = cause if host is None else f"on {machine_of(host)}: {cause}"
        if is_crash and len(tasks) > 1:
            text += (
                f"; all {len(tasks)} tasks of its chunk fail, and another of them may be the cause. "
                "With idempotent=True or chunksize=1, only the task that crashes fails"
            )
        self.note_failure(group, summary_of(WorkerLost(text)), host or "a lost worker", len(tasks))
        return dict.fromkeys([task.position for task in tasks], partial(WorkerLost, text))

    def _retry_unstarted(self, group: Group, task: Task, node: NodeInfo, stage: Stage, failure: Failure) -> Task | None:
        """Return the task to send again if a worker could not start it, and another attempt may succeed.

        Return None if the task has run, or if no host is left that could start it.
        """
        if stage is Stage.OPENING_FILES:
            # The worker cannot open the files in memory that hold the task's long buffers, for example because an
            # earlier task has changed its user. So all further calls carry the buffers themselves.
            log.debug("the executor uses no files from now on, because a worker cannot open one: %s", failure.summary)
            self.uses_files = False
            return task
        if stage is Stage.FINDING_FUNCTION:
            return task._replace(needs_function=True)

        # If the worker cannot run the initializer, or cannot load the task, only another host can help.
        if stage in _INITIALIZER_STAGES:
            self._hosts.note_failed_initializer(node.name, node.boot_id)
            # The set can be empty, because `expects_other_than` itself skips the hosts whose initializer has failed.
            has_chance = self._hosts.expects_other_than(frozenset())
        elif stage in LOADING:
            avoided = group.refused_by | task.refused_by | {node.name}
            # A second run is sent again even if no host is left, because `_send` then passes on the first run's error.
            is_second_run = task.first_run is not None
            has_chance = is_second_run or self._hosts.expects_other_than(avoided)
        else:
            return None  # The task has run.
        if not has_chance:
            return None

        if stage is Stage.INITIALIZING:
            text = "the initializer has failed on %s, which gets no tasks: %s"
        else:
            text = "%s cannot load a task, which goes to another host: %s"
        if failure.summary.startswith(ModuleNotFoundError.__name__):
            text += f"; {INSTALL}"
        self.advisor.warn((node.name, failure.summary), text, node.name, failure.summary)
        # If the host cannot load the function, the whole group avoids it. If it cannot load the arguments, only this
        # task does.
        if stage is Stage.LOADING_FUNCTION:
            group.refused_by |= {node.name}
        return task._replace(refused_by=task.refused_by | {node.name}) if stage is Stage.LOADING_ARGUMENTS else task

    def _break_for_initializer(self, failure: Failure, pickled: Pickle, node: str) -> None:
        """Break the executor, because no host can run its initializer. ``pickled`` is the initializer's exception."""

        def error() -> BaseException:
            broken = BrokenExecutor(f"the initializer has failed on {machine_of(node)}: {failure.summary}")
            broken.__cause__ = failure.error(pickled, machine_of(node))
            return broken

        logging.getLogger("concurrent.futures").critical("the initializer has failed:\n%s", failure.traceback)
        self._break(error)

    def _put_back(self, job: Job, tasks: list[Task]) -> None:
        """Forget a call that has ended, and return its unfinished ``tasks`` to their group."""
        with self._lock:
            group = self._forget(job).group
            if not group.is_cancelled:
                self._requeue(group, tasks)
                return
        group.cancel(tasks)

    def _requeue(self, group: Group, tasks: list[Task]) -> None:
        """Return tasks to their group, and put the group first if it has left the queue. The caller holds the lock."""
        for task in tasks:
            heapq.heappush(group.waiting, task)
        if tasks and not group.is_queued:
            self._queue.appendleft(group)
            group.is_queued = True

    # --- in its own thread, with a mirror
    #
    # * A task stays in its group until the hosts have its input files.
    # * After the call, its outcome waits in a parcel until the output files of its host are back. If the host is lost
    #   before that, the results in the parcel count as lost too.
    # * A *round* lasts from the first chunk of an idle executor to the outcomes of the last chunk. The dispatcher moves
    #   files itself only at the start and at the end of a round. In between, the mirror's own threads do that.

    def _provide_files(self, chunk: _Chunk) -> bool:
        """Begin a round if the executor was idle, and return whether the chunk may be sent.

        False means that this method has ended the chunk's tasks. Either their group was cancelled, or no host has the
        files. In the second case, all waiting tasks fail too.
        """
        error = self._files.begin_round()
        if chunk.group.is_cancelled:
            chunk.group.cancel(chunk.tasks)
            return False
        left_out = self._hosts.left_out = self._files.left_out()
        if error is None and left_out and not self._hosts.expects_other_than(left_out):
            error = partial(OSError, f"no host is left but {', '.join(sorted(left_out))}, without room for the mirror")
        if error is None:
            return True
        self._count(failed=len(chunk.tasks))
        self._fail_waiting(lambda: error, math.inf)
        chunk.group.finish({task.position: error for task in chunk.tasks})
        return False

    def _fail_waiting(self, make_outcome: Callable[[], Outcome], before: float) -> None:
        """Fail the waiting tasks that were submitted before the moment ``before``, with ``make_outcome()``."""
        failed: dict[Group, list[int]] = {}
        with self._lock:
            for group in self._queue:
                while group.waiting and group.waiting[0].submitted_at < before:
                    failed.setdefault(group, []).append(heapq.heappop(group.waiting).position)
        for group, positions in failed.items():
            self._count(failed=len(positions))
            group.finish(dict.fromkeys(positions, make_outcome()))

    def _far_ahead(self) -> set[str]:
        """Return the hosts that get no further chunks for now, because too many of their parcels wait for files."""
        # A host is only paused if it has more parcels than the second argument, the average number of workers per host.
        return hosts_far_ahead(self._parcels, self.workers / len(self._roster.hosts)) if self._parcels else set()

    def _deliver_parcels(self) -> None:
        """Deliver the parcels whose files have arrived or are lost, and end the round before the last parcel."""
        for parcel in self._parcels.copy():
            # The last parcel of a round is kept back even if its own files have arrived; see below.
            is_last = len(self._parcels) == 1 and self._is_idle()
            if (progress := parcel.progress) is Progress.LOST or (progress is Progress.ARRIVED and not is_last):
                self._deliver(parcel)
        if len(self._parcels) <= 1 and self._is_idle():
            # The last outcome waits for all files, even those that are still open or that two hosts have changed. If
            # there are conflicts, their error replaces that outcome.
            last = self._parcels[0] if self._parcels else None
            if self._files.is_in_round:
                self._files.end_round(last)
            if last is not None:
                self._deliver(last)
        self._files.request_files(self._parcels)

    def _deliver(self, parcel: Parcel) -> None:
        """Pass on the outcomes of a parcel that waits no longer."""
        outcomes = self._files.hand_over(parcel) if parcel.progress is Progress.ARRIVED else self._without_files(parcel)
        with self._lock:
            self._parcels.remove(parcel)
            self._failed += parcel.replaced_results
        self.wake()  # A host may no longer be far ahead, and tasks may have to run again.
        self._pass_on(parcel.group, outcomes)

    def _without_files(self, parcel: Parcel) -> dict[int, Outcome]:
        """Return the outcomes of a parcel whose host is lost.

        Exceptions are passed on. A result without its files counts as a lost task, which fails or is sent again.
        """
        group = parcel.group
        errors = {position: outcome for position, outcome in parcel.outcomes.items() if not isinstance(outcome, Pickle)}
        # These are the tasks with a result, which is useless without its files.
        tasks = [task._replace(lost_calls=task.lost_calls + 1) for task in parcel.tasks if task.position not in errors]
        may_repeat = self._idempotent and all(task.lost_calls < _MAX_CALLS for task in tasks)
        with self._lock:
            if not tasks or (may_repeat and not group.is_cancelled):
                self._requeue(group, tasks)
                return dict(errors)
        host = None if parcel.remote is None else parcel.remote.host
        return errors | self._lose(group, tasks, host, "the host was cut off before the files of the task came back")
