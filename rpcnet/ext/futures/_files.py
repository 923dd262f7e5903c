"""Long buffers that reach the workers on this machine as sealed files in memory, on Linux.

A task needs a copy of its arrays anyway. If that copy is a file, the call only names it, and the worker maps it.
Sending the bytes takes the script several times as long as copying them, all in one thread.

The rules of this file:

* Nothing can change a file, and each task maps it privately. So equal buffers share one.
* A file has no name. A worker opens it through ``/proc``, which the kernel allows only to the script's own user.
* Each file takes a descriptor, so their number is limited. Beyond that, and whenever the system refuses, a buffer
  travels in the call.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
import weakref
from functools import cache
from typing import NamedTuple

from rpcnet._net.rpc.sealed_parts import O_PATH, SealedPart, create_sealed_file, has_spare_descriptors

MAX_DESCRIPTORS = 256
"""In one program, and at most a quarter of those that it may have."""
_SAMPLES = 64
_COMPARED_BYTES = 256 << 10
"""A piece of this size stays in the processor's cache."""


class FileAddress(NamedTuple):
    """How a worker finds a file of the script."""

    pid: int
    descriptor: int
    identity: tuple[int, int]
    """The device and the inode. After a call is cancelled, its descriptor may belong to any other file."""

    @classmethod
    def of(cls, descriptor: int) -> FileAddress:
        """Return the address of a file of this process."""
        return cls(os.getpid(), descriptor, _identity(descriptor))

    def mapped(self) -> memoryview:
        """Return the content, in memory that the caller may change; or raise ``OSError``."""
        return SealedPart(self.open(os.O_RDONLY)).private()

    def open(self, flags: int) -> int:
        """Return a descriptor of this process.

        Raises:
            OSError: the file is gone, or this process may not open it.
        """
        if sys.platform != "linux":
            raise NotImplementedError
        found = os.open(f"/proc/{self.pid}/fd/{self.descriptor}", O_PATH)  # opening a pipe could block
        try:
            if _identity(found) != self.identity:
                raise FileNotFoundError("the script has closed the file")
            return os.open(f"/proc/self/fd/{found}", flags)
        finally:
            os.close(found)


class BufferFile:
    """A copy of a buffer, which exists as long as this object or a worker's mapping does."""

    def __init__(self, memory: memoryview) -> None:
        descriptor = create_sealed_file([memory])
        weakref.finalize(self, os.close, descriptor).atexit = False
        self.address = FileAddress.of(descriptor)
        self._size = len(memory)
        self._mapping: mmap.mmap | None = None

    def __len__(self) -> int:
        return self._size

    def content(self) -> bytes:
        """Return its bytes."""
        if sys.platform != "linux":
            raise NotImplementedError
        return os.pread(self.address.descriptor, self._size, 0)

    def equals(self, memory: memoryview) -> bool:
        """Compare it with as many other bytes."""
        content = self._mapping or mmap.mmap(self.address.descriptor, 0, access=mmap.ACCESS_COPY)
        if _has_room() and has_spare_descriptors():  # a new mapping takes as long as the comparison
            self._mapping = content
            _holders.add(content)
        if not memory.readonly:  # ctypes has no address of other memory
            starts = [ctypes.byref(ctypes.c_char.from_buffer(each)) for each in (content, memory)]
            return not _libc().memcmp(*starts, ctypes.c_size_t(self._size))
        pieces = (slice(start, start + _COMPARED_BYTES) for start in range(0, self._size, _COMPARED_BYTES))
        return all(content[piece].startswith(memory[piece]) for piece in pieces)  # as ==, but much faster


_holders: weakref.WeakSet[BufferFile | mmap.mmap] = weakref.WeakSet()
"""Each has a descriptor."""
_by_sample: weakref.WeakValueDictionary[tuple[int, int, bytes], BufferFile] = weakref.WeakValueDictionary()
"""By the process, which differs after a fork, the size, and some of the bytes."""


def file_of(memory: memoryview) -> BufferFile | None:
    """Return a file with the present content of a long buffer; None if there can be no further one."""
    if sys.platform != "linux":
        return None
    key = os.getpid(), len(memory), memory[:: len(memory) // _SAMPLES | 1].tobytes()
    try:
        if (found := _by_sample.get(key)) is not None and found.equals(memory):
            return found
        if not _has_room():
            return None
        made = _by_sample[key] = BufferFile(memory)
    except OSError:
        return None
    _holders.add(made)
    return made


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


def _has_room() -> bool:
    return sys.platform == "linux" and len(_holders) < min(MAX_DESCRIPTORS, os.sysconf("SC_OPEN_MAX") // 4)


def _identity(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino
