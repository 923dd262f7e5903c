"""What ``LeaseQuorum`` adds to a proof (``prover.py``): the outside lease can replace the answers of all witnesses.

The rules of this file:

* A grant is as old as its request, and lasts for ``renew_interval`` and ``timeout`` together.
* The application claims the lease for its side's *owner*, the lowest id that is listed as alive. A late node may not
  notice that the owner is beyond a cut, and would renew the other side's lease as its own. So a grant only counts
  while the owner's latest answer is as recent as a proof must be.
* A node wants the lease before its proof expires, even if no member has failed. It first waits for an answer of the
  owner: a lease for a node that has just vanished would lock out the survivors.
* Every process starts alone, and so presumes a quorum. The first answer of a node that does not presume ends that,
  because the process may have joined a side without the lease.
* A lost witness is forgotten after ``dead_reap_after``, but only by a node that may continue. Otherwise a side would
  become writable by waiting.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from rpcnet._core.membership.roster import Roster
from rpcnet._core.signals import DeathConfirmed
from rpcnet.config import GossipConfig
from rpcnet.events import ClusterEvent, NodeState
from rpcnet.quorum import LeaseQuorum

from .proof_messages import MAX_NAMED, AskProof, ProofAnswer
from .prover import Proof, Prover
from .witnesses import NEVER, LeaseWitnesses

# Shares of a proof's duration. The comments give the defaults.
_STALE = 0.6  # 12 s: a pause of ``pause_tolerance`` ends earlier, and a request of ``timeout`` still fits
_KNOCK_INTERVAL = 0.15  # 3 s
_OWNER_INTERVAL = 0.025  # 0.5 s between two checks of the owner's answer


@attrs.define(eq=False)
class _Claim:
    """One request for the lease."""

    expires_at: float
    owners: list[str]
    """Each node that was the owner during the request; the application may have named any of them."""


class LeaseProver(Prover):
    """The prover of a node with ``LeaseQuorum``."""

    _witnesses: LeaseWitnesses

    def __init__(
        self,
        roster: Callable[[], Roster],
        strategy: LeaseQuorum,
        gossip: GossipConfig,
        *,
        duration: float,
        last: Proof,
        now: float,
    ) -> None:
        witnesses = LeaseWitnesses(roster, last.lost, gossip.max_members)
        super().__init__(roster, witnesses, duration=duration, last=last, now=now)
        self._lease_duration = strategy.renew_interval + strategy.timeout
        self._forget_after = gossip.dead_reap_after
        self._requested: _Claim | None = None
        self._granted: _Claim | None = None
        self._knock_at = now
        self.leased_until = NEVER
        """The Trio time until which the lease counts."""
        self.wants_lease = False
        """Whether the answers of the witnesses will soon be too old, or already are."""

    @property
    def valid_until(self) -> float:
        return max(super().valid_until, self.leased_until)

    # --- witnesses

    def handle(self, event: ClusterEvent, now: float) -> None:
        if isinstance(event, DeathConfirmed):
            self._witnesses.note_death(event.node_id)
        if self._requested is not None and self._owner() not in self._requested.owners:
            self._requested.owners.append(self._owner())
        super().handle(event, now)

    def answer(self, question: AskProof, now: float) -> ProofAnswer:
        answer = super().answer(question, now)
        if not answer.has_same_strategy or question.digest == self._witnesses.digest():
            return answer
        return attrs.evolve(answer, named=self._witnesses.name_some(now))

    def hear(self, answer: ProofAnswer, now: float) -> bool:
        if not super().hear(answer, now):
            return False
        self._witnesses.learn(answer.named, now)
        if self._needs_proof and not answer.is_presuming:
            self._presumed_at = NEVER
        return True

    def step(self, now: float) -> None:
        self._witnesses.drop_ended()
        if now < self.valid_until:
            self._witnesses.forget(before=now - self._forget_after)
        super().step(now)
        self._extend_lease(now)
        self._knock(now)
        self._follow_owner(now)

    def _knock(self, now: float) -> None:
        """Send to the witnesses that were lost lately, so that the host of a dead one reports its closed port.

        Other nodes may have had that report already. It is not repeated for a new node.
        """
        if now < self._knock_at:
            return
        self._knock_at = now + _KNOCK_INTERVAL * self._duration
        lately_lost = [node_id for node_id, lost in self._witnesses.lost.items() if now < lost.since + self._duration]
        for node_id in lately_lost[-MAX_NAMED:]:
            self._send_question(node_id, now)

    def _follow_owner(self, now: float) -> None:
        """Decide whether the lease is wanted, and keep the answers of its owners recent."""
        owners = [] if self._granted is None else [*self._granted.owners]
        stale_at = max(self._proven_at, self._presumed_at) + _STALE * self._duration
        if now >= stale_at:
            owner = self._owner()
            owners.append(owner)
            self.wants_lease = self._witnesses.answered_at(owner) > stale_at
            if not self.wants_lease:
                self._ask([owner], now)
        else:
            self.wants_lease = False
        if owners:
            self._renew_answers(owners, now)
            self.at = min(self.at, now + _OWNER_INTERVAL * self._duration)

    # --- the lease

    def _owner(self) -> str:
        roster = self._roster()
        return next((record.id for record in roster.records() if record.state is NodeState.ALIVE), roster.local.id)

    def begin_request(self, now: float) -> None:
        """Note that the application is about to be asked for the lease."""
        self._requested = _Claim(now + self._lease_duration, [self._owner()])

    def end_request(self, now: float, *, has_lease: bool) -> None:
        """Process the application's answer."""
        if has_lease:
            self._granted = self._requested
            self._extend_lease(now)
        else:
            self._granted = None
            self.leased_until = NEVER
        self._requested = None
        self._hasten(now)

    def _extend_lease(self, now: float) -> None:
        if self._granted is None or now >= self._granted.expires_at:
            self._granted = None
            return
        answered_at = min(map(self._witnesses.answered_at, self._granted.owners))
        answered_at = max(answered_at, self._presumed_at)  # An owner of an older version cannot answer.
        self.leased_until = max(self.leased_until, min(self._granted.expires_at, answered_at + self._duration))
