"""A service that records which process has started each call, for the tests under load."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Iterator

import trio
from _worker_apps import folder

import rpcnet

VALUES = 5


@rpcnet.service
class Recorder:
    """No method is idempotent, so no retry can hide a lost call."""

    def _record(self, number: int) -> None:
        with (folder() / f"started {os.getpid()}").open("a") as file:
            file.write(f"{number}\n")

    @rpcnet.rpc
    def plain(self, number: int) -> int:
        self._record(number)
        time.sleep(0.001)
        return number

    @rpcnet.rpc
    async def waiting(self, number: int) -> int:
        self._record(number)
        await trio.sleep(0.001)
        return number

    @rpcnet.rpc
    def counting(self, number: int) -> Iterator[int]:
        self._record(number)
        yield from range(number, number + VALUES)

    @rpcnet.rpc
    async def echoing(self, number: int, values: AsyncIterator[int]) -> AsyncIterator[int]:
        self._record(number)
        async for value in values:
            yield value

    @rpcnet.rpc
    async def long_call(self, number: int) -> int:
        """Last until the process drains, and for longer than the node takes to stop one without calls."""
        self._record(number)
        await rpcnet.current_call().draining.wait()
        await trio.sleep(0.2)
        return number

    @rpcnet.rpc
    async def long_stream(self, number: int) -> AsyncIterator[int]:
        yield number
        yield await self.long_call(number) + 1
