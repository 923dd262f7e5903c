"""The result of ``Node.statistics()``: a frozen copy of the counters of a node and of its parts.

A *slot* is room for one running call. For example, a method with ``concurrency=4`` has four slots in each process.
*Membership datagrams* are the probes and the gossip with which nodes keep track of each other. Calls travel over QUIC.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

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
from ._util.late_imports import import_late, late_types  # noqa: F401 - the late type evaluates `import_late`
from .processes import ProcessStatistics

if TYPE_CHECKING:
    from ._store.statistics import StoreStatistics
else:  # Most programs have no stored values.
    globals().update(late_types("_store.statistics.StoreStatistics"))

__all__ = ["ClientStatistics", "NodeCalls", "NodeStatistics"]


@attrs.frozen(kw_only=True)
class NodeStatistics:
    """Counters of a node since it was entered."""

    restarts: Mapping[str, int] = attrs.field(hash=False)
    """How often each of the node's tasks was restarted, by the name of the task."""
    port: PortStatistics
    """The counters of the UDP port."""
    pump: PumpStatistics
    """Datagrams that were read from the port, and datagrams that were dropped because no connection matched."""
    quic: EndpointStatistics
    """The counters of the QUIC connections."""
    two_way: int
    """Connections that carry calls in both directions."""
    membership: MembershipPortStatistics
    """The counters of membership datagrams."""
    membership_seconds: float = 0.0
    """CPU time that membership and the failure detector have used, excluding reading the port and waking up."""
    sealing: SealingStatistics
    """Membership datagrams that were decrypted, and those that were rejected, by reason."""
    user: UserStatistics
    """User events and queries."""
    detector: DetectorStatistics
    """Probes, suspicions, and how late this node's event loop runs."""
    gossip_queue: int
    """Membership updates waiting to be sent."""
    dropped_events: Mapping[str, int] = attrs.field(hash=False)
    """Events that were dropped because their reader was too slow, by the name of the reading task.

    The key ``"subscriptions"`` stands for the application's subscriptions.
    """
    active_calls: int
    """Calls from other nodes and clients that are queued or running."""
    shed_calls: int
    """Incoming calls that were rejected because this node was full."""
    served: Mapping[str, MethodCalls] = attrs.field(hash=False)
    """Finished incoming calls, by method; empty until :meth:`Node.measure_calls`."""
    waiting_calls: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    """By service, the calls that wait for the event loop, a slot, a thread or a batch.

    This includes the calls that wait at their callers, if the callers have reported them to this node.
    """
    running_calls: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    """Incoming calls whose handlers run, by service."""
    slots: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    """By service, how many calls can run concurrently.

    These are the slots of the service's methods with ``concurrency``. For a service without such methods, they are the
    slots that it shares with other services, such as threads.
    """
    method_slots: Mapping[str, tuple[int, int]] = attrs.field(factory=dict, hash=False)
    """``(running calls, slots)`` for each method with ``concurrency``, unless its whole service has that setting."""
    batches: Mapping[str, BatchStatistics] = attrs.field(factory=dict, hash=False)
    """The batches of the methods with ``@batched``, by method."""
    loaded: Mapping[str, LoadedStatistics] = attrs.field(factory=dict, hash=False)
    """The values of the methods with ``@loaded``, and the keys of the methods with ``@stored``, by method."""
    store: StoreStatistics | None = None
    """The commits and reads of the methods with ``@stored``; None without such methods."""
    avoided: tuple[tuple[str, str], ...] = ()
    """``(method, reason)`` for each method for which callers have avoided this node in the last minute."""
    blocked_by: tuple[str, float] | None = None
    """``(method, seconds)`` for the handler that has blocked the event loop longest in the last minute, if any."""
    client: ClientStatistics
    """The counters of the node's default client, added to the counters of the clients in its worker processes."""
    processes: tuple[ProcessStatistics, ...] = ()
    """The worker processes of the node's pools."""
