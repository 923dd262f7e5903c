"""``ClusterExecutor``, the public class: it checks arguments, starts the workers, and pickles the task of a ``submit``.

The dispatcher (``_dispatcher.py``) then sends the tasks from a thread of its own. *The script* is the user's program,
which owns the executor. When the script ends, :func:`_finish_at_exit` waits for the remaining tasks.

``rpcnet.ext.sync`` and the dispatcher are imported inside functions, to shorten the start. They need the RPC client,
which takes half of the time of all imports. So an executor first launches the process from which its workers are
forked, and then imports the client while that process imports the workers' code on another core.
"""

from __future__ import annotations

# Importing this registers the exit function of thread pools now. Such functions run in reverse order, so the pools
# still accept work from the callbacks of the last tasks, while `_finish_at_exit` waits for those tasks.
import concurrent.futures.thread  # noqa: F401 - for its side effect
import logging
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future
from types import TracebackType
from typing import TYPE_CHECKING, Any

from rpcnet._assembly.local_pool import check_may_start
from rpcnet._hosts.executor_pool import ExecutorPool
from rpcnet._hosts.host import Host
from rpcnet._hosts.project import Project
from rpcnet._hosts.roster import Roster
from rpcnet._hosts.selection import find_project
from rpcnet._hosts.variables import Env, Variables
from rpcnet._util.checks import is_number, is_whole_number
from rpcnet._util.garbage import is_collecting
from rpcnet._util.hidden import hides_variables
from rpcnet.errors import ConfigError
from rpcnet.processes import MAX_WORKERS

from ._blocks import Repeats
from ._errors import summary_of
from ._groups import Jobs, Submission, Task
from ._interrupts import InterruptibleFuture
from ._map import Map
from ._pickles import Pickle, check_size
from ._project.files import ProjectFiles
from ._script.generators import GeneratorCopies
from ._script.initializers import pickled_initializer
from ._script.picklers import TaskPickler
from ._script.start import Start
from ._script.streams import CallSeeds, TaskSeeds
from ._script.type_hints import despite_annotations
from ._service import Grant, Tasks
from ._statistics import ExecutorStatistics
from ._warnings.remedies import explain_pickling
from ._warnings.unread import Failures

if TYPE_CHECKING:
    from rpcnet.ext.sync import ClusterClient

    from ._dispatcher import Dispatcher

log = logging.getLogger("rpcnet.client")
_LONGEST_TIMEOUT = 1e9
"""In seconds, about thirty years. The timers of Python overflow not much later."""
_dispatchers: weakref.WeakSet[Dispatcher] = weakref.WeakSet()
"""The dispatchers of all executors, for :func:`_finish_at_exit`."""
_exiting = threading.Event()
"""Set when the interpreter has begun to shut down."""


class ClusterExecutor(Executor):
    """A ``concurrent.futures.Executor`` that runs any function in worker processes, including lambdas and closures.

    It returns when the workers have started. They do not run the script again, so it needs no ``__main__`` guard, and
    works in a notebook. Functions, arguments and results travel as pickles, so a worker can run code in the script.
    Without ``hosts``, the arguments from ``install`` to ``translate_text`` have no effect.

    Args:
        max_workers: how many processes, at most 256, on each host; by default one for each core that may be used.
        hosts: the machines to use in place of this machine: destinations of ssh, ``"localhost"``, or :class:`Host`.
            Each host gets a copy of the program's code. A host that does not start, or has another minor version of
            Python, is logged and left out.
        install: whether pip installs rpcnet and the program's packages on the hosts, into cached environments. A list
            of requirements, such as ``["torch==2.9.0"]``, also adds packages or replaces their versions.
        include: further files, directories and glob patterns to copy to the hosts, relative to the working directory.
            A hidden file is only copied if it is named.
        exclude: patterns as in a ``.gitignore`` of the working directory, for files that are neither copied nor
            mirrored. They override ``include``, and may begin with ``../``.
        mirror: files and directories of the project that every host gets, such as ``["."]``. A task sees them as they
            were when it was submitted, or newer, and what it changes there comes back with its result. An entry need
            not exist yet. It cannot be a glob pattern, or lead through a symbolic link that is not listed too.
        translate_text: whether a ``str`` that is an absolute path of the mirror is translated like a ``pathlib.Path``.
            Without this argument, a task with such a string fails on a host where the path is not valid.
        initializer: runs in each process before its first task. A host on which it raises gets no tasks. If no host is
            left, all tasks fail with ``BrokenExecutor``.
        initargs: the arguments of the initializer.
        max_tasks_per_child: the number of tasks after which a process is replaced. A chunk of tasks counts as one task,
            so ``map`` then sends each task by itself, unless it has a ``chunksize``. The new process only gets a task
            when the old process has exited.
        idempotent: whether a task may run again if its process is lost. Otherwise it fails with :class:`WorkerLost`.
            If this is true, a task that raises ``OSError`` or ``ImportError`` also runs once more, on another host.
        keep_globals: whether a worker loads each function once, and keeps it with its globals, including what tasks
            change, like a forked pool. By default, each task gets its own copy.
        task_timeout: the seconds after which a running task fails with ``TimeoutError``. Its process group is
            killed, even if the task holds the GIL. The initializer, loading the task and pickling its result do not
            count. The error lacks the stack if the task has used ``faulthandler.dump_traceback_later``, as pytest does.
        env: further environment variables of the processes. A list as the value of a variable has one entry for each
            process, and so also sets the number of processes. None says that hosts do without the script's value.

    Raises:
        ConfigError: an argument is wrong, a host lacks an environment variable that the script has set, or this is
            Windows. It is a ``ValueError``.
        NodeCrashed: no host could start; the message says why.
        OSError: the outputs of an earlier run cannot be fetched from a mirror.
        TypeError: the initializer is not callable.
    """

    @hides_variables
    def __init__(
        self,
        max_workers: int | None = None,
        *,
        hosts: Iterable[str | Host] | None = None,
        install: bool | Sequence[str] = False,
        include: Iterable[str | os.PathLike[str]] = (),
        exclude: Iterable[str] = (),
        mirror: Iterable[str | os.PathLike[str]] = (),
        translate_text: bool | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[object] = (),
        max_tasks_per_child: int | None = None,
        idempotent: bool = False,
        keep_globals: bool = False,
        task_timeout: float | None = None,
        env: Env | None = None,
    ) -> None:
        max_workers = _checked_count("max_workers", max_workers, MAX_WORKERS)
        self._max_tasks_per_child = _checked_count("max_tasks_per_child", max_tasks_per_child)
        _check_not_exiting()
        task_timeout = _checked_timeout(task_timeout)
        pickled, script = pickled_initializer(initializer, initargs)
        # The workers' service unpickles what it is sent, so it only starts with a `Grant`, which is its permission.
        grant = Grant(pickled, task_timeout)
        self._latest_long_task: Callable[[], Submission | None] = lambda: None
        """A weak reference to the latest task with a long pickle; see :meth:`_pickle`. At first it returns None."""
        variables = Variables(env)
        self._start = Start(variables.values, has_hosts=hosts is not None)

        # Start the workers. `project` describes the script's directories; without hosts, it is only a placeholder.
        project = Project("/") if hosts is None else find_project(mirror, exclude, translate_text=translate_text)
        files = ProjectFiles(project, idempotent=idempotent)  # Mirrors the project's files.
        roster = Roster()  # Follows the states of the hosts.
        for_hosts = {"install": install, "include": include, "exclude": project.exclude, "mirror": files.mirror}
        with files.abandoned_on_error():  # After an error, this ends the threads of the mirror.
            cluster = self._start_workers(max_workers, grant, variables, hosts, {**for_hosts, "roster": roster})

        # Start the dispatcher, which closes the client from then on.
        try:
            with files.abandoned_on_error():
                from ._dispatcher import Dispatcher, Options  # noqa: PLC0415 - see the top of this file

                options = Options(
                    workers=max_workers or 1,  # Only a first value, until the workers have been counted.
                    idempotent=idempotent,
                    task_timeout=task_timeout,
                    keeps_globals=keep_globals,
                    uses_files=hosts is None,  # Workers on this machine can get long buffers as files in memory.
                    counts_calls=self._max_tasks_per_child is not None,
                    script=script,
                )
                files.open()
                self._dispatcher = Dispatcher(cluster, options, files, roster)
                self._dispatcher.start()
        except BaseException:
            cluster.close()
            raise
        _dispatchers.add(self._dispatcher)
        weakref.finalize(self, self._dispatcher.close)  # An executor that is dropped ends after its last task.

    def _start_workers(
        self,
        workers: int | None,
        grant: Grant,
        variables: Variables,
        hosts: Iterable[str | Host] | None,
        plan_options: Mapping[str, object],
    ) -> ClusterClient:
        """Start the worker processes, on this machine or on ``hosts``, and return the client that calls them."""
        check_may_start()
        pool = ExecutorPool(
            (Tasks,),
            workers=workers or variables.workers or "auto",
            arguments={"grant": grant},
            max_calls=self._max_tasks_per_child,
            warning_filters=True,  # The processes get the script's warning filters.
            is_executor=True,
            has_journals=True,  # Each process records its results in a file, so that they survive its crash.
        )
        if hosts is not None:
            from rpcnet.ext.sync._workers import start_on_hosts  # noqa: PLC0415 - see the top of this file

            plan = {**plan_options, "workers": workers, "variables": variables, "needs_same_python": True}
            return start_on_hosts(pool, hosts, plan)
        variables.check_workers(pool.workers)
        with pool.launching(variables.of_worker):  # This launches the process that forks the workers.
            from rpcnet.ext.sync._workers import start_here  # noqa: PLC0415 - see the top of this file

            return start_here(pool)

    def __repr__(self) -> str:
        """Return the number of workers."""
        return f"<rpcnet.ext.futures.ClusterExecutor with {self._max_workers} workers>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Refuse to be pickled, as when a task refers to it."""
        raise TypeError("a ClusterExecutor belongs to its program and cannot be pickled, so a task cannot use it")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Wait for all tasks, and end the workers. After Ctrl-C, the tasks are stopped instead."""
        if isinstance(error, KeyboardInterrupt):
            self._dispatcher.cancel(kills=True)
        try:
            self.shutdown()
        except OSError as problem:
            if error is None:
                raise
            # An error of the mirror must not replace the exception of the `with` block, so it is only logged.
            if str(problem) not in str(error):  # Otherwise the block's exception already reports this problem.
                log.error("%s", problem)  # noqa: TRY400 - its traceback says nothing

    @property
    def _max_workers(self) -> int:
        """The number of workers, under the name that Dask and other libraries read from the standard executors."""
        return self._dispatcher.workers

    def submit[**P, R](self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        """Schedule ``fn(*args, **kwargs)``, with the values that its arguments and globals have now.

        If they cannot be pickled, the future has that error. It can be cancelled until its task is sent.

        An exception of the task arrives without the attributes that cannot be pickled. If its class cannot be pickled
        either, the future has a ``RuntimeError`` with the same message.

        Raises:
            RuntimeError: the executor is shut down, or its initializer has failed.
        """
        future = InterruptibleFuture[R](self._dispatcher, failures := Failures())
        self._submit(future, fn, args, kwargs, failures)
        return future

    def _submit(
        self,
        future: Future[Any],
        fn: object,
        args: object,
        kwargs: object,
        failures: Failures | None = None,
        *,
        jobs: Jobs | None = None,
    ) -> Submission:
        """Pickle a task and queue it, for ``submit`` and for joblib. An error of pickling goes to ``future``.

        The dispatcher keeps tasks in *groups*. Return the new group, which has only this task and sets its future.

        ``submit`` passes ``failures``, which records an error of the task, for a warning if the script never reads it.
        joblib passes ``jobs`` instead, because the tasks of one of its calls belong together like those of a ``map``.
        """
        self._check_open()
        group = Submission(future)
        begun = time.perf_counter()
        group.failures = failures or Failures(is_read=True)  # joblib always reads the results of its futures.
        if jobs is None:
            call_seeds = CallSeeds(self._dispatcher.script.generators)
            position = 0
        else:
            group.batch, call_seeds, position = jobs
            group.contents.shares_memmaps = True
        try:
            # This calls `_pickle`. If that fails, it tries again with unpicklable annotations as text.
            pickled = despite_annotations(self._pickle, group, fn, args, kwargs)
            group.surroundings = self._dispatcher.surroundings(group.contents)
        except Exception as error:  # noqa: BLE001 - pickling runs code of the application
            if not isinstance(error, ConfigError):  # That error explains itself.
                error.add_note("the function or the arguments of the task cannot be pickled")
                explain_pickling(error, group.contents)
            self._dispatcher.note_failure(group, summary_of(error))
            future.set_exception(error)
        else:
            group.size = pickled.size
            group.pickling_seconds = time.perf_counter() - begun
            seeds = call_seeds.of(group.contents.generators | group.generators)
            # The only task of its group has the index 0.
            self._dispatcher.add(group, [Task(0, pickled, seeds=TaskSeeds(position, seeds) if seeds else None)])
        return group

    def _pickle(self, group: Submission, fn: object, args: object, kwargs: object) -> Pickle:
        """Return the pickle of a task, and record in ``group`` what the pickle has taken from the script.

        With ``keep_globals``, the returned pickle has only the arguments, and ``group.function`` gets the function's.

        A loop often submits many tasks with one large value, as in ``f(1, model)`` and ``f(1000, model)``. Their
        pickles can share memory if they begin alike, so consecutive tasks cooperate:

        1. A task with a long pickle remembers its values in ``group.repeats``, and becomes ``_latest_long_task``.
        2. The next task takes those ``repeats`` over, and pickles first the values that both tasks contain.
        """
        # An argument that is the global generator of `random` or numpy must travel as a copy, with its present state.
        fn, args, kwargs = GeneratorCopies().in_call(fn, args, kwargs)
        dispatcher = self._dispatcher

        repeats = None
        if (previous := self._latest_long_task()) is not None:
            repeats = previous.repeats
            previous.repeats = None  # The previous task need not keep its values alive any longer.
        # With `keep_globals`, the function has a separate pickle. A list that begins with None tells the worker so.
        task = [None, args, kwargs] if dispatcher.keeps_globals else (fn, args, kwargs)
        ordered = task if repeats is None else repeats.put_first(task)  # Either unpickles as `task`.

        if dispatcher.keeps_globals:
            # `remembered` reuses the pickler of a function that was submitted before.
            function_pickler, pickled, group.generators = dispatcher.remembered.pickled(
                fn, ordered, group.contents, in_files=dispatcher.uses_files
            )
            group.function = function_pickler.result
            group.contents = function_pickler.contents
            check_size(pickled.size + group.function.size)  # So far, each pickle has only been checked by itself.
        else:
            # A *captured* pickle stays the same if the script changes the values afterwards.
            pickled = TaskPickler(group.contents, in_files=dispatcher.uses_files).captured(ordered)
        if pickled.has_long_stream:  # The pickle is long enough to share memory with the next task's pickle.
            group.repeats = Repeats(task)
            self._latest_long_task = weakref.ref(group)
        return pickled

    def map[R](
        self,
        fn: Callable[..., R],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
    ) -> Iterator[R]:
        """Call a function for each item, like the built-in ``map``, and return an iterator over the results, in order.

        The iterator raises the exception of a task in place of its result. Such an exception, a timeout, or closing
        the iterator cancels the tasks that have not been sent.

        Args:
            fn: the function. Each task gets its own copy, unless the executor has ``keep_globals``.
            iterables: one for each argument. All items are taken and pickled now, unless there is a ``buffersize``.
            timeout: seconds from now after which waiting for a result raises ``TimeoutError``.
            chunksize: how many tasks a worker gets in one call. By default, as many as take about 0.15 s.
            buffersize: the most items that are taken before their results have been read. If an iterable then raises,
                the iterator first yields the results of the earlier items.

        Raises:
            ValueError: ``chunksize`` or ``buffersize`` is below 1.
            RuntimeError: the executor is shut down, or its initializer has failed.
        """
        # `max_tasks_per_child` counts chunks, so by default each task is then a chunk of its own.
        chunksize = _checked_count("chunksize", chunksize) or (1 if self._max_tasks_per_child else None)
        buffered = _checked_count("buffersize", buffersize) or math.inf
        self._check_open()
        # This map sees the current globals. A later `submit` must not reuse a pickle with their earlier state.
        self._dispatcher.remembered.clear()
        return Map(self._dispatcher, fn, zip(*iterables, strict=False), chunksize, buffered).results(timeout, self)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - standard
        """Refuse further tasks, and end the workers after the last one.

        Args:
            wait: whether to wait until the workers have ended, and with them the threads of their tasks. Otherwise the
                program waits for that when it ends. A call by the garbage collector, as in a ``__del__``, never waits.
            cancel_futures: whether to cancel the tasks that have not been sent.

        Raises:
            OSError: files of ``mirror`` have not come back, or are in a conflict that no result has raised.
        """
        # A finalizer must not wait, because the garbage collector may run it in a thread that the shutdown needs.
        self._dispatcher.shut_down(waits=wait and not is_collecting(), cancels=cancel_futures)

    def statistics(self) -> ExecutorStatistics:
        """Count the tasks that are ``waiting``, ``running``, ``finished`` and ``failed``, and list the ``hosts``."""
        return self._dispatcher.statistics()

    def joblib_backend(self) -> Any:
        """Return a backend for ``joblib.parallel_config(backend=..., n_jobs=-1)`` that runs its jobs in this executor.

        Libraries that use joblib then do too, such as scikit-learn with ``n_jobs``. It needs joblib 1.5 or newer.
        It supports ``return_as``, ``timeout``, ``pre_dispatch`` and ``batch_size``, and concurrent calls.

        * ``n_jobs=-1`` means all workers of all hosts. A smaller number limits the batches that run concurrently, and
          with ``n_jobs=1``, joblib runs the jobs in the script.
        * Each batch of jobs is one task, also for ``task_timeout``. Its jobs share their arguments, but each job draws
          its own random numbers.
        * An exception or a timeout kills the running batches of that ``Parallel``.
        * A job writes to the file of a writable ``numpy.memmap``. With ``hosts``, or if the file was deleted, the job
          gets a read-only copy. Other arrays are copied, so ``max_nbytes``, ``mmap_mode`` and ``temp_folder`` have no
          effect.
        * ``Parallel`` refuses an ``initializer``. Pass the initializer to the executor instead.
        """
        from ._joblib import ClusterBackend  # noqa: PLC0415 - joblib is optional

        return ClusterBackend(submit=self._submit, dispatcher=self._dispatcher)

    def _check_open(self) -> None:
        _check_not_exiting()
        self._dispatcher.check_open()
        self._start.note_task()
        self._dispatcher.script.start = self._start.changes


def _checked_count(name: str, value: Any, most: float = math.inf) -> int | None:
    """Return an optional argument as an ``int`` from 1 to ``most``, or raise ``ConfigError``."""
    if value is None:
        return None
    # `__index__` converts other integers, such as numpy's. A bool is left as it is, and refused below.
    count = value.__index__() if hasattr(value, "__index__") and not isinstance(value, bool) else value
    if not (is_whole_number(count) and 0 < count <= most):
        rule = "a whole number" if most == math.inf else f"a whole number of at most {most}"
        raise ConfigError(f"{name} = {value!r}: {name} must be greater than 0, and {rule}")
    return int(count)


def _checked_timeout(seconds: float | None) -> float | None:
    """Return a valid ``task_timeout`` as a ``float``, or None if it is absent or too long to matter."""
    if seconds is not None and not (is_number(seconds) and seconds > 0):
        raise ConfigError(f"task_timeout = {seconds!r}: must be a number of seconds above 0")
    return None if seconds is None or seconds > _LONGEST_TIMEOUT else float(seconds)


def _check_not_exiting() -> None:
    if _exiting.is_set():
        raise RuntimeError("cannot schedule new futures after interpreter shutdown")


def _finish_at_exit() -> None:
    """Wait for the remaining tasks, as the standard executors do, unless Ctrl-C has ended the program."""
    _exiting.set()
    dispatchers = list(_dispatchers)
    for dispatcher in dispatchers:
        # Python sets `sys.last_value` to the exception that has ended the program.
        if isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
            dispatcher.cancel(kills=True)
        dispatcher.close()
    for dispatcher in dispatchers:
        dispatcher.join()


# The functions of `atexit` run too late: the node might be unable to start a thread to replace a process.
threading._register_atexit(_finish_at_exit)  # type: ignore[attr-defined]  # noqa: SLF001 - as concurrent.futures does
