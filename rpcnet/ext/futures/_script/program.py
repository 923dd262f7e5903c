"""Tells the user's own code from libraries, and reads its source.

The *script* is the module ``__main__``. An *own module* is any other module that is neither installed, nor a part of
the standard library or of rpcnet.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import rpcnet

from .caches import CachedFunction
from .scopes import MAIN, Namespace

_LIBRARIES = tuple(f"{Path(library.__file__ or '').parent}{os.sep}" for library in (os, rpcnet))
"""The directories of the standard library and of rpcnet."""
_MAX_SOURCE_BYTES = 1 << 20
"""A larger file is not read, because it is data rather than code."""


def variables_of(module: str) -> Namespace:
    """Return the globals of a module; empty unless it is an ordinary module that has been imported."""
    loaded = sys.modules.get(module)
    return vars(loaded) if type(loaded) is ModuleType else {}  # Any access would make a lazy module load.


def is_own(module: object) -> bool:
    """Return whether a name is that of an own module that has been imported."""
    return isinstance(module, str) and module != MAIN and is_own_file(variables_of(module).get("__file__"))


def is_own_file(file: object) -> bool:
    """Return whether a path is that of the script or of an own module."""
    # Installed libraries are in site-packages or dist-packages. Generated code has a name such as "<string>".
    return isinstance(file, str) and not file.startswith(_LIBRARIES) and file[:1] != "<" and "-packages" not in file


def own_modules() -> list[str]:
    """Return the names of the own modules, in the order in which their imports have ended."""
    # `multiprocessing` gives the script a second name.
    script = sys.modules.get(MAIN)
    return [name for name, module in sys.modules.copy().items() if module is not script and is_own(name)]


def own_module_of(value: Any) -> str | None:
    """Return the name of the module that an object comes from; None if that is the script or a library."""
    kind = type(value)
    if kind is ModuleType:
        name = vars(value).get("__name__")
    elif kind in (FunctionType, CachedFunction) or issubclass(kind, type):
        name = getattr(value, "__module__", None)
    else:
        name = getattr(kind, "__module__", None)
    return name if is_own(name) else None


def is_namespace_package(value: Any) -> bool:
    """Return whether a value is a package without ``__init__.py``. It has no file, but may contain own modules."""
    return type(value) is ModuleType and vars(value).get("__file__") is None and "__path__" in vars(value)


def cells() -> list[str]:
    """Return the cells that a notebook has run so far."""
    history = variables_of(MAIN).get("_ih")
    return history if isinstance(history, list) else []


def sources_of(module: str) -> list[bytes]:
    """Return the source of the script or of an own module: its file, or the cells of a notebook."""
    if module == MAIN and cells():
        return [str(cell).encode(errors="replace") for cell in cells()]
    return read_source(variables_of(module).get("__file__", ""))


def find_unloaded(module: str) -> ModuleSpec | None:
    """Return the specification of a module that has not been imported, without importing its packages."""
    package = module.rpartition(".")[0]
    if not module or module in sys.modules or module.partition(".")[0] in sys.stdlib_module_names:
        return None
    path = None
    if package:
        spec = find_unloaded(package)
        path = variables_of(package).get("__path__") if spec is None else spec.submodule_search_locations
        if not path:
            return None
    with suppress(KeyError):  # A namespace package needs its parent to be imported.
        return PathFinder.find_spec(module, path)
    return None


def read_source(file: str) -> list[bytes]:
    """Return the content of an own file as the only item of a list; an empty list if it is not available."""
    with suppress(OSError):
        if is_own_file(file) and Path(file).stat().st_size <= _MAX_SOURCE_BYTES:
            return [Path(file).read_bytes()]
    return []
