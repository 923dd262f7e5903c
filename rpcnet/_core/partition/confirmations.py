"""Collects the answers that confirm a change of a node's voters, and shares these answers with other nodes.

The *voters* are the nodes whose majority, a *quorum*, decides which side of a partition may continue. Each change of
the members begins a new *generation* of voters, and for a while a node needs a quorum of the old generation too
(``generations.py``). Normally the old generation then expires by time, because the node would have noticed a partition
in that time. But a node whose event loop keeps stalling is *blind*: it might not notice. So it asks its voters. The
change is *confirmed* when a quorum of the old generation has answered since the change. Until then it is *pending*::

    10 s  d and e join a, b and c. The blind node a begins the generation (a b c d e), and starts to ask.
    11 s  b answers. a and b are a quorum of (a b c), so the change is confirmed, and (a b c) may expire.

Asking is expensive. Nodes are blind when they are short of CPU time, and often all nodes are. If each of N nodes asked
a quorum after every change, N² datagrams would make them later still. Asking slowly is no remedy: while a change is
pending, both generations need a quorum, so it takes fewer lost nodes to halt the cluster.

So nodes share their work. An answer includes a *tally*: the answers that its sender has collected so far. For example,
if b has heard from c and d, one question from a to b brings the answers of b, c and d. Answers thus multiply with each
round of questions, like gossip. :meth:`Confirmations._merge` explains why such second-hand answers are safe.

``renewal.py`` has a regular timer, each run of which is a *step*. In each step, and also at the time ``round_at``, it
calls :meth:`Confirmations.collect` to learn how many members to ask. It passes their answers to
:meth:`Confirmations.note`. A node that has pending changes is *collecting*, in one of two modes:

* In a cluster of 17 or more voters, it begins by *sharing*: it relies on tallies, and asks only one or two members in
  each *round*. The next round comes a short pause after an answer, or else after the time of a step. So late answers
  slow it down.
* If the cluster is smaller, or answers show that the other nodes are not collecting, it asks four members in each step.

In the code, ``voters.generations.live`` is the generations that have not expired, the oldest first. Each has the time
at which it began (``since``), and its voters as a dictionary from node id to boot id (``boots``). Its ``roll`` lists
the same voters in a fixed order, and has a ``digest`` by which nodes name the generation to each other. A *process* is
a node id with a *boot id*, which changes whenever the node starts.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from rpcnet.events import NodeInfo
from rpcnet.quorum import KeepOldest, QuorumStrategy

from .generations import Generation
from .standings import MAX_DIGESTS, MAX_TALLIED, NO_ANSWER, AskStanding, Standing, Tally
from .voters import Voters

MOST_QUESTIONS = 4
"""How many members a node asks in one step, unless it is sharing."""
# With tallies, two questions per round reach a majority of 17 or more voters as soon as four questions without tallies
# do. From 48 voters on, one question per round is enough for that.
_TWO_QUESTIONS_FROM = 17
_ONE_QUESTION_FROM = 48
# Seconds from an answer to the next round of sharing, in which the other nodes collect more answers.
_LEAST_PAUSE = 0.25
_PAUSE_PER_VOTER = 0.005
_EXTRA_PAUSE_PER_VOTER = 0.01  # For each voter beyond ``_LARGE``.
_LARGE = 150  # A cluster with more voters is large, and waits before its first round.
_MOST_WAITING_STEPS = 14  # That wait lasts at most this many steps.
_MANY_GONE = 1 / 8  # There is no wait if more than this share of the old voters has gone.
_PATIENCE = 4  # Sharing ends after this many answers in a row from nodes that are not collecting.
_LEAST_UNIT = 0.001  # The finest unit for the ages in a tally, in seconds.
_SEARCHED = 2 * MAX_DIGESTS  # A digest from another node is only looked up among this many newest generations.


class Confirmations:
    """The answers that a node has collected from its voters, while its side is *writable*, that is, may continue.

    The node is in one of three states::

        state             condition                     what `collect` returns
        not collecting    `wanted` is empty             0
        sharing           `wanted`, and `_is_sharing`   1 or 2 if `_round_at` has come; otherwise 0
        asking directly   `wanted`, and not sharing     4 in every step; 8 in the first step after a round of sharing

    :meth:`collect` sets ``wanted`` from the pending changes, and :meth:`stop` empties it. Answers switch between the
    last two states: ``_pace`` ends sharing when ``_patience`` reaches 0, and resumes it when an answer comes from a
    node that is collecting. :meth:`stop` leaves ``_patience`` as it is.

    While the node is sharing, ``_round_at`` moves like this:

    1. In a large cluster, the node first waits (``_timing``). Each step of that wait sets the round two steps ahead.
    2. When ``_round_at`` has come, :meth:`collect` asks. In case no answer comes, it schedules the next round after one
       step or after ``_pause``, whichever is longer.
    3. An answer brings the next round forward, to ``_pause`` after that answer at the latest.
    """

    def __init__(self, voters: Voters, strategy: QuorumStrategy | None) -> None:
        self._voters = voters
        self._strategy = strategy
        self._answers: dict[tuple[str, int], float] = {}
        """The latest time at which each process is known to have been on this side, by (node id, boot id)."""
        self.wanted: tuple[bytes, ...] = ()
        """The digests of the generations that await confirmation, the oldest first; only the latest ``MAX_DIGESTS``.

        Each question lists these digests. If its receiver has one of the generations too, it answers with its tally.
        """
        self._patience = _PATIENCE
        """How many more answers may come from nodes that are not collecting, before sharing ends."""
        self._n_extra = 0
        """Extra questions for the first step after sharing has ended, which make up for the lost time."""
        self._pause = _LEAST_PAUSE
        """Seconds from an answer to the next round of sharing."""
        self._round_at = -math.inf
        """When the next round of sharing is due. The initial value means immediately."""
        self._until = -math.inf
        """The last result of :meth:`until`. The changes up to that time are not checked again."""

    def until(self) -> float:
        """Return the time up to which all changes are confirmed."""
        voters = self._voters
        self._until = voters.generations.confirmed_until(self._strategy, self._answers, voters.nodes, self._until)
        return self._until

    # --- asking

    @property
    def _is_sharing(self) -> bool:
        """Whether the node relies on tallies: other nodes collect too, and the cluster's size makes it worthwhile."""
        # A tally has room for ``MAX_TALLIED`` voters, and only helps if they can be a quorum: a majority of the voters,
        # or, with ``KeepOldest``, voters that are certain to include the oldest.
        max_voters = MAX_TALLIED if isinstance(self._strategy, KeepOldest) else 2 * MAX_TALLIED - 1
        return self._patience > 0 and _TWO_QUESTIONS_FROM <= len(self._voters.boots) <= max_voters

    @property
    def round_at(self) -> float:
        """When :meth:`collect` or :meth:`stop` is due, apart from the node's steps."""
        return self._round_at if self.wanted else math.inf

    def collect(self, now: float, interval: float) -> int:
        """Return how many members to ask now, and schedule the next round.

        The node must have at least two generations. ``interval`` is the regular time between two steps, in seconds.
        """
        voters = self._voters
        live = voters.generations.live
        # `live[0]` is the oldest generation, so the first change happened at `live[1].since`. Earlier answers confirm
        # nothing, and are dropped. This node itself counts as having answered just now.
        self._answers = {process: at for process, at in self._answers.items() if at >= live[1].since}
        self._answers[voters.local_id, voters.nodes[voters.local_id].boot_id] = now
        until = self.until()
        # Each pending change is represented by the generation that it has begun.
        pending = [generation for generation in live[1:] if generation.since > until]
        self.wanted = tuple(generation.roll.digest for generation in pending[-MAX_DIGESTS:])
        if not self.wanted:
            return 0

        wait, self._pause = self._timing(pending, now, interval)
        after_next_step = now + 2 * interval
        if not self._is_sharing:
            # The node asks in every step, and needs no round in between. So keep the round behind the next step.
            self._round_at = after_next_step
            n_questions = MOST_QUESTIONS + self._n_extra
            self._n_extra = 0
            return n_questions

        # With sharing, it only asks when a round is due.
        changed_at = pending[0].since
        if now < changed_at + wait:
            # It is too early for the first round. Each step postpones that round, so it comes two steps after the last
            # step of the wait.
            self._round_at = after_next_step
        if now < self._round_at:
            return 0
        self._round_at = now + max(interval, self._pause)  # An answer brings this forward; see ``_pace``.
        self._n_extra = MOST_QUESTIONS
        # Just after the change, the other nodes have hardly any answers to share, so a second question gains little.
        is_fresh = now < changed_at + interval
        return 1 if is_fresh or len(voters.boots) >= _ONE_QUESTION_FROM else 2

    def _timing(self, pending: list[Generation], now: float, interval: float) -> tuple[float, float]:
        """Return the seconds from a change to its first round of sharing, and from an answer to the next round.

        In a large cluster, sharing saves many steps. The node spends half of the saved time waiting before its first
        round, so that its questions do not compete with the gossip about the change. Its rounds are further apart too.
        """
        n_voters = len(self._voters.boots)
        pause = max(_LEAST_PAUSE, _PAUSE_PER_VOTER * n_voters)
        if n_voters <= _LARGE or self._is_urgent(pending, now, interval):
            return 0.0, min(pause, interval)
        # A majority grows by one for every two voters beyond ``_LARGE``. Without sharing, that costs one question.
        saved_questions = (n_voters - _LARGE) / 2
        saved_steps = saved_questions / MOST_QUESTIONS
        wait = min(saved_steps / 2, _MOST_WAITING_STEPS) * interval
        return wait, pause + _EXTRA_PAUSE_PER_VOTER * (n_voters - _LARGE)

    def _is_urgent(self, pending: list[Generation], now: float, interval: float) -> bool:
        """Return whether the members change so quickly, or so many have gone, that waiting could cost the quorum."""
        n_recent_changes = sum(generation.since > now - _MOST_WAITING_STEPS * interval for generation in pending)
        oldest_voters = self._voters.generations.live[0].boots
        # Count the processes of the old generation that the newest generation lacks. A restarted node counts as gone.
        n_gone = len(oldest_voters.items() - pending[-1].boots.items())
        # A question can only list ``MAX_DIGESTS`` changes, so half as many recent changes already count as quick.
        return n_recent_changes > MAX_DIGESTS / 2 or n_gone > _MANY_GONE * len(oldest_voters)

    def candidates(self) -> list[NodeInfo]:
        """Return the members that are worth asking.

        Without sharing, these are the members that have not answered since the newest generation began. With sharing,
        they are all other members: the silent ones may be cut off, but any member can have a useful tally.
        """
        voters = self._voters
        since = voters.generations.live[-1].since
        if self._is_sharing:
            return [node for node in voters.alive() if node.id != voters.local_id]
        return [node for node in voters.alive() if self._answers.get((node.id, node.boot_id), -math.inf) < since]

    def stop(self) -> None:
        """Stop asking, and forget all answers."""
        self._answers.clear()
        self.wanted = ()
        self._n_extra = 0
        self._round_at = self._until = -math.inf

    # --- answers

    def note(self, standing: Standing, now: float) -> None:
        """Process the answer of another node (its *standing*; see ``standings.py``), and the tally in it."""
        node = self._voters.nodes.get(standing.sender)
        # ``asked_at`` is this node's own time of the question, which the answer repeats. It cannot be in the future.
        if node is not None and standing.asked_at <= now:
            # An answer confirms the changes up to the earlier of two times: when this node asked, and when the sender
            # was last *sure*, that is, writable and trusting its own voters. That was ``standing.age`` seconds ago.
            # A new node has never been sure, so its age is infinite. But it holds on to no older voters of its own,
            # so only the time of the question limits its answer.
            sure_at = now if math.isinf(standing.age) else now - standing.age
            self._credit((node.id, node.boot_id), min(standing.asked_at, sure_at))
            if standing.tally is not None:
                self._merge(standing.tally, standing.asked_at)
            self._pace(node, standing.tally, now)

    def _pace(self, sender: NodeInfo, tally: Tally | None, now: float) -> None:
        """Decide from an answer whether sharing goes on, and when the next round is."""
        was_sharing = self._is_sharing
        if tally is not None and tally.is_collecting:
            self._patience = _PATIENCE
        elif tally is not None or sender.id not in self._voters.generations.live[0].boots:
            # The sender has finished collecting, has not begun yet, or is a new node.
            self._patience = max(self._patience - 1, 0)
        else:
            # An old voter without any tally will never collect, because it is not blind.
            self._patience = 0
        # Bring the next round forward. If this answer has just ended sharing, that round is the first with direct
        # questions, and need not wait for the next step either.
        if was_sharing or self._is_sharing:
            self._round_at = min(self._round_at, now + self._pause)

    def _credit(self, process: tuple[str, int], at: float) -> None:
        """Record that a process was on this side at the time ``at``."""
        if at > self._answers.get(process, -math.inf):
            self._answers[process] = at

    def _merge(self, tally: Tally, asked_at: float) -> None:
        """Count the answers in another node's tally as answers to this node.

        Two rules keep these second-hand answers from confirming too much:

        * A tally gives the age of each answer, and this node counts the ages back from when it asked. So no delay can
          make an answer seem newer than it is.
        * An answer only confirms the changes that the tally's sender had already made when it got that answer. Suppose
          that b collects answers on one side of a partition, and then moves to the other side, where a has changed its
          voters. The answers that b brings along must not confirm that change, of which their senders have never heard.
        """
        live = self._voters.generations.live[-_SEARCHED:]
        # The tally lists its answers in the order of the voters of its first generation. A roll has that order.
        first_digest, _ = tally.generations[0]
        roll = next((generation.roll for generation in live if generation.roll.digest == first_digest), None)
        if roll is None:
            return  # This node does not have that generation, so it cannot tell whose answers these are.
        limits = _latest_times_by_age(live, tally)
        # ``tally.answers`` has one byte for each voter: the age of its answer, in multiples of ``tally.unit`` seconds.
        for process, age in zip(roll.processes(), tally.answers, strict=False):
            if age != NO_ANSWER:
                # The sender has rounded the age down, so one unit more is safe.
                self._credit(process, min(asked_at - (age + 1) * tally.unit, limits[age]))

    def tally(self, question: AskStanding, now: float) -> Tally | None:
        """Return the collected answers that may help the node that has sent ``question``.

        The result also tells that asker whether sharing is worthwhile; see ``_pace``. If this node has nothing to
        share, it returns None, which may end the asker's sharing immediately. A blind node returns an empty tally
        instead, which only counts against the asker's patience.
        """
        if not question.generations:
            return None  # The asker is not collecting.
        by_digest = {generation.roll.digest: generation for generation in self._voters.generations.live[-_SEARCHED:]}
        common = [by_digest[digest] for digest in question.generations if digest in by_digest]
        if not (common and self._answers):
            # A tally must name a generation, so the empty tally repeats one of the asker's.
            empty = Tally(is_collecting=False, unit=1.0, generations=((question.generations[0], 0),), answers=b"")
            return empty if self._voters.follower.is_blind else None
        # An age is sent in one byte, so the unit is chosen such that the oldest common generation just fits.
        since = min(generation.since for generation in common)
        unit = max((now - since) / (NO_ANSWER - 1), _LEAST_UNIT)
        # Leave out this node's own answer. The asker's ``note`` credits that answer separately, and only up to the time
        # at which this node was last sure.
        ages = {
            process: int((now - at) / unit)
            for process, at in self._answers.items()
            if at >= since and process[0] != self._voters.local_id
        }
        return Tally(
            is_collecting=bool(self.wanted),
            unit=unit,
            generations=tuple((generation.roll.digest, int((now - generation.since) / unit)) for generation in common),
            answers=bytes([ages.get(process, NO_ANSWER) for process in common[0].roll.processes()][:MAX_TALLIED]),
        )


def _latest_times_by_age(live: Sequence[Generation], tally: Tally) -> list[float]:
    """Return a list that maps the age of an answer in a tally to the latest time that this node may credit to it.

    This enforces the second rule of :meth:`Confirmations._merge`. An answer confirms the changes up to its time, so
    limiting that time keeps it from confirming a change that the tally's sender had not made when the answer came.

    For example, this node has the generations G1 to G4. The tally lists G2, which its sender began 10 units ago, and
    G3, which its sender began 4 units ago::

        age of the answer   the sender then had   limit                            confirms at most
        0 to 3              G3                    just before this node began G4   the changes to G2 and G3
        4 to 9              G2                    just before this node began G3   the change to G2
        10 or more          neither               minus infinity                   nothing

    Two generations of the same processes have the same digest, and count as one. That is safe, because the voters that
    remain after expiry are then voters that the sender has had too.
    """
    limits = [-math.inf] * (NO_ANSWER + 1)
    ages_at_sender = dict(tally.generations)
    # On this node, each generation is the newest one until just before its successor begins.
    ends = [*(math.nextafter(successor.since, -math.inf) for successor in live[1:]), math.inf]
    for generation, end in zip(live, ends, strict=True):
        # In the example, G2 sets the limits of the ages 0 to 9, and G3 then overwrites the limits of 0 to 3. G1 and G4
        # are not in the tally, so they get the age 0 and set nothing.
        age = ages_at_sender.get(generation.roll.digest, 0)
        limits[:age] = [end] * age
    return limits
