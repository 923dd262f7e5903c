"""Notes which files of the project the tasks of a worker use, on a host that does not share the script's directories.

The rules of this file:

* It only leads to warnings. No call changes, and no error of the watch reaches a task.
* It wraps the few functions through which Python reaches files. An audit hook would slow down every ``id()`` and every
  pickle, and would miss ``stat``, with which ``exists`` and ``glob`` find nothing without an error.
* Files are examined when their chunk ends, so a temporary one is not reported.
"""

from __future__ import annotations

import builtins
import enum
import functools
import io
import json
import os
import stat
import sys
import zlib
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from rpcnet._hosts.project import Project, is_within
from rpcnet._services import layout

from . import paths

_CALLS_PER_CHUNK, _USES_PER_CHUNK, _MAX_REPORTED = 4096, 32, 1024
_COMPARED_BYTES, _COMPARED_NAMES = 64 << 10, 10_000
_MACHINERY = frozenset({"importlib", "importlib_metadata", "pkg_resources", "pkgutil"})
"""These list the directories of ``sys.path``."""
_MAX_BEGUN_FILES = 500_000
"""As many as a mirror can have."""
begun_files: set[str] = set()
"""Those that the current task has emptied or created. One to which it appends may have the work of others."""


class Use(enum.Enum):
    """What a task has done with a path."""

    LOOK = "looked for"
    READ = "read"
    LIST = "listed"
    WRITE = "written"


class Access(NamedTuple):
    """One use of a path."""

    use: Use
    name: str
    """What it would mean on the script's machine."""
    path: str
    """What it has meant on the host."""
    is_in_mirror: bool
    found: object = None
    """See :func:`fingerprint`."""


class FileReport(NamedTuple):
    """A part of a chunk's reply."""

    host: str
    accesses: list[Access]
    missing: Access | None
    """The cause of a ``FileNotFoundError``."""


def fingerprint(path: str, use: Use) -> object:
    """Return a short form of what a use finds, in bounded time; None if there is nothing."""
    try:
        status = os.stat(path)
        if use is Use.LIST:
            with os.scandir(path) as entries:
                names = [each.name for each in islice(entries, _COMPARED_NAMES)]
            visible = (name for name in names if name[0] != "." and name != "__pycache__")
            return len(names) == _COMPARED_NAMES or sum(zlib.crc32(os.fsencode(name)) for name in visible)
        if not stat.S_ISREG(status.st_mode):
            return "no file"
        if use is not Use.READ:
            return status.st_size
        with open(path, "rb") as file:
            first = zlib.crc32(file.read(_COMPARED_BYTES))
            file.seek(max(status.st_size - _COMPARED_BYTES, file.tell()))
            return status.st_size, zlib.crc32(file.read(_COMPARED_BYTES), first)
    except (OSError, ValueError):
        return None


class FileWatch:
    """The watch of one worker process."""

    def __init__(self, host: layout.Layout) -> None:
        self._host, self._project, self._directory = host, Project(*host.project), os.getcwd()
        self._mark = host.running and f"{host.running}/{os.getpid()}"
        roots = [root for root in (*self._project.roots, *self._project.aliases) if root != "/"]
        self._foreign_roots = [root for root in roots if root not in host.shared]
        self._prefixes = (host.copy, host.tree or host.copy, *self._foreign_roots)
        self._is_at_home = self._project.directory in host.shared and os.path.samefile(".", self._project.directory)
        self._calls: set[tuple[object, Use]] = set()
        self._accesses: list[Access] = []
        self._reported: set[Access] = set()
        self._written: set[str] = set()
        self._missing: Access | None = None
        self.room = 0
        """How many more calls are looked at."""
        self.is_needed = bool(self._foreign_roots) or not self._is_at_home or not host.homes

    def begin(self) -> None:
        """Begin a chunk. If it never ends, its mark tells the mirror that files may be half written."""
        if self._mark:
            with suppress(OSError):  # a file that is half written then counts as a conflict
                os.close(os.open(self._mark, os.O_CREAT | os.O_WRONLY, 0o600))
        self.room = _CALLS_PER_CHUNK

    def note(self, given: Any, use: Use) -> None:
        """Note a call with a path or a descriptor."""
        if self.room <= 0:
            return
        self.room -= 1
        if type(given) is not int and (key := (os.fspath(given), use)) not in self._calls:
            self._calls.add(key)
            if (access := self._access(os.fsdecode(key[0]), use)) is not None and access not in self._reported:
                self._accesses.append(access)
                self.room *= len(self._accesses) < _USES_PER_CHUNK

    def _access(self, given: str, use: Use) -> Access | None:
        is_relative, host, project = given[:1] != "/", self._host, self._project
        if not (is_relative or given.startswith(self._prefixes)) or given.endswith((".py", ".pyc", ">")):
            return None
        name = path = os.path.abspath(given)
        if host.tree and path.startswith(f"{host.tree}/"):
            name = project.without_alias(path[len(host.tree) :])
            return Access(use, name, path, project.mirrors(name))
        if path.startswith(f"{host.copy}/"):
            name = path[len(host.copy) :]
        elif is_relative and not self._is_at_home and os.getcwd() == self._directory:
            name = os.path.normpath(f"{project.directory}/{given}")
        elif not self._is_of_project(path):
            return None
        return Access(use, project.without_alias(name), path, is_in_mirror=False)

    def _is_of_project(self, path: str) -> bool:
        """Leave out environments, and the caches of libraries for a project that is the home directory."""
        is_inside = any(is_within(path, [root]) and "/." not in path[len(root) :] for root in self._foreign_roots)
        return is_inside and "-packages/" not in f"{path}/" and not path.startswith(f"{sys.prefix}/lib")

    def note_error(self, error: BaseException) -> None:
        """Find the file whose absence has ended the chunk. Some libraries only name it in their message."""
        self.room = 0
        if isinstance(error, FileNotFoundError):
            with suppress(Exception):
                named = (each for each, _ in self._calls if isinstance(each, str) and each in str(error))
                given = os.fsdecode(error.filename or max(named, key=len))
                self._missing = self._access(given, Use.WRITE if (given, Use.WRITE) in self._calls else Use.READ)

    def note_repetition(self) -> None:
        """Tell the mirror which files a failed task has begun, so that they lose against those of its second run."""
        for path in begun_files.copy():
            with suppress(OSError), open(f"{self._host.running}.failed", "a", encoding="ascii") as notes:
                notes.write(json.dumps([path, os.stat(path).st_mtime_ns]) + "\n")

    def end(self) -> FileReport | None:
        """End a chunk, and return what the script has to check."""
        self.room = 0
        accesses, missing, self._accesses, self._missing = self._accesses, self._missing, [], None
        self._calls.clear()
        if self._mark:
            with suppress(OSError):
                os.unlink(self._mark)
        elif not (accesses or missing):
            return None
        return FileReport(self._host.host, self._examined(accesses), missing)

    def _examined(self, accesses: list[Access]) -> list[Access]:
        mirrored = [each for each in accesses if each.is_in_mirror and each.use is not Use.WRITE]
        others = [each for each in accesses if not each.is_in_mirror and len(self._reported) < _MAX_REPORTED]
        self._reported.update(others)
        self._written.update(each.path for each in others if each.use is Use.WRITE)
        chosen = [self._directory] if self._host.has_chosen_directory and not self._host.tree else []
        return mirrored + [
            each._replace(found=fingerprint(each.path, each.use))
            for each in others
            if not (is_within(each.path, chosen) if each.use is Use.WRITE else each.path in self._written)
        ]


def watch_files() -> FileWatch | None:
    """Prepare a worker process for its host, and return its watch if it needs one."""
    if layout.current is None:
        return None
    paths.use_mirror()
    watch = FileWatch(layout.current)
    if watch.is_needed:
        _wrap_functions(watch)
    return watch if watch.is_needed or layout.current.running else None


_Describe = Callable[..., tuple[Any, Use]]
"""Takes the arguments of a call. It raises for those that are of no interest, such as ``dir_fd``."""


def _wrap_functions(watch: FileWatch) -> None:
    def opened(file: Any, mode: str = "r", *_: object, **__: object) -> tuple[Any, Use]:
        if (
            paths.tree
            and ("w" in mode or "x" in mode)
            and type(file) is not int
            and len(begun_files) < _MAX_BEGUN_FILES
        ):
            begun_files.add(os.path.abspath(os.fsdecode(file)))
        return file, Use.WRITE if mode.strip("rbt") else Use.READ

    of_os: dict[str, _Describe] = {
        "open": lambda path, flags, *_: (path, Use.WRITE if flags & (os.O_WRONLY | os.O_RDWR) else Use.READ),
        "stat": lambda path, follow_symlinks=True: (path, Use.LOOK),  # noqa: ARG005 - pathlib passes it
        **dict.fromkeys(("listdir", "scandir"), lambda path=".": (path, Use.LIST)),
        **dict.fromkeys(("rename", "replace"), lambda _, target: (target, Use.WRITE)),
    }
    open.__module__ = "_io"  # as since Python 3.12; pickle still finds the original there, which modules may hold
    vars(builtins)["open"] = vars(io)["open"] = _Watched(io, "open", opened, watch)
    vars(os).update({name: _Watched(os, name, describe, watch) for name, describe in of_os.items()})
    if sys.version_info >= (3, 13):  # its `glob` has taken the functions of `os` at its import
        glob = _Watched(Path, "glob", _globbed, watch)
        setattr(Path, "glob", functools.wraps(Path.glob)(lambda *args, **kwargs: glob(*args, **kwargs)))  # noqa: B010, PLW0108 - a method


def _globbed(path: Path, pattern: object, **_: object) -> tuple[Any, Use]:
    return path / os.path.dirname(str(pattern).partition("*")[0]), Use.LIST


class _Watched:
    """Stands in for a built-in function: it is no method in a class, is in ``os.supports_fd``, and pickles by name."""

    def __init__(self, owner: Any, name: str, describe: _Describe, watch: FileWatch) -> None:
        self._function, self._name, self._describe, self._watch = getattr(owner, name), name, describe, watch
        functools.update_wrapper(self, self._function)
        self.__module__, self._begins_files = owner.__name__, owner is io and bool(paths.tree)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if self._watch.room > 0 or self._begins_files:
            try:
                if sys._getframe(1).f_globals["__name__"].partition(".")[0] not in _MACHINERY:  # noqa: SLF001 - documented
                    self._watch.note(*self._describe(*args, **kwargs))
            except (TypeError, ValueError, LookupError, AttributeError, OSError):
                pass
        return self._function(*args, **kwargs)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._function

    def __hash__(self) -> int:
        return hash(self._function)

    def __reduce__(self) -> str:
        return self._name
