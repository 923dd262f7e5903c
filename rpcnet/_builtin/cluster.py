"""``rpcnet.Cluster``: the built-in service through which programs outside a cluster *follow* it.

A client from ``connect_cluster`` takes no part in gossip. Instead, it calls ``watch`` on one node, which streams its
whole list of members, and then every change. ``cluster_follower.py`` is the client's side.

The rules of this file:

* Every client that can connect may follow, because connecting requires the cluster's secret or a certificate.
* If a follower reads so slowly that it misses events, it gets the complete state again.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

import trio

from rpcnet._clients.jobs.demand import UnseenDemand
from rpcnet._core.balancing.load_estimator import ReportedLoads
from rpcnet._core.common_signals import LoadReported
from rpcnet._core.registry.following import ClusterReport, LoadEntry, NodeEntry, ReportKind, full_report, load_reports
from rpcnet.events import ClusterEvent, EventsDropped, NodeEvent, NodeFailed, NodeInfo, NodeReaped, NodeSuspected
from rpcnet.services import rpc, service

from .followers import Followers


@service(name="rpcnet.Cluster")
class Cluster:
    """Reports what a node knows about its cluster; every node has it."""

    @rpc(idempotent=True)
    async def watch(self) -> AsyncIterator[ClusterReport]:
        """Return everything that the node knows, then every change; ends when the node drains."""
        raise NotImplementedError

    @rpc
    async def report_demand(self, waiting: dict[str, int]) -> None:
        """Report how many calls wait at this caller, by service. This replaces its last report, for five seconds."""
        raise NotImplementedError

    @rpc
    async def report_avoided(self, method: str, reason: str) -> None:
        """Report that the caller avoids this node for a method, or ``*`` for all. This only appears in statistics."""
        raise NotImplementedError


class ClusterService(Cluster):
    """The implementation of ``rpcnet.Cluster``.

    Args:
        followers: the followers of the node's events.
        nodes: returns every node in the registry's latest snapshot.
        loads: returns the number of calls in flight that each node has gossiped.
        demand: stores the followers' reports of waiting calls, so that the node's metrics include these calls.
        on_avoided: is called with the method and the reason for which a caller avoids the node.
    """

    def __init__(
        self,
        followers: Followers,
        nodes: Callable[[], tuple[NodeInfo, ...]],
        loads: Callable[[], ReportedLoads],
        demand: UnseenDemand,
        on_avoided: Callable[[str, str], None],
    ) -> None:
        self._followers = followers
        self._nodes = nodes
        self._loads = loads
        self._demand = demand
        self._on_avoided = on_avoided

    async def report_avoided(self, method: str, reason: str) -> None:
        self._on_avoided(method, reason)

    async def report_demand(self, waiting: dict[str, int]) -> None:
        from rpcnet.call import current_call  # noqa: PLC0415 - a client needs the contract, and no part of a node

        self._demand.take_report(current_call().peer.address, waiting, trio.current_time())

    @rpc(idempotent=True)
    async def watch(self) -> AsyncIterator[ClusterReport]:
        if self._followers.is_over:  # The node is shutting down.
            return
        # The subscription starts before the state is read, so that no change is missed in between.
        with self._followers.follow((ClusterEvent, LoadReported)) as events:
            for piece in self._complete_state():
                yield piece
            async for event in events:
                for report in self._reports_of(event):
                    yield report

    def _complete_state(self) -> list[ClusterReport]:
        """Return all members and their loads, split into several reports."""
        return full_report(self._nodes()) + load_reports(self._loads(), trio.current_time())

    def _reports_of(self, event: ClusterEvent) -> list[ClusterReport]:
        """Return the reports that tell a follower about an event; none for an event that it does not need."""
        match event:
            case EventsDropped():
                return self._complete_state()
            case LoadReported():
                return [ClusterReport(ReportKind.CHANGE, [], loads=[LoadEntry.of(event)])]
            case NodeReaped(node=node):
                return [ClusterReport(ReportKind.CHANGE, [], forgotten=[node.id])]
            case NodeSuspected(node=node, phi=phi, accusers=accusers):
                return [ClusterReport(ReportKind.CHANGE, [NodeEntry.of(node)], phi=phi, accusers=list(accusers))]
            case NodeFailed(node=node, reason=reason):
                return [ClusterReport(ReportKind.CHANGE, [NodeEntry.of(node)], reason=reason)]
            case NodeEvent(node=node):
                return [ClusterReport(ReportKind.CHANGE, [NodeEntry.of(node)])]
            case _:
                return []
