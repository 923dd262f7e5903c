"""Loaded values with real threads and sockets."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, nullcontext

import pytest
import trio

import rpcnet
from _stepping import PATIENCE
from rpcnet._handlers.threads import limiter


@rpcnet.service
class Tenants:
    def __init__(self):
        self.open, self.most = set(), 0
        self.holds, self.may_end, self.closed = threading.Event(), threading.Event(), threading.Event()

    @rpcnet.loaded(max_items=2)
    def database(self, tenant):
        self.open.add(tenant)
        self.most = max(self.most, len(self.open))
        try:
            yield tenant
        finally:
            self.open.remove(tenant)
            self.closed.set()

    @rpcnet.loaded()
    def bound_to_its_thread(self):
        with closing(sqlite3.connect(":memory:")):
            yield
        self.closed.set()

    def use(self, tenant):
        with self.database(tenant) as value:
            return value == tenant and tenant in self.open

    @rpcnet.rpc
    def use_in_own_threads(self, tenants: list[int]) -> bool:
        with ThreadPoolExecutor(3) as threads:
            return all(threads.map(self.use, tenants)) and all(map(self.use, tenants))

    @rpcnet.rpc
    def hold(self) -> None:
        with self.database("held"):
            self.holds.set()
            self.may_end.wait(PATIENCE)


@pytest.mark.slow
async def test_any_thread_can_use_values_and_none_sees_a_closed_one():
    async def call(first):
        assert await connection.stub(Tenants).use_in_own_threads([(first + step) % 5 for step in range(20)])

    tenants = Tenants()
    async with (
        rpcnet.Server([tenants]) as server,
        rpcnet.connect(server.address) as connection,
        trio.open_nursery() as nursery,
    ):
        for first in range(4):
            nursery.start_soon(call, first)
    assert (tenants.most, tenants.open) == (2, set())


async def test_a_value_is_closed_in_the_thread_that_has_opened_it():
    tenants = Tenants()
    async with rpcnet.Server([tenants]), tenants.bound_to_its_thread():
        pass
    assert tenants.closed.is_set()


@pytest.mark.medium
async def test_a_value_stays_open_for_a_thread_that_outlives_its_server(monkeypatch):
    async def call(address):
        async with rpcnet.connect(address) as connection:
            with pytest.raises(rpcnet.Unavailable):
                await connection.stub(Tenants).hold()

    async def serve(nursery):
        async with rpcnet.Server([tenants], drain_timeout=0) as server:
            nursery.start_soon(call, server.address)
            assert await trio.to_thread.run_sync(tenants.holds.wait, PATIENCE)

    monkeypatch.setattr("rpcnet._assembly.server.CLEANUP_TIMEOUT", 0.1)
    tenants = Tenants()
    try:
        async with trio.open_nursery() as nursery:
            with pytest.raises(rpcnet.NodeCrashed, match="the exit of the loaded values was cut off"):
                await serve(nursery)
        assert tenants.open == {"held"}
    finally:
        tenants.may_end.set()


@pytest.mark.medium
async def test_a_failed_service_ends_the_block_of_its_server_although_a_value_is_in_use():
    is_held, block_has_ended = trio.Event(), trio.Event()

    @rpcnet.service
    class Fragile:
        async def __aenter__(self):
            self._block = trio.open_nursery()
            (await self._block.__aenter__()).start_soon(self._fail)

        async def __aexit__(self, *error):
            return await self._block.__aexit__(*error)

        async def _fail(self):
            await is_held.wait()
            raise KeyError("lost")

        @rpcnet.loaded()
        async def model(self):
            return "model"

        @rpcnet.rpc
        async def hold(self) -> None:
            async with self.model():
                is_held.set()
                await block_has_ended.wait()

    async def call(address):
        async with rpcnet.connect(address) as connection:
            await connection.stub(Fragile).hold()

    async def serve():
        async with rpcnet.Server([Fragile()], drain_timeout=2 * PATIENCE) as server:
            nursery.start_soon(call, server.address)
            try:
                await trio.sleep_forever()
            finally:
                block_has_ended.set()

    with trio.fail_after(PATIENCE):
        async with trio.open_nursery() as nursery:
            with pytest.raises(rpcnet.NodeCrashed):
                await serve()


@rpcnet.service
class Models:
    def __init__(self):
        self.downloaded, self.may_end, self.lock = trio.Event(), threading.Event(), threading.Lock()
        self.computing = []

    @rpcnet.loaded(max_items=2)
    async def model(self, name):
        if name == "cold":
            await self.downloaded.wait()
        return name

    @rpcnet.rpc
    def predict(self, name: str, locks: bool = False) -> str:
        with self.lock if locks else nullcontext(), self.model(name) as model:
            if name == "cold":
                self.computing.append(name)
                self.may_end.wait(PATIENCE)
            return model

    @rpcnet.rpc
    def tokens(self, name: str) -> Iterator[str]:
        yield self.predict(name)


async def until(condition):
    while not condition():  # noqa: ASYNC110 - threads change it
        await trio.sleep(0.005)


@asynccontextmanager
async def with_two_threads(models):
    """Yield a stub, a nursery, and the limiter of the threads."""
    # With a short queue, calls wait at the node.
    rpc = rpcnet.RpcConfig(max_threads=2, max_waiting_calls=100, queue_timeout=PATIENCE, refuse_late_calls=False)
    config = rpcnet.NodeConfig(rpc=rpc)
    with trio.fail_after(PATIENCE):
        async with rpcnet.Node(services=[models], config=config) as node, trio.open_nursery() as nursery:
            try:
                yield node.stub(Models), nursery, node._assembly.table.threads
            finally:
                models.downloaded.set()
                models.may_end.set()


@pytest.mark.medium
@pytest.mark.parametrize("streams", [False, True])
async def test_calls_that_wait_for_a_load_leave_a_thread_for_others_and_then_obey_max_threads(streams, monkeypatch):
    async def ask(name):
        if streams:
            async with stub.tokens(name) as tokens:
                assert [token async for token in tokens] == [name]
        else:
            assert await stub.predict(name) == name

    monkeypatch.setattr(limiter, "_MAX_ASIDE", 4)
    async with with_two_threads(models := Models()) as (stub, nursery, threads):
        await ask("warm")
        async with trio.open_nursery() as impatient:
            for _ in range(5):
                impatient.start_soon(ask, "cold")
            await until(lambda: len(threads._aside) == 4)
            impatient.cancel_scope.cancel()
        await until(lambda: not (threads._aside or threads._running))
        for _ in range(5):
            nursery.start_soon(ask, "cold")
        await until(lambda: len(threads._aside) == 4)
        await ask("warm")
        with pytest.raises(rpcnet.ResourceExhausted, match="4 threads beyond max_threads wait for loaded values"):
            await ask("cold")
        models.downloaded.set()
        await until(lambda: (len(models.computing), len(threads._returning)) == (2, 3))
    assert (len(models.computing), threads.usage()[1]) == (5, 0)


@pytest.mark.medium
async def test_a_thread_that_has_stepped_aside_with_a_lock_does_not_deadlock(monkeypatch):
    monkeypatch.setattr(limiter, "_DEADLOCK_AFTER", 0.05)
    async with with_two_threads(models := Models()) as (stub, nursery, threads):
        async with trio.open_nursery() as first:
            first.start_soon(stub.predict, "cold")
            await until(lambda: threads._blocked)
            nursery.start_soon(stub.predict, "cold", True)
            await until(lambda: threads._aside)
            for _ in range(2):
                nursery.start_soon(stub.predict, "warm", True)
            await until(threads.waiting_numbers)
            first.cancel_scope.cancel()
        await until(lambda: not threads.waiting_numbers())
    assert models.computing == ["cold"]
