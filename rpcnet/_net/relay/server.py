"""The relay: admits the clients of a cluster over WebSocket, and lends each client a UDP port.

A client that cannot use UDP opens a *tunnel* to the relay. It first sends an *authenticator*, which shows its
credentials (``handshake.py``). The relay then binds a UDP port for it, and moves datagrams between the tunnel and that
port. QUIC runs end to end, so the relay cannot read any call::

    client  <== WebSocket ==>  relay  <-- UDP -->  members of the cluster

In a tunnel, a member is identified by its *text*: the ``host:port`` that it advertises, as bytes.

The rules of this file:

* Before its authenticator, a connection has a limit of time and of bytes, and no UDP port. If there are too many such
  connections, the relay finds the address that has the most, and closes its oldest one. So idle connections cannot lock
  clients out.
* A request with an ``Origin`` header comes from a web page, and is refused: the relay has no pages.
* Only QUIC packets go out, and only to verified members (``members.py``). Only the datagrams of members that a client
  has written to go back to that client.
* A tunnel ends when its client is silent, or when the client's certificate is no longer valid. It also ends when the
  relay reaches no member, so that the client tries its other relays.
* One client name gets only a share of the tunnels. A certificate may cover all names with a prefix, and these names
  then count as one.
* A relay that is full, or whose certificate has expired, answers ``/readyz`` with 503, so that load balancers choose
  another relay.
* Whatever happens on a connection ends only that connection.

A tunnel takes three file descriptors, and a UDP socket with buffers of up to 4 MiB. The relay needs no gossip keys, and
with a user's default secret it only binds a loopback address. The log has a line for each tunnel, with the client's
name.
"""

from __future__ import annotations

import contextlib
import logging
import math
import re
import time
from collections import Counter
from http import HTTPStatus

import attrs
import trio
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, Request
from wsproto.utilities import ProtocolError

from rpcnet._net.addresses import Address
from rpcnet._net.quic.admission import block_of
from rpcnet._net.security.identity import Security, has_expired, holder_of
from rpcnet._net.udp.udp import UdpPort
from rpcnet.errors import ConfigError

from .frames import (
    CLOSE_FULL,
    CLOSE_UNAUTHENTICATED,
    DATAGRAM,
    FIND,
    MAX_DATAGRAM_BYTES,
    MEMBERS,
    REFUSED,
    SUBPROTOCOL,
    TunnelError,
    encode_frame,
)
from .handshake import CHALLENGE_BYTES, TunnelKeys, challenge_of, name_in
from .marks import bind_marked
from .members import VerifiedMembers
from .tunnel import Tunnel

log = logging.getLogger("rpcnet.relay")
_PROBE = re.compile(rb"(GET|HEAD) \S*/(livez|readyz)[ ?]")
"""Matches the request of a health check."""
_PUNYCODE = re.compile(rb"xn--", re.IGNORECASE)
"""Marks a Punycode label of a host name. wsproto would decode such a label in ``Host``, which takes quadratic time.

The relay ignores that header, so ``accept_upgrade`` overwrites the mark before wsproto sees the request.
"""
_MAX_HEAD_LINES = 128
_CHECK_INTERVAL = 5.0
"""Seconds between two checks of an open tunnel."""
_MAX_SILENT_CHECKS = 12
"""A tunnel ends if its client has sent nothing during this many checks in a row."""
_LOG_INTERVAL = 10.0
_BURST = 64
"""How many datagrams are read from a UDP port at a time."""
_BURST_SECONDS = 0.25
"""A client may be ahead of its rate limit by the bytes of this many seconds."""
_QUIC_BIT = 0x40
"""The bit that is set in the first byte of every QUIC packet (RFC 9000, 17.2 and 17.3)."""


@attrs.frozen(kw_only=True)
class RelayLimits:
    """The limits of a relay; ``rpcnet relay --help`` describes them."""

    max_clients: int = 256
    max_clients_per_name: int | None = None
    max_unauthenticated: int = 256
    max_bytes_per_second: int = 256 << 20
    handshake_timeout: float = 5.0


@attrs.define(eq=False)
class RelayCounters:
    """What a relay has done since it started."""

    clients: int = 0
    """Tunnels that are open."""
    connections: Counter[str] = attrs.field(factory=Counter)
    """Connections other than health checks, by the outcome of their handshake."""
    forwarded_bytes: Counter[str] = attrs.field(factory=Counter)
    """By direction."""
    dropped: Counter[str] = attrs.field(factory=Counter)
    """Datagrams, by reason."""


class Refusal(Exception):
    """The request gets an HTTP status instead of a WebSocket.

    ``outcome`` is the key under which the connection is counted. It is empty for a health check, which is not counted.
    """

    def __init__(self, status: int, text: str, outcome: str = "") -> None:
        super().__init__(text)
        self.outcome = outcome
        self._status = HTTPStatus(status)

    def response_to(self, request: bytes) -> bytes:
        """Return the response, which has no body for HEAD (RFC 9110, 9.3.2)."""
        head = f"HTTP/1.1 {self._status.value} {self._status.phrase}\r\nConnection: close\r\nContent-Type: text/plain"
        body = "" if request.startswith(b"HEAD ") else f"{self}\n"
        return f"{head}\r\n\r\n{body}".encode()


def accept_upgrade(head: bytes, *, is_ready: bool, is_full: bool = False) -> bytes:
    """Return the response that opens a WebSocket for the head of a request.

    Raises:
        Refusal: the request is a health check or is not acceptable, or the relay is not ready.
    """
    if probe := _PROBE.match(head):
        if probe[2] == b"livez":
            raise Refusal(200, "live")
        if not is_ready:
            raise Refusal(503, "not ready")
        if is_full:
            raise Refusal(503, "full")
        raise Refusal(200, "ready")
    if head.count(b"\n") > _MAX_HEAD_LINES:
        raise Refusal(431, f"the request has more than {_MAX_HEAD_LINES} lines", "invalid")
    handshake = WSConnection(ConnectionType.SERVER)
    request = None
    with contextlib.suppress(ProtocolError, ValueError):
        handshake.receive_data(_PUNYCODE.sub(b"xn__", head))
        request = next(handshake.events(), None)
    if isinstance(request, Request) and any(name == b"origin" for name, _ in request.extra_headers):
        raise Refusal(403, "web pages cannot use a relay", "origin")
    if not isinstance(request, Request) or SUBPROTOCOL not in request.subprotocols:
        raise Refusal(400, f"a relay of rpcnet accepts only a WebSocket for {SUBPROTOCOL}", "invalid")
    if not is_ready:
        raise Refusal(503, "the relay has not reached its cluster, or its certificate has expired", "not_ready")
    return handshake.send(AcceptConnection(SUBPROTOCOL))


class Relay:
    """Serves the connections of clients.

    Args:
        security: the credentials of the cluster.
        name: the name in the relay's certificate.
        limits: its limits.
    """

    def __init__(self, security: Security, name: str, limits: RelayLimits) -> None:
        self.security = security
        self.name = name
        self.limits = limits
        self.members = VerifiedMembers()
        self.counters = RelayCounters()
        self.unauthenticated: dict[trio.CancelScope, str] = {}
        """The cancel scope and IP address (the /64 for IPv6) of each unauthenticated connection; oldest first."""
        self._clients_by_name = Counter[str]()
        self._log_at = -math.inf

    async def serve(self, stream: trio.SocketStream) -> None:
        """Serve one connection until it ends."""
        try:
            host = stream.socket.getpeername()[0]
        except OSError:  # it has ended already
            return
        tunnel = Tunnel(stream, is_client=False)
        try:
            proved = await self._admit(tunnel, host)
            if proved is not None:
                name, chain = proved
                await self._lend_port(tunnel, host, name, chain)
        except Exception:
            log.exception("the connection from %s has failed", host)
        finally:
            tunnel.close()

    async def _admit(self, tunnel: Tunnel, host: str) -> tuple[str, list[bytes]] | None:
        """Return the name and the certificates of an authenticated client; None if the connection is refused."""
        if len(self.unauthenticated) >= self.limits.max_unauthenticated:
            # Make room: close the oldest connection of the address that has the most connections. The dict is in the
            # order of arrival, and `max` returns the first of equal candidates.
            counts = Counter(self.unauthenticated.values())
            oldest = max(self.unauthenticated, key=lambda scope: counts[self.unauthenticated[scope]])
            del self.unauthenticated[oldest]
            oldest.cancel()
        with trio.move_on_after(self.limits.handshake_timeout) as scope:
            self.unauthenticated[scope] = block_of(host)
            try:
                head = await tunnel.read_head()
                chain = await self._challenge(tunnel, head)
                return name_in(self.security, chain), chain
            except Refusal as refusal:
                tunnel.write(refusal.response_to(head))
                if refusal.outcome:
                    self._note_refusal(host, refusal.outcome, refusal)
                return None
            except TunnelError as error:
                # A connection without any bytes is not counted, because load balancers check a port in that way.
                if tunnel.has_read:
                    outcome = "unauthenticated" if error.code == CLOSE_UNAUTHENTICATED else "invalid"
                    self._note_refusal(host, outcome, error)
                tunnel.close(CLOSE_UNAUTHENTICATED if error.code == CLOSE_UNAUTHENTICATED else None)
                return None
            finally:
                self.unauthenticated.pop(scope, None)
        # The scope was cancelled: by its timeout, or by a newer connection that has made room above.
        self._note_refusal(host, "slow", "it has sent no proof in time, or before others needed its place")
        return None

    async def _challenge(self, tunnel: Tunnel, head: bytes) -> list[bytes]:
        """Open the WebSocket, challenge the client and check its authenticator; return the client's certificates."""
        is_full = self.counters.clients >= self.limits.max_clients
        is_expired = has_expired(self.security, trio.current_time(), time.time())
        tunnel.write(accept_upgrade(head, is_ready=bool(self.members.addresses) and not is_expired, is_full=is_full))
        key = X25519PrivateKey.generate()
        tunnel.write_message(challenge_of(key))
        # The answer is the client's own public key, followed by its authenticator. Both sides derive the tunnel's keys
        # from the two public keys.
        answer = await tunnel.read_message()
        tunnel.keys = TunnelKeys(key, answer[:CHALLENGE_BYTES], is_client=False)
        return tunnel.keys.check(self.security, answer[CHALLENGE_BYTES:])

    async def _lend_port(self, tunnel: Tunnel, host: str, name: str, chain: list[bytes]) -> None:
        """Bind a UDP port for a client that has proved its name, and forward its datagrams until the tunnel ends."""
        # The tunnel is counted for the name, or for the prefix if the certificate covers many names.
        holder = holder_of(self.security, name, chain[0])
        self.counters.clients += 1
        self._clients_by_name[holder] += 1
        sockets = contextlib.ExitStack()
        try:
            self._check_limits(holder)
            port = await bind_marked(self.members.local_ip, sockets)
        except (ConfigError, OSError) as error:
            self._note_refusal(host, "full", error)
            tunnel.close(CLOSE_FULL)
        else:
            self.counters.connections["accepted"] += 1
            tunnel.write_message(tunnel.keys.prove(self.security, self.name))  # Now the relay proves its own identity.
            await _Forwarder(self, tunnel, port).run(host, name, chain)
        finally:
            sockets.close()
            self.counters.clients -= 1
            self._clients_by_name[holder] -= 1
            if not self._clients_by_name[holder]:
                del self._clients_by_name[holder]

    def _check_limits(self, name: str) -> None:
        """Raise ``ConfigError`` if the tunnel that was just counted is one too many."""
        if self.counters.clients > self.limits.max_clients:
            raise ConfigError(f"there are {self.limits.max_clients} clients already")
        share = self.limits.max_clients_per_name or math.ceil(self.limits.max_clients / 2)
        if self._clients_by_name[name] > share:
            raise ConfigError(f"{name} has {share} tunnels already, the limit of --max-clients-per-name")

    def _note_refusal(self, host: str, outcome: str, why: object) -> None:
        """Count a refused connection, and log the reason unless another refusal was logged recently."""
        self.counters.connections[outcome] += 1
        if trio.current_time() >= self._log_at:
            self._log_at = trio.current_time() + _LOG_INTERVAL
            log.warning("refused a connection from %s: %.300r", host, str(why))


class _Forwarder:
    """Moves the datagrams of one client between its tunnel and its UDP port."""

    def __init__(self, relay: Relay, tunnel: Tunnel, port: UdpPort) -> None:
        self._relay = relay
        self._tunnel = tunnel
        self._port = port
        self._addresses = relay.members.addresses
        """The IP address and port of each verified member, by its text. The relay updates this dict in place."""
        self._counters = relay.counters
        self._written_to: dict[Address, bytes] = {}
        """The text of each member that the client has written to, by its IP address and port."""
        self._paid_until = -math.inf
        """The time by which the bytes forwarded so far would have passed at the client's rate limit.

        At a limit of 1 MB per second, forwarding 100 kB moves this time 0.1 seconds ahead. Datagrams are dropped while
        it is more than ``_BURST_SECONDS`` in the future.
        """

    async def run(self, host: str, name: str, chain: list[bytes]) -> None:
        """Forward in both directions until the tunnel ends. ``chain`` has the client's certificates."""
        try:
            log.info("opened a tunnel for %r from %s, with the UDP port %s", name, host, self._port.local_address)
            async with trio.open_nursery() as nursery:
                for task in self._to_members, self._to_client, self._tunnel.keep_sending:
                    nursery.start_soon(task)
                await self._watch(chain)
        except* TunnelError as errors:
            log.info("the tunnel for %r from %s has ended: %s", name, host, errors.exceptions[0])

    async def _watch(self, chain: list[bytes]) -> None:
        """Check the tunnel regularly, and raise TunnelError when it has to end."""
        while self._tunnel.silent_checks < _MAX_SILENT_CHECKS:
            self._tunnel.silent_checks += 1  # The tunnel resets this to 0 for every message of the client.
            await trio.sleep(_CHECK_INTERVAL)
            name_in(self._relay.security, chain)  # This raises if the certificate is no longer valid.
            if not self._addresses:
                raise TunnelError("the relay reaches no member")
            # Forget the members that have gone or moved.
            self._written_to = {
                address: text for address, text in self._written_to.items() if self._addresses.get(text) == address
            }
        raise TunnelError(f"it was silent for {_MAX_SILENT_CHECKS * _CHECK_INTERVAL:g} s")

    def _within_rate[T](self, direction: str, datagrams: list[tuple[bytes, T]]) -> list[tuple[bytes, T]]:
        """Return as many of the first datagrams as the client's rate limit allows, and count the rest as dropped."""
        now = trio.current_time()
        rate = self._relay.limits.max_bytes_per_second
        paid_until = max(now, self._paid_until)
        room = (now + _BURST_SECONDS - paid_until) * rate  # The bytes that may pass before the client is too far ahead.
        size = 0
        for count, (data, _) in enumerate(datagrams):
            if size > room:
                self._counters.dropped["rate"] += len(datagrams) - count
                datagrams = datagrams[:count]
                break
            size += len(data)
        self._paid_until = paid_until + size / rate
        self._counters.forwarded_bytes[direction] += size
        return datagrams

    async def _to_members(self) -> None:
        """Forward the client's datagrams, and answer its questions for members."""
        while True:
            await self._tunnel.wait_readable()
            datagrams = []
            wanted_name = None
            for kind, text, data in self._tunnel.receive():
                if kind == FIND:
                    wanted_name = data  # Of several questions that arrive together, only the last is answered.
                elif kind != DATAGRAM:
                    continue
                elif (address := self._addresses.get(text)) is None:
                    self._counters.dropped["not_a_member"] += 1
                elif not 0 < len(data) <= MAX_DATAGRAM_BYTES or not data[0] & _QUIC_BIT:
                    self._counters.dropped["not_quic"] += 1
                else:
                    self._written_to[address] = text
                    datagrams.append((data, address))
            if datagrams:
                self._port.send_in_runs(self._within_rate("to_members", datagrams))
            if wanted_name is not None:
                self._tunnel.send([encode_frame(MEMBERS, data=b" ".join(self._relay.members.find(wanted_name)))])

    async def _to_client(self) -> None:
        """Forward the members' datagrams, and the reports that a member's port is closed."""
        while True:
            await self._port.wait_readable()
            datagrams = []
            for _ in range(_BURST):
                datagram = self._port.receive()
                if datagram is None:
                    break
                data, source = datagram
                text = self._written_to.get(source)
                if text is None or text not in self._addresses or len(data) > MAX_DATAGRAM_BYTES:
                    self._counters.dropped["stranger"] += 1
                else:
                    datagrams.append((data, text))
            if datagrams:
                admitted = self._within_rate("to_clients", datagrams)
                if dropped := self._tunnel.send([encode_frame(DATAGRAM, text, data) for data, text in admitted]):
                    self._counters.dropped["queue"] += dropped
            if refused := self._port.refused():
                self._tunnel.send(
                    encode_frame(REFUSED, self._written_to[address])
                    for address in refused
                    if address in self._written_to
                )
