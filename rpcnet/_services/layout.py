"""Where a worker process on a remote host finds the program's code and files.

With ``hosts=``, a script runs its workers on other machines, the *hosts*. A host runs a temporary *copy* of the code,
so that later edits do not reach it. But modules often find their data files through ``__file__``, and the copy has no
data files. The host may have the whole project as well: on a shared disk, or in a *mirror* that rpcnet keeps in sync.
That directory is the *home* of the copied code.

So a worker process pretends to run in the home: ``sys.path`` and ``__file__`` lead there. But it reads the source of
each module from the copy. For example, with a shared disk::

    shop.prices.__file__       /home/ada/project/shop/prices.py           beside its data files
    the source is read from    <copy>/home/ada/project/shop/prices.py

A :class:`Layout` describes these directories, and :func:`install` adds the import hook that follows it. If the host has
no home for some code, that code simply runs from the copy.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable, Sequence
from importlib import machinery
from importlib.util import spec_from_file_location
from types import CodeType, ModuleType
from typing import Any, NamedTuple

_LOADERS: list[Any] = [
    (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
]
"""The loaders that Python's own ``FileFinder`` uses, each with its file suffixes."""
INSTALL = "name a package that a host lacks in install=[...], and the file of a module of your own in include=[...]"
"""The advice for a ``ModuleNotFoundError`` on a host."""


class Layout(NamedTuple):
    """The directories of one host.

    The import hook only uses ``copy`` and ``homes``. The other fields are for the executor, which translates the paths
    in tasks and watches the files that tasks use.
    """

    host: str
    """The name of the host."""
    copy: str
    """The directory that contains the temporary copy."""
    homes: Sequence[Sequence[str]]
    """Pairs of ``(directory in the copy, its home)``. The first pair that fits a path applies."""
    project: Sequence[Any]
    """Which directories form the script's project, and which are mirrored: the fields of a ``Project``, in order."""
    shared: Sequence[str]
    """The directories of the script's machine that this host sees under the same path, as on a shared disk."""
    tree: str
    """The directory that contains the mirror; empty without a mirror."""
    running: str
    """The directory in which a worker process leaves a marker while it runs tasks; empty without ``mirror=``."""
    has_chosen_directory: bool
    """Whether the script has chosen a working directory for this host."""

    def at_home(self, path: str) -> str:
        """Translate a path in the copy to the same path in its home. A path without a home is returned unchanged."""
        return _moved(path, self.homes) or path

    def in_copy(self, path: str) -> str:
        """Translate a path in a home to the same path in the copy; empty if the path is in no home."""
        return _moved(path, [(home, copied) for copied, home in self.homes])


current: Layout | None = None
"""The layout of this process if it is a worker process on a host; otherwise None."""


def install(text: str) -> None:
    """Set the layout of this process, given as JSON, and make imports follow it."""
    global current  # noqa: PLW0603 - it describes the process, like sys.path
    layout = Layout(*json.loads(text))
    current = layout

    def finder(entry: str) -> _Finder:
        """Return the finder for an entry of ``sys.path``, or of the ``__path__`` of a package."""
        copied = layout.in_copy(os.path.abspath(entry))
        if os.path.isdir(copied):  # The entry is in a home, and has a copy.
            return _Finder(entry, copied, layout)
        if entry.startswith(layout.copy) and os.path.isdir(entry):  # The entry is in the copy itself.
            return _Finder(entry, entry, layout)
        raise ImportError(entry)  # This makes Python try the next path hook.

    if layout.homes:  # Without homes, all code runs from the copy, and Python's own import is enough.
        sys.path_hooks.insert(0, finder)
        sys.path_importer_cache.clear()  # Python would otherwise keep using the finders that it already has.


def source_of(path: str) -> str:
    """Return the file from which a module was really loaded, given its ``__file__``: the copy, if there is one."""
    if current is None:
        return path
    copied = current.in_copy(path)
    return copied if os.path.isfile(copied) else path


def _moved(path: str, pairs: Iterable[Sequence[str]]) -> str:
    """Move a path from one directory to another, given pairs of ``(old directory, new directory)``.

    The first pair whose old directory contains the path applies. The result is empty if there is no such pair.
    """
    for old, new in pairs:
        if f"{path}/".startswith(f"{old}/"):
            return new + path[len(old) :]
    return ""


def in_file(code: CodeType, path: str) -> CodeType:
    """Return a code object with ``path`` as its file name, which tracebacks show. Nested code is renamed too."""
    constants = tuple(in_file(value, path) if isinstance(value, CodeType) else value for value in code.co_consts)
    return code.replace(co_filename=path, co_consts=constants)


class _Finder(machinery.FileFinder):
    """Finds the modules of the directory ``path``, but looks in its ``copy`` first."""

    def __init__(self, path: str, copy: str, layout: Layout) -> None:
        super().__init__(path, *_LOADERS)
        self._copy = machinery.FileFinder(copy, *_LOADERS)
        self._layout = layout

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> machinery.ModuleSpec | None:
        spec = self._copy.find_spec(fullname, target)
        if spec is None or spec.loader is None:
            # The copy has no such module, or only a directory without `__init__.py`. The home may have more.
            return super().find_spec(fullname, target) or spec
        if not isinstance(spec.loader, machinery.SourceFileLoader):
            return spec  # An extension module or a .pyc file is simply loaded from the copy.
        # A source file gets the path in its home as `__file__`, but its loader reads from the copy.
        path = self._layout.at_home(spec.loader.path)
        return spec_from_file_location(fullname, path, loader=_Loader(fullname, path, spec.loader))


class _Loader(machinery.SourceFileLoader):
    """Loads the code of a module through ``copy``, the loader of its copy. Data files come from beside ``path``."""

    def __init__(self, name: str, path: str, copy: machinery.SourceFileLoader) -> None:
        super().__init__(name, path)
        self._copy = copy

    def get_code(self, fullname: str) -> CodeType | None:
        code = self._copy.get_code(fullname)
        return None if code is None else in_file(code, self.path)

    def get_source(self, fullname: str) -> str | None:
        return self._copy.get_source(fullname)
