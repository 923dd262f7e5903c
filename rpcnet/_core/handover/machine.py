"""Keeps the value of a key open in one process of the cluster, for one method with ``@loaded(exclusive=True)``.

A process must end its blocks of a key, with their saves, before another process loads the key. So a process *claims*
a key from the machine of its node, which asks its *peers*: the other live nodes with the same method. Routing plays no
part, and only makes such requests rare.

=============== =======================================================================================
``messages.py`` the messages between nodes, and the orders to a node's processes, which are *holders*
``locks.py``    who gets a key while the nodes agree on their peers
``peers.py``    the states of a peer, and the record of the keys that were opened without it
``doubt.py``    which keys a node has lost after it may have been declared failed
``advisory.py`` a variant of this machine for stored values
this file       changes of the peers, and the phases of the node
=============== =======================================================================================

The node is in one of these phases. It starts in doubt::

    IN_DOUBT --it is writable, and all peers confirm--> SURE --leave()--> LEAVING
    SURE --it stalls, is halted, or hears that keys were opened without it--> IN_DOUBT

For example, node A pauses for 20 s, with the keys 1 and 2. Node B sees A fail, and opens key 1. When A goes on, the
lease of its holders has run out, so they wait. B greets A with the list ``[1]``, and confirms. A discards the value of
key 1, keeps the value of key 2, and renews the lease.

The rules of this file:

* A peer is never passed over for being slow. It must answer, leave, restart or be declared failed.
* A request is only answered if both nodes have the same *view*, which means that they know the same peers. So of two
  new nodes that ask an old node, the later one knows the other.
* When a peer fails, all permissions are void. So every peer learns who goes on without the failed peer.
* Holders only begin blocks and saves during a *lease*, which the node renews while it is sure. They read the clock
  themselves, so it does not matter which task or process runs first after a stall.
* A node that is halted by a partition recalls all keys. Running blocks can save for the rest of the lease.
"""

from __future__ import annotations

import enum
import math
from hashlib import blake2b

import msgspec

from .doubt import Doubt
from .locks import KeyLocks
from .messages import (
    Absence,
    Action,
    Confirmation,
    Farewell,
    Grant,
    Greeting,
    Holder,
    Inquiry,
    Key,
    Lease,
    Member,
    Message,
    RecallAll,
    Receipt,
    Request,
    Send,
    Stop,
    Tell,
)
from .peers import AbsenceRecord, OpenedKeys, Peer, PeerState

MAX_LISTED_KEYS = 100_000
"""How many opened keys a node remembers. A failed peer that has missed more keys discards all its values."""
MAX_ABSENT_PEERS = 256
"""For how many failed peers a node keeps a record. A forgotten peer that comes back discards all its values."""
_LONGEST_TICK = 0.25


class Phase(enum.Enum):
    """Whether a node can rely on the keys that it has."""

    IN_DOUBT = "in doubt"
    """Other nodes may have opened its keys. It opens none, and does not renew the lease."""
    SURE = "sure"
    """All peers ask the node before they open one of its keys."""
    LEAVING = "leaving"
    """The node has given up its keys for good."""


class Roster(msgspec.Struct, frozen=True):
    """What membership says about a node and its peers."""

    live: tuple[Member, ...] = ()
    """The peers that are alive or suspected."""
    suspected: frozenset[Member] = frozenset()
    ended: frozenset[Member] = frozenset()
    """The peers that have left or restarted. Any other peer that is not live has failed, and may come back."""
    is_writable: bool = False
    """Whether the node has joined its cluster, and is on the side of a partition that may go on."""
    # The remaining fields are only for stored values.
    has_joined: bool = False
    """Whether the node knows its peers, or has given up waiting for them."""
    unreachable: frozenset[Member] = frozenset()
    """The peers to which the latest messages could not be delivered."""
    is_complete: bool = False
    """Whether no process can use the store unless it is among the live peers, as a failed peer can."""


class HandoverMachine:
    """One node's side of the protocol. After each call, :meth:`take_actions` returns what the node must do.

    Args:
        me: the node.
        now: the time, on a clock that all processes of the node share.
        pause_tolerance: the longest stall for which no node is declared failed; infinite if there is no cluster.
        max_listed_keys: the most keys in a message.
    """

    def __init__(self, me: Member, now: float, pause_tolerance: float, max_listed_keys: int = MAX_LISTED_KEYS) -> None:
        self.tick_interval = min(pause_tolerance / 10, _LONGEST_TICK)
        """Seconds between two calls of :meth:`tick`."""
        self.phase = Phase.IN_DOUBT
        self.peers: dict[Member, Peer] = {}
        self._me = me
        self._pause_tolerance = pause_tolerance
        # Only half of the tolerance, because in a partition a shorter stall can make this node halt too late.
        self._lease_seconds = pause_tolerance / 2
        self._actions: list[Action] = []
        self._opened = OpenedKeys(max_listed_keys)
        self._locks = KeyLocks(me, self._opened, self._actions)
        self._locks.view = _view_of(me, ())
        self._roster = Roster()
        self._awake_at = now
        """When the node last ticked, or noticed a stall."""
        self._doubt = Doubt(frozenset())
        """The current doubt, or the latest one."""
        self._farewell = Farewell(0, ())

    @property
    def n_held(self) -> int:
        """How many keys the node's holders have."""
        return self._locks.n_held

    @property
    def may_exit(self) -> bool:
        """Whether each live peer has the node's farewell, or is leaving too."""
        return all(peer.has_our_farewell or peer.has_said_farewell for peer in self._live_peers())

    def take_actions(self) -> list[Action]:
        """Return the messages to send and the orders to give, and forget them."""
        actions = self._actions.copy()
        self._actions.clear()
        return actions

    def _live_peers(self) -> list[Peer]:
        return [self.peers[member] for member in self._roster.live]

    def _send(self, peer: Peer, message: Message) -> None:
        self._actions.append(Send(peer.member, message))

    # --- the holders

    def claim(self, holder: Holder, key: Key, claim: int, now: float) -> None:
        """Take note that a holder wants a key. It gets ``Admit`` with the number of its claim."""
        self._check_for_stall(now)
        self._locks.claim(holder, key, claim)

    def release(self, holder: Holder, key: Key, now: float) -> None:
        """Take note that a holder has closed a key that it has claimed, or no longer waits for it."""
        self._check_for_stall(now)
        self._locks.release(holder, key)

    def remove_holder(self, holder: Holder, now: float) -> None:
        """Release all keys of a process that has ended."""
        self._check_for_stall(now)
        self._locks.remove_holder(holder)

    # --- time

    def tick(self, now: float) -> None:
        """Renew the lease, and repeat the messages that have not been answered."""
        self._check_for_stall(now)
        self._awake_at = now
        self._renew_lease(now)
        for peer in self._live_peers():
            self._remind(peer)
        self._locks.ask_again()

    def _renew_lease(self, now: float) -> None:
        if self.phase is Phase.SURE:
            self._actions.append(Tell(None, Lease(now + self._lease_seconds)))
        self._end_round_if_complete()

    def _remind(self, peer: Peer) -> None:
        """Send what a live peer has yet to answer, apart from requests."""
        if peer.state is PeerState.GREETING and peer.greeting is not None:
            self._send(peer, peer.greeting)
        elif self.phase is Phase.LEAVING and not peer.has_our_farewell:
            self._send(peer, self._farewell)
        if self._is_inquiring() and peer.member not in self._doubt.confirmed:
            wants_all_keys = self.n_held > 0 and peer.member not in self._doubt.acquainted
            self._send(peer, Inquiry(self._doubt.round, self._locks.view, wants_all_keys))

    def _check_for_stall(self, now: float) -> None:
        silence = now - self._awake_at
        if silence > self._lease_seconds:
            self._awake_at = now
            stall = silence - self.tick_interval
            self._begin_doubt(may_have_failed=stall > self._pause_tolerance)

    # --- doubt

    def _begin_doubt(self, *, may_have_failed: bool) -> None:
        """Stop opening keys, and begin a round of inquiries. A current doubt keeps what it has found out."""
        if self.phase is Phase.SURE:
            self.phase = Phase.IN_DOUBT
            self._doubt = Doubt(frozenset([member for member, peer in self.peers.items() if peer.last_greeting]))
            self._locks.suspend()
        if may_have_failed:
            self._doubt.may_have_failed = True
            self._doubt.has_witness = False
        self._doubt.begin_round(self._locks.next_stamp())

    def _is_inquiring(self) -> bool:
        """Return whether the node waits for confirmations."""
        return self.phase is Phase.IN_DOUBT and self._roster.is_writable

    def _end_round_if_complete(self) -> None:
        """If all live peers have confirmed, discard the keys that are lost, and give the holders a lease."""
        doubt = self._doubt
        live = self._roster.live
        if not (self._is_inquiring() and doubt.confirmed.issuperset(live)):
            return
        self._locks.discard(self._locks.held() if doubt.may_have_lost_all(live) else doubt.lost)
        doubt.lost.clear()
        self.phase = Phase.SURE
        self._actions.append(Tell(None, Lease(self._awake_at + self._lease_seconds)))
        self._locks.resume()

    def _note_opened(self, keys: tuple[Key, ...] | None) -> None:
        """Record keys that another node has opened without this node; None stands for all keys."""
        lost = self._locks.held() if keys is None else filter(self._locks.is_held, keys)
        self._doubt.lost.update(dict.fromkeys(lost))

    # --- membership

    def update(self, roster: Roster, now: float) -> None:
        """Take the current state of membership."""
        self._check_for_stall(now)
        before = self._roster
        self._roster = roster
        if roster.is_writable != before.is_writable:
            self._begin_doubt(may_have_failed=not roster.is_writable)
            if not roster.is_writable:
                self._actions.append(Tell(None, RecallAll()))
        self._locks.view = _view_of(self._me, roster.live)

        live = frozenset(roster.live)
        vanished = [self.peers[member] for member in before.live if member not in live]
        for peer in vanished:
            self._lose(peer)
        for member in roster.live:
            peer = self.peers.setdefault(member, Peer(member))
            peer.is_suspected = member in roster.suspected
            if peer.state is PeerState.ABSENT:
                self._greet(peer)
        self._forget_peers()
        if any(peer.member not in roster.ended for peer in vanished):
            self._locks.forget_permissions(self.peers.values())
        self.tick(now)

    def change_boot_id(self, boot_id: int, now: float) -> None:
        """Go on as a new member, because membership has had to outbid the record of another node of the same name.

        The peers think that this node has restarted, so it meets them as strangers. It discards all its values,
        because nobody has recorded which keys the other node has opened.
        """
        self._me = self._locks.me = Member(self._me.id, boot_id)
        self._locks.view = _view_of(self._me, self._roster.live)
        self._begin_doubt(may_have_failed=True)
        self._note_opened(None)
        # What the former member was about to say must not be sent in the name of the new one.
        self._actions[:] = [action for action in self._actions if isinstance(action, Tell)]
        self._actions.append(Tell(None, Lease(-math.inf)))
        for known in self._live_peers():
            self._locks.remove_peer(known)
            stranger = Peer(known.member, is_suspected=known.is_suspected, absence=known.absence)
            self.peers[known.member] = stranger
            self._greet(stranger)

    def _lose(self, peer: Peer) -> None:
        """Go on without a peer that has failed, left or restarted."""
        peer.state = PeerState.ABSENT
        peer.absence = peer.absence or AbsenceRecord(since=self._locks.clock)
        self._locks.remove_peer(peer)
        if self.phase is Phase.IN_DOUBT:
            self._doubt.note_gone(peer.member, has_said_farewell=peer.has_said_farewell)

    def _greet(self, peer: Peer) -> None:
        """Count on a peer that is new or back. The next tick sends the greeting."""
        peer.state = PeerState.GREETING
        absence = None if peer.absence is None else peer.absence.summary(peer.member, self._opened, self._opened.limit)
        peer.greeting = Greeting(self._locks.next_stamp(), absence, holds_keys=self.n_held > 0)
        self._locks.add_peer(peer)

    def _forget_peers(self) -> None:
        """Forget the peers that will not come back, and the oldest of too many failed peers."""
        absent = [member for member, peer in self.peers.items() if peer.state is PeerState.ABSENT]
        failed = [member for member in absent if member not in self._roster.ended]
        kept = frozenset(failed[-MAX_ABSENT_PEERS:])
        for member in absent:
            if member not in kept:
                del self.peers[member]

    def leave(self, now: float) -> None:
        """Give up all keys, and say farewell. The node should stay until :attr:`may_exit`."""
        self.phase = Phase.LEAVING
        self._locks.suspend()
        self._actions.append(Tell(None, Stop()))
        records = {member: peer.absence for member, peer in self.peers.items() if peer.absence is not None}
        limit = self._opened.limit // max(len(records), 1)
        absences = [record.summary(member, self._opened, limit) for member, record in records.items()]
        self._farewell = Farewell(self._locks.next_stamp(), tuple(absences))
        self.tick(now)

    # --- messages

    def receive(self, sender: Member, message: Message, now: float) -> None:
        """Take a message. It is ignored unless the sender is a live peer, and the sender will repeat it."""
        self._check_for_stall(now)
        peer = self.peers.get(sender)
        if peer is None or peer.state is PeerState.ABSENT:
            return
        if isinstance(message, Request):
            self._on_request(peer, message)
        elif isinstance(message, Grant):
            self._locks.on_grant(peer, message)
        elif isinstance(message, Greeting):
            self._on_greeting(peer, message, now)
        elif isinstance(message, Receipt):
            self._on_receipt(peer, message)
        elif isinstance(message, Inquiry):
            self._on_inquiry(peer, message)
        elif isinstance(message, Confirmation):
            self._on_confirmation(peer, message)
        else:
            self._on_farewell(peer, message)

    def _agrees_with(self, peer: Peer, view: bytes) -> bool:
        return peer.state is PeerState.AGREED and view == self._locks.view

    def _on_request(self, peer: Peer, request: Request) -> None:
        if not self._agrees_with(peer, request.view):
            return
        for failed in self.peers.values():
            if failed.state is PeerState.ABSENT and failed.absence is not None:
                failed.absence.add_openers([peer.member])
        self._locks.on_request(peer, request)

    def _on_greeting(self, peer: Peer, greeting: Greeting, now: float) -> None:
        if greeting.number > peer.last_greeting:
            has_met_before = peer.last_greeting > 0
            if greeting.absence is not None:
                self._on_absence(greeting.absence, now)
            elif has_met_before:  # The peer has forgotten this node, and what it has opened without it.
                self._on_absence(Absence(self._me, None, ()), now)
            elif greeting.holds_keys and peer.greeting is not None and peer.greeting.holds_keys:
                # Two clusters have merged, so both nodes may have the same key.
                self._actions.append(Tell(None, RecallAll()))
            peer.last_greeting = greeting.number
            self._locks.forget_permissions([peer])
        self._send(peer, Receipt(greeting.number))

    def _on_absence(self, absence: Absence, now: float) -> None:
        """Take note of what has happened while a peer took this node for failed."""
        if absence.opened != () or absence.openers:
            # Even a node that has not stalled can be declared failed, so its lease may still be valid.
            self._actions.append(Tell(None, Lease(-math.inf)))
            if self.phase is Phase.SURE:
                self._begin_doubt(may_have_failed=True)
            self._note_opened(absence.opened)
            self._doubt.note_openers([member for member in absence.openers if member != self._me])
        self._doubt.has_witness = True

    def _on_receipt(self, peer: Peer, receipt: Receipt) -> None:
        if receipt.number == self._farewell.number:
            peer.has_our_farewell = True
        elif peer.state is PeerState.GREETING and peer.greeting is not None and receipt.number == peer.greeting.number:
            peer.state = PeerState.AGREED
            peer.absence = None
            self._remind(peer)
            self._locks.ask_again()

    def _on_inquiry(self, peer: Peer, inquiry: Inquiry) -> None:
        if not self._agrees_with(peer, inquiry.view) or peer.is_suspected:
            return  # A suspected peer may yet be declared failed.
        opened = self._opened.after(0) if inquiry.wants_all_keys else ()
        may_have_missed_news = self.phase is Phase.IN_DOUBT and self._doubt.may_have_failed
        self._send(peer, Confirmation(inquiry.number, opened, is_witness=not may_have_missed_news))

    def _on_confirmation(self, peer: Peer, confirmation: Confirmation) -> None:
        doubt = self._doubt
        if self.phase is not Phase.IN_DOUBT or confirmation.number != doubt.round:
            return
        doubt.confirmed.add(peer.member)
        self._note_opened(confirmation.opened)
        if confirmation.is_witness and peer.member in doubt.acquainted:
            doubt.has_witness = True
        self._end_round_if_complete()

    def _on_farewell(self, peer: Peer, farewell: Farewell) -> None:
        if not peer.has_said_farewell:
            peer.has_said_farewell = True
            for absence in farewell.absences:
                if absence.member != self._me:
                    self._inherit(peer.member, absence)
        self._send(peer, Receipt(farewell.number))

    def _inherit(self, leaver: Member, absence: Absence) -> None:
        # If this node has never known the failed member, it has opened all its own keys without that member.
        failed = self.peers.setdefault(absence.member, Peer(absence.member, absence=AbsenceRecord(since=0)))
        if failed.state is PeerState.ABSENT and failed.absence is not None:
            failed.absence.inherit(leaver, absence, self._opened.limit)


def _view_of(me: Member, peers: tuple[Member, ...]) -> bytes:
    """Return a digest of a node and its peers, which is the same on all nodes that know the same members."""
    names = [f"{member.id}:{member.boot_id}" for member in sorted([me, *peers])]
    return blake2b(",".join(names).encode(), digest_size=16).digest()
