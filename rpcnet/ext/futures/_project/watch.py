"""In a worker: notes which files the tasks use, if the host does not share the directories of the user's program.

On another machine, a task may miss a file of that program (the *script*), or write a file that never comes back. The
worker reports the accesses of each *chunk* (the tasks of one call), and the script decides on warnings (``strays.py``).
The *mirror* is the set of files from ``mirror=``. A host keeps its copy of them under a directory called the *tree*.
The *project* is the script's own directories.

This file wraps the few functions through which Python reaches files, such as ``open`` and ``os.stat``.

For example, a task calls ``open("data.csv")``. The wrapper of ``open`` calls :meth:`FileWatch.note`, which works out
the path that the script would have used, and records an ``Access``. When the chunk ends, :meth:`FileWatch.end` adds a
fingerprint of the host's file, which the script then compares with its own file.

The rules of this file:

* Watching changes no call of a task, and its own errors never reach a task.
* It only leads to warnings, because a host may have data of its own. There are two exceptions. A task that has not
  found a mirrored file under the script's absolute path fails when it returns (``misses``). And the script fails a task
  that has listed a directory which only the script has, because ``glob`` and ``os.walk`` silently find nothing there.
* Files are examined only when their chunk ends, so that a temporary file is not reported.
* With a mirror, the same wrappers also run the hooks of ``announcer.py``, which tell the mirror what a task changes.
  Those hooks are needed even on a host that needs no watching.
"""

from __future__ import annotations

import builtins
import functools
import io
import os
import re
import sys
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from rpcnet._hosts.mirror.marks import Marker
from rpcnet._hosts.project import Project, is_within
from rpcnet._services import layout

from . import outdated, paths
from .accesses import Access, Area, FileReport, Use, fingerprint, identity
from .announcer import Announcer, begun_files, removed_inputs

_CALLS_PER_CHUNK = 4096
"""After this many calls of the wrapped functions, watching pauses for the rest of the chunk."""
_ACCESSES_PER_CHUNK = 32
"""It also pauses after this many new accesses in the project."""
_MAX_REPORTED = 1024
"""About how many accesses outside the mirror a process reports in its life."""
_MAX_OUTSIDE = 64
"""The paths outside the project that a process reports for each kind of use."""
_MAX_ABSENT = 1024
"""The most missing directories that a chunk reports."""
_SYSTEM = re.compile(r"^/(dev|etc|lib\w*|nix|opt|proc|run|snap|sys|usr|Library|System)(/|$)|/\.|/s?bin/|-packages")
"""Paths of the system, and the programs, settings and caches of libraries. These differ between any two machines."""
_MACHINERY = frozenset({"importlib", "importlib_metadata", "pkg_resources", "pkgutil"})
"""The packages whose calls are ignored, because they list the directories of ``sys.path``."""
_LISTING = frozenset({"scandir", "glob"})
"""The functions behind the listings that hide a missing directory. ``os.listdir`` raises an error itself."""
misses: list[str] = []
"""The error for the current task if it has missed a mirrored file. Raising it earlier would not help, because functions
such as ``glob`` and ``exists`` would swallow it."""


class FileWatch:
    """Records the accesses of one worker process. ``host`` describes the directories of its host.

    For each chunk:

    1. :meth:`begin` gives ``room`` a budget of calls, if the host needs watching.
    2. The wrappers call :meth:`note` while ``room`` is above 0. Each call uses up one. Too many new accesses in the
       project set ``room`` to 0 early, which pauses watching for the rest of the chunk.
    3. If a task raises, the worker calls :meth:`note_error`, and :meth:`note_repetition` if the task will run again.
    4. :meth:`end` examines the files and returns the report.

    ``_reported``, ``_written`` and ``_outside`` last for the life of the process. The other records last for one chunk.
    """

    def __init__(self, host: layout.Layout) -> None:
        self._host = host
        self._project = Project(*host.project)
        self._directory = os.getcwd()
        # `host.running` is the directory for the markers, and is empty without a mirror.
        self._marker = Marker(host.running, host.tree) if host.running else None
        """With a mirror: marks running chunks in a file, which tells the mirror when files may be incomplete."""
        self.announcer = None if self._marker is None else Announcer(self._marker, self._project, host.tree)
        self._may_have_cut_files = False
        """Whether the current chunk has ended with an error that may have cut a write short."""
        # `aliases` are symbolic links to the project's directories, and `host.shared` has the directories that this
        # host sees under the same path as the script, as on a shared disk.
        roots = [root for root in (*self._project.roots, *self._project.aliases) if root != "/"]
        self._foreign_roots = [root for root in roots if root not in host.shared]
        """The directories of the project that this host does not share with the script."""
        self._ignored = (*roots, sys.prefix, sys.base_prefix)
        """Paths below these directories are never reported as being outside the project."""
        project_directory = self._project.directory
        self._starts_in_project = project_directory in host.shared and os.path.samefile(".", project_directory)
        """Whether the working directory is the script's own project directory."""
        self._has_stand_in = not (host.tree or host.has_chosen_directory or os.path.isdir(project_directory))
        """Whether the host lacks the project directory, so that the worker has started in some other directory."""
        self._absent: set[Access] = set()
        """The missing directories that the current chunk has tried to list."""
        self._calls: set[tuple[object, Use]] = set()
        """The paths and uses that the current chunk has passed to the wrapped functions."""
        self._accesses: list[Access] = []
        """The new accesses of the current chunk."""
        self._reported: set[Access] = set()
        """The accesses that earlier chunks have reported, and that are not reported again."""
        self._written: set[str] = set()
        """The paths that this worker has written. Reading them later is not reported."""
        self._outside: defaultdict[Use, set[str]] = defaultdict(set)
        """The paths outside the project that were recorded, for each kind of use."""
        self._uses = 0
        """How many new accesses in the project the current chunk has made."""
        self._missing: Access | None = None
        """The access that has ended the current chunk with ``FileNotFoundError``."""
        self.room = 0
        """How many more calls of the current chunk are looked at. It is 0 between chunks, and while watching pauses."""
        # A host runs a temporary copy of the code. `host.homes` pairs that copy with the directories that also have the
        # data files, on a shared disk or in the mirror. Without such directories, `__file__` points into the copy, so
        # a task that looks for data beside its `__file__` may miss that data.
        self.is_needed = bool(self._foreign_roots) or not self._starts_in_project or not host.homes
        """Whether a path may mean another file on this host than on the script's machine."""

    def begin(self) -> None:
        """Begin a chunk. If the chunk never ends, its marker tells the mirror that files may be half written."""
        if self._marker is not None:
            outdated.set_copies(self._marker.outdated())
            self._marker.begin()
        self._may_have_cut_files = False
        self._uses = 0
        self._absent.clear()  # Between chunks, rpcnet itself searches the directories of `sys.path`.
        misses.clear()
        if self.is_needed:
            self.room = _CALLS_PER_CHUNK

    def note(self, given: Any, use: Use) -> None:
        """Note a call of a wrapped function. ``given`` is its path or descriptor, exactly as the task has passed it."""
        if self.room <= 0:
            return
        self.room -= 1
        if type(given) is int:
            return  # It is a descriptor.
        path = os.fspath(given)
        if (path, use) in self._calls:
            return
        self._calls.add((path, use))
        access = self._access(os.fsdecode(path), use)
        if access is None:
            return
        if not misses and self._is_miss(access):
            misses.append(f"the task has not found {access.path!r} on {self._host.host}; {paths.USE_THE_COPY}")
        if access not in self._reported:
            self._add(access)

    def note_listing(self, given: Any) -> None:
        """Note if the host lacks a directory that a task lists. Unlike :meth:`note`, this never pauses."""
        if type(given) is int or len(self._absent) >= _MAX_ABSENT:
            return
        path = os.fsdecode(given) or "."
        is_stand_in = self._has_stand_in and os.path.normpath(path) == "." and os.getcwd() == self._directory
        if is_stand_in or not os.access(path, os.F_OK):
            access = self._access(path, Use.LIST)
            # A mirrored directory is only missing under the script's path, which `misses` reports.
            if access is not None and access.area is Area.PROJECT and not self._project.mirrors(access.name):
                self._absent.add(access)

    def _is_miss(self, access: Access) -> bool:
        """Return whether a task has used the script's path of a mirrored file, which only the tree has."""
        tree = self._host.tree
        if not tree or access.use is Use.WRITE or not self._is_in_unshared_project(access.path):
            return False
        # `os.access` is not wrapped, so these calls are not noted themselves.
        is_only_in_tree = os.access(tree + access.name, os.F_OK) and not os.access(access.path, os.F_OK)
        return is_only_in_tree and self._project.mirrors(access.name)

    def _add(self, access: Access) -> None:
        """Record a new access, within the limits for its area."""
        if access.area is not Area.OUTSIDE:
            self._accesses.append(access)
            self._uses += 1
            if self._uses >= _ACCESSES_PER_CHUNK:
                self.room = 0
        elif len(known := self._outside[access.use]) < _MAX_OUTSIDE:
            known.add(access.name)
            self._accesses.append(access)

    def _access(self, given: str, use: Use) -> Access | None:
        """Classify the use of a path as the task has spelled it. Return None if it is of no interest.

        An ``Access`` has two paths: ``path`` is the file on this host, and ``name`` is the path that the task would
        have used on the script's machine. For a path of interest, the first matching row applies::

            the path is                                      name                          area
            in the tree, but not mirrored                    without the tree's prefix     PROJECT
            in the host's copy of the code                   without the copy's prefix     PROJECT
            relative, and the worker started elsewhere       below the project directory   PROJECT
            in a project directory that is not shared        the path itself               PROJECT
            anywhere else                                    the path itself               OUTSIDE
        """
        is_relative = given[:1] != "/"
        host = self._host
        project = self._project
        if given.endswith((".py", ".pyc", ">")):
            return None  # It is code, or a name such as "<string>".
        name = path = os.path.abspath(given)
        area = Area.PROJECT
        if host.tree and path.startswith(f"{host.tree}/"):  # The host's copy of the mirrored files.
            name = project.without_alias(path[len(host.tree) :])
            if project.mirrors(name):
                return None  # The mirror takes care of this file.
        elif path.startswith(f"{host.copy}/"):  # The host's copy of the program's code.
            name = path[len(host.copy) :]
        elif is_relative and not self._starts_in_project and os.getcwd() == self._directory:
            # In the script, a relative path would start in the project's directory.
            name = os.path.normpath(f"{project.directory}/{given}")
        elif not self._is_in_unshared_project(path):
            # The path means the same on both machines, and is outside the project.
            if _SYSTEM.search(path) or is_within(path, self._ignored):
                return None
            area = Area.OUTSIDE
        return Access(use, project.without_alias(name), path, area)

    def _is_in_unshared_project(self, path: str) -> bool:
        """Return whether a path is in a directory of the project that this host does not share.

        Virtual environments do not count. Nor do hidden directories: the project may be the home directory, where
        libraries keep their caches.
        """
        is_inside = any(is_within(path, [root]) and "/." not in path[len(root) :] for root in self._foreign_roots)
        return is_inside and "-packages/" not in f"{path}/" and not path.startswith(f"{sys.prefix}/lib")

    def note_error(self, error: BaseException) -> None:
        """Find the file whose absence has ended the chunk. Some libraries only name it in their message."""
        self.room = 0
        self._may_have_cut_files = self._marker is not None and self._marker.may_have_cut_files(error)
        if isinstance(error, FileNotFoundError):
            with suppress(Exception):
                # Without a `filename`, take the longest path that the chunk has used and that the message mentions.
                named = (path for path, _ in self._calls if isinstance(path, str) and path in str(error))
                missing_path = os.fsdecode(error.filename or max(named, key=len))
                is_read = (missing_path, Use.WRITE) not in self._calls
                self._missing = self._access(missing_path, Use.READ if is_read else Use.WRITE)

    def note_repetition(self) -> None:
        """Tell the mirror which files a failed task has begun or removed, before it runs again on another host.

        The hooks of ``announcer.py`` collect these files of the current task in two global sets.
        """
        if self._marker is not None and (begun_files or removed_inputs):
            self._marker.note_repetition(begun_files.copy(), removed_inputs.copy())

    def end(self) -> FileReport | None:
        """End a chunk, and return what the script has to check."""
        self.room = 0
        accesses = self._accesses
        missing = self._missing
        self._accesses = []
        self._missing = None
        self._calls.clear()
        absent = list(self._absent)
        if self._marker is None or self.announcer is None:  # Either both are None, or neither.
            report = FileReport(self._host.host, self._examined(accesses), missing, absent=absent)
            return report if accesses or missing or absent else None
        outdated.set_copies({})
        # A host that works on the script's own files reports the mirrored files that the chunk has written.
        outputs = self.announcer.take_outputs()
        left_open = self.announcer.left_open()
        appended = self.announcer.take_appended()
        self._marker.note_open_files()
        self._marker.end(has_raised=self._may_have_cut_files)
        return FileReport(self._host.host, self._examined(accesses), missing, outputs, left_open, appended, absent)

    def _examined(self, accesses: list[Access]) -> list[Access]:
        """Return the accesses to report, each with a fingerprint of its file's present state."""
        if len(self._reported) >= _MAX_REPORTED:
            return []
        self._reported.update(accesses)
        self._written.update(access.path for access in accesses if access.use is Use.WRITE)
        # The working directory, if the user has chosen it for this host, and the host has no copy of the mirror.
        chosen = [self._directory] if self._host.has_chosen_directory and not self._host.tree else []

        def is_intended(access: Access) -> bool:
            if access.use is Use.WRITE:
                return is_within(access.path, chosen)  # The user has chosen this working directory for the output.
            return access.path in self._written  # The task reads what this worker has written.

        return [access._replace(found=_found(access)) for access in accesses if not is_intended(access)]


def _found(access: Access) -> object:
    """Return what the script needs to compare the file of an access with its own file."""
    # For an output outside the project, the question is whether the script sees the very same file, as on a network
    # file system. `identity` has the inodes for that. Otherwise a summary of what the task has found is compared.
    is_output = access.area is Area.OUTSIDE and access.use is Use.WRITE
    return identity(access.path) if is_output else fingerprint(access.path, access.use)


def watch_files() -> FileWatch | None:
    """Prepare a worker process for its host, and return its watch if it needs one."""
    if layout.current is None:
        return None
    paths.use_mirror()  # With a mirror, the script's paths in tasks are translated to this host's copies from now on.
    watch = FileWatch(layout.current)
    if not watch.is_needed and watch.announcer is None:
        return None
    _wrap_functions(watch)
    return watch


_Describe = Callable[..., tuple[Any, Use]]
"""Takes the arguments of a call, and returns its path and its use. It raises ``TypeError`` for calls that are of no
interest, such as those with ``dir_fd``."""


def _wrap_functions(watch: FileWatch) -> None:
    """Replace ``open`` and the functions of ``os`` in this process with wrappers that inform ``watch``.

    An audit hook is no alternative. It would slow down every ``id()`` and every pickle. It would also miss ``stat``,
    through which ``exists`` and ``glob`` find nothing without raising an error.
    """

    def opened(file: Any, mode: str = "r", *_: object, **__: object) -> tuple[Any, Use]:
        return file, Use.WRITE if mode.strip("rbt") else Use.READ  # Any other letter is "w", "a", "x" or "+".

    of_os: dict[str, _Describe] = {
        "open": lambda path, flags, *_: (path, Use.WRITE if flags & (os.O_WRONLY | os.O_RDWR) else Use.READ),
        "stat": lambda path, follow_symlinks=True: (path, Use.LOOK),  # noqa: ARG005 - pathlib passes it
        **dict.fromkeys(("listdir", "scandir"), lambda path=".": (path, Use.LIST)),
        **dict.fromkeys(("rename", "replace"), lambda _, target: (target, Use.WRITE)),
    }
    # Modules may still hold the original `open`, and pickle must be able to find it by name. It stays in `_io`, which
    # is its `__module__`.
    before_open = None if watch.announcer is None else watch.announcer.before_open
    hooks = {} if watch.announcer is None else watch.announcer.hooks_of_os
    vars(builtins)["open"] = vars(io)["open"] = _Watched(io, "open", opened, watch, before_open)
    # If the host needs no watching, only the functions for which the mirror has a hook are wrapped.
    for name in {*hooks, *of_os} if watch.is_needed else hooks:
        vars(os)[name] = _Watched(os, name, of_os.get(name), watch, hooks.get(name))
    if watch.is_needed:
        # `Path.glob` saves the original functions of `os` at import, and so bypasses the wrappers.
        glob = _Watched(Path, "glob", _globbed, watch)
        setattr(Path, "glob", functools.wraps(Path.glob)(lambda *args, **kwargs: glob(*args, **kwargs)))  # noqa: B010, PLW0108 - a method


def _globbed(path: Path, pattern: object, **_: object) -> tuple[Any, Use]:
    """Describe ``Path.glob`` as a listing of the directory before the first wildcard."""
    return path / os.path.dirname(re.split(r"[*?[]", str(pattern))[0]), Use.LIST


class _Watched:
    """Wraps a built-in function, and informs the watch before each call.

    A plain function would differ from the original in three ways. It would become a method when it is stored in a
    class, would not be found in sets such as ``os.supports_fd``, and could not be pickled under the original's name.

    Args:
        owner: the module or class that has the function, under ``name``.
        describe: finds the path and the use in the arguments of a call; None if calls are not watched.
        hook: a hook of the announcer, which gets the same arguments before each call.
    """

    def __init__(
        self,
        owner: Any,
        name: str,
        describe: _Describe | None,
        watch: FileWatch,
        hook: Callable[..., None] | None = None,
    ) -> None:
        self._function = getattr(owner, name)
        self._name = name
        self._describe = describe
        self._watch = watch
        self._hook = hook
        functools.update_wrapper(self, self._function)
        self.__module__ = owner.__name__

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            if self._hook is not None:
                self._hook(*args, **kwargs)
            if (self._watch.room > 0 or self._name in _LISTING) and self._describe is not None:
                caller = sys._getframe(1).f_globals["__name__"]  # noqa: SLF001 - documented
                if caller.partition(".")[0] not in _MACHINERY:
                    path, use = self._describe(*args, **kwargs)
                    self._watch.note(path, use)
                    if self._name in _LISTING:
                        self._watch.note_listing(path)
        except TypeError, ValueError, LookupError, AttributeError, OSError:
            pass  # Watching must never fail a call. If the arguments are wrong, the real function raises.
        return self._function(*args, **kwargs)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._function

    def __hash__(self) -> int:
        return hash(self._function)

    def __reduce__(self) -> str:
        return self._name
