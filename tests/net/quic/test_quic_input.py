"""Invalid input from unknown sources gets no answer from a QUIC endpoint and uses no memory."""

from __future__ import annotations

import os
from random import Random

import pytest
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import CLIENT, SERVER, Pair
from aioquic.quic.crypto import CryptoPair
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet.config import RpcConfig

BYE = 0x100


def initial(version: int = 1, cid: bytes = b"c" * 8, source: bytes = b"s" * 8, first: int = 0xC0) -> bytes:
    head = bytes([first]) + version.to_bytes(4, "big") + bytes([len(cid)]) + cid + bytes([len(source)]) + source
    return head + os.urandom(1200 - len(head))


def test_max_connections_is_enforced_and_closed_connections_free_their_slot() -> None:
    pair = Pair(config=RpcConfig(max_connections=2, connect_timeout=1))
    links = [pair.dial() for _ in range(3)]
    pair.run(0.5)
    assert [recorder.kinds for _, recorder in links] == [["ready"], ["ready"], ["ready", "closed"]]
    assert pair.server.statistics().refused == 1
    links[0][0].close(BYE, "")
    pair.run(0.5)
    _, fourth = pair.dial()
    pair.run(0.5)
    assert fourth.kinds == ["ready"]


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x40",
        b"\xc0",
        b"\x00" * 1200,
        b"\x80" * 1200,
        os.urandom(3),
        initial()[:1199],
        initial(version=0),
        initial(cid=b"short"),
        initial(cid=b"l" * 21),
        initial(),
        b"\xc0\x00\x00\x00\x01\xff",
    ],
    ids=[f"data {number}" for number in range(12)],
)
def test_garbage_is_counted_and_gets_neither_memory_nor_an_answer(data: bytes) -> None:
    pair = Pair()
    pair.server.receive(data, CLIENT, 0.0)
    pair.run(1)
    statistics = pair.server.statistics()
    assert statistics.garbage + statistics.unknown_connection == 1
    assert statistics.links == 0
    assert pair.ports[SERVER].sent == []
    assert pair.server._routes == {}


@pytest.mark.slow
@given(data=st.binary(max_size=64), first=st.integers(0x40, 0xFF), pad=st.booleans())
@settings(deadline=None, max_examples=200)
def test_no_datagram_raises_an_exception(data: bytes, first: int, pad: bool) -> None:
    pair = Pair()
    datagram = bytes([first]) + data
    pair.server.receive(datagram.ljust(1200, b"\0") if pad else datagram, CLIENT, 0.0)
    pair.server.settle(0.0)
    pair.server.flush(0.0)
    assert pair.server.statistics().links == 0


def test_altered_datagrams_do_not_affect_a_live_connection() -> None:
    rng = Random(3)
    pair = Pair()
    link, client, _, server = pair.connect()
    before = pair.ports[CLIENT].sent[-1][0]
    for _ in range(300):
        mangled = bytearray(before)
        mangled[rng.randrange(9, len(mangled))] ^= rng.randrange(1, 256)
        pair.server.receive(bytes(mangled), CLIENT, pair.now)
    stream = link.open_stream()
    link.send(stream, b"still here", end=True)
    pair.run(0.2)
    assert server.received[stream] == b"still here"
    assert client.closed is None


def test_a_valid_first_packet_that_violates_the_protocol_closes_its_connection() -> None:
    pair = Pair()
    keys = CryptoPair()
    keys.setup_initial(b"c" * 8, is_client=True, version=1)
    head = b"\xcd\x00\x00\x00\x01\x08" + b"c" * 8 + b"\x08" + b"s" * 8 + b"\x00"  # 0x0C: bits that must be zero
    pair.server.receive(keys.encrypt_packet(head + b"\x44\xa0\x00\x00", b"\x01" + bytes(1165), 0), CLIENT, 0.0)
    pair.run(10)
    statistics = pair.server.statistics()
    assert (statistics.links, statistics.handshakes_failed + statistics.garbage) == (0, 1)
    assert pair.server._routes == {}


def test_an_unknown_version_is_answered_with_supported_ones_and_nothing_is_stored() -> None:
    pair = Pair()
    pair.server.receive(initial(version=0xBABABABA), CLIENT, 0.0)
    [(answer, destination)] = pair.ports[SERVER].sent
    assert destination == CLIENT
    assert answer[0] & 0xC0 == 0xC0
    assert answer[1:5] == bytes(4)
    assert answer[5:23] == bytes([8]) + b"s" * 8 + bytes([8]) + b"c" * 8
    versions = [answer[at : at + 4] for at in range(23, len(answer), 4)]
    assert [version for version in versions if version[-1] & 0x0F != 0x0A] == [b"\x00\x00\x00\x01"]  # RFC 9000, 15
    assert pair.server.statistics().unknown_version == 1
    assert pair.server._routes == {}


def test_a_small_datagram_with_an_unknown_version_gets_no_answer() -> None:
    pair = Pair()
    pair.server.receive(initial(version=0xBABABABA)[:1199], CLIENT, 0.0)
    assert pair.ports[SERVER].sent == []
