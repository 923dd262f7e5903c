"""The queue of user events and queries to gossip.

An application's events and queries travel as encoded byte *strings* (``user_messages.py``), piggybacked on the
datagrams of the membership protocol. Every node passes on each string that is new to it, a limited number of times.

The rules of this file:

* A node sends each string as often as a membership update (``gossip.py``), and then drops it.
* The least sent strings go first, older before newer. A string that does not fit is passed over for one that does.
* If the queue is full, the oldest of the most sent strings is dropped and counted. This node's own strings are bounded
  earlier, by making the application wait.
* One round of gossip may fill several datagrams for the same receiver, without repeating a string.
* A query has a deadline. It is sent with its remaining time, and dropped when it has expired.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import attrs

from rpcnet._core.membership.gossip import TransmitQueue, transmit_limit

from .user_messages import Identity, with_remaining

Key = tuple[Literal["event", "query"], Identity]
"""The identity of a string; events and queries are numbered separately."""

STRING_OVERHEAD = 2
"""The size of the length field before each string in a datagram."""

_MAX_STRINGS = 255  # Per datagram, because their number is sent in one byte.


@attrs.frozen
class Waiting:
    """A string that waits to be sent."""

    data: bytes
    deadline: float | None = None
    """Trio time after which the string is useless; on the wire it is the remaining time."""
    is_own: bool = False
    """Whether this node is the source."""


class UserQueue(TransmitQueue[Key, Waiting]):
    """Strings that wait to be sent to other nodes.

    The base class keeps the strings in ``_levels``, where ``_levels[n]`` has the strings that were sent n times, oldest
    first. ``_sent`` has that count for each key.

    Args:
        multiplier: scales how often each string is sent, which also grows with the logarithm of the cluster's size.
        size: how many strings may wait.
    """

    def __init__(self, *, multiplier: int, size: int) -> None:
        super().__init__()
        self._multiplier = multiplier
        self._size = size
        self._own: tuple[tuple[Key, Waiting], ...] | None = ()
        """The cached result of :meth:`own`; None if it must be computed again."""
        self.dropped = 0
        """Strings that were dropped because the queue was full."""
        self.n_own = 0
        """How many strings of this node wait."""
        self.waiting_bytes = 0
        """The room that all waiting strings need in datagrams."""

    def own(self) -> tuple[tuple[Key, Waiting], ...]:
        """Return this node's own strings; the same object until they change."""
        if self._own is None:
            self._own = tuple((key, text) for level in self._levels for key, text in level.items() if text.is_own)
        return self._own

    def n_sent_below(self, count: int) -> int:
        """Return how many strings this node has sent fewer than ``count`` times."""
        return sum(map(len, self._levels[:count]))

    @property
    def next_bytes(self) -> int:
        """The size of the next string in a datagram; 0 if the queue is empty."""
        first = next((waiting for level in self._levels for waiting in level.values()), None)
        return 0 if first is None else len(first.data) + STRING_OVERHEAD

    def put(self, key: Key, waiting: Waiting) -> None:
        """Queue a string."""
        self.discard(key)
        if len(self._sent) >= self._size:
            self._drop_most_sent()
            self.dropped += 1
        self._add(key, waiting)
        self.waiting_bytes += len(waiting.data) + STRING_OVERHEAD
        if waiting.is_own:
            self.n_own += 1
            self._own = None

    def discard(self, key: Key) -> Waiting | None:
        """Remove and return a string; None if it is not in the queue."""
        waiting = super().discard(key)
        if waiting is not None:
            self.waiting_bytes -= len(waiting.data) + STRING_OVERHEAD
            if waiting.is_own:
                self.n_own -= 1
                self._own = None
        return waiting

    def take(self, budget_bytes: int, n_members: int, now: float) -> list[bytes]:
        """Return strings of at most ``budget_bytes``, including their length fields, and count each as sent once."""
        return self.take_many((budget_bytes,), n_members, now)[0]

    def take_many(self, budgets: Sequence[int], n_members: int, now: float) -> list[list[bytes]]:
        """Fill one datagram for each of the ``budgets`` (in bytes) with different strings; count each as sent once."""
        rooms = list(budgets)
        taken = [list[bytes]() for _ in budgets]
        if not self._sent:
            return taken
        limit = transmit_limit(self._multiplier, n_members)
        chosen: list[Key] = []
        gone: list[Key] = []
        # The queue must not change while its levels are walked, so dropping and counting come afterwards.
        for sent, level in enumerate(self._levels):
            for key, waiting in level.items():
                if sent >= limit or (waiting.deadline is not None and waiting.deadline <= now):
                    gone.append(key)
                    continue
                size = len(waiting.data) + STRING_OVERHEAD
                # Put the string into the first datagram that has room for it.
                for index, room in enumerate(rooms):
                    if size <= room and len(taken[index]) < _MAX_STRINGS:
                        rooms[index] -= size
                        taken[index].append(_as_sent(waiting, now))
                        chosen.append(key)
                        break
        for key in gone:
            self.discard(key)
        for key in chosen:
            self._count(key, limit)
        return taken


def _as_sent(waiting: Waiting, now: float) -> bytes:
    """Return the bytes to send now: a query gets its present remaining time."""
    return waiting.data if waiting.deadline is None else with_remaining(waiting.data, waiting.deadline - now)
