"""Stored counters in each kind of handler, for a ``Server`` and its worker processes."""

import asyncio
import time

import trio

import rpcnet

from .state import stored_method


def _increment(counter, before, *, is_refused):
    counter["count"] = before + 1
    if is_refused:
        raise rpcnet.Aborted("the block has changed nothing")
    return counter["count"]


@rpcnet.service
class InThreads:
    counter = stored_method("threads")

    @rpcnet.rpc
    def count(self, key: str, is_refused: bool) -> int:
        with self.counter(key) as counter:
            before = counter["count"]
            time.sleep(0.001)
            return _increment(counter, before, is_refused=is_refused)


@rpcnet.service
class InTrio:
    counter = stored_method("trio")

    @rpcnet.rpc
    async def count(self, key: str, is_refused: bool) -> int:
        async with self.counter(key) as counter:
            before = counter["count"]
            await trio.sleep(0.001)
            return _increment(counter, before, is_refused=is_refused)


@rpcnet.service(asyncio=True)
class InAsyncio:
    counter = stored_method("asyncio")

    @rpcnet.rpc
    async def count(self, key: str, is_refused: bool) -> int:
        async with self.counter(key) as counter:
            before = counter["count"]
            await asyncio.sleep(0.001)
            return _increment(counter, before, is_refused=is_refused)


def application():
    return [InThreads(), InTrio(), InAsyncio()]
