"""Decides whether a node trusts its own count of the voters, or halts because other nodes have halted.

In a partition, only the side with a quorum of the *voters* may continue and is *writable*. The other sides are
*halted*. Each node counts for itself, but its count is only as good as its memory. Suppose that ``a b c`` are cut off
from ``d e``, and that a new node f joins d and e. f has never heard of a, b and c, so by its own count nobody is
missing. But d and e publish that they are halted, and f *follows* them: it halts too.

So a node is either halted *by its own count*, like d and e, or only follows, like f. It publishes which of the two.

Following cannot be the rule for every node: one node that returns halted would then stop a cluster that may continue.
So a node that has been writable for a while is *sure*, and trusts its own count whatever others report. Until then it
is *new*, like f. It stops being sure when it loses its quorum or is cut off, because the others may have given it up
since. These are the states of :class:`Trust`; ``partition.py`` and ``renewal.py`` call the methods that change them::

    method            the node has ...                                 from    to
    sure              stayed writable for long enough                  any     SURE
    established       stayed writable, but only during a mass join     NEW     UNTRIED
    without_quorum    lost its quorum, or was cut off                  SURE    UNSURE
    adopted           taken over the voters of a node that is sure     any     UNSURE

Three conditions are kept beside that state. Each has its own beginning and end::

    condition      begins in       ends in
    follows        after_change    after_change, after_stable_point, sure, adopted
    is_outdated    outdated        sure, adopted
    is_blind       blind           sure (unless the event loop still lags), adopted

The rules of this file:

* A node that is not sure follows while a member is halted by its own count. The one exception is a new node in
  :meth:`HaltFollower.after_stable_point`.
* The newer voters decide. A node keeps its voters up to date while it is sure, so the node that was sure last has the
  newest voters. A node therefore does not follow a member that was sure less recently than itself;
  ``Voters.halt_counts`` leaves such members out.
* A node that meets much newer voters is *outdated*: ``partition.py`` no longer lets its own voters give it a quorum.
* A node whose event loop keeps stalling is *blind*: its failure detector accuses nobody, so it may have missed a cut. A
  blind node follows even if it is sure.
* Any halt ends when the node *adopts* the voters of a node that is sure.

Following cannot go round in a circle for ever, because the node that was sure last follows nobody, unless it was blind.
That node continues when enough of its voters are back, and the others adopt its voters. The exception is a side on
which only new nodes are left, so that nobody remembers the lost nodes. These nodes wait until they meet a node that may
continue, or until all of them are stopped and started again.
"""

from __future__ import annotations

import enum
import math

import attrs
import msgspec


class Trust(enum.Enum):
    """How far a node trusts its own count of the voters."""

    NEW = enum.auto()
    """The node has never been writable among others for long enough to be sure. It knows of no node that was lost
    before it joined."""
    UNTRIED = enum.auto()
    """It has been writable for that long, but only during a *mass join*: while so many nodes joined that nobody was
    suspected. It may have joined beyond a cut, so it follows even a halted member whose voters seem older than its own
    (``Voters.halt_counts``)."""
    SURE = enum.auto()
    """It trusts its count, whatever others report."""
    UNSURE = enum.auto()
    """It has lost its quorum since it was sure, or has adopted the voters of another node."""


class _Event(enum.Enum):
    STAYED_WRITABLE = enum.auto()
    STAYED_WRITABLE_IN_MASS_JOIN = enum.auto()
    LOST_QUORUM = enum.auto()
    ADOPTED_VOTERS = enum.auto()


_TRANSITIONS = {
    _Event.STAYED_WRITABLE: dict.fromkeys(Trust, Trust.SURE),
    _Event.STAYED_WRITABLE_IN_MASS_JOIN: {Trust.NEW: Trust.UNTRIED},
    _Event.LOST_QUORUM: {Trust.SURE: Trust.UNSURE},
    _Event.ADOPTED_VOTERS: dict.fromkeys(Trust, Trust.UNSURE),
}
"""The state after each event, by the state before it. A state that is not listed stays."""


class HaltCounts(msgspec.Struct, frozen=True):
    """The halted members that this node may have to follow: it reaches them, and their voters are not older."""

    n_halted: int
    """How many nodes are halted by their own count."""
    n_following: int
    """How many nodes are halted because others are."""


@attrs.frozen
class HaltFollower:
    """Whether this node must follow others, and why. It is immutable: its methods return the next state."""

    trust: Trust = Trust.NEW
    follows: bool = False
    """Whether the node halts because other nodes are halted."""
    is_outdated: bool = False
    """Whether it has met a member whose voters are much newer. Its own voters then give it no quorum any more, even
    after that member has gone."""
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

    def _after(self, event: _Event) -> Trust:
        return _TRANSITIONS[event].get(self.trust, self.trust)

    def without_quorum(self) -> HaltFollower:
        """Return the state after the node has lost its quorum or was cut off."""
        return attrs.evolve(self, trust=self._after(_Event.LOST_QUORUM))

    def after_change(self, halt_counts: HaltCounts, *, has_lost: bool, has_voters: bool) -> HaltFollower:
        """Return the state after the members or their halts have changed.

        Args:
            halt_counts: the halted members that this node might follow.
            has_lost: whether any of this node's voters is failed, or has been suspect for too long.
            has_voters: whether this node has any voter but itself, and keeps its voters up to date (``renewal.py``).
        """
        if self.is_reliable:
            return self
        # A new node has no count to rely on if it knows no other voter, or has already lost one. It then also follows
        # members that only follow, so that the halt of a side survives a restart of its members one by one.
        has_no_count = self.trust is Trust.NEW and (has_lost or not has_voters)
        if halt_counts.n_halted or (has_no_count and halt_counts.n_following):
            return attrs.evolve(self, follows=True)
        if has_no_count or has_lost:
            # Nobody is left to follow, but this node still misses a voter or has no count. So a node that follows goes
            # on doing so, until ``after_stable_point`` or ``adopted`` ends the halt.
            return self
        return attrs.evolve(self, follows=False)

    def after_stable_point(self, halt_counts: HaltCounts, n_not_halted: int) -> HaltFollower:
        """Return the state after a *stable point*: a moment at which the members have not changed for some seconds.

        A node stops following if no member is halted by its own count. A new node instead goes with the majority: it
        stops following if the members that are not halted (``n_not_halted``) outnumber the members that are halted by
        their own count. If the node keeps generations of voters, ``partition.py`` skips this method while it is new.
        """
        is_new = self.trust is Trust.NEW
        may_continue = n_not_halted > halt_counts.n_halted if is_new else halt_counts.n_halted == 0
        return attrs.evolve(self, follows=self.follows and not may_continue)

    def sure(self, *, is_lagging: bool = False) -> HaltFollower:
        """Return the state of a node that has been writable for long enough to be sure.

        The node no longer follows, and is no longer outdated. ``sure_at`` is left to :meth:`writable_at`. A blind node
        stays blind while ``is_lagging``, that is, while its event loop has not caught up.
        """
        blind_since = self.blind_since if is_lagging else math.inf
        return HaltFollower(self._after(_Event.STAYED_WRITABLE), sure_at=self.sure_at, blind_since=blind_since)

    def established(self, now: float) -> HaltFollower:
        """Return the state of a node that would be sure by now without a mass join: a new node becomes untried."""
        trust = self._after(_Event.STAYED_WRITABLE_IN_MASS_JOIN)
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
        return HaltFollower(self._after(_Event.ADOPTED_VOTERS), sure_at=now)
