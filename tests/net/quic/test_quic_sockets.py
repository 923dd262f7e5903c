"""The real sockets under both QUIC engines; the native engine reads and writes its socket itself on Linux."""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from random import Random

import attrs
import pytest
import trio
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401

import rpcnet
from _machine import LOOPBACKS
from _ports import free_port
from rpcnet._core.calls.bodies import Hello
from rpcnet._net.addresses import Address, format_address, from_socket, parse_address, to_socket
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.membership_port import ReceivedDatagram, ReceivedRefusal
from rpcnet._net.security.identity import Security
from rpcnet._net.security.sealing import Sealer
from rpcnet._net.udp.udp import RealEnvironment, UdpPort
from rpcnet.config import RpcConfig

SECURITY = Security.shared_secret("a secret that is long enough for a test")
MIB = 1 << 20
_SO_NO_CHECK = 11  # Linux, socket(7); not in the socket module
addresses = pytest.mark.parametrize("bind", LOOPBACKS)


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def echo(self, data: bytes) -> bytes:
        return data


@attrs.frozen
class Open:
    """A node's endpoint that runs on a real socket."""

    endpoint: Endpoint
    port: UdpPort

    @property
    def address(self) -> Address:
        return parse_address(self.endpoint.address)


@contextlib.asynccontextmanager
async def opened(bind: str) -> AsyncIterator[Open]:
    environment = RealEnvironment()
    port = await environment.bind(bind)
    assert isinstance(port, UdpPort)
    endpoint = Endpoint(
        port,
        environment=environment,
        security=SECURITY,
        name="a",
        config=RpcConfig(),
        hello=lambda: Hello(
            protocol_min=1,
            protocol_max=1,
            library="test",
            node_id="0" * 32,
            boot_id=1,
            max_calls=16,
            max_message_bytes=1 << 20,
        ),
        rng=Random(1),
    )
    with trio.fail_after(10), contextlib.closing(port):
        async with trio.open_nursery() as nursery:
            await nursery.start(endpoint.run)
            yield Open(endpoint, port)
            nursery.cancel_scope.cancel()


@contextlib.asynccontextmanager
async def talking(bind: str = "127.0.0.1:0") -> AsyncIterator[tuple[rpcnet.Server, rpcnet.Connection]]:
    """Return a server and a client that is connected to it."""
    with trio.fail_after(30):
        async with (
            rpcnet.Server([Echo()], bind=bind, security=SECURITY) as server,
            rpcnet.connect(server.address, security=SECURITY) as client,
        ):
            yield server, client


@contextlib.contextmanager
def peer(bind: str) -> Iterator[socket.socket]:
    """Return a plain socket of the same family."""
    host, port = parse_address(bind)
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind((host, port))
        yield sock


@addresses
async def test_membership_datagrams_between_others_arrive_in_order(bind: str) -> None:
    sealer = Sealer(SECURITY.cluster, SECURITY.gossip_keys, bytes(8))
    async with opened(bind) as a:
        with peer(bind) as sock:
            for index in range(30):
                for data in (b"", b"\x40" + bytes(99), sealer.seal(b"%d" % index), b"\xc0"):
                    sock.sendto(data, to_socket(a.address))
            for index in range(30):
                got = await a.endpoint.membership.receive()
                assert isinstance(got, ReceivedDatagram)
                assert got.payload == b"%d" % index
                assert got.source == format_address(from_socket(sock.getsockname()))
        while a.endpoint.pump.statistics().datagrams_read < 120:  # noqa: ASYNC110 - there is no event for it
            await trio.sleep(0.001)
        assert a.endpoint.pump.statistics().datagrams_dropped == 30  # the empty ones
        quic = a.endpoint.quic_statistics()
        assert (quic.unknown_connection, quic.garbage, quic.datagrams) == (30, 30, 0)
        assert a.port.statistics().datagrams_received == 120


@pytest.mark.medium
@addresses
async def test_calls_go_on_while_others_send_to_their_connection(bind: str) -> None:
    async with talking(bind) as (server, client):
        stub = client.stub(Echo)
        assert await stub.echo(b"1") == b"1"
        (link,) = server._running.endpoint._quic._links
        with peer(bind) as stranger:
            for connection_id in link.cids or link.engine.connection_ids:
                for size in (0, 1, 30, 1200):
                    datagram = b"\x40" + connection_id + bytes(size)
                    stranger.sendto(datagram, to_socket(parse_address(server.address)))
            assert await stub.echo(b"2") == b"2"
        assert format_address(link.address) == client._parts.endpoint.address


@addresses
async def test_a_port_without_a_listener_is_reported(bind: str) -> None:
    closed = bind.replace(":0", f":{free_port()}")
    async with opened(bind) as a, trio.open_nursery() as nursery:
        nursery.start_soon(a.endpoint.connect, closed)
        got = await a.endpoint.membership.receive()
        assert isinstance(got, ReceivedRefusal)
        assert got.address == closed
        nursery.cancel_scope.cancel()
    assert a.port.statistics().refusals > 0


@pytest.mark.medium
async def test_a_transfer_survives_a_full_send_buffer() -> None:
    async with talking() as (_, client):
        port = client._parts.endpoint._port
        port._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)  # the kernel's least, a few KiB
        data = bytes(MIB)
        assert await client.stub(Echo).echo(data) == data


@pytest.mark.medium
@pytest.mark.skipif(sys.platform != "linux", reason="other kernels never split datagrams")
async def test_datagrams_go_out_one_by_one_if_the_kernel_cannot_split_them() -> None:
    async with talking() as (_, client):
        port = client._parts.endpoint._port
        port._socket.setsockopt(socket.SOL_SOCKET, _SO_NO_CHECK, 1)  # without checksums, it rejects joined datagrams
        data = bytes(MIB)
        assert await client.stub(Echo).echo(data) == data
        assert port.statistics().datagrams_refused == 0


async def test_larger_datagrams_are_tried_without_fragmentation(
    quic_engine: str,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if quic_engine == "aioquic" or sys.platform != "linux":
        pytest.skip("aioquic keeps the size of its first datagrams")
    monkeypatch.setattr(UdpPort, "max_datagram_bytes", lambda _port, _host: 1200)
    monkeypatch.setattr(UdpPort, "max_probe_bytes", lambda _port, _host: 8000)
    async with talking() as (_, client):
        port = client._parts.endpoint._port
        before = port._socket.getsockopt(*port._fragmentation)
        data = bytes(MIB)
        assert await client.stub(Echo).echo(data) == data
        sent = port.statistics()
        assert sent.bytes_sent / sent.datagrams_sent > 3000
        assert port._socket.getsockopt(*port._fragmentation) == before
