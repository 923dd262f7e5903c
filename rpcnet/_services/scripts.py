"""How a worker process finds a class of the program that has started it, even one from its script.

The rules of this file:

* Only names and paths go to a worker process, never code.
* As in ``multiprocessing``, it runs the script under the name ``__mp_main__``, with the program's ``sys.argv``. That
  module is also its ``__main__``, so pickles and annotations find their classes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Sequence
from functools import reduce
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from importlib.util import module_from_spec
from pathlib import Path
from typing import NamedTuple

from rpcnet.errors import ConfigError

MAIN = "__main__"
GUARD = '`if __name__ == "__main__":`'


class Script(NamedTuple):
    """The main module of a program. Its path and its arguments need not be valid text."""

    path: bytes
    name: str
    """As given to ``python -m``; otherwise empty."""
    argv: Sequence[bytes]

    def run(self) -> None:
        """Make it the main module of this process, without running what its guard protects."""
        path = os.fsdecode(self.path)
        loader = SourceFileLoader("__mp_main__", path)
        module = module_from_spec(ModuleSpec(self.name or loader.name, loader, origin=path))
        module.__name__, module.__file__ = loader.name, path
        if not self.name:
            module.__spec__ = None
        sys.modules[MAIN] = sys.modules[loader.name] = module
        sys.argv[:] = map(os.fsdecode, self.argv)
        exec(loader.source_to_code(loader.get_data(path), path), vars(module))  # noqa: S102 - the user's own script


def running_script() -> Script | None:
    """Return the script of this program; None in a notebook, in a REPL and with ``python -c``."""
    main = vars(sys.modules[MAIN])
    path = Path(main.get("__file__") or "")
    if not path.is_file() or path.suffix == ".ipynb":
        return None
    name = getattr(main.get("__spec__"), "name", "")
    return Script(os.fsencode(path.absolute()), name, [os.fsencode(each) for each in sys.argv])


def lost_roots(names: Iterable[str]) -> list[str]:
    """Return the directories from which some modules were imported, and to which ``sys.path`` no longer leads.

    In a notebook it contains the working directory, which may have changed since the import.
    """
    searched = {finder.path for finder in list(sys.path_importer_cache.values()) if isinstance(finder, FileFinder)}
    lost = set(map(os.path.realpath, searched)) - {os.path.realpath(str(entry)) for entry in sys.path}
    roots: list[str] = []
    for name in names:
        spec = getattr(sys.modules.get(name.partition(":")[0]), "__spec__", None)
        if spec is not None and spec.has_location:
            depth = spec.name.count(".") + (spec.submodule_search_locations is not None)
            roots += map(os.path.realpath, Path(spec.origin).parents[depth : depth + 1])
    return [root for root in dict.fromkeys(roots) if root in lost]


def name_of_class(cls: type) -> str:
    """Return ``"module:attribute"`` for a class.

    Raises:
        ConfigError: a worker process could not import it.
    """
    module, name = sys.modules.get(cls.__module__), cls.__qualname__
    is_main = module is sys.modules[MAIN]
    if is_main and running_script() is None:
        raise ConfigError(
            f"{name} is defined in a notebook cell, a REPL or `python -c`, where worker processes cannot import it: "
            f"put it in a file, as with `%%writefile jobs.py`, and use `from jobs import {name.partition('.')[0]}`"
        )
    if reduce(lambda found, part: getattr(found, part, None), name.split("."), module) is None:
        raise ConfigError(f"worker processes cannot import {name}: define it at the top level of a module or a script")
    return f"{MAIN if is_main else cls.__module__}:{name}"
