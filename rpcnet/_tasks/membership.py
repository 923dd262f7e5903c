"""The membership task: owns the records of all members, and the gossip side of the node's UDP port.

The decisions are made by three state machines, which do no I/O:

* ``SwimMachine`` keeps the records of the members, and gossips about them.
* ``UserEventMachine`` handles the application's events and queries, which travel inside gossip datagrams.
* ``PartitionMachine`` decides whether this node is writable. :class:`PartitionWatch` connects it to this task.

The task passes each input to a machine, which returns *effects*: descriptions of what to do, such as "send this
datagram" or "publish this event". :meth:`MembershipTask._perform` carries them out::

    datagrams and streams from the port --+                   +--> datagrams, and exchanges over streams
    events from the other tasks ----------+--> machines ------+--> snapshots and events on the bus
    commands of the application ----------+      effects      +--> replies to commands
    the timer ----------------------------+

The partition machine is the exception. It returns only events, and keeps its outgoing messages until
:meth:`MembershipTask._announce_halt` collects them, which happens after every step, even on a writable node.

Besides SWIM's own messages, a datagram may contain *strings* of bytes that SWIM only carries for others. The first byte
of a string says what it is: a report of a node's load, a message of the partition machine, or a user event or query.

Suppose that the network splits five nodes into three and two. With the default strategy, the three stay *writable*, and
the two are *halted*. The partition machine decides that from the events about members, and from messages of its own.
Which messages it needs depends on the strategy:

* ``KeepMajority`` and ``KeepOldest`` count the *voters*: the members that have a vote. Nodes that meet after a split
  may have different lists of voters. So they ask each other for their *standing*, which shows whose list is newer.
* With ``StaticQuorum`` and ``LeaseQuorum``, a node keeps asking other nodes for answers, and is only writable while a
  quorum has answered recently. These answers are its *proof*. The *prover* is the part of the machine that asks.
* With ``LeaseQuorum``, a *lease* from an external system, such as a database, can replace the missing answers.

The rules of this file:

* While this task runs, the task that reads the UDP socket calls :meth:`MembershipTask._receive_datagram` directly,
  which saves an iteration of Trio's scheduler for each datagram. An error in that call is passed to the membership task
  and raised there, so that the supervisor restarts the membership task. During a restart, the port queues datagrams.
* The port's other input is queued. The task takes many waiting items in one iteration of the scheduler. If it took only
  one, a busy node would process fewer items than arrive, and would fall further and further behind.
* Effects are performed immediately and in order. Effects that need a QUIC stream run in background tasks, whose number
  is limited.
* A command is processed exactly once. Its result is stored in the snapshots on the bus before the caller gets the
  reply. So if the task is restarted, the new task finds the result there.
* If an older node turns out to have the same name, this node ends, shortly after its application has been notified.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import attrs
import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.broadcast import user_messages as user
from rpcnet._core.broadcast.user_events import UserEventMachine, UserState
from rpcnet._core.common_signals import Command, Result
from rpcnet._core.membership.exchanges import AskerExchange, clear_record_caches, encode_fetch
from rpcnet._core.membership.load_gossip import LOADS
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.messages import MessageError
from rpcnet._core.membership.swim import (
    AskOverStream,
    Deliver,
    Effect,
    Emit,
    FetchMetadata,
    OpenSync,
    SendDatagram,
    SwimMachine,
)
from rpcnet._core.partition.lease_prover import LeaseProver
from rpcnet._core.partition.partition import PartitionMachine, PartitionSnapshot
from rpcnet._core.partition.proof_messages import PROOF_KINDS, AskProof, ProofAnswer, decode_proof_message
from rpcnet._core.partition.standings import STANDING_KINDS, AskStanding, Standing, decode_standing
from rpcnet._core.signals import (
    AddressRefused,
    Ask,
    IsolationEnded,
    Leave,
    LoadChanged,
    PeerHeard,
    ProbesSlowed,
    Publish,
    QueryCancelled,
    Respond,
    SeedsResolved,
    UpdateRecord,
)
from rpcnet._core.timers import earlier
from rpcnet._net.host_loop import periodic_timer
from rpcnet._net.membership_port import (
    Accepts,
    Inbound,
    MembershipPort,
    ReceivedDatagram,
    ReceivedRecords,
    ReceivedRefusal,
)
from rpcnet._net.rpc.server_session import StateRequest
from rpcnet.config import NodeConfig
from rpcnet.errors import NameConflict, RpcNetError
from rpcnet.events import (
    ClusterEvent,
    EventsDropped,
    NameConflictDetected,
    NodeInfo,
    PartitionDetected,
    PartitionHealed,
    PartitionSuspected,
    SelfIsolated,
    WritableChanged,
)
from rpcnet.quorum import LeaseQuorum

from .bus import Bus
from .channels.commands import CommandChannel
from .channels.proofs import is_joining, post_partition
from .channels.routes import (
    PARTITION_EVENTS,
    announce_halt,
    make_prover,
    membership_routes,
    route_proof_message,
)
from .channels.snapshots import MembershipSnapshot, RefusedAddress, nodes_of

log = logging.getLogger("rpcnet.membership")
_MAX_STREAMS = 8
"""Background tasks that may use a stream concurrently."""
_MAX_DIALS = 1
"""The most new connections that are opened concurrently just to ask silent nodes for a sign of life."""
_STREAM_TIMEOUT = 10.0
"""Seconds after which a background task is cancelled."""
_LOG_INTERVAL = 10.0
"""Seconds between two warnings about malformed messages."""
_MAX_ITEMS_PER_BURST = 64
"""How many further items are taken from the port's queue before other tasks may run."""
_CACHE_FOR = 30.0
"""Seconds between two clearings of the caches of encoded and decoded records. A running sync postpones the clearing."""
_END_DELAY = 0.1
"""Seconds that the application has to read ``NameConflictDetected`` before the node ends."""
_REFUSAL_LOG_INTERVAL = 600.0
"""A report that this node is unreachable is only logged if there was no such report for this many seconds."""
partition_logger = logging.getLogger("rpcnet.partition")

_StreamKey = tuple[str, str]
"""Identifies a background task by its purpose and its peer, as in ``("sync", address)``."""


class MembershipTask:
    """Receives datagrams, requests and signals, drives the state machines, and performs their effects.

    If this is a restart, the machines continue from the snapshots that the previous task has left on the bus.

    Args:
        bus: the node's bus. The task receives the internal events of the failure detector, the RPC server and the node,
            and the commands of the application. It publishes the events about nodes, partitions and user events.
        port: the membership side of the UDP port.
        local: this node's record at the start of the process.
        config: all settings.
        rng: the node's random generator.
    """

    # After a restart of this task, the node's own record gets the next incarnation. The incarnation is the version of
    # the record, which a node raises to refute a suspicion. So to other nodes, the restart looks like a harmless
    # refutation.
    def __init__(
        self,
        *,
        bus: Bus,
        port: MembershipPort,
        local: MemberRecord,
        config: NodeConfig,
        rng: random.Random,
    ) -> None:
        self._bus = bus
        self._port = port
        last = bus.latest(MembershipSnapshot)  # None unless this is a restart.
        now = trio.current_time()
        self._user = UserEventMachine(
            local=self._local,
            members=self._members,
            config=config.gossip,
            rng=rng,
            now=now,
            known=bus.latest(UserState) or UserState(local.boot_id),
        )
        own_record = local
        if last is not None:
            own_record = attrs.evolve(last.local, incarnation=last.local.incarnation + 1)
        self._swim = SwimMachine(
            local=own_record,
            config=config.gossip,
            rng=rng,
            now=now,
            known=() if last is None else last.records,
            user=self._user,
            started=local.boot_id,
        )
        # When two nodes compare their records, they also compare a hash of their encryption keys. The port has it.
        self._swim.roster.hash_of_keys = port.hash_of_keys
        # The node asks the port how many pings have arrived. If none has, it may advertise a wrong address.
        port.count_pings = lambda: self._swim.n_pings
        self._routes = membership_routes(self._swim)
        """For each class of event that concerns the SWIM machine, the function that passes it to that machine."""
        self._mailbox = bus.mailbox("membership", *self._routes, QueryCancelled, ProbesSlowed, IsolationEnded)
        bus.post(self._swim.queue)  # The queue itself is posted, and not a copy, because readers only need its length.
        # The seeds and the load may have been announced before this task was created.
        if (seeds := bus.latest(SeedsResolved)) is not None:
            self._swim.seeds_resolved(seeds.addresses)
        if (load := bus.latest(LoadChanged)) is not None:
            self._swim.loads.set_own(load.load, now)
        self._watch = PartitionWatch(bus=bus, swim=self._swim, config=config, rearm=self._after_lease_request)
        self._timer = periodic_timer(self._next_timer, bus.membership_time.measured(self._on_timer))
        self._receive_measured = bus.membership_time.measured(self._receive)
        """:meth:`_receive`, wrapped so that its CPU time is counted in the node's statistics."""
        self._proof_messages: list[tuple[AskProof | ProofAnswer, str]] = []
        """Received messages about proofs, each with the address of its sender, until :meth:`_perform` routes them."""
        self._streams: dict[_StreamKey, None] = {}
        """The background tasks that are running, as a set."""
        self._nursery: trio.Nursery | None = None
        self._has_room = trio.Event()
        """Set by :meth:`_perform` when gossip can carry another user event or query; replaced before each wait."""
        self._log_at = now
        """The earliest time for the next warning about a malformed message."""
        self._clear_caches_at = now + _CACHE_FOR

    def _local(self) -> NodeInfo:
        return self._swim.local.info()

    def _members(self) -> tuple[NodeInfo, ...]:
        return self._swim.members()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._post_snapshots()
            nursery.start_soon(self._read_port, name="rpcnet membership port")
            nursery.start_soon(self._read_inbox, name="rpcnet membership inbox")
            nursery.start_soon(self._serve_changes, name="rpcnet membership commands")
            nursery.start_soon(self._serve_broadcasts, name="rpcnet membership broadcasts")
            nursery.start_soon(self._timer.run, name="rpcnet membership timer")
            nursery.start_soon(self._watch.run, name="rpcnet membership lease")
            self._port.on_datagram = self._receive_datagram
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._port.on_datagram = None

    # --- input from the port and from the other tasks

    @enable_ki_protection
    async def _read_port(self) -> None:
        """Process the input that the port has queued, many items in each iteration of the scheduler."""
        while True:
            self._receive_measured(await self._port.receive())
            for _ in range(_MAX_ITEMS_PER_BURST):
                item = self._port.receive_nowait()
                if item is None:
                    break
                self._receive_measured(item)

    def _receive_datagram(self, datagram: ReceivedDatagram) -> None:
        """Process a datagram. This runs in the task that reads the port, so it must not raise."""
        try:
            self._receive_measured(datagram)
        except Exception as error:  # noqa: BLE001 - the membership task raises it
            # The machines may be inconsistent now, so let the port queue further datagrams for the restarted task.
            # Until `_raise` has run, `_read_port` may still pass some of them to these machines.
            self._port.on_datagram = None
            if self._nursery is not None:
                self._nursery.start_soon(_raise, error, name="rpcnet membership error")

    def _receive(self, item: Inbound) -> None:
        """Pass one input from the port to the SWIM machine, and perform the effects."""
        now = trio.current_time()
        try:
            match item:
                case ReceivedDatagram():
                    self._perform(self._swim.handle_datagram(item.payload, item.source, item.at), now)
                case ReceivedRefusal():  # The network has reported that a peer's port is closed.
                    self._perform(self._swim.refused(item.address, item.at))
                case ReceivedRecords():  # This node is joining, and has read the records of a seed.
                    try:
                        self._perform(self._swim.joined(item.records, item.address, now))
                    finally:
                        item.taken.set()  # The joining task waits until the records are merged.
                case StateRequest():  # Another node asks for records over a stream.
                    reply, effects = self._swim.answer_exchange(item.payload, now)
                    self._perform(effects)
                    item.reply(reply)
        except MessageError as error:
            self._drop_malformed(error)

    def _drop_malformed(self, error: MessageError) -> None:
        """Count a malformed message, and log it unless that was done recently."""
        self._port.count_malformed()
        now = trio.current_time()
        if now >= self._log_at:
            self._log_at = now + _LOG_INTERVAL
            log.warning("dropped a malformed membership message: %s", error)

    @enable_ki_protection
    async def _read_inbox(self) -> None:
        handle_event = self._bus.membership_time.measured(self._handle_event)
        while True:
            handle_event(await self._mailbox.get())

    def _handle_event(self, event: ClusterEvent) -> None:
        now = trio.current_time()
        self._perform(self._handle(event, now), now)

    def _handle(self, event: ClusterEvent, now: float) -> Sequence[Effect]:
        """Pass an event from another task to the machines that need it, and return the effects."""
        match event:
            case QueryCancelled():
                self._user.cancel_query(event.number)
                return ()
            case EventsDropped():
                log.warning("the inbox of membership was full: %d events were merged or dropped", event.count)
                return ()
            case ProbesSlowed() | IsolationEnded():  # These only concern the partition machine.
                self._bus.publish(*self._watch.take([event], now))
                return ()
            case SelfIsolated():  # This concerns the partition machine, and also the SWIM machine below.
                self._bus.publish(*self._watch.take([event], now))
        # The mailbox only subscribes to the classes that have returned above, and to the keys of `_routes`.
        return self._routes[type(event)](event, now)

    # --- commands

    @enable_ki_protection
    async def _serve_changes(self) -> None:
        """Process the commands that never have to wait, such as a change of tags."""
        while True:
            self._process(await self._bus.changes.get(), self._bus.changes)

    @enable_ki_protection
    async def _serve_broadcasts(self) -> None:
        """Process the application's events and queries, each as soon as gossip can carry it."""
        while True:
            # `get` does not remove the command from the channel. Only `done` does, in `_process`.
            command = await self._bus.broadcasts.get()
            if self._user.has_room:
                self._process(command, self._bus.broadcasts)
            else:
                # The command is fetched again after the wait, because its caller may have given up by then.
                self._has_room = trio.Event()
                await self._has_room.wait()

    def _process(self, command: Command[Any], channel: CommandChannel) -> None:
        """Execute a command, record its effect in the snapshots, and only then reply."""
        now = trio.current_time()
        try:
            effects = self._execute(command, now)
        except RpcNetError as error:
            channel.done()
            command.reply(Result(error=error, at=now))
            return
        self._post_snapshots()
        channel.done()
        if not isinstance(command, Ask):  # A query gets its reply later, through the effect EndQuery.
            command.reply(Result(at=now))
        self._perform(effects, now)

    def _execute(self, command: Command[Any], now: float) -> Sequence[Effect | user.UserEffect]:
        """Pass a command to the machine that it is meant for, and return the effects."""
        match command:
            case Publish():
                return self._user.publish(command, now)
            case Ask():
                return self._user.ask(command, now)
            case Respond():
                return self._user.respond(command, now)
            case UpdateRecord():
                return self._swim.update_local(now, tags=command.tags, services=command.services)
            case Leave():
                return self._swim.leave(now)
        raise TypeError(f"unknown command {command!r}")

    # --- timers

    def _next_timer(self) -> float | None:
        return earlier(self._swim.next_timer(), earlier(self._user.next_timer(), self._watch.next_timer()))

    def _on_timer(self, now: float) -> None:
        self._perform([*self._user.on_timer(now), *self._swim.on_timer(now)], now)
        partition_due = self._watch.next_timer()
        if partition_due is not None and now >= partition_due:
            self._bus.publish(*self._watch.on_timer(now))
            self._announce_halt(now)
        if now >= self._clear_caches_at:
            # The caches help while many nodes join. Later, they only hold outdated records.
            self._clear_caches_at = now + _CACHE_FOR
            clear_record_caches()

    def _after_lease_request(self) -> None:
        """Send the partition machine's pending messages, and then move the timer to the machines' next deadline.

        :class:`PartitionWatch` calls this after each request for the lease. The result of a request changes the machine
        outside of :meth:`_perform`, which otherwise takes both steps.
        """
        self._announce_halt(trio.current_time())
        self._timer.rearm()

    # --- effects

    def _perform(self, effects: Sequence[Effect | user.UserEffect], at: float | None = None) -> None:
        """Carry out the effects of the machines, and then bring everything that depends on their state up to date.

        The partition machine gets the contents of a datagram in a fixed order, whatever their order in the datagram:

        1. The events about members.
        2. The messages about standings, which :meth:`_deliver` has stored in the watch.
        3. The messages about proofs, which :meth:`_deliver` has stored in ``_proof_messages``.

        ``at`` is the current time, if the caller has read the clock already.
        """
        now = trio.current_time() if at is None else at
        # Events and the messages for single nodes are collected, and everything else is done immediately.
        events: list[ClusterEvent] = []
        unicasts: list[user.Send] = []
        for effect in effects:
            match effect:
                case SendDatagram():
                    self._port.send(effect.address, effect.payload)
                case Emit() | user.Emit():
                    events.append(effect.event)
                case Deliver():
                    events += self._deliver(effect, now)
                case user.Send():
                    unicasts.append(effect)
                case user.EndQuery():
                    effect.query.reply(Result(effect.outcome, at=now))
                case _:
                    self._open_stream(effect)
        if unicasts:
            self._send_user(unicasts, now)

        # The snapshots come before the events, so that a reader of an event finds its effect in them.
        self._post_snapshots()
        # `take` performs steps 1 and 2, so it is called even without events. It returns the events about partitions.
        self._bus.publish(*events, *self._watch.take(events, now))
        self._route_proof_messages(now)
        self._announce_halt(now)

        # Wake the tasks that wait for the new state.
        if self._swim.is_leave_spread:  # The news that this node leaves has been gossiped, so the node may stop.
            self._port.left.set()
        if not self._has_room.is_set() and self._user.has_room:
            self._has_room.set()
        self._timer.rearm()

        self._end_if_name_is_lost(events)
        for event in events:
            if isinstance(event, AddressRefused):
                self._report_refusal(event.at)

    def _route_proof_messages(self, now: float) -> None:
        """Process the received messages about proofs.

        :meth:`_deliver` has only stored them. Their datagram may also have contained updates about members, and the
        partition machine must get these updates first.
        """
        for message, source in self._proof_messages:
            for answer in route_proof_message(self._swim, self._watch.machine.prover, message, source, now):
                self._port.send(answer.address, answer.payload)
        self._proof_messages.clear()

    def _announce_halt(self, now: float) -> None:
        """Send everything that the partition machine has for other nodes, whether or not this node has halted.

        If the node has just halted or become writable again, that change is gossiped. The machine's pending messages
        about standings and proofs are sent in any case.
        """
        snapshot = self._bus.latest(PartitionSnapshot)
        if snapshot is None:
            return
        effects = announce_halt(self._swim, self._watch.machine, snapshot, now)
        # `_perform` calls this method again. The recursion ends, because `announce_halt` returns each effect only once.
        if effects:
            self._perform(effects, now)

    def _deliver(self, delivery: Deliver, now: float) -> list[ClusterEvent]:
        """Pass each string from a datagram to the machine that it is meant for, and return the events to publish.

        This runs inside :meth:`_perform`, which updates the snapshots before it publishes the events. So the effects of
        user events and queries are handled here, and not by a nested :meth:`_perform`.
        """
        events: list[ClusterEvent] = []
        unicasts: list[user.Send] = []
        for string in delivery.strings:
            kind = string[0:1]
            try:
                if kind == LOADS:
                    events += self._swim.loads.receive(string, now)
                    continue
                if kind in STANDING_KINDS:
                    self._watch.hear(string)
                    continue
                if kind in PROOF_KINDS:
                    self._proof_messages.append((decode_proof_message(string), delivery.source))
                    continue
                effects = self._user.handle(string, delivery.source, now)
            except MessageError as error:
                self._drop_malformed(error)
                continue
            for effect in effects:
                match effect:
                    case user.Send():
                        unicasts.append(effect)
                    case user.Emit():
                        events.append(effect.event)
                    case user.EndQuery():
                        effect.query.reply(Result(effect.outcome, at=now))
        self._send_user(unicasts, now)
        return events

    def _send_user(self, sends: Sequence[user.Send], now: float) -> None:
        """Send strings that are addressed to single nodes. The strings for the same node are sent together."""
        strings_by_node: dict[tuple[str, str | None], list[bytes]] = {}
        for send in sends:
            strings_by_node.setdefault((send.node_id, send.address), []).append(send.data)
        for (node_id, address), strings in strings_by_node.items():
            for sent in self._swim.send_user(node_id, address, strings, now):
                self._port.send(sent.address, sent.payload)

    def _report_refusal(self, now: float) -> None:
        """Record that other nodes cannot reach this node's address. Only the first report in a while is logged."""
        last = self._bus.latest(RefusedAddress)
        address = self._swim.local.address
        self._bus.post(RefusedAddress(address, now))
        if last is None or now > last.at + _REFUSAL_LOG_INTERVAL:
            log.warning(
                "other nodes cannot reach this node at %s: datagrams do not arrive, so calls to this node fail. "
                "Publish its UDP port, or pass an address that leads to it as --advertise, or as advertise=",
                address,
            )

    def _end_if_name_is_lost(self, events: Sequence[ClusterEvent]) -> None:
        """End the node soon if one of the events says that an older node has the same name."""
        for event in events:
            if isinstance(event, NameConflictDetected) and event.is_lost:
                error = NameConflict(
                    f"the name {event.node.name!r} belongs to a node at {event.address} that started earlier than "
                    f"this one, at {event.node.address}"
                )
                if self._nursery is not None:
                    self._nursery.start_soon(_end, error, name="rpcnet membership end")

    def _post_snapshots(self) -> None:
        """Post the state of the members and the state of user events on the bus, if they have changed."""
        # The machines return the same objects as long as nothing has changed, so comparing identities is enough.
        machine = self._swim
        last = self._bus.latest(MembershipSnapshot)
        nodes = machine.members()
        if last is None or last.nodes is not nodes or last.local is not machine.local:
            self._bus.post(MembershipSnapshot(machine.local, machine.records(), nodes))
        state = self._user.state()
        if state is not self._bus.latest(UserState):
            self._bus.post(state)

    # --- streams

    def _open_stream(self, effect: OpenSync | FetchMetadata | AskOverStream) -> None:
        """Start the background task for an effect that needs a stream. If there is no room, the effect is skipped."""
        match effect:
            case OpenSync():
                self._start_stream(("sync", effect.address), self._sync, effect)
            case FetchMetadata():
                if not self._start_stream(("fetch", effect.address), self._fetch, effect):
                    self._swim.fetched(effect.fetch, None, trio.current_time())  # Report the fetch as failed.
            case AskOverStream():
                self._open_ask(effect)

    def _open_ask(self, effect: AskOverStream) -> None:
        """Ask a silent node for a sign of life over QUIC."""
        if self._port.is_connected(effect.address, effect.name):
            self._start_stream(("ask", effect.node_id), self._ask, effect)
            return
        # New connections are limited, because many nodes usually notice the same silent node at the same time.
        n_dials = sum(purpose == "dial" for purpose, _ in self._streams)
        if n_dials < _MAX_DIALS:
            self._start_stream(("dial", effect.node_id), self._ask, effect)

    def _start_stream(self, key: _StreamKey, run: Callable[..., Awaitable[None]], effect: Effect) -> bool:
        """Start ``run(effect)`` in a background task. Return False if the same task runs already, or too many do."""
        if self._nursery is None or key in self._streams or len(self._streams) >= _MAX_STREAMS:
            return False
        self._streams[key] = None
        self._nursery.start_soon(self._run_stream, key, run, effect, name=f"rpcnet membership {key}")
        return True

    @enable_ki_protection
    async def _run_stream(self, key: _StreamKey, run: Callable[..., Awaitable[None]], effect: Effect) -> None:
        """Run a background task with a timeout. The failure of a peer is not a failure of the membership task."""
        try:
            with trio.move_on_after(_STREAM_TIMEOUT):
                await run(effect)
        except MessageError as error:
            self._drop_malformed(error)
        except RpcNetError as error:
            log.debug("no %s: %s", key, error)
        finally:
            del self._streams[key]

    async def _sync(self, effect: OpenSync) -> None:
        """Run a *sync*: compare all records with another node's, to repair what gossip has missed (anti-entropy)."""
        exchange = self._swim.exchange()
        began_at = trio.current_time()
        request: bytes | None = exchange.start(began_at)
        # The address may belong to another cluster by now, which the first reply shows. `accepts` checks that reply.
        accepts: Accepts | None = partial(self._swim.recognizes, effect.address)
        while request is not None:
            reply = await self._port.exchange(effect.address, request, accepts=accepts)
            now = trio.current_time()
            accepts = None
            self._clear_caches_at = now + _CACHE_FOR
            request = exchange.handle(reply, now)  # None after the last round trip.
            self._perform(self._swim.receive(exchange.records, now, effect.address))
        self._watch.machine.note_exchange(began_at)

    async def _fetch(self, effect: FetchMetadata) -> None:
        """Fetch tags and services that are too large for gossip. The machine is also told if that fails."""
        reply = None
        try:
            reply = await self._port.exchange(effect.address, encode_fetch(effect.fetch.digests))
        finally:
            self._perform(self._swim.fetched(effect.fetch, reply, trio.current_time()))

    async def _ask(self, effect: AskOverStream) -> None:
        """Ask a silent node for a sign of life, with an exchange of no records. Any answer shows that it is alive."""
        empty = AskerExchange.show(self._swim, ())  # An exchange that sends these records, and asks for none.
        await self._port.exchange(effect.address, empty.start(trio.current_time()), effect.name)
        self._bus.publish(PeerHeard(effect.node_id, at=trio.current_time()))


async def _raise(error: Exception) -> None:
    """Raise an error in a child of the membership task, so that the membership task fails."""
    raise error


async def _end(error: NameConflict) -> None:
    """Raise an error after a short delay, in which the application can read the event that explains it."""
    await trio.sleep(_END_DELAY)
    raise error


class PartitionWatch:
    """Drives the ``PartitionMachine``, which reads the events about members and decides whether this node is writable.

    The watch posts the machine's snapshots, logs its events, and requests the lease if the strategy is ``LeaseQuorum``.
    If the membership task is restarted, the watch continues from the snapshots on the bus.

    Args:
        bus: where the watch posts its ``PartitionSnapshot``, and publishes the events that follow from a lease request.
        swim: the machine that knows the members.
        config: all settings of the node.
        rearm: is called if :meth:`next_timer` may have changed outside of :meth:`take` and :meth:`on_timer`.
    """

    def __init__(self, *, bus: Bus, swim: SwimMachine, config: NodeConfig, rearm: Callable[[], None]) -> None:
        self._bus = bus
        self._after_lease_request = rearm
        self._strategy = config.partition.strategy
        self._lease_wanted = trio.Event()
        """Set for as long as the machine needs the lease. :meth:`run` then keeps requesting it."""
        self._heard: list[AskStanding | Standing] = []
        """Received messages that wait for :meth:`take`."""
        now = trio.current_time()
        last = bus.latest(PartitionSnapshot)
        self.machine = PartitionMachine(
            local=swim.local.info(),
            config=config.partition,
            detector=config.detector,
            gossip=config.gossip,
            now=now,
            last=last,
            prover=make_prover(lambda: swim.roster, config, now, None if last is None else last.proof),
        )
        events_of_restart = [] if last is None else self.machine.reset(nodes_of(bus), now)
        self._pending = self._post(events_of_restart, now)
        """Events that a restart has caused. The next :meth:`take` or :meth:`on_timer` returns them for publishing."""

    def hear(self, text: bytes) -> None:
        """Store a received message about standings.

        The message waits for :meth:`take`, which first processes the updates about members from the same datagram.
        """
        self._heard.append(decode_standing(text))

    def take(self, events: Sequence[ClusterEvent], now: float) -> list[ClusterEvent]:
        """Pass events about members to the machine, and return the events about partitions that follow from them."""
        has_work = self._pending or self._heard or any(isinstance(event, PARTITION_EVENTS) for event in events)
        if not has_work:
            return []
        pending = self._pending
        self._pending = []
        new_events: list[ClusterEvent] = []
        for event in events:
            if isinstance(event, PARTITION_EVENTS):
                new_events += self.machine.handle(event, now)
        while self._heard:
            new_events += self.machine.hear(self._heard.pop(0), now)
        return pending + self._post(new_events, now)

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`on_timer` must be called."""
        return self.machine.next_timer()

    def on_timer(self, now: float) -> list[ClusterEvent]:
        """Process the timer, and return the events to publish."""
        pending = self._pending
        self._pending = []
        return pending + self._post(self.machine.on_timer(now), now)

    @enable_ki_protection
    async def run(self) -> None:
        """Request the lease while it is needed, until cancelled; return immediately for other strategies."""
        prover = self.machine.prover
        if not (isinstance(self._strategy, LeaseQuorum) and isinstance(prover, LeaseProver)):
            return
        while True:
            await self._lease_wanted.wait()
            began = trio.current_time()
            prover.begin_request(began)
            has_lease = await self._acquire(self._strategy)
            now = trio.current_time()
            # The prover records for how long the lease is valid. It must know that before the machine decides.
            prover.end_request(now, has_lease=has_lease)
            self._bus.publish(*self._post(self.machine.lease(now, has_lease=has_lease), now))
            self._after_lease_request()
            await trio.sleep_until(began + self._strategy.renew_interval)

    async def _acquire(self, strategy: LeaseQuorum) -> bool:
        """Call the application's function for the lease. An error or a late answer counts as not having the lease."""
        # The `try` must be outside of the cancel scope. A function that fails while it is being cancelled may raise a
        # group of its error and `Cancelled`. `except Exception` only catches that group after the scope has removed the
        # `Cancelled` from it.
        try:
            with trio.move_on_after(strategy.timeout) as scope:
                has_lease = await strategy.acquire() is True
                if trio.current_time() <= scope.deadline:  # A function that blocks cannot be cancelled in time.
                    return has_lease
        except Exception:
            partition_logger.exception("the lease was not acquired")
            return False
        partition_logger.warning("the lease was not acquired within %s s", strategy.timeout)
        return False

    def _post(self, events: list[ClusterEvent], now: float) -> list[ClusterEvent]:
        """Finish a step of the machine: post its snapshot, start or stop the lease requests, and log the step's events.

        Returns those events, plus any ``WritableChanged``, for the caller to publish.
        """
        machine = self.machine
        before = self._bus.latest(PartitionSnapshot)
        snapshot = machine.snapshot()
        post_partition(self._bus, snapshot)
        # Publish `WritableChanged` if the application can see a change of `writable`. `before` is None for the node's
        # first snapshot, which is not a change.
        if snapshot.writable and is_joining(self._bus):
            # A node with `LeaseQuorum` has not joined yet. The machine takes the lone node for a quorum, but the
            # application still sees `writable` as False. `NodeAssembly` publishes the event after the join.
            pass
        elif before is not None and snapshot.writable != before.writable:
            events = [*events, WritableChanged(writable=snapshot.writable, at=now)]
        elif before is not None and before.writable and now >= before.valid_until:
            # The node was writable in both snapshots, but the earlier proof has expired before this task renewed it. In
            # between, `node.membership.writable` was False, because it checks the clock. So the events must show that
            # gap too.
            lapse = WritableChanged(writable=False, at=now)
            events = [*events, lapse, WritableChanged(writable=True, at=now)]

        # Start or stop the requests for the lease.
        if machine.wants_lease:
            self._lease_wanted.set()
        elif self._lease_wanted.is_set():
            self._lease_wanted = trio.Event()

        for event in events:
            partition_logger.log(_level(event), "%s", _describe(event, snapshot))
        # If the node has halted before `PartitionDetected`, no `WritableChanged` comes with that event. So repeat in
        # the log that the node is halted.
        if snapshot.is_halted and any(isinstance(event, PartitionDetected) for event in events):
            partition_logger.warning("this node is still not writable: %s", snapshot.halt_reason)
        return events


def _level(event: ClusterEvent) -> int:
    match event:
        case PartitionHealed() | WritableChanged(writable=True):
            return logging.INFO
        case _:
            return logging.WARNING


def _describe(event: ClusterEvent, snapshot: PartitionSnapshot) -> str:
    """Return the log message for an event of the partition machine."""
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
            return f"this node is not writable: {snapshot.halt_reason or 'its quorum has answered too late'}"
        case _:
            return type(event).__name__
