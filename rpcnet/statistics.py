"""Frozen counters of nodes and clients."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from ._clients.statistics import ClientStatistics, NodeCalls
from ._core.broadcast.user_events import UserStatistics
from ._core.calls.batch_meter import BatchStatistics
from ._core.calls.call_meter import MethodCalls
from ._core.detector.detector_snapshot import DetectorStatistics
from ._net.membership_port import MembershipPortStatistics
from ._net.ports import PortStatistics
from ._net.pump import PumpStatistics
from ._net.quic.endpoint import EndpointStatistics
from ._net.security.sealing import SealingStatistics
from ._services.loaded import LoadedStatistics
from .processes import ProcessStatistics

__all__ = ["ClientStatistics", "NodeCalls", "NodeStatistics"]


@attrs.frozen(kw_only=True)
class NodeStatistics:
    """Counters of a node since it was entered."""

    restarts: Mapping[str, int] = attrs.field(hash=False)
    """How often each task was restarted."""
    port: PortStatistics
    """The UDP port."""
    pump: PumpStatistics
    """Datagrams read from the port, and those dropped because no connection matched."""
    quic: EndpointStatistics
    """The connections."""
    two_way: int
    """Connections that carry calls in both directions."""
    membership: MembershipPortStatistics
    """Membership datagrams."""
    membership_seconds: float = 0.0
    """CPU time that membership and the failure detector used, without that of reading and waking up."""
    sealing: SealingStatistics
    """Datagrams opened and rejected, by reason."""
    user: UserStatistics
    """User events and queries."""
    detector: DetectorStatistics
    """Probes, suspicions, and how late this node's event loop runs."""
    gossip_queue: int
    """Membership updates waiting to be sent."""
    dropped_events: Mapping[str, int] = attrs.field(hash=False)
    """Events dropped because the reader was too slow: by task, and ``"subscriptions"`` for the application."""
    active_calls: int
    """Calls from other nodes and clients that are queued or running."""
    shed_calls: int
    """Incoming calls that were rejected because this node was full."""
    served: Mapping[str, MethodCalls] = attrs.field(hash=False)
    """Finished incoming calls, by method; empty until :meth:`Node.measure_calls`."""
    waiting_calls: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    """Calls that wait for the event loop, a slot, a thread or a batch, and those that callers report, by service."""
    running_calls: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    """Incoming calls whose handlers run, by service."""
    slots: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    """By service, the slots of its methods with ``concurrency``, or else those that it shares, such as threads."""
    method_slots: Mapping[str, tuple[int, int]] = attrs.field(factory=dict, hash=False)
    """The running calls and the slots of each method with ``concurrency``, unless its service has one."""
    batches: Mapping[str, BatchStatistics] = attrs.field(factory=dict, hash=False)
    """The batches of the methods with ``@batched``, by method."""
    loaded: Mapping[str, LoadedStatistics] = attrs.field(factory=dict, hash=False)
    """The values of the methods with ``@loaded``, by method."""
    avoided: tuple[tuple[str, str], ...] = ()
    """The methods for which callers have avoided this node in the last minute, each with the reason."""
    client: ClientStatistics
    """The node's default client, together with those of its worker processes."""
    processes: tuple[ProcessStatistics, ...] = ()
    """The worker processes of its pools."""
