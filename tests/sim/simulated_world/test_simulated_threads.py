"""Synchronous handlers in a simulation take virtual time."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.lowlevel

import rpcnet
from rpcnet._simulator.net.memory import thread_seconds
from rpcnet._simulator.net.memory_threads import no_threads
from rpcnet.errors import ConfigError
from rpcnet.testing import Latency, SimulatedCluster, current_environment, run

pytestmark = pytest.mark.traced


@rpcnet.service(name="plain")
class Plain:
    """Handlers that would run in threads."""

    def __init__(self) -> None:
        self.begun: list[float] = []
        self.cancelled = 0

    @rpcnet.rpc
    def double(self, number: int) -> int:
        """Return twice a number."""
        self.begun.append(trio.current_time())
        return 2 * number

    @rpcnet.rpc
    def long(self) -> str:
        """Look whether it was cancelled."""
        try:
            trio.from_thread.check_cancelled()
        except trio.Cancelled:
            self.cancelled += 1
            raise
        return "done"

    @rpcnet.rpc
    def back(self) -> float:
        """Call back into Trio, as a thread can."""
        return trio.from_thread.run_sync(trio.current_time)

    @rpcnet.rpc
    async def inner(self, number: int) -> int:
        """Call another one of its methods."""
        return await self.double(number)


async def started(cluster: SimulatedCluster, config: rpcnet.NodeConfig | None = None) -> tuple[Plain, Plain]:
    """Return the service where it runs, and a stub of it elsewhere."""
    plain = Plain()
    nodes = await cluster.start(2, services=lambda name: [plain] if name == "n1" else [], config=config)
    await cluster.converged()
    return plain, nodes[0].node.stub(Plain)


def test_a_synchronous_handler_runs_in_virtual_time() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, stub = await started(cluster)
        cluster.set_thread_time(Latency(3.0, 0.0))
        begun = trio.current_time()
        assert await stub.double(4) == 8
        assert trio.current_time() - begun == pytest.approx(3.0, abs=0.1)
        assert plain.begun == [pytest.approx(begun + 3.0, abs=0.1)]

    run(scenario)


@pytest.mark.medium
def test_synchronous_service_methods_run_in_virtual_time_too() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, stub = await started(cluster)
        cluster.set_thread_time(3.0)
        assert await stub.inner(4) == 8
        assert await plain.double(5) == 10
        assert plain.begun[1] - plain.begun[0] == pytest.approx(3.0, abs=0.1)

    run(scenario)


@pytest.mark.slow
def test_runs_with_synchronous_handlers_are_reproducible_and_depend_on_the_seed() -> None:
    times: dict[int, list[float]] = {}

    async def scenario(cluster: SimulatedCluster) -> None:
        plain, stub = await started(cluster)
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(stub.double, number)
        times[turn] = plain.begun

    for turn, seed in enumerate((1, 1, 2)):  # noqa: B007 - the scenario knows its turn
        run(scenario, seed=seed)
    assert times[0] == times[1] != times[2]
    assert len(set(times[0])) == 20


@pytest.mark.medium
def test_a_synchronous_handler_can_check_for_its_cancellation() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, stub = await started(cluster)
        cluster.set_thread_time(Latency(3.0, 0.0))
        with trio.move_on_after(1.0) as scope:
            await stub.long()
        assert scope.cancelled_caught
        await trio.sleep(1.5)
        assert plain.cancelled == 0
        await trio.sleep(1.0)
        assert plain.cancelled == 1
        assert await stub.long() == "done"
        assert plain.cancelled == 1

    run(scenario)


def test_a_cancellation_takes_effect_when_a_synchronous_handler_returns() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_thread_time(Latency(3.0, 0.0))
        done: list[str] = []
        with trio.move_on_after(1.0) as scope:
            await current_environment().run_in_thread(done.append, "ran")
            done.append("went on")
            await trio.lowlevel.checkpoint()
        assert done == ["ran", "went on"]
        assert scope.cancelled_caught

    run(scenario)


def test_a_synchronous_handler_can_call_trio() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, stub = await started(cluster)
        assert trio.current_time() < await plain.back() < await stub.back() < trio.current_time()
        with pytest.raises(RuntimeError, match="wasn't created by Trio"):
            trio.from_thread.check_cancelled()

    run(scenario)


@pytest.mark.slow
def test_the_number_of_concurrent_synchronous_handlers_is_limited() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=2))
        plain, stub = await started(cluster, config)
        cluster.set_thread_time(Latency(1.0, 0.0))
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(stub.double, number)
        assert [round(at - begun) for at in plain.begun] == [1, 1, 2, 2, 3, 3]

    run(scenario)


def test_trio_to_thread_runs_in_virtual_time() -> None:
    source = Path(__file__).read_text(encoding="utf-8")

    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_thread_time(3.0)
        begun = trio.current_time()
        assert await trio.to_thread.run_sync(threading.current_thread) is not threading.current_thread()
        assert trio.current_time() - begun == 3.0
        assert await trio.Path(__file__).read_text(encoding="utf-8") == source
        assert trio.current_time() - begun == 6.0
        with pytest.raises(ValueError, match="invalid literal"):
            await trio.to_thread.run_sync(int, "none")
        assert await trio.to_thread.run_sync(trio.from_thread.run_sync, int) == 0
        done: list[float] = []
        with trio.move_on_after(1.0) as scope:
            await trio.to_thread.run_sync(lambda: done.append(trio.current_time()))
            done.append(trio.current_time())
            await trio.lowlevel.checkpoint()
        assert scope.cancelled_caught
        assert done == [trio.current_time()] * 2

    run(scenario, check_determinism=True)


@pytest.mark.medium
def test_asyncio_to_thread_runs_in_virtual_time() -> None:
    @rpcnet.service(name="looped")
    class Looped:
        @rpcnet.rpc(asyncio=True)
        async def wait(self) -> tuple[float, bool]:
            begun = trio.current_time()
            await asyncio.sleep(1.0)
            thread = await asyncio.to_thread(threading.current_thread)
            return trio.current_time() - begun, thread is threading.main_thread()

    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await cluster.start(2, services=lambda _: [Looped()])
        await cluster.converged()
        cluster.set_thread_time(3.0)
        seconds, is_this_thread = await one.node.stub(Looped, node=other.name).wait()
        assert seconds == pytest.approx(4.0)
        assert not is_this_thread

    run(scenario)


def test_a_function_for_a_thread_runs_on_its_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_thread_time(3.0)
        (node,) = await cluster.start()
        ran: list[float] = []

        async def work() -> None:
            await trio.to_thread.run_sync(lambda: ran.append(trio.current_time()))

        async def both(function: Callable[[], Awaitable[None]]) -> None:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(function)
                nursery.start_soon(current_environment().run_in_thread, lambda: ran.append(trio.current_time()))

        begun = trio.current_time()
        cluster.set_clock_skew(node, drift=1.0)
        await cluster.run_on(node, both, work)
        assert trio.current_time() - begun == 1.5
        assert len(ran) == 2
        async with trio.open_nursery() as nursery:

            async def unfinished() -> None:
                with pytest.raises(trio.BrokenResourceError):
                    await cluster.run_on(node, both, work)

            nursery.start_soon(unfinished)
            await trio.sleep(1)
            cluster.pause(node)
            await trio.sleep(10)
            assert len(ran) == 2
            crashed = trio.current_time()
            await cluster.crash(node)
            assert trio.current_time() == crashed
        await trio.sleep(10)
        assert len(ran) == 2

    run(scenario)


async def test_outside_simulations_trio_starts_real_threads() -> None:
    with no_threads(thread_seconds):
        assert await trio.to_thread.run_sync(threading.current_thread) is not threading.current_thread()
    assert await trio.to_thread.run_sync(threading.current_thread) is not threading.current_thread()


def test_an_async_function_is_not_treated_as_synchronous() -> None:
    async def scenario(_: SimulatedCluster) -> None:
        asynchronous: Any = trio.sleep_forever
        with pytest.raises(TypeError, match="is asynchronous"):
            await current_environment().run_in_thread(asynchronous)

    run(scenario)


def test_an_invalid_duration_is_rejected() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        with pytest.raises(ConfigError, match="median"):
            cluster.set_thread_time(Latency(-1.0))

    run(scenario)
