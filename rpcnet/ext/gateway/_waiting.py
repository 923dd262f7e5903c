"""Lets requests wait for a *worker*, a node that offers their service, so that they can wake a service with no nodes.

An autoscaler only starts a worker if it sees demand. So the number of waiting requests must appear in some metrics,
and only once. If the gateway's own metrics are being scraped, they show the number. Otherwise the gateway's client
reports the number to a node, which shows it in its metrics. ``UnseenDemand`` is the part of the client that does so.

If the last worker was also the last node, nobody tells the gateway that it has gone. A request then only counts as
waiting after an attempt to reach that worker has failed.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Mapping

import rpcnet
from rpcnet._asyncio.views import passed
from rpcnet._clients.jobs.demand import UnseenDemand

from ._catalog import Catalog

_RETRY_INTERVAL = 2.0
"""Seconds between attempts. A worker that was unreachable, or has not described itself, may recover without an
event."""
_SCRAPED_FOR = 120.0
"""For this many seconds after a scrape of the gateway's own metrics, a node need not count the waiting requests."""


class WaitingRoom:
    """The requests that wait for a worker.

    Args:
        seconds: how long a request may wait.

    Raises:
        ConfigError: ``seconds`` is not a duration.
    """

    def __init__(self, seconds: float) -> None:
        if type(seconds) not in (int, float) or not 0 <= seconds < math.inf:
            raise rpcnet.ConfigError(f"wait_for_worker = {seconds!r}: must be a finite number of seconds, at least 0")
        self.seconds = seconds
        self.arrival = asyncio.Event()
        """Set, and replaced by a new event, when a worker or the cluster appears.

        A request takes this event before an attempt, and passes it to :meth:`wait` if the attempt fails. So the request
        also notices a worker that has appeared during the attempt.
        """
        self.scraped_at = -math.inf
        """When the gateway's metrics were last read."""
        self._count: Callable[[], Mapping[str, int]] = dict
        """Returns the number of waiting requests, by service.

        This and ``_demand`` are empty placeholders until :meth:`following` replaces them.
        """
        self._demand = UnseenDemand()

    def unseen_calls(self) -> Mapping[str, int]:
        """Return for each service how many waiting requests a node should count. ``UnseenDemand`` calls this."""
        waiting = +Counter(self._count())  # The unary plus drops the services with a count of 0.
        # While the gateway's own metrics show the requests, a node must not count them again. The services are still
        # listed, with 0, because an entry tells `UnseenDemand` that some requests are waiting.
        is_being_scraped = time.monotonic() < self.scraped_at + _SCRAPED_FOR
        return dict.fromkeys(waiting, 0) if is_being_scraped else waiting

    async def wait(self, arrival: asyncio.Event, seconds: float) -> None:
        """Wait until another attempt is worthwhile, but at most for so many seconds."""
        self._demand.on_wait()  # This makes the client start reporting.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, _RETRY_INTERVAL)):
                await arrival.wait()

    @contextlib.asynccontextmanager
    async def following(
        self, cluster: rpcnet.ClusterClient, catalog: Catalog, count: Callable[[], Mapping[str, int]]
    ) -> AsyncGenerator[None]:
        """Wake the requests whenever the cluster gets a worker, and report their count, while the block runs."""
        if not self.seconds:
            yield
            return
        self._count = count
        # `passed` removes the wrapper through which asyncio uses the client, which belongs to Trio.
        self._demand = passed(cluster)._host.demand  # noqa: SLF001 - a part of the same package
        self._demand.sources.add(self)
        task = asyncio.create_task(self._follow(cluster, catalog))
        try:
            yield
        finally:
            self._demand.sources.discard(self)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            self._wake()

    async def _follow(self, cluster: rpcnet.ClusterClient, catalog: Catalog) -> None:
        """Wake the requests now that there is a cluster, and then whenever a new worker appears."""
        registry = cluster.registry
        nodes = registry.nodes()
        workers = catalog.workers()
        self._wake()
        async with registry.subscribe() as events:
            async for _ in events:
                if registry.nodes() is not nodes:  # The registry returns the same tuple until something changes.
                    before = workers
                    nodes = registry.nodes()
                    workers = catalog.workers()
                    if workers - before:
                        self._wake()

    def _wake(self) -> None:
        self.arrival.set()
        self.arrival = asyncio.Event()
