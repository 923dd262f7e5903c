"""The native engine's socket on Linux: segmentation offload survives errors, and datagrams are not fragmented."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio
from _own_network import run_in_own_network
from _quic_pair import security

import rpcnet
from _machine import LOOPBACKS
from rpcnet._net.addresses import parse_address
from rpcnet._net.udp.udp import UdpPort

pytest.importorskip("rpcnet._net.quic._native", exc_type=ImportError)
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the engine uses the socket itself only on Linux")

DATA = bytes(1 << 20)
_SO_NO_CHECK = 11  # socket(7); not in the socket module
_SIOCSIFMTU = 0x8922


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def echo(self, data: bytes) -> bytes:
        return data


@pytest.fixture(autouse=True)
def ethernet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the native engine treat loopback like a network with an MTU of 1500."""
    monkeypatch.setenv("RPCNET_ENGINE", "native")
    monkeypatch.setattr(UdpPort, "max_datagram_bytes", lambda _port, _host: 1200)
    monkeypatch.setattr(UdpPort, "max_probe_bytes", lambda _port, _host: 1452)


@contextlib.asynccontextmanager
async def talking(bind: str = "127.0.0.1:0") -> AsyncIterator[tuple[UdpPort, Echo]]:
    """Return the port of a server, and a stub that has made a few large calls."""
    with trio.fail_after(30):
        async with (
            rpcnet.Server([Echo()], bind=bind, security=security()) as server,
            rpcnet.connect(server.address, security=security()) as client,
        ):
            for _ in range(5):
                await client.stub(Echo).echo(DATA)
            yield server._running.endpoint._port, client.stub(Echo)


def set_mtu(mtu: int) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFMTU, struct.pack("16si20x", b"lo", mtu))


def counter(name: str) -> int:
    """Return a counter of this thread's network, such as ``UdpOutDatagrams``, of IPv4 and IPv6 together."""
    lines = [line.split() for line in Path("/proc/thread-self/net/snmp").read_text().splitlines()]
    found = {
        names[0][:-1] + key: value
        for names, values in zip(lines[::2], lines[1::2], strict=True)
        for key, value in zip(names, values, strict=True)
    }
    found.update(line.split() for line in Path("/proc/thread-self/net/snmp6").read_text().splitlines())
    return int(found[name]) + int(found[name.replace("p", "p6", 1)])


@pytest.mark.slow
def test_batching_returns_after_any_number_of_refused_batches() -> None:
    async def main() -> None:
        async with talking() as (port, stub):
            assert port.statistics().segmentation_offload
            port._socket.setsockopt(socket.SOL_SOCKET, _SO_NO_CHECK, 1)  # without checksums, batches are refused
            for _ in range(3):
                assert await stub.echo(DATA) == DATA
            assert not port.statistics().segmentation_offload
            port._socket.setsockopt(socket.SOL_SOCKET, _SO_NO_CHECK, 0)
            before = counter("UdpOutDatagrams")
            assert await stub.echo(DATA) == DATA
            assert counter("UdpOutDatagrams") - before < len(DATA) // 1500 // 2
            assert port.statistics().segmentation_offload

    run_in_own_network(main)


def test_errors_of_other_peers_leave_batching_on() -> None:
    async def main() -> None:
        async with talking() as (port, stub):
            for _ in range(20):
                port.send([(b"nobody listens", ("127.0.0.1", 9))])
                assert await stub.echo(DATA[:100_000]) == DATA[:100_000]
                assert port.statistics().segmentation_offload
            assert port.statistics().refusals > 0

    run_in_own_network(main)


@pytest.mark.slow
@pytest.mark.parametrize("bind", LOOPBACKS)
def test_datagrams_shrink_with_the_mtu_instead_of_being_fragmented(bind: str) -> None:
    async def main() -> None:
        set_mtu(1500)
        async with talking(bind) as (port, stub):
            set_mtu(1300)
            for _ in range(3):
                assert await stub.echo(DATA) == DATA
            assert port.statistics().datagrams_refused > 0
            assert port.statistics().segmentation_offload
            assert counter("IpFragOKs") == 0

    run_in_own_network(main)


def test_datagrams_that_cannot_shrink_are_still_fragmented() -> None:
    async def main() -> None:
        async with talking() as (port, stub):
            set_mtu(1000)
            assert await stub.echo(DATA[:20_000]) == DATA[:20_000]
            assert port.send([(bytes(1400), parse_address(port.local_address))]) == 1  # as for membership

    run_in_own_network(main)


def test_a_membership_datagram_is_fragmented_after_the_error_of_an_earlier_one_too() -> None:
    async def main() -> None:
        async with talking() as (port, _):
            set_mtu(1000)
            own = parse_address(port.local_address)
            assert port.send([(b"nobody listens", ("127.0.0.1", 9)), (bytes(1400), own)]) == 2

    run_in_own_network(main)


OLD_KERNEL = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/socket.h>
ssize_t sendmsg(int fd, const struct msghdr *m, int flags) {
    for (struct cmsghdr *c = CMSG_FIRSTHDR(m); c; c = CMSG_NXTHDR((struct msghdr *)m, c))
        if (c->cmsg_level == 17) c->cmsg_level = 6;
    return ((ssize_t (*)(int, const struct msghdr *, int))dlsym(RTLD_NEXT, "sendmsg"))(fd, m, flags);
}
"""
"""Gives UDP_SEGMENT a level that this kernel ignores, as Linux before 4.18 ignores the real one."""
LARGE_CALL = """
import trio, test_quic_offload as here
async def main():
    async with here.talking() as (port, _):
        print(port.statistics().segmentation_offload)
trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("cc") is None, reason="needs cc")
def test_large_calls_work_on_a_kernel_that_ignores_segmentation(tmp_path: Path) -> None:
    library = tmp_path / "old.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library, "-ldl"], input=OLD_KERNEL.encode(), check=True)
    environment = {**os.environ, "LD_PRELOAD": str(library), "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        [sys.executable, "-c", LARGE_CALL], env=environment, capture_output=True, text=True, check=False
    )
    assert done.stdout == "False\n", done.stderr
