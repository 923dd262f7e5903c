"""Limits on new connections, per address and in total, and on the cost of unverified peers.

Anyone can send the first packet of a QUIC connection, with a forged source address, and each handshake costs memory and
CPU time. A QUIC endpoint therefore asks its :class:`Admission` at each step of a connection that it accepts::

    judge     for the first packet: admit it, ask for a token, or refuse it
    begin     when the handshake starts; returns the connection's `Claim`
    take      for each further datagram of the handshake
    verify    when the peer's certificate has been verified: is there room for the connection?
    end       when the connection has ended

An address is *proved* when a token that was sent there has come back (Retry, RFC 9000, 8.1.2), or when the peer behind
it has been verified.

The rules of this file:

* Traffic from an unproved address never counts against that address, because the address may be forged.
* All unproved addresses together share a quarter of the concurrent handshakes, and may start as many handshakes per
  second as one proved address. Beyond that, the server asks for a token, which costs no memory and a tenth of the work.
  So a flood from forged addresses leaves room and time for real clients.
* Each proved address may also have at most a quarter of the concurrent handshakes.
* Each handshake may receive an equal share of ``max_unauthenticated_bytes``, which bounds its memory.
* IPv6 addresses count by their first 64 bits, which identify a site.
* A rejected client is told why, in a message that names the limit and its value; see :class:`Verdict`.
"""

from __future__ import annotations

import enum
import ipaddress
from collections import OrderedDict

import msgspec

from rpcnet._net.addresses import Address
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.config import RpcConfig

_SHARE = 4
"""One proved address, or all unproved addresses together, may have one in this many of the handshakes."""
_MAX_ORIGINS = 4096
_MAX_DELAYED = 4096
_MAX_DELAY = 1.2
"""Seconds after which a delayed client is told why. Clients repeat a first packet after 0.2, 0.6 and 1.4 seconds."""
# The bits in the first byte of a packet that mark it as early data (0-RTT; RFC 9000, 17.2.3).
_LONG_HEADER = 0x80
_TYPE_MASK = 0x30
_EARLY_TYPE = 0x10


class Verdict(enum.Enum):
    """How to handle the first packet of a connection."""

    ADMIT = enum.auto()
    """Start a handshake."""
    RETRY = enum.auto()
    """Answer with a token and forget the packet."""
    REFUSE = enum.auto()
    """There is no room for another handshake: answer with :attr:`Admission.reason`, and forget the packet."""
    DELAY = enum.auto()
    """The rate limit is reached: drop the packet, because the client repeats it and then usually gets in.

    A client that has tried for ``_MAX_DELAY`` seconds gets an answer, as for REFUSE.
    """


class _Allowance(msgspec.Struct, eq=False):
    """A rate limit: a token bucket of *permits*, so named because "token" means a Retry token in this file.

    The bucket holds the permits of one second. Its user calls :meth:`has_room`, and takes a permit from ``left``.
    """

    rate: float
    """Permits per second."""
    left: float
    at: float
    """When ``left`` was last refilled."""

    def has_room(self, now: float) -> bool:
        """Refill the bucket, and return whether it has a permit."""
        self.left = min(self.rate, self.left + max(0.0, now - self.at) * self.rate)
        self.at = now
        return self.left >= 1.0


class _Origin(msgspec.Struct, eq=False):
    """The connections of one address. For IPv6, "address" means a whole /64; see :func:`block_of`."""

    proved: _Allowance
    """Limits the rate of the handshakes for which the address was proved."""
    verified: int = 0
    """Connections of verified peers."""
    handshakes: int = 0
    """Connections in mid-handshake whose address was proved."""
    claims: int = 0
    """All connections that started there and have not ended."""


class Claim(msgspec.Struct, eq=False):
    """One accepted connection, as it counts towards the limits.

    A claim starts in the first of these states, and :meth:`Admission.verify` moves it to one of the other three::

        state         marked by          counts towards
        handshaking   `is_handshaking`   the limits on handshakes, which differ with `is_proved`
        established   `is_verified`      `max_connections` and `max_connections_per_address`
        reserved      `reserved_for`     only the peer's entry in `Admission.reserved`
        refused       none of the three  none of these limits; the peer is verified, but there was no room

    In every state, the claim also counts in ``origin.claims`` and ``Admission.accepted``, until :meth:`Admission.end`.
    """

    origin: _Origin
    """The counters of the address from which the connection has started."""
    is_proved: bool
    """Whether the address was proved before the handshake started."""
    is_handshaking: bool = True
    """Whether the handshake is in progress."""
    is_verified: bool = False
    """Whether the peer is verified, and within the limits of its address."""
    reserved_for: str | None = None
    """The name whose reserved connections include this one. It does not count towards the limits then."""
    bytes_left: int = 0
    """Bytes of datagrams that are still accepted during the handshake."""


class Admission:
    """Decides which connections to accept, and counts them.

    Args:
        config: the limits.
    """

    def __init__(self, config: RpcConfig) -> None:
        self._config = config
        self._share = max(1, config.max_unauthenticated // _SHARE)  # A quarter of the concurrent handshakes.
        self._bytes = config.max_unauthenticated_bytes // config.max_unauthenticated
        """The bytes that one handshake may receive."""
        self._origins: OrderedDict[str, _Origin] = OrderedDict()
        """The state of each address, least recently active first."""
        rate = config.max_handshakes_per_second
        self._unproved = 0
        """The number of handshakes in progress whose address is not proved."""
        # Each bucket starts full: its arguments are the rate, the permits that are left, and the time.
        self._unproved_rate = _Allowance(rate, rate, 0.0)
        """Limits the rate of the handshakes of all unproved addresses together."""
        self._answers = _Allowance(rate, rate, 0.0)  # Limits how often rejections are answered.
        self._delayed_since: BoundedDict[bytes, float] = BoundedDict(_MAX_DELAYED)
        """When the first packet with each connection id was first dropped by the rate limit."""
        self._verified = 0
        """The connections of verified peers that count towards ``max_connections``."""
        self.reserved: dict[str, int] = {}
        """How many more connections the peers with a name may have beyond the limits. The endpoint fills this in."""
        self.reason = ""
        """The limit that caused the last rejection."""
        self.accepted = 0
        """Connections that other nodes opened."""
        self.handshaking = 0
        """Accepted connections in mid-handshake."""

    def judge(self, source: Address, now: float, *, is_proved: bool) -> Verdict:
        """Return how to handle the first packet of a connection.

        Args:
            source: its source address, which may be forged.
            now: the current time.
            is_proved: whether the packet carries a token that was sent to that address.
        """
        config = self._config
        if self.handshaking >= config.max_unauthenticated:
            return self._refuse(f"RpcConfig.max_unauthenticated = {config.max_unauthenticated} is reached")
        origin = self._origins.get(block_of(source[0]))
        if is_proved:
            if origin is None:  # Nothing is counted against this address yet.
                return Verdict.ADMIT
            if origin.handshakes >= self._share:
                limit = f"RpcConfig.max_unauthenticated = {config.max_unauthenticated}"
                return self._refuse(f"a quarter of {limit} is reached by this address")
            if not origin.proved.has_room(now):
                limit = f"RpcConfig.max_handshakes_per_second = {config.max_handshakes_per_second:g}"
                self._refuse(f"{limit} is reached by this address")  # Only records the reason.
                return Verdict.DELAY
            return Verdict.ADMIT
        # The address may be forged, so the limits of an address never lead to a refusal. At such a limit, the client
        # has to prove its address first.
        if self._unproved >= self._share or not self._unproved_rate.has_room(now):
            return Verdict.RETRY
        is_full = origin is not None and origin.claims >= config.max_connections_per_address
        return Verdict.RETRY if is_full else Verdict.ADMIT

    def _refuse(self, reason: str) -> Verdict:
        """Record the reason of a rejection in :attr:`reason`, and return the verdict REFUSE."""
        self.reason = reason
        return Verdict.REFUSE

    def has_waited(self, connection_id: bytes, now: float) -> bool:
        """Record that a first packet was delayed; return whether its client has tried long enough to be told why."""
        if connection_id not in self._delayed_since:
            self._delayed_since[connection_id] = now
        return now - self._delayed_since[connection_id] > _MAX_DELAY

    def may_answer(self, now: float) -> bool:
        """Return whether a rejection may be answered; False if there were too many answers lately."""
        has_room = self._answers.has_room(now)
        if has_room:
            self._answers.left -= 1
        return has_room

    def begin(self, source: Address, now: float, *, is_proved: bool) -> Claim:
        """Count a connection that was admitted. This takes the permit that :meth:`judge` has only checked for."""
        origin = self._origin(block_of(source[0]), now)
        origin.claims += 1
        if is_proved:
            origin.proved.left -= 1.0
            origin.handshakes += 1
        else:
            self._unproved_rate.left -= 1.0
            self._unproved += 1
        self.accepted += 1
        self.handshaking += 1
        return Claim(origin, is_proved, bytes_left=self._bytes)

    def has_room(self, claim: Claim, data: bytes) -> bool:
        """Return whether a datagram fits into the bytes that its handshake may still receive; :meth:`take` counts it.

        Early data may use half of the connection's bytes, so that the rest of the handshake always has room.
        """
        is_early = bool(data[0] & _LONG_HEADER) and data[0] & _TYPE_MASK == _EARLY_TYPE
        kept_for_handshake = self._bytes // 2 if is_early else 0
        return len(data) <= claim.bytes_left - kept_for_handshake

    def take(self, claim: Claim, data: bytes) -> bool:
        """Count a datagram of a connection in mid-handshake; return whether to process it."""
        if not self.has_room(claim, data):
            return False
        claim.bytes_left -= len(data)
        return True

    def verify(self, claim: Claim, name: str = "") -> bool:
        """Record that the peer of a connection is verified; return whether there is room for it.

        The limits on connections apply only now, after the handshake, so that a refusal and its reason are
        authenticated.
        """
        self._end_handshake(claim)
        if self.reserved.get(name):  # `name` is the peer's verified name. `end` gives the reserved connection back.
            self.reserved[name] -= 1
            claim.reserved_for = name
            return True
        claim.is_verified = self.is_within_limits(claim)
        if claim.is_verified:
            claim.origin.verified += 1
            self._verified += 1
        return claim.is_verified

    def is_within_limits(self, claim: Claim) -> bool:
        """Return whether the connection would be within the limits on connections if its peer were verified now.

        This counts nothing. But if the answer is no, it records the limit in :attr:`reason`.
        """
        config = self._config
        if self._verified >= config.max_connections:
            self._refuse(f"RpcConfig.max_connections = {config.max_connections} is reached")
        elif claim.origin.verified >= config.max_connections_per_address:
            limit = f"RpcConfig.max_connections_per_address = {config.max_connections_per_address}"
            self._refuse(f"{limit} is reached by this address")
        else:
            return True
        return False

    def end(self, claim: Claim) -> None:
        """Record that a connection has ended."""
        if claim.is_handshaking:
            self._end_handshake(claim)
        if claim.reserved_for is not None:
            self.reserved[claim.reserved_for] += 1
        claim.origin.claims -= 1
        if claim.is_verified:
            claim.origin.verified -= 1
            self._verified -= 1
        self.accepted -= 1

    def _end_handshake(self, claim: Claim) -> None:
        """Stop counting a connection as a handshake in progress."""
        claim.is_handshaking = False
        self.handshaking -= 1
        if claim.is_proved:
            claim.origin.handshakes -= 1
        else:
            self._unproved -= 1

    def _origin(self, block: str, now: float) -> _Origin:
        """Return the state of an address (from :func:`block_of`), creating it if necessary, and mark it as active."""
        origin = self._origins.get(block)
        if origin is None:
            rate = self._config.max_handshakes_per_second
            origin = self._origins[block] = _Origin(_Allowance(rate, rate, now))
            if len(self._origins) > _MAX_ORIGINS:
                self._forget_idle()
        else:
            self._origins.move_to_end(block)
        return origin

    def _forget_idle(self) -> None:
        """Forget the least recently active half of the addresses, except those with connections."""
        for block in list(self._origins)[: _MAX_ORIGINS // 2]:
            if not self._origins[block].claims:
                del self._origins[block]


def block_of(host: str) -> str:
    """Return the key under which the limits count an IP address: an IPv4 address itself, or the /64 of an IPv6 one."""
    if ":" not in host:
        return host
    without_zone = host.partition("%")[0]
    prefix = int(ipaddress.IPv6Address(without_zone)) >> 64 << 64
    return str(ipaddress.ip_address(prefix))
