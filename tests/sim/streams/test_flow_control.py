"""Streams fill a path with a long round trip, within bounds, and share a full connection with others."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import trio

import rpcnet
from rpcnet._core.calls.flow import MAX_GROWTH_FACTOR, cost
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

pytestmark = pytest.mark.medium

RTT = 0.15
WINDOW = 8 << 10
WATERMARK = 64 << 10


async def blocks(size: int, count: int = 1 << 30) -> AsyncIterator[bytes]:
    for _ in range(count):
        yield bytes(size)


@rpcnet.service
class Files:
    def __init__(self) -> None:
        self.received: dict[int, int] = {}

    @rpcnet.rpc
    async def upload(self, number: int, data: AsyncIterator[bytes]) -> None:
        async for block in data:
            self.received[number] = self.received.get(number, 0) + len(block)

    @rpcnet.rpc
    async def download(self, size: int, count: int) -> AsyncIterator[bytes]:
        for _ in range(count):
            yield bytes(size)

    @rpcnet.rpc
    async def put(self, data: bytes) -> None:
        pass


def play(scenario: Callable[[Files, Files, SimulatedNode], Awaitable[None]], **settings: Any) -> None:
    """Run a scenario with a stub, the service behind it and the caller, on a path with a round trip of ``RTT``."""

    async def main(cluster: SimulatedCluster) -> None:
        files = Files()
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(send_watermark_bytes=WATERMARK, **settings))
        one, other = await cluster.start(2, services=lambda _: [files], config=config)
        await cluster.converged()
        cluster.set_latency(one, other, RTT / 2, RTT / 2, both_ways=True)
        stub = one.node.stub(Files, node=other.name)
        for _ in range(20):  # the connection learns the new round trip
            await stub.put(b"")
        await scenario(stub, files, one)

    run(main)


async def transfer(stub: Files, direction: str, size: int, count: int) -> None:
    if direction == "up":
        await stub.upload(0, blocks(size, count))
    else:
        async with stub.download(size, count) as values:
            assert len([block async for block in values]) == count


# --- windows


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["up", pytest.param("down", marks=pytest.mark.slow)])
def test_a_stream_outgrows_its_window_and_the_watermark(direction: str) -> None:
    async def scenario(stub: Files, _files: Files, _caller: SimulatedNode) -> None:
        total, start = 2_000_000, trio.current_time()
        await transfer(stub, direction, 10_000, total // 10_000)
        assert (trio.current_time() - start) / RTT < total / WATERMARK / 2

    play(scenario, stream_window_bytes=32 << 10)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("growth", "streams", "most"),
    [
        pytest.param(1 << 20, 1, MAX_GROWTH_FACTOR * WINDOW, marks=pytest.mark.slow),
        (3 * WINDOW, 3, 6 * WINDOW),
        (0, 1, WINDOW),
    ],
)
def test_readers_that_stop_buffer_at_most_the_documented_bound(growth: int, streams: int, most: int) -> None:
    async def scenario(stub: Files, _files: Files, _caller: SimulatedNode) -> None:
        async def read_and_stop(unread: list[int]) -> None:
            async with stub.download(1000, 1 << 30) as values:
                for _ in range(4 * most // streams // 1000):
                    await anext(values)
                await trio.sleep(10)
                unread.append(values._stream.unread_bytes)  # type: ignore[attr-defined]

        for _ in range(2):  # streams that have ended return their growth
            unread: list[int] = []
            async with trio.open_nursery() as nursery:
                for _ in range(streams):
                    nursery.start_soon(read_and_stop, unread)
            assert most - streams * WINDOW / 2 < sum(unread) <= most + streams * cost(1003)

    play(scenario, stream_window_bytes=WINDOW, window_growth_bytes=growth)


# --- turns


@pytest.mark.slow
def test_streams_on_a_full_connection_take_turns() -> None:
    async def scenario(stub: Files, files: Files, _caller: SimulatedNode) -> None:
        with trio.move_on_after(20 * RTT):
            async with trio.open_nursery() as nursery:
                for number in range(4):
                    nursery.start_soon(stub.upload, number, blocks(30_000))
        shares = [files.received.get(number, 0) for number in range(4)]
        assert min(shares) > max(shares) / 2, shares

    play(scenario, window_growth_bytes=0)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "round_trips"), [(2_000, 1.9), (40_000, 5)], ids=["overtakes", "waits for its turn"])
def test_calls_do_not_starve_beside_uploads(size: int, round_trips: float) -> None:
    async def scenario(stub: Files, _files: Files, _caller: SimulatedNode) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(stub.upload, number, blocks(30_000))
            await trio.sleep(8 * RTT)
            for _ in range(5):
                await trio.sleep(RTT / 3)
                with trio.fail_after(round_trips * RTT):
                    await stub.put(bytes(size))
            nursery.cancel_scope.cancel()

    play(scenario, window_growth_bytes=0, lane_limit_bytes=1024)


@pytest.mark.slow
def test_a_flood_of_calls_does_not_starve_a_stream() -> None:
    async def scenario(stub: Files, _files: Files, _caller: SimulatedNode) -> None:
        async def keep_calling() -> None:
            while True:
                await stub.put(bytes(8_000))

        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(keep_calling)
            await trio.sleep(4 * RTT)
            with trio.fail_after(25 * RTT):
                await stub.upload(0, blocks(8_000, 4))
            nursery.cancel_scope.cancel()

    play(scenario, window_growth_bytes=0, lane_limit_bytes=1024)


def test_senders_that_are_cancelled_while_they_wait_pass_on_their_turn() -> None:
    async def scenario(stub: Files, _files: Files, caller: SimulatedNode) -> None:
        async def give_up_soon() -> None:
            with trio.move_on_after(RTT / 4):
                await stub.put(bytes(60_000))

        with trio.fail_after(20 * RTT):
            async with trio.open_nursery() as nursery:
                for _ in range(5):
                    nursery.start_soon(give_up_soon)
                await trio.sleep(RTT / 8)
                for _ in range(3):
                    nursery.start_soon(stub.put, bytes(60_000))
        assert not any(session.senders for session in caller.node._running.endpoint.sessions())

    play(scenario)
