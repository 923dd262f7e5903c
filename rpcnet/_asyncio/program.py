"""Runs a Trio program inside an asyncio loop, as its *guest*, so that its asyncio services need no trio-asyncio."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable

from .guest import Guest


def run_as_guest[T](main: Callable[[], Awaitable[T]]) -> T:
    """Run a Trio function in a new asyncio loop, which is uvloop's if that is installed, and return its result."""

    async def host() -> T:
        guest = await Guest.acquire(handles_signals=True)
        try:
            return await guest.call(main)
        finally:
            await guest.release()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(host())


def new_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop for this thread, which is uvloop's if that is installed."""
    if sys.platform == "win32":
        loop = asyncio.ProactorEventLoop()
    else:
        loop: asyncio.AbstractEventLoop
        try:
            import uvloop  # noqa: PLC0415 - optional
        except ImportError:
            loop = asyncio.SelectorEventLoop()
        else:
            loop = uvloop.new_event_loop()
    asyncio.set_event_loop(loop)
    return loop
