"""The state that membership posts on the bus, for other tasks and for readers outside."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from rpcnet._core.membership.members import MemberRecord
from rpcnet._tasks.bus import Bus
from rpcnet.events import NodeInfo


@attrs.frozen
class MembershipSnapshot:
    """The complete state of membership, after its last effect was performed."""

    local: MemberRecord
    """This node's own record."""
    records: tuple[MemberRecord, ...]
    """Every record, including this node's."""
    nodes: tuple[NodeInfo, ...]
    """The same for readers, sorted by id."""


@attrs.frozen
class RefusedAddress:
    """Other nodes do not reach this node at its address."""

    address: str
    """The address."""
    at: float
    """When they last reported this, in Trio time."""


def own_tags(bus: Bus) -> Mapping[str, str]:
    """Return the tags of this node; empty before it runs."""
    snapshot = bus.latest(MembershipSnapshot)
    return {} if snapshot is None else snapshot.local.tags


def nodes_of(bus: Bus) -> tuple[NodeInfo, ...]:
    """Return every node in membership's latest snapshot; empty before the first."""
    last = bus.latest(MembershipSnapshot)
    return () if last is None else last.nodes
