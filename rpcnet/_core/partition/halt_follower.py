"""Whether a node trusts its own count of the voters, or follows others that remember more of the cluster.

The rules of this file:

* A member that may not continue publishes that it is *halted*, either by its own count of its voters or because it
  follows others.
* A node is *sure* from a stable point at which it was not alone, had a quorum and did not follow others. It then trusts
  its own count regardless of what others report, so that a node that returns halted does not stop a cluster that may
  continue.
* It is no longer sure once it loses its quorum or is cut off, because the others may have given it up since. A node
  that has never been sure is *new*: it knows nothing of the cluster but its present members.
* A node that is not sure starts to follow when it learns that a present member is halted by its own count. A new node
  also follows members that only follow, so that the memory of a side survives a restart of its members one by one.
* A new node continues at a stable point at which more others may continue than are halted by their own count. Any other
  node continues when no node is halted by its own count any more: immediately if it has lost no voters, otherwise at a
  stable point.

Why this terminates: whether a node is halted by its own count depends only on its voters, never on reports from others.
So it ends when the voters return, leave, or are forgotten while others may continue. Nodes that were once sure wait
only for such nodes, never for each other, and continue when the last of them does. Then some node may continue, which
is all that new nodes wait for. If only new nodes are left, the halt does not end: the memory of the lost nodes is gone,
and the new nodes wait until they meet a node that may continue, or until all of them are stopped and started again.
"""

from __future__ import annotations

import attrs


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

    is_new: bool = True
    """Whether the node has never been sure."""
    is_sure: bool = False
    """Whether the node trusts its own count."""
    follows: bool = False
    """Whether the node may not continue because others may not."""

    def without_quorum(self) -> HaltFollower:
        """Return the state after the node has lost its quorum or was cut off."""
        return attrs.evolve(self, is_sure=False)

    def after_change(self, halt_counts: HaltCounts, *, has_lost: bool) -> HaltFollower:
        """Return the state after a change; ``has_lost`` is whether voters are lost."""
        if self.is_sure:
            return self
        if halt_counts.n_halted or (self.is_new and halt_counts.n_following):
            return attrs.evolve(self, follows=True)
        return attrs.evolve(self, follows=self.follows and (self.is_new or has_lost))

    def after_stable_point(self, halt_counts: HaltCounts, n_not_halted: int) -> HaltFollower:
        """Return the state after a stable point at which ``n_not_halted`` others are not halted."""
        may_continue = n_not_halted > halt_counts.n_halted if self.is_new else not halt_counts.n_halted
        return attrs.evolve(self, follows=self.follows and not may_continue)

    def sure(self) -> HaltFollower:
        """Return the state of a node that had a quorum at a stable point, was not alone, and does not follow others."""
        return HaltFollower(is_new=False, is_sure=True)
