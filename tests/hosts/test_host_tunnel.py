"""The two places where datagrams wait between a script and a node."""

from __future__ import annotations

import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest
import trio

from rpcnet._hosts.keeper import node_socket
from rpcnet._hosts.tunnel import Pipe

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells how full a buffer is")
DATAGRAMS = [number.to_bytes(2) * 8000 for number in range(200)]


@pytest.fixture
def sockets():
    """The keeper's side, and a node's socket with the buffer that most machines allow."""
    keeper = node_socket.NodeSocket()
    with socket.socket(type=socket.SOCK_DGRAM) as node, keeper._socket:
        node.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 212_992)
        node.bind(("127.0.0.1", 0))
        node.settimeout(30)
        keeper.connect(node)
        yield keeper, node


def test_a_burst_waits_for_a_node_with_a_small_buffer(sockets, monkeypatch):
    monkeypatch.setattr(node_socket, "_STALLED_AFTER", 30)
    keeper, node = sockets
    with ThreadPoolExecutor() as threads:
        sending = threads.submit(keeper.send, DATAGRAMS)
        with pytest.raises(TimeoutError):
            sending.result(0.1)
        assert [node.recv(65536) for _ in DATAGRAMS] == DATAGRAMS


def test_a_node_that_has_stopped_reading_holds_up_its_keeper_only_once(sockets, monkeypatch):
    keeper, _ = sockets
    keeper.send(DATAGRAMS)
    monkeypatch.setattr(node_socket.time, "sleep", lambda _: pytest.fail("it waits again"))
    keeper.send(DATAGRAMS)


@pytest.mark.medium
async def test_a_pipe_keeps_the_order_of_what_it_queues():
    rng, pipe, received = Random(0), Pipe(is_input=True), bytearray()
    parts = [rng.randbytes(rng.choice([0, 1, 5, 16_000, 100_000])) for _ in range(600)]
    async with trio.lowlevel.FdStream(pipe.theirs) as command, trio.open_nursery() as nursery:
        nursery.start_soon(pipe.keep_writing)
        for at in range(0, len(parts), 200):
            pipe.write(*parts[at : at + 200])
            received += await command.receive_some(rng.choice([1, 70_000]))
        assert pipe.is_full
        while len(received) < sum(map(len, parts)):
            received += await command.receive_some()
        nursery.cancel_scope.cancel()
    pipe.close()
    assert (received == b"".join(parts), pipe.is_full) == (True, False)
