"""Membership's part of probing: sends pings, answers them, and pings for others. The detector decides when to probe.

A *probe* checks whether a member is alive. The *asker* pings the *target*. If no answer comes, the asker pings again,
and also asks some *helpers* to ping the target and to relay its answer. A node *refutes* a suspicion about itself by
raising its incarnation number.

The rules of this file:

* A node answers a ping immediately. The answer has the node's own status and condition, and also the asker's status if
  the node does not list the asker as alive. So the refutation of a false suspicion is often in the very next answer.
* The first ping of a probe is a short one, if both nodes understand short pings. It contains a hash of the target's
  record as the asker lists it. If the hash is correct, and the target lists the asker as alive, the answer is short,
  too. All further pings of a probe are complete, so that the target can refute what they say.
* A ping for another id means that this node has taken over the port of a node that is gone, and the answer says so.
* A helper pings the target with its own sequence number, and relays the answer with the asker's number (SWIM's indirect
  probes, section 3.1).
* A helper repeats its ping twice, after a quarter and a half of the asker's remaining time. After four fifths it sends
  a *nack*: no answer came. So the asker learns that at least the helper is alive (Lifeguard, section 3.1). It drops the
  request when the time is over. The number of requests is bounded: further ones are ignored, as if they were lost.

A live node may be unreachable at the address that it advertises. :meth:`ProbeResponder.refused` and
:meth:`ProbeResponder.check_reachability` detect that.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from rpcnet._core.addresses import is_literal, parse_address
from rpcnet._core.signals import AddressRefused, DeathConfirmed, ProbeRefused
from rpcnet.events import NodeState

from .datagram_builder import DatagramBuilder
from .effects import AskOverStream, Effect, Emit
from .members import MemberRecord
from .messages import FIRST_RELAY_SEQ, Ack, Head, Nack, Ping, PingReq, ShortAck, ShortPing, Status, Update
from .roster import Member, Roster

if TYPE_CHECKING:
    from rpcnet._core.signals import ProbeDue

    from .unverified_records import Check

_MAX_RELAYS = 1024
_LONGEST = 60.0  # Seconds for which a helper works on a request at most.
_STEPS = (0.25, 0.5, 0.8)  # Parts of the remaining time: two repeated pings, then the nack.


class Relay(msgspec.Struct, eq=False):
    """One ping on behalf of another node."""

    seq: int
    """The sequence number of the helper's ping."""
    asker: str
    """The address to which the answer is sent."""
    asker_seq: int
    """The asker's sequence number."""
    target: str
    """The target's id."""
    address: str
    known: Status
    """The target's status as the asker lists it."""
    expires_at: float
    """When the answer stops being useful."""
    steps: list[float]
    """The times of the remaining steps: two repeated pings, and then the nack. It is a stack: the next step is last."""
    is_nacked: bool = False
    """Whether the asker was told that there was no answer."""

    @property
    def due_at(self) -> float:
        """When the next step is due."""
        return self.steps[-1] if self.steps else self.expires_at

    @property
    def is_spent(self) -> bool:
        """Whether all pings have been sent, so that the asker must be told that there was no answer."""
        return not self.steps


class RelayTable:
    """The relayed pings in progress."""

    def __init__(self) -> None:
        self._relays: dict[int, Relay] = {}
        self._count = 0

    def __len__(self) -> int:
        return len(self._relays)

    def open(
        self, *, asker: str, asker_seq: int, target: str, address: str, known: Status, remaining: float, now: float
    ) -> Relay | None:
        """Accept a request; returns None if there are too many or it is too late."""
        remaining = min(remaining, _LONGEST)
        if len(self._relays) >= _MAX_RELAYS or remaining <= 0:
            return None
        seq = FIRST_RELAY_SEQ | (self._count & 0x3FFF_FFFF)  # The count wraps within the range for relayed pings.
        self._count += 1
        steps = [now + part * remaining for part in reversed(_STEPS)]
        relay = Relay(seq, asker, asker_seq, target, address, known, now + remaining, steps)
        self._relays[seq] = relay
        return relay

    def close(self, seq: int, target: str) -> Relay | None:
        """Remove and return the request to which this answer belongs, if there is one."""
        relay = self._relays.get(seq)
        if relay is None or relay.target != target:
            return None
        return self._relays.pop(seq)

    def next_timer(self) -> float | None:
        """Return when :meth:`due` should be called."""
        return min(relay.due_at for relay in self._relays.values()) if self._relays else None

    def get(self, seq: int) -> Relay | None:
        """Return the request with this sequence number of the helper's ping."""
        return self._relays.get(seq)

    def towards(self, address: str) -> list[Relay]:
        """Return the requests whose target is at ``address``."""
        return [relay for relay in self._relays.values() if relay.address == address]

    def due(self, now: float) -> list[Relay]:
        """Return the requests with a step that is due, and drop expired ones.

        The caller pings the target again or, if ``is_spent``, tells the asker that there was no answer.
        """
        again = []
        for relay in list(self._relays.values()):
            if relay.expires_at <= now:
                del self._relays[relay.seq]
            elif relay.due_at <= now:
                # If the timer is late, several steps may be due. They result in only one action.
                while relay.steps and relay.steps[-1] <= now:
                    relay.steps.pop()
                again.append(relay)
        return again


def _key(node_id: str) -> str:
    """Return the beginning of an id, by which short messages name a node."""
    return node_id[:16]


def short_check(record: MemberRecord) -> int:
    """Return a hash of what the sender of a short ping knows about its target, 32 bits.

    Besides what :meth:`.MemberRecord.table_hash` covers, this includes whether a partition has halted the target, and
    whether the target is halted only because other nodes are (``is_following``).
    """
    return (record.table_hash() + record.vitals.is_halted + 2 * record.vitals.is_following) & 0xFFFF_FFFF


_DETOUR = 30.0  # seconds after which an address with a closed port is tried again
_MAX_UNPROBED_REFUTATIONS = 3


class ProbeResponder:
    """Sends pings, answers the pings of other nodes, and helps other nodes to probe.

    Args:
        roster: the member table.
        builder: makes the datagrams. Its ``send`` takes the id of the receiver as ``about``, so that news about the
            receiver is included first. It takes the updates that must be included as ``first``.
        refute: called with this node's status as another node lists it, and the time.
    """

    def __init__(self, roster: Roster, builder: DatagramBuilder, refute: Callable[[Status, float], None]) -> None:
        self._roster = roster
        self._builder = builder
        self._refute = refute
        self._relays = RelayTable()
        self._probed_incarnation = roster.local.incarnation
        """This node's incarnation when the last ping arrived. Each refutation since then has raised the incarnation."""
        self.n_pings = 0
        """How many pings of other nodes have arrived. Each is a sign that this node advertises the right address."""

    # --- asking

    def probe(self, due: ProbeDue, now: float) -> list[Effect]:
        """Send the pings that the failure detector requests."""
        target = self._roster.get(due.node_id)
        if target is None or not target.record.is_present:
            return []
        record = target.record
        known = Status.of(record)
        local_id = self._roster.local.id
        ping: Head = Ping(due.seq, local_id, record.id, known)
        if due.is_first and record.state is NodeState.ALIVE and record.has_vitals:
            ping = ShortPing(due.seq, _key(local_id), short_check(record))
        # `reached_at` returns an address: the advertised one, or the source of the member's pings; see `refused`.
        effects: list[Effect] = [self._builder.send(target.reached_at(now), ping, now, about=record.id)]
        request = PingReq(due.seq, local_id, record.id, known, max(due.remaining, 0.0), record.address)
        for helper_id in due.helpers:
            helper = self._roster.get(helper_id)
            if helper is not None and helper.record.is_present:
                effects.append(self._builder.send(helper.reached_at(now), request, now, about=helper_id))
        if due.fallback:
            effects.append(AskOverStream(record.id, record.name, record.address))
        return effects

    def check(self, check: Check, now: float) -> Effect:
        """Ping a node to verify a record that may be outdated (``unverified_records.py``)."""
        ping = Ping(check.seq, self._roster.local.id, check.record.id, Status.of(check.record))
        return self._builder.send(check.record.address, ping, now)

    # --- answering

    def check_reachability(self, head: Head | None, now: float) -> list[Effect]:
        """Report if pings do not reach this node's address. Called after every datagram, with its request or answer.

        Where datagrams just vanish, as behind NAT, no host reports a closed port. The unreachable node finds out
        itself: it has refuted three suspicions in a row without receiving any of the pings that led to them.
        """
        incarnation = self._roster.local.incarnation
        if isinstance(head, (Ping, ShortPing)):
            self._probed_incarnation = incarnation
            if not self._is_own(head):
                self.n_pings += 1
        if incarnation < self._probed_incarnation + _MAX_UNPROBED_REFUTATIONS:
            return []
        self._probed_incarnation = incarnation  # The next report takes three further refutations.
        return [Emit(AddressRefused(at=now))]

    def _is_own(self, ping: Ping | ShortPing) -> bool:
        """Return whether this node has sent a ping itself, to a member that advertises the same address."""
        if isinstance(ping, Ping):
            return ping.sender == self._roster.local.id
        return ping.key == _key(self._roster.local.id)

    def answer(self, ping: Ping, source: str, now: float) -> list[Effect]:
        """Answer a complete ping that came from the address ``source``."""
        local = self._roster.local
        if ping.target != local.id:
            # The ping is for a node that has had this port before. `asked` tells the asker so.
            return [self._builder.send(source, self._ack(ping.seq, asked=ping.target), now, about=ping.sender)]
        self._refute(ping.known, now)
        local = self._roster.local  # A refutation has replaced the record.
        asker = self._roster.get(ping.sender)
        listed = None if asker is None or asker.record.state is NodeState.ALIVE else Status.of(asker.record)
        ack = self._ack(ping.seq, you=listed, is_sender_unknown=asker is None)
        # If the asker knows an earlier start of this node, or older tags and services, it gets the current record.
        is_outdated = (ping.known.boot_id, ping.known.meta_version) != (local.boot_id, local.meta_version)
        first = [Update(local)] if is_outdated else []
        return [self._builder.send(source, ack, now, about=ping.sender, first=first)]

    def answer_short(self, ping: ShortPing, source: str, now: float) -> list[Effect]:
        """Answer a short ping: briefly if both nodes list each other correctly, otherwise with this node's record."""
        local = self._roster.local
        asker = self._roster.by_key(ping.key)
        if asker is None:
            return [self._builder.send(source, self._ack(ping.seq, is_sender_unknown=True), now, first=[Update(local)])]
        listed = asker.record
        about = asker.record.id
        if ping.check == short_check(local) and listed.state is NodeState.ALIVE:
            table = self._roster.summary  # With this hash, the asker can tell whether their member tables differ.
            place = local.vitals.coordinates
            short = ShortAck(ping.seq, _key(local.id), local.boot_id & 0xFFFF, table, place)
            return [self._builder.send(source, short, now, about=about)]
        ack = self._ack(ping.seq, you=None if listed.state is NodeState.ALIVE else Status.of(listed))
        return [self._builder.send(source, ack, now, about=about, first=[Update(local)])]

    def _ack(
        self, seq: int, *, you: Status | None = None, is_sender_unknown: bool = False, asked: str | None = None
    ) -> Ack:
        """Return this node's own answer to a ping. ``you`` is the asker's status here, if that is not alive."""
        local = self._roster.local
        return Ack(
            seq,
            local.id,  # The sender of the answer.
            local.id,  # The node that has answered, which only differs from the sender if a helper relays the answer.
            Status.of(local),
            you=you,
            is_sender_unknown=is_sender_unknown,
            asked=asked,
            stall=local.vitals.stall,
            coordinates=local.vitals.coordinates,
        )

    # --- helping

    def help(self, request: PingReq, source: str, now: float) -> list[Effect]:
        """Ping on behalf of another node."""
        if request.target == self._roster.local.id:
            return self.answer(Ping(request.seq, request.sender, request.target, request.known), source, now)
        member = self._roster.get(request.target)
        relay = self._relays.open(
            asker=source,
            asker_seq=request.seq,
            target=request.target,
            address=request.address if member is None else member.record.address,
            known=request.known,
            remaining=request.remaining,
            now=now,
        )
        return [] if relay is None else [self._ping_for(relay, now)]

    def relay_answer(self, ack: Ack, carried: Sequence[MemberRecord], now: float) -> list[Effect]:
        """Relay an answer to the node that asked for help; ``carried`` are the target's records that came with it."""
        relay = self._relays.get(ack.seq)
        if relay is not None and ack.asked == relay.target:
            # Another node has answered at the target's address, which is as good as a closed port.
            return self._send_nack(relay, now, refused=True)
        relay = self._relays.close(ack.seq, ack.node)
        if relay is None:
            return []
        answer = Ack(relay.asker_seq, self._roster.local.id, ack.node, ack.status)
        first = [Update(record) for record in carried[:1]]
        return [self._builder.send(relay.asker, answer, now, first=first)]

    def refused(self, address: str, now: float, cause: int) -> list[Effect]:
        """Handle a host's report that the port at ``address`` is closed, and tell the askers of targets there.

        The report is no evidence of failure while the member's own pings come from another IP address or port, its
        ``source``: the member's port is not published, or its advertised address is wrong. The member is then notified,
        and datagrams go to that source instead. This cannot be detected for a member that advertises a host name.

        ``cause`` is the number of the input that has brought the report, and is only copied into the events.
        """
        effects: list[Effect] = []
        members = [member for member in self._roster.members() if address in (member.record.address, member.source)]
        for member in members:
            record = member.record
            # Whether the member's own pings come from a different address. A host name cannot be compared with one.
            is_elsewhere = member.source not in (None, address) and is_literal(parse_address(record.address)[0])
            if record.is_present and member.source is not None and is_elsewhere:
                effects += self._use_source(member, member.source, now)
            elif record.is_present:
                effects.append(Emit(ProbeRefused(node_id=record.id, at=now, cause=cause)))
            elif record.state is NodeState.FAILED:
                effects.append(Emit(DeathConfirmed(record.id, at=now, cause=cause)))
        for relay in self._relays.towards(address):
            effects += self._send_nack(relay, now, refused=True)
        return effects

    def _use_source(self, member: Member, source: str, now: float) -> list[Effect]:
        """For a while, send to the source of a member's pings, and tell the member that its own address is refused."""
        if now < member.refused_until:
            return []
        member.refused_until = now + _DETOUR
        # This nack answers no probe. A nack whose target is its own receiver means: "your port is closed".
        return [self._builder.send(source, Nack(0, self._roster.local.id, member.record.id, refused=True), now)]

    def _ping_for(self, relay: Relay, now: float) -> Effect:
        ping = Ping(relay.seq, self._roster.local.id, relay.target, relay.known)
        return self._builder.send(relay.address, ping, now, about=relay.target)

    def _send_nack(self, relay: Relay, now: float, *, refused: bool) -> list[Effect]:
        """Tell the asker that the target has not answered, or with ``refused`` that its port is closed. Do so once."""
        if relay.is_nacked:
            return []
        relay.is_nacked = True
        nack = Nack(relay.asker_seq, self._roster.local.id, relay.target, refused)
        return [self._builder.send(relay.asker, nack, now)]

    # --- timers

    def next_timer(self) -> float | None:
        """Return when :meth:`on_timer` is due."""
        return self._relays.next_timer()

    def on_timer(self, now: float) -> list[Effect]:
        """Repeat pings for other nodes, or tell them that there was no answer."""
        effects: list[Effect] = []
        for relay in self._relays.due(now):
            if relay.is_spent:
                effects += self._send_nack(relay, now, refused=False)
            else:
                effects.append(self._ping_for(relay, now))
        return effects
