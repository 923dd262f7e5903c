"""Two versions of a service, for the tests of clusters in which both run."""

from __future__ import annotations

import enum
from collections.abc import AsyncIterator

import rpcnet

OldMode = enum.Enum("Mode", "KEEP ARCHIVE")
NewMode = enum.Enum("Mode", "KEEP DELETE ARCHIVE")


@rpcnet.service(name="shop")
class Old:
    @rpcnet.rpc
    async def clear(self, mode: OldMode) -> None: ...

    @rpcnet.rpc
    async def close(self, dry_run: bool) -> None: ...

    @rpcnet.rpc
    async def price(self, item: str) -> str:
        return f"1: {item}"

    @rpcnet.rpc
    async def watch(self, item: str) -> AsyncIterator[str]:
        for _ in range(3):
            yield f"1: {item}"

    @rpcnet.rpc
    async def total(self, prices: AsyncIterator[int]) -> int:
        return sum([price async for price in prices])

    @rpcnet.rpc
    async def sell(self, items: AsyncIterator[str]) -> AsyncIterator[str]:
        async for item in items:
            yield f"1: {item}"


@rpcnet.service(name="shop", version=2)
class New:
    @rpcnet.rpc
    async def clear(self, mode: NewMode) -> None: ...

    @rpcnet.rpc
    async def close(self, force: bool) -> None: ...

    @rpcnet.rpc
    async def price(self, item: str, discount: float = 0.0) -> str:
        return f"2: {item}"

    @rpcnet.rpc
    async def watch(self, item: str, since: int = 0) -> AsyncIterator[str]:
        for _ in range(3):
            yield f"2: {item}"

    @rpcnet.rpc
    async def total(self, prices: AsyncIterator[int], times: int = 1) -> int:
        return times * sum([price async for price in prices])

    @rpcnet.rpc
    async def sell(self, items: AsyncIterator[str], till: str = "") -> AsyncIterator[str]:
        async for item in items:
            yield f"2: {item}"

    @rpcnet.rpc
    async def stock(self) -> int:
        return 7
