"""The snapshots that membership and the registry post on the bus, for other tasks and for the application's views."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from rpcnet._core.balancing.ejections import KEYS_STAY
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.registry.snapshots import RegistrySnapshot
from rpcnet._tasks.bus import Bus
from rpcnet.events import NodeInfo
from rpcnet.selectors import Selector

_ANY_NODE = Selector()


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


@attrs.frozen(eq=False)
class KeyOwners:
    """What the RPC server may know of the registry: among which nodes the keys of each service are divided."""

    _registry: RegistrySnapshot
    """Is immutable, apart from its caches."""

    def candidates(self, service: str, now: float) -> tuple[NodeInfo, ...]:
        """Return the nodes that own the keys of a service, as callers without a selector see them."""
        return self._registry.key_owners(service, _ANY_NODE, now - KEYS_STAY)


def own_tags(bus: Bus) -> Mapping[str, str]:
    """Return the tags of this node; empty before it runs."""
    snapshot = bus.latest(MembershipSnapshot)
    return {} if snapshot is None else snapshot.local.tags


def nodes_of(bus: Bus) -> tuple[NodeInfo, ...]:
    """Return every node in membership's latest snapshot; empty before the first snapshot."""
    snapshot = bus.latest(MembershipSnapshot)
    return () if snapshot is None else snapshot.nodes
