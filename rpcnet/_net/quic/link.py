"""One QUIC connection as its owner sees it, and the verification of the peer at its other end.

A :class:`QuicLink` wraps the connection of an *engine* (aioquic or the native implementation of QUIC). Its *owner*, or
*handler*, is the session that makes or receives calls on it. Its *endpoint* (``endpoint.py``) moves its packets. A link
is *dialled* if this side has opened it, and *accepted* otherwise.

A *ticket* is a TLS session ticket: a secret from an earlier connection, which replaces the certificates in the next
handshake, and allows *early data* before that handshake is complete. :class:`EndpointIdentity`, in the second half of
this file, holds the certificate and the tickets of an endpoint, and verifies its peers.

The states of a link, from first to last. A link may skip any state between the first and the last::

    state         sign                  entered when
    in handshake  none of those below   the link is created
    early         `is_early`            the endpoint lets data flow on the strength of a ticket
    ready         `verified` is set     the endpoint has verified the peer; this clears `is_early`
    closing       `closing` is set      the owner calls `close`, or the endpoint refuses or gives up the handshake
    closed        `closed` is set       the endpoint ends the link; `link_closed` follows

An earlier sign may stay set in a later state, so use the properties ``is_ready`` and ``carries_data``.

The rules for a link:

* The owner writes, resets and closes. It learns everything else from the callbacks of its :class:`LinkHandler`.
* Writing never waits and has no limit here, so the owner must check ``buffered_bytes`` and pause.
* After the end of the link, writing, resetting and closing do nothing, so that the owner need not check first.
* Before the handshake is complete, a link carries data only if a ticket identifies the peer and the owner has an
  :class:`EarlyLinkHandler`. Received early data may be a replay, and sent early data may be lost entirely.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, cast

import attrs
import msgspec

from rpcnet._net.addresses import Address, format_address
from rpcnet._net.security.certificates import Credentials, parse_certificate, validity_of
from rpcnet._net.security.identity import Security
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.by_fields import ByFields
from rpcnet.config import RpcConfig
from rpcnet.errors import RpcNetError, SecurityError

from .admission import Claim
from .close import LinkClosed
from .connection import Connection, SessionTicket
from .tickets import Memory, Ticket, TicketStore, VerifiedPeer

_LAST_PART = 1 / 12
"""No call starts in this last fraction of the idle timeout. That time must be longer than a round trip."""
NEVER = float("inf")
"""The time of a timer that is not set."""
DialKey = tuple[str, int, str | None]
"""Host, port and expected name of a peer; a ticket is valid for one such key."""

_WINDOW_BYTES = 8 << 20  # The least flow-control window of a connection.
_CLOCK_STEP = 60.0
"""If the clock is set back by more than this many seconds, this side issues itself a new certificate."""


class StreamsExhausted(RpcNetError):
    """The peer allows no further stream at the moment; retry when another has ended. Nothing was sent."""


@attrs.frozen(eq=False, repr=False)
class LinkStatistics(ByFields):
    """The state of one link."""

    rtt: float
    """Smoothed round-trip time in seconds; 0.0 before the first measurement."""
    congestion_window: int
    """Bytes that may be in flight."""
    bytes_in_flight: int
    buffered_bytes: int
    """Stream bytes that are not acknowledged, whether sent or not."""
    open_streams: int
    """Streams of both sides that have not ended."""


class LinkHandler(Protocol):
    """The callbacks of a link's owner. They are synchronous and must not raise."""

    def link_ready(self, link: QuicLink) -> None:
        """Handle the start: the handshake is complete and the peer verified."""
        ...

    def link_data(self, link: QuicLink, stream_id: int, data: bytes, end: bool) -> None:  # noqa: FBT001
        """Process bytes of a stream, in order; with ``end``, these are the last."""
        ...

    def link_reset(self, link: QuicLink, stream_id: int, code: int) -> None:
        """Handle the peer's reset of a stream: its end will not arrive."""
        ...

    def link_stopped(self, link: QuicLink, stream_id: int, code: int) -> None:
        """Handle the peer's request to stop sending on a stream: further data on it is dropped."""
        ...

    def link_progress(self, link: QuicLink) -> None:
        """Handle *progress*: the peer has acknowledged data, or allows more streams.

        This is called only if the owner has set ``link.awaits_progress``. The flag is cleared before this call, so the
        owner must set it again to be told of the next progress.
        """
        ...

    def link_closed(self, link: QuicLink, reason: LinkClosed) -> None:
        """Handle the end; nothing follows. For a dialled link it may come without ``link_ready``."""
        ...


class EarlyLinkHandler(LinkHandler, Protocol):
    """A handler that can start before the handshake is complete."""

    def link_early(self, link: QuicLink) -> None:
        """Start early; ``link_ready`` or ``link_closed`` follows when the handshake is over.

        On a dialled link, data written now goes out with the first packets, and ``link.remembered`` is the value stored
        on the last connection.

        On an accepted link, ``peer_name`` comes from the ticket. While ``is_early`` is True, received data may be an
        attacker's replay of that peer's data. Once ``link_ready`` is called, the data is known to be genuine.
        """
        ...

    def link_early_lost(self, link: QuicLink) -> None:
        """Handle, on a dialled link, that the peer has not processed any early data and never will.

        The streams of the early data are gone, and stream ids start again from zero. ``link_ready`` follows at once.
        """
        ...


class _LinkState:
    """The attributes of a link that its endpoint maintains."""

    __slots__ = (
        "acked",
        "cids",
        "claim",
        "close_packets",
        "close_repeats_left",
        "closing",
        "deadline",
        "dial_key",
        "dirty",
        "early_handler",
        "expected_name",
        "handler",
        "has_shrunk",
        "held",
        "memory",
        "new_ticket",
        "reason",
        "ticket",
        "touched",
        "verified",
        "wake_at",
    )

    def __init__(self, handler: LinkHandler | None, deadline: float, expected_name: str | None) -> None:
        self.handler: LinkHandler | None = handler
        self.deadline: float = deadline  # The time by which the handshake must be complete.
        self.expected_name: str | None = expected_name
        self.cids: dict[bytes, None] = {}
        """The connection ids that route datagrams to this link."""
        self.closing: tuple[int, str] | None = None
        """Code and message of a close that has not been sent yet."""
        self.reason: LinkClosed | None = None
        """Why this side has given up the handshake. The handler gets this instead of the engine's description."""
        self.close_packets: list[tuple[bytes, Address]] = []
        """The datagrams of this side's close, to be repeated."""
        self.close_repeats_left: int = 0
        """How many more times ``close_packets`` may be sent."""
        self.dirty: bool = False
        """Whether the link has output, and is in the endpoint's list for the next flush."""
        self.touched: bool = False
        """Whether the link has input, and is in the endpoint's list of links whose events it has to deliver."""
        self.acked: bool = False
        """Whether ``buffered_bytes`` must be recounted, because an acknowledgement or a reset may have lowered it."""
        self.has_shrunk: bool = False
        """Whether ``buffered_bytes`` has decreased since the last ``report_progress``."""
        self.wake_at: float = NEVER
        """The earliest timer that the endpoint has set for this link."""
        self.dial_key: DialKey | None = None
        """The address and name that were dialled."""
        self.ticket: Ticket | None = None
        """The ticket that the client presented."""
        self.new_ticket: SessionTicket | None = None
        """The ticket that was sent to the peer. It becomes valid only when the peer is verified."""
        self.verified: VerifiedPeer | None = None
        """The peer's verified name and certificates; None during the handshake."""
        self.claim: Claim | None = None
        """The link's share of the limits on accepted connections; None if it was dialled."""
        self.memory: Memory = Memory()
        """Holds the value of ``remember``. Tickets refer to this object too, and so pass it to the next link."""
        self.early_handler: EarlyLinkHandler | None = None
        """The handler of a dialled link, if it can start early."""
        self.held: list[object] = []
        """Events of the engine that have to wait until the handshake is complete."""


class QuicLink(_LinkState):
    """One connection, made by ``QuicEndpoint.dial`` or passed to the endpoint's ``accept``.

    The link counts its unacknowledged bytes lazily. An owner that has paused learns in these steps that it may go on:

    1. Each write adds to ``_buffered``. The owner sees too many bytes, sets ``awaits_progress``, and pauses.
    2. A datagram arrives, or a stream is reset. This only sets ``acked``: ``_buffered`` may now be too high.
    3. The endpoint, or any reader of :attr:`buffered_bytes`, calls :meth:`count`. That clears ``acked``, corrects
       ``_buffered``, and sets ``has_shrunk`` if the number has fallen.
    4. The endpoint sees ``has_shrunk``, and calls :meth:`report_progress`. That clears ``has_shrunk`` and
       ``awaits_progress``, and calls the owner's ``link_progress``.

    Args:
        make_engine: creates the connection underneath.
        handler: receives the callbacks; None for an accepted link until its peer is verified.
        wants_flush: called when the link gets output; not called again until the endpoint has flushed the link.
        deadline: the time by which the handshake must be complete.
        expected_name: the name that the peer must prove; None for any member of the cluster.
    """

    __slots__ = (
        "_buffered",
        "_wants_flush",
        "acknowledged_bytes",
        "awaits_progress",
        "closed",
        "engine",
        "frame_grew_at",
        "is_client",
        "is_early",
        "peer_name",
        "progress",
    )
    # pyright wants the types of inherited attributes again where a subclass sets them.
    acked: bool
    has_shrunk: bool
    closing: tuple[int, str] | None

    def __init__(
        self,
        make_engine: Callable[[QuicLink], Connection],
        handler: LinkHandler | None,
        wants_flush: Callable[[QuicLink], None],
        deadline: float,
        expected_name: str | None = None,
    ) -> None:
        super().__init__(handler, deadline, expected_name)
        self._wants_flush = wants_flush
        self._buffered = 0  # See `buffered_at_most`.
        self.is_client: bool = handler is not None  # An accepted link only gets its handler later.
        """Whether this side dialled."""
        self.peer_name: str | None = None
        """The verified name of the peer; None until the link is ready, or until a ticket has identified the peer."""
        self.is_early: bool = False
        """Whether the link carries data before the handshake is complete; received data may be a replay."""
        self.closed: LinkClosed | None = None
        """How the link ended; None while it has not."""
        self.progress: int = 0
        """Grows whenever the peer acknowledges data or allows more streams."""
        self.acknowledged_bytes: int = 0
        """How many bytes have left :attr:`buffered_bytes` in total, as of the last recount."""
        self.frame_grew_at: float = -NEVER
        """When a part of an incomplete RPC frame last arrived.

        It is kept here because the owner of a two-way link divides its events between two sessions.
        """
        self.awaits_progress: bool = False
        """Whether the handler wants a call of ``link_progress`` at the next progress."""
        self.engine: Connection = make_engine(self)

    def __repr__(self) -> str:
        if self.closed:
            state = "closed"
        elif self.is_ready:
            state = "ready"
        else:
            state = "in handshake"
        peer = self.peer_name or format_address(self.address)
        return f"<QuicLink {'to' if self.is_client else 'from'} {peer}, {state}>"

    @property
    def address(self) -> Address:
        """The peer's current address, which may change while the link lasts."""
        return cast(Address, self.engine.get_peer_address())

    @property
    def has_ended(self) -> bool:
        """Whether the connection is over, even if ``link_closed`` is still to come after the last events."""
        return self.closed is not None or self.engine.ended is not None

    @property
    def is_ready(self) -> bool:
        """Whether the handshake is complete, the peer verified and the link not closed."""
        return self.verified is not None and self.closing is None and self.closed is None

    def usable_for(self, now: float) -> float:
        """Return for how many more seconds a call may start on this link if the peer stays silent; 0 if none may.

        Each end closes an idle link by its own clock, and the peer may do so a little earlier than this side.
        """
        left = self.engine.idle_time_left(now)
        timeout = self.engine.idle_timeout
        return max(0.0, left - timeout * _LAST_PART) if self.is_ready else 0.0

    @property
    def carries_data(self) -> bool:
        """Whether the link is ready or early, and not closed."""
        return (self.is_early or self.verified is not None) and self.closing is None and self.closed is None

    @property
    def remembered(self) -> object:
        """The value that was passed to :meth:`remember` on an earlier connection to the same *process* of this peer.

        The value is None unless the process is recognized, so a restarted peer has no value. During the handshake,
        only a ticket identifies the process. Afterwards its certificate does too, if each process makes its own.
        """
        if self.verified is not None:
            return self.memory.value
        return None if self.ticket is None else self.ticket.memory.value

    def remember(self, value: object) -> None:
        """Store a value, such as the peer's HELLO, for the next connection to this peer; see :attr:`remembered`."""
        self.memory.value = value

    @property
    def buffered_bytes(self) -> int:
        """Bytes passed to :meth:`send` that the peer has not acknowledged, without those of reset streams."""
        if self.acked:
            self._recount()
        return self._buffered

    def _recount(self) -> None:
        self.count(self.engine.unacknowledged_bytes)

    def count(self, unacknowledged: int) -> None:
        """Set :attr:`buffered_bytes` to the engine's current count, and note whether the number has fallen."""
        self.acked = False
        if unacknowledged < self._buffered:
            self.has_shrunk = True  # Any reader of `buffered_bytes` may get here, so leave a flag for the endpoint.
            self.acknowledged_bytes += self._buffered - unacknowledged
        self._buffered = unacknowledged

    def count_written(self, size: int) -> None:
        """Add to :attr:`buffered_bytes`, when the native endpoint has written data without :meth:`send`."""
        self._buffered += size

    @property
    def buffered_at_most(self) -> int:
        """A cheap upper bound of :attr:`buffered_bytes`: the last count, plus everything that was written since."""
        return self._buffered

    def report_progress(self) -> None:
        """Tell the handler, if it wants to know, that the peer has acknowledged data or allowed more streams."""
        # Clear the two flags that make the endpoint call this method. `allows_streams` is only a notification: the
        # engine sets it when the peer has raised its limit of streams.
        self.has_shrunk = False
        self.engine.allows_streams = False
        self.progress += 1
        if self.awaits_progress and self.handler is not None and self.carries_data:
            self.awaits_progress = False
            self.handler.link_progress(self)

    def open_stream(self, *, unidirectional: bool = False) -> int:
        """Open a stream and return its id.

        Raises:
            StreamsExhausted: the peer allows no more at the moment, or the link is neither ready nor early.
        """
        stream_id = self.engine.open_stream(unidirectional=unidirectional) if self.carries_data else None
        if stream_id is None:
            raise StreamsExhausted(f"{self!r} takes no further stream at the moment")
        return stream_id

    def send(self, stream_id: int, data: bytes, end: bool = False) -> None:  # noqa: FBT001, FBT002 - as link_data
        """Write to a stream; ``end`` closes it. Never waits; the data goes out with the next flush.

        Data written after :meth:`close`, or to a stream that was reset, stopped or finished, is dropped.
        """
        if self.closed is None and self.closing is None and self.engine.write(stream_id, data, end=end):
            self._buffered += len(data)
            if not self.dirty:
                self._wants_flush(self)

    def reset(self, stream_id: int, code: int) -> None:
        """Stop sending on a stream; the peer gets ``link_reset``. Undelivered data is lost."""
        if self.closed is None:
            self.engine.abandon(stream_id, code)
            self.acked = True  # The dropped bytes no longer count, so `buffered_bytes` must be recounted.
            self._want_flush()

    def stop(self, stream_id: int, code: int) -> None:
        """Ask the peer to stop sending on a stream; it gets ``link_stopped``. Data in flight still arrives."""
        if self.closed is None:
            self.engine.refuse(stream_id, code)
            self._want_flush()

    def ping(self) -> None:
        """Ask the peer for an acknowledgement, which keeps the link from being idle."""
        if self.is_ready:
            self.engine.send_ping(0)  # The argument would identify the answer, for which nothing waits.
            self._want_flush()

    def close(self, code: int, message: str) -> None:
        """Close the link. The next flush sends the written data once, and then the close; ``link_closed`` follows."""
        if self.closed is None and self.closing is None:
            self.closing = (code, message)
            self._want_flush()

    def statistics(self) -> LinkStatistics:
        engine = self.engine
        return LinkStatistics(
            rtt=engine.smoothed_rtt,
            congestion_window=engine.congestion_window,
            bytes_in_flight=engine.bytes_in_flight,
            buffered_bytes=self.buffered_bytes,
            open_streams=engine.open_streams,
        )

    def _want_flush(self) -> None:
        if not self.dirty:
            self._wants_flush(self)


class Configure[C](Protocol):
    """Makes an engine's settings for new connections."""

    def __call__(
        self,
        credentials: Credentials,
        *,
        is_client: bool,
        max_datagram_bytes: int,
        window_bytes: int,
        idle_timeout: float,
    ) -> C:
        """Return the settings.

        Args:
            credentials: this side's certificate and key.
            is_client: whether this side dials.
            max_datagram_bytes: the largest datagram it sends.
            window_bytes: bytes that the peer may send before it needs more credit, per stream and in total.
            idle_timeout: seconds of silence after which the connection ends.
        """
        ...


class _Process(msgspec.Struct, frozen=True):
    """A peer whose certificates were verified.

    This object is cached only if the cluster uses a shared secret. Each process then makes its own certificate, so the
    same certificate means the same process. The cache saves verifying the certificate again, and passes ``memory`` to
    the next link even without a ticket.
    """

    verified: VerifiedPeer
    begins: float
    """The time, in seconds since 1970, from which the certificates are valid."""
    memory: Memory
    """Holds the value of :meth:`QuicLink.remember` for this process."""


class EndpointIdentity[C]:
    """The credentials and tickets of one endpoint, and the verification of its peers.

    The rules of this class:

    * A peer's identity comes only from the TLS state of its own connection. That is either the certificates that the
      peer has shown there, or the certificates *behind* its ticket: those that it showed when the ticket was made. In
      both cases they are verified against the authorities that are trusted now.
    * A new connection uses the current credentials. When keys, certificates or authorities change, all tickets become
      invalid, so that a peer that is no longer trusted cannot reconnect with a ticket.
    * A client uses a ticket only for the address and name for which it has obtained the ticket.
    * A server keeps its own copy of each ticket in memory. An unknown ticket, perhaps from before a restart, does no
      harm: the certificates are then exchanged as usual.

    The life of a ticket:

    1. The server's engine sends the ticket, and passes it to the function of :meth:`keeper`.
    2. Once the server has verified the client, :meth:`give` stores the server's copy in ``_given``.
    3. The client's engine passes the ticket to its own function of :meth:`keeper`, which stores it in ``_obtained``.
    4. At the next dial, :meth:`ticket_for` removes the client's copy, and :meth:`find` removes the server's copy.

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
        configure: Configure[C],
    ) -> None:
        security.check_name(name)
        self.security = security
        """Issues and verifies certificates."""
        self.credentials: Credentials | None = None
        """The credentials that were used last."""
        self.generation: int = 0
        """A number that changes when keys, certificates or authorities change, which makes all tickets invalid."""
        self.wall_clock = wall_clock
        self._name = name
        self._config = config
        self._clock = clock
        self._configure = configure
        self._configurations: dict[tuple[bool, int], C] = {}
        """The engine's settings with the current credentials, by ``(is_client, max_datagram_bytes)``."""
        self._obtained: TicketStore[DialKey] = TicketStore(config.max_tickets)
        """The tickets that servers have given to this endpoint."""
        self._given: TicketStore[bytes] = TicketStore(config.max_resumable_peers)
        """This endpoint's copies of the tickets that it has given to clients."""
        self._processes: BoundedDict[tuple[bytes, ...], _Process] = BoundedDict(config.max_tickets)
        """The peers that were verified recently, by their chain of certificates."""

    def configuration(self, *, is_client: bool, max_datagram_bytes: int) -> C:
        """Return the engine's settings for a new connection.

        Args:
            is_client: whether this side dials.
            max_datagram_bytes: the largest datagram to send.
        """
        wall_now = self.wall_clock()
        generation = self.security.refresh(self._clock(), wall_now)

        # Forget everything that was derived from credentials that are out of date.
        if generation != self.generation:  # Keys, certificates or authorities have changed.
            self.generation = generation
            self.credentials = None
            self._obtained.clear()
            self._given.clear()
            self._processes.clear()
        credentials = self.credentials
        if credentials is not None and wall_now < credentials.issued_at - _CLOCK_STEP:
            # The clock was set back, so peers may find this side's certificate not valid yet. Issue a new one, and drop
            # the tickets, which stand for the old certificate.
            credentials = None
            self._obtained.clear()
        if credentials is None or wall_now >= credentials.renew_after:
            credentials = self.credentials = self.security.issue(self._name, wall_now)
            self._configurations.clear()  # They contain the old certificate.

        # Return the cached settings, or make them.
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

    def prove(self, link: QuicLink) -> VerifiedPeer:
        """Verify a link's peer and return its identity. On a dialled link, also set ``link.memory`` for that peer.

        Call it after the handshake, or when TLS has accepted early data.

        Raises:
            SecurityError: the peer did not prove to be a node of the cluster.
        """
        ticket = link.ticket if link.engine.is_resumed else None  # A ticket that TLS has not accepted proves nothing.
        shown = tuple(link.engine.peer_chain)
        if not shown and ticket is not None:  # an aioquic server does not restore the certificates of a ticket
            shown = ticket.verified.chain
        process = self._verify(shown)
        if link.is_client:
            # The ticket's memory applies only if the ticket came from a peer with these very certificates.
            link.memory = ticket.memory if ticket is not None and ticket.verified.chain == shown else process.memory
        return process.verified

    def _verify(self, shown: tuple[bytes, ...]) -> _Process:
        """Verify a chain of certificates, unless it is cached and still valid; raise SecurityError if it fails."""
        now = self.wall_clock()
        process = self._processes.get(shown)
        if process is None or not process.begins <= now < process.verified.expires_at:
            certificates = [parse_certificate(der) for der in shown]
            # The first certificate is the peer's own. `verify` raises if there is none.
            name = self.security.verify(certificates[0] if shown else None, certificates[1:], now)
            begins, ends = zip(*map(validity_of, certificates), strict=True)
            # The chain is valid only while all of its certificates are.
            verified = VerifiedPeer(name, min(ends), shown)
            process = _Process(verified, max(begins), process.memory if process else Memory())
        # Only cache the peer if its certificates identify one process; see `_Process`.
        if self.security.issues_per_process:
            self._processes.renew(shown, process)
        return process

    # --- as a client: the tickets that servers have given

    def ticket_for(self, key: DialKey) -> Ticket | None:
        """Remove and return the ticket for a peer that this side is about to dial, if there is one.

        The peer can read early data before :meth:`prove` is called. So the ticket is only used if the certificates
        behind it are still trusted.
        """
        ticket = self._obtained.take(key, self._clock(), self.wall_clock()) if self._config.resumption else None
        if ticket is not None:
            try:
                self._verify(ticket.verified.chain)
            except SecurityError:
                return None
        return ticket

    # --- as a server: the tickets that were given to clients

    def find(self, link: QuicLink, name: bytes) -> SessionTicket | None:
        """Remove and return this side's copy of the ticket that a client presents as ``name``; None if unknown."""
        link.ticket = self._given.take(name, self._clock(), self.wall_clock())
        return None if link.ticket is None else link.ticket.session

    def give(self, session: SessionTicket, verified: VerifiedPeer) -> None:
        """Make the ticket that was sent on an accepted link valid, now that the link's peer is verified."""
        # The memory stays empty, because only the side that dials looks up what it has remembered.
        self._given.put(session.ticket, self._ticket(session, verified, Memory()))

    def keeper(self, link: QuicLink) -> Callable[[SessionTicket], None] | None:
        """Return the function to which the engine passes the tickets of a link; None if tickets are switched off.

        On an accepted link, the engine passes the ticket that it has sent, which is held until :meth:`give`. On a
        dialled link, it passes each ticket that it receives, which is stored for the next dial if the peer is verified.
        """

        def keep(session: SessionTicket) -> None:
            if not link.is_client:
                link.new_ticket = session
            elif link.verified is not None and link.dial_key is not None:
                self._obtained.put(link.dial_key, self._ticket(session, link.verified, link.memory))

        return keep if self._config.resumption else None

    def _ticket(self, session: SessionTicket, verified: VerifiedPeer, memory: Memory) -> Ticket:
        return Ticket(session, verified, self._clock() + self._config.ticket_lifetime, memory)
