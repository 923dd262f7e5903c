"""Open suspicions: the accusers of a node, their evidence, and the time of the verdict.

The rules of this file:

* A suspicion belongs to one (boot id, incarnation) of one node; a refutation ends it.
* Cluster size, loss and the minimum timeout are fixed when it starts, so that the failures it is about do not change
  it.
* Of several reports by one accuser, the greatest counts. An accuser that fails to reach the suspect again adds half a
  point.
* A process that is merely paused keeps its port. So when the accusers with a refusal (the suspect's host reported its
  port as closed) provide enough evidence on their own, the verdict waits only for the time in which a refutation
  spreads, not for a possible pause. It takes two such accusers, because what the network reports is easily forged. In a
  cluster of two, where no other node can be asked, one is enough: the suspect has also left all pings of a cycle
  unanswered, and any answer within that time ends the suspicion.
* Stalls of this node pause the clock, but that does not multiply with the time for overload or weak evidence. Together
  they give a suspect four times the minimum timeout, plus four of the longest recent stalls of either node. Gossip
  takes many turns of late event loops, so that limit is at least 20 stalls. For a closed port, it is the minimum
  timeout, and at least four stalls.
* Any ping or answer of the suspect lifts that limit. A starved node answers old pings long before it reads that it is
  suspected.
* No node convicts on reports alone: to give a verdict, it must have failed to reach the suspect itself in the last two
  periods, and not have heard it since. Accusers probe the suspect again shortly before the verdict is due. Other nodes
  first wait for the accusers, for three times the time in which their verdict spreads, and only then probe. That is
  rare, so a death does not make all nodes probe. A node that missed a refutation, which happens at high loss, thus
  hears it from the suspect before it can do harm.
* The confirmers of a suspicion are chosen by a hash that every node can compute, which needs no messages: each node is
  one with probability ``CONFIRMERS / (N - 2)``. A suspicion without accusers is checked by every node that hears of it.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator

import attrs

from rpcnet._core.timers import Timers

from .phi import MOST_TIMEOUTS, conviction_phi, conviction_time, joint_phi, needed_evidence

CONFIRMERS = 5
"""How many nodes, on average, check a suspicion immediately."""

REFUSED_PHI = 3.0
"""Evidence of a refusal from any accuser: a host's report about its port does not depend on the accuser's condition."""

_HASH_BITS = 64
_LEAST_REFUSERS = 2
_STALLS_TO_ANSWER = 4
_STALLS_TO_REFUTE = 20


@attrs.define(eq=False)
class OpenSuspicion:
    boot_id: int
    incarnation: int
    started_at: float
    """When the first accuser spoke, computed from the age of the news, in Trio time."""
    conviction: float
    """Phi required for a verdict."""
    need: float
    """Evidence that yields this phi."""
    spread: float
    """D: seconds in which a refutation reaches this node."""
    min_timeout: float
    """T_s: minimum seconds before a verdict, regardless of the evidence."""
    needs_two_refusals: bool
    """Whether there are other nodes that can be asked."""
    slowness: float = 1.0
    """How much longer the suspect has because this node is overloaded."""
    paused: float = 0.0
    """Seconds by which stalls of this node have moved ``started_at``."""
    longest_stall: float = 0.0
    """The longest recent stall of this node or of the suspect, in seconds."""
    stalled_at: float = -math.inf
    """When the last stall of this node ended."""
    is_heard: bool = False
    """Whether the suspect has given a sign of life, however late."""
    evidence: float = 0.0
    """E: the sum of the accusers' evidence."""
    accusers: dict[str, float] = attrs.field(factory=dict)
    """Phi by accuser."""
    refusers: dict[str, None] | None = None
    """The accusers with a refusal."""
    is_postponed: bool = False
    """Whether the verdict was postponed because this node was late."""
    is_rechecked: bool = False
    """Whether the last probe before the verdict is due or done."""
    waits_until: float = -math.inf
    """Until when this node, if it is not an accuser, waits for the accusers' verdict."""
    missed_at: float = -math.inf
    """When this node last failed to reach the suspect itself, unless it has heard it since."""

    def accuse(self, accuser: str, phi: float, *, refused: bool = False) -> None:
        if refused:
            phi = max(phi, REFUSED_PHI)
            self.refusers = self.refusers or {}
            self.refusers[accuser] = None
        self.accusers[accuser] = max(phi, self.accusers.get(accuser, 0.0))
        self.evidence = sum(self.accusers.values())
        if self.is_refused():
            self.min_timeout = self.spread
            self.slowness = 1.0

    def is_refused(self) -> bool:
        """Whether the accusers with a refusal provide enough evidence on their own."""
        if self.refusers is None or len(self.refusers) < (_LEAST_REFUSERS if self.needs_two_refusals else 1):
            return False
        return sum(self.accusers[refuser] for refuser in self.refusers) >= self.need

    def phi(self, now: float) -> float:
        """Return the joint phi at ``now``."""
        min_timeout = self.slowness * self.min_timeout
        return joint_phi(self.conviction, self.evidence, self.need, now - self.started_at, min_timeout)

    @property
    def verdict_at(self) -> float:
        """When the verdict is due if no more evidence arrives."""
        seconds = conviction_time(self.conviction, self.evidence, self.need, self.min_timeout, self.slowness)
        return min(self.started_at + seconds, self.latest_at)

    @property
    def latest_at(self) -> float:
        """Beyond which time stalls do not postpone the verdict."""
        if self.is_heard:
            return math.inf
        answer = _STALLS_TO_ANSWER * self.longest_stall
        if self.is_refused():
            limit = max(self.min_timeout, answer)
        else:
            limit = max(MOST_TIMEOUTS * self.min_timeout + answer, _STALLS_TO_REFUTE * self.longest_stall)
        return self.started_at - self.paused + limit

    def pause(self, lag: float, longest: float, now: float) -> None:
        seconds = min(lag, now - self.started_at)
        self.started_at += seconds
        self.paused += seconds
        self.longest_stall = longest
        self.waits_until += lag

    def restart(self, now: float) -> None:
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
        now: Trio time.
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
        return max(suspicion.verdict_at - (0.0 if suspicion.is_rechecked else self._lead), suspicion.waits_until)

    def close(self, node_id: str) -> None:
        """End the suspicion of a node, if there is one."""
        if self._suspicions.pop(node_id, None) is not None:
            self._timers.cancel(node_id)

    def accuse(self, node_id: str, accuser: str, phi: float, now: float, *, refused: bool) -> None:
        """Add an accuser's evidence; a verdict that it makes overdue is due now, not in the past."""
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
            suspicion.is_rechecked = False
            self.reschedule(node_id, max(self._due(suspicion), now))

    def slow_down(self, node_id: str, slowness: float, now: float) -> bool:
        """Give a suspect more time if this node is slower than before; return whether it has."""
        suspicion = self._suspicions[node_id]
        if slowness <= suspicion.slowness:
            return False
        suspicion.slowness = slowness
        suspicion.is_rechecked = False
        self.reschedule(node_id, max(self._due(suspicion), now))
        return True

    def is_supported(self, node_id: str, local_id: str) -> bool:
        """Return whether another node than this one accuses a node."""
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
        """Pause all clocks for ``lag`` seconds, or restart them after a long stall."""
        for node_id, suspicion in self._suspicions.items():
            if is_long:
                suspicion.restart(now)
            else:
                suspicion.pause(lag, longest_stall(node_id), now)
            # If the limit had passed at the previous stall, the socket has been read since then.
            has_read = suspicion.latest_at <= suspicion.stalled_at
            suspicion.stalled_at = now
            self._timers.set(node_id, max(self._due(suspicion), now if has_read else judge_from))

    def next_timer(self) -> float | None:
        """Return when the first suspicion is due."""
        return self._timers.next()

    def pop(self, now: float) -> tuple[str, OpenSuspicion, float] | None:
        """Return a suspicion that is due by ``now``, and when it was due. The caller must call :meth:`reschedule`."""
        due = self._timers.pop(now)
        return None if due is None else (due[0], self._suspicions[due[0]], due[1])

    def reschedule(self, node_id: str, at: float) -> None:
        """Schedule the next look at a suspicion for ``at``."""
        self._timers.set(node_id, at)


def is_confirmer(node_id: str, boot_id: int, incarnation: int, *, confirmer_id: str, n_members: int) -> bool:
    """Return whether ``confirmer_id`` should check this suspicion immediately."""
    if n_members <= CONFIRMERS + 2:
        return True
    text = f"{node_id} {boot_id} {incarnation} {confirmer_id}".encode()
    lot = int.from_bytes(hashlib.blake2b(text, digest_size=_HASH_BITS // 8).digest(), "big")
    return lot * (n_members - 2) < CONFIRMERS << _HASH_BITS
