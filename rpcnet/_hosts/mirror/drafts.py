"""A *draft* is a file that the mirror is writing, and that does not have its final name yet.

The mirror copies files between the user's *script* and the *hosts* that run its tasks. Files arrive while programs list
their directories, so a draft stays out of sight where it can:

* On a host, a draft has a temporary name outside the *tree*, the directory of the mirrored files.
* On the script's machine with Linux, a draft is nameless (``O_TMPFILE``), except for the instant before it replaces
  another file. Each nameless draft needs a descriptor while it waits for the rest of its transfer, so their number is
  limited.
* Any other draft has a temporary name among the project's files.

A draft can also be a directory with other drafts in it, which then all get their names through one rename.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import os
import re
import shutil
import socket
import stat
import sys
import threading
import zlib
from collections.abc import Iterable
from typing import Self

from rpcnet._hosts.project import RESERVED

from . import system

PARTIAL = re.compile(rf"{re.escape(RESERVED)}([0-9a-f]{{8}})-(\d{{1,9}})-[0-9a-f]{{12}}\.part")
"""Matches the temporary name of a draft. The groups are the machine and the process id of its writer."""
_DESCRIPTORS = "/proc/self/fd"
_CAN_BE_NAMELESS = os.path.isdir(_DESCRIPTORS)
_FLUSHED_BYTES = 8 << 20
"""A large file is handed to the disk in steps of this size."""
_nameless_drafts = threading.Semaphore(128)
"""Limits the nameless drafts to an eighth of the usual limit of open files."""
_serials = itertools.count(int.from_bytes(os.urandom(5)))


class Draft:
    """One file, link or directory. Leaving its block removes it, unless it has got its name.

    Args:
        directory: the path of the directory for its temporary name.
        is_on_host: whether that directory is beside a tree.
    """

    written: os.stat_result
    """The status of a file when it was complete."""

    def __init__(self, directory: str, *, is_on_host: bool) -> None:
        self._is_on_host = is_on_host
        self._temporary = f"{directory}/{RESERVED}{machine()}-{os.getpid()}-{next(_serials):012x}.part"
        self._nameless: int | None = None
        """A descriptor that keeps a nameless draft alive, and through which it can be linked."""
        self._has_temporary_name = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._nameless is not None:
            os.close(self._nameless)
            self._nameless = None
            _nameless_drafts.release()
        if self._has_temporary_name:
            self._has_temporary_name = False
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                _remove(self._temporary)

    def open(self, mode: int) -> int:
        """Create a file, and return a descriptor that the caller closes before the file gets its name."""
        if not self._is_on_host and (descriptor := self._open_nameless(mode)) is not None:
            return descriptor
        descriptor = os.open(self._temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        self._has_temporary_name = True
        return descriptor

    def _open_nameless(self, mode: int) -> int | None:
        """Create a nameless file, and return a descriptor for writing; None if that is not possible."""
        if sys.platform == "linux" and _CAN_BE_NAMELESS and _nameless_drafts.acquire(blocking=False):
            # Not every file system has O_TMPFILE. Any other error occurs again when `open` creates a named draft.
            with contextlib.suppress(OSError):
                descriptor = os.open(os.path.dirname(self._temporary), os.O_WRONLY | os.O_TMPFILE, mode)
                with contextlib.suppress(OSError):
                    self._nameless = os.open(f"{_DESCRIPTORS}/{descriptor}", os.O_PATH)
                    return descriptor
                os.close(descriptor)
            _nameless_drafts.release()
        return None

    def fill(self, descriptor: int, blocks: Iterable[memoryview]) -> None:
        """Write the content. On the script's machine, begin to flush a large file, to shorten the later fsync."""
        written = flushed = 0
        for block in blocks:
            rest = block
            while rest:
                rest = rest[os.write(descriptor, rest) :]
            written += len(block)
            if written - flushed >= _FLUSHED_BYTES and not self._is_on_host:
                system.begin_flush(descriptor, flushed, written - flushed)
                flushed = written

    def make_link(self, target: str) -> None:
        os.symlink(target, self._temporary)
        self._has_temporary_name = True

    def make_directory(self, mode: int) -> str:
        """Make this draft an empty directory, and return the path at which the caller can fill it."""
        os.mkdir(self._temporary, mode)
        self._has_temporary_name = True
        return self._temporary

    def move_to(self, path: str) -> None:
        """Move this file to a path in the draft of a directory. It stays a draft, which can still get another name."""
        if os.path.lexists(path):  # The file system ignores case, and a rename would replace the other file.
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        if self._has_temporary_name:
            os.rename(self._temporary, path)
            self._has_temporary_name = False
        else:
            # Without a directory descriptor, `os.link` may ignore `follow_symlinks`. An absolute path does not use it.
            os.link(f"{_DESCRIPTORS}/{self._nameless}", path, dst_dir_fd=self._nameless, follow_symlinks=True)
        self.close()  # The name keeps the file alive from now on.
        self._temporary = path
        self._has_temporary_name = True

    def take_free_name(self, parent: int, last: str) -> None:
        """Atomically give this draft the file name ``last``, in the directory with the descriptor ``parent``.

        Raises:
            OSError: the name is taken, or the file system has no hard links.
        """
        if self._nameless is None:
            os.link(self._temporary, last, dst_dir_fd=parent, follow_symlinks=False)
        else:
            os.link(f"{_DESCRIPTORS}/{self._nameless}", last, dst_dir_fd=parent, follow_symlinks=True)

    def replace(self, parent: int, last: str) -> None:
        """Like :meth:`take_free_name`, but replace an existing file. Only a draft with a name can be renamed."""
        if not self._has_temporary_name:
            self.take_free_name(parent, self._temporary)  # The path is absolute, so `parent` has no effect.
            self._has_temporary_name = True
        os.rename(self._temporary, last, dst_dir_fd=parent)
        self._has_temporary_name = False


@functools.cache
def machine() -> str:
    """Return what tells this machine's drafts from those of others on a shared disk."""
    return f"{zlib.crc32(os.fsencode(socket.gethostname())):08x}"


def remove_if_abandoned(last: str, parent: int) -> None:
    """Remove a directory entry if it is the draft of a process that was killed. The sender still has the original."""
    match = PARTIAL.fullmatch(last)
    if match and match[1] == machine():
        with contextlib.suppress(OSError):
            try:
                os.kill(int(match[2]), 0)  # only checks that the process exists
            except ProcessLookupError:
                _remove(last, parent)


def _remove(path: str, parent: int | None = None) -> None:
    """Remove a draft of any kind."""
    if stat.S_ISDIR(os.lstat(path, dir_fd=parent).st_mode):
        shutil.rmtree(path, dir_fd=parent)
    else:
        os.unlink(path, dir_fd=parent)
