"""A service with stored values in Trio, plain and asyncio handlers, and a cluster that serves it."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from functools import partial

import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, SimulatedNode

BALANCE = 100


@dataclass
class Account:
    balance: int = BALANCE


@dataclass
class Log:
    items: list[int] = field(default_factory=list)


class Refused(rpcnet.ApplicationError):
    """The answer of a block that raises. It has what the block has read."""

    items: list[int]


def _apply(log: Log, operation: str, item: int) -> list[int]:
    """Be the body of a block, and return the items that it has found."""
    found = list(log.items)
    if operation != "read":
        log.items.append(item)
    if operation == "raise":
        raise Refused(items=found)
    return found


def _items(log: Log | None) -> list[int] | None:
    return None if log is None else log.items


def _transfer(accounts: tuple[Account, ...], amount: int) -> list[int]:
    """Move an amount from the first account to the second, and return all balances."""
    accounts[0].balance -= amount
    accounts[1].balance += amount
    return [account.balance for account in accounts]


@rpcnet.service
class Logs:
    """Each kind of handler has the same operations: "append", "read", "raise", "get" and "delete"."""

    @rpcnet.stored("logs")
    def log(self, key: str) -> Log:
        return Log()

    @rpcnet.stored("accounts")
    def account(self, name: str) -> Account:
        return Account()

    async def _in_task(self, key: str, operation: str, item: int, sleep) -> list[int] | None:
        if operation == "get":
            return _items(await self.log(key).get())
        if operation == "delete":
            return await self.log(key).delete()
        async with self.log(key) as log:
            try:
                return _apply(log, operation, item)
            finally:
                await sleep()

    def _in_thread(self, key: str, operation: str, item: int, seconds: float) -> list[int] | None:
        if operation == "get":
            return _items(self.log(key).get())
        if operation == "delete":
            return self.log(key).delete()
        with self.log(key) as log:
            time.sleep(seconds)
            return _apply(log, operation, item)

    @rpcnet.rpc(key="key", raises=[Refused])
    async def in_trio(self, key: str, operation: str, item: int = 0, seconds: float = 0.0) -> list[int] | None:
        return await self._in_task(key, operation, item, partial(trio.sleep, seconds))

    @rpcnet.rpc(raises=[Refused])
    async def in_trio_anywhere(self, key: str, operation: str, item: int = 0, seconds: float = 0.0) -> list[int] | None:
        return await self._in_task(key, operation, item, partial(trio.sleep, seconds))

    @rpcnet.rpc(key="key", raises=[Refused])
    def in_thread(self, key: str, operation: str, item: int, seconds: float) -> list[int] | None:
        return self._in_thread(key, operation, item, seconds)

    @rpcnet.rpc(raises=[Refused])
    def in_thread_anywhere(self, key: str, operation: str, item: int, seconds: float) -> list[int] | None:
        return self._in_thread(key, operation, item, seconds)

    @rpcnet.rpc(key="key", raises=[Refused], asyncio=True)
    async def in_asyncio(self, key: str, operation: str, item: int, seconds: float) -> list[int] | None:
        return await self._in_task(key, operation, item, partial(asyncio.sleep, seconds))

    @rpcnet.rpc(raises=[Refused], asyncio=True)
    async def in_asyncio_anywhere(self, key: str, operation: str, item: int, seconds: float) -> list[int] | None:
        return await self._in_task(key, operation, item, partial(asyncio.sleep, seconds))

    @rpcnet.rpc
    async def transfer_in_trio(self, names: list[str], amount: int, seconds: float) -> list[int]:
        async with rpcnet.together(*map(self.account, names)) as accounts:
            await trio.sleep(seconds)
            return _transfer(accounts, amount)

    @rpcnet.rpc
    def transfer_in_thread(self, names: list[str], amount: int, seconds: float) -> list[int]:
        with rpcnet.together(*map(self.account, names)) as accounts:
            time.sleep(seconds)
            return _transfer(accounts, amount)

    @rpcnet.rpc(asyncio=True)
    async def transfer_in_asyncio(self, names: list[str], amount: int, seconds: float) -> list[int]:
        async with rpcnet.together(*map(self.account, names)) as accounts:
            await asyncio.sleep(seconds)
            return _transfer(accounts, amount)


async def start_logs(cluster: SimulatedCluster, count: int, **options) -> list[SimulatedNode]:
    """Start nodes that serve :class:`Logs`, and wait until the cluster has converged."""
    nodes = await cluster.start(count, services=lambda _: [Logs()], **options)
    await cluster.converged()
    return nodes


async def at(node: SimulatedNode, operation: str, item: int = 0, seconds: float = 0.0, *, key: str = "k"):
    """Let a node call itself."""
    return await node.node.stub(Logs, node=node.node.id, timeout=60).in_trio_anywhere(key, operation, item, seconds)
