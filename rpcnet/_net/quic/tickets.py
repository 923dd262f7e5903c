"""Session tickets, which let two nodes reconnect without exchanging certificates.

The rules of this file:

* A ticket stands for the certificates that the peer showed last, and they are verified again whenever it is used. So it
  becomes invalid when they expire or lose their trust, however often the ticket was exchanged for a new one.
* A ticket is used once. So early data sent with it is processed at most once per ticket (RFC 8446, 8.1), and observers
  cannot use it to link two connections of a node (RFC 8446, C.4).
* A store is bounded: the oldest ticket is dropped first. It is cleared when keys or authorities change.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Generic, TypeVar

import attrs

from .connection import SessionTicket

K = TypeVar("K", bound=Hashable)


@attrs.frozen
class Proof:
    """What the certificates of a peer have proved."""

    name: str
    expires_at: float
    """The time, in seconds since 1970, until which this holds without seeing the certificates again."""
    chain: tuple[bytes, ...] = attrs.field(default=(), repr=False)
    """The certificates, as DER, the peer's own first."""


@attrs.define(eq=False)
class Memory:
    """A value that the owner of a connection stores for the next one to the same peer."""

    value: object = None


@attrs.frozen
class Ticket:
    """A ticket with the identity that it stands for."""

    session: SessionTicket = attrs.field(repr=False)
    """The engine's part: the secret, and the other side's name for the ticket."""
    proof: Proof
    """The peer that the ticket came from, or was given to."""
    expires_at: float
    """The time on the endpoint's clock at which the ticket expires."""
    memory: Memory = attrs.field(factory=Memory, repr=False)
    """The value that the owner stored on the connection that the ticket came from."""


class TicketStore(Generic[K]):
    """Tickets by the peer that they are for, or by their name.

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
        if ticket is None or now >= ticket.expires_at or wall_now >= ticket.proof.expires_at:
            return None
        return ticket if ticket.session.is_valid else None

    def clear(self) -> None:
        self._tickets.clear()
