"""As many concurrent streams on one connection as the server allows, and the capacity left for other calls."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

import attrs
import pytest
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.medium


@rpcnet.service(name="crowd")
class Crowd:
    """Streams that stay open until somebody lets them go."""

    def __init__(self) -> None:
        self.gate = trio.Event()
        self.most = 0
        self.now = 0
        self.cleanup_seconds = 0.0

    @rpcnet.rpc
    async def wait(self, number: int) -> AsyncIterator[int]:
        self.now += 1
        self.most = max(self.most, self.now)
        try:
            yield number
            await self.gate.wait()
            yield -number
        finally:
            self.now -= 1
            if self.cleanup_seconds:
                with trio.CancelScope(shield=True):
                    await trio.sleep(self.cleanup_seconds)

    @rpcnet.rpc
    async def measure(self, data: bytes) -> int:
        return len(data)

    @rpcnet.rpc
    async def produce(self, size: int, seconds: float) -> bytes:
        await trio.sleep(seconds)
        return bytes(size)


@attrs.define(eq=False)
class Pair:
    """A caller, a server, and what became of the calls."""

    crowd: Crowd
    stub: Crowd
    server: rpcnet.Node
    caller: rpcnet.Node
    first: list[int] = attrs.field(factory=list)
    last: list[int] = attrs.field(factory=list)

    async def read(self, number: int) -> None:
        async with self.stub.wait(number) as values:
            async for value in values:
                (self.first if value >= 0 else self.last).append(value)

    @property
    def streams(self) -> int:
        """The QUIC streams that the server holds of the connection with most."""
        sessions = self.server._running.endpoint._accepted
        return max(each.link.statistics().open_streams for each in sessions if each.peer_name == self.caller.name)


def play(
    scenario: Callable[[Pair], Awaitable[None]],
    *,
    caller: rpcnet.RpcConfig | None = None,
    server: rpcnet.RpcConfig | None = None,
    loss: float = 0.0,
) -> None:
    async def main(cluster: SimulatedCluster) -> None:
        crowd = Crowd()
        [one] = await cluster.start(1, services=lambda _: [crowd], config=config_of(server))
        [other] = await cluster.start(1, config=config_of(caller))
        await cluster.converged()
        cluster.set_loss(one, other, loss)
        cluster.set_loss(other, one, loss)
        pair = Pair(crowd, other.node.stub(Crowd), one.node, other.node)
        await scenario(pair)
        await trio.sleep(5)
        assert pair.streams == 5  # the control stream and the lanes
        for node in (pair.server, pair.caller):
            assert set(node.statistics().restarts.values()) == {0}
            assert node.statistics().active_calls == 0
        assert pair.caller.statistics().client.retries == 0

    run(main, limit=600)


def config_of(rpc: rpcnet.RpcConfig | None) -> rpcnet.NodeConfig | None:
    return None if rpc is None else rpcnet.NodeConfig(rpc=rpc)


@pytest.mark.slow
def test_a_thousand_open_streams_leave_room_for_large_and_later_calls() -> None:
    async def scenario(pair: Pair) -> None:
        for _ in range(2):
            pair.crowd.gate = trio.Event()
            pair.first, pair.last = [], []
            with trio.fail_after(15):
                async with trio.open_nursery() as nursery:
                    for number in range(1, 1001):
                        nursery.start_soon(pair.read, number)
                    await trio.sleep(10)
                    assert len(pair.first) == pair.crowd.now == 1000
                    assert pair.streams == 1005
                    assert await pair.stub.measure(bytes(100_000)) == 100_000
                    assert len(await pair.stub.produce(100_000, 0.0)) == 100_000
                    pair.crowd.gate.set()
            assert sorted(pair.first) == list(range(1, 1001))
            assert sorted(pair.last) == list(range(-1000, 0))

    play(scenario)


def test_streams_above_the_limit_of_the_server_wait_at_the_caller() -> None:
    async def scenario(pair: Pair) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(1, 301):
                nursery.start_soon(pair.read, number)
            await trio.sleep(5)
            assert len(pair.first) == pair.crowd.now == 200
            pair.crowd.gate.set()
        assert sorted(pair.last) == list(range(-300, 0))
        assert pair.crowd.most == 200

    play(scenario, server=rpcnet.RpcConfig(max_calls_per_connection=200))


def test_a_long_wait_at_the_limit_is_warned_about_although_other_calls_end(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(pair: Pair) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(40):
                nursery.start_soon(pair.stub.produce, 1, 4.0)
        assert caplog.text.count("raise max_calls_per_connection") == 1

    play(scenario, server=rpcnet.RpcConfig(max_calls_per_connection=4))


@pytest.mark.parametrize("loss", [0.0, 0.2])
def test_a_waiting_call_gets_the_place_of_a_closed_stream_whose_handler_ends_slowly(loss: float) -> None:
    async def read_one(pair: Pair, number: int) -> None:
        async with pair.stub.wait(number) as values:
            pair.first.append(await anext(values))
            await trio.sleep(number)

    async def scenario(pair: Pair) -> None:
        pair.crowd.cleanup_seconds = 0.5
        async with trio.open_nursery() as nursery:
            for number in range(1, 21):
                nursery.start_soon(read_one, pair, number)
        assert sorted(pair.first) == list(range(1, 21))

    play(scenario, server=rpcnet.RpcConfig(max_calls_per_connection=4), loss=loss)


def test_calls_that_are_stuck_at_the_limit_are_warned_about_once(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(pair: Pair) -> None:
        async def keep_calling() -> None:
            for _ in range(20):
                await pair.stub.produce(1, 1.0)

        async with trio.open_nursery() as nursery:
            for _ in range(8):  # For 40 s, calls wait at the limit, but each only for a second.
                nursery.start_soon(keep_calling)
        async with trio.open_nursery() as nursery:
            for number in range(1, 5):
                nursery.start_soon(pair.read, number)
            await trio.sleep(20)  # The limit is reached, but no call waits.
            assert "max_calls_per_connection" not in caplog.text
            for _ in range(15):  # No single call waits for long.
                with trio.move_on_after(2):
                    await pair.stub.measure(b"")
            assert caplog.text.count("raise max_calls_per_connection") == 1
            pair.crowd.gate.set()

    play(scenario, server=rpcnet.RpcConfig(max_calls_per_connection=4))


@pytest.mark.slow
@pytest.mark.parametrize("loss", [0.0, 0.05])
def test_more_concurrent_large_results_than_allowed_streams_all_arrive(loss: float) -> None:
    async def scenario(pair: Pair) -> None:
        sizes: list[int] = []

        async def produce(size: int) -> None:
            sizes.append(len(await pair.stub.produce(size, 0.5)))

        async with trio.open_nursery() as nursery:
            for number in range(300):
                nursery.start_soon(produce, 20_000 + number)
        assert sorted(sizes) == list(range(20_000, 20_300))

    play(scenario, caller=rpcnet.RpcConfig(max_calls_per_connection=1), loss=loss)


@pytest.mark.slow
def test_large_results_that_wait_for_a_stream_can_be_cancelled() -> None:
    async def scenario(pair: Pair) -> None:
        with trio.move_on_after(0.502):
            async with trio.open_nursery() as nursery:
                for _ in range(300):
                    nursery.start_soon(pair.stub.produce, 20_000, 0.5)
        await trio.sleep(5)
        assert pair.server.statistics().port.bytes_sent < 150 * 20_000, "answers that nobody waits for were sent"
        assert len(await pair.stub.produce(20_000, 0.0)) == 20_000

    play(scenario, caller=rpcnet.RpcConfig(max_calls_per_connection=1))
