"""The node's middleware can read arguments with arrays, and they reach the handler as they were sent."""

from __future__ import annotations

import array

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
