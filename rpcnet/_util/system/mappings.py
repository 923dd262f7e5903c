"""Maps sealed files into memory, so that processes can share large arguments without copying them.

A *sealed* file is a file in memory that nobody can change any more. Its mappings are private (copy-on-write): they
share their pages with other processes until they are written to.
"""

from __future__ import annotations

import mmap
import sys
import weakref
from collections.abc import Sequence
from typing import Protocol

_MAP_FIXED = 0x10
"""From the headers of Linux. Python cannot map a file at a given address."""

private_mappings: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()
"""All mappings that exist, so that their number can be limited."""


class SealedFile(Protocol):
    """A file that cannot change, and stays open as long as this object exists."""

    descriptor: int


_files: weakref.WeakKeyDictionary[mmap.mmap, weakref.ref[SealedFile]] = weakref.WeakKeyDictionary()
"""The file behind each result of :func:`map_privately`."""


def map_privately(file: SealedFile) -> mmap.mmap:
    """Return a new mapping of a whole file, or raise ``OSError``."""
    mapping = mmap.mmap(file.descriptor, 0, access=mmap.ACCESS_COPY)
    private_mappings.add(mapping)
    _files[mapping] = weakref.ref(file)
    return mapping


def file_of(memory: object, size: int) -> SealedFile | None:
    """Return the file behind a result of :func:`map_privately`.

    Returns None if ``memory`` is no such mapping, if it does not have the given size, or if its file is closed.
    """
    if not isinstance(memory, mmap.mmap) or len(memory) != size:
        return None
    reference = _files.get(memory)
    return None if reference is None else reference()


def side_by_side(files: Sequence[SealedFile | None], size: int) -> mmap.mmap:
    """Map several files of the same size one after another, and return them as one mapping.

    Each file gets an equal share, which is its size rounded up to whole pages. An entry None gets a share of zeros.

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
    share = size + -size % mmap.PAGESIZE  # rounded up to whole pages
    # Reserve the addresses with an anonymous mapping, and map the files over it. Closing it then unmaps the files too.
    whole = mmap.mmap(-1, share * len(files), access=mmap.ACCESS_COPY)
    start = ctypes.addressof(ctypes.c_char.from_buffer(whole))
    access = mmap.PROT_READ | mmap.PROT_WRITE
    flags = mmap.MAP_PRIVATE | _MAP_FIXED
    for address, file in zip(range(start, start + len(whole), share), files, strict=True):
        if file is not None and map_at(address, size, access, flags, file.descriptor, 0) != address:
            raise OSError("cannot map a file")
    private_mappings.add(whole)
    return whole
