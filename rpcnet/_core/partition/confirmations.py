"""How a node collects the answers that confirm its generations (``generations.py``).

A node needs them when it is short of CPU time, and often all nodes are. If each asked a quorum after every change, N²
datagrams would make them later still. Asking slowly is no remedy: until a change is confirmed, a smaller loss halts the
cluster. So nodes share their answers, which then multiply with each round of questions, like gossip.

The rules of this file:

* A question names the asker's unconfirmed generations. A node that has one of them too adds a *tally* to its answer:
  how old the answers are that it has collected.
* The asker counts these ages back from when it asked. So no delay can make an answer seem newer than it is.
* An answer from a tally confirms only generations that the tally's sender had begun by then, and earlier ones.
  Otherwise one node that changes sides would bring along a quorum for voters of which that quorum has never heard.
  Generations of the same processes count as one: expiry then leaves voters that the sender has had too.
* A node asks four members in each step, until all of its generations are confirmed.
* While tallies come from nodes that are collecting too, it is *sharing*, and asks fewer: the larger the cluster, the
  more questions a tally replaces. Each round follows an answer or a step's time, so late answers slow it down.
* In a large cluster, sharing saves many steps. Half of them are spent waiting before the first round, so that questions
  do not compete with the gossip about the change. Rounds are further apart there too. Neither applies if the members
  change quickly, or if an eighth of them have gone: the old voters would then soon cost the quorum.
* Sharing ends after four answers in a row without such a tally, or when an old voter sends no tally at all: it is
  punctual, or of version 0.6 or earlier. The next round is twice as large, to make up for the lost time.
"""

from __future__ import annotations

import math

from rpcnet.events import NodeInfo
from rpcnet.quorum import KeepOldest, QuorumStrategy

from .generations import Generation
from .standings import MAX_DIGESTS, MAX_TALLIED, NO_ANSWER, AskStanding, Standing, Tally
from .voters import Voters

MOST_QUESTIONS = 4
"""Per step of a node."""
# From these numbers of voters on, so few questions with tallies reach a majority as soon as four without them do.
_TWO_QUESTIONS_FROM = 17
_ONE_QUESTION_FROM = 48
_LEAST_PAUSE, _PAUSE_PER_VOTER = 0.25, 0.005  # seconds after an answer, in which the other nodes collect more
_LARGE = 150
_EXTRA_PAUSE_PER_VOTER = 0.01
_MOST_WAITING_STEPS = 14
_MANY_GONE = 1 / 8
_PATIENCE = 4
_LEAST_UNIT = 0.001


class Confirmations:
    """The answers that a writable node has collected from its voters."""

    def __init__(self, voters: Voters, strategy: QuorumStrategy | None) -> None:
        self._voters = voters
        self._strategy = strategy
        self._answers: dict[tuple[str, int], float] = {}  # see Generations.confirmed_until
        self.wanted: tuple[bytes, ...] = ()
        """The digests of the newest generations that await a quorum of answers, the oldest first."""
        self._patience = _PATIENCE  # how many more answers may come from nodes that do not collect
        self._n_saved = 0  # questions to make up for when sharing ends
        self._pause = _LEAST_PAUSE
        self._round_at = self._until = -math.inf

    def until(self) -> float:
        """Return when the last generation began whose predecessors are all confirmed."""
        voters = self._voters
        self._until = voters.generations.confirmed_until(self._strategy, self._answers, voters.nodes, self._until)
        return self._until

    # --- asking

    @property
    def _is_sharing(self) -> bool:
        most = MAX_TALLIED if isinstance(self._strategy, KeepOldest) else 2 * MAX_TALLIED - 1  # a tally lists a quorum
        return self._patience > 0 and _TWO_QUESTIONS_FROM <= len(self._voters.boots) <= most

    @property
    def round_at(self) -> float:
        """When :meth:`collect` or :meth:`stop` is due, apart from the node's steps."""
        return self._round_at if self.wanted else math.inf

    def collect(self, now: float, interval: float) -> int:
        """Return how many members to ask now; without news, steps are ``interval`` seconds apart."""
        voters, live = self._voters, self._voters.generations.live
        self._answers = {process: at for process, at in self._answers.items() if at >= live[1].since}
        self._answers[voters.local_id, voters.nodes[voters.local_id].boot_id] = now
        until = self.until()
        unconfirmed = [each for each in live[1:] if each.since > until]
        self.wanted = tuple(each.roll.digest for each in unconfirmed[-MAX_DIGESTS:])
        if not self.wanted:
            return 0
        wait, self._pause = self._timing(unconfirmed, now, interval)
        if not self._is_sharing:
            self._round_at = now + 2 * interval  # the next step comes first
            n_questions = MOST_QUESTIONS + self._n_saved
            self._n_saved = 0
            return n_questions
        if now < unconfirmed[0].since + wait:
            self._round_at = now + 2 * interval  # the next step decides again
        if now < self._round_at:
            return 0
        self._round_at = now + max(interval, self._pause)
        self._n_saved = MOST_QUESTIONS
        is_fresh = now < unconfirmed[0].since + interval  # the others have hardly any answers yet
        return 1 if is_fresh or len(voters.boots) >= _ONE_QUESTION_FROM else 2

    def _timing(self, unconfirmed: list[Generation], now: float, interval: float) -> tuple[float, float]:
        """Return the seconds from a change to its first round of sharing, and from an answer to the next round."""
        n_voters = len(self._voters.boots)
        oldest = self._voters.generations.live[0].boots
        pause = max(_LEAST_PAUSE, _PAUSE_PER_VOTER * n_voters)
        if (
            n_voters <= _LARGE
            or sum(each.since > now - _MOST_WAITING_STEPS * interval for each in unconfirmed) > MAX_DIGESTS / 2
            or len(oldest.items() - unconfirmed[-1].boots.items()) > _MANY_GONE * len(oldest)
        ):
            return 0.0, min(pause, interval)
        saved_steps = (n_voters - _LARGE) / 2 / MOST_QUESTIONS
        wait = min(saved_steps / 2, _MOST_WAITING_STEPS) * interval
        return wait, pause + _EXTRA_PAUSE_PER_VOTER * (n_voters - _LARGE)

    def candidates(self) -> list[NodeInfo]:
        """Return the members worth asking. Those without an answer may all be cut off, but any one can have a tally."""
        voters, since = self._voters, self._voters.generations.live[-1].since
        if self._is_sharing:
            return [node for node in voters.alive() if node.id != voters.local_id]
        return [node for node in voters.alive() if self._answers.get((node.id, node.boot_id), -math.inf) < since]

    def stop(self) -> None:
        self._answers.clear()
        self.wanted = ()
        self._n_saved = 0
        self._round_at = self._until = -math.inf

    # --- answers

    def note(self, standing: Standing, now: float) -> None:
        """Process an answer. A member confirms nothing that began after it was last sure."""
        if (node := self._voters.nodes.get(standing.sender)) and standing.asked_at <= now:
            sure_at = now if math.isinf(standing.age) else now - standing.age  # a new node has no other voters
            self._credit((node.id, node.boot_id), min(standing.asked_at, sure_at))
            if standing.tally is not None:
                self._merge(standing.tally, standing.asked_at)
            self._pace(node, standing.tally, now)

    def _pace(self, sender: NodeInfo, tally: Tally | None, now: float) -> None:
        was_sharing = self._is_sharing
        if tally is not None and tally.is_collecting:
            self._patience = _PATIENCE
        elif tally is not None or sender.id not in self._voters.generations.live[0].boots:
            self._patience = max(self._patience - 1, 0)  # it has finished, may not have begun yet, or is new
        else:
            self._patience = 0
        if was_sharing or self._is_sharing:
            self._round_at = min(self._round_at, now + self._pause)

    def _credit(self, process: tuple[str, int], at: float) -> None:
        if at > self._answers.get(process, -math.inf):
            self._answers[process] = at

    def _merge(self, tally: Tally, asked_at: float) -> None:
        live = self._voters.generations.live[-2 * MAX_DIGESTS :]
        roll = next((each.roll for each in live if each.roll.digest == tally.generations[0][0]), None)
        if roll is None:
            return
        # The latest time that an answer of each age confirms: the end of the newest generation that the sender had.
        limits = [-math.inf] * (NO_ANSWER + 1)
        ages = dict(tally.generations)
        ends = [*(math.nextafter(each.since, -math.inf) for each in live[1:]), math.inf]
        for generation, end in zip(live, ends, strict=True):
            age = ages.get(generation.roll.digest, 0)
            limits[:age] = [end] * age
        for process, age in zip(roll.processes(), tally.answers, strict=False):
            if age != NO_ANSWER:
                self._credit(process, min(asked_at - (age + 1) * tally.unit, limits[age]))

    def tally(self, question: AskStanding, now: float) -> Tally | None:
        """Return the answers that may help the asker; a blind node without any returns an empty tally."""
        if not question.generations:
            return None
        own = {each.roll.digest: each for each in self._voters.generations.live[-2 * MAX_DIGESTS :]}
        common = [own[digest] for digest in question.generations if digest in own]
        if not (common and self._answers):
            empty = Tally(is_collecting=False, unit=1.0, generations=((question.generations[0], 0),), answers=b"")
            return empty if self._voters.follower.is_blind else None
        since = min(each.since for each in common)
        unit = max((now - since) / (NO_ANSWER - 1), _LEAST_UNIT)
        # This node always counts its own vote. For the asker it only counts if it is sure, which the standing tells.
        ages = {
            process: int((now - at) / unit)
            for process, at in self._answers.items()
            if at >= since and process[0] != self._voters.local_id
        }
        return Tally(
            is_collecting=bool(self.wanted),
            unit=unit,
            generations=tuple((each.roll.digest, int((now - each.since) / unit)) for each in common),
            answers=bytes([ages.get(process, NO_ANSWER) for process in common[0].roll.processes()][:MAX_TALLIED]),
        )
