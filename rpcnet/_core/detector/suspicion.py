"""Open suspicions: the accusers of a node, their evidence, and the time of the verdict.

A node that fails to reach a member *accuses* it, with evidence that is measured in *phi*. Every node that hears of the
accusation opens a *suspicion*. If the suspect is alive, it *refutes* the suspicion, by raising its incarnation number.
Otherwise the suspicion ends in a *verdict*: the member has failed. The verdict needs enough evidence, and must wait for
the *minimum timeout*: the longest pause that a live member may have, plus the time in which gossip would spread its
refutation. With weak evidence, it takes up to four times as long. ``phi.py`` has the formulas. This file only computes
when a suspicion is due for a *look*. At a look, ``detector.py`` probes the suspect, gives the verdict, or puts it off.

Evidence:

* A suspicion belongs to one start of the suspect (its *boot id*) and to one incarnation; a refutation ends it.
* The thresholds and the minimum timeout are computed once, when the suspicion starts. They depend on the cluster size
  and on the loss rate, which the very failure in question would otherwise change. Only a closed port (see below)
  shortens the timeout later.
* Of several reports by one accuser, the greatest counts. An accuser that fails to reach the suspect again reports a
  higher phi; see ``evidence.py``.

Probes, which ``detector.py`` makes:

* A few nodes, the *confirmers*, probe a new suspect immediately (:func:`is_confirmer`).
* No node gives a verdict on reports alone. It must have just failed to reach the suspect itself, so a node that has
  missed a refutation hears it from the suspect before it can do harm.
* For that reason, accusers probe the suspect again shortly before the verdict is due. Other nodes first wait for the
  accusers' verdict, and only probe if it does not come. That is rare, so a death does not make all nodes probe.

A closed port:

* A *refusal* is the report of the suspect's host that the port is closed. A process that is merely paused keeps its
  port. So when the accusers with a refusal provide enough evidence on their own, the verdict only waits for the time in
  which a refutation spreads, and not for a possible pause.
* That takes two such accusers, because what the network reports is easily forged. In a cluster of two, there is only
  one possible accuser, whose refusal is enough.

Stalls of this node's own event loop:

* A stall pauses the clock of a suspicion, because the refutation may be waiting in the socket. But these pauses must
  not multiply with the extra time for overload or weak evidence, so the total has a limit, ``latest_at``.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator

import msgspec

from rpcnet._core.timers import Timers

from .phi import MOST_TIMEOUTS, conviction_phi, conviction_time, joint_phi, needed_evidence

CONFIRMERS = 5
"""How many nodes, on average, check a suspicion immediately."""

REFUSED_PHI = 3.0
"""The least evidence of a refusal. A host's report about its port does not depend on the accuser's condition."""

_HASH_BITS = 64
_LEAST_REFUSERS = 2
_STALLS_TO_ANSWER = 4  # Between nodes that keep stalling, a round trip may take this many stalls.
_STALLS_TO_REFUTE = 20  # Gossip takes many iterations of late event loops, so a refutation may take this many.


class OpenSuspicion(msgspec.Struct, eq=False):
    """What this node knows about one suspect.

    A suspicion goes through these steps, unless a refutation ends it. ``detector.py`` acts at each look:

    1. At ``started_at``, the clock starts. Further evidence brings ``verdict_at`` closer.
    2. Shortly before ``verdict_at``, the first look sets ``is_rechecked``, and an accuser probes the suspect again.
    3. At ``verdict_at``, the second look gives the verdict, if this node has just failed to reach the suspect
       (``missed_at``). A node that is cut off gives no verdict here.
    4. Otherwise, a node that is not an accuser waits once for the accusers' verdict (``waits_until``). After that, and
       on an accuser immediately, there is a look and a probe in each period, until the verdict can be given.

    These events delay the steps::

        a look comes late              `is_postponed`: that look is put off once, so that the socket is read first
        this node stalls briefly       `pause` moves `started_at` forward, but `verdict_at` stops at `latest_at`
        this node stalls for long      `restart` goes back to step 1
        this node is more overloaded   `slowness` rises, which moves `verdict_at`; step 2 is repeated
        the suspect is heard           `is_heard` lifts `latest_at`; if that moves `verdict_at`, step 2 is repeated
    """

    boot_id: int
    incarnation: int
    started_at: float
    """The start of the suspicion's clock, in Trio time: when the first accuser spoke. Stalls move it forward."""
    conviction: float
    """The value that :meth:`phi`, which combines evidence and time, must reach for a verdict."""
    need: float
    """The ``evidence`` that is enough for a verdict: ``conviction``, or less in a cluster with too few accusers."""
    spread: float
    """The seconds in which a refutation would reach this node."""
    min_timeout: float
    """The least number of seconds before a verdict, regardless of the evidence."""
    needs_two_refusals: bool
    """Whether a closed port must be seen by two accusers.

    This is False in a cluster of two, where no other node can be asked. A forged refusal is still not enough there: the
    suspect must also leave all pings of a probe unanswered, and any answer before the verdict ends the suspicion.
    """
    slowness: float = 1.0
    """The factor by which the suspect's time is extended, because this node is overloaded."""
    paused: float = 0.0
    """Seconds by which stalls of this node have moved ``started_at``."""
    longest_stall: float = 0.0
    """The longest recent stall of this node or of the suspect, in seconds."""
    stalled_at: float = -math.inf
    """When the last stall of this node ended."""
    is_heard: bool = False
    """Whether the suspect has given a sign of life, however late. The limit ``latest_at`` then no longer applies."""
    evidence: float = 0.0
    """The sum of the accusers' phi."""
    accusers: dict[str, float] = msgspec.field(default_factory=dict)
    """The phi of each accuser, by its id."""
    refusers: dict[str, None] | None = None
    """The accusers that have met a refusal; None if there is none."""
    is_postponed: bool = False
    """Whether the latest look was put off, because this node was late and a refutation may be waiting in its socket."""
    is_rechecked: bool = False
    """Whether step 2 is done, with or without a probe, so that the next look is for the verdict."""
    waits_until: float = -math.inf
    """Until when this node waits for the accusers' verdict in step 4; minus infinity if it has not begun to wait."""
    missed_at: float = -math.inf
    """When this node last failed to reach the suspect itself; minus infinity if never, or if it has answered since."""

    def accuse(self, accuser: str, phi: float, *, refused: bool = False) -> None:
        """Add an accuser's evidence; ``refused`` says that the accuser has found the port closed."""
        if refused:
            phi = max(phi, REFUSED_PHI)
            self.refusers = self.refusers or {}
            self.refusers[accuser] = None
        self.accusers[accuser] = max(phi, self.accusers.get(accuser, 0.0))
        self.evidence = sum(self.accusers.values())
        if self.is_refused():
            # Neither a pause nor an overload closes a port. `detector.py` does not raise `slowness` again after this.
            self.min_timeout = self.spread
            self.slowness = 1.0

    def is_refused(self) -> bool:
        """Whether the accusers with a refusal provide enough evidence on their own."""
        if self.refusers is None or len(self.refusers) < (_LEAST_REFUSERS if self.needs_two_refusals else 1):
            return False
        return sum(self.accusers[refuser] for refuser in self.refusers) >= self.need

    def phi(self, now: float) -> float:
        """Return how strongly the member is suspected now, by evidence and time together."""
        min_timeout = self.slowness * self.min_timeout
        return joint_phi(self.conviction, self.evidence, self.need, now - self.started_at, min_timeout)

    @property
    def verdict_at(self) -> float:
        """When the verdict is due if no more evidence arrives."""
        seconds = conviction_time(self.conviction, self.evidence, self.need, self.min_timeout, self.slowness)
        return min(self.started_at + seconds, self.latest_at)

    @property
    def latest_at(self) -> float:
        """The time beyond which stalls of this node do not postpone the verdict."""
        if self.is_heard:
            # A suspect that is starved of CPU time answers old pings long before it reads that it is suspected. Such
            # an answer does not refute the suspicion, but shows that a refutation is worth waiting for.
            return math.inf
        # Without stalls, the limit is the longest ordinary timeout. If the nodes stall for seconds at a time, an answer
        # or a refutation needs several such stalls, and the limit grows with them.
        time_to_answer = _STALLS_TO_ANSWER * self.longest_stall
        if self.is_refused():
            # With a closed port, the limit only allows for a direct answer, and not for a refutation by gossip.
            limit = max(self.min_timeout, time_to_answer)
        else:
            limit = max(MOST_TIMEOUTS * self.min_timeout + time_to_answer, _STALLS_TO_REFUTE * self.longest_stall)
        return self.started_at - self.paused + limit  # The limit counts from the real start, before any pause.

    def pause(self, lag: float, longest: float, now: float) -> None:
        """Pause the clock for a stall of ``lag`` seconds; ``longest`` is the longest recent stall of either node."""
        # The stall may have begun before the suspicion, and the clock's start must not move into the future.
        seconds = min(lag, now - self.started_at)
        self.started_at += seconds
        self.paused += seconds
        self.longest_stall = longest
        self.waits_until += lag  # This is a deadline and not a start, so it moves by the whole stall.

    def restart(self, now: float) -> None:
        """Give the suspect its whole time again."""
        self.started_at = now
        self.is_rechecked = False
        self.waits_until = -math.inf
        self.paused = 0.0


def open_suspicion(
    *, boot_id: int, incarnation: int, phi: float, n_members: int, pause: float, spread: float, now: float
) -> OpenSuspicion:
    """Start a suspicion.

    Args:
        boot_id: the suspect's boot id.
        incarnation: the suspect's incarnation.
        phi: the phi required for a verdict in a small cluster.
        n_members: the size of the cluster, including this node.
        pause: seconds for which the suspect may be paused.
        spread: seconds in which news reaches all nodes.
        now: when the first accuser spoke, in Trio time.
    """
    conviction = conviction_phi(phi, n_members)
    return OpenSuspicion(
        boot_id=boot_id,
        incarnation=incarnation,
        started_at=now,
        conviction=conviction,
        need=needed_evidence(conviction, n_members),
        spread=spread,
        min_timeout=pause + spread,
        needs_two_refusals=n_members > _LEAST_REFUSERS,
    )


class SuspicionTable:
    """All open suspicions of one node, and when each is due.

    Args:
        lead: seconds before a verdict at which the suspect is probed once more.
    """

    def __init__(self, lead: float) -> None:
        self._lead = lead
        self._suspicions: dict[str, OpenSuspicion] = {}
        self._timers = Timers[str]()

    def __len__(self) -> int:
        return len(self._suspicions)

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._suspicions

    def __iter__(self) -> Iterator[str]:
        return iter(self._suspicions)

    def get(self, node_id: str) -> OpenSuspicion | None:
        """Return the suspicion of a node; None if it is not suspected."""
        return self._suspicions.get(node_id)

    def open(self, node_id: str, suspicion: OpenSuspicion) -> None:
        """Add a suspicion, replacing an earlier one of the same node."""
        self._suspicions[node_id] = suspicion
        self._timers.set(node_id, self._due(suspicion))

    def _due(self, suspicion: OpenSuspicion) -> float:
        """Return when a suspicion must be looked at next: for the last probe, or else for the verdict."""
        lead = 0.0 if suspicion.is_rechecked else self._lead
        return max(suspicion.verdict_at - lead, suspicion.waits_until)

    def close(self, node_id: str) -> None:
        """End the suspicion of a node, if there is one."""
        if self._suspicions.pop(node_id, None) is not None:
            self._timers.cancel(node_id)

    def accuse(self, node_id: str, accuser: str, phi: float, now: float, *, refused: bool) -> None:
        """Add an accuser's evidence. If that makes the verdict overdue, the verdict is due now, not in the past."""
        suspicion = self._suspicions[node_id]
        suspicion.accuse(accuser, phi, refused=refused)
        self._timers.set(node_id, max(self._due(suspicion), now))

    def hear(self, node_id: str, now: float) -> None:
        """Record a sign of life of a node, if it is suspected."""
        if (suspicion := self._suspicions.get(node_id)) is None:
            return
        before = suspicion.verdict_at
        suspicion.is_heard = True
        if suspicion.verdict_at > before:
            # The verdict has moved, so the last probe before it must be made again.
            suspicion.is_rechecked = False
            self.reschedule(node_id, max(self._due(suspicion), now))

    def slow_down(self, node_id: str, slowness: float, now: float) -> bool:
        """Give a suspect more time if this node has become more overloaded; return whether the suspect got more."""
        suspicion = self._suspicions[node_id]
        if slowness <= suspicion.slowness:
            return False
        suspicion.slowness = slowness
        suspicion.is_rechecked = False
        self.reschedule(node_id, max(self._due(suspicion), now))
        return True

    def is_supported(self, node_id: str, local_id: str) -> bool:
        """Return whether any node other than this one accuses a suspect."""
        suspicion = self._suspicions.get(node_id)
        return suspicion is not None and any(accuser != local_id for accuser in suspicion.accusers)

    def delay(
        self,
        lag: float,
        now: float,
        *,
        judge_from: float,
        is_long: bool,
        longest_stall: Callable[[str], float] = lambda _: math.inf,
    ) -> None:
        """Pause the clocks of all suspicions for a stall of ``lag`` seconds, or restart them if it ``is_long``.

        Args:
            lag: the length of the stall.
            now: Trio time.
            judge_from: no suspicion is due before this time, so that the waiting datagrams are read first.
            is_long: whether the stall has exceeded the setting ``pause_tolerance``.
            longest_stall: returns the longest recent stall of this node or of a given suspect. Infinity, the default,
                means that stalls may postpone the verdict without a limit.
        """
        for node_id, suspicion in self._suspicions.items():
            if is_long:
                suspicion.restart(now)
            else:
                suspicion.pause(lag, longest_stall(node_id), now)
            # The next look waits until `judge_from`, so that the socket is read first. But a node that keeps stalling
            # must give its verdict eventually. If `latest_at` had passed by the end of the previous stall, the socket
            # has been read since then, between the two stalls, and the look need not wait again.
            has_read_since_limit = suspicion.latest_at <= suspicion.stalled_at
            suspicion.stalled_at = now
            self._timers.set(node_id, max(self._due(suspicion), now if has_read_since_limit else judge_from))

    def next_timer(self) -> float | None:
        """Return when the first suspicion is due."""
        return self._timers.next()

    def pop(self, now: float) -> tuple[str, OpenSuspicion, float] | None:
        """Return the id of a suspect that is due by ``now``, its suspicion, and when it was due; None if none is.

        The caller must then call :meth:`reschedule`.
        """
        due = self._timers.pop(now)
        if due is None:
            return None
        node_id, at = due
        return node_id, self._suspicions[node_id], at

    def reschedule(self, node_id: str, at: float) -> None:
        """Schedule the next look at a suspicion for ``at``."""
        self._timers.set(node_id, at)


def is_confirmer(node_id: str, boot_id: int, incarnation: int, *, confirmer_id: str, n_members: int) -> bool:
    """Return whether ``confirmer_id`` should check this suspicion immediately.

    The confirmers are chosen by a hash that every node can compute, so this needs no messages: each of the N nodes is
    one with probability ``CONFIRMERS / (N - 2)``.
    """
    if n_members <= CONFIRMERS + 2:
        return True
    text = f"{node_id} {boot_id} {incarnation} {confirmer_id}".encode()
    lot = int.from_bytes(hashlib.blake2b(text, digest_size=_HASH_BITS // 8).digest(), "big")
    # This is ``lot / 2**_HASH_BITS < CONFIRMERS / (n_members - 2)`` in integers. The suspect and its accuser are the 2.
    return lot * (n_members - 2) < CONFIRMERS << _HASH_BITS
