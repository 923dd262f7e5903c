"""The network below the nodes of ``rpcnet.testing.run``: datagrams in memory, with latency, loss and partitions.

A port (``memory_port.py``) passes each datagram to :meth:`MemoryNetwork.carry`. That looks up the *link* from the
sender's host to the receiver's host (``memory_links.py``), applies the link's faults, and puts the datagram into a heap
by its time of arrival. One task, :meth:`MemoryNetwork.run`, delivers the datagrams from that heap.

The rules of this file:

* Everything depends only on the generator and the clock, so the same seed gives the same run.
* The fate of a datagram is decided when it is sent: it arrives despite a later partition or a crash of the sender. The
  receiver is checked on arrival: a crashed host receives nothing.
* A host is up from the first time that a port is bound on it until it crashes. A host that is up answers a datagram for
  a closed port with a *refusal*, which stands for ICMP "port unreachable". The refusal travels, and can be lost, like a
  datagram. A host that is down does not answer.
* Datagrams that are due at the same moment arrive in the order in which they were sent.
* A link carries a limited number of datagrams at a time, and drops the rest.
* A test can make a link *hold* its datagrams, up to a limit: they wait at the link until the test releases them.
"""

from __future__ import annotations

import heapq
import socket
from collections import deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import attrs
import trio

from rpcnet._net.addresses import Address, format_address
from rpcnet._net.ports import ServiceRecord
from rpcnet.errors import ConfigError

from .latency import Latency
from .memory_links import DatagramKind, DatagramObserver, Link, LinkSettings, LinkState, LinkTable
from .memory_port import MemoryPort

_MAX_HELD = 4096
_MAX_IN_FLIGHT = 65_536
"""How many datagrams one link can hold back, and how many it can have on their way."""
_DEFAULT_PORT = 7946
_FOREVER = float("inf")


@attrs.frozen
class NetworkStatistics:
    """Counts of datagrams by their fate."""

    sent: int
    """Accepted from a sender."""
    delivered: int
    """Added to the queue of a receiver."""
    lost: int
    """Lost by chance, because of their size, or because too many were held, queued or in flight."""
    blocked: int
    """Lost to a partition or a block."""
    unreachable: int
    """Sent by or to a host that is down, or to a closed port."""
    refusals: int
    """Refusals that reached the sender of the datagram."""


@attrs.define(eq=False)
class _Flight:
    """A datagram or a refusal on its way."""

    data: bytes | None
    """None for a refusal."""
    source: Address
    destination: Address
    number: int
    """Identifies the datagram for the observer; 0 for a refusal."""
    link: LinkState[Any]


class MemoryNetwork:
    """Carries datagrams between simulated hosts.

    Args:
        rng: determines latency and loss.
        latency: the minimum and maximum latency of links in seconds, by default.
        loss: the default probability of loss.
    """

    def __init__(self, rng: Random, *, latency: tuple[float, float] = (0.001, 0.001), loss: float = 0.0) -> None:
        self._rng = rng
        self._links: LinkTable[_Flight] = LinkTable(LinkSettings(latency=Latency.between(*latency), loss=loss))
        self._ports: dict[Address, MemoryPort] = {}
        self._hosts: dict[str, None] = {}
        """The IP addresses of all hosts that have ever had a port."""
        self._hosts_up: dict[str, None] = {}
        self._n_addresses = 0
        """How many addresses :meth:`next_host` has generated."""
        self._flying: list[tuple[float, int, _Flight]] = []
        """A heap of (time of arrival, sequence number, flight)."""
        self._names: dict[str, list[str]] = {}
        self._services: dict[str, list[ServiceRecord]] = {}
        self._count = 0
        """The latest sequence number."""
        self.clock: Callable[[], float] = trio.current_time
        """The current time, which is the same for all hosts, whatever their clocks show."""
        self.observer: DatagramObserver | None = None
        """Called with the fate of each datagram, if set."""
        self._sleeping: trio.CancelScope | None = None
        """The scope in which :meth:`run` sleeps. A datagram that is due earlier moves its deadline."""
        self._sent = self._delivered = self._lost = self._blocked = self._unreachable = self._refusals = 0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Deliver datagrams when they are due, until cancelled; run it in a nursery that outlives the ports."""
        task_status.started()
        while True:
            self._deliver_due(self.clock())
            next_arrival = self._flying[0][0] if self._flying else _FOREVER
            with trio.CancelScope(deadline=next_arrival) as self._sleeping:
                await trio.sleep_forever()
            self._sleeping = None

    def bind(self, address: Address) -> MemoryPort:
        """Open a port. A crashed host is up again when a port is bound on it.

        Raises:
            ConfigError: the address is in use.
        """
        if address in self._ports:
            raise ConfigError(f"bind address {format_address(address)!r}: address already in use")
        port = self._ports[address] = MemoryPort(self, address)
        self._hosts[address[0]] = self._hosts_up[address[0]] = None
        return port

    def is_bound(self, address: Address) -> bool:
        """Return whether an address is in use."""
        return address in self._ports

    def next_host(self) -> Address:
        """Return an address on a new host, ``10.0.0.N:7946``."""
        while True:
            self._n_addresses += 1
            # The addresses count up in base 250: 10.0.0.1 to 10.0.0.249, then 10.0.1.1, and so on.
            subnet, last_byte = divmod(self._n_addresses, 250)
            if subnet > 0:
                last_byte += 1  # No address ends in 0.
            address = (f"10.{subnet // 250}.{subnet % 250}.{last_byte}", _DEFAULT_PORT)
            if not self.is_bound(address):
                return address

    # --- links

    def links(self, name_of: Callable[[str], str] = str) -> tuple[Link, ...]:
        """Return a snapshot of every link between hosts that have an open port or a name.

        For other hosts, only the links that have carried something, or that have settings, are included. ``name_of``
        returns the name for an IP address, or the address itself if the host has no name.
        """
        bound = {address[0]: None for address in self._ports}
        return self._links.views(self._hosts, lambda host: host in bound or name_of(host) != host, name_of)

    def settings(self, source: str, destination: str) -> LinkSettings:
        """Return the settings of the link from one host to another."""
        return self._links.find(source, destination).settings

    def change(self, source: str | None, destination: str | None, **changes: Any) -> None:
        """Change settings of the links from one host to another, in one direction.

        If the change ends the holding of datagrams, the held datagrams are released, in order.

        Args:
            source: the sending host; None for every host, including future ones.
            destination: the receiving host; None for every host, including future ones.
            **changes: fields of :class:`LinkSettings`.

        Raises:
            ConfigError: a value is out of range; nothing has changed.
        """
        for link in self._links.change(source, destination, **changes):
            if link.waiting and not link.settings.is_held:
                self._release_held(link)

    def repair(self) -> None:
        """End all partitions; other settings stay."""
        self._links.clear(is_blocked=False)

    # --- hosts

    def crash(self, host: str) -> None:
        """Take a host off the network: it sends and receives nothing more. Datagrams that it has sent still arrive.

        Nothing answers in its place. It is up again when a port is bound on it.
        """
        self.kill(host)  # This closes its ports. Unlike a killed process, the host then stops answering too.
        self._hosts_up.pop(host, None)

    def kill(self, host: str) -> None:
        """Close all ports of a host, as a crash does; but the host stays up and refuses datagrams."""
        for address in [address for address in self._ports if address[0] == host]:
            self._ports.pop(address).drop_queue()

    def unbind(self, port: MemoryPort) -> None:
        """Release the address of a port; called by the port."""
        if self._ports.get(port.address) is port:  # After a kill, a new port may have taken the address.
            del self._ports[port.address]

    # --- names

    def set_name(self, name: str, ips: Sequence[str]) -> None:
        """Set the IP addresses of a name. With no addresses, the name is unknown again."""
        self._names[_dns(name)] = list(ips)

    def set_service(self, name: str, records: Sequence[ServiceRecord]) -> None:
        """Set the SRV records of a name. With no records, the name is unknown again."""
        self._services[_dns(name)] = list(records)

    def ips(self, name: str) -> list[str]:
        """Return the IP addresses of a name.

        Raises:
            OSError: the name is unknown.
        """
        return _known(self._names, name)

    def services(self, name: str) -> list[ServiceRecord]:
        """Return the SRV records of a name.

        Raises:
            OSError: the name is unknown.
        """
        return _known(self._services, name)

    # --- counters

    def statistics(self) -> NetworkStatistics:
        return NetworkStatistics(
            sent=self._sent,
            delivered=self._delivered,
            lost=self._lost,
            blocked=self._blocked,
            unreachable=self._unreachable,
            refusals=self._refusals,
        )

    # --- carrying

    def carry(self, port: MemoryPort, data: bytes, destination: Address) -> bool:
        """Send a datagram from a port. Return False if the link refuses it to the sender because it is too large."""
        source = port.address
        link = self._links.find(source[0], destination[0])
        # With `refuses_larger`, the link acts as the first hop, whose limit the sender's kernel knows (EMSGSIZE).
        if len(data) > link.settings.mtu and link.settings.refuses_larger:
            self.note_refused(port, data, destination, "too large")
            return False
        self._sent += 1
        if self._ports.get(source) is not port:  # The process was killed, but its code has taken one more step.
            self._unreachable += 1
            self.note_refused(port, data, destination, "the sender is gone")
            return True  # The datagram vanishes, without an error for the sender.
        link.sent += 1
        flight = _Flight(data, source, destination, self._sent, link)
        if self.observer is not None:
            self._observe("sent", flight)
        self._send_off(flight)
        return True

    def note_refused(self, port: MemoryPort, data: bytes, destination: Address, reason: str) -> None:
        """Tell the observer that a port could not send a datagram. This has nothing to do with ICMP refusals."""
        if self.observer is not None:
            self.observer("refused", self.clock(), port.address, destination, data, reason, 0)

    def _send_off(self, flight: _Flight) -> None:
        """Send a datagram or a refusal, subject to the settings of its link."""
        link = flight.link
        settings = link.settings
        if link.is_plain:  # This is the fast path, for a link without faults.
            self._transmit(flight, self._draw_latency(link))
            return
        if settings.is_blocked:
            self._block(flight)
        elif settings.loss and self._rng.random() < settings.loss:
            self._lose(flight, "chance")
        elif flight.data is not None and len(flight.data) > settings.mtu:
            # Drop it silently, as a router does whose ICMP messages are filtered. That is the worst real case.
            self._lose(flight, "too large")
        elif not settings.is_held:
            self._transmit_with_faults(flight, settings)
        elif len(link.waiting) < _MAX_HELD:
            link.waiting.append(flight)
            self._observe("held", flight)
        else:
            self._lose(flight, "too many are held")

    def _transmit_with_faults(self, flight: _Flight, settings: LinkSettings) -> None:
        """Transmit a datagram that is not lost, but may be reordered or duplicated."""
        link = flight.link
        rng = self._rng
        late = 0.0
        if settings.reordering and rng.random() < settings.reordering:
            link.reordered += 1
            late = settings.reordered_by * rng.uniform(0.5, 1.0)
        self._transmit(flight, self._draw_latency(link) + late)
        if settings.duplication and rng.random() < settings.duplication:
            link.duplicated += 1
            self._transmit(flight, self._draw_latency(link))

    def _release_held(self, link: LinkState[_Flight]) -> None:
        """Transmit all datagrams that a link has held back, unless a partition has begun in the meantime.

        They all get the same latency, so they keep their order.
        """
        waiting = link.waiting
        link.waiting = deque()
        seconds = self._draw_latency(link)
        for flight in waiting:
            if link.settings.is_blocked:
                self._block(flight)
            else:
                self._transmit(flight, seconds)

    def _draw_latency(self, link: LinkState[_Flight]) -> float:
        """Return the latency for the next datagram on a link. ``link.fixed`` is that latency if it never varies."""
        return link.settings.latency.draw(self._rng) if link.fixed is None else link.fixed

    def _transmit(self, flight: _Flight, seconds: float) -> None:
        """Schedule the arrival after this latency, plus the wait for a limited bandwidth, unless the link is full."""
        if flight.link.flying >= _MAX_IN_FLIGHT:
            self._lose(flight, "too many are on their way")
            return
        if (bottleneck := flight.link.settings.bottleneck) is not None:
            if (delay := bottleneck.enqueue(len(flight.data or b""), self.clock())) is None:
                self._lose(flight, "the queue of the link is full")
                return
            seconds += delay
        at = self.clock() + seconds
        self._count += 1
        flight.link.flying += 1
        heapq.heappush(self._flying, (at, self._count, flight))
        if self._sleeping is not None and at < self._sleeping.deadline:
            self._sleeping.deadline = at

    def _lose(self, flight: _Flight, reason: str) -> None:
        if flight.data is not None:  # Refusals are not counted.
            self._lost += 1
            flight.link.lost += 1
            self._observe("lost", flight, reason)

    def _block(self, flight: _Flight) -> None:
        """Count a datagram as lost to a partition. Refusals are not counted."""
        if flight.data is not None:
            self._blocked += 1
            flight.link.blocked += 1
            self._observe("blocked", flight, "partition")

    # --- arriving

    def _deliver_due(self, now: float) -> None:
        """Deliver every datagram and refusal whose time of arrival has come."""
        flying = self._flying
        while flying and flying[0][0] <= now:
            flight = heapq.heappop(flying)[2]
            link = flight.link
            link.flying -= 1
            port = self._ports.get(flight.destination)
            if flight.data is None:
                self._deliver_refusal(port, flight.source)
            elif port is None:  # Nothing is bound at the destination.
                link.lost += 1
                self._answer_closed_port(flight)
            elif port.deliver(flight.data, flight.source):
                self._delivered += 1
                link.delivered += 1
                if self.observer is not None:
                    self._observe("delivered", flight)
            else:  # The port counts this overflow itself, so it is not added to `_lost`.
                link.lost += 1
                self._observe("lost", flight, "the receive queue is full")

    def _answer_closed_port(self, flight: _Flight) -> None:
        """Send a refusal back for a datagram that has found no port, if its destination host is up."""
        self._unreachable += 1
        # The refusal travels in the opposite direction.
        source = flight.destination
        destination = flight.source
        if source[0] in self._hosts_up:
            self._observe("refused", flight, "nobody listens")
            self._send_off(_Flight(None, source, destination, 0, self._links.find(source[0], destination[0])))
        else:
            self._observe("lost", flight, "the host is gone")

    def _deliver_refusal(self, port: MemoryPort | None, address: Address) -> None:
        """Tell the port that has sent a datagram that ``address`` is closed, unless that port has gone too."""
        if port is not None:
            port.deliver_refusal(address)
            self._refusals += 1

    def _observe(self, kind: DatagramKind, flight: _Flight, reason: str = "") -> None:
        """Report a step of a datagram to the observer, if there is one. Refusals are not reported."""
        data = flight.data
        if self.observer is not None and data is not None:
            now = self.clock()
            self.observer(kind, now, flight.source, flight.destination, data, reason, flight.number)


def _known[T](table: dict[str, list[T]], name: str) -> list[T]:
    """Look up a name in a table of the simulated DNS, and fail as ``getaddrinfo`` does if the name is unknown."""
    records = table.get(_dns(name))
    if not records:
        raise socket.gaierror(socket.EAI_NONAME, f"{name}: unknown in this simulation")
    return list(records)


def _dns(name: str) -> str:
    """Normalize a name for comparison, as DNS does."""
    return name.lower().removesuffix(".")
