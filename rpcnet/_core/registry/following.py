"""Following a cluster from outside: a client that is not a member learns about the nodes from one of them.

A member learns about the other nodes by gossip. A mere client instead keeps a streaming call open to one node, which
sends it *reports*. This file has the reports, and :class:`FollowedCluster`, the client's table of nodes. A node is
*usable* while it is alive or suspect. Its *boot id* grows with every start, and its *incarnation* grows whenever it
refutes a suspicion.

The rules of this file:

* The followed node first reports all nodes that it knows, in pieces, and then every change. Reports contain states, not
  events. The client derives the events from what it knew before, so they stay consistent if it switches to another
  node. They are the events that a member would have received (``roster.py``).
* A reported state is applied unless it is older than the known state, by boot id and incarnation.
* A full report is applied when its last piece has arrived; an incomplete one changes nothing.
* A node that is missing from a full report is forgotten, and counts as failed if it was usable. The client keeps its
  connections to that node, because the reporting node may have just started and not know all nodes yet.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence

import attrs

from rpcnet._core.balancing.load_estimator import ReportedLoads
from rpcnet._core.common_signals import LoadReported
from rpcnet._util.by_fields import ByFields
from rpcnet.events import (
    ClusterEvent,
    NodeFailed,
    NodeInfo,
    NodeJoined,
    NodeLeft,
    NodeReaped,
    NodeRecovered,
    NodeReplaced,
    NodeState,
    NodeSuspected,
    NodeUpdated,
)

from .snapshots import RegistryMachine, RegistrySnapshot

_LOADS_PER_PIECE = 256
_NODES_PER_PIECE = 16
"""A piece then has at most about 20 KB, which fits even if the limit for messages was lowered."""


class ReportKind(enum.Enum):
    """The kind of a report."""

    CHANGE = "change"
    """A change since the last report."""
    PIECE = "piece"
    """A piece of a full report; more will follow."""
    LAST_PIECE = "last piece"
    """The last piece of a full report."""


@attrs.frozen(eq=False, repr=False)
class NodeEntry(ByFields):
    """A node on the wire; see :class:`~rpcnet.events.NodeInfo`."""

    id: str
    name: str
    address: str
    """The address that callers dial."""
    boot_id: int
    """Grows with every start."""
    incarnation: int
    """Grows when the node refutes a suspicion."""
    state: NodeState
    """Its state according to the reporting node."""
    tags: dict[str, str]
    services: list[str]
    """The names of its services, sorted."""
    meta_version: int
    """Grows when tags, services or the address change."""

    @classmethod
    def of(cls, node: NodeInfo) -> NodeEntry:
        """Create the entry of a node."""
        return cls(
            id=node.id,
            name=node.name,
            address=node.address,
            boot_id=node.boot_id,
            incarnation=node.incarnation,
            state=node.state,
            tags=dict(node.tags),
            services=list(node.services),
            meta_version=node.meta_version,
        )

    def info(self) -> NodeInfo:
        """Convert the entry to a :class:`~rpcnet.events.NodeInfo`."""
        return NodeInfo(
            id=self.id,
            name=self.name,
            address=self.address,
            boot_id=self.boot_id,
            incarnation=self.incarnation,
            state=self.state,
            tags=self.tags,
            services=tuple(self.services),
            meta_version=self.meta_version,
        )


@attrs.frozen(eq=False, repr=False)
class LoadEntry(ByFields):
    """The load of a node on the wire; see ``load_gossip.py``."""

    id: str
    """The node's id."""
    load: int
    """Calls in progress, rounded to a few values such as 4, 6, 8 and 12."""
    remaining: float
    """Seconds until the report expires."""

    @classmethod
    def of(cls, reported: LoadReported) -> LoadEntry:
        """Create the entry of a load that was just reported."""
        return cls(reported.node_id, reported.load, reported.until - reported.at)


@attrs.frozen(eq=False, repr=False)
class ClusterReport(ByFields):
    """A report from a node to the clients that follow the cluster through it."""

    kind: ReportKind
    """Whether this is a change or a piece of a full report."""
    nodes: list[NodeEntry]
    """The current state of nodes."""
    forgotten: list[str] = attrs.field(factory=list)
    """The ids of nodes that are no longer known."""
    phi: float = 0.0
    """If a node is suspected: the phi value, which says how improbable its silence would be if it were alive."""
    accusers: list[str] = attrs.field(factory=list)
    """If a node is suspected: the ids of the nodes whose probes it did not answer."""
    reason: str = ""
    """If a node has failed: the reason."""
    loads: list[LoadEntry] = attrs.field(factory=list)
    """Loads that have changed."""


def full_report(nodes: Sequence[NodeInfo]) -> list[ClusterReport]:
    """Create a full report, split into pieces that fit into messages."""
    starts = range(0, max(1, len(nodes)), _NODES_PER_PIECE)  # Even without nodes, there must be a last piece.
    parts = [nodes[start : start + _NODES_PER_PIECE] for start in starts]
    pieces = [ClusterReport(ReportKind.PIECE, [NodeEntry.of(node) for node in part]) for part in parts]
    return [*pieces[:-1], attrs.evolve(pieces[-1], kind=ReportKind.LAST_PIECE)]


def load_reports(reported: ReportedLoads, now: float) -> list[ClusterReport]:
    """Create reports about the loads of nodes; empty if all are idle."""
    loads = [LoadEntry(node_id, load.calls, load.until - now) for node_id, load in reported.by_node.items()]
    starts = range(0, len(loads), _LOADS_PER_PIECE)
    return [ClusterReport(ReportKind.CHANGE, [], loads=loads[start : start + _LOADS_PER_PIECE]) for start in starts]


class FollowedCluster:
    """What a client knows about the cluster that it follows."""

    def __init__(self) -> None:
        self._machine = RegistryMachine()
        """Makes the snapshots, and decides whether a reported state is newer than the known state."""
        self._nodes: dict[str, NodeInfo] = {}
        """The same nodes by id, for looking up a node's previous state without making a snapshot."""
        self._pieces: list[NodeEntry] = []
        """The nodes of a full report whose last piece has not arrived yet."""

    def snapshot(self) -> RegistrySnapshot:
        """Return the current state of all known nodes."""
        return self._machine.snapshot()

    def begin(self) -> None:
        """Prepare for a full report from a newly chosen node."""
        self._pieces = []

    def knows(self, node_id: str) -> bool:
        """Return whether a node is known, in any state."""
        return node_id in self._nodes

    def take(self, news: ClusterReport, source: str, now: float) -> list[ClusterEvent]:
        """Apply a report, and return the resulting events.

        Args:
            news: the report.
            source: the node that sent it.
            now: the current time.
        """
        if news.kind is ReportKind.PIECE:
            self._pieces += news.nodes
            return []
        entries = news.nodes
        if news.kind is ReportKind.LAST_PIECE:
            entries = [*self._pieces, *entries]
            self._pieces = []

        events: list[ClusterEvent] = []
        for entry in entries:
            events += self._update(entry.info(), news, source, now)
        for node_id in news.forgotten:
            events += self._forget(node_id, f"forgotten by {source}", now)
        if news.kind is ReportKind.LAST_PIECE:
            reported = {entry.id for entry in entries}
            for node_id in [node_id for node_id in self._nodes if node_id not in reported]:
                events += self._forget(node_id, f"not known to {source}", now)
        known = [entry for entry in news.loads if entry.id in self._nodes]
        return events + [LoadReported(entry.id, entry.load, now + entry.remaining, at=now) for entry in known]

    def _update(self, node: NodeInfo, news: ClusterReport, source: str, now: float) -> list[ClusterEvent]:
        """Store the reported state of a node, and return the events that follow from the difference."""
        before = self._nodes.get(node.id)
        # The machine stores the node of any event, so `NodeUpdated` only serves as a carrier here. Nobody receives it.
        if not self._machine.apply(NodeUpdated(node, at=now, previous=before or node)):
            # The state is not new, or is older than the known one.
            return []
        self._nodes[node.id] = node
        if not node.is_usable:
            return _departure(before, node, news.reason or f"reported by {source}", now)
        events = _arrival(before, node, now)
        if node.state is NodeState.SUSPECT and (before is None or _status(before) != _status(node)):
            # This is a new suspicion, rather than a change of tags or services during a known suspicion.
            events.append(NodeSuspected(node, at=now, phi=news.phi, accusers=tuple(news.accusers)))
        # A node that has restarted or joined again needs no `NodeUpdated`: its event from `_arrival` has the new state.
        is_same_process = before is not None and before.boot_id == node.boot_id and before.state is not NodeState.LEFT
        if before is not None and is_same_process and _public(before) != _public(node):
            events.append(NodeUpdated(node, at=now, previous=before))
        return events

    def _forget(self, node_id: str, reason: str, now: float) -> list[ClusterEvent]:
        """Remove a node. If it was usable, report it as failed first, so that its events stay consistent."""
        node = self._nodes.pop(node_id, None)
        if node is None:
            return []
        events: list[ClusterEvent] = []
        if node.is_usable:
            node = attrs.evolve(node, state=NodeState.FAILED)
            events.append(NodeFailed(node, at=now, reason=reason))
        reaped = NodeReaped(node, at=now)
        self._machine.apply(reaped)
        return [*events, reaped]


def _arrival(before: NodeInfo | None, node: NodeInfo, now: float) -> list[ClusterEvent]:
    """Return the event for a usable node that has joined, restarted or recovered, if it has.

    That event shows the node as alive, even if it is suspected; ``NodeSuspected`` then follows.
    """
    arrived = attrs.evolve(node, state=NodeState.ALIVE)
    if before is None or before.state is NodeState.LEFT:
        return [NodeJoined(arrived, at=now)]
    if node.boot_id > before.boot_id:
        return [NodeReplaced(arrived, at=now, previous=before) if before.is_usable else NodeJoined(arrived, at=now)]
    if before.state is NodeState.FAILED or (before.state is NodeState.SUSPECT and node.state is NodeState.ALIVE):
        return [NodeRecovered(arrived, at=now)]
    return []


def _departure(before: NodeInfo | None, node: NodeInfo, reason: str, now: float) -> list[ClusterEvent]:
    """Return the event for a node that became unusable; nothing if it was not known before."""
    if before is None:
        return []
    if node.state is NodeState.LEFT:
        return [NodeLeft(node, at=now)] if before.state is not NodeState.LEFT else []
    return [NodeFailed(node, at=now, reason=reason)] if before.is_usable else []


def _status(node: NodeInfo) -> tuple[int, int, NodeState]:
    """Return what identifies one suspicion: a node that refutes it and is suspected again has another incarnation."""
    return node.boot_id, node.incarnation, node.state


def _public(node: NodeInfo) -> tuple[object, ...]:
    """Return the parts of a node whose change causes a ``NodeUpdated``."""
    return node.address, node.tags, node.services
