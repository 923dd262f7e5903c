"""Handlers of every kind that wait, in a function called `stuck_...`, until the test releases them."""

import asyncio
import ctypes
import sys
import time
from collections.abc import AsyncIterator, Iterator

import trio
from _worker_apps import folder

import rpcnet
import rpcnet.ext.asyncio


def is_released():
    return (folder() / "release").exists()


def stuck_in_thread():
    while not is_released():
        time.sleep(0.05)


async def stuck_in_task(library):
    while not is_released():
        await library.sleep(0.05)


@rpcnet.service
class InTrio:
    @rpcnet.rpc
    async def plain(self, text: str) -> None:
        await stuck_in_task(trio)

    @rpcnet.rpc
    async def child(self, text: str) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(stuck_in_task, trio)

    @rpcnet.rpc
    async def to_thread(self, text: str) -> None:
        await trio.to_thread.run_sync(stuck_in_thread)

    @rpcnet.rpc
    async def stream(self, text: str) -> AsyncIterator[int]:
        yield 1
        await stuck_in_task(trio)

    @rpcnet.rpc
    @rpcnet.batched(max_size=2, max_wait=50)
    async def batch(self, text: list[str]) -> list[str]:
        await stuck_in_task(trio)
        return text


@rpcnet.service
class InThread:
    @rpcnet.rpc
    def plain(self, text: str) -> None:
        stuck_in_thread()

    @rpcnet.rpc
    def stream(self, text: str) -> Iterator[int]:
        yield 1
        stuck_in_thread()

    @rpcnet.rpc
    @rpcnet.batched(max_size=2, max_wait=50)
    def batch(self, text: list[str]) -> list[str]:
        stuck_in_thread()
        return text


@rpcnet.service(asyncio=True)
class InAsyncio:
    @rpcnet.rpc
    async def plain(self, text: str) -> None:
        await stuck_in_task(asyncio)

    @rpcnet.rpc
    async def gather(self, text: str) -> None:
        await asyncio.gather(stuck_in_task(asyncio), asyncio.sleep(0))

    @rpcnet.rpc
    async def group(self, text: str) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(stuck_in_task(asyncio))

    @rpcnet.rpc
    async def wait_for(self, text: str) -> None:
        await asyncio.wait_for(stuck_in_task(asyncio), 1000)

    @rpcnet.rpc
    async def to_thread(self, text: str) -> None:
        await asyncio.shield(asyncio.to_thread(stuck_in_thread))

    @rpcnet.rpc
    async def as_in_django(self, text: str) -> None:
        from asgiref.sync import sync_to_async  # noqa: PLC0415

        await sync_to_async(stuck_in_thread, thread_sensitive=False)()

    @rpcnet.rpc
    async def stream(self, text: str) -> AsyncIterator[int]:
        yield 1
        await stuck_in_task(asyncio)

    @rpcnet.rpc
    @rpcnet.batched(max_size=2, max_wait=50)
    async def batch(self, text: list[str]) -> list[str]:
        await stuck_in_task(asyncio)
        return text


@rpcnet.service
class Blocking:
    @rpcnet.rpc
    async def block(self, waits_first: bool) -> None:
        if waits_first:
            await trio.lowlevel.checkpoint()
        (folder() / "blocks").touch()
        stuck_in_thread()
        raise KeyError

    @rpcnet.rpc
    async def hold_gil(self) -> None:
        with (folder() / "lock").open() as lock:
            ctypes.PyDLL(None).flock(lock.fileno(), 2)

    @rpcnet.rpc
    async def ping(self) -> None:
        pass


async def in_trio(call, proceed):
    return await proceed()


@rpcnet.ext.asyncio.middleware
async def in_asyncio(call, proceed):
    return await proceed()


kinds = [InTrio, InThread, InAsyncio]
layers = [in_asyncio, in_trio]


def restless():
    """Return the services, in a process whose threads interrupt each other all the time."""
    sys.setswitchinterval(1e-5)
    return [kind() for kind in kinds]
