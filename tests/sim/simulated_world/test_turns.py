"""Plain handlers take turns in a simulation: at sleeps, at locks and at blocking calls."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from typing import Any

import pytest
import trio

import rpcnet
from rpcnet.ext import sync
from rpcnet.testing import ScenarioStuck, SimulatedCluster, run


@rpcnet.service
class Counter:
    def __init__(self, lock: Any = None, body: Callable[[], int] = int) -> None:
        self.count, self.lock, self.body = 0, lock or nullcontext(), body

    @rpcnet.rpc
    def add(self, seconds: float = 0.02) -> int:
        with self.lock:
            before = self.count
            time.sleep(seconds)
            self.count = before + 1
            return self.count

    @rpcnet.rpc
    async def read(self) -> int:
        with self.lock:
            return self.count

    @rpcnet.rpc
    def numbers(self) -> Iterator[int]:
        with self.lock:
            yield from range(4)

    @rpcnet.rpc
    def total(self, values: Iterator[int]) -> int:
        return sum(values)

    @rpcnet.rpc
    async def double(self, value: int) -> int:
        return 2 * value

    @rpcnet.rpc
    def anything(self) -> int:
        return self.body()


async def stub_of(cluster: SimulatedCluster, counter: Counter) -> Any:
    (node,) = await cluster.start(services=lambda _: [counter])
    return node.node.stub(Counter)


@pytest.mark.medium
@pytest.mark.parametrize("kind", [nullcontext, threading.Lock, threading.RLock, threading.Semaphore])
def test_updates_are_lost_unless_a_lock_protects_them(kind: Any) -> None:
    lock = kind()  # older than the run

    async def scenario(cluster: SimulatedCluster) -> None:
        stub = await stub_of(cluster, Counter(lock))
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(stub.add)
        assert await stub.read() == (1 if kind is nullcontext else 4)

    run(scenario, strict=True, check_determinism=True)


@pytest.mark.medium
def test_waiting_for_a_new_thread_wakes_no_sleeping_one(monkeypatch: pytest.MonkeyPatch) -> None:
    def start_slowly(function: Callable[[], object], deliver: Callable[..., object]) -> None:
        threading.Event().wait(0.01)  # as Thread.start does on a busy machine
        start(function, deliver)

    start = trio.lowlevel.start_thread_soon
    monkeypatch.setattr(trio.lowlevel, "start_thread_soon", start_slowly)
    test_updates_are_lost_unless_a_lock_protects_them(nullcontext)


async def test_the_event_loop_gets_the_lock_of_a_sleeping_thread(simulated_cluster: SimulatedCluster) -> None:
    stub = await stub_of(simulated_cluster, Counter(threading.Lock()))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stub.add, 2.0)
        await trio.sleep(1)
        assert await stub.read() == 1


async def test_plain_streams_can_share_a_lock(simulated_cluster: SimulatedCluster) -> None:
    stub = await stub_of(simulated_cluster, Counter(threading.Lock()))

    async def read() -> None:
        async with stub.numbers() as numbers:
            assert [number async for number in numbers] == [0, 1, 2, 3]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        nursery.start_soon(read)


async def test_a_handler_can_wait_for_real_threads(simulated_cluster: SimulatedCluster) -> None:
    def body() -> int:
        time.sleep(1)
        with ThreadPoolExecutor(2) as pool:
            return sum(pool.map(abs, [-1, -2]))

    assert await (await stub_of(simulated_cluster, Counter(body=body))).anything() == 3


@pytest.mark.slow
@pytest.mark.parametrize("connect", [sync.current_node, lambda: sync.connect_cluster(["10.0.0.1:7946"])])
def test_a_plain_handler_makes_blocking_calls_in_virtual_time(connect: Any) -> None:
    def body() -> int:
        with connect() as client:
            stub, begun = client.stub(Counter, timeout=2), time.monotonic()
            with pytest.raises(sync.CallTimeout):
                stub.add(1000.0)
            assert time.monotonic() - begun == pytest.approx(2, abs=0.1)
            with stub.numbers() as numbers:
                assert stub.total(numbers) == 6
            with sync.scatter(stub.double, [1, 2]) as doubled:
                return stub.add() + sum(doubled)

    async def scenario(cluster: SimulatedCluster) -> None:
        assert await (await stub_of(cluster, Counter(body=body))).anything() == 7

    run(scenario, strict=True, check_determinism=True)


@pytest.mark.slow
def test_a_stuck_thread_is_reported_with_its_line() -> None:
    never = threading.Event()

    async def scenario(_: SimulatedCluster) -> None:
        await Counter(body=lambda: never.wait(60)).anything()

    try:
        with pytest.raises(ScenarioStuck, match=r"never\.wait"):
            run(scenario, stuck_after=1, check_determinism=False)
    finally:
        never.set()
