"""The sending fast path: builds the packets of an established connection with less work than aioquic does.

aioquic (*the inherited code*) checks every kind of frame and every stream for each packet. Nearly all packets contain
only an acknowledgement and stream data, so :class:`FastConnection` builds these packets itself. It works on aioquic's
own state, so either code can build the next packet. The packets are standard QUIC.

The terms are those of RFC 9000. A packet is *ack-eliciting* if the peer has to acknowledge it, and a *space* holds the
state of the sent and received packets. A *flush* is one call of ``datagrams_to_send``.

``_table`` is the ``StreamTable`` of ``fast_streams.py``. It knows which streams have data to send (``has_data``), a
reset or a request to stop (``controls``), or more credit for the peer (``limits``).

The rules of this file:

* The fast path is used only on the one validated network path of an established connection. If there is more to send
  than acknowledgements and stream data, or keys have to change, the inherited code writes the whole flush.
* A flush visits only the streams that have output, in the order that ``fast_streams.py`` describes.
* Every packet is registered for loss detection when it is encrypted. The congestion window and the pacer apply as in
  the inherited code.
* A packet with only an acknowledgement is not itself acknowledged. So a side that only receives adds a PING now and
  then, which lets both sides shorten their lists of packets (RFC 9000, 13.2.4).
* The keys change before they have protected more packets than RFC 9001, 6.6, allows; see ``_maintain_keys``.
"""

# ruff: noqa: SLF001 - this file knows the private names of aioquic

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from aioquic import tls
from aioquic.quic.configuration import SMALLEST_MAX_DATAGRAM_SIZE
from aioquic.quic.connection import (
    Limit,
    NetworkAddress,
    QuicConnectionId,
    QuicConnectionState,
    QuicNetworkPath,
)
from aioquic.quic.packet_builder import QuicDeliveryState, QuicPacketBuilder
from aioquic.quic.recovery import QuicPacketSpace
from aioquic.quic.stream import QuicStream

from .fast_packets import TAG_BYTES, write_varint
from .fast_receive import Established, ReceivingConnection
from .fast_recovery import SentPacket, write_acknowledgement
from .fast_streams import Stream

_HEADER_BYTES = 3  # The first byte and the packet number, without the connection id.
_LEAST_ROOM = 48
"""Bytes that must be free in a packet for another frame; the longest frame header is 19."""
_PADDING = b"\x00"
_PING = b"\x01"
# The type of a STREAM frame that has a length, and its flags (RFC 9000, 19.8).
_STREAM = 0x0A
_FIN = 0x01
_OFFSET = 0x04
_KINDS = [bytes((_STREAM | flags,)) for flags in range(8)]  # The type byte for each combination of flags.
_LENGTH_BYTES = 0x4000  # Marks a variable-length integer as having two bytes.
_UNACKNOWLEDGED_PACKETS = 32
"""Packets after which a side that only acknowledges requests an acknowledgement."""

_MAX_PROBE_TIMEOUT = 2.0
"""The longest interval in seconds between retransmissions to a silent peer, unless the round trip takes longer.

RFC 9002, 6.2.1, doubles the interval up to the idle timeout: after an outage of half a minute, or on a path with much
loss, data would wait for another half minute. A probe every two seconds is a negligible load.
"""

Handlers = list[tuple[Callable[..., None], Any]]
"""Functions to call when a packet is acknowledged or lost, with their arguments."""


class FastConnection(ReceivingConnection):
    """A connection whose cost does not grow with its streams, and with fast paths for the common case."""

    packets_per_key = 1 << 22
    """Packets after which the keys change; AES-GCM allows twice as many (RFC 9001, 6.6)."""
    _has_new_ids = True
    """Whether connection ids may still have to be sent to the peer.

    The hooks at the end of the class set this flag, which forces the slow path. Each slow flush computes it anew.
    """
    _keys_since = 0
    """The number of the first packet that was sent with the current keys."""
    _check_keys_from = 0
    """The packet number from which each flush calls :meth:`_maintain_keys`; 0 during a change of keys."""
    _former_keys_until: float | None = None
    """When the previous keys are dropped; None until the peer has acknowledged a packet with the current ones."""

    @property
    def has_other_output(self) -> bool:
        """Whether there is more to send than acknowledgements and stream data."""
        established = self._established
        path = self._network_paths[0]
        # The fast path writes none of these: handshake data, a close, probes and pings, resets and credit of streams,
        # connection ids, session tickets, validation of paths, new limits, and DATAGRAM frames.
        return (
            established is None
            or self._close_pending
            or self._probe_pending
            or bool(self._ping_pending or self._table.controls or self._table.limits)
            or self._has_new_ids
            or self._handshake_done_pending
            or not established.tickets.buffer_is_empty
            or not path.is_validated
            or (len(self._network_paths) > 1 and any(map(_is_probed, self._network_paths[1:])))
            or self._owes_limits
            or self._streams_blocked_pending
            or bool(path.remote_challenges or self._retire_connection_ids or self._datagrams_pending)
        )

    @property
    def _owes_limits(self) -> bool:
        """Whether the peer should be told a higher limit of data on the connection, or of streams."""
        # In each of aioquic's limits, `value` is the current limit, `sent` the limit that the peer was last told, and
        # `used` how much of it the peer has taken.
        data = self._local_max_data
        bidi = self._local_max_streams_bidi
        uni = self._local_max_streams_uni
        if data.value != data.sent:  # The peer has not been told the current limit.
            return True
        # Credit is also due when half of the window is used. Only the delivered data counts.
        is_half_used = (data.value - self._local_max_data_consumed) * 2 < self._local_max_data_window
        return (
            is_half_used
            or (bidi.value != bidi.sent and _owes_streams(bidi))
            or (uni.value != uni.sent and _owes_streams(uni))
        )

    def _open_windows(self) -> None:
        """Grant more credit wherever half of a receive window is used, and keep each window at its initial size.

        This runs before aioquic does the same, because aioquic would also grow the windows up to 16-fold. With
        fixed windows, a peer's credit never exceeds the limit of bytes that may wait out of order.
        """
        data = self._local_max_data
        window = self._local_max_data_window
        if (data.value - self._local_max_data_consumed) * 2 < window:
            data.value = self._local_max_data_consumed + window
        for stream in self._table.limits.values():
            if stream.is_half_used:
                stream.max_stream_data_local = stream.receiver._buffer_start + stream.max_stream_data_local_window

    def owes_acknowledgement(self, now: float) -> bool:
        """Whether an acknowledgement should not wait for data any longer."""
        space = self._application_space
        return space is not None and space.ack_at is not None and space.ack_at <= now

    @property
    def _application_space(self) -> QuicPacketSpace | None:
        """The space of the packets after the handshake; None if it does not exist yet."""
        established = self._established
        return self._spaces.get(tls.Epoch.ONE_RTT) if established is None else established.space

    def datagrams_to_send(self, now: float) -> list[tuple[bytes, NetworkAddress]]:
        """Return the datagrams to send; a delayed acknowledgement goes out early if there is data."""
        established = self._established
        space = self._application_space if established is None else established.space
        # `_maintain_keys` drops old keys, and requests new keys when they are due. Most flushes can skip that call.
        wants_new_keys = self._packet_number >= self._check_keys_from and self._maintain_keys(now)
        if space is not None and space.ack_at is not None and space.ack_at > now and self._table.has_data:
            space.ack_at = now  # Data is about to be sent, so the delayed acknowledgement goes with it.
        if (
            established is not None
            and self._state is QuicConnectionState.CONNECTED
            and not wants_new_keys
            and not self.has_other_output
        ):
            return self._send_fast(established, now)
        datagrams = self._send_slow(now)
        self._has_new_ids = any(not connection_id.was_sent for connection_id in self._host_cids)
        return datagrams

    def _send_slow(self, now: float) -> list[tuple[bytes, NetworkAddress]]:
        """Send with aioquic's code.

        aioquic pads the datagrams of a handshake to the full size. So until the handshake is confirmed, that size is
        set to the smallest that QUIC allows.
        """
        if self._handshake_confirmed:
            return super().datagrams_to_send(now)
        full = self._max_datagram_size
        self._max_datagram_size = SMALLEST_MAX_DATAGRAM_SIZE
        try:
            return super().datagrams_to_send(now)
        finally:
            self._max_datagram_size = full

    def _write_application(self, builder: QuicPacketBuilder, network_path: QuicNetworkPath, now: float) -> None:
        """Let aioquic write its packets, with a queue that has only the streams with output.

        The queue is built anew for each call, because a loss between two probes of one flush can add streams.
        """
        self._open_windows()
        self._streams_credited = dict(self._table.limits)  # aioquic grants credit only on these streams.
        with_output = self._table.queue()
        # Any frame would open a stream that the peer does not allow yet.
        self._streams_queue = {number: stream for number, stream in with_output.items() if not stream.is_blocked}
        try:
            super()._write_application(builder, network_path, now)
        finally:
            # If the connection has no credit left, aioquic moves a stream to `_streams_waiting`. If only the stream
            # has no credit left, aioquic drops it from the queue. The table keeps both kinds of streams.
            kept = self._streams_waiting | self._streams_queue
            dropped = [stream for number, stream in with_output.items() if number not in kept]
            self._table.requeue([*dropped, *kept.values()])
            self._streams_queue.clear()
            self._streams_waiting.clear()
            self._streams_credited.clear()

    def _queue_stream(self, stream: QuicStream) -> None:
        """Leave aioquic's queue empty between flushes, because the streams report their output to the table."""

    def _on_keys(self) -> None:
        """Note a change of keys, so that :meth:`_maintain_keys` runs with every flush until the change is complete."""
        self._keys_since = self._packet_number
        self._former_keys_until = None
        self._check_keys_from = 0

    def _maintain_keys(self, now: float) -> bool:
        """Drop the previous keys when no packet can need them; return whether to change keys now.

        A change of keys has four phases (RFC 9001, 6.5):

        1. Steady. A flush skips this method until the packet number reaches ``_check_keys_from``.
        2. Requested. ``keys.update_key`` has set ``_update_key_requested``, and this method returns True. That selects
           the inherited code, which makes the change when it sends.
        3. Changed. ``keys.former`` holds the previous keys, for late packets with numbers below ``keys.former_stop``.
           The new keys are in use from the packet ``_keys_since`` on, and the peer has not acknowledged them yet.
        4. Acknowledged. The previous keys are kept for three more probe timeouts, until ``_former_keys_until``. Then
           they are dropped, and phase 1 begins again.
        """
        keys = self._keys
        space = self._spaces[tls.Epoch.ONE_RTT]
        if keys._update_key_requested or not self._handshake_confirmed:
            return keys._update_key_requested
        if keys.former is not None:
            if self._former_keys_until is None:  # Phase 3, until the peer acknowledges a packet with the new keys.
                if space.largest_acked_packet >= self._keys_since:
                    self._former_keys_until = now + 3 * self._loss.get_probe_timeout()
                    # No packet that the peer sends from now on may use the previous keys.
                    keys.former_stop = min(keys.former_stop, space.expected_packet_number)
                return False
            if now < self._former_keys_until:  # Phase 4.
                return False
            keys.former = None
        # Phase 1: the previous keys are gone, so the next change may start as soon as it is due.
        self._check_keys_from = self._keys_since + self.packets_per_key
        if self._packet_number >= self._check_keys_from:
            keys.update_key()
        return keys._update_key_requested

    def get_timer(self) -> float | None:
        """Return when the next timer is due."""
        established = self._established
        if (
            established is None
            or self._state is not QuicConnectionState.CONNECTED
            or not self._network_paths[0].is_validated
        ):
            return super().get_timer()
        space = established.space
        loss = self._loss
        # `_loss_at` is when a packet counts as lost, if there is such a packet, and otherwise when to send a probe.
        if space.loss_time is None and space.ack_eliciting_in_flight:
            # The probe timeout doubles with each unanswered probe, but only up to a limit.
            probe_timeout = loss.get_probe_timeout()
            timeout = min(probe_timeout * (1 << loss._pto_count), max(_MAX_PROBE_TIMEOUT, 2 * probe_timeout))
            self._loss_at = loss._time_of_last_sent_ack_eliciting_packet + timeout
        else:
            self._loss_at = space.loss_time
        at = self._close_at
        # The earliest of four times: the idle timeout, a delayed acknowledgement, loss detection and the pacer.
        for timer in (space.ack_at, self._loss_at, self._pacing_at):
            if timer is not None and (at is None or timer < at):
                at = timer
        return at

    # --- packets

    def _send_fast(self, established: Established, now: float) -> list[tuple[bytes, NetworkAddress]]:
        """Return packets with acknowledgements and stream data, as many as may be sent now."""
        self._pacing_at = None
        space = established.space
        pacer = self._loss._pacer
        path = self._network_paths[0]
        datagrams = []
        while True:
            is_ack_due = space.ack_at is not None and space.ack_at <= now
            if not is_ack_due and not self._table.has_data:
                break
            # Ask the pacer, unless an acknowledgement is overdue. As in aioquic, being due exactly now is not enough.
            if space.ack_at is None or space.ack_at >= now:
                self._pacing_at = pacer.next_send_time(now)
                if self._pacing_at is not None:
                    break
            datagram = self._next_packet(established, now, is_ack_due=is_ack_due)
            if datagram is None:
                break
            pacer.update_after_send(now)
            path.bytes_sent += len(datagram)
            datagrams.append((datagram, path.addr))
        # A size probe only accompanies other packets, and is pointless while the peer is silent (`_pto_count`).
        if now >= self.datagram_size.probe_at and datagrams and not self._loss._pto_count:
            datagrams.append((self._size_probe(established, now), path.addr))
        return datagrams

    def _size_probe(self, established: Established, now: float) -> bytes:
        """Build and register a padded packet of the full size; see ``datagram_size.py``."""
        peer_cid = self._peer_cid.cid
        room = self.datagram_size.full_bytes - _HEADER_BYTES - len(peer_cid) - TAG_BYTES
        number = self._packet_number
        datagram = established.keys.seal(_PING.ljust(room, _PADDING), peer_cid, number, spin=self._spin_bit)
        self._packet_number = number + 1
        # The peer acknowledges the PING. But the packet is not recorded as ack-eliciting, so that its loss causes no
        # probe timeout and does not count as congestion (RFC 9000, 14.4).
        packet = SentPacket(number, now, len(datagram), [(self._on_size_probe_delivery, ())], is_ack_eliciting=False)
        established.loss.register(packet, established.space, now)
        self.datagram_size.on_probe_sent(now)
        return datagram

    def _on_size_probe_delivery(self, delivery: QuicDeliveryState) -> None:
        if delivery is QuicDeliveryState.ACKED:
            self.datagram_size.on_probe_acknowledged()

    def _next_packet(self, established: Established, now: float, *, is_ack_due: bool) -> bytes | None:
        """Build and register a packet; return None if there is nothing that may be sent."""
        congestion = self._loss._cc
        peer_cid = self._peer_cid.cid
        overhead = _HEADER_BYTES + len(peer_cid) + TAG_BYTES
        room = self._max_datagram_size - overhead
        # The congestion window only limits bytes. `is_full` limits the number of packets, which cost memory too.
        window = 0 if established.space.is_full else congestion.congestion_window - congestion.bytes_in_flight
        parts: list[bytes | bytearray] = []
        handlers: Handlers = []

        # Collect the frames. The congestion window limits stream data, but not the acknowledgement.
        if is_ack_due:
            parts.append(self._acknowledge(established, handlers, room, now))
        ack_bytes = len(parts[0]) if parts else 0
        # `_fill` returns whether it has added stream data, which the peer has to acknowledge.
        is_eliciting = self._fill(parts, handlers, min(room, self._room_of(window) - overhead) - ack_bytes)
        if not parts:
            return None
        if not is_eliciting and self._wants_answer(established):
            parts.append(_PING)
            is_eliciting = True

        # Encrypt the packet, and record it as aioquic would.
        number = self._packet_number
        datagram = established.keys.seal(b"".join(parts), peer_cid, number, spin=self._spin_bit)
        self._packet_number = number + 1
        packet = SentPacket(number, now, len(datagram), handlers, is_ack_eliciting=is_eliciting)
        established.loss.register(packet, established.space, now)
        if is_eliciting and not self._ack_eliciting_sent_since_receipt:  # The idle timeout restarts (RFC 9000, 10.1).
            self._close_at = now + self._idle_timeout()
            self._ack_eliciting_sent_since_receipt = True
        return datagram

    def _room_of(self, window: int) -> int:
        """Return how much of the free congestion window a packet may use: nothing if that would be a tiny packet."""
        return window if window >= self._max_datagram_size // 4 else 0

    def _acknowledge(self, established: Established, handlers: Handlers, room: int, now: float) -> bytes:
        """Return the acknowledgement of all received packets."""
        space = established.space
        waited = 0.0 if space.largest_received_time is None else now - space.largest_received_time
        handlers.append((self._on_ack_delivery, (space, space.largest_received_packet)))
        space.ack_at = None
        established.unanswered = 0
        # The frame has the delay in microseconds, scaled down by this side's exponent (RFC 9000, 19.3).
        return write_acknowledgement(
            established.received.ranges, int(waited * 1_000_000) >> self._local_ack_delay_exponent, room
        )

    def _wants_answer(self, established: Established) -> bool:
        """Return whether a packet that only acknowledges should request an acknowledgement, to keep lists short."""
        space = established.space
        if space.ack_eliciting_in_flight:
            return False  # An acknowledgement will come anyway.
        if len(space.sent_packets) >= _UNACKNOWLEDGED_PACKETS:
            return True
        # Gaps make each acknowledgement longer, so ask more often while there are any.
        return len(established.received.ranges) > 1 and self._packet_number % 8 == 0

    def _fill(self, parts: list[bytes | bytearray], handlers: Handlers, room: int) -> bool:
        """Append STREAM frames to the ``parts`` of a packet, up to ``room`` bytes; return whether there were any."""
        table = self._table
        has_data = False
        # `next_stream` removes a stream from the queues. If it still has output afterwards, it goes to the end.
        for _ in range(table.begin_packet()):
            if room < _LEAST_ROOM:
                break
            stream = table.next_stream()
            used = self._add_frame(parts, handlers, stream, room)
            if used > 0:
                has_data = True
            room -= used
            if not stream.sender.buffer_is_empty:
                table.waiting.append(stream)
        return has_data

    def _add_frame(self, parts: list[bytes | bytearray], handlers: Handlers, stream: Stream, room: int) -> int:
        """Add a stream's output to a packet; return the number of bytes used."""
        if stream.is_blocked:  # The peer does not allow this many streams yet.
            return 0
        sender = stream.sender
        highest = sender.highest_offset
        # The offset in this stream up to which the connection's flow control allows data.
        stop_offset = highest + self._remote_max_data - self._remote_max_data_used
        offset = sender.next_offset
        encoded_offset = write_varint(offset) if offset else b""
        # `prefix` is the encoded id of the stream. The type takes one byte, and the length two.
        header = 3 + len(stream.prefix) + len(encoded_offset)
        taken = sender.take(room - header, min(stop_offset, stream.max_stream_data_remote))
        if taken is None:
            return 0
        start, data, ends = taken
        size = len(data)
        self._remote_max_data_used += sender.highest_offset - highest  # A retransmission uses no new credit.
        kind = _KINDS[(_OFFSET if start else 0) | (_FIN if ends else 0)]
        parts += (kind, stream.prefix, encoded_offset, (size | _LENGTH_BYTES).to_bytes(2, "big"), data)
        handlers.append((sender.on_data_delivery, (start, start + size, ends)))
        return header + size

    # --- hooks into the inherited code, which note that it has something to send

    def _replenish_connection_ids(self) -> None:
        super()._replenish_connection_ids()
        self._has_new_ids = True

    def _on_new_connection_id_delivery(self, delivery: QuicDeliveryState, connection_id: QuicConnectionId) -> None:
        super()._on_new_connection_id_delivery(delivery, connection_id)
        if not connection_id.was_sent:  # The frame was lost.
            self._has_new_ids = True

    def _on_max_stream_data_delivery(self, delivery: QuicDeliveryState, stream: QuicStream) -> None:
        super()._on_max_stream_data_delivery(delivery, stream)
        self._streams_credited.pop(stream.stream_id or 0, None)  # It would keep a removed stream alive.
        if isinstance(stream, Stream):
            self._table.has_received(stream)  # If the frame was lost, this queues the stream to grant its credit again.


def _is_probed(path: QuicNetworkPath) -> bool:
    """Whether an unused path needs a packet."""
    return bool(path.remote_challenges) or not (path.is_validated or path.local_challenge_sent)


def _owes_streams(limit: Limit) -> bool:
    """Whether to allow the peer more streams, by aioquic's own rule.

    That is the case when the peer has fewer unused streams left than the new limit would add. ``sent`` is the limit
    that the peer knows, and ``value`` is the new limit.
    """
    return limit.sent - limit.used < limit.value - limit.sent
