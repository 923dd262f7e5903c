"""Memory that large messages have fragmented returns to the system."""

import ctypes
import mmap
import platform
from pathlib import Path

import pytest

from rpcnet._util import heap

BLOCK_BYTES, BLOCKS = 100_000, 800


def resident_bytes():
    return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * mmap.PAGESIZE


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc is trimmed")
def test_freed_blocks_between_used_ones_are_released_when_it_is_due(monkeypatch):
    blocks = [ctypes.create_string_buffer(b"x" * BLOCK_BYTES) for _ in range(BLOCKS)]
    monkeypatch.setattr(heap, "_trim_at", 0.0)
    heap.note_large_message()
    before, enough = resident_bytes(), BLOCK_BYTES * BLOCKS / 4
    del blocks[::2]
    heap.note_large_message()
    assert before - resident_bytes() < enough
    monkeypatch.setattr(heap, "_trim_at", 0.0)
    heap.note_large_message()
    assert before - resident_bytes() > enough
