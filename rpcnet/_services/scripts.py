"""Lets a worker process find the classes of the program that has started it, even if they are defined in its script.

A worker process imports a service class by its name, ``"module:Class"``. That does not work for a class in the script,
because the script's module is called ``__main__``, and the worker process has a ``__main__`` of its own. So the program
sends the path of its script (:func:`running_script`), and the worker process runs that file (:meth:`Script.run`).

The rules of this file:

* Only names and paths are sent to a worker process, never code.
* As in ``multiprocessing``, the worker process runs the script under the name ``__mp_main__``, so that the code below
  ``if __name__ == "__main__":`` does not run again.
* In both processes, the script is in ``sys.modules`` under both names. So pickles and annotations find their classes,
  whichever process they come from.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import reduce
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader, SourcelessFileLoader
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from typing import Any, NamedTuple
from zipimport import zipimporter

from rpcnet.errors import ConfigError

from . import layout

MAIN = "__main__"
MAIN_IN_WORKER = "__mp_main__"
GUARD = '`if __name__ == "__main__":`'
_PROFILERS = ("cProfile", "profile", "trace", "profiling.tracing.__main__")
"""The modules of Python that run a script for ``python -m MODULE script.py``, and are then the main module."""

# A result that a worker process has pickled names its class as `__mp_main__.Class`. A later run of the program may load
# such a result before it starts any worker. So that name is registered on import, and not only when a worker starts.
if MAIN in sys.modules:
    sys.modules.setdefault(MAIN_IN_WORKER, sys.modules[MAIN])


class Script(NamedTuple):
    """The main module of a program."""

    path: bytes
    """The absolute path, as bytes because it need not be valid Unicode."""
    name: str
    """The name of the module if the program was started with ``python -m``; otherwise empty."""

    def run(self) -> None:
        """Make the script the main module of this process, without running its ``if __name__ == "__main__":`` block."""
        path = os.fsdecode(self.path)
        loader, code = _load(Path(path))
        if layout.current is not None:  # Only a process on a remote host has a layout.
            # On a remote host, the path leads to a temporary copy of the script. `__file__` and tracebacks should show
            # the script's path in the project instead, which `at_home` returns.
            path = layout.current.at_home(path)
            code = layout.in_file(code, path)  # the same code, with this path as its file name
        # After `python -m package.module`, the spec keeps that name, which relative imports need. But `__name__` must
        # not be "__main__" in any case.
        module = module_from_spec(ModuleSpec(self.name or MAIN_IN_WORKER, loader, origin=path))
        module.__name__ = MAIN_IN_WORKER
        module.__file__ = path
        if not self.name:
            module.__spec__ = None  # As for any script that was started by its path.
        sys.modules[MAIN] = sys.modules[MAIN_IN_WORKER] = module
        exec(code, vars(module))  # noqa: S102 - the user's own script


def _load(path: Path) -> tuple[Any, Any]:
    """Return the loader and the code of a script, which may be compiled, or in an archive."""
    is_in_archive = any(parent.is_file() for parent in path.parents)  # as in `app.pyz/__main__.py`
    if is_in_archive:
        archive = zipimporter(str(path.parent))
        return archive, archive.get_code(path.stem)
    if path.suffix == ".pyc":
        compiled = SourcelessFileLoader(MAIN_IN_WORKER, str(path))
        return compiled, compiled.get_code(MAIN_IN_WORKER)
    source = SourceFileLoader(MAIN_IN_WORKER, str(path))
    return source, source.source_to_code(source.get_data(str(path)), str(path))


def running_script() -> Script | None:
    """Return the script of this program; None in a notebook, in a REPL and with ``python -c``."""
    main = vars(sys.modules[MAIN])
    # Without a `__file__`, the path is the current directory, for which `is_file` below is false.
    path = Path(main.get("__file__") or "")
    name = getattr(main.get("__spec__"), "name", "")
    if _is_profiled():
        path = Path(sys.argv[0])  # The profiler has put the profiled script here.
        name = ""
        if not path.is_file():  # as in `python -m cProfile -m package`
            return _profiled_module(sys.argv[0])
    exists = path.is_file() or isinstance(main.get("__loader__"), zipimporter)
    if not exists or path.suffix == ".ipynb":
        return None
    return Script(os.fsencode(path.absolute()), name)


def _is_profiled() -> bool:
    """Return whether the main module is a profiler, which runs the script in a namespace that is not a module."""
    return getattr(getattr(sys.modules[MAIN], "__spec__", None), "name", "") in _PROFILERS


def _profiled_module(name: str) -> Script | None:
    """Return the script that ``python -m name`` runs; None if it cannot be found."""
    with suppress(ImportError, ValueError):
        spec = find_spec(name)
        if spec is not None and spec.submodule_search_locations is not None:  # It is a package.
            spec = find_spec(f"{name}.{MAIN}")
        if spec is not None and spec.origin is not None:
            return Script(os.fsencode(spec.origin), spec.name)
    return None


def lost_roots(names: Iterable[str]) -> list[str]:
    """Return the directories from which certain modules were imported, but which are no longer on ``sys.path``.

    A worker process needs these directories to import the same modules. In a notebook, for example, ``sys.path``
    contains the working directory, which may have changed since the import.

    Args:
        names: the modules, as ``"module"`` or ``"module:attribute"``.
    """
    # Python keeps a finder for each directory that it has ever searched, even if that has left `sys.path` since.
    searched = {finder.path for finder in list(sys.path_importer_cache.values()) if isinstance(finder, FileFinder)}
    lost = set(map(os.path.realpath, searched)) - {os.path.realpath(str(entry)) for entry in sys.path}
    roots: list[str] = []
    for name in names:
        spec = getattr(sys.modules.get(name.partition(":")[0]), "__spec__", None)
        if spec is None or not spec.has_location:
            continue
        # Go up from the module's file to the directory that contains its top-level package.
        depth = spec.name.count(".")
        if spec.submodule_search_locations is not None:
            depth += 1  # The file is the `__init__.py` of a package.
        parents = Path(spec.origin).parents
        if depth < len(parents):
            roots.append(os.path.realpath(parents[depth]))
    return [root for root in dict.fromkeys(roots) if root in lost]


def name_of_class(cls: type) -> str:
    """Return ``"module:attribute"`` for a class.

    Raises:
        ConfigError: a worker process could not import the class.
    """
    module = sys.modules.get(cls.__module__)
    name = cls.__qualname__
    is_main = module is sys.modules[MAIN]
    if is_main and running_script() is None:
        raise ConfigError(
            f"{name} is defined in a notebook cell, a REPL or `python -c`, where worker processes cannot import it: "
            f"put it in a file, as with `%%writefile jobs.py`, and use `from jobs import {name.partition('.')[0]}`"
        )
    # Follow a name such as "Outer.Inner" from the module, as a worker process would.
    is_found = reduce(lambda owner, part: getattr(owner, part, None), name.split("."), module) is not None
    if not is_found:
        if not is_main or "<locals>" in name:
            raise ConfigError(
                f"worker processes cannot import {name}: define it at the top level of a module or a script"
            )
        # Under one of Python's own profilers, the main module is the profiler. The class cannot be found in it, but a
        # worker process runs the real script, and finds the class there.
        if not _is_profiled():
            raise ConfigError(
                f"worker processes cannot import {name}: it is not at the top level of {vars(module).get('__file__')}. "
                "If that is a tool which runs your script, such as a profiler, move the class to a module"
            )
    return f"{MAIN if is_main else cls.__module__}:{name}"
