"""Small programs, each with a bug that only a fault reveals, and with its correction.

An instance is the database that outlives the processes. ``main`` is the program of each of three hosts, and ``check``
the invariant.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
import uuid
from collections import Counter
from contextlib import nullcontext, suppress

import attrs
import trio

import rpcnet
import rpcnet.ext.asyncio
from rpcnet.testing import FaultSchedule, HostGone, SimulatedCluster, on_exit

HOSTS = ("a", "b", "c")
log = logging.getLogger("app")


def open_node(name: str, *services: object, api=rpcnet) -> rpcnet.Node:
    return api.Node(name, seeds=[f"{host}:7946" for host in HOSTS], services=services)


def repeated(items: list) -> list:
    return [item for item, count in Counter(items).items() if count > 1]


@attrs.define
class DoubleCharge:
    """A method is declared idempotent, but its retry charges again. The correction looks up the order first."""

    is_corrected: bool
    charges: list[str] = attrs.Factory(list)

    async def main(self, name: str) -> None:
        async with open_node(name, Shop(self)) as node:
            while True:
                with suppress(rpcnet.RpcNetError):
                    await node.stub(Shop).order(uuid.uuid4().hex[:8])
                await trio.sleep(1)

    def check(self) -> None:
        assert self.charges
        assert not repeated(self.charges), f"charged twice: {repeated(self.charges)}"


@rpcnet.service
@attrs.define
class Shop:
    database: DoubleCharge

    @rpcnet.rpc(idempotent=True)
    async def order(self, order: str) -> None:
        if not (self.database.is_corrected and order in self.database.charges):
            self.database.charges.append(order)
        await trio.sleep(1)  # sends the receipt


@attrs.define
class StaleLock:
    """Only ``finally`` releases a lock. The correction ties it to the connection, like an advisory lock."""

    is_corrected: bool
    holder: str | None = None
    locked_at: float = 0.0

    async def main(self, name: str) -> None:
        if self.is_corrected:
            on_exit(lambda: self.release(name))
        async with open_node(name):
            while True:
                if self.holder is None:
                    self.holder, self.locked_at = name, trio.current_time()
                    try:
                        log.info("takes the lock")
                        await trio.sleep(2)
                    finally:
                        self.release(name)
                await trio.sleep(1)

    def release(self, name: str) -> None:
        if self.holder == name:
            self.holder = None

    def check(self) -> None:
        assert trio.current_time() - self.locked_at < 5, f"never released by {self.holder}"


@attrs.define
class MissedRestart:
    """Nodes take over the jobs of those that fail or leave. The correction also does so after a restart."""

    is_corrected: bool
    jobs: dict[tuple[str, int], float] = attrs.Factory(dict)
    """When each unfinished job began, by the name and the boot id of its node."""

    async def main(self, name: str) -> None:
        async with open_node(name) as node, trio.open_nursery() as nursery:
            nursery.start_soon(self.take_over, node)
            owner = (name, node.membership.local.boot_id)
            while True:
                self.jobs[owner] = trio.current_time()
                await trio.sleep(3)
                self.jobs.pop(owner, None)
                await trio.sleep(1)

    async def take_over(self, node: rpcnet.Node) -> None:
        restarts = [rpcnet.NodeReplaced, rpcnet.NodeJoined] if self.is_corrected else []
        async with node.events(rpcnet.NodeFailed, rpcnet.NodeLeft, *restarts) as events:
            async for _ in events:
                living = {(member.name, member.boot_id) for member in node.registry.nodes() if member.is_usable}
                for owner in sorted(self.jobs.keys() - living):
                    log.info("finishes the job of %s", owner[0])
                    del self.jobs[owner]

    def check(self) -> None:
        orphans = [name for (name, _), began in self.jobs.items() if trio.current_time() - began > 5]
        assert not orphans, f"never finished: the job of {orphans}"


@attrs.define
class TwoLeaders:
    """The first live node numbers the invoices, and assumes that no other does. The correction is compare-and-set."""

    is_corrected: bool
    counter: int = 0
    invoices: list[int] = attrs.Factory(list)

    async def main(self, name: str) -> None:
        async with open_node(name) as node:
            while True:
                await trio.sleep(0.5)
                if node.registry.where("")[0].name == name:
                    last = self.counter
                    await trio.sleep(1)  # renders the invoice
                    if not self.is_corrected or self.counter == last:
                        self.counter = last + 1
                        self.invoices.append(last + 1)
                        log.info("issues invoice %d", last + 1)

    def check(self) -> None:
        assert self.invoices
        assert not repeated(self.invoices), f"issued twice: {repeated(self.invoices)}"


@attrs.define
class LostUpdate:
    """A plain handler reads, waits and writes, and a delay makes two calls overlap. The correction is a lock."""

    is_corrected: bool
    balance: int = 0
    deposits: int = 0

    async def main(self, name: str) -> None:
        async with open_node(name, *([Account(self)] if name == "a" else [])) as node:
            while True:
                await trio.sleep(3 - (time.time() - HOSTS.index(name)) % 3)  # each host has a second of its own
                with suppress(rpcnet.RpcNetError):
                    await node.stub(Account, timeout=10).deposit()
                await trio.sleep(0.1)

    def check(self) -> None:
        assert self.balance == self.deposits, f"lost update: {self.deposits} deposits, balance {self.balance}"


@rpcnet.service
class Account:
    def __init__(self, database: LostUpdate) -> None:
        self._database = database
        self._lock = threading.Lock() if database.is_corrected else nullcontext()

    @rpcnet.rpc
    def deposit(self) -> None:
        with self._lock:
            balance = self._database.balance
            time.sleep(0.1)
            self._database.balance = balance + 1
            self._database.deposits += 1


@attrs.define
class ExpiredLease:
    """The holder of a lease writes after it has expired. The correction makes the database check a fencing token."""

    is_corrected: bool
    token: int = 0
    expires_at: float = 0.0
    writes: list[int] = attrs.Factory(list)

    async def main(self, name: str) -> None:
        async with open_node(name):
            while True:
                if time.time() >= self.expires_at:
                    self.expires_at = time.time() + 5
                    token = self.token = self.token + 1
                    log.info("takes lease %d", token)
                    await trio.sleep(1)
                    self.write_and_release(token)
                await trio.sleep(0.3)

    def write_and_release(self, token: int) -> None:
        if token == self.token or not self.is_corrected:
            log.info("writes with lease %d", token)
            self.writes.append(token)
        if token == self.token:
            self.expires_at = 0.0

    def check(self) -> None:
        assert self.writes
        assert self.writes == sorted(self.writes), "stale write over that of a later lease"


# --- asyncio programs


@attrs.define
class LateReservation:
    """A cancellation overtakes the reservation that has timed out. The correction remembers cancellations."""

    is_corrected: bool
    held: set[str] = attrs.Factory(set)
    cancelled: set[str] = attrs.Factory(set)

    async def main(self, name: str) -> None:
        async with open_node(name, Stock(self), api=rpcnet.ext.asyncio) as node:
            stock = node.stub(Stock, timeout=2)
            while True:
                await asyncio.sleep(1)
                order = uuid.uuid4().hex[:8]
                try:
                    await stock.reserve(order)
                except rpcnet.RpcNetError:
                    with suppress(rpcnet.RpcNetError):
                        await stock.cancel(order)

    def check(self) -> None:
        assert self.held
        assert not self.held & self.cancelled, f"cancelled but held: {sorted(self.held & self.cancelled)}"


@rpcnet.service(asyncio=True)
@attrs.define
class Stock:
    database: LateReservation

    @rpcnet.rpc
    async def reserve(self, order: str) -> None:
        await asyncio.sleep(0.05)  # so a request that arrives together with its CANCEL frame has no effect
        if not (self.database.is_corrected and order in self.database.cancelled):
            self.database.held.add(order)

    @rpcnet.rpc(idempotent=True)
    async def cancel(self, order: str) -> None:
        self.database.cancelled.add(order)
        self.database.held.discard(order)


@attrs.define
class LateFill:
    """A fill of a shared cache arrives after the next invalidation. The correction compares their versions."""

    is_corrected: bool
    cached: dict[str, int] = attrs.Factory(dict)
    invalidated: dict[str, int] = attrs.Factory(dict)
    versions: Counter[str] = attrs.Factory(Counter)
    stale: list[tuple[str, int]] = attrs.Factory(list)

    async def main(self, name: str) -> None:
        async with open_node(name, Cache(self), api=rpcnet.ext.asyncio) as node:
            cache, key = node.stub(Cache, timeout=2), f"price-{name}"
            while True:
                with suppress(rpcnet.RpcNetError):
                    await cache.fill(key, self.versions[key])
                self.versions[key] += 1
                with suppress(rpcnet.RpcNetError):
                    await cache.invalidate(key, self.versions[key])
                    await asyncio.sleep(2)
                    if self.cached.get(key, self.versions[key]) < self.versions[key]:
                        self.stale.append((key, self.cached[key]))
                await asyncio.sleep(0.1)

    def check(self) -> None:
        assert self.invalidated
        assert not self.stale, f"stale read: {self.stale[0]}"


@rpcnet.service(asyncio=True)
@attrs.define
class Cache:
    store: LateFill

    @rpcnet.rpc
    async def fill(self, key: str, version: int) -> None:
        await asyncio.sleep(0.05)
        if not (self.store.is_corrected and version < self.store.invalidated.get(key, 0)):
            self.store.cached[key] = version

    @rpcnet.rpc(idempotent=True)
    async def invalidate(self, key: str, version: int) -> None:
        self.store.invalidated[key] = max(version, self.store.invalidated.get(key, 0))
        self.store.cached.pop(key, None)


# --- the scenario

IN_ASYNCIO = (LateReservation, LateFill)


async def scenario(program: type, cluster: SimulatedCluster, *, is_corrected: bool, schedule: FaultSchedule) -> None:
    application = program(is_corrected)
    for name in HOSTS:
        await cluster.spawn(application.main, name, name=name, asyncio=program in IN_ASYNCIO)
    await cluster.converged()
    await cluster.play(schedule)
    await cluster.converged(within=60)
    may_be_suspected = any(isinstance(fault, HostGone) for fault in schedule.faults)  # and not yet declared failed
    await trio.sleep(15 if may_be_suspected else 6)
    application.check()
