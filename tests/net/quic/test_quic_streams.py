"""The number of streams that a peer may open: few until it is verified, then as many as its calls need."""

from __future__ import annotations

from random import Random

import pytest
from _engine_wire import Wire, check_accounts
from _quic_engines import only_aioquic, pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import CLIENT, LATENCY, Pair, TrustingSecurity, security
from aioquic.quic.packet import QuicErrorCode

from rpcnet._net.quic.endpoint import CloseKind, QuicLink, StreamsExhausted
from rpcnet._net.quic.python_engine.engine import Engine
from rpcnet.config import RpcConfig

FIRST = 128


def open_all(link: QuicLink, *, unidirectional: bool = False) -> list[int]:
    """Open streams until the peer allows no more."""
    streams: list[int] = []
    while True:
        try:
            streams.append(link.open_stream(unidirectional=unidirectional))
        except StreamsExhausted:
            return streams


def use_all(pair: Pair, link: QuicLink, *, unidirectional: bool = False) -> list[int]:
    """Open and use streams until the peer allows no more; the native engine allows more as they are used."""
    opened: list[int] = []
    while streams := open_all(link, unidirectional=unidirectional):
        for stream in streams:
            link.send(stream, b"x")
        opened += streams
        pair.run(0.1)
    return opened


@pytest.mark.medium
@pytest.mark.parametrize("unidirectional", [False, True])
def test_a_verified_peer_may_open_128_streams_more_than_the_call_limit(unidirectional: bool) -> None:
    pair = Pair(config=RpcConfig(max_calls_per_connection=1000))
    link, _, server_link, _ = pair.connect()
    assert len(use_all(pair, link, unidirectional=unidirectional)) == 1128
    assert len(use_all(pair, server_link, unidirectional=unidirectional)) == 1128


def test_stream_credit_is_extended_after_the_first_streams_are_used() -> None:
    pair = Pair(config=RpcConfig(max_calls_per_connection=3))
    link, *_ = pair.connect()
    opened = use_all(pair, link)
    assert len(opened) == {"aioquic": 131, "native": 147}[pair.server.engine]  # quinn allows no fewer than 19 at a time


@pytest.mark.medium
@pytest.mark.parametrize("unidirectional", [False, True])
def test_a_peer_at_its_limit_may_replace_each_stream_that_ends(unidirectional: bool) -> None:
    pair = Pair(config=RpcConfig(max_calls_per_connection=1000))
    link, _, server_link, _ = pair.connect()
    opened = use_all(pair, link, unidirectional=unidirectional)
    for count in (1, 100, 300, 7):
        for stream in opened[:count]:
            link.reset(stream, 0)
            if not unidirectional:
                server_link.reset(stream, 0)
        pair.run(0.5)
        opened = opened[count:] + use_all(pair, link, unidirectional=unidirectional)
        assert len(opened) == FIRST + 1000


@only_aioquic
def test_an_unverified_peer_may_open_128_streams() -> None:
    stranger = security("Zk9pQw3mLr5tYx8vBn2cHj")
    pair = Pair(config=RpcConfig(max_calls_per_connection=1_000_000), client_security=stranger)
    pair.client._identity.security = TrustingSecurity(stranger)  # type: ignore[assignment]
    pair.dial()
    pair.run(1.5 * LATENCY)
    [link] = pair.server._links
    pair.run(1)
    assert link.closed is not None
    assert (link.closed.kind, link.closed.by_peer) == (CloseKind.UNAUTHENTICATED, False)
    limits = link.engine._local_max_streams_bidi, link.engine._local_max_streams_uni
    assert [(limit.value, limit.sent) for limit in limits] == [(FIRST, FIRST)] * 2


def test_exceeding_the_stream_limit_closes_the_connection() -> None:
    pair = Pair(config=RpcConfig(max_calls_per_connection=1000), engines={CLIENT: "aioquic"})
    link, client, server_link, _ = pair.connect()
    assert len(use_all(pair, link)) == 1128
    link.engine._remote_max_streams_bidi = 1 << 40
    assert server_link.statistics().open_streams == 1128
    link.send(link.open_stream(), b"x")
    pair.run(1)
    assert client.closed is not None
    assert (client.closed.code, client.closed.kind) == (QuicErrorCode.STREAM_LIMIT_ERROR, CloseKind.PROTOCOL)


@pytest.mark.slow
@pytest.mark.parametrize("loss", [0.0, 0.2])
def test_finished_streams_always_make_room_for_new_ones(loss: float) -> None:
    wire = Wire(rng=Random(4), loss=loss)
    client, server = wire.ends
    assert isinstance(client, Engine)
    assert isinstance(server, Engine)
    server.allow_more_streams(200)
    wire.run(2)
    count = 0
    for _ in range(20):
        streams = []
        for _ in range(2):  # credit is announced when less is left than has become free
            while (stream_id := client.open_stream(unidirectional=False)) is not None:
                client.write(stream_id, b"question", end=True)
                streams.append(stream_id)
            wire.run(3)
        assert server.open_streams == len(streams) == FIRST + 200
        for stream_id in streams:
            server.write(stream_id, b"answer", end=True)
        wire.run(3)
        assert (client.open_streams, server.open_streams) == (0, 0)
        count += len(streams)
    assert len(wire.heard[1]) == len(wire.heard[0]) == count == 20 * (FIRST + 200)
    for engine in wire.engines:
        check_accounts(engine)


def test_a_connection_starts_with_128_streams() -> None:
    for end in Wire("none").ends:
        for limit in (end._local_max_streams_bidi, end._local_max_streams_uni):
            assert (limit.value, limit.sent, limit.used) == (FIRST, FIRST, 0)


def skip_aioquic(engine: str) -> None:
    if engine != "native":
        pytest.skip("aioquic sends all streams in turn")


def test_long_messages_follow_each_other_and_short_ones_overtake_them(quic_engine: str) -> None:  # noqa: F811
    skip_aioquic(quic_engine)
    pair = Pair()
    link, _, _, server = pair.connect()
    first, second, short = (link.open_stream() for _ in range(3))
    before: dict[int, dict[int, int]] = {}

    def on_data(_: QuicLink, stream_id: int, _data: bytes, end: bool) -> None:
        if end:
            before[stream_id] = {each: len(data) for each, data in server.received.items()}

    server.on_data = on_data
    for stream_id, size in ((first, 300_000), (second, 300_000), (short, 1000)):
        link.send(stream_id, bytes(size), end=True)
    pair.run(5.0)
    assert list(before) == [short, first, second]
    assert before[first].get(second, 0) < 2 * pair.max_bytes


def test_a_stream_of_long_messages_does_not_delay_others(quic_engine: str) -> None:  # noqa: F811
    skip_aioquic(quic_engine)
    pair = Pair()
    link, _, _, server = pair.connect()
    endless, other = link.open_stream(), link.open_stream()
    before = 0

    def on_data(_: QuicLink, stream_id: int, _data: bytes, end: bool) -> None:
        nonlocal before
        if end:
            before = len(server.received[endless])

    server.on_data = on_data
    for _ in range(4):
        link.send(endless, bytes(100_000))
    link.send(other, bytes(100_000), end=True)
    while not before and pair.now < 5.0:
        pair.run(0.01)
        if link.buffered_bytes < 400_000:
            link.send(endless, bytes(100_000))
    assert 0 < before <= 600_000
