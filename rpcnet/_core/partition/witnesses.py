"""The nodes whose answers make a proof (``prover.py``), and how many of them must answer.

With ``StaticQuorum`` and ``LeaseQuorum``, a node may only write while it has a *proof*: a recent time since which a
quorum has answered it. The nodes that are asked are the *witnesses*.

A *process* is a node with one *boot id*, which changes whenever the node starts. A node has *failed* if the failure
detector says so, but the node may just be beyond a *cut* in the network. It is only *dead* if its process is known to
be gone.

The rules for ``StaticQuorum``:

* The witnesses are the members that match the selector, and ``n`` of them must answer.
* A witness only counts for times at which it was already known as a witness. Otherwise a node and its replacement,
  which never ran together, would count as two.

The rules for ``LeaseQuorum``:

* Every member is a witness, and all must answer. If they do not, the node can only go on writing with the application's
  external *lease* (``lease_prover.py``).
* A witness that fails may still run beyond a cut, so it remains a witness, and is called *lost*. That ends when it
  returns, or is known to have left or died.
* A new process must learn of earlier losses. For example, C is lost, and then D joins A and B. D has never heard of C,
  and would take the answers of A and B for a proof. So if the asker's witnesses differ from the sender's, the answer
  *names* the witnesses that are lost or have been silent for longest. It need not name all of them, because one lost
  witness already prevents a proof.
* Such an answer also names the latest deaths. Otherwise a node that has missed the death of C would keep naming C as
  lost, and the other nodes would wait for C again.

The other strategies count *voters* (``voters.py``), which cannot serve as witnesses: a node only becomes a voter once
the members have stopped changing, and a new process does not know which voters were lost before it started.
"""

from __future__ import annotations

import abc
import heapq
import math
from collections.abc import Callable, Iterable, Mapping

import attrs
import msgspec

from rpcnet._core.membership.roster import Roster
from rpcnet.events import NodeInfo, NodeState
from rpcnet.quorum import StaticQuorum
from rpcnet.selectors import Selector

from .proof_messages import MAX_NAMED, NamedWitness
from .standings import hash_of

NEVER = -math.inf
_MAX_NAMED_DEAD = 8
_NAMED_FOR = 0.5  # seconds for which all askers get the same names, because choosing them visits all members


class Witness(msgspec.Struct, eq=False):
    """A witness that is a member. All times are this node's Trio time.

    An answer is dated by its question, and not by its arrival.
    """

    boot_id: int
    known_since: float
    """When this process became a witness."""
    asked_at: float = NEVER
    """The time of the latest question to it."""
    answered_at: float = NEVER
    """The time of the latest question that it has answered; infinite for this node itself."""
    silent_since: float = math.inf
    """The time of the first question since its last message; infinite if it owes no answer."""
    can_be_source: bool = True
    """Whether this node may ask it for its proof, to use as its own; False if it reports a different strategy."""


@attrs.frozen
class LostWitness:
    """A process that is not a member, but may still run."""

    boot_id: int
    since: float
    """When the process was lost, in this node's Trio time."""


class Witnesses(abc.ABC):
    """What both strategies have in common.

    Args:
        roster: returns the member table.
        rule: describes which answers make a quorum.
    """

    def __init__(self, roster: Callable[[], Roster], rule: str) -> None:
        self.strategy = hash_of([rule])
        """A hash of the rule. It is equal on the nodes whose proofs mean the same."""
        self._roster = roster
        self.present: dict[str, Witness] = {}
        """The witnesses that are members, by id; this node may be one."""
        self.lost: Mapping[str, LostWitness] = {}
        """The other witnesses, by id. Never changed in place."""
        self.grown_at = NEVER
        """When the last witness was added. The prover then asks again, because the quorum may now be complete."""

    def _admit(self, node: NodeInfo, now: float) -> bool:
        """Make a member a witness; return whether its process is new."""
        known = self.present.get(node.id)
        if known is not None and known.boot_id == node.boot_id:
            return False
        witness = self.present[node.id] = Witness(node.boot_id, now)
        if node.id == self._roster().local.id:
            witness.answered_at = math.inf  # This node need not ask itself: its answer is always up to date.
        self.grown_at = now
        return True

    def answered_at(self, node_id: str) -> float:
        """Return the time of the latest question that a present witness has answered."""
        witness = self.present.get(node_id)
        return NEVER if witness is None else witness.answered_at

    def digest(self) -> bytes:
        """Return the value by which two nodes compare their witnesses; a constant if they need not agree."""
        return bytes(8)

    @abc.abstractmethod
    def update(self, node: NodeInfo, now: float) -> None:
        """Process the new state of a node."""

    @abc.abstractmethod
    def count(self, proven_at: float) -> float:
        """Return the new time of the proof, given its previous time ``proven_at``. The time never goes back.

        The result is the latest time since which a quorum has answered.
        """

    @property
    @abc.abstractmethod
    def is_own_quorum(self) -> bool:
        """Whether this node needs no answer but its own."""

    @property
    @abc.abstractmethod
    def could_answer(self) -> bool:
        """Whether the present witnesses are a quorum."""


class StaticWitnesses(Witnesses):
    """The witnesses of ``StaticQuorum``."""

    def __init__(self, roster: Callable[[], Roster], strategy: StaticQuorum) -> None:
        self._needed = strategy.n
        self._selector = Selector.parse(strategy.where)
        super().__init__(roster, f"{strategy.n} of {self._selector}")

    def update(self, node: NodeInfo, now: float) -> None:
        if node.is_usable and self._selector.matches(node.tags):
            self._admit(node, now)
        else:
            self.present.pop(node.id, None)

    def count(self, proven_at: float) -> float:
        answered = [witness for witness in self.present.values() if witness.answered_at > proven_at]
        times = sorted((witness.answered_at for witness in answered), reverse=True)
        # A witness vouches for the times from `known_since` to `answered_at`, and the proof is the latest time for
        # which n witnesses vouch. For example, with n = 2, A has answered at 10 and B at 8, which proves the time 8.
        # But if A has only been known since 9, the two answers prove nothing.
        # No time after the n-th most recent answer can qualify, so start there. `dict.fromkeys` skips duplicates.
        for time in dict.fromkeys(times[self._needed - 1 :]):
            if sum(witness.known_since <= time <= witness.answered_at for witness in answered) >= self._needed:
                return time
        return proven_at

    @property
    def is_own_quorum(self) -> bool:
        return self._needed == 1 and self._roster().local.id in self.present

    @property
    def could_answer(self) -> bool:
        return len(self.present) >= self._needed


class LeaseWitnesses(Witnesses):
    """The witnesses of ``LeaseQuorum``.

    A witness is either in ``present`` or in ``lost``, and moves as follows:

    ======= ======= ======================================================= ==================
    from    to      when                                                    method
    ======= ======= ======================================================= ==================
    any     present the node is alive or suspected                          :meth:`update`
    present lost    the node has failed                                     :meth:`update`
    present neither the node has left, or is known to be dead               :meth:`update`
    neither lost    another node names it                                   :meth:`learn`
    lost    neither the node has left, or is known to be dead               :meth:`drop_ended`
    lost    neither another node names it as dead                           :meth:`learn`
    lost    neither it has been lost for long, and this node may write      :meth:`forget`
    ======= ======= ======================================================= ==================

    ``_dead`` is not a third state of a witness. It holds the evidence for "known to be dead".

    Args:
        lost: the lost witnesses of the previous prover, if the prover's task has been restarted.
        max_lost: beyond this number of lost witnesses, no further one is recorded.
    """

    def __init__(self, roster: Callable[[], Roster], lost: Mapping[str, LostWitness], max_lost: int) -> None:
        super().__init__(roster, "all")
        self.lost = lost
        self._max_lost = max_lost
        self._dead: dict[str, int] = {}
        """The boot ids of the failed members whose processes are known to be gone, by node id; the latest last."""
        self._digest: bytes | None = None
        """The cached result of :meth:`digest`; None after the witnesses have changed."""
        self._named: tuple[NamedWitness, ...] = ()
        """The cached result of :meth:`name_some`, which is valid until ``_named_until``."""
        self._named_until = NEVER

    def update(self, node: NodeInfo, now: float) -> None:
        if node.is_usable or node.id == self._roster().local.id:
            self._dead.pop(node.id, None)
            if self._admit(node, now):
                self._drop_caches()
                self._drop_lost([node.id])  # The node has returned, or a new process has replaced the lost one.
        elif self.present.pop(node.id, None) is not None:
            self._drop_caches()
            self._add_lost(node.id, LostWitness(node.boot_id, now))  # This does nothing if the node has left or died.

    def count(self, proven_at: float) -> float:
        if self.lost:
            # All witnesses must answer, and a lost witness cannot. So the proof does not advance.
            return proven_at
        return max(proven_at, min(witness.answered_at for witness in self.present.values()))

    @property
    def is_own_quorum(self) -> bool:
        return len(self.present) == 1 and not self.lost

    @property
    def could_answer(self) -> bool:
        return not self.lost

    # --- lost witnesses

    def note_death(self, node_id: str) -> None:
        """Record that the process of a node is gone. The node must still be in the member table."""
        self._dead[node_id] = self._roster()[node_id].record.boot_id

    def drop_ended(self) -> None:
        """Drop the lost witnesses that cannot be running any more."""
        roster = self._roster()
        # Forget the deaths of the nodes that the member table has forgotten too.
        self._dead = {node_id: boot_id for node_id, boot_id in self._dead.items() if roster.get(node_id) is not None}
        if not self.lost:
            return
        # A failed node whose address now belongs to a live node is dead.
        taken_addresses = {record.address for record in roster.records() if record.state is NodeState.ALIVE}
        for record in roster.failed():
            if record.address in taken_addresses:
                self.note_death(record.id)
        self._drop_lost([node_id for node_id, lost in self.lost.items() if self._has_ended(node_id, lost.boot_id)])

    def forget(self, before: float) -> None:
        """Drop the witnesses that were lost before a time."""
        self._drop_lost([node_id for node_id, lost in self.lost.items() if lost.since <= before])

    def _has_ended(self, node_id: str, boot_id: int) -> bool:
        """Return whether a process is known to have left or died."""
        member = self._roster().get(node_id)
        if member is None or member.record.boot_id < boot_id:
            return False  # This node knows nothing about that process.
        # The record has the same boot id or a later one. In both cases, the end of the record's process implies the end
        # of the process with `boot_id`. If a later process is running, `update` drops the lost witness instead.
        return member.record.state is NodeState.LEFT or self._dead.get(node_id) == member.record.boot_id

    def _add_lost(self, node_id: str, witness: LostWitness) -> None:
        if not self._has_ended(node_id, witness.boot_id) and len(self.lost) < self._max_lost:
            self.lost = {**self.lost, node_id: witness}
            self._drop_caches()

    def _drop_lost(self, node_ids: Iterable[str]) -> None:
        dropped = self.lost.keys() & node_ids
        if dropped:
            self.lost = {node_id: lost for node_id, lost in self.lost.items() if node_id not in dropped}
            self._drop_caches()

    # --- comparing with other nodes

    def _drop_caches(self) -> None:
        self._digest = None
        self._named_until = NEVER

    def digest(self) -> bytes:
        if self._digest is None:
            self._digest = hash_of([*self.present, *self.lost])
        return self._digest

    def name_some(self, now: float) -> tuple[NamedWitness, ...]:
        """Return the latest deaths, and the witnesses that are most likely to be beyond a cut."""
        if now >= self._named_until:
            self._named = self._choose_names(now)
            self._named_until = now + _NAMED_FOR
        return self._named

    def _choose_names(self, now: float) -> tuple[NamedWitness, ...]:
        """Return at most ``MAX_NAMED`` witnesses: first the deaths, then the lost witnesses, and then members."""
        deaths = list(self._dead.items())[-_MAX_NAMED_DEAD:]
        named = [NamedWitness(node_id, boot_id, 0.0, is_dead=True) for node_id, boot_id in deaths]
        named += [NamedWitness(node_id, lost.boot_id, now - lost.since) for node_id, lost in self.lost.items()]
        # Doubtful members must be named too. A new node does not learn of them through gossip, because it rejects the
        # record of a member that is suspect or has long been silent.
        # Suspect members sort first (False is less than True), and then the members that have been silent for longest.
        doubtful = heapq.nsmallest(
            MAX_NAMED,
            (member for member in self._roster().members() if member.record.is_present),
            key=lambda member: (member.record.state is NodeState.ALIVE, member.heard_at),
        )
        # These members are not lost here, so the time for which they have been lost is 0.
        named += [NamedWitness(member.record.id, member.record.boot_id, 0.0) for member in doubtful]
        return tuple(named[:MAX_NAMED])

    def learn(self, named: Iterable[NamedWitness], now: float) -> None:
        """Process the witnesses that another node has named. The ones that are not members here become lost."""
        for witness in named:
            if witness.is_dead:
                self._learn_death(witness)
                continue
            known = self.lost.get(witness.id)
            is_news = known is None or known.boot_id < witness.boot_id
            if is_news and witness.id not in self.present:
                self._add_lost(witness.id, LostWitness(witness.boot_id, now - witness.lost_for))

    def _learn_death(self, witness: NamedWitness) -> None:
        """Drop a lost witness that another node knows to be dead, and remember the death to pass it on."""
        lost = self.lost.get(witness.id)
        if lost is not None and lost.boot_id == witness.boot_id:
            self._dead[witness.id] = witness.boot_id
            self._drop_lost([witness.id])
