"""Jobs on one array, which they overwrite."""

import os
import resource
from pathlib import Path

import numpy as np
import trio

import rpcnet


@rpcnet.service
class Sweep:
    def __init__(self):
        self.kept = []

    @rpcnet.rpc(concurrency=1, idempotent=True)
    def fit(self, data: np.ndarray, index: int, crash_once: str = "") -> int:
        if crash_once and index == 3 and not Path(crash_once).exists():
            Path(crash_once).touch()
            os._exit(1)
        total = int(data.sum()) + index
        data[::100] = -1
        return total

    @rpcnet.rpc(concurrency=1)
    def last(self, data: np.ndarray, index: int) -> int:
        return int(data[-1])

    @rpcnet.rpc
    async def keep(self, data: np.ndarray, index: int) -> None:
        data[0] = index
        self.kept.append(data)

    @rpcnet.rpc
    async def ends(self) -> list[tuple[int, int]]:
        return sorted((int(data[0]), int(data[-1])) for data in self.kept)

    @rpcnet.rpc
    async def limit_descriptors(self, limit: int) -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))

    @rpcnet.rpc(concurrency=1)
    async def meet(self, data: np.ndarray, directory: str, index: int) -> None:
        await trio.Path(directory, str(index)).touch()
        while not await trio.Path(directory, str(1 - index)).exists():  # noqa: ASYNC110 - in another process
            await trio.sleep(0.01)
