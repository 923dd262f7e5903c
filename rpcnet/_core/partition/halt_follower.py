"""Decides whether a node trusts its own count of the voters, or halts because other nodes have halted.

In a partition, only the side with a quorum of the *voters* may continue and is *writable*. The other sides are
*halted*. Each node counts for itself, but its count is only as good as its memory. Suppose that ``a b c`` are cut off
from ``d e``, and that a new node f joins d and e. f has never heard of a, b and c, so by its own count nobody is
missing. But d and e publish that they are halted, and f *follows* them: it halts too.

Every halted node publishes whether it is halted *by its own count*, or only follows. A voter is *lost* while it is
failed, or has been suspect for too long. A *stable point* is a moment at which the members have not changed for some
seconds. :class:`HaltFollower` is an immutable value, whose methods return the next state.

How far a node trusts itself:

* A node that has never been writable among others for a while is *new*: it knows nothing of the cluster but its present
  members.
* After that while, the node is *sure* (``renewal.py``). It then trusts its own count regardless of what others report,
  so that one node that returns halted does not stop a cluster that may continue.
* A node is no longer sure once it loses its quorum or is cut off, because the others may have given it up since.
* While many nodes join at once, nobody is suspected, so a cut would go unnoticed. A node that has only been writable
  during such a *mass join* is *untried*: it may have joined beyond a cut.
* A node that keeps stalling is *blind*: its failure detector accuses nobody, so it may have missed a cut.

When a node follows:

* A node that is not sure follows when it learns that a present member is halted by its own count. A new node also
  follows members that only follow, so that the memory of a side survives a restart of its members one by one.
* A node does not follow a member whose voters are older than its own (``standings.py``). An untried node makes no such
  exception. If a node meets a member whose voters are much newer, its own voters are *outdated*: they give it no quorum
  any more, even after that member has gone.
* A blind node follows even if it is sure. It follows the members that were still sure after it had become blind, and
  after its oldest generation of voters had begun.

When a node stops following:

* When none of the members that it follows is halted by its own count any more. If the node has lost no voters, it stops
  immediately, otherwise at a stable point.
* A new node only stops in that way if it has voters besides itself, and has lost none of them. If the voters have no
  generations, it stops at a stable point at which more other nodes may continue than are halted by their own count.
* Any halt ends when the node adopts the voters of a node that is sure.

Why nodes do not follow each other for ever: the node that was sure last follows nobody, unless it was blind. That node
continues when enough of its voters are back, and the others adopt its voters. If only new nodes are left, the halt does
not end, because the memory of the lost nodes is gone. They wait until they meet a node that may continue, or until all
of them are stopped and started again.
"""

from __future__ import annotations

import enum
import math

import attrs


class Trust(enum.Enum):
    """How far a node trusts its own count of the voters."""

    NEW = enum.auto()
    """It has never been writable among others for long enough to be sure."""
    UNTRIED = enum.auto()
    """It has been writable for that long, but only during a mass join."""
    SURE = enum.auto()
    """It trusts its count, whatever others report."""
    UNSURE = enum.auto()
    """It has lost its quorum since it was sure, or has adopted the voters of another node."""


class _Step(enum.Enum):
    STAYED_WRITABLE = enum.auto()
    STAYED_WRITABLE_IN_MASS_JOIN = enum.auto()
    LOST_QUORUM = enum.auto()
    ADOPTED_VOTERS = enum.auto()


_TRANSITIONS = {
    _Step.STAYED_WRITABLE: dict.fromkeys(Trust, Trust.SURE),
    _Step.STAYED_WRITABLE_IN_MASS_JOIN: {Trust.NEW: Trust.UNTRIED},
    _Step.LOST_QUORUM: {Trust.SURE: Trust.UNSURE},
    _Step.ADOPTED_VOTERS: dict.fromkeys(Trust, Trust.UNSURE),
}
"""The state after each step, by the state before it. A state that is not listed stays."""


@attrs.frozen
class HaltCounts:
    """The halts published by the other nodes that are neither failed nor lost."""

    n_halted: int
    """How many nodes are halted by their own count."""
    n_following: int
    """How many nodes are halted because others are."""


@attrs.frozen
class HaltFollower:
    """Whether this node must follow others, and why."""

    trust: Trust = Trust.NEW
    follows: bool = False
    """Whether the node may not continue because others may not."""
    is_outdated: bool = False
    """Whether others are known to have continued without this node."""
    sure_at: float = -math.inf
    """When it was last sure and writable, or adopted voters, in Trio time."""
    blind_since: float = math.inf
    """Since when it may have missed a cut, in Trio time; infinite if it is not blind."""

    @property
    def is_blind(self) -> bool:
        return self.blind_since < math.inf

    @property
    def is_reliable(self) -> bool:
        """Whether the node is sure and not blind."""
        return self.trust is Trust.SURE and not self.is_blind

    def _after(self, step: _Step) -> Trust:
        return _TRANSITIONS[step].get(self.trust, self.trust)

    def without_quorum(self) -> HaltFollower:
        """Return the state after the node has lost its quorum or was cut off."""
        return attrs.evolve(self, trust=self._after(_Step.LOST_QUORUM))

    def after_change(self, halt_counts: HaltCounts, *, has_lost: bool, has_voters: bool) -> HaltFollower:
        """Return the state after the members or their halts have changed.

        Args:
            halt_counts: the halted members that this node might follow.
            has_lost: whether this node has lost voters.
            has_voters: whether this node has generations of voters, with any voter but itself.
        """
        if self.is_reliable:
            return self
        # A new node has no count to rely on if it knows no other voter, or has already lost one.
        is_ignorant = self.trust is Trust.NEW and (has_lost or not has_voters)
        if halt_counts.n_halted or (is_ignorant and halt_counts.n_following):
            return attrs.evolve(self, follows=True)
        return attrs.evolve(self, follows=self.follows and (is_ignorant or has_lost))

    def after_stable_point(self, halt_counts: HaltCounts, n_not_halted: int) -> HaltFollower:
        """Return the state after a stable point at which ``n_not_halted`` other members are not halted."""
        is_new = self.trust is Trust.NEW
        may_continue = n_not_halted > halt_counts.n_halted if is_new else halt_counts.n_halted == 0
        return attrs.evolve(self, follows=self.follows and not may_continue)

    def sure(self, *, is_lagging: bool = False) -> HaltFollower:
        """Return the state of a node that has been writable for long enough; it stays blind while ``is_lagging``."""
        blind_since = self.blind_since if is_lagging else math.inf
        return HaltFollower(self._after(_Step.STAYED_WRITABLE), sure_at=self.sure_at, blind_since=blind_since)

    def established(self, now: float) -> HaltFollower:
        """Return the state of a node that would be sure by now, if there were no mass join."""
        trust = self._after(_Step.STAYED_WRITABLE_IN_MASS_JOIN)
        return self if trust is self.trust else attrs.evolve(self, trust=trust, sure_at=now)

    def blind(self, since: float) -> HaltFollower:
        """Return the state of a node that may have missed a cut at any time after ``since``."""
        return attrs.evolve(self, blind_since=min(self.blind_since, since))

    def writable_at(self, now: float) -> HaltFollower:
        """Return the state of a node that is writable now, which moves ``sure_at`` forward if the node is sure."""
        return attrs.evolve(self, sure_at=now) if self.trust is Trust.SURE else self

    def outdated(self) -> HaltFollower:
        """Return the state after meeting much newer voters. A new node has no voters that could be outdated."""
        return attrs.evolve(self, is_outdated=self.trust is not Trust.NEW)

    def adopted(self, now: float) -> HaltFollower:
        """Return the state after the node has adopted the voters of a node that is sure."""
        return HaltFollower(self._after(_Step.ADOPTED_VOTERS), sure_at=now)
