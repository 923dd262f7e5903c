"""Passes long buffers, such as arrays, to the workers on this machine as files in memory. It only works on Linux.

The script (the program that owns the executor) has to copy the arrays of a task anyway, because it may change them
while the task waits. If that copy is a file, the call only has to name the file, and the worker maps it. Sending the
bytes instead would take the script several times as long as copying them, all in one thread.

For example, for ``submit(f, array)``, the script writes the array into a :class:`BufferFile`. The call carries only a
:class:`FileAddress`, which is the script's process id and the file's descriptor. The worker opens that file through
``/proc`` and maps it. If several tasks need the same buffer, the worker keeps an :class:`Original`, which gives each
task a private copy.

A ``numpy.memmap`` may be too large to copy. It is already a part of a file on disk, so the script only holds that file
open (:class:`OpenFile`), and sends the address of that part (:class:`FileRange`).

The rules of this file:

* A copy is *sealed*: the kernel lets nobody change the file. Each task maps it privately (copy-on-write). So buffers
  with equal content can share one file.
* A copy has no name. A worker opens it through ``/proc``, which the kernel allows only to the script's own user.
* Each file takes a descriptor, so their number is limited. Beyond the limit, and whenever the system refuses a file,
  the buffer travels in the call.
"""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import sys
import weakref
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple

from rpcnet._net.rpc.sealed_parts import O_PATH, SealedPart, create_sealed_file, has_spare_descriptors, part_behind

MAX_DESCRIPTORS = 256
"""The most descriptors that this module holds. It also takes at most a quarter of the limit of the process."""
_MAX_MAPPINGS = 16_384
"""Beyond this many mappings, a worker copies buffers. A task may keep its arrays forever, and Linux allows a process
65,530 mappings by default."""
_COLLECT_AFTER = 4096
"""The garbage collector runs whenever the number of live mappings is about to reach a multiple of this. The functions
and globals of a finished task form reference cycles, which keep its arrays mapped until a collection."""
_NO_RESERVE = 0x4000
"""``MAP_NORESERVE``, from the headers of Linux. Without it, a private mapping cannot be larger than the memory."""
_SAMPLES = 64
"""About how many bytes of a buffer are used to look up a file with equal content."""
_COMPARED_BYTES = 256 << 10
"""Buffers are compared in pieces of this size, which stay in the CPU's cache."""

_mapped: dict[int, object] = {}
"""By the address of each live mapping: the weak reference whose callback unmaps it."""
_by_path: weakref.WeakValueDictionary[tuple[int, str, int], OpenFile] = weakref.WeakValueDictionary()
"""The open files, by process id, path and inode. The process id keeps a forked child from using its parent's
entries."""
_holders: weakref.WeakSet[BufferFile | OpenFile | mmap.mmap] = weakref.WeakSet()
"""The objects that count against ``MAX_DESCRIPTORS``. Each holds one descriptor."""
_by_sample: weakref.WeakValueDictionary[tuple[int, int, bytes], BufferFile] = weakref.WeakValueDictionary()
"""The copies, by process id, size, and a sample of their bytes."""


class FileAddress(NamedTuple):
    """How a worker finds a file of the script."""

    pid: int
    descriptor: int
    identity: tuple[int, int]
    """The device and the inode, which the worker checks. After a call is cancelled, the script closes the file, and
    the same descriptor may then belong to any other file."""
    span: tuple[int, int] | None = None
    """The offset and the size, if the address refers to only a part of the file."""

    @classmethod
    def of(cls, descriptor: int) -> FileAddress:
        """Return the address of a file of this process."""
        return cls(os.getpid(), descriptor, _identity(descriptor))

    def mapped(self) -> memoryview:
        """In a worker: return the content as a private copy, which the caller may change; or raise ``OSError``."""
        if self.span is not None:
            # A part of a memmap's file. `Original` opens the file and maps that part, here for a single task.
            return memoryview(Original(self).private(is_last=True))
        return SealedPart(self.open(os.O_RDONLY)).private()

    def open(self, flags: int) -> int:
        """Open the file in this process, and return the new descriptor.

        Raises:
            OSError: the file is gone, or this process may not open it.
        """
        if sys.platform != "linux":
            raise NotImplementedError
        # The descriptor may belong to a pipe by now, and opening a pipe could block. `O_PATH` only locates the file.
        located = os.open(f"/proc/{self.pid}/fd/{self.descriptor}", O_PATH)
        try:
            if _identity(located) != self.identity:
                raise FileNotFoundError("the script has closed the file")
            return os.open(f"/proc/self/fd/{located}", flags)
        finally:
            os.close(located)


class BufferFile:
    """A copy of a buffer, which exists as long as this object or a worker's mapping does."""

    def __init__(self, memory: memoryview) -> None:
        descriptor = create_sealed_file([memory])
        weakref.finalize(self, os.close, descriptor).atexit = False
        self.address = FileAddress.of(descriptor)
        self._size = len(memory)
        self._mapping: mmap.mmap | None = None
        """A mapping of the file that :meth:`equals` has kept, if any."""

    def __len__(self) -> int:
        return self._size

    def content(self) -> bytes:
        """Return the bytes of the file."""
        if sys.platform != "linux":
            raise NotImplementedError
        return os.pread(self.address.descriptor, self._size, 0)

    def equals(self, memory: memoryview) -> bool:
        """Return whether the file has the same content as a buffer of the same size."""
        content = self._mapping or mmap.mmap(self.address.descriptor, 0, access=mmap.ACCESS_COPY)
        if _has_room() and has_spare_descriptors():
            # Keep the mapping for the next comparison, because mapping the file takes as long as comparing it.
            self._mapping = content
            _holders.add(content)
        # Compare with C's `memcmp` if possible. ctypes only gives the address of writable memory.
        if not memory.readonly:
            starts = [ctypes.byref(ctypes.c_char.from_buffer(buffer)) for buffer in (content, memory)]
            return not _libc().memcmp(*starts, ctypes.c_size_t(self._size))
        pieces = (slice(start, start + _COMPARED_BYTES) for start in range(0, self._size, _COMPARED_BYTES))
        return all(content[piece].startswith(memory[piece]) for piece in pieces)  # Like ==, but much faster.


class OpenFile:
    """An open file of the application, which stays readable even if its path is deleted or replaced."""

    def __init__(self, path: str) -> None:
        if not (_has_room() and has_spare_descriptors()):
            raise OSError("no descriptor is left")
        descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, descriptor).atexit = False
        self.path = path
        self.address = FileAddress.of(descriptor)
        self.modified = os.fstat(descriptor).st_mtime_ns
        _holders.add(self)

    @classmethod
    def at(cls, path: str, inode: int) -> OpenFile:
        """Return the open file for a path, or raise ``OSError`` if the path no longer leads to ``inode``."""
        key = os.getpid(), path, inode
        file = _by_path.get(key)
        if file is None or file.has_changed():
            file = _by_path[key] = cls(path)
        _, actual_inode = file.address.identity
        if actual_inode != inode:
            raise FileNotFoundError(path)
        return file

    def has_changed(self) -> bool:
        """Return whether something has written to the file since it was opened."""
        return os.fstat(self.address.descriptor).st_mtime_ns != self.modified


class FileRange:
    """A buffer that is a part of an :class:`OpenFile`, and is not copied while its task waits."""

    def __init__(self, file: OpenFile, offset: int, size: int) -> None:
        self.file = file
        self.address = file.address._replace(span=(offset, size))
        self._offset = offset
        self._size = size

    def __len__(self) -> int:
        return self._size

    def version(self) -> bytes:
        """Return bytes that stand for the content in a digest. They change whenever the file is written."""
        return repr((self.address.identity, self.address.span, self.file.modified)).encode()

    def content(self) -> memoryview:
        """Return the bytes of the range, or raise ``OSError``."""
        return _map_privately(self.address.descriptor, self._offset, self._size).toreadonly()


class Original:
    """In a worker: a buffer of which several tasks each need a private copy.

    If the buffer is in a file, a copy is a private mapping, which costs little. Otherwise the bytes are copied.
    The original has ``_memory``, ``_file``, or both::

        the buffer has arrived as                    `_memory`      `_file`   a copy is made by
        plain memory in the call                     that memory    None      copying
        a sealed file of the RPC transport           that memory    set       mapping
        an address                                   None           set       mapping
        an address, but descriptors are scarce       one mapping    None      copying

    The last row does not apply to a part of a memmap's file, which always stays open.

    Args:
        place: the memory of the buffer, or the address of its file.
        maps: whether to make copies by mapping, if ``place`` is memory that the RPC transport has delivered in a sealed
            file. It is false for small buffers, which get plain copies.

    Raises:
        OSError: the file cannot be opened.
    """

    def __init__(self, place: bytes | memoryview | FileAddress, *, maps: bool = True) -> None:
        self._memory: bytes | memoryview | None = None
        self._file: tuple[int, int, int] | None = None
        """The descriptor, the offset and the size; None if copies have to be made from ``_memory``."""
        if not isinstance(place, FileAddress):
            # `part_behind` returns the transport's sealed file, or None for plain memory.
            self._memory = place
            self._part = part_behind(memoryview(place)) if maps else None
            if self._part is not None:
                self._file = self._part.descriptor, 0, len(place)
        elif place.span is None and not has_spare_descriptors():
            self._memory = place.mapped()  # The file cannot stay open, so map it once, and copy from that mapping.
        else:
            # Keep the file open, so that each task can map it again.
            descriptor = place.open(os.O_RDONLY)
            weakref.finalize(self, os.close, descriptor)
            offset, size = place.span or (0, os.fstat(descriptor).st_size)
            self._file = descriptor, offset, size
        self.size = len(self._memory or b"") if self._file is None else self._file[2]
        """The length of the buffer in bytes."""
        self.copied_bytes = self.size if self._file is None else 0
        """How many bytes each private copy costs."""

    def private(self, *, is_last: bool) -> bytes | memoryview:
        """Return the content, in memory that no other task has. The last task may take the original itself."""
        if self._memory is not None and is_last:
            return self._memory
        if self._file is None:
            return memoryview(bytearray(self._memory or b""))
        memory = _map_privately(*self._file)
        if len(_mapped) > _MAX_MAPPINGS:
            return memoryview(bytearray(memory))  # Copy, so that the new mapping ends when this function returns.
        return memory


def _map_privately(descriptor: int, offset: int, size: int) -> memoryview:
    """Map a part of a file copy-on-write, until nothing refers to the result; or raise ``OSError``.

    The mapping holds no descriptor.
    """
    if sys.platform != "linux":
        raise NotImplementedError
    if os.fstat(descriptor).st_size < offset + size:
        raise OSError("the file of a memmap has been truncated")
    if len(_mapped) % _COLLECT_AFTER == _COLLECT_AFTER - 1:
        gc.collect()
    padding = offset % mmap.PAGESIZE  # A mapping must begin at the start of a page.
    access = mmap.PROT_READ | mmap.PROT_WRITE
    flags = mmap.MAP_PRIVATE | _NO_RESERVE
    start = _libc().mmap(None, padding + size, access, flags, descriptor, offset - padding)
    if start == ctypes.c_void_p(-1).value:  # This is `MAP_FAILED`.
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    # The result refers to this ctypes array. When the last view of it is gone, the weak reference unmaps the memory.
    memory = _array_type(size).from_address(start + padding)
    _mapped[start] = weakref.ref(memory, partial(_unmap, start, padding + size))
    return memoryview(memory).cast("B")


def _unmap(start: int, size: int, _: object) -> None:
    """Remove a mapping. This is the callback of a weak reference, which is passed as the last argument."""
    with suppress(Exception):  # the interpreter may be ending
        del _mapped[start]
        _libc().munmap(start, size)


@lru_cache(maxsize=MAX_DESCRIPTORS)
def _array_type(size: int) -> Any:
    return ctypes.c_ubyte * size


def file_of(memory: memoryview) -> BufferFile | None:
    """Return a new or existing file with the present content of a long buffer, or None if no file can be created."""
    if sys.platform != "linux":
        return None
    # Look for an equal file by a few evenly spaced bytes. Only a file that is found is compared in full.
    # `| 1` makes the step odd, because an even step might hit the same byte of each number in an array.
    odd_step = len(memory) // _SAMPLES | 1
    key = os.getpid(), len(memory), memory[::odd_step].tobytes()
    try:
        existing = _by_sample.get(key)
        if existing is not None and existing.equals(memory):
            return existing
        if not _has_room():
            return None
        new_file = _by_sample[key] = BufferFile(memory)
    except OSError:
        return None
    _holders.add(new_file)
    return new_file


@cache
def _libc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.munmap.argtypes = ctypes.c_void_p, ctypes.c_size_t
    libc.mmap.argtypes = *libc.munmap.argtypes, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
    libc.mmap.restype = ctypes.c_void_p
    return libc


def _has_room() -> bool:
    """Return whether this module is below its own limit. ``has_spare_descriptors`` checks the whole process."""
    return sys.platform == "linux" and len(_holders) < min(MAX_DESCRIPTORS, os.sysconf("SC_OPEN_MAX") // 4)


def _identity(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino
