"""Messages above the watermark of a connection: other calls are not delayed, and nothing is left of cancelled ones."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from importlib.util import find_spec
from typing import Any

import attrs
import numpy as np
import pytest
import trio
from numpy.typing import NDArray

import rpcnet
from rpcnet._core.codec.typed_arrays import LongBody
from rpcnet._net.rpc.session import Session
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

CONFIG = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(send_watermark_bytes=64 << 10, max_request_bytes=1 << 20))
LONG = 200_000


@rpcnet.service
class Store:
    @rpcnet.rpc
    async def get(self, size: int) -> bytes:
        return b"x" * size

    @rpcnet.rpc
    async def put(self, data: bytes) -> int:
        return len(data)

    @rpcnet.rpc
    async def check(self, numbers: NDArray[np.int64], data: bytes) -> bool:
        """Return whether the arguments are the same each time they are decoded."""
        for _ in range(2):
            found: Any = rpcnet.current_call().arguments
            if found["data"] != data or not np.array_equal(found["numbers"], numbers):
                return False
        return int(numbers.sum()) == numbers.size * (numbers.size - 1) // 2

    @rpcnet.rpc
    async def swap(self, data: bytes) -> bytes:
        return data[::-1]

    @rpcnet.rpc
    async def fill(self, data: memoryview, more: AsyncIterator[memoryview]) -> AsyncIterator[memoryview]:
        """Return everything that arrives, after checking that it was not copied."""
        check_memory(data)
        yield data
        async for each in more:
            check_memory(each)
            yield each


def check_memory(data: memoryview) -> None:
    """Check that a buffer uses the memory in which its message was received."""
    assert type(data.obj) is LongBody
    assert bytes(data) == b"x" * LONG


@attrs.frozen
class Pair:
    one: SimulatedNode
    other: SimulatedNode

    @property
    def store(self) -> Store:
        return self.one.node.stub(Store, node=self.other.name)

    @property
    def sessions(self) -> list[Session]:
        return [session for node in (self.one, self.other) for session in node.node._running.endpoint.sessions()]


def play(scenario: Callable[[Pair], Awaitable[None]]) -> None:
    async def main(cluster: SimulatedCluster) -> None:
        one, other = await cluster.start(2, services=lambda _: [Store()], config=CONFIG)
        await cluster.converged()
        pair = Pair(one, other)
        await pair.store.put(b"")
        await scenario(pair)
        await trio.sleep(3)  # the last KEEP frame for a repeated argument is sent within two seconds
        for session in pair.sessions:
            assert (session.calls_in_flight, session._long.size, session.has_unsent) == (0, 0, False)

    run(main)


@pytest.mark.slow
def test_other_calls_are_answered_while_long_messages_are_on_their_way() -> None:
    async def scenario(pair: Pair) -> None:
        order: list[str] = []

        async def call(name: str, size: int) -> None:
            assert len(await pair.store.swap(b"x" * size)) == size
            order.append(name)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, "long", LONG)
            nursery.start_soon(call, "long", LONG)
            await trio.sleep(0.01)
            nursery.start_soon(call, "short", 10)
            nursery.start_soon(call, "medium", 50_000)
        assert sorted(order[:2]) == ["medium", "short"]

    play(scenario)


def test_both_sides_of_a_connection_can_send_long_messages_at_once() -> None:
    async def scenario(pair: Pair) -> None:
        async def call(caller: SimulatedNode, server: SimulatedNode) -> None:
            assert len(await caller.node.stub(Store, node=server.name).swap(b"x" * LONG)) == LONG

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, pair.one, pair.other)
            nursery.start_soon(call, pair.other, pair.one)

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("method", ["get", "put", "swap"])
def test_a_cancelled_call_stops_its_long_message(method: str) -> None:
    async def scenario(pair: Pair) -> None:
        argument = LONG if method == "get" else b"x" * LONG

        async def call() -> None:
            await getattr(pair.store, method)(argument)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await trio.sleep(0.003)
            assert any(session._long for session in pair.sessions)
            nursery.cancel_scope.cancel()
        await trio.sleep(0.005)
        assert not any(session._long for session in pair.sessions)
        assert await pair.store.put(b"abc") == 3

    play(scenario)


@pytest.mark.medium
def test_the_arguments_of_a_long_call_can_be_read_again() -> None:
    async def scenario(pair: Pair) -> None:
        for metadata in ({}, {"user": "ann"}):
            store = pair.one.node.stub(Store, node=pair.other.name, metadata=metadata)
            assert await store.check(np.arange(20_000), b"x" * 70_000)

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["aioquic", *(["native"] if find_spec("rpcnet._net.quic._native") else [])])
def test_buffers_stay_in_the_memory_where_they_arrived(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_ENGINE", engine)

    async def scenario(pair: Pair) -> None:
        sent = [memoryview(b"x" * LONG)] * 3
        async with pair.store.fill(sent[0], sent[1:]) as found:
            count = 0
            async for each in found:
                check_memory(each)
                count += 1
        assert count == 3

    play(scenario)
