"""Closed values and failed loads leave nothing in memory, with real threads and without automatic collections."""

from __future__ import annotations

import gc
import weakref
from contextlib import asynccontextmanager

import pytest
import trio

import rpcnet
from _stepping import PATIENCE
from _trio_asyncio import needs_trio_asyncio

KINDS = ["returning", "generator", "trio", pytest.param("asyncio", marks=needs_trio_asyncio)]


class Tensor:
    pass


@pytest.fixture(autouse=True)
def collections():
    """Turn automatic collections off, and return a list that grows with each explicit one."""
    seen = []
    gc.disable()
    gc.callbacks.append(note := lambda phase, _: phase == "start" and seen.append(phase))
    yield seen
    gc.callbacks.remove(note)
    gc.enable()


@asynccontextmanager
async def serving(kind, load, **options):
    def returning(self, key):
        return load()

    def generator(self, key):
        yield load()

    async def in_task(self, key):
        yield load()

    @rpcnet.service(asyncio=kind == "asyncio")
    class Models:
        model = rpcnet.loaded(**options)({"returning": returning, "generator": generator}.get(kind, in_task))

        @rpcnet.rpc
        def use_in_thread(self, key: int) -> bool:
            try:
                with self.model(key):
                    return True
            except MemoryError:
                return False

        @rpcnet.rpc
        async def use(self, key: int) -> bool:
            try:
                async with self.model(key):
                    return True
            except MemoryError:
                return False

    async with rpcnet.Server([Models()]) as server, rpcnet.connect(server.address) as connection:
        yield connection.stub(Models)


async def until_empty(alive):
    with trio.fail_after(PATIENCE):
        while alive:  # noqa: ASYNC110 - any thread may drop the last reference
            await trio.sleep(0.005)


@pytest.mark.parametrize("kind", KINDS)
async def test_the_variables_of_a_failed_load_are_freed(kind):
    alive = weakref.WeakSet()

    def load():
        tensor = Tensor()
        alive.add(tensor)
        raise MemoryError

    async with serving(kind, load) as models:
        for use in (models.use, models.use_in_thread):
            assert not await use(1)
            await until_empty(alive)
