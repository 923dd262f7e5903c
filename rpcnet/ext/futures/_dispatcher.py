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
from contextlib import suppress
from contextvars import Context
from functools import partial
from queue import Empty, SimpleQueue
from typing import NamedTuple

import rpcnet
from rpcnet._clients.captured import prepare_call
from rpcnet._clients.scatter_farm import Farm
from rpcnet._core.codec.shared_parts import expect_repeats
from rpcnet.errors import NoWorkers, RpcNetError, StatusError
from rpcnet.ext.sync import ClusterClient
from rpcnet.ext.sync._calls import UnaryCall
from rpcnet.ext.sync._clients import Method
from rpcnet.ext.sync._jobs import NEVER, BridgedTask, Job, Mailbox

from ._errors import Failure, WorkerLost
from ._groups import Group, Outcome, Task
from ._journal import Journal
from ._pickles import Pickle, pack, unpack
from ._service import Stage, Tasks

log = logging.getLogger("rpcnet.client")
_SHORT_CALL = 0.5
"""Seconds. After longer calls, a worker loses less than 1 % if its next task is not ready to be sent."""
_LARGE_CALL = 1 << 20
"""Bytes. Such a task should travel while another one runs."""
_MAX_WARNINGS = 100
POLL_INTERVAL = 0.1
"""A signal that another thread receives does not end a wait of the main thread."""
_OWN_NAMES = re.compile(r" of rpcnet\.ext\.futures\S+|; it was running ExecutorTasks\.\w+")
_LOADING = (Stage.LOADING_INITIALIZER, Stage.LOADING_FUNCTION, Stage.LOADING_ARGUMENTS)


class _Chunk(NamedTuple):
    group: Group
    tasks: list[Task]
    node: str | None
    """Where it must run, if some nodes cannot load it."""
    journal: Journal | None = None


class Dispatcher:
    """Runs groups of tasks on a client's workers, and closes the client at the end.

    Args:
        cluster: from ``start_workers``.
        workers: how many there are at least.
        idempotent: whether a task may run twice.
        uses_files: whether the workers can open files of the script, because all are on this machine.
    """

    def __init__(self, cluster: ClusterClient, workers: int, *, idempotent: bool, uses_files: bool) -> None:
        self.uses_files = uses_files
        self.workers = workers
        """The most slots that the farm has had."""
        self.broken: Callable[[], BaseException] | None = None
        """Makes the error of all further tasks."""
        self._cluster, self._idempotent = cluster, idempotent
        self._pid = os.getpid()
        self._lock = threading.RLock()  # the garbage collector may close a map in any thread
        self._mailbox: Mailbox = SimpleQueue()
        self._queue: deque[Group] = deque()
        self._calls: dict[Job, _Chunk] = {}
        self._ended: deque[Job] = deque()
        self._methods: dict[tuple[str | None, bool], Method] = {}
        self._warned: set[tuple[str, str]] = set()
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

    def add(self, group: Group, tasks: list[Task]) -> None:
        """Add tasks, unless their group was cancelled.

        Raises:
            RuntimeError: the executor is shut down or broken.
        """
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
            self._mailbox.put(partial(self._end_cancelled, list(chosen), kills=kills))

    def close(self, *, cancels: bool = False) -> None:
        """Take no further tasks, and end the workers after the last one; perhaps cancel those that have to wait."""
        if cancels:
            self._mailbox.put(self._send_chunks)  # what a worker is free for does not depend on this thread's timing
            self._mailbox.put(self.cancel)
        self._is_closing = True
        self.wake()

    def join(self) -> None:
        """Wait until the workers have ended. Ctrl-C ends them sooner."""
        if self.is_inherited or threading.current_thread() is self._thread:
            return
        try:
            while not self._over.wait(POLL_INTERVAL):
                pass
        except KeyboardInterrupt:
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
                self._farm.close()
                self._cluster.close()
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
                    return _Chunk(group, group.take(self.workers), None) if self._has_room(group) else None
                if group.waiting:  # the message that ends them is on its way
                    return None
                self._queue.popleft().is_queued = False
        return None

    def _has_room(self, group: Group) -> bool:
        looks_ahead = self._are_calls_short or group.waiting[0].arguments.size >= _LARGE_CALL
        return len(self._calls) < self.workers * (2 if looks_ahead else 1)

    def _send(self, chunk: _Chunk) -> None:
        group, tasks, *_ = chunk
        if not group.start():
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
            group.finish(dict.fromkeys([task.position for task in tasks], _lost(error)))
            return
        except BaseException:  # such as MemoryError; `_break` must find these tasks
            with self._lock:
                group.waiting += tasks
            raise
        job.on_end = partial(self._ended.append, job)
        with self._lock:
            self._calls[job] = chunk
        job.bridge.submit(job)

    def _call(self, chunk: _Chunk) -> Job:
        group, tasks, node, journal = chunk
        bridge, remote, _ = self._method(node, is_idempotent=self._idempotent and len(tasks) == 1).bind()
        limits = group.limits(self.workers)._replace(journal=None if journal is None else journal.address)
        parts = pack([task.arguments for task in tasks], limits)
        request = prepare_call(remote, (group.function_parts(in_files=self.uses_files), parts), {})
        if callable(request):
            return BridgedTask(bridge, remote.name, NEVER, partial(request, None), self._mailbox)
        if group.waiting and type(request) is not bytes:
            expect_repeats(request, 1)
        return UnaryCall(bridge, remote, request, NEVER, self._mailbox)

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
            results, (seconds, failed, is_journal_full) = unpack(job.result())
        except RpcNetError as error:
            outcomes, rest = self._after_loss(chunk, error)
        else:
            outcomes = {task.position: result for task, result in zip(tasks, results, strict=False)}
            rest = tasks[len(results) :]
            self._are_calls_short = seconds < _SHORT_CALL
            if is_journal_full:  # as with `ulimit -f`; each further call might run only one task of its chunk
                log.debug("the executor uses no files from now on, because a worker cannot write to one")
                self.uses_files = False
            if failed is None:
                group.measure(seconds, results)
            else:
                peer = job.peer if isinstance(job, UnaryCall) else None
                task, node = tasks[len(results) - 1], "local" if peer is None else peer.name
                if (again := self._after_failure(group, task, node, *failed)) is not None:
                    rest.append(again)
                    del outcomes[task.position]
                else:
                    outcomes[task.position] = partial(failed[1].error, results[-1], _machine(node))
                if failed[0] is Stage.INITIALIZING or (failed[0] is Stage.LOADING_INITIALIZER and again is None):
                    self._break_for_initializer(failed[1], results[-1], node)
                    return
        self._put_back(job, rest)
        group.finish(outcomes)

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
        return outcomes | dict.fromkeys([task.position for task in lost], _lost(error, len(lost))), not_started

    def _after_failure(self, group: Group, task: Task, node: str, stage: Stage, failure: Failure) -> Task | None:
        """Return the task to send again, if it has not run and may be loaded on another node, or without files."""
        if stage is Stage.OPENING_FILES:  # a task has changed the worker's user, for example
            log.debug("the executor uses no files from now on, because a worker cannot open one: %s", failure.summary)
            self.uses_files = False
            return task
        if stage not in _LOADING or self._node_outside(group.refused_by | task.refused_by | {node}) is None:
            return None
        if (node, failure.summary) not in self._warned and len(self._warned) < _MAX_WARNINGS:
            self._warned.add((node, failure.summary))
            log.warning("%s cannot load a task, which goes to another host: %s", _machine(node), failure.summary)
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
