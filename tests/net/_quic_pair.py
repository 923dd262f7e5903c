"""Two QUIC endpoints connected in memory: no Trio, no waiting, time is a number."""

from __future__ import annotations

import functools
import heapq
import time
from collections.abc import Callable, Sequence
from random import Random
from typing import TypeVar

import attrs

from rpcnet._net.addresses import Address, format_address
from rpcnet._net.ports import PortStatistics
from rpcnet._net.quic.endpoint import EarlyLinkHandler, LinkClosed, LinkHandler, QuicEndpoint, QuicLink
from rpcnet._net.quic.engines import open_endpoint
from rpcnet._net.quic.python_engine.engine import Configuration, configure
from rpcnet._net.security.identity import Credentials, Security, _SharedSecret
from rpcnet.config import RpcConfig

SECRET = "n3Vv8ZyTq0-Lk2wXbR7mHd"
CLIENT: Address = ("10.0.0.1", 7946)
SERVER: Address = ("10.0.0.2", 7946)
LATENCY = 0.001

R = TypeVar("R", bound="Recorder")


@functools.cache
def security(secret: str = SECRET, cluster: str = "rpcnet") -> _SharedSecret:
    made = Security.shared_secret(secret, cluster=cluster)
    assert isinstance(made, _SharedSecret)
    return made


@attrs.define
class TrustingSecurity:
    """Presents a certificate as usual, and accepts any certificate."""

    real: Security
    issues_per_process: bool = True

    def reset_key(self, place: str) -> bytes:
        return self.real.reset_key(place)

    def refresh(self, now: float, wall_now: float) -> int:
        return 0

    def issue(self, name: str, now: float | None = None) -> Credentials:
        return self.real.issue(name, now)

    def verify(self, certificate: object, chain: object, now: float | None = None) -> str:
        return "anybody"


def aioquic_settings() -> Configuration:
    """Return the configuration of an aioquic client, for tests that drive one themselves."""
    return configure(
        security().issue("a"), is_client=True, max_datagram_bytes=1200, window_bytes=8 << 20, idle_timeout=60.0
    )


class WirePort:
    """A port whose datagrams go to the pair's event queue."""

    def __init__(self, address: Address, carry: Callable[[bytes, Address, Address], None], max_bytes: int) -> None:
        self._address = address
        self._carry = carry
        self._max_bytes = max_bytes
        self.sent: list[tuple[bytes, Address]] = []

    @property
    def local_address(self) -> str:
        return format_address(self._address)

    def receive(self) -> tuple[bytes, Address] | None:
        raise AssertionError("the pair feeds its endpoints itself")

    async def wait_readable(self) -> None:
        raise AssertionError("the pair feeds its endpoints itself")

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> int:
        for data, destination in datagrams:
            self.sent.append((data, destination))
            self._carry(data, self._address, destination)
        return len(datagrams)

    def refused(self) -> list[Address]:
        raise AssertionError("the pair has no network that could say so")

    def max_datagram_bytes(self, host: str) -> int:
        return self._max_bytes

    def close(self) -> None:
        raise AssertionError("nobody closes this port")

    def statistics(self) -> PortStatistics:
        raise AssertionError("nobody asks this port")


@attrs.define(eq=False)
class Recorder:
    """A handler that records its callbacks."""

    log: list[tuple[object, ...]] = attrs.field(factory=list)
    received: dict[int, bytes] = attrs.field(factory=dict)
    ended: dict[int, bool] = attrs.field(factory=dict)
    link: QuicLink | None = None
    closed: LinkClosed | None = None
    progress: int = 0
    on_data: Callable[[QuicLink, int, bytes, bool], None] | None = None

    def link_ready(self, link: QuicLink) -> None:
        self.link = link
        link.awaits_progress = True
        self.log.append(("ready", link.peer_name))

    def link_data(self, link: QuicLink, stream_id: int, data: bytes, end: bool) -> None:
        self.received[stream_id] = self.received.get(stream_id, b"") + data
        self.ended[stream_id] = end
        self.log.append(("data", stream_id, data, end))
        if self.on_data is not None:
            self.on_data(link, stream_id, data, end)

    def link_reset(self, link: QuicLink, stream_id: int, code: int) -> None:
        self.log.append(("reset", stream_id, code))

    def link_stopped(self, link: QuicLink, stream_id: int, code: int) -> None:
        self.log.append(("stopped", stream_id, code))

    def link_progress(self, link: QuicLink) -> None:
        link.awaits_progress = True
        self.progress += 1

    def link_closed(self, link: QuicLink, reason: LinkClosed) -> None:
        assert self.closed is None, "link_closed came twice"
        self.closed = reason
        self.log.append(("closed", reason.kind))

    @property
    def kinds(self) -> list[object]:
        return [entry[0] for entry in self.log]


@attrs.define(eq=False)
class EarlyRecorder(Recorder):
    """A handler that supports early data, and records what arrives before the handshake is complete."""

    early: bytes = b""
    on_early: Callable[[QuicLink], None] | None = None

    def link_early(self, link: QuicLink) -> None:
        self.link = link
        self.log.append(("early", link.peer_name))
        if self.on_early is not None:
            self.on_early(link)

    def link_early_lost(self, link: QuicLink) -> None:
        self.log.append(("lost",))
        if self.on_early is not None:
            self.on_early(link)

    def link_data(self, link: QuicLink, stream_id: int, data: bytes, end: bool) -> None:
        if link.is_early:
            self.early += data
        super().link_data(link, stream_id, data, end)


@attrs.define(eq=False)
class Pair:
    """A client and a server endpoint, and the network between them."""

    config: RpcConfig = attrs.field(factory=RpcConfig)
    client_security: Security = attrs.field(factory=security)
    server_security: Security = attrs.field(factory=security)
    max_bytes: int = 1200
    drop: Callable[[bytes, Address, Address], bool] | None = None
    now: float = 0.0
    wall_clock: Callable[[], float] = time.time
    accepted: list[Recorder] = attrs.field(factory=list)
    trace: list[tuple[float, str, int]] = attrs.field(factory=list)
    ports: dict[Address, WirePort] = attrs.field(factory=dict)
    ends: dict[Address, QuicEndpoint] = attrs.field(factory=dict)
    on_accept: Callable[[Recorder], None] | None = None
    accepts_early: bool = False
    engines: dict[Address, str] = attrs.field(factory=dict)
    """The engines of the endpoints; by default, that of the test."""
    _wire: list[tuple[float, int, bytes, Address, Address]] = attrs.field(factory=list)
    _count: int = 0

    def __attrs_post_init__(self) -> None:
        for address, secure in ((CLIENT, self.client_security), (SERVER, self.server_security)):
            self.start(address, secure)

    def start(self, address: Address, secure: Security) -> None:
        """Start an endpoint at an address, in place of an earlier one with all its state."""
        if address not in self.ports:
            self.ports[address] = WirePort(address, self._carry, self.max_bytes)
        self.ends[address] = open_endpoint(
            self.ports[address],
            secure,
            "b" if address == SERVER else "a",
            self.config,
            self._accept,
            accept_early=self._accept_early if self.accepts_early else None,
            clock=lambda: self.now,
            wall_clock=self.wall_clock,
            token_bytes=Random(f"{address[0]} {self.now}").randbytes,
            engine=self.engines.get(address),
        )

    def restart_server(self) -> None:
        """Replace the server by one without any state."""
        self.start(SERVER, self.server_security)

    @property
    def client(self) -> QuicEndpoint:
        return self.ends[CLIENT]

    @property
    def server(self) -> QuicEndpoint:
        return self.ends[SERVER]

    def dial(
        self, *, expected_name: str | None = None, address: Address = SERVER, source: Address = CLIENT
    ) -> tuple[QuicLink, Recorder]:
        recorder = Recorder()
        if source not in self.ends:
            self.start(source, self.client_security)
        link = self.ends[source].dial(address, recorder, expected_name=expected_name, now=self.now)
        return link, recorder

    def connect(self) -> tuple[QuicLink, Recorder, QuicLink, Recorder]:
        """Dial and complete the handshake; return link and recorder of both sides."""
        link, recorder = self.dial(expected_name="b")
        self.run(0.05)
        server = self.accepted[-1]
        assert recorder.kinds == ["ready"]
        assert server.link is not None
        return link, recorder, server.link, server

    def run(self, seconds: float) -> None:
        """Advance the time by this much: datagrams arrive, timers expire."""
        until = self.now + seconds
        while True:
            for end in self.ends.values():
                end.settle(self.now)
                end.flush(self.now)
            moments = [end.next_timer() for end in self.ends.values()]
            moments.append(self._wire[0][0] if self._wire else None)
            at = min((moment for moment in moments if moment is not None), default=until)
            if at >= until:
                self.now = until
                return
            self.now = max(self.now, at)
            self._deliver()
            for end in self.ends.values():
                end.on_timer(self.now)

    def _accept_early(self, link: QuicLink) -> EarlyLinkHandler:
        return self._record(EarlyRecorder())

    def _accept(self, link: QuicLink) -> LinkHandler:
        return self._record(Recorder())

    def _record(self, recorder: R) -> R:
        self.accepted.append(recorder)
        if self.on_accept is not None:
            self.on_accept(recorder)
        return recorder

    def _carry(self, data: bytes, source: Address, destination: Address) -> None:
        self.trace.append((round(self.now, 9), source[0], len(data)))
        if self.drop is None or not self.drop(data, source, destination):
            self._count += 1
            heapq.heappush(self._wire, (self.now + LATENCY, self._count, data, source, destination))

    def _deliver(self) -> None:
        while self._wire and self._wire[0][0] <= self.now:
            _, _, data, source, destination = heapq.heappop(self._wire)
            if destination in self.ends:
                self.ends[destination].receive(data, source, self.now)
