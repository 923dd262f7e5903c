"""Clients behind an address translator that keeps sending their port to a server that is gone."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from importlib.util import find_spec

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync
from rpcnet._net.addresses import parse_address
from rpcnet._net.udp import udp

ENGINES = ["aioquic", *["native"] * bool(find_spec("rpcnet._net.quic._native"))]
PATIENCE = 60
SECURITY = rpcnet.Security.shared_secret("the secret of the translated cluster 0123456789")
HASTY = rpcnet.RpcConfig(connect_timeout=0.5, reconnect_max=0.1)

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True, params=ENGINES)
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_ENGINE", request.param)


@rpcnet.service
class Shop:
    def __init__(self, name: str = "") -> None:
        self.name = name

    @rpcnet.rpc(idempotent=True)
    async def who(self) -> str:
        return self.name

    @rpcnet.rpc
    async def echo(self, data: bytes) -> bytes:
        return data


class Translator:
    """Sends each source port to the target that was current at its first datagram, as connection tracking does."""

    def __init__(self, front: trio.socket.SocketType, nursery: trio.Nursery) -> None:
        self.address = f"127.0.0.1:{front.getsockname()[1]}"
        self.target = ""
        self.flows: dict[tuple[str, int], tuple[trio.socket.SocketType, tuple[str, int]]] = {}
        self._front = front
        self._nursery = nursery

    async def run(self) -> None:
        while True:
            data, source = await self._front.recvfrom(65536)
            if source not in self.flows:
                back = trio.socket.socket(type=socket.SOCK_DGRAM)
                self.flows[source] = (back, parse_address(self.target))
                await back.bind(("127.0.0.1", 0))
                self._nursery.start_soon(self._pass_answers, back, source)
            back, target = self.flows[source]
            await back.sendto(data, target)

    async def _pass_answers(self, back: trio.socket.SocketType, source: tuple[str, int]) -> None:
        while True:
            await self._front.sendto(await back.recv(65536), source)


@contextlib.asynccontextmanager
async def translating() -> AsyncIterator[Translator]:
    with trio.socket.socket(type=socket.SOCK_DGRAM) as front:
        await front.bind(("127.0.0.1", 0))
        async with trio.open_nursery() as nursery:
            translator = Translator(front, nursery)
            nursery.start_soon(translator.run)
            yield translator
            nursery.cancel_scope.cancel()
        for back, _ in translator.flows.values():
            back.close()


def node(name: str, *seeds: str) -> rpcnet.Node:
    return rpcnet.Node(name, bind="127.0.0.1:0", seeds=seeds, services=[Shop(name)], security=SECURITY)


@contextlib.contextmanager
def silent_port() -> Iterator[str]:
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{silent.getsockname()[1]}"


class Script:
    """What each kind of client does in its thread: it calls until the new server answers."""

    def __init__(self) -> None:
        self.has_reached_old = threading.Event()
        self._deadline = time.monotonic() + PATIENCE

    def is_over(self, answer: str | None) -> bool:
        assert time.monotonic() < self._deadline
        if answer == "old":
            self.has_reached_old.set()
        return answer == "new"


def run_async_client(module: object, function: str, target: object, script: Script) -> None:
    is_trio = module is rpcnet

    async def main() -> None:
        while True:
            # A loaded machine may need several attempts to enter, but a client that has entered must recover.
            with contextlib.suppress(rpcnet.Unavailable, rpcnet.JoinError):
                async with getattr(module, function)(target, security=SECURITY, config=HASTY) as client:
                    answer = None
                    while not script.is_over(answer):
                        await (trio.sleep if is_trio else asyncio.sleep)(0.02)
                        with contextlib.suppress(rpcnet.RpcNetError):
                            answer = await client.stub(Shop).who()
                    break
            assert not script.has_reached_old.is_set()
            script.is_over(None)

    if is_trio:
        trio.run(main)
    else:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(main())


def run_blocking_client(module: object, function: str, target: object, script: Script) -> None:
    with getattr(module, function)(target, security=SECURITY, config=HASTY) as client:
        answer = None
        while not script.is_over(answer):
            time.sleep(0.02)
            with contextlib.suppress(rpcnet.RpcNetError):
                answer = client.stub(Shop).who()
        assert client.stub(Shop).echo(bytes(300_000)) == bytes(300_000)


@pytest.mark.parametrize("function", ["connect", "connect_cluster"])
@pytest.mark.parametrize(
    ("module", "run_client"),
    [(rpcnet, run_async_client), (rpcnet.ext.asyncio, run_async_client), (rpcnet.ext.sync, run_blocking_client)],
    ids=["trio", "asyncio", "blocking"],
)
async def test_a_client_reaches_the_server_that_has_replaced_its_own(
    module: object, run_client: Callable[..., None], function: str
) -> None:
    script = Script()
    async with translating() as translator, node("new") as new, trio.open_nursery() as nursery, node("old") as old:
        translator.target = old.address
        target = translator.address if function == "connect" else [translator.address]
        nursery.start_soon(trio.to_thread.run_sync, run_client, module, function, target, script)
        assert await trio.to_thread.run_sync(script.has_reached_old.wait, PATIENCE)
        translator.target = new.address


async def test_a_long_dial_leaves_a_mapping_from_before_its_server_existed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcnet._net.rpc.dialling.SPARE_INTERVAL", 0.5)
    config = rpcnet.RpcConfig(connect_timeout=8)

    async def appear() -> None:
        while not translator.flows:  # noqa: ASYNC110 - the translator has no events
            await trio.sleep(0.01)
        translator.target = new.address

    async with translating() as translator, node("new") as new, trio.open_nursery() as nursery:
        with silent_port() as translator.target:
            nursery.start_soon(appear)
            begun = trio.current_time()
            async with rpcnet.connect(translator.address, security=SECURITY, config=config) as connection:
                assert trio.current_time() - begun >= 4  # Until then, the answer might have been on a slow link.
                assert await connection.stub(Shop).echo(bytes(300_000)) == bytes(300_000)


async def test_a_client_keeps_its_port_while_another_connection_is_open() -> None:
    config = rpcnet.RpcConfig(connect_timeout=2, reconnect_max=0.1)
    async with node("a") as a, rpcnet.connect_cluster([a.address], security=SECURITY, config=config) as client:
        endpoint = client._host.endpoint
        before = endpoint.address
        with silent_port() as silent:
            for _ in range(3):
                with pytest.raises(rpcnet.Unavailable):
                    await endpoint.connect(silent)
                assert await client.stub(Shop).echo(b"x") == b"x"
        assert endpoint.address == before


async def test_a_node_keeps_its_port() -> None:
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(connect_timeout=0.05, reconnect_max=0.1))
    async with rpcnet.Node("a", bind="127.0.0.1:0", security=SECURITY, config=config) as a:
        endpoint = a._running.endpoint
        with silent_port() as silent:
            for _ in range(4):
                with pytest.raises(rpcnet.Unavailable):
                    await endpoint.connect(silent)
        assert endpoint.address == a.address


@pytest.mark.skipif(sys.platform != "linux", reason="counts descriptors in /proc")
@pytest.mark.parametrize("has_descriptors", [True, False])
async def test_new_ports_leak_nothing_and_the_counters_continue(
    has_descriptors: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(ip: str) -> socket.socket:
        raise OSError(24, "Too many open files")

    config = rpcnet.RpcConfig(connect_timeout=PATIENCE)
    async with translating() as translator, node("a") as a:
        translator.target = a.address
        async with rpcnet.connect(translator.address, security=SECURITY, config=config) as connection:
            await connection.stub(Shop).echo(bytes(300_000))
            endpoint = connection._caller._endpoint
            address = endpoint.address
            before = endpoint.port_statistics()
            n_descriptors = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
            with monkeypatch.context() as patch:
                if not has_descriptors:
                    patch.setattr(udp, "_open_socket", refuse)
                endpoint.pump.rebind()
                endpoint.pump.rebind()
            assert len(os.listdir("/proc/self/fd")) == n_descriptors  # noqa: PTH208
            assert endpoint.address == address or has_descriptors
            assert endpoint.port_statistics() == before
            assert await connection.stub(Shop).echo(bytes(300_000)) == bytes(300_000)
            assert endpoint.port_statistics().bytes_sent > before.bytes_sent + 300_000
