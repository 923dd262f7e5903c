"""What a node collects while it does not know whether other nodes have opened its keys.

The node asks all live peers, in *rounds*. A peer only confirms when it has told the node which keys it has opened
without it. That leaves the members that are gone, and cannot be asked:

* A member that has said farewell has passed on what it knew.
* For any other member, a *witness* can answer: a peer that has been there all along. No member opens a key without this
  node before it has asked all its peers again, so the witness can name the *openers*, which may have done so.
* Without a witness, or if an opener is gone, any key may have been opened.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import attrs

from .messages import Key, Member


@attrs.define(eq=False)
class Doubt:
    """The state of a node from a stall or a halt until its peers have answered."""

    acquainted: frozenset[Member]
    """The peers that had greeted the node before."""
    may_have_failed: bool = False
    """Whether the node can have been declared failed. A short stall is not enough for that."""

    round: int = 0
    """The number of the inquiries of the current round."""
    confirmed: set[Member] = attrs.field(factory=set)
    """The peers that have answered in this round."""

    lost: dict[Key, None] = attrs.field(factory=dict)
    """The keys of this node that other nodes have opened."""
    has_witness: bool = False
    _openers: dict[Member, None] = attrs.field(factory=dict)
    _gone: dict[Member, bool] = attrs.field(factory=dict)
    """The peers that have failed, left or restarted meanwhile, and whether each has told everything before."""

    def begin_round(self, number: int) -> None:
        """Ask all peers again, because their earlier answers are too old."""
        self.round = number
        self.confirmed.clear()

    def note_openers(self, members: Iterable[Member]) -> None:
        """Record members that may have opened keys without this node."""
        self._openers.update(dict.fromkeys(members))

    def note_gone(self, member: Member, *, has_said_farewell: bool) -> None:
        """Record a peer that can no longer be asked."""
        self._gone[member] = has_said_farewell or member in self.confirmed

    def _has_silent_peers(self, live: Collection[Member]) -> bool:
        """Return whether a peer has gone without telling which keys it has opened."""
        return not all(has_told or member in live for member, has_told in self._gone.items())

    def may_have_lost_all(self, live: Collection[Member]) -> bool:
        """Return whether a member that cannot be asked may have opened keys."""
        if not all(member in live or self._gone.get(member) for member in self._openers):
            return True
        return self.may_have_failed and self._has_silent_peers(live) and not self.has_witness
