"""Locks, permissions and pipes, which differ between operating systems. All functions may block."""

from __future__ import annotations

import errno
import io
import os
import select
import stat
import sys
import time
from contextlib import suppress
from pathlib import Path

import trio

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

_POLL_INTERVAL = 0.05
"""Seconds after which a thread that waits for a pipe checks whether its task is cancelled."""
_LOCKED_BYTE = 1 << 40
"""Windows forbids reading locked bytes, so the lock is on a byte far beyond the end of most files."""
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP)
"""The errors with which a file system says that it has no locks."""
_MAX_LINKS = 40
"""The most symbolic links that are followed in a row, as on Linux."""
_ACL = "system.posix_acl_access"
"""The extended attribute in which Linux stores the access control list of a file."""


# --- locks


def try_lock(file: io.FileIO) -> bool:
    """Lock a file until it is closed or the process ends; return False if it is locked already.

    On a file system without locks, it always succeeds.
    """
    try:
        if sys.platform == "win32":
            file.seek(_LOCKED_BYTE)
            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        else:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno in _NO_LOCKS
    return True


def unlock_and_close(file: io.FileIO) -> None:
    """Close a file, and release its lock even if a forked process has inherited it."""
    if sys.platform != "win32" and not file.closed:
        with suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_UN)
    file.close()


# --- names and permissions


def status_or_none(path: Path, *, follow_symlinks: bool = True) -> os.stat_result | None:
    """Return the status of a file; None if it does not exist."""
    try:
        return path.stat(follow_symlinks=follow_symlinks)
    except FileNotFoundError:
        return None


def has_name(file: io.FileIO, path: Path) -> bool:
    """Return whether a path is the name of an open file itself, and not of a symbolic link to that file."""
    status = status_or_none(path, follow_symlinks=False)
    return status is not None and os.path.samestat(status, os.fstat(file.fileno()))


def is_foreign_link(path: Path, target: Path) -> bool:
    """Return whether a path leads to its target through a symbolic link of a user who does not own that target.

    Another user could plant such a link to make this process overwrite a file. Links of this user and of root are
    trusted. The directories in the path are not checked.
    """
    if sys.platform != "win32":
        # If the target does not exist yet, the owner of its directory counts as its owner. The user id 0 is root.
        target_status = status_or_none(target) or status_or_none(target.parent)
        trusted = {0, os.geteuid(), 0 if target_status is None else target_status.st_uid}
        for _ in range(_MAX_LINKS):
            status = status_or_none(path, follow_symlinks=False)
            if status is None or not stat.S_ISLNK(status.st_mode):
                break
            if status.st_uid not in trusted:
                return True
            path = path.parent / path.readlink()
    return False


def is_planted(path: Path, status: os.stat_result) -> bool:
    """Return whether another user has put a file into a directory like /tmp, as in Linux's ``protected_regular``."""
    if sys.platform != "win32":
        directory = path.parent.stat()
        if directory.st_mode & stat.S_ISVTX:  # the sticky bit
            return status.st_uid not in (0, os.geteuid(), directory.st_uid)
    return False


def open_without_following(path: Path, mode: int) -> io.FileIO:
    """Open or create a file for reading and appending; where the system can, it refuses a symbolic link."""
    no_follow = getattr(os, "O_NOFOLLOW", 0)
    return io.FileIO(path, "a+", opener=lambda name, flags: os.open(name, flags | no_follow, mode))


def copy_permissions(source: Path, file: io.FileIO, *, also: int = 0) -> None:
    """Give an open file the owner, group and permissions of another file, as far as this user may.

    On Windows it does nothing, because a new file inherits the permissions of its directory.

    Args:
        source: the other file; nothing happens if it does not exist, or :func:`is_planted`.
        file: the file to change.
        also: permission bits to add.
    """
    if sys.platform != "win32" and (old := status_or_none(source)) is not None and not is_planted(source, old):
        descriptor = file.fileno()
        # Set the group and the owner separately, because a user may be allowed to change only the group.
        for owner, group in ((-1, old.st_gid), (old.st_uid, -1)):
            with suppress(OSError):
                os.fchown(descriptor, owner, group)
        if sys.platform == "linux":
            with suppress(OSError):
                os.removexattr(descriptor, _ACL)  # inherited from the directory
            with suppress(OSError):
                os.setxattr(descriptor, _ACL, os.getxattr(source, _ACL))
        mode = old.st_mode & 0o777  # without set-user-ID, which writing to the old file would also have removed
        if os.fstat(descriptor).st_gid != old.st_gid:
            # The file has another group now, which must get no more rights than everybody else.
            rights_of_others_as_group = (mode & stat.S_IRWXO) << 3
            mode &= ~stat.S_IRWXG | rights_of_others_as_group
        with suppress(OSError):  # some file systems have no permissions
            os.fchmod(descriptor, mode | also)


def sync_folder(folder: Path) -> None:
    """Flush the entries of a directory to the disk, where the system can."""
    with suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


# --- pipes and devices, for threads of Trio. Except on Windows, cancelling the task ends a wait.


def open_for_reading(path: Path) -> io.BufferedReader:
    """Open any file. On Linux, this does not wait until a named pipe has a writer; :func:`wait_until_ready` does."""
    added_flags = getattr(os, "O_NONBLOCK", 0) if sys.platform == "linux" and path.is_fifo() else 0
    return io.BufferedReader(io.FileIO(path, opener=lambda name, flags: os.open(name, flags | added_flags)))


def open_for_writing(path: Path) -> io.FileIO:
    """Open an existing pipe or device, without truncating it; wait until a named pipe has a reader."""
    added_flags = getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_NOCTTY", 0)
    removed_flags = os.O_CREAT | os.O_TRUNC
    while True:
        try:
            return io.FileIO(path, "w", opener=lambda name, flags: os.open(name, flags & ~removed_flags | added_flags))
        except OSError as error:
            # With O_NONBLOCK, a named pipe without a reader gives ENXIO instead of blocking, so poll until it has one.
            if error.errno != errno.ENXIO or not path.is_fifo():
                raise
        trio.from_thread.check_cancelled()
        time.sleep(_POLL_INTERVAL)


def wait_until_ready(descriptor: int, *, to_write: bool = False) -> None:
    """Wait until a pipe or a device can be read or written."""
    if sys.platform != "win32":
        poller = select.poll()
        poller.register(descriptor, select.POLLOUT if to_write else select.POLLIN)
        while not poller.poll(_POLL_INTERVAL * 1000):
            trio.from_thread.check_cancelled()


def write_all(file: io.FileIO, data: bytes) -> None:
    """Write all of the data to a file of any kind."""
    rest = memoryview(data)
    while rest:
        written: int | None = file.write(rest)
        if written is None:  # a non-blocking file is full
            wait_until_ready(file.fileno(), to_write=True)
        rest = rest[written:]  # With None, this slice keeps all of the data.
