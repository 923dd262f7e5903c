"""How a QUIC connection ended: translates the engine's codes into reasons that an owner can act on.

The rules of this file:

* Codes below 0x100 belong to this layer, higher ones to the owner of the link.
* Failed authentication is distinct from other failures, because retrying cannot help.
* During the handshake, QUIC replaces the application's code and message by APPLICATION_ERROR (RFC 9000, 10.2.3).
* Messages from peers are clipped, and unprintable characters replaced, before people see them.
"""

from __future__ import annotations

import enum

import attrs

from .connection import Ended
from .python_engine.engine import CONNECTION_REFUSED, IDLE_MESSAGE, error_name

CLOSE_UNAUTHENTICATED = 0x01
"""The application error code of a connection closed because its peer could not be verified."""
CLOSE_HANDSHAKE_TIMEOUT = 0x02
"""The application error code of a connection closed because its handshake took too long."""
CLOSE_TOO_MANY = 0x03
"""The application error code of a connection closed because this side, or its address, has reached a limit."""
CLOSE_INTERNAL_ERROR = 0x04
"""The application error code of a connection closed because this side failed to handle an event of it."""

_MAX_MESSAGE_BYTES = 256
_APPLICATION_ERROR = 0x0C
_IDENTITY_ALERTS = frozenset(
    {
        *("bad_certificate", "unsupported_certificate", "certificate_revoked", "certificate_expired"),
        *("certificate_unknown", "unknown_ca", "access_denied", "decrypt_error", "certificate_required"),
    }
)


class CloseKind(enum.Enum):
    """The reason why a link ended."""

    CLOSED = "closed"
    """One side closed the link deliberately; the code is its own."""
    UNAUTHENTICATED = "unauthenticated"
    """One side did not prove its identity, or proved another one; the message says what was missing."""
    BUSY = "busy"
    """The link never opened: the peer has too many handshakes at the moment; the message names the limit."""
    HANDSHAKE_FAILED = "handshake failed"
    """The link never opened: nothing answered, or the two sides do not speak the same protocol."""
    IDLE = "idle"
    """Neither side sent anything for the idle timeout."""
    LOST = "lost"
    """The peer went silent while data was waiting for it."""
    PROTOCOL = "protocol"
    """One side violated the QUIC protocol; the code is QUIC's."""


@attrs.frozen
class LinkClosed:
    """How a link ended."""

    code: int
    """The application's code if the kind is ``CLOSED``, else QUIC's or one of this module."""
    message: str
    """The reason, in words; never empty."""
    by_peer: bool
    """Whether the peer ended the link."""
    kind: CloseKind


def describe_end(ended: Ended, peer: str, *, was_ready: bool, had_backlog: bool) -> LinkClosed:
    """Return the reason why a connection ended.

    Args:
        ended: the engine's description.
        peer: the peer's address, for messages.
        was_ready: whether the peer had been verified, or this side closed deliberately.
        had_backlog: whether data was still waiting for the peer.
    """
    name = None if ended.is_application else error_name(ended.code)
    is_hidden = ended.by_peer and not ended.is_application and ended.code == _APPLICATION_ERROR
    kind = CloseKind.CLOSED
    if name in _IDENTITY_ALERTS or (ended.is_application and ended.code == CLOSE_UNAUTHENTICATED):
        kind = CloseKind.UNAUTHENTICATED
    elif not was_ready and ended.by_peer and ended.code == CONNECTION_REFUSED and not ended.is_application:
        kind = CloseKind.BUSY
    elif not was_ready:
        kind = CloseKind.HANDSHAKE_FAILED
    elif ended.is_silent:
        kind = CloseKind.IDLE if ended.message == IDLE_MESSAGE and not had_backlog else CloseKind.LOST
    elif not ended.is_application and ended.code and not is_hidden:
        kind = CloseKind.PROTOCOL
    message = "".join(c if c.isprintable() else "?" for c in ended.message[:_MAX_MESSAGE_BYTES])
    if not message and is_hidden:
        message = "closed during the handshake"
    elif not message:
        message = name.replace("_", " ") if name else f"{kind.value}, code {ended.code:#x}"
    if ended.by_peer and kind in (CloseKind.UNAUTHENTICATED, CloseKind.HANDSHAKE_FAILED, CloseKind.BUSY):
        message = f"{peer} refused this node: {message}"
    return LinkClosed(ended.code, message, ended.by_peer, kind)


def clip_message(message: str) -> str:
    """Return as much of a message as fits into the last datagram of a connection."""
    return message.encode()[:_MAX_MESSAGE_BYTES].decode(errors="ignore")
