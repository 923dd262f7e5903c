"""``time_remaining()`` of the call that a handler serves. ``tests/combinations`` checks it in real processes."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import rpcnet
from rpcnet.testing import local_cluster, run

Readings = list[float | None]


def left() -> float | None:
    return rpcnet.current_call().time_remaining()


@rpcnet.service
class Waiting:
    """Each method reads the time that is left before and after it waits."""

    @rpcnet.rpc
    async def in_trio(self, seconds: float) -> Readings:
        before = left()
        await trio.sleep(seconds)
        return [before, left()]

    @rpcnet.rpc
    def in_thread(self, seconds: float) -> Readings:
        before = left()
        time.sleep(seconds)
        return [before, left()]

    @rpcnet.rpc(timeout=10)
    def limited(self, seconds: float) -> Readings:
        before = left()
        time.sleep(seconds)
        return [before, left()]

    @rpcnet.rpc
    def stream(self, seconds: float) -> Iterator[float | None]:
        yield left()
        time.sleep(seconds)
        yield left()

    @rpcnet.rpc
    @rpcnet.batched(max_size=1)
    async def in_batch(self, seconds: list[float]) -> list[int]:
        await trio.sleep(seconds[0])
        return [0]

    @rpcnet.rpc
    async def before_the_first_await(self) -> tuple[float, float | None]:
        return trio.current_effective_deadline(), left()

    @rpcnet.rpc
    def in_a_foreign_thread(self) -> float | None:
        with ThreadPoolExecutor(1) as threads:  # Its thread has none of the handler's context variables.
            return threads.submit(rpcnet.current_call().time_remaining).result()


@rpcnet.service(asyncio=True)
class WaitingInAsyncio:
    @rpcnet.rpc
    async def in_asyncio(self, seconds: float) -> Readings:
        before = left()
        await asyncio.sleep(seconds)
        return [before, left()]

    @rpcnet.rpc
    async def stream(self, seconds: float) -> AsyncIterator[float | None]:
        yield left()
        await asyncio.sleep(seconds)
        yield left()


def simulate(use, *, drift=0.0, middleware=()):
    """Pass a function a node, from which it calls the services on another host."""

    async def serve(seed, security):
        services = [Waiting(), WaitingInAsyncio()]
        async with rpcnet.Node(
            bind="0.0.0.0:0", seeds=[seed], security=security, services=services, middleware=middleware
        ):
            await trio.sleep_forever()

    async def scenario(cluster):
        [caller] = await cluster.start(1)
        worker = await cluster.spawn(serve, caller.node.address, cluster.security)
        await cluster.converged()
        if drift:
            cluster.set_clock_skew(worker, offset=100, drift=drift)
            await trio.sleep(60)  # The two clocks move apart.
        await use(caller.node)

    run(scenario, seed=1)


def about(*seconds):
    return pytest.approx(list(seconds), abs=0.2)


async def read_every_kind(node, **options):
    """Return the readings of all kinds of handlers around a wait of two seconds."""
    waiting = node.stub(Waiting, **options)
    in_asyncio = node.stub(WaitingInAsyncio, **options)
    readings = [await waiting.in_trio(2), await waiting.in_thread(2), await in_asyncio.in_asyncio(2)]
    for stub in (waiting, in_asyncio):
        async with stub.stream(2) as values:
            readings.append([value async for value in values])
    return readings


@pytest.mark.medium
@pytest.mark.parametrize("drift", [0.0, 0.1])
def test_every_kind_of_handler_counts_down_on_the_clock_of_its_node(drift):
    async def use(node):
        assert await read_every_kind(node, timeout=5) == [about(5, 3)] * 5

    simulate(use, drift=drift)


@pytest.mark.medium
def test_a_call_without_a_deadline_has_none():
    async def use(node):
        with trio.CancelScope(shield=True):  # Otherwise the limit of the simulation is the deadline.
            assert await read_every_kind(node) == [[None, None]] * 5

    simulate(use)


@pytest.mark.medium
def test_the_timeout_of_a_method_counts_if_it_ends_earlier():
    async def use(node):
        assert await node.stub(Waiting).limited(2) == about(10, 8)
        assert await node.stub(Waiting, timeout=60).limited(2) == about(10, 8)
        assert await node.stub(Waiting, timeout=5).limited(2) == about(5, 3)

    simulate(use)


@pytest.mark.medium
def test_hooks_and_middleware_read_it_around_a_batch_and_get_zero_after_the_deadline():
    calls, readings = [], []

    @rpcnet.hook
    def before(call):
        if call.method == "Waiting.in_batch":
            calls.append(call)
            readings.append(call.time_remaining())

    async def around(call, proceed):
        result = await proceed()
        if call.method == "Waiting.in_batch":
            readings.append(call.time_remaining())
        return result

    async def use(node):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.stub(Waiting, timeout=5).in_batch, 2)
            await trio.sleep(1)
            readings.append(calls[0].time_remaining())  # The clock of this task is 6 s behind the worker's.
        assert readings == about(5, 4, 3)
        with pytest.raises(rpcnet.DeadlineExceeded):
            await node.stub(Waiting, timeout=5).in_batch(6)
        await trio.sleep(10)
        assert [call.time_remaining() for call in calls] == [None, 0]

    simulate(use, drift=0.1, middleware=[before, around])


@pytest.mark.medium
def test_it_is_right_before_the_first_await_unlike_the_deadline_of_trio():
    async def use(node):
        effective_deadline, seconds = await node.stub(Waiting, timeout=5).before_the_first_await()
        assert effective_deadline == math.inf, "the manual warns of this"
        assert [seconds] == about(5)

    simulate(use)


def test_any_thread_may_ask_a_real_node():
    with local_cluster(1, services=lambda _: [Waiting()]) as cluster:
        assert 2000 < cluster.stub(Waiting, timeout=3000).in_a_foreign_thread() <= 3000.001
