"""What the mirror needs from the operating system besides reading and writing. Only Linux provides all of it.

The mirror copies files between the user's *script* and the *hosts*, the machines that run its tasks.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import signal
import stat
import sys
from pathlib import Path

_IN_MEMORY = frozenset({"tmpfs", "ramfs"})
_LOCAL = _IN_MEMORY | {"ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "overlay", "vfat", "exfat"}


@functools.cache
def _file_system(device: int) -> str | None:
    """Return the type of a device's file system; None if that is unknown."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            mounts = Path("/proc/self/mountinfo").read_text(encoding="ascii", errors="replace")
            # A line is `ID PARENT MAJOR:MINOR ... - TYPE ...`; see proc(5).
            if match := re.search(rf"(?m)^\d+ \d+ {os.major(device)}:{os.minor(device)} .* - (\S+) ", mounts):
                return match[1]
            return "btrfs"  # A device that has no mount of its own is usually a subvolume of btrfs.
    return None


@functools.cache
def is_in_memory(device: int) -> bool:
    """Return whether a device is a tmpfs, which does not record writes through a memory map."""
    return _file_system(device) in _IN_MEMORY


def is_local(device: int) -> bool:
    """Return whether this kernel is known to see all uses of a device, unlike those of a network file system."""
    return _file_system(device) in _LOCAL


def files_open_for_writing(process: str | None = None, *, below: str = "") -> dict[str, bool]:
    """Return the paths that are open for writing, each with whether it is open for reading too.

    Args:
        process: a name in ``/proc``, such as ``"self"``; None for all processes.
        below: the directory to which the search is limited.
    """
    paths: dict[str, bool] = {}
    if process is None:
        with contextlib.suppress(OSError):
            for pid in filter(str.isdigit, os.listdir("/proc")):
                for path, is_read_too in files_open_for_writing(pid, below=below).items():
                    paths[path] = is_read_too or paths.get(path, False)
        return paths
    with contextlib.suppress(OSError), os.scandir(f"/proc/{process}/fd") as descriptors:
        for descriptor in descriptors:
            with contextlib.suppress(OSError):
                path = os.readlink(descriptor)
                # The permissions of the link in /proc show how the file was opened.
                if path.startswith(f"{below}/") and (mode := os.lstat(descriptor).st_mode) & stat.S_IWUSR:
                    paths[path] = bool(mode & stat.S_IRUSR) or paths.get(path, False)
    return paths


def has_writer(descriptor: int) -> bool | None:
    """Return whether a file is open for writing, or None if the system cannot tell. Close the descriptor next.

    Linux refuses a read lease on such a file, which is far quicker than listing all open files. A process that opens
    the file for writing waits until the descriptor is closed. So only a host may call this. In the script, one of the
    user's threads might open the file while it holds the GIL, which would be a deadlock.
    """
    if sys.platform == "linux":
        import fcntl  # noqa: PLC0415 - Windows lacks it

        try:
            if is_local(os.fstat(descriptor).st_dev):
                fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # The usual SIGIO would end this process.
                fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
                return False
        except BlockingIOError:
            return True
        except OSError:  # Leases are turned off, or the file belongs to another user.
            pass
    return None


def begin_flush(descriptor: int, start: int, size: int) -> None:
    """Start writing a part of a file to the disk, so that a later flush has little to wait for."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            # Linux reacts to this advice by starting to write the dirty pages, which stay in the cache nevertheless.
            os.posix_fadvise(descriptor, start, size, os.POSIX_FADV_DONTNEED)


def flush_file_system(directory: str) -> None:
    """Write all files of a directory's file system to the disk."""
    if sys.platform == "linux":
        import ctypes  # noqa: PLC0415 - only the script needs it

        descriptor = os.open(directory, os.O_RDONLY)
        try:
            if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        finally:
            os.close(descriptor)
    elif sys.platform != "win32":
        os.sync()
