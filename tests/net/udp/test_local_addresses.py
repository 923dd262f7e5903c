"""A port bound to all addresses answers from the address that was contacted."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from contextlib import closing

import pytest
import trio
from _own_network import IPV6_ADDRESSES, run_in_own_network

import rpcnet
from _machine import needs_ipv6
from rpcnet._net.udp import local_addresses
from rpcnet._net.udp.local_addresses import LocalAddresses
from rpcnet._net.udp.udp import RealEnvironment, UdpPort

SECURITY = rpcnet.Security.shared_secret(bytes(range(32)))
FAMILIES = {"0.0.0.0": ("127.0.0.1", "127.0.0.2", "127.0.0.3"), "[::]": ("::1", *IPV6_ADDRESSES)}
families = pytest.mark.parametrize("everywhere", ["0.0.0.0", pytest.param("[::]", marks=needs_ipv6)])

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells where a datagram was sent to")


@rpcnet.service
class Greeter:
    @rpcnet.rpc
    async def hello(self) -> str:
        return "hello"


def at(host: str, port: object) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def read(port: UdpPort) -> tuple[bytes, tuple[str, int]]:
    with trio.fail_after(30):
        while (got := port.receive()) is None:
            await port.wait_readable()
    return got


def peer(host: str) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    sock.settimeout(5)
    sock.bind((host, 0))
    return sock


@pytest.mark.medium
@families
def test_a_server_is_reachable_at_each_of_its_addresses(everywhere: str) -> None:
    async def main() -> None:
        hosts = FAMILIES[everywhere]
        advertised = at(hosts[0], 7946)
        async with rpcnet.Server([Greeter()], bind=f"{everywhere}:7946", advertise=advertised, security=SECURITY):
            for host in hosts:
                async with rpcnet.connect(at(host, 7946), security=SECURITY) as connection:
                    assert await connection.stub(Greeter).hello() == "hello"

    run_in_own_network(main)


@pytest.mark.slow
@families
def test_a_node_can_join_and_be_probed_through_any_address(everywhere: str) -> None:
    first, second, third = FAMILIES[everywhere]

    async def main() -> None:
        address = at(second, 7946)
        async with (
            rpcnet.Node(
                "a", bind=f"{everywhere}:7946", advertise=address, services=[Greeter()], security=SECURITY
            ) as a,
            rpcnet.Node("b", bind=at(first, 0), seeds=[at(third, 7946)], security=SECURITY) as b,
        ):
            await a.registry.wait_for(2)
            assert await b.stub(Greeter, node="a").hello() == "hello"
            with trio.fail_after(30):
                while "ack" not in b.statistics().membership.received_kinds:  # noqa: ASYNC110 - there is no event for it
                    await trio.sleep(0.01)

    run_in_own_network(main)


@families
def test_answers_are_sent_from_the_address_that_was_contacted(everywhere: str) -> None:
    hosts = FAMILIES[everywhere]

    async def main() -> None:
        with closing(await RealEnvironment().bind(f"{everywhere}:7946")) as port, peer(hosts[0]) as sock:
            sources = []
            for host in hosts:
                sock.sendto(host.encode(), (host, 7946))
                data, source = await read(port)
                assert data == host.encode()
                assert source == sock.getsockname()[:2]
                sources.append(source)
            for host, source in zip(hosts, sources, strict=True):  # one peer that sends to several addresses
                port.send([(b"answer", source)])
                assert sock.recvfrom(99)[1][:2] == (host, 7946)
            port.send([(b"news", tuple(sock.getsockname()[:2]))])  # an address that was converted to text and back
            assert sock.recvfrom(99)[1][:2] == (hosts[-1], 7946)

    run_in_own_network(main)


@needs_ipv6
def test_a_port_of_both_families_answers_both() -> None:
    async def main() -> None:
        sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.setblocking(False)
        sock.bind(("::", 7946))
        with closing(UdpPort(sock)) as port:
            for host in (*FAMILIES["0.0.0.0"], *FAMILIES["[::]"]):
                with peer("::1" if ":" in host else "127.0.0.1") as other:
                    other.sendto(b"hello", (host, 7946))
                    port.send([(b"answer", (await read(port))[1])])
                    assert other.recvfrom(99)[1][:2] == (host, 7946)

    run_in_own_network(main)


def test_a_removed_local_address_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    gone = local_addresses._PACKET_INFO.pack(0, socket.inet_aton("192.0.2.1"), bytes(4))
    control = [(socket.IPPROTO_IP, local_addresses._IP_PKTINFO, gone)]

    async def main() -> None:
        with closing(await RealEnvironment().bind("0.0.0.0:7946")) as port, peer("127.0.0.1") as sock:
            sock.sendto(b"hello", ("127.0.0.2", 7946))
            _, source = await read(port)
            monkeypatch.setattr(source, "control", control)
            assert port.send([(b"answer", source)]) == 1
            assert sock.recvfrom(99)[0] == b"answer"

    run_in_own_network(main)


def test_a_refusal_is_still_reported() -> None:
    async def main() -> None:
        with closing(await RealEnvironment().bind("0.0.0.0:7946")) as port:
            port.send([(b"anybody", ("127.0.0.2", 9))])
            with trio.fail_after(30):
                await port.wait_readable()
            assert port.receive() is None
            assert port.refused() == [("127.0.0.2", 9)]

    run_in_own_network(main)


def test_the_number_of_remembered_peers_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_addresses, "_MAX_PEERS", 2)

    async def main() -> None:
        with closing(await RealEnvironment().bind("0.0.0.0:7946")) as port:
            for host in ("127.0.0.4", "127.0.0.5", "127.0.0.6"):
                with peer(host) as sock:
                    sock.sendto(b"hello", ("127.0.0.2", 7946))
                    await read(port)
            assert [address[0] for address in port._local_addresses._latest] == ["127.0.0.5", "127.0.0.6"]

    run_in_own_network(main)


@pytest.mark.parametrize("change", [lambda patch: patch.setattr(sys, "platform", "darwin"), lambda patch: None])
def test_other_sockets_and_platforms_are_not_changed(
    change: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    with peer("127.0.0.1") as sock:
        change(monkeypatch)
        assert LocalAddresses.of(sock) is None
