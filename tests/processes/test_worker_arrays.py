"""The node's middleware can read arguments with arrays, and they reach the handler as they were sent."""

from __future__ import annotations

import array
import sys

import numpy as np
import pytest
from _array_app import Numbers
from _pools import config, needs_workers

import rpcnet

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
