"""Decides whether a quorum strategy lets one side of a partition continue.

The *voters* are the nodes that count (``voters.py``). A *side* is the voters that a node still reaches; the other
voters are *lost*.

The rules of this file:

* ``KeepMajority`` needs more than half of the voters, or exactly half including the lowest id.
* ``KeepOldest`` needs the oldest voter. With ``down_if_alone``, it needs the oldest and at least one other, or all but
  the oldest.
* So if two separate sides have the same voters, neither of these strategies lets both sides continue.
* Nodes that have heard of a member's departure no longer count it, while the other side may still count it. That cannot
  give both sides a majority: the departure takes a whole vote from the member's own side, but lowers the required
  number only by half a vote.
* ``StaticQuorum`` counts the present nodes that match its selector, whether or not they are voters: its number is the
  safeguard.
* ``LeaseQuorum`` needs a lease from outside the cluster, but only once a voter is lost.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from rpcnet.quorum import KeepMajority, KeepOldest, LeaseQuorum, QuorumStrategy, StaticQuorum


class Side(msgspec.Struct, frozen=True):
    """What a strategy needs to know about one side."""

    voters: Mapping[str, int]
    """The boot ids of the voters, by node id. A boot id is the time at which the node started."""
    lost: Collection[str]
    """The voters that are not on this side."""
    n_matching: int = 0
    """How many nodes on this side match the selector of ``StaticQuorum``, whether or not they are voters."""
    has_lease: bool | None = None
    """Whether this side holds the outside lease of ``LeaseQuorum``; None while that is unknown."""

    @property
    def n_kept(self) -> int:
        """How many voters are on this side."""
        return len(self.voters) - len(self.lost)


def decide(strategy: QuorumStrategy | None, side: Side) -> bool | None:
    """Return whether this side may continue; None if the strategy cannot decide."""
    match strategy:
        case KeepMajority():
            return _has_majority(side)
        case StaticQuorum():
            return side.n_matching >= strategy.n
        case KeepOldest():
            return _has_oldest(strategy, side)
        case LeaseQuorum():
            return side.has_lease if side.lost else True
        case _:
            # Without a strategy, the result only says which side is reported as the majority. None is a tie.
            return None if side.n_kept * 2 == len(side.voters) else side.n_kept * 2 > len(side.voters)


def _has_majority(side: Side) -> bool:
    if side.n_kept * 2 == len(side.voters):
        return min(side.voters) not in side.lost
    return side.n_kept * 2 > len(side.voters)


def _has_oldest(strategy: KeepOldest, side: Side) -> bool:
    if not side.lost:
        return True
    oldest = min(side.voters, key=lambda node_id: (side.voters[node_id], node_id))
    may_give_way = strategy.down_if_alone and len(side.voters) > 2  # Whether the oldest stops if it is alone.
    if oldest in side.lost:
        return may_give_way and len(side.lost) == 1
    return side.n_kept > 1 or not may_give_way
