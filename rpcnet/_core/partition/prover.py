"""The proof without which a node with ``StaticQuorum`` or ``LeaseQuorum`` is not writable.

In a partition, only the side with a quorum may write. A failure detector that is late or paused reports nothing, so
its silence cannot guarantee a quorum. Answers can. :class:`Prover` therefore keeps asking the *witnesses*, which are
the nodes whose answers count (``witnesses.py``). For example, with ``StaticQuorum(3)``, a node asks at 100 s, and two
other nodes answer. It now has a proof from 100 s, and may write until 120 s, by when it must have a newer proof.

The rules that make it safe:

* A *proof* is a time since which a quorum of witnesses has answered. It is valid for a fixed duration. Whoever reads
  ``writable`` compares the proof's end with the clock, so a proof also expires on a node that is paused.
* An answer is as old as its question. No delay can therefore make a proof look newer than it is.
* An answer contains the age of its sender's proof, and the asker adopts that proof if it is newer than its own. On a
  side without a quorum, no node has a proof from after the cut, so no node can pass one on.
* While a rollout changes the strategy, nodes with different strategies answer each other, but share no proofs.
* A node needs no proof, and *presumes* a quorum, while it alone is a quorum. When that ends, the node has 20 s to get
  its first proof. It never passes on a presumption as a proof.

The rules that make it cheap, although every node may need the answers of all others:

* One node collects the answers, and the others adopt its proof. The witness with the lowest id asks all witnesses every
  4 s. The other nodes ask only that witness, which is then called their *source*.
* If the source does not answer, a node asks three sources: the witnesses with the lowest ids that are not silent. So a
  dead source is replaced without waiting for the failure detector.
* A node only asks all witnesses itself if it has fewer than three sources, or if the cluster is small.

All times in this file are for the default duration of a proof, 20 s, and scale with it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from itertools import islice

import attrs
import msgspec

from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.roster import Roster
from rpcnet.events import ClusterEvent, NodeEvent, NodeState

from .proof_messages import AskProof, ProofAnswer
from .witnesses import NEVER, LostWitness, Witnesses

_PAUSES_PER_PROOF = 4
_SHORTEST_PROOF = 8.0  # seconds, as in the profile "local"

# Shares of a proof's duration. The comments give the defaults.
_RETRY = 0.025  # 0.5 s between two questions to a witness that has not answered
_SILENT = 0.05  # 1 s without an answer, after which a source is replaced
_COLLECT = 0.2  # 4 s: the age at which the first source renews its proof, and at which an answer is renewed
_ADOPT = 0.3  # 6 s: the age at which the other nodes ask for a newer proof

_SOURCES = 3  # Two are not enough: one broken link keeps the nodes at both of its ends from collecting all answers.
_BACKOFF = 0.3  # The pause between two questions to a source is this share of the time without success.
_FEW_WITNESSES = 16
# A node asks a quarter of the witnesses at a time, but at least 64. A thousand simultaneous answers could overflow the
# socket's buffer.
_LEAST_BATCH = 64
_BATCHES = 4
_PAUSE_PER_MEMBER = 0.001  # seconds between two steps, each of which visits all members


def proof_duration(pause_tolerance: float) -> float:
    """Return the seconds for which a proof is valid: 20 by default."""
    return max(_SHORTEST_PROOF, _PAUSES_PER_PROOF * pause_tolerance)


@attrs.frozen
class Proof:
    """The state of a prover at one moment; after a restart of the task, a new prover continues from it."""

    proven_at: float = NEVER
    """The Trio time since which a quorum has answered."""
    presumed_at: float = NEVER
    """When the last presumption ended, from which time the node has ``duration`` seconds to get its first proof.

    It is infinity during a presumption, and ``NEVER``, which is minus infinity, if no presumption counts.
    """
    lost: Mapping[str, LostWitness] = attrs.field(factory=dict)
    """The lost witnesses, by id."""
    duration: float = 0.0
    """Seconds for which a proof is valid."""

    def is_provisional(self, now: float) -> bool:
        """Return whether the node has begun to need a proof, and is still within its time to get one."""
        needs_proof = self.presumed_at < math.inf
        has_got_one = self.proven_at >= self.presumed_at
        return needs_proof and not has_got_one and now < self.presumed_at + self.duration


def bare_answer(local: MemberRecord, question: AskProof) -> ProofAnswer:
    """Return an answer without a proof, which only shows that this node is reachable.

    A node sends this answer if the asker has another strategy.
    """
    return ProofAnswer(local.id, local.boot_id, question.boot_id, question.asked_at)


class Prover:
    """Keeps one node's proof recent, and answers the questions of other nodes.

    The node is writable for ``duration`` seconds after ``_proven_at`` or ``_presumed_at``, whichever is later. These
    two times put it into one of four states::

        state         _presumed_at                 _proven_at                 writable
        presuming     infinity                     irrelevant                 yes, without a limit
        provisional   when the presumption ended   before `_presumed_at`      until `_presumed_at + duration`
        proven        that time, or NEVER          not before `_presumed_at`  until `_proven_at + duration`
        expired       both times are at least `duration` seconds ago          no

    :meth:`_review_presumption` changes ``_presumed_at``. ``_proven_at`` moves forward in :meth:`step` when a quorum has
    answered, and in :meth:`_accept` when the node adopts the proof of another node. The subclass in ``lease_prover.py``
    adds rules of its own.

    Args:
        roster: returns the member table.
        duration: seconds for which a proof is valid.
        last: the state of an earlier prover of this process, or an empty one.
    """

    def __init__(
        self, roster: Callable[[], Roster], witnesses: Witnesses, *, duration: float, last: Proof, now: float
    ) -> None:
        self._roster = roster
        self._witnesses = witnesses
        self._duration = duration
        self._proven_at = last.proven_at
        self._presumed_at = last.presumed_at
        self._stepped_at = NEVER
        self._due_since = math.inf  # Since when this node has been asking for a newer proof; infinite if it is not.
        self.next_step_at = now
        """When :meth:`step` is due."""
        self._questions: list[tuple[str, AskProof]] = []
        for node in roster().infos():
            witnesses.update(node, now)
        self._review_presumption(now)

    # --- reading

    def proof(self) -> Proof:
        """Return the current state as an immutable value."""
        return Proof(self._proven_at, self._presumed_at, self._witnesses.lost, self._duration)

    @property
    def valid_until(self) -> float:
        """The Trio time from which the node is not writable, unless it gets more answers."""
        return max(self._proven_at, self._presumed_at) + self._duration

    @property
    def _needs_proof(self) -> bool:
        return self._presumed_at < math.inf

    def take_questions(self) -> list[tuple[str, AskProof]]:
        """Return the questions to send, as pairs of the receiver's address and the question."""
        questions = self._questions
        self._questions = []
        return questions

    # --- input

    def handle(self, event: ClusterEvent, now: float) -> None:
        """Process an event of membership."""
        if isinstance(event, NodeEvent):
            was_own_quorum = self._witnesses.is_own_quorum
            self._witnesses.update(event.node, now)
            if was_own_quorum:
                # The new witness may end the presumption. That cannot wait for a step: if the node were paused before
                # the step, it would stay writable without any limit.
                self._review_presumption(now)
        self._hasten(now)

    def answer(self, question: AskProof, now: float) -> ProofAnswer:
        """Return the answer to another node's question."""
        local = self._roster().local
        answer = bare_answer(local, question)
        if question.strategy != self._witnesses.strategy:
            return answer
        asker = self._witnesses.present.get(question.sender)
        if asker is not None:
            asker.silent_since = math.inf  # A question shows that the asker is alive, too.
        return msgspec.structs.replace(
            answer,
            has_same_strategy=True,
            proof_age=now - self._proven_at,
            is_witness=local.id in self._witnesses.present,
            is_presuming=not self._needs_proof or self.proof().is_provisional(now),
        )

    def hear(self, answer: ProofAnswer, now: float) -> None:
        """Process an answer. It is ignored unless it comes from a witness, and answers a question of this process."""
        witness = self._witnesses.present.get(answer.sender)
        if witness is None or witness.boot_id != answer.boot_id:
            return
        # An earlier process at this address had another clock, so the time of its question means nothing here.
        is_own_question = answer.asker_boot_id == self._roster().local.boot_id
        # An answer repeats the time of its question, which cannot be later than the latest question to this witness.
        if is_own_question and answer.asked_at <= witness.asked_at:
            self._accept(answer, now)

    def _accept(self, answer: ProofAnswer, now: float) -> None:
        """Count a valid answer, and adopt the sender's proof if that is newer."""
        witness = self._witnesses.present[answer.sender]
        witness.silent_since = math.inf
        witness.can_be_source = answer.has_same_strategy
        # The answer counts towards the quorum only if its sender regards itself as a witness too. The sender's tags may
        # have changed, without this node having heard of that yet.
        if answer.is_witness:
            witness.answered_at = max(witness.answered_at, answer.asked_at)
        # The age is counted back from the question, which is earlier than the answer. For example, a question from
        # 100 s gets the answer "my proof is 3 s old". The adopted proof is then from 97 s, however late that arrives.
        self._proven_at = max(self._proven_at, answer.asked_at - answer.proof_age)
        self._hasten(now)

    def _hasten(self, now: float) -> None:
        """Take the next step as soon as possible. There is a minimum pause, because each step visits all members."""
        earliest = self._stepped_at + _PAUSE_PER_MEMBER * self._roster().n_present
        self.next_step_at = min(self.next_step_at, max(now, earliest))

    # --- steps

    def step(self, now: float) -> None:
        """Count the answers, and ask for more if the proof is getting old."""
        self._stepped_at = now
        self._review_presumption(now)
        if not self._needs_proof:
            self.next_step_at = now + _COLLECT * self._duration
            return
        # If a quorum has answered questions from after the current proof, these answers are a newer proof.
        self._proven_at = self._witnesses.count(self._proven_at)
        sources = self._sources(now)
        # A node without sources is the lowest witness, which collects the answers for all. It renews its proof earlier
        # than the other nodes, so that they find a fresh proof to adopt.
        due_at = self._proven_at + (_ADOPT if sources else _COLLECT) * self._duration
        if now < due_at:
            self._due_since = math.inf
            self.next_step_at = due_at
            return
        self._due_since = min(self._due_since, now)
        self.next_step_at = now + _RETRY * self._duration
        self._seek_proof(sources, now)

    def _review_presumption(self, now: float) -> None:
        """Begin or end presuming a quorum.

        ``_presumed_at`` is infinite during a presumption. The first review after the presumption sets it to the
        current time, and later reviews keep that time.
        """
        if self._witnesses.is_own_quorum:
            self._presumed_at = math.inf
        else:
            self._presumed_at = min(self._presumed_at, now)

    def _sources(self, now: float) -> list[str]:
        """Return up to three witnesses that are likely to answer, the lowest ids first.

        If this node is a witness itself, only lower ids than its own are sources. So the lowest witness has no source.
        """
        roster = self._roster()
        sources: list[str] = []
        for record in roster.records():
            witness = self._witnesses.present.get(record.id)
            if witness is None:
                continue
            if record.id == roster.local.id or len(sources) == _SOURCES:
                break
            if record.state is not NodeState.ALIVE or not witness.can_be_source:
                continue
            # `silent_since` is the time of the first question that the witness has left unanswered. A silent witness
            # is tried again when it has not been asked for the whole duration of a proof.
            is_silent = now >= witness.silent_since + _SILENT * self._duration
            gets_another_chance = now >= witness.asked_at + self._duration
            if not is_silent or gets_another_chance:
                sources.append(record.id)
        return sources

    def _seek_proof(self, sources: list[str], now: float) -> None:
        """Ask for answers, because the proof is due for renewal.

        The node normally asks its first source. If that has brought no newer proof within 0.5 s, or the proof has
        expired, it asks all three sources. With fewer sources, or in a small cluster, it asks all witnesses instead.
        """
        witnesses = self._witnesses
        has_valid_proof = now < self._proven_at + self._duration
        is_first_attempt = has_valid_proof and now < self._due_since + _RETRY * self._duration
        if not witnesses.could_answer:
            # Too few witnesses are members to make a quorum, so the node only keeps in touch with its first source.
            self._renew_answers(sources[:1], now)
        elif sources and is_first_attempt:
            self._ask(sources[:1], now)  # This is the usual case, which costs one question.
        elif len(sources) == _SOURCES and len(witnesses.present) > _FEW_WITNESSES:
            # Ask all three sources. If they have no proof either, all nodes are asking them. So the pause after a
            # source's answer grows with the time for which this node has been asking, up to 4 s.
            pause = min((now - self._due_since) * _BACKOFF, _COLLECT * self._duration)
            self._ask([node_id for node_id in sources if witnesses.answered_at(node_id) + pause <= now], now)
        else:
            # This node collects the answers of all witnesses itself.
            longest_unasked = sorted(witnesses.present, key=lambda node_id: witnesses.present[node_id].asked_at)
            self._renew_answers(longest_unasked, now)

    def _renew_answers(self, node_ids: list[str], now: float) -> None:
        """Ask these witnesses, except for the ones whose latest answer is recent.

        An answer is stale after 4 s. It is also stale if a witness has been added since (``grown_at``), because a
        witness only counts for the times at which it was already known.
        """
        stale = []
        for node_id in node_ids:
            answered_at = self._witnesses.answered_at(node_id)
            if answered_at + _COLLECT * self._duration <= now or answered_at < self._witnesses.grown_at:
                stale.append(node_id)
        self._ask(stale, now)

    def _ask(self, node_ids: list[str], now: float) -> None:
        """Queue a question to each of these witnesses that was not asked just now, up to one batch."""
        present = self._witnesses.present
        roster = self._roster()
        question = AskProof(
            roster.local.id, roster.local.boot_id, now, self._witnesses.strategy, self._witnesses.digest()
        )
        ready = (node_id for node_id in node_ids if self._may_ask(node_id, now))
        for node_id in islice(ready, max(_LEAST_BATCH, len(present) // _BATCHES)):
            witness = present[node_id]
            witness.asked_at = now
            witness.silent_since = min(witness.silent_since, now)
            self._questions.append((roster[node_id].reached_at(now), question))

    def _may_ask(self, node_id: str, now: float) -> bool:
        """Return whether a node is a witness that has not been asked too recently."""
        witnesses = self._witnesses
        witness = witnesses.present.get(node_id)
        if witness is None:
            return False
        # `grown_at` is when the newest witness was added. In a small cluster, a witness that was last asked before that
        # time is asked again immediately.
        if len(witnesses.present) <= _FEW_WITNESSES and witness.asked_at < witnesses.grown_at:
            return True  # The new witness may complete the quorum, for which the application is waiting.
        return now >= witness.asked_at + _RETRY * self._duration
