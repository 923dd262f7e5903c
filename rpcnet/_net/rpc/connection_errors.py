"""Builds the errors that a caller gets when a connection has ended, or when a dial gets no answer."""

from __future__ import annotations

from collections.abc import Callable

from rpcnet._net.quic.endpoint import CLOSE_HANDSHAKE_TIMEOUT, CLOSE_TOO_MANY, CloseKind, LinkClosed
from rpcnet.errors import ResourceExhausted, RpcNetError, Unauthenticated, Unavailable, VersionMismatch

from .session import CLOSE_PEER_FAILED, CLOSE_VERSION_MISMATCH

UDP_HINT = (
    "(rpcnet needs UDP: without --bind a node only listens on loopback, and a firewall may block it; "
    "a client can use TCP through 'rpcnet relay')"
)
"""Follows the message that an address has not answered at all."""


def unanswered(message: str, explain: Callable[[str], str] | None) -> str:
    """Return the message of a dial that got no answer, with a hint at the likely cause: a firewall or the relay."""
    return f"{message} {UDP_HINT}" if explain is None else explain(message)


def error_of_end(
    reason: LinkClosed | None,
    failure: Exception | None,
    peer: str,
    *,
    never_ran: bool,
    explain: Callable[[str], str] | None = None,
) -> RpcNetError:
    """Return the error of a call on a connection that has ended.

    Args:
        reason: how the connection ended; None if it is about to be closed.
        failure: why this side closed the connection, if the peer violated the protocol.
        peer: names the peer.
        never_ran: whether the call was not sent.
        explain: adds the relay to a message, if there is one.
    """
    if isinstance(failure, VersionMismatch):
        return failure
    if reason is None:
        return Unavailable(f"connection with {peer} ended: {failure or 'it is not open'}", never_ran=never_ran)
    if reason.kind is CloseKind.UNAUTHENTICATED:
        return Unauthenticated(reason.message, never_ran=True)
    if reason.code == CLOSE_HANDSHAKE_TIMEOUT and reason.kind is CloseKind.HANDSHAKE_FAILED and not reason.by_peer:
        return Unavailable(unanswered(reason.message, explain), never_ran=never_ran)
    if reason.code == CLOSE_VERSION_MISMATCH:
        return VersionMismatch(reason.message)
    if reason.code == CLOSE_TOO_MANY and reason.kind is CloseKind.CLOSED:
        return ResourceExhausted(f"{peer} takes no further connection: {reason.message}", never_ran=never_ran)
    message = f"connection with {peer} ended: {reason.message or reason.kind.name}"
    error = Unavailable(message if explain is None else explain(message), never_ran=never_ran)
    error._is_peer_dead = reason.code == CLOSE_PEER_FAILED and not reason.by_peer  # noqa: SLF001 - private only for users
    return error
