"""The QUIC endpoint on aioquic: finds the connection of each datagram, and admits new connections.

``../endpoint.py`` has what this endpoint shares with the native one, and describes how it is driven. aioquic only knows
single connections (:class:`Engine`), so this file routes each datagram to a connection (a *link*) by the connection id
in its header. Invalid datagrams are counted and cost no memory: a connection is created only for a first packet that
decrypts, and that ``../admission.py`` allows.

The reader of the port calls ``receive`` for each datagram, which *touches* its link (``_touch``). The base class then
calls ``_settle`` for each touched link, and finally *flushes*: it sends the packets of the links that have output.

A link is *dialled* if this side has opened it (``_connect``), and *accepted* otherwise (``_admit``). These attributes
tell its state:

* ``claim`` is an accepted link's share of the limits on connections; None for a dialled link.
* ``verified`` is set when the peer's certificate has been verified, which ends the handshake.
* ``carries_data`` is true from then until the link is closed. With *early data* (0-RTT), which a client with a session
  ticket sends during the handshake, it is true sooner.
* ``closing`` is set when this side has decided to close, and ``closed`` when the link has ended.

``_routes`` maps connection ids to links. ``_route_to(link)`` returns a function that adds an id for that link.
"""

from __future__ import annotations

from typing import Any, cast

from rpcnet._net.addresses import Address
from rpcnet._net.ports import SAFE_DATAGRAM_BYTES
from rpcnet._net.quic.admission import Verdict
from rpcnet._net.quic.connection import (
    CID_BYTES,
    HEADER_FORM,
    ID_OFFSET,
    LONG_BIT,
    LONG_HEADER,
    PACKET_TYPE,
    SHORT_HEADER,
    VERSION,
    id_in_long_header,
)
from rpcnet._net.quic.endpoint import SOON, QuicEndpoint
from rpcnet._net.quic.link import LinkHandler, QuicLink
from rpcnet._net.quic.python_engine.first_packets import RetryTokens, packet_number, version_negotiation
from rpcnet._net.quic.resets import TOKEN_BYTES
from rpcnet._net.quic.tickets import Ticket

from .engine import (
    ConnectionIdRetired,
    Engine,
    HandshakeCompleted,
    StopSendingReceived,
    StreamDataReceived,
    StreamReset,
    with_ticket,
)
from .engine import SessionTicket as EngineTicket

_FIRST_CID_BYTES = range(8, 21)  # RFC 9000, 7.2 and 17.2
_MAX_CID_BYTES = 20


class AioquicEndpoint(QuicEndpoint):
    """All QUIC connections of one port, driven by aioquic."""

    engine = "aioquic"

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._tokens = RetryTokens()

    def _connect(
        self, link: QuicLink, configuration: Any, address: Address, ticket: Ticket | None, *, early: bool, now: float
    ) -> Engine:
        if ticket is not None:
            configuration = with_ticket(configuration, cast(EngineTicket, ticket.session), early=early)
        engine = Engine(
            configuration, self._route_to(link), keep_ticket=self._identity.keeper(link), resets=self._resets
        )
        engine.connect(address, now)
        return engine

    def receive(self, data: bytes, source: Address, now: float) -> None:
        # Packets of an established connection have a short header, and those of a handshake have a long header.
        form = data[0] & HEADER_FORM if data else 0
        if form == SHORT_HEADER:
            link = self._routes.get(data[1 : 1 + CID_BYTES])
            if link is None:
                self._receive_unknown(data, source, now)
                return
        elif form == LONG_HEADER and len(data) > ID_OFFSET:
            link = self._routes.get(id_in_long_header(data))
            if link is None:
                self._admit(data, source, now)
                return
        else:
            self._count.garbage += 1
            return
        self._feed(link, data, source, now)

    def _receive_unknown(self, data: bytes, source: Address, now: float) -> None:
        """Handle a datagram with a short header and an unknown id, which may be a stateless reset."""
        # A reset ends with a token. The token of each dialled link is in the routes, as if it were a connection id.
        token = data[1:][-TOKEN_BYTES:]
        link = self._routes.get(token)
        if link is not None and link.closed is None and link.address == source:
            engine = cast(Engine, link.engine)
            if engine.reset_token == token:
                engine.end_by_reset()
                self._touch(link)
                return
        self._answer_unknown(data[1 : 1 + CID_BYTES], self._resets.answer(data), source, now)

    def awaits(self, data: bytes) -> bool:
        """Return whether a datagram belongs to a handshake in progress that has not used up its share of bytes.

        The rate limiter for datagrams from unknown sources asks this, in order to recognize such handshakes.
        """
        is_long = data[0] & LONG_BIT and len(data) > ID_OFFSET
        link = self._routes.get(id_in_long_header(data) if is_long else data[1 : 1 + CID_BYTES])
        # With `verified`, the handshake is over.
        if link is None or link.verified is not None or link.closed is not None:
            return False
        return link.claim is None or self._admission.has_room(link.claim, data)  # Only accepted links have a claim.

    def _feed(self, link: QuicLink, data: bytes, source: Address, now: float) -> None:
        """Pass a datagram to the connection of its link, unless the link has ended or its handshake is too long."""
        if link.closed is not None:
            self._count.datagrams += 1
            self._repeat_close(link)  # The peer still sends, so it may have missed the close.
            return
        # Until its peer is verified, an accepted link may only receive a limited number of bytes.
        if link.verified is None and link.claim is not None and not self._admission.take(link.claim, data):
            self._count.refused += 1
            return
        self._count.datagrams += 1
        try:
            cast(Engine, link.engine).receive_datagram(data, source, now)
        except Exception:  # noqa: BLE001 - errors that a peer provokes in the engine affect only its own link
            self._break(link)  # Logs the exception, and ends the link.
        link.acked = True  # The datagram may have acknowledged data, so the buffered bytes must be recounted.
        self._touch(link)

    def _admit(self, data: bytes, source: Address, now: float) -> None:
        """Process the first packet of a connection that another node opens."""
        cid = id_in_long_header(data)
        version = int.from_bytes(data[1:5], "big")
        # A first packet is padded to 1200 bytes. The version 0 marks a version negotiation, which only a server sends.
        if len(data) < SAFE_DATAGRAM_BYTES or version == 0 or len(cid) not in _FIRST_CID_BYTES:
            self._count.garbage += 1
        elif version != VERSION:
            self._answer_version(data, cid, source)
        elif data[0] & PACKET_TYPE:  # not an Initial packet
            self._count.unknown_connection += 1
        elif self._is_closed:
            self._count.refused += 1
        else:
            self._judge(cid, data, source, now)

    def _judge(self, cid: bytes, data: bytes, source: Address, now: float) -> None:
        """Admit the first packet of a connection, ask the client to prove its address with a token, or refuse it."""
        original = self._tokens.original_destination(data, source, now)
        is_proved = original is not None
        verdict = self._admission.judge(source, now, is_proved=is_proved)
        if verdict is Verdict.ADMIT:
            if packet_number(data) is not None:  # The packet can be decrypted.
                self._begin(cid, data, source, now, original)
            else:
                self._count.garbage += 1
        elif verdict is Verdict.RETRY:
            answer = self._tokens.retry(data, source, now)
            if answer is None:
                self._count.garbage += 1
            else:
                self._count.retried += 1
                self._port.send([(answer, source)])
        else:  # REFUSE, or DELAY: the rate limit is reached, and the client usually gets in when it repeats the packet.
            self._count.refused += 1
            self._refuse_connection(data, source, now, is_delayed=verdict is Verdict.DELAY)

    def _begin(self, cid: bytes, data: bytes, source: Address, now: float, original: bytes | None) -> None:
        """Create the connection for a first packet that was admitted.

        ``cid`` is the destination id of the packet. If the client has returned a token, ``cid`` is the id that this
        side sent with the token, and ``original`` is the id that the client had chosen before.
        """
        max_bytes = self._port.max_datagram_bytes(source[0])
        configuration = self._identity.configuration(is_client=False, max_datagram_bytes=max_bytes)
        link = self._add_accepted(
            lambda link: Engine(
                configuration,
                self._route_to(link),
                original_destination=original or cid,
                retry_source=None if original is None else cid,
                find_ticket=lambda name: cast("EngineTicket | None", self._identity.find(link, name)),
                keep_ticket=self._identity.keeper(link),
                takes_early=self._config.early_data,
                resets=self._resets,
            ),
            source,
            now,
            is_proved=original is not None,
        )
        self._route_to(link)(cid)  # The client keeps using this id until it has received this side's answer.
        self._feed(link, data, source, now)

    def _answer_version(self, data: bytes, cid: bytes, source: Address) -> None:
        """Tell a client with another version of QUIC which version this side speaks."""
        # The destination id is followed by the length of the source id, and then the source id.
        end = ID_OFFSET + len(cid) + 1
        size = data[end - 1]
        if size > _MAX_CID_BYTES:
            self._count.garbage += 1
            return
        self._count.unknown_version += 1
        self._port.send([(version_negotiation(cid, data[end : end + size]), source)])

    def _settle(self, link: QuicLink, now: float) -> None:
        """Deliver a link's events to its handler. Then end the link, or schedule its next flush or its timer."""
        engine = cast(Engine, link.engine)
        self._deliver_events(link, engine)
        if engine.ended is not None:
            self._finish(link, engine.ended)
            return
        # If the peer has acknowledged data or allows more streams, tell the handler. `buffered_at_most` is an upper
        # bound of the unacknowledged bytes. `count` replaces it with the exact number, and sets `has_shrunk`.
        if link.acked and link.buffered_at_most:
            link.count(engine.unacknowledged_bytes)
        if link.has_shrunk or engine.allows_streams:
            link.report_progress()
        # A *dirty* link is already due for the next flush, which also sets its timer.
        if link.closed is not None or link.dirty:
            return
        if link.closing is not None or engine.has_output or engine.owes_acknowledgement(now):
            self._flush_soon(link, now)
        elif link.wake_at > now + SOON:
            # Only an acknowledgement may be due: it goes out with the next data, or when the timer fires. `_arm` sets
            # that timer. If the timer is about to fire anyway (`wake_at`), asking the engine is not worth its cost.
            self._arm(link, now)

    def _deliver_events(self, link: QuicLink, engine: Engine) -> None:
        """Handle aioquic's queued events. An accepted link has no handler until its peer is verified."""
        next_event = engine.next_event
        while (event := next_event()) is not None:
            # The most frequent case comes first, and skips `_deliver_event`.
            if isinstance(event, StreamDataReceived) and link.handler is not None and link.carries_data:
                link.handler.link_data(link, event.stream_id, event.data, event.end_stream)
            elif isinstance(event, HandshakeCompleted):
                if link.closing is None:  # it may have been cancelled just before
                    self._authenticate(link)
                if engine.reset_token:  # Only a client has a token by now; see `_receive_unknown`.
                    self._route_to(link)(engine.reset_token)
            elif isinstance(event, ConnectionIdRetired):
                self._unroute(link, event.connection_id)
            elif link.handler is not None and link.carries_data:
                self._deliver_event(link, link.handler, event)
            elif link.handler is None and engine.takes_early and link.closing is None:
                self._begin_early(link, event)  # The event is early data, which arrives before the link has a handler.

    def _deliver_event(self, link: QuicLink, handler: LinkHandler, event: object) -> None:
        if isinstance(event, StreamDataReceived):
            handler.link_data(link, event.stream_id, event.data, event.end_stream)
        elif isinstance(event, StreamReset):
            handler.link_reset(link, event.stream_id, event.error_code)
        elif isinstance(event, StopSendingReceived):
            handler.link_stopped(link, event.stream_id, event.error_code)
