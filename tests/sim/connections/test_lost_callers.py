"""A server cancels the handlers of a caller that has died, and never those of a caller that lives."""

from __future__ import annotations

from collections.abc import AsyncIterator

import attrs
import msgspec
import pytest
import trio

import rpcnet
from rpcnet._assembly.common import hello_of
from rpcnet._net.addresses import parse_address
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.medium

SHAPES = {"unary", "download", "flood", "upload", "both"}


@rpcnet.service
class Held:
    """Calls of every shape, which last until they are released."""

    def __init__(self) -> None:
        self.running: set[str] = set()
        self.all_run = trio.Event()
        self.all_ended = trio.Event()
        self.released = trio.Event()

    async def _hold(self, shape: str) -> str:
        self.running.add(shape)
        if self.running == SHAPES:
            self.all_run.set()
        try:
            await self.released.wait()
        finally:
            self.running.remove(shape)
            if not self.running:
                self.all_ended.set()
        return shape

    @rpcnet.rpc
    async def unary(self) -> str:
        return await self._hold("unary")

    @rpcnet.rpc
    async def download(self, shape: str, size: int) -> AsyncIterator[bytes]:
        yield bytes(size)
        await self._hold(shape)

    @rpcnet.rpc
    async def trickle(self, interval: float) -> AsyncIterator[int]:
        try:
            while True:
                yield 1
                await trio.sleep(interval)
        finally:
            self.all_ended.set()

    @rpcnet.rpc
    async def upload(self, items: AsyncIterator[int]) -> str:
        await anext(items)
        return await self._hold("upload")

    @rpcnet.rpc
    async def both(self, items: AsyncIterator[int]) -> AsyncIterator[int]:
        yield await anext(items)
        await self._hold("both")

    @rpcnet.rpc(idempotent=True)
    async def echo(self, number: int) -> int:
        return number


async def one_item() -> AsyncIterator[int]:
    yield 1
    await trio.sleep_forever()


async def read(stream) -> None:
    async with stream as values:
        async for _ in values:
            pass


@attrs.define
class World:
    cluster: SimulatedCluster
    config: rpcnet.RpcConfig = attrs.field(factory=rpcnet.RpcConfig)
    flood_bytes: int = 1
    held: Held = attrs.field(factory=Held)
    address: str = ""
    answered: trio.Event = attrs.field(factory=trio.Event)

    async def start(self, kind="server"):
        """Start a server, and a caller with a call of every shape; return the caller when all handlers run."""
        if kind == "node":
            (node,) = await self.cluster.start(1, services=lambda _: [self.held])
            self.address = node.address
        else:
            is_up = trio.Event()
            await self.cluster.spawn(self._serve, is_up, name="server")
            await is_up.wait()
        caller = await self.cluster.spawn(self._call, name="caller")
        await self.held.all_run.wait()
        return caller

    async def _serve(self, is_up):
        async with rpcnet.Server([self.held], bind="server:7000") as server:
            self.address = server.address
            is_up.set()
            await trio.sleep_forever()

    async def _call(self):
        async with rpcnet.connect(self.address, config=self.config) as connection:
            stub = connection.stub(Held, timeout=1000)
            async with trio.open_nursery() as calls:
                calls.start_soon(stub.unary)
                calls.start_soon(read, stub.download("download", 1))
                calls.start_soon(read, stub.download("flood", self.flood_bytes))
                calls.start_soon(stub.upload, one_item())
                calls.start_soon(read, stub.both(one_item()))
            self.answered.set()
            await trio.sleep_forever()

    def port_of(self, host):
        (port,) = (port for at, port in self.cluster._network._ports.items() if at[0] == parse_address(host)[0])
        return port

    def report_closed(self, caller):
        self.port_of(self.address).deliver_refusal(self.port_of(caller.address).address)

    def remap(self, caller):
        """Give the caller another port without its knowledge, as a NAT does. The old port is then closed."""
        ports = self.cluster._network._ports
        port = ports.pop(self.port_of(caller.address).address)
        port.address = (port.address[0], port.address[1] + 1)
        ports[port.address] = port

    async def seconds_until_cancelled(self):
        began = trio.current_time()
        await self.held.all_ended.wait()
        return trio.current_time() - began

    async def assert_calls_are_answered(self):
        assert self.held.running == SHAPES
        self.held.released.set()
        with trio.fail_after(30):
            await self.answered.wait()


@pytest.mark.parametrize("kind", ["server", "node"])
@pytest.mark.parametrize("killed_after", [0, 2.4, 31.1])
def test_the_handlers_of_a_killed_caller_are_cancelled_while_other_calls_go_on(kind, killed_after):
    async def scenario(cluster):
        async def keep_calling():
            async with rpcnet.connect(world.address, security=cluster.security) as connection:
                while not world.held.all_ended.is_set():
                    assert await connection.stub(Held).echo(7) == 7
                    await trio.sleep(0.5)

        world = World(cluster)
        caller = await world.start(kind)
        await trio.sleep(killed_after)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_calling)
            await cluster.kill(caller)
            assert await world.seconds_until_cancelled() < 5

    run(scenario)


@pytest.mark.parametrize("interval", [1, 3.3, 4, 7])
def test_the_handler_of_a_slow_stream_is_cancelled_within_twice_the_usual_time(interval):
    async def scenario(cluster):
        async def read_one_value():
            async with (
                rpcnet.connect(node.address) as connection,
                connection.stub(Held, timeout=1000).trickle(interval) as values,
            ):
                await anext(values)
                has_value.set()
                await trio.sleep_forever()

        world = World(cluster)
        has_value = trio.Event()
        (node,) = await cluster.start(1, services=lambda _: [world.held])
        caller = await cluster.spawn(read_one_value, name="caller")
        await has_value.wait()
        await trio.sleep(0.1)
        await cluster.kill(caller)
        assert await world.seconds_until_cancelled() < 10

    run(scenario)


def test_a_caller_is_found_dead_soon_after_a_pause_in_which_the_congestion_window_filled():
    async def scenario(cluster):
        world = World(cluster, flood_bytes=200_000)
        cluster.set_latency(None, None, 0.02)
        caller = await world.start()
        cluster.pause(caller)
        await trio.sleep(25)
        await cluster.kill(caller)
        assert await world.seconds_until_cancelled() < 2

    run(scenario)


def test_a_paused_caller_keeps_its_calls_despite_single_reports():
    async def scenario(cluster):
        world = World(cluster)
        caller = await world.start()
        cluster.pause(caller)
        for _ in range(5):
            await trio.sleep(5)
            world.report_closed(caller)
        cluster.resume(caller)
        await world.assert_calls_are_answered()

    run(scenario)


def test_a_caller_that_announces_no_silence_keeps_its_calls_despite_constant_reports(monkeypatch):
    def older_hello_of(config):
        return msgspec.structs.replace(hello_of(config), max_silence=None)

    async def scenario(cluster):
        world = World(cluster)
        caller = await world.start()
        cluster.pause(caller)
        for _ in range(50):
            await trio.sleep(0.5)
            world.report_closed(caller)
        cluster.resume(caller)
        await world.assert_calls_are_answered()

    monkeypatch.setattr("rpcnet._assembly.client.hello_of", older_hello_of)
    run(scenario)


def test_reports_that_arrive_after_a_caller_has_resumed_end_nothing():
    async def scenario(cluster):
        world = World(cluster)
        caller = await world.start()
        cluster.pause(caller)
        await trio.sleep(6)
        world.report_closed(caller)
        cluster.resume(caller)
        for _ in range(10):
            await trio.sleep(0.1)
            world.report_closed(caller)
        await world.assert_calls_are_answered()

    run(scenario)


@pytest.mark.parametrize("silence_timeout", [10, 40])
def test_a_running_caller_keeps_its_calls_despite_constant_reports(silence_timeout):
    async def scenario(cluster):
        world = World(cluster, rpcnet.RpcConfig(silence_timeout=silence_timeout))
        caller = await world.start()
        for _ in range(150):
            await trio.sleep(0.2)
            world.report_closed(caller)
        await world.assert_calls_are_answered()

    run(scenario)


@pytest.mark.parametrize("silence_timeout", [10, 40])
def test_a_caller_keeps_its_calls_when_its_address_changes(silence_timeout):
    async def scenario(cluster):
        world = World(cluster, rpcnet.RpcConfig(silence_timeout=silence_timeout))
        caller = await world.start()
        for _ in range(5):  # at different times between two pings
            world.remap(caller)
            await trio.sleep(silence_timeout / 2 + 0.4)
        await world.assert_calls_are_answered()

    run(scenario)


def test_a_caller_on_a_lost_host_keeps_its_calls_until_the_idle_timeout():
    async def scenario(cluster):
        world = World(cluster)
        caller = await world.start()
        await cluster.crash(caller)
        assert 59 < await world.seconds_until_cancelled() < 81

    run(scenario)


def test_a_server_sends_a_running_caller_only_acknowledgements():
    async def scenario(cluster):
        world = World(cluster)
        caller = await world.start()
        await trio.sleep(1)
        port = world.port_of(world.address)
        before = port.statistics()
        await trio.sleep(15)  # before the first keep-alive
        after = port.statistics()
        assert 0 < after.datagrams_sent - before.datagrams_sent <= after.datagrams_received - before.datagrams_received
        await cluster.kill(caller)

    run(scenario)


def test_lost_hosts_get_few_datagrams_and_do_not_hide_a_killed_caller():
    async def scenario(cluster):
        async def hold_many(are_connected):
            async def hold(task_status):
                async with (
                    rpcnet.connect(world.address) as connection,
                    connection.stub(Held, timeout=1000).trickle(1000) as values,
                ):
                    await anext(values)
                    task_status.started()
                    await trio.sleep_forever()

            async with trio.open_nursery() as nursery:
                for _ in range(40):
                    await nursery.start(hold)
                are_connected.set()

        world = World(cluster)
        caller = await world.start()
        are_connected = trio.Event()
        lost = await cluster.spawn(hold_many, are_connected, name="lost")
        await are_connected.wait()
        await trio.sleep(1)
        await cluster.crash(lost)
        port = world.port_of(world.address)
        sent_before = port.statistics().datagrams_sent
        await trio.sleep(8)
        assert port.statistics().datagrams_sent - sent_before < 8 * 32
        await cluster.kill(caller)
        with trio.fail_after(5):
            await world.held.all_ended.wait()
        assert not world.held.running

    run(scenario)
