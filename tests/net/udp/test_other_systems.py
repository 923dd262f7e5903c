"""Sockets that behave as on macOS and Windows. ``make test-windows`` runs a real Windows build of Python."""

from __future__ import annotations

import contextlib
import errno
import socket
import sys

import pytest
import trio

from rpcnet._net.addresses import parse_address
from rpcnet._net.udp.udp import RealEnvironment

pytestmark = pytest.mark.quick
BUFFERS = (socket.SO_RCVBUF, socket.SO_SNDBUF)


@pytest.mark.parametrize("limit", [3_728_270, 200_000, 0])  # the first is that of macOS with 4 MiB
async def test_a_port_opens_with_smaller_buffers_if_large_ones_are_refused(
    limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    granted, set_option = dict.fromkeys(BUFFERS, 0), socket.socket.setsockopt

    def refuse_large_buffers(sock: socket.socket, level: int, option: int, value: int) -> None:
        if level == socket.SOL_SOCKET and option in BUFFERS:
            if value > limit:
                raise OSError(errno.ENOBUFS, "No buffer space available")
            granted[option] = value
        set_option(sock, level, option, value)

    monkeypatch.setattr(socket.socket, "setsockopt", refuse_large_buffers)
    with contextlib.closing(await RealEnvironment().bind("127.0.0.1:0")) as port, trio.fail_after(30):
        address = parse_address(port.local_address)
        port.send([(b"hello", address)])
        await port.wait_readable()
        assert port.receive() == (b"hello", address)
    assert all(size >= limit * 3 // 4 for size in granted.values())


async def test_options_of_linux_are_not_set_on_other_systems(monkeypatch: pytest.MonkeyPatch) -> None:
    options = set()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(socket.socket, "setsockopt", lambda _, level, option, value: options.add((level, option)))
        port = await RealEnvironment().bind("127.0.0.1:0")
    port.close()
    assert options == {(socket.SOL_SOCKET, option) for option in BUFFERS}
