"""Adapts two libraries to running inside a task, in a process that is one worker of many.

* joblib would start a process for every core in every worker. So it is made to use threads.
* When a worker ends, ``multiprocessing`` would delete the shared memory that its tasks have opened. That memory belongs
  to the *script*, which is the program that owns the executor. So the worker does not track it.
* A child of ``multiprocessing`` that is not forked lacks the script's functions and classes. It would die while it
  loads one, and ``Pool.map`` would wait for its result forever. So the task gets an error when it sends one.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from multiprocessing import resource_tracker
from multiprocessing.context import get_spawning_popen
from multiprocessing.pool import Pool
from types import ModuleType
from typing import Any

from ._script.scopes import MAIN

_NOT_IMPORTABLE = (
    "a process that a task starts cannot import {}, because the script defines it; move it to a module, "
    'or fork the process: call multiprocessing.set_start_method("fork") at the top of the script'
)
_is_sending_to_unforked_pool = ContextVar("is_sending_to_unforked_pool", default=False)
refusals: set[str] = set()
"""The errors for the work that the current task could not send to a ``Pool``.

A pool only raises such an error in ``get()``, which a task need not call. So the task also fails when it returns.
"""


class _AfterImport:
    """An import hook that configures joblib when a task imports it.

    Importing joblib beforehand would delay the programs that do not use it.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name == "joblib" else None
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_configure(module: ModuleType) -> None:
                execute(module)
                _configure(module)

            spec.loader.exec_module = execute_and_configure  # type: ignore[method-assign]
        return spec


def _configure(joblib: ModuleType) -> None:
    joblib.register_parallel_backend("threading", joblib.parallel.BACKENDS["threading"], make_default=True)


def keep_joblib_in_threads() -> None:
    """Make threads the default backend of joblib in this process, now or when it is imported."""
    if "joblib" in sys.modules:
        _configure(sys.modules["joblib"])
    else:
        sys.meta_path.insert(0, _AfterImport())


def leave_shared_memory_to_script() -> None:
    """Keep the end of this process from deleting each ``SharedMemory`` that a task has opened.

    The workers of ``multiprocessing`` share the script's resource tracker. A worker of the executor would start a
    tracker of its own, which deletes all registered shared memory when the worker ends.
    """

    def unless_shared_memory(track: Callable[[str, str], None], name: str, rtype: str) -> None:
        if rtype != "shared_memory":
            track(name, rtype)

    for action in ("register", "unregister"):
        setattr(resource_tracker, action, partial(unless_shared_memory, getattr(resource_tracker, action)))


def refuse_definitions_that_children_lack() -> None:
    """Raise an error when one of the script's definitions is pickled for a new child or a ``Pool`` that is not forked.

    Forking by default would avoid the error. But only the user knows whether the task's libraries survive a fork.
    Other pickles pass, because the reader of a queue or a pipe is unknown, and may be the script's own manager. The
    work of a ``ProcessPoolExecutor`` is among them, but that pool notices a dead child, and raises an error itself.
    """
    script = vars(sys.modules[MAIN])
    # `pickle` looks a definition up before it writes its name. cloudpickle and dill send its code, without a lookup.
    find = script["__getattr__"]

    def find_unless_receiver_lacks_it(name: str) -> object:
        definition = find(name)
        if _is_sending_to_unforked_pool.get():
            refusals.add(_NOT_IMPORTABLE.format(name))
            raise pickle.PicklingError(_NOT_IMPORTABLE.format(name))
        # `multiprocessing` only sets this while it pickles a new child, and it never pickles a forked child.
        if get_spawning_popen() is not None:
            raise pickle.PicklingError(_NOT_IMPORTABLE.format(name))
        return definition

    script["__getattr__"] = find_unless_receiver_lacks_it
    _mark_sending_to_unforked_pools()


def _mark_sending_to_unforked_pools() -> None:
    """Wrap the function of the thread in which each ``Pool`` pickles and sends its work."""
    handle_tasks = Pool._handle_tasks  # type: ignore[attr-defined]  # noqa: SLF001

    def handle_marked_tasks(queue: Any, put: Callable[[Any], None], results: Any, children: Any, cache: Any) -> None:
        # The children of a `ThreadPool` are threads, which have no `_popen`.
        launchers = [getattr(child, "_popen", None) for child in children]
        is_unforked = any(getattr(launcher, "method", None) in ("spawn", "forkserver") for launcher in launchers)

        # Only `put` is marked, because the thread also runs the user's iterator, which may load pickles of its own.
        def marked_put(work: object) -> None:
            with _is_sending_to_unforked_pool.set(is_unforked):
                put(work)

        handle_tasks(queue, marked_put, results, children, cache)

    Pool._handle_tasks = staticmethod(handle_marked_tasks)  # type: ignore[attr-defined]  # noqa: SLF001
