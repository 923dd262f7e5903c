"""Membership's side of the UDP port: sealed datagrams in both directions, and full-state exchanges over streams.

Membership is the gossip protocol with which nodes find each other and detect failures. Its task sees the network only
through a :class:`MembershipPort`, which the node's ``Endpoint`` feeds. Small messages travel as *sealed* (encrypted)
datagrams. In a *full-state exchange*, two nodes swap their whole lists of members over a QUIC stream.

The rules of this file:

* A datagram is processed as soon as it is read, in a callback, which saves an iteration of Trio's scheduler for each.
* All other input waits in one bounded inbox, and so do datagrams while the membership task restarts. When the inbox is
  full, the newest item is dropped and counted, as the network would do.
* Sending a datagram never waits. A state exchange does wait, and its caller sets the timeout.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from typing import TypeAlias

import attrs
import msgspec
import trio

from rpcnet._core.membership.exchanges import ReceivedRecord
from rpcnet._core.membership.message_codec import KINDS
from rpcnet._net.rpc.server_session import StateRequest
from rpcnet._util.by_fields import ByFields

from .addresses import format_address, parse_address
from .ports import Address

_INBOX_SIZE = 8192
_parsed = lru_cache(maxsize=1024)(parse_address)
_FIRST_OF_NAME = [KINDS.index(name) for name in KINDS]
"""For the number of each kind of datagram, the first number with the same name in ``KINDS``.

Several kinds can have the same name, and are counted together under that first number.
"""


class ReceivedDatagram(msgspec.Struct, frozen=True):
    """A decrypted membership datagram."""

    payload: bytes
    source: str
    """The address that it came from."""
    at: float
    """When it was read, in Trio time."""


@attrs.frozen
class ReceivedRecords:
    """The members that a node listed when this node joined through it."""

    records: tuple[ReceivedRecord, ...]
    """The node's members, itself included."""
    address: str
    taken: trio.Event = attrs.field(eq=False)
    """Set when membership has merged the records."""


class ReceivedRefusal(msgspec.Struct, frozen=True):
    """A report by the network that nothing listens at an address; only a hint, because it is easily forged."""

    address: str
    """The address that refuses, in the form in which the last datagram was addressed to it; the host may be a name."""
    at: float
    """When it was read, in Trio time."""


Inbound: TypeAlias = "ReceivedDatagram | ReceivedRefusal | ReceivedRecords | StateRequest"
Accepts: TypeAlias = Callable[[bytes], bool]
"""Returns whether an answer comes from a node of this cluster."""


@attrs.frozen(eq=False, repr=False)
class DatagramCount(ByFields):
    """The number and size of the datagrams of one kind."""

    datagrams: int
    """The number of datagrams."""
    bytes: int
    """Their size in bytes, without sealing."""


class _Tally:
    """Counts datagrams by kind, which is their first byte."""

    def __init__(self) -> None:
        self._datagrams = [0] * len(KINDS)
        self._bytes = [0] * len(KINDS)

    def add(self, payload: bytes) -> None:
        kind = _FIRST_OF_NAME[payload[0]] if payload and payload[0] < len(KINDS) else 0  # 0 is "unknown".
        self._datagrams[kind] += 1
        self._bytes[kind] += len(payload)

    @property
    def total(self) -> DatagramCount:
        return DatagramCount(sum(self._datagrams), sum(self._bytes))

    def by_kind(self) -> dict[str, DatagramCount]:
        counts = zip(KINDS, self._datagrams, self._bytes, strict=True)
        return {kind: DatagramCount(datagrams, size) for kind, datagrams, size in counts if datagrams}


@attrs.frozen
class MembershipPortStatistics:
    """Counters of membership's side of the port."""

    sent: int
    """Datagrams passed to the port."""
    sent_bytes: int
    """Their size in bytes, before sealing."""
    dropped: int
    """Inbound items dropped because the inbox was full."""
    malformed: int
    """Items from members that membership could not decode."""
    sent_kinds: Mapping[str, DatagramCount] = attrs.field(hash=False)
    """Sent datagrams by purpose: pings, answers to them, news."""
    received_kinds: Mapping[str, DatagramCount] = attrs.field(hash=False)
    """Received datagrams by purpose, including those dropped afterwards."""


class MembershipPort:
    """The port as the membership task uses it.

    Args:
        send: seals a payload and sends it to an address.
        exchange: implements :meth:`exchange`; takes the address, the request, the name and ``accepts``.
        is_connected: returns whether there is an open connection to an address, with that name.
    """

    def __init__(
        self,
        send: Callable[[bytes, Address], None],
        exchange: Callable[[str, bytes, str | None, Accepts | None], Awaitable[bytes]],
        is_connected: Callable[[str, str], bool],
    ) -> None:
        self.is_connected = is_connected
        """Returns whether there is an open connection to an address, with that name."""
        self._send = send
        self._exchange = exchange
        self._put, self._get = trio.open_memory_channel["Inbound"](_INBOX_SIZE)
        self._sent = _Tally()
        self._received = _Tally()
        self._dropped = 0
        self._malformed = 0
        # The port only holds the next three functions, so that parts of the node can reach each other. The membership
        # task sets `on_datagram` and `count_pings`, and the endpoint sets `hash_of_keys`.
        self.on_datagram: Callable[[ReceivedDatagram], None] | None = None
        """Processes a datagram, and must not raise; None while there is no membership task."""
        self.hash_of_keys: Callable[[], int] = lambda: 0
        """Returns a 32-bit hash of the key ring, which holds the keys that seal datagrams. Membership reads it."""
        self.count_pings: Callable[[], int] = lambda: 0
        """Returns how many pings of other nodes have arrived. The checks of the node's own address read it."""
        self.left: trio.Event = trio.Event()
        """Set by membership when this node's goodbye has been sent often enough. A node that leaves waits for it."""

    def statistics(self) -> MembershipPortStatistics:
        sent = self._sent.total
        return MembershipPortStatistics(
            sent=sent.datagrams,
            sent_bytes=sent.bytes,
            dropped=self._dropped,
            malformed=self._malformed,
            sent_kinds=self._sent.by_kind(),
            received_kinds=self._received.by_kind(),
        )

    def deliver(self, item: Inbound) -> bool:
        """Put an item into the inbox; return False if it was full."""
        try:
            self._put.send_nowait(item)
        except trio.WouldBlock:
            self._dropped += 1
            return False
        return True

    def deliver_datagram(self, payload: bytes, source: Address, at: float) -> None:
        """Pass a decrypted datagram to the membership task now, or keep it in the inbox while there is no such task."""
        self._received.add(payload)
        datagram = ReceivedDatagram(payload, format_address(source), at)
        if self.on_datagram is None:
            self.deliver(datagram)
        else:
            self.on_datagram(datagram)

    def deliver_refused(self, address: Address, at: float) -> None:
        self.deliver(ReceivedRefusal(format_address(address), at))

    def deliver_request(self, request: StateRequest) -> None:
        self.deliver(request)

    def count_malformed(self) -> None:
        self._malformed += 1

    async def receive(self) -> Inbound:
        """Return the next item. A checkpoint; cancelling loses nothing."""
        return await self._get.receive()

    def receive_nowait(self) -> Inbound | None:
        """Return the next item if there is one."""
        try:
            return self._get.receive_nowait()
        except trio.WouldBlock:
            return None

    def send(self, address: str, payload: bytes) -> None:
        """Seal a payload and send it, without any guarantee of delivery."""
        self._sent.add(payload)
        self._send(payload, _parsed(address))

    async def exchange(
        self, address: str, request: bytes, name: str | None = None, *, accepts: Accepts | None = None
    ) -> bytes:
        """Send a request to a node over a stream and return its answer. A checkpoint; cancelling abandons the exchange.

        Args:
            address: the node's address.
            request: the encoded request.
            name: the name that the peer must prove; None for any node of the cluster.
            accepts: checks that the answer comes from this cluster, before the nodes compare their gossip keys.

        Raises:
            RpcNetError: the node cannot be reached or rejects this one, or its answer is not accepted.
        """
        return await self._exchange(address, request, name, accepts)
