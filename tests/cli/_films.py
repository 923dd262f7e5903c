"""A service of files whose transfers can be resumed; the tests of ``rpcnet call --continue`` call it."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import trio

import rpcnet


@rpcnet.service
class Films:
    """Saves and sends files.

    The transfer of a film called ``long`` stops in the middle, and that of ``torn`` fails there, unless it is resumed.
    """

    @rpcnet.rpc
    async def download(self, path: str, start: int) -> AsyncIterator[bytes]:
        async for block in rpcnet.read_file(path, start=start):
            yield block
            if not start and "long" in path:
                await trio.sleep_forever()
            if not start and "torn" in path:
                raise rpcnet.Aborted("the film is torn")

    @rpcnet.rpc
    async def upload(
        self, path: str, film: AsyncIterator[bytes], offset: int = 0, sha256: str | None = None
    ) -> str | None:
        await rpcnet.save_file(path, film, start=offset, sha256=sha256)
        return sha256

    @rpcnet.rpc
    async def put(self, path: str, film: AsyncIterator[bytes], start: int = 0) -> None:
        await rpcnet.save_file(path, film, start=start)

    @rpcnet.rpc
    def partial_size(self, path: str) -> int:
        return rpcnet.partial_size(path)

    @rpcnet.rpc
    def sha256(self, path: str) -> str:
        return hashlib.sha256(Path(path).read_bytes()).hexdigest()


@rpcnet.service
class Plain:
    """Has the same methods, but nothing that helps to resume."""

    @rpcnet.rpc
    async def download(self, path: str, start: int = 0) -> AsyncIterator[bytes]:
        async for block in rpcnet.read_file(path, start=start):
            yield block

    @rpcnet.rpc
    async def whole(self, path: str) -> AsyncIterator[bytes]:
        async for block in rpcnet.read_file(path):
            yield block

    @rpcnet.rpc
    async def upload(self, film: AsyncIterator[bytes], start: int = 0) -> int:
        return start


services = [Films(), Plain()]
