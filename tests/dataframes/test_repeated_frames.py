"""Calls with the same frame share its bytes, and each handler can modify its own."""

import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from _samples import pa, pd, pl

import rpcnet
from rpcnet._dataframes.memory import stacked
from rpcnet._net.rpc import sealed_parts
from rpcnet._types.arrays import TypedArray, _from_memory
from rpcnet.ext.sync import start_workers

pytestmark = pytest.mark.slow
LONG = {"amount": np.arange(140_000) / 2, "shop": ["north", "south"] * 70_000}
WIDE = {f"column {number}": np.arange(1000) + number for number in range(150)}


@pytest.mark.parametrize("columns", [LONG, WIDE], ids=["long", "wide"])
@pytest.mark.parametrize("make", [pd.DataFrame, pl.DataFrame, pa.table], ids=["pandas", "polars", "arrow"])
async def test_a_repeated_frame_is_sent_once(make, columns):
    frame = make(columns)

    @rpcnet.service
    class Frames:
        @rpcnet.rpc
        async def check(self, found: type(frame), index: int) -> None:
            assert found.equals(frame)
            if make is pd.DataFrame:
                found.iloc[0, 0] = -1

    config = rpcnet.RpcConfig(connect_timeout=60, silence_timeout=60)
    async with (
        rpcnet.Server([Frames()], config=config) as server,
        rpcnet.connect(server.address, config=config) as link,
    ):
        await link.stub(Frames).check(frame, 0)
        once = server.statistics().port.bytes_received
        async with rpcnet.scatter(partial(link.stub(Frames).check, frame), range(22, 26)) as results:
            assert [each async for each in results] == [None] * 4
        assert server.statistics().port.bytes_received - once < 1.2 * once


on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the memory of arguments")


def is_shared(array):
    """Return whether an array is in a mapped file, of which no page has been copied."""
    is_inside = False
    for line in Path("/proc/self/smaps").read_text().splitlines():
        first, second, *_ = line.split()
        if "-" in first:
            start, end = (int(each, 16) for each in first.split("-"))
            is_inside = start <= array.ctypes.data < end and "rpcnet argument" in line
        elif is_inside and first == "Anonymous:":
            return second == "0"
    return False


@on_linux
@pytest.mark.parametrize("make", [pd.DataFrame, pl.DataFrame, pa.table], ids=["pandas", "polars", "arrow"])
async def test_the_columns_of_a_repeated_frame_stay_in_shared_memory(make):
    columns = {f"x{n}": (np.arange(140_001) + n).astype(float if n % 3 else int) for n in range(10)}
    frame = make(columns | {"flag": np.ones(140_001, np.int8)})

    @rpcnet.service
    class Frames:
        @rpcnet.rpc
        async def count_shared(self, found: type(frame), index: int) -> int:
            assert found.equals(frame)
            assert is_shared(found["flag"].to_numpy()) == (make is pa.table)
            shared = sum(is_shared(found[name].to_numpy()) for name in columns)
            if make is pd.DataFrame:
                assert found._mgr.nblocks == frame._mgr.nblocks
                found.iloc[-1] = -1
            return shared

    config = rpcnet.RpcConfig(connect_timeout=60, silence_timeout=60)
    async with (
        rpcnet.Server([Frames()], config=config) as server,
        rpcnet.connect(server.address, config=config) as link,
        rpcnet.scatter(partial(link.stub(Frames).count_shared, frame), range(3)) as results,
    ):
        assert [each async for each in results] == [10] * 3


@on_linux
def test_a_worker_keeps_no_copy_from_the_first_call_with_a_wide_frame():
    from _memory_app import Memory  # noqa: PLC0415 - Polars may be missing

    frame = pl.DataFrame({f"x{n}": np.arange(600_000) + n for n in range(20)})
    with start_workers(Memory, workers=1) as cluster:
        private_bytes = cluster.stub(Memory).private_bytes
        before = private_bytes(frame.head())
        assert min(private_bytes(frame) for _ in range(4)) - before < frame.estimated_size() / 3


@on_linux
@pytest.mark.parametrize("obstacle", [None, "closed files", "a refused mapping"])
def test_a_block_joins_mapped_columns_with_corrected_ones(obstacle):
    contents = [bytes([0, 1] * 2500), bytes([7, 0] * 2500), bytes([1, 1] * 2500)]
    parts = [sealed_parts.SealedPart(sealed_parts.create_sealed_file([each])) for each in contents]
    columns = [_from_memory(np, TypedArray("bool", part.private(), (5000,))) for part in parts]
    if obstacle == "a refused mapping":
        parts[-1].descriptor = -1
    elif obstacle:
        parts.clear()
    block = stacked(columns)
    del parts, columns
    assert block.tobytes() == b"".join(contents).replace(b"\7", b"\1")
    assert list(map(is_shared, block)) == [not obstacle, False, not obstacle]
