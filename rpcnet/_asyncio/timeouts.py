"""Timeouts of asyncio tasks whose deadline is sent with their calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

deadlines: dict[object, float] = {}
"""The deadlines of the asyncio tasks that are inside :func:`timeout`, in the time of their loop."""


@asynccontextmanager
async def timeout(delay: float) -> AsyncGenerator[None, None]:
    """Limit the duration of a block, like ``asyncio.timeout``, and pass the deadline on to calls made in it.

    ``asyncio.timeout`` also cancels a call in time. But only a known deadline is sent with the call, so that the server
    stops on its own, and calls made by the handler inherit the deadline.

    Args:
        delay: seconds.

    Raises:
        TimeoutError: the block took too long.
    """
    task, until = asyncio.current_task(), asyncio.get_running_loop().time() + delay
    if task is None:
        raise RuntimeError("timeout() is for asyncio tasks")
    before = deadlines.get(task)
    deadlines[task] = until if before is None else min(until, before)
    try:
        async with asyncio.timeout_at(until):
            yield
    finally:
        if before is None:
            del deadlines[task]
        else:
            deadlines[task] = before
