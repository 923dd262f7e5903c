"""Bulk transfers: datagrams that the kernel joins, larger datagrams, and paths that lose or reorder them."""

from __future__ import annotations

import heapq
import socket
import struct
import sys
from collections.abc import Callable
from random import Random

import pytest
import trio
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import CLIENT, LATENCY, SERVER, Pair, WirePort, security

import rpcnet
from rpcnet._net.addresses import Address, parse_address
from rpcnet._net.udp.udp import UdpPort

MIB = 1 << 20
_UDP_SEGMENT = 103  # Linux, udp(7); not in the socket module
DATA = Random(1).randbytes(MIB)


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def echo(self, data: bytes) -> bytes:
        return data


# --- real sockets


@pytest.mark.slow
@pytest.mark.parametrize("bind", ["127.0.0.1:0", "0.0.0.0:0"])
async def test_a_large_message_arrives_in_small_datagrams(bind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UdpPort, "max_datagram_bytes", lambda _port, _host: 1200)
    with trio.fail_after(30):
        async with rpcnet.Server([Echo()], bind=bind, security=security()) as server:
            port = parse_address(server.address)[1]
            async with rpcnet.connect(f"127.0.0.1:{port}", security=security()) as client:
                assert await client.stub(Echo).echo(DATA) == DATA
                assert server._running.endpoint.port_statistics().datagrams_received > len(DATA) // 1200


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux joins datagrams")
async def test_joined_datagrams_that_belong_to_no_connection_are_counted_one_by_one() -> None:
    async with rpcnet.Server([Echo()]) as server:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            split = [(socket.IPPROTO_UDP, _UDP_SEGMENT, struct.pack("=H", 100))]
            sender.sendmsg([b"\x01" * 2001], split, 0, parse_address(server.address))
        async with rpcnet.connect(server.address) as client:
            assert await client.stub(Echo).echo(b"later") == b"later"
        assert server._running.endpoint.pump.statistics().datagrams_dropped == 21


# --- paths, in virtual time


class PathPort(WirePort):
    """A port that can try larger datagrams, on a path that carries some of them."""

    def __init__(
        self, address: Address, carry: Callable[[bytes, Address, Address], None], path: int, link: int
    ) -> None:
        super().__init__(address, carry, 1200)
        self._path_bytes, self._link_bytes = path, link
        self.probes = 0

    def send_probe(self, data: bytes, address: Address) -> int:
        self.probes += 1
        return self.send([(data, address)]) if len(data) <= self._path_bytes else 0

    def max_probe_bytes(self, host: str) -> int:
        return self._link_bytes


def transfer_time(pair: Pair) -> float:
    """Return the seconds of virtual time until the server has received everything."""
    link, _, _, server = pair.connect()
    began = pair.now
    stream = link.open_stream()
    link.send(stream, DATA, end=True)
    while not server.ended.get(stream):
        assert pair.now < began + 60, f"only {len(server.received.get(stream, b''))} bytes arrived in a minute"
        pair.run(0.01)
    assert server.received[stream] == DATA
    return pair.now - began


@pytest.mark.slow
@pytest.mark.parametrize(("path", "link"), [(1400, 1472), (8900, 8972)])
def test_datagrams_grow_to_what_the_path_carries(quic_engine: str, path: int, link: int) -> None:  # noqa: F811
    pair = Pair()
    for address in (CLIENT, SERVER):
        pair.ports[address] = PathPort(address, pair._carry, path, link)
        pair.start(address, security())
    transfer_time(pair)
    port = pair.ports[CLIENT]
    assert isinstance(port, PathPort)
    largest = max(len(data) for data, _ in port.sent)
    if quic_engine == "native":
        assert path - 40 < largest <= path
        assert 0 < port.probes < 20
    else:
        assert largest == 1200


def test_connections_start_with_the_size_of_datagrams_that_was_found_until_one_fails(
    quic_engine: str,  # noqa: F811
) -> None:
    if quic_engine == "aioquic":
        pytest.skip("aioquic does not look for larger datagrams")
    pair = Pair()
    for address in (CLIENT, SERVER):
        pair.ports[address] = PathPort(address, pair._carry, 1400, 1472)
        pair.start(address, security())
    port = pair.ports[CLIENT]
    assert isinstance(port, PathPort)

    def sizes() -> set[int]:
        """Return the sizes of large datagrams in the first flight of data on a new connection."""
        link, _, _, _ = pair.connect()
        before = len(port.sent)
        link.send(link.open_stream(), bytes(8000))
        pair.client.flush(pair.now)
        link.close(0x100, "")
        pair.run(10)
        return {len(data) for data, _ in port.sent[before:] if len(data) > 1000}

    transfer_time(pair)
    for link in list(pair.client._links):
        link.close(0x100, "")
    pair.run(10)
    found = sizes()
    assert max(found) > 1350
    pair.drop = lambda *_: True
    link, recorder = pair.dial()
    pair.run(20)
    assert recorder.closed is not None
    pair.drop = None
    assert max(sizes()) < max(found)  # the search has begun again


def with_delay(delay: Callable[[], float]) -> Pair:
    """Return a pair whose datagrams take different times."""

    def carry(data: bytes, source: Address, destination: Address) -> None:
        pair._count += 1
        heapq.heappush(pair._wire, (pair.now + delay(), pair._count, data, source, destination))

    pair = Pair(ports={end: WirePort(end, carry, 1200) for end in (CLIENT, SERVER)})
    return pair


def test_a_path_that_reorders_datagrams_stays_fast(quic_engine: str) -> None:  # noqa: F811
    if quic_engine == "aioquic":
        pytest.skip("aioquic considers a datagram lost that three others have overtaken")
    rng = Random(1)
    in_order = transfer_time(with_delay(lambda: 0.01))
    assert transfer_time(with_delay(lambda: rng.uniform(0.009, 0.011))) < 1.5 * in_order


@pytest.mark.slow
def test_a_path_that_loses_one_datagram_in_a_hundred_stays_usable() -> None:
    rng = Random(1)
    assert transfer_time(Pair(drop=lambda *_: rng.random() < 0.01)) < 2.0


def test_the_acknowledgement_of_a_short_message_waits_for_data_or_a_moment() -> None:
    pair = Pair()
    _, client, server_link, _ = pair.connect()
    pair.run(0.2)
    sent = len(pair.ports[CLIENT].sent)
    stream = server_link.open_stream()
    server_link.send(stream, b"short")
    pair.run(1.5 * LATENCY)
    assert client.received[stream] == b"short"
    assert len(pair.ports[CLIENT].sent) == sent
    pair.run(0.05)
    assert server_link.buffered_bytes == 0
