"""The service that runs tasks in the worker processes of an executor. No other service unpickles what it is sent.

A *task* is one call of the user's function, and a *chunk* is the tasks that arrive in one RPC call. They come from the
*script*, the program that owns the executor; see ``_dispatcher.py``. A :class:`Stage` says how far the worker has got
with a chunk, so that the script knows what an exception means.

A chunk goes through these steps. An exception skips to step 5, and becomes the outcome of the current task:

1. ``_RunningChunk.open`` unpacks the tasks and their :class:`Limits`.
2. ``Tasks._initialize`` runs the initializer, unless it has already succeeded in this process.
3. ``Tasks._function`` prepares the script's settings, and finds the *source* from which each task loads the function.
4. ``_RunningChunk.run`` loads and runs each task, and pickles its result. The result also goes to the *journal*, a file
   that survives a crash of this process, before the next task starts.
5. ``_RunningChunk.reply`` packs the outcomes and a :class:`Reply`.

The rules of this file:

* Unpickling can run any code, so a node must never serve this service by accident. Its constructor requires a
  :class:`Grant`, a Python object that no command line, file or environment variable can express. And the nodes that an
  executor starts only accept callers with the secret of their run.
* Whatever a task raises is a part of the reply, and not an error of the RPC call. So the client neither retries the
  call, nor blames the process for it.
* Each task gets its own context variables, in which NumPy and ``decimal`` keep their settings.
* A chunk ends early when its time is over, when its results are large, and after an exception. The script sends the
  remaining tasks again.
* Each task gets a new copy of the function and its globals (``Copies``). If the executor has ``keep_globals=True``, the
  worker loads the function only once instead (``KeptFunction``).
"""

from __future__ import annotations

import decimal
import enum
import math
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from itertools import zip_longest
from pickle import PicklingError
from typing import Any, NamedTuple

import attrs

import rpcnet
from rpcnet._processes import journals
from rpcnet._services import layout
from rpcnet._util.hidden import Hidden

from ._children import refusals, refuse_definitions_that_children_lack
from ._errors import LOCAL_MANAGERS, OF_A_HOST, READ_ONLY, Failure, failure_of, is_from_manager_proxy
from ._exit import prepare_exit
from ._journal import Journal
from ._modules.adopting import Adopter
from ._nested import keep_joblib_in_threads, leave_shared_memory_to_script
from ._pickles import Pickle, pack, unpack
from ._project.accesses import FileReport
from ._project.announcer import begin_task
from ._project.watch import misses, watch_files
from ._script import scopes, streams
from ._script.cache_checks import CacheUse
from ._script.hooks import with_complete_classes
from ._script.initializers import Initializer
from ._script.loading import Copies, KeptFunction, KeptFunctions
from ._script.picklers import ResultPickler
from ._script.state import Header
from ._script.stored import StoredObjects
from ._warnings.remedies import MOVE, explain_empty_bodies
from ._warnings.watches import WATCHED_TASKS, Default, Refilled, Report, Watch


@attrs.frozen
class Grant:
    """The permission to run the service, which an executor creates for its own workers."""

    initializer: Hidden[list[bytes]]
    """The parts of a message with the initializer and its arguments."""
    task_timeout: float | None = None


class Limits(NamedTuple):
    """The header of a chunk: the limits at which it ends early, and what else its worker must know."""

    seconds: float
    """After this time, the worker starts no further task of the chunk."""
    result_bytes: int
    """Once the results have this total size, the worker starts no further task of the chunk."""
    digest: bytes | None = None
    """With ``keep_globals``: the key under which the worker keeps the function. The call may then lack the function."""
    surroundings: Header | None = None
    """What the tasks must see of the script. The pickles of its settings precede those of the tasks."""
    may_repeat: bool = False
    """Whether a task that fails may get a second run on another host."""
    supplements: Sequence[tuple[int, ...] | None] = ()
    """For each task: its *supplement*, or None.

    A function may come with extra pickles, for classes that only the arguments of some tasks need. The supplement of a
    task lists the positions of the extra pickles that this task must load.
    """
    seeds: Sequence[streams.TaskSeeds | None] = ()
    """For each task: the seeds of its random generators, or None."""


class Stage(enum.Enum):
    """The step at which a task has failed. The value becomes a note on the exception."""

    OPENING_FILES = "the worker cannot open a file of the script"
    FINDING_FUNCTION = "the worker does not have the function"
    LOADING_INITIALIZER = "the initializer cannot be loaded in the worker"
    INITIALIZING = "the initializer has failed"
    LOADING_FUNCTION = "the function cannot be loaded in the worker"
    LOADING_ARGUMENTS = "the task cannot be loaded in the worker"
    RUNNING = ""
    PICKLING_RESULT = "the task has run, but its result cannot be pickled"


LOADING = (Stage.LOADING_INITIALIZER, Stage.LOADING_FUNCTION, Stage.LOADING_ARGUMENTS)


class Reply(NamedTuple):
    """The header of a response, which has a pickle for each of the first tasks of the chunk."""

    seconds: float
    """How long all these tasks have taken, including loading and pickling."""
    failed: tuple[Stage, Failure] | None
    """If a task has failed: where and how. The last pickle is then its exception."""
    copy_seconds: float = 0
    """How long it took to load functions and arguments. A load that has imported a module is not counted."""
    run_seconds: float = 0
    """How long the function itself has run."""
    copied_bytes: int = 0
    """How many bytes of the function's buffers have to be copied for each task, if a chunk has several tasks."""
    reports: Sequence[Report] = ()
    """Evidence for the script's warnings, such as that a task has written to its copy of a shared array."""
    files: FileReport | None = None
    """On another host: the files that the tasks have used."""


@rpcnet.service(name="ExecutorTasks", concurrency=1)
class Tasks:
    """Runs the tasks of one executor."""

    def __init__(self, grant: object = None) -> None:
        # `grant` is not annotated as `Grant`, because rpcnet could then build it from a JSON argument.
        if not isinstance(grant, Grant):
            raise rpcnet.ConfigError("this service runs pickled code, so only a ClusterExecutor can start it")
        self._grant = grant
        self._pickler = ResultPickler()
        self._kept = KeptFunctions()
        self._adopter = Adopter()
        self._stored: StoredObjects | None = None
        """The objects that the initializer has stored, if they refer to the script's globals."""
        self._initialized_variables: dict[ContextVar[Any], object] | None = None
        """The context variables that the initializer has set; None until it has run."""
        # Prepare this worker process for the script's code. For example, the first call replaces `__main__`, so that
        # `pickle` finds the functions and classes that the script has defined there.
        scopes.stand_in_for_script()
        keep_joblib_in_threads()
        leave_shared_memory_to_script()
        refuse_definitions_that_children_lack()
        self._journal = Journal(journals.inherited(), grant.task_timeout)
        """Saves each result in a file, so that it survives a crash of this process. It also enforces the timeout."""
        self._files = watch_files()
        """On another host: notes which files the tasks use. None if that is not needed."""

    @rpcnet.rpc
    def run(self, function: list[memoryview], chunk: list[memoryview]) -> list[memoryview]:
        """Run the tasks of a chunk in order."""
        return self._run(function, chunk)

    @rpcnet.rpc(idempotent=True)
    def run_idempotent(self, function: list[memoryview], chunk: list[memoryview]) -> list[memoryview]:
        """Do the same; the client repeats this call if its process is lost."""
        return self._run(function, chunk)

    def _run(self, function: list[memoryview], parts: list[memoryview]) -> list[memoryview]:
        """Run a chunk, and return the parts of the reply. Any exception becomes the outcome of the current task."""
        chunk = _RunningChunk(self._pickler, self._journal)
        try:
            chunk.open(parts)
            if self._files is not None:
                self._files.begin()
            self._initialize(chunk)
            chunk.stored = self._stored
            chunk.run(self._function(chunk, function))
        except BaseException as error:  # noqa: BLE001 - the script gets it
            if self._files is not None:
                self._files.note_error(error)
                # `OF_A_HOST` are the errors that may be the fault of this machine, such as OSError.
                if chunk.limits.may_repeat and chunk.stage is Stage.RUNNING and isinstance(error, OF_A_HOST):
                    # The task will run again on another host, which must not get its half-written files.
                    self._files.note_repetition()
            chunk.fail(error)
        finally:
            chunk.close()
        return chunk.reply(None if self._files is None else self._files.end())

    def _initialize(self, chunk: _RunningChunk) -> None:
        """Run the initializer if this is the first chunk, and set the context variables that it has set."""
        if self._initialized_variables is None:
            prepare_exit()
            before = copy_context()
            chunk.stage = Stage.LOADING_INITIALIZER
            if (header := chunk.limits.surroundings) and header.start:
                header.start.apply()
            initializer = with_complete_classes(Initializer, self._grant.initializer.reveal(), self._adopter)
            chunk.stage = Stage.INITIALIZING
            initializer.run()
            if refusals:  # Some work of the initializer's own pool is missing.
                raise PicklingError(min(refusals))
            self._stored = StoredObjects() or None
            after = copy_context().items()
            # Keep the variables that the initializer has set or changed.
            unset = object()
            self._initialized_variables = {key: value for key, value in after if before.get(key, unset) is not value}
        # Each RPC call starts with a new context, so the initializer's variables must be set again for every chunk.
        for variable, value in self._initialized_variables.items():
            variable.set(value)
            if isinstance(value, decimal.Context) and value is decimal.getcontext():
                chunk.decimals = value

    def _function(self, chunk: _RunningChunk, parts: list[memoryview]) -> Copies | KeptFunction:
        """Return the source from which each task gets its function.

        ``parts`` has the pickles of the function. It is empty if the script expects that this worker has kept them.
        """
        chunk.stage = Stage.LOADING_FUNCTION
        changes = chunk.limits.surroundings and chunk.limits.surroundings.changes
        if changes or self._adopter.has_changes:
            self._adopter.prepare(changes or None, chunk.settings, self._kept.deactivate)
            chunk.after_load = self._adopter.finish
        digest = chunk.limits.digest
        if digest is not None and (kept := self._kept.activate(digest)) is not None:
            return kept
        if not parts:
            # The script sees this stage in the reply, and sends the tasks again with the function.
            chunk.stage = Stage.FINDING_FUNCTION
            raise LookupError
        chunk.stage = Stage.OPENING_FILES  # Long buffers of the function may be in files that `Copies` opens.
        copies = Copies(parts)
        chunk.stage = Stage.LOADING_FUNCTION
        return copies if digest is None else self._kept.add(digest, copies)


class _RunningChunk:
    """The tasks of one call, and what the script will be told about them."""

    def __init__(self, pickler: ResultPickler, journal: Journal) -> None:
        self.stage = Stage.OPENING_FILES
        """The step in progress. It is set before each step that can fail, and :meth:`fail` reads it."""
        self.limits = Limits(0, 0)
        """A placeholder until :meth:`open` has read the header, which may fail."""
        self.decimals: decimal.Context | None = None
        """The ``decimal`` context that the initializer has set. Each task needs a copy, because it changes in place."""
        self.settings: list[Pickle] = []
        """The values of the variables that the script has set in its modules."""
        self.after_load: Callable[[], None] | None = None
        """A function to call when the first task has been loaded."""
        self.stored: StoredObjects | None = None
        self._replaced_globals: Sequence[str] = ()
        self._unsent: Sequence[Default] = ()
        self._pickler = pickler
        self._tasks: list[Pickle] = []
        self._journal = journal
        self._results: list[Pickle] = []
        self._failed: tuple[Stage, Failure] | None = None
        self._reports: list[Report] = []
        self._begun = math.inf
        """When :meth:`run` began. If it never does, infinity makes the reply report 0 seconds."""
        self._copy_seconds = 0.0
        self._run_seconds = 0.0
        self._copied_bytes = 0

    def open(self, parts: list[memoryview]) -> None:
        self._tasks, self.limits = unpack(parts)
        if self.limits.surroundings is not None:
            changes, self._replaced_globals, _ = self.limits.surroundings
            if changes is not None:
                self.settings = self._tasks[: len(changes.settings)]
                self._tasks = self._tasks[len(changes.settings) :]
                self._unsent = changes.unsent
        # The journal saves the results that precede a crash, and a single task has no such results.
        if len(self._tasks) > 1:
            self._journal.begin()

    def run(self, function: Copies | KeptFunction) -> None:
        """Run the tasks in order, until all have run or a limit is reached. The exception of a task is raised."""
        self._begun = time.perf_counter()
        self._copied_bytes = function.copied_bytes
        until = self._begun + self.limits.seconds
        room = self.limits.result_bytes
        # A task beyond the end of a list gets None.
        for task, supplement, seeds in zip_longest(self._tasks, self.limits.supplements, self.limits.seeds):
            result = copy_context().run(self._run_task, function, task, supplement, seeds)
            room -= result.size
            ends_chunk = task is self._tasks[-1] or room <= 0 or time.perf_counter() >= until
            # The journal must have this result before the next task starts. If writing it fails, the chunk ends here.
            if ends_chunk or not self._journal.append(result):
                self._results.append(result)
                return
            self._results.append(result.captured())  # Copy its arrays, because the next task may change them.

    def _load(
        self, source: Copies | KeptFunction, task: Pickle, supplement: tuple[int, ...] | None
    ) -> tuple[Any, tuple[Any, ...]]:
        """Return the function of a task, and its arguments."""
        is_last = task is self._tasks[-1]  # After the last task, no further copy of the function is needed.
        if supplement is None:
            self.stage = Stage.LOADING_FUNCTION
            function = source.load((), is_last=is_last)
            self.stage = Stage.LOADING_ARGUMENTS
        else:
            # The supplement belongs to the arguments, so a failure counts against this task alone. A host that cannot
            # load the supplement may still run other tasks.
            self.stage = Stage.LOADING_ARGUMENTS
            function = source.load(supplement, is_last=is_last)
        args = task.load()
        # The pickle of a task is usually the tuple of its positional arguments.
        if type(args) is tuple:
            return function, args
        # Otherwise it is the list [function, args, kwargs], in which None stands for the function loaded above.
        own_function, args, keywords = args
        return partial(function if own_function is None else own_function, **keywords), args

    def _run_task(
        self,
        source: Copies | KeptFunction,
        task: Pickle,
        supplement: tuple[int, ...] | None,
        seeds: streams.TaskSeeds | None,
    ) -> Pickle:
        """Load one task, run it, and return the pickle of its result."""
        if self.decimals is not None:
            decimal.setcontext(self.decimals.copy())

        # Load the task. Unpickling may create an object before its class has its methods, such as `__hash__`. In that
        # case, `with_complete_classes` calls `_load` again.
        begun = time.perf_counter()
        modules = len(sys.modules)
        function, args = with_complete_classes(self._load, source, task, supplement)
        loaded = time.perf_counter()
        if len(sys.modules) == modules:  # The time of an import must not count as the cost of copying.
            self._copy_seconds += loaded - begun
        if self.after_load is not None:
            self.after_load()
            self.after_load = None
        if seeds is not None:
            streams.worker.begin(seeds)

        # Run it. `watch` collects evidence for warnings, and `caches` checks what the task adds to a `functools.cache`.
        self.stage = Stage.RUNNING
        watch = Watch(self._unsent) if len(self._results) < WATCHED_TASKS else None
        caches = CacheUse(function, args) if scopes.current.caches else None
        begin_task()  # Resets the record of the files that the current task has written.
        refusals.clear()
        self._journal.start_clock()
        try:
            value = function(*args) if self.stored is None else self.stored.run(function, args, self._replaced_globals)
        finally:
            self._journal.stop_clock()
            self._run_seconds += time.perf_counter() - loaded
            # A cache is kept for the next task, unless its entries depend on this task. `end` returns the names of the
            # functions whose lost cache deserves a warning.
            dropped = () if caches is None else caches.end()
            if watch is not None:
                self._reports += watch.reports() + [Refilled(f"the cache of {name}()") for name in dropped]
        if misses:  # The result was computed without a mirrored file.
            raise OSError(misses[0])
        if refusals:  # The result was computed without some work of the task's own pool.
            raise PicklingError(min(refusals))
        self.stage = Stage.PICKLING_RESULT
        return self._pickler.pickled(value)

    def fail(self, error: BaseException) -> None:
        """Record an exception as the outcome of the current task, with notes that name its stage and a remedy."""
        with suppress(Exception):  # the class may be frozen
            if self.stage.value:
                error.add_note(self.stage.value)
            is_on_other_host = layout.current is not None  # that is, on a host from `hosts=`
            if is_on_other_host and is_from_manager_proxy(error):
                error.add_note(LOCAL_MANAGERS)  # The objects of a `multiprocessing.Manager` do not work there.
            elif self.stage in LOADING and not isinstance(error, (ImportError, OSError, MemoryError)):
                error.add_note(MOVE)  # This advises moving code from the script into a module.
            if self.stage is Stage.RUNNING:
                # Unpickling creates a class with an empty body, which breaks a metaclass that reads the body.
                explain_empty_bodies(error)
            if refusals and self.stage in (Stage.INITIALIZING, Stage.RUNNING) and str(error) not in refusals:
                error.add_note(min(refusals))  # The missing results of a pool may have caused this error.
            if isinstance(error, ModuleNotFoundError) and is_on_other_host:
                error.add_note(layout.INSTALL)
            if isinstance(error, ValueError) and is_on_other_host and "is read-only" in str(error):  # from numpy
                error.add_note(READ_ONLY)
        failure, pickled = failure_of(error, self._pickler)
        self._failed = self.stage, failure
        self._results.append(pickled)

    def close(self) -> None:
        """Release the last task's copy of the script's globals."""
        scopes.current = scopes.Scope()
        streams.worker.task = None

    def reply(self, files: FileReport | None) -> list[memoryview]:
        seconds = max(time.perf_counter() - self._begun, 0)
        costs = self._copy_seconds, self._run_seconds, self._copied_bytes
        return pack(self._results, Reply(seconds, self._failed, *costs, self._reports, files))


def call(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Make the call of a ``submit``. Without ``keep_globals``, this is the function that its chunks bring.

    The three arguments are in one pickle, so an object that both ``function`` and ``args`` refer to stays one object.
    """
    return function(*args, **kwargs)
