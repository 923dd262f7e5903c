"""Decides which columns stay in the memory of the message in which they arrived.

A received column can be a view of the message, which saves a copy. But if the program keeps only that column, the whole
message stays in memory. So a column is copied if it is only a small part of its message.

An argument that repeats in many calls may arrive in a memory-mapped file instead. Worker processes share that memory,
so it does not count as memory that a column keeps alive.
"""

from __future__ import annotations

import mmap
from contextlib import suppress
from typing import Any

import numpy as np

from rpcnet._util.system.mappings import file_of, side_by_side

_MOST_KEPT = 8
"""A column may keep a message alive that is at most this many times as large as the column."""
_LEAST_MESSAGE_BYTES = 64 << 10
"""In a shorter message, copies cost more than they free."""


def is_small_part(size: int, message_bytes: int) -> bool:
    """Return whether a column of some size should be copied out of its message."""
    return message_bytes > max(_MOST_KEPT * size, _LEAST_MESSAGE_BYTES)


def detached(array: Any) -> Any:
    """Return an array, or its copy if it would keep far more memory than it uses."""
    return array.copy() if is_small_part(array.nbytes, memory_bytes(array)) else array


def memory_bytes(buffer: Any) -> int:
    """Return how much memory an array or a memoryview keeps alive; 0 if that memory is a shared mapping."""
    owner = _owner(buffer)
    if isinstance(owner, mmap.mmap):
        return 0
    return int(owner.nbytes if isinstance(owner, np.ndarray) else memoryview(owner).nbytes)


def stacked(arrays: list[Any]) -> Any:
    """Return received arrays of one length and dtype as the rows of a two-dimensional array.

    No copy is needed if the arrays are evenly spaced in one message, or if they are in files that can be mapped.
    """
    first = arrays[0]
    if len(arrays) == 1:
        return detached(first)[None]
    owner = _owner(first)
    # If the arrays are evenly spaced in one message, a view with that stride has them as its rows.
    if isinstance(owner, bytearray) and all(_owner(array) is owner and array.flags.c_contiguous for array in arrays):
        memory = np.frombuffer(owner, np.uint8)
        base = _address(memory)
        starts = [_address(array) - base for array in arrays]
        step = starts[1] - starts[0]
        if step >= first.nbytes > 0 and starts == list(range(starts[0], starts[-1] + 1, step)):
            return detached(_rows(arrays, memory, starts[0], step))
    # If they are in shared files, map the files next to each other. Only the arrays without a file are copied.
    files = [file_of(_owner(array), array.nbytes) for array in arrays]
    if any(files):
        with suppress(OSError, ImportError):
            mapping = side_by_side(files, first.nbytes)
            rows = _rows(arrays, np.frombuffer(mapping, np.uint8), 0, len(mapping) // len(arrays))
            for row, array, file in zip(rows, arrays, files, strict=True):
                if file is None:
                    row[:] = array
            return rows
    return np.array(arrays, first.dtype)


def _rows(arrays: list[Any], memory: Any, start: int, step: int) -> Any:
    """Return a view of ``memory`` with a row for each array. The rows begin at ``start``, ``step`` bytes apart."""
    first = arrays[0]
    return np.ndarray((len(arrays), len(first)), first.dtype, memory, start, (step, first.itemsize))


def _address(array: Any) -> int:
    address: int = array.__array_interface__["data"][0]
    return address


def _owner(buffer: Any) -> Any:
    """Return the object whose memory an array or a memoryview uses."""
    while True:
        if isinstance(buffer, memoryview) and buffer.obj is not None:
            buffer = buffer.obj
        elif isinstance(buffer, np.ndarray) and isinstance(buffer.base, (np.ndarray, memoryview, bytes, bytearray)):
            buffer = buffer.base
        else:
            return buffer
