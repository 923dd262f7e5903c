"""Route calls from any node to a worker in any region, through the leaders of both regions.

Each region is a cluster (*home*). The leaders of all regions form one more cluster (*abroad*). So a leader's process
runs two nodes, one in each cluster. A call for another region takes this path::

    any node --ask_abroad--> its leader --ask--> the other region's leader --report--> a worker there
"""

from __future__ import annotations

import functools
import os

import attrs

import rpcnet

PATIENCE = 60.0
"""Seconds that a call waits while a region has no leader."""


@attrs.frozen
class Report:
    """The load of a machine."""

    region: str
    worker: str
    """The node that answered."""
    load: float
    """The load average of the last minute."""


@rpcnet.service
class Worker:
    """Has information that is available only inside its region: the load of its machine."""

    def __init__(self, region: str) -> None:
        self._region = region

    @rpcnet.rpc(idempotent=True)
    async def report(self) -> Report:
        """Return the load of this machine."""
        return Report(self._region, rpcnet.current_call().node.name, os.getloadavg()[0])


@rpcnet.service
class Router:
    """Routes calls. Every node serves it in its region's cluster, and a leader also in the cluster of the leaders.

    Args:
        region: the region of this node.
    """

    def __init__(self, region: str) -> None:
        self._region = region
        self.home: rpcnet.Node | None = None
        """The node in the cluster of the region."""
        self.abroad: rpcnet.Node | None = None
        """The node in the cluster of the leaders, while this node leads."""

    @rpcnet.rpc(idempotent=True)
    async def ask(self, region: str) -> Report:
        """Get the report of a worker in any region; can be called on any node.

        Raises:
            NoWorkers: the region has had no leader, or no worker, for a minute.
        """
        home = self._patient("home")
        if region == self._region:
            return await home.stub(Worker, wait_for_worker=PATIENCE).report()
        return await home.stub(Router, where="leader", wait_for_worker=PATIENCE).ask_abroad(region)

    @rpcnet.rpc(idempotent=True)
    async def ask_abroad(self, region: str) -> Report:
        """Ask the leader of another region; works only on a leader.

        Raises:
            Unavailable: this node is not the leader, or no longer. The call is then repeated on the current leader.
        """
        leaders = self._patient("abroad")
        return await leaders.stub(Router, where=f"region={region}", wait_for_worker=PATIENCE).ask(region)

    def _patient(self, cluster: str) -> rpcnet.ClusterClient:
        """Return a client that keeps retrying, for this process's node in one ``cluster``: "home" or "abroad"."""
        node: rpcnet.Node | None = getattr(self, cluster)
        if node is None:
            raise rpcnet.Unavailable(f"this node of {self._region} is not {cluster}")
        return _client_of(node)


@functools.lru_cache(maxsize=4)
def _client_of(node: rpcnet.Node) -> rpcnet.ClusterClient:
    # The original caller's deadline, such as the `fail_after` in `ask.py`, travels with the call from node to node.
    # Allow so many attempts that this deadline ends the retries, and not their number.
    return rpcnet.ClusterClient(node, retry=rpcnet.RetryPolicy(max_attempts=100))
