"""One QUIC connection on aioquic, with the interface that the rest of rpcnet needs (``../connection.py``).

:class:`Engine` is the last of a chain of subclasses, which use many private attributes of aioquic::

    QuicConnection         aioquic
    ReceivingConnection    adds a fast path for receiving (``fast_receive.py``)
    FastConnection         adds a fast path for sending (``fast.py``)
    Engine                 adds client certificates, tickets, stateless resets and rpcnet's interface

A *ticket* is a TLS session ticket from an earlier connection. *Early data* (0-RTT) is sent with a ticket, before the
handshake is complete. A *Retry* packet asks a client to repeat its first packet with a token, which proves the client's
address. With a *stateless reset*, a restarted process ends a connection that its predecessor has left behind (RFC 9000,
10.3). The *link* is the object of rpcnet that owns an engine. ``self._table`` holds the streams (``fast_streams.py``).

The rules of this file:

* aioquic, including its private names, is used only here, in the files of the fast paths (``fast*.py``) and in
  ``first_packets.py``. Their tests fail if one of the private names changes its meaning.
* aioquic verifies no certificates here. A private switch makes it request a client's certificate, and it checks that
  each peer holds the key of its certificate (RFC 8446, 4.4.3), but not who has issued it. So nothing that a connection
  receives may be used before rpcnet has verified :attr:`Engine.peer_chain`.
* An unverified peer can make a connection buffer only 32 KiB of handshake data, instead of aioquic's 512 KiB.
* With a ticket, the peer presents no certificate: knowing the ticket's secret proves its identity. If a server does not
  know a ticket, it asks for the certificate as usual.
* If the server rejects early data, the data is dropped with its streams, as if nothing had been sent (RFC 9001, 4.6.2).
  The data is not sent again here, because it may have been meant for the previous server process.

rpcnet departs from aioquic's behaviour in the following points too. This list is a reference for upgrades of aioquic,
and is not needed to read the code below:

* **Receive windows.** aioquic lets them grow 16-fold. rpcnet keeps their initial size, because 8 MiB per round trip is
  more than Python can process; see ``FastConnection._open_windows``.
* **Handshakes.** aioquic ends an accepted handshake after 10 seconds. rpcnet uses ``connect_timeout``.
* **Stopped streams.** aioquic drops the data that arrives after this side has stopped a stream. rpcnet delivers it; see
  ``StreamReceiver.stop_error_code``. There is no ``StopSendingReceived`` event if the stream's end was written before.
  rpcnet does not need the event then: a call is over for its server once the answer is written.
* **Tickets.** An aioquic server that asks for certificates uses no tickets. rpcnet's server asks for a certificate only
  after TLS has found no acceptable ticket, and ``../tickets.py`` remembers the certificates behind each ticket.
* **Gaps.** aioquic ends a connection if a stream has more than 64 gaps between small frames. rpcnet allows 1,024; see
  ``fast_streams.py``.
* **Path MTU discovery** stays off: rpcnet sets the size of datagrams (``datagram_size.py``).
* **Key exchange** could be X25519MLKEM768. rpcnet keeps X25519, which every released version supports.
"""

# ruff: noqa: SLF001 - this file knows the private names of aioquic

from __future__ import annotations

import dataclasses
import logging
import ssl
from collections.abc import Callable

from aioquic import tls
from aioquic.buffer import Buffer
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import (
    NetworkAddress,
    QuicConnectionError,
    QuicConnectionId,
    QuicConnectionState,
    QuicReceiveContext,
)
from aioquic.quic.events import (
    ConnectionIdRetired,
    HandshakeCompleted,
    StopSendingReceived,
    StreamDataReceived,
    StreamReset,
)
from aioquic.quic.packet import (
    QuicErrorCode,
)
from aioquic.quic.recovery import QuicPacketSpace
from aioquic.tls import SessionTicket
from cryptography.hazmat.primitives.serialization import Encoding

from rpcnet._net.quic.close import CLOSE_IDLE
from rpcnet._net.quic.connection import CID_BYTES, IDLE_MESSAGE, VERSION, Ended
from rpcnet._net.quic.resets import StatelessResets
from rpcnet._net.security.certificates import Credentials

from .fast import FastConnection

__all__ = [
    "ALPN",
    "Configuration",
    "ConnectionIdRetired",
    "Engine",
    "HandshakeCompleted",
    "SessionTicket",
    "StopSendingReceived",
    "StreamDataReceived",
    "StreamReset",
    "configure",
    "with_ticket",
]

ALPN = "rpcnet/1"

Configuration = QuicConfiguration
"""aioquic's settings, from :func:`configure`."""

_MAX_HANDSHAKE_BYTES = 32 << 10
_RESET_MESSAGE = "the peer has lost this connection, probably in a restart"
_CIPHERS = [
    tls.CipherSuite.TLS_AES_128_GCM_SHA256,  # half the cost of AES-256 where the CPU has AES
    tls.CipherSuite.TLS_AES_256_GCM_SHA384,
    tls.CipherSuite.TLS_CHACHA20_POLY1305_SHA256,
]

_engine_log = logging.getLogger("quic")
if _engine_log.level == logging.NOTSET:
    _engine_log.setLevel(logging.ERROR)  # more verbose levels log a line for every packet


class Engine(FastConnection):
    """One QUIC connection. It does no I/O: its endpoint passes datagrams and the time in, and takes datagrams out.

    Args:
        configuration: from :func:`configure`.
        route: called with every connection id that datagrams to this connection may carry.
        original_destination: on a server, the connection id that the client chose for its first packet.
        retry_source: on a server that has sent a Retry packet, the connection id in that packet; otherwise None.
        find_ticket: on a server, returns the server's copy of a ticket that the client presents, if it exists.
        keep_ticket: called with each ticket that a client receives or a server sends; None to use no tickets.
        takes_early: on a server, whether the sent tickets allow early data.
        resets: makes connection ids for which a later process can send a stateless reset; None for random ids.
    """

    def __init__(
        self,
        configuration: QuicConfiguration,
        route: Callable[[bytes], None],
        *,
        original_destination: bytes | None = None,
        retry_source: bytes | None = None,
        find_ticket: Callable[[bytes], SessionTicket | None] | None = None,
        keep_ticket: Callable[[SessionTicket], None] | None = None,
        takes_early: bool = False,
        resets: StatelessResets | None = None,
    ) -> None:
        super().__init__(
            configuration=configuration,
            original_destination_connection_id=original_destination,
            retry_source_connection_id=retry_source,
            session_ticket_fetcher=find_ticket,
            session_ticket_handler=keep_ticket,
        )
        self._takes_early = takes_early
        """Whether the tickets of this server allow early data. The property ``takes_early`` is about this handshake."""
        self.ended: Ended | None = None
        """How the connection ended. Set once, when nothing more can be sent or received."""
        self.allows_streams: bool = False
        """Set whenever the peer allows more streams; the link clears it when it has reported that."""
        self.lost_early: bool = False
        """Set when the peer has rejected early data."""
        self._route = route
        self._resets = resets
        # aioquic has made a random first connection id, which is replaced before it is ever sent.
        self._renew_ids(self._host_cids)
        self.host_cid = self._local_initial_source_connection_id = self._host_cids[0].cid
        route(self.host_cid)

    # --- for the rest of rpcnet

    @property
    def peer_chain(self) -> list[bytes]:
        """The peer's certificate and the rest of its chain, as DER. Only the possession of its key is verified."""
        return [certificate.public_bytes(Encoding.DER) for certificate in self.tls.peer_certificates]

    @property
    def is_resumed(self) -> bool:
        """Whether a ticket replaced the certificates."""
        return self.tls.session_resumed

    @property
    def can_send_early(self) -> bool:
        """Whether a client may send early data."""
        return self._cryptos[tls.Epoch.ZERO_RTT].send.is_valid()

    @property
    def takes_early(self) -> bool:
        """Whether a server accepts the client's early data."""
        # During the first flight, a server has not processed the client's first packet yet, and has not set up `tls`.
        return self._state is not QuicConnectionState.FIRSTFLIGHT and self.tls.early_data_accepted

    @property
    def connection_ids(self) -> list[bytes]:
        """Every connection id that datagrams to this connection may carry now, except the client's first."""
        return [issued.cid for issued in self._host_cids]

    @property
    def reset_token(self) -> bytes:
        """The token with which a restarted peer can end this connection (a stateless reset); empty if there is none."""
        return self._peer_cid.stateless_reset_token or b""

    def end_by_reset(self) -> None:
        """End the connection, because the peer has sent :attr:`reset_token`."""
        if self.ended is None:
            code = QuicErrorCode.INTERNAL_ERROR
            self.ended = Ended(code, is_application=False, message=_RESET_MESSAGE, by_peer=True, is_silent=True)

    @property
    def paced_until(self) -> float | None:
        """The time of the pacer's next packet; None if it delays nothing."""
        return self._pacing_at

    @property
    def smoothed_rtt(self) -> float:
        """Round-trip time in seconds; 0.0 before the first measurement."""
        return self._loss._rtt_smoothed if self._loss._rtt_initialized else 0.0

    @property
    def congestion_window(self) -> int:
        """Bytes that may be in flight."""
        return self._loss.congestion_window

    @property
    def bytes_in_flight(self) -> int:
        return self._loss.bytes_in_flight

    @property
    def unacknowledged_bytes(self) -> int:
        """Stream bytes that are not acknowledged, whether sent or not."""
        return self._table.unacknowledged

    @property
    def open_streams(self) -> int:
        """Streams, of both sides, that have not ended in both directions."""
        return len(self._streams)

    def open_stream(self, *, unidirectional: bool) -> int | None:
        """Open a stream and return its id; None if the peer allows no more at the moment."""
        stream_id = self.get_next_available_stream_id(is_unidirectional=unidirectional)
        limit = self._remote_max_streams_uni if unidirectional else self._remote_max_streams_bidi
        if stream_id // 4 >= limit:  # The two lowest bits of an id are its type, and the rest counts the streams.
            return None
        self.send_stream_data(stream_id, b"")  # This creates the stream.
        return stream_id

    def allow_more_streams(self, count: int) -> None:
        """Allow the peer that many more open streams per direction, in addition to the initial 128.

        When streams end, aioquic allows others in their place (RFC 9000, 4.6).
        """
        for limit in (self._local_max_streams_bidi, self._local_max_streams_uni):
            limit.value += count

    def write(self, stream_id: int, data: bytes, *, end: bool) -> bool:
        """Write to a stream; return False and do nothing if it was reset, stopped or finished."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.sender._reset_error_code is not None or stream.sender._buffer_fin is not None:
            # The stream is gone, was reset, or has had its end written.
            return False
        stream.sender.write(data, end)
        return True

    def abandon(self, stream_id: int, code: int) -> None:
        """Reset the sending half of a stream, if it is open, and free its buffer."""
        stream = self._streams.get(stream_id)
        if stream is not None and self._stream_can_send(stream_id):
            stream.sender.reset(error_code=code)

    def refuse(self, stream_id: int, code: int) -> None:
        """Ask the peer to stop sending on a stream, if it still may send."""
        stream = self._streams.get(stream_id)
        if stream is not None and not stream.receiver.is_finished and self._stream_can_receive(stream_id):
            stream.receiver.stop(code)

    @property
    def has_output(self) -> bool:
        """Whether a flush could send more than an acknowledgement."""
        return self._table.has_data or self.has_other_output  # Stream data, or any other frames that are waiting.

    # --- changes to aioquic's behaviour

    def _initialize(self, peer_cid: bytes) -> None:
        """Set up TLS for a handshake, with rpcnet's changes to aioquic's defaults."""
        # A client comes here a second time after a Retry packet. The server has discarded the packets of the first
        # attempt, so they are declared lost.
        for space in self._spaces.values():
            self._lose(space)
        super()._initialize(peer_cid)
        self._handshake_deadline = None  # rpcnet's `connect_timeout` applies instead of aioquic's own limit.
        self.tls._supported_groups = [tls.Group.X25519]  # otherwise, every dial generates four key pairs
        if not self._takes_early:
            self.tls._max_early_data = None

    def _lose(self, space: QuicPacketSpace) -> None:
        """Treat all packets in flight in a packet number space as lost, without shrinking the congestion window."""
        sent = tuple(space.sent_packets)
        self._loss._on_packets_lost(congestion_event=False, now=0.0, packets=sent, space=space)

    def _update_traffic_key(
        self, direction: tls.Direction, epoch: tls.Epoch, cipher_suite: tls.CipherSuite, secret: bytes
    ) -> None:
        """Install a new key, and react to two decisions of TLS: about early data, and about the ticket.

        This method serves as a hook for both decisions, because TLS installs a certain key directly after each.
        """
        if self._is_client and direction is tls.Direction.ENCRYPT and epoch is tls.Epoch.ONE_RTT:
            # Now the client knows whether the server has accepted its early data.
            # A HelloRetryRequest has dropped the keys for early data by now, but not the streams.
            has_tried_early = self.can_send_early or bool(self._streams)
            self.lost_early = has_tried_early and not self.tls.early_data_accepted
            if self.lost_early:
                self._forget_streams()
        elif not self._is_client and direction is tls.Direction.ENCRYPT and epoch is tls.Epoch.HANDSHAKE:
            # Now the server has accepted or rejected the ticket. It asks for a certificate only without a ticket.
            # The switch must be off until here, or TLS would neither accept a ticket nor issue one.
            self.tls._request_client_certificate = not self.tls.session_resumed
        super()._update_traffic_key(direction, epoch, cipher_suite, secret)

    def _forget_streams(self) -> None:
        """Return to the state before any stream was opened, because the server has rejected the early data."""
        self._lose(self._spaces[tls.Epoch.ONE_RTT])  # Early data shares its packet number space with 1-RTT data.
        self._renew_streams()
        self._streams_blocked_bidi.clear()
        self._streams_blocked_uni.clear()
        self._streams_blocked_pending = False
        self._local_next_stream_id_bidi = 0  # The first ids of a client's streams (RFC 9000, 2.1).
        self._local_next_stream_id_uni = 2
        self._remote_max_data_used = 0

    def _unblock_streams(self, is_unidirectional: bool) -> None:  # noqa: FBT001 - aioquic's signature
        """Note that the peer allows more streams."""
        super()._unblock_streams(is_unidirectional)
        self.allows_streams = True

    def _replenish_connection_ids(self) -> None:
        """Let aioquic issue more connection ids, replace them with rpcnet's kind, and register them for routing."""
        before = len(self._host_cids)
        super()._replenish_connection_ids()
        self._renew_ids(self._host_cids[before:])
        for connection_id in self.connection_ids:
            self._route(connection_id)

    def _renew_ids(self, unsent: list[QuicConnectionId]) -> None:
        """Replace aioquic's random ids and tokens with ids for which a later process can send a stateless reset."""
        if self._resets is not None:
            for issued in unsent:
                issued.cid = self._resets.new_id()
                if issued.stateless_reset_token is not None:  # the first id of a client has none
                    issued.stateless_reset_token = self._resets.token_of(issued.cid)

    def _handle_crypto_frame(self, context: QuicReceiveContext, frame_type: int, buf: Buffer) -> None:
        """Limit the size of the handshake, before aioquic buffers the frame."""
        # Peek at the header of the frame, and rewind afterwards, so that aioquic can parse the whole frame.
        start = buf.tell()
        offset = buf.pull_uint_var()
        length = buf.pull_uint_var()
        end = offset + length
        if end > _MAX_HANDSHAKE_BYTES:
            raise QuicConnectionError(QuicErrorCode.CRYPTO_BUFFER_EXCEEDED, frame_type, "the handshake is too long")
        buf.seek(start)
        super()._handle_crypto_frame(context, frame_type, buf)

    def _close_begin(self, is_initiator: bool, now: float) -> None:  # noqa: FBT001 - aioquic's signature
        """Record the end of a connection that either side has closed."""
        super()._close_begin(is_initiator, now)
        self._end(by_peer=not is_initiator, is_silent=False)

    def _close_end(self) -> None:
        """Record a silent end, such as a timeout. After ``_close_begin``, the end is already recorded."""
        super()._close_end()
        self._end(by_peer=False, is_silent=True)

    @property
    def idle_timeout(self) -> float:
        """The seconds without packets after which the connection ends."""
        return self._idle_timeout()

    def idle_time_left(self, now: float) -> float:
        """Return the seconds until the idle timeout expires if the peer stays silent."""
        # aioquic's `_close_at` is the time of the idle timeout. It is None before the connection has begun.
        return (self._close_at or now) - now

    def is_idle(self, now: float) -> bool:
        """Return whether the idle timeout has expired on a connection that neither side has closed."""
        return self.closing_event is None and self._close_at is not None and now >= self._close_at

    def end_idle(self, now: float) -> list[tuple[bytes, NetworkAddress]]:
        """End an idle connection silently, and return the datagrams of a close without sending them.

        The caller keeps these datagrams, as the answer to a peer that sends on this connection later.
        """
        self.close(error_code=CLOSE_IDLE, reason_phrase=IDLE_MESSAGE)
        close_packets = self.datagrams_to_send(now)
        # Producing the datagrams has recorded an ordinary close. Replace that record, because the peer is not told.
        self.ended = Ended(
            QuicErrorCode.INTERNAL_ERROR, is_application=False, message=IDLE_MESSAGE, by_peer=False, is_silent=True
        )
        return close_packets

    def _end(self, *, by_peer: bool, is_silent: bool) -> None:
        """Set :attr:`ended` from aioquic's description of the close, unless it is set already."""
        event = self.closing_event
        if self.ended is None and event is not None:
            is_application = event.frame_type is None  # Only a transport error names a frame.
            self.ended = Ended(event.error_code, is_application, event.reason_phrase, by_peer, is_silent)


def configure(
    credentials: Credentials, *, is_client: bool, max_datagram_bytes: int, window_bytes: int, idle_timeout: float
) -> QuicConfiguration:
    """Return aioquic's settings for new connections.

    Args:
        credentials: this side's certificate and key.
        is_client: whether this side dials.
        max_datagram_bytes: the largest datagram it sends.
        window_bytes: bytes that the peer may send before it needs more credit, per stream and in total.
        idle_timeout: seconds of silence after which the connection ends.
    """
    return QuicConfiguration(
        alpn_protocols=[ALPN],
        certificate=credentials.certificate,
        certificate_chain=list(credentials.chain),
        cipher_suites=_CIPHERS,
        connection_id_length=CID_BYTES,
        idle_timeout=idle_timeout,
        is_client=is_client,
        max_data=window_bytes,
        max_datagram_size=max_datagram_bytes,
        max_stream_data=window_bytes,
        private_key=credentials.private_key,
        supported_versions=[VERSION],
        verify_mode=ssl.CERT_NONE,
    )


def with_ticket(configuration: QuicConfiguration, ticket: SessionTicket, *, early: bool) -> QuicConfiguration:
    """Return the settings of a client that presents a ticket.

    Args:
        configuration: from :func:`configure`.
        ticket: from an earlier connection.
        early: whether to ask for early data, if the ticket allows it.
    """
    shown = ticket if early else dataclasses.replace(ticket, max_early_data_size=None)
    return dataclasses.replace(configuration, session_ticket=shown)
