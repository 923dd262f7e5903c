"""Adapts two libraries to running inside a task, in a process that is one worker of many.

* joblib would start a process for every core in every worker. So it is made to use threads.
* When a worker ends, ``multiprocessing`` would delete the shared memory that its tasks have opened. That memory belongs
  to the *script*, which is the program that owns the executor. So the worker does not track it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from multiprocessing import resource_tracker
from types import ModuleType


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
