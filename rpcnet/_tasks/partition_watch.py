"""Partition detection, as a part of the membership task, which passes it every event that it publishes.

It drives the state machine for partitions, posts its state, and requests the lease if the strategy is one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.partition.partition import PartitionMachine, PartitionSnapshot
from rpcnet._core.signals import DeathConfirmed
from rpcnet.config import NodeConfig
from rpcnet.events import (
    ClusterEvent,
    NodeEvent,
    NodeInfo,
    PartitionDetected,
    PartitionHealed,
    PartitionSuspected,
    SelfIsolated,
    WritableChanged,
)
from rpcnet.quorum import LeaseQuorum

from .bus import Bus
from .snapshots import nodes_of

log = logging.getLogger("rpcnet.partition")
_MOST_NAMES = 5
_RELEVANT = (NodeEvent, DeathConfirmed, SelfIsolated)


class PartitionWatch:
    """Derives from the events of membership whether the cluster is partitioned.

    If the task is restarted, the watch continues from its last snapshot on the bus and that of membership.

    Args:
        bus: receives a ``PartitionSnapshot`` and the events that follow from an answer about the lease.
        local: this node.
        config: all settings of the node.
        rearm: called if :meth:`next_timer` may have changed outside :meth:`take` and :meth:`on_timer`.
    """

    def __init__(self, *, bus: Bus, local: NodeInfo, config: NodeConfig, rearm: Callable[[], None]) -> None:
        self._bus = bus
        self._rearm = rearm
        self._strategy = config.partition.strategy
        self._lease_wanted = trio.Event()
        now, last = trio.current_time(), bus.latest(PartitionSnapshot)
        self._machine = PartitionMachine(
            local=local, config=config.partition, detector=config.detector, gossip=config.gossip, now=now, last=last
        )
        self._pending = self._post(self._machine.reset(nodes_of(bus), now) if last is not None else [], now)

    def take(self, events: Sequence[ClusterEvent], now: float) -> list[ClusterEvent]:
        """Process the events that membership is about to publish, and return those to publish after them."""
        if not self._pending and not any(isinstance(event, _RELEVANT) for event in events):
            return []
        pending, self._pending = self._pending, []
        found: list[ClusterEvent] = []
        for event in events:
            found += self._machine.handle(event, now)
        return pending + self._post(found, now)

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`on_timer` must be called."""
        return self._machine.next_timer()

    def on_timer(self, now: float) -> list[ClusterEvent]:
        """Process the timer, and return the events to publish."""
        pending, self._pending = self._pending, []
        return pending + self._post(self._machine.on_timer(now), now)

    @enable_ki_protection
    async def run(self) -> None:
        """Request the lease while it is needed, until cancelled; return immediately for other strategies."""
        if not isinstance(self._strategy, LeaseQuorum):
            return
        while True:
            await self._lease_wanted.wait()
            began = trio.current_time()
            self._report_lease(has_lease=await self._acquire(self._strategy))
            await trio.sleep_until(began + self._strategy.renew_interval)
            if trio.current_time() > began + self._strategy.renew_interval + self._strategy.timeout:
                self._report_lease(has_lease=False)  # this node was paused, and its lease may have expired

    def _report_lease(self, *, has_lease: bool) -> None:
        now = trio.current_time()
        self._bus.publish(*self._post(self._machine.lease(now, has_lease=has_lease), now))
        self._rearm()

    async def _acquire(self, strategy: LeaseQuorum) -> bool:
        try:  # outside the scope: only here is an error that is raised during the cancellation an ordinary error
            with trio.move_on_after(strategy.timeout) as scope:
                has_lease = await strategy.acquire() is True
                if trio.current_time() <= scope.deadline:
                    return has_lease
        except Exception:
            log.exception("the lease was not acquired")
            return False
        log.warning("the lease was not acquired within %s s", strategy.timeout)
        return False

    def _post(self, found: list[ClusterEvent], now: float) -> list[ClusterEvent]:
        machine = self._machine
        before, snapshot = self._bus.latest(PartitionSnapshot), machine.snapshot()
        if snapshot != before:
            self._bus.post(snapshot)
        if before is not None and snapshot.writable != before.writable:
            found = [*found, WritableChanged(writable=snapshot.writable, at=now)]
        if machine.wants_lease:
            self._lease_wanted.set()
        elif self._lease_wanted.is_set():
            self._lease_wanted = trio.Event()
        for event in found:
            log.log(_level(event), "%s", _describe(event, snapshot))
        return found


def _why_halted(snapshot: PartitionSnapshot) -> str:
    """Return why this node has no quorum, and what restores it."""
    if snapshot.isolated_until is not None:
        return "it reaches hardly any other node; check its network"
    if snapshot.is_following:
        return "the members that it found are not writable either; it becomes writable when they do"
    if not snapshot.lost:
        return "too few nodes are present for its quorum strategy; start the missing ones"
    names = ", ".join(node.name for node in snapshot.lost[:_MOST_NAMES])
    more = len(snapshot.lost) - _MOST_NAMES
    return (
        f"it does not reach {names}{f' and {more} others' if more > 0 else ''}, which may still run in another part of "
        "the network. It is writable again when they are back, or when their hosts report that the processes ended. "
        "If the machines are lost, start nodes with the same names elsewhere"
    )


def _level(event: ClusterEvent) -> int:
    match event:
        case PartitionHealed() | WritableChanged(writable=True):
            return logging.INFO
        case _:
            return logging.WARNING


def _describe(event: ClusterEvent, snapshot: PartitionSnapshot) -> str:
    match event:
        case PartitionSuspected(lost=lost, kept=kept, zones=zones):
            return (
                f"lost {len(lost)} nodes at once, {len(kept)} remain; zones lost entirely: {', '.join(zones) or 'none'}"
            )
        case PartitionDetected(reachable=reachable, unreachable=unreachable, status=status):
            return (
                f"the cluster is partitioned: {len(reachable)} nodes reachable, {len(unreachable)} not; {status.value}"
            )
        case PartitionHealed(merged=merged):
            return f"the partition has healed: {len(merged)} nodes are back"
        case WritableChanged(writable=True):
            return "this node is writable"
        case WritableChanged():
            return f"this node is not writable: {_why_halted(snapshot)}"
        case _:
            return type(event).__name__
