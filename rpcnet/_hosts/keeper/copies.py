"""Archives of files, and the temporary directory in which a host keeps its copy of the script's code.

The *script* is the user's program, and a *job* is a call that it sends to a *host*, another machine. Each *keeper*, the
program that serves one script on a host, has one such directory, and removes it at its end.

The rules of this file:

* The copy of ``/a/b.py`` is ``DIRECTORY/code/a/b.py``, so paths relative to ``__file__`` keep their meaning.
* A job may write a file beside its module, and such a file is never deleted. To tell it from a copied file, each copied
  file gets a special modification time far in the past.
* A keeper holds a lock on the file ``lease`` in its directory, and exits when that file is gone. If the script loses
  its connection, the old keeper may not notice. So the next keeper deletes the file, and thereby ends its predecessor.
* Once a keeper has the lock, it writes the name of its machine into the lease. Only a keeper on that machine may
  conclude from a free lock that the directory is abandoned, because a shared file system may not share locks.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import shutil
import socket
import stat
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO

PREFIX = "rpcnet-"
CODE = "code"
LEASE = "lease"
RUNNING = "running"
"""The subdirectory in which worker processes mark their running tasks, for ``mirror=``."""
_COPIED_AT = 946_684_800  # the year 2000
_SUCCESSION_TIMEOUT = 15.0
"""Seconds for which a new keeper waits for its predecessor to end."""


class StartFailure(Exception):
    """A host cannot start; the message has the cause and the remedy."""


def pack(files: Mapping[str, Path]) -> bytes:
    """Return an archive of files, given by their relative paths in it."""
    entries = [(os.fsencode(name), os.access(path, os.X_OK), path.read_bytes()) for name, path in files.items()]
    return zlib.compress(pickle.dumps(entries), 1)


def unpack(archive: bytes, directory: Path, placed: Callable[[str], str] = str) -> None:
    """Write the files of an archive into a directory. ``placed`` can rename a file, or return "" to skip it."""
    for name, is_executable, content in pickle.loads(zlib.decompress(archive)):  # noqa: S301 - from the script
        path = directory / placed(os.fsdecode(name))
        if path == directory:  # `placed` has returned "".
            continue
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            path.write_bytes(content)
        except OSError:
            path.unlink(missing_ok=True)  # The partial file has no mark, and would be kept as if a job had written it.
            raise
        if is_executable:
            path.chmod(0o755)
        mark_copied(path)


def mark_copied(path: Path) -> None:
    """Make :func:`is_copied` true until the file is changed."""
    # The access time is the present, because programs that clean /tmp delete files that were not accessed for long.
    os.utime(path, (time.time(), _copied_at(path)), follow_symlinks=False)


def is_copied(path: Path) -> bool:
    """Return whether a file may be removed, because no job has written it."""
    return path.parent.name == "__pycache__" or path.lstat().st_mtime == _copied_at(path)


def _copied_at(path: Path) -> int:
    """Return the modification time that marks a copied file at this path: a time between 2000 and 2004.

    The time depends on the path, because a job may create its own file from a copied file with ``mv`` or ``cp -p``,
    which preserve the time.
    """
    # The shift leaves 26 bits of the checksum. They are doubled, because some file systems store only even seconds.
    # The result spans about four years.
    return _COPIED_AT + 2 * (zlib.crc32(os.fsencode(path)) >> 6)


def try_lock(file: IO[bytes], *, is_shared: bool = False) -> bool:
    """Lock a file until it is closed, or return False if another process has locked it."""
    if sys.platform == "win32":
        raise NotImplementedError
    import fcntl  # noqa: PLC0415 - Windows lacks it

    try:
        fcntl.flock(file, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def hold(lease: IO[bytes]) -> None:
    """Mark a keeper's directory as in use, until its lease is closed."""
    # If the file system has no locks, the lease stays empty. A successor then does not wait for this keeper, and
    # `remove_abandoned` never removes this directory.
    with contextlib.suppress(OSError):
        if try_lock(lease):
            lease.write(_machine())


def _machine() -> bytes:
    return os.fsencode(f"{socket.gethostname()}\n")


def remove_abandoned() -> list[str]:
    """Remove the directories of earlier keepers on this host that could not clean up, as after the host lost power.

    Returns:
        The result of :func:`remove_copy` for each directory: a warning, or an empty string.
    """
    notices = []
    with contextlib.suppress(OSError):
        for directory in filter(_is_ours, list(Path(tempfile.gettempdir()).resolve().glob(f"{PREFIX}*"))):
            with contextlib.suppress(OSError), (directory / LEASE).open("rb+") as lease:
                # A keeper on this machine has held the lock. If the lock is free now, that keeper is dead.
                if lease.read(1024) == _machine() and try_lock(lease):
                    notices.append(remove_copy(directory))
    return notices


def _is_ours(directory: Path) -> bool:
    """Return whether a keeper may have made a directory. After a reboot, anyone can take its name."""
    if sys.platform == "win32":
        raise NotImplementedError
    with contextlib.suppress(OSError):
        status = directory.lstat()
        return directory.name.startswith(PREFIX) and stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()
    return False


def end_predecessor(directory: Path) -> None:
    """Make the keeper of a directory end, and wait a while for that. It may have died, or run on another machine."""
    if not _is_ours(directory):
        return
    with contextlib.suppress(OSError), (directory / LEASE).open("rb+") as lease:
        # The old keeper exits when it sees that the file is gone, and that releases its lock on the open file.
        (directory / LEASE).unlink()
        until = time.monotonic() + _SUCCESSION_TIMEOUT
        while not try_lock(lease) and time.monotonic() < until:
            time.sleep(0.05)


def _move(source: Path, target: Path) -> Path:
    """Move a directory to a new name, or copy it to another file system."""
    target.mkdir(mode=0o700)  # other users can predict the name, and shutil.move would use their directory or link
    try:
        source.rename(target)  # This replaces the empty directory that was just created.
    except OSError:
        try:
            shutil.copytree(source, target, symlinks=True, dirs_exist_ok=True)
        except OSError:
            shutil.rmtree(target, ignore_errors=True)
            raise
    return target


def remove_copy(directory: Path) -> str:
    """Remove a keeper's directory, but move any files that jobs have written to the working directory.

    Returns:
        A warning that says where those files are; empty if there are none.
    """
    if not _is_ours(directory):
        return ""
    written: list[str] = []
    # Delete the copied files and the empty directories. Whatever remains was written by jobs.
    for parent, _, names in os.walk(directory / CODE, topdown=False):
        for path in (Path(parent, name) for name in names):
            with contextlib.suppress(OSError):
                if is_copied(path):
                    path.unlink()
                else:
                    written.append(str(path))
        with contextlib.suppress(OSError):  # it is not empty
            Path(parent).rmdir()
    if not written:
        shutil.rmtree(directory, ignore_errors=True)
        return ""
    # Rescue the smallest directory that contains all files of the jobs.
    kept = Path(os.path.commonpath([Path(path).parent for path in written]))
    with contextlib.suppress(OSError):  # otherwise they stay where they are
        kept = _move(kept, Path.cwd() / f"{directory.name}-files")
        shutil.rmtree(directory, ignore_errors=True)
    return f"jobs have written into the temporary copy of the code, as to {Path(written[0]).name}; see {kept}"
