"""The directory ``.rpcnet-kept-*`` on the script's machine, where the mirror puts versions of files *aside*.

The *script* is the user's program. The mirror copies files between its machine and the *hosts* that run its tasks. A
*name* is the path of a file on the script's machine.

If two versions of a file compete for one name, the loser must not be lost. It cannot stay beside the winner either,
because the program's next stage would take it for an input. So it goes into one of these subdirectories:

* ``from-HOST``: versions of a host that have lost a conflict, or that the host still had when it reconnected after a
  lost connection. The tasks that wrote those have failed, or have run again elsewhere;
* ``replaced`` and ``deleted``: versions of the script that a task has replaced or deleted;
* ``pending``: versions of the script that a task has just replaced or deleted. They wait here until ``ledger.py``
  discards them, or moves them to ``replaced`` or ``deleted``.

The names of all files in these subdirectories end with ``~``, so that a pattern like ``**/*.csv`` does not find them.

The directory is in the script's working directory. It is in the mirrored directory that contains the file instead, if
the working directory is read-only, or if a large file would have to be copied to another disk.
"""

from __future__ import annotations

import contextlib
import glob
import itertools
import os
import tempfile
import threading
import time
from urllib.parse import quote

from rpcnet._hosts.project import RESERVED, Project, is_within

_PENDING = "pending"
_MAX_COPIED_BYTES = 64 << 20
"""A larger file is put aside on its own disk, because copying it to another disk would take long."""
_NAME_LENGTH = 200
"""How many characters of a name are kept in the file name of a pending version."""
_MAX_NAME_BYTES = 255


class Aside:
    """Chooses the paths for one executor. Any thread may use it. Its directories are created when they are needed."""

    def __init__(self, project: Project) -> None:
        self._project = project
        self._root = os.path.commonpath(project.roots)
        """The directory above all of the project. A file that is put aside keeps its path relative to this root."""
        self._lock = threading.Lock()
        self._directories: dict[str, str] = {}
        """The directories ``.rpcnet-kept-*`` of this executor, by their parent directory."""
        self._serials = itertools.count(1)

    def path_for(self, name: str, host: str, *, is_directory: bool) -> str:
        """Return a free path for the version of a host. The path is not reserved, so create it exclusively."""
        kept_name = name if is_directory else _backup_name(name)
        # `_directory_for` takes a size to avoid copying a large file between two disks. A host's version arrives over
        # the network, so there is no such copy to avoid, and the size is given as 0.
        return self._free_path(self._directory_for(name, 0), quote(f"from-{host}", "@#"), kept_name)

    def pending_path(self, name: str, size: int) -> str:
        """Return a free path for a pending version of the script's file with this name and size."""
        directory = f"{self._directory_for(name, size)}/{_PENDING}"
        with contextlib.suppress(FileExistsError):
            os.mkdir(directory)
        # All pending versions are in one directory, so `data/a.csv` becomes `7+data+a.csv~`.
        flat = quote(os.fsencode(name.removeprefix(self._root)), safe="/").replace("/", "+")
        return f"{directory}/{next(self._serials)}{flat[-_NAME_LENGTH:]}~"

    def keep(self, pending: str, name: str, label: str) -> str:
        """Move a pending version into a subdirectory such as ``replaced``, and return its path."""
        with self._lock, contextlib.suppress(OSError):  # On a full disk, it stays where it is.
            path = self._free_path(directory_of(pending), label, _backup_name(name))
            os.rename(pending, path)
            return path
        return pending

    def pending_of_others(self) -> list[str]:
        """Return the directories in which other executors have pending versions.

        This searches the working directory and the directories that ``mirror=`` lists, but not beside a listed file.
        """
        # `mirrored` has the outermost paths of `mirror=`. `followed` has the symbolic links that `mirror=` lists, which
        # may be inside those paths.
        places = {self._project.directory, *self._project.mirrored, *self._project.followed}
        paths = [path for place in places for path in glob.glob(f"{glob.escape(place)}/{RESERVED}kept-*/{_PENDING}/*")]
        of_others = set(map(directory_of, paths)).difference(self._directories.values())
        return [f"{directory}/{_PENDING}" for directory in of_others]

    def tidy(self) -> None:
        """Remove the directories if they are empty."""
        with self._lock:
            for directory in self._directories.values():
                with contextlib.suppress(OSError):
                    os.rmdir(f"{directory}/{_PENDING}")
                    os.rmdir(directory)

    def _free_path(self, directory: str, label: str, name: str) -> str:
        """Return the path of a name below a label, and create its parents. If it is taken, the label gets a number."""
        relative = os.path.relpath(name, self._root)
        path = f"{directory}/{label}/{relative}"
        while not _is_free(path, directory):
            path = f"{directory}/{label}-{next(self._serials)}/{relative}"
        os.makedirs(os.path.dirname(path), exist_ok=True)
        return path

    def _directory_for(self, name: str, size: int) -> str:
        """Return the directory ``.rpcnet-kept-*`` for a file, and create it if necessary."""
        place = self._place_for(name, size)
        with self._lock:
            if not os.path.isdir(self._directories.get(place, "")):  # The user may have deleted it.
                prefix = time.strftime(f"{RESERVED}kept-%Y%m%d-%H%M%S-")
                self._directories[place] = tempfile.mkdtemp(prefix=prefix, dir=place)
            return self._directories[place]

    def _place_for(self, name: str, size: int) -> str:
        """Return the parent of the directory ``.rpcnet-kept-*`` for a file.

        The parent is normally the working directory. If that directory is read-only, or if a large file would have to
        be copied there from another disk, the parent is the mirrored directory that contains the file.
        """
        project = self._project
        needs_long_copy = size > _MAX_COPIED_BYTES and os.stat(name).st_dev != os.stat(project.directory).st_dev
        if os.access(project.directory, os.W_OK) and not needs_long_copy:
            return project.directory
        # Find the entry of `mirror=` that covers the file. With `mirror=["data", "data/big"]`, where `data/big` is a
        # symbolic link, a file below that link is on the disk of the link's target. So `link_above`, which returns such
        # a link, takes precedence over `mirrored`, which only has `data`.
        top = project.link_above(name) or next(mirrored for mirrored in project.mirrored if is_within(name, [mirrored]))
        return os.path.dirname(name) if top == name else top  # `mirror=` may list the file itself.


def directory_of(pending: str) -> str:
    """Return the directory ``.rpcnet-kept-*`` of a pending version."""
    return pending.rpartition(f"/{_PENDING}/")[0]


def _backup_name(name: str) -> str:
    """Append ``~`` to a name. If the name already has the maximum length, replace its last character."""
    has_room = len(os.fsencode(os.path.basename(name))) < _MAX_NAME_BYTES
    return f"{name}~" if has_room else f"{name[:-1]}~"


def _is_free(path: str, directory: str) -> bool:
    """Return whether a path is unused, and none of its parents is a file or a link that was put aside earlier."""
    if os.path.lexists(path):
        return False
    while (path := os.path.dirname(path)) != directory:
        if os.path.islink(path) or os.path.isfile(path):
            return False
    return True
