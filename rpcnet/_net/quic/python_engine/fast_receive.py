"""The receiving fast path: handles packets of an established connection without the steps for handshakes.

aioquic (*the inherited code*) takes every packet through the steps for all kinds of packets and frames. Nearly all
packets contain only an acknowledgement and the next bytes of some streams, so :class:`ReceivingConnection` handles
these itself. It works on aioquic's own state, so it can hand over at any point.

The terms are those of RFC 9000. A packet is *ack-eliciting* if it has to be acknowledged, and a *space* holds the state
of the sent and received packets. Packets after the handshake are called *1-RTT*, and have a *short header*.

A datagram passes through these methods, and may go to the inherited code at each step:

====================== ================================================== ==========================================
method                 what it does                                       what it leaves to the inherited code
====================== ================================================== ==========================================
``receive_datagram``   calls ``_establish`` until the fast path can begin every datagram until then
``_receive_fast``      checks the header, and decrypts the packet         the whole datagram, by returning False
``_take_frames``       reads one frame after the other                    the frames from the first unusual one on
``_take_stream_frame`` appends bytes to a stream                          that frame and the rest, by returning None
====================== ================================================== ==========================================

Whichever code has read the frames, ``_receive_fast`` ends with ``_record``, which schedules the acknowledgement.

The rules of this file:

* The fast path is for datagrams with a short header and the current connection id, on the current, validated network
  path. For any other datagram it stops before anything has changed, and the inherited code starts from the beginning.
* ACK, STREAM, PING and PADDING frames are read here. At the first frame that is of another kind, is invalid, or needs
  more than appending bytes to a stream, the rest of the packet goes to the inherited code.
* Packets are recorded in the same way and order as in the inherited code.
* An acknowledgement waits briefly, so that it can share a packet with data. But a packet that arrives out of order is
  acknowledged immediately, so that the sender learns of a loss early (RFC 9000, 13.2.1). So is every eighth packet, so
  that a peer that only sends is not held back (RFC 9000, 13.2.2).
"""

# ruff: noqa: SLF001 - this file knows the private names of aioquic

from __future__ import annotations

from typing import Any, cast

import msgspec
from aioquic import tls
from aioquic.buffer import Buffer
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import (
    NetworkAddress,
    QuicConnection,
    QuicConnectionError,
    QuicConnectionState,
    QuicNetworkPath,
    QuicReceiveContext,
)
from aioquic.quic.events import StreamDataReceived
from aioquic.quic.recovery import MAX_ACK_RANGES, QuicPacketSpace
from aioquic.quic.stream import StreamFinishedError

from rpcnet._net.quic.connection import HEADER_FORM, SHORT_HEADER

from .datagram_size import DatagramSize
from .fast_packets import PacketKeys, RenewableKeys, read_varint
from .fast_recovery import PacketRanges, Recovery, read_acknowledgement
from .fast_streams import Stream, StreamReceiver, StreamTable

_ONE_RTT = tls.Epoch.ONE_RTT
# The types of frames. A STREAM frame has three flags in its type (RFC 9000, 19.8).
_PADDING = 0x00
_PING = 0x01
_ACK = 0x02
_FIRST_STREAM = 0x08
_LAST_STREAM = 0x0F
_FIN = 0x01
_LENGTH = 0x02
_OFFSET = 0x04
_ACK_DELAY = 0.008
"""Seconds that an acknowledgement waits for data; the peer allows for 25 ms (RFC 9000, 18.2)."""
_OUT_OF_ORDER_BYTES = 32 << 20
"""How many bytes may be buffered behind gaps in streams. A peer never has so much in flight.

If four times the connection's flow-control window is more, that is the limit instead.
"""
_MAX_UNANSWERED = 8
"""After this many packets, the acknowledgement waits no longer."""
_LEAST_SEALED = 4 + 16
"""How many bytes must follow the connection id: the longest packet number, and the sample for header protection."""
_SPIN_BIT = 0x20  # RFC 9000, 17.4


class Established(msgspec.Struct, eq=False):
    """What the fast paths need from an established connection."""

    space: QuicPacketSpace
    """The packet number space of application data."""
    keys: PacketKeys
    tickets: Any
    """The sending half of the stream for TLS messages after the handshake, which are session tickets."""
    loss: Recovery
    """Tracks packets in flight."""
    received: PacketRanges
    """The packets to acknowledge."""
    idle_timeout: float
    """The shorter idle timeout of both sides, in seconds."""
    unanswered: int = 0
    """Packets since the last acknowledgement."""


class ReceivingConnection(QuicConnection):
    """A connection with a fast path for receiving packets of the common case."""

    def __init__(
        self, *, configuration: QuicConfiguration, original_destination_connection_id: bytes | None, **rest: Any
    ) -> None:
        self._established: Established | None = None
        super().__init__(
            configuration=configuration,
            original_destination_connection_id=original_destination_connection_id,
            **rest,
        )
        self._ack_delay = _ACK_DELAY
        self._loss.__class__ = Recovery  # aioquic has created the object, so only its class can be exchanged.
        self.datagram_size = DatagramSize(self._max_datagram_size, self._resize_datagrams)
        cast(Recovery, self._loss).datagram_size = self.datagram_size
        self._renew_streams()

    def _resize_datagrams(self, size: int) -> None:
        self._max_datagram_size = size
        # The pacer counts packets, and assumes that each has this size.
        self._loss._pacer.update_max_datagram_size(max_datagram_size=size)

    def _initialize(self, peer_cid: bytes) -> None:
        """Let aioquic set up its state for a handshake, and replace two of its objects with extended ones."""
        super()._initialize(peer_cid)
        self._spaces[_ONE_RTT].ack_queue = PacketRanges()
        keys = self._cryptos[_ONE_RTT]
        keys.__class__ = RenewableKeys
        assert isinstance(keys, RenewableKeys)  # noqa: S101 - for the type checker
        keys.on_change = self._on_keys
        self._keys = keys

    def _on_keys(self) -> None:
        """Handle new keys, or a request to use them for the next packet; ``FastConnection`` overrides this."""

    def _renew_streams(self) -> None:
        """Start without any streams."""
        # `_streams` is aioquic's attribute for its dict of streams, and `_table` is the same object with its real type.
        self._streams = self._table = StreamTable(max(_OUT_OF_ORDER_BYTES, 4 * self._configuration.max_data))

    def receive_datagram(self, data: bytes, addr: NetworkAddress, now: float) -> None:
        established = self._established
        if established is None or not self._receive_fast(established, data, addr, now):
            super().receive_datagram(data, addr, now)
            if established is None:  # This datagram may have completed the handshake.
                self._established = self._establish()
        if self._table.finished:
            self._discard_finished()

    @property
    def _is_open(self) -> bool:
        """Whether neither side has closed the connection."""
        return self._state is QuicConnectionState.CONNECTED and not self._close_pending

    def _establish(self) -> Established | None:
        """Return the state for the fast paths, or None unless all of these conditions hold.

        * The handshake is confirmed, and its two spaces have been discarded.
        * The 1-RTT keys are valid in both directions.
        * The keys for early data (0-RTT) are gone.
        * The connection has no QUIC log, because the fast paths do not write that log.
        """
        if not self._handshake_confirmed or self._quic_logger is not None:
            return None
        one_rtt = self._cryptos[_ONE_RTT]
        zero_rtt = self._cryptos[tls.Epoch.ZERO_RTT]
        handshake_spaces = (self._spaces[tls.Epoch.INITIAL], self._spaces[tls.Epoch.HANDSHAKE])
        if (
            not all(space.discarded for space in handshake_spaces)
            or not (one_rtt.recv.is_valid() and one_rtt.send.is_valid())
            or zero_rtt.recv.is_valid()
            or zero_rtt.send.is_valid()
        ):
            return None
        space = self._spaces[_ONE_RTT]
        loss = self._loss
        received = space.ack_queue
        assert isinstance(loss, Recovery)  # noqa: S101 - for the type checker
        assert isinstance(received, PacketRanges)  # noqa: S101 - as above
        idle_timeout = self._configuration.idle_timeout
        if self._remote_max_idle_timeout is not None:
            idle_timeout = min(idle_timeout, self._remote_max_idle_timeout)
        tickets = self._crypto_streams[_ONE_RTT].sender
        return Established(space, PacketKeys(one_rtt), tickets, loss, received, idle_timeout)

    def _discard_finished(self) -> None:
        """Remove streams that have ended; each allows the peer to open another (RFC 9000, 4.6)."""
        for stream_id in self._table.remove_finished():
            self._streams_credited.pop(stream_id, None)  # aioquic's own list, which the table replaces.
            # Clients open the even ids, and servers the odd ids. So an odd id is the peer's if this side is the client.
            is_opened_by_peer = (stream_id & 1) == self._is_client
            if is_opened_by_peer:
                self._stream_limit(stream_id).value += 1

    # --- packets

    def _receive_fast(self, established: Established, data: bytes, addr: NetworkAddress, now: float) -> bool:
        """Process a datagram on the fast path. Return False, with nothing changed, if aioquic must handle it."""
        host_cid = self.host_cid
        offset = 1 + len(host_cid)  # A short header is one byte of flags and the connection id, and then the number.
        path = self._network_paths[0]  # aioquic keeps the current path first.
        if (
            len(data) < offset + _LEAST_SEALED
            or data[0] & HEADER_FORM != SHORT_HEADER
            or data[1:offset] != host_cid
            or path.addr != addr
            or not path.is_validated
            or not self._is_open
        ):
            return False

        # Decrypt the packet.
        space = established.space
        opened = established.keys.open(data, offset, space.expected_packet_number)
        if opened is None:
            return False
        first, number, frames = opened  # The unprotected byte of flags, the packet number, and the plain payload.
        largest = space.largest_received_packet
        if number <= largest and number in space.received_packets:
            return True  # a duplicate (RFC 9000, 12.3)

        # Update the counters as aioquic does, handle the frames, and schedule the acknowledgement.
        if number > space.expected_packet_number:  # aioquic also uses `>` here, and not `>=`.
            space.expected_packet_number = number + 1
        if number > self._spin_highest_pn:
            self._spin_bit = bool(first & _SPIN_BIT) != self._is_client  # A server echoes the bit; a client flips it.
            self._spin_highest_pn = number
        is_eliciting = self._take_payload(established, frames, path, now)
        if self._is_open:
            self._record(established, number, now, is_eliciting=is_eliciting)
        return True

    def _record(self, established: Established, number: int, now: float, *, is_eliciting: bool) -> None:
        """Record a received packet, to be acknowledged."""
        space = established.space
        queue = established.received
        self._close_at = now + self._idle_timeout()
        self._ack_eliciting_sent_since_receipt = False
        largest = space.largest_received_packet
        if number > largest:
            space.largest_received_packet = number
            space.largest_received_time = now
        queue.add(number)
        if len(queue.ranges) > MAX_ACK_RANGES:  # Forget the oldest range.
            queue.shift()
        space.received_packets.add(number)
        if is_eliciting:
            established.unanswered += 1
            # Acknowledge immediately if the packet is out of order, or if enough packets have gone unanswered.
            if number != largest + 1 or established.unanswered >= _MAX_UNANSWERED:
                space.ack_at = now
            elif space.ack_at is None:
                space.ack_at = now + self._ack_delay

    def _idle_timeout(self) -> float:
        """Return the idle timeout, which is at least three probe timeouts (RFC 9000, 10.1)."""
        established = self._established
        if established is None:
            return super()._idle_timeout()
        return max(established.idle_timeout, 3 * established.loss.get_probe_timeout())

    def _take_payload(self, established: Established, frames: bytes, path: QuicNetworkPath, now: float) -> bool:
        """Process a packet's frames; return whether to acknowledge it. Close the connection if they are invalid."""
        try:
            return self._take_frames(established, frames, path, now)
        except QuicConnectionError as error:
            self._logger.warning(error)
            self._close(
                error_code=error.error_code,
                frame_type=error.frame_type,
                reason_phrase=error.reason_phrase,
                details=error.details,
            )
            return False

    # --- frames

    def _handle_ack_frame(self, context: QuicReceiveContext, frame_type: int, buf: Buffer) -> None:
        """Tell aioquic which packets the fast path has sent, before it checks an ACK frame against that."""
        if context.epoch is _ONE_RTT:
            self._spaces[_ONE_RTT].largest_sent_packet = self._packet_number - 1
        super()._handle_ack_frame(context, frame_type, buf)

    def _take_frames(self, established: Established, frames: bytes, path: QuicNetworkPath, now: float) -> bool:
        """Process the frames of a packet, and return whether the packet needs an acknowledgement."""
        position = 0
        end = len(frames)
        is_eliciting = False
        while position < end:
            # `after` is the position after the frame, or None if the frame is left to aioquic.
            kind = frames[position]
            if _FIRST_STREAM <= kind <= _LAST_STREAM:
                after = self._take_stream_frame(frames, position, kind)
                is_eliciting = True
            elif kind == _ACK:
                after = self._take_acknowledgement(established, frames, position, now)
            elif kind == _PADDING:
                after = end - len(frames[position:].lstrip(b"\0"))
            elif kind == _PING:
                after = position + 1
                is_eliciting = True
            else:
                after = None
            if after is None:
                break
            position = after
        # aioquic handles the remaining frames. It also reports the error for a packet without any frames.
        if position < end or not end:
            # The arguments are the epoch, the connection id, the path, the log's frames, the time and the version.
            context = QuicReceiveContext(_ONE_RTT, self.host_cid, path, None, now, None)
            is_rest_eliciting = self._payload_received(context, frames[position:])[0]
            is_eliciting |= is_rest_eliciting
        return is_eliciting

    def _take_acknowledgement(self, established: Established, frames: bytes, position: int, now: float) -> int | None:
        """Process an ACK frame and return its end; return None, without any changes, if it is invalid."""
        try:
            acknowledgement = read_acknowledgement(frames, position)
        except IndexError:
            return None
        if acknowledgement is None:
            return None
        ranges, delay, after = acknowledgement
        # `_packet_number` is the number of the next packet to send, so this acknowledges a packet that was never sent.
        if ranges[-1].stop > self._packet_number:
            return None
        # The delay is sent in microseconds, divided by a power of two that the peer has announced (RFC 9000, 19.3).
        delay <<= self._remote_ack_delay_exponent
        established.loss.acknowledge(ranges, delay / 1_000_000, now, established.space)
        return after

    def _take_stream_frame(self, frames: bytes, position: int, kind: int) -> int | None:
        """Process a STREAM frame that simply continues its stream, and return the position after the frame.

        For any other STREAM frame, return None without taking its data. Its stream may have been opened by then.

        The frame's data is ``frames[position:after]`` in the packet, and has the offsets from ``start`` to ``stop`` in
        its stream.
        """
        # Read the header of the frame: the stream id, and optionally the offset and the length.
        try:
            stream_id, position = read_varint(frames, position + 1)
            start = 0
            if kind & _OFFSET:
                start, position = read_varint(frames, position)
            after = len(frames)
            if kind & _LENGTH:
                length, position = read_varint(frames, position)
                after = position + length
        except IndexError:
            return None
        if after > len(frames) or position == after:  # The frame is truncated or empty.
            return None

        # Check that the frame only appends bytes to its stream.
        stream = self._stream_of(stream_id, kind)
        if stream is None:
            return None
        receiver = stream.receiver
        stop = start + after - position  # The offset in the stream after this frame.
        new_bytes = stop - receiver.highest_offset  # Only bytes beyond all earlier frames use flow-control credit.
        connection_credit = self._local_max_data
        if receiver.is_finished or receiver._final_size is not None:
            return None  # The end of the stream has already arrived.
        # The frame must begin at the next byte to deliver (`_buffer_start`), no bytes may wait behind a gap
        # (`_chunks`), and all bytes of the frame must be new.
        if start != receiver._buffer_start or receiver._chunks or new_bytes != after - position:
            return None  # This frame or an earlier one is out of order.
        if stop > stream.max_stream_data_local or connection_credit.used + new_bytes > connection_credit.value:
            return None  # The peer has exceeded its credit.

        # Use up the credit, and deliver the bytes.
        connection_credit.used += new_bytes
        self._local_max_data_consumed += new_bytes  # aioquic grants new credit for the bytes that it has delivered.
        self._append(stream, receiver, frames[position:after], stop, ends=bool(kind & _FIN))
        return after

    def _append(self, stream: Stream, receiver: StreamReceiver, data: bytes, stop: int, *, ends: bool) -> None:
        """Take the next bytes of a stream, which end at ``stop``."""
        receiver._buffer_start = receiver.highest_offset = stop
        stream_id = stream.stream_id or 0
        self._events.append(StreamDataReceived(data=data, end_stream=ends, stream_id=stream_id))
        if ends:
            self._stream_final_sizes[stream_id] = stop  # aioquic's `next_event` removes this entry with the event.
            receiver._final_size = stop
            receiver.is_finished = True
            if stream.sender.is_finished:  # Both directions have ended, so `_discard_finished` can remove the stream.
                self._table.finished.append(stream)
            return
        # The peer gets more credit on this stream once it has used half of it. `has_received` queues the stream for
        # that, so that a flush sends the credit. The test repeats `Stream.is_half_used`, to save a call for each frame.
        is_half_used = (stream.max_stream_data_local - stop) * 2 < stream.max_stream_data_local_window
        if is_half_used:
            self._table.has_received(stream)

    def _stream_of(self, stream_id: int, kind: int) -> Stream | None:
        """Return the stream of a frame, opening it if allowed; None if the inherited code has to report an error."""
        stream = self._streams.get(stream_id)
        if stream is None:
            # Clients open the even ids, and servers the odd ids. The peer cannot open a stream with an id of this side.
            if (stream_id & 1) != self._is_client:
                return None
            try:
                stream = self._get_or_create_stream(kind, stream_id)
            except StreamFinishedError:
                return None
        return stream if isinstance(stream, Stream) else None
