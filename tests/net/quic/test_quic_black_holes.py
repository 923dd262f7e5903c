"""Paths that drop the large datagrams that their port allows, in virtual time."""

from __future__ import annotations

from random import Random

import pytest
from _quic_pair import CLIENT, SERVER, Pair

FULL_BYTES = 16383
DATA = Random(1).randbytes(100_000)


def loopback() -> Pair:
    return Pair(max_bytes=FULL_BYTES, engines={CLIENT: "aioquic", SERVER: "aioquic"})


def drop_large(data: bytes, *_: object) -> bool:
    return len(data) > 1472


def sizes_of_upload(pair: Pair, link) -> list[int]:
    """Upload data, and return the sizes of the client's datagrams."""
    pair.ports[CLIENT].sent.clear()
    stream = link.open_stream()
    link.send(stream, DATA)
    pair.run(1)
    assert pair.accepted[-1].received[stream] == DATA
    return [len(data) for data, _ in pair.ports[CLIENT].sent]


def test_data_that_follows_the_handshake_immediately_arrives_in_both_directions() -> None:
    pair = loopback()
    pair.drop = drop_large
    pair.on_accept = lambda server: setattr(server, "on_data", lambda link, stream, data, _: link.send(stream, data))
    link, client = pair.dial()
    while not link.is_ready:
        pair.run(0.0005)
    stream = link.open_stream()
    link.send(stream, DATA)
    pair.run(2)
    assert client.received[stream] == DATA


@pytest.mark.parametrize("other_bytes", [10, 1300])
def test_a_black_hole_is_found_while_smaller_datagrams_pass(other_bytes: int) -> None:
    pair = loopback()
    link, _, _, server = pair.connect()
    pair.drop = drop_large
    large, small = link.open_stream(), link.open_stream()
    link.send(large, DATA[:5000])
    for _ in range(50):
        pair.run(0.004)
        link.send(small, bytes(other_bytes))
    assert server.received[large] == DATA[:5000]


def test_a_lasting_black_hole_gets_few_large_datagrams() -> None:
    pair = loopback()
    link, *_ = pair.connect()
    pair.drop = drop_large
    sizes_of_upload(pair, link)
    pair.ports[CLIENT].sent.clear()
    stream = link.open_stream()
    for _ in range(60):
        link.send(stream, DATA[:2000])
        pair.run(1)
    assert 1 <= sum(drop_large(data) for data, _ in pair.ports[CLIENT].sent) < 10


@pytest.mark.parametrize("seconds", [0.5, 20])
def test_the_full_size_returns_after_a_pause_of_the_peer(seconds: float) -> None:
    pair = loopback()
    link, *_ = pair.connect()
    pair.drop = lambda *_: True
    link.send(link.open_stream(), DATA)
    pair.run(seconds)
    assert link.engine.datagram_size.probe_at < pair.now  # The connection has fallen back.
    pair.drop = None
    pair.run(2.1)
    assert len(sizes_of_upload(pair, link)) < 15


def test_a_peer_that_starts_late_gets_the_full_size() -> None:
    pair = loopback()
    pair.drop = lambda *_: pair.now < 2
    link, _ = pair.dial()
    pair.run(4)
    assert len(sizes_of_upload(pair, link)) < 15


def test_occasional_losses_keep_the_full_size() -> None:
    pair = loopback()
    link, *_ = pair.connect()
    losses = iter([False, True, False, False, False, False] * 100)
    pair.drop = lambda data, *_: drop_large(data) and next(losses)
    for _ in range(5):
        assert len(sizes_of_upload(pair, link)) < 20
