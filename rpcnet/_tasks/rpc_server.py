"""The RPC-server task: serves the incoming calls of a node, and connects the RPC layer with membership.

It has four jobs:

* It owns the ``Dispatcher`` (``_handlers/dispatch.py``), which takes calls from the port's queue and runs the handlers.
* When membership reports that a node has failed, left or restarted, it closes the connections to that node. So calls
  that wait for the node end immediately, instead of after a timeout.
* When the registry changes or the node drains, it has the calls ended whose keys have moved, if their methods ask for
  that (``_handlers/moved_keys.py``).
* It tells membership and the failure detector what the RPC layer observes: this node's load, which peers were heard on
  a connection, which peers cannot be dialled, and which handlers block the event loop.
"""

from __future__ import annotations

import random
from collections.abc import Mapping

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.balancing.affinity import Owners
from rpcnet._core.balancing.redialling import DialKey
from rpcnet._core.membership.load_gossip import LoadMeter
from rpcnet._core.signals import LoadChanged, PeerHeard, PeerUnreachable, RegistryChanged, Stalled
from rpcnet._handlers.dispatch import Dispatcher
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._handlers.handlers import Handler
from rpcnet._handlers.loop_watch import LoopWatch
from rpcnet._handlers.periodic_calls import PeriodicCalls
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.incoming_call import Binding, IncomingCall
from rpcnet.config import NodeConfig
from rpcnet.errors import Unavailable
from rpcnet.events import ClusterEvent, EventsDropped, NodeFailed, NodeLeft, NodeReplaced

from .bus import Bus
from .channels.snapshots import KeyOwners, nodes_of

_BUSY_INTERVAL = 0.1
"""Seconds between two measurements of the load while the node has work."""


class RpcServerTask:
    """Serves the calls that arrive at the port.

    Args:
        bus: the node's bus. The task receives ``NodeFailed``, ``NodeLeft``, ``NodeReplaced`` and ``RegistryChanged``.
            It publishes ``PeerHeard``, ``PeerUnreachable``, ``Stalled`` and ``LoadChanged``.
        endpoint: the port; it keeps the connections and the queue if this task is restarted.
        table: the methods that are served.
        config: limits.
        rng: the node's random generator.
        periodic: calls the periodic methods.
    """

    def __init__(
        self,
        *,
        bus: Bus,
        endpoint: Endpoint,
        table: HandlerTable,
        config: NodeConfig,
        rng: random.Random,
        periodic: PeriodicCalls | None = None,
    ) -> None:
        self._periodic = periodic
        self._bus = bus
        self._endpoint = endpoint
        self._table = table
        self._config = config
        self._rng = rng
        kinds: list[type[ClusterEvent]] = [NodeFailed, NodeLeft, NodeReplaced]
        if table.ends_moved_calls:  # Any other node need not wake up for each change.
            kinds.append(RegistryChanged)
        self._mailbox = bus.mailbox("RPC server", *kinds)
        self._owners = Owners()
        self._heard_until = trio.current_time()
        """When :meth:`_report_peers` last ran. It has reported all peers that were heard until then."""
        self._dial_failures: dict[DialKey, int] = {}
        """How often each unreachable address had failed at the last report."""

    @enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        endpoint = self._endpoint
        async with trio.open_nursery() as nursery:
            config = self._config.rpc
            # This is faster than trio.current_time, and is still the virtual time in a simulation.
            clock = trio.lowlevel.current_clock().current_time
            # The event loop may block briefly to wait for the thread of a plain handler, but only if no other call is
            # queued. So the handlers' threads need to see the queue.
            self._table.threads.queued = endpoint.calls.waiting
            dispatcher = Dispatcher(
                nursery,
                pump=endpoint.pump,
                queue=endpoint.calls,
                table=self._table,
                config=config,
                gate=self._check_draining,
                rng=self._rng,
                watch=LoopWatch(config.blocked_warning, clock, self._report_stall, self._table.threads.methods_since),
            )
            endpoint.pump.on_calls = dispatcher.on_calls
            try:
                nursery.start_soon(self._end_handlers, dispatcher, name="rpcnet end of handlers")
                nursery.start_soon(self._observe, dispatcher, name="rpcnet peers and load")
                if self._table.ends_moved_calls:
                    await nursery.start(self._table.moved_keys.run, self._owns_key, name="rpcnet moved keys")
                    nursery.start_soon(self._give_up_keys_in_drain, name="rpcnet keys in a drain")
                if self._periodic is not None:
                    self._periodic.start(nursery, self._table.periodic, dispatcher.start_own)
                dispatcher.on_calls()  # Calls may have arrived before this task started.
                task_status.started()
                while True:
                    self._take(await self._mailbox.get())
            finally:
                endpoint.pump.on_calls = None

    def _check_draining(self, call: IncomingCall, handler: Handler | None) -> None:
        """Refuse a call if the node is *draining*, that is, finishing its work before it stops.

        Calls that belong to work that the node has already taken on are still served.
        """
        if not self._endpoint.draining.is_set():
            return
        if handler is not None and handler.is_builtin:
            return  # Health checks and administration must still work.
        if handler is not None and handler.slots in self._table.awaited and call.binding is Binding.BOUND:
            # `awaited` has the methods for which calls were waiting at their callers when the drain began. Usually, a
            # caller sends such a call when the node offers it a free slot, but a draining node makes no more offers.
            # So a caller that has no other worker sends the call without an offer; see `_clients/jobs/waiting.py`. Such
            # a call is `BOUND`: it is to stay here, and not to be returned to its caller if no slot is free.
            return
        if call.binding is Binding.QUEUED:
            return  # The call was accepted earlier, and has only waited because of `max_running_handlers`.
        if call.session.peer_name == self._endpoint.name:
            return  # A call that the node makes to itself is a part of a call that is still running.
        raise Unavailable("the node is draining")

    def _owns_key(self, service: str, key_bucket: int) -> bool:
        """Return whether this node owns the key with a hash, as callers without a selector see it."""
        if self._endpoint.draining.is_set():
            return False  # Callers learn of the drain on their connections, before the registry shows it.
        key_owners = self._bus.latest(KeyOwners)
        if key_owners is None:
            return True  # A standalone server has no cluster.
        candidates = key_owners.candidates(service, trio.current_time())
        return bool(candidates) and self._owners.first(candidates, key_bucket).name == self._endpoint.name

    @enable_ki_protection
    async def _give_up_keys_in_drain(self) -> None:
        await self._endpoint.draining.wait()
        self._table.moved_keys.review()

    def _report_stall(self, seconds: float, handler: str) -> None:
        """Tell the failure detector of a handler that has blocked the loop, and keep the worst for the statistics."""
        stall = Stalled(seconds, handler, at=trio.current_time())
        _, longest = longest_block(self._bus) or ("", 0.0)
        if seconds > longest:
            self._bus.post(stall)
        self._bus.publish(stall)

    def _take(self, event: ClusterEvent) -> None:
        """Close the connections to the node that an event is about, or look for keys that have moved.

        A node's boot id grows with each restart of its process. ``cut`` only closes the connections to processes up to
        the given boot id. So ``boot_id - 1`` spares the node's current process.
        """
        match event:
            case NodeFailed(node=node):
                self._endpoint.cut(node.name, node.boot_id, f"{node.name} was declared failed")
            case NodeLeft(node=node):
                self._endpoint.cut(node.name, node.boot_id, f"{node.name} has left")
            case NodeReplaced(node=node):
                self._endpoint.cut(node.name, node.boot_id - 1, f"{node.name} was restarted")
            case RegistryChanged():  # A full mailbox keeps the latest of these events.
                self._table.moved_keys.review()
            case EventsDropped():  # Events are missing, so check all nodes.
                for node in nodes_of(self._bus):
                    if node.is_usable:
                        self._endpoint.cut(node.name, node.boot_id - 1, f"{node.name} was restarted")
                    else:
                        self._endpoint.cut(node.name, node.boot_id, f"{node.name} is {node.state.value}")

    @enable_ki_protection
    async def _end_handlers(self, dispatcher: Dispatcher) -> None:
        """Wait until the nursery of :meth:`run` is cancelled, and then make the dispatcher end all running handlers."""
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await dispatcher.end()

    @enable_ki_protection
    async def _observe(self, dispatcher: Dispatcher) -> None:
        """Measure this node's load and publish its changes. Report on the peers once per probe interval.

        The load is measured more often while there is work, and not at all while the connections are quiet. The same
        loop also looks for running calls whose callers have died, so that this check needs no wake-ups of its own.
        """
        calls = self._endpoint.calls
        published = self._bus.latest(LoadChanged)  # If this task is a restart, the previous task may have left one.
        # The meter smooths the measurements. Its `load` is the value that the cluster knows, and is 0 on an idle node.
        meter = LoadMeter(trio.current_time(), 0 if published is None else published.load)
        report_at = self._next_report()
        while True:
            is_busy = calls.in_progress or meter.load
            due = min(trio.current_time() + _BUSY_INTERVAL, report_at) if is_busy else report_at
            await trio.sleep_until(due)
            now = trio.current_time()
            dispatcher.calls.watch.on_late_timer(due)  # If this wake-up is late, a handler may have blocked the loop.
            if calls.active:
                self._endpoint.lost_callers.check(now)

            # The queue sets `was_called` for each call, so that the meter also learns of calls between two wake-ups.
            was_called = calls.was_called
            calls.was_called = False
            lateness = now - due
            if meter.observe(calls.in_progress, lateness, now, is_full=dispatcher.is_full, was_called=was_called):
                published = LoadChanged(meter.load, at=now)
                self._bus.post(published)  # This stores it as the latest value, for tasks that start later.
                self._bus.publish(published)  # This sends it to the mailboxes of the tasks that run now.

            if now >= report_at:
                self._report_peers(now)
                is_idle = not (meter.load or self._endpoint.is_used)
                if is_idle:  # There is nothing to observe until the next traffic. The process need not wake up.
                    await self._endpoint.wait_used()
                    # The call that has ended the wait may have blocked the loop before this task could run.
                    dispatcher.calls.watch.on_late_timer(self._endpoint.woken_at)
                    meter = LoadMeter(trio.current_time())
                report_at = self._next_report()

    def _next_report(self) -> float:
        """Return when to report on the peers next: midway between two probes, so that the later probe can use it."""
        interval = self._config.detector.probe_interval
        return self._endpoint.wake_ups.next(interval, trio.current_time(), offset=interval / 2)

    def _report_peers(self, now: float) -> None:
        """Report the peers that were heard on a connection since the last report, and the unreachable peers."""
        heard = {session.peer_name: None for session in self._endpoint.heard_since(self._heard_until)}
        self._heard_until = now
        if not (heard or self._dial_failures or self._endpoint.redialling.unreachable):
            return
        ids = {node.name: node.id for node in nodes_of(self._bus)}
        for name in heard:
            if name in ids:
                self._bus.publish(PeerHeard(ids[name], at=now))
        self._report_unreachable(ids)

    def _report_unreachable(self, ids: Mapping[str, str]) -> None:
        """Report each member to which a dial has failed since the last report. ``ids`` maps names to node ids."""
        earlier_failures = self._dial_failures
        self._dial_failures = {}
        for key in self._endpoint.redialling.unreachable:
            count = self._endpoint.redialling.failures(key)
            _, name = key
            self._dial_failures[key] = count
            if name is not None and name in ids and count > earlier_failures.get(key, 0):
                reason = f"no connection: {self._endpoint.redialling.error(key)}"
                # `_report_peers` has just set `_heard_until` to the current time.
                self._bus.publish(PeerUnreachable(ids[name], reason, at=self._heard_until))


def longest_block(bus: Bus) -> tuple[str, float] | None:
    """Return the method that has blocked the event loop longest in the last minute, and for how many seconds."""
    stall = bus.latest(Stalled)
    if stall is None or stall.handler is None or stall.at < trio.current_time() - 60:
        return None
    return stall.handler, stall.seconds
