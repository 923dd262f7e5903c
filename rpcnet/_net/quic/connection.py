"""What an endpoint and its links need from one QUIC connection, whichever engine implements it.

An *engine* is an implementation of QUIC: aioquic (``python_engine/``) or the native one (``native_endpoint.py``).
:class:`Connection` is the interface that both provide. It has two users: the *endpoint* moves the datagrams of all
connections of a port, and a *link* wraps one connection for the code that makes calls on it.

A *ticket* is a TLS session ticket, with which two peers that have been connected before can reconnect without
certificates. *Early data* (0-RTT) is sent with a ticket, before the handshake is complete.

The rules of this file:

* A connection does no I/O and has no clock: it is given the time and datagrams, and returns datagrams.
* Nothing that a connection receives may be used before its peer is verified (``link.py``). The engines only check that
  the peer holds the key of its certificate, and not whether the certificate is trusted.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from rpcnet._net.addresses import Address

from .resets import ID_BYTES

CID_BYTES = ID_BYTES
"""The length of a connection id."""
VERSION = 1
"""The version of QUIC (RFC 9000)."""
IDLE_MESSAGE = "Idle timeout"
"""An engine's message when the idle timeout has expired."""

# An endpoint reads the start of a packet to find its connection (RFC 9000, 17):
#
#     short header, after the handshake:  | first byte | destination id (CID_BYTES) | ...
#     long header, during the handshake:  | first byte | version (4 bytes) | length of the id | destination id | ...
HEADER_FORM = 0xC0
"""The bits of the first byte that have one of the values ``SHORT_HEADER`` and ``LONG_HEADER``."""
SHORT_HEADER = 0x40
LONG_HEADER = 0xC0
LONG_BIT = 0x80
"""The bit of the first byte that is set in a long header."""
PACKET_TYPE = 0x30
"""The bits of the first byte that hold the type of a long packet. They are zero in an Initial packet."""
ID_OFFSET = 6
"""Where the destination id begins in a long header."""


def id_in_long_header(data: bytes) -> bytes:
    """Return the destination id of a packet with a long header, which must have at least ``ID_OFFSET`` bytes."""
    length = data[ID_OFFSET - 1]
    return data[ID_OFFSET : ID_OFFSET + length]


class Ended(msgspec.Struct, frozen=True):
    """How a connection ended, in the engine's terms."""

    code: int
    """A QUIC error code, or the application's own."""
    is_application: bool
    """Whether the code belongs to the application."""
    message: str
    by_peer: bool
    """Whether the peer closed it."""
    is_silent: bool
    """Whether it ended without informing the peer, after the idle timeout or because the peer is unreachable."""


class SessionTicket(Protocol):
    """The engine's part of a ticket: the secret, and what the engine must remember of the earlier connection."""

    @property
    def ticket(self) -> bytes:
        """The opaque bytes by which the client names the ticket to the server."""
        ...

    @property
    def is_valid(self) -> bool:
        """Whether the ticket has not expired."""
        ...


class Connection(Protocol):
    """One QUIC connection."""

    ended: Ended | None
    """Set once, when nothing more can be sent or received."""
    allows_streams: bool
    """Set whenever the peer allows more streams; the link clears it when it has reported that."""

    # --- the handshake

    @property
    def peer_chain(self) -> list[bytes]:
        """The certificate whose key the peer holds, and the rest of its chain, as DER; unverified.

        If a ticket has replaced the certificates, the list has the certificates behind the ticket, or is empty.
        """
        ...

    @property
    def is_resumed(self) -> bool:
        """Whether a ticket replaced the certificates."""
        ...

    @property
    def can_send_early(self) -> bool:
        """Whether a client may send early data."""
        ...

    @property
    def lost_early(self) -> bool:
        """Whether the peer has rejected early data."""
        ...

    # --- streams

    def open_stream(self, *, unidirectional: bool) -> int | None:
        """Open a stream and return its id; None if the peer allows no more at the moment."""
        ...

    def allow_more_streams(self, count: int) -> None:
        """Allow the peer that many more open streams per direction, in addition to the engine's initial limit."""
        ...

    def write(self, stream_id: int, data: bytes, *, end: bool) -> bool:
        """Write to a stream; return False and do nothing if it was reset, stopped or finished."""
        ...

    def abandon(self, stream_id: int, code: int) -> None:
        """Reset the sending half of a stream, if it is open, and free its buffer."""
        ...

    def refuse(self, stream_id: int, code: int) -> None:
        """Ask the peer to stop sending on a stream, if it still may send."""
        ...

    # --- output and time

    @property
    def has_output(self) -> bool:
        """Whether a flush could send more than an acknowledgement."""
        ...

    def datagrams_to_send(self, now: float) -> list[tuple[bytes, Address]]:
        """Return datagrams to send now, with their destination."""
        ...

    @property
    def paced_until(self) -> float | None:
        """When the pacer, which spreads packets over time, allows the next burst.

        None if the pacer is not holding packets back. The native engine always returns None, and sets its timer for
        such packets instead.
        """
        ...

    def get_timer(self) -> float | None:
        """Return when :meth:`handle_timer` is due; None if no timer is set."""
        ...

    def handle_timer(self, now: float) -> None:
        """Handle the timers that are due."""
        ...

    def send_ping(self, uid: int) -> None:
        """Ask the peer for an acknowledgement. ``uid`` is aioquic's label for the answer, which rpcnet does not use."""
        ...

    # --- the end

    def close(self, error_code: int, frame_type: int | None, reason_phrase: str) -> None:
        """Close the connection with the next datagrams; without a frame type, the code is the application's."""
        ...

    @property
    def idle_timeout(self) -> float:
        """The seconds without packets after which the connection ends."""
        ...

    def idle_time_left(self, now: float) -> float:
        """Return the seconds until the idle timeout expires if the peer stays silent."""
        ...

    def is_idle(self, now: float) -> bool:
        """Return whether the idle timeout has expired on a connection that neither side has closed."""
        ...

    def end_idle(self, now: float) -> list[tuple[bytes, Address]]:
        """End an idle connection silently; return the datagrams for a peer that still sends."""
        ...

    # --- statistics

    def get_peer_address(self) -> Address | None: ...

    @property
    def smoothed_rtt(self) -> float:
        """Round-trip time in seconds; 0.0 before the first measurement."""
        ...

    @property
    def congestion_window(self) -> int:
        """Bytes that may be in flight."""
        ...

    @property
    def bytes_in_flight(self) -> int: ...

    @property
    def unacknowledged_bytes(self) -> int:
        """Stream bytes that are not acknowledged, whether sent or not."""
        ...

    @property
    def open_streams(self) -> int:
        """Streams, of both sides, that have not ended in both directions."""
        ...
