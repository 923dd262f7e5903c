"""Private mappings of sealed files, which share their pages with other processes until they are written to."""

from __future__ import annotations

import mmap
import sys
import weakref
from collections.abc import Sequence
from typing import Protocol

_MAP_FIXED = 0x10
"""From the headers of Linux. Python cannot map a file at a given address."""

private_mappings: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()
"""All that exist, so that their number can be limited."""


class SealedFile(Protocol):
    """A file that cannot change, and stays open as long as this object exists."""

    descriptor: int


_files: weakref.WeakKeyDictionary[mmap.mmap, weakref.ref[SealedFile]] = weakref.WeakKeyDictionary()


def map_privately(file: SealedFile) -> mmap.mmap:
    """Return a new mapping of a whole file, or raise ``OSError``."""
    private_mappings.add(mapping := mmap.mmap(file.descriptor, 0, access=mmap.ACCESS_COPY))
    _files[mapping] = weakref.ref(file)
    return mapping


def file_of(memory: object, size: int) -> SealedFile | None:
    """Return the file of a result of :func:`map_privately`, if that has a size and is still open."""
    reference = _files.get(memory) if isinstance(memory, mmap.mmap) and len(memory) == size else None
    return None if reference is None else reference()


def side_by_side(files: Sequence[SealedFile | None], size: int) -> mmap.mmap:
    """Return one mapping with an equal share for each of some files of one size. The share of None is blank.

    Raises:
        OSError: the system refuses.
        ImportError: this Python has no ctypes.
    """
    if sys.platform != "linux":
        raise OSError("only Linux has sealed files")
    if sys.maxsize < 1 << 32:
        raise OSError("the size of off_t is unknown")
    import ctypes  # noqa: PLC0415 - most programs never need it

    map_at = ctypes.CDLL(None).mmap
    map_at.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64
    map_at.restype = ctypes.c_void_p
    share = size + -size % mmap.PAGESIZE
    # The files only replace pages of this new mapping, which unmaps them with its own.
    whole = mmap.mmap(-1, share * len(files), access=mmap.ACCESS_COPY)
    start = ctypes.addressof(ctypes.c_char.from_buffer(whole))
    access = mmap.PROT_READ | mmap.PROT_WRITE
    flags = mmap.MAP_PRIVATE | _MAP_FIXED
    for address, file in zip(range(start, start + len(whole), share), files, strict=True):
        if file is not None and map_at(address, size, access, flags, file.descriptor, 0) != address:
            raise OSError("cannot map a file")
    private_mappings.add(whole)
    return whole
