"""The queue of handlers that compute lasts only as long as they do."""

from __future__ import annotations

import pytest
import trio

from rpcnet._handlers.turns import Turns

HANDLERS, STEPS = 20, 8


@pytest.mark.parametrize("keep_computing", [False, True])
async def test_busy_handlers_queue_only_while_some_of_their_steps_are_long(keep_computing):
    turns, queued = Turns(), 0

    async def handle(number: int) -> None:
        nonlocal queued
        for _ in range(STEPS):
            if "step" in turns.steps:
                queued += 1
                await turns.wait()
            if keep_computing and number % 2:
                turns.on_long_step("step")
            await trio.lowlevel.checkpoint()

    turns.on_long_step("step")
    async with trio.open_nursery() as nursery:
        for number in range(HANDLERS):
            nursery.start_soon(handle, number)
    assert queued == HANDLERS * STEPS if keep_computing else queued <= 2 * HANDLERS
