"""Arrays of 100 MB with the default settings, between two processes."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import trio
from _big_arrays import Arrays

import rpcnet

COUNT = 25_000_000
SIZE = 4 * COUNT
MARGIN = 32 << 20
"""What a call may take besides its arrays: buffers of QUIC, of sockets and of the allocator."""


def own_peak() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


@pytest.fixture
def address() -> Iterator[str]:
    """Start a server; return its address."""
    program = Path(__file__).with_name("_big_arrays.py")
    # Otherwise glibc keeps up to 50 MB of freed blocks, depending on the timing.
    variables = os.environ | {"MALLOC_MMAP_THRESHOLD_": str(1 << 20)}
    with subprocess.Popen([sys.executable, str(program)], env=variables, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().strip()
        finally:
            process.kill()


async def test_arrays_of_100_megabytes_are_copied_at_most_once_on_each_side(address: str) -> None:
    async with rpcnet.connect(address) as connection:
        stub = connection.stub(Arrays)
        values = np.ones(COUNT, np.float32)
        before, theirs = own_peak(), await stub.peak()
        values.flags.writeable = False
        with trio.fail_after(300):
            assert await stub.total(values) == COUNT
        assert own_peak() - before < MARGIN
        values.flags.writeable = True  # now the caller could change it, so it is copied
        with trio.fail_after(300):
            assert await stub.total(values) == COUNT
        assert own_peak() - before < SIZE + MARGIN
        assert await stub.peak() - theirs < SIZE + MARGIN
        del values
        with trio.fail_after(300):
            found = await stub.count(COUNT)
        assert np.array_equal(found, np.arange(COUNT, dtype=np.float32))
        assert await stub.peak() - theirs < SIZE + MARGIN
