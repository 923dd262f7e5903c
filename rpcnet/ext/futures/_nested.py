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
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from multiprocessing import context, process, reduction, resource_tracker
from types import FunctionType, ModuleType
from typing import Any

from ._script.caches import CachedFunction
from ._script.scopes import MAIN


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
    """Make ``multiprocessing`` raise an error when it pickles a function or a class that its receiver cannot load.

    Forking by default would avoid the error. But only the user knows whether the task's libraries survive a fork.
    """

    def reducer_override(_pickler: pickle.Pickler, value: Any) -> Any:
        is_definition = issubclass(type(value), (FunctionType, CachedFunction, type))
        if is_definition and value.__module__ == MAIN and _children_lack_script():
            raise pickle.PicklingError(
                f"a process that a task starts cannot import {value.__qualname__}, because the script defines it; "
                'move it to a module, or call multiprocessing.set_start_method("fork") before you create the executor'
            )
        return NotImplemented

    reduction.ForkingPickler.reducer_override = reducer_override  # type: ignore[method-assign]


def _children_lack_script() -> bool:
    """Return whether the children that can receive the current pickle were all started without a fork."""
    if context.get_spawning_popen() is not None:
        return True  # The pickle starts a new child, and a fork would need no pickle for that.
    # A queue does not know its reader, so any child may be the receiver. `active_children()` is not used, because it
    # reaps children, and would race with the thread of a pool that does the same.
    children = process._children.copy()  # type: ignore[attr-defined]  # noqa: SLF001
    methods = {getattr(child._popen, "method", None) for child in children}  # noqa: SLF001
    return "fork" not in methods and not methods.isdisjoint(("spawn", "forkserver"))
