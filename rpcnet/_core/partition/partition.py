"""Partition detection: whether the cluster has split, into which parts, and whether this side may continue.

:class:`PartitionMachine` receives the events of membership, and does no I/O. It has two results: events that report a
partition, and the flag ``writable``, which says that this node's side may continue. A node that is not writable is
*halted*. The docstring of this package follows five nodes through a partition. The words used here:

* The *voters* are the nodes whose majority, or whatever the strategy requires, is a *quorum*.
* A voter is *lost* while it is failed, or suspect for longer than a refutation takes (``voters.py``).
* A verdict that would cost the quorum counts as a suspicion until a refutation could have arrived. When a partition
  heals, the returning side brings verdicts on nodes that this side has reached all along (``_defer_verdict``).
* A *stable point* comes when the members have not changed for ``stable_after`` seconds. Conclusions wait for it,
  because the failures of one partition are noticed one by one. Joins, failures, recoveries and departures postpone it,
  by a minute at most.
* A node is *new* at first, and *sure* of its own count once it has been writable for a while. A node that is not sure
  *follows* halted members: it halts too, because they may remember voters that it does not (``halt_follower.py``).
* A node is *outdated* once it has met a member with much newer voters. Its own voters then give it no quorum.

The ordinary path, for ``a b c`` cut off from ``d e``:

1. :meth:`PartitionMachine.handle` gets the suspicions of the nodes beyond the cut. When these are not refuted, the
   voters are lost. d and e have lost their quorum, and halt immediately.
2. If enough voters (``least_lost`` and ``lost_share``) are lost within a short time, the loss is *large*, and
   ``PartitionSuspected`` is emitted once (``_conclude``). If the voters return, that suspicion ends without an event.
3. At the next stable point (``_settle``), it is a partition if the loss is still large, or if it costs this side its
   quorum. ``PartitionDetected`` is emitted. Any other loss is a few nodes that died.
4. If the partition has changed by a later stable point, it is reported again. It has healed when every voter has
   returned or left, or when so few are missing at a stable point that it would not be a partition.

Who votes:

* With ``KeepMajority`` and ``KeepOldest``, a writable node takes the members as its new voters whenever they change.
  Each such set of voters is a *generation*. The old generation stays for some seconds, during which the node needs a
  quorum of both (``renewal.py``). Otherwise the voters are the members of the last stable point without a partition.
* Departures, restarts and confirmed deaths are not losses: if a host reports that the process is gone, the network is
  not cut. So only nodes with silent hosts can cost a quorum, and only while these hosts are silent.
* Membership eventually forgets (*reaps*) a failed node. A halted side keeps counting such a voter, unless a member that
  may continue is present. Otherwise the side would become writable by waiting.

A node is halted for any of four reasons:

* Too many voters are lost. If they are then declared failed, the node is *held back*: it becomes writable only at a
  stable point, or when all voters are back. Otherwise a node that moves between two sides would make both writable in
  turns.
* Its failure detector reports that the node itself is cut off (*isolated*). The detector then accuses nobody, so the
  count of lost voters means nothing. This halt outlasts the isolation, until all members have answered
  (``roll_call.py``), or else until the detector has had the time to give up the silent ones.
* It follows halted members. ``StaticQuorum`` does not need this, because its number decides.
* With ``StaticQuorum`` and ``LeaseQuorum``: it has no valid *proof* that a quorum has answered recently
  (``prover.py``).

With ``LeaseQuorum``, any failed voter makes a partition, and a *lease* from an outside system decides which side
continues. A new node that follows others requests the lease itself, and obeys the answer.

The outcome for N members of which k are lost, with ``KeepMajority``:

| N   | k         | suspected | detected as                                    | writable                   |
| --- | --------- | --------- | ---------------------------------------------- | -------------------------- |
| 2   | 1         | no        | with the lowest id: nothing; without: ISOLATED | with the lowest id         |
| 3   | 1         | no        | nothing                                        | yes                        |
| 3   | 2         | yes       | ISOLATED                                       | no                         |
| 4   | 2         | yes       | MAJORITY with the lowest id, else MINORITY     | with the lowest id         |
| 5   | 1         | no        | nothing                                        | yes                        |
| 5   | 2         | yes       | MAJORITY                                       | yes                        |
| 5   | 3         | yes       | MINORITY                                       | no                         |
| 100 | below 20  | no        | nothing                                        | yes                        |
| 100 | 20 to 49  | yes       | MAJORITY                                       | yes                        |

This is not consensus: ``docs/reference/failures.md`` lists the histories in which two sides both find a quorum.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import attrs
import msgspec

from rpcnet._core.signals import DeathConfirmed, IsolationEnded, ProbesSlowed
from rpcnet._core.timers import earlier
from rpcnet.config import DetectorConfig, GossipConfig, PartitionConfig
from rpcnet.events import (
    ClusterEvent,
    NodeEvent,
    NodeFailed,
    NodeInfo,
    NodeJoined,
    NodeReaped,
    NodeState,
    NodeSuspected,
    NodeUpdated,
    PartitionDetected,
    PartitionHealed,
    PartitionStatus,
    PartitionSuspected,
    SelfIsolated,
)
from rpcnet.quorum import KeepMajority, KeepOldest, LeaseQuorum, StaticQuorum
from rpcnet.selectors import Selector

from .generations import Generations
from .halt_follower import HaltFollower, Trust
from .lease_prover import LeaseProver
from .prover import Proof, Prover
from .renewal import Renewal
from .roll_call import RollCall
from .sides import Side, decide
from .standings import AskStanding, Standing
from .voters import Voters

_LAN_PAUSE = 5.0  # The ``pause_tolerance`` for which ``_detection_time`` is made. Other values scale that time.
_LEAST_STABLE = 5.0
_LATE = 1.0  # A stable point whose timer fires later than this shows that the node was paused.
_MINUTE = 60.0
_UNREACHED = 1e-4  # Gossip counts as spread when it has reached all but this share of the voters.
_ROUNDING = 1e-9  # Keeps rounding errors from deciding a comparison of floats.
_MOST_NAMES = 20  # How many missing voters the log and `rpcnet members` name.
_LAST_RESORT = "If the network is whole and no node becomes writable, stop all nodes, and only then start them again"
_SUSPICIONS_OF_ISOLATED = 5.0
"""An isolated node stays halted for at least this many durations of a suspicion, unless all members answer it. Its
detector declares the other nodes failed after four."""


def stable_time(config: PartitionConfig, pause_tolerance: float, n_members: int) -> float:
    """Return the seconds without a change that make a stable point.

    With a ``pause_tolerance`` of 5 s, the default is 7 s for five members, and 20 s for a hundred members.
    """
    return config.stable_after or _detection_time(pause_tolerance, n_members)


def _detection_time(pause_tolerance: float, n_members: int) -> float:
    """Return the default of ``stable_after``: the seconds within which a cut is expected to be noticed."""
    return max(_LEAST_STABLE, 10.0 * math.log10(max(n_members, 1))) * pause_tolerance / _LAN_PAUSE


@attrs.frozen
class PartitionSnapshot:
    """The machine's state at one moment; after a restart of the task, a new machine continues from it."""

    status: PartitionStatus
    """Which side this is, as last reported."""
    since: float
    """The Trio time of the last change of ``status``."""
    voters: Mapping[str, int]
    """The boot ids of the voters."""
    generations: Generations
    """The generations of voters; with ``KeepMajority`` and ``KeepOldest``, each of them must have a quorum."""
    lost: tuple[NodeInfo, ...]
    """The voters that are failed, or suspect for longer than a refutation takes; sorted by id."""
    detected: tuple[str, ...]
    """The ids that were unreachable when the partition was last detected; empty if there is none."""
    is_suspected: bool
    """Whether a large loss awaits the next stable point."""
    is_held_back: bool
    """Whether failures have cost the quorum, and no stable point or return of all voters has restored it yet."""
    has_quorum: bool
    """Whether this side may continue, judging only by the nodes that are reachable now."""
    writable: bool
    """Whether this side may continue, all things considered, when the snapshot was taken."""
    is_halted: bool
    """What this node publishes to the other members: the opposite of ``writable``. Always False without a strategy."""
    is_following: bool
    """Whether the node is halted only because others are."""
    follower: HaltFollower
    """Whether this node must follow others, and why."""
    isolated_until: float | None = None
    """Until when this node counts as cut off after a report by its detector, in Trio time; None if it is not cut off.

    The time is infinite from ``SelfIsolated`` on. ``IsolationEnded`` sets the latest end.
    """
    suspected: tuple[str, ...] = ()
    """The ids of the suspect voters that may still refute."""
    is_renewing: bool = False
    """Whether generations of voters begin and expire, which the settings decide."""
    proof: Proof | None = None
    """The state of the prover, if the strategy has one."""
    valid_until: float = math.inf
    """The Trio time at which the proof expires, and ``writable`` with it."""

    def at(self, now: float) -> PartitionSnapshot:
        """Return the state at a later time, if the machine has not run since."""
        if now < self.valid_until or not self.writable:
            return self
        return attrs.evolve(self, writable=False, is_halted=True)

    @property
    def lacks_only_proof(self) -> bool:
        """Whether the node is halted although its count of the voters allows it to continue: it has no proof."""
        return not self.writable and self.has_quorum and not self.is_held_back

    @property
    def halt_reason(self) -> str:
        """Why this node is halted, and what ends that; empty if it is writable."""
        if self.writable:
            return ""
        if self.isolated_until is not None:
            return "it reaches hardly any other node; check its network"
        if self.follower.is_outdated:
            return f"other members have continued without it, and it must reach a writable one. {_LAST_RESORT}"
        if self.lacks_only_proof:
            if self.proof is not None and self.proof.lost:  # With ``LeaseQuorum``: the proof needs failed members.
                return (
                    "failed members, which 'rpcnet members' lists, may still run in another part of the network, and "
                    "it does not have the lease, or does not reach the member with the lowest id"
                )
            return "its quorum has not answered recently; check the network, and whether nodes are paused or overloaded"
        if self.has_quorum:  # The node has a quorum again, but is still held back.
            return "enough voters are back; it becomes writable when the members stop changing"
        if names := sorted(node.name for node in self.lost if self.generations.has_vote(node.id)):
            more = f" and {len(names) - _MOST_NAMES} others" if len(names) > _MOST_NAMES else ""
            return (
                f"it does not reach {', '.join(names[:_MOST_NAMES])}{more}, which may still run in another part of the "
                "network. Repair the network. Only if no node runs beyond a cut, not even one that has replaced them, "
                "start these voters again, or, if their machines stay off, a node with each name elsewhere, as with "
                f"'rpcnet agent --name NAME --seed ADDRESS'. {_LAST_RESORT}"
            )
        if self.is_following:
            return f"the members that it found are not writable either; ask the oldest one why. {_LAST_RESORT}"
        return "too few nodes are present for its quorum strategy; start the missing ones"


class _Finding(msgspec.Struct, frozen=True):
    """What a stable point would conclude from a set of lost voters."""

    is_partition: bool
    quorum: bool | None
    """Whether this side has a quorum; None if the strategy cannot decide."""


class PartitionMachine:
    """Tracks membership events and decides whether the cluster is partitioned.

    With a strategy, the node is writable while all of these conditions hold:

    1. The voters that are not missing are a quorum. ``_quorum`` counts them anew each time.
    2. The node is not cut off: ``_isolated_until`` is None. ``SelfIsolated`` makes that time infinite,
       and ``IsolationEnded`` sets the latest end. ``_end_isolation`` clears it at that end, or when the roll call is
       complete.
    3. The node does not follow halted members (``_follows``). ``_conclude`` begins and ends following. A stable point,
       the adoption of newer voters (:meth:`hear`) or the lease can end it too.
    4. The node is not held back (``_is_held_back``). ``_hold_back`` describes who sets and clears that flag.
    5. Its proof has not expired (``_valid_until``).

    ``_counts_enough`` checks 1 and 2, a snapshot's ``has_quorum`` covers 1 to 3, and ``_voters_allow`` checks 1 to 4.

    The report of a partition has two parts. Both are set if a known partition suffers another large loss:

    * ``_is_suspected`` lasts from ``PartitionSuspected`` until the next stable point, or until no voter is lost. It is
      about the partition, whereas ``_voters.suspected`` has the single nodes that may still refute a suspicion.
    * ``_detected`` has the unreachable ids from ``PartitionDetected`` (``_detect``) to ``PartitionHealed`` (``_heal``).

    The next stable point is in one of three states:

    * *Pending*: ``_changed_at`` is a time, and the timer fires ``stable_after`` later. ``_restart_clock`` and
      ``_postpone`` lead here.
    * *Overdue*: the timer has fired, but ``_settle`` has set ``_waits_for_suspects``. Each further input tries again.
    * *Passed*: ``_settle`` has drawn its conclusions, and has set ``_changed_at`` to None.

    Two helpers do a part of the work. ``Voters`` is the table of the voters, of their losses, and of the halts of other
    nodes. ``Renewal`` lets generations of voters begin and expire, in periodic *steps*.

    Args:
        local: this node.
        config: when a loss counts as a partition, and which side may continue.
        detector: the failure detector's settings, for the duration of a suspicion.
        gossip: the gossip settings, for the same purpose.
        now: Trio time.
        last: the state of an earlier machine of this process; :meth:`reset` must follow.
        prover: keeps the proof, if the strategy needs one.
    """

    def __init__(
        self,
        *,
        local: NodeInfo,
        config: PartitionConfig,
        detector: DetectorConfig,
        gossip: GossipConfig,
        now: float,
        last: PartitionSnapshot | None = None,
        prover: Prover | None = None,
    ) -> None:
        self.prover = prover
        # Many attributes below appear under the same name in ``PartitionSnapshot``, which explains them.
        self._now = now  # The time of the latest input.
        self._config = config
        self._detector = detector
        self._gossip = gossip
        selector = Selector.parse(config.strategy.where if isinstance(config.strategy, StaticQuorum) else None)
        strategy = config.strategy
        pause = detector.pause_tolerance
        boots = {local.id: local.boot_id}  # At first, this node is the only voter.
        self._voters = Voters(local.id, {local.id: local}, boots, selector, Generations.of(boots, now))
        # ``overlap`` returns the seconds for which an old generation of voters stays beside a new one.
        self._renewal = Renewal(
            self._voters,
            strategy,
            overlap=lambda n_voters: max(config.stable_after or 0.0, _detection_time(pause, n_voters)),
            pause_tolerance=pause,
            now=now,
        )
        # With ``least_lost=1`` and ``lost_share=0``, the user asks that every loss is a partition. Every failed member
        # must then keep its vote, so the voters must not follow the members.
        keeps_votes = (config.least_lost, config.lost_share) == (1, 0)
        self._has_generations = isinstance(strategy, KeepMajority | KeepOldest) and not keeps_votes
        """Whether the settings allow generations; the quorum is then counted in them."""
        self._detected: tuple[str, ...] = ()
        self._status = PartitionStatus.WHOLE
        self._since = now
        self._is_suspected = False
        self._is_held_back = False
        self._waits_for_suspects = False
        """Whether a stable point is overdue, because its outcome depends on suspects that may still refute."""
        self._lease: bool | None = None
        """Whether this side holds the lease; None if that is unknown or the lease is not wanted."""
        self._changed_at: float | None = now
        """The time of the last change, from which the next stable point counts; None if that point has passed."""
        self._unstable_since = now
        """The time of the first change after the last stable point. ``_postpone`` counts its minute from this time."""
        self._isolated_until: float | None = None
        self._roll_call: RollCall | None = None
        """Only exists while ``_isolated_until`` is finite, and only with a strategy."""
        self._deferred: dict[str, NodeFailed] = {}
        """The verdicts that only count as suspicions so far, by the id of the voter."""
        if last is not None:
            self._adopt(last, now)
        self._hold_back()

    def _adopt(self, last: PartitionSnapshot, now: float) -> None:
        """Continue from the state of an earlier machine of this process."""
        self._voters.boots = last.voters
        self._detected = last.detected
        self._voters.generations = last.generations
        self._status = last.status
        self._since = last.since
        self._is_suspected = last.is_suspected
        self._is_held_back = last.is_held_back
        self._stay_isolated(last.isolated_until, now)
        self._voters.follower = last.follower
        for node in last.lost:
            self._voters.put(node)
        self._voters.lost = {node.id: now for node in last.lost}

    # --- reading

    def snapshot(self) -> PartitionSnapshot:
        """Return the current state, including whether this node is writable."""
        voters = self._voters
        counts_enough = self._counts_enough()
        has_quorum = counts_enough and not self._follows
        valid_until = self._valid_until()
        is_proven = self._now < valid_until
        writable = self._config.strategy is None or (has_quorum and not self._is_held_back and is_proven)
        return PartitionSnapshot(
            status=self._status,
            since=self._since,
            voters=voters.boots,
            generations=voters.generations,
            lost=voters.infos(voters.lost),
            detected=self._detected,
            is_suspected=self._is_suspected,
            is_held_back=self._is_held_back,
            has_quorum=has_quorum,
            writable=writable,
            is_halted=not writable,
            is_following=not writable and self._follows and counts_enough and not self._is_held_back,
            follower=self._voters.follower,
            isolated_until=self._isolated_until,
            suspected=tuple(voters.suspected),
            is_renewing=self._has_generations,
            proof=None if self.prover is None else self.prover.proof(),
            valid_until=valid_until,
        )

    def _valid_until(self) -> float:
        """Return when this node's proof expires; never if the strategy needs no proof."""
        if self.prover is None:
            return math.inf
        if isinstance(self.prover, LeaseProver) and self._depends_on_lease:
            # ``valid_until`` also counts the answers of other members, which may date from before the failure and
            # last longer than a short lease. Now only the lease counts.
            return self.prover.leased_until
        return self.prover.valid_until

    def _counts_enough(self) -> bool:
        """Return whether this side has a quorum by this node's own count, and the node is not cut off."""
        return self._quorum(self._missing()) is True and self._isolated_until is None

    def _voters_allow(self) -> bool:
        """Return whether the node is writable, apart from its proof."""
        return not (self._follows or self._is_held_back) and self._counts_enough()

    def take_messages(self) -> list[tuple[str, AskStanding | Standing]]:
        """Return the messages to send, as pairs of the receiver's id and the message."""
        messages = self._renewal.outbox
        self._renewal.outbox = []
        return messages

    def take_exchange(self) -> str | None:
        """Return the id of a member with which membership should exchange tables now, if there is one."""
        return None if self._roll_call is None else self._roll_call.take_exchange()

    def note_exchange(self, began_at: float) -> None:
        """Record that membership has completed an exchange of tables. The next input draws the conclusions."""
        if self._roll_call is not None:
            self._roll_call.note_exchange(began_at)

    @property
    def wants_lease(self) -> bool:
        """Whether :meth:`lease` should be called, now and regularly, with whether this side holds the lease."""
        return self._depends_on_lease or (isinstance(self.prover, LeaseProver) and self.prover.wants_lease)

    @property
    def _depends_on_lease(self) -> bool:
        """Whether only the lease can make this node writable: voters have failed, or the node follows others."""
        is_by_lease = isinstance(self._config.strategy, LeaseQuorum)
        return is_by_lease and (self._voters.follower.follows or bool(self._voters.failed()))

    @property
    def _follows(self) -> bool:
        """Whether this node is halted because others are; a node that holds the lease does not follow."""
        return self._voters.follower.follows and not self._lease

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`on_timer` is due."""
        first = self._stable_at()
        if self._isolated_until != math.inf:  # ``earlier`` ignores None, which means that the node is not cut off.
            first = earlier(first, self._isolated_until)
        if self._roll_call is not None:
            first = earlier(first, self._roll_call.round_at)
        if self._has_generations:
            # The next step of the generations, and the next time to ask other nodes to confirm the voters.
            first = earlier(first, min(self._renewal.at, self._renewal.confirmations.round_at))
        if self.prover is not None:
            first = earlier(first, self.prover.next_step_at)
            if self._now < (expiry := self._valid_until()):  # The node halts at the moment when its proof expires.
                first = earlier(first, expiry)
        suspected = self._voters.suspected
        if suspected:
            # The oldest suspect counts as lost when its refutation is overdue.
            first = earlier(first, next(iter(suspected.values())) + self._spreading_time())
        return first

    def _stable_at(self) -> float | None:
        """Return when the next stable point is due; None if none is pending, or if it waits for suspects."""
        if self._changed_at is None or self._waits_for_suspects:
            return None
        n_members = max(len(self._voters.boots), len(self._voters.nodes))  # ``boots`` has the voters.
        return self._changed_at + stable_time(self._config, self._detector.pause_tolerance, n_members)

    def _spreading_time(self) -> float:
        """Return how long gossip takes to reach nearly all voters without packet loss.

        This is the time that a suspect has to refute a suspicion, before it counts as lost.
        """
        # News spreads like an epidemic (``DisseminationTime`` in ``gossip.py``). A round here is the time in which the
        # number of informed nodes grows by the factor e, which is ``2 * interval / fanout``. The first logarithm is the
        # rounds until a typical voter is informed, and the second is the further rounds until nearly all are.
        rounds = math.log(len(self._voters.boots) + 1) - math.log(_UNREACHED)
        return rounds * self._gossip.gossip_interval * 2.0 / self._gossip.gossip_fanout

    def _suspicion_time(self) -> float:
        """Return roughly how long a suspicion takes to become a verdict."""
        return self._detector.pause_tolerance + self._spreading_time()

    # --- events

    def handle(self, event: ClusterEvent, now: float) -> list[ClusterEvent]:
        """Process an event of membership or of the failure detector; return the resulting partition events."""
        self._advance(now)
        if self.prover is not None:
            self.prover.handle(event, now)

        # Events of the failure detector.
        if isinstance(event, ProbesSlowed):  # The detector would notice a cut late, because of stalls or many joins.
            self._renewal.notice_slow_probes(now, by_mass_join=event.by_mass_join)
            if event.by_mass_join:
                return []  # This event comes in every probe period. The events of the joins call ``hasten`` anyway.
        self._renewal.hasten(now)  # The members are about to change, so the next step of renewal comes soon.
        if isinstance(event, SelfIsolated):
            self._stay_isolated(math.inf, now)
            self._become_unsure()
        if isinstance(event, IsolationEnded) and self._isolated_until == math.inf:
            # Unless all members answer, the halt lasts until the detector has given up the nodes that are really gone.
            suspicion = self._suspicion_time()
            self._stay_isolated(max(event.since + _SUSPICIONS_OF_ISOLATED * suspicion, now + suspicion), now)

        # Events about members.
        if isinstance(event, DeathConfirmed) and self._voters.drop_dead(event.node_id):
            self._postpone(now)
            self._renewal.resized_at = now  # A death resizes the cluster, like the departures below.
            return self._conclude(now, event.cause)
        if not isinstance(event, NodeEvent):
            return []

        event = self._defer_verdict(event, now)
        # This must be decided before ``apply``, which replaces what was known about the node.
        may_postpone = not isinstance(event, NodeUpdated) or self._waits_for(event.node)
        # With ``keeps_forgotten``, a reaped voter keeps its vote, so a halted side cannot become writable by waiting.
        is_change = self._voters.apply(event, now, keeps_forgotten=self._is_held_back)
        if is_change and may_postpone:
            self._postpone(now)
            if not isinstance(event, NodeFailed | NodeUpdated | NodeReaped):
                # A node has joined, returned or left. In a cluster that is being resized, ``Renewal`` does not keep an
                # old generation for longer after a large loss.
                self._renewal.resized_at = now
            if isinstance(event, NodeJoined) and self._is_whole and not event.node.is_halted:
                return []  # A new node changes no conclusion, and when a cluster starts, there are very many.
        return self._conclude(now, event.cause)

    def _defer_verdict(self, event: NodeEvent, now: float) -> NodeEvent:
        """Return the event to process: a suspicion in place of a verdict that would halt this node too early.

        A verdict that this node has seen coming is never deferred, because its voter is lost already. Any other
        verdict halts the node as late as a suspicion at the same moment would.
        """
        voters = self._voters
        node = event.node
        earlier_verdict = self._deferred.pop(node.id, None)
        if earlier_verdict is not None and not node.is_usable and node.id in voters.suspected:
            voters.apply(earlier_verdict, now, keeps_forgotten=self._is_held_back)  # This event builds on the verdict.
            self._hold_back()  # If the event reaps the voter, the voter must keep its vote.
        if not isinstance(event, NodeFailed) or node.id not in voters.boots or node.id in voters.lost:
            return event
        strategy = self._config.strategy
        if strategy is None or isinstance(strategy, LeaseQuorum):
            return event  # With a lease, a failure makes the node request the lease, which must not wait.
        costs_quorum = self._voters_allow() and self._quorum({**voters.lost, node.id: now}) is not True
        if not costs_quorum:
            return event
        self._deferred[node.id] = event
        suspect = attrs.evolve(node, state=NodeState.SUSPECT)
        return NodeSuspected(suspect, phi=0.0, accusers=(), at=event.at, cause=event.cause)

    def _apply_unrefuted_verdicts(self, now: float) -> None:
        """Let the deferred verdicts count whose voters have not refuted them in time."""
        voters = self._voters
        for node_id in [node_id for node_id in self._deferred if node_id not in voters.suspected]:
            verdict = self._deferred.pop(node_id)
            if node_id in voters.lost:  # Otherwise its death has been confirmed, and it has no vote any more.
                voters.apply(verdict, now, keeps_forgotten=self._is_held_back)
                self._postpone(now)

    @property
    def _is_whole(self) -> bool:
        """Whether no voter is missing or suspected, and nothing is left from an earlier loss."""
        voters = self._voters
        has_past = self._detected or self._is_held_back or self._voters.follower.follows
        return not (has_past or voters.lost or voters.suspected)

    def _waits_for(self, node: NodeInfo) -> bool:
        """Return whether an update of the member ``node`` postpones this node's next stable point.

        The update says that the member has halted or continued, or that its tags have changed whether it counts towards
        a static quorum. The result depends on the state of this node:

        * Sure, and not held back: no update postpones the stable point.
        * New: every update does, because a new node compares the number of halted members with that of the others.
        * Otherwise: every update does, except the news that one more member has halted by its own count.
        """
        if self._voters.follower.trust is Trust.SURE and not self._is_held_back:
            return False
        # One more halt changes nothing for a node that is not new: it follows while any member is halted by its own
        # count. And such news may arrive late, because many of the nodes that would relay it are lost. An update that
        # also changes the tags is not ignored, because tags can change a quorum.
        before = self._voters.nodes.get(node.id)
        is_one_more_halt = node.is_halted and not node.is_following and before is not None and before.tags == node.tags
        return self._voters.follower.trust is Trust.NEW or not is_one_more_halt

    def reset(self, nodes: Iterable[NodeInfo], now: float) -> list[ClusterEvent]:
        """Reload all nodes that membership remembers, including the nodes that have left; the voters stay."""
        self._deferred.clear()
        self._voters.reset({node.id: node for node in nodes}, now, keeps_forgotten=self._is_held_back)
        self._restart_clock(now)
        return self._conclude(now, 0)

    def lease(self, now: float, *, has_lease: bool) -> list[ClusterEvent]:
        """Process whether this side holds the lease; the prover must already know it."""
        self._advance(now)
        if not self.wants_lease:
            return []
        self._lease = has_lease
        events = self._conclude(now, 0)
        if self._changed_at is None:
            # The stable point has already passed, so the result of the request takes effect immediately.
            events += self._settle(now, 0)
        return events

    def hear(self, message: AskStanding | Standing, now: float) -> list[ClusterEvent]:
        """Process a question or an answer about whose voters are newer (``standings.py``)."""
        self._advance(now)
        if isinstance(message, AskStanding):
            self._renewal.answer(message, now, is_writable=self._voters_allow())
            return []
        if self._roll_call is not None:
            self._roll_call.note(message, now)
        if self._has_generations:  # Without generations, only the roll call asks.
            self._compare_voters(message, now)
        return self._conclude(now, 0)

    def _compare_voters(self, standing: Standing, now: float) -> None:
        """Let another node's answer confirm this node's voters, or replace them."""
        if self._voters_allow():
            # This node is writable, so the answer can confirm its voters. Only a halted node may adopt other voters.
            self._renewal.confirmations.note(standing, now)
        elif self._renewal.take(standing, now):
            # This halted node has adopted the voters of a writable one.
            self._is_held_back = False
            self._postpone(now)

    def on_timer(self, now: float) -> list[ClusterEvent]:
        """Count unrefuted suspicions as losses, renew the proof and the voters, and settle a stable point."""
        self._advance(now)
        if self.prover is not None and now >= self.prover.next_step_at:
            self.prover.step(now)
        if self._isolated_until is not None and now >= self._isolated_until:
            self._end_isolation(now)
        events = self._conclude(now, 0)
        if self._roll_call is not None and now >= self._roll_call.round_at:
            self._renewal.outbox += self._roll_call.ask(now)

        # Renew the voters, or else ask other nodes to confirm them. Without generations, ``round_at`` is infinite.
        if self._has_generations and now >= self._renewal.at:
            self._renew(now)
        elif now >= self._renewal.confirmations.round_at:
            self._renewal.ask_to_confirm(now, is_writable=self._voters_allow())

        # Settle the stable point, if it is due.
        due = self._stable_at()
        if due is None or now < due:
            return events
        if now > due + _LATE:
            # This node was paused, so it cannot know that nothing has changed.
            self._restart_clock(now)
            return events
        return events + self._settle(now, 0)

    def _stay_isolated(self, until: float | None, now: float) -> None:
        """Set ``_isolated_until``. If the time is finite, begin a roll call, which can end the halt sooner."""
        self._isolated_until = until
        self._roll_call = None
        is_waiting = until is not None and until < math.inf
        if is_waiting and self._config.strategy is not None:
            self._roll_call = RollCall(self._voters, now)

    def _end_isolation(self, now: float) -> None:
        """Stop counting this node as cut off."""
        self._stay_isolated(None, now)
        # The count of lost voters means something again, so a stable point must judge it.
        if self._changed_at is None:
            self._restart_clock(now)

    def _restart_clock(self, now: float) -> None:
        """Begin the wait for a stable point anew."""
        self._changed_at = now
        self._unstable_since = now
        self._waits_for_suspects = False

    def _postpone(self, now: float) -> None:
        """Count the wait for the next stable point from this change.

        A pending stable point is only postponed by the changes of the first minute.
        """
        if self._stable_at() is None:
            self._restart_clock(now)
        elif now < self._unstable_since + _MINUTE:
            self._changed_at = now

    def _advance(self, now: float) -> None:
        """Take note of the time, and of a pause of this process that the time reveals."""
        self._now = now
        if self._has_generations:
            self._renewal.notice_pause(now)

    def _renew(self, now: float) -> None:
        """Let generations of voters begin and expire."""
        voters = self._voters
        is_large = self._is_large(sum(map(voters.generations.has_vote, voters.lost)))
        hold = _MINUTE if is_large else 0.0  # After a large loss, the old generation is kept for longer.
        is_isolated = self._isolated_until is not None
        self._renewal.step(now, is_writable=self._voters_allow(), is_isolated=is_isolated, hold=hold)
        if not self._is_suspected:
            # Forget the failed nodes whose generations have expired, except for the nodes of a reported partition.
            voters.drop_expired(frozenset(self._detected))
        if self._follows and self._changed_at is None and not voters.halt_counts().n_halted:
            # Nobody is left to follow: the halted members have answered that their voters are older, so they no longer
            # count. A stable point can end this node's halt, but none is pending.
            self._restart_clock(now)

    # --- conclusions

    def _conclude(self, now: float, cause: int) -> list[ClusterEvent]:
        """Draw the conclusions that do not wait for a stable point; runs after every input.

        ``cause`` is copied from the event that is being processed into the resulting events; 0 if there is none.
        """
        events: list[ClusterEvent] = []
        voters = self._voters
        # Count the unrefuted suspects as lost: these are suspect for longer than the spreading time. Then report a
        # large loss, or the end of a partition.
        voters.count_lost(now - self._spreading_time() + _ROUNDING)
        if self._deferred:
            self._apply_unrefuted_verdicts(now)
        if not self._voters.lost:
            self._is_suspected = False
            events += self._heal(now, cause)
        elif not self._is_suspected and self._is_large(self._lately_lost(now)):
            self._is_suspected = True
            self._restart_clock(now)
            events.append(self._suspicion(now, cause))

        if self._roll_call is not None and self._roll_call.is_complete(now):
            self._end_isolation(now)

        # Decide whether this node is halted: because it follows others, and then because of its own count.
        if self._considers_halts:
            # A new node that has lost a voter, or has no other voter, has no count to rely on. It then follows even the
            # members that only follow others.
            has_lost = bool(voters.lost)
            has_voters = self._has_generations and len(voters.boots) > 1
            voters.follower = voters.follower.after_change(
                voters.halt_counts(), has_lost=has_lost, has_voters=has_voters
            )
        if not self.wants_lease:
            self._lease = None
        self._hold_back()
        if self._waits_for_suspects:
            # The overdue stable point is tried again, because the suspects may have refuted or failed by now.
            events += self._settle(now, cause)
        return events

    def _lately_lost(self, now: float) -> int:
        """Return how many voters were lost within twice the duration of a suspicion and are not yet reported."""
        since = now - 2.0 * self._suspicion_time()
        detected = frozenset(self._detected)
        return sum(lost_at >= since and node_id not in detected for node_id, lost_at in self._voters.lost.items())

    def _is_large(self, n_lost: int) -> bool:
        """Return whether the loss of so many voters looks like a partition."""
        config = self._config
        return n_lost >= max(config.least_lost, config.lost_share * len(self._voters.boots) - _ROUNDING)

    def _suspicion(self, now: float, cause: int) -> PartitionSuspected:
        voters = self._voters
        zones = voters.zones(self._config.zone_tag, voters.lost)
        return PartitionSuspected(lost=voters.infos(voters.lost), kept=voters.alive(), zones=zones, at=now, cause=cause)

    def _hold_back(self) -> None:
        """Set ``_is_held_back`` if the failed voters cost the quorum, and otherwise clear it if no voter is lost.

        If only some voters have returned, the node may have a quorum again but is still held back. Two other methods
        change the flag: ``_settle`` decides it anew at each stable point, and ``hear`` clears it when the node adopts
        the voters of a writable node.
        """
        if self._config.strategy is None:
            return
        if self._quorum(self._voters.failed()) is not True:
            self._is_held_back = True
            self._become_unsure()
        elif not self._voters.lost:
            self._is_held_back = False

    @property
    def _considers_halts(self) -> bool:
        """Whether the halts of other nodes matter: not if a number decides, nor if every side may continue."""
        return self._config.strategy is not None and not isinstance(self._config.strategy, StaticQuorum)

    def _become_unsure(self) -> None:
        """Stop trusting this node's own count, because the other nodes may have continued without it.

        With ``LeaseQuorum``, nothing changes. The lease, and not the count, decides which side continues.
        """
        if not isinstance(self._config.strategy, LeaseQuorum):
            self._voters.follower = self._voters.follower.without_quorum()

    # --- stable points

    def _settle(self, now: float, cause: int) -> list[ClusterEvent]:
        """Process a stable point: decide whether there is a partition, and whether this side may continue."""
        voters = self._voters
        if not self._has_generations and self._is_held_back and voters.forgotten and voters.n_not_halted():
            # The *forgotten* voters were reaped by membership, but have kept their votes. A member that may continue is
            # present, so dropping them cannot make a minority writable.
            voters.drop_forgotten()

        # Find out what the stable point would conclude.
        failed = voters.failed()
        finding = self._assess(failed)
        # If the failure of the present suspects would change the outcome, the stable point waits for them.
        self._waits_for_suspects = finding != self._assess(self._missing(with_suspected=True))
        if self._waits_for_suspects:
            return []
        is_known_majority = self._status is PartitionStatus.MAJORITY and finding.quorum and not self._is_suspected
        if self._has_generations and is_known_majority:
            # A known partition of a writable side only lasts while enough of its original nodes are missing, so later
            # failures are left out. Hosts that vanish one by one would otherwise prolong the partition for ever.
            failed = {node_id: failed[node_id] for node_id in self._detected if node_id in failed}
            finding = msgspec.structs.replace(finding, is_partition=self._is_large(len(failed)))

        # The stable point is reached.
        self._changed_at = None
        self._is_suspected = False
        # With generations, a stable point does not end the following of a new node. That node waits until the halted
        # members no longer count, or until it adopts the voters of a writable node (``hear``).
        if not (self._has_generations and voters.follower.trust is Trust.NEW):
            # The node stops following if no member is halted by its own count. A new node instead stops if such members
            # are outnumbered by the members that are not halted.
            voters.follower = voters.follower.after_stable_point(voters.halt_counts(), voters.n_not_halted())
        self._is_held_back = self._config.strategy is not None and finding.quorum is not True
        if finding.is_partition:
            return self._detect(self._status_of(quorum=finding.quorum), tuple(sorted(failed)), now, cause)
        if not (self._follows or self._has_generations):
            # Without generations, this is the only moment at which new members get a vote.
            self._voters.reset_votes(now)
            if len(self._voters.boots) > 1 and self._isolated_until is None and not self._is_held_back:
                # The node is writable at a stable point, and is not alone, so it trusts its own count from now on.
                self._voters.follower = self._voters.follower.sure()
        return self._heal(now, cause)

    def _assess(self, lost: Mapping[str, float]) -> _Finding:
        """Return what a stable point would conclude if these voters were lost."""
        quorum = self._quorum(lost)
        # Many missing voters are only a partition if one was suspected or reported. Voters that have failed one by one
        # over a long time are not.
        is_large = (self._is_suspected or bool(self._detected)) and self._is_large(len(lost))
        # A loss only costs the quorum if all voters together are a quorum. For example, two nodes with
        # ``StaticQuorum(3)`` never had a quorum, so the failure of one of them is not a partition.
        # With generations, that is taken for granted, because ``_quorum({})`` would deny it on an outdated node.
        all_voters_suffice = self._has_generations or self._quorum({}) is True
        costs_quorum = self._config.strategy is not None and quorum is not True and all_voters_suffice
        is_by_lease = isinstance(self._config.strategy, LeaseQuorum)
        return _Finding(bool(lost) and (is_large or costs_quorum or is_by_lease), quorum)

    def _quorum(self, lost: Mapping[str, float]) -> bool | None:
        """Return whether this side has a quorum without the ``lost`` voters; None if the strategy cannot decide.

        None does not allow the node to continue, so ``is not True`` in the callers means "has no quorum".
        """
        if self._has_generations:
            voters = self._voters
            strategy = self._config.strategy
            return not voters.follower.is_outdated and voters.has_quorum(strategy, lost)
        side = Side(self._voters.boots, lost, self._voters.n_matching(lost), self._lease)
        return decide(self._config.strategy, side)

    def _missing(self, *, with_suspected: bool = False) -> Mapping[str, float]:
        """Return the voters that do not count now: the lost ones, and with ``with_suspected`` all other suspects too.

        With a lease, only failed voters are missing.
        """
        voters = self._voters
        if isinstance(self._config.strategy, LeaseQuorum):
            return voters.failed()
        return voters.lost | voters.suspected if with_suspected else voters.lost

    def _status_of(self, *, quorum: bool | None) -> PartitionStatus:
        if quorum:
            return PartitionStatus.MAJORITY
        if len(self._voters.present()) == 1:
            return PartitionStatus.ISOLATED
        return PartitionStatus.TIE if quorum is None else PartitionStatus.MINORITY

    def _detect(
        self, status: PartitionStatus, unreachable: tuple[str, ...], now: float, cause: int
    ) -> list[ClusterEvent]:
        """Report a partition, unless exactly this one has been reported already."""
        if (status, unreachable) == (self._status, self._detected):
            return []
        self._status = status
        self._since = now
        self._detected = unreachable
        voters = self._voters
        detected = PartitionDetected(
            reachable=voters.infos(voters.present()),
            unreachable=voters.infos(unreachable),
            status=status,
            zones=voters.zones(self._config.zone_tag, dict.fromkeys(unreachable)),
            at=now,
            cause=cause,
        )
        return [detected]

    def _heal(self, now: float, cause: int) -> list[ClusterEvent]:
        """Report the end of the partition, if one was reported."""
        if not self._detected:
            return []
        voters = self._voters
        back = [node_id for node_id in self._detected if node_id in voters.nodes and node_id not in voters.lost]
        self._status = PartitionStatus.WHOLE
        self._since = now
        self._detected = ()
        return [PartitionHealed(merged=voters.infos(back), at=now, cause=cause)]
