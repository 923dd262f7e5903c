"""Runs the protocol of ``@loaded(exclusive=True)`` in a node or a server, with one ``HandoverMachine`` for each method.

This file is only imported if there is such a method. It connects each machine with three parties::

    membership --who the peers are-->  machine  <--messages-->  the service `Handover` of the peers
                                         ^ |
                      claims and releases | v orders
                        the caches of this process, or of its worker processes

A ``Server`` has no peers, so its machines only decide among its own processes.

The rules of this file:

* A node lists its exclusive methods in a tag. Unlike its services, the tag stays while the node drains.
* A node that drains saves its values as soon as they are unused. It only leaves when all are saved or its time is up,
  and no save begins after that, because the peers then open the keys.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs
import msgspec
import trio

from rpcnet._builtin.handover import Handover, Outboxes
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._core.handover import EXCLUSIVE_TAG
from rpcnet._core.handover.machine import MAX_LISTED_KEYS, HandoverMachine, Phase, Roster
from rpcnet._core.handover.messages import Drain, Holder, Key, Member, Message, Order, Send, Stop
from rpcnet._handlers.abandoning import CLEANUP_TIMEOUT
from rpcnet._net.environment import is_simulated
from rpcnet._processes import process_socket
from rpcnet._processes.keys.handover_link import lease_clock, write_order
from rpcnet._services.loaded import LoadedStatistics
from rpcnet._util.lost_work import note_lost_work
from rpcnet.client import ClientOwner, ClusterClient
from rpcnet.config import NodeConfig
from rpcnet.events import NodeEvent, NodeState, WritableChanged

if TYPE_CHECKING:
    from rpcnet._core.registry.snapshots import RegistrySnapshot
    from rpcnet._handlers.loaded.exclusive_values import ExclusiveCache
    from rpcnet._processes.process import WorkerProcess
    from rpcnet._tasks.channels.subscriptions import SubscriptionHub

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


class _Method:
    """The machine of one exclusive method, and its holders. It is also the ``Keeper`` of a cache in this process."""

    outboxes: Outboxes

    def __init__(self, name: str, machine: HandoverMachine, now: Callable[[], float], *, saves: bool) -> None:
        self.name = name
        self.machine = machine
        self.saves = saves
        self.holders: dict[Holder, Callable[[Order], None]] = {}
        """What gives an order to each holder."""
        self.changed = trio.lowlevel.ParkingLot()
        """Where tasks wait until the machine has had an input."""
        self.n_lost_in_processes = 0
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
        """Do what the machine asks for. This has a task of its own, so that no order interrupts a step of a cache."""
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

    def tick(self, cluster: ClusterSide | None, *, is_writable: bool) -> None:
        """Tell the machine the time, and the state of membership if that has changed."""
        roster = self._roster
        if cluster is not None and cluster.snapshot() is not self._snapshot:
            self._snapshot = cluster.snapshot()
            roster = self._roster_of(self._snapshot, cluster.id)
        roster = Roster(roster.live, roster.suspected, roster.ended, is_writable)
        if roster == self._roster:
            self.machine.tick(self._now())
        else:
            self._roster = roster
            self.machine.update(roster, self._now())
        self.changed.unpark_all()

    def _roster_of(self, snapshot: RegistrySnapshot, own_id: str) -> Roster:
        others = [node for node in snapshot.nodes if node.is_usable and node.id != own_id]
        peers = [node for node in others if self.name in node.tags.get(EXCLUSIVE_TAG, "").split(",")]
        live = [Member(node.id, node.boot_id) for node in peers]
        suspected = [Member(node.id, node.boot_id) for node in peers if node.state is NodeState.SUSPECT]
        ended = [member for member in self.machine.peers if _has_ended(member, snapshot)]
        return Roster(tuple(live), frozenset(suspected), frozenset(ended))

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
    """The exclusive methods of a node or a server.

    Args:
        methods: whether each method saves its values, by name.
        caches: the caches of those methods that run in this process, by name.
        config: the settings of the node.
        read_clock: returns the node's Trio time, in any thread.
        cluster: None for a server.
    """

    def __init__(
        self,
        methods: Mapping[str, bool],
        caches: Mapping[str, ExclusiveCache],
        config: NodeConfig,
        read_clock: Callable[[], float],
        cluster: ClusterSide | None,
    ) -> None:
        self.tags = {EXCLUSIVE_TAG: ",".join(sorted(methods))}
        self._config = config
        self._cluster = cluster
        self._now = read_clock if is_simulated() else lease_clock
        self._me = Member("", 0) if cluster is None else Member(cluster.id, cluster.boot_id())
        self._processes: dict[WorkerProcess, Holder] = {}
        self._holder_numbers = itertools.count(_OWN_PROCESS + 1)
        self._has_joined = False
        self._is_draining = False
        self._wait = trio.CancelScope()
        """Surrounds the wait for the next tick."""
        self._methods: dict[str, _Method] = {}
        tolerance = math.inf if cluster is None else config.detector.pause_tolerance
        max_keys = min(MAX_LISTED_KEYS, config.rpc.max_message_bytes // _BYTES_PER_KEY)
        for name, saves in methods.items():
            machine = HandoverMachine(self._me, self._now(), tolerance, max_keys)
            self._methods[name] = _Method(name, machine, self._now, saves=saves)
        for name, cache in caches.items():
            cache.keeper = self._methods[name]
            cache.lease_clock = self._now
            self._methods[name].holders[_OWN_PROCESS] = cache.take

    def service(self) -> Handover:
        """Return the built-in service that receives the messages of peers."""
        return Handover(lambda: self._me.boot_id, self._receive)

    def _receive(self, name: str, sender: Member, messages: list[Message]) -> None:
        if (method := self._methods.get(name)) is not None:
            for message in messages:
                method.machine.receive(sender, message, self._now())
            method.changed.unpark_all()

    def add_counters(self, counters: dict[str, Any]) -> None:
        """Add the values that worker processes have died with to the counters of their node, in place."""
        loaded = counters["loaded"]
        for name, method in self._methods.items():
            counted = loaded.get(name, LoadedStatistics())
            loaded[name] = attrs.evolve(counted, lost=counted.lost + method.n_lost_in_processes)

    # --- running

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Run the machines until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                if self._cluster is not None:
                    self._open_outboxes(nursery, self._cluster)
                    nursery.start_soon(self._follow_membership, self._cluster)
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
        client = ClusterClient(cluster.node, retry=RetryPolicy(max_attempts=1))  # It has no middleware.
        timeout = self._config.detector.pause_tolerance
        batch_size = min(_MAX_BATCH, self._config.rpc.max_message_bytes // _BYTES_PER_MESSAGE)

        def stub(node_id: str) -> Handover:
            return client.stub(Handover, node=node_id, timeout=timeout)

        for name, method in self._methods.items():
            method.outboxes = Outboxes(nursery, name, self._me, stub, batch_size)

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
        is_writable = True
        if cluster is not None:
            self._follow_boot_id(cluster)
            self._has_joined = self._has_joined or cluster.knows_its_peers()
            is_writable = self._has_joined and cluster.is_writable()
        for method in self._methods.values():
            method.tick(cluster, is_writable=is_writable)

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
        self.tick_soon()  # The process needs a lease.

    def take_message(self, process: WorkerProcess, argument: Any) -> None:
        """Handle the claim or the release of a worker process."""
        name, key, claim = argument
        method = self._methods[name]
        if claim is None:
            method.machine.release(self._processes[process], key, self._now())
        else:
            method.machine.claim(self._processes[process], key, claim, self._now())
        method.changed.unpark_all()

    def remove_process(self, process: WorkerProcess) -> None:
        """Release the keys of a worker process that has ended."""
        holder = self._processes.pop(process, None)
        for name, method in self._methods.items():
            if holder is None or method.holders.pop(holder, None) is None:
                continue
            n_keys = method.machine.remove_holder(holder, self._now())
            method.changed.unpark_all()
            if n_keys and method.saves:
                method.n_lost_in_processes += n_keys
                if self._is_draining:
                    note_lost_work()
                log.error("%s loses the unsaved changes of %d values: %s has ended", name, n_keys, process)

    # --- leaving

    def drain(self) -> None:
        """Have each value saved as soon as no block waits for it."""
        self._is_draining = True
        for method in self._methods.values():
            method.tell_all(Drain(is_final=False))

    async def leave(self, deadline: float) -> None:
        """Save the remaining values after the calls have ended or timed out, and say farewell to the peers.

        Args:
            deadline: the end of ``drain_timeout``. If the calls have used it up, the saves still get some seconds.
        """
        methods = [method for method in self._methods.values() if method.machine.phase is not Phase.LEAVING]
        for method in methods:
            method.tell_all(Drain(is_final=True))
        least_seconds = min(self._config.drain_timeout, CLEANUP_TIMEOUT)
        with trio.move_on_at(max(deadline, trio.current_time() + least_seconds)):
            for method in methods:
                await method.wait_until(lambda machine: machine.n_held == 0)
        for method in methods:
            if method.saves and method.machine.n_held:
                note_lost_work()  # The holders log the loss.
            method.machine.leave(self._now())
            method.changed.unpark_all()
        with trio.move_on_at(max(deadline, trio.current_time() + min(least_seconds, self._config.leave_timeout))):
            await trio.lowlevel.checkpoint()  # The holders get `Stop` before the node goes on to leave.
            for method in self._methods.values():
                # A holder keeps a key until it has read `Stop`, and until a save that is under way has ended.
                await method.wait_until(lambda machine: machine.may_exit and machine.n_held == 0)


def _tell_process(process: WorkerProcess, name: str, order: Order) -> None:
    process.tell(process_socket.Message.HANDOVER, write_order(name, order))
