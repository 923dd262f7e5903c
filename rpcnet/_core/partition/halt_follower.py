"""Whether a node trusts its own count of the voters, or follows others that remember more of the cluster.

The rules of this file:

* A member that may not continue publishes that it is *halted*, either by its own count of its voters or because it
  follows others.
* A node is *sure* once it has been writable among others for a while (``renewal.py``). It then trusts its own count
  regardless of what others report, so that a node that returns halted does not stop a cluster that may continue.
* It is no longer sure once it loses its quorum or is cut off, because the others may have given it up since. A node
  that has never been writable for that long is *new*: it knows nothing of the cluster but its present members.
* A node that is not sure starts to follow when it learns that a present member is halted by its own count. A new node
  also follows members that only follow, so that the memory of a side survives a restart of its members one by one.
* A node does not follow members with older voters (``standings.py``). If it meets one whose voters are much newer, its
  own are *outdated*: they give it no quorum any more, even after that member has gone.
* A node that ceased to be new during a mass join may have joined beyond a cut. Until it is sure, no voters are older.
* A node that keeps stalling is *blind*: its detector accuses nobody, so it may have missed a cut. Even if it is sure,
  it follows members that have been sure since then, and since its oldest generation began.
* A node stops following when no such member is halted by its own count any more: immediately if it has lost no voters,
  otherwise at a stable point. A new node only does so if it has voters, and has lost none. Without generations, it
  continues at a stable point at which more others may continue than are halted by their own count.
* Any halt ends when the node adopts the voters of one that is sure.

Why this terminates: the node that was sure last follows no other one, unless it was blind. It continues when enough of
its voters are back, and the others adopt its voters. If only new nodes are left, the halt does not end: the memory of
the lost nodes is gone, and they wait until they meet a node that may continue, or until all of them are stopped and
started again.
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
        """Return the state after a change, given whether the node has lost voters, and has any but itself."""
        if self.is_reliable:
            return self
        is_ignorant = self.trust is Trust.NEW and (has_lost or not has_voters)
        if halt_counts.n_halted or (is_ignorant and halt_counts.n_following):
            return attrs.evolve(self, follows=True)
        return attrs.evolve(self, follows=self.follows and (is_ignorant or has_lost))

    def after_stable_point(self, halt_counts: HaltCounts, n_not_halted: int) -> HaltFollower:
        """Return the state after a stable point at which ``n_not_halted`` others are not halted."""
        may_continue = n_not_halted > halt_counts.n_halted if self.trust is Trust.NEW else not halt_counts.n_halted
        return attrs.evolve(self, follows=self.follows and not may_continue)

    def sure(self, *, is_lagging: bool = False) -> HaltFollower:
        blind_since = self.blind_since if is_lagging else math.inf
        return HaltFollower(self._after(_Step.STAYED_WRITABLE), sure_at=self.sure_at, blind_since=blind_since)

    def established(self, now: float) -> HaltFollower:
        """Return the state of a node that would be sure by now, if there were no mass join."""
        trust = self._after(_Step.STAYED_WRITABLE_IN_MASS_JOIN)
        return self if trust is self.trust else attrs.evolve(self, trust=trust, sure_at=now)

    def blind(self, since: float) -> HaltFollower:
        return attrs.evolve(self, blind_since=min(self.blind_since, since))

    def writable_at(self, now: float) -> HaltFollower:
        return attrs.evolve(self, sure_at=now) if self.trust is Trust.SURE else self

    def outdated(self) -> HaltFollower:
        return attrs.evolve(self, is_outdated=self.trust is not Trust.NEW)

    def adopted(self, now: float) -> HaltFollower:
        return HaltFollower(self._after(_Step.ADOPTED_VOTERS), sure_at=now)
