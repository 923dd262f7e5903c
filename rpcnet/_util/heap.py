"""Return the memory that large messages have fragmented to the system.

glibc keeps freed blocks for reuse. Once a small allocation has landed in the block of a large message, the next one no
longer fits there, so a process grows by tens of megabytes although it holds nothing. Trimming releases the pages of
such blocks. Reusing them costs page faults, so it happens rarely, and only while large messages arrive.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable

LARGE_BYTES = 128 << 10
_MIN_INTERVAL = 5.0
_MAX_SHARE_OF_TIME = 0.002
_trim_at = 0.0


def note_large_message() -> None:
    """Note a message of more than ``LARGE_BYTES``, and trim the heap if that is due."""
    global _trim_at  # noqa: PLW0603 - the heap belongs to the whole process
    if (now := time.perf_counter()) >= _trim_at:
        trim, begun = _malloc_trim(), time.thread_time()
        trim(0)
        _trim_at = now + max(_MIN_INTERVAL, (time.thread_time() - begun) / _MAX_SHARE_OF_TIME)


@functools.cache
def _malloc_trim() -> Callable[[int], object]:
    try:
        import ctypes  # noqa: PLC0415 - most processes never need it

        return ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_size_t)(("malloc_trim", ctypes.CDLL("libc.so.6")))
    except (ImportError, OSError, AttributeError):  # another C library
        return bool
