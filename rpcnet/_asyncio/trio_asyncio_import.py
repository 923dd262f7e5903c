"""Makes ``import trio_asyncio`` work, although the last release of that library was written for Python 3.13.

* Its import needs two classes that asyncio no longer has under their names. They exist only during the import.
* Its import replaces the loop policy and several functions of asyncio, for the whole process. That is undone, so the
  other loops of a program stay as they are.
* Its loop and its adapters then get the repairs in ``trio_asyncio_repairs.py``.

An import hook does all this, so the library is only loaded if rpcnet or the program imports it. Python's lock for the
module keeps other threads from using it before it is repaired.
"""

from __future__ import annotations

import asyncio
import importlib
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from .trio_asyncio_repairs import repair

_NAME = "trio_asyncio"
_REPLACED = (
    "_get_running_loop",
    "current_task",
    "get_event_loop",
    "get_event_loop_policy",
    "get_running_loop",
    "new_event_loop",
    "set_event_loop",
    "set_event_loop_policy",
)
"""The functions of asyncio that trio-asyncio replaces."""


def enable_trio_asyncio() -> None:
    """Let ``import trio_asyncio`` work from now on."""
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)


def import_trio_asyncio() -> Any:
    """Return the module ``trio_asyncio``.

    Raises:
        ImportError: it is not installed.
    """
    enable_trio_asyncio()
    return importlib.import_module(_NAME)


class _Finder:
    """The import hook. It lets the other finders search for trio-asyncio, and replaces the loader that they name."""

    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != _NAME:
            return None
        # Only the later finders are asked. An earlier one may be a hook that has called this one in the same way.
        for finder in sys.meta_path[sys.meta_path.index(cls) + 1 :]:
            if finder is not cls and (spec := finder.find_spec(name, path, target)) is not None:
                spec.loader = _Loader(spec.loader)  # type: ignore[assignment]  # It forwards the other methods.
                return spec
        return None


class _Loader:
    """Wraps the loader of trio-asyncio's package."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        with _former_asyncio():
            self._loader.exec_module(module)
        repair(module)


@contextmanager
def _former_asyncio() -> Iterator[None]:
    """Give asyncio its former names for a block, and then undo what the block has replaced."""
    package = vars(asyncio)
    events = vars(asyncio.events)
    namespaces = (package, events, vars(asyncio.tasks))
    originals = [(names, name, names[name]) for names in namespaces for name in _REPLACED if name in names]
    policy = events["_event_loop_policy"]
    events["BaseDefaultEventLoopPolicy"] = events["_BaseDefaultEventLoopPolicy"]
    package["AbstractChildWatcher"] = object  # The loop waits for child processes without its subclass.
    try:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about policies
            yield
    finally:
        del events["BaseDefaultEventLoopPolicy"], package["AbstractChildWatcher"]
        events["_event_loop_policy"] = policy
        for names, name, original in originals:
            names[name] = original
