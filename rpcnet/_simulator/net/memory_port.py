"""``MemoryPort``, which replaces the UDP socket of a node in a simulation. It implements ``DatagramPort``.

The port has a bounded queue of received datagrams, and passes the datagrams that it sends to its ``MemoryNetwork``.

The rules of this file:

* The port does not send a datagram that is larger than every real path carries (1200 bytes), like a kernel that reports
  EMSGSIZE. A link of the network may have a smaller limit.
* If the receive queue is full, the newest datagram is dropped.
* The port is *readable* while a datagram is queued. A refusal also makes the port readable, until
  :meth:`MemoryPort.receive` finds the queue empty. :meth:`MemoryPort.wait_readable` does not wait on a readable port.

The interfaces use "refused" for two unrelated things:

* Outgoing: the port, or its network, does not accept a datagram for sending. The statistic is ``datagrams_refused``.
  The port reports its own such decisions with ``note_refused``.
* Incoming: a datagram has reached a closed port, and the network may answer with a *refusal*, which stands for ICMP
  "port unreachable". The statistic is ``refusals``, and :meth:`MemoryPort.refused` returns the closed addresses.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Protocol

import trio

from rpcnet._net.addresses import Address, format_address
from rpcnet._net.ports import SAFE_DATAGRAM_BYTES, PortStatistics

_QUEUE_DATAGRAMS = 4096
_MAX_REFUSED = 256
"""How many addresses of closed ports are kept until the node asks for them."""


class Carrier(Protocol):
    """The interface that a port needs from its network."""

    def carry(self, port: MemoryPort, data: bytes, destination: Address) -> bool:
        """Send a datagram; return whether it was accepted."""
        ...

    def note_refused(self, port: MemoryPort, data: bytes, destination: Address, reason: str) -> None:
        """Record that the port refused a datagram."""
        ...

    def unbind(self, port: MemoryPort) -> None:
        """Release the address of the port."""
        ...


class MemoryPort:
    """A port on the simulated network; created by :class:`MemoryNetwork`."""

    def __init__(self, network: Carrier, address: Address) -> None:
        self._network = network
        self.address = address
        self._queue: deque[tuple[bytes, Address]] = deque()
        self._readers = trio.lowlevel.ParkingLot()
        self._closed = False
        self._received = self._received_bytes = self._sent = self._sent_bytes = 0
        self._refused = 0
        """How many datagrams the port could not send."""
        self._overflowed = 0
        """How many datagrams were dropped because the receive queue was full."""
        self._refusals = 0
        """How many refusals have arrived."""
        self._refused_at: dict[Address, None] = {}
        """The addresses from which refusals have arrived since the last call of :meth:`refused`."""
        self._has_errors = False
        """Whether a refusal has arrived. It keeps the port readable until :meth:`receive` finds the queue empty."""

    @property
    def local_address(self) -> str:
        return format_address(self.address)

    def receive(self) -> tuple[bytes, Address] | None:
        """Return one datagram and its source without waiting; None if the queue is empty."""
        if not self._queue:
            self._has_errors = False
            return None
        datagram = self._queue.popleft()
        self._received += 1
        self._received_bytes += len(datagram[0])
        return datagram

    async def wait_readable(self) -> None:
        """Wait until :meth:`receive` has something. A checkpoint.

        Raises:
            trio.ClosedResourceError: the port is closed, before or while waiting.
        """
        if self._closed or self._queue or self._has_errors:
            await trio.lowlevel.checkpoint()
        else:
            await self._readers.park()
        if self._closed:
            raise trio.ClosedResourceError("the simulated port is closed")

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> int:
        """Send datagrams, and return how many were accepted. Oversized ones are dropped; a closed port drops all."""
        taken = 0
        network = self._network
        for data, destination in datagrams:
            if self._closed or len(data) > SAFE_DATAGRAM_BYTES:
                self._refused += 1
                network.note_refused(self, data, destination, "closed" if self._closed else "too large")
                continue
            if not network.carry(self, data, destination):
                self._refused += 1
                continue
            taken += 1
            self._sent_bytes += len(data)
        self._sent += taken
        return taken

    def refused(self) -> list[Address]:
        """Return the addresses reported as closed since the last call, each once, up to a limit."""
        if not self._refused_at:
            return []
        refused = list(self._refused_at)
        self._refused_at = {}
        return refused

    def max_datagram_bytes(self, host: str) -> int:
        return SAFE_DATAGRAM_BYTES

    def close(self) -> None:
        """Release the address; has no effect the second time."""
        if not self._closed:
            self._closed = True
            self.drop_queue()
            self._network.unbind(self)
            self._readers.unpark_all()

    def statistics(self) -> PortStatistics:
        return PortStatistics(
            datagrams_received=self._received,
            bytes_received=self._received_bytes,
            datagrams_sent=self._sent,
            bytes_sent=self._sent_bytes,
            datagrams_refused=self._refused,
            datagrams_overflowed=self._overflowed,
            refusals=self._refusals,
            network_errors=0,
        )

    def drop_queue(self) -> None:
        """Drop all unread datagrams; called by the network."""
        self._queue.clear()
        self._refused_at.clear()

    def deliver(self, data: bytes, source: Address) -> bool:
        """Add a datagram to the queue; return False if the queue is full. Called by the network."""
        if len(self._queue) >= _QUEUE_DATAGRAMS:
            self._overflowed += 1
            return False
        self._queue.append((data, source))
        self._readers.unpark_all()
        return True

    def deliver_refusal(self, address: Address) -> None:
        """Record that an address is closed; called by the network."""
        self._refusals += 1
        if len(self._refused_at) < _MAX_REFUSED:
            self._refused_at[address] = None
        self._has_errors = True
        self._readers.unpark_all()
