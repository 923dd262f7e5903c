"""The thread that gives the tasks of an executor to the farm, and passes on their outcomes.

::

    submit, map -> Group.waiting -> Dispatcher -> call of a chunk -> farm -> Tasks.run in a worker process
                        ^               |  ^                                            |
                        +-- not started +  +------------------- reply ------------------+
                                        +-> future, or iterator of the map

The rules of this file:

* The farm decides where a call runs. It gets a call for each slot, and as many more if calls are short or large. The
  other tasks stay here, where they can be cancelled, and where their chunks are not fixed yet.
* A task is in one place: waiting in its group, held, in a call, in a parcel, or finished. It is sent again only if it
  has not started, or if the executor is idempotent.
* No call waits for a host that does not run. Its tasks are held here, where they can be cancelled and delay no other.
* The journal of a lost chunk tells which task was running; without one, any may have. If the executor is idempotent,
  those tasks are sent one by one, and the farm retries them. So only a task that crashes fails.
* If it is idempotent, a task whose error may be that of its host gets a second run elsewhere. The farm's judge learns
  of both, and ``_unequal_hosts.py`` says which hosts to avoid. Second runs wait for particular hosts, so some of them
  come on top of the other calls; or a healthy host would idle after a few bad inputs.
* A large function that a worker has kept is left out of further calls. A worker that lacks it returns its chunk.
* With a mirror, a task stays in its group until the hosts have its files. Its outcome then waits in a parcel until the
  files of its host are back, and is lost with that host. Other threads move the files, except before the first chunk
  of an idle executor, and before the outcomes of the last one.
* Other threads only add tasks and cancel them. Code of the application never runs under the lock.
"""

from __future__ import annotations

import heapq
import logging
import math
import os
import socket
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
from rpcnet._clients.scatter.farm import Farm
from rpcnet._clients.stubs import RemoteMethod
from rpcnet._clients.verdicts import Verdict
from rpcnet._core.codec.shared_parts import SHARED_BYTES, expect_repeats
from rpcnet._core.scheduling.backlog import RemoteSlots
from rpcnet._hosts.roster import Entry, HostState, Roster
from rpcnet.errors import NoWorkers, RpcNetError, StatusError
from rpcnet.events import NodeInfo
from rpcnet.ext.sync import ClusterClient
from rpcnet.ext.sync._calls import UnaryCall
from rpcnet.ext.sync._clients import Method
from rpcnet.ext.sync._jobs import NEVER, BridgedTask, Job, Mailbox

from ._errors import Failure, WorkerLost, summary_of, timeout_error
from ._groups import POLL_INTERVAL, FirstRun, Group, Outcome, Task
from ._journal import Remains
from ._pickles import Pickle, pack, unpack
from ._project.accesses import FileReport
from ._project.files import ProjectFiles
from ._project.parcels import Parcel, Progress, hosts_far_ahead
from ._script.functions import FunctionPickles, RememberedFunctions
from ._script.kept import Kept
from ._script.picklers import Contents
from ._service import INSTALL, LOADING, Reply, Stage, Tasks
from ._statistics import ExecutorStatistics
from ._unequal_hosts import UnequalHosts, all_but
from ._warnings.advisor import Advisor
from ._warnings.unread import UnreadFailures

log = logging.getLogger("rpcnet.client")
_SHORT_CALL = 0.5
"""Seconds. After longer calls, a worker loses less than 1 % if its next task is not ready to be sent."""
_LARGE_CALL = 1 << 20
"""Bytes. Such a task should travel while another one runs."""
_EXTRA_SECOND_RUNS = 64
_MAX_CALLS = 3
"""Of a task whose hosts are lost. It may be the cause, or be longer than their time limit."""
_INITIALIZER = (Stage.LOADING_INITIALIZER, Stage.INITIALIZING)
_Sorted = tuple[dict[int, Outcome], list[Task]]
"""The outcomes of a chunk by position, and its tasks that are sent again."""


class _Chunk(NamedTuple):
    group: Group
    tasks: list[Task]
    function: FunctionPickles
    avoided: frozenset[str] = frozenset()
    verdict: Verdict | None = None
    """Set if there are several hosts."""
    hosts: Mapping[str, Entry] = {}
    """As they were when it was sent."""


class Options(NamedTuple):
    """What the dispatcher needs of an executor's arguments."""

    workers: int
    """How many there are at least."""
    idempotent: bool
    task_timeout: float | None
    keeps_globals: bool
    uses_files: bool
    """Whether the workers can open files of the script, because all are on this machine."""
    counts_calls: bool
    """Whether a worker is replaced after a number of calls."""
    initializer: Contents
    """Results may name its classes, which must live as long as those can be loaded."""


class Dispatcher:
    """Runs groups of tasks on the workers of a client from ``start_workers``, and closes the client at the end."""

    def __init__(self, cluster: ClusterClient, options: Options, files: ProjectFiles, roster: Roster) -> None:
        self.uses_files, self.keeps_globals = options.uses_files, options.keeps_globals
        self.advisor = Advisor(keeps_globals=options.keeps_globals)
        self.remembered = RememberedFunctions()
        self.workers = options.workers
        """The most slots that the farm has had."""
        self.on_more_workers: dict[Callable[[], object], None] = {}
        """Functions that must not block."""
        self.broken: Callable[[], BaseException] | None = None
        """Makes the error of all further tasks."""
        self._cluster = cluster
        self._options = options
        self._idempotent = options.idempotent
        self._files = files
        self._roster = roster
        self._hosts = UnequalHosts(roster, self.advisor.warn, idempotent=options.idempotent)
        self._pid = os.getpid()
        self._lock = threading.RLock()  # the garbage collector may close a map in any thread
        self._mailbox: Mailbox = SimpleQueue()
        self._queue: deque[Group] = deque()
        self._held: dict[Group, list[Task]] = {}
        self._calls: dict[Job, _Chunk] = {}
        self._parcels: list[Parcel] = []
        self._ended: deque[Job] = deque()
        self._second_runs: set[Job] = set()
        self._method: Method = getattr(cluster.stub(Tasks), "run_idempotent" if options.idempotent else "run")
        self._finished = self._failed = 0
        self._unread = UnreadFailures()
        self._loaded = Kept[int]()
        """The functions that some worker has kept."""
        self._farm = Farm(self._count_workers)
        self._are_calls_short = self._is_closing = False
        self._over = threading.Event()
        self._thread = threading.Thread(target=Context().run, args=(self._run,), name="rpcnet executor", daemon=True)

    # --- in any thread

    def start(self) -> None:
        """Count the workers, and start the thread."""
        self._bridge, remote, _ = self._method.bind()
        self._roster.on_change = partial(self._mailbox.put, None)
        if self._files.mirror is not None:
            self._files.mirror.on_receipt = self._roster.on_change

        async def follow_slots(client: rpcnet.ClusterClient) -> None:
            async with client.keep_warm(Tasks):  # a node announces its slots to those that connect
                self._farm.note(remote.caller, remote.target, math.inf)
                caller = client._caller  # noqa: SLF001 - as below
                for node in caller.workers_of(remote.target) if self._roster.hosts else ():
                    if isinstance(slots := caller.waiting.reach(remote.target, node), RemoteSlots):
                        caller.waiting.learn(remote.target, slots.rule)  # so that even the first call is a job

        self._cluster._run("connecting to the workers", follow_slots)  # noqa: SLF001 - private only for users
        self._thread.start()

    @property
    def is_inherited(self) -> bool:
        """Whether it belongs to a process from which this one was forked."""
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
        """Count failed tasks, in case that nobody reads their results."""
        self._unread.add(group.failures, _machine(node), summary, count)
        self._count(failed=count)

    def _count(self, *, finished: int = 0, failed: int = 0) -> None:
        with self._lock:
            self._finished += finished
            self._failed += failed

    def statistics(self) -> ExecutorStatistics:
        """Return the numbers of tasks, and the states of the hosts."""
        if self.is_inherited:  # the lock may be held forever
            self.check_open()
        is_over = self._over.is_set()
        states = {name: entry.state for name, entry in self._roster.hosts.items()}
        hosts = (states | dict.fromkeys(self._files.left_out(), HostState.LEFT_OUT)).items()
        with self._lock:
            return ExecutorStatistics(
                waiting=sum(group.count_waiting() for group in self._queue) + sum(map(len, self._held.values())),
                running=sum(len(chunk.tasks) for chunk in self._calls.values())
                + sum(len(parcel.tasks) for parcel in self._parcels),
                finished=self._finished,
                failed=self._failed,
                hosts={name: "stopped" if is_over and state.is_expected else state.value for name, state in hosts},
            )

    def add(self, group: Group, tasks: list[Task]) -> None:
        """Add tasks, unless their group was cancelled.

        Raises:
            RuntimeError: the executor is shut down or broken.
        """
        if self.advisor.is_memory_due(tasks[0].arguments.size * len(tasks)):
            with self._lock:
                waiting = [task.arguments for each in self._queue for task in each.waiting]
                waiting += [pickled for each in self._queue for pickled in each.function.pickles]
            self.advisor.check_memory(waiting)
        with self._lock:
            if self._is_closing or self.broken is not None:
                self.check_open()
            if not group.is_cancelled:
                # They have the highest positions, so this is still a heap.
                group.waiting += self._files.submitted(group, tasks)
                if not group.is_queued:
                    self._queue.append(group)
                    group.is_queued = True
                    self.wake()
                return
        group.cancel(tasks)

    def wake(self) -> None:
        """Make the thread look at the groups again."""
        self._mailbox.put(None)

    def cancel(self, groups: Iterable[Group] | None = None, *, kills: bool = False) -> None:
        """Cancel the waiting tasks of some groups or of all, and perhaps those that run."""
        if self.is_inherited:
            return
        with self._lock:
            running = [chunk.group for chunk in self._calls.values()] + [parcel.group for parcel in self._parcels]
            chosen = dict.fromkeys([*running, *self._held, *self._queue] if groups is None else groups)
            for group in chosen:
                group.is_cancelled = True
            if groups is None:
                self._files.stop_sending(is_stopped=True)
                self._mailbox.put(partial(self._files.stop_sending, is_stopped=False))
            self._mailbox.put(partial(self._end_cancelled, list(chosen), kills=kills))

    def close(self, *, cancels: bool = False) -> None:
        """Take no further tasks, and end the workers after the last one; perhaps cancel those that have to wait."""
        if cancels:
            self._mailbox.put(self._send_chunks)  # what a worker is free for does not depend on this thread's timing
            self._mailbox.put(self.cancel)
        self._is_closing = True
        self.wake()

    def shut_down(self, *, waits: bool, cancels: bool) -> None:
        """Close, and perhaps wait for the end and raise the errors of the mirror."""
        waits = waits and not (self.is_inherited or threading.current_thread() is self._thread)
        self._files.is_shutdown_awaited |= waits
        self.close(cancels=cancels)
        if waits:
            self.join()
            self._files.raise_unseen()

    def join(self) -> None:
        """Wait until the workers have ended. Ctrl-C ends them sooner."""
        if self.is_inherited or threading.current_thread() is self._thread:
            return
        try:
            while not self._over.wait(POLL_INTERVAL):
                pass
        except KeyboardInterrupt:
            self._files.is_shutdown_awaited = False
            if not (self._calls or self._held or self._queue):  # it is the files that take long
                self._files.abandon()
            self.cancel(kills=True)
            raise
        self._thread.join()

    def _count_workers(self) -> None:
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
                with closing(self._cluster):
                    self._files.close()
            finally:
                self._over.set()

    def _is_done(self) -> bool:
        with self._lock:
            return self._is_closing and not (self._queue or self._held or self._calls or self._parcels)

    def _step(self) -> None:
        message = self._mailbox.get()
        with suppress(Empty):
            while True:
                if message is not None:
                    message()
                message = self._mailbox.get_nowait()
        while self._ended:
            if (job := self._ended.popleft()) in self._calls:
                self._receive(job)
        if self._hosts.take_news():
            self._release_held()
        self._send_chunks()
        if self._files.mirror is not None:
            self._deliver_parcels()

    def _send_chunks(self) -> None:
        while True:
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
        with self._lock:
            while self._held:
                self._requeue(*self._held.popitem())

    def _end_cancelled(self, groups: list[Group], *, kills: bool) -> None:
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
        with self._lock:
            self.broken = error
            self._is_closing = True
            self._release_held()
            lost = [(group, group.waiting) for group in self._queue] + [chunk[:2] for chunk in self._calls.values()]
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
        with self._lock:
            self._second_runs.discard(job)
            return self._calls.pop(job)

    def _next_chunk(self, sent_until: float) -> _Chunk | None:
        with self._lock:
            while self._queue:
                group = self._queue[0]
                if group.waiting and not group.is_cancelled:
                    may_go = group.waiting[0].submitted_at < sent_until and self._has_room(group)
                    return _Chunk(group, group.take(self.workers, sent_until), group.function) if may_go else None
                if group.waiting:  # the message that ends them is on its way
                    return None
                self._queue.popleft().is_queued = False
        return None

    def _has_room(self, group: Group) -> bool:
        if self._hosts.are_all_away():
            return not group.count_waiting()  # a cancelled future only has to leave the queue
        if (far_ahead := self._far_ahead()) and self._hosts.running() <= far_ahead | self._hosts.left_out:
            return False
        is_large = group.waiting[0].arguments.size >= _LARGE_CALL
        extra = 0 if is_large else min(len(self._second_runs), max(_EXTRA_SECOND_RUNS, self.workers))
        return len(self._calls) - extra < self.workers * (2 if is_large or self._are_calls_short else 1)

    def _send(self, chunk: _Chunk) -> None:
        group, tasks, *_ = chunk
        if not ((self._files.mirror is None or self._has_files(chunk)) and group.start()):
            return
        chunk = chunk._replace(hosts=self._roster.hosts)
        avoided = self._hosts.avoided_by(group, tasks[0])
        first = tasks[0].first_run
        if avoided is None and first is not None:
            self.note_failure(group, first.summary, first.host)
            self._finish(chunk, {tasks[0].position: first.error})
            return
        avoided = (avoided or frozenset()) | self._hosts.left_out
        if avoided and self._hosts.running() <= avoided:
            self._hold(group, tasks)
            return
        if (far_ahead := self._far_ahead()) and self._hosts.running() - avoided - far_ahead:
            avoided |= far_ahead
        if len(self._roster.hosts) > 1:
            chunk = chunk._replace(avoided=avoided, verdict=Verdict(first and first.verdict))
        try:
            chunk = chunk._replace(tasks=[task.for_sending(in_files=self.uses_files) for task in tasks])
            job = self._call(chunk)
        except RpcNetError as error:
            group.finish(self._lose(group, tasks, *_cause_of(error)))
            return
        except OSError as error:  # the file of a memmap cannot be read
            self.note_failure(group, summary_of(error), count=len(tasks))
            group.finish(dict.fromkeys([task.position for task in tasks], partial(OSError, *error.args)))
            return
        except BaseException:  # such as MemoryError; `_break` must find these tasks
            with self._lock:
                group.waiting += tasks
            raise
        job.on_end = partial(self._ended.append, job)
        with self._lock:
            self._calls[job] = chunk
        if first is not None:
            self._second_runs.add(job)
        job.bridge.submit(job)

    def _hold(self, group: Group, tasks: list[Task]) -> None:
        with self._lock:
            if not group.is_cancelled:
                self._held.setdefault(group, []).extend(tasks)
                return
        group.cancel(tasks)

    def _call(self, chunk: _Chunk) -> Job:
        group, tasks, function, avoided, verdict, _ = chunk
        bridge, remote, _ = self._method.bind()
        if verdict is not None:
            target = remote.target.changed(where=all_but(avoided), hold_verdict=verdict.hold)
            remote = RemoteMethod.of(remote.caller, target, remote.config)
        limits = group.limits(self.workers)._replace(
            digest=function.digest,
            settings=group.settings,
            may_repeat=self._may_repeat(chunk),
            supplements=[task.supplement for task in tasks],
        )
        parts = pack([task.arguments for task in tasks], limits)
        request = prepare_call(remote, (self._function_parts(chunk), parts), {})
        if callable(request):
            return BridgedTask(bridge, remote.name, NEVER, partial(request, None), self._mailbox)
        if group.waiting and type(request) is not bytes:
            expect_repeats(request, 1)
        return UnaryCall(bridge, remote, request, NEVER, self._mailbox)

    def _function_parts(self, chunk: _Chunk) -> list[memoryview]:
        pickles, size, digest, independent = chunk.function
        if self.uses_files or size < SHARED_BYTES:  # this costs less than a call that a worker returns
            return pack(pickles, independent)
        is_needed = self._options.counts_calls or chunk.tasks[0].needs_function
        if digest is not None and not is_needed and self._loaded.get(digest):
            return []
        return pack([each.for_sending(in_files=False) for each in pickles], independent)

    def _may_repeat(self, chunk: _Chunk) -> bool:
        return self._idempotent and chunk.verdict is not None and chunk.tasks[0].first_run is None

    def _receive(self, job: Job) -> None:
        chunk = self._calls[job]
        job.on_end = None  # it refers to the job, which holds the response
        node = None
        try:
            response = job.result()
        except RpcNetError as error:
            outcomes, rest = self._after_loss(chunk, error)
        else:
            node = cast("NodeInfo", cast("UnaryCall", job).peer)
            if (remains := Remains.of(response)) is not None:
                outcomes, rest = self._after_crash(chunk, node.name, remains)
            else:
                outcomes, rest = self._after_reply(chunk, node, *unpack(response))
        if self.broken is not None:
            return
        self._put_back(job, rest)
        self._finish(chunk, outcomes, node)

    def _finish(self, chunk: _Chunk, outcomes: dict[int, Outcome], node: NodeInfo | None = None) -> None:
        """Pass on outcomes, or let them wait for the files of a node."""
        if (mirror := self._files.mirror) is None or not outcomes:
            self._pass_on(chunk.group, outcomes)
            return
        remote = None
        is_of_former_host = False
        if node is not None and mirror.remotes[node.name].prefix:
            remote = mirror.remotes[node.name]
            is_of_former_host = self._roster.hosts[node.name] != Entry(HostState.RUNNING, node.boot_id)
        tasks = [task for task in chunk.tasks if task.position in outcomes]
        with self._lock:
            self._parcels.append(Parcel(chunk.group, tasks, outcomes, remote, mirror.ledger.now(), is_of_former_host))

    def _pass_on(self, group: Group, outcomes: dict[int, Outcome]) -> None:
        self._count(finished=sum([type(each) is Pickle for each in outcomes.values()]))
        group.finish(outcomes)

    def _after_reply(self, chunk: _Chunk, node: NodeInfo, results: list[Pickle], reply: Reply) -> _Sorted:
        self._learn(chunk, reply, results)
        group = chunk.group
        task = chunk.tasks[len(results) - 1]
        rest = chunk.tasks[len(results) :]
        if reply.failed is None:
            self._judge(chunk, has_failed=False)
            return self._taken(chunk, node.name, results, reply.files), rest
        stage, failure = reply.failed
        is_suspect = self._idempotent and stage is Stage.RUNNING and failure.may_be_of_host
        self._judge(chunk, has_failed=is_suspect if stage is Stage.RUNNING else None)
        if (again := self._after_refusal(group, task, node, stage, failure)) is not None:
            return self._taken(chunk, node.name, results[:-1], reply.files), [again, *rest]
        if stage in _INITIALIZER:
            self._break_for_initializer(failure, results[-1], node.name)
            return {}, []
        error = partial(failure.error, results[-1], _machine(node.name))
        outcomes = self._taken(chunk, node.name, [*results[:-1], error], reply.files)
        self._hosts.note_failure(node.name, failure.summary, needs_proof=is_suspect)
        if is_suspect and self._may_repeat(chunk) and not group.is_cancelled:
            first = FirstRun(node.name, failure.summary, outcomes.pop(task.position), chunk.verdict)
            rest.append(task._replace(refused_by=task.refused_by | {node.name}, is_alone=True, first_run=first))
        else:
            self.note_failure(group, failure.summary, node.name)
        return outcomes, rest

    def _taken(
        self, chunk: _Chunk, host: str, first: Sequence[Outcome], files: FileReport | None
    ) -> dict[int, Outcome]:
        """Return the outcomes of the first tasks of a chunk by position, and credit their host."""
        outcomes = {task.position: outcome for task, outcome in zip(chunk.tasks, first, strict=False)}
        if first and isinstance(first[0], Pickle):
            self._hosts.note_result(host, chunk.tasks[0])
        if files is not None:
            self._files.take_report(files, outcomes)
        return outcomes

    def _judge(self, chunk: _Chunk, *, has_failed: bool | None) -> None:
        if chunk.verdict is not None:
            self._bridge.run_soon(partial(chunk.verdict.give, has_failed=has_failed))

    def _learn(self, chunk: _Chunk, reply: Reply, results: list[Pickle]) -> None:
        """Take all that a reply tells beside its outcomes."""
        group, function = chunk.group, chunk.function
        if reply.failed is not None and reply.failed[0] is Stage.FINDING_FUNCTION:
            return
        if reply.failed is not None and reply.failed[0] is Stage.LOADING_FUNCTION:
            self.remembered.clear()  # the cause may be a supplement that later tasks do not need
        self._are_calls_short = reply.seconds < _SHORT_CALL
        if reply.failed is None:
            group.measure(reply, results)
            if function.digest is not None:
                self._loaded.put(function.digest, function.size, function.size)
        copying = reply.copy_seconds + group.pickling_seconds
        group.pickling_seconds = 0
        sizes = function.size, chunk.tasks[0].arguments.size
        self.advisor.note_costs(group.contents, sizes, copying, reply.run_seconds)
        self.advisor.note_reports(reply.reports, group.contents, self.workers)
        self.advisor.check_files([*function.pickles, chunk.tasks[-1].arguments])

    def _after_loss(self, chunk: _Chunk, error: RpcNetError) -> _Sorted:
        (group, tasks, *_), (host, cause), hosts = chunk, _cause_of(error), self._roster.hosts
        never_ran = isinstance(error, NoWorkers) or (isinstance(error, StatusError) and error.never_ran)
        if never_ran and (self._hosts.are_all_away() or self._roster.hosts is not chunk.hosts):
            return {}, tasks
        # The farm gives up when no host runs, as when the allocations of a batch system expire together.
        is_host_lost = host is not None and hosts.get(host) != chunk.hosts.get(host)
        may_go_on = len(tasks) > 1 or (is_host_lost and tasks[0].lost_calls + 1 < _MAX_CALLS)
        if self._idempotent and may_go_on and not isinstance(error, NoWorkers):
            return {}, [task._replace(is_alone=True, lost_calls=task.lost_calls + 1) for task in tasks]
        return self._lose(group, tasks, host, cause, is_crash=not never_ran), []

    def _after_crash(self, chunk: _Chunk, host: str, remains: Remains) -> _Sorted:
        group, tasks, *_ = chunk
        self._judge(chunk, has_failed=True if remains.hung_at is None else None)
        if self._files.mirror is not None:
            self._files.mirror.note_crash(host)
        outcomes = self._taken(chunk, host, remains.results or (), FileReport(host, [], None))
        end = len(tasks) if remains.results is None else len(outcomes) + 1
        suspects = tasks[len(outcomes) : end]
        rest = tasks[end:]
        if remains.hung_at is not None and len(suspects) == 1:
            error = partial(timeout_error, self._options.task_timeout, _machine(host), remains.hung_at)
            self._hosts.note_failure(host, summary := summary_of(error()))
            self.note_failure(group, summary, host)
            return outcomes | {suspects[0].position: error}, rest
        if self._idempotent and len(tasks) > 1:
            return outcomes, [task._replace(is_alone=True) for task in suspects] + rest
        return outcomes | self._lose(group, suspects, host, remains.cause, is_crash=True), rest

    def _lose(
        self, group: Group, tasks: list[Task], host: str | None, cause: str, *, is_crash: bool = False
    ) -> dict[int, Outcome]:
        text = cause if host is None else f"on {_machine(host)}: {cause}"
        if is_crash and len(tasks) > 1:
            text += (
                f"; all {len(tasks)} tasks of its chunk fail, and another of them may be the cause. "
                "With idempotent=True or chunksize=1, only the task that crashes fails"
            )
        self.note_failure(group, summary_of(WorkerLost(text)), host or "a lost worker", len(tasks))
        return dict.fromkeys([task.position for task in tasks], partial(WorkerLost, text))

    def _after_refusal(self, group: Group, task: Task, node: NodeInfo, stage: Stage, failure: Failure) -> Task | None:
        """Return the task to send again, if it has not run and may be loaded on another node, or without files."""
        if stage is Stage.OPENING_FILES:  # a task has changed the worker's user, for example
            log.debug("the executor uses no files from now on, because a worker cannot open one: %s", failure.summary)
            self.uses_files = False
            return task
        if stage is Stage.FINDING_FUNCTION:
            return task._replace(needs_function=True)
        if stage in _INITIALIZER:
            self._hosts.note_failed_initializer(node.name, node.boot_id)
            has_chance = self._hosts.expects_other_than(frozenset())
        else:  # a second run without a host ends with the error of the first
            avoided = group.refused_by | task.refused_by | {node.name}
            has_chance = stage in LOADING and (task.first_run is not None or self._hosts.expects_other_than(avoided))
        if not has_chance:
            return None
        text = "%s cannot load a task, which goes to another host: %s"
        text = "the initializer has failed on %s, which gets no tasks: %s" if stage is Stage.INITIALIZING else text
        text += f"; {INSTALL}" * failure.summary.startswith(ModuleNotFoundError.__name__)
        self.advisor.warn((node.name, failure.summary), text, node.name, failure.summary)
        if stage is Stage.LOADING_FUNCTION:
            group.refused_by |= {node.name}
        return task._replace(refused_by=task.refused_by | {node.name}) if stage is Stage.LOADING_ARGUMENTS else task

    def _break_for_initializer(self, failure: Failure, pickled: Pickle, node: str) -> None:
        def error() -> BaseException:
            broken = BrokenExecutor(f"the initializer has failed on {_machine(node)}: {failure.summary}")
            broken.__cause__ = failure.error(pickled, _machine(node))
            return broken

        logging.getLogger("concurrent.futures").critical("the initializer has failed:\n%s", failure.traceback)
        self._break(error)

    def _put_back(self, job: Job, tasks: list[Task]) -> None:
        """End a call, and let those of its tasks wait again that have no outcome."""
        with self._lock:
            group = self._forget(job).group
            if not group.is_cancelled:
                self._requeue(group, tasks)
                return
        group.cancel(tasks)

    def _requeue(self, group: Group, tasks: list[Task]) -> None:
        for task in tasks:
            heapq.heappush(group.waiting, task)
        if tasks and not group.is_queued:
            self._queue.appendleft(group)
            group.is_queued = True

    # --- in its own thread, with a mirror

    def _has_files(self, chunk: _Chunk) -> bool:
        """Return whether some host has the files for a chunk. Otherwise it fails, with all tasks that wait."""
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
        """End the waiting tasks that were submitted before a moment."""
        failed: dict[Group, list[int]] = {}
        with self._lock:
            for group in self._queue:
                while group.waiting and group.waiting[0].submitted_at < before:
                    failed.setdefault(group, []).append(heapq.heappop(group.waiting).position)
        for group, positions in failed.items():
            self._count(failed=len(positions))
            group.finish(dict.fromkeys(positions, make_outcome()))

    def _far_ahead(self) -> set[str]:
        return hosts_far_ahead(self._parcels, self.workers / len(self._roster.hosts)) if self._parcels else set()

    def _deliver_parcels(self) -> None:
        for parcel in self._parcels.copy():
            is_last = len(self._parcels) == 1 and self._is_idle()
            if (progress := parcel.progress) is Progress.LOST or (progress is Progress.ARRIVED and not is_last):
                self._deliver(parcel)
        if len(self._parcels) <= 1 and self._is_idle():
            # The last outcome waits for all files, including open and disputed ones, and gets the conflicts.
            last = self._parcels[0] if self._parcels else None
            if self._files.is_in_round:
                self._files.end_round(last)
            if last is not None:
                self._deliver(last)
        self._files.request_files(self._parcels)

    def _deliver(self, parcel: Parcel) -> None:
        outcomes = self._files.hand_over(parcel) if parcel.progress is Progress.ARRIVED else self._without_files(parcel)
        with self._lock:
            self._parcels.remove(parcel)
        self.wake()  # A host may no longer be far ahead, and tasks may have to run again.
        self._pass_on(parcel.group, outcomes)

    def _without_files(self, parcel: Parcel) -> dict[int, Outcome]:
        """Return the outcomes of a parcel whose host is lost. A result without its files counts as a lost task."""
        group = parcel.group
        errors = {at: outcome for at, outcome in parcel.outcomes.items() if not isinstance(outcome, Pickle)}
        tasks = [task._replace(lost_calls=task.lost_calls + 1) for task in parcel.tasks if task.position not in errors]
        may_repeat = self._idempotent and all(task.lost_calls < _MAX_CALLS for task in tasks)
        with self._lock:
            if not tasks or (may_repeat and not group.is_cancelled):
                self._requeue(group, tasks)
                return dict(errors)
        host = None if parcel.remote is None else parcel.remote.host
        return errors | self._lose(group, tasks, host, "the host was cut off before the files of the task came back")


def _machine(node: str) -> str:
    return socket.gethostname() if node == "local" else node


def _cause_of(error: RpcNetError) -> tuple[str | None, str]:
    """Return the host on which a call was lost, if any, and why."""
    if isinstance(error, StatusError) and error.hops:
        return error.hops[0].node, error.message
    return None, "no host is left, and none has come back in time" if isinstance(error, NoWorkers) else str(error)
