"""The final datagrams of connections that this side closed, for peers that have not received them.

The rules of this file:

* A peer that was unreachable during the close keeps sending when it is back, and would wait for an answer until the
  idle timeout. RFC 9000, 10.2.1, lets the closing end answer for as long as it keeps state; this file keeps only the
  datagrams of the close, and the connection ids that lead to them.
* The datagrams are kept for the idle timeout, after which the other end has closed the connection as well, and repeated
  a bounded number of times. Only those for verified peers are kept, up to a limit; the oldest are dropped first.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence

import attrs

from rpcnet._net.ports import Address

_MAX_IDS = 4096
_REPEATED = 8


@attrs.define(eq=False)
class _ClosePackets:
    datagrams: Sequence[tuple[bytes, Address]]
    until: float
    left: int = _REPEATED


class ClosedConnections:
    """The final datagrams by connection id.

    Args:
        seconds: how long to keep each.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._by_id: OrderedDict[bytes, _ClosePackets] = OrderedDict()

    def __len__(self) -> int:
        """Return the number of connection ids that lead to such datagrams."""
        return len(self._by_id)

    def keep(self, ids: Iterable[bytes], datagrams: Sequence[tuple[bytes, Address]], now: float) -> None:
        """Store the final datagrams of a connection that had these ids."""
        while self._by_id and next(iter(self._by_id.values())).until <= now:
            self._by_id.popitem(last=False)
        close_packets = _ClosePackets(datagrams, now + self._seconds)
        for one in ids:
            self._by_id[one] = close_packets
        while len(self._by_id) > _MAX_IDS:
            self._by_id.popitem(last=False)

    def again(self, connection_id: bytes, now: float) -> Sequence[tuple[bytes, Address]]:
        """Return the datagrams for a peer that still sends on a closed connection, a limited number of times."""
        close_packets = self._by_id.get(connection_id)
        if close_packets is None or not close_packets.left or close_packets.until <= now:
            return ()
        close_packets.left -= 1
        return close_packets.datagrams
