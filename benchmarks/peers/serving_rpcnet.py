"""The service of ``serving.py``, for ``rpcnet run``."""

from collections.abc import AsyncIterator, Iterator

import numpy as np
from harness import serving_models as models
from numpy.typing import NDArray

import rpcnet


@rpcnet.service(asyncio=True)
class Models:
    """One method for each kind of workload."""

    @rpcnet.rpc
    async def echo(self, text: str) -> str:
        return text

    @rpcnet.rpc
    @rpcnet.batched(max_size=models.MAX_BATCH)
    def batch(self, text: list[str]) -> list[list[float]]:
        return models.batch(text)

    @rpcnet.rpc
    @rpcnet.batched(max_size=models.MAX_BATCH)
    def model(self, text: list[str]) -> list[NDArray[np.float32]]:
        return list(models.model(text))

    @rpcnet.rpc
    async def burst(self, text: str) -> AsyncIterator[str]:
        async for word in models.burst():
            yield word

    @rpcnet.rpc
    async def paced(self, text: str) -> AsyncIterator[str]:
        async for word in models.paced():
            yield word

    @rpcnet.rpc
    def plain_burst(self, text: str) -> Iterator[str]:
        yield from models.plain_burst()

    @rpcnet.rpc
    def plain_paced(self, text: str) -> Iterator[str]:
        yield from models.plain_paced()
