"""A file that is being written, and does not have its name yet.

Files arrive while programs list their directories, so a draft stays out of sight where it can. On a host, it is beside
the tree. In the project, it has no name on Linux, except for the instant before it replaces another file.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import socket
import sys
import zlib
from collections.abc import Iterable
from typing import Self

from rpcnet._hosts.project import RESERVED

from . import system

PARTIAL = re.compile(rf"{re.escape(RESERVED)}([0-9a-f]{{8}})-(\d{{1,9}})-[0-9a-f]{{12}}\.part")
_DESCRIPTORS = "/proc/self/fd"
_CAN_BE_NAMELESS = os.path.isdir(_DESCRIPTORS)
_FLUSHED_BYTES = 8 << 20
_serials = itertools.count(int.from_bytes(os.urandom(5)))


class Draft:
    """One file or link. Leaving its block removes it, unless it has got its name.

    Args:
        parent: a descriptor of the directory that it is meant for.
        workshop: on a host, the directory for its temporary name; empty on the script's machine.
    """

    def __init__(self, parent: int, workshop: str) -> None:
        self._parent = parent
        self._is_on_host = bool(workshop)
        self._temporary = f"{workshop or '.'}/{RESERVED}{machine()}-{os.getpid()}-{next(_serials):012x}.part"
        self._nameless: int | None = None
        self._has_temporary_name = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._nameless is not None:
            os.close(self._nameless)
        if self._has_temporary_name:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._temporary, dir_fd=self._parent)

    def open(self, mode: int) -> int:
        """Create a file, and return a descriptor that the caller closes before the file gets its name."""
        if sys.platform == "linux" and _CAN_BE_NAMELESS and not self._is_on_host:
            try:
                descriptor = os.open(".", os.O_WRONLY | os.O_TMPFILE, mode, dir_fd=self._parent)
            except OSError:  # Not every file system can. Any other error comes again below.
                pass
            else:
                with contextlib.suppress(OSError):
                    self._nameless = os.open(f"{_DESCRIPTORS}/{descriptor}", os.O_PATH)
                    return descriptor
                os.close(descriptor)
        descriptor = os.open(self._temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode, dir_fd=self._parent)
        self._has_temporary_name = True
        return descriptor

    def fill(self, descriptor: int, blocks: Iterable[memoryview]) -> None:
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
        os.symlink(target, self._temporary, dir_fd=self._parent)
        self._has_temporary_name = True

    def take_free_name(self, last: str) -> None:
        """Get a name atomically. Raise ``OSError`` if it is taken, or if the file system has no hard links."""
        if self._nameless is None:
            os.link(self._temporary, last, src_dir_fd=self._parent, dst_dir_fd=self._parent, follow_symlinks=False)
        else:
            os.link(f"{_DESCRIPTORS}/{self._nameless}", last, dst_dir_fd=self._parent, follow_symlinks=True)

    def replace(self, last: str) -> None:
        if not self._has_temporary_name:
            self.take_free_name(self._temporary)
            self._has_temporary_name = True
        os.rename(self._temporary, last, src_dir_fd=self._parent, dst_dir_fd=self._parent)
        self._has_temporary_name = False


@functools.cache
def machine() -> str:
    """Return what tells this machine's drafts from those of others on a shared disk."""
    return f"{zlib.crc32(os.fsencode(socket.gethostname())):08x}"


def remove_if_abandoned(last: str, parent: int) -> None:
    """Remove the draft of a process that was killed. The other side still has the original."""
    if (found := PARTIAL.fullmatch(last)) and found[1] == machine():
        with contextlib.suppress(OSError):
            try:
                os.kill(int(found[2]), 0)
            except ProcessLookupError:
                os.unlink(last, dir_fd=parent)
