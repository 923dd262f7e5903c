"""Limits datagrams from unknown sources while more arrive than a port can process.

Anyone can flood a UDP port. If the port's reader, the *pump* (``pump.py``), processed every datagram, the kernel would
drop the datagrams of real peers along with the rest. Dropping a datagram unread is much cheaper than processing it, so
the pump asks :class:`UnknownSourceLimiter` which datagrams to process. A *cycle* is one burst of reading.

The rules of this file:

* Nothing is limited while the port keeps up. The pump uses this file only while datagrams pile up.
* Known sources are never limited. These are the peers that this side has connected to or whose certificate it has
  verified, and the addresses that have sent a valid membership (gossip) datagram or were sent one.
* QUIC handshakes in progress are not limited either, as long as they stay within their share of bytes. Only a client
  that has proved its address knows the connection id of its handshake.
* All other sources share two budgets of datagrams per second, so that neither kind of datagram blocks the other. One is
  for the first packets of connections, each of which can cost a tenth of a millisecond and an answer. The other is for
  everything else. Together they use at most a fifth of a CPU core.
* Datagrams beyond the budgets are dropped unread. A legitimate sender tries again, as after any loss.
* No host gets more than a quarter of a budget, so that a flood from one host does not block the others.
* Unused budget accumulates for at most a twentieth of a second, so that cycles stay short.
* A source address can be forged. Datagrams with the forged address of a known source are processed as usual.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from rpcnet._net.addresses import Address
from rpcnet._util.bounded_dict import BoundedDict

_FIRST_PER_SECOND = 1000.0
_OTHER_PER_SECOND = 2000.0
_BURST = 0.05
"""The seconds of unused budget that can accumulate."""
_SHARE_OF_HOST = 0.25
# Bits in the first byte of a QUIC packet (RFC 9000, 17).
_LONG_AND_TYPE = 0xB0  # The bit for a long header, and the two bits of its type.
_FIRST = 0x80  # Their value in the first (Initial) packet of a connection.
_QUIC = 0x40  # Set in every QUIC packet.
_CHECK_INTERVAL = 0.25
"""How often the connected addresses are fetched again, and the counts of the hosts start again, in seconds."""
_MAX_KNOWN = 16384


class _Budget:
    """A budget of datagrams per second, as a token bucket, with a limit for each host."""

    def __init__(self, per_second: float) -> None:
        self._per_second = per_second
        self._most = max(1.0, per_second * _BURST)
        self._left = self._most
        self._of_host: dict[str, int] = {}
        """How many datagrams each host has taken in the current ``_CHECK_INTERVAL``."""
        self._most_of_host = max(1.0, per_second * _CHECK_INTERVAL * _SHARE_OF_HOST)

    def grow(self, seconds: float) -> None:
        """Add the budget of the elapsed time."""
        self._left = min(self._most, self._left + seconds * self._per_second)

    def forget_hosts(self) -> None:
        self._of_host.clear()

    def take(self, host: str) -> bool:
        """Take one datagram from the budget for a host; return False if the budget or the host's share is used up."""
        taken = self._of_host.get(host, 0)
        if self._left < 1.0 or taken >= self._most_of_host:
            return False
        self._left -= 1.0
        self._of_host[host] = taken + 1
        return True


class UnknownSourceLimiter:
    """Decides which datagrams of unknown sources to process.

    Args:
        connected: returns the remote addresses of all connections, dialled or verified; called at most a few times a
            second.
        is_awaited: returns whether a datagram's connection id belongs to a handshake in progress that may receive more.
        first_per_second: the budget for the first packets of connections from unknown sources.
        other_per_second: the budget for all other datagrams from unknown sources.
    """

    def __init__(
        self,
        connected: Callable[[], Iterable[Address]],
        is_awaited: Callable[[bytes], bool],
        first_per_second: float = _FIRST_PER_SECOND,
        other_per_second: float = _OTHER_PER_SECOND,
    ) -> None:
        self._connected = connected
        self._is_awaited = is_awaited
        self._first = _Budget(first_per_second)
        self._other = _Budget(other_per_second)
        self._at = -float("inf")  # When the budgets were last refilled.
        self._checked_at = -float("inf")
        self._connected_addresses: frozenset[Address] = frozenset()
        self._known: BoundedDict[Address, None] = BoundedDict(_MAX_KNOWN)
        """The sources that are known from membership datagrams. Connected sources are in ``_connected_addresses``."""
        self.dropped = 0
        """Datagrams that were dropped unread."""

    def know(self, address: Address) -> None:
        """Record that an address has sent a valid membership datagram, or is being sent one."""
        if address not in self._known:
            self._known[address] = None

    def begin(self, now: float) -> None:
        """Refill the budgets at the start of a cycle."""
        for budget in (self._first, self._other):
            budget.grow(max(0.0, now - self._at))
        self._at = now
        if now >= self._checked_at + _CHECK_INTERVAL:
            self._checked_at = now
            self._connected_addresses = frozenset(self._connected())
            self._first.forget_hosts()
            self._other.forget_hosts()

    def admits(self, source: Address, data: bytes) -> bool:
        """Return whether to process a datagram. If not, count it as dropped."""
        if source in self._connected_addresses or source in self._known:
            return True
        flags = data[0] if data else 0
        if flags & _QUIC and self._is_awaited(data):
            return True
        is_first_packet = (flags & _LONG_AND_TYPE) == _FIRST
        budget = self._first if is_first_packet else self._other
        if budget.take(source[0]):
            return True
        self.dropped += 1
        return False
