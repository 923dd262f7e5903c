"""How a QUIC connection ended: translates the engine's codes into reasons that an owner can act on.

An *engine* (an implementation of QUIC) reports the end of a connection as :class:`Ended`, with a numeric code. A
connection is also called a *link*, and its *owner* is the session that makes or receives calls on it. The owner gets a
:class:`LinkClosed`, from which it makes the errors of its calls.

QUIC has two separate sets of codes: its own *transport* errors, and the codes of the *application*, which is rpcnet.

The rules of this file:

* Application codes below 0x100 are defined here, and higher codes by the owner of the link.
* Failed authentication is distinct from other failures, because retrying cannot help.
* During the handshake, QUIC hides the application's code and message, and sends the transport error APPLICATION_ERROR
  instead (RFC 9000, 10.2.3). That is a deliberate close, and not a violation of the protocol.
* A peer's message is clipped, and its unprintable characters are replaced, before people see it.
"""

from __future__ import annotations

import enum

import msgspec

from .connection import IDLE_MESSAGE, Ended

CLOSE_IDLE = 0x00
"""The application error code of a connection closed because of its idle timeout."""
CLOSE_UNAUTHENTICATED = 0x01
"""The application error code of a connection closed because its peer could not be verified."""
CLOSE_HANDSHAKE_TIMEOUT = 0x02
"""The application error code of a connection closed because its handshake took too long."""
CLOSE_TOO_MANY = 0x03
"""The application error code of a connection closed because of a limit of connections, in total or per address."""
CLOSE_INTERNAL_ERROR = 0x04
"""The application error code of a connection closed because its handler has raised an exception."""

_MAX_MESSAGE_BYTES = 256
_CONNECTION_REFUSED = 0x02
_APPLICATION_ERROR = 0x0C
_CRYPTO_ERRORS = range(0x100, 0x200)
"""Each of these codes carries a TLS alert (RFC 9001, 4.8)."""
_ERRORS = {
    0x00: "no_error",
    0x01: "internal_error",
    0x02: "connection_refused",
    0x03: "flow_control_error",
    0x04: "stream_limit_error",
    0x05: "stream_state_error",
    0x06: "final_size_error",
    0x07: "frame_encoding_error",
    0x08: "transport_parameter_error",
    0x09: "connection_id_limit_error",
    0x0A: "protocol_violation",
    0x0B: "invalid_token",
    0x0C: "application_error",
    0x0D: "crypto_buffer_exceeded",
    0x0E: "key_update_error",
    0x0F: "aead_limit_reached",
    0x10: "no_viable_path",
    0x11: "version_negotiation_error",
}
"""The error codes of QUIC (RFC 9000, 20.1; RFC 9368)."""
_ALERTS = {
    0: "close_notify",
    10: "unexpected_message",
    20: "bad_record_mac",
    22: "record_overflow",
    40: "handshake_failure",
    42: "bad_certificate",
    43: "unsupported_certificate",
    44: "certificate_revoked",
    45: "certificate_expired",
    46: "certificate_unknown",
    47: "illegal_parameter",
    48: "unknown_ca",
    49: "access_denied",
    50: "decode_error",
    51: "decrypt_error",
    70: "protocol_version",
    71: "insufficient_security",
    80: "internal_error",
    86: "inappropriate_fallback",
    90: "user_canceled",
    109: "missing_extension",
    110: "unsupported_extension",
    112: "unrecognized_name",
    113: "bad_certificate_status_response",
    115: "unknown_psk_identity",
    116: "certificate_required",
    120: "no_application_protocol",
}
"""The alerts of TLS (RFC 8446, 6)."""
_IDENTITY_ALERTS = frozenset(
    {
        *("bad_certificate", "unsupported_certificate", "certificate_revoked", "certificate_expired"),
        *("certificate_unknown", "unknown_ca", "access_denied", "decrypt_error", "certificate_required"),
    }
)
"""The alerts that mean that one side's certificate or signature was not accepted."""


class CloseKind(enum.Enum):
    """The reason why a link ended."""

    CLOSED = "closed"
    """One side closed the link deliberately, with an application code."""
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


class LinkClosed(msgspec.Struct, frozen=True):
    """How a link ended."""

    code: int
    """The error code: an application code if the link was closed deliberately, and otherwise a transport error."""
    message: str
    """The reason, in words; never empty."""
    by_peer: bool
    """Whether the peer ended the link."""
    kind: CloseKind


def error_name(code: int) -> str | None:
    """Return the name of a QUIC error code, or of the TLS alert in it; None if it is unknown."""
    if code not in _CRYPTO_ERRORS:
        return _ERRORS.get(code)
    alert = code - _CRYPTO_ERRORS.start
    return _ALERTS.get(alert, f"alert_{alert}")


def describe_end(ended: Ended, peer: str, *, was_ready: bool, had_backlog: bool) -> LinkClosed:
    """Return the reason why a connection ended.

    Args:
        ended: the engine's description.
        peer: the peer's address, for messages.
        was_ready: whether the peer had been verified, or this side closed deliberately.
        had_backlog: whether data was still waiting for the peer.
    """
    name = None if ended.is_application else error_name(ended.code)
    is_peers_transport_error = ended.by_peer and not ended.is_application
    # The peer has closed during the handshake, when QUIC hides the application's code and message.
    is_hidden = is_peers_transport_error and ended.code == _APPLICATION_ERROR
    is_refusal = ended.is_application and ended.code == CLOSE_UNAUTHENTICATED

    # Classify the end. What no branch matches is a deliberate close: an application code, the transport code 0
    # ("no_error"), or a hidden close.
    kind = CloseKind.CLOSED
    if name in _IDENTITY_ALERTS or is_refusal:
        kind = CloseKind.UNAUTHENTICATED
    elif not was_ready and is_peers_transport_error and ended.code == _CONNECTION_REFUSED:
        kind = CloseKind.BUSY
    elif not was_ready:
        kind = CloseKind.HANDSHAKE_FAILED
    elif ended.is_silent:  # No close packet was exchanged, as after a timeout.
        # The idle timeout only means "idle" if nothing was waiting. With unacknowledged data, the peer has vanished.
        kind = CloseKind.IDLE if ended.message == IDLE_MESSAGE and not had_backlog else CloseKind.LOST
    elif not ended.is_application and ended.code and not is_hidden:
        kind = CloseKind.PROTOCOL

    # Choose the message, which must not be empty.
    message = "".join(char if char.isprintable() else "?" for char in ended.message[:_MAX_MESSAGE_BYTES])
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
