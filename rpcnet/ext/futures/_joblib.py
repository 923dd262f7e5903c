"""A backend for joblib that runs its jobs in a ``ClusterExecutor``.

A ``joblib.Parallel`` object groups its *jobs* (calls of the user's function) into *batches*, and submits each batch to
its backend. This backend makes each batch one task of the executor. An ordinary call of a ``Parallel`` object runs so:

1. joblib calls ``configure``, which gives that object its own copy of the backend, and then ``start_call``.
2. joblib passes each batch to ``submit``. The batch waits here until ``n_jobs`` lets ``_start_batches`` pass it on.
3. The executor's *dispatcher*, which is its own thread, sends the task to a worker, and sets the batch's future.
4. ``_on_done`` runs joblib's callback in a further thread. That callback takes the results, and submits the next batch.

As with joblib's own processes, an error or a timeout kills the batches that still run. The remaining methods adapt
joblib's batch sizes, and use the workers of hosts that join during a call.

A batch is known by its future, and goes through these states::

    state            where it is                    who puts it there
    waiting          in _waiting                    submit
    being submitted  _running[future] is None       _next_batch
    running          _running[future] is its group  _start_batches
    ended            in neither                     _on_done, or abort_everything for all batches

A *group* is the dispatcher's handle for a task, with which the task can be killed. A batch can end in any state, even
while it is being submitted, because ``_lock`` is not held during that step.
"""

from __future__ import annotations

import copy
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from queue import Queue
from types import MethodType
from typing import Any, TypeAlias

from joblib.parallel import AutoBatchingMixin, FallbackToBackend, ParallelBackendBase, SequentialBackend

from ._dispatcher import Dispatcher
from ._groups import Batch, Jobs, Submission, chunk_seconds
from ._script.generators import GeneratorCopies
from ._script.streams import CallSeeds, run_batches

_LEAST_SECONDS = 0.1
"""The shortest time that a batch should run.

joblib aims at 0.2 s from dispatch to result. With its own processes, a batch spends half of that time in a queue.
"""
Callback: TypeAlias = Callable[[Future[Any]], object]
Submit: TypeAlias = Callable[..., Submission]
"""``ClusterExecutor._submit``, which returns the group of the task."""


class ClusterBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """Runs the jobs of ``joblib.Parallel`` in the workers of a ``ClusterExecutor``."""

    supports_retrieve_callback = True
    default_n_jobs = -1

    def __init__(self, *, submit: Submit, dispatcher: Dispatcher, nesting_level: int | None = None) -> None:
        super().__init__(nesting_level=nesting_level)
        self.parallel: Any = None
        """The ``Parallel`` object that owns this copy of the backend; None in the original."""
        self._submit = submit
        self._dispatcher = dispatcher
        self._n_jobs = 1
        """How many batches may run concurrently."""
        self._asked_n_jobs = 1
        """The ``n_jobs`` of the ``Parallel`` object, which may be negative."""
        self._next_jobs: Jobs | None = None
        """Identifies the current call of the ``Parallel`` object, and counts its jobs; None before the first call."""
        self._latest_seconds: float | None = None
        """How long the latest batch has run in its worker; None if joblib's own measurement should count."""
        self._callbacks = ThreadPoolExecutor(1, "rpcnet joblib")
        """The thread for joblib's callbacks; see :meth:`_hand_over`."""
        self._lock = threading.RLock()
        self._waiting: deque[tuple[Future[Any], object, Jobs]] = deque()
        """The batches that the executor has not got yet, each with its future and its place in the call."""
        self._running: dict[Future[Any], Submission | None] = {}
        """The batches that the executor has. The value is None while the batch is being submitted."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Load as a sequential backend in a task, because a task cannot reach the executor."""
        return SequentialBackend, (self.nesting_level,)

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return how many batches may run concurrently for a value of ``n_jobs``."""
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        n_jobs = self.default_n_jobs if n_jobs is None else n_jobs
        # If this method returns 1, joblib runs the jobs in the user's program. But `n_jobs=-1` asks for the workers
        # even if there is only one, which may be on another machine. So the result for -1 is at least 2.
        least = 2 if n_jobs == -1 and self.parallel is not None else 1
        # As everywhere in joblib, -1 means all workers, -2 means all but one, and so on.
        return n_jobs if n_jobs > 0 else max(self._dispatcher.workers + 1 + n_jobs, least)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        """Prepare for the calls of a ``Parallel`` object, and return its effective ``n_jobs``."""
        if options.get("initializer") is not None:
            raise ValueError("the workers have already started: pass the initializer to ClusterExecutor instead")
        if self.parallel is not parallel:
            # Several `Parallel` objects may use one backend concurrently. Each gets its own copy, so that an error in
            # one of them does not stop the others. `FallbackToBackend` makes joblib switch to that copy.
            private_backend = type(self)(
                submit=self._submit, dispatcher=self._dispatcher, nesting_level=self.nesting_level
            )
            private_backend.parallel = parallel
            raise FallbackToBackend(private_backend)
        self._n_jobs = self.effective_n_jobs(n_jobs)
        self._asked_n_jobs = n_jobs
        return self._n_jobs

    def start_call(self) -> None:
        self._next_jobs = self._first_jobs()
        # With `keep_globals`, the executor reuses the pickles of functions. Drop them, so that this call sees globals
        # that were changed in place.
        self._dispatcher.remembered.clear()
        # After an error, joblib 1.6 keeps batches that it has not dispatched, and adds their results to the next call.
        # So empty its private queue. If a later joblib has no such queue, this does nothing.
        stale = getattr(self.parallel, "_ready_batches", None)
        while isinstance(stale, Queue) and not stale.empty():
            stale.get_nowait()
        self._dispatcher.on_more_workers[self._on_more_workers] = None  # This dictionary is a set of callbacks.

    def _first_jobs(self) -> Jobs:
        # Despite its name, the executor's class `Batch` stands for the whole call, and not for one of joblib's batches.
        return Jobs(Batch(), CallSeeds(self._dispatcher.script.generators), 0)

    def stop_call(self) -> None:
        self._dispatcher.on_more_workers.pop(self._on_more_workers, None)

    def _on_more_workers(self) -> None:
        """Let the thread for callbacks use further workers. The dispatcher calls this when workers have joined."""
        with suppress(RuntimeError):  # the call or the program is ending
            self._callbacks.submit(self._use_all_workers)

    def _use_all_workers(self) -> None:
        """Run more batches concurrently if the executor has gained workers during the current call.

        joblib fixes the number of batches in flight at the start of a call. So if a host with more workers joins later,
        joblib must be made to dispatch further batches.
        """
        if not self._running:
            return  # No call is in progress.
        # `more` is never negative, because `dispatcher.workers` only ever grows.
        more = self.effective_n_jobs(self._asked_n_jobs) - self._n_jobs
        if not more:
            return
        self._n_jobs += more
        self._start_batches()
        parallel = self.parallel
        # If `pre_dispatch` depends on `n_jobs`, as by default, each new worker needs two more batches in flight.
        # joblib's private `_original_iterator` yields the remaining jobs, and is None once there are no more.
        if "n_jobs" in str(parallel.pre_dispatch) and hasattr(parallel, "_original_iterator"):
            for _ in range(2 * more):
                with parallel._lock:  # noqa: SLF001 - as in joblib's own callback
                    if parallel._original_iterator is not None:  # noqa: SLF001 - as above
                        parallel.dispatch_next()

    def compute_batch_size(self) -> int:
        """Return joblib's batch size, and merge small prepared batches up to that size.

        joblib prepares batches in its private queue ``_ready_batches``, and cuts its last jobs into as many as 20 small
        batches for each worker. It calls this method just before it takes the next batch from that queue. So this is
        the moment to merge the first batches of the queue into one. As in ``map``, the merged batch has at most one
        worker's share of the remaining jobs.
        """
        size: int = super().compute_batch_size()
        ready = getattr(self.parallel, "_ready_batches", None)
        if isinstance(ready, Queue):
            with ready.mutex:  # Another thread that found the queue empty would conclude that no jobs are left.
                batches = ready.queue
                if batches:
                    share_of_one_worker = len(batches) // self._n_jobs
                    count = min(share_of_one_worker, size // len(batches[0]))
                    if count > 1:
                        batches.appendleft(_MergedBatch([batches.popleft() for _ in range(count)]))
        return size

    def submit(self, func: Any, callback: Callback | None = None) -> Future[Any]:
        """Queue the batch ``func``, and return its future. joblib's ``callback`` gets that future when it is done."""
        _copy_generators(func)
        future = Future[Any]()
        future.add_done_callback(partial(self._hand_over, callback))
        with self._lock:
            jobs = self._next_jobs or self._first_jobs()
            self._next_jobs = jobs._replace(position=jobs.position + len(func))
            self._waiting.append((future, func, jobs))
        self._start_batches()
        return future

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def batch_completed(self, batch_size: int, duration: float) -> None:
        """Tell joblib how long a batch has taken, from which it computes the size of later batches.

        joblib enlarges its batches until they take 0.2 s from dispatch to result. If the user's program is the
        bottleneck, even tiny batches wait that long, and so would never grow. So this method reports how long the batch
        has run in its worker instead, unless the batch carries much data.
        """
        if self._latest_seconds is not None:
            # A batch should run for at least this long. `chunk_seconds` is the executor's own target for the tasks of
            # `map`, which grows with the number of workers.
            least = max(_LEAST_SECONDS, chunk_seconds(self._n_jobs) / 2)
            # joblib's target is the constant MIN_IDEAL_BATCH_DURATION (0.2 s). So scale the duration: a batch that has
            # run for `least` seconds is reported to have met that target exactly.
            duration = self._latest_seconds * self.MIN_IDEAL_BATCH_DURATION / least
        super().batch_completed(batch_size, duration)

    def abort_everything(self, ensure_ready: bool = True) -> None:  # noqa: FBT001, FBT002 - joblib's signature
        """Drop the waiting batches and kill the running batches. joblib calls this after an error or a timeout."""
        with self._lock:
            self._waiting.clear()
            groups = [group for group in self._running.values() if group is not None]
            self._running = {}
        self._dispatcher.cancel(groups, kills=True)

    def terminate(self) -> None:
        """End the thread for callbacks. The backend may be used again, and only then starts a new thread."""
        self.stop_call()
        self.reset_batch_stats()
        ended = self._callbacks
        self._callbacks = ThreadPoolExecutor(1, "rpcnet joblib")
        ended.shutdown(wait=False)

    def _hand_over(self, callback: Callback | None, future: Future[Any]) -> None:
        """Move the processing of a finished batch from the executor's thread to the thread for callbacks.

        joblib's callback takes further jobs from the user's iterable. That iterable may itself wait for the same
        executor, so the callback must not run in the executor's thread.
        """
        try:
            self._callbacks.submit(self._on_done, callback, future)
        except RuntimeError:  # the program is ending
            self._on_done(callback, future)

    def _on_done(self, callback: Callback | None, future: Future[Any]) -> None:
        """Start the next batches, and give a finished batch to joblib."""
        with self._lock:
            group = self._running.pop(future, None)
        # joblib's callback calls `batch_completed`, which reads this.
        self._latest_seconds = None if group is None else group.seconds_if_small
        if not future.cancelled() and future.exception() is None:  # After an error, joblib aborts the other batches.
            self._start_batches()
        if callback is not None:
            callback(future)
        self._use_all_workers()

    def _start_batches(self) -> None:
        """Give waiting batches to the executor, as far as ``n_jobs`` allows."""
        while (batch := self._next_batch()) is not None:
            future, function, jobs = batch
            parts = _parts_of(function)
            try:
                call = _for_kept_function(parts) if self._dispatcher.keeps_globals else (run_batches, (parts,))
                # `call` is the task's function and its arguments, and `{}` its keyword arguments. The lock must not be
                # held here: if the future is done immediately, joblib's callback may run inside `_submit`.
                group = self._submit(future, *call, {}, jobs=jobs)
            except RuntimeError as error:
                # The executor is shut down. If this were raised inside a callback, joblib would not see it, and hang.
                future.set_exception(error)
                return
            with self._lock:
                # If the future is no longer in `_running`, the batch has either ended already, or was aborted.
                if future in self._running:
                    self._running[future] = group
                elif not future.done():  # `abort_everything` has run in the meantime.
                    self._dispatcher.cancel([group], kills=True)

    def _next_batch(self) -> tuple[Future[Any], object, Jobs] | None:
        """Move the first waiting batch to ``_running``, and return it with its future; None if no batch may start."""
        with self._lock:
            # joblib submits twice as many batches as `n_jobs`, so the others must wait here. But if `n_jobs` covers all
            # workers, the executor's own limit is enough.
            is_at_limit = len(self._running) >= self._n_jobs and self._n_jobs < self._dispatcher.workers
            if not self._waiting or is_at_limit:
                return None
            future, function, jobs = self._waiting.popleft()
            self._running[future] = None
            return future, function, jobs


def _parts_of(batch: Any) -> list[Any]:
    """Return the batches of joblib that a batch consists of."""
    if isinstance(batch, _MergedBatch):
        return [part for inner in batch.batches for part in _parts_of(inner)]
    return [batch]


def _copy_generators(batch: Any) -> None:
    """Replace the global random generators among the jobs' arguments with copies, like ``ClusterExecutor.submit``."""
    copies = GeneratorCopies()
    for part in _parts_of(batch):
        if hasattr(part, "items"):
            part.items = [copies.in_call(*job) for job in part.items]


def _for_kept_function(parts: list[Any]) -> tuple[object, tuple[object, ...]]:
    """Return a function and arguments that run batches, for an executor with ``keep_globals``.

    With that option, workers keep the function of a task and its globals for later tasks. A job is a tuple
    ``(function, args, kwargs)``. If all jobs have the same function, it is taken out of the jobs, and becomes a part of
    the task's function. Only then can the workers keep it.
    """
    batches = [copy.copy(part) for part in parts]  # Their `items` are replaced below, and joblib's must stay intact.
    functions = [job[0] for part in batches for job in getattr(part, "items", ())]
    if not functions or not all(_is_same(function, functions[0]) for function in functions):
        return run_batches, (parts,)
    for part in batches:
        part.items = [job[1:] for job in part.items]
    return partial(_run_with, functions[0]), (batches,)


def _is_same(left: object, right: object) -> bool:
    """Return whether two callables consist of the same objects.

    ``delayed(model.predict)`` and ``delayed(partial(...))`` create a new bound method or ``partial`` for each job.
    """
    if type(left) is partial and type(right) is partial:
        left_parts = [left.func, *left.args, *left.keywords.values()]
        right_parts = [right.func, *right.args, *right.keywords.values()]
        have_same_shape = len(left_parts) == len(right_parts) and list(left.keywords) == list(right.keywords)
        return have_same_shape and all(map(_is_same, left_parts, right_parts))
    return left is right or (type(left) is type(right) is MethodType and left == right)


def _run_with(function: object, batches: list[Any]) -> list[object]:
    """In a worker: put the function back into the jobs, and run them."""
    for batch in batches:
        batch.items = [(function, *job) for job in batch.items]
    return run_batches(batches)


class _MergedBatch:
    """Several batches of joblib as one."""

    def __init__(self, batches: list[Any]) -> None:
        self.batches = batches

    def __len__(self) -> int:
        return sum(map(len, self.batches))
