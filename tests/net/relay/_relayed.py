"""Nodes, relays and a TCP forwarder on loopback, all in the Trio run of a test."""

from __future__ import annotations

import contextlib
import itertools
import socket
from collections.abc import AsyncIterator
from importlib.util import find_spec

import attrs
import trio

import rpcnet
from rpcnet._assembly.relay import open_relay
from rpcnet._net.relay.server import RelayLimits
from rpcnet._net.relay.urls import check_relay

ENGINES = ["aioquic", *["native"] * bool(find_spec("rpcnet._net.quic._native"))]
PATIENCE = 60
SECURITY = rpcnet.Security.shared_secret("the secret of the relayed cluster 0123456789")
STRANGER = rpcnet.Security.shared_secret("the secret of another cluster 9876543210")
PATIENT = rpcnet.RpcConfig(connect_timeout=PATIENCE, silence_timeout=PATIENCE)


@rpcnet.service
class Echo:
    @rpcnet.rpc(idempotent=True)
    async def echo(self, data: bytes) -> tuple[str, bytes]:
        return rpcnet.current_call().node.name, data

    @rpcnet.rpc
    async def count(self) -> AsyncIterator[tuple[int, bytes]]:
        for number in itertools.count():
            yield number, bytes(20_000)


async def eventually(condition):
    with trio.fail_after(PATIENCE):
        while not condition():  # noqa: ASYNC110 - counters have no events
            await trio.sleep(0.01)


def node(name, *seeds, security=SECURITY, bind="127.0.0.1:0", **options):
    return rpcnet.Node(name, bind=bind, seeds=seeds, services=[Echo()], security=security, **options)


def connect_cluster(*urls, security=SECURITY, config=PATIENT, **policies):
    return rpcnet.connect_cluster(urls, security=security, config=config, **policies)


@contextlib.asynccontextmanager
async def relay_of(*nodes, security=SECURITY, **limits):
    """Yield a relay that has verified these nodes, and its address."""
    limits = RelayLimits(**{"handshake_timeout": PATIENCE, **limits})
    async with open_relay("127.0.0.1:0", [nodes[0].address], security, limits) as (relay, url):
        await eventually(lambda: all(relay.members.find(each.name.encode()) for each in nodes))
        yield relay, url


def udp_socket():
    return trio.socket.socket(type=socket.SOCK_DGRAM)


async def bound(port, number=0):
    await port.bind(("127.0.0.1", number))
    return f"127.0.0.1:{port.getsockname()[1]}".encode()


async def dial(url):
    return await trio.open_tcp_stream(*check_relay("url", url).address)


async def read_to_end(stream):
    data = b""
    with trio.fail_after(PATIENCE), contextlib.suppress(trio.BrokenResourceError):
        async for more in stream:
            data += more
    return data


@attrs.define
class Forwarder:
    """Passes TCP on to a relay, as a forwarded port does."""

    target: str | None
    """The relay; None to close new connections."""
    url: str = ""
    sent: list[bytes] = attrs.field(factory=list)
    """What clients have sent."""
    is_deaf: bool = False
    """Whether what the relay sends is lost, until the next cut."""
    _scopes: list[trio.CancelScope] = attrs.field(factory=list)
    _frozen: list[trio.CancelScope] = attrs.field(factory=list)

    def cut(self):
        self.is_deaf = False
        for scope in self._scopes:
            scope.cancel()

    def freeze(self):
        """Let the open connections lose everything from now on."""
        self._frozen = list(self._scopes)

    async def serve(self, near):
        async def copy(source, sink):
            with contextlib.suppress(trio.BrokenResourceError):
                async for data in source:
                    if source is near:
                        self.sent.append(data)
                    if nursery.cancel_scope not in self._frozen and (source is near or not self.is_deaf):
                        await sink.send_all(data)
            nursery.cancel_scope.cancel()

        if self.target is not None:
            async with await dial(self.target) as far, trio.open_nursery() as nursery:
                self._scopes.append(nursery.cancel_scope)
                nursery.start_soon(copy, near, far)
                nursery.start_soon(copy, far, near)


@contextlib.asynccontextmanager
async def listening(serve):
    """Yield the address of a TCP server."""
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, serve, listeners)
        yield f"ws://127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


@contextlib.asynccontextmanager
async def forwarding(target):
    forwarder = Forwarder(target)
    async with listening(forwarder.serve) as forwarder.url:
        yield forwarder
