"""The final datagrams of connections that this side closed, for peers that have not received them.

A peer that was unreachable while this side closed their connection keeps sending when it is back, and would wait for an
answer until the idle timeout. RFC 9000, 10.2.1, lets the closing side repeat its close for as long as it keeps state.
A QUIC endpoint keeps that state here: only the datagrams of the close, and the connection ids that lead to them.

The rules of this file:

* The datagrams are kept for the idle timeout, after which the peer has closed the connection by itself.
* The datagrams of one connection are repeated only a few times.
* The endpoint stores datagrams only for peers whose certificate it has verified. The number of entries is limited, and
  the oldest are dropped first.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence

import msgspec

from rpcnet._net.ports import Address

_MAX_IDS = 4096
_REPEATED = 8


class _ClosePackets(msgspec.Struct, eq=False):
    """The final datagrams of one connection, until when they are kept, and how often they may still be repeated."""

    datagrams: Sequence[tuple[bytes, Address]]
    until: float
    left: int = _REPEATED


class ClosedConnections:
    """The final datagrams by connection id.

    Args:
        seconds: how long to keep the datagrams of a connection.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._by_id: OrderedDict[bytes, _ClosePackets] = OrderedDict()

    def __len__(self) -> int:
        """Return the number of connection ids that lead to such datagrams."""
        return len(self._by_id)

    def keep(self, ids: Iterable[bytes], datagrams: Sequence[tuple[bytes, Address]], now: float) -> None:
        """Store the final datagrams of a connection that had these ids."""
        # Drop the expired entries, which are at the front.
        while self._by_id and next(iter(self._by_id.values())).until <= now:
            self._by_id.popitem(last=False)
        close_packets = _ClosePackets(datagrams, now + self._seconds)
        for connection_id in ids:
            self._by_id[connection_id] = close_packets
        while len(self._by_id) > _MAX_IDS:
            self._by_id.popitem(last=False)

    def again(self, connection_id: bytes, now: float) -> Sequence[tuple[bytes, Address]]:
        """Return the datagrams for a peer that still sends on a closed connection, a limited number of times."""
        close_packets = self._by_id.get(connection_id)
        if close_packets is None or not close_packets.left or close_packets.until <= now:
            return ()
        close_packets.left -= 1
        return close_packets.datagrams
