"""Lets requests wait for a worker, so that they can wake a service that has been scaled to zero."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator

import rpcnet

from ._catalog import Catalog

_RETRY_INTERVAL = 2.0
"""A worker that could not be reached or has not described itself may recover without an event."""


class WaitingRoom:
    """The requests that wait for a worker.

    Args:
        seconds: how long a request may wait.

    Raises:
        ConfigError: that is not a duration.
    """

    def __init__(self, seconds: float) -> None:
        if type(seconds) not in (int, float) or not 0 <= seconds < math.inf:
            raise rpcnet.ConfigError(f"wait_for_worker = {seconds!r}: must be a finite number of seconds, at least 0")
        self.seconds = seconds
        self.arrival = asyncio.Event()
        """Set and replaced when a worker or the cluster appears. Take it before an attempt, so that none is missed."""

    async def wait(self, arrival: asyncio.Event, seconds: float) -> None:
        """Wait until another attempt is worthwhile, but at most for so many seconds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, _RETRY_INTERVAL)):
                await arrival.wait()

    @contextlib.asynccontextmanager
    async def following(self, cluster: rpcnet.ClusterClient, catalog: Catalog) -> AsyncGenerator[None, None]:
        """Wake the requests whenever the cluster gets a worker, while the block runs."""
        if not self.seconds:
            yield
            return
        task = asyncio.create_task(self._follow(cluster, catalog))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            self._wake()

    async def _follow(self, cluster: rpcnet.ClusterClient, catalog: Catalog) -> None:
        registry = cluster.registry
        nodes, workers = registry.nodes(), catalog.workers()
        self._wake()
        async with registry.subscribe() as events:
            async for _ in events:
                if registry.nodes() is not nodes:
                    nodes, before, workers = registry.nodes(), workers, catalog.workers()
                    if workers - before:
                        self._wake()

    def _wake(self) -> None:
        self.arrival.set()
        self.arrival = asyncio.Event()
