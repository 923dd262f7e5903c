"""Flow control: how many bytes of a stream may be in transit, counted alike at both ends.

In a streaming call, a fast sender must not fill the memory of a slow reader. So the receiver has a *window*, the bytes
that it is willing to hold, and *grants* the sender *credit* for them. :class:`SendCredit` is the sender's side, and
:class:`ReceiveWindow` the receiver's.

The rules of this file:

* A sender needs credit. Each value costs its length plus a fixed overhead, so the receiver holds at most its window and
  one more value, however small the values are.
* The receiver grants new credit for what the application has read, once that amounts to half the initial window.
* A window doubles if it limits the throughput. That is the case if the application has had to wait for values, and has
  read a whole window within four round trips; a window takes that long if lost packets have to be repeated. The sender
  only sees a larger grant.
* A window grows to at most ``MAX_GROWTH_FACTOR`` times its initial size, and all windows of a connection share one
  :class:`GrowthBudget`.
* A value that arrives without credit is a protocol error.
"""

from __future__ import annotations

from collections import deque

from rpcnet.errors import ProtocolError

ITEM_OVERHEAD = 64
"""The cost of a value besides its encoded length, in bytes: the headers of an object and a frame, and a queue entry."""
MAX_GROWTH_FACTOR = 16
"""With the default window, this fills a path of 1 Gbit/s with a round trip of 130 ms."""


def cost(size: int) -> int:
    """Return the cost of a value of ``size`` encoded bytes."""
    return size + ITEM_OVERHEAD


class SendCredit:
    """The credit that one end has for sending."""

    __slots__ = ("_credit",)

    def __init__(self, credit: int) -> None:
        self._credit = credit

    @property
    def is_spent(self) -> bool:
        """Whether sending must wait for more credit."""
        return self._credit <= 0

    def spend(self, size: int) -> bool:
        """Deduct the cost of a value of ``size`` encoded bytes, if there is credit; return whether there was.

        Any credit is enough for a value of any size, so the credit may become negative. A value that is larger than the
        window could otherwise never be sent.
        """
        if self._credit <= 0:
            return False
        self._credit -= size + ITEM_OVERHEAD
        return True

    def grant(self, credit: int) -> None:
        """Add credit that the other end grants."""
        self._credit += credit


class GrowthBudget:
    """The bytes by which the windows of one connection may still grow."""

    __slots__ = ("left",)

    def __init__(self, size: int) -> None:
        self.left: int = size


class ReceiveWindow:
    """Received values that the application has not read yet, and the credit that the sender has left.

    Args:
        window: how many bytes may wait initially.
        budget: limits its growth; None if it does not grow.
    """

    __slots__ = (
        "_allowed",
        "_budget",
        "_freed",
        "_half",
        "_initial",
        "_ran_empty",
        "_read",
        "_since",
        "_size",
        "_waiting",
    )

    def __init__(self, window: int, budget: GrowthBudget | None = None) -> None:
        self._initial = window
        self._half = window // 2
        self._size = window
        """The present size of the window."""
        self._allowed = window
        """The credit that the sender has left."""
        self._freed = 0
        """The cost of the values that the application has read since the last grant."""
        self._waiting: deque[bytes] = deque()
        self._budget = budget
        # The measurement for ``grow``: its start, the bytes read since, and whether the application has had to wait.
        self._since: float | None = None
        self._read = 0
        self._ran_empty = False

    def __len__(self) -> int:
        """Return how many values wait."""
        return len(self._waiting)

    @property
    def unread_bytes(self) -> int:
        """The total cost of the waiting values."""
        return sum(map(len, self._waiting)) + ITEM_OVERHEAD * len(self._waiting)

    def put(self, *bodies: bytes) -> None:
        """Add values that arrived together.

        Raises:
            ProtocolError: the sender had no credit left for the last one.
        """
        allowed = self._allowed
        for body in bodies:
            if allowed <= 0:
                raise ProtocolError("ITEM frame without credit")
            allowed -= cost(len(body))
        self._allowed = allowed
        self._waiting += bodies

    def pop(self) -> bytes | None:
        """Remove and return the oldest value; None if there is none."""
        if not self._waiting:
            self._ran_empty = True
            return None
        body = self._waiting.popleft()
        self._freed += len(body) + ITEM_OVERHEAD
        return body

    def take_grant(self) -> int:
        """Return how many bytes to grant the sender now; 0 until half the initial window has been read."""
        if self._freed < self._half:
            return 0
        freed = self._freed
        self._freed = 0
        self._allowed += freed
        return freed

    def grow(self, granted: int, now: float, rtt: float) -> int:
        """Enlarge the window if it limits the rate, and return the additional credit for the sender.

        Args:
            granted: the result of :meth:`take_grant`.
            now: the time in seconds.
            rtt: the round-trip time of the connection in seconds.
        """
        growth = 0
        # The first call only starts a measurement. Each finished measurement starts the next one, at the end below.
        if self._since is not None:
            self._read += granted
            if self._read < self._size:
                return 0  # The measurement goes on until a whole window has been read.
            # Reading one window has taken ``(now - _since) * _size / _read``. Compare that with four round trips.
            is_limiting = self._ran_empty and (now - self._since) * self._size < 4 * rtt * self._read
            if is_limiting and self._budget is not None:
                # Double the window, as far as its own limit and the connection's budget allow.
                growth = min(self._size, MAX_GROWTH_FACTOR * self._initial - self._size, self._budget.left)
                self._budget.left -= growth
                self._size += growth
                self._allowed += growth
        self._since = now
        self._read = 0
        self._ran_empty = False
        return growth

    def close(self) -> None:
        """Discard the waiting values, and return the growth to the budget, because the stream has ended."""
        self._waiting.clear()
        if self._budget is not None:
            self._budget.left += self._size - self._initial
            self._budget = None

    def clear(self) -> None:
        """Discard the waiting values, because they will not be read."""
        self._waiting.clear()
