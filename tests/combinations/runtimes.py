"""What differs between code for Trio, for asyncio and for a thread."""

import asyncio
import contextlib
import time

import trio

import rpcnet
import rpcnet.ext.sync

from .ledger import POLL_INTERVAL


class Trio:
    @staticmethod
    async def until(condition, *, is_stubborn=False):
        with trio.CancelScope(shield=is_stubborn):
            while not condition():  # noqa: ASYNC110 - the event comes from another process
                await trio.sleep(POLL_INTERVAL)

    @staticmethod
    def soon(function, *arguments):
        """Call a function as soon as another task could."""
        trio.lowlevel.current_trio_token().run_sync_soon(function, *arguments)

    @staticmethod
    def node():
        return rpcnet.current_call().node


class Asyncio:
    @staticmethod
    async def until(condition, *, is_stubborn=False):
        while not condition():
            with contextlib.suppress(*[asyncio.CancelledError] * is_stubborn):
                await asyncio.sleep(POLL_INTERVAL)

    @staticmethod
    def soon(function, *arguments):
        asyncio.get_running_loop().call_soon(function, *arguments)

    @staticmethod
    def node():
        return rpcnet.current_call().node


class Thread:
    @staticmethod
    def until(condition, *, is_stubborn=False):
        while not condition():
            if not is_stubborn:
                trio.from_thread.check_cancelled()
            time.sleep(POLL_INTERVAL)

    @staticmethod
    def soon(function, *arguments):
        """Do nothing: only the thread's own next step may touch its objects."""

    @staticmethod
    def node():
        return rpcnet.ext.sync.current_node()


RUNTIMES = {"trio": Trio, "asyncio": Asyncio, "thread": Thread}
