"""A call that starts later, in ``scatter`` or a nursery, sends its arguments as they were handed over."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import numpy as np
import pytest
import trio

import rpcnet
from rpcnet._clients import captured
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced


@rpcnet.service
class Video:
    """Tells what it has received."""

    @rpcnet.rpc(idempotent=True)
    async def brightness(self, frame: np.ndarray) -> int:
        return int(frame.max())

    @rpcnet.rpc
    async def first(self, view: memoryview) -> int:
        return view[0]

    @rpcnet.rpc
    async def first_of_first(self, views: list[memoryview]) -> int:
        return views[0][0]

    @rpcnet.rpc
    async def total(self, numbers: list[int], more: AsyncIterator[int]) -> int:
        return sum(numbers) + sum([number async for number in more])


async def wait_first(_: rpcnet.ClientCall, proceed: Callable[[], Awaitable[object]]) -> object:
    await trio.sleep(0.1)
    return await proceed()


clients = pytest.mark.parametrize(
    "options",
    [{}, {"middleware": [wait_first]}, {"hedge": rpcnet.HedgePolicy(delay=0.2)}],
    ids=["plain", "middleware", "hedge"],
)
sizes = pytest.mark.parametrize("size", [10, pytest.param(1_100_000, marks=pytest.mark.slow)])


def frames(size: int) -> Iterator[np.ndarray]:
    frame = np.zeros(size, np.uint8)
    for number in range(3):
        frame[:] = number
        yield frame


async def async_frames(size: int) -> AsyncIterator[np.ndarray]:
    for frame in frames(size):
        yield frame


async def client_of(cluster: SimulatedCluster, **options: Any) -> rpcnet.ClusterClient:
    caller, _ = await cluster.start(2, services=lambda name: [Video()] if name == "n1" else [])
    await cluster.converged()
    return rpcnet.ClusterClient(caller.node, **options)


@pytest.mark.medium
@clients
@sizes
@pytest.mark.parametrize("items", [frames, async_frames])
def test_scatter_sends_each_item_as_it_was_yielded(options: dict[str, Any], size: int, items: Any) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await client_of(cluster, **options)
        async with rpcnet.scatter(client.stub(Video).brightness, items(size)) as results:
            assert [result async for result in results] == [0, 1, 2]

    run(scenario)


def test_scatter_keeps_items_while_it_waits_for_a_worker() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (caller,) = await cluster.start(1)
        async with rpcnet.scatter(caller.node.stub(Video, wait_for_worker=30).brightness, frames(10)) as results:
            await trio.sleep(1)
            await cluster.start(1, services=lambda _: [Video()])
            assert [result async for result in results] == [0, 1, 2]

    run(scenario)


def test_an_item_that_cannot_be_copied_is_refused_if_it_has_changed() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        stub = (await client_of(cluster, middleware=[wait_first])).stub(Video)
        async with rpcnet.scatter(stub.first, (frame.data for frame in frames(10))) as results:
            assert [result async for result in results] == [0, 1, 2]

        async def nested() -> AsyncIterator[list[memoryview]]:
            for frame in frames(10):
                yield [frame.data]

        async with rpcnet.scatter(stub.first_of_first, nested(), return_errors=True) as found:
            *refused, last = [result async for result in found]
        assert (["was changed before its call started" in str(error) for error in refused], last) == ([True] * 2, 2)

    run(scenario)


@pytest.mark.medium
@clients
@sizes
def test_a_child_gets_its_arguments_as_they_were_at_start_soon(options: dict[str, Any], size: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await client_of(cluster, **options)
        async with client.open_nursery(concurrency=1) as nursery:
            tasks = [nursery.start_soon(Video.brightness, frame) for frame in frames(size)]
            numbers = [1]
            tasks.append(nursery.start_soon(Video.total, numbers, more=iter([2])))  # type: ignore[call-overload]
            numbers.append(100)
        assert [task.result() for task in tasks] == [0, 1, 2, 3]

    run(scenario)


def test_a_nursery_copies_within_a_budget_and_refuses_other_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(captured, "MAX_COPIED_BYTES", 1500)

    async def scenario(cluster: SimulatedCluster) -> None:
        client, frame = await client_of(cluster), np.ones(1000, np.uint8)
        async with client.open_nursery() as nursery:
            for task in [nursery.start_soon(Video.brightness, frame) for _ in range(3)]:
                assert await task.wait() == 1
            again = nursery.start_soon(Video.brightness, frame)  # the children that have ended no longer count
            frame[:] = 2
        assert again.result() == 1
        with pytest.RaisesGroup(pytest.RaisesExc(rpcnet.InvalidArgument, match="was changed before its call started")):
            async with client.open_nursery() as nursery:
                for each in frames(1000):
                    nursery.start_soon(Video.brightness, each)

    run(scenario)
