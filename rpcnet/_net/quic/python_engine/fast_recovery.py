"""Tracks sent and received packets for the fast paths, with less work per packet than aioquic needs.

*Recovery* is QUIC's term for handling acknowledgements, detecting losses and measuring round-trip times (RFC 9002).
``fast.py`` and ``fast_receive.py`` are rpcnet's fast paths through aioquic for the packets after the handshake (*1-RTT*
packets). They replace some classes of aioquic with the subclasses here, and read and write ACK frames here.

The rules of this file:

* Loss detection, pacing and congestion control are aioquic's own, with its state; only the code that leads to them
  is shorter. Rare cases are left to the inherited code.
* An acknowledgement visits only the packets that it acknowledges, and the packets sent before them. The latter are few,
  because a packet counts as lost, and is removed, when a packet three numbers later is acknowledged (RFC 9002, 6.1.1).
* Most packets arrive in order, so a set of ranges usually just grows at its end, which needs no search.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from aioquic import tls
from aioquic.quic.packet import QuicPacketType
from aioquic.quic.packet_builder import QuicDeliveryState, QuicSentPacket
from aioquic.quic.rangeset import RangeSet
from aioquic.quic.recovery import QuicPacketRecovery, QuicPacketSpace

from .datagram_size import DatagramSize
from .fast_packets import read_varint, write_varint

_ACK = b"\x02"
_RANGE_BYTES = 16  # A range in an ACK frame is two integers of at most 8 bytes.
_MAX_DOUBLINGS = 10
"""The limit of doublings of the probe timeout (RFC 9002, 6.2.1); without one, it overflows after 1,024."""
_FIXED_RANGES = 3  # The fixed part of an ACK frame takes at most as much room as this many ranges.


class SentPacket(QuicSentPacket):
    """A 1-RTT packet in flight, without the lists that aioquic's class creates in advance."""

    epoch = tls.Epoch.ONE_RTT
    packet_type = QuicPacketType.ONE_RTT
    is_crypto_packet = False

    def __init__(
        self,
        packet_number: int,
        sent_time: float,
        sent_bytes: int,
        delivery_handlers: list[tuple[Callable[..., None], Any]],
        *,
        is_ack_eliciting: bool,
    ) -> None:
        self.packet_number = packet_number
        self.sent_time = sent_time
        self.sent_bytes = sent_bytes
        self.delivery_handlers = delivery_handlers
        self.is_ack_eliciting = self.in_flight = is_ack_eliciting


class PacketRanges(RangeSet):
    """Ranges of packet numbers or bytes, which mostly grow at the end and shrink at the start."""

    _RangeSet__ranges: list[range]

    def __init__(self) -> None:
        super().__init__()
        self.ranges = self._RangeSet__ranges
        """aioquic's private list of the ranges, in ascending order. The list object is never replaced."""

    def add(self, start: int, stop: int | None = None) -> None:
        ranges = self.ranges
        end = start + 1 if stop is None else stop
        if not ranges:
            ranges.append(range(start, end))
        elif ranges[-1].stop == start:
            ranges[-1] = range(ranges[-1].start, end)
        else:
            super().add(start, end)

    def subtract(self, start: int, stop: int) -> None:
        """Remove a range, without a search if it is a prefix of the set."""
        ranges = self.ranges
        if not ranges or start > ranges[0].start or stop <= ranges[0].start:
            super().subtract(start, stop)  # The subtraction does not remove a prefix.
        elif stop < ranges[0].stop:
            ranges[0] = range(stop, ranges[0].stop)
        elif stop >= ranges[-1].stop:
            ranges.clear()
        else:
            super().subtract(start, stop)


class Recovery(QuicPacketRecovery):
    """aioquic's recovery, with a shorter path for acknowledgements."""

    datagram_size: DatagramSize
    """Is told the sizes of lost and acknowledged packets. The connection sets this attribute."""

    def _on_packets_lost(self, *, now: float, packets: Iterable[QuicSentPacket], **rest: Any) -> None:
        """Handle packets that were overtaken, or that a probe timeout sends again."""
        lost = tuple(packets)
        self.datagram_size.on_lost([packet.sent_bytes for packet in lost if packet.in_flight], now)
        super()._on_packets_lost(now=now, packets=lost, **rest)

    def on_loss_detection_timeout(self, *, now: float) -> None:
        """Handle a probe timeout, and double the next one within a limit."""
        super().on_loss_detection_timeout(now=now)
        self._pto_count = min(self._pto_count, _MAX_DOUBLINGS)

    def on_ack_received(self, *, ack_rangeset: RangeSet, ack_delay: float, now: float, space: QuicPacketSpace) -> None:
        """Handle an acknowledgement that aioquic has read."""
        self.acknowledge(list(ack_rangeset), ack_delay, now, space)

    def register(self, packet: SentPacket, space: QuicPacketSpace, now: float) -> None:
        """Record a sent packet, as ``on_packet_sent`` does."""
        if not packet.is_ack_eliciting:
            # The peer may never acknowledge such packets, so aioquic limits how many it remembers.
            self.on_packet_sent(packet=packet, space=space)
            return
        space.add_sent_packet(packet)
        space.ack_eliciting_in_flight += 1
        self._time_of_last_sent_ack_eliciting_packet = now
        self._cc.on_packet_sent(packet=packet)

    def acknowledge(self, ranges: Sequence[range], ack_delay: float, now: float, space: QuicPacketSpace) -> None:
        """Handle an acknowledgement.

        Args:
            ranges: the acknowledged packet numbers, in ascending order.
            ack_delay: seconds that the peer delayed the acknowledgement.
            now: the current time.
            space: the packet number space.
        """
        largest = ranges[-1].stop - 1
        space.largest_acked_packet = max(space.largest_acked_packet, largest)
        acked = [packet for numbers in ranges for packet in space.pop_sent_packets(numbers)]
        if not acked:
            return
        if self.datagram_size.n_losses:
            self.datagram_size.on_acknowledged(max(packet.sent_bytes for packet in acked))

        # Tell congestion control and the senders of their frames.
        on_packet_acked = self._cc.on_packet_acked
        eliciting = 0
        for packet in acked:
            if packet.is_ack_eliciting:
                eliciting += 1
            if packet.in_flight:
                on_packet_acked(packet=packet, now=now)
            for handler, args in packet.delivery_handlers:
                handler(QuicDeliveryState.ACKED, *args)
        space.ack_eliciting_in_flight -= eliciting

        # Measure the round trip, and look for losses. After the loop, `packet` is the newest packet that is
        # acknowledged for the first time. It only gives a sample if it has the largest number in the frame, and if some
        # packet in `acked` was *ack-eliciting*, so that the peer had to answer promptly (RFC 9002, 5.1).
        if packet.packet_number == largest and eliciting and packet.sent_time is not None:
            self._measure(now - packet.sent_time, ack_delay, now)
        self._pacer.update_rate(congestion_window=self._cc.congestion_window, smoothed_rtt=self._rtt_smoothed)
        sent = space.sent_packets
        if sent and sent[0].packet_number <= largest:  # A later packet has overtaken the oldest, so that may be lost.
            self._detect_loss(now=now, space=space)
        else:
            space.loss_time = None  # No packet has been overtaken, so no timer is needed to declare one lost.
        if self.peer_completed_address_validation:
            self._pto_count = 0  # The probe timeout stops doubling.

    def _measure(self, latest: float, ack_delay: float, now: float) -> None:
        """Process a sample of the round-trip time, with the formulas of RFC 9002, 5.3."""
        # `latest` is the raw sample. `recent` is at least a millisecond, and excludes the peer's delay if plausible.
        recent = max(latest, 0.001)
        self._rtt_latest = recent  # Loss detection needs the time with the peer's delay (RFC 9002, 6.1.2).
        self._rtt_min = min(self._rtt_min, recent)
        ack_delay = min(ack_delay, self.max_ack_delay)
        if recent > self._rtt_min + ack_delay:
            recent -= ack_delay
        if self._rtt_initialized:
            self._rtt_variance = 0.75 * self._rtt_variance + 0.25 * abs(self._rtt_smoothed - recent)
            self._rtt_smoothed = 0.875 * self._rtt_smoothed + 0.125 * recent
        else:
            self._rtt_first_sample_time = now
            self._rtt_initialized = True
            self._rtt_variance = latest / 2
            self._rtt_smoothed = latest
        self._cc.on_rtt_measurement(now=now, rtt=latest)


def read_acknowledgement(data: bytes, position: int) -> tuple[list[range], int, int] | None:
    """Return the ranges of an ACK frame in ascending order, its undecoded delay, and the position after it.

    Returns None if the frame names a packet number below zero. The format is in RFC 9000, 19.3.

    Raises:
        IndexError: the frame is truncated.
    """
    largest, position = read_varint(data, position + 1)
    delay, position = read_varint(data, position)
    count, position = read_varint(data, position)
    length, position = read_varint(data, position)
    smallest = largest - length
    ranges = [range(smallest, largest + 1)]
    for _ in range(count):
        gap, position = read_varint(data, position)
        length, position = read_varint(data, position)
        largest = smallest - gap - 2  # A gap of 0 stands for one missing packet.
        smallest = largest - length
        ranges.append(range(smallest, largest + 1))
    ranges.reverse()
    return None if smallest < 0 else (ranges, delay, position)


def write_acknowledgement(ranges: list[range], delay: int, max_bytes: int) -> bytes:
    """Return an ACK frame, without the oldest ranges if they do not fit (RFC 9000, 13.2.3)."""
    newest = ranges[-1]
    largest = newest.stop - 1
    smallest = newest.start
    if len(ranges) == 1:
        return b"".join((_ACK, write_varint(largest), write_varint(delay), b"\0", write_varint(largest - smallest)))
    first = write_varint(largest - smallest)
    more: list[bytes] = []
    older_ranges = max(0, max_bytes // _RANGE_BYTES - _FIXED_RANGES)
    for older in ranges[-2 : -2 - older_ranges : -1]:  # From the second newest backwards, each as a gap and a length.
        more += (write_varint(smallest - older.stop - 1), write_varint(older.stop - older.start - 1))
        smallest = older.start
    return b"".join((_ACK, write_varint(largest), write_varint(delay), write_varint(len(more) // 2), first, *more))
