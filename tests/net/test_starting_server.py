"""The byte with which a starting server answers, on real sockets."""

from __future__ import annotations

import socket
from importlib.util import find_spec

import pytest
import trio

import rpcnet
from rpcnet._net import pump
from rpcnet._net.addresses import format_address, parse_address

PATIENCE = 60
SECURITY = rpcnet.Security.shared_secret("the secret of a starting server 0123456789")
STARTING = b"\x1e"


@pytest.fixture(autouse=True, params=["aioquic", *["native"] * bool(find_spec("rpcnet._net.quic._native"))])
def engine(request, monkeypatch):
    monkeypatch.setenv("RPCNET_ENGINE", request.param)


async def udp_socket():
    port = trio.socket.socket(type=socket.SOCK_DGRAM)
    await port.bind(("127.0.0.1", 0))
    return port


async def eventually(condition):
    with trio.fail_after(PATIENCE):
        while not condition():  # noqa: ASYNC110 - counters have no events
            await trio.sleep(0.01)


async def test_only_a_full_first_packet_is_answered_and_only_with_one_byte():
    @rpcnet.service
    class Model:
        async def __aenter__(self):
            address = parse_address(server._assembly.endpoint.address)
            with await udp_socket() as short, await udp_socket() as full, trio.fail_after(PATIENCE):
                for data in b"\xc0".ljust(1199), STARTING, STARTING.ljust(1200):
                    await short.sendto(data, address)
                await full.sendto(b"\xc0".ljust(1200), address)
                answers.extend([await full.recv(2000), short.is_readable()])

        async def __aexit__(self, *error): ...

        @rpcnet.rpc
        async def predict(self) -> None: ...

    answers, server = [], rpcnet.Server(bind="127.0.0.1:0", services=[Model()], security=SECURITY)
    async with server:
        assert answers == [STARTING, False]


async def test_strangers_cannot_make_a_node_forget_that_its_seed_is_starting(monkeypatch):
    monkeypatch.setattr(pump, "_MAX_STARTING", 1)
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(connect_timeout=PATIENCE))
    async with (
        rpcnet.Node(bind="127.0.0.1:0", security=SECURITY, config=config) as node,
        trio.open_nursery() as nursery,
    ):
        endpoint = node._assembly.endpoint
        with await udp_socket() as seed, await udp_socket() as stranger:
            nursery.start_soon(endpoint.connect, address := format_address(seed.getsockname()))
            _, source = await seed.recvfrom(1 << 16)
            await seed.sendto(STARTING, source)
            await eventually(lambda: endpoint.is_starting(address))
            for data in STARTING, b"\x1f":
                await stranger.sendto(data, source)
            await eventually(lambda: endpoint.pump.statistics().datagrams_dropped)
            assert endpoint.is_starting(address)
            nursery.cancel_scope.cancel()
