"""What a node remembers about its *peers*, the other nodes with the same exclusive method.

A peer goes through these states. It is forgotten when it has left or restarted::

    GREETING --its receipt--> AGREED --declared failed--> ABSENT --it is back--> GREETING

While a peer is absent, the node opens keys without its permission. The peer may only have paused, and still have values
of these keys. So the greeting at its return lists them, and no key changes hands until the peer has read that list.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Iterable
from itertools import takewhile

import msgspec

from .messages import Absence, Greeting, Key, Member

MAX_OPENERS = 1000
"""How many members an :class:`Absence` names. With more, it says that any key may have been opened."""


class PeerState(enum.Enum):
    """How a node deals with a peer."""

    GREETING = "greeting"
    """The peer is live, but has not confirmed the greeting. Its requests are ignored, and it gets none."""
    AGREED = "agreed"
    """The peer is live, and knows which keys were opened without it."""
    ABSENT = "absent"
    """The peer was declared failed, and is not asked."""


class OpenedKeys:
    """The latest keys that a node has opened, each with the node's logical clock at that time.

    Args:
        limit: how many keys are remembered.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._stamps: OrderedDict[Key, int] = OrderedDict()
        self._forgotten_stamp = 0
        """The stamp of the latest key that was dropped for lack of room."""

    def add(self, key: Key, stamp: int) -> None:
        """Record a key. Each stamp must be higher than the one before."""
        self._stamps[key] = stamp
        self._stamps.move_to_end(key)
        if len(self._stamps) > self.limit:
            _, self._forgotten_stamp = self._stamps.popitem(last=False)

    def after(self, stamp: int) -> tuple[Key, ...] | None:
        """Return the keys that were opened after a stamp; None if some of them have been forgotten."""
        if self._forgotten_stamp > stamp:
            return None
        return tuple(takewhile(lambda key: self._stamps[key] > stamp, reversed(self._stamps)))


class AbsenceRecord(msgspec.Struct, eq=False):
    """Collects what a failed peer must learn if it comes back."""

    since: int
    """The node's logical clock when it stopped asking the peer."""
    inherited: dict[Key, None] | None = msgspec.field(default_factory=dict)
    """The keys that members have opened which have left since; None if any key may have been opened."""
    openers: dict[Member, None] = msgspec.field(default_factory=dict)
    """The members that have asked this node for a key while they did not count the peer either."""

    def add_openers(self, members: Iterable[Member]) -> None:
        """Record members that may have opened keys without the peer."""
        self.openers.update(dict.fromkeys(members))
        if len(self.openers) > MAX_OPENERS:
            self.openers.clear()
            self.inherited = None

    def inherit(self, leaver: Member, absence: Absence, limit: int) -> None:
        """Take over the record of a member that leaves, so that the peer need not hear from that member."""
        self.add_openers(absence.openers)
        self.openers.pop(leaver, None)
        self.inherited = _union(self.inherited, absence.opened, limit)

    def summary(self, member: Member, opened: OpenedKeys, limit: int) -> Absence:
        """Return the record as part of a message, with at most ``limit`` keys."""
        keys = _union(self.inherited, opened.after(self.since), limit)
        return Absence(member, None if keys is None else tuple(keys), tuple(self.openers))


def _union(first: dict[Key, None] | None, second: tuple[Key, ...] | None, limit: int) -> dict[Key, None] | None:
    """Return the keys of both collections. None stands for all keys, and also replaces more than ``limit`` keys."""
    if first is None or second is None:
        return None
    keys = first | dict.fromkeys(second)
    return keys if len(keys) <= limit else None


class Peer(msgspec.Struct, eq=False):
    """Another node with the same exclusive method."""

    member: Member
    state: PeerState = PeerState.ABSENT
    is_suspected: bool = False
    is_passed_over: bool = False
    """Whether the node opens keys without waiting for the peer's answer; see ``advisory.py``."""

    # What this node has to tell the peer.
    absence: AbsenceRecord | None = None
    """Is kept from the peer's failure until the peer has confirmed the next greeting."""
    greeting: Greeting | None = None
    """The latest greeting that was sent to the peer."""
    has_our_farewell: bool = False

    # What the peer has told this node.
    last_greeting: int = 0
    """The number of the peer's latest greeting; 0 before the first."""
    has_said_farewell: bool = False

    # What spares requests; see `locks.py`.
    clear_at: int | None = None
    """The peer's clock when it last had none of the keys for which this node ranks higher; None if unknown."""
    lent_at: int = 0
    """The highest stamp with which the peer has obtained such a key."""
    n_borrowed: int = 0
    """How many keys this node has or asks for, although the peer ranks higher for them."""

    @property
    def is_clear(self) -> bool:
        """Whether the peer is known to have none of the keys for which this node ranks higher."""
        return self.clear_at is not None and self.clear_at >= self.lent_at
