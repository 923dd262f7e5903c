"""What ``LeaseQuorum`` adds to a proof (``prover.py``): the outside lease can replace the answers of all witnesses.

With ``LeaseQuorum``, a node may write while it has a *proof*: all *witnesses* have answered recently. The witnesses are
the members, and the *lost* nodes, which have failed but may still run beyond a cut. In a partition, no side gets all
answers. Each node then calls the application's ``acquire``, which requests a lease from a third system, such as a
database. All nodes of a side must get the same result, so they all request the lease for the side's *claimant*: the
lowest id that they list as alive. A successful request is a *grant*.

For example, ``a b`` are cut off from ``c d``. The proofs of all four nodes grow old. a and b request the lease for a,
and c and d request it for c. The database grants it to a, so a and b go on writing, and c and d stop.

The rules of this file:

* A node wants the lease before its proof expires, even if no member has failed. It first waits for an answer of the
  claimant: a lease for a node that has just vanished would lock out the survivors. The claimant itself never waits,
  because its own answer always counts as recent.
* A grant counts from the start of its request, and lasts for ``renew_interval`` plus ``timeout``.
* A node whose event loop is late may not notice that the claimant is beyond a cut, and would renew the other side's
  lease as its own. So a grant only counts while the claimant has answered recently, within the duration of a proof.
* Every answer also says when its sender last heard the claimant. So a node whose link to the claimant is broken asks
  others.
* Every process starts alone, and so *presumes* a quorum: it may write for a while without a proof. The presumption ends
  with the first answer of a node that does not presume, because the process may have joined a side without the lease.
* A lost witness is forgotten after ``dead_reap_after``, but only by a node that may continue. Otherwise a side would
  become writable by waiting.
* A node *knocks* at lost witnesses: it sends them empty datagrams. If a host reports that the port is closed, the
  witness is dead, and its answer is no longer needed.

A lease passes through these steps:

1. ``_follow_claimants`` sets ``wants_lease``, once the proof is getting old and the claimant has answered since.
2. ``begin_request`` stores a :class:`_Claim` in ``_requested``, while the application's ``acquire`` runs.
3. If the request succeeds, ``end_request`` moves the claim to ``_granted``. A failure also ends any earlier grant.
4. In each ``step``, ``_extend_lease`` advances ``leased_until`` as far as the grant and the claimant's answers allow.

The base class has these members, which this file uses:

* ``_duration``: the seconds for which a proof is valid, 20 by default.
* ``_proven_at``: the time of the latest proof.
* ``_presumed_at``: the state of the presumption. It counts like the time of a proof, and has three kinds of values:

  1. Infinite while the node needs no proof, because it is alone. ``_needs_proof`` is false only in this state.
  2. Then the time at which the node began to need a proof. So the node may write for one more ``_duration``.
  3. ``NEVER`` after the first answer of a node that does not presume. The presumption then no longer counts.

* ``_ask`` sends a question to some witnesses. ``_renew_answers`` only asks the witnesses whose latest answer is old.
* ``next_step_at``: when ``step`` is to be called again.

``NEVER`` is minus infinity, and so earlier than every real time.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from rpcnet._core.membership.roster import Roster
from rpcnet._core.signals import DeathConfirmed
from rpcnet.config import GossipConfig
from rpcnet.events import ClusterEvent, NodeState
from rpcnet.quorum import LeaseQuorum

from .proof_messages import AskProof, ProofAnswer
from .prover import Proof, Prover
from .witnesses import NEVER, LeaseWitnesses

# Shares of a proof's duration. The comments give the defaults.
_STALE = 0.6
"""12 s: the age of a proof at which the node wants the lease. A pause that the failure detector tolerates (5 s) ends
before that, and a request that takes its whole ``timeout`` still ends before the proof expires."""
_CLAIMANT_OVERDUE = 0.3  # 6 s without an answer of the claimant, which is asked every 4 s; then others are asked too
_OFTEN = 0.025  # 0.5 s between questions while the claimant's answer is missing, and at least between knocks
_SELDOM = 0.2  # 4 s between questions about lost witnesses
_LONGEST_KNOCK_PAUSE = 3.0  # 60 s: three times the duration of a proof


class _Claim(msgspec.Struct, eq=False):
    """One request for the lease, either running or granted."""

    expires_at: float
    """The Trio time at which the grant ends, if the request succeeds."""
    claimants: list[str]
    """Each node that was the claimant during the request; the application may have named any of them."""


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
        """The request for which the application's ``acquire`` is running."""
        self._granted: _Claim | None = None
        """The latest request, if it has succeeded and not expired."""
        self._claimants: dict[str, float] = {}
        """When each claimant last answered, by id. It has the current one, and those in the two claims above."""
        self._asked_around_at = NEVER
        """When :meth:`_ask_around` last asked a member."""
        self._knocked_at: dict[str, float] = {}
        """When this node last knocked at each lost witness, by id."""
        self._knocks: list[str] = []
        """The addresses at which to knock, until :meth:`take_knocks` collects them."""
        self.leased_until = NEVER
        """The Trio time until which the lease counts."""
        self.wants_lease = False
        """Whether to request the lease: the proof is getting old, and the claimant is known to be reachable."""

    @property
    def valid_until(self) -> float:
        return max(super().valid_until, self.leased_until)

    # --- witnesses

    def handle(self, event: ClusterEvent, now: float) -> None:
        """Also note deaths, and a change of the claimant while a request for the lease is running."""
        if isinstance(event, DeathConfirmed):
            self._witnesses.note_death(event.node_id)
        if self._requested is not None and self._claimant() not in self._requested.claimants:
            self._requested.claimants.append(self._claimant())
        super().handle(event, now)

    def answer(self, question: AskProof, now: float) -> ProofAnswer:
        """Return the answer to a question, with news of the claimant, and some witnesses if the asker has others."""
        answer = super().answer(question, now)
        if not answer.has_same_strategy:
            return answer  # During a rollout, the asker may have another quorum strategy, which has no lease.
        if question.digest != self._witnesses.digest():
            # The asker has another set of witnesses. If it is a new process, it has not seen the earlier failures. So
            # name some witnesses that it may not know, because one lost witness makes it depend on the lease too.
            answer = msgspec.structs.replace(answer, named=self._witnesses.name_some(now))
        claimant = self._claimant()
        return msgspec.structs.replace(answer, claimant=claimant, claimant_age=max(0.0, now - self._heard_at(claimant)))

    def _accept(self, answer: ProofAnswer, now: float) -> None:
        """Also learn the witnesses that an answer names, and when its sender last heard the claimant."""
        super()._accept(answer, now)
        self._witnesses.learn(answer.named, now)
        if answer.claimant in self._claimants:
            # The sender heard the claimant `claimant_age` seconds before it answered. The time of the answer is not
            # known, so the age is counted back from the time of the question, which errs on the early side.
            heard_at = answer.asked_at - answer.claimant_age
            self._claimants[answer.claimant] = max(self._claimants[answer.claimant], heard_at)
        if self._needs_proof and not answer.is_presuming:
            # The sender needs a real proof, so this node has joined a cluster, and may no longer presume a quorum.
            self._presumed_at = NEVER

    def step(self, now: float) -> None:
        """Also drop lost witnesses that have left or died, extend the lease, and ask the nodes on which it depends."""
        self._witnesses.drop_ended()
        if now < self.valid_until:
            # Only a node that may continue forgets lost witnesses.
            self._witnesses.forget(before=now - self._forget_after)
        super().step(now)
        self._extend_lease(now)
        self._follow_claimants(now)
        self._knock(now)
        if self._witnesses.lost and not self._sources(now):
            # A *source*, the node that this node asks for its proof, would also tell it which lost witnesses are dead.
            # This node has no source, so it asks the other members in turn.
            self._ask_around(_SELDOM, now)

    def _ask_around(self, interval: float, now: float) -> None:
        """Ask the member that was asked longest ago, once per ``interval``, which is a share of a proof's duration."""
        present = self._witnesses.present
        others = [node_id for node_id in present if node_id != self._roster().local.id]
        if others and now >= self._asked_around_at + interval * self._duration:
            self._asked_around_at = now
            self._ask([min(others, key=lambda node_id: present[node_id].asked_at)], now)

    def _knock(self, now: float) -> None:
        """Knock at the lost witnesses, with exponential backoff, so that the host of a dead one reports its port."""
        knocked_at = {}  # This replaces `_knocked_at`, which thereby loses the witnesses that are no longer lost.
        for node_id, lost in self._witnesses.lost.items():
            member = self._roster().get(node_id)
            if member is None:
                continue
            last = self._knocked_at.get(node_id, NEVER)
            knocked_at[node_id] = last
            # Wait for as long as the witness had been lost at the last knock. That doubles the pause each time: a knock
            # 2 s after the loss is followed by knocks after 4 s and 8 s. The first knock is immediate.
            pause = max(last - lost.since, _OFTEN * self._duration)
            if now >= last + min(pause, _LONGEST_KNOCK_PAUSE * self._duration):
                knocked_at[node_id] = now
                self._knocks.append(member.record.address)
        for record in self._roster().failed():
            if record.id in self._knocked_at and record.id not in knocked_at:
                # The witness has just been dropped, perhaps because another node has named it as dead. Besides the
                # proof, this node keeps a table of voters (``voters.py``), which does not learn of deaths in that way.
                # So knock once more, to make the host report the closed port to this node too.
                self._knocks.append(record.address)
        self._knocked_at = knocked_at

    def take_knocks(self) -> list[str]:
        """Return the addresses to which an empty datagram is to be sent."""
        knocks = self._knocks
        self._knocks = []
        return knocks

    # --- the lease

    def _claimant(self) -> str:
        """Return the id for which this side requests the lease: the lowest id that is listed as alive."""
        # The roster yields its records in the order of their ids.
        roster = self._roster()
        return next((record.id for record in roster.records() if record.state is NodeState.ALIVE), roster.local.id)

    def _heard_at(self, claimant: str) -> float:
        """Return the time of a claimant's latest answer, even if it has left since."""
        return max(self._witnesses.answered_at(claimant), self._claimants.get(claimant, NEVER))

    def _follow_claimants(self, now: float) -> None:
        """Decide whether the lease is wanted, and keep asking the claimants on whose answers a grant depends."""
        claimant = self._claimant()
        # A running request or a grant may name earlier claimants, whose answers it still depends on.
        claimed = [node_id for claim in (self._requested, self._granted) if claim for node_id in claim.claimants]
        self._claimants = {node_id: self._heard_at(node_id) for node_id in [claimant, *claimed]}

        # The lease is wanted when the proof is getting old, but only if the claimant has answered since it became old.
        # Otherwise the claimant may be beyond the cut, and the lease would be requested for the other side.
        stale_at = max(self._proven_at, self._presumed_at) + _STALE * self._duration
        is_stale = now >= stale_at
        self.wants_lease = is_stale and self._heard_at(claimant) > stale_at
        if not (self._needs_proof and (is_stale or claimed)):
            return

        # The lease is, or will soon be, in use. Keep the answers of all these claimants fresh.
        self.next_step_at = min(self.next_step_at, now + _OFTEN * self._duration)
        self._renew_answers(list(self._claimants), now)
        awaits_claimant = is_stale and not self.wants_lease
        if awaits_claimant or now >= self._heard_at(claimant) + _CLAIMANT_OVERDUE * self._duration:
            # The link to the claimant may be broken, so other members are asked for its latest answer too.
            self._ask([claimant], now)
            self._ask_around(_OFTEN, now)

    def begin_request(self, now: float) -> None:
        """Note that the application is about to be asked for the lease."""
        self._requested = _Claim(now + self._lease_duration, [self._claimant()])

    def end_request(self, now: float, *, has_lease: bool) -> None:
        """Process the result of the application's ``acquire``."""
        if has_lease:
            self._granted = self._requested
            self._extend_lease(now)
        else:
            self._granted = None
            self.leased_until = NEVER
        self._requested = None
        self._hasten(now)  # Take the next step as soon as possible.

    def _extend_lease(self, now: float) -> None:
        """Move ``leased_until`` forward, as far as both the grant and the answers of its claimants allow."""
        if self._granted is None or now >= self._granted.expires_at:
            self._granted = None
            return
        # The grant counts for the duration of a proof after the claimant's latest answer. With several claimants, the
        # claimant that has been silent for the longest time decides.
        answered_at = min(map(self._heard_at, self._granted.claimants))
        # A presumption counts in place of an answer.
        answered_at = max(answered_at, self._presumed_at)
        self.leased_until = max(self.leased_until, min(self._granted.expires_at, answered_at + self._duration))
