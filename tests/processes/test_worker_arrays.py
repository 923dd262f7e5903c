"""The node's middleware can read arguments with arrays, and they reach the handler as they were sent."""

from __future__ import annotations

import array
import re
import sys
from pathlib import Path

import numpy as np
import pytest
from _array_app import Numbers
from _pools import command, config, connected, needs_workers

import rpcnet

pytestmark = pytest.mark.medium

VALUES = array.array("f", range(100_000))


@pytest.mark.parametrize("place", ["node", pytest.param("worker process", marks=[needs_workers, pytest.mark.slow])])
async def test_what_middleware_does_with_the_arguments_does_not_reach_the_handler(place):
    async def overwrite(call, proceed):
        for arguments in (call.arguments, await call.read_arguments()):
            assert bytes(arguments["values"]) == bytes(arguments["buffer"]) == VALUES.tobytes()
            np.frombuffer(arguments["values"], "u1")[:] = 0
            if place == "node":
                arguments["buffer"][-4:] = bytes(4)
        return await proceed()

    service = Numbers() if place == "node" else rpcnet.ProcessPool("_array_app:Numbers", workers=1)
    async with (
        rpcnet.Server([service], middleware=[overwrite], config=config().rpc) as server,
        rpcnet.connect(server.address, config=config().rpc) as connection,
    ):
        for length in range(8):  # which decides where in the message the array begins
            found = await connection.stub(Numbers).echo("x" * length, VALUES, memoryview(VALUES).cast("B"))
            assert found == (VALUES.tobytes(), VALUES.tobytes())


@needs_workers
@pytest.mark.slow
async def test_a_node_without_numpy_can_read_the_arguments(monkeypatch):
    async def note(call, proceed):
        seen.append((call.arguments["tenant"], call.arguments["values"].shape))
        return await proceed()

    seen, pool = [], rpcnet.ProcessPool("_array_app:Numbers", workers=1)
    monkeypatch.delitem(sys.modules, "numpy")
    async with (
        rpcnet.Server([pool], middleware=[note], config=config().rpc) as server,
        rpcnet.connect(server.address, config=config().rpc) as connection,
    ):
        for values in (VALUES[:3], VALUES):
            assert await connection.stub(Numbers).echo("shop", values, memoryview(b"")) == (values.tobytes(), b"")
    assert seen == [("shop", (3,)), ("shop", (len(VALUES),))]


def memory(field, pids):
    texts = [Path(f"/proc/{pid}/status").read_text("utf-8") for pid in pids]
    return sum(int(re.search(rf"{field}:\s+(\d+)", text)[1]) for text in texts) * 1024


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.release
@pytest.mark.parametrize("direction", ["argument", "result"])
async def test_an_array_of_100_mb_takes_at_most_220_mb_in_the_node_and_its_process(direction, tmp_path):
    values = np.arange(12_500_000, dtype=float)
    run = command("-m", "rpcnet", "run", "_array_app:Numbers", "--workers", "1", directory=tmp_path)
    async with run as (node, output), connected(node, output) as connection:
        stub = connection.stub(Numbers, metadata={"odd": "length"})
        pids = node.pid, await stub.pid()
        before = memory("VmRSS", pids)
        if direction == "argument":
            assert await stub.total(values) == values.sum()
        else:
            assert np.array_equal(await stub.count_to(len(values)), values)
        taken = memory("VmHWM", pids) - before
        assert values.nbytes < taken <= 220e6
