"""Partition detection: whether the cluster has split, into which parts, and whether this side may continue.

The rules of this file:

* The *voters* are the members that were alive at the last *stable point*, which comes ``stable_after`` seconds after
  the last change: a join, a failure, a recovery or a departure. A node that joins while voters are lost has no vote
  until the cluster is whole again, so that no side can grow into a majority. For a node that is halted or not sure, it
  is also a change when another node is no longer halted by its own count, or when different nodes count towards a
  static quorum. For a new node, it is also a change when another node becomes halted.
* A voter is *lost* while it is failed, or suspect for longer than a refutation takes (``voters.py``). Departures,
  restarts and confirmed deaths are not losses: if the host reports that the process is gone, the network is not cut. So
  only nodes with silent hosts can cost a quorum, and only while these are silent.
* If enough voters are lost within twice the duration of a suspicion (``least_lost`` and ``lost_share``), it looks like
  a partition, and ``PartitionSuspected`` is emitted once. If they return, that ends without an event.
* At the next stable point, it is a partition if the loss is still that large, or if it costs this side its quorum. With
  ``LeaseQuorum``, any failed voter is enough. ``PartitionDetected`` is emitted, and the voters stay as they are. Any
  other loss is a few nodes that died, which lose their votes. A stable point waits for suspects that could change the
  outcome.
* If a partition has changed by a later stable point, it is reported again. It has healed when every voter has returned
  or left, or when so few are missing at a stable point that it would not be a partition.
* When membership forgets (reaps) a voter, a side that may continue drops it. A halted side keeps counting it, or it
  would become writable by waiting, unless a member that may continue is present.
* ``writable`` is lost with the voters, before they are declared failed. If voters then fail, it returns only at a
  stable point or when all voters are back: a node between two sides must not make both writable in turns.
* A node whose detector reports that it is cut off makes no accusations for a while. It has no quorum until its detector
  must have given up the others; then the normal rules apply.
* A node that was paused itself (its timer fires late) has seen nothing in the meantime, and starts to wait again.
* Each node publishes whether it is *halted*, which means that it may not continue. A node that started inside a part of
  the cluster, or was cut off since it last saw the cluster whole, follows the halted nodes (``halt_follower.py``).
  ``StaticQuorum`` does not need this: its number decides. With ``LeaseQuorum``, a new node that follows others requests
  the lease itself and obeys the answer.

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

This is not consensus. Each node remembers its own voters, and these can differ, so that two sides both find a majority:

* if a join or a failure in the seconds before the cut had reached a stable point on some nodes only;
* if nodes started in a majority that continues without the rest, and a second cut comes before the first has healed:
  they count voters that the older members count only once the cluster is whole;
* if some nodes formed a separate cluster before they met a part of this one.

``StaticQuorum`` and ``LeaseQuorum`` do not depend on such memory.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import attrs

from rpcnet._core.signals import DeathConfirmed
from rpcnet._core.timers import earlier
from rpcnet.config import DetectorConfig, GossipConfig, PartitionConfig
from rpcnet.events import (
    ClusterEvent,
    NodeEvent,
    NodeInfo,
    NodeJoined,
    NodeUpdated,
    PartitionDetected,
    PartitionHealed,
    PartitionStatus,
    PartitionSuspected,
    SelfIsolated,
)
from rpcnet.quorum import LeaseQuorum, StaticQuorum
from rpcnet.selectors import Selector

from .halt_follower import HaltFollower
from .voters import Side, Voters, decide

_LAN_PAUSE = 5.0
_LEAST_STABLE = 5.0
_LATE = 1.0
_UNREACHED = 1e-4
_ROUNDING = 1e-9
_SUSPICIONS_OF_ISOLATED = 5.0  # the detector of an isolated node gives up the others after four


def stable_time(config: PartitionConfig, pause_tolerance: float, n_members: int) -> float:
    """Return the seconds without a change that make a stable point (at 5 s: 7 for 5 members, 20 for 100)."""
    if config.stable_after is not None:
        return config.stable_after
    return max(_LEAST_STABLE, 10.0 * math.log10(max(n_members, 1))) * pause_tolerance / _LAN_PAUSE


@attrs.frozen
class PartitionSnapshot:
    """The machine's state at one moment; after a restart of the task, a new machine continues from it."""

    status: PartitionStatus
    """Which side this is, as last reported."""
    since: float
    """The Trio time of the last change of ``status``."""
    voters: Mapping[str, int]
    """The boot ids of the members of the last stable point."""
    lost: tuple[NodeInfo, ...]
    """The voters that are failed, or suspect for longer than a refutation takes; sorted by id."""
    detected: tuple[str, ...]
    """The ids that were unreachable when the partition was last detected; empty if there is none."""
    is_suspected: bool
    """Whether a large loss awaits the next stable point."""
    is_held_back: bool
    """Whether the quorum was lost and no stable point has restored it."""
    has_quorum: bool
    """Whether this side may continue, judging only by the nodes that are reachable now."""
    writable: bool
    """Whether this side may continue, all things considered."""
    is_halted: bool
    """What this node publishes: whether it may not continue. Always False without a strategy."""
    is_following: bool
    """Whether it is halted only because others are."""
    follower: HaltFollower
    """Whether this node must follow others, and why."""
    isolated_until: float | None = None
    """Until when this node counts as cut off after a report by its detector, in Trio time."""


@attrs.frozen
class _Finding:
    is_partition: bool
    quorum: bool | None


class PartitionMachine:
    """Tracks membership events and decides whether the cluster is partitioned.

    Args:
        local: this node.
        config: when a loss counts as a partition, and which side may continue.
        detector: the failure detector's settings, for the duration of a suspicion.
        gossip: the gossip settings, for the same purpose.
        now: Trio time.
        last: the state of an earlier machine of this process; :meth:`reset` must follow.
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
    ) -> None:
        self._config, self._detector, self._gossip = config, detector, gossip
        selector = Selector.parse(config.strategy.where if isinstance(config.strategy, StaticQuorum) else None)
        self._voters = Voters(local.id, {local.id: local}, {local.id: local.boot_id}, selector)
        self._detected: tuple[str, ...] = ()
        self._status, self._since = PartitionStatus.WHOLE, now
        self._is_suspected = self._is_held_back = self._waits_for_suspects = False
        self._lease: bool | None = None
        self._changed_at: float | None = now
        self._isolated_until: float | None = None
        self._follower = HaltFollower()
        if last is not None:
            self._adopt(last, now)
        self._hold_back()

    def _adopt(self, last: PartitionSnapshot, now: float) -> None:
        self._voters.boots, self._detected = last.voters, last.detected
        self._status, self._since = last.status, last.since
        self._is_suspected, self._is_held_back = last.is_suspected, last.is_held_back
        self._isolated_until, self._follower = last.isolated_until, last.follower
        for node in last.lost:
            self._voters.put(node)
        self._voters.lost = {node.id: now for node in last.lost}

    # --- reading

    def snapshot(self) -> PartitionSnapshot:
        voters = self._voters
        counts_enough = self._quorum(self._missing()) is True and self._isolated_until is None
        has_quorum = counts_enough and not self._follows
        may_all = self._config.strategy is None
        writable = may_all or (has_quorum and not self._is_held_back)
        return PartitionSnapshot(
            status=self._status,
            since=self._since,
            voters=voters.boots,
            lost=voters.infos(voters.lost),
            detected=self._detected,
            is_suspected=self._is_suspected,
            is_held_back=self._is_held_back,
            has_quorum=has_quorum,
            writable=writable,
            is_halted=not writable,
            is_following=not writable and counts_enough and not self._is_held_back,
            follower=self._follower,
            isolated_until=self._isolated_until,
        )

    @property
    def wants_lease(self) -> bool:
        """Whether :meth:`lease` should be called, now and regularly, with whether this side holds the lease."""
        is_by_lease = isinstance(self._config.strategy, LeaseQuorum)
        return is_by_lease and (self._follower.follows or bool(self._voters.failed()))

    @property
    def _follows(self) -> bool:
        """Whether this node is halted because others are; a node that holds the lease does not follow."""
        return self._follower.follows and not self._lease

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`on_timer` is due."""
        first, suspected = earlier(self._stable_at(), self._isolated_until), self._voters.suspected
        return earlier(first, next(iter(suspected.values())) + self._spreading_time()) if suspected else first

    def _stable_at(self) -> float | None:
        if self._changed_at is None or self._waits_for_suspects:
            return None
        n_members = max(len(self._voters.boots), len(self._voters.nodes))
        return self._changed_at + stable_time(self._config, self._detector.pause_tolerance, n_members)

    def _spreading_time(self) -> float:
        """Return how long gossip takes to reach nearly all voters without packet loss."""
        rounds = math.log(len(self._voters.boots) + 1) - math.log(_UNREACHED)
        return rounds * self._gossip.gossip_interval * 2.0 / self._gossip.gossip_fanout

    def _suspicion_time(self) -> float:
        """Return roughly how long a suspicion takes to become a verdict."""
        return self._detector.pause_tolerance + self._spreading_time()

    # --- events

    def handle(self, event: ClusterEvent, now: float) -> list[ClusterEvent]:
        """Process an event about a node, or that this one is cut off; return the resulting partition events."""
        if isinstance(event, SelfIsolated):
            self._isolated_until = now + _SUSPICIONS_OF_ISOLATED * self._suspicion_time()
            self._become_unsure()
        if isinstance(event, DeathConfirmed) and self._voters.drop_dead(event.node_id):
            self._restart_clock(now)
            return self._conclude(now, event.cause)
        if not isinstance(event, NodeEvent):
            return []
        may_wait = not isinstance(event, NodeUpdated) or self._waits_for(event.node)
        is_change = self._voters.apply(event, now, keeps_forgotten=self._is_held_back) and may_wait
        if is_change:
            self._restart_clock(now)
            if isinstance(event, NodeJoined) and self._is_whole and not event.node.is_halted:
                return []  # a new node changes no conclusion, and when a cluster starts, there are very many
        return self._conclude(now, event.cause)

    @property
    def _is_whole(self) -> bool:
        """Whether no voter is missing or suspected, and nothing is left from an earlier loss."""
        voters, has_past = self._voters, self._detected or self._is_held_back or self._follower.follows
        return not (has_past or voters.lost or voters.suspected)

    def _waits_for(self, node: NodeInfo) -> bool:
        """Return whether a change that a node reports of itself postpones the next stable point.

        One more halted node does not, except for a new node, which counts them: any other node waits until the last of
        them continues, no matter when it heard of that node. Such reports may arrive late, because many nodes that
        would relay them are lost.
        """
        if self._follower.is_sure and not self._is_held_back:
            return False
        before = self._voters.nodes.get(node.id)
        is_one_more = node.is_halted and not node.is_following and before is not None and before.tags == node.tags
        return self._follower.is_new or not is_one_more

    def reset(self, nodes: Iterable[NodeInfo], now: float) -> list[ClusterEvent]:
        """Reload all nodes that membership remembers, including those that left; the voters stay."""
        self._voters.reset({node.id: node for node in nodes}, now, keeps_forgotten=self._is_held_back)
        self._restart_clock(now)
        return self._conclude(now, 0)

    def lease(self, now: float, *, has_lease: bool) -> list[ClusterEvent]:
        """Process whether this side holds the lease."""
        if not self.wants_lease:
            return []
        self._lease = has_lease
        events = self._conclude(now, 0)
        return events if self._changed_at is not None else events + self._settle(now, 0)

    def on_timer(self, now: float) -> list[ClusterEvent]:
        """Count unrefuted suspicions as losses and settle a stable point, if due."""
        if self._isolated_until is not None and now >= self._isolated_until:
            self._isolated_until = None
            if self._changed_at is None:
                self._restart_clock(now)
        events = self._conclude(now, 0)
        due = self._stable_at()
        if due is None or now < due:
            return events
        if now > due + _LATE:
            self._restart_clock(now)
            return events
        return events + self._settle(now, 0)

    def _restart_clock(self, now: float) -> None:
        self._changed_at, self._waits_for_suspects = now, False

    # --- conclusions

    def _conclude(self, now: float, cause: int) -> list[ClusterEvent]:
        events: list[ClusterEvent] = []
        self._voters.count_lost(now - self._spreading_time() + _ROUNDING)
        if not self._voters.lost:
            self._is_suspected = False
            events += self._heal(now, cause)
        elif not self._is_suspected and self._is_large(self._lately_lost(now)):
            self._is_suspected = True
            self._restart_clock(now)
            events.append(self._suspicion(now, cause))
        if self._considers_halts:
            halt_counts, has_lost = self._voters.halt_counts(), bool(self._voters.lost)
            self._follower = self._follower.after_change(halt_counts, has_lost=has_lost)
        if not self.wants_lease:
            self._lease = None
        self._hold_back()
        return events + self._settle(now, cause) if self._waits_for_suspects else events

    def _lately_lost(self, now: float) -> int:
        """Return how many voters were lost within twice the duration of a suspicion and are not yet reported."""
        since = now - 2.0 * self._suspicion_time()
        detected = frozenset(self._detected)
        return sum(lost_at >= since and node_id not in detected for node_id, lost_at in self._voters.lost.items())

    def _is_large(self, n_lost: int) -> bool:
        config = self._config
        return n_lost >= max(config.least_lost, config.lost_share * len(self._voters.boots) - _ROUNDING)

    def _suspicion(self, now: float, cause: int) -> PartitionSuspected:
        voters = self._voters
        zones = voters.zones(self._config.zone_tag, voters.lost)
        return PartitionSuspected(lost=voters.infos(voters.lost), kept=voters.alive(), zones=zones, at=now, cause=cause)

    def _hold_back(self) -> None:
        """Revoke the permission to continue once failures cost the quorum; restore it if no voter is lost."""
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
        if not isinstance(self._config.strategy, LeaseQuorum):
            self._follower = self._follower.without_quorum()

    # --- stable points

    def _settle(self, now: float, cause: int) -> list[ClusterEvent]:
        if self._is_held_back and self._voters.forgotten and self._voters.n_not_halted():
            self._voters.drop_forgotten()
        failed = self._voters.failed()
        finding = self._assess(failed)
        self._waits_for_suspects = finding != self._assess(self._missing(with_suspected=True))
        if self._waits_for_suspects:
            return []
        self._changed_at = None
        self._is_suspected = False
        self._follower = self._follower.after_stable_point(self._voters.halt_counts(), self._voters.n_not_halted())
        self._is_held_back = self._config.strategy is not None and finding.quorum is not True
        if finding.is_partition:
            return self._detect(self._status_of(quorum=finding.quorum), tuple(sorted(failed)), now, cause)
        if not self._follows:
            self._voters.reset_votes(now)
            if len(self._voters.boots) > 1 and self._isolated_until is None and not self._is_held_back:
                self._follower = self._follower.sure()
        return self._heal(now, cause)

    def _assess(self, lost: Mapping[str, float]) -> _Finding:
        quorum = self._quorum(lost)
        is_large = (self._is_suspected or bool(self._detected)) and self._is_large(len(lost))
        is_costly = self._config.strategy is not None and quorum is not True and self._quorum({}) is True
        is_by_lease = isinstance(self._config.strategy, LeaseQuorum)
        return _Finding(bool(lost) and (is_large or is_costly or is_by_lease), quorum)

    def _quorum(self, lost: Mapping[str, float]) -> bool | None:
        side = Side(self._voters.boots, lost, self._voters.n_matching(lost), self._lease)
        return decide(self._config.strategy, side)

    def _missing(self, *, with_suspected: bool = False) -> Mapping[str, float]:
        """Return the voters that do not count now. With a lease, only failed voters are missing."""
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
        if (status, unreachable) == (self._status, self._detected):
            return []
        self._status, self._since, self._detected = status, now, unreachable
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
        if not self._detected:
            return []
        voters = self._voters
        back = [node_id for node_id in self._detected if node_id in voters.nodes and node_id not in voters.lost]
        self._status, self._since, self._detected = PartitionStatus.WHOLE, now, ()
        return [PartitionHealed(merged=voters.infos(back), at=now, cause=cause)]
