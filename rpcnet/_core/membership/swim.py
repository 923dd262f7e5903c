"""The membership state machine: which nodes are in the cluster, spread by gossip (SWIM; Das, Gupta, Motivala 2002).

:class:`SwimMachine` connects the other files of this directory. It does no I/O: datagrams, events and the time come in
through its methods, and *effects* such as "send this datagram" come out. The protocol in short:

1. Each node regularly *probes* a member with a ping. If neither the member nor a helper brings an answer, the node
   *accuses* the member, which becomes *suspect*.
2. Such news spreads by *gossip*: it is piggybacked on all datagrams, and sent to random members in *rounds*.
3. A live suspect *refutes* the suspicion by raising its *incarnation* number. Otherwise a *verdict* declares it failed.
4. Now and then, two nodes compare their whole tables in an *exchange*, to repair what gossip has missed.

A member is *present* while it is alive or suspect. A *seed* is an address that is configured for joining the cluster.
*User data* is the application's events and queries, which travel in the same datagrams.

The rules of this file:

* The machine owns the member records (``roster.py``) and what is sent to other nodes. The failure detector
  (``detector.py``) decides when to probe a member and when silence means failure. The two communicate by events only.
* ``record_intake.py`` decides which received records are accepted.
* A *boot id* tells the starts of a node apart. Alive never overrides suspect or failed at the same boot id and
  incarnation, and only the node itself raises its incarnation (``own_record.py``).
* A suspect can only refute what it knows. So a node that accuses a member, or hears from a member that it lists as
  suspect or failed, tells the member how it is listed, at most once a second.
* Gossip runs in rounds while there is news and a peer to send it to. The first news after a silence is sent
  immediately. Signs of life, called *refreshes*, are only piggybacked on probes and answers.
* Each node publishes a refresh once per *refresh interval*, which grows with the cluster. The *lease* of a member
  expires if it is silent for three such intervals. The member is then probed out of turn.
* A datagram has a *head*, such as a ping or its answer, an *ack*. A helper that gets no answer sends a *nack*. *Short*
  pings and acks are for nodes that already list each other correctly (``probe_responder.py``).
* Every method returns the effects to perform, in order, or raises without changing anything.

This node itself can be *gone* in two ways, and then publishes no more news and accuses nobody:

* It has *left*. It still answers pings, and gossips so that its departure spreads.
* It has *lost its name* to another node of the same name (``own_record.py``). It then sends nothing at all.

An ack repeats the sequence number of its ping, and the range of that number tells why this node has sent the ping::

    below FIRST_RELAY_SEQ       its own probe
    from FIRST_RELAY_SEQ        as a *helper*: another node got no answer, and has asked this node to try (`PingReq`)
    from FIRST_CHECK_SEQ        a *check*: gossip about a node may be outdated, so that node itself is asked
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import attrs
import msgspec

from rpcnet._core.signals import (
    AddressRefused,
    DeathConfirmed,
    LeaseExpired,
    NewsAgeMeasured,
    OwnVitals,
    PeerHeard,
    ProbeAnswered,
    ProbeDue,
    ProbeNacked,
    ProbeRefused,
    SuspectHeard,
    Suspicion,
    Verdict,
)
from rpcnet._core.timers import earlier
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.config import GossipConfig
from rpcnet.events import NodeInfo, NodeState

from .antientropy import BucketHashes
from .datagram_builder import DatagramBuilder, UserData
from .effects import AskOverStream, Deliver, Effect, Emit, FetchMetadata, OpenSync, SendDatagram
from .exchanges import MAX_AGE, AskerExchange, ReceivedRecord, answer
from .gossip import GossipQueue, GossipRounds, RefreshQueue
from .healing import Healing
from .load_gossip import LoadGossip
from .members import MemberRecord, check_address, check_metadata, supersedes
from .message_codec import decode_datagram, encode_datagram, encode_head
from .message_reader import ID_BYTES
from .messages import (
    FIRST_CHECK_SEQ,
    FIRST_RELAY_SEQ,
    Accusation,
    Ack,
    Claim,
    Datagram,
    Head,
    Nack,
    Ping,
    PingReq,
    ShortAck,
    ShortPing,
    Status,
    Update,
)
from .metadata import Body, Fetch, MetadataStore
from .own_record import OwnRecord
from .probe_responder import ProbeResponder
from .record_intake import RecordIntake
from .roster import Member, Origin, Origins, Roster
from .strangers import is_same_cluster, without_stray_news
from .sync_schedule import SyncSchedule
from .unverified_records import Check, UnverifiedRecords

if TYPE_CHECKING:
    import random

__all__ = [
    "AskOverStream",
    "Deliver",
    "Effect",
    "Emit",
    "FetchMetadata",
    "OpenSync",
    "SendDatagram",
    "SwimMachine",
]

_NOTIFY_INTERVAL = 1.0
_MOST_LOSS = 0.5  # Gossip is repeated more often to make up for packet loss, up to this share.
_REAP_LEASES = 4.0  # In a large cluster, a gone node is remembered for this many refresh intervals, one beyond a lease.
_LEASES_AT_ONCE = 8  # How many members with an expired lease are probed at a time.
_MAX_KNOWN = 1024


class KnownUpdates:
    """Remembers the bytes of the latest merged update about each node, so that the decoder can skip its repetitions.

    Args:
        roster: the records of all nodes.
    """

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self.encoded: BoundedDict[bytes, bytes] = BoundedDict(_MAX_KNOWN)
        """The updates, without their age, by the id of their node."""

    def remember(self, update: Update) -> None:
        """Remember an update, if nothing in it is news any more."""
        record = update.record
        member = self._roster.get(record.id)
        if member is not None and (member.record is record or not supersedes(record, member.record)):
            self.encoded.renew(update.encoded[:ID_BYTES], update.encoded)

    def forget(self, node_id: str) -> None:
        """Forget the update about a node."""
        self.encoded.pop(bytes.fromhex(node_id), None)


class SwimMachine:
    """One node's view of the cluster.

    The caller performs the effects in order. For :class:`OpenSync` it runs :meth:`exchange` over a stream and passes
    the records it receives to :meth:`receive`; the other side answers with :meth:`answer_exchange`. For
    :class:`FetchMetadata` it sends the request and passes the answer to :meth:`fetched`.

    Args:
        local: this node's own record, alive.
        seeds: the initial seed addresses; see :meth:`seeds_resolved`.
        known: records of a previous machine of this process; they cause no events.
        started: the boot id with which this process started; by default the boot id of ``local``.
        hashes: the hashes of ``known``, if already computed.

    Raises:
        ConfigError: name, address, tags or services are invalid or too large.
    """

    def __init__(
        self,
        *,
        local: MemberRecord,
        config: GossipConfig,
        rng: random.Random,
        now: float,
        seeds: Sequence[str] = (),
        known: Sequence[MemberRecord] = (),
        user: UserData | None = None,
        started: int | None = None,
        hashes: BucketHashes | None = None,
    ) -> None:
        check_metadata(local.name, local.tags, local.services, config.max_metadata_bytes)
        check_address(local.address)
        self._config = config
        self._rng = rng
        self._store = MetadataStore(rng=rng, max_body_bytes=config.max_metadata_bytes)
        self._origins = Origins()
        """Makes the ``Origin`` of a change: its time, and a new number, the *cause*, which all its events carry."""
        self.roster = Roster(local, known, max_members=config.max_members, now=now, hashes=hashes)
        """The records of all nodes."""
        self._queue = GossipQueue(multiplier=config.transmit_multiplier, max_subjects=config.max_members)
        self._refreshes = RefreshQueue()
        self.loads = LoadGossip(self.roster, lambda now: self._syncs.is_new(now))  # noqa: PLW0108 - it is created below
        """Spreads load reports as user data. A node that has just joined (``is_new``) a large cluster sends none."""
        self._builder = DatagramBuilder(self.roster, self._queue, self._refreshes, self.loads, user)
        self._own = OwnRecord(
            roster=self.roster,
            queue=self._queue,
            refreshes=self._refreshes,
            store=self._store,
            builder=self._builder,
            origins=self._origins,
            config=config,
            rng=rng,
            started=local.boot_id if started is None else started,
            now=now,
        )
        self._responder = ProbeResponder(self.roster, self._builder, self._own.refute)
        self._checks = UnverifiedRecords()
        """The records that were too old to be accepted from gossip. Each waits for its node to answer a ping."""
        self._healing = Healing(seeds, config.heal_interval, rng, now)
        self._syncs = SyncSchedule(self.roster, config.sync_interval, rng, now)
        self._intake = RecordIntake(
            roster=self.roster,
            queue=self._queue,
            refreshes=self._refreshes,
            store=self._store,
            checks=self._checks,
            own=self._own,
            origins=self._origins,
            config=config,
            syncs=self._syncs,
        )
        self._rounds = GossipRounds(config.gossip_interval, now)
        self._known = KnownUpdates(self.roster)  # Merged updates; unrelated to the argument `known`.
        # The known records may have only the digest of their tags. Tell the store of each, so that it fetches the tags.
        for record in [record for record in known if record.digest and record.id != local.id]:
            self._store.update(record.id, b"", record.digest, now)  # The old digest, and the new one.

    # --- reading

    @property
    def local(self) -> MemberRecord:
        """This node's own record."""
        return self.roster.local

    @property
    def is_leave_spread(self) -> bool:
        """Whether this node's departure has been sent as often as it will be, or there is no peer to send it to.

        This is always true of a node that has lost its name, because such a node sends nothing.
        """
        if self.local.state is not NodeState.LEFT:
            return self.has_lost_name
        return self.has_lost_name or self.local.id not in self._queue or not self.roster.peers()

    def members(self) -> tuple[NodeInfo, ...]:
        """Return all remembered nodes, including this node and the failed or departed ones, sorted by id."""
        return self.roster.infos()

    def records(self) -> tuple[MemberRecord, ...]:
        """Return all records, sorted by id."""
        return self.roster.records()

    @property
    def hashes(self) -> BucketHashes:
        return self.roster.hashes

    def heard_age(self, node_id: str, now: float) -> float:
        """Return the seconds since a node was known to be alive: 0 for this node, ``MAX_AGE`` for an unknown one."""
        if node_id == self.local.id:
            return 0.0
        member = self.roster.get(node_id)
        return MAX_AGE if member is None else max(now - member.heard_at, 0.0)

    @property
    def queue(self) -> GossipQueue:
        """The news that waits to be sent."""
        return self._queue

    def body(self, digest: bytes) -> Body | None:
        """Return a metadata body, or None if it is not stored here."""
        return self._store.body(digest)

    @property
    def has_lost_name(self) -> bool:
        """Whether another node keeps this node's name; this node then sends nothing more."""
        return self._own.has_lost_name

    @property
    def _is_gone(self) -> bool:
        """Whether this node has left, or has lost its name to another node of the same name (``own_record.py``).

        It then publishes no more news and makes no accusations.
        """
        return self.local.state is NodeState.LEFT or self.has_lost_name

    @property
    def _reap_after(self) -> float:
        """Seconds for which gone nodes are remembered.

        That should be longer than a lease. Until a node's lease has expired, an exchange could bring back its record
        after it was forgotten here, and that record would be accepted without a check.
        """
        config = self._config
        # In a large cluster, the refresh interval is `refresh_per_member` times the number of members.
        return max(config.dead_reap_after, _REAP_LEASES * config.refresh_per_member * self.roster.n_present)

    @property
    def _can_gossip(self) -> bool:
        return self._builder.has_news and bool(self.roster.peers())

    # --- datagrams

    def handle_datagram(self, payload: bytes, source: str, now: float) -> list[Effect]:
        """Process a decrypted membership datagram from the address ``source``.

        Raises:
            MessageError: the datagram is malformed; nothing changed.
        """
        datagram = decode_datagram(payload, self._known.encoded)
        if self.has_lost_name:
            return []
        if not self._healing.is_seed(source):
            # The datagram may come from another cluster, whose member used to have this node's address.
            datagram = without_stray_news(datagram, self.roster)
        effects: list[Effect] = []
        # Each datagram gives at most one sample of how long gossip takes: the age of its first update that is news.
        # Updates about the sender or about this node do not count. The sender's own has not travelled by gossip.
        sender_id = self._sender_of(datagram.head) if datagram.updates else None
        has_sample = False
        for update in datagram.updates:
            if update.record.id == self.local.id and any(accusation.refused for accusation in update.accusations):
                # An accuser has found this node's port closed.
                effects.append(Emit(AddressRefused(at=now)))
            origin = self._origins(now, update.age)
            caused = self._intake.receive_report(update.record, origin, update.accusations, encoded=update.encoded)
            was_news = bool(caused)
            if was_news and not has_sample and update.record.id not in (sender_id, self.local.id):
                has_sample = True
                effects.append(Emit(NewsAgeMeasured(update.age, at=now, cause=origin.cause)))
            effects += caused
            self._known.remember(update)
        for refresh in datagram.refreshes:
            effects += self._intake.receive_refresh(refresh, now)
        if datagram.user:
            effects.append(Deliver(datagram.user, source))
        if isinstance(datagram.head, (ShortPing, Ping, PingReq)):
            effects += self._note_asker(datagram.head, source, now)
        if datagram.head is not None:
            effects += self._handle_head(datagram, source, now)
        # Finally, this node may conclude that the pings of other nodes never reach its address.
        return effects + self._responder.check_reachability(datagram.head, now)

    @property
    def n_pings(self) -> int:
        """How many pings of other nodes have arrived."""
        return self._responder.n_pings

    def _sender_of(self, head: Head | None) -> str | None:
        """Return the id of the node that asks or answers; None if there is none, or if it is unknown."""
        match head:
            case None:
                return None
            case Ack():
                return head.node
            case ShortPing() | ShortAck():
                member = self.roster.by_key(head.key)
                return None if member is None else member.record.id
            case _:
                return head.sender

    def _note_asker(self, head: Head, source: str, now: float) -> list[Effect]:
        """Remember where a member's request came from, and tell the detector if the member is a suspect."""
        member = self.roster.get(self._sender_of(head) or "")
        if member is None:
            return []
        record = member.record
        # `Member.reached_at` falls back on this source while the member's advertised port is reported as closed.
        member.source = None if source == record.address else source
        return [Emit(SuspectHeard(record.id, at=now))] if record.state is NodeState.SUSPECT else []

    def _handle_head(self, datagram: Datagram, source: str, now: float) -> list[Effect]:
        """Process the request or answer of a datagram. One with this node's own id is ignored, except for a claim."""
        head = datagram.head
        match head:
            case Claim() if head.sender == self.local.id:
                return self._own.handle_claim(head, now)
            case Ping() if head.sender != self.local.id:
                return self._responder.answer(head, source, now)
            case ShortPing():
                return self._responder.answer_short(head, source, now)
            case ShortAck():
                return self._handle_short_ack(head, now)
            case PingReq() if head.sender != self.local.id:
                return self._responder.help(head, source, now)
            case Nack() if head.sender != self.local.id:
                return self._handle_nack(head, now)
            case Ack() if head.sender != self.local.id:
                carried = [update.record for update in datagram.updates if update.record.id == head.node]
                return self._handle_ack(head, carried, source, self._origins(now))
        return []

    def _handle_nack(self, nack: Nack, now: float) -> list[Effect]:
        cause = self._origins(now).cause
        if nack.target == self.local.id:
            # A nack about this node itself only serves to tell it that its advertised port is closed.
            return [Emit(AddressRefused(at=now, cause=cause))] if nack.refused else []
        nacked = ProbeNacked(
            node_id=nack.target, seq=nack.seq, helper=nack.sender, refused=nack.refused, at=now, cause=cause
        )
        return [Emit(nacked)]

    def _handle_short_ack(self, ack: ShortAck, now: float) -> list[Effect]:
        member = self.roster.by_key(ack.key)
        # A short ack has only the beginning of its sender's id, and the last 16 bits of its boot id.
        if member is None or member.record.boot_id & 0xFFFF != ack.boot:
            return []
        member.heard_at = now
        self._store.want(member.record.digest, now)  # If the member's large tags are still missing, try again.
        if self._syncs.compare(member.record.address, ack.table, now):
            self._queue.drop_arrivals()  # The member's table equals this node's, so the news of joins has spread.
        answered = ProbeAnswered(
            node_id=member.record.id,
            seq=ack.seq,
            coordinates=ack.coordinates,
            at=now,
            cause=self._origins(now).cause,
        )
        return [Emit(answered), *self._notify(member, now)]

    def _handle_ack(self, ack: Ack, carried: Sequence[MemberRecord], source: str, origin: Origin) -> list[Effect]:
        """Process an ack in the long form; ``carried`` are the answering node's records from the same datagram.

        ``ack.node`` is the node that has answered the ping. ``ack.sender`` is the same node, or else the helper that
        relays the answer.
        """
        effects = self._apply_answer(ack, origin)
        # If the ping was a check, `_apply_answer` has settled it. The rest treats it like this node's own probe.
        has_pinged_as_helper = FIRST_RELAY_SEQ <= ack.seq < FIRST_CHECK_SEQ
        if has_pinged_as_helper:
            return effects + self._responder.relay_answer(ack, carried, origin.at)
        if ack.asked is not None:
            # `asked` is only set if the ping was meant for another node, whose address the answering node now has.
            return effects + self._replaced_at(source, ack, origin)
        member = self.roster.get(ack.node)
        if member is not None and member.record.boot_id == ack.status.boot_id:
            is_direct = ack.sender == ack.node
            answered = ProbeAnswered(
                node_id=ack.node,
                seq=ack.seq,
                via=None if is_direct else ack.sender,
                coordinates=ack.coordinates if is_direct else None,
                at=origin.at,
                cause=origin.cause,
            )
            effects.append(Emit(answered))
            effects += self._notify(member, origin.at)
        # If the answering node has a wrong idea of this node, correct it immediately: refute a suspicion, which raises
        # the incarnation, and then send this node's own record.
        listed_as = ack.you  # How the answering node lists this node; None if as alive, or not at all.
        if listed_as is not None:
            self._own.refute(listed_as, origin.at)
        if ack.is_sender_unknown or (listed_as is not None and listed_as != Status.of(self.local)):
            effects.append(self._builder.send(source, None, origin.at, first=[Update(self.local)]))
        return effects

    def _apply_answer(self, ack: Ack, origin: Origin) -> list[Effect]:
        """Apply an answer's information about the node that gave it."""
        effects: list[Effect] = []
        status = ack.status
        # The answer verifies a record that was too old to be accepted from gossip.
        checked = self._checks.settle(ack.node)
        if checked is not None and checked.boot_id == status.boot_id:
            verified = attrs.evolve(checked, incarnation=status.incarnation, state=status.state)
            effects += self._intake.receive(verified, origin, ())
        member = self.roster.get(ack.node)
        if member is None or member.record.boot_id != status.boot_id:
            return effects
        if ack.sender == ack.node:
            member.heard_at = origin.at
        # The answer may have a new incarnation, which refutes a suspicion, or say that the node has left.
        if status.state not in (NodeState.ALIVE, NodeState.LEFT):
            return effects
        old = member.record
        if (old.incarnation, old.state) == (status.incarnation, status.state):
            return effects
        record = attrs.evolve(old, incarnation=status.incarnation, state=status.state)
        return effects + self._intake.receive(record, origin, ())

    def _replaced_at(self, source: str, ack: Ack, origin: Origin) -> list[Effect]:
        """Declare a node failed when another node answers at its address: its process is gone."""
        member = self._present(ack.asked or "")
        if member is None or member.record.address != source or ack.node == ack.asked:
            return []
        origin = msgspec.structs.replace(origin, reason="another node has its address now")
        dead = Emit(DeathConfirmed(member.record.id, at=origin.at, cause=origin.cause))
        return [dead, *self._intake.receive(attrs.evolve(member.record, state=NodeState.FAILED), origin, ())]

    # --- exchanges

    def exchange(self) -> AskerExchange:
        """Return the asking side of an exchange with another node."""
        return AskerExchange.sync(self, max_records=self._config.max_members)

    def recognizes(self, address: str, reply: bytes) -> bool:
        """Return whether an :meth:`exchange` with an address may continue after its first answer.

        Raises:
            MessageError: the answer is malformed.
        """
        return self._healing.is_seed(address) or is_same_cluster(reply, self.roster)

    def answer_exchange(self, request: bytes, now: float) -> tuple[bytes, list[Effect]]:
        """Answer a request from another node's exchange.

        Raises:
            MessageError: the request is malformed; nothing changed.
        """
        reply, shown = answer(request, self, now)
        return reply, self.receive(shown, now)

    def receive(self, heard: Sequence[ReceivedRecord], now: float, address: str = "") -> list[Effect]:
        """Apply records received in an exchange; ``address`` is the other node's, if this node began the exchange."""
        # If this node has just joined through the other node, gossip about these records has already started there, so
        # this node need not pass them on.
        is_spread = self._syncs.is_with_seed(address, now)
        return [] if self.has_lost_name else self._intake.receive_exchange(heard, now, is_spread=is_spread)

    def joined(self, heard: Sequence[ReceivedRecord], address: str, now: float) -> list[Effect]:
        """Apply the records that this node received when it joined through ``address``.

        If the node there lacks members that are known here, two clusters are merging, and an exchange is opened.
        """
        listed = {item.record.id for item in heard}
        effects = self.receive(heard, now)
        self._syncs.joined(address, now)
        is_merger = any(node_id not in listed for node_id in self.roster.peers())
        return [*effects, OpenSync(address)] if is_merger else effects

    def fetched(self, fetch: Fetch, reply: bytes | None, now: float) -> list[Effect]:
        """Process the answer to :class:`FetchMetadata`; ``reply`` is None if there was none.

        Raises:
            MessageError: the answer is malformed; it counts as no answer.
        """
        return self._intake.fetched(fetch, reply, now)

    # --- events from other tasks

    def probe_due(self, due: ProbeDue, now: float) -> list[Effect]:
        """Send the pings that the failure detector requests; ``due.seq`` is below ``FIRST_RELAY_SEQ``."""
        return [] if self.has_lost_name else self._responder.probe(due, now)

    def refused(self, address: str, now: float) -> list[Effect]:
        """Handle a host's report that the port at ``address`` is closed."""
        if self.has_lost_name:
            return []
        origin = self._origins(now)
        effects = self._responder.refused(address, now, cause=origin.cause)
        events = [effect.event for effect in effects if isinstance(effect, Emit)]
        for event in events:
            verdict = self._intake.verdicts.about(event.node_id) if isinstance(event, ProbeRefused) else None
            if verdict is not None:  # The closed port confirms another node's verdict, and that the process is gone.
                effects.append(Emit(DeathConfirmed(verdict.id, at=now, cause=origin.cause)))
                effects += self._intake.receive(verdict, origin, ())
        return effects

    def suspicion(self, suspicion: Suspicion, now: float) -> list[Effect]:
        """Accuse a member in this node's name, at the member's current incarnation, and notify the member."""
        member = self._present(suspicion.node_id)
        if member is None or member.record.boot_id != suspicion.boot_id or self._is_gone:
            return []
        record = attrs.evolve(member.record, state=NodeState.SUSPECT)
        accusation = Accusation(self.local.id, suspicion.phi, suspicion.refused)
        effects = self._intake.receive(record, self._origins(now), (accusation,))
        # No effects mean that the accusation has added nothing, so the member need not be told.
        return effects + self._notify(member, now) if effects else []

    def verdict(self, verdict: Verdict, now: float) -> list[Effect]:
        """Declare a suspect failed, unless it has refuted the suspicion or restarted.

        The detector gives a *local* verdict if this node is cut off, and gives up on a silent member. That verdict
        holds for this node alone: it is not gossiped, and applies even if the member is not suspect.
        """
        member = self._present(verdict.node_id)
        if member is None or self._is_gone:
            return []
        record = member.record
        if record.boot_id != verdict.boot_id:
            return []
        has_refuted = record.incarnation != verdict.incarnation or record.state is not NodeState.SUSPECT
        if has_refuted and not verdict.is_local:
            return []
        origin = msgspec.structs.replace(self._origins(now), reason=verdict.reason)
        return self._intake.receive(attrs.evolve(record, state=NodeState.FAILED), origin, (), is_quiet=verdict.is_local)

    def peer_heard(self, heard: PeerHeard, now: float) -> list[Effect]:
        """Record that a node is alive; if it is listed as suspect or failed, notify it so that it can refute that."""
        member = self.roster.get(heard.node_id)
        if member is None or self.has_lost_name:
            return []
        member.heard_at = now
        return self._notify(member, now)

    def isolated(self, now: float) -> None:
        """Reconnect as soon as possible, because this node is cut off; stop sending accusations that only it makes."""
        self._healing.hasten(now)
        for member in self.roster.members():
            if list(member.accusations) == [self.local.id]:
                self._queue.discard(member.record.id)

    def seeds_resolved(self, addresses: Sequence[str]) -> None:
        """Replace the seed addresses through which lost parts of the cluster are found; see ``healing.py``."""
        self._healing.resolve(addresses)

    def _notify(self, member: Member, now: float) -> list[Effect]:
        """Notify a suspect or failed node of its listed state, at most once a second."""
        record = member.record
        if record.state not in (NodeState.SUSPECT, NodeState.FAILED) or now < member.notified_at + _NOTIFY_INTERVAL:
            return []
        member.notified_at = now
        where = member.reached_at(now)
        return [self._builder.send(where, None, now, first=[Update(record, member.accusation_list())])]

    # --- what this node publishes

    def update_local(
        self, now: float, *, tags: Mapping[str, str] | None = None, services: Sequence[str] | None = None
    ) -> list[Effect]:
        """Change this node's published tags or services; None leaves them unchanged.

        Raises:
            ConfigError: the new values are invalid or too large; nothing changed.
        """
        return self._own.update(now, tags=tags, services=services)

    def own_vitals(self, vitals: OwnVitals, now: float) -> list[Effect]:
        """Update this node's stalls, coordinates and packet loss."""
        self._queue.loss = min(vitals.loss, _MOST_LOSS)
        return [] if self._is_gone else self._own.set_vitals(vitals, now)

    def halted(self, now: float, *, is_halted: bool, is_following: bool = False) -> list[Effect]:
        """Publish whether this node's side of a partition is halted; a change is gossiped."""
        if self._is_gone:
            return []
        return self._own.set_halted(now, is_halted=is_halted, is_following=is_following)

    def leave(self, now: float) -> list[Effect]:
        """Announce this node's departure: the first round now, the others by timer until :attr:`is_leave_spread`."""
        if self._is_gone:
            return []
        return [self._own.leave(now), *self._gossip_round(now)]

    def send_user(self, node_id: str, address: str | None, texts: Sequence[bytes], now: float) -> list[SendDatagram]:
        """Send strings of user data to one node: where it was last reachable, or to ``address`` if it is unknown."""
        member = self.roster.get(node_id)
        where = address if member is None else member.reached_at(now)
        if where is None or self.has_lost_name:
            return []
        # Several strings may need several datagrams, which carry nothing else. A single string always goes into one
        # datagram, whose remaining room is used for news.
        if len(texts) > 1:
            return self._builder.private(where, texts)
        return [self._builder.send(where, None, now, private=texts)]

    def send_bare(self, address: str, text: bytes) -> list[SendDatagram]:
        """Send a string of user data without any news, because the address may belong to another cluster."""
        return [] if self.has_lost_name else self._builder.private(address, [text])

    def knock(self, address: str) -> SendDatagram:
        """Send an empty datagram, which every version ignores, to find out whether a port is closed."""
        return SendDatagram(address, encode_datagram(encode_head(None), (), (), ()))

    # --- timers

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`on_timer` is due."""
        if self.has_lost_name:
            return None
        soonest = min(self._syncs.at, self._healing.at, self._own.refresh_at)
        # The next round of gossip only needs a timer if there is news, or if the last round has left some.
        if self._rounds.at < soonest and (self._rounds.is_expected or self._can_gossip):
            soonest = self._rounds.at
        reap_at = self.roster.next_reap(self._reap_after) if self.roster.has_gone else None
        ping_at = earlier(self._responder.next_timer(), self._checks.next_timer())
        ping_at = earlier(ping_at, self._intake.verdicts.next_timer())
        return earlier(earlier(soonest, ping_at), earlier(self._store.next_timer(), reap_at))

    def on_timer(self, now: float) -> list[Effect]:
        """Do what is due: gossip, relayed pings, record checks, exchanges, healing, refreshes, metadata, reaping."""
        if self.has_lost_name:
            return []
        effects: list[Effect] = []
        if _is_due(self._responder.next_timer(), now):
            effects += self._responder.on_timer(now)
        if _is_due(self._intake.verdicts.next_timer(), now):
            effects += self._advance_verdicts(now)
        if now >= self._rounds.at:
            effects += self._gossip_round(now)
        if _is_due(self._checks.next_timer(), now):
            effects += [self._responder.check(check, now) for check in self._checks.due(now)]
        if now >= self._own.refresh_at:
            self._own.on_timer(now)
        if now >= self._syncs.at:
            effects += self._expire_leases(now)
            address = self._syncs.next(now)
            if address is not None:
                effects.append(OpenSync(address))
        if now >= self._healing.at:
            # *Healing* tries to reach failed nodes and seeds again, so that the sides of a partition meet.
            # This timer also empties the cache of known updates, because gossip repeats each for a few seconds only.
            self._known.encoded.clear()
            addresses = self._healing.choose(self.roster, now)
            effects += [] if self.local.state is NodeState.LEFT else [OpenSync(address) for address in addresses]
        if _is_due(self._store.next_timer(), now):
            effects += self._fetch(now)
        if _is_due(self.roster.next_reap(self._reap_after), now):
            effects += self._reap(now)
        return effects

    def _advance_verdicts(self, now: float) -> list[Effect]:
        """Ping the members about which a verdict is held, and accept the verdicts that they have not refuted."""
        suspects, failed = self._intake.verdicts.due(now)
        effects = [self._responder.check(Check(record, FIRST_CHECK_SEQ, now), now) for record in suspects]
        for record in failed:
            effects += self._intake.receive(record, self._origins(now), ())
        return effects

    def _reap(self, now: float) -> list[Effect]:
        """Forget the nodes that failed or left long ago."""
        forgotten, events = self.roster.reap(self._origins(now), self._reap_after)
        for record in forgotten:
            self._store.update(record.id, record.digest, b"", now)  # The node's large tags are no longer needed.
            self._known.forget(record.id)
        return [Emit(event) for event in events]

    def _gossip_round(self, now: float) -> list[Effect]:
        """Send the waiting news to a few random members."""
        if not self._can_gossip:
            self._rounds.end(has_news=False)
            return []
        self._rounds.begin(now, is_leaving=self.local.state is NodeState.LEFT)
        effects: list[Effect] = []
        for node_id in self._rounds.choose(self.roster.peers(), self._config.gossip_fanout, self._rng):
            member = self._present(node_id)
            if member is not None and self._builder.has_news:
                effects += self._builder.gossip(member.reached_at(now), node_id, now)
        self._rounds.end(has_news=self._builder.has_news)
        return effects

    def _expire_leases(self, now: float) -> list[Effect]:
        """Ask the detector to probe a few of the members whose lease has expired."""
        expired_before = now - self._intake.lease
        expired = [
            member
            for member in self.roster.members()
            if member.heard_at < expired_before and member.record.state is NodeState.ALIVE
        ]
        chosen = self._rng.sample(expired, min(_LEASES_AT_ONCE, len(expired)))
        return [Emit(LeaseExpired(node_id=member.record.id, at=now)) for member in chosen]

    def _fetch(self, now: float) -> list[Effect]:
        """Request the tags and services that were too large for gossip, as far as requests are due."""
        due = self._store.due(now, self.roster.peers())
        return [FetchMetadata(self.roster[fetch.node_id].record.address, fetch) for fetch in due]

    # --- helpers

    def _present(self, node_id: str) -> Member | None:
        member = self.roster.get(node_id)
        return member if member is not None and member.record.is_present else None


def _is_due(time: float | None, now: float) -> bool:
    return time is not None and now >= time
