"""What callers are told when a connection has ended."""

from __future__ import annotations

from rpcnet._net.quic.endpoint import CLOSE_HANDSHAKE_TIMEOUT, CLOSE_TOO_MANY, CloseKind, LinkClosed
from rpcnet.errors import ResourceExhausted, RpcNetError, Unauthenticated, Unavailable, VersionMismatch

from .session import CLOSE_VERSION_MISMATCH

UDP_HINT = "(rpcnet needs UDP, which a firewall may block and a TCP tunnel cannot carry)"
"""Follows the message that an address has not answered at all."""


def error_of_end(reason: LinkClosed | None, failure: Exception | None, peer: str, *, never_ran: bool) -> RpcNetError:
    """Return the error of a call on a connection that has ended.

    Args:
        reason: how it ended; None if it is about to be closed.
        failure: why this side closed it, if the peer violated the protocol.
        peer: names the peer.
        never_ran: whether the call was not sent.
    """
    if isinstance(failure, VersionMismatch):
        return failure
    if reason is None:
        return Unavailable(f"connection with {peer} ended: {failure or 'it is not open'}", never_ran=never_ran)
    if reason.kind is CloseKind.UNAUTHENTICATED:
        return Unauthenticated(reason.message, never_ran=True)
    if reason.code == CLOSE_HANDSHAKE_TIMEOUT and reason.kind is CloseKind.HANDSHAKE_FAILED and not reason.by_peer:
        return Unavailable(f"{reason.message} {UDP_HINT}", never_ran=never_ran)
    if reason.code == CLOSE_VERSION_MISMATCH:
        return VersionMismatch(reason.message)
    if reason.code == CLOSE_TOO_MANY and reason.kind is CloseKind.CLOSED:
        return ResourceExhausted(f"{peer} takes no further connection: {reason.message}", never_ran=never_ran)
    return Unavailable(f"connection with {peer} ended: {reason.message or reason.kind.name}", never_ran=never_ran)
