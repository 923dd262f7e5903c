"""The failure detector: which members to probe, and what their silence means (SWIM, Lifeguard, phi accrual).

:class:`DetectorMachine` connects the files of this directory. It sends nothing itself: it gets the events of membership
(``swim.py``), and returns events that ask membership to ping a member, to accuse it, or to declare it failed. When a
member dies, this happens:

1. Once per *period*, a second by default, each node probes one member. A probe is a *cycle* of several pings, some of
   them through other nodes, the *helpers* (``probe_schedule.py``, ``prober.py``).
2. A cycle without an answer is *evidence*, measured in *phi*: a phi of 2 means that a live member would be this silent
   once in 10^2 times (``phi.py``, ``evidence.py``). With enough evidence, the node *accuses* the member.
3. Gossip spreads this *suspicion*. A few other nodes, its *confirmers*, probe the suspect at once, and accuse it too.
4. A live suspect would hear of the suspicion and *refute* it. If there is enough evidence, and the time for that has
   passed, the *verdict* declares the member failed (``suspicion.py``).

Other words of this file:

* A *refusal* is the report of a member's host that the member's port is closed, which is strong evidence of a death.
* A member's *boot id* grows whenever it starts, and its *incarnation* whenever it refutes a suspicion.
* A *stall* is a time in which a node's event loop does not run. A regular timer, the *tick*, measures stalls.
* A *mass join* is many nodes starting at once. They probably share a busy machine (``overload.py``). So for a while,
  until ``lenient_until``, the detector is *lenient*: silence means nothing.

The main rules:

* A failed cycle starts a suspicion if its evidence reaches ``suspicion_phi``, or if it met a refusal. Against a node
  that is already suspected, any evidence counts.
* A cycle that packet loss alone can explain is repeated in the next period, at most twice. The probabilities of these
  silences multiply.
* A node whose probes fail everywhere is probably cut off itself (*isolated*), and makes no accusations
  (``evidence.py``).
* When this node stalls, answers may be waiting unread in its socket. So the clocks of its cycles and suspicions pause,
  and the node reads its socket before it decides anything (``_pause_for_stall``).
* On an overloaded machine, suspects have more time, unless their port is closed, which no overload explains. If a
  suspect has announced stalls of its own, the longest of them is added to its time.

The detector's list of members is what membership has last reported; after lost events, :meth:`DetectorMachine.reset`
reloads it. The cost of an event, a timer or a snapshot never grows with the number of members.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

import attrs

from rpcnet._core.membership.gossip import DisseminationTime
from rpcnet._core.membership.stalls import longest_of_class
from rpcnet._core.signals import (
    Accused,
    LeaseExpired,
    NewsAgeMeasured,
    OwnVitals,
    PeerHeard,
    PeerUnreachable,
    ProbeAnswered,
    ProbeNacked,
    ProbeRefused,
    ProbesSlowed,
    Stalled,
    SuspectHeard,
    Suspicion,
    Verdict,
    VitalsHeard,
)
from rpcnet._core.timers import earlier
from rpcnet.config import DetectorConfig, GossipConfig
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

from .coordinates import is_sane
from .detector_snapshot import DetectorCounters, DetectorSnapshot
from .evidence import REPEATED_FAILURE, Evidence
from .link_quality import LinkMonitor
from .overload import OverloadMonitor
from .probe_schedule import Peers, ProbeSchedule
from .prober import Answer, Cycle, Prober
from .suspicion import OpenSuspicion, SuspicionTable, is_confirmer, open_suspicion

if TYPE_CHECKING:
    import random

__all__ = ["DetectorMachine", "DetectorSnapshot"]

_LOSS_STEP = 0.03  # The measured loss is published when it has changed by this much.
_FRESH_PERIODS = 2.0  # For a verdict, this node's own failed cycle may be this many periods old.
_RECHECK_LEAD = 0.75  # An accuser probes the suspect once more, this many periods before the verdict.
_ACCUSERS_FIRST = 3.0  # Other nodes wait for the accusers' verdict for this many times the spreading time of gossip.
_MAX_REPEATS = 2
_LONGEST_PAUSE = 60.0  # Announced stalls extend a suspect's time up to this many seconds.
# A node that is cut off *gives up* silent members: it lists them as failed, but tells nobody. It first waits for this
# many times the usual time of a suspect.
_GIVE_UP_TIMEOUTS = 4.0
_MAX_SLOWDOWN = 4  # Stalls of this node lengthen its periods by at most this factor.
_SEVERE_STALL = 2.0  # Seconds. A longer stall of this node means that its machine is severely overloaded.


class _Refusal(enum.Enum):
    """What a refusal has turned out to mean. A member that advertises a wrong address is refused although it runs."""

    REPORTED = enum.auto()
    """An accuser has met a refusal, which counts as evidence."""
    DISPROVED = enum.auto()
    """The same process has recovered afterwards, so its refusals are ignored until it restarts."""


class DetectorMachine:
    """One node's judgement of the other members.

    If a timer or the tick (``_tick_at``) is overdue, this node itself runs late, and answers may be waiting unread in
    its socket. There are three degrees::

        overdue by more than    consequence
        1/20 of a period        The decision that is due waits once, for `_grace`. Its `is_postponed` records that.
        1/4 of a period         This is a stall. All clocks pause, nothing is judged before `_judge_from`, and the
                                next periods are longer, by the factor `_prober.slowdown`.
        `pause_tolerance`       As for any stall, but the clocks of the suspicions restart.

    Args:
        gossip: the gossip settings, which tell how fast a refutation spreads.
    """

    def __init__(
        self, *, local_id: str, config: DetectorConfig, gossip: GossipConfig, rng: random.Random, now: float
    ) -> None:
        self._local_id = local_id
        self._published_loss = 0.0
        self._config = config
        self._rng = rng
        self._period = config.probe_interval
        self._period_at = now
        self._judge_from = now
        """After a stall, nothing is judged before this time, so that the waiting datagrams are read first."""
        self._tick_at = math.inf
        """When the next tick is due; infinity until a tick is expected, at the start and again after a stall."""
        self._peers = Peers()
        self._suspicions = SuspicionTable(_RECHECK_LEAD * config.probe_interval)
        self._prober = Prober(config=config, peers=self._peers, suspicions=self._suspicions, rng=rng, now=now)
        self._schedule = ProbeSchedule(self._peers, config.probe_interval, rng)
        self._evidence = Evidence(local_id, self._peers, self._suspicions)
        self._isolation = self._evidence.isolation
        self._refused: dict[str, tuple[int, _Refusal]] = {}
        """The members that were accused because of a refusal, each with the boot id of the accused process.

        An entry outlasts a verdict, because a failed member may still recover. It is removed when the member leaves or
        is forgotten.
        """
        self._links = LinkMonitor(local_id, config.probe_interval)
        self._dissemination = DisseminationTime(gossip.gossip_interval, gossip.gossip_fanout)
        self._overload = OverloadMonitor(now)
        self._counters = DetectorCounters()
        self._snapshot = DetectorSnapshot(
            local_id,
            peers=self._peers,
            suspicions=self._suspicions,
            evidence=self._evidence,
            prober=self._prober,
            stalls=self._overload.stalls,
            counters=self._counters,
        )

    # --- reading

    def snapshot(self) -> DetectorSnapshot:
        """Return a live view of the detector's state; always the same object."""
        return self._snapshot

    @property
    def is_calm(self) -> bool:
        """Whether rare ticks are enough: no probe lacks an answer, and no stall needs to be measured exactly."""
        return not (self._prober.is_waiting or self._isolation.is_on or self._overload.stalls.needs_fast_ticks)

    @property
    def period_at(self) -> float:
        """When the next period begins, and with it a probe; in the past if there are no other members."""
        return self._period_at

    @property
    def _n_members(self) -> int:
        return len(self._peers) + 1

    @property
    def _spread(self) -> float:
        """The seconds in which gossip reaches 99 % of the nodes, as measured."""
        return self._dissemination.time(self._n_members, self._prober.loss.one_way)

    # --- events from membership

    def reset(self, nodes: Iterable[NodeInfo], now: float) -> None:
        """Reload all members from a snapshot; suspicions that still hold continue where they were."""
        present = {
            node.id: node
            for node in nodes
            if node.id != self._local_id and node.state in (NodeState.ALIVE, NodeState.SUSPECT)
        }
        for node_id in [node_id for node_id in self._peers if node_id not in present]:
            self._remove(node_id)
        if present and not len(self._peers):
            # The first members are loaded in bulk. The random start keeps nodes from probing in step.
            self._period_at = now + self._period * self._rng.random()
            self._peers.fill(list(present.values()))
        else:
            for node in present.values():
                self._keep(node, now)

        # Make the open suspicions match the snapshot. Their accusers are unknown, so probe each new suspect.
        for node_id in [node_id for node_id in self._suspicions if present[node_id].state is not NodeState.SUSPECT]:
            self._suspicions.close(node_id)
        for node in [node for node in present.values() if node.state is NodeState.SUSPECT]:
            if self._open_suspicion(node, now):
                self._prober.begin(node.id, now)

    def handle(self, event: ClusterEvent, now: float) -> list[ClusterEvent]:
        """Process one event; irrelevant events change nothing."""
        self._notice_lag(now)
        if isinstance(event, (ProbeAnswered, PeerHeard, SuspectHeard)):
            # Stalls of this node normally postpone a verdict only up to a limit. Any sign of life of a suspect removes
            # that limit. For other members, this does nothing.
            self._suspicions.hear(event.node_id, max(now, self._judge_from))
        match event:
            case ProbeAnswered():
                return self._handle_answer(event, now)
            case NodeSuspected(node=node) if node.id != self._local_id:
                self._keep(node, now)
                return self._on_suspected(event, now)
            case NodeJoined(node=node) | NodeReplaced(node=node) | NodeRecovered(node=node) if (
                node.id != self._local_id
            ):
                self._on_alive(event, now)
            case NodeUpdated(node=node) if node.id in self._peers:
                self._keep(node, now)
            case NodeFailed(node=node) | NodeLeft(node=node) | NodeReaped(node=node):
                self._remove(node.id)
                if not isinstance(event, NodeFailed):
                    self._refused.pop(node.id, None)
                # Removing the last member ends an isolation. `take_end` returns the event for that, if one is due.
                return self._isolation.take_end(now)
            case Accused():
                self._handle_accusation(event, now)
            case PeerHeard(node_id=node_id) if node_id in self._peers:
                # Something from the member has arrived on a connection, which is as good as an answer.
                self._schedule.heard(node_id, now)
                self._links.heard(node_id)
                self._links.answered_directly(node_id)
                self._prober.end(node_id)
                self._record_answer(node_id, now)
            case _:
                return self._handle_signal(event, now)
        return []

    def _on_alive(self, event: NodeJoined | NodeReplaced | NodeRecovered, now: float) -> None:
        """Process the news that a member has joined, restarted or recovered: all evidence against it is void."""
        node = event.node
        has_recovered = isinstance(event, NodeRecovered)
        if has_recovered and node.id in self._suspicions:
            self._counters.false_suspicions += 1
        self._keep(node, now)
        if has_recovered and self._refused.get(node.id) == (node.boot_id, _Refusal.REPORTED):
            self._refused[node.id] = (node.boot_id, _Refusal.DISPROVED)  # It is alive in spite of its closed port.
        self._suspicions.close(node.id)
        self._evidence.clear(node.id)
        if isinstance(event, NodeJoined):
            self._overload.count_arrival(now)
            self._prober.lenient_until = self._overload.lenient_until

    def _handle_signal(self, event: ClusterEvent, now: float) -> list[ClusterEvent]:
        """Process the remaining events, which report what other tasks have observed."""
        match event:
            case ProbeNacked():
                was_asked = self._handle_nack(event, now)
                if was_asked and event.helper in self._peers:
                    self._evidence.answered(event.helper)  # The helper got no answer, but is alive itself.
            case ProbeRefused(node_id=node_id) if node_id in self._peers and not self._ignores_refusals_of(node_id):
                # A refusal only counts within a cycle, and never starts one. Otherwise each helper that is refused too
                # would ask helpers of its own.
                self._prober.refuse(node_id, now)
            case LeaseExpired(node_id=node_id) if node_id in self._peers:
                # Nothing has shown for a long time that the member is alive.
                return self._probe_soon(node_id, now)
            case PeerUnreachable(node_id=node_id) if (node := self._peers.get(node_id)) is not None:
                # A call could not connect to the member. If the member answers probes, this may be reported as a
                # fault of the link. Otherwise, probe the member. `latest` is the phi of the member's latest cycle,
                # which is 0 if that cycle had an answer.
                is_answering = node_id not in self._suspicions and not self._evidence.latest(node_id)
                events = self._links.call_failed(node, event.reason, now, is_answering=is_answering)
                return events or self._probe_soon(node_id, now)
            case NewsAgeMeasured(age=age) if now - age >= self._overload.lenient_until:
                # The time for a refutation depends on how fast gossip is measured to be. News from a mass join is
                # ignored: its slowness would delay verdicts long after gossip is fast again.
                self._dissemination.observe(age, self._n_members, self._prober.loss.one_way)
            case VitalsHeard(node_id=node_id) if (known := self._peers.get(node_id)) is not None:
                # The member has reported its network coordinates and its stalls.
                if event.coordinates is not None and is_sane(event.coordinates):
                    self._peers.set_coordinates(node_id, event.coordinates)
                if event.stall != known.stall:
                    self._peers.put(attrs.evolve(known, stall=event.stall), self._rng)
            case Stalled():
                self._overload.record_handler(event.handler, event.seconds, now)
        return []

    def _ignores_refusals_of(self, node_id: str) -> bool:
        """Return whether a member's refusals are ignored, because it is alive although its advertised port is closed.

        That is the case if it was suspected because of refusals, and has then recovered. From then on its refusals
        neither start a suspicion nor hasten a verdict.
        """
        member = self._peers.get(node_id)
        return member is not None and self._refused.get(node_id) == (member.boot_id, _Refusal.DISPROVED)

    def _handle_nack(self, event: ProbeNacked, now: float) -> bool:
        """Process a helper's report that it got no answer either; return whether that helper had been asked."""
        is_refused = event.refused and not self._ignores_refusals_of(event.node_id)
        return self._prober.handle_nack(attrs.evolve(event, refused=is_refused), now)

    def _keep(self, node: NodeInfo, now: float) -> None:
        """Store the latest information about a member. If it has restarted, all state about its old process goes."""
        old = self._peers.get(node.id)
        if old is not None and old.boot_id != node.boot_id:
            self._remove(node.id)
        if not len(self._peers):
            # This is the first member. The random start keeps nodes from probing in step.
            self._period_at = now + self._period * self._rng.random()
            self._overload.hold_stalls(now)  # Announce no stalls until it is clear whether this is a mass join.
        self._peers.put(node, self._rng)

    def _remove(self, node_id: str) -> None:
        if node_id not in self._peers:
            return
        self._peers.remove(node_id)
        self._suspicions.close(node_id)
        for part in (self._prober, self._evidence, self._links, self._schedule):
            part.forget(node_id)
        if not len(self._peers):
            self._isolation.end()

    # --- suspicions

    def _open_suspicion(self, node: NodeInfo, now: float, age: float = 0.0) -> bool:
        """Start a suspicion of a member's present incarnation; return False if there is one already.

        The clock starts when the first accuser spoke, ``age`` seconds ago, so that all nodes reach their verdicts at
        the same time. But however old the news is, the suspect loses no more time than gossip needs to spread.
        """
        suspicion = self._suspicions.get(node.id)
        if suspicion is not None and (suspicion.boot_id, suspicion.incarnation) == (node.boot_id, node.incarnation):
            return False
        # `pause` is for how long a live suspect may be silent: the configured tolerance, plus the stalls that the
        # suspect has announced. `node.stall` is rounded to a class, so the longest stall of that class is assumed.
        # `_LONGEST_PAUSE` limits that sum, but never shortens the configured tolerance itself.
        tolerance = self._config.pause_tolerance
        suspicion = open_suspicion(
            boot_id=node.boot_id,
            incarnation=node.incarnation,
            phi=self._config.conviction_phi,
            n_members=self._n_members,
            pause=max(tolerance, min(tolerance + longest_of_class(node.stall), _LONGEST_PAUSE)),
            spread=self._spread,
            now=now - min(age, self._spread),
        )
        self._suspicions.open(node.id, suspicion)
        return True

    def _on_suspected(self, event: NodeSuspected, now: float) -> list[ClusterEvent]:
        """Open a suspicion, and probe the suspect if this node is one of the nodes that must check it."""
        node = event.node
        if not self._open_suspicion(node, now, event.age):
            return []
        self._counters.suspicions += 1
        if self._local_id in event.accusers:
            return []  # This node has just probed the member, which is why it accuses it.
        # Only the confirmers check a suspicion. But if the suspicion has no accusers, every node checks it.
        must_check = not event.accusers or is_confirmer(
            node.id, node.boot_id, node.incarnation, confirmer_id=self._local_id, n_members=self._n_members
        )
        if not must_check:
            return []
        return self._probe(node.id, now)

    def _handle_accusation(self, event: Accused, now: float) -> None:
        """Add an accuser's evidence to the suspicion that it belongs to."""
        suspicion = self._suspicions.get(event.node_id)
        if suspicion is None or (suspicion.boot_id, suspicion.incarnation) != (event.boot_id, event.incarnation):
            return
        at = max(now, self._judge_from)  # The evidence may make the verdict due, which must wait after a stall.
        is_refused = event.refused and not self._ignores_refusals_of(event.node_id)
        if is_refused:
            self._refused[event.node_id] = (event.boot_id, _Refusal.REPORTED)
        self._suspicions.accuse(event.node_id, event.accuser, event.phi, at, refused=is_refused)
        if self._isolation.is_on:
            # If other nodes accuse the same members, this node is not cut off after all.
            self._reconsider(now)

    def _reconsider(self, now: float) -> list[ClusterEvent]:
        """Decide anew whether this node itself is cut off.

        The result has an event only if an isolation begins. So the callers that know that this node is isolated
        already can ignore it. The end of an isolation is reported separately, by ``Isolation.take_end``.
        """
        return self._evidence.reconsider(_GIVE_UP_TIMEOUTS * (self._config.pause_tolerance + self._spread), now)

    # --- answers

    def _handle_answer(self, event: ProbeAnswered, now: float) -> list[ClusterEvent]:
        """Process the answer to a ping, and publish this node's coordinates and loss rate if they have changed much."""
        match self._prober.handle_answer(event, now):
            case Answer.DIRECT:
                self._links.answered_directly(event.node_id)
            case Answer.NOTHING:
                return []  # The answer belongs to no ping that is remembered.
        # An answer through a helper gets here too: it shows that the member is alive, but says nothing about the link.
        self._record_answer(event.node_id, now)
        position = self._prober.position
        lost = self._prober.loss.recent_one_way
        has_loss_changed = abs(lost - self._published_loss) > _LOSS_STEP
        if not has_loss_changed and not position.should_publish(self._prober.round_trips.typical, now):
            return []
        return [self._own_vitals(now)]

    def _own_vitals(self, now: float) -> ClusterEvent:
        """Return the event that tells membership this node's coordinates, stalls and loss rate."""
        self._published_loss = self._prober.loss.recent_one_way
        coordinates = self._prober.position.publish(now)
        stall = self._overload.announced_stall
        return OwnVitals(coordinates=coordinates, stall=stall, loss=self._published_loss, at=now)

    def _record_answer(self, node_id: str, now: float) -> None:
        """Record that a member has answered."""
        self._evidence.answered(node_id)
        suspicion = self._suspicions.get(node_id)
        if suspicion is not None:
            suspicion.missed_at = -math.inf  # This node's earlier failure to reach the suspect supports no verdict now.
        if self._isolation.is_on:
            self._reconsider(now)

    # --- the ends of cycles

    def _end(self, cycle: Cycle, now: float) -> list[ClusterEvent]:
        """End a cycle that got no direct answer."""
        self._prober.end(cycle.node_id)
        node = self._peers[cycle.node_id]
        return self._end_helped(cycle, node, now) if cycle.is_helped else self._fail(cycle, node, now)

    def _end_helped(self, cycle: Cycle, node: NodeInfo, now: float) -> list[ClusterEvent]:
        """End a cycle that only a helper got an answer to: the member is alive, but the direct link may be broken."""
        events = self._links.answered_through_others(node, cycle.started_at, now)
        if self._links.should_probe_again(node.id):
            self._prober.begin(node.id, cycle.started_at + self._period)  # The cycle starts one period after this one.
        return events

    def _fail(self, cycle: Cycle, node: NodeInfo, now: float) -> list[ClusterEvent]:
        """End a cycle without any answer, and accuse the member if the evidence suffices."""
        self._counters.failed_probes += 1
        if self._prober.is_lenient(cycle, now):
            return []  # During a mass join, silence means nothing.
        # `silence` is the probability that a live member would have left all these pings unanswered.
        silence = self._prober.silence(cycle, now)
        phi = self._evidence.failed(cycle, silence)
        events = self._reconsider(now)
        if self._isolation.is_on:
            return events

        suspicion = self._suspicions.get(node.id)
        if suspicion is not None:
            suspicion.missed_at = now
        # Any evidence counts against a suspect. A new suspicion needs enough phi, or a refusal.
        is_too_weak = suspicion is None and phi < self._config.suspicion_phi and not cycle.is_refused
        if is_too_weak:
            self._repeat_if_lossy(node.id, cycle, silence)
            return []
        earlier_phi = None if suspicion is None else suspicion.accusers.get(self._local_id)
        if earlier_phi is not None:
            # This node has accused the member before. The new failure adds at least a fixed step to that phi.
            phi = max(phi, earlier_phi + REPEATED_FAILURE)
        return [
            Suspicion(
                node_id=node.id,
                boot_id=node.boot_id,
                incarnation=node.incarnation,
                phi=phi,
                refused=cycle.is_refused,
                at=now,
            )
        ]

    def _repeat_if_lossy(self, node_id: str, cycle: Cycle, silence: float) -> None:
        """Repeat a failed cycle in the next period, if packet loss may be why its evidence is too weak to accuse.

        A live member can seem dead for two reasons: its answers were lost (the probability ``silence``), or this node
        itself is at fault. The cycle's phi is ``-log10`` of the sum of both probabilities, so to accuse, that sum must
        fall to ``threshold``. Another cycle reduces only ``silence``, so it is only worthwhile if ``silence`` is a
        large part of the threshold.
        """
        threshold = 10.0**-self._config.suspicion_phi
        may_be_loss = silence > threshold / 2
        if may_be_loss and cycle.repeats < _MAX_REPEATS:
            self._prober.begin(node_id, cycle.started_at + self._period, after=cycle, silence=silence)

    # --- timers

    def next_timer(self) -> float | None:
        """Return the Trio time at which :meth:`on_timer` is due; None while there are no other members."""
        if not len(self._peers):
            return None
        first = min(self._period_at, self._isolation.gives_up_at)
        return earlier(first, earlier(self._prober.timers.next(), self._suspicions.next_timer()))

    def on_timer(self, now: float) -> list[ClusterEvent]:
        """Do what is due: the next ping of each cycle, the next cycle, the ends of cycles, verdicts."""
        self._notice_lag(now)
        events: list[ClusterEvent] = []
        while (due := self._prober.timers.pop(now)) is not None:
            events += self._advance(*due, now)
        if now >= self._period_at and len(self._peers):
            events += self._next_period(now)
        while (judged := self._suspicions.pop(now)) is not None:
            events += self._judge(*judged, now)
        if now >= self._isolation.gives_up_at:
            events += self._give_up(now)
        return events + self._isolation.take_end(now)

    def _advance(self, node_id: str, at: float, now: float) -> list[ClusterEvent]:
        """Take the step of a cycle that was due ``at``: send its next ping, or end it."""
        cycle = self._prober.cycles[node_id]
        is_over = cycle.is_exhausted or (cycle.is_helped and now >= cycle.ends_at)
        if not is_over:
            return [self._prober.attempt(cycle, now)]
        if self._is_late(at, now) and not cycle.is_postponed:
            # The answer may be waiting in the socket.
            cycle.is_postponed = True
            self._prober.timers.set(node_id, now + self._grace)
            return []
        return self._end(cycle, now)

    def _judge(self, node_id: str, suspicion: OpenSuspicion, at: float, now: float) -> list[ClusterEvent]:
        """Look at a suspicion that was due ``at``, and give the verdict unless there is a reason to wait.

        A suspicion is normally due twice: shortly before its verdict, for a last probe, and then for the verdict. This
        method uses three of its times:

        * ``verdict_at`` is when the suspect's time to refute is over, given the evidence so far.
        * ``latest_at`` is the limit to which stalls of this node can postpone ``verdict_at``.
        * ``missed_at`` is when a cycle of this node has last failed to reach the suspect.
        """
        if self._is_late(at, now) and not suspicion.is_postponed:
            # The refutation may be waiting in the socket.
            suspicion.is_postponed = True
            self._suspicions.reschedule(node_id, now + self._grace)
            return []
        suspicion.is_postponed = False
        if not suspicion.is_refused() and self._suspicions.slow_down(node_id, self._overload.slowness(now), now):
            return []  # The machine has become more overloaded, so `slow_down` has scheduled a later look.
        if not suspicion.is_rechecked and now < suspicion.verdict_at:
            # The verdict is near, and accusers probe the suspect once more.
            suspicion.is_rechecked = True
            self._suspicions.reschedule(node_id, suspicion.verdict_at)
            return self._probe(node_id, now) if self._local_id in suspicion.accusers else []

        # No node convicts on reports alone: it must have just failed to reach the suspect itself, or it probes again.
        # On a node that keeps stalling, each failed probe may be too old by now, which would put the verdict off
        # forever. So from `latest_at` on, the probe's age is measured in this node's lengthened periods.
        slowdown = self._prober.slowdown if now >= suspicion.latest_at else 1
        is_own_failure_stale = now - suspicion.missed_at > _FRESH_PERIODS * self._period * slowdown
        if self._isolation.is_on or is_own_failure_stale:
            return self._postpone_verdict(node_id, suspicion, now)

        # The suspicion is closed when membership reports the failure. Until then, the verdict is repeated.
        self._suspicions.reschedule(node_id, now + self._period)
        reason = (
            f"no answer to {len(suspicion.accusers)} accusers "
            f"(evidence {suspicion.evidence:.1f} of {suspicion.need:.1f}), "
            f"and no refutation for {now - suspicion.started_at + suspicion.paused:.1f} s"
        )
        return [_verdict(node_id, suspicion, reason, now)]

    def _postpone_verdict(self, node_id: str, suspicion: OpenSuspicion, now: float) -> list[ClusterEvent]:
        """Postpone a verdict until this node itself has failed to reach the suspect."""
        has_waited = not math.isinf(suspicion.waits_until)
        if not has_waited and self._local_id not in suspicion.accusers:
            # The accusers' verdict will probably arrive soon. Waiting for it keeps a death from making all nodes probe.
            suspicion.waits_until = now + _ACCUSERS_FIRST * suspicion.spread
            self._suspicions.reschedule(node_id, suspicion.waits_until)
            return []
        self._suspicions.reschedule(node_id, now + self._period)
        return self._probe(node_id, now)

    def _give_up(self, now: float) -> list[ClusterEvent]:
        """Declare unreachable members failed, for this node alone, while it is cut off."""
        if self._is_late(self._isolation.gives_up_at, now) and not self._isolation.is_postponed:
            # Answers may be waiting in the socket.
            self._isolation.postpone(now + self._grace)
            return []
        reason = "no answer, and this node is cut off"
        return [_verdict(node.id, node, reason, now, is_local=True) for node in self._evidence.expired_members(now)]

    def _next_period(self, now: float) -> list[ClusterEvent]:
        """Begin a period: probe the next member in turn, and the members that wait for a probe out of turn."""
        self._period_at = max(self._period_at + self._period * self._prober.slowdown, now)
        # Partition detection must know when this detector is too slow to notice a cut in time. That is so if its
        # periods are more than twice as long as usual, and during a mass join.
        slowed = [ProbesSlowed(at=now)] if self._prober.slowdown > _MAX_SLOWDOWN // 2 else []
        if now < self._overload.lenient_until:
            slowed.append(ProbesSlowed(by_mass_join=True, at=now))
        if now > self._judge_from + self._period:
            # A whole period has passed without a stall.
            self._prober.slowdown = max(self._prober.slowdown // 2, 1)
        self._prober.forget_old_pings(now)
        self._schedule.begin_period(now)
        node_id = self._schedule.next()
        events = [] if node_id is None else self._probe(node_id, now)
        for waiting in self._schedule.waiting():
            events += self._probe(waiting, now)
        return [*events, *slowed]

    def _probe(self, node_id: str, now: float) -> list[ClusterEvent]:
        """Start a cycle now, even if it was scheduled for later, unless its first ping has already been sent."""
        cycle = self._prober.begin(node_id, now)
        if cycle.seqs:  # The sequence numbers of the pings that the cycle has sent.
            return []
        cycle.started_at = now
        return [self._prober.attempt(cycle, now)]

    def _probe_soon(self, node_id: str, now: float) -> list[ClusterEvent]:
        """Probe a member out of turn: now, or in one of the next periods if this period has had many such probes."""
        return self._probe(node_id, now) if self._schedule.may_probe(node_id) else []

    # --- stalls of this node

    def on_tick(self, lateness: float, now: float) -> list[ClusterEvent]:
        """Process the lateness, in seconds, of this node's own regular tick."""
        self._notice_lag(now)
        self._tick_at = now + self._config.tick_interval
        before = self._overload.announced_stall
        # An isolation may end because the last member is gone. No timer runs then, so the tick must report it.
        events = self._overload.observe(lateness, now) + self._isolation.take_end(now)
        return events if self._overload.announced_stall == before else [self._own_vitals(now), *events]

    def expect_tick(self, at: float) -> None:
        """Set when the next tick is due, if that is not ``tick_interval`` after the last one."""
        self._tick_at = at

    @property
    def _grace(self) -> float:
        """The seconds by which a late decision is postponed, so that the waiting datagrams are read first."""
        return self._period / 8

    def _is_late(self, due: float, now: float) -> bool:
        """Return whether this timer or the tick is so late that unread datagrams may wait in the socket."""
        return now - min(due, self._tick_at) > self._period / 20

    def _notice_lag(self, now: float) -> None:
        """Find out from overdue timers whether this node has just stalled, and if so, allow for the stall."""
        due = self.next_timer()
        lag = now - (self._tick_at if due is None else min(due, self._tick_at))
        if lag > self._period / 4:
            self._pause_for_stall(lag, now)

    def _pause_for_stall(self, lag: float, now: float) -> None:
        """Pause all clocks for a stall of ``lag`` seconds, and slow down the next periods.

        ``prober.py`` and ``suspicion.py`` limit these pauses. After a stall of more than ``pause_tolerance``, the
        clocks of the suspicions restart instead.

        A stall causes no additional pings: on an overloaded machine, they would keep it overloaded. Instead, it
        lengthens the next periods, up to fourfold. Each period without a stall halves them again.
        """
        is_long = lag > self._config.pause_tolerance
        self._judge_from = now + self._period / 4
        # Until the overdue tick has run, its due time would make `_notice_lag` find this same stall at each event.
        self._tick_at = math.inf
        longest = partial(self._longest_stall, lag)
        self._prober.delay(lag, now, resume_at=self._judge_from, longest_stall=longest)
        self._prober.slowdown = min(self._prober.slowdown + 1, _MAX_SLOWDOWN)
        self._period_at = max(self._period_at, now)
        self._suspicions.delay(lag, now, judge_from=self._judge_from, is_long=is_long, longest_stall=longest)
        self._isolation.delay(lag, now, judge_from=self._judge_from, is_long=is_long)
        self._links.delay(lag)

    def _longest_stall(self, lag: float, node_id: str) -> float:
        """Return the longest recent stall of this node or a member, which limits how long stalls may delay a verdict.

        The result is infinite, for no limit, if the member has announced long stalls (it is *degraded*), or if this
        machine is severely overloaded, because the member may run on the same machine. In both cases, the member may
        be alive with minutes of unread datagrams in its socket. That cannot be the case if its port is closed.
        """
        own_stall = max(lag, self._overload.stalls.longest)
        node = self._peers[node_id]
        suspicion = self._suspicions.get(node_id)
        is_refused = suspicion is not None and suspicion.is_refused()
        if (node.is_degraded or own_stall > _SEVERE_STALL) and not is_refused:
            return math.inf
        return max(own_stall, longest_of_class(node.stall))


def _verdict(
    node_id: str, of: NodeInfo | OpenSuspicion, reason: str, now: float, *, is_local: bool = False
) -> ClusterEvent:
    return Verdict(
        node_id=node_id, boot_id=of.boot_id, incarnation=of.incarnation, reason=reason, is_local=is_local, at=now
    )
