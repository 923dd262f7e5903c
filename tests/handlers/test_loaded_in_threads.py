"""Loaded values and real threads."""

from __future__ import annotations

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import trio

import rpcnet
from _stepping import PATIENCE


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


async def test_a_value_stays_open_for_a_thread_that_outlives_its_server():
    async def call():
        async with rpcnet.connect(address) as connection:
            with pytest.raises(rpcnet.Unavailable):
                await connection.stub(Tenants).hold()

    tenants = Tenants()
    try:
        async with trio.open_nursery() as nursery, rpcnet.Server([tenants], drain_timeout=0) as server:
            address = server.address
            nursery.start_soon(call)
            assert await trio.to_thread.run_sync(tenants.holds.wait, PATIENCE)
        assert tenants.open == {"held"}
    finally:
        tenants.may_end.set()
