"""Cluster events: :class:`ClusterEvent`, its subclasses, and the types that they use.

A node reports what it learns about its cluster as events, which applications read with ``node.events()``. In this file,
"this node" is the node that reports the event, as opposed to the node that the event is about.

Nodes check each other with pings, called *probes*. A node that does not answer is first *suspected*. It can *refute*
the suspicion by showing that it is alive, and is otherwise declared failed. So typical sequences are::

    NodeJoined, NodeSuspected, NodeRecovered
    NodeJoined, NodeSuspected, NodeFailed, NodeReaped
    NodeJoined, NodeUpdated, NodeLeft, NodeReaped

The rules of this file:

* An event is a frozen value. It says what changed, when (Trio time), on which node, and for which cause.
* The events about one node are in order. :class:`NodeJoined` comes first, before any :class:`NodeFailed` or
  :class:`NodeLeft`. The pair ``(boot_id, incarnation)`` of :class:`NodeInfo`, which is the version of what is known
  about the node, never decreases.
* Events only report changes. After :class:`EventsDropped`, read the current state again, as from ``node.registry``.

Events that only matter inside a node are in ``_core/signals.py``.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from types import MappingProxyType

import attrs

from ._util.by_fields import ByFields

__all__ = [
    "DEGRADED_STALL",
    "ClusterEvent",
    "EventsDropped",
    "LinkDegraded",
    "LocalDegraded",
    "NameConflictDetected",
    "NodeEvent",
    "NodeFailed",
    "NodeInfo",
    "NodeJoined",
    "NodeLeft",
    "NodeReaped",
    "NodeRecovered",
    "NodeReplaced",
    "NodeState",
    "NodeSuspected",
    "NodeUpdated",
    "PartitionDetected",
    "PartitionHealed",
    "PartitionStatus",
    "PartitionSuspected",
    "QueryReceived",
    "SelfIsolated",
    "UserEvent",
    "WritableChanged",
]

DEGRADED_STALL = 1.0
"""Seconds of stall from which a node counts as degraded. A stall is a time in which its event loop does not run.

Other nodes avoid a degraded node, and its own application gets the event :class:`LocalDegraded`.
"""


class NodeState(enum.Enum):
    """The state of a node, as this node sees it."""

    ALIVE = "alive"
    """The node answers, or another node has heard from it recently."""
    SUSPECT = "suspect"
    """The node did not answer a probe, but can still refute the suspicion by showing that it lives. Calls avoid it."""
    FAILED = "failed"
    """The node did not refute the suspicion in time. It gets no calls."""
    LEFT = "left"
    """The node left the cluster deliberately."""


_USABLE = (NodeState.ALIVE, NodeState.SUSPECT)


def _frozen_tags(tags: Mapping[str, str]) -> Mapping[str, str]:
    return tags if isinstance(tags, MappingProxyType) else MappingProxyType(dict(tags))


@attrs.frozen
class NodeInfo:
    """One node, as this node sees it: an immutable copy that is never updated."""

    id: str
    """32 hexadecimal digits, derived from the names of the cluster and the node; stable across restarts."""
    name: str
    """The name, which is unique in the cluster."""
    address: str
    """The address that the node advertises, ``"host:port"``; IPv6 in brackets."""
    boot_id: int
    """Increases with every start of the process."""
    incarnation: int
    """Increases when the node refutes a suspicion; only comparable within one ``boot_id``."""
    state: NodeState
    """Its state, as this node sees it."""
    tags: Mapping[str, str] = attrs.field(factory=dict, converter=_frozen_tags, hash=False)
    """The tags that the node has set."""
    services: tuple[str, ...] = ()
    """The names of its services, sorted."""
    meta_version: int = 0
    """Increases when tags, services or the address change."""
    stall: float = 0.0
    """Seconds for which the node's event loop stalls at times, as the node reports.

    The value is rounded to steps that double. It is 0 for stalls of less than a quarter of a second.
    """
    is_halted: bool = False
    """Whether the node reports that it is *halted*: on a side of a partition that is not writable."""
    is_following: bool = False
    """Whether the node is halted only because other nodes are, since it knows too little about the cluster itself."""

    @property
    def is_degraded(self) -> bool:
        """Whether the node is alive but reports that it is slow: calls prefer other nodes."""
        return self.stall >= DEGRADED_STALL

    @property
    def is_usable(self) -> bool:
        """Whether the node can receive calls: it is alive or suspected. A suspected node is the last resort."""
        return self.state in _USABLE


@attrs.frozen(eq=False, repr=False)
class ClusterEvent(ByFields):
    """The base class of all events."""

    at: float = attrs.field(kw_only=True)
    """When this node learnt of the change, in Trio time."""
    cause: int = attrs.field(kw_only=True, default=0)
    """A number shared by the events that one datagram, timer or command has caused on this node; 0 if there is none."""


@attrs.frozen(eq=False, repr=False)
class NodeEvent(ClusterEvent):
    """An event about one node."""

    node: NodeInfo
    """The node after the change."""


@attrs.frozen(eq=False, repr=False)
class NodeJoined(NodeEvent):
    """A node is new, or came back with a new boot id after it had failed or left."""


@attrs.frozen(eq=False, repr=False)
class NodeUpdated(NodeEvent):
    """A node changed its tags, services or address."""

    previous: NodeInfo
    """The node before the change."""


@attrs.frozen(eq=False, repr=False)
class NodeSuspected(NodeEvent):
    """A node did not answer. Calls avoid it from now on, and it is declared failed unless it refutes the suspicion."""

    phi: float
    """How unlikely the node's silence would be if it were alive, as -log10 of the probability."""
    accusers: tuple[str, ...]
    """The ids of the nodes whose probes it did not answer."""
    age: float = 0.0
    """Seconds since the first accuser reported the suspicion."""


@attrs.frozen(eq=False, repr=False)
class NodeRecovered(NodeEvent):
    """A node that was suspected or declared failed is alive, without a restart."""


@attrs.frozen(eq=False, repr=False)
class NodeFailed(NodeEvent):
    """A node did not refute a suspicion in time. Connections to it are closed, and calls on them end."""

    reason: str
    """A human-readable reason."""


@attrs.frozen(eq=False, repr=False)
class NodeLeft(NodeEvent):
    """A node left the cluster deliberately."""


@attrs.frozen(eq=False, repr=False)
class NodeReplaced(NodeEvent):
    """A node was restarted before its failure was detected: it has the same name and a higher boot id."""

    previous: NodeInfo
    """The node before the restart."""


@attrs.frozen(eq=False, repr=False)
class NodeReaped(NodeEvent):
    """A node that had failed or left was removed from memory; its name is free again."""


class PartitionStatus(enum.Enum):
    """Which side of a partitioned cluster this node is on.

    A side is *writable* if its nodes may do what only one side of a partition may do; see :class:`WritableChanged`.
    """

    WHOLE = "whole"
    """The cluster is not partitioned."""
    MAJORITY = "majority"
    """This side stays writable: it has more than half of the nodes, or what the configured strategy demands."""
    MINORITY = "minority"
    """Another side may stay writable; this one should not."""
    TIE = "tie"
    """The cluster split into halves and the strategy cannot choose: neither side should stay writable."""
    ISOLATED = "isolated"
    """This node is alone."""


@attrs.frozen(eq=False, repr=False)
class PartitionSuspected(ClusterEvent):
    """So many nodes were lost at once that a network partition is likely; this is confirmed later.

    If the nodes come back before that, only their ``NodeRecovered`` events follow.
    """

    lost: tuple[NodeInfo, ...]
    """The nodes that are suspected or failed so far; more may follow."""
    kept: tuple[NodeInfo, ...]
    """The nodes that are alive, including this one."""
    zones: tuple[str, ...] = ()
    """The values of the zone tag whose nodes are all lost so far."""


@attrs.frozen(eq=False, repr=False)
class PartitionDetected(ClusterEvent):
    """The cluster is partitioned, and its parts have been stable for long enough to determine them."""

    reachable: tuple[NodeInfo, ...]
    """The nodes on this side, including this one."""
    unreachable: tuple[NodeInfo, ...]
    """The known members that this node cannot reach."""
    status: PartitionStatus
    """Which side this node is on, according to the configured strategy."""
    zones: tuple[str, ...] = ()
    """The values of the zone tag whose nodes are all unreachable."""


@attrs.frozen(eq=False, repr=False)
class PartitionHealed(ClusterEvent):
    """A detected partition is over: all nodes are back, or the missing ones have left or are only a few."""

    merged: tuple[NodeInfo, ...]
    """The nodes that came back."""


@attrs.frozen(eq=False, repr=False)
class WritableChanged(ClusterEvent):
    """``node.membership.writable`` changed: whether this node may do what only one side of a partition may do.

    This event follows ``PartitionDetected`` and ``PartitionHealed`` if they cause the change. It also comes alone, in
    these cases:

    - Nodes were lost or have returned, but the loss does not count as a partition yet.
    - This node knows too little about the cluster, and follows other nodes that are not writable.
    - With ``StaticQuorum`` or ``LeaseQuorum``, the quorum has not answered in time.
    """

    writable: bool
    """The new value."""


@attrs.frozen(eq=False, repr=False)
class SelfIsolated(ClusterEvent):
    """Most probes of this node fail, but other nodes still reach the targets: this node is cut off, not the others.

    Until the isolation is over, this node suspects no other node, and tries to reach its seeds.
    """

    failed: tuple[str, ...]
    """The ids of the nodes that did not answer."""


@attrs.frozen(eq=False, repr=False)
class LinkDegraded(ClusterEvent):
    """A node is alive and reachable for others, but not for this node: the path between them is broken or one-way."""

    node: NodeInfo
    """The other end."""
    observer: str
    """The id of this node, which reports the problem."""
    reason: str
    """A human-readable description of what does not get through."""


@attrs.frozen(eq=False, repr=False)
class LocalDegraded(ClusterEvent):
    """This node's own event loop stalls. It has reported this, so that others avoid it instead of suspecting it."""

    stall: float
    """Seconds, as reported to other nodes."""
    handler: str | None = None
    """The handler that blocked the loop, if it was one."""


@attrs.frozen(eq=False, repr=False)
class NameConflictDetected(ClusterEvent):
    """Two live nodes have the same name; the one that started later loses it."""

    node: NodeInfo
    """This node."""
    address: str
    """The address of the other node."""
    is_lost: bool
    """Whether this node loses the name; it then ends with ``NameConflict``."""


@attrs.frozen(eq=False, repr=False)
class UserEvent(ClusterEvent):
    """An event that a node published to all nodes, including itself; see ``Node.publish``.

    Events of one sender arrive in the order in which it published them, and never twice.
    """

    sender: str
    """The id of the node that published it."""
    name: str
    """The name of the event."""
    payload: bytes
    """The content."""
    number: int
    """Counts the events of the sender since its start, from 1. A gap means that an event was lost."""
    boot_id: int = 0
    """Identifies the start of the sender; a later start has a higher number."""


@attrs.frozen(eq=False, repr=False)
class QueryReceived(ClusterEvent):
    """A node sent a query; answer it with ``Node.respond`` before ``deadline``. See ``Node.query``."""

    sender: str
    """The id of the node that sent it."""
    name: str
    """The name of the query."""
    payload: bytes
    """The content."""
    number: int
    """The number of the query, counted by the sender since its start."""
    deadline: float
    """Trio time after which answers are ignored."""
    boot_id: int = 0
    """Identifies the start of the sender; a later start has a higher number."""


@attrs.frozen(eq=False, repr=False)
class EventsDropped(ClusterEvent):
    """The reader was too slow for its bounded buffer: ``count`` events were merged or lost before the next event.

    The latest event of every node that changed in the meantime follows, so the reader ends up with the current state.
    """

    count: int
    """The number of events that were not delivered individually."""
