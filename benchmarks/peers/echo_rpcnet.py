"""The echo of ``echo.py`` with rpcnet's defaults. The variant is ``trio`` or ``uvloop``, perhaps with ``-cluster``."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import uvloop
from harness.measure import Usage, usage
from harness.peering import AsyncioLoop, Loop, Settings
from harness.program import announce, arguments, main

import rpcnet
import rpcnet.ext.asyncio
from peers.rpcnet_peer import TrioLoop


class Uvloop(AsyncioLoop):
    """uvloop as a :class:`Loop`."""

    def run[T](self, function: Callable[[], Awaitable[T]]) -> T:
        return uvloop.run(function())


class EchoPeer:
    """rpcnet on both sides, in the same kind of loop."""

    def __init__(self, settings: Settings, loop: Loop) -> None:
        is_asyncio = isinstance(loop, AsyncioLoop)

        @rpcnet.service(asyncio=is_asyncio)
        class Echo:
            @rpcnet.rpc
            async def echo(self, data: bytes) -> bytes:
                return data

            @rpcnet.rpc
            async def usage(self) -> Usage:
                return usage()

        self._settings = settings
        self._loop = loop
        self._service = Echo
        self._api = rpcnet.ext.asyncio if is_asyncio else rpcnet

    async def serve(self) -> None:
        async with self._api.Node(services=[self._service()]) as node:
            announce(node.address)
            await self._loop.event().wait()

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Any]:
        if self._settings.variant.endswith("-cluster"):
            connecting = self._api.connect_cluster([self._settings.address])
        else:
            connecting = self._api.connect(self._settings.address)
        async with connecting as client:
            yield client.stub(self._service)


if __name__ == "__main__":
    _, given = arguments(__doc__)
    main(EchoPeer, TrioLoop() if given.variant.startswith("trio") else Uvloop(), __doc__)
