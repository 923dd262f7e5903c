"""The thread that gives the tasks of an executor to the farm, and passes on their outcomes.

::

    submit, map -> Group.waiting -> Dispatcher -> call of a chunk -> farm -> Tasks.run in a worker process
                        ^               |  ^                                            |
                        +-- not started +  +------------------- reply ------------------+
                                        +-> future, or iterator of the map

The rules of this file:

* The farm decides where a call runs. It gets a call for each slot, and as many more if calls are short or large. The
  other tasks stay here, where they can be cancelled, and where their chunks are not fixed yet.
* A task is in one place: waiting in its group, in a call, or finished. It is sent again only if it has not started, or
  if the executor is idempotent.
* The journal of a lost chunk tells which task was running; without one, any may have. If the executor is idempotent,
  those tasks are sent one by one, and the farm retries them. So only a task that crashes fails.
* A large function that a worker has kept is left out of further calls. A worker that lacks it returns its chunk.
* With a mirror, this thread also moves the files: before the first chunk of an idle executor, and before it passes on
  the outcomes of the last one.
* Other threads only add tasks and cancel them. Code of the application never runs under the lock.
"""

from __future__ import annotations

import heapq
import logging
import math
import os
import re
import socket
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterable
from concurrent.futures import BrokenExecutor
from contextlib import closing, suppress
from contextvars import Context
from functools import partial
from queue import Empty, SimpleQueue
from typing import NamedTuple

import rpcnet
from rpcnet._clients.captured import prepare_call
from rpcnet._clients.scatter_farm import Farm
from rpcnet._core.codec.shared_parts import SHARED_BYTES, expect_repeats
from rpcnet.errors import NoWorkers, RpcNetError, StatusError
from rpcnet.ext.sync import ClusterClient
from rpcnet.ext.sync._calls import UnaryCall
from rpcnet.ext.sync._clients import Method
from rpcnet.ext.sync._jobs import NEVER, BridgedTask, Job, Mailbox

from ._errors import Failure, WorkerLost, summary_of
from ._groups import Group, Outcome, Task
from ._journal import Journal
from ._pickles import Pickle, pack, unpack
from ._project.files import ProjectFiles
from ._script.functions import FunctionPickles, RememberedFunctions
from ._script.kept import Kept
from ._script.picklers import Contents
from ._service import LOADING, Reply, Stage, Tasks
from ._warnings.advisor import Advisor
from ._warnings.unread import UnreadFailures

log = logging.getLogger("rpcnet.client")
_SHORT_CALL = 0.5
"""Seconds. After longer calls, a worker loses less than 1 % if its next task is not ready to be sent."""
_LARGE_CALL = 1 << 20
"""Bytes. Such a task should travel while another one runs."""
POLL_INTERVAL = 0.1
"""A signal that another thread receives does not end a wait of the main thread."""
_OWN_NAMES = re.compile(r" of rpcnet\.ext\.futures\S+|; it was running ExecutorTasks\.\w+")


class _Chunk(NamedTuple):
    group: Group
    tasks: list[Task]
    function: FunctionPickles
    node: str | None
    """Where it must run, if some nodes cannot load it."""
    journal: Journal | None = None


class Options(NamedTuple):
    """What the dispatcher needs of an executor's arguments."""

    workers: int
    """How many there are at least."""
    idempotent: bool
    keeps_globals: bool
    uses_files: bool
    """Whether the workers can open files of the script, because all are on this machine."""
    counts_calls: bool
    """Whether a worker is replaced after a number of calls."""
    initializer: Contents
    """Results may name its classes, which must live as long as those can be loaded."""


class Dispatcher:
    """Runs groups of tasks on the workers of a client from ``start_workers``, and closes the client at the end."""

    def __init__(self, cluster: ClusterClient, options: Options, files: ProjectFiles) -> None:
        self.uses_files, self.keeps_globals = options.uses_files, options.keeps_globals
        self.advisor = Advisor(keeps_globals=options.keeps_globals)
        self.remembered = RememberedFunctions()
        self.workers = options.workers
        """The most slots that the farm has had."""
        self.broken: Callable[[], BaseException] | None = None
        """Makes the error of all further tasks."""
        self._cluster, self._options, self._idempotent = cluster, options, options.idempotent
        self._files = files
        self._pid = os.getpid()
        self._lock = threading.RLock()  # the garbage collector may close a map in any thread
        self._mailbox: Mailbox = SimpleQueue()
        self._queue: deque[Group] = deque()
        self._calls: dict[Job, _Chunk] = {}
        self._ended: deque[Job] = deque()
        self._methods: dict[tuple[str | None, bool], Method] = {}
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
        _, remote, _ = self._method(None, is_idempotent=False).bind()

        async def follow_slots(client: rpcnet.ClusterClient) -> None:
            async with client.keep_warm(Tasks):  # a node announces its slots to those that connect
                self._farm.note(remote.caller, remote.target, math.inf)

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
                group.waiting += tasks  # they have the highest positions, so this is still a heap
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
            running = [chunk.group for chunk in self._calls.values()]
            chosen = dict.fromkeys([*running, *self._queue] if groups is None else groups)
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
            if not self._calls:  # it is the files that take long
                self._files.abandon()
            self.cancel(kills=True)
            raise
        self._thread.join()

    def _count_workers(self) -> None:
        if (supply := self._farm.supply) is not None and supply.slots > self.workers:
            self.workers = supply.slots
            self.wake()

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
            return self._is_closing and not (self._queue or self._calls)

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
        self._send_chunks()
        if not self._calls and self._files.is_in_round:  # the last tasks were cancelled
            self._files.end_round({})

    def _send_chunks(self) -> None:
        while (chunk := self._next_chunk()) is not None:
            self._send(chunk)

    def _end_cancelled(self, groups: list[Group], *, kills: bool) -> None:
        if kills:
            for job, chunk in self._calls.copy().items():
                if chunk.group.is_cancelled and chunk.group in groups and not job.is_over:
                    job.cancel()
                    self._forget(job).group.cancel(chunk.tasks)
        for group in groups:
            with self._lock:
                tasks, group.waiting = group.waiting, []
            group.cancel(tasks)

    def _break(self, error: Callable[[], BaseException]) -> None:
        with self._lock:
            self.broken, self._is_closing = error, True
            lost = [(group, group.waiting) for group in self._queue] + [chunk[:2] for chunk in self._calls.values()]
            for group in self._queue:
                group.waiting = []
            self._queue.clear()
            self._calls.clear()
        for group, tasks in lost:
            with suppress(BaseException):
                group.finish({task.position: error for task in tasks})

    def _forget(self, job: Job) -> _Chunk:
        with self._lock:
            return self._calls.pop(job)

    def _next_chunk(self) -> _Chunk | None:
        with self._lock:
            while self._queue:
                group = self._queue[0]
                if group.waiting and not group.is_cancelled:
                    has_room = self._has_room(group)
                    return _Chunk(group, group.take(self.workers), group.function, None) if has_room else None
                if group.waiting:  # the message that ends them is on its way
                    return None
                self._queue.popleft().is_queued = False
        return None

    def _has_room(self, group: Group) -> bool:
        looks_ahead = self._are_calls_short or group.waiting[0].arguments.size >= _LARGE_CALL
        return len(self._calls) < self.workers * (2 if looks_ahead else 1)

    def _send(self, chunk: _Chunk) -> None:
        group, tasks, *_ = chunk
        if not ((self._files.mirror is None or self._begin_round(chunk)) and group.start()):
            return
        try:
            chunk = chunk._replace(tasks=[task.for_sending(in_files=self.uses_files) for task in tasks])
            if self.uses_files and len(tasks) > 1:
                with suppress(OSError):
                    chunk = chunk._replace(journal=Journal())
            if refused_by := group.refused_by | tasks[0].refused_by:
                chunk = chunk._replace(node=self._node_outside(refused_by))
            job = self._call(chunk)
        except RpcNetError as error:
            group.finish(self._lose(group, tasks, error))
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
        job.bridge.submit(job)

    def _begin_round(self, chunk: _Chunk) -> bool:
        """Return whether the hosts have the files for a chunk. Otherwise it fails, with all tasks that wait."""
        error = self._files.begin_round()
        if chunk.group.is_cancelled:
            chunk.group.cancel(chunk.tasks)
            return False
        if error is not None:
            with self._lock:
                failed = [chunk[:2], *((group, group.waiting) for group in self._queue)]
                for group in self._queue:
                    group.waiting = []
            for group, tasks in failed:
                group.finish({task.position: error for task in tasks})
        return error is None

    def _call(self, chunk: _Chunk) -> Job:
        group, tasks, function, node, journal = chunk
        bridge, remote, _ = self._method(node, is_idempotent=self._idempotent and len(tasks) == 1).bind()
        address = None if journal is None else journal.address
        limits = group.limits(self.workers)._replace(journal=address, digest=function.digest, settings=group.settings)
        parts = pack([task.arguments for task in tasks], limits)
        request = prepare_call(remote, (self._function_parts(chunk), parts), {})
        if callable(request):
            return BridgedTask(bridge, remote.name, NEVER, partial(request, None), self._mailbox)
        if group.waiting and type(request) is not bytes:
            expect_repeats(request, 1)
        return UnaryCall(bridge, remote, request, NEVER, self._mailbox)

    def _function_parts(self, chunk: _Chunk) -> list[memoryview]:
        pickles, size, digest = chunk.function
        if self.uses_files or size < SHARED_BYTES:  # this costs less than a call that a worker returns
            return pack(pickles)
        is_needed = self._options.counts_calls or chunk.tasks[0].needs_function
        if digest is not None and not is_needed and self._loaded.get(digest):
            return []
        return pack([each.for_sending(in_files=False) for each in pickles])

    def _method(self, node: str | None, *, is_idempotent: bool) -> Method:
        if (node, is_idempotent) not in self._methods:
            stub = self._cluster.stub(Tasks, node=node)
            self._methods[node, is_idempotent] = stub.run_idempotent if is_idempotent else stub.run
        return self._methods[node, is_idempotent]

    def _node_outside(self, refused_by: frozenset[str]) -> str | None:
        """Return the least busy node among those that may be able to load a task; None if there is none."""
        calls = Counter(chunk.node for chunk in self._calls.values())
        return min([name for name in self._nodes() if name not in refused_by], key=calls.__getitem__, default=None)

    def _nodes(self) -> list[str]:
        return [node.name for node in self._cluster.nodes() if node.is_usable]

    def _receive(self, job: Job) -> None:
        group, tasks, *_ = chunk = self._calls[job]
        job.on_end = None  # it refers to the job, which holds the response
        try:
            results, reply = unpack(job.result())
        except RpcNetError as error:
            outcomes, rest = self._after_loss(chunk, error)
        else:
            outcomes = {task.position: result for task, result in zip(tasks, results, strict=False)}
            rest = tasks[len(results) :]
            self._learn(chunk, reply, results)
            if reply.failed is not None:
                peer, (stage, failure) = job.peer if isinstance(job, UnaryCall) else None, reply.failed
                task, node = tasks[len(results) - 1], "local" if peer is None else peer.name
                if (again := self._after_failure(group, task, node, stage, failure)) is not None:
                    rest.append(again)
                    del outcomes[task.position]
                elif stage in (Stage.INITIALIZING, Stage.LOADING_INITIALIZER):
                    self._break_for_initializer(failure, results[-1], node)
                    return
                else:
                    outcomes[task.position] = partial(failure.error, results[-1], _machine(node))
                    self.note_failure(group, failure.summary, node)
            if reply.files is not None:
                self._files.take_report(reply.files, outcomes)
        self._put_back(job, rest)
        try:
            if not self._calls and self._files.is_in_round:
                self._send_chunks()  # only this shows whether any task that waits is still wanted
                if not self._calls:
                    self._files.end_round(outcomes)
        finally:
            group.finish(outcomes)

    def _learn(self, chunk: _Chunk, reply: Reply, results: list[Pickle]) -> None:
        """Take all that a reply tells beside its outcomes."""
        group, function = chunk.group, chunk.function
        if reply.failed is not None and reply.failed[0] is Stage.FINDING_FUNCTION:
            return
        self._are_calls_short = reply.seconds < _SHORT_CALL
        if reply.is_journal_full:  # as with `ulimit -f`; each further call might run only one task of its chunk
            log.debug("the executor uses no files from now on, because a worker cannot write to one")
            self.uses_files = False
        if reply.failed is None:
            group.measure(reply, results)
            if function.digest is not None:
                self._loaded.put(function.digest, function.size, function.size)
        copying, group.pickling_seconds = reply.copy_seconds + group.pickling_seconds, 0
        sizes = function.size, chunk.tasks[0].arguments.size
        self.advisor.note_costs(group.contents, sizes, copying, reply.run_seconds)
        self.advisor.note_reports(reply.reports, self.workers)
        self.advisor.check_files([*function.pickles, chunk.tasks[-1].arguments])

    def _lose(self, group: Group, tasks: list[Task], error: RpcNetError, suspects: int = 1) -> dict[int, Outcome]:
        outcome = _lost(error, suspects)
        node = error.hops[0].node if isinstance(error, StatusError) and error.hops else None
        self.note_failure(group, summary_of(outcome()), node or "a lost worker", len(tasks))
        return dict.fromkeys([task.position for task in tasks], outcome)

    def _after_loss(self, chunk: _Chunk, error: RpcNetError) -> tuple[dict[int, Outcome], list[Task]]:
        """Return the outcomes of a chunk whose call has failed, and the tasks to send again."""
        never_ran = isinstance(error, NoWorkers) or (isinstance(error, StatusError) and error.never_ran)
        # A call that names its node gets no other from the farm.
        if chunk.node is not None and (never_ran or (self._idempotent and chunk.node not in self._nodes())):
            return {}, [task._replace(refused_by=task.refused_by | {chunk.node}) for task in chunk.tasks]
        outcomes: dict[int, Outcome] = {}
        lost, not_started = chunk.tasks, []
        if chunk.journal is not None and not never_ran:
            with suppress(OSError):
                results = chunk.journal.sealed_results()
                outcomes = {task.position: result for task, result in zip(chunk.tasks, results, strict=False)}
                lost, not_started = [chunk.tasks[len(results)]], chunk.tasks[len(results) + 1 :]
        if self._idempotent and len(chunk.tasks) > 1:
            return outcomes, [task._replace(is_alone=True) for task in lost] + not_started
        return outcomes | self._lose(chunk.group, lost, error, len(lost)), not_started

    def _after_failure(self, group: Group, task: Task, node: str, stage: Stage, failure: Failure) -> Task | None:
        """Return the task to send again, if it has not run and may be loaded on another node, or without files."""
        if stage is Stage.OPENING_FILES:  # a task has changed the worker's user, for example
            log.debug("the executor uses no files from now on, because a worker cannot open one: %s", failure.summary)
            self.uses_files = False
            return task
        if stage is Stage.FINDING_FUNCTION:
            return task._replace(needs_function=True)
        if stage not in LOADING or self._node_outside(group.refused_by | task.refused_by | {node}) is None:
            return None
        text = "%s cannot load a task, which goes to another host: %s"
        self.advisor.warn((node, failure.summary), text, _machine(node), failure.summary)
        if stage is Stage.LOADING_ARGUMENTS:
            return task._replace(refused_by=task.refused_by | {node})
        group.refused_by |= {node}
        return task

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
                for task in tasks:
                    heapq.heappush(group.waiting, task)
                if tasks and not group.is_queued:
                    self._queue.appendleft(group)
                    group.is_queued = True
                return
        group.cancel(tasks)


def _machine(node: str) -> str:
    return socket.gethostname() if node == "local" else node


def _lost(error: RpcNetError, count: int = 1) -> Callable[[], BaseException]:
    text = str(error)
    if isinstance(error, StatusError) and error.hops:
        text = f"on {_machine(error.hops[0].node)}: {_OWN_NAMES.sub('', error.message)}"
    if count > 1:
        text += (
            f"; all {count} tasks of its chunk fail, and another of them may be the cause. "
            "With idempotent=True or chunksize=1, only the task that crashes fails"
        )
    return partial(WorkerLost, text)
