"""The links of the simulated network, with their settings and statistics.

A *link* leads from one host to another, in one direction. Its settings, such as latency and loss, are how a test
injects faults. ``memory_network.py`` looks up the link of each datagram in a ``LinkTable``, and applies the settings.

The rules of this file:

* A link is created on demand, by its first datagram or setting.
* A change may name None as its source or destination, which means every host. Such a change is kept as a *rule*, so
  that it also applies to links that are created later. If several changes apply to a link, the latest one wins.
* Invalid settings are rejected before anything changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Literal

import attrs

from rpcnet._net.addresses import Address
from rpcnet._net.ports import SAFE_DATAGRAM_BYTES
from rpcnet._util.checks import check_number, check_whole, is_between
from rpcnet.errors import ConfigError

from .latency import MAX_LATENCY, AnyLatency, Latency

DatagramKind = Literal["sent", "held", "delivered", "lost", "blocked", "refused"]
"""What happens to a datagram:

* ``sent``: the network has accepted it from its sender.
* ``held``: a link holds it back.
* ``delivered``: it was added to the queue of its receiver.
* ``lost``: it was lost on its way.
* ``blocked``: it was lost to a partition.
* ``refused``: its sender could not send it, or it reached a closed port.
"""
DatagramObserver = Callable[[DatagramKind, float, Address, Address, bytes, str, int], None]
"""Called for each step of a datagram. The arguments are the kind, the virtual time, the source, the destination, the
payload, the reason if the datagram is lost or refused, and a number that identifies it (0 if it was never accepted).
"""

_MAX_BYTES = 65_535
_HEADER_BYTES = 28  # IPv4 and UDP


@attrs.define(eq=False)
class Bottleneck:
    """A line with a limited bandwidth, which several links may share. If its queue is full, new datagrams are lost."""

    bits_per_second: float
    queue: float
    """The seconds for which a datagram may wait for the line."""
    _free_at: float = attrs.field(default=0.0, init=False, repr=False)
    """The time at which the line has sent everything that is queued."""

    def __attrs_post_init__(self) -> None:
        check_number("bits_per_second", self.bits_per_second, 1.0, 1e15)
        check_number("queue", self.queue, 0.0, MAX_LATENCY)

    def enqueue(self, size: int, now: float) -> float | None:
        """Queue a payload of this size, and return the seconds until it is sent; None if the queue is full."""
        if self._free_at - now > self.queue:
            return None
        # The datagram waits until the line is free, and then occupies the line for as long as its bits take.
        self._free_at = max(self._free_at, now) + 8 * (size + _HEADER_BYTES) / self.bits_per_second
        return self._free_at - now


@attrs.frozen
class LinkSettings:
    """The effects of a link on its datagrams."""

    latency: AnyLatency = attrs.field(factory=lambda: Latency(0.001, 0.0))
    """The latency of datagrams."""
    loss: float = 0.0
    """The probability that a datagram is lost."""
    duplication: float = 0.0
    """The probability that a datagram is duplicated; the copy has a latency of its own."""
    reordering: float = 0.0
    """The probability that a datagram is delayed, so that others overtake it."""
    reordered_by: float = 0.01
    """The maximum of this delay in seconds; the minimum is half of it."""
    mtu: int = SAFE_DATAGRAM_BYTES
    """The largest payload that passes, in bytes. Ports send at most 1200."""
    refuses_larger: bool = False
    """Whether larger datagrams are refused to the sender, like EMSGSIZE, instead of being dropped silently on the path.
    """
    is_blocked: bool = False
    """Whether everything is dropped, as in a partition."""
    is_held: bool = False
    """Whether datagrams are held back until they are released."""
    bottleneck: Bottleneck | None = None
    """Limits the bandwidth, with the attributes ``bits_per_second`` and ``queue``."""

    def __attrs_post_init__(self) -> None:
        self.latency.check()
        for field in ("loss", "duplication", "reordering"):
            value = getattr(self, field)
            if not is_between(value, 0.0, 1.0):
                raise ConfigError(f"{field} = {value!r}: must be a probability, between 0 and 1")
        check_number("reordered_by", self.reordered_by, 0.0, MAX_LATENCY)
        mtu: object = self.mtu
        check_whole("mtu", mtu, 1, _MAX_BYTES)


@attrs.frozen
class Link:
    """A snapshot of one direction between two hosts: its settings, and counts of datagrams."""

    source: str
    """The name of the sending node; the IP address if the host has no node."""
    destination: str
    """The name of the receiving node; the IP address if the host has no node."""
    settings: LinkSettings
    """The effects on its datagrams."""
    sent: int
    """Accepted from the sender."""
    delivered: int
    """Added to the queue of the receiver, including duplicates."""
    lost: int
    """Lost by chance, because of their size, because a limit was exceeded, or because the destination was closed."""
    blocked: int
    """Lost to a partition."""
    duplicated: int
    """Duplicated."""
    reordered: int
    """Delayed, so that others overtake them."""
    waiting: int
    """Held back now."""
    flying: int
    """In flight now."""


@attrs.define(eq=False)
class LinkState[T]:
    """The mutable state of a link. The counters are those of :class:`Link`, and ``T`` is the type of a datagram."""

    settings: LinkSettings
    fixed: float | None = None
    """The latency if it is the same for all datagrams, and otherwise None."""
    is_plain: bool = True
    """Whether the link has no fault that drops, holds, reorders or duplicates datagrams. This selects a fast path."""
    waiting: deque[T] = attrs.field(factory=deque)
    """The datagrams held back."""
    sent: int = 0
    delivered: int = 0
    lost: int = 0
    blocked: int = 0
    duplicated: int = 0
    reordered: int = 0
    flying: int = 0

    def set(self, settings: LinkSettings) -> None:
        """Replace the settings, and update the fields that are derived from them."""
        self.settings = settings
        self.fixed = settings.latency.fixed
        self.is_plain = (
            settings.loss == settings.duplication == settings.reordering == 0.0
            and settings.mtu >= SAFE_DATAGRAM_BYTES
            and not (settings.is_blocked or settings.is_held)
        )

    def view(self, source: str, destination: str) -> Link:
        """Return a snapshot for users."""
        counters = ("sent", "delivered", "lost", "blocked", "duplicated", "reordered", "flying")
        counts: dict[str, Any] = {name: getattr(self, name) for name in counters}
        return Link(source, destination, self.settings, waiting=len(self.waiting), **counts)


class LinkTable[T]:
    """All links, by source and destination.

    Args:
        default: the initial settings of links.
    """

    def __init__(self, default: LinkSettings) -> None:
        self._default = default
        self._rules: dict[tuple[str | None, str | None, tuple[str, ...]], dict[str, Any]] = {}
        """The rules, oldest first, by (source, destination, names of the changed fields). Each has the new values."""
        self._links: dict[tuple[str, str], LinkState[T]] = {}

    def find(self, source: str, destination: str) -> LinkState[T]:
        """Return the link from one host to another, and create it if it does not exist yet."""
        link = self._links.get((source, destination))
        if link is None:
            link = self._links[source, destination] = LinkState(self._default)
            link.set(self._settings_of(source, destination))  # This also computes `fixed` and `is_plain`.
        return link

    def change(self, source: str | None, destination: str | None, **changes: Any) -> list[LinkState[T]]:
        """Change settings of links, and return the affected links that exist already.

        Args:
            source: the sending host; None for all of them, including future ones.
            destination: the receiving host; None for all of them, including future ones.
            **changes: fields of :class:`LinkSettings`.

        Raises:
            ConfigError: a value is out of range; nothing has changed.
        """
        attrs.evolve(self._default, **changes)  # This validates the values.
        if source is not None and destination is not None:
            links = [self.find(source, destination)]
        else:
            key = (source, destination, tuple(changes))
            # The latest rule must be applied last. Assigning to an existing key would keep the old rule's position.
            self._rules.pop(key, None)
            self._rules[key] = changes
            links = [
                link
                for (start, end), link in self._links.items()
                if source in (None, start) and destination in (None, end)
            ]
        for link in links:
            link.set(attrs.evolve(link.settings, **changes))
        return links

    def clear(self, **changes: Any) -> list[LinkState[T]]:
        """Change settings of all links, present and future, and return the existing links.

        Unlike ``change(None, None)``, this adds no rule, but changes the default. So the rules for the same fields are
        discarded, because they would override the new default in future links.
        """
        for source, destination, fields in list(self._rules):
            if any(field in changes for field in fields):
                del self._rules[source, destination, fields]
        self._default = attrs.evolve(self._default, **changes)
        for link in self._links.values():
            link.set(attrs.evolve(link.settings, **changes))
        return list(self._links.values())

    def views(
        self, hosts: Iterable[str], is_complete: Callable[[str], bool], name_of: Callable[[str], str]
    ) -> tuple[Link, ...]:
        """Return snapshots of the links between hosts, sorted in the order of the hosts.

        Args:
            hosts: the IP addresses of the hosts.
            is_complete: returns whether the links of a host are wanted even if they were never used. Such a link is
                included if this is true for both of its ends.
            name_of: returns the name of a host for the snapshot.
        """
        names = {host: name_of(host) for host in hosts}
        rank = {host: index for index, host in enumerate(names)}
        # Show a link if `is_complete` accepts both of its ends, or if the link exists already.
        complete = [host for host in names if is_complete(host)]
        shown = {(source, destination): None for source in complete for destination in complete}
        for source, destination in self._links:
            if source in names and destination in names:
                shown[source, destination] = None
        return tuple(
            self.find(source, destination).view(names[source], names[destination])
            for source, destination in sorted(shown, key=lambda ends: (rank[ends[0]], rank[ends[1]]))
            if source != destination
        )

    def _settings_of(self, source: str, destination: str) -> LinkSettings:
        """Return the settings of a new link: the default, changed by every rule that matches."""
        settings = self._default
        for (start, end, _), changes in self._rules.items():
            if start in (None, source) and end in (None, destination):
                settings = attrs.evolve(settings, **changes)
        return settings
