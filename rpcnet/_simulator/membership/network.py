"""The network of the membership simulator: it decides delays, losses and partitions, and counts all bytes.

This is only a model. It carries no data: ``world.py`` asks it how long a transmission takes, and schedules the arrival
itself. Real nodes send probes and gossip as datagrams, and exchange larger data over QUIC *streams*. QUIC does not run
here, so the time and the bytes of a stream are estimated.

The rules of this file:

* A datagram is counted when it is sent, even if it is lost. The count includes the overhead of encryption (36 bytes)
  and of IPv4 with UDP (28 bytes).
* A stream never loses data, because QUIC retransmits. Instead, each round with a lost packet costs a timeout, with
  exponential backoff.
* The bytes of a stream include packet headers, acknowledgements, and the handshake if a new connection is needed. A
  connection is closed after a minute without use.
"""

from __future__ import annotations

import math
import random

import attrs

from .scenario import Latency

DATAGRAM_OVERHEAD = 36 + 28
"""The bytes that encryption, and IPv4 with UDP, add to each datagram."""
_PACKET_BYTES = 1200
"""How many bytes of a stream one packet carries."""
_PACKET_OVERHEAD = 28 + 12 + 16 + 4
"""The estimated bytes of IPv4 with UDP, of a QUIC header, of the authentication tag, and of the header of a frame."""
_ACKNOWLEDGEMENT_BYTES = 28 + 12 + 16 + 6
"""The size of a packet that only acknowledges others."""
_HANDSHAKE_BYTES = 4000
"""Both directions together, as measured with real nodes and elliptic-curve certificates."""
_IDLE_TIMEOUT = 60.0
_FIRST_WINDOW = 10
"""The initial congestion window, in packets."""
_FIRST_TIMEOUT = 0.1
_LONGEST_TIMEOUT = 3.2
"""The range of the timeout before a retransmission, in seconds."""


@attrs.define
class Traffic:
    """Counters of all traffic so far."""

    datagrams: int = 0
    bytes: int = 0
    """Bytes in datagrams."""
    stream_bytes: int = 0
    """Bytes over streams."""
    streams: int = 0
    """The number of exchanges over streams."""


class Network:
    """Delays, losses and partitions between hosts, which are identified by number.

    Args:
        rng: the random generator.
        latency: the latency of datagrams.
        loss: the probability that a datagram is lost.
        duplication: the probability that a datagram is duplicated.
    """

    def __init__(self, rng: random.Random, latency: Latency, loss: float, duplication: float) -> None:
        self._rng = rng
        self._latency = latency
        self.loss = loss
        self.duplication = duplication
        self.traffic = Traffic()
        self._sides: dict[int, int] = {}
        """During a partition, the side of each host."""
        self._blocked: set[tuple[int, int]] = set()
        """The links that are blocked in one direction, as (source, destination)."""
        self._connections: dict[tuple[int, int], float] = {}
        """When the connection between each pair of hosts was last used. The lower number comes first."""
        self.is_cut = False
        """Whether there is any partition or block. If not, callers can skip :meth:`reaches`."""

    # --- cuts

    def partition(self, *groups: tuple[int, ...]) -> None:
        """Block all traffic between groups; nodes in no group form a group of their own."""
        self._sides = {number: side for side, group in enumerate(groups) for number in group}
        self.is_cut = True

    def block(self, source: int, destination: int) -> None:
        """Block all traffic in one direction."""
        self._blocked.add((source, destination))
        self.is_cut = True

    def unblock(self, source: int, destination: int) -> None:
        """End a block."""
        self._blocked.discard((source, destination))
        self.is_cut = bool(self._sides or self._blocked)

    def unite(self) -> None:
        """End a partition."""
        self._sides = {}
        self.is_cut = bool(self._blocked)

    def repair(self) -> None:
        """End the partition and all blocks."""
        self._blocked = set()
        self.unite()

    def reaches(self, source: int, destination: int) -> bool:
        """Return whether traffic passes in this direction."""
        sides = self._sides  # All hosts that are in no group get the side -1.
        return sides.get(source, -1) == sides.get(destination, -1) and (source, destination) not in self._blocked

    # --- datagrams

    def delay(self) -> float:
        """Return the latency of one datagram."""
        return self._latency.draw(self._rng)

    def arrivals(self) -> tuple[float, ...]:
        """Return the delays after which a datagram arrives: none if it is lost, two if it is duplicated."""
        random = self._rng.random
        is_duplicated = self.duplication > 0.0 and random() < self.duplication
        if not is_duplicated:
            is_lost = self.loss and random() < self.loss
            return () if is_lost else (self.delay(),)
        extra_delays = (0.0, random())  # The copy is up to a second late, and each of the two may be lost.
        return tuple(self.delay() + extra for extra in extra_delays if random() >= self.loss)

    # --- streams

    def opening(self, source: int, destination: int, now: float) -> float:
        """Return how long it takes to open a stream; count the handshake if a new connection is needed."""
        self.traffic.streams += 1
        pair = (min(source, destination), max(source, destination))
        is_open = self._connections.get(pair, -math.inf) > now - _IDLE_TIMEOUT
        self._connections[pair] = now
        if is_open:
            return 0.0
        self.traffic.stream_bytes += _HANDSHAKE_BYTES
        return self._transfer(3) + self._transfer(3)  # The handshake is a few packets in each direction.

    def transfer(self, size: int) -> float:
        """Return how long ``size`` bytes take over an open stream, and count them."""
        packets = 1 + size // _PACKET_BYTES
        acknowledgements = 1 + packets // 2  # QUIC acknowledges every second packet.
        self.traffic.stream_bytes += size + packets * _PACKET_OVERHEAD + acknowledgements * _ACKNOWLEDGEMENT_BYTES
        return self._transfer(packets)

    def _transfer(self, packets: int) -> float:
        """Return how long it takes until this many packets have all arrived."""
        one_way_trips = 1
        if packets > _FIRST_WINDOW:
            # In slow start, each doubling of the congestion window takes a round trip.
            one_way_trips += 2 * math.ceil(math.log2(packets / _FIRST_WINDOW))
        seconds = one_way_trips * self.delay()
        if not self.loss:
            return seconds
        # Send the lost packets again, until none is lost. At most 1,000 packets are drawn in each round.
        timeout = _FIRST_TIMEOUT
        lost = packets  # In the first round, all packets still have to be sent.
        while lost:
            lost = sum(self._rng.random() < self.loss for _ in range(min(lost, 1000)))
            if lost:
                seconds += timeout
                timeout = min(2 * timeout, _LONGEST_TIMEOUT)
        return seconds

    def forget_connections(self, number: int) -> None:
        """Drop the connections of a host whose process ended."""
        for pair in [pair for pair in self._connections if number in pair]:
            del self._connections[pair]
