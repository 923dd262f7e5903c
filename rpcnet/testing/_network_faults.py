"""The methods of ``SimulatedCluster`` that disturb the network: partitions, latency, loss and so on, and its DNS.

A *link* is one direction between two hosts. These methods validate their arguments, record the change in the trace, and
change the settings of links. ``MemoryNetwork`` then applies those settings to each datagram.

The rules of this file:

* An argument of the type ``Hosts`` is a ``SimulatedNode``, the address of another host such as a server, a collection
  of these, or None. None means every host, including future ones.
* A method changes only the direction from source to destination, unless its name or ``both_ways`` says otherwise.
* Traffic from a host to itself is unaffected, even if the host is on both sides. The exception is a change with None as
  its source or destination, which applies to such traffic too.
* A change applies to the datagrams that are sent from now on. The faults of a link combine in this order: a partition
  drops everything; a datagram that passes may be dropped by chance or for its size; the rest are held or delayed.
* An invalid argument raises a ConfigError before anything is changed or recorded in the trace.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import attrs

from rpcnet._simulator.net.latency import AnyLatency, Latency, as_latency
from rpcnet._simulator.net.memory import Link, LinkSettings
from rpcnet._simulator.net.memory_links import Bottleneck
from rpcnet._simulator.traces.fields import ALL, LinkChange
from rpcnet.errors import ConfigError

from ._arguments import Host, Hosts, hosts_of, names_of, records_of
from ._cluster_state import ClusterState
from ._nodes import SimulatedNode

__all__ = ["Hosts", "NetworkFaults"]

_Pairs = list[tuple[str | None, str | None]]
"""Links, each as the IP addresses of its source and its destination. None stands for every host."""


class NetworkFaults(ClusterState):
    """Operations on the network of a cluster."""

    def links(self) -> tuple[Link, ...]:
        """Return every directed link between hosts, with its settings and statistics.

        For hosts without a node and without open sockets, only links that carried something are included.
        """
        names = {node.host: node.name for node in self._nodes}
        return self._network.links(lambda host: names.get(host, host))

    # --- cuts

    def partition(self, one: Hosts, other: Hosts) -> None:
        """Drop everything between two groups of hosts, in both directions."""
        self._separate("partition", one, other, is_blocked=True)

    def partition_oneway(self, source: Hosts, destination: Hosts) -> None:
        """Drop everything from one host to another, in one direction."""
        self._change("partition", source, destination, is_blocked=True)

    def repair(self, one: Hosts = None, other: Hosts = None) -> None:
        """End all partitions, or those between two hosts or groups, in both directions."""
        if one is None and other is None:
            self._note_fault("network", "repair", LinkChange("repair"))
            self._network.repair()
        else:
            self._separate("repair", one, other, is_blocked=False)

    def repair_oneway(self, source: Hosts, destination: Hosts) -> None:
        """End the partitions from one host to another, in one direction."""
        self._change("repair", source, destination, is_blocked=False)

    def _separate(self, what: str, one: Hosts, other: Hosts, *, is_blocked: bool) -> None:
        """Cut or repair the links between two groups of hosts, and record that in the trace."""
        first_group = self._hosts(one, what)
        second_group = self._hosts(other, what)
        change = LinkChange(what, tuple(_names(first_group)), tuple(_names(second_group)))
        self._note_fault("network", f"{what} {_names(first_group)} | {_names(second_group)}", change)
        for pair in _pairs(first_group, second_group, both_ways=True):
            self._network.change(*pair, is_blocked=is_blocked)

    # --- holding back

    def hold(self, one: Hosts, other: Hosts) -> None:
        """Hold datagrams between two hosts back, in both directions, until they are released.

        A link holds up to 4096 datagrams and drops the rest.
        """
        self._change("hold", one, other, both_ways=True, is_held=True)

    def hold_oneway(self, source: Hosts, destination: Hosts) -> None:
        """Hold datagrams from one host to another back, in one direction, until they are released."""
        self._change("hold", source, destination, is_held=True)

    def release(self, one: Hosts = None, other: Hosts = None) -> None:
        """Release the datagrams held between two hosts, or everywhere, in order and in both directions.

        They arrive after the latency of a single datagram. Datagrams that a partition has cut off in the meantime are
        lost. Nothing more is held.
        """
        self._change("release", one, other, both_ways=True, is_held=False)

    def release_oneway(self, source: Hosts, destination: Hosts) -> None:
        """Release the datagrams held from one host to another, in order; hold nothing more."""
        self._change("release", source, destination, is_held=False)

    # --- settings of links

    def set_latency(
        self,
        source: Hosts,
        destination: Hosts,
        latency: AnyLatency | float,
        high: float | None = None,
        *,
        both_ways: bool = False,
    ) -> None:
        """Set the latency of datagrams from one node to another.

        Args:
            source: the sender.
            destination: the receiver.
            latency: a distribution, or seconds; the minimum if ``high`` is given.
            high: the maximum in seconds; the latency is uniform between the two.
            both_ways: whether to apply it in the other direction, too.

        Raises:
            ConfigError: a number is out of range.
        """
        argument: object = latency
        if isinstance(argument, tuple | list):
            raise ConfigError(f"set_latency: {latency!r}: pass a range as two arguments, latency and high")
        if high is None:
            latency = as_latency(latency, "set_latency")
        elif isinstance(latency, AnyLatency):
            raise TypeError("set_latency: takes a distribution or numbers, not both")
        else:
            latency = Latency.between(latency, high)
        # `latency` is passed twice: as the value that the trace shows, and as the field of `LinkSettings`.
        self._change("latency", source, destination, latency, both_ways=both_ways, latency=latency)

    def set_bandwidth(
        self,
        source: Hosts,
        destination: Hosts,
        bits_per_second: float | None,
        *,
        queue: float = 0.1,
        both_ways: bool = False,
    ) -> None:
        """Send all datagrams from the sources to the destinations through one line, which they share.

        Args:
            source: the senders.
            destination: the receivers.
            bits_per_second: the bandwidth, including the headers of IP and UDP; None for no limit.
            queue: the seconds for which a datagram may wait for the line. Further ones are dropped.
            both_ways: whether the other direction gets such a line, too.

        Raises:
            ConfigError: a number is out of range.
        """
        value = "unlimited" if bits_per_second is None else f"{bits_per_second} bit/s, with a queue of {queue} s"
        sources = cast("Hosts", self._hosts(source, "set_bandwidth"))
        destinations = cast("Hosts", self._hosts(destination, "set_bandwidth"))
        directions = [(sources, destinations)]
        if both_ways:
            directions.append((destinations, sources))
        for senders, receivers in directions:
            # Each direction has a line of its own, so `_change` cannot set both directions in one call.
            line = None if bits_per_second is None else Bottleneck(bits_per_second, queue)
            self._change("bandwidth", senders, receivers, value, bottleneck=line)

    def set_loss(self, source: Hosts, destination: Hosts, probability: float, *, both_ways: bool = False) -> None:
        """Drop datagrams from one node to another with a probability.

        Raises:
            ConfigError: the probability is not between 0 and 1.
        """
        self._change("loss", source, destination, probability, both_ways=both_ways, loss=probability)

    def set_duplication(
        self, source: Hosts, destination: Hosts, probability: float, *, both_ways: bool = False
    ) -> None:
        """Duplicate datagrams from one node to another with a probability; the copy has a latency of its own.

        Raises:
            ConfigError: the probability is not between 0 and 1.
        """
        self._change("duplication", source, destination, probability, both_ways=both_ways, duplication=probability)

    def set_reordering(
        self, source: Hosts, destination: Hosts, probability: float, *, by: float = 0.01, both_ways: bool = False
    ) -> None:
        """Delay datagrams from one node to another with a probability, so that later ones overtake them.

        Args:
            source: the sender.
            destination: the receiver.
            probability: the fraction of datagrams to delay.
            by: the maximum delay in seconds; the minimum is half of it.
            both_ways: whether to apply it in the other direction, too.

        Raises:
            ConfigError: the probability is not between 0 and 1, or ``by`` is out of range.
        """
        changes = {"reordering": probability, "reordered_by": by}
        self._change("reordering", source, destination, f"{probability} by {by}", both_ways=both_ways, **changes)

    def set_mtu(
        self, source: Hosts, destination: Hosts, size: int, *, refused: bool = False, both_ways: bool = False
    ) -> None:
        """Limit the size of datagrams from one node to another.

        rpcnet sends at most 1200 bytes between hosts, which every path carries, so only a smaller size has an effect.
        QUIC requires datagrams of 1200 bytes for the handshake, so no new connection succeeds over such a path; an
        existing one loses its large datagrams.

        Args:
            source: the sender.
            destination: the receiver.
            size: the largest payload, in bytes.
            refused: whether sending a larger datagram fails with EMSGSIZE, as when the kernel knows the limit.
                Otherwise it is dropped silently on the path, as behind a firewall that blocks ICMP.
            both_ways: whether to apply it in the other direction, too.

        Raises:
            ConfigError: the size is out of range.
        """
        value = f"{size}{' refused' if refused else ''}"
        changes = {"mtu": size, "refuses_larger": refused}
        self._change("mtu", source, destination, value, both_ways=both_ways, **changes)

    def _change(
        self,
        what: str,
        source: Hosts,
        destination: Hosts,
        value: object = None,
        *,
        both_ways: bool = False,
        **changes: Any,
    ) -> None:
        """Change settings of links, and record it in the trace.

        Args:
            what: the operation, or the name of the setting.
            source: the senders.
            destination: the receivers.
            value: the new value, as shown in the trace; None for an operation without one.
            both_ways: whether to change the other direction, too.
            **changes: fields of :class:`LinkSettings`.

        Raises:
            ConfigError: a host or a value is invalid; nothing has changed.
        """
        LinkSettings(**changes)  # This validates the values.
        operation = what if value is None else f"set_{what}"  # The name of the public method, for error messages.
        sources = self._hosts(source, operation)
        destinations = self._hosts(destination, operation)
        arrow = "<->" if both_ways else "->"
        description = f"{what} {', '.join(_names(sources))} {arrow} {', '.join(_names(destinations))}"
        if value is not None:
            description += f" is {value}"
        shown_value = "" if value is None else str(value)
        change = LinkChange(what, tuple(_names(sources)), tuple(_names(destinations)), not both_ways, shown_value)
        self._note_fault("network", description, change)
        for pair in _pairs(sources, destinations, both_ways=both_ways):
            self._network.change(*pair, **changes)

    def _hosts(self, hosts: Hosts, what: str) -> tuple[Host | None, ...]:
        """Validate an argument of the method ``what``, and return its hosts. For every host, the result has None."""
        return hosts_of(hosts, self.nodes, self._network, what)

    # --- names

    def set_name(self, name: str, ips: Sequence[str]) -> None:
        """Set the IP addresses of a name in DNS from now on. With no addresses, the name is unknown.

        Raises:
            ConfigError: the name or an address is invalid.
        """
        addresses = names_of(name, ips, "set_name")
        self._note_fault("network", f"{name} is {addresses}")
        self._network.set_name(name, addresses)

    def set_service(self, name: str, records: Sequence[tuple[int, int, int, str]]) -> None:
        """Set the SRV records of a name in DNS from now on. With no records, the name is unknown.

        Args:
            name: for example ``"_rpcnet._udp.example.org"``.
            records: the priority, weight, port and target of each record.

        Raises:
            ConfigError: the name or a record is invalid.
        """
        valid_records = records_of(name, records, "set_service")
        self._note_fault("network", f"{name} is {[attrs.astuple(record) for record in valid_records]}")
        self._network.set_service(name, valid_records)


def _names(hosts: Sequence[Host | None]) -> list[str]:
    """Return the names under which hosts appear in the trace."""
    return [_name(host) for host in hosts]


def _name(host: Host | None) -> str:
    if host is None:
        return ALL
    return host if isinstance(host, str) else host.name


def _ip(host: Host | None) -> str | None:
    """Return the IP address of a host. A string is an IP address already, and None stays None."""
    return host.host if isinstance(host, SimulatedNode) else host


def _pairs(sources: Sequence[Host | None], destinations: Sequence[Host | None], *, both_ways: bool = False) -> _Pairs:
    """Return the link from each source to each destination, except from a host to itself."""
    pairs: _Pairs = []
    for source in map(_ip, sources):
        for destination in map(_ip, destinations):
            if source is not None and source == destination:
                continue
            pairs.append((source, destination))
            if both_ways and (source, destination) != (None, None):
                pairs.append((destination, source))
    return pairs
