"""Keeps joblib from starting processes inside a task. Each worker would start one for every core of the machine."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType


class _AfterImport:
    """Configures joblib when a task imports it. Importing it beforehand would delay programs that do not use it."""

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
