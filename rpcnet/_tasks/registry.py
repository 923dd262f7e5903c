"""The registry task: keeps the snapshot of all nodes that applications and clients read, and feeds the subscriptions.

The task receives the events of the other tasks, and applies them to a ``RegistryMachine``. It processes all waiting
events together, so that a burst of events results in only one new snapshot. The snapshot is posted before the events
are forwarded to the application, so a subscriber that reads an event finds its effect in the snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.balancing.load_estimator import NO_REPORTS, ReportedLoads
from rpcnet._core.common_signals import LoadReported
from rpcnet._core.registry.snapshots import RegistryMachine, RegistrySnapshot
from rpcnet._core.signals import RegistryChanged
from rpcnet.events import (
    ClusterEvent,
    EventsDropped,
    LinkDegraded,
    LocalDegraded,
    NameConflictDetected,
    NodeEvent,
    NodeJoined,
    PartitionDetected,
    PartitionHealed,
    PartitionSuspected,
    QueryReceived,
    SelfIsolated,
    UserEvent,
    WritableChanged,
)

from .bus import Bus
from .channels.snapshots import KeyOwners, nodes_of
from .channels.subscriptions import SubscriptionHub

_FOR_APPLICATIONS = (
    NodeEvent,
    PartitionSuspected,
    PartitionDetected,
    PartitionHealed,
    WritableChanged,
    SelfIsolated,
    LinkDegraded,
    LocalDegraded,
    NameConflictDetected,
    UserEvent,
    QueryReceived,
)
"""The events that the task forwards to the application's subscriptions."""


class RegistryTask:
    """Turns events about nodes into snapshots, posts them, and forwards the events.

    Args:
        bus: the node's bus. The task receives the events for applications and ``LoadReported``, and posts
            ``RegistrySnapshot``, ``KeyOwners`` and ``ReportedLoads``. It publishes ``RegistryChanged`` after each new
            snapshot.
        hub: the application's subscriptions.
        is_restart: whether a previous registry task of this node failed; subscribers are told that they may have missed
            an event.
    """

    def __init__(self, *, bus: Bus, hub: SubscriptionHub, is_restart: bool) -> None:
        self._bus = bus
        self._hub = hub
        self._is_restart = is_restart
        self._mailbox = bus.mailbox("registry", *_FOR_APPLICATIONS, LoadReported)
        self._machine = RegistryMachine()
        self._posted: RegistrySnapshot | None = None

    @enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        self._reset_from_membership()
        if self._is_restart:
            self._hub.publish(EventsDropped(at=trio.current_time(), count=1))
        else:
            # Services may have subscribed while they were entered, when no node was known yet.
            for node in nodes_of(self._bus):
                self._hub.publish(NodeJoined(node, at=trio.current_time()))
        task_status.started()
        while True:
            events = [await self._mailbox.get()]
            while (event := self._mailbox.get_nowait()) is not None:
                events.append(event)
            self._take(events)

    def _reset_from_membership(self) -> None:
        """Replace the state with the nodes in the latest snapshot of the membership task."""
        self._machine.reset(nodes_of(self._bus), trio.current_time())
        self._post_snapshot()

    def _post_snapshot(self) -> None:
        """Post and announce the snapshot of the current state, if it is new."""
        snapshot = self._machine.snapshot()
        if snapshot is not self._posted:
            self._posted = snapshot
            self._bus.post(snapshot)
            self._bus.post(KeyOwners(snapshot))
            self._bus.publish(RegistryChanged(at=trio.current_time()))

    def _take(self, events: Sequence[ClusterEvent]) -> None:
        """Apply a batch of events, post the new snapshots, and then forward the events to the subscribers."""
        for event in events:
            if isinstance(event, EventsDropped):
                self._reset_from_membership()
            else:
                self._machine.apply(event)
        self._post_snapshot()
        loads = self._bus.latest(ReportedLoads) or NO_REPORTS
        updated = loads.after(*events)
        if updated is not loads:
            self._bus.post(updated)
        for event in events:
            self._hub.publish(event)
