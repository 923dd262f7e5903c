"""Closed values and failed loads leave nothing in memory, with real threads and without automatic collections."""

from __future__ import annotations

import gc
import logging
import math
import weakref
from contextlib import asynccontextmanager

import pytest
import trio

import rpcnet
from _stepping import PATIENCE
from rpcnet._handlers.loaded import loaded_values, value_collector

KINDS = ["returning", "generator", "trio", "asyncio"]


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


@pytest.mark.medium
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


class Model:
    def __init__(self, alive):
        self.hooks = [lambda: self]
        alive.add(self)


@pytest.fixture
def slow_loads(monkeypatch):
    for module in (loaded_values, value_collector):
        monkeypatch.setattr(module, "SLOW_LOAD", 0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_a_value_with_a_cycle_is_freed_before_the_next_is_opened(kind):
    alive = weakref.WeakSet()

    def load():
        assert not alive
        return Model(alive), "tokenizer"

    async with serving(kind, load) as models:
        assert [await models.use_in_thread(1), await models.use(2)] == [True, True]


@pytest.mark.slow
@pytest.mark.usefixtures("slow_loads")
async def test_a_value_with_a_cycle_is_freed_after_its_idle_timeout():
    alive = weakref.WeakSet()
    async with serving("trio", lambda: [Model(alive), *range(10_000)], idle_timeout=0) as models:
        assert await models.use(1)
        await until_empty(alive)


@pytest.mark.slow
@pytest.mark.usefixtures("slow_loads")
async def test_the_cycles_of_a_failed_load_are_freed_before_the_next_load():
    alive = weakref.WeakSet()

    def load():
        assert not alive
        raise MemoryError(Model(alive))

    async with serving("generator", load) as models:
        assert [await models.use(1), await models.use(1)] == [False, False]


async def test_values_without_cycles_cause_no_collection(collections):
    def load():
        tied = Tensor()
        return {"layers": [tied, tied], "activation": lambda: tied, "log": logging.getLogger(), "ok": rpcnet.Status.OK}

    async with serving("generator", load) as models:
        for key in range(5):
            assert await models.use(key)
    assert not collections


async def test_only_quick_loads_depend_on_the_budget_for_collections(collections, monkeypatch):
    monkeypatch.setattr(value_collector, "_MAX_BUDGET", 1e-9)
    monkeypatch.setattr(value_collector, "_SHARE_OF_TIME", 0)
    collector, counts = value_collector.ValueCollector(), []
    for load_seconds in (0, 0, 0, math.inf):
        await collector.collect(load_seconds)
        counts.append(len(collections))
    assert counts == [1, 1, 1, 2]
