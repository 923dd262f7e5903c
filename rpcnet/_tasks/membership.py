"""The membership task: owns the member records, and with them the gossip side of the port.

The rules of this file:

* It drives three state machines: the members of the cluster (``swim.py``), user events and queries (``user_events.py``)
  and, through a watch, partitions. Other code does not see which of them produced an effect.
* Datagrams are processed by the task that reads the port, as it reads them, which saves a turn of the scheduler for
  each. If one causes an error, it is raised in this task, which is then restarted.
* All other input that waits at the port is processed in one turn, too. Otherwise, a busy node would process less per
  turn than arrives, and fall further and further behind. The number per turn is still bounded.
* Effects are performed immediately and in order. Those that need a stream run in a bounded number of background tasks.
* A command is processed once. Its effect is part of the snapshot before the caller gets the reply, so that a restarted
  task continues from there.
* A node that has lost its name to another one ends, shortly after its application was notified.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Hashable, Sequence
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
from rpcnet._net.membership_port import (
    Accepts,
    Inbound,
    MembershipPort,
    ReceivedDatagram,
    ReceivedRecords,
    ReceivedRefusal,
)
from rpcnet._net.rpc.server_session import StateRequest
from rpcnet._net.udp.deadline_timer import DeadlineTimer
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
    renews_voters,
    route_proof_message,
)
from .channels.snapshots import MembershipSnapshot, RefusedAddress, nodes_of

log = logging.getLogger("rpcnet.membership")
_MAX_STREAMS = 8
_MAX_DIALS = 1
_STREAM_TIMEOUT = 10.0
_LOG_INTERVAL = 10.0
_MAX_ITEMS_PER_TURN = 64
_CACHE_FOR = 30.0
_END_DELAY = 0.1
_REFUSAL_LOG_INTERVAL = 600.0
partition_logger = logging.getLogger("rpcnet.partition")


class MembershipTask:
    """Receives datagrams, requests and signals, drives the state machines, and performs their effects.

    Args:
        bus: delivers signals from the detector, the RPC server and the node, and commands of the application; receives
            ``Node*`` and all other events.
        port: the membership side of the UDP port.
        local: this node's record at the start of the process.
        config: all settings.
        rng: the node's random generator.
    """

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
        last = bus.latest(MembershipSnapshot)
        now = trio.current_time()
        self._user = UserEventMachine(
            local=self._local,
            members=self._members,
            config=config.gossip,
            rng=rng,
            now=now,
            known=bus.latest(UserState) or UserState(local.boot_id),
        )
        restarted = local if last is None else attrs.evolve(last.local, incarnation=last.local.incarnation + 1)
        self._swim = SwimMachine(
            local=restarted,
            config=config.gossip,
            rng=rng,
            now=now,
            known=() if last is None else last.records,
            user=self._user,
            started=local.boot_id,
        )
        self._swim.roster.hash_of_keys = port.hash_of_keys
        port.was_pinged = lambda: self._swim.was_pinged
        self._routes = membership_routes(self._swim)
        self._mailbox = bus.mailbox("membership", *self._routes, QueryCancelled, ProbesSlowed, IsolationEnded)
        bus.post(self._swim.queue)  # shared, because readers only need its length
        if (seeds := bus.latest(SeedsResolved)) is not None:
            self._swim.seeds_resolved(seeds.addresses)
        if (load := bus.latest(LoadChanged)) is not None:
            self._swim.loads.set_own(load.load, now)
        self._watch = PartitionWatch(bus=bus, swim=self._swim, config=config, rearm=self._rearm)
        self._timer = DeadlineTimer(self._next_timer, bus.membership_time.measured(self._on_timer))
        self._receive_measured = bus.membership_time.measured(self._receive)
        self._proof_messages: list[tuple[AskProof | ProofAnswer, str]] = []  # each with its source
        self._streams: dict[Hashable, None] = {}
        self._nursery: trio.Nursery | None = None
        self._has_room = trio.Event()
        self._log_at = now
        self._clear_caches_at = now + _CACHE_FOR

    def _local(self) -> NodeInfo:
        return self._swim.local.info()

    def _members(self) -> tuple[NodeInfo, ...]:
        return self._swim.members()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._post()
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

    # --- inbox

    @enable_ki_protection
    async def _read_port(self) -> None:
        while True:
            self._receive_measured(await self._port.receive())
            for _ in range(_MAX_ITEMS_PER_TURN):
                item = self._port.receive_nowait()
                if item is None:
                    break
                self._receive_measured(item)

    def _receive_datagram(self, datagram: ReceivedDatagram) -> None:
        """Process a datagram in the task that reads the port."""
        try:
            self._receive_measured(datagram)
        except Exception as error:  # noqa: BLE001 - this task raises it
            self._port.on_datagram = None
            if self._nursery is not None:
                self._nursery.start_soon(_raise, error, name="rpcnet membership error")

    def _receive(self, item: Inbound) -> None:
        now = trio.current_time()
        try:
            match item:
                case ReceivedDatagram():
                    self._perform(self._swim.handle_datagram(item.payload, item.source, item.at), now)
                case ReceivedRefusal():
                    self._perform(self._swim.refused(item.address, item.at))
                case ReceivedRecords():
                    try:
                        self._perform(self._swim.joined(item.records, item.address, now))
                    finally:
                        item.taken.set()
                case StateRequest():
                    reply, effects = self._swim.answer_exchange(item.payload, now)
                    self._perform(effects)
                    item.reply(reply)
        except MessageError as error:
            self._drop(error)

    def _drop(self, error: MessageError) -> None:
        self._port.count_malformed()
        now = trio.current_time()
        if now >= self._log_at:
            self._log_at = now + _LOG_INTERVAL
            log.warning("dropped a malformed membership message: %s", error)

    @enable_ki_protection
    async def _read_inbox(self) -> None:
        hear = self._bus.membership_time.measured(self._handle_event)
        while True:
            hear(await self._mailbox.get())

    def _handle_event(self, event: ClusterEvent) -> None:
        now = trio.current_time()
        self._perform(self._handle(event, now), now)

    def _handle(self, event: ClusterEvent, now: float) -> Sequence[Effect]:
        match event:
            case QueryCancelled():
                self._user.cancel_query(event.number)
                return ()
            case EventsDropped():
                log.warning("the inbox of membership was full: %d events were merged or dropped", event.count)
                return ()
            case ProbesSlowed() | IsolationEnded():
                self._bus.publish(*self._watch.take([event], now))
                return ()
            case SelfIsolated():
                self._bus.publish(*self._watch.take([event], now))
        return self._routes[type(event)](event, now)

    # --- commands

    @enable_ki_protection
    async def _serve_changes(self) -> None:
        while True:
            self._process(await self._bus.changes.get(), self._bus.changes)

    @enable_ki_protection
    async def _serve_broadcasts(self) -> None:
        while True:
            command = await self._bus.broadcasts.get()
            if self._user.has_room:
                self._process(command, self._bus.broadcasts)
            else:  # meanwhile, the caller may give up
                self._has_room = trio.Event()
                await self._has_room.wait()

    def _process(self, command: Command[Any], channel: CommandChannel) -> None:
        now = trio.current_time()
        try:
            effects = self._execute(command, now)
        except RpcNetError as error:
            channel.done()
            command.reply(Result(error=error, at=now))
            return
        self._post()
        channel.done()
        if not isinstance(command, Ask):  # whose result is the effect EndQuery
            command.reply(Result(at=now))
        self._perform(effects, now)

    def _execute(self, command: Command[Any], now: float) -> Sequence[Effect | user.UserEffect]:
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
        if (due := self._watch.next_timer()) is not None and now >= due:
            self._bus.publish(*self._watch.on_timer(now))
            self._announce_halt(now)
        if now >= self._clear_caches_at:  # they help while many nodes join; later, they only hold outdated records
            self._clear_caches_at = now + _CACHE_FOR
            clear_record_caches()

    def _rearm(self) -> None:
        self._announce_halt(trio.current_time())
        self._timer.rearm()

    # --- effects

    def _perform(self, effects: Sequence[Effect | user.UserEffect], at: float | None = None) -> None:
        now = trio.current_time() if at is None else at
        events: list[ClusterEvent] = []
        private: list[user.Send] = []
        for effect in effects:
            match effect:
                case SendDatagram():
                    self._port.send(effect.address, effect.payload)
                case Emit() | user.Emit():
                    events.append(effect.event)
                case Deliver():
                    events += self._deliver(effect, now)
                case user.Send():
                    private.append(effect)
                case user.EndQuery():
                    effect.query.reply(Result(effect.outcome, at=now))
                case _:
                    self._open_stream(effect)
        if private:
            self._send_user(private, now)
        self._post()
        self._bus.publish(*events, *self._watch.take(events, now))
        self._route_proof_messages(now)
        self._announce_halt(now)
        if self._swim.is_leave_spread:
            self._port.left.set()
        if not self._has_room.is_set() and self._user.has_room:
            self._has_room.set()
        self._timer.rearm()
        self._check_name(events)
        for event in events:
            if isinstance(event, AddressRefused):
                self._report_refusal(event.at)

    def _route_proof_messages(self, now: float) -> None:
        """Process the strings about proofs, after the watch has taken the news that came with them."""
        for message, source in self._proof_messages:
            for answer in route_proof_message(self._swim, self._watch.machine.prover, message, source, now):
                self._port.send(answer.address, answer.payload)
        self._proof_messages.clear()

    def _announce_halt(self, now: float) -> None:
        seen = self._bus.latest(PartitionSnapshot)
        if seen is not None and (effects := announce_halt(self._swim, self._watch.machine, seen, now)):
            self._perform(effects, now)

    def _deliver(self, delivery: Deliver, now: float) -> list[ClusterEvent]:
        events: list[ClusterEvent] = []
        private: list[user.Send] = []
        for text in delivery.strings:
            try:
                if text[0:1] == LOADS:
                    events += self._swim.loads.receive(text, now)
                    continue
                if text[0:1] in STANDING_KINDS:
                    self._watch.hear(text)
                    continue
                if text[0:1] in PROOF_KINDS:
                    self._proof_messages.append((decode_proof_message(text), delivery.source))
                    continue
                effects = self._user.handle(text, delivery.source, now)
            except MessageError as error:
                self._drop(error)
                continue
            for effect in effects:
                match effect:
                    case user.Send():
                        private.append(effect)
                    case user.Emit():
                        events.append(effect.event)
                    case user.EndQuery():
                        effect.query.reply(Result(effect.outcome, at=now))
        self._send_user(private, now)
        return events

    def _send_user(self, sends: Sequence[user.Send], now: float) -> None:
        """Send strings that are addressed to single nodes; those for the same node are sent together."""
        texts: dict[tuple[str, str | None], list[bytes]] = {}
        for send in sends:
            texts.setdefault((send.node_id, send.address), []).append(send.data)
        for (node_id, address), strings in texts.items():
            for sent in self._swim.send_user(node_id, address, strings, now):
                self._port.send(sent.address, sent.payload)

    def _report_refusal(self, now: float) -> None:
        last, address = self._bus.latest(RefusedAddress), self._swim.local.address
        self._bus.post(RefusedAddress(address, now))
        if last is None or now > last.at + _REFUSAL_LOG_INTERVAL:
            log.warning(
                "other nodes cannot reach this node at %s: datagrams do not arrive, so calls to this node fail. "
                "Publish its UDP port, or pass an address that leads to it as --advertise, or as advertise=",
                address,
            )

    def _check_name(self, events: Sequence[ClusterEvent]) -> None:
        for event in events:
            if isinstance(event, NameConflictDetected) and event.is_lost:
                error = NameConflict(
                    f"the name {event.node.name!r} belongs to a node at {event.address} that started earlier than "
                    f"this one, at {event.node.address}"
                )
                if self._nursery is not None:
                    self._nursery.start_soon(_end, error, name="rpcnet membership end")

    def _post(self) -> None:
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
        match effect:
            case OpenSync():
                self._start(("sync", effect.address), self._sync, effect)
            case FetchMetadata():
                if not self._start(("fetch", effect.address), self._fetch, effect):
                    self._swim.fetched(effect.fetch, None, trio.current_time())
            case AskOverStream():
                self._open_ask(effect)

    def _open_ask(self, effect: AskOverStream) -> None:
        """Ask over the existing connection; only a few are opened for it, because many nodes miss the same one."""
        if self._port.is_connected(effect.address, effect.name):
            self._start(("ask", effect.node_id), self._ask, effect)
        else:
            n_dials = sum(isinstance(key, tuple) and key[0] == "dial" for key in self._streams)
            if n_dials < _MAX_DIALS:
                self._start(("dial", effect.node_id), self._ask, effect)

    def _start(self, key: Hashable, run: Callable[..., Awaitable[None]], effect: Effect) -> bool:
        if self._nursery is None or key in self._streams or len(self._streams) >= _MAX_STREAMS:
            return False
        self._streams[key] = None
        self._nursery.start_soon(self._run, key, run, effect, name=f"rpcnet membership {key}")
        return True

    @enable_ki_protection
    async def _run(self, key: Hashable, run: Callable[..., Awaitable[None]], effect: Effect) -> None:
        try:
            with trio.move_on_after(_STREAM_TIMEOUT):
                await run(effect)
        except MessageError as error:
            self._drop(error)
        except RpcNetError as error:
            log.debug("no %s: %s", key, error)
        finally:
            del self._streams[key]

    async def _sync(self, effect: OpenSync) -> None:
        exchange = self._swim.exchange()
        request: bytes | None = exchange.start(trio.current_time())
        accepts: Accepts | None = partial(self._swim.recognizes, effect.address)
        while request is not None:
            reply = await self._port.exchange(effect.address, request, accepts=accepts)
            now = trio.current_time()
            accepts = None
            self._clear_caches_at = now + _CACHE_FOR
            request = exchange.handle(reply, now)
            self._perform(self._swim.receive(exchange.records, now, effect.address))

    async def _fetch(self, effect: FetchMetadata) -> None:
        reply = None
        try:
            reply = await self._port.exchange(effect.address, encode_fetch(effect.fetch.digests))
        finally:
            self._perform(self._swim.fetched(effect.fetch, reply, trio.current_time()))

    async def _ask(self, effect: AskOverStream) -> None:
        empty = AskerExchange.show(self._swim, ())
        await self._port.exchange(effect.address, empty.start(trio.current_time()), effect.name)
        self._bus.publish(PeerHeard(effect.node_id, at=trio.current_time()))


async def _raise(error: Exception) -> None:
    raise error


async def _end(error: NameConflict) -> None:
    """Raise an error after a short delay, in which the application can read the event that explains it."""
    await trio.sleep(_END_DELAY)
    raise error


class PartitionWatch:
    """Derives from the events of membership whether the cluster is partitioned.

    If the task is restarted, the watch continues from its last snapshot on the bus and that of membership.

    Args:
        bus: receives a ``PartitionSnapshot`` and the events that follow from an answer about the lease.
        swim: the members.
        config: all settings of the node.
        rearm: called if :meth:`next_timer` may have changed outside :meth:`take` and :meth:`on_timer`.
    """

    def __init__(self, *, bus: Bus, swim: SwimMachine, config: NodeConfig, rearm: Callable[[], None]) -> None:
        self._bus = bus
        self._rearm = rearm
        self._strategy = config.partition.strategy
        self._lease_wanted = trio.Event()
        self._heard: list[AskStanding | Standing] = []
        now = trio.current_time()
        last = bus.latest(PartitionSnapshot)
        self.machine = PartitionMachine(
            local=swim.local.info(),
            renews=lambda node_id: renews_voters(swim, node_id),
            config=config.partition,
            detector=config.detector,
            gossip=config.gossip,
            now=now,
            last=last,
            prover=make_prover(lambda: swim.roster, config, now, None if last is None else last.proof),
        )
        self._pending = self._post(self.machine.reset(nodes_of(bus), now) if last is not None else [], now)

    def hear(self, text: bytes) -> None:
        """Keep a string about standings for :meth:`take`, which first processes the news that came with it."""
        self._heard.append(decode_standing(text))

    def take(self, events: Sequence[ClusterEvent], now: float) -> list[ClusterEvent]:
        """Process the events that membership is about to publish, and return those to publish after them."""
        if not (self._pending or self._heard) and not any(isinstance(event, PARTITION_EVENTS) for event in events):
            return []
        pending = self._pending
        self._pending = []
        found: list[ClusterEvent] = []
        for event in events:
            if isinstance(event, PARTITION_EVENTS):
                found += self.machine.handle(event, now)
        while self._heard:
            found += self.machine.hear(self._heard.pop(0), now)
        return pending + self._post(found, now)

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
            prover.end_request(now, has_lease=has_lease)
            self._bus.publish(*self._post(self.machine.lease(now, has_lease=has_lease), now))
            self._rearm()
            await trio.sleep_until(began + self._strategy.renew_interval)

    async def _acquire(self, strategy: LeaseQuorum) -> bool:
        try:  # outside the scope: only here is an error that is raised during the cancellation an ordinary error
            with trio.move_on_after(strategy.timeout) as scope:
                has_lease = await strategy.acquire() is True
                if trio.current_time() <= scope.deadline:
                    return has_lease
        except Exception:
            partition_logger.exception("the lease was not acquired")
            return False
        partition_logger.warning("the lease was not acquired within %s s", strategy.timeout)
        return False

    def _post(self, found: list[ClusterEvent], now: float) -> list[ClusterEvent]:
        machine = self.machine
        before, snapshot = self._bus.latest(PartitionSnapshot), machine.snapshot()
        post_partition(self._bus, snapshot)
        if snapshot.writable and is_joining(self._bus):
            pass  # The node reports that it is writable when it has joined.
        elif before is not None and snapshot.writable != before.writable:
            found = [*found, WritableChanged(writable=snapshot.writable, at=now)]
        elif before is not None and before.writable and now >= before.valid_until:
            # The proof had expired for readers before this late task could renew it.
            lapse = WritableChanged(writable=False, at=now)
            found = [*found, lapse, WritableChanged(writable=True, at=now)]
        if machine.wants_lease:
            self._lease_wanted.set()
        elif self._lease_wanted.is_set():
            self._lease_wanted = trio.Event()
        for event in found:
            partition_logger.log(_level(event), "%s", _describe(event, snapshot))
        if snapshot.is_halted and any(isinstance(event, PartitionDetected) for event in found):
            partition_logger.warning("this node is still not writable: %s", snapshot.halt_reason)
        return found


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
            return f"this node is not writable: {snapshot.halt_reason or 'its quorum has answered too late'}"
        case _:
            return type(event).__name__
