"""A service for ``rpcnet run`` whose calls keep a gateway's connections busy until a test releases them."""

from __future__ import annotations

import trio

import rpcnet


@rpcnet.service
class Orders:
    def __init__(self) -> None:
        self._numbers: list[int] = []
        self._released = trio.Event()

    @rpcnet.rpc
    async def place(self, number: int) -> None:
        self._numbers.append(number)
        await self._released.wait()

    @rpcnet.rpc
    async def release(self) -> None:
        self._released.set()

    @rpcnet.rpc
    async def placed(self) -> list[int]:
        return self._numbers
