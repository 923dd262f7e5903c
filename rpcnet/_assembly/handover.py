"""Runs the handover of keys in a node or a server, with one machine for each exclusive method and each stored name.

This file is only imported if there is such a method. It connects each machine with three parties::

    membership --who the peers are-->  machine  <--messages-->  the service `Handover` of the peers
                                         ^ |
                      claims and releases | v orders
                        the lines of this process, or of its worker processes

A ``Server`` has no peers, so its machines only decide among its own processes.

The rules of this file:

* A node lists these names in a tag. Unlike its services, the tag stays while the node drains.
* A node only leaves when the saves and commits under way have ended, or its time is up. No save begins after its
  farewell, because the peers then open the keys.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs
import msgspec
import trio

from rpcnet._builtin.handover import Handover, Outboxes, handover_names_of
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._core.handover import EXCLUSIVE_TAG, STORED_PREFIX
from rpcnet._core.handover.advisory import AdvisoryMachine
from rpcnet._core.handover.machine import MAX_LISTED_KEYS, HandoverMachine, Phase, Roster
from rpcnet._core.handover.messages import Holder, Key, Member, Message, Order, Refuse, Send, Stop
from rpcnet._handlers.abandoning import CLEANUP_TIMEOUT
from rpcnet._net.environment import is_simulated
from rpcnet._processes import process_socket
from rpcnet._processes.keys.handover_link import lease_clock, write_order
from rpcnet.client import ClientOwner, ClusterClient
from rpcnet.config import NodeConfig
from rpcnet.errors import FailedPrecondition
from rpcnet.events import NodeEvent, NodeState, WritableChanged

if TYPE_CHECKING:
    from rpcnet._core.registry.snapshots import RegistrySnapshot
    from rpcnet._handlers.loaded.lines import KeyLines
    from rpcnet._handlers.stored.tables import StoredValues
    from rpcnet._processes.process import WorkerProcess
    from rpcnet._store.statistics import StoreStatistics
    from rpcnet._tasks.channels.subscriptions import SubscriptionHub

    from .alarms import Alarms
    from .store_check import StoreCheck

log = logging.getLogger("rpcnet.node")
_OWN_PROCESS: Holder = 0
_BYTES_PER_KEY = 64
_BYTES_PER_MESSAGE = 256
"""Generous sizes, which keep a call below ``max_message_bytes``."""
_MAX_BATCH = 1000


class ClusterSide(msgspec.Struct, frozen=True):
    """What the protocol needs from a node, which a ``Server`` does not have."""

    node: ClientOwner
    id: str
    boot_id: Callable[[], int]
    hub: SubscriptionHub
    snapshot: Callable[[], RegistrySnapshot]
    is_writable: Callable[[], bool]
    knows_its_peers: Callable[[], bool]
    """Returns whether the node's join has ended. It is not asked again once it has returned True."""
    has_given_up_joining: Callable[[], bool]
    """Returns whether the node has tried to join in the background for ``join_timeout``, without success."""


class _Method:
    """The machine of one name, and its holders. It is also the ``Keeper`` of the lines in this process."""

    outboxes: Outboxes

    def __init__(
        self, name: str, machine: HandoverMachine, now: Callable[[], float], note_alarm: Callable[[], None]
    ) -> None:
        self.name = name
        self.note_alarm = note_alarm
        self.machine = machine
        self.holders: dict[Holder, Callable[[Order], None]] = {}
        """What gives an order to each holder."""
        self.changed = trio.lowlevel.ParkingLot()
        """Where tasks wait until the machine has had an input."""
        self.refusal = Refuse("")
        """The latest order about peers with another store, which new holders get too."""
        self._now = now
        self._roster = Roster()
        self._snapshot: RegistrySnapshot | None = None

    def claim(self, key: Key, claim: int) -> None:
        self.machine.claim(_OWN_PROCESS, key, claim, self._now())
        self.changed.unpark_all()

    def release(self, key: Key) -> None:
        self.machine.release(_OWN_PROCESS, key, self._now())
        self.changed.unpark_all()

    async def keep_performing(self) -> None:
        """Do what the machine asks for. This has a task of its own, so that no order interrupts a step of a line."""
        while True:
            while actions := self.machine.take_actions():
                for action in actions:
                    if isinstance(action, Send):
                        self.outboxes.send(action.peer, action.message)
                    elif action.holder is None:
                        self.tell_all(action.order)
                    elif action.holder in self.holders:
                        self.holders[action.holder](action.order)
            await self.changed.park()

    def tell_all(self, order: Order) -> None:
        for tell in self.holders.values():
            tell(order)

    def tick(self, cluster: ClusterSide | None, *, has_joined: bool, is_writable: bool) -> None:
        """Tell the machine the time, and the state of membership if that has changed."""
        roster = self._roster
        if cluster is not None and cluster.snapshot() is not self._snapshot:
            self._snapshot = cluster.snapshot()
            roster = self._roster_of(self._snapshot, cluster.id)
        roster = msgspec.structs.replace(roster, has_joined=has_joined, is_writable=is_writable)
        if cluster is not None and isinstance(self.machine, AdvisoryMachine):
            self.outboxes.retry_unreachable(roster.live)
            roster = msgspec.structs.replace(roster, unreachable=self.outboxes.unreachable)
        if roster == self._roster:
            self.machine.tick(self._now())
        else:
            self._roster = roster
            self.machine.update(roster, self._now())
        self.changed.unpark_all()

    def _roster_of(self, snapshot: RegistrySnapshot, own_id: str) -> Roster:
        others = [node for node in snapshot.nodes if node.id != own_id and self.name in handover_names_of(node)]
        peers = [node for node in others if node.is_usable]
        live = [Member(node.id, node.boot_id) for node in peers]
        suspected = [Member(node.id, node.boot_id) for node in peers if node.state is NodeState.SUSPECT]
        ended = [member for member in self.machine.peers if _has_ended(member, snapshot)]
        is_complete = all(node.is_usable or node.state is NodeState.LEFT for node in others)
        return Roster(tuple(live), frozenset(suspected), frozenset(ended), is_complete=is_complete)

    async def wait_until(self, condition: Callable[[HandoverMachine], bool]) -> None:
        while not condition(self.machine):
            await self.changed.park()


def _has_ended(member: Member, snapshot: RegistrySnapshot) -> bool:
    """Return whether a member has left or restarted, so that it cannot come back."""
    node = snapshot.get(member.id)
    if node is None:
        return False
    return node.boot_id > member.boot_id or (node.boot_id == member.boot_id and node.state is NodeState.LEFT)


class Handovers:
    """The exclusive methods and the stored names of a node or a server.

    Args:
        names: the names under which their keys are handed over.
        lines: the lines of those that are served in this process, by name.
        config: the settings of the node.
        read_clock: returns the node's Trio time, in any thread.
        cluster: None for a server.
    """

    store_check: StoreCheck | None = None
    """Compares the node's store with the stores of its peers; None without stored values, and in a server."""
    alarms: Alarms | None = None
    """Runs the alarms of stored values; None without alarms."""

    def __init__(
        self,
        names: Iterable[str],
        lines: Mapping[str, KeyLines],
        config: NodeConfig,
        read_clock: Callable[[], float],
        cluster: ClusterSide | None,
    ) -> None:
        names = sorted(names)
        self.tags = {EXCLUSIVE_TAG: ",".join(names)}
        self.stored_names = [name for name in names if name.startswith(STORED_PREFIX)]
        if self.stored_names:
            from rpcnet._store.statistics import StoreStatistics  # noqa: PLC0415 - exclusive values need no store

            self._store_statistics = StoreStatistics
        self._config = config
        self._cluster = cluster
        self._now = read_clock if is_simulated() else lease_clock
        self._me = Member("", 0) if cluster is None else Member(cluster.id, cluster.boot_id())
        self._processes: dict[WorkerProcess, Holder] = {}
        self._holder_numbers = itertools.count(_OWN_PROCESS + 1)
        self._has_joined = False
        self._ended_store_counts: Sequence[float] = ()
        """The sum of the counters of the store in the worker processes that have ended."""
        self._wait = trio.CancelScope()
        """Surrounds the wait for the next tick."""
        self._methods: dict[str, _Method] = {}
        tolerance = math.inf if cluster is None else config.detector.pause_tolerance
        max_keys = min(MAX_LISTED_KEYS, config.rpc.max_message_bytes // _BYTES_PER_KEY)
        for name in names:
            if name in self.stored_names:
                machine: HandoverMachine = AdvisoryMachine(self._me, self._now(), tolerance)
            else:
                machine = HandoverMachine(self._me, self._now(), tolerance, max_keys)
            self._methods[name] = _Method(name, machine, self._now, self._note_alarm)
        for name, own_lines in lines.items():
            own_lines.keeper = self._methods[name]
            own_lines.lease_clock = self._now
            self._methods[name].holders[_OWN_PROCESS] = own_lines.take

    def service(self) -> Handover:
        """Return the built-in service that receives the messages of peers."""
        return Handover(lambda: self._me.boot_id, self._receive, self._has_token, self._run_alarm)

    async def _run_alarm(self, name: str, key: bytes, time: int) -> bool:
        return self.alarms is not None and await self.alarms.run_here(name, key, time)

    def _note_alarm(self) -> None:
        if self.alarms is not None:
            self.alarms.look_soon()

    async def _has_token(self, token: int) -> bool:
        if self.store_check is None:
            raise FailedPrecondition("this node has no stored values")
        return await self.store_check.has_token(token)

    def refuse(self, name: str, reason: str) -> None:
        """Let all holders refuse the blocks of a name, or accept them again if the reason is empty."""
        method = self._methods[name]
        if reason != method.refusal.reason:
            method.refusal = Refuse(reason)
            method.tell_all(method.refusal)
            if reason:
                log.error("every block of the stored name %r %s", name.removeprefix(STORED_PREFIX), reason)

    def _receive(self, name: str, sender: Member, messages: list[Message]) -> None:
        if (method := self._methods.get(name)) is not None:
            for message in messages:
                method.machine.receive(sender, message, self._now())
            method.changed.unpark_all()

    # --- running

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Run the machines until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                if self._cluster is not None:
                    self._open_outboxes(nursery, self._cluster)
                    nursery.start_soon(self._follow_membership, self._cluster)
                if self.store_check is not None:
                    nursery.start_soon(self.store_check.run, name="rpcnet store check")
                if self.alarms is not None:
                    nursery.start_soon(self.alarms.run, name="rpcnet alarms")
                for method in self._methods.values():
                    nursery.start_soon(method.keep_performing)
                interval = min(method.machine.tick_interval for method in self._methods.values())
                while True:
                    self._tick()
                    with trio.move_on_after(interval) as self._wait:
                        await trio.sleep_forever()
        finally:
            for method in self._methods.values():
                method.tell_all(Stop())

    def _open_outboxes(self, nursery: trio.Nursery, cluster: ClusterSide) -> None:
        self._client = ClusterClient(cluster.node, retry=RetryPolicy(max_attempts=1))  # It has no middleware.
        batch_size = min(_MAX_BATCH, self._config.rpc.max_message_bytes // _BYTES_PER_MESSAGE)
        for name, method in self._methods.items():
            method.outboxes = Outboxes(nursery, name, self._me, self.stub, batch_size)

    def stub(self, node_id: str, timeout: float | None = None) -> Handover:
        """Return a stub for the service of a peer, once the protocol runs."""
        return self._client.stub(Handover, node=node_id, timeout=timeout or self._config.detector.pause_tolerance)

    async def _follow_membership(self, cluster: ClusterSide) -> None:
        news = cluster.hub.subscribe((NodeEvent, WritableChanged), ())
        with suppress(trio.EndOfChannel):  # The node has been closed.
            while True:
                await news.get()
                self.tick_soon()

    def tick_soon(self) -> None:
        """Look at membership without waiting for the next tick."""
        self._wait.cancel()

    def _tick(self) -> None:
        cluster = self._cluster
        has_joined = is_writable = True
        if cluster is not None:
            self._follow_boot_id(cluster)
            self._has_joined = self._has_joined or cluster.knows_its_peers()
            is_writable = self._has_joined and cluster.is_writable()
            has_joined = self._has_joined or cluster.has_given_up_joining()
        for method in self._methods.values():
            method.tick(cluster, has_joined=has_joined, is_writable=is_writable)
        if has_joined and self.alarms is not None:
            self.alarms.may_begin.set()

    def _follow_boot_id(self, cluster: ClusterSide) -> None:
        """Take the node's new boot id, after a conflict of names or a restart with a clock that was set back."""
        boot_id = cluster.boot_id()
        if boot_id == self._me.boot_id:
            return
        self._me = Member(cluster.id, boot_id)
        for method in self._methods.values():
            method.machine.change_boot_id(boot_id, self._now())
            method.outboxes = method.outboxes.in_name_of(self._me)

    # --- worker processes

    def add_process(self, process: WorkerProcess, names: Iterable[str]) -> None:
        """Give orders to a worker process from now on, about the methods with these names."""
        holder = self._processes[process] = next(self._holder_numbers)
        for name in names:
            method = self._methods[name]
            method.holders[holder] = partial(_tell_process, process, name)
            if method.machine.phase is Phase.LEAVING:
                method.holders[holder](Stop())
            elif method.refusal.reason:
                method.holders[holder](method.refusal)
        self.tick_soon()  # The process needs a lease.

    def take_message(self, process: WorkerProcess, argument: Any) -> None:
        """Handle the claim, the release or the alarm of a worker process."""
        name, key, claim = argument
        method = self._methods[name]
        if key is None:
            self._note_alarm()
        elif claim is None:
            method.machine.release(self._processes[process], key, self._now())
        else:
            method.machine.claim(self._processes[process], key, claim, self._now())
        method.changed.unpark_all()

    def remove_process(self, process: WorkerProcess) -> None:
        """Release the keys of a worker process that has ended."""
        holder = self._processes.pop(process, None)
        self._ended_store_counts = _sum_of([self._ended_store_counts, process.store_counts])
        for method in self._methods.values():
            if holder is not None and method.holders.pop(holder, None) is not None:
                method.machine.remove_holder(holder, self._now())
                method.changed.unpark_all()

    def store_statistics(self, own: StoredValues | None) -> StoreStatistics | None:
        """Return the counters of the store in this process and all worker processes; None without stored values."""
        if not self.stored_names:
            return None
        parts = [self._ended_store_counts, *(process.store_counts for process in self._processes)]
        if own is not None:
            parts.append(attrs.astuple(own.statistics()))
        if self.alarms is not None:
            parts.append(attrs.astuple(self.alarms.counters.statistics()))
        return self._store_statistics(*_sum_of(parts))

    # --- leaving

    async def leave(self, deadline: float) -> None:
        """Release all keys after the calls have ended or timed out, and say farewell to the peers.

        Args:
            deadline: the end of ``drain_timeout``. If the calls have used it up, this still gets some seconds.
        """
        for method in self._methods.values():
            if method.machine.phase is not Phase.LEAVING:
                method.machine.leave(self._now())
                method.changed.unpark_all()
        least_seconds = min(self._config.drain_timeout, CLEANUP_TIMEOUT, self._config.leave_timeout)
        with trio.move_on_at(max(deadline, trio.current_time() + least_seconds)):
            await trio.lowlevel.checkpoint()  # The holders get `Stop` before the node goes on to leave.
            for method in self._methods.values():
                # A holder keeps a key until it has read `Stop`, and until its running block and its writes have ended.
                await method.wait_until(lambda machine: machine.may_exit and machine.n_held == 0)


def _sum_of(parts: Iterable[Sequence[float]]) -> list[Any]:
    return [sum(counts) for counts in itertools.zip_longest(*parts, fillvalue=0)]


def _tell_process(process: WorkerProcess, name: str, order: Order) -> None:
    process.tell(process_socket.Message.HANDOVER, write_order(name, order))
