"""The member table of one node, and the events that follow from its changes.

The table has one record for every node that this node remembers. A node is *present* if it is alive or suspect, and
*gone* if it has failed or left. A gone node is *reaped*, that is forgotten, after a while. A record's *boot id* grows
with every start of the node's process, and its *incarnation* with every suspicion that the node refutes. An
*accusation* is one observer's evidence against a suspect, whose strength is called *phi*. A record's *status* is its
boot id, incarnation and state together. Its *vitals* are what the node reports about its own condition, such as its
stalls and its network coordinates.

The rules of this file:

* All news about other nodes goes through :meth:`Roster.apply`, which merges records (``members.py``) and returns the
  resulting events. Only ``set_local``, ``complete`` and ``reap`` change records without a merge.
* For each node, ``NodeJoined`` comes before any ``NodeFailed`` or ``NodeLeft``. A node that is first heard of as failed
  or left is remembered, so that older news cannot add it, but causes no event until it is alive.
* A higher boot id means a replacement if the node was a member, and a new join if it had failed or left. The same boot
  returning from suspect or failed is a recovery.
* Accusations belong to one (boot id, incarnation) and end with it. Per accuser, the greatest phi counts.
* An accuser may have been *refused*: the suspect's host has reported that the port is closed. If that suspect then
  fails, it is dead, not just unreachable. ``DeathConfirmed`` says so, and precedes ``NodeFailed``, so that the failure
  is not mistaken for a partition.
* For every node, the table stores when it was last known to be alive, directly or from its gossiped sign of life. For a
  gone node, the table stores when that was first reported, which determines when the node is reaped.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse
from operator import attrgetter
from types import MappingProxyType

import attrs
import msgspec

from rpcnet._core.signals import Accused, DeathConfirmed, VitalsHeard
from rpcnet.events import (
    ClusterEvent,
    NodeFailed,
    NodeInfo,
    NodeJoined,
    NodeLeft,
    NodeReaped,
    NodeRecovered,
    NodeReplaced,
    NodeState,
    NodeSuspected,
    NodeUpdated,
)

from .antientropy import BucketHashes
from .members import NO_VITALS, MemberRecord, Vitals, merge
from .message_codec import quantize
from .messages import Accusation

_ID = attrgetter("id")
_MAX_KEPT_ACCUSERS = 64
_NOBODY: Mapping[str, Accusation] = MappingProxyType({})


class Origin(msgspec.Struct, frozen=True):
    """Time and cause of a change, which all its events carry."""

    at: float
    """Trio time."""
    cause: int = 0
    """The number of the datagram, timer or command."""
    reason: str = "declared failed by another node"
    """The reason for a :class:`NodeFailed`, if the change is a failure."""
    age: float = 0.0
    """Seconds since the news was first published."""
    heard_at: float | None = None
    """When the subject was known to be alive; by default, when the news was first published."""

    @property
    def published_at(self) -> float:
        """When the news was first published. The age only counts its time in nodes, not on the network."""
        return self.at - self.age

    @property
    def alive_at(self) -> float:
        """When the subject was known to be alive."""
        return self.published_at if self.heard_at is None else self.heard_at


class Origins:
    """Numbers the causes of changes on one node."""

    def __init__(self) -> None:
        self._cause = 0

    def __call__(self, now: float, age: float = 0.0, heard_at: float | None = None) -> Origin:
        """Return a new origin for news first published ``age`` seconds ago."""
        self._cause += 1
        return Origin(at=now, cause=self._cause, age=age, heard_at=heard_at)


class Member(msgspec.Struct, eq=False):
    """One remembered node; kept small, because there may be many thousands."""

    record: MemberRecord
    """The merged record."""
    heard_at: float
    """When it was last known to be alive."""
    accusations: Mapping[str, Accusation] = _NOBODY
    """The accusations by accuser, for the current incarnation."""
    status_at: float = -1.0e9
    """When this node last learned of a new status. For a suspect, that is since when it is suspected here."""
    announced: bool = False
    """Whether :class:`NodeJoined` was emitted for it."""
    notified_at: float = -1.0e9
    """When it was last notified that it is suspected or failed."""
    source: str | None = None
    """The source address of its pings, if that is not its advertised address."""
    refused_until: float = -1.0e9
    """Until when datagrams go to ``source`` because the port at its advertised address is closed. This is not the
    ``refused`` of an accusation, which is what an accuser has observed."""

    def accusation_list(self) -> tuple[Accusation, ...]:
        """Return the accusations as they are sent."""
        return tuple(self.accusations.values())

    def reached_at(self, now: float) -> str:
        """Return the address to which datagrams for it are sent."""
        return self.record.address if self.source is None or now >= self.refused_until else self.source


class _SortedById[T: (MemberRecord, NodeInfo)]:
    """A list with one entry per node, sorted by id, of which readers get an immutable copy.

    The copy is only made when a reader asks for it, so many changes in a row cost one copy.
    """

    def __init__(self, entries: Iterable[T]) -> None:
        self._entries: list[T] = sorted(entries, key=_ID)
        self._frozen: tuple[T, ...] | None = None

    def put(self, at: int, entry: T, *, is_new: bool) -> None:
        """Insert the entry of a new node at index ``at``, or replace the entry there."""
        if is_new:
            self._entries.insert(at, entry)
            self._frozen = None
        elif self._entries[at] is not entry:
            self._entries[at] = entry
            self._frozen = None

    def frozen(self) -> tuple[T, ...]:
        if self._frozen is None:
            self._frozen = tuple(self._entries)
        return self._frozen


class Roster:
    """All remembered nodes, including this node itself.

    Args:
        local: this node's own record.
        known: records remembered from before; they cause no events.
        max_members: maximum number of nodes; further ones are ignored.
        hashes: the hashes of ``known``, if already computed.
    """

    def __init__(
        self,
        local: MemberRecord,
        known: Sequence[MemberRecord],
        *,
        max_members: int,
        now: float,
        hashes: BucketHashes | None = None,
    ) -> None:
        self._local = local
        self._max_members = max_members
        self._members: dict[str, Member] = {}
        """The other nodes, by id."""
        self._ids: list[str] = []
        """The sorted ids of the other nodes."""
        self._hashes = BucketHashes.of(known) if hashes is None else hashes.copy()
        # In the hashes, this node's current record replaces its record in `known`, if there is one.
        self._hashes.update(next((record for record in known if record.id == local.id), None), local)
        self.hash_of_keys: Callable[[], int] = lambda: 0
        """Returns a hash of this node's key ring, which is exchanged together with the records."""
        self._gone: dict[str, float] = {}
        """When each gone node was reported gone, by its id; the earliest comes first."""
        self._n_failed = 0
        self._load([record for record in known if record.id != local.id], now)
        self._drop_caches()

    def _load(self, known: Sequence[MemberRecord], now: float) -> None:
        """Add all records remembered from before."""
        self._members = {record.id: Member(record, now, announced=True) for record in known}
        self._ids = sorted(self._members)
        gone = [record for record in known if not record.is_present]
        self._gone = {record.id: now for record in gone}
        self._n_failed = sum(record.state is NodeState.FAILED for record in gone)

    def _drop_caches(self) -> None:
        """Forget the cached results of :meth:`infos`, :meth:`records` and :meth:`peers`."""
        self._infos: _SortedById[NodeInfo] | None = None
        self._records: _SortedById[MemberRecord] | None = None
        self._peers: list[str] | None = None

    def _update_caches(self, record: MemberRecord, *, is_new: bool = False) -> None:
        """Put a new or changed record into the cached lists, where they exist."""
        at = bisect_left(self._ids, record.id)
        if self._local.id < record.id:
            at += 1  # The caches include this node, but ``_ids`` does not.
        if self._records is not None:
            self._records.put(at, record, is_new=is_new)
        if self._infos is not None:
            self._infos.put(at, record.info(), is_new=is_new)

    # --- reading

    @property
    def local(self) -> MemberRecord:
        return self._local

    @property
    def n_present(self) -> int:
        """How many nodes are alive or suspect, including this one."""
        return 1 + len(self._members) - len(self._gone)

    @property
    def n_failed(self) -> int:
        """How many remembered nodes have failed."""
        return self._n_failed

    @property
    def has_gone(self) -> bool:
        """Whether any remembered node has failed or left."""
        return bool(self._gone)

    def __getitem__(self, node_id: str) -> Member:
        """Return another node that is known to exist."""
        return self._members[node_id]

    def get(self, node_id: str) -> Member | None:
        """Return another node, or None if it is unknown."""
        return self._members.get(node_id)

    def members(self) -> Iterator[Member]:
        return iter(self._members.values())

    def by_key(self, key: str) -> Member | None:
        """Return the other node whose id begins with ``key``; None if there is none or more than one."""
        ids = self._ids
        at = bisect_left(ids, key)
        if at == len(ids) or not ids[at].startswith(key):
            return None
        is_ambiguous = at + 1 < len(ids) and ids[at + 1].startswith(key)
        if is_ambiguous:
            return None
        return self._members[ids[at]]

    @property
    def hashes(self) -> BucketHashes:
        """The hashes of all records, including this node's."""
        return self._hashes

    @property
    def summary(self) -> int:
        """A 32-bit hash of the records and the key ring; two nodes with the same hash have nothing to exchange."""
        return self._hashes.summary ^ self.hash_of_keys()

    def records(self) -> tuple[MemberRecord, ...]:
        """Return all records, sorted by id."""
        if self._records is None:
            self._records = _SortedById(self._everyone())
        return self._records.frozen()

    def infos(self) -> tuple[NodeInfo, ...]:
        """Return all nodes in their public form, sorted by id."""
        if self._infos is None:
            self._infos = _SortedById(record.info() for record in self._everyone())
        return self._infos.frozen()

    def _everyone(self) -> list[MemberRecord]:
        return [self._local, *[self._members[node_id].record for node_id in self._ids]]

    def peers(self) -> list[str]:
        """Return the ids of the other nodes that are alive or suspect; do not modify the list."""
        if self._peers is None:
            self._peers = list(filterfalse(self._gone.__contains__, self._members))
        return self._peers

    def failed(self) -> list[MemberRecord]:
        """Return the records of the failed nodes, the latest failure last."""
        records = [self._members[node_id].record for node_id in self._gone]
        return [record for record in records if record.state is NodeState.FAILED]

    # --- changing

    def set_local(self, record: MemberRecord) -> None:
        self._hashes.update(self._local, record)
        self._local = record
        self._update_caches(record)

    def apply(
        self, record: MemberRecord, origin: Origin, accusations: Iterable[Accusation] = ()
    ) -> list[ClusterEvent] | None:
        """Merge news about another node.

        Returns:
            None if nothing is new, otherwise the resulting events, possibly none.
        """
        member = self._members.get(record.id)
        if member is None:
            # The node is new to this table.
            if 1 + len(self._members) >= self._max_members:
                return None
            member = Member(record, origin.alive_at, status_at=origin.at)
            self._insert(member, origin.at)
            if record.state is NodeState.ALIVE:  # A fast path: for this case, ``_transition`` only calls ``_arrival``.
                return self._arrival(member, None, record.info(), origin) + _vitals_heard(None, record, origin)
            # The accusations are stored first, because ``NodeSuspected`` lists them. But their events come after it.
            accused = self._accuse(member, accusations, origin) if record.state is NodeState.SUSPECT else []
            return self._transition(member, None, origin) + accused + _vitals_heard(None, record, origin)

        # The node is known, so the news is merged into its record.
        old = member.record
        new = merge(old, record)  # This is `old` itself if the news adds nothing.
        # Whether a failed node is dead, because an accuser has found its port closed. This must be read first, because
        # the change of status below clears the accusations.
        is_dead = new.state is NodeState.FAILED and any(
            accusation.refused for accusation in member.accusations.values()
        )
        if new is not old:
            self._replace(member, new, origin.at)
            if _status(new) != _status(old):
                member.accusations = _NOBODY
                member.status_at = origin.at
                member.heard_at = max(member.heard_at, origin.alive_at)
        # Accusations only count if they are about the current incarnation.
        is_accusable = new.state is NodeState.SUSPECT and _status(record) == _status(new)
        accused = self._accuse(member, accusations, origin) if is_accusable else []
        if new is old:
            return accused or None  # The record is unchanged, so at most the accusations are news.
        death_confirmed = [DeathConfirmed(new.id, at=origin.at, cause=origin.cause)] if is_dead else []
        return death_confirmed + self._transition(member, old, origin) + accused + _vitals_heard(old, new, origin)

    def refresh(self, member: Member, vitals: Vitals, origin: Origin) -> list[ClusterEvent] | None:
        """Apply the vitals that a member reports; return None if they are not new."""
        member.heard_at = max(member.heard_at, origin.published_at)
        if vitals.epoch <= member.record.vitals.epoch:
            return None
        return self.apply(attrs.evolve(member.record, vitals=vitals), origin)

    def complete(self, member: Member, record: MemberRecord, origin: Origin) -> list[ClusterEvent]:
        """Fill in tags and services that were known only by their digest."""
        old = member.record
        if record == old:
            return []
        member.record = record
        self._update_caches(record)
        if not (member.announced and record.is_present):
            return []
        return [NodeUpdated(node=member.record.info(), previous=old.info(), at=origin.at, cause=origin.cause)]

    def reap(self, origin: Origin, after: float) -> tuple[list[MemberRecord], list[ClusterEvent]]:
        """Forget nodes that failed or left more than ``after`` seconds ago; return their records and the events."""
        forgotten: list[MemberRecord] = []
        events: list[ClusterEvent] = []
        while self._gone:
            node_id, since = next(iter(self._gone.items()))
            # This must be the same sum as in ``next_reap``. With another rounding, the timer could be due for ever
            # without any effect.
            if since + after > origin.at:
                break
            member = self._members.pop(node_id)
            del self._ids[bisect_left(self._ids, node_id)]
            self._hashes.update(member.record, None)
            del self._gone[node_id]
            if member.record.state is NodeState.FAILED:
                self._n_failed -= 1
            self._drop_caches()
            forgotten.append(member.record)
            if member.announced:
                events.append(NodeReaped(node=member.record.info(), at=origin.at, cause=origin.cause))
        return forgotten, events

    def next_reap(self, after: float) -> float | None:
        """Return when :meth:`reap` is due."""
        return next(iter(self._gone.values())) + after if self._gone else None

    def _insert(self, member: Member, now: float) -> None:
        self._members[member.record.id] = member
        insort(self._ids, member.record.id)
        self._hashes.update(None, member.record)
        self._account(member.record, now)
        self._update_caches(member.record, is_new=True)

    def _replace(self, member: Member, new: MemberRecord, now: float) -> None:
        old = member.record
        member.record = new
        self._hashes.update(old, new)
        self._update_caches(new)
        if new.state is old.state or (new.is_present and old.is_present):
            # The node has neither gone, nor returned, nor changed between failed and left. So the counts stay.
            return
        self._gone.pop(old.id, None)
        if old.state is NodeState.FAILED:
            self._n_failed -= 1
        self._account(new, now)

    def _account(self, record: MemberRecord, now: float) -> None:
        """Update the list of gone nodes and the count of failed ones, for a node that is new or has a new state."""
        if not record.is_present:
            self._gone[record.id] = now
            if record.state is NodeState.FAILED:
                self._n_failed += 1
        self._peers = None

    def _accuse(self, member: Member, accusations: Iterable[Accusation], origin: Origin) -> list[ClusterEvent]:
        """Store the accusations that add evidence against a member, and return an event for each of them."""
        record = member.record
        events: list[ClusterEvent] = []
        for entry in accusations:
            known = member.accusations.get(entry.accuser)
            phi = quantize(entry.phi)
            refused = entry.refused
            if known is not None:
                # The accuser is known. Only a greater phi or a closed port is news.
                is_newly_refused = refused and not known.refused
                if phi <= known.phi and not is_newly_refused:
                    continue
                phi = max(phi, known.phi)
                refused = refused or known.refused
            elif entry.accuser == record.id or len(member.accusations) >= _MAX_KEPT_ACCUSERS:
                continue  # A node cannot accuse itself, and the number of accusers is limited.
            accusation = Accusation(entry.accuser, phi, refused)
            # The mapping is replaced and not changed, because members without accusations share ``_NOBODY``.
            member.accusations = {**member.accusations, accusation.accuser: accusation}
            events.append(
                Accused(
                    node_id=record.id,
                    boot_id=record.boot_id,
                    incarnation=record.incarnation,
                    accuser=accusation.accuser,
                    phi=accusation.phi,
                    refused=accusation.refused,
                    at=origin.at,
                    cause=origin.cause,
                )
            )
        return events

    # --- events

    def _transition(self, member: Member, old: MemberRecord | None, origin: Origin) -> list[ClusterEvent]:
        """Return the events for the change from ``old``, which is None for a new node, to the member's record."""
        new = member.record
        if not new.is_present:
            return self._departure(member, old, origin)
        node = member.record.info()
        is_suspect = new.state is NodeState.SUSPECT
        # A node that arrives as a suspect is first announced as alive, and then as suspected.
        arrival = attrs.evolve(node, state=NodeState.ALIVE) if is_suspect else node
        events = self._arrival(member, old, arrival, origin)
        if is_suspect and (old is None or _status(old) != _status(new)):
            phi = sum(entry.phi for entry in member.accusation_list())
            accusers = tuple(member.accusations)
            events.append(
                NodeSuspected(node=node, phi=phi, accusers=accusers, age=origin.age, at=origin.at, cause=origin.cause)
            )
        # ``NodeJoined`` and ``NodeReplaced`` already carry the new record, so they need no ``NodeUpdated``.
        if old is not None and old.boot_id == new.boot_id and _public(old) != _public(new) and not _has_join(events):
            events.append(NodeUpdated(node=node, previous=old.info(), at=origin.at, cause=origin.cause))
        return events

    def _arrival(self, member: Member, old: MemberRecord | None, node: NodeInfo, origin: Origin) -> list[ClusterEvent]:
        """Return the event for a present node that has joined, restarted or recovered, and mark it as announced.

        ``old`` is the previous record, and ``member.record`` is already the new record. The first matching row counts::

            the node was             and now                  event
            never announced          -                        NodeJoined
            alive or suspect         has a higher boot id     NodeReplaced
            left                     -                        NodeJoined
            failed                   has a higher boot id     NodeJoined
            failed                   -                        NodeRecovered
            suspect                  is alive                 NodeRecovered
        """
        at = origin.at
        cause = origin.cause
        if old is None or not member.announced:
            member.announced = True
            return [NodeJoined(node=node, at=at, cause=cause)]
        if old.is_present and node.boot_id > old.boot_id:
            return [NodeReplaced(node=node, previous=old.info(), at=at, cause=cause)]
        if old.state is NodeState.LEFT or node.boot_id > old.boot_id:
            return [NodeJoined(node=node, at=at, cause=cause)]
        if old.state is NodeState.FAILED or (old.state is NodeState.SUSPECT and member.record.state is NodeState.ALIVE):
            return [NodeRecovered(node=node, at=at, cause=cause)]
        return []

    def _departure(self, member: Member, old: MemberRecord | None, origin: Origin) -> list[ClusterEvent]:
        """Return the event for a gone node, unless the application has never seen the node.

        A failed node that turns out to have left still gets a ``NodeLeft``. A ``NodeFailed`` is only for a node that
        was present until now.
        """
        new = member.record
        if old is None or not member.announced:
            return []
        if new.state is NodeState.LEFT and old.state is not NodeState.LEFT:
            return [NodeLeft(node=new.info(), at=origin.at, cause=origin.cause)]
        if new.state is NodeState.FAILED and old.is_present:
            return [NodeFailed(node=new.info(), reason=origin.reason, at=origin.at, cause=origin.cause)]
        return []


def _status(record: MemberRecord) -> tuple[int, int, NodeState]:
    return record.boot_id, record.incarnation, record.state


def _public(record: MemberRecord) -> tuple[object, ...]:
    """Return the parts of a record whose change causes a :class:`NodeUpdated`."""
    return record.address, record.tags, record.services, record.vitals.public


def _vitals_heard(old: MemberRecord | None, new: MemberRecord, origin: Origin) -> list[ClusterEvent]:
    """Return a :class:`VitalsHeard` if the node's reported condition is new.

    A new node without coordinates needs no such event, because its :class:`NodeJoined` has everything else.
    """
    vitals = new.vitals
    # If the merge has kept the vitals of a known node, they are the same object as before.
    adds_nothing = (vitals.coordinates is None) if old is None else (vitals is old.vitals)
    if adds_nothing or vitals == NO_VITALS:
        return []
    heard = VitalsHeard(
        node_id=new.id, coordinates=vitals.coordinates, stall=vitals.stall, at=origin.at, cause=origin.cause
    )
    return [heard]


def _has_join(events: Sequence[ClusterEvent]) -> bool:
    return any(isinstance(event, NodeJoined) for event in events)
