"""The port of a client whose datagrams go through a relay, because it cannot use UDP.

:class:`RelayPort` looks like a UDP port to the rest of rpcnet. It sends each datagram as a frame through a *tunnel*, a
WebSocket to a relay, which forwards the datagram to a member of the cluster. In a frame, a member is identified by its
*text*: the ``host:port`` that it advertises, as bytes.

The rules of this file:

* The port outlives its tunnels. When a tunnel ends, the port opens another one, to any of its relays. The members then
  see a new source address, as after a change of NAT, and the QUIC connections go on.
* While there is no tunnel, the last few datagrams are kept, and sent on the next tunnel. They are QUIC's probes, which
  it sends at growing intervals. Their acknowledgements let QUIC resume without waiting for its next probe.
* The client never resolves a member's host name, which is left to the relay. But QUIC needs IP addresses of one family.
  So each host that is not an IPv4 address gets an *alias* from the reserved network 240.0.0.0/5. For example, QUIC
  sends to ``240.0.0.1:7946``, and the frame says ``worker.internal:7946``.
* The client regularly sends the relay a *question*, which asks for the addresses of some members. These addresses are
  the client's *seeds*, through which it finds the cluster.
* The answers also show that the tunnel works. Silence is counted in unanswered questions, not in seconds, so that a
  blocked event loop does not end a tunnel.

Two tasks use the port. :meth:`RelayPort.run` opens tunnels, sends their queues and asks the questions. The endpoint's
task reads the tunnel, through ``wait_readable`` and ``receive``. The port has three states:

1. *No tunnel*, at first and after each loss. ``_tunnel`` is None. ``send`` keeps its frames in ``_kept``, and
   ``wait_readable`` waits for the event ``_has_changed``.
2. *Tunnel open*. ``_open`` enters this state: it sets ``_tunnel``, creates ``_tunnel_scope``, and sets the event.
   ``run`` then serves the tunnel inside that scope. Either task may find that the tunnel is lost, and calls ``_lose``.
   That returns to state 1: it cancels the scope, closes the tunnel, and creates a new event.
3. *Closed*, which is final. ``close`` sets ``_is_closed``, ends any tunnel, and sets the event, so that
   ``wait_readable`` wakes up and raises.
"""

from __future__ import annotations

import ipaddress
import itertools
import logging
import math
import re
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from random import Random

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._net.addresses import Address, format_address, is_literal
from rpcnet._net.ports import SAFE_DATAGRAM_BYTES, PortStatistics
from rpcnet._net.security.identity import Security
from rpcnet._net.udp.udp import RealEnvironment
from rpcnet._util.bounded_dict import BoundedDict

from .dialling import FirstHops, NotReadyError, open_tunnel
from .frames import (
    CLOSE_NORMAL,
    CLOSE_UNAUTHENTICATED,
    DATAGRAM,
    FIND,
    MEMBERS,
    REFUSED,
    Frame,
    TunnelError,
    decode_members,
    encode_frame,
)
from .tunnel import Tunnel
from .urls import RelayUrl

log = logging.getLogger("rpcnet.relay")
_ASK_INTERVAL = 1.5
_MAX_SILENT_CHECKS = 3
"""A tunnel is replaced after this many unanswered questions, which is sooner than the default ``silence_timeout``."""
_HEAD_START = 0.5
"""Seconds before the next relay is tried as well."""
# The bounds of the exponential backoff between attempts to open a tunnel.
_MIN_PAUSE = 0.05
_MAX_PAUSE = 1.0
_KEPT_DATAGRAMS = 32
_MAX_ADDRESSES = 1 << 16
_ALIASES = ipaddress.IPv4Network("240.0.0.0/5")
_ALIAS = re.compile(r"\b24[0-7]\.\d+\.\d+\.\d+\b")


class AliasEnvironment(RealEnvironment):
    """Resolves the hosts of members to their aliases."""

    def __init__(self) -> None:
        super().__init__()
        self.hosts: BoundedDict[str, str] = BoundedDict(_MAX_ADDRESSES)
        """The hosts, by alias."""
        self._aliases: BoundedDict[str, str] = BoundedDict(_MAX_ADDRESSES)
        self._numbers = itertools.count(1)

    async def resolve(self, host: str) -> list[str]:
        await trio.lowlevel.checkpoint()
        is_ipv4 = is_literal(host) and ":" not in host
        if is_ipv4 and not _ALIAS.match(host):  # A real address that looks like an alias needs an alias too.
            return [host]
        if host not in self._aliases:
            alias = str(_ALIASES[next(self._numbers) % _ALIASES.num_addresses])
            self._aliases[host] = alias
            self.hosts[alias] = host
        return [self._aliases[host]]


class RelayPort:
    """A :class:`DatagramPort` on a relay, and a source of seeds. Call :meth:`open`, then serve it with :meth:`run`.

    Args:
        urls: the relays, the preferred one first.
        security: the credentials.
        name: the name in the client's certificate.
        environment: resolves the hosts of relays, and is told of each TCP connection and retry.
        timeout: seconds for opening one tunnel, after the lookup of its host.
        wanted: the name of the only member to ask for; empty for any.
    """

    local_address = "0.0.0.0:0"

    def __init__(
        self,
        urls: Sequence[RelayUrl],
        security: Security,
        name: str,
        environment: RealEnvironment,
        *,
        timeout: float,
        wanted: str = "",
    ) -> None:
        self._urls = list(dict.fromkeys(urls))
        """The relays in the order in which to try them. While there is a tunnel, its relay is first."""
        self._timeout = timeout
        self._open_tunnel = partial(open_tunnel, security=security, name=name, environment=environment)
        self._first_hops = FirstHops(environment)
        """Looks up the IP addresses to which a tunnel's TCP connection goes."""
        self._question = encode_frame(FIND, data=wanted.encode()[:1024])

        # The state of the port, which the module's docstring describes.
        self._tunnel: Tunnel | None = None
        self._tunnel_scope = trio.CancelScope()
        self._has_changed = trio.Event()
        self._is_closed = False

        self._may_read = False
        """Whether the tunnel has become readable since it was last read."""
        self._lost_at = -math.inf  # When the latest tunnel was lost.
        self._arrived: deque[tuple[bytes, Address]] = deque()  # Datagrams that `receive` has not returned yet.
        self._kept: deque[bytes] = deque(maxlen=_KEPT_DATAGRAMS)  # Frames that wait for the next tunnel.
        self._refused: dict[Address, None] = {}  # The members whose port the relay has reported as closed.
        # The text of each address that QUIC has sent to, and the reverse.
        self._texts: BoundedDict[Address, bytes] = BoundedDict(_MAX_ADDRESSES)
        self._sources: BoundedDict[bytes, Address] = BoundedDict(_MAX_ADDRESSES)
        self._received = 0
        self._received_bytes = 0
        self._sent = 0
        self._sent_bytes = 0
        self._dropped = 0
        self._refusals = 0
        self._note_retry = environment.note_retry
        """Tells a blocking client why connecting is being retried, for its error message. None clears the reason."""
        self.environment = AliasEnvironment()
        """The environment for the endpoint of this port."""
        self.members: list[str] = []
        """The addresses in the relay's latest answer."""
        self.failures: dict[str, TunnelError] = {}
        """Why there is no tunnel, by the address of the relay."""
        self.on_reconnect: Callable[[float], None] = lambda _: None
        """Called when a tunnel has been replaced, with the time at which the previous tunnel was lost."""

    def __repr__(self) -> str:
        return self._urls[0].text

    async def addresses(self) -> list[str]:
        """Return some members, as a :class:`SeedSource` does."""
        return self.members

    @property
    def is_refused(self) -> bool:
        """Whether a relay or this client has rejected the other's credentials. Unrelated to :meth:`refused`."""
        return any(error.code == CLOSE_UNAUTHENTICATED for error in self.failures.values())

    def explain(self, message: str) -> str:
        """Return the message of a failed connection, with real hosts, and with the state of the tunnel."""
        message = _ALIAS.sub(lambda alias: self.environment.hosts.get(alias[0], alias[0]), message)
        if self._tunnel is not None or not self.failures:
            return f"{message} (through the relay {self!r})"
        reasons = "; ".join(f"{url}: {error}" for url, error in self.failures.items())
        return f"{message} (no tunnel to the relay {reasons})"

    # --- tunnels

    async def open(self, *, lookup_timeout: float = math.inf) -> bool:
        """Try the relays until there is a tunnel; return whether there is one.

        The attempts overlap: the next attempt begins when the previous attempt has failed, or after ``_HEAD_START``.

        Args:
            lookup_timeout: seconds after which a lookup is given up, if that is before its own timeout.
        """

        async def attempt(url: RelayUrl, is_over: trio.Event) -> None:
            try:
                ips = await self._first_hops.ips(url, within=lookup_timeout)
                with trio.fail_after(self._timeout):
                    await self._open(url, ips)
                nursery.cancel_scope.cancel()  # There is a tunnel, so stop the other attempts.
            except TunnelError as error:
                self.failures[url.text] = error
            except trio.TooSlowError:
                self.failures[url.text] = TunnelError(f"no answer within {self._timeout:g} s")
            is_over.set()

        async with trio.open_nursery() as nursery:
            for url in list(self._urls):
                is_over = trio.Event()
                nursery.start_soon(attempt, url, is_over)
                with trio.move_on_after(_HEAD_START):
                    await is_over.wait()
        if self._tunnel is not None:
            self.failures.clear()
        return self._tunnel is not None

    async def wait_for_relay(self, deadline: float) -> bool:
        """After a failed :meth:`open`, retry while a relay is not ready; return whether there is a tunnel."""
        pause = _MIN_PAUSE
        with trio.move_on_at(deadline):
            while not self.is_refused and any(isinstance(error, NotReadyError) for error in self.failures.values()):
                # If the caller's time runs out during the retries, it reports this message.
                self._note_retry(self.explain("the deadline passed while connecting"))
                await trio.sleep(pause)
                pause = min(_MAX_PAUSE, 2 * pause)
                if await self.open():
                    self._note_retry(None)
                    return True
        return False

    async def _open(self, url: RelayUrl, ips: Sequence[str]) -> None:
        """Open a tunnel and wait for the relay's first answer. Use the tunnel, unless another attempt was faster."""
        tunnel = await self._open_tunnel(url, ips=ips)
        try:
            tunnel.send([self._question])
            frames: list[Frame] = []
            while not frames:
                await tunnel.wait_readable()
                frames = tunnel.receive()
            if self._tunnel is None and not self._is_closed:
                self._take(frames)  # First, because a malformed answer raises, and the tunnel must then not be used.
                self._tunnel = tunnel
                self._tunnel_scope = trio.CancelScope()
                self._urls.sort(key=lambda candidate: candidate != url)  # This moves the relay to the front.
                self._has_changed.set()
        finally:
            if self._tunnel is not tunnel:
                tunnel.close()

    @enable_ki_protection
    async def run(self) -> None:
        """Keep a tunnel open, until cancelled."""
        async with self._first_hops.lookups.in_background():
            await self._keep_tunnel()

    async def _keep_tunnel(self) -> None:
        """Serve the tunnel until it is lost, open another with exponential backoff, and repeat that forever."""
        rng = Random()
        pause = 0.0
        while True:
            if (tunnel := self._tunnel) is not None:
                began = trio.current_time()
                await self._serve(tunnel)
                if trio.current_time() > began + _MAX_PAUSE:  # Only a tunnel that has lasted resets the backoff.
                    pause = 0.0
            await trio.sleep(pause * rng.uniform(0.5, 1))
            pause = min(_MAX_PAUSE, max(_MIN_PAUSE, 2 * pause))
            if await self.open() and self._tunnel is not None:
                log.info("the tunnel to the relay %r is open again", self)
                self._tunnel.send(self._kept)
                self._kept.clear()
                self.on_reconnect(self._lost_at)

    async def _serve(self, tunnel: Tunnel) -> None:
        """Send a tunnel's queue and ask for members regularly, until the tunnel is lost or stays silent."""
        with self._tunnel_scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(tunnel.keep_sending)
                while tunnel.silent_checks < _MAX_SILENT_CHECKS:
                    tunnel.silent_checks += 1  # The tunnel resets this to 0 when a message arrives.
                    tunnel.send([self._question])
                    await trio.sleep(_ASK_INTERVAL)
                self._lose(TunnelError(f"no answer within {_MAX_SILENT_CHECKS * _ASK_INTERVAL:g} s"))

    def _lose(self, error: TunnelError) -> None:
        """Give up the current tunnel because of an error, so that ``_keep_tunnel`` opens another."""
        log.warning("the tunnel to the relay %r has ended: %s", self, error)
        self.failures[self._urls[0].text] = error
        self._lost_at = trio.current_time()
        self._urls.append(self._urls.pop(0))  # Try the other relays first.
        self._end_tunnel()

    def _end_tunnel(self) -> None:
        """Stop ``_serve`` and close the tunnel, if there is one."""
        self._tunnel_scope.cancel()
        if self._tunnel is not None:
            self._tunnel.close(CLOSE_NORMAL)
            self._tunnel = None
            self._has_changed = trio.Event()

    def close(self) -> None:
        self._is_closed = True
        self._end_tunnel()
        self._has_changed.set()

    # --- datagrams

    async def wait_readable(self) -> None:
        if self._arrived:
            await trio.lowlevel.checkpoint()
        elif self._tunnel is None:
            await self._has_changed.wait()
        else:
            try:
                await self._tunnel.wait_readable()
                self._may_read = True
            except trio.ClosedResourceError:
                pass  # The tunnel has ended, but the port goes on.
        if self._is_closed:
            raise trio.ClosedResourceError("the port on the relay is closed")

    def receive(self) -> tuple[bytes, Address] | None:
        if not self._arrived and self._may_read and self._tunnel is not None:
            self._may_read = False  # Read once per wake-up, because a second read would mostly find nothing.
            try:
                self._take(self._tunnel.receive())
            except TunnelError as error:
                self._lose(error)
        return self._arrived.popleft() if self._arrived else None

    def _take(self, frames: list[Frame]) -> None:
        """Handle frames from the relay. Frames about a member that this port has never sent to are dropped."""
        for kind, text, data in frames:
            source = self._sources.get(text)
            if kind == DATAGRAM and source is not None:
                self._received += 1
                self._received_bytes += len(data)
                self._arrived.append((data, source))
            elif kind == REFUSED and source is not None:
                self._refusals += 1
                self._refused[source] = None
            elif kind == MEMBERS:
                self.members = decode_members(data)

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> int:
        frames = []
        for data, address in datagrams:
            frames.append(encode_frame(DATAGRAM, self._texts.get(address) or self._text_of(address), data))
            self._sent_bytes += len(data)
        if self._tunnel is None:
            self._kept.extend(frames)
            dropped = len(frames)  # They count as dropped, although the last few are sent on the next tunnel.
        else:
            dropped = self._tunnel.send(frames)
        self._dropped += dropped
        self._sent += len(frames) - dropped
        return len(frames) - dropped

    def _text_of(self, address: Address) -> bytes:
        """Return the text for an address, whose host may be an alias, and remember the pair."""
        ip, port = address
        text = format_address((self.environment.hosts.get(ip, ip), port)).encode()
        self._texts[address] = text
        self._sources[text] = address
        return text

    def refused(self) -> list[Address]:
        """Return and forget the members whose port the relay has reported as closed."""
        refused = self._refused
        self._refused = {}
        return list(refused)

    def max_datagram_bytes(self, host: str) -> int:
        return SAFE_DATAGRAM_BYTES

    def statistics(self) -> PortStatistics:
        return PortStatistics(
            datagrams_received=self._received,
            bytes_received=self._received_bytes,
            datagrams_sent=self._sent,
            bytes_sent=self._sent_bytes,
            datagrams_refused=self._dropped,
            datagrams_overflowed=0,
            refusals=self._refusals,
        )
