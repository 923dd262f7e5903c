"""How an endpoint proves its identity and verifies its peers: with certificates, or tickets in their place.

The rules of this file:

* A peer's identity comes from the TLS state of its own connection: the certificates that it has shown there, or those
  behind the ticket that TLS has accepted. Either way they are verified, against the authorities that are trusted now.
* A new connection uses the current credentials. When keys, certificates or authorities have changed, all tickets are
  invalid, so that a peer that is no longer trusted cannot reconnect with one.
* A ticket is used only for the address and name that it was obtained for, and stands for the name verified then.
* A server keeps its half of the tickets in memory. An unknown ticket, perhaps from before a restart, does no harm: the
  certificates are exchanged as usual.
* What is stored for a peer is valid for one process. That is the one that has given the ticket, or, with certificates
  that each process makes for itself, the one that shows the same certificate.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

import attrs

from rpcnet._net.security.certificates import Credentials, parse_certificate, validity_of
from rpcnet._net.security.identity import Security
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.config import RpcConfig
from rpcnet.errors import SecurityError

from .connection import SessionTicket
from .tickets import Memory, Proof, Ticket, TicketStore

if TYPE_CHECKING:
    from .link import QuicLink

DialKey = tuple[str, int, str | None]
"""Host, port and expected name of a peer; a ticket is valid for one such key."""

_WINDOW_BYTES = 8 << 20
C_co = TypeVar("C_co", covariant=True)


class Configure(Protocol[C_co]):
    """Makes an engine's settings for new connections."""

    def __call__(
        self,
        credentials: Credentials,
        *,
        is_client: bool,
        max_datagram_bytes: int,
        window_bytes: int,
        idle_timeout: float,
    ) -> C_co:
        """Return the settings.

        Args:
            credentials: this side's certificate and key.
            is_client: whether this side dials.
            max_datagram_bytes: the largest datagram it sends.
            window_bytes: bytes that the peer may send before it needs more credit, per stream and in total.
            idle_timeout: seconds of silence after which the connection ends.
        """
        ...


@attrs.frozen
class _Process:
    """A process whose certificates were verified. Nobody else has the same ones."""

    proof: Proof
    begins: float
    """The time, in seconds since 1970, from which its certificates are valid."""
    memory: Memory
    """The data stored for it."""


class EndpointIdentity(Generic[C_co]):
    """The credentials and tickets of one endpoint.

    Args:
        security: issues this node's certificate and verifies those of others.
        name: this node's name.
        config: whether to use tickets, how many and for how long.
        clock: the endpoint's clock.
        wall_clock: returns seconds since 1970.
        configure: makes the engine's settings.
    """

    def __init__(
        self,
        security: Security,
        name: str,
        config: RpcConfig,
        *,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        configure: Configure[C_co],
    ) -> None:
        security.check_name(name)
        self.security = security
        """Issues and verifies certificates."""
        self.credentials: Credentials | None = None
        """The credentials that were used last."""
        self.generation = 0
        """Changes when keys, certificates or authorities do, and tickets become invalid."""
        self.wall_clock = wall_clock
        self._name = name
        self._config = config
        self._clock = clock
        self._configure = configure
        self._configurations: dict[tuple[bool, int], C_co] = {}
        self._obtained: TicketStore[DialKey] = TicketStore(config.max_tickets)
        self._given: TicketStore[bytes] = TicketStore(config.max_resumable_peers)
        self._processes: BoundedDict[tuple[bytes, ...], _Process] = BoundedDict(config.max_tickets)

    def configuration(self, *, is_client: bool, max_datagram_bytes: int) -> C_co:
        """Return the engine's settings for a new connection.

        Args:
            is_client: whether this side dials.
            max_datagram_bytes: the largest datagram to send.
        """
        wall_now = self.wall_clock()
        generation = self.security.refresh(self._clock(), wall_now)
        if generation != self.generation:
            self.generation = generation
            self.credentials = None
            self._obtained.clear()
            self._given.clear()
            self._processes.clear()
        credentials = self.credentials
        if credentials is None or wall_now >= credentials.renew_after:
            credentials = self.credentials = self.security.issue(self._name, wall_now)
            self._configurations.clear()
        key = (is_client, max_datagram_bytes)
        configuration = self._configurations.get(key)
        if configuration is None:
            configuration = self._configurations[key] = self._configure(
                credentials,
                is_client=is_client,
                max_datagram_bytes=max_datagram_bytes,
                window_bytes=max(_WINDOW_BYTES, 2 * self._config.send_watermark_bytes),
                idle_timeout=self._config.idle_timeout,
            )
        return configuration

    def prove(self, link: QuicLink) -> Proof:
        """Return the identity of a link's peer, and recall the data stored for its process.

        Call it after the handshake, or when TLS has accepted early data.

        Raises:
            SecurityError: the peer did not prove to be a node of the cluster.
        """
        ticket = link.ticket if link.engine.is_resumed else None
        shown = tuple(link.engine.peer_chain)
        if not shown and ticket is not None:  # aioquic does not keep the certificates behind a ticket
            shown = ticket.proof.chain
        process = self._verify(shown)
        if link.is_client:
            link.memory = ticket.memory if ticket is not None and ticket.proof.chain == shown else process.memory
        return process.proof

    def _verify(self, shown: tuple[bytes, ...]) -> _Process:
        now = self.wall_clock()
        process = self._processes.get(shown)
        if process is None or not process.begins <= now < process.proof.expires_at:
            certificates = [parse_certificate(one) for one in shown]
            name = self.security.verify(certificates[0] if shown else None, certificates[1:], now)
            begins, ends = zip(*map(validity_of, certificates), strict=True)
            process = _Process(Proof(name, min(ends), shown), max(begins), process.memory if process else Memory())
        if self.security.issues_per_process:
            self._processes.renew(shown, process)
        return process

    # --- tickets of others, for dialling again

    def ticket_for(self, key: DialKey) -> Ticket | None:
        """Remove and return the ticket for a peer that this side is about to dial, if there is one.

        The peer can read early data before :meth:`prove` is called, so it must still be trusted.
        """
        ticket = self._obtained.take(key, self._clock(), self.wall_clock()) if self._config.resumption else None
        if ticket is not None:
            try:
                self._verify(ticket.proof.chain)
            except SecurityError:
                return None
        return ticket

    # --- tickets for others

    def find(self, link: QuicLink, name: bytes) -> SessionTicket | None:
        """Remove and return this side's half of a ticket that the client of an accepted link presents, if it exists."""
        link.ticket = self._given.take(name, self._clock(), self.wall_clock())
        return None if link.ticket is None else link.ticket.session

    def give(self, session: SessionTicket, proof: Proof) -> None:
        """Accept a ticket from now on that was sent on an accepted link, because its peer is verified."""
        self._given.put(session.ticket, self._ticket(session, proof, Memory()))

    def keeper(self, link: QuicLink) -> Callable[[SessionTicket], None] | None:
        """Return the function that stores the tickets of a link: the sent one if it was accepted, else received ones.

        Tickets from a peer that has not proved its identity are dropped.
        """

        def keep(session: SessionTicket) -> None:
            if not link.is_client:
                link.new_ticket = session
            elif link.proof is not None and link.dial_key is not None:
                self._obtained.put(link.dial_key, self._ticket(session, link.proof, link.memory))

        return keep if self._config.resumption else None

    def _ticket(self, session: SessionTicket, proof: Proof, memory: Memory) -> Ticket:
        return Ticket(session, proof, self._clock() + self._config.ticket_lifetime, memory)
