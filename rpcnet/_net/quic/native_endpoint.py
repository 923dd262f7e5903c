"""The QUIC endpoint on the native engine: the Rust module ``_native``, with quinn-proto and rustls (``engine/``).

``endpoint.py`` has what this endpoint shares with the one on aioquic. It is driven in *cycles*: read datagrams, pass
their events on (*settle*), and flush. A *link* is the Python object for one connection, and its *handler* gets its
events. The engine knows each connection by a number.

These attributes of a link (``link.py``) appear throughout:

* ``engine`` is the link's :class:`NativeConnection`. ``verified`` is None until the peer has been verified.
* ``closing`` is a close that has not been sent yet, and ``closed`` is set once the link has ended.
* ``touched`` means that the link has input and waits to be settled, and ``dirty`` that it waits for a flush.
* ``acked`` means that the count of its unacknowledged bytes may be out of date. ``count`` updates it, and sets
  ``has_shrunk`` if the count has fallen.
* ``carries_data`` means that the link is open, and that its peer is verified or its early (0-RTT) data is accepted.
* ``wake_at`` is the time of its earliest timer.

The rules of this file:

* The engine finds the connection of each datagram, and splits and joins streams. Python decides about new connections,
  verifies the peer, and passes events on.
* On Linux, a real port *lends* its socket to the engine, which then reads and writes the socket itself. One call of the
  engine reads for a whole cycle, and one call sends all output of a connection. Python sees only the datagrams that
  belong to no open connection, or that come from a new address of a connection's peer.
* A connection that has ended is released in the engine immediately. Python then keeps its connection ids, in order to
  repeat its close packet to a peer that still sends.
* The engine only checks that a peer holds the key of its certificate; Python verifies the certificate. With a session
  ticket, the engine returns the certificates that the ticket stands for, and these are verified again. The tickets that
  a server has sent become valid only after it has verified their peer.
* A panic in the engine arrives as ``RuntimeError``. It ends only the connection or drops the datagram that caused it.
* The engine calls back into Python to sign a handshake. Other threads can run meanwhile, but the engine accepts no
  calls from them. So whatever a handler in a thread may ask for, such as a peer's address, is kept in Python.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

import msgspec
from cryptography.hazmat.primitives.serialization import Encoding

from rpcnet._net.addresses import Address, format_address
from rpcnet._net.ports import ProbingPort, SocketPort
from rpcnet._net.security.certificates import Credentials
from rpcnet._net.security.signatures import is_signed, sign
from rpcnet._util.bounded_dict import BoundedDict

from . import _native as native
from .admission import Verdict
from .close import CLOSE_IDLE
from .connection import (
    CID_BYTES,
    HEADER_FORM,
    ID_OFFSET,
    IDLE_MESSAGE,
    LONG_BIT,
    PACKET_TYPE,
    SHORT_HEADER,
    VERSION,
    Connection,
    Ended,
    id_in_long_header,
)
from .endpoint import SOON, QuicEndpoint
from .link import LinkHandler, QuicLink
from .tickets import Ticket

_INTERNAL_ERROR = 0x01
_ROUTE_SECONDS = 1.0  # How long `_max_probe_bytes` caches the result for a host.
_MAX_ROUTES = 1024
_MAX_DIRECT = 256
"""After this many datagrams of open connections, a cycle ends, so that their events are handled."""
_NO_CONNECTION = (1 << 64) - 1
"""A number that no connection of the engine has, for a link whose connection could not be created."""


class NativeSettings(msgspec.Struct, frozen=True):
    """The native engine's settings for new connections."""

    credentials: Credentials
    limits: dict[str, float]
    """The fields of the engine's ``Settings``."""


def configure_native(
    credentials: Credentials, *, is_client: bool, max_datagram_bytes: int, window_bytes: int, idle_timeout: float
) -> NativeSettings:
    """Return the native engine's settings for new connections; see :class:`~.link.Configure`."""
    del is_client  # the settings are the same on both sides
    limits = {"max_datagram_bytes": max_datagram_bytes, "window_bytes": window_bytes, "idle_timeout": idle_timeout}
    return NativeSettings(credentials, limits)


class NativeTicket(msgspec.Struct, frozen=True):
    """A ticket that the native engine has received.

    It is stored as the ``session`` of a :class:`Ticket`, and its own ``session`` is the engine's object. The other two
    fields only complete the interface of ``SessionTicket``, because the engine checks the expiry itself.
    """

    session: native.Ticket
    ticket: bytes = b""
    is_valid: bool = True


class NativeConnection(native.Connection):
    """One QUIC connection of the native engine; see :class:`~.connection.Connection`."""

    ended: Ended | None = None
    """How the connection has ended; None while it is open."""
    allows_streams: bool = False
    """Set when the peer allows further streams. The link clears it when it has told its handler."""
    address: Address
    """The peer's address; see :meth:`follow_peer`."""
    route: Callable[[bytes], None]
    """Registers a connection id with the endpoint; see :meth:`keep_routes`."""
    paced_until: None = None
    """Always None, so a flush never waits for the pacer: the engine sets its timer for what the pacer holds back."""

    def get_peer_address(self) -> Address:
        """Return the copy that Python keeps, which other threads may read too."""
        return self.address

    def follow_peer(self) -> None:
        """Copy the peer's address from the engine, after a datagram has come from a different address."""
        self.address = super().get_peer_address() or self.address

    def close(self, error_code: int, frame_type: int | None, reason_phrase: str) -> None:
        """Close the connection with the next datagrams."""
        self.ended = Ended(
            error_code, is_application=frame_type is None, message=reason_phrase, by_peer=False, is_silent=False
        )
        self.keep_routes()
        self.close_now(error_code, reason_phrase)

    def is_idle(self, now: float) -> bool:
        """Return whether the idle timeout has expired on a connection that neither side has closed."""
        return self.ended is None and self.idle_time_left(now) <= 0

    def end_idle(self, now: float) -> list[tuple[bytes, Address]]:
        """End an idle connection silently; return the datagrams for a peer that still sends."""
        # `close` prepares the datagrams, but records a deliberate close in `ended`. So replace that with a silent end.
        self.close(CLOSE_IDLE, None, IDLE_MESSAGE)
        self.ended = Ended(_INTERNAL_ERROR, is_application=False, message=IDLE_MESSAGE, by_peer=False, is_silent=True)
        return self.datagrams_to_send(now)

    def keep_routes(self) -> None:
        """Register this connection's ids with the endpoint, which answers on them once the connection has ended."""
        for connection_id in self.connection_ids:
            self.route(connection_id)


class NativeEndpoint(QuicEndpoint):
    """All QUIC connections of one port, driven by the native engine.

    Args:
        *args: as for :class:`QuicEndpoint`.
        seed: 32 bytes that connection ids and all other random choices of QUIC follow from.
        **options: as for :class:`QuicEndpoint`.
    """

    engine = "native"

    def __init__(self, *args: Any, seed: bytes, **options: Any) -> None:
        super().__init__(*args, **options)
        config = self._config
        self._native = native.Endpoint(
            seed,
            self._resets.key,
            self._clock(),
            self._identity.wall_clock(),
            config.max_resumable_peers,
            config.ticket_lifetime,
            is_signed,  # The engine calls this to check the signature of a peer's handshake.
        )
        self._credentials: Credentials | None = None  # The credentials that the engine has got last.
        self._generation = 0  # The identity's generation in which the engine's tickets are valid.
        self._by_number: dict[int, QuicLink] = {}
        self._probe_bytes: BoundedDict[str, tuple[int, float]] = BoundedDict(_MAX_ROUTES)
        """For each host, the result of ``_max_probe_bytes`` and the time until which that result is used."""
        self._probing = self._port if isinstance(self._port, ProbingPort) else None
        """The port, if it supports path MTU discovery."""
        self._lender: SocketPort | None = None
        """The port, if it has lent its socket to the engine."""
        can_use_socket = hasattr(self._native, "use_socket")  # only on Linux
        if can_use_socket and isinstance(self._port, SocketPort):
            self._port.lend_socket(self._native)
            self._lender = self._port
        self._left = 0
        """How many more datagrams the engine may read in this cycle; 0 once the socket is empty."""

    # --- new connections

    def _use(self, settings: NativeSettings, address: Address) -> dict[str, float]:
        """Bring the engine's credentials and tickets up to date; return its settings for a connection to an address."""
        credentials = settings.credentials
        if credentials is not self._credentials:
            self._credentials = credentials
            chain = [
                certificate.public_bytes(Encoding.DER) for certificate in (credentials.certificate, *credentials.chain)
            ]
            key = credentials.private_key
            # `sign` returns the number of the signature scheme, and the signature. The engine only wants the latter.
            self._native.set_credentials(chain, credentials.key_bytes(), lambda message: sign(key, message)[1])
        if self._generation != self._identity.generation:
            self._generation = self._identity.generation
            self._native.clear_sessions()
        uses_bbr = self._config.congestion_control == "bbr"
        return {**settings.limits, "uses_bbr": uses_bbr, "max_probe_bytes": self._max_probe_bytes(address[0])}

    def _max_probe_bytes(self, host: str) -> int:
        """Return the largest size that path MTU discovery may try for a host, or 0; cached for a second."""
        if self._probing is None:
            return 0
        now = self._clock()
        size, until = self._probe_bytes.get(host, (0, now))
        if now >= until:
            size = self._probing.max_probe_bytes(host)
            self._probe_bytes[host] = size, now + _ROUTE_SECONDS
        return size

    def _connect(
        self, link: QuicLink, configuration: Any, address: Address, ticket: Ticket | None, *, early: bool, now: float
    ) -> NativeConnection:
        """Begin a handshake as the client. With a ticket, the session is resumed; ``early`` allows 0-RTT data."""
        session = None if ticket is None else cast(NativeTicket, ticket.session).session
        wall_now = self._identity.wall_clock()
        try:
            settings = self._use(configuration, address)
            return self._attach(link, self._native.connect(address, settings, session, early, now, wall_now), address)
        except RuntimeError:  # a panic: the link ends with the next flush
            # The link normally stores the result of this method as its engine, but `_break` needs the engine now.
            link.engine = connection = self._attach(link, _NO_CONNECTION, address)
            self._break(link)
            return connection

    def _attach(self, link: QuicLink, number: int, address: Address) -> NativeConnection:
        """Return the Python object for the engine's connection with a number, and register its link."""
        connection = NativeConnection(self._native, number)
        connection.address = address
        connection.route = self._route_to(link)
        self._by_number[number] = link
        return connection

    # --- input

    # If the engine has the socket (`_lender` is set), the pump reads the datagrams of a cycle in these steps:
    #
    # 1. `read_open` sets the cycle's budget, `_left`, and calls `_read_socket` once.
    # 2. In `_read_socket`, the engine processes the datagrams of open connections, which count against `_left`. It
    #    leaves all other datagrams to Python, in the queue `held`. If the socket is empty, `_left` becomes 0.
    # 3. The pump takes the held datagrams from the function that `reader` returns, and passes those of QUIC to
    #    `receive`. When `held` is empty, that function repeats step 2, until `_left` is used up.
    #
    # Otherwise `read_open` does nothing, and the pump passes every datagram of QUIC to `receive`.

    def read_open(self, now: float) -> bool:
        """Let the engine read the lent socket once; return whether Python should go on with :meth:`reader`."""
        if self._lender is None:
            return True
        self._left = _MAX_DIRECT
        self._read_socket(self._lender, now)
        return self._left > 0 or bool(self.held)

    def reader(self, now: float) -> Callable[[], tuple[bytes, Address] | None]:
        return super().reader(now) if self._lender is None else partial(self._next_datagram, self._lender, now)

    def _next_datagram(self, port: SocketPort, now: float) -> tuple[bytes, Address] | None:
        """Return the next datagram that the engine leaves to Python; None when the cycle is over.

        Each ``_read_socket`` adds such datagrams to ``held``, or lowers ``_left``, which ends the loop.
        """
        while not self.held:
            if self._left <= 0:
                return None
            self._read_socket(port, now)
        return self.held.popleft()

    def _read_socket(self, port: SocketPort, now: float) -> None:
        """Read the port once, and process the datagrams of open connections."""
        batch = port.read_lent(self._native.read_socket, now)
        if batch is None:
            self._left = 0
            return
        taken = batch.taken  # The number of datagrams of open connections, which the engine has processed itself.
        self._left = self._left - taken if batch.may_have_more else 0
        for number in batch.connections:
            link = self._by_number[number]
            link.acked = True  # The datagram may have acknowledged data.
            if not link.touched:  # This repeats `_touch`, to save a function call.
                link.touched = True
                self._touched.append(link)
        self.read_directly += taken
        refused = batch.refused
        if refused:
            # The statistics report `_count.datagrams + read_directly` as the datagrams of links. Refused datagrams are
            # a part of `taken`, but must not appear in that sum, so subtract them from its other term.
            self._count.datagrams -= refused
            self._count.refused += refused
        for datagram in batch.others:
            self.held.append((datagram.data, port.source_of(datagram.address, datagram.ancillary)))

    def receive(self, data: bytes, source: Address, now: float) -> None:
        try:
            self._receive(data, source, now)
        except RuntimeError:  # a panic outside of any connection: the datagram is lost
            self._count.engine_errors += 1
            self._warn("the QUIC engine failed on a datagram from %s", format_address(source), with_traceback=True)

    def _receive(self, data: bytes, source: Address, now: float) -> None:
        """Pass a datagram to the engine, and act on the outcome, whose type says what the datagram was."""
        outcome = self._native.receive(data, source, now)
        if isinstance(outcome, int):  # The number of the connection that has taken the datagram.
            link = self._by_number[outcome]
            self._count.datagrams += 1
            link.acked = True
            self._touch(link)
            connection: Any = link.engine  # without a cast, which would be a call for every datagram
            if source != connection.address:
                connection.follow_peer()
        elif isinstance(outcome, native.OverAllowance):  # A handshake has received more than its share of bytes.
            self._count.refused += 1
        elif isinstance(outcome, native.Incoming):  # The first packet of a new connection.
            self._judge(outcome, data, source, now)
        else:  # No open connection has taken the datagram. The outcome is an answer that could be sent, or None.
            self._receive_unknown(data, source, now, answer=outcome)

    def _receive_unknown(self, data: bytes, source: Address, now: float, *, answer: bytes | None) -> None:
        """Handle a datagram that belongs to no open connection, and the answer that the engine suggests."""
        is_long = len(data) > ID_OFFSET and data[0] & LONG_BIT
        connection_id = id_in_long_header(data) if is_long else data[1 : 1 + CID_BYTES]
        has_our_version = int.from_bytes(data[1:5], "big") == VERSION  # Only meaningful for a long header.
        closed_link = self._routes.get(connection_id)  # With this engine, only ended connections have routes.
        if closed_link is not None:
            self._count.datagrams += 1
            self._repeat_close(closed_link)
        elif not is_long and data and data[0] & HEADER_FORM == SHORT_HEADER:
            # A damaged datagram of an open connection gets here too. Only the engine knows whether a connection has
            # this id, so a reset is sent only if the engine suggests one.
            self._answer_unknown(connection_id, answer, source, now)
        elif answer is not None and is_long and not has_our_version:  # The answer is a version negotiation.
            self._count.unknown_version += 1
            self._port.send([(answer, source)])
        elif is_long and data[0] & PACKET_TYPE and has_our_version:  # Not an Initial, so it cannot begin a handshake.
            self._count.unknown_connection += 1
        else:
            self._count.garbage += 1

    def awaits(self, data: bytes) -> bool:
        """Return whether a datagram belongs to a connection whose handshake is still in progress."""
        is_long = data[0] & LONG_BIT and len(data) > ID_OFFSET
        number = self._native.find(id_in_long_header(data) if is_long else data[1 : 1 + CID_BYTES], data)
        return number is not None and self._by_number[number].verified is None

    def _judge(self, incoming: native.Incoming, data: bytes, source: Address, now: float) -> None:
        """Handle the first packet of a connection: admit it, ask the client to prove its address, or refuse it."""
        verdict = Verdict.REFUSE
        if not self._is_closed:
            verdict = self._admission.judge(source, now, is_proved=incoming.is_proved)
        if verdict is Verdict.ADMIT:
            self._begin(incoming, data, source, now)
        elif verdict is Verdict.RETRY:
            answer = self._native.retry(incoming)
            if answer is None:
                self._count.garbage += 1
            else:
                self._count.retried += 1
                self._port.send([(answer, source)])
        else:
            self._native.ignore(incoming)
            self._count.refused += 1
            if not self._is_closed:
                self._refuse_connection(data, source, now, is_delayed=verdict is Verdict.DELAY)

    def _begin(self, incoming: native.Incoming, data: bytes, source: Address, now: float) -> None:
        """Begin the handshake of a connection that was admitted."""
        max_bytes = self._port.max_datagram_bytes(source[0])
        settings = self._identity.configuration(is_client=False, max_datagram_bytes=max_bytes)
        accepted = self._native.accept(
            incoming,
            self._use(settings, source),
            self._config.max_unauthenticated_bytes // self._config.max_unauthenticated,  # Its allowance of bytes.
            self._config.resumption,
            self._config.early_data,
            self._identity.wall_clock(),
        )
        if accepted is None:
            # The packet begins no connection. It may be a late Initial of an ended one. The engine reads the header of
            # such a packet with the wrong keys, so one in four happens to look like the first packet of a client.
            self._receive_unknown(data, source, now, answer=None)
            return
        if not isinstance(accepted, int):  # The engine has rejected the packet with an answer.
            self._count.garbage += 1
            self._port.send([(accepted, source)])
            return
        attach = partial(self._attach, number=accepted, address=source)
        link = self._add_accepted(attach, source, now, is_proved=incoming.is_proved)
        self._count.datagrams += 1
        self._touch(link)

    # --- events

    def _settle(self, link: QuicLink, now: float) -> None:
        """Deliver a link's events to its handler. Then end the link, or schedule its next flush or its timer.

        A link ends in three steps, which may all happen in one call:

        1. The engine reports the end in ``poll.closed``. ``NativeConnection.close`` and a panic skip this step.
        2. ``connection.ended`` records how the connection has ended.
        3. ``_finish`` removes the link, tells its handler, and sets ``link.closed``.
        """
        connection: Any = link.engine  # without a cast, which would be a call for every cycle
        was_verified = link.verified is not None  # The events below may complete the handshake.

        # Take the events from the engine, and deliver them.
        try:
            poll: native.Poll = connection.poll()
        except RuntimeError:  # A panic. `_break` sets `connection.ended`, so the link ends below.
            self._break(link)
            link.count(0)
            has_output = False
            timer = None
        else:
            link.count(poll.unacknowledged_bytes)
            has_output = poll.has_output
            timer = poll.timer
            end = poll.closed
            if end is not None:  # First, so that the handlers of the last events can see that the link has ended.
                connection.ended = Ended(end.code, end.is_application, end.message, end.by_peer, end.is_silent)
            for event in poll.events:
                handler = link.handler
                if type(event) is native.StreamData and was_verified and link.closing is None and handler is not None:
                    handler.link_data(link, event.stream_id, event.data, event.is_end)  # The fast path of `_handle`.
                else:
                    self._handle(link, connection, event)
            if end is not None:
                self._on_closed(link, connection)

        # End the link, or else report its progress and schedule what it does next.
        if connection.ended is not None:
            self._finish(link, connection.ended)
            return
        if link.has_shrunk or connection.allows_streams:
            link.report_progress()
        if link.closed is not None or link.dirty:  # The link has ended meanwhile, or its flush is already scheduled.
            return
        # `has_output` dates from before the events. Completing a handshake may add output, so if the link was not
        # verified before the events, ask the engine again.
        if link.closing is not None or has_output or (not was_verified and connection.has_output):
            self._flush_soon(link, now)
        elif timer is not None and timer < link.wake_at and link.wake_at > now + SOON:
            # Nothing needs a flush now: at most an acknowledgement is pending, which goes out with the next data or on
            # the engine's `timer`. That timer is earlier than the link's, which is not about to fire, so move it up.
            self._wake_by(link, timer, now)

    def _handle(self, link: QuicLink, connection: NativeConnection, event: native.Event) -> None:
        """Handle any event of the engine."""
        if isinstance(event, native.Connected):
            connection.lift_allowance()  # The limit on the bytes of a handshake no longer applies.
            if link.closing is None:  # it may have been cancelled just before
                self._authenticate(link)
            if link.verified is not None:
                connection.confirm_tickets(link.verified.expires_at)
        elif isinstance(event, native.StreamsAvailable):
            connection.allows_streams = True
        elif isinstance(event, native.Ticket):
            keep = self._identity.keeper(link)  # The function that stores a ticket; None if tickets are off.
            if keep is not None:
                keep(NativeTicket(event))
        elif link.handler is not None and link.carries_data:
            self._deliver_event(link, link.handler, event)
        elif link.handler is None and link.closing is None:  # The peer sends before the handshake is complete.
            self._begin_early(link, event)

    def _on_closed(self, link: QuicLink, connection: NativeConnection) -> None:
        """Keep the ids of a connection whose end the engine has reported, and send its close packets if it has any.

        It has close packets only if the engine itself has closed it, and not silently.
        """
        connection.keep_routes()
        if connection.ended is not None and not connection.ended.by_peer and not connection.ended.is_silent:
            link.close_packets = connection.datagrams_to_send(self._clock())
            self._port.send(link.close_packets)

    def _deliver_event(self, link: QuicLink, handler: LinkHandler, event: object) -> None:
        if isinstance(event, native.StreamData):
            handler.link_data(link, event.stream_id, event.data, event.is_end)
        elif isinstance(event, native.StreamReset):
            handler.link_reset(link, event.stream_id, event.code)
        elif isinstance(event, native.StreamStopped):
            handler.link_stopped(link, event.stream_id, event.code)

    # --- output

    def send_at_once(self, link: QuicLink, stream_id: int, data: bytes, now: float) -> bool:
        """Write to a stream and send, in one call of the engine; return False if the caller must queue the data.

        This fast path needs the lent socket, and a link that is verified, open, and not waiting for a flush.
        """
        connection: Any = link.engine  # as above
        is_ready = link.verified is not None and link.closing is None and link.closed is None and not link.dirty
        if self._lender is None or not is_ready or connection.ended is not None:
            return False
        try:
            written: native.Written = connection.write_now(stream_id, data, now)
        except RuntimeError:  # A panic. The next flush ends the link, so the caller need not queue the data.
            self._mark_dirty(link)
            return True
        if written.is_accepted:  # Otherwise the stream was reset, stopped or finished, and the data is dropped.
            link.count_written(len(data))
        timer = written.timer
        if timer is not None and timer < link.wake_at and link.wake_at > now + SOON:  # as in `_settle`
            self._wake_by(link, timer, now)
        return True

    def _send_paced(self, engine: Connection, now: float) -> int:
        """Send a connection's output in the fastest way that the port supports; return the number of datagrams."""
        connection = cast(NativeConnection, engine)
        if self._lender is not None:
            return connection.send_now(now)
        port = self._probing
        if port is None:
            return super()._send_paced(engine, now)
        sent = 0
        # Each burst uses the time of the cycle, with which the pacer allows full bursts. With the current time, it
        # would allow single datagrams as time passes.
        while (burst := connection.next_burst(now)) is not None:
            data = burst.data
            size = burst.segment_bytes
            address = burst.destination
            if burst.is_probe:
                sent += port.send_probe(data, address)
            else:  # A burst is several datagrams of one size in one buffer. The last datagram may be shorter.
                sent += port.send([(data[at : at + size], address) for at in range(0, len(data), size)])
        return sent

    # --- the end

    def _finish(self, link: QuicLink, ended: Ended) -> None:
        connection = cast(NativeConnection, link.engine)
        self._by_number.pop(connection.number, None)
        try:
            super()._finish(link, ended)
        finally:
            connection.release()
