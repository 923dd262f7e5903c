"""Session tickets, which let two nodes reconnect without exchanging certificates.

After a handshake, the server gives the client a *ticket* (RFC 8446, 4.6.1): a secret that both sides keep. In the next
handshake, knowing the secret proves each side's identity, and the client can send *early data* with its first packet.
``EndpointIdentity`` in ``link.py`` has one store for the tickets that it has received, and one for those it has given.

The rules of this file:

* A ticket stands for the certificates that the peer showed last, and these certificates are verified again whenever the
  ticket is used. So a ticket becomes invalid when they expire or are no longer trusted, however often it was exchanged
  for a new ticket.
* A ticket is used only once. So early data that is sent with it is processed at most once (RFC 8446, 8.1), and
  observers cannot use the ticket to link two connections of a node (RFC 8446, C.4).
* A store is bounded: the oldest ticket is dropped first. A store is cleared when keys or authorities change.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable

import attrs
import msgspec

from .connection import SessionTicket


@attrs.frozen
class VerifiedPeer:
    """What the certificates of a peer have proved."""

    name: str
    expires_at: float
    """When the first of the certificates expires, in seconds since 1970."""
    chain: tuple[bytes, ...] = attrs.field(default=(), repr=False)
    """The certificates, as DER, the peer's own first."""


class Memory(msgspec.Struct, eq=False):
    """Holds a value that the owner of a connection stores for its next connection to the same peer."""

    value: object = None


@attrs.frozen
class Ticket:
    """A ticket with the identity that it stands for."""

    session: SessionTicket = attrs.field(repr=False)
    """The QUIC engine's part: the secret, and the bytes by which the client names the ticket."""
    verified: VerifiedPeer
    """The peer that the ticket came from, or was given to."""
    expires_at: float
    """The time on the endpoint's clock at which the ticket expires."""
    memory: Memory = attrs.field(factory=Memory, repr=False)
    """The value that the owner stored on the connection that the ticket came from."""


class TicketStore[K: Hashable]:
    """A bounded store of tickets. A client's key is the address and name of a server; a server's is the ticket's name.

    Args:
        size: the maximum number of tickets.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._tickets: OrderedDict[K, Ticket] = OrderedDict()

    def __len__(self) -> int:
        return len(self._tickets)

    def put(self, key: K, ticket: Ticket) -> None:
        """Store a ticket, replacing one with the same key."""
        self._tickets.pop(key, None)
        self._tickets[key] = ticket
        if len(self._tickets) > self._size:
            self._tickets.popitem(last=False)

    def take(self, key: K, now: float, wall_now: float) -> Ticket | None:
        """Remove and return a ticket; None if there is none that is still valid.

        Args:
            key: the key that it was stored with.
            now: the time of the endpoint's clock.
            wall_now: seconds since 1970.
        """
        ticket = self._tickets.pop(key, None)
        if ticket is None or now >= ticket.expires_at or wall_now >= ticket.verified.expires_at:
            return None
        return ticket if ticket.session.is_valid else None

    def clear(self) -> None:
        self._tickets.clear()
