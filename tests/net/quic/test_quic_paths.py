"""Paths with delay, loss, reordering and a bottleneck, in virtual time."""

from __future__ import annotations

import heapq
from random import Random

import attrs
import pytest
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import CLIENT, SERVER, Pair, WirePort

from rpcnet._net.addresses import Address
from rpcnet.config import RpcConfig

BLOCK = bytes(1 << 16)


@attrs.define(eq=False)
class Path:
    """A pair of endpoints, with a queue that drops its tail in front of the server."""

    rtt: float
    mbit: float
    queue_bytes: int
    loss: float = 0.0
    jitter: float = 0.0
    """The most that a datagram is delayed beyond half of ``rtt``."""
    config: RpcConfig = attrs.field(factory=RpcConfig)
    sent: int = 0
    overflowed: int = 0
    pair: Pair = attrs.field(init=False)
    _free_at: float = 0.0
    _rng: Random = attrs.field(factory=lambda: Random(1))

    def __attrs_post_init__(self) -> None:
        self.pair = Pair(self.config, ports={end: WirePort(end, self._carry, 1200) for end in (CLIENT, SERVER)})

    def _carry(self, data: bytes, source: Address, destination: Address) -> None:
        at, rate = self.pair.now, self.mbit * 1e6 / 8
        self.pair.ports[source].sent.clear()
        if self._rng.random() < self.loss:
            return
        if destination == SERVER:
            self.sent += 1
            if (self._free_at - at) * rate > self.queue_bytes:
                self.overflowed += 1
                return
            at = self._free_at = max(at, self._free_at) + len(data) / rate
        at += self.rtt / 2 + self._rng.uniform(0, self.jitter)
        self.pair._count += 1
        heapq.heappush(self.pair._wire, (round(at, 3), self.pair._count, data, source, destination))

    def goodput(self, seconds: float) -> float:
        """Return the Mbit/s that one stream delivers in the second half of a transfer."""
        link, _ = self.pair.dial()
        self.pair.run(2)
        server, stream, received = self.pair.accepted[-1], link.open_stream(), []
        for _ in range(round(seconds / 0.05)):
            while link.buffered_bytes < 4 << 20:
                link.send(stream, BLOCK)
            self.pair.run(0.05)
            received.append(len(server.received.pop(stream, b"")))
            server.log.clear()
        return sum(received[len(received) // 2 :]) * 8e-6 / (seconds / 2)


@pytest.fixture
def native(quic_engine: str) -> None:  # noqa: F811
    if quic_engine == "aioquic":
        pytest.skip("aioquic has one congestion control, and a fixed threshold for late packets")


def test_a_lost_first_packet_is_repeated_after_a_fifth_of_a_second() -> None:
    pair = Pair()
    pair.drop = lambda *_: pair.now < 0.01
    link, _ = pair.dial()
    pair.run(0.25)
    assert link.is_ready


def quiet_stream():
    """Return an idle pair, and two functions: one sends a packet, and the other returns the received bytes."""
    pair = Pair()
    link, _, _, server = pair.connect()
    stream = link.open_stream()

    def send(data, *, is_lost=False):
        pair.drop = lambda *_: is_lost
        link.send(stream, data)
        pair.run(0.0001)
        pair.drop = None

    for _ in range(100):  # The estimate of the round trip settles.
        send(b"-")
        send(b"-")
        pair.run(0.05)
    pair.run(1)
    server.received.clear()
    return pair, send, lambda: server.received.get(stream)


def test_a_packet_after_a_gap_is_acknowledged_immediately() -> None:
    pair, send, received = quiet_stream()
    send(b"a", is_lost=True)
    pair.run(0.002)
    send(b"b")
    pair.run(0.015)  # A delayed acknowledgement takes 25 ms.
    assert received() == b"ab"


def test_a_loss_probe_is_acknowledged_immediately() -> None:
    pair, send, received = quiet_stream()
    pair.trace.clear()
    send(b"a", is_lost=True)

    def is_second_probe(*_):  # A second datagram would hasten the acknowledgement anyway.
        return len(pair.trace) > 2 and all(source == CLIENT[0] for _, source, _ in pair.trace)

    pair.drop = is_second_probe
    while len(pair.trace) < 2:
        pair.run(0.001)
    pair.run(0.015)
    assert received() == b"a"


@pytest.mark.usefixtures("native")
def test_the_acknowledgement_of_a_packet_in_order_waits_for_a_response() -> None:
    pair, send, _ = quiet_stream()
    pair.trace.clear()
    send(b"a")
    pair.run(0.015)
    assert [source for _, source, _ in pair.trace] == [CLIENT[0]]


@pytest.mark.slow
@pytest.mark.usefixtures("native")
def test_heavy_reordering_leaves_most_of_the_rate() -> None:
    assert Path(rtt=0.037, jitter=0.041, mbit=20, queue_bytes=200_000).goodput(6) > 14


@pytest.mark.slow
@pytest.mark.usefixtures("native")
def test_congestion_is_still_noticed_on_a_path_that_reorders() -> None:
    path = Path(rtt=0.037, jitter=0.041, mbit=5, queue_bytes=30_000)
    assert path.goodput(20) > 3.5
    assert path.overflowed < 0.05 * path.sent


@pytest.mark.slow
@pytest.mark.usefixtures("native")
def test_bbr_keeps_its_rate_under_random_loss() -> None:
    lossy = {"rtt": 0.04, "mbit": 100, "queue_bytes": 500_000, "loss": 0.01}
    assert Path(**lossy).goodput(4) < 10
    assert Path(**lossy, config=RpcConfig(congestion_control="bbr")).goodput(4) > 70


@pytest.mark.slow
@pytest.mark.usefixtures("native")
@pytest.mark.parametrize("control", ["cubic", "bbr"])
def test_a_bottleneck_is_filled_without_flooding_its_queue(control: str) -> None:
    path = Path(rtt=0.04, mbit=10, queue_bytes=75_000, config=RpcConfig(congestion_control=control))
    assert path.goodput(6) > 8.5
    assert path.overflowed < 0.05 * path.sent
