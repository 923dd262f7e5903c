"""This node's own record, how it refutes false news about itself, and which of two nodes with one name keeps it.

Other nodes gossip about this node, and may be wrong: they may suspect it, or remember an earlier process of the same
name. The node *refutes* such news by *outbidding* it: it publishes its record with a higher number than the news has.
A record has four such numbers (``members.py``)::

    boot id         rises with each start of the process, and when one of the other numbers is exhausted
    incarnation     rises with each refutation
    meta version    rises with each change of tags or services
    epoch           rises with each report of the *vitals*, such as stalls of the event loop

A change is published in one of two ways. *News* starts rounds of gossip. A *refresh* is a short report of the vitals,
which causes no datagram: it is only piggybacked on the failure detector's pings and their answers.

The rules of this file:

* Only a node itself raises its four numbers. It outbids news about itself that differs from its own record: suspect,
  failed, or a higher number.
* If a new incarnation cannot outbid the news (the news has a higher boot id, or no incarnation is left), the node
  raises its boot id. It does so at most once a second, so that two processes with one name do not cause a storm. Within
  that second, further news that needs a new boot id is not refuted.
* Every change is news, except for network coordinates and for most stalls: gossip about the stalls of all nodes would
  keep an overloaded machine busy.
* Regular refreshes report that the node is still alive. One in 32 is sent as news instead, so that every node can
  measure how long news takes to spread, even in a quiet cluster.

Ids are derived from names, so two nodes with one name have the same id:

* Either node notices when news about its own id contains another address, and sends a *claim* to the name there. Only
  a live node answers, so records from a node's previous start do no harm.
* The node that started earlier keeps the name; if both started in the same millisecond, the one with the lower address
  does. A claim contains the time of its sender's start, because the two may have outbid each other's boot ids since.
* The loser answers with its own claim, so that the winner learns of the conflict too, and then sends nothing more. The
  loser does not even announce its departure, because that would be taken for the winner's departure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import attrs

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.config import GossipConfig
from rpcnet.events import DEGRADED_STALL, NameConflictDetected, NodeLeft, NodeState, NodeUpdated

from .datagram_builder import DatagramBuilder
from .effects import Effect, Emit
from .gossip import MUCH_NEWS, GossipQueue, RefreshQueue
from .members import (
    FIRST_EPOCH,
    MAX_BOOT_ID,
    MAX_EPOCH,
    MAX_INCARNATION,
    MemberRecord,
    Vitals,
    check_metadata,
    encode_metadata,
    rank,
)
from .message_codec import encode_refresh, encode_update
from .messages import Claim, Status
from .metadata import MetadataStore
from .roster import Origins, Roster
from .stalls import stall_class

if TYPE_CHECKING:
    import random

    from rpcnet._core.signals import OwnVitals

# For each address, a node sends at most one claim per second, and eight in total. The same limits hold for the events
# that report the conflict to the application.
_INTERVAL = 1.0
_MAX_CLAIMS = 8
_MAX_ADDRESSES = 16


class Claims:
    """Limits the claims and reports about other nodes that may have this node's name, and decides who keeps it.

    Args:
        started: the boot id with which this node started.
    """

    def __init__(self, started: int) -> None:
        self.started = started
        """The boot id with which this node started."""
        self._asked: BoundedDict[str, tuple[int, float]] = BoundedDict(_MAX_ADDRESSES)
        self._reported: BoundedDict[str, tuple[int, float]] = BoundedDict(_MAX_ADDRESSES)

    def may_ask(self, address: str, now: float) -> bool:
        """Return whether to send a claim to an address; if so, count it."""
        return _count_if_allowed(self._asked, address, now)

    def may_report(self, address: str, now: float) -> bool:
        """Return whether to report a conflict with an address; if so, count it."""
        return _count_if_allowed(self._reported, address, now)

    def is_lost_to(self, claim: Claim, address: str) -> bool:
        """Return whether the sender of a claim keeps the name it shares with this node at ``address``."""
        # The earlier start wins, and the lower address breaks a tie.
        return (claim.started, claim.address) < (self.started, address)


def _count_if_allowed(table: BoundedDict[str, tuple[int, float]], address: str, now: float) -> bool:
    """Return whether the rate limit allows one more message about an address; if so, count it.

    ``table`` has, for each address, the number of messages so far and the time of the last one.
    """
    count, at = table.get(address, (0, -_INTERVAL))
    may = count < _MAX_CLAIMS and now >= at + _INTERVAL
    table.renew(address, (count + 1, now) if may else (count, at))
    return may


_REBOOT_INTERVAL = 1.0
"""The least seconds between two times that the node raises its boot id to outbid news."""
_JITTER = 0.2
"""The share by which the pause between two refreshes is randomly longer or shorter."""
_REFRESHES_PER_NEWS = 32
"""On average, one in this many refreshes is sent as news."""


class OwnRecord:
    """This node's own record, which is kept in the member table (``roster``).

    Args:
        roster: the member table. ``roster.local`` is this node's record.
        queue: the news that waits to be gossiped.
        refreshes: the refreshes that wait to be piggybacked.
        store: keeps tags and services that are too large for gossip, so that other nodes can fetch them.
        builder: turns a message into the effect that sends it.
        origins: numbers the causes of changes, for the ``cause`` of the events.
        started: the boot id with which this process started.
    """

    def __init__(
        self,
        *,
        roster: Roster,
        queue: GossipQueue,
        refreshes: RefreshQueue,
        store: MetadataStore,
        builder: DatagramBuilder,
        origins: Origins,
        config: GossipConfig,
        rng: random.Random,
        started: int,
        now: float,
    ) -> None:
        self._roster = roster
        self._queue = queue
        self._refreshes = refreshes
        self._store = store
        self._builder = builder
        self._origins = origins
        self._config = config
        self._rng = rng
        self._claims = Claims(started)
        self._may_raise_boot_id_at = now
        """The earliest time at which the node may raise its boot id again to outbid news."""
        self.has_lost_name = False
        """Whether another node keeps this node's name; this node then sends nothing more."""
        self._set(self._with_digest(roster.local), now)
        self._started_at = now
        self._first_refresh_share = rng.random()
        """The part of the refresh interval after which the first refresh is due; 0 once it has been sent."""
        self.refresh_at = now + self._first_refresh_share * self.refresh_interval
        """When the next refresh is due; the first time is random, so that nodes started together get out of step."""

    @property
    def refresh_interval(self) -> float:
        """Seconds between refreshes of each node: longer in large clusters, to limit their total number per second."""
        return max(self._config.refresh_interval, self._config.refresh_per_member * self._roster.n_present)

    # --- changes

    def update(self, now: float, *, tags: Mapping[str, str] | None, services: Sequence[str] | None) -> list[Effect]:
        """Change this node's published tags or services; None leaves them unchanged.

        Raises:
            ConfigError: the new values are invalid or too large; nothing changed.
        """
        old = self._roster.local
        new = attrs.evolve(
            old,
            tags=old.tags if tags is None else tags,
            services=old.services if services is None else tuple(sorted(services)),
        )
        check_metadata(new.name, new.tags, new.services, self._config.max_metadata_bytes)
        if new == old:
            return []
        self._set(_with_new_metadata(self._with_digest(new), old.meta_version), now)
        return [self._updated(old, now)]

    def set_vitals(self, vitals: OwnVitals, now: float) -> list[Effect]:
        """Update this node's vitals. The stall is rounded to a *class*, and a change of that class is published."""
        old = self._roster.local.vitals
        new = attrs.evolve(old, stall=stall_class(vitals.stall), coordinates=vitals.coordinates)
        return self._set_vitals(new, now)

    def set_halted(self, now: float, *, is_halted: bool, is_following: bool) -> list[Effect]:
        """Publish whether this node's side of a partition is halted; a change is news.

        ``is_following`` says that this node is only halted because other nodes are.
        """
        return self._set_vitals(
            attrs.evolve(self._roster.local.vitals, is_halted=is_halted, is_following=is_following), now
        )

    def _set_vitals(self, vitals: Vitals, now: float) -> list[Effect]:
        """Store new vitals, and publish them as soon as the change requires.

        * Coordinates go out with the next answer or refresh.
        * A *minor* change is a new stall class that other nodes need not learn soon (:meth:`_is_minor`). It is queued
          as a refresh, or waits for the next regular refresh.
        * Any other change is news.
        """
        old = self._roster.local
        is_same_but_for_coordinates = attrs.evolve(old.vitals, coordinates=vitals.coordinates) == vitals
        if is_same_but_for_coordinates:
            self._roster.set_local(attrs.evolve(old, vitals=vitals))
            return []
        local = _with_new_epoch(attrs.evolve(old, vitals=vitals))
        # The boot id changes if the epochs are exhausted. A refresh cannot carry a new boot id, so that is always news.
        if local.boot_id == old.boot_id and self._is_minor(old.vitals, vitals):
            self._roster.set_local(local)
            # One pause of a shared machine causes a report from each member. With more members than `MUCH_NEWS`, the
            # length of a long queue, these reports would fill the probes of all nodes for minutes. So a large cluster
            # only gets an extra refresh if this node is or was *degraded*, which means that callers avoid it.
            is_small_cluster = self._roster.n_present <= MUCH_NEWS
            if is_small_cluster or max(old.vitals.stall, vitals.stall) >= DEGRADED_STALL:
                self._refreshes.put(local.id, encode_refresh(local), now)
        else:
            self._set(local, now)
        return [self._updated(old, now)]

    def _is_minor(self, old: Vitals, new: Vitals) -> bool:
        """Return whether only the stall class has changed, and other nodes need not learn that soon.

        Other nodes must learn it soon if the stall has grown and is at least ``DEGRADED_STALL``, because callers then
        avoid this node. Even that can wait while much other news is queued.
        """
        has_shrunk_or_is_short = new.stall < max(old.stall, DEGRADED_STALL)
        can_wait = has_shrunk_or_is_short or len(self._queue) > MUCH_NEWS
        return can_wait and attrs.evolve(new, stall=old.stall, coordinates=old.coordinates) == old

    def leave(self, now: float) -> Effect:
        self._set(attrs.evolve(self._roster.local, state=NodeState.LEFT), now)
        return Emit(NodeLeft(node=self._roster.local.info(), at=now, cause=self._origins(now).cause))

    def on_timer(self, now: float) -> None:
        """Send the refresh that is due; the first one is postponed if the cluster has grown."""
        # The interval grows as the node learns of more members, so the time of the first refresh is computed again.
        # Once that refresh has been sent, the result is the node's start, which never postpones a later refresh.
        self.refresh_at = self._started_at + self._first_refresh_share * self.refresh_interval
        if now >= self.refresh_at:
            self.refresh(now)  # This also sets `refresh_at` to the time of the next refresh.

    def refresh(self, now: float) -> None:
        """Publish that this node is alive, with its vitals."""
        self.refresh_at = now + self._refresh_pause()
        self._first_refresh_share = 0.0
        old = self._roster.local
        if old.state is not NodeState.ALIVE:
            return
        local = _with_new_epoch(old)
        self._roster.set_local(local)
        # Send some refreshes as news. A new boot id, which follows the last epoch, can only be sent as news.
        if self._rng.random() * _REFRESHES_PER_NEWS < 1 or local.boot_id != old.boot_id:
            self.publish(now)
        else:
            self._refreshes.put(local.id, encode_refresh(local), now)

    def publish(self, now: float) -> None:
        """Queue this node's record as news."""
        self._queue.put(self._roster.local.id, encode_update(self._roster.local), now)

    # --- refutation

    def refute(self, claimed: Status, now: float) -> None:
        """Outbid news about this node that differs from its own record."""
        local = self._roster.local
        ours = (local.boot_id, local.incarnation)
        theirs = (claimed.boot_id, claimed.incarnation)
        if theirs < ours:
            return  # The node's own record already outbids the news.
        # With equal numbers, the state of the higher rank wins: for example, "suspect" wins against "alive".
        if theirs == ours and rank(claimed.state) <= rank(local.state):
            # The node's own state wins or is the same, but the news may still have a higher meta version.
            if claimed.meta_version > local.meta_version:
                self._set(_with_new_metadata(local, claimed.meta_version), now)
            return
        # The news would win. Raise the incarnation if that is enough, and otherwise the boot id.
        if claimed.boot_id == local.boot_id and claimed.incarnation < MAX_INCARNATION:
            self._set(attrs.evolve(local, incarnation=claimed.incarnation + 1), now)
        elif claimed.boot_id < MAX_BOOT_ID and now >= self._may_raise_boot_id_at:
            self._may_raise_boot_id_at = now + _REBOOT_INTERVAL
            self._set(attrs.evolve(local, boot_id=claimed.boot_id + 1, incarnation=0), now)

    def receive(self, record: MemberRecord, now: float) -> list[Effect]:
        """Process news about this node; if it may be about another node of the same name, send a claim there."""
        local = self._roster.local
        # A record with this node's id at another address may belong to a second live node with the same name.
        is_rival = record.address != local.address and record.is_present
        if record.boot_id == local.boot_id and record.vitals.epoch > local.vitals.epoch:
            # Continue from the higher epoch, or other nodes would ignore this node's next reports.
            self._roster.set_local(attrs.evolve(local, vitals=attrs.evolve(local.vitals, epoch=record.vitals.epoch)))
        self.refute(Status.of(record), now)
        if not is_rival or not self._claims.may_ask(record.address, now):
            return []
        return [self._claim_at(record.address, now)]

    def handle_claim(self, claim: Claim, now: float) -> list[Effect]:
        """Decide which of two nodes with the same name keeps it."""
        local = self._roster.local
        if claim.address == local.address or local.state is NodeState.LEFT or self.has_lost_name:
            return []
        self.has_lost_name = self._claims.is_lost_to(claim, local.address)
        conflict = NameConflictDetected(
            node=local.info(),
            address=claim.address,
            is_lost=self.has_lost_name,
            at=now,
            cause=self._origins(now).cause,
        )
        if self.has_lost_name:
            return [Emit(conflict), self._claim_at(claim.address, now)]

        # This node keeps the name, so its record must win against the record of the other node.
        self.refute(claim.status, now)
        if claim.status.boot_id == self._roster.local.boot_id and now >= self._may_raise_boot_id_at:
            # Even after `refute`, both records have the same id and boot id, so other nodes could not tell them apart.
            self._may_raise_boot_id_at = now + _REBOOT_INTERVAL
            self._set(_with_new_boot(self._roster.local), now)
        effects: list[Effect] = []
        if self._claims.may_report(claim.address, now):
            effects.append(Emit(conflict))
        if self._claims.may_ask(claim.address, now):
            effects.append(self._claim_at(claim.address, now))
        return effects

    def _claim_at(self, address: str, now: float) -> Effect:
        local = self._roster.local
        claim = Claim(local.id, Status.of(local), self._claims.started, local.address)
        return self._builder.send(address, claim, now)

    # --- helpers

    def _set(self, record: MemberRecord, now: float) -> None:
        """Store this node's record, and queue it as news. ``roster.set_local`` alone publishes nothing."""
        self._roster.set_local(record)
        self.publish(now)

    def _updated(self, old: MemberRecord, now: float) -> Effect:
        node = self._roster.local.info()
        cause = self._origins(now).cause
        return Emit(NodeUpdated(node=node, previous=old.info(), at=now, cause=cause))

    def _with_digest(self, record: MemberRecord) -> MemberRecord:
        """Return the record with the digest that stands for its tags and services, if they are too large for gossip."""
        digest = self._store.set_own(encode_metadata(record.tags, record.services))
        return record if digest == record.digest else attrs.evolve(record, digest=digest)

    def _refresh_pause(self) -> float:
        return self.refresh_interval * self._rng.uniform(1 - _JITTER, 1 + _JITTER)


def _with_new_metadata(record: MemberRecord, outbid: int) -> MemberRecord:
    """Return the record with a meta version above ``outbid``."""
    if outbid < MAX_INCARNATION:  # This is also the largest meta version.
        return attrs.evolve(record, meta_version=outbid + 1)
    return _with_new_boot(attrs.evolve(record, meta_version=outbid))


def _with_new_epoch(record: MemberRecord) -> MemberRecord:
    if record.vitals.epoch < MAX_EPOCH:
        return attrs.evolve(record, vitals=attrs.evolve(record.vitals, epoch=record.vitals.epoch + 1))
    return _with_new_boot(record)


def _with_new_boot(record: MemberRecord) -> MemberRecord:
    """Return the record with the next boot id; unchanged if there is no higher boot id.

    This is used when a 32-bit number of the record is exhausted, and to differ from another node of the same name.
    """
    if record.boot_id == MAX_BOOT_ID:
        return record
    vitals = attrs.evolve(record.vitals, epoch=FIRST_EPOCH)
    return attrs.evolve(record, boot_id=record.boot_id + 1, incarnation=0, meta_version=0, vitals=vitals)
