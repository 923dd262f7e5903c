"""``@rpc(timeout=)`` limits a handler from its start. ``tests/combinations`` has every kind and shape."""

import math
import time

import pytest
import trio

import rpcnet
from rpcnet.services import definition_of
from rpcnet.testing import run


@rpcnet.service
class Jobs:
    @rpcnet.rpc(concurrency=1, timeout=10, idempotent=True)
    async def in_task(self, seconds: float) -> None:
        await trio.sleep(seconds)

    @rpcnet.rpc(timeout=10, idempotent=True)
    def in_thread(self, seconds: float) -> None:
        time.sleep(seconds)

    @rpcnet.rpc(timeout=10, idempotent=True)
    @rpcnet.batched(max_size=1)
    async def in_batch(self, seconds: list[float]) -> list[int]:
        await trio.sleep(seconds[0])
        return [0]

    @rpcnet.rpc(timeout=10)
    async def outer(self, seconds: float) -> float:
        return await rpcnet.current_node().stub(Jobs).time_left(seconds)

    @rpcnet.rpc
    async def time_left(self, seconds: float) -> float:
        await trio.sleep(seconds)
        return rpcnet.current_call().deadline - trio.current_time()


def simulate(use):
    async def scenario(cluster):
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=1))
        [handle] = await cluster.start(1, services=lambda _: [Jobs()], config=config)
        handle.node.measure_calls()
        await use(handle.node)

    run(scenario, seed=1)


@pytest.mark.medium
@pytest.mark.parametrize("method", ["in_task", "in_thread", "in_batch"])
def test_waiting_does_not_count(method):
    async def use(node):
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(getattr(node.stub(Jobs, node=node.name), method), 9)
            await trio.sleep(5)
            seen = node.statistics()
            assert (seen.slots, seen.running_calls, seen.waiting_calls) == ({"Jobs": 1}, {"Jobs": 1}, {"Jobs": 3})
        served = node.statistics().served[f"Jobs.{method}"]
        assert (served.run_seconds, served.seconds) == pytest.approx((4 * 9, 9 + 18 + 27 + 36), abs=1)

    simulate(use)


@pytest.mark.medium
@pytest.mark.parametrize("method", ["in_task", "in_thread", "in_batch", "outer"])
def test_the_caller_learns_of_the_limit_in_time_and_does_not_retry(method):
    async def use(node):
        begun = trio.current_time()
        with pytest.raises(rpcnet.DeadlineExceeded, match=rf"Jobs.{method} did not end .*@rpc\(timeout=10\)") as raised:
            await getattr(node.stub(Jobs), method)(20)
        assert trio.current_time() - begun == pytest.approx(10, abs=0.5)
        assert not raised.value.never_ran
        await trio.sleep(1)
        assert node.statistics().running_calls == {"Jobs": method == "in_thread"}
        await trio.sleep(10)
        assert node.statistics().served[f"Jobs.{method}"].statuses == {rpcnet.Status.DEADLINE_EXCEEDED: 1}

    simulate(use)


def test_nested_calls_inherit_the_earlier_of_both_deadlines():
    async def use(node):
        for timeout, left in ((None, 10), (60, 10), (3, 3)):
            assert await node.stub(Jobs, timeout=timeout).outer(0) == pytest.approx(left, abs=0.5)

    simulate(use)


def test_an_override_keeps_the_timeout_or_changes_it():
    class Slow(Jobs):
        @rpcnet.rpc(timeout=99)
        async def outer(self, seconds: float) -> float: ...

        def in_thread(self, seconds: float) -> None: ...

    methods = definition_of(Slow()).methods
    assert (methods["outer"].timeout, methods["in_thread"].timeout) == (99, 10)


@pytest.mark.parametrize("timeout", [0, -1, math.nan, "5", True])
def test_an_invalid_timeout_is_refused_at_the_declaration(timeout):
    with pytest.raises(rpcnet.ConfigError, match="must be a positive number of seconds"):
        rpcnet.rpc(timeout=timeout)(lambda self: None)
