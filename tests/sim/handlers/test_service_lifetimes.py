"""Service objects that are async context managers live as long as their node serves."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Self

import pytest
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced


@rpcnet.service
class Shop:
    """A service that opens a nursery of its own, and writes down what happens to it."""

    def __init__(self, name: str, log: list[str], *, fails: str = "", slow: float = 0.0) -> None:
        self.name, self.log, self.fails, self.slow = name, log, fails, slow
        self.task: trio.lowlevel.Task | None = None
        self.ticks = 0

    async def __aenter__(self) -> Self:
        self.task = trio.lowlevel.current_task()
        self.log.append(f"open {self.name}")
        await trio.sleep(self.slow)
        if self.fails == "entering":
            raise ValueError("the door is stuck")
        self.manager = trio.open_nursery()
        self.nursery = await self.manager.__aenter__()
        self.nursery.start_soon(self.tick)
        return self

    async def __aexit__(self, *error: object) -> None:
        assert trio.lowlevel.current_task() is self.task
        try:
            self.nursery.cancel_scope.cancel()
            await self.manager.__aexit__(*error)  # type: ignore[arg-type]
            await trio.sleep(self.slow)
            self.log.append(f"closed {self.name}")
        finally:
            self.log.append(f"left {self.name}")
        if self.fails == "leaving":
            raise ValueError("the key broke")

    async def tick(self) -> None:
        while True:
            await trio.sleep(1.0)
            self.ticks += 1
            if self.fails == "inside":
                raise KeyError("fire")

    @rpcnet.rpc
    async def buy(self, seconds: float) -> int:
        try:
            await trio.sleep(seconds)
            return self.ticks
        finally:
            self.log.append("bought")


@rpcnet.service
class Plain:
    @rpcnet.rpc
    async def hello(self) -> str:
        return "hello"


@rpcnet.service(name="second")
class Second(Shop):
    pass


def node(cluster: SimulatedCluster, *services: object, drain_timeout: float = 10.0) -> rpcnet.Node:
    config = rpcnet.NodeConfig(drain_timeout=drain_timeout)
    return rpcnet.Node("shop", services=services, security=cluster.security, config=config)


@pytest.mark.medium
def test_services_are_entered_before_serving_and_exited_in_reverse_after_the_last_call() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        log: list[str] = []
        async with node(cluster, Shop("first", log), Plain(), Second("second", log, slow=3.0)) as shop:
            assert log == ["open first", "open second"]
            assert trio.current_time() == 3
            async with rpcnet.Node("buyer", seeds=[shop.address], security=cluster.security) as buyer:
                assert await buyer.stub(Shop).buy(2.5) == 5
                assert await buyer.stub(Plain).hello() == "hello"
            async with trio.open_nursery() as nursery:
                nursery.start_soon(shop.stub(Shop).buy, 4.0)
                await trio.sleep(1)
                log.append("end")
        assert log == [
            *("open first", "open second", "bought", "end", "bought"),
            *("closed second", "left second", "closed first", "left first"),
        ]

    run(scenario)


def test_a_call_that_exceeds_the_drain_timeout_is_cancelled_before_its_service_exits() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        log: list[str] = []
        async with trio.open_nursery() as nursery, node(cluster, Shop("shop", log), drain_timeout=2.0) as shop:

            async def buy() -> None:
                with pytest.raises(rpcnet.StatusError):
                    await shop.stub(Shop).buy(1000)

            nursery.start_soon(buy)
            await trio.sleep(1)
        assert log == ["open shop", "bought", "closed shop", "left shop"]

    run(scenario)


def test_an_error_on_entering_a_service_is_raised_unchanged_and_the_others_exit() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        log: list[str] = []
        first, second = Shop("first", log), Second("second", log, fails="entering")
        with pytest.raises(ValueError, match="the door is stuck"):
            async with node(cluster, first, second):
                pytest.fail("the node has started")
        assert log == ["open first", "open second", "left first"]
        assert trio.current_time() == 0

    run(scenario)


def test_an_error_on_entering_is_not_hidden_by_a_failing_exit() -> None:
    @rpcnet.service
    class Heavy(Plain):
        async def __aenter__(self) -> None: ...

        async def __aexit__(self, *_: object) -> None:
            await trio.sleep_forever()

    async def scenario(cluster: SimulatedCluster) -> None:
        with pytest.raises(ValueError, match="the door is stuck"):
            async with node(cluster, Heavy(), Shop("shop", [], fails="entering"), drain_timeout=8.0):
                pytest.fail("the node has started")
        assert trio.current_time() == 8

    run(scenario)


def test_an_error_in_a_running_service_ends_the_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        log: list[str] = []
        with pytest.raises(rpcnet.NodeCrashed) as caught:
            async with node(cluster, Shop("first", log), Second("second", log, fails="inside")):
                await trio.sleep_forever()
        assert isinstance(caught.value.__cause__, KeyError)
        assert log == ["open first", "open second", "left second", "left first"]

    run(scenario)


@rpcnet.service
class SlowToExit:
    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await trio.sleep_forever()

    @rpcnet.rpc
    async def rest(self) -> None: ...


def test_a_failed_service_crashes_the_node_even_if_another_service_does_not_exit_in_time() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        with trio.fail_after(60), pytest.raises(rpcnet.NodeCrashed) as caught:
            async with node(cluster, SlowToExit(), Second("second", [], fails="inside"), drain_timeout=3.0):
                await trio.sleep_forever()
        assert isinstance(caught.value.__cause__, KeyError)

    run(scenario)


def test_a_failed_service_fails_the_start_even_if_another_service_does_not_exit_in_time() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        services = SlowToExit(), Second("second", [], fails="inside"), Shop("loading", [], slow=1000)
        with trio.fail_after(60), pytest.RaisesGroup(KeyError, allow_unwrapped=True):
            async with node(cluster, *services, drain_timeout=3.0):
                pass

    run(scenario)


def test_an_error_on_exiting_a_service_crashes_the_node_and_the_others_exit() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        log: list[str] = []
        with pytest.raises(rpcnet.NodeCrashed) as caught:
            async with node(cluster, Shop("first", log), Second("second", log, fails="leaving")):
                log.append("body")
        assert isinstance(caught.value.__cause__, ValueError)
        assert log == ["open first", "open second", "body", "closed second", "left second", "left first"]

    run(scenario)


def test_the_time_for_exiting_a_service_is_limited(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        log: list[str] = []
        hanging = Shop("shop", log)
        cut_off = "the exit of the service Shop was cut off after 8.0 s"
        with pytest.raises(rpcnet.NodeCrashed, match=cut_off):  # noqa: PT012 - the end of the block raises
            async with node(cluster, hanging, drain_timeout=8.0):
                begun = trio.current_time()
                hanging.slow = 1000.0
        assert begun + 8 <= trio.current_time() <= begun + 11
        assert log == ["open shop", "left shop"]
        assert cut_off in caplog.text

    with caplog.at_level(logging.WARNING, "rpcnet.node"):
        run(scenario)


def test_a_node_cancelled_while_it_enters_its_services_exits_those_it_has_entered() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        log: list[str] = []
        with trio.move_on_after(5) as scope:
            async with node(cluster, Shop("first", log), Second("second", log, slow=60.0)):
                pytest.fail("the node has started")
        assert scope.cancelled_caught
        assert trio.current_time() == 5
        assert log == ["open first", "open second", "closed first", "left first"]

    run(scenario)


def test_the_services_of_a_killed_node_are_not_awaited() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        log: list[str] = []
        (handle,) = await cluster.start(1, services=lambda name: [Shop(name, log)])
        await trio.sleep(10)
        await cluster.crash(handle)
        assert trio.current_time() == 10
        assert log == ["open n0"]

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize(("call_seconds", "stop_seconds"), [(20.0, 30.0), (28.0, 33.0), (3600.0, 35.0)])
def test_calls_and_service_objects_share_one_drain_timeout(call_seconds: float, stop_seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async def buy() -> None:
            with contextlib.suppress(rpcnet.Unavailable):
                await connection.stub(Shop).buy(call_seconds + 1)

        shop = Shop("shop", [])
        server = rpcnet.Server([shop], security=cluster.security, drain_timeout=30)
        async with contextlib.AsyncExitStack() as stack:
            nursery = await stack.enter_async_context(trio.open_nursery())
            stopped = await nursery.start(serve, server)
            connection = await stack.enter_async_context(rpcnet.connect(server.address, security=cluster.security))
            nursery.start_soon(buy)
            await trio.sleep(1)
            shop.slow, begun = 3600.0, trio.current_time()
            stopping.set()
            await stopped.wait()
            assert trio.current_time() - begun == pytest.approx(stop_seconds, abs=0.5)

    async def serve(server: rpcnet.Server, task_status: trio.TaskStatus[trio.Event]) -> None:
        stopped = trio.Event()
        with contextlib.suppress(rpcnet.NodeCrashed):
            async with server:
                task_status.started(stopped)
                await stopping.wait()
        stopped.set()

    stopping = trio.Event()
    run(scenario)


def test_a_node_can_be_killed_while_its_asyncio_service_is_entered_and_serves_a_call() -> None:
    @rpcnet.service(asyncio=True)
    class Waiting:
        async def __aenter__(self) -> None:
            pass

        async def __aexit__(self, *error: object) -> None:
            await asyncio.sleep(100)

        @rpcnet.rpc
        async def values(self) -> AsyncIterator[int]:
            yield 1
            await asyncio.sleep(100)

    async def scenario(cluster: SimulatedCluster) -> None:
        [server] = await cluster.start(services=lambda _: [Waiting()])
        [client] = await cluster.start()
        async with client.node.stub(Waiting, wait_for_worker=60).values() as values:
            assert await anext(values) == 1
            killed_at = trio.current_time()
            await cluster.kill(server)
            assert trio.current_time() == killed_at

    run(scenario)
