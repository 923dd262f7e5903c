"""Runs probe cycles: when to ping a member, when to ask other nodes for help, and what the answers measure.

A *cycle* is one probe of one member, the *target*. SWIM (section 4.1) sends one ping with a fixed timeout. Here, pings
are repeated with exponential backoff, as soon as an answer is overdue. A *helper* is another node that is asked to ping
the target too. With a *period* T of 1 s between probes, and answers that take ``r`` = 10 ms, a dead target sees::

    ms      0     10     30     70     150            310                        630
            ping  ping   ping   ping   ping, helpers  ping, helpers, connection  the cycle fails

The steps of a cycle:

* Pings are sent at ``0, r, 3r, 7r, 15r, 31r``, but none after T/2. ``r`` is the time within which nine answers in ten
  arrive, limited to the range from T/100 to T/8.
* Helpers are asked with the first ping after T/10 (but not before the third), and with the next ping. If no helper has
  an answer by the last ping, the target is also asked over a QUIC connection. Any earlier, most answers would merely be
  a little late, and on an overloaded machine these requests would themselves keep it busy.
* The cycle fails when one more ping would be due (at ``63r`` above), but not before 0.4 T and not after T.
* An answer to a helper also proves that the target is alive. The pings still continue, without helpers, to find out
  whether the direct path works.
* The target's host may report that the port is closed, which is called a *refusal*. Helpers are then asked only once,
  to detect a filter on a single path, and no connection is tried.

A cycle is *inconclusive* if packet loss alone can explain its silence; the detector then repeats it.

When this node's own event loop *stalls*, most answers are late but not lost, and more pings would keep an overloaded
machine busy. So a stall pauses the cycles in progress (:meth:`Prober.delay`), and later cycles are stretched by a
``slowdown`` factor (Lifeguard's local health multiplier). A refusal ends the slowdown of its cycle, because no late
answer is expected then.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from rpcnet._core.membership.messages import FIRST_RELAY_SEQ
from rpcnet._core.signals import Coordinates, ProbeAnswered, ProbeDue, ProbeNacked
from rpcnet._core.timers import Timers
from rpcnet.config import DetectorConfig

from .coordinates import ORIGIN, Position, distance, is_sane
from .phi import LossModel, Trial, silence_probability
from .probe_schedule import Peers
from .round_trips import RoundTripModel
from .suspicion import SuspicionTable

if TYPE_CHECKING:
    import random

HELPER_PINGS = 3
"""How many pings a helper sends to the target."""

ASKING_AFTER = 0.1
"""The part of a period after which helpers are asked."""

_PING_STEPS = (0, 1, 3, 7, 15, 31)  # The times of the pings, in *steps*; a step is the ``r`` of the file's header.
_SHORTEST_STEP = 0.01  # This and the next are parts of a period.
_EARLIEST_END = 0.4
_FIRST_ASKING = 2  # The index of the earliest ping that may be sent with requests to helpers.


def schedule(q90: float, period: float) -> tuple[tuple[float, ...], float]:
    """Return the offsets of a cycle's pings and its length, in seconds; nine in ten answers arrive within ``q90``."""
    step = min(max(q90, _SHORTEST_STEP * period), period / 8)
    offsets = tuple([step * count for count in _PING_STEPS if step * count <= period / 2])
    overdue = step * (2 ** len(offsets) - 1)  # When the next ping would be due.
    return offsets, min(max(overdue, _EARLIEST_END * period), period)


class Cycle(msgspec.Struct, eq=False):
    """One attempt to get an answer from a node, with all its pings.

    The times of the pings and of the end are relative to ``started_at``, so moving the start moves all remaining steps.
    These events change the timetable::

        event                               method          effect
        a ping is sent late                 Prober.attempt  the start moves by the lateness, unless after a refusal
        this node stalls                    Prober.delay    the start moves by the stall, which is added to `paused`
        it stalls, and pauses are used up   Prober.delay    an overdue end waits once for the socket: `is_postponed`
        the target's port is closed         Prober.refuse   the slowdown is undone, and an overdue step is due now

    The detector also sets ``is_postponed``, when it puts off an end that it handles late.
    """

    node_id: str
    boot_id: int
    started_at: float
    """When the first ping is due. Delays move this time forward, even after that ping."""
    offsets: tuple[float, ...]
    """When the pings are due, relative to the start."""
    length: float
    """When the cycle fails, relative to the start."""
    asks_from: float = 0.0
    """When helpers may be asked, relative to the start."""
    silence: float = 1.0
    """If this cycle repeats inconclusive ones: how probable their silence was for a live target."""
    repeats: int = 0
    """How many inconclusive cycles directly precede this one."""
    slowdown: int = 1
    """The factor by which the cycle's times were stretched because this node lags."""
    seqs: list[int] = msgspec.field(default_factory=list)
    """The sequence numbers of the pings sent. Their count is the index in ``offsets`` of the next ping."""
    trials: list[Trial] = msgspec.field(default_factory=list)
    """The attempts to get an answer: each ping, and each request to a helper.

    A ``Trial`` has its time, the probability that it is lost, and its ``hops``: 1 for a ping, 2 for a request to a
    helper, and 0 once that helper has reported that it got no answer, so that no answer can still be on its way.
    ``phi.py`` judges the silence from these.
    """
    helpers: dict[tuple[int, str], int] | None = None
    """The index in ``trials`` of each request to a helper, by sequence number and helper; None if none was asked."""
    nacks: int = 0
    """How many helpers reported that they got no answer either."""
    is_refused: bool = False
    """Whether the target's host reported its port as closed."""
    is_helped: bool = False
    """Whether a helper got an answer."""
    is_postponed: bool = False
    """Whether the cycle's end was postponed because this node was late."""
    paused: float = 0.0
    """Seconds for which stalls of this node have paused the cycle."""

    @property
    def next_at(self) -> float:
        """When the next ping, or the end, is due."""
        sent = len(self.seqs)
        return self.started_at + (self.offsets[sent] if sent < len(self.offsets) else self.length)

    @property
    def ends_at(self) -> float:
        """When the cycle fails."""
        return self.started_at + self.length

    @property
    def is_exhausted(self) -> bool:
        """Whether all pings have been sent."""
        return len(self.seqs) == len(self.offsets)

    @property
    def _first_asking(self) -> int:
        """The index of the first ping that is sent with requests to helpers."""
        late_enough = [i for i, offset in enumerate(self.offsets) if i >= _FIRST_ASKING and offset >= self.asks_from]
        return late_enough[0] if late_enough else len(self.offsets) - 1

    @property
    def asks_helpers(self) -> bool:
        """Whether the next ping is sent with requests to helpers."""
        # Helpers are asked with two consecutive pings, or only with the first of them after a refusal.
        pings_since = len(self.seqs) - self._first_asking
        is_due = pings_since == 0 or (pings_since == 1 and not self.is_refused)
        return is_due and not self.is_helped

    @property
    def asks_connection(self) -> bool:
        """Whether the next ping is sent with a request over a connection, which only the last ping is."""
        return len(self.seqs) == len(self.offsets) - 1 and not (self.is_refused or self.is_helped)

    @property
    def were_helpers_silent(self) -> bool:
        """Whether helpers were asked and none of them reported anything."""
        return self.helpers is not None and self.nacks == 0

    def refuse(self) -> None:
        """Record that the target's port is closed, and return to the usual pace."""
        self.offsets = tuple([offset / self.slowdown for offset in self.offsets])
        self.length /= self.slowdown
        self.asks_from /= self.slowdown
        self.is_refused = True
        self.slowdown = 1

    def move_to(self, now: float) -> None:
        """If the next step is overdue, make it due now, and move the later ones by as much."""
        self.started_at += max(now - self.next_at, 0.0)

    def nack(self, seq: int, helper: str, unanswered: float) -> bool:
        """Record that a helper got no answer; return False if it was not asked, or has reported before.

        ``unanswered`` is the probability that all of the helper's pings to a live target were lost.
        """
        index = None if self.helpers is None else self.helpers.get((seq, helper))
        if index is None or self.trials[index].hops == 0:
            return False
        self.trials[index] = msgspec.structs.replace(self.trials[index], loss=unanswered, hops=0)
        self.nacks += 1
        return True


# For how many periods a ping is remembered, so that late answers still count as signs of life and as measurements.
_LATE_ANSWERS = 4.0
_MOST_STALLS = 4  # The pauses of one cycle add up to at most this many times the longest recent stall.
_BRIEF_SLOWDOWN = 2  # A node that has slowed down by more than this factor sends fewer pings.
_SURE = 0.5  # Coordinates with a greater error are not used to time pings.
_ZONE = "zone"


class Answer(enum.Enum):
    """What an answer shows."""

    DIRECT = "direct"
    """The member is alive, and the path to it works."""
    INDIRECT = "indirect"
    """The member is alive."""
    NOTHING = "nothing"
    """The answer belongs to no remembered ping."""


class Prober:
    """Runs the cycles of one node. It returns requests for pings, which membership sends."""

    def __init__(
        self, *, config: DetectorConfig, peers: Peers, suspicions: SuspicionTable, rng: random.Random, now: float
    ) -> None:
        self._config = config
        self._period = config.probe_interval
        self._peers = peers
        self._suspicions = suspicions
        self._rng = rng
        self._sent: dict[int, tuple[str, float]] = {}
        """The target and the time of each recent ping, by sequence number, the oldest first."""
        self._seq = rng.randrange(FIRST_RELAY_SEQ)
        """The latest ping's sequence number. The numbers from ``FIRST_RELAY_SEQ`` on are for pings sent as a helper."""
        self._measured_from = now
        """The end of this node's last stall. Answers to earlier pings do not measure the network."""
        self.cycles: dict[str, Cycle] = {}
        """The cycles in progress, by member."""
        self.started = 0
        """How many cycles were started, including repeated cycles and restarts after a stall."""
        self.slowdown = 1
        """The factor by which new cycles take longer than usual, because this node stalls."""
        self.lenient_until = -math.inf
        """Until when the silence of a member means nothing, unless its port is closed; see ``overload.py``."""
        self.timers = Timers[str]()
        """When the next step of each cycle is due."""
        self.loss = LossModel()
        self.position = Position()
        """This node's network coordinates."""
        # Until something is measured, a round trip is assumed to take a fiftieth of the period.
        self.round_trips = RoundTripModel(config.probe_interval / 50, self._predict)

    @property
    def is_waiting(self) -> bool:
        """Whether any cycle has not begun yet, or lacks an overdue answer. The detector then ticks more often.

        An answer is overdue if the cycle has sent a second ping, or repeats an inconclusive cycle.
        """
        # With no ping, the cycle has not begun. With exactly one, its answer is not overdue yet.
        return any(len(cycle.seqs) != 1 or cycle.repeats for cycle in self.cycles.values())

    # --- predictions

    def _predict(self, node_id: str) -> float | None:
        """Return the round trip predicted from coordinates, if both nodes' coordinates are certain enough."""
        own = self.position.coordinates
        if _error_of(own) > _SURE:
            return None
        theirs = self._peers.coordinates(node_id)
        return None if theirs is None or _error_of(theirs) > _SURE else distance(own, theirs)

    def rtt(self, node_id: str) -> float | None:
        """Return the round trip to a member in seconds: measured recently, or predicted if both have coordinates."""
        measured = self.round_trips.measured(node_id)
        if measured is not None or not self.position.is_known:
            return measured
        theirs = self._peers.coordinates(node_id)
        if theirs is None or _error_of(theirs) >= _error_of(ORIGIN):
            return None  # The member has not found its position yet.
        return distance(self.position.coordinates, theirs)

    def silence(self, cycle: Cycle, now: float) -> float:
        """Return how probable the silence of a cycle, and of the cycles that it repeats, is if the member is alive."""
        return cycle.silence * silence_probability(self.round_trips, cycle.node_id, cycle.trials, now)

    # --- cycles

    def begin(self, node_id: str, at: float, *, after: Cycle | None = None, silence: float = 1.0) -> Cycle:
        """Return the cycle in progress to a member, or a new cycle that starts at ``at``; a member has at most one.

        A cycle that repeats an inconclusive one gets that cycle as ``after``, and the probability of its ``silence``.
        """
        cycle = self.cycles.get(node_id)
        if cycle is None:
            boot_id = self._peers[node_id].boot_id
            period = self._period * self.slowdown
            # If this node has slowed down a lot, the measured round trip is ignored. ``schedule`` limits the step, so
            # passing a whole period gives the longest step, and the fewest pings.
            q90 = self.round_trips.q90(node_id) if self.slowdown <= _BRIEF_SLOWDOWN else period
            offsets, length = schedule(q90, period)
            repeats = 0 if after is None else after.repeats + 1
            asks_from = ASKING_AFTER * period
            cycle = Cycle(node_id, boot_id, at, offsets, length, asks_from, silence, repeats, self.slowdown)
            self.cycles[node_id] = cycle
            self.started += 1
            self.timers.set(node_id, at)
        return cycle

    def attempt(self, cycle: Cycle, now: float) -> ProbeDue:
        """Send the next ping of a cycle, and requests to helpers if they are due."""
        seq = (self._seq + 1) % FIRST_RELAY_SEQ
        self._seq = seq
        if not cycle.is_refused and now - cycle.next_at > _SHORTEST_STEP * self._period:
            # This ping is late, so the remaining steps move too. Otherwise all overdue pings and requests to helpers
            # would leave at once, before the first answer can be read. After a refusal, no answer is expected.
            cycle.move_to(now)
        may_ask = not self.is_lenient(cycle, now)
        helpers = self._choose_helpers(cycle) if may_ask and cycle.asks_helpers else ()
        fallback = may_ask and cycle.asks_connection
        # Record the ping and the requests only now, because the two properties above refer to the next ping.
        cycle.seqs.append(seq)
        cycle.trials.append(Trial(now, self.loss.round_trip))
        if helpers:
            asked = cycle.helpers or {}
            cycle.helpers = asked
            through_helper = Trial(now, self.loss.through_helper(HELPER_PINGS), hops=2)
            for helper in helpers:
                asked[seq, helper] = len(cycle.trials)
                cycle.trials.append(through_helper)
        self._sent[seq] = (cycle.node_id, now)
        self.timers.set(cycle.node_id, cycle.next_at)
        return ProbeDue(
            node_id=cycle.node_id,
            boot_id=cycle.boot_id,
            seq=seq,
            helpers=helpers,
            remaining=cycle.ends_at - now,
            fallback=fallback,
            is_first=len(cycle.seqs) == 1 and not cycle.repeats,
            at=now,
        )

    def is_lenient(self, cycle: Cycle, now: float) -> bool:
        """Return whether a target's silence is excused, so that no helpers or connections are asked.

        Silence is excused until ``lenient_until``, because many nodes are joining. A closed port is never excused,
        whether it is known from this cycle or from a suspicion.
        """
        if now >= self.lenient_until or cycle.is_refused:
            return False
        suspicion = self._suspicions.get(cycle.node_id)
        return suspicion is None or not suspicion.is_refused()

    def end(self, node_id: str) -> None:
        if self.cycles.pop(node_id, None) is not None:
            self.timers.cancel(node_id)

    def forget(self, node_id: str) -> None:
        self.end(node_id)
        self.round_trips.forget(node_id)

    def delay(self, lag: float, now: float, *, resume_at: float, longest_stall: Callable[[str], float]) -> None:
        """Pause all cycles for the ``lag`` seconds of a stall of this node, and ignore earlier pings in measurements.

        Nothing is sent again before ``resume_at``, because the answers may be waiting in the socket.
        ``longest_stall`` returns the longest recent stall of this node or of a given member.

        The pauses of one cycle add up to at most four times that stall, which is enough for several round trips.
        Without a limit, a node that is late in every iteration of its loop would hardly ever finish a cycle.
        """
        self._measured_from = now
        for node_id, cycle in self.cycles.items():
            if cycle.paused >= _MOST_STALLS * longest_stall(node_id):
                # The cycle has used up its pauses. But if it would fail now, its answer may be waiting in the socket.
                # So its end is postponed until `resume_at`, though only once.
                reads_first = cycle.is_exhausted and cycle.ends_at <= now and not cycle.is_postponed
                cycle.is_postponed = cycle.is_postponed or reads_first
                self.timers.set(node_id, resume_at if reads_first else max(cycle.next_at, now))
                continue
            # Shift the cycle and its trials, as if the stall had not happened. A cycle that began during the stall has
            # only lost a part of it.
            pause = min(lag, max(now - cycle.started_at, 0.0))
            cycle.started_at += pause
            cycle.paused += pause
            cycle.trials = [msgspec.structs.replace(trial, at=min(trial.at + pause, now)) for trial in cycle.trials]
            self.timers.set(node_id, max(cycle.next_at, resume_at))

    def forget_old_pings(self, now: float) -> None:
        """Forget the pings that are too old for an answer to count."""
        while self._sent:
            seq, (_, sent_at) = next(iter(self._sent.items()))
            if sent_at > now - _LATE_ANSWERS * self._period:
                break
            del self._sent[seq]

    def _choose_helpers(self, cycle: Cycle) -> tuple[str, ...]:
        """Choose random members that are not suspected, preferring new helpers and different zones."""
        target = cycle.node_id
        count = self._config.indirect_probes
        asked = {helper: None for _, helper in cycle.helpers or ()}
        suspicions = self._suspicions
        able = self._peers.sample(2 * count, self._rng, lambda node_id: node_id != target and node_id not in suspicions)
        # Helpers that were not asked yet come first. Among them, the first node of each zone precedes any second one,
        # and nodes without a zone precede both. `order` keeps the random order among equals.
        seen_in_zone: dict[str | None, int] = {}
        ranked: list[tuple[bool, int, int, str]] = []
        for order, node in enumerate(able):
            zone = node.tags.get(_ZONE)
            seen_in_zone[zone] = seen_in_zone.get(zone, 0) + 1
            rank_in_zone = 0 if zone is None else seen_in_zone[zone]
            ranked.append((node.id in asked, rank_in_zone, order, node.id))
        return tuple(node_id for *_, node_id in sorted(ranked)[:count])

    # --- answers

    def handle_answer(self, event: ProbeAnswered, now: float) -> Answer:
        """Process an answer; a direct answer ends its cycle."""
        node_id = event.node_id
        seq = event.seq
        pinged_id, sent_at = self._sent.get(seq, (None, 0.0))
        if pinged_id != node_id or node_id not in self._peers:
            return Answer.NOTHING
        cycle = self.cycles.get(node_id)
        if event.via is not None:
            # The answer has come through a helper. The ping stays in `_sent`, because a direct answer may still follow.
            if cycle is not None and seq in cycle.seqs:
                cycle.is_helped = True
            return Answer.INDIRECT
        del self._sent[seq]
        if sent_at >= self._measured_from:  # Otherwise a stall of this node has lengthened the round trip.
            self._measure(node_id, event.coordinates, now - sent_at)
            if cycle is not None and seq in cycle.seqs:
                # The pings of this cycle before the answered one count as lost.
                self.loss.observe(lost=cycle.seqs.index(seq))
        self.end(node_id)
        return Answer.DIRECT

    def _measure(self, node_id: str, coordinates: Coordinates | None, rtt: float) -> None:
        """Learn from a measured round trip, and from the coordinates that came with the answer."""
        # This must come first, because the round trip is compared with the prediction from the old coordinates.
        self.round_trips.observe(node_id, rtt)
        if coordinates is not None and is_sane(coordinates):
            self._peers.set_coordinates(node_id, coordinates)
            self.position.measured(coordinates, rtt, self._rng)

    def refuse(self, node_id: str, now: float) -> None:
        """Record that a member's host reported its port as closed; ignored without a cycle in progress."""
        cycle = self.cycles.get(node_id)
        if cycle is not None and not cycle.is_refused:
            cycle.refuse()
            cycle.move_to(now)
            self.timers.set(node_id, cycle.next_at)

    def handle_nack(self, event: ProbeNacked, now: float) -> bool:
        """Record a helper's report that it got no answer (a *nack*); return whether that helper had been asked."""
        cycle = self.cycles.get(event.node_id)
        if cycle is None or not cycle.nack(event.seq, event.helper, self.loss.unanswered(HELPER_PINGS)):
            return False
        if event.refused:
            self.refuse(event.node_id, now)
        return True


def _error_of(coordinates: Coordinates) -> float:
    """Return how uncertain a node's coordinates are."""
    _, _, _, error = coordinates
    return error
