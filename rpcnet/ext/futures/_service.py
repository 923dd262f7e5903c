"""The service in the worker processes of an executor. It is the only one that unpickles what it is sent.

The rules of this file:

* It cannot be created without a :class:`Grant`, which no command line, file or variable can express. So naming it does
  not make a node serve it. The nodes of ``start_workers`` only accept callers with the secret of their run.
* Whatever a task raises is a part of the reply. So the farm neither retries it, nor blames a process for it.
* Each task of a chunk loads the function again, and gets its own buffers and its own context variables. NumPy and
  ``decimal`` keep their settings in those. Each call has a new context, so the initializer's are set again.
* A chunk ends early when its time is over, when its results are large, and after an exception. The script sends the
  other tasks again.
"""

from __future__ import annotations

import enum
import io
import math
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import attrs

import rpcnet
from rpcnet._util.hidden import Hidden

from . import _pickles
from ._errors import Failure, failure_of
from ._files import FileAddress
from ._journal import append
from ._nested import keep_joblib_in_threads
from ._pickles import Pickle, ResultPickler, pack, unpack


@attrs.frozen
class Grant:
    """The permission of one executor for its own workers."""

    initializer: Hidden[list[bytes]] | None
    """The parts of a message with the initializer and its arguments."""


class Limits(NamedTuple):
    """When a chunk starts no further task."""

    seconds: float
    result_bytes: int
    journal: FileAddress | None = None
    """It starts none if it cannot append to this file."""


class Stage(enum.Enum):
    """Where a task has failed."""

    OPENING_FILES = "the worker cannot open a file of the script"
    LOADING_INITIALIZER = "the initializer cannot be loaded in the worker"
    INITIALIZING = "the initializer has failed"
    LOADING_FUNCTION = "the function cannot be loaded in the worker"
    LOADING_ARGUMENTS = "the task cannot be loaded in the worker"
    RUNNING = ""
    PICKLING_RESULT = "the task has run, but its result cannot be pickled"


class Reply(NamedTuple):
    """The header of a response, which has a pickle for each of the first tasks of the chunk."""

    seconds: float
    failed: tuple[Stage, Failure] | None
    """If the last pickle is an exception."""
    is_journal_full: bool = False
    """Whether the chunk has ended because nothing could be appended."""


@rpcnet.service(name="ExecutorTasks", concurrency=1)
class Tasks:
    """Runs the tasks of one executor."""

    def __init__(self, grant: object = None) -> None:  # annotated as `Grant`, it would be built from a JSON argument
        if not isinstance(grant, Grant):
            raise rpcnet.ConfigError("this service runs pickled code, so only a ClusterExecutor can start it")
        self._grant = grant
        self._pickler = ResultPickler()
        self._is_initialized = grant.initializer is None
        self._initialized_variables: dict[ContextVar[Any], object] = {}
        self._stage = Stage.RUNNING
        keep_joblib_in_threads()

    @rpcnet.rpc
    def run(self, function: list[memoryview], chunk: list[memoryview]) -> list[memoryview]:
        """Run the tasks of a chunk in order."""
        return self._run(function, chunk)

    @rpcnet.rpc(idempotent=True)
    def run_idempotent(self, function: list[memoryview], chunk: list[memoryview]) -> list[memoryview]:
        """Do the same; the farm repeats this call if its process is lost."""
        return self._run(function, chunk)

    def _run(self, function: list[memoryview], chunk: list[memoryview]) -> list[memoryview]:
        try:
            (pickled_function, *classes), keys = unpack(function)
            tasks, limits = unpack(chunk)
            journal = None if limits.journal is None else io.FileIO(limits.journal.open(os.O_WRONLY), "w")
        except OSError as error:
            failure, pickled = failure_of(error, self._pickler)
            return pack([pickled], Reply(0, (Stage.OPENING_FILES, failure)))
        _pickles.class_table.update(zip(keys, classes, strict=True))
        results: list[Pickle] = []
        failed, begun, is_journal_full = None, math.inf, False
        try:
            if not self._is_initialized:
                self._initialize()
            for variable, value in self._initialized_variables.items():
                variable.set(value)
            begun = time.perf_counter()
            is_journal_full = self._run_tasks(pickled_function, tasks, limits, journal, results)
        except BaseException as error:  # noqa: BLE001 - the script gets it
            if self._stage.value:
                with suppress(Exception):
                    error.add_note(self._stage.value)
            failure, pickled = failure_of(error, self._pickler)
            failed = self._stage, failure
            results.append(pickled)
        finally:
            if journal is not None:
                journal.close()
            _pickles.class_table.clear()
            _pickles.received_classes.clear()
        return pack(results, Reply(max(time.perf_counter() - begun, 0), failed, is_journal_full))

    def _run_tasks(
        self,
        pickled_function: Pickle,
        tasks: list[Pickle],
        limits: Limits,
        journal: io.FileIO | None,
        results: list[Pickle],
    ) -> bool:
        """Add the results of the first tasks, and return whether it was the journal that has stopped the others."""
        until, room, is_shared = time.perf_counter() + limits.seconds, limits.result_bytes, len(tasks) > 1
        for task in tasks:
            result = copy_context().run(self._run_task, pickled_function, task, is_shared=is_shared)
            room -= result.size
            is_last = task is tasks[-1] or room <= 0 or time.perf_counter() >= until
            if is_last or (journal is not None and not append(journal, result)):
                results.append(result)
                return not is_last
            results.append(result.captured())  # the next task may change an array that this one has returned
        return False

    def _run_task(self, pickled_function: Pickle, task: Pickle, *, is_shared: bool) -> Pickle:
        self._stage = Stage.LOADING_FUNCTION
        function = pickled_function.load(copies=is_shared)
        self._stage = Stage.LOADING_ARGUMENTS
        args = task.load()
        self._stage = Stage.RUNNING
        value = function(*args)
        self._stage = Stage.PICKLING_RESULT
        return self._pickler.pickled(value)

    def _initialize(self) -> None:
        """Run the initializer, and note which globals of the script and context variables it has set or changed."""
        context = copy_context()
        self._stage = Stage.LOADING_INITIALIZER
        parts = [] if self._grant.initializer is None else self._grant.initializer.reveal()
        initializer, args, witness = unpack([memoryview(part) for part in parts])[0][0].load(copies=True)
        self._stage = Stage.INITIALIZING
        namespace = witness.__globals__
        before = {name: (value, self._content(value)) for name, value in namespace.items()}
        initializer(*args)
        for name, value in namespace.items():
            if name not in before or before[name][0] is not value or before[name][1] != self._content(value):
                _pickles.initialized_globals[name] = value
        for variable, value in copy_context().items():
            if variable not in context or context[variable] is not value:
                self._initialized_variables[variable] = value
        _pickles.received_classes.clear()  # the script does not keep these alive
        self._is_initialized = True

    def _content(self, value: object) -> object:
        """Return something that differs once a value has been changed in place."""
        if isinstance(value, (FunctionType, ModuleType, type)) or value is vars(sys.modules["builtins"]):
            return None
        try:
            return self._pickler.pickled(value).captured()
        except Exception:  # noqa: BLE001 - it holds a connection now, for example
            return object()


def call(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Make the call of a ``submit``. It is pickled as a whole, so the function and its arguments may share objects."""
    return function(*args, **kwargs)
