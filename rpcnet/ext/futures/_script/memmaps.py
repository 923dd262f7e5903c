"""Pickles numpy arrays on memory-mapped files, whose data numpy itself would copy into each pickle stream.

The *script* is the user's program, which submits the tasks. A task is pickled when it is *submitted*, and may wait for
a long time before it is *sent* to a worker. Writable buffers are copied at submission, but read-only buffers only when
the task is sent, because they may not fit into memory (``_pickles.py``).

A read-only array on a mapped file is a ``numpy.memmap``, or a plain ``ndarray`` that views the mapping. *Huge* means
above the size limit of a pickle (``MAX_BYTES``). The first of these cases that applies decides how the array travels:

1. A huge array on a huge file travels as a *range* of that file: an offset and a size. Its task holds the file open,
   and a worker on this machine maps that range.
2. A contiguous ``memmap`` is copied at submission, like an ordinary array, even if it is a slice of a huge file. So
   tasks can share equal copies, and the script may rewrite the file while its tasks wait.
3. A contiguous plain ``ndarray`` on a huge file travels as a range too. It would only be copied when its task is sent,
   so a copy would not protect it from changes to the file either.
4. Any other array is left to numpy.

Writable arrays are copied, as in the standard pools. :func:`is_shared_for_writing` finds those for which that deserves
a warning. But joblib promises that its jobs can write to a memmap, so they get :func:`reduce_writable` instead.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import pickle
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rpcnet._core.codec.shared_parts import SHARED_BYTES
from rpcnet.ext.futures import _pickles
from rpcnet.ext.futures._files import FileRange, OpenFile

from .reducers import Reduced


class _Origin(NamedTuple):
    """The file behind a mapping, from a line of ``/proc/self/maps``."""

    zero: int
    """The memory address that corresponds to offset 0 of the file. Subtracting it from an address gives an offset."""
    inode: int
    path: str


_origins: weakref.WeakKeyDictionary[mmap.mmap, _Origin] = weakref.WeakKeyDictionary()


def is_shared_for_writing(array: Any, owner: Any) -> bool:
    """Return whether an array is writable shared memory, so that a forked process could change it for the script.

    ``owner`` is the object behind the array's memory. A task only gets a copy of such an array, so its writes are lost.
    """
    if type(owner) is not mmap.mmap:
        return isinstance(owner, ctypes.Array) and hasattr(owner, "_wrapper")  # from multiprocessing.sharedctypes
    if not array.flags.writeable:
        return False
    if hasattr(array, "mode"):  # It is a `numpy.memmap`.
        return array.mode in ("r+", "w+")
    return _origin(array, owner).path.startswith("/dev/shm/")  # noqa: S108 - where SharedMemory is


def writable_memmap_of(array: Any) -> Any:
    """Return the ``numpy.memmap`` that has opened the file behind an array; None unless writes would reach a file."""
    numpy = sys.modules["numpy"]
    if not array.flags.writeable or not array.size:
        return None
    while isinstance(array.base, numpy.ndarray):
        array = array.base
    is_memmap = isinstance(array, numpy.memmap) and type(array.base) is mmap.mmap
    return array if is_memmap and array.mode in ("r+", "w+") else None


def reduce_writable(array: Any, memmap: Any, *, is_same_machine: bool) -> Reduced:
    """Return how to pickle a view of a writable memmap, so that no write of a task is lost.

    A worker on this machine maps the same file. If that is impossible, it gets a read-only copy, so a write raises.
    """
    if is_same_machine:
        origin = _origin(memmap, memmap.base)
        path = origin.path or os.fspath(memmap.filename or "")
        with suppress(OSError):  # The file may have been deleted.
            inode = os.stat(path).st_ino  # noqa: PTH116 - `Path("")` would be the working directory
            if not origin.path or inode == origin.inode:
                offset = memmap.offset + array.ctypes.data - memmap.ctypes.data
                return _mapped, (path, inode, type(array), array.shape, array.dtype, offset, array.strides)
    return _read_only, (sys.modules["numpy"].array(array),)


def _mapped(path: str, inode: int, cls: type, *layout: Any) -> Any:
    """Map the file of a memmap for writing, and return the array with a shape, dtype, offset and strides in it."""
    numpy = sys.modules["numpy"]
    with Path(path).open("r+b") as file:
        if os.fstat(file.fileno()).st_ino != inode:
            raise FileNotFoundError(f"the file of a memmap was replaced while its job waited: {path}")
        mapping = mmap.mmap(file.fileno(), 0)
    shape, dtype, offset, strides = layout
    array = numpy.ndarray.__new__(cls, shape, dtype, mapping, offset, strides)
    if isinstance(array, numpy.memmap):  # `flush` needs these attributes.
        vars(array).update(_mmap=mapping, filename=path, offset=offset, mode="r+")
    return array


def _read_only(array: Any) -> Any:
    array.flags.writeable = False
    return array


def reduce_read_only(array: Any, mapping: mmap.mmap, stand_in: Callable[[FileRange], object]) -> Reduced:
    """Return how to pickle an array on a read-only mapping, like ``__reduce__``; or ``NotImplemented`` for numpy's way.

    ``stand_in`` returns the placeholder that is pickled for a range of a file.
    """
    # Short arrays, which stay inside the pickle stream anyway, and arrays of objects are always left to numpy.
    if array.nbytes < SHARED_BYTES or array.dtype.hasobject or not memoryview(mapping).readonly:
        return NotImplemented

    # Find the memory that the array spans. With a negative stride, some of it lies before the first element.
    steps = [(length - 1) * stride for length, stride in zip(array.shape, array.strides, strict=True)]
    before = -sum(step for step in steps if step < 0)
    size = sum(map(abs, steps)) + array.itemsize
    start = array.ctypes.data - before

    buffer = None
    is_dense = array.flags.forc  # Contiguous, in the order of Fortran or C.
    is_memmap = hasattr(array, "mode")
    is_file_huge = len(mapping) > _pickles.MAX_BYTES
    if is_file_huge and (
        (is_dense and not is_memmap)  # Case 3 at the top of this file: a contiguous plain ndarray.
        or array.nbytes > _pickles.MAX_BYTES  # Case 1: a huge array.
    ):
        # A range. If the file cannot be opened, for example after its deletion, case 2 or 4 applies instead.
        origin = _origin(array, mapping)
        with suppress(OSError):
            buffer = stand_in(FileRange(OpenFile.at(origin.path, origin.inode), start - origin.zero, size))
    if buffer is None and is_dense and is_memmap:
        # Case 2: a copy. Only writable buffers are copied at submission, so wrap the array's memory in a view that
        # claims to be writable.
        memory: Any = (ctypes.c_ubyte * size).from_address(start)
        memory.array = array  # Keeps the mapping alive.
        buffer = pickle.PickleBuffer(memory)
    if buffer is None:
        return NotImplemented  # Case 4.
    return _array, (type(array), array.shape, array.dtype, buffer, before, array.strides)


def _array(cls: type, *layout: object) -> Any:
    """Rebuild an array from its shape, dtype, buffer, offset and strides."""
    array = sys.modules["numpy"].ndarray(*layout).view(cls)
    # The task may write to its array, except if that is not contiguous, because its elements may then overlap.
    array.flags.writeable = array.flags.forc
    return array


def _origin(array: Any, mapping: mmap.mmap) -> _Origin:
    """Ask Linux for the file behind a mapping. The file name that numpy has noted may belong to another file by now.

    If the file cannot be found out, as on other systems, the result has an empty path.
    """
    if mapping not in _origins:
        origin = _Origin(0, 0, "")
        with suppress(OSError):
            for line in Path("/proc/self/maps").read_bytes().splitlines():
                addresses, _, offset, _, inode, *path = line.split(maxsplit=5)
                start, end = (int(address, 16) for address in addresses.split(b"-"))
                if path and start <= array.ctypes.data < end:
                    origin = _Origin(start - int(offset, 16), int(inode), os.fsdecode(path[0]))
        _origins[mapping] = origin
    return _origins[mapping]
