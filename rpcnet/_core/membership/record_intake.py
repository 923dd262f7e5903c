"""Decides which received member records a node accepts, and which of them it passes on.

Records arrive in two ways: by *gossip*, piggybacked on datagrams, and in an *exchange*, in which two nodes compare
their tables over a stream. Accepting every record would let outdated ones revive dead nodes and kill live ones. Passing
on every record would overload a cluster in which hundreds of nodes start at once.

The ordinary path is :meth:`RecordIntake.receive`: gossip says that a node has joined, the record is merged into the
member table (the *roster*), and is queued for gossip in turn.

These terms are used below:

* A member is *present* if it is alive or suspect, and otherwise *gone*.
* An *arrival* is a record that would make a node present here: the node has joined, or has come back.
* A node is *new* for half a minute after it has joined. A cluster is *large* if more than ``MUCH_NEWS`` members are
  present. The same constant also says how many updates in the gossip queue count as much news.
* Every node regularly sends a *refresh*, a short sign of life. Each sign of life renews the node's *lease*, which lasts
  for three refresh intervals.
* A record's *vitals* are what a node reports about its own condition, such as the *stalls* of its event loop.
* Tags and services that are too large for gossip are replaced by their *digest*.

What is accepted:

* A departure is accepted as it arrives, because the departing node itself has published it.
* Another node's *verdict*, that a member has failed, is accepted once the member has had the time to refute it
  (``held_verdicts.py``). Until then, the member is a suspect.
* What an exchange reports about suspect or failed members may be outdated. It becomes a suspicion without accusers,
  which every node that hears of it checks by a probe (memberlist's rule).
* News that an unlisted node is alive is accepted while the news is fresh. Otherwise the record is *verified*, by
  pinging that node (``unverified_records.py``).
* A record of an unknown suspect is verified however fresh it is. For example, A is away while B fails and is forgotten.
  A then returns with B still in its table, gets no answer from B, and accuses B.
* A new node that would have to verify too many gossiped records drops them, and relies on its next exchange.

What is passed on:

* News is passed on with the age at which it arrived. Records from an exchange are passed on as fresh, because the node
  that lists them vouches for them, unless their lease has expired.
* When there is much news, the less important news is not passed on (``_can_skip``).
"""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from rpcnet.config import GossipConfig
from rpcnet.events import NodeState

from .effects import Effect, Emit
from .exchanges import MAX_AGE, ReceivedRecord, decode_bodies
from .gossip import MUCH_NEWS, GossipQueue, RefreshQueue, dissemination_time
from .held_verdicts import HeldVerdicts
from .members import MemberRecord, Vitals, is_news, supersedes
from .message_codec import encode_refresh, encode_update
from .messages import Accusation, MessageError, Refresh
from .metadata import Fetch, MetadataStore
from .own_record import OwnRecord
from .roster import Member, Origin, Origins, Roster
from .sync_schedule import SyncSchedule
from .unverified_records import UnverifiedRecords

_LEASE = 3.0  # In refresh intervals.
_FRESH_LOSS = 0.3  # The loss rate that is assumed when judging whether gossip is fresh.
_MAX_CHECKS_IF_NEW = 4  # A new node verifies no further gossiped record while this many records wait to be verified.


class RecordIntake:
    """Processes received records of other nodes.

    Args:
        roster: the member table.
        queue: the news that waits to be gossiped.
        refreshes: the refreshes that wait to be passed on.
        store: fetches and keeps the tags and services of which records only have the digest.
        checks: the records that wait to be verified.
        own: this node's own record. It handles what other nodes say about this node.
        origins: creates the ``Origin`` of a change, which has the current time (``at``) and the age of the news.
        config: the settings of gossip.
        syncs: the schedule of exchanges. It is told about signs that gossip has missed something, and about nodes
            that have joined, recovered, restarted or failed. Much of such *turnover* makes the next exchange come
            sooner.
    """

    def __init__(
        self,
        *,
        roster: Roster,
        queue: GossipQueue,
        refreshes: RefreshQueue,
        store: MetadataStore,
        checks: UnverifiedRecords,
        own: OwnRecord,
        origins: Origins,
        config: GossipConfig,
        syncs: SyncSchedule,
    ) -> None:
        self._roster = roster
        self._queue = queue
        self._refreshes = refreshes
        self._store = store
        self._checks = checks
        self.verdicts = HeldVerdicts(roster, config)
        """The verdicts of other nodes that wait for a refutation."""
        self._own = own
        self._origins = origins
        self._config = config
        self._syncs = syncs

    @property
    def lease(self) -> float:
        """Seconds for which a refresh counts: three refresh intervals."""
        return _LEASE * self._own.refresh_interval

    def receive_report(
        self,
        record: MemberRecord,
        origin: Origin,
        accusations: Sequence[Accusation],
        *,
        encoded: bytes = b"",
        is_quiet: bool = False,
    ) -> list[Effect]:
        """Like :meth:`receive`, for a record from another node, whose verdict may be outdated."""
        if record.state is not NodeState.FAILED or not self.verdicts.is_early(record, origin.at):
            return self.receive(record, origin, accusations, encoded=encoded, is_quiet=is_quiet)
        effects = self.receive(attrs.evolve(record, state=NodeState.SUSPECT), origin, (), is_quiet=is_quiet)
        self.verdicts.hold(record.id, origin.at)
        return effects

    # A record that may be about a node that is long gone must be verified first. But when hundreds of nodes start at
    # once on a busy machine, most news arrives late. So a new node verifies only a few gossiped records, and none in a
    # large cluster. It drops the others, and lets its next exchange come sooner.
    #
    # A record that needs no verification is merged, and the news is passed on. The received bytes are reused for that,
    # unless the merge has changed the record, or accusations must be added.
    def receive(
        self,
        record: MemberRecord,
        origin: Origin,
        accusations: Sequence[Accusation],
        *,
        encoded: bytes = b"",
        is_quiet: bool = False,
    ) -> list[Effect]:
        """Process a record of any node; news is passed on, unless ``is_quiet``.

        ``encoded`` has the bytes of the record's update if the record arrived by gossip, and is otherwise empty. So it
        also serves as the test for "arrived by gossip".
        """
        if record.id == self._roster.local.id:
            return self._own.receive(record, origin.at)
        member = self._roster.get(record.id)
        is_arrival = record.is_present and (member is None or not member.record.is_present)
        # Even a fresh suspicion may be about a node that is long gone; the module's docstring has an example.
        is_unknown_suspect = member is None and record.state is NodeState.SUSPECT
        is_old_arrival = is_arrival and origin.age and origin.age > self._fresh_age  # An age of 0.0 is always fresh.
        if is_unknown_suspect or is_old_arrival:
            is_crowded = self._roster.n_present > MUCH_NEWS or len(self._checks) >= _MAX_CHECKS_IF_NEW
            is_dropped = encoded and is_crowded and self._syncs.is_new(origin.at)
            if is_dropped:
                self._syncs.count_turnover(origin.at)
            else:
                self._checks.add(record, origin.at)
            return []

        # Merge the record. `apply` returns None if it has nothing new. The values from before show what has changed.
        old_n_failed = self._roster.n_failed
        old = None if member is None else member.record
        old_digest = b"" if old is None else old.digest
        old_boot = 0 if old is None else old.boot_id
        events = self._roster.apply(self._with_metadata(record, member), origin, accusations)
        if events is None:
            return []

        # The next exchange comes sooner after the return of a failed node, or many arrivals, restarts and failures.
        if self._roster.n_failed < old_n_failed:
            self._syncs.recovered(origin.at)
        if not is_quiet and (is_arrival or record.boot_id > old_boot or self._roster.n_failed > old_n_failed):
            self._syncs.count_turnover(origin.at)
        if old is None and self._roster.n_present == MUCH_NEWS + 1 and self._syncs.is_new(origin.at):
            # The cluster has just become large, so this new node stops gossiping arrivals, even the queued ones.
            self._queue.drop_arrivals(more_than=0)
        member = self._roster[record.id]
        self._store.update(record.id, old_digest, member.record.digest, origin.at)

        is_withheld = is_quiet or self._can_skip(
            record, old, origin.at, is_gossiped_arrival=is_arrival and bool(encoded)
        )
        if not is_withheld:
            is_as_received = encoded and member.record is record and not member.accusations
            update = encoded if is_as_received else encode_update(member.record, member.accusation_list())
            is_death = not member.record.is_present
            self._queue.put(record.id, update, origin.published_at, is_death=is_death, is_arrival=is_arrival)
        return [Emit(event) for event in events]

    def _can_skip(
        self, record: MemberRecord, old: MemberRecord | None, now: float, *, is_gossiped_arrival: bool
    ) -> bool:
        """Return whether news need not be passed on, because there is so much of it.

        News is *minor* if it only reports a stall or coordinates.

        * A new node in a large cluster skips minor news and gossiped arrivals. Otherwise, when hundreds of nodes start
          at once, each would repeat the news of all, although they compare their tables anyway.
        * Any other node skips minor news while much news waits in its queue.
        """
        if self._roster.n_present > MUCH_NEWS and self._syncs.is_new(now):
            return is_gossiped_arrival or self._is_minor(record, old)
        return len(self._queue) > MUCH_NEWS and self._is_minor(record, old)

    def _is_minor(self, record: MemberRecord, old: MemberRecord | None) -> bool:
        """Return whether all that is new in a record is a stall or coordinates.

        ``is_news`` covers the state, the tags and the services. Among the vitals, only a *halt* is important: the node
        has stopped writing because of a partition, or has resumed. ``is_following`` is part of the halt: it says that
        the node has only halted because other nodes have.
        """
        if old is None or record.state is not NodeState.ALIVE or is_news(record, old):
            return False
        new = record.vitals
        known = old.vitals
        return (new.is_halted, new.is_following) == (known.is_halted, known.is_following)

    @property
    def _fresh_age(self) -> float:
        """Maximum age of fresh gossip: twice the time in which it spreads."""
        config = self._config
        return 2.0 * dissemination_time(
            config.gossip_interval, config.gossip_fanout, self._roster.n_present, _FRESH_LOSS
        )

    def _with_metadata(self, record: MemberRecord, member: Member | None) -> MemberRecord:
        """Fill in the tags and services of a record that only has their digest, because they are too large for gossip.

        Until they have been fetched (``metadata.py``), the previous tags and services are kept.
        """
        if not record.digest:
            return record
        body = self._store.body(record.digest)
        if body is not None:
            return attrs.evolve(record, tags=body.tags, services=body.services)
        if member is not None:
            return attrs.evolve(record, tags=member.record.tags, services=member.record.services)
        return record

    def receive_refresh(self, refresh: Refresh, now: float) -> list[Effect]:
        """Apply a refresh of a present member, and pass it on if it is new."""
        member = self._roster.by_key(refresh.key)
        # A refresh has only the lowest 16 bits of the boot id, the number that changes with each restart of its node.
        if member is None or member.record.boot_id & 0xFFFF != refresh.boot or not member.record.is_present:
            return []
        # The member is alive, so try again to fetch its large tags and services, if that has been given up.
        self._store.want(member.record.digest, now)
        origin = self._origins(now, refresh.age)
        halt = (refresh.is_halted, refresh.is_following)
        vitals = Vitals(refresh.epoch, refresh.stall, refresh.coordinates, *halt)
        events = self._roster.refresh(member, vitals, origin)
        if events is None:
            return []
        self._refreshes.put(member.record.id, encode_refresh(member.record), origin.published_at)
        return [Emit(event) for event in events]

    def receive_exchange(self, heard: Sequence[ReceivedRecord], now: float, *, is_spread: bool = False) -> list[Effect]:
        """Process the records received in an exchange.

        The node that lists a record vouches for it; only records with an expired lease are verified. If ``is_spread``,
        the sender has already gossiped about the nodes that are unknown here, so their records are not passed on.
        """
        was_alone = not self._roster.peers()
        effects: list[Effect] = []
        has_gap = False  # Whether the exchange brought news that gossip should have brought.
        # Gone nodes are kept for `dead_reap_after`, but an exchange cannot express an age above `MAX_AGE`.
        kept_for = min(self._config.dead_reap_after, MAX_AGE)
        long_gone_after = kept_for / 2
        lease = self.lease
        for item in heard:
            # Skip the records that cannot change anything here. Decoding is cached, so a record that was received
            # before is often the very object that the roster has.
            member = self._roster.get(item.record.id)
            if member is not None and member.record is item.record:
                continue
            record = item.record if member is None else _as_reported(item.record, member)
            is_present_here = member is not None and member.record.is_present
            if member is not None and is_present_here and not supersedes(record, member.record):
                continue
            is_gone_for_both = not record.is_present and not is_present_here
            if is_gone_for_both and item.age >= long_gone_after and member is None:
                # The node has long been gone, and is not in this roster. Adding it would undo the forgetting here, only
                # because the sender has not forgotten it yet.
                continue
            # Merge the record, and decide whether to gossip it. Within its lease, a record counts as fresh news, with
            # the age 0. `heard_at` still has the true time of the member's last sign of life.
            age = 0.0 if item.age <= lease else item.age
            origin = self._origins(now, age, heard_at=now - item.age)
            is_newer = is_news(record, None if member is None else member.record)
            # A node that was alone passes nothing on, because all other nodes know these records already. Nor is it
            # worth gossiping a node that is gone for both sides, or a record in which only the vitals are newer.
            is_quiet = was_alone or is_gone_for_both or not is_newer or (is_spread and member is None)
            record_effects = self.receive_report(record, origin, (), is_quiet=is_quiet)
            has_gap = has_gap or bool(record_effects and is_newer)
            effects += record_effects
        if was_alone and self._roster.peers():
            self._own.publish(now)  # This node has just joined, so it announces itself by gossip.
        if has_gap:
            self._syncs.hasten(now)
        return effects

    def fetched(self, fetch: Fetch, reply: bytes | None, now: float) -> list[Effect]:
        """Process a node's answer to a request for large tags and services; ``reply`` is None if it did not answer.

        Raises:
            MessageError: the answer is malformed; it counts as no answer.
        """
        if reply is None:
            self._store.failed(fetch, now)
            return []
        try:
            bodies = decode_bodies(reply, fetch.digests)
        except MessageError:
            self._store.failed(fetch, now)
            raise
        origin = self._origins(now)
        effects = list[Effect]()
        for node_id in self._store.answered(fetch, bodies, now):
            member = self._roster[node_id]  # always found: the store drops a node when the roster forgets it
            events = self._roster.complete(member, self._with_metadata(member.record, member), origin)
            effects += [Emit(event) for event in events]
        return effects


def _as_reported(record: MemberRecord, member: Member) -> MemberRecord:
    """Return a record from an exchange as this node should merge it: a reported failure may become a mere suspicion.

    The other node's table may be outdated. For example, it lists a member as failed because a partition has separated
    the two, while this node can reach that member. As a suspect, the member gets the chance to refute the report.

    The failure counts as a verdict if the member is already accused here in the same incarnation, and has not refuted
    that. A suspicion without accusers does not count: it may stem from the same outdated record, received a moment ago
    from another node beyond the partition.
    """
    if record.state is not NodeState.FAILED or not member.record.is_present:
        return record
    ours = member.record
    is_same_incarnation = (record.boot_id, record.incarnation) == (ours.boot_id, ours.incarnation)
    if ours.state is NodeState.SUSPECT and member.accusations and is_same_incarnation:
        return record
    return attrs.evolve(record, state=NodeState.SUSPECT)
