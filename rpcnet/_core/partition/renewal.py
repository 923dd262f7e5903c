"""Decides when a node begins, expires and adopts generations of voters (``generations.py``).

When the network is cut, only the side with a majority of the *voters*, a *quorum*, is *writable*. The other sides are
*halted*. Members come and go, so the voters must change too, and each set of voters is a *generation*. Nodes learn of a
change at different moments. So for a time called the *overlap*, a node needs a quorum of the old generation as well as
of the new one. Then the old generation *expires*. With an overlap of 7 s, node a sees::

     0 s  a has joined b and c. It is *new*. Its only generation is (a b c).
     7 s  a has been writable for one overlap. Now it is *sure*: it trusts its own count, and lets generations expire.
    20 s  d and e join. a begins the generation (a b c d e), and needs a quorum of both generations.
    27 s  (a b c) expires.

Expiry by time is safe because a node notices a cut within one overlap. In three situations, it might not:

* The process was *paused* for seconds. The node stops being sure, and must be writable for another overlap.
* Its event loop keeps stalling. Its failure detector then accuses nobody, so the node is *blind* to a cut. An old
  generation only expires once it is *confirmed*: a quorum of it has answered the node (``confirmations.py``).
* Many nodes join at once. During such a *mass join*, the failure detector suspects nobody. So until one overlap after
  it, no node becomes sure, and only confirmed generations expire.

A halted node begins and expires nothing, while the writable side may go on to newer voters. So the halted node:

* Marks the voters that it has lost as *away*, so that they still count as missing after a restart. Suppose that
  ``a b c`` have continued without ``d e``, and that c restarts on the side of d and e, with no memory of that. Unless c
  is away, ``c d e`` are a second quorum. The marks are cleared when the node is sure again.
* Asks other members when they were last sure, which tells how new their voters are (``standings.py``). A sure member
  *vouches* for the asker if the asker is in all of its generations. The asker then *adopts* that member's voters,
  which ends its halt.

A halt also spreads: a node that is not sure, or is blind, *follows* a member that is halted by its own count of the
voters, and halts too (``halt_follower.py``).

``partition.py`` calls :meth:`Renewal.step` on a timer, and soon after every change of the members. The state is in
``voters`` (``voters.py``): ``voters.boots`` has the voters, ``voters.lost`` and ``voters.suspected`` the ones that do
not answer, and ``voters.follower.trust`` says whether this node is new, sure, or in between. ``voters.follower`` and
``voters.generations`` are immutable, so their methods return a new state, which this file assigns.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

import msgspec

from rpcnet.events import NodeInfo
from rpcnet.quorum import QuorumStrategy

from .confirmations import MOST_QUESTIONS, Confirmations
from .generations import Generations
from .halt_follower import Trust
from .standings import AskStanding, Standing, hash_of
from .voters import Voters

_PROMPTLY = 0.25  # Seconds from a change to the next step. A step that is later than this also counts as a stall.
_STEPS_PER_OVERLAP = 14
_OVERLAPS_TO_OUTDATE = 3
"""This node's voters are *outdated*, and give it no quorum any more, if another node was sure this many overlaps after
this node last was."""
_MAX_LAG_IN_OVERLAPS = 3  # The cap on `Renewal._lag`, which limits how long a node stays blind after its last stall.
_FEW = 3
"""In a cluster with at most this many voters, no voter is ever away, so that one restarted host restores the quorum."""


class Renewal:
    """Changes a node's generations (``voters.generations``) and whether it is sure (``voters.follower``) over time.

    The node's trust, ``voters.follower.trust``, starts as ``NEW``. This class changes it as follows::

        from      to        when                                                        in
        any       SURE      the node has been writable for one overlap                  `_expire`
        NEW       UNTRIED   the same, but during or just after a mass join              `_expire`
        SURE      UNSURE    the node is halted, or was paused                           `_doubt`
        any       UNSURE    the halted node adopts the voters of a member               `take`

    Being blind is independent of the trust: a sure node can be blind. ``_notice_stalls`` makes the node blind, and
    ``_expire`` ends that once the node is sure and has no lag. Adopting voters also resets it.

    Each rule that involves waiting counts from a timestamp of its own::

        timestamp        when the node last noted that            what waits for it
        `_doubted_at`    it was halted, paused, or new and alone  being sure, and expiry: one overlap
        `_writable_at`   it was writable                          adopting voters: one overlap
        `_mass_join_at`  a mass join was reported                 becoming sure, and unconfirmed expiry: one overlap

    Args:
        overlap: returns the overlap in seconds, for a number of voters.
        pause_tolerance: seconds between two steps of an idle node; a step that is later by as much reveals a pause.
    """

    def __init__(
        self,
        voters: Voters,
        strategy: QuorumStrategy | None,
        *,
        overlap: Callable[[int], float],
        pause_tolerance: float,
        now: float,
    ) -> None:
        self._voters = voters
        self._strategy = strategy
        self._overlap_of = overlap
        self._pause_tolerance = pause_tolerance
        self.at = now
        """When the next step is due."""
        self.resized_at = -math.inf
        """When a node last joined, returned or left."""
        self.outbox: list[tuple[str, AskStanding | Standing]] = []
        """The messages to send, as pairs of the receiver's id and the message."""
        self._has_news = True
        """Whether the members may have changed since the last step of a writable node."""
        self._writable_at = now
        """The time of the last step in which this node was writable."""
        self._doubted_at = now
        """When this node was last halted, paused, or new and alone. One overlap later, it becomes sure."""
        self._many_at = -math.inf
        """When there were last more than ``_FEW`` voters."""
        self._mass_join_at = -math.inf
        """When the failure detector last reported a mass join."""
        self._lag = 0.0
        """Seconds by which this node is behind. Late steps add their delay, and punctual steps pay it off."""
        self._seen_halted: dict[str, float] = {}
        """The members that were halted during the last overlap, each with the time at which it last was."""
        self.confirmations = Confirmations(voters, strategy)
        self._confirmed_until = -math.inf
        """On a blind node, the generations that began before this time are confirmed."""
        self._rotation = int.from_bytes(hash_of([voters.local_id]))
        """Selects the members that are asked next. It starts at a hash, so that nodes do not all ask the same one."""

    @property
    def _overlap(self) -> float:
        return self._overlap_of(len(self._voters.generations.newest))

    @property
    def _has_many(self) -> bool:
        """Whether the cluster has more than ``_FEW`` voters.

        A cluster that has shrunk shortly before this node was last writable still counts as larger, because the other
        side of a cut may not have heard of that.
        """
        shortly_before_last_writable = self._writable_at - _OVERLAPS_TO_OUTDATE * self._overlap
        return len(self._voters.boots) > _FEW or self._many_at > shortly_before_last_writable

    @property
    def _needs_confirmation(self) -> bool:
        """Whether generations must be confirmed because this node is blind; a cluster of ``_FEW`` voters is exempt."""
        voters = self._voters
        if not voters.follower.is_blind:
            return False
        return self._has_many or any(len(generation.boots) > _FEW for generation in voters.generations.live)

    def _is_after_mass_join(self, now: float) -> bool:
        """Return whether a mass join is going on, or has ended less than one overlap ago."""
        return now < self._mass_join_at + self._overlap

    def notice_pause(self, now: float) -> None:
        """If the next step is long overdue, this process was paused, and any node may have continued without it."""
        if now > self.at + self._pause_tolerance:
            # Make the next step punctual, so that the same pause is neither noticed again nor added as lag.
            self.at = now
            self._doubt(self._voters.nodes, now)

    def notice_slow_probes(self, now: float, *, by_mass_join: bool) -> None:
        """Note that the failure detector has slowed down, because of a mass join or because this node is overloaded."""
        if by_mass_join:
            self._mass_join_at = now
        else:
            # This much lag makes the node blind, and keeps it so until the detector can report its next slow period.
            self._lag = max(self._lag, self._pause_tolerance + self._overlap)

    def _notice_stalls(self, now: float) -> None:
        """Update the lag from the lateness of this step, and make the node blind if the lag is large.

        For example, with a ``pause_tolerance`` of 5 s, five steps in a row that are each 1 s late make the node blind.
        It stays blind until it is sure and punctual steps have paid off all of the lag.
        """
        voters = self._voters
        late = now - self.at
        max_lag = _MAX_LAG_IN_OVERLAPS * self._overlap
        if voters.follower.trust is Trust.NEW and any(node.stall for node in voters.nodes.values()):
            # Members announce that they stall. What they have told this new node may be stale, and they would report
            # a halt late, so this node is as careful as if it stalled itself.
            lag = max_lag
        elif late > _PROMPTLY:
            lag = self._lag + late
        else:
            # A punctual step pays off the regular time between two steps.
            lag = max(self._lag - self._overlap / _STEPS_PER_OVERLAP, 0.0)
        self._lag = min(lag, max_lag)
        if self._lag >= self._pause_tolerance:
            voters.follower = voters.follower.blind(since=now - self._lag)

    def _doubt(self, away: Iterable[str], now: float) -> None:
        """Stop being sure, and assume that the nodes with the ids in ``away`` may be continuing without this node."""
        voters = self._voters
        self._doubted_at = now
        voters.follower = voters.follower.without_quorum()
        if self._has_many:
            voters.generations = voters.generations.with_away(voters.infos(away))

    def hasten(self, now: float) -> None:
        """Take the next step soon, because the members are about to change."""
        if len(self._voters.boots) > _FEW:
            self._many_at = now  # The coming change may shrink the cluster, which `_has_many` must then remember.
        self.at = min(self.at, now + _PROMPTLY)
        self._has_news = True

    def step(self, now: float, *, is_writable: bool, is_isolated: bool, hold: float) -> None:
        """Do what is due, and schedule the next step.

        Args:
            now: Trio time.
            is_writable: whether the voters allow this node to continue.
            is_isolated: whether the failure detector reports that this node is cut off.
            hold: seconds for which an old generation is kept even if the overlap is shorter: a minute after a large
                loss, which may be a partition, and otherwise 0.
        """
        voters = self._voters
        overlap = self._overlap
        # Take note of this node's own stalls, and of halted members.
        if self._has_news:
            voters.forget_settled()
        self._notice_stalls(now)
        lately_halted = {node_id: at for node_id, at in self._seen_halted.items() if at > now - overlap}
        self._seen_halted = lately_halted | dict.fromkeys(voters.halted, now)

        # Change the generations, or ask for newer voters if this node is halted.
        if is_writable:
            self._writable_at = now
            self._begin(now)
            self._expire(now, hold)
            voters.follower = voters.follower.writable_at(now)  # On a sure node, this moves `sure_at` forward.
            self._has_news = False
        else:
            # A node that is cut off accuses nobody, so it cannot tell which voters are lost. All of them are away.
            self._doubt(voters.nodes if is_isolated else voters.lost, now)
            self._ask(now)
        if self._needs_confirmation:
            # A blind node may be behind a cut without knowing, so its voters are away until they are confirmed.
            # A mass join marks nobody as away. Voters that then leave would still count as missing, so together with
            # one vanished host, a scale-in could halt the cluster.
            voters.generations = voters.generations.with_unconfirmed_away(self._confirmed_until)
        self.ask_to_confirm(now, is_writable=is_writable)

        # A node with nothing to wait for only needs enough steps to notice that it was paused.
        is_settled = (voters.follower.trust is Trust.SURE and not self._lag) or len(voters.nodes) == 1
        is_idle = is_writable and is_settled and len(voters.generations.live) == 1 and not voters.suspected
        interval = self._pause_tolerance if is_idle else min(self._pause_tolerance, overlap / _STEPS_PER_OVERLAP)
        self.at = now + interval

    def _begin(self, now: float) -> None:
        """Begin a generation if the members have changed."""
        voters = self._voters
        if voters.follower.trust is Trust.NEW and len(voters.generations.newest) == 1:
            self._doubted_at = now  # Time that a node has spent alone does not count towards being sure.
        if self._has_news:
            boots = voters.admit(now)  # Makes the present members voters, and returns their boot ids by node id.
            is_new_and_misses_nobody = voters.follower.trust is Trust.NEW and not (voters.lost or voters.suspected)
            if is_new_and_misses_nobody:
                # A new node does not know in which order the members have joined, so it keeps only one generation.
                voters.generations = Generations.of(boots, now)
            else:
                voters.generations = voters.generations.followed_by(boots, now)

    def _expire(self, now: float, hold: float) -> None:
        """If this node has been writable for one overlap, make it sure, clear its marks, and expire old generations.

        Nothing happens while the node would lose its quorum if the suspected voters turned out to have failed.
        """
        voters = self._voters
        overlap = self._overlap
        if now < self._doubted_at + overlap or not self._has_quorum_without_suspects():
            return
        if self._is_after_mass_join(now) and voters.follower.trust is not Trust.SURE:
            # The detector would not have noticed a cut, so the node cannot be sure yet. A new node becomes `UNTRIED`.
            voters.follower = voters.follower.established(now)
            return
        voters.follower = voters.follower.sure(is_lagging=self._lag > 0)

        # The node is sure now, so ``reunited`` clears the marks of the voters that were away.
        # A generation may expire if its successor began at ``cutoff`` or earlier. The cutoff is the earliest of:
        # * one overlap ago;
        # * for a blind node, and after a mass join: ``confirmations.until()``, the time up to which all changes of the
        #   voters are confirmed;
        # * after a large loss: ``hold`` seconds ago.
        cutoff = now - overlap
        if self._needs_confirmation:
            # A blind node only clears marks and expires generations as far as they are confirmed. It needs no ``hold``.
            self._confirmed_until = max(self.confirmations.until(), self._confirmed_until)
            voters.generations = voters.generations.reunited(voters.nodes, self._confirmed_until)
            cutoff = min(cutoff, self._confirmed_until)
        else:
            voters.generations = voters.generations.reunited(voters.nodes)
            if self._may_hold_oldest(overlap):
                cutoff = min(cutoff, now - hold)
            if self._is_after_mass_join(now):
                cutoff = min(cutoff, self.confirmations.until())
        # Only the voters that have stayed writable throughout the overlap count towards the expiry.
        missing = voters.lost | voters.suspected | self._seen_halted
        voters.generations = voters.generations.expired(self._strategy, missing, cutoff)

    def _may_hold_oldest(self, overlap: float) -> bool:
        """Return whether the oldest generation may be kept for longer than the overlap, after a large loss.

        It may not if any node has joined or left since shortly before its successor began. In a cluster that is being
        resized, the next loss may come soon, and the old generation would then have no quorum any more.
        """
        live = self._voters.generations.live  # The oldest comes first, so `live[1]` is its successor.
        return len(live) > 1 and self.resized_at < live[1].since - 2 * overlap

    def _has_quorum_without_suspects(self) -> bool:
        """Return whether this side keeps its quorum even if all suspected voters turn out to have failed."""
        voters = self._voters
        return voters.has_quorum(self._strategy, voters.lost | voters.suspected)

    # --- questions and answers
    #
    # The one question, `AskStanding`, has two uses here, and `answer` replies to both with a `Standing`:
    #
    # * A halted node looks for newer voters. It asks in `_ask`, and processes the answers in `take`.
    # * A writable node wants its generations confirmed. It asks in `ask_to_confirm`, and `confirmations` keeps count.

    def _ask(self, now: float) -> None:
        """On a halted node: ask some halted members how new their voters are, and one writable member to vouch."""
        voters = self._voters
        others = [node for node in voters.alive() if node.id != voters.local_id]
        # The members that are halted by their own count, and have not answered yet. A member that `is_following` is
        # only halted because other nodes are. `take` stores the answers in `voters.sure_at`.
        halted = [node for node in others if node.is_halted and not node.is_following and node.id not in voters.sure_at]
        self._rotation += 1
        self._ask_some(halted, MOST_QUESTIONS, now)
        self._ask_some([node for node in others if not node.is_halted], 1, now)

    def ask_to_confirm(self, now: float, *, is_writable: bool) -> None:
        """On a writable node that might miss a cut: send the next round of questions, or stop if none is needed."""
        voters = self._voters
        live = voters.generations.live
        confirmations = self.confirmations
        is_sure = voters.follower.trust is Trust.SURE
        needs_answers = self._needs_confirmation or (is_sure and self._is_after_mass_join(now))
        # Only a sure node can use the answers, because it expires nothing before. After a mass join, becoming sure
        # takes one overlap. So a blind node that is not sure yet waits with its questions for half of that overlap.
        is_too_early = not is_sure and now < self._mass_join_at + self._overlap / 2
        if is_too_early or not (is_writable and len(live) > 1 and needs_answers):
            confirmations.stop()
            return
        # `collect` schedules the rounds of questions. It returns how many members to ask now, or 0 if no round is due.
        n_questions = confirmations.collect(now, self._overlap / _STEPS_PER_OVERLAP)
        if n_questions:
            self._rotation += 1
            self._ask_some(confirmations.candidates(), n_questions, now, confirmations.wanted)

    def _ask_some(self, nodes: list[NodeInfo], most: int, now: float, generations: tuple[bytes, ...] = ()) -> None:
        """Queue questions to at most ``most`` of these nodes. The next round continues with the nodes after them.

        ``generations`` has the digests of the generations that this node wants confirmed; empty for a halted node.
        """
        for offset in range(min(most, len(nodes))):
            node = nodes[(self._rotation * most + offset) % len(nodes)]
            self.outbox.append((node.id, AskStanding(self._voters.local_id, now, generations)))

    def answer(self, question: AskStanding, now: float, *, is_writable: bool) -> None:
        """Tell another node when this node was last sure, and vouch for the asker if this node can."""
        voters = self._voters
        asker = question.sender
        is_voter = all(asker in generation.boots for generation in voters.generations.live)
        # A blind node may be the one that is behind a cut, with the older voters. So it only vouches once it has heard
        # that the asker is halted. If the asker's voters were newer, this node would have followed it, and be halted.
        is_informed = not voters.follower.is_blind or (asker in voters.halted and asker not in voters.lost)
        is_sure = voters.follower.trust is Trust.SURE
        vouches = is_voter and is_writable and is_sure and is_informed and self._has_quorum_without_suspects()
        standing = Standing(voters.local_id, question.asked_at, age=max(0.0, now - voters.follower.sure_at))
        if vouches:
            # To vouch is to send the hash of this node's voters, which the asker compares in `take`.
            standing = msgspec.structs.replace(standing, voters=hash_of(voters.generations.newest))
        # A tally passes on the confirmations that this node has collected, so that the asker needs fewer questions.
        tally = self.confirmations.tally(question, now) if is_writable else None
        self.outbox.append((asker, msgspec.structs.replace(standing, tally=tally)))

    def take(self, standing: Standing, now: float) -> bool:
        """Process an answer to this halted node; return whether it has adopted the sender's voters."""
        voters = self._voters
        overlap = self._overlap
        sure_at = now - standing.age  # When the sender was last sure, on this node's clock.
        if not 0 <= now - standing.asked_at <= overlap / 2:
            return False  # The answer is late.
        may_adopt = now >= self._writable_at + overlap  # It must have been halted for one overlap.
        if may_adopt and standing.voters == hash_of(voters.present()):
            # The sender vouches for this node, and its voters are exactly the members that this node lists.
            voters.generations = Generations.of(voters.admit(now), now)
            voters.follower = voters.follower.adopted(now)
            return True
        # ``voters.halted`` has False for a node that counts too few voters, and True for one that only follows others.
        is_halted_by_own_count = voters.halted.get(standing.sender) is False
        if is_halted_by_own_count:
            # Remember how new the sender's voters are. That decides whether this node must halt along with it.
            voters.sure_at[standing.sender] = sure_at
            if sure_at > voters.follower.sure_at + _OVERLAPS_TO_OUTDATE * overlap:
                voters.follower = voters.follower.outdated()
        return False
