"""The hooks of a node whose handlers run in worker processes."""

from __future__ import annotations

import pytest
import sniffio
import trio
from _pools import PATIENCE, needs_workers, pool_of
from _worker_apps import Work

import rpcnet
from rpcnet._asyncio.program import run_as_guest
from rpcnet._net.callback_loop import run_with_callbacks

pytestmark = [needs_workers, pytest.mark.slow]


@pytest.mark.parametrize("run", [run_with_callbacks, run_as_guest])
def test_the_end_of_a_hook_finds_its_async_library(run):
    libraries = []

    @rpcnet.hook
    def note_library(_call):
        yield
        libraries.append(sniffio.current_async_library())  # as `anyio.current_time()` does

    async def main():
        with trio.fail_after(PATIENCE):
            async with rpcnet.Node(services=[pool_of(1)], middleware=[note_library]) as node:
                await node.stub(Work, wait_for_worker=PATIENCE).who()

    run(main)
    assert libraries == ["trio"]
