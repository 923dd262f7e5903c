"""The snapshots that the membership task posts on the bus, for the other tasks and for the application's views."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from rpcnet._core.membership.members import MemberRecord
from rpcnet._tasks.bus import Bus
from rpcnet.events import NodeInfo


@attrs.frozen
class MembershipSnapshot:
    """The complete state of membership, after its last effect was performed. A restarted task continues from it."""

    local: MemberRecord
    """This node's own record."""
    records: tuple[MemberRecord, ...]
    """The records of all nodes, including this node."""
    nodes: tuple[NodeInfo, ...]
    """The same nodes in the form that applications see, sorted by id."""


@attrs.frozen
class RefusedAddress:
    """Posted when other nodes report that they do not reach this node at the address that it advertises."""

    address: str
    """The advertised address."""
    at: float
    """When other nodes last reported this, in Trio time."""


def own_tags(bus: Bus) -> Mapping[str, str]:
    """Return the tags of this node; empty before it runs."""
    snapshot = bus.latest(MembershipSnapshot)
    return {} if snapshot is None else snapshot.local.tags


def nodes_of(bus: Bus) -> tuple[NodeInfo, ...]:
    """Return every node in membership's latest snapshot; empty before the first snapshot."""
    snapshot = bus.latest(MembershipSnapshot)
    return () if snapshot is None else snapshot.nodes
