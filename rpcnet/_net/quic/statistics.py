"""The counters of a QUIC endpoint, which has all connections of one UDP port.

A *link* is one QUIC connection. The endpoint updates :class:`EndpointCounters`, and hands out frozen copies.
"""

from __future__ import annotations

import attrs

from rpcnet._util.by_fields import ByFields


@attrs.frozen(eq=False, repr=False)
class EndpointStatistics(ByFields):
    """Counters of an endpoint, and its current number of links."""

    engine: str
    """The engine that drives the connections: ``aioquic`` or ``native``."""
    links: int
    """All links, including those in mid-handshake."""
    accepted: int
    """Links that other nodes opened."""
    handshaking: int
    """Links that other nodes opened and that are not verified yet."""
    established: int
    """Handshakes that have ended with a verified peer."""
    resumed: int
    """Verified handshakes in which a ticket replaced the certificates."""
    early: int
    """Links, dialled or accepted, that carried data before their handshake was complete."""
    early_lost: int
    """Dialled links on which such data was lost, to be sent again."""
    unauthenticated: int
    """Peers that were rejected because they could not be verified."""
    handshakes_failed: int
    """Handshakes that failed for any other reason."""
    datagrams: int
    """Datagrams that belonged to a link."""
    garbage: int
    """Datagrams dropped because they are not valid QUIC packets for this endpoint, or too small."""
    unknown_connection: int
    """Datagrams dropped because their connection does not exist, or no longer does."""
    unknown_version: int
    """Datagrams answered with the supported QUIC version."""
    retried: int
    """First packets answered with a token, to verify the sender's address."""
    refused: int
    """Datagrams dropped, and connections closed, because of a limit on connections, handshakes or their size."""
    engine_errors: int
    """Links that ended with an unexpected error, in the engine or in rpcnet."""
    resets: int = 0
    """Datagrams answered with a stateless reset, because their connection ended with an earlier process."""


@attrs.define(eq=False)
class EndpointCounters:
    """The running counters behind :class:`EndpointStatistics`."""

    established: int = 0
    resumed: int = 0
    early: int = 0
    early_lost: int = 0
    unauthenticated: int = 0
    handshakes_failed: int = 0
    datagrams: int = 0
    garbage: int = 0
    unknown_connection: int = 0
    unknown_version: int = 0
    retried: int = 0
    refused: int = 0
    engine_errors: int = 0
    resets: int = 0

    def snapshot(
        self, engine: str, *, read_directly: int, links: int, accepted: int, handshaking: int
    ) -> EndpointStatistics:
        """Return the current counters, together with the values that the endpoint keeps elsewhere.

        ``read_directly`` is the number of datagrams that the native engine has read from the socket by itself.
        """
        counts = attrs.asdict(self, recurse=False)
        counts["datagrams"] += read_directly
        return EndpointStatistics(engine=engine, links=links, accepted=accepted, handshaking=handshaking, **counts)
