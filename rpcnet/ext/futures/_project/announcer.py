"""In a worker: tells the mirror which files the Python code of a task is about to change.

The *mirror* keeps the files from ``mirror=`` equal between the user's program (the *script*) and its hosts. A host
either has its own copy of them, under a directory called the *tree*, or works *in place*, on the script's own files.
``watch.py`` wraps ``open`` and the functions of ``os``, and runs the hooks of this file before them. The hooks note:

* *Births*: the files and directories that a task creates. The mirror holds them back while the task runs, because they
  may be scratch files; see ``_hosts/mirror/births.py``.
* In a tree: the files that a task has begun to write, or has removed. If the task fails and gets a second run on
  another host, that run must not see half-written outputs, and still needs its inputs.
* In place: the files that a task has written, so that the mirror can tell them from the changes of the script.
* The files to which a task appends. If two hosts append equal text to their copies, the script only gets it once.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Any

from rpcnet._hosts.mirror import system
from rpcnet._hosts.mirror.marks import Marker
from rpcnet._hosts.mirror.stamps import Stamp, let_rename_show
from rpcnet._hosts.project import Project, is_within, parents_of

from . import outdated

_MAX_FILES = 500_000
"""The most paths in each set of this file. A mirror cannot have more files."""
_MAX_OUTPUTS = 10_000
"""The most files that :meth:`Announcer.take_outputs` reports at a time."""
begun_files: set[str] = set()
"""The files that the current task has created or truncated. Files that it only appends to are excluded, because they
may contain the output of other tasks."""
removed_inputs: set[str] = set()
"""The files that the current task has deleted or renamed, except for its own temporary files."""
_born: set[str] = set()
"""The files and directories that the current task has created."""


def begin_task() -> None:
    """Forget the files of the last task. Raise ``OSError`` if the next task could read an outdated file."""
    begun_files.clear()
    removed_inputs.clear()
    _born.clear()
    if outdated.copies:
        outdated.check_open_files()


class Announcer:
    """The hooks of one worker process.

    Each hook takes the arguments of the function that it precedes. For a call with other arguments, it may raise
    ``TypeError``, which ``watch.py`` ignores.

    Args:
        marker: writes the notes into files that the mirror reads.
        project: says which paths are mirrored.
        tree: the directory of the tree; empty if the host works in place.
    """

    def __init__(self, marker: Marker, project: Project, tree: str) -> None:
        self._marker = marker
        self._project = project
        self._tree = tree
        self._outputs: set[str] = set()
        """In place: the files that tasks have written since :meth:`take_outputs`."""
        self._appended: set[str] = set()
        """The files that tasks have opened for appending since :meth:`take_appended`."""
        self._begun = begun_files if tree else self._outputs
        """The set to which the hooks add each file that a task creates or truncates."""
        self.hooks_of_os: dict[str, Callable[..., None]] = {
            "open": self._before_os_open,
            "mkdir": self._before_mkdir,
            "link": self._before_link,
            "symlink": self._before_link,
            "remove": self._before_remove,
            "unlink": self._before_remove,
            "rename": self._before_rename,
            "replace": self._before_rename,
        }

    def take_outputs(self) -> dict[str, str]:
        """Return the files that were written in place since the last call, with their stamps (file status)."""
        stamps: dict[str, str] = {}
        while self._outputs:
            path = self._outputs.pop()
            with contextlib.suppress(OSError, ValueError):
                if len(stamps) < _MAX_OUTPUTS and (stamp := Stamp.of(os.lstat(path))).is_file:
                    stamps[path] = str(stamp)
        return stamps

    def left_open(self) -> list[str]:
        """In place: return the mirrored files that this process has open for writing."""
        if self._tree:
            return []  # The marker tells the host's agent about these files.
        names = map(self._project.without_alias, system.files_open_for_writing("self"))
        return [name for name in names if is_within(name, self._project.mirrored)]

    def take_appended(self) -> list[str]:
        """Return the script's paths of the files that were opened for appending since the last call."""
        paths = self._appended
        self._appended = set()
        return [path.removeprefix(self._tree) for path in list(paths)]

    def before_open(self, file: Any, mode: str = "r", *_: object, **__: object) -> None:
        """The hook of the built-in ``open``."""
        is_for_writing = bool(mode.strip("rbt"))  # The mode has one of "w", "a", "x" and "+".
        if is_for_writing and (path := self._path_of(file)):
            self._note_birth(path)
            if "w" in mode or "x" in mode:
                self._note(self._begun, path)
            elif "a" in mode:
                self._note(self._appended, path)

    def _before_os_open(self, path: Any, flags: int, *_: object, dir_fd: int | None = None, **__: object) -> None:
        if flags & (os.O_WRONLY | os.O_RDWR) and (path := self._path_of(path, dir_fd)):
            self._note_birth(path)
            if flags & os.O_TRUNC:
                self._note(self._begun, path)
            elif flags & os.O_APPEND:
                self._note(self._appended, path)

    def _before_mkdir(self, path: Any, *_: object, dir_fd: int | None = None, **__: object) -> None:
        if path := self._path_of(path, dir_fd):
            self._note_birth(path)

    def _before_link(self, _: object, dst: Any, *__: object) -> None:
        if path := self._path_of(dst):
            self._note_birth(path)

    def _before_remove(self, path: Any, *, dir_fd: int | None = None) -> None:
        """On a host with a tree, note that a task is about to delete a file."""
        if not (self._tree and (path := self._path_of(path, dir_fd))):
            return
        # Tell the mirror if the task removes a file that it has created itself, so that the script keeps no copy of it.
        # Any file in a directory that the task has created counts, because subprocesses create files without hooks.
        if not _born.isdisjoint((path, *parents_of(path))):
            self._marker.note_discard(path)
        if self._marker.is_input(path):  # The file is older than the running tasks.
            self._note(removed_inputs, path)

    def _before_rename(self, src: Any, dst: Any) -> None:
        self._before_remove(src)
        if path := self._path_of(dst):
            self._note_birth(path)
            self._note(self._begun, path)
            if self._tree:
                let_rename_show(src)  # The mirror recognizes a renamed directory by its times, and delivers it whole.

    def _note_birth(self, path: str) -> None:
        if self._marker.note_birth(path):  # It returns False if the path exists already.
            self._note(_born, path)

    def _note(self, paths: set[str], path: str) -> None:
        if len(paths) < _MAX_FILES:
            paths.add(path)

    def _path_of(self, file: Any, dir_fd: int | None = None) -> str:
        """Return the absolute path of a file argument, or an empty string if the mirror need not know of the file."""
        if not self._marker.is_running or isinstance(file, int):
            return ""
        path = os.fsdecode(file)
        if dir_fd is not None:  # as in shutil.rmtree
            path = os.path.join(os.readlink(f"/proc/self/fd/{dir_fd}"), path)
        path = os.path.abspath(path)
        if not path.startswith(self._tree):  # In place, the tree is "", so every path passes.
            return ""
        # `name` is the file's path on the script's machine, with the symbolic links to project directories resolved.
        name = self._project.without_alias(path.removeprefix(self._tree))
        return self._tree + name if is_within(name, self._project.mirrored) else ""
