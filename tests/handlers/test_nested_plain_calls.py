"""Plain handlers that wait for their own calls leave threads for those."""

import contextlib
import contextvars
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random

import pytest
import trio

import rpcnet
import rpcnet.ext.sync
from rpcnet._handlers.threads import limiter
from rpcnet.testing import local_cluster, run


@rpcnet.service
class Tree:
    def __init__(self):
        self.working = self.most_working = 0

    @rpcnet.rpc
    def depth(self, how: str, left: int) -> int:
        if not left:
            return 0
        stub = rpcnet.ext.sync.current_node().stub(Tree)
        if how == "stream":
            with stub.depths(left - 1) as values:
                return 1 + next(values)
        if how == "scatter":
            with rpcnet.ext.sync.scatter(partial(stub.depth, how), [0, left - 1], concurrency=1) as values:
                return 1 + sum(values)
        if how in ("job", "task", "batch"):
            return 1 + getattr(stub, how)(left - 1)
        if how == "executor":
            with ThreadPoolExecutor() as pool:
                futures = [pool.submit(contextvars.copy_context().run, stub.depth, how, n) for n in (0, left - 1)]
                return 1 + sum(future.result() for future in futures)
        with rpcnet.detached() if how == "detached" else contextlib.nullcontext():
            return 1 + stub.depth(how, left - 1)

    @rpcnet.rpc
    def depths(self, left: int) -> Iterator[int]:
        yield self.depth("stream", left)

    @rpcnet.rpc(concurrency=10)
    def job(self, left: int) -> int:
        return self.depth("call", left)

    @rpcnet.rpc
    async def task(self, left: int) -> int:
        return await rpcnet.current_node().stub(Tree).depth("task", left)

    @rpcnet.rpc
    @rpcnet.batched(max_size=1)
    async def batch(self, left: list[int]) -> list[int]:
        return [await rpcnet.current_node().stub(Tree).depth("call", *left)]

    @rpcnet.rpc
    def ticks(self) -> Iterator[None]:
        while True:
            yield time.sleep(1)

    @rpcnet.rpc
    async def pause(self, seconds: float = 1) -> None:
        await trio.sleep(seconds)

    @rpcnet.rpc
    def slow_call(self) -> None:
        rpcnet.ext.sync.current_node().call(Tree.pause, 70)

    @rpcnet.rpc
    def work_after_a_call(self) -> None:
        rpcnet.ext.sync.current_node().call(Tree.pause)
        self.working += 1
        self.most_working = max(self.most_working, self.working)
        time.sleep(1)
        self.working -= 1


def threads(most):
    return rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=most))


def simulate(max_threads, scenario):
    async def main(cluster):
        tree = Tree()
        [host] = await cluster.start(services=lambda _: [tree], config=threads(max_threads))
        await scenario(tree, host.node.stub(Tree), trio.current_time())

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("has_workers", [False, True])
def test_recursive_calls_finish_under_a_default_scatter(has_workers):
    service = rpcnet.ProcessPool(f"{__name__}:Tree", workers=1) if has_workers else Tree()
    with local_cluster(1, services=lambda _: [service]) as cluster:
        depth = partial(cluster.stub(Tree).depth, "call")
        with rpcnet.ext.sync.scatter(depth, [2] * 70) as results:
            assert list(results) == [2] * 70


@pytest.mark.slow
@pytest.mark.parametrize("has_workers", [False, True])
def test_nested_calls_of_every_kind_pass_a_full_queue(has_workers):
    service = rpcnet.ProcessPool(f"{__name__}:Tree", workers=1) if has_workers else Tree()
    with local_cluster(1, services=lambda _: [service], config=threads(2)) as cluster:
        for how in ("job", "task", "batch", "detached"):
            with rpcnet.ext.sync.scatter(partial(cluster.stub(Tree, timeout=25).depth, how), [2] * 4) as results:
                assert list(results) == [2] * 4


def test_every_way_to_wait_leaves_a_thread():
    with local_cluster(1, services=lambda _: [Tree()], config=threads(2)) as cluster:
        for how in ("call", "stream", "scatter", "executor", "detached"):
            assert cluster.stub(Tree).depth(how, 4) == 4


@pytest.mark.medium
@pytest.mark.parametrize(("max_threads", "seconds"), [(1, 16), (2, 8)])
def test_max_threads_holds_after_the_wait_and_a_single_thread_is_not_shared(max_threads, seconds):
    async def scenario(tree, stub, begun):
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(stub.work_after_a_call)
        assert tree.most_working == max_threads
        assert seconds <= trio.current_time() - begun < seconds + 1

    simulate(max_threads, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("max_threads", "most"), [(1, 1), (2, 5)])
def test_recursion_beyond_the_limit_fails_with_its_cause(max_threads, most, monkeypatch):
    monkeypatch.setattr(limiter, "_MAX_ASIDE", 3)

    async def scenario(_, stub, begun):
        with pytest.raises(rpcnet.ResourceExhausted, match=f"max_threads .* wait for nested calls hold {most}"):
            await stub.depth("call", most)
        assert await stub.depth("call", most - 1) == most - 1
        assert trio.current_time() - begun < 35

    simulate(max_threads, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_own", [False, True])
def test_unrelated_calls_wait_behind_a_slow_call_of_the_only_thread(is_own):
    async def main(cluster):
        rpc = rpcnet.RpcConfig(max_threads=1, max_waiting_calls=100)  # with a short queue, calls wait at the node
        hosts = await cluster.start(services=lambda _: [Tree()], config=rpcnet.NodeConfig(rpc=rpc))
        [caller] = hosts if is_own else await cluster.start()
        await trio.sleep(5)
        stub, begun = caller.node.stub(Tree), trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub.slow_call)
            await trio.sleep(1)
            assert await stub.depth("call", 0) == 0
            assert trio.current_time() - begun >= 70

    run(main)


@pytest.mark.medium
def test_a_nested_call_gets_a_thread_beside_streams():
    async def scenario(_, stub, begun):
        async with stub.ticks():
            assert await stub.depth("call", 1) == 1
        assert trio.current_time() - begun < 1

    simulate(2, scenario)


@rpcnet.service
class Route:
    def __init__(self):
        self.running, self.most = Counter(), 0

    @rpcnet.rpc
    def follow(self, nodes: list[str], seconds: float) -> int:
        self.running[len(nodes)] += 1
        self.most = max(self.most, self.running[len(nodes)])
        try:
            if not nodes:
                return time.sleep(seconds) or 0
            return 1 + rpcnet.ext.sync.current_node().stub(Route, node=nodes[0]).follow(nodes[1:], seconds)
        finally:
            self.running[len(nodes)] -= 1


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "seconds"), [(0, 0.1), (1, 0.5), (None, 0.5), (None, 35)])
def test_random_cycles_and_straight_tiers_finish_and_no_tier_exceeds_max_threads(seed, seconds, caplog):
    async def main(cluster):
        async def follow(first, *rest):
            assert await hosts[0].node.stub(Route, node=first).follow(list(rest), seconds) == 2

        routes, rng = {}, Random(seed or 0)
        hosts = await cluster.start(3, services=lambda name: [routes.setdefault(name, Route())], config=threads(2))
        await cluster.converged()
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(4 if seed is None else 20):
                nursery.start_soon(follow, *(routes if seed is None else rng.choices(list(routes), k=3)))
        assert max(route.most for route in routes.values()) == 2
        assert trio.current_time() - begun < 2 * seconds + 10
        assert caplog.text.count("Route.follow has had no free thread for 30 s") == (seconds > 30)

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_nested_call_that_has_lost_its_depth_gets_a_thread_after_a_stall(is_pinned):
    async def main(cluster):
        served = trio.Event()

        class Waiting(Tree):
            async def pause(self, seconds=1):
                await served.wait()

        [host] = await cluster.start(services=lambda _: [Waiting()], config=threads(2))
        stub, begun = host.node.stub(Tree, node=host.name if is_pinned else None), trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(stub.slow_call)
            await trio.sleep(1)
            await stub.depth("call", 0)
            served.set()
        assert 30 < trio.current_time() - begun < 32

    run(main)


@rpcnet.service
class Relayed:
    """Its recursion passes through a queue, and so loses its depth."""

    def __init__(self):
        self.queue, self.requests = trio.open_memory_channel(100)

    @rpcnet.rpc
    def depth(self, left: int) -> int:
        return left and 1 + rpcnet.ext.sync.current_node().call(Relayed.enqueue, left - 1)

    @rpcnet.rpc
    async def enqueue(self, left: int) -> int:
        reply, replies = trio.open_memory_channel(1)
        await self.queue.send((left, reply))
        return await replies.receive()


def recurse_through_a_queue(calls, **settings):
    results = []

    async def main(cluster):
        async def ask(left, reply=None):
            with contextlib.suppress(rpcnet.DeadlineExceeded, rpcnet.ResourceExhausted):
                (reply.send_nowait if reply else results.append)(await stub.depth(left))

        async def consume():
            async for request in service.requests:
                consumers.start_soon(ask, *request)

        service, config = Relayed(), rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=2, **settings))
        [host] = await cluster.start(services=lambda _: [service], config=config)
        stub = host.node.stub(Relayed, timeout=10)
        async with trio.open_nursery() as consumers:
            consumers.start_soon(consume)
            async with trio.open_nursery() as callers:
                for _ in range(calls):
                    callers.start_soon(ask, 2)
            consumers.cancel_scope.cancel()

    run(main)
    return results


@pytest.mark.slow
@pytest.mark.parametrize("calls", [2, 8])
def test_recursion_through_a_queue_finishes_with_a_deadlock_timeout(calls, caplog):
    assert recurse_through_a_queue(calls, deadlock_timeout=0.2) == [2] * calls
    assert "deadlock" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("calls", [2, 8])
def test_the_first_call_that_such_recursion_costs_names_the_setting(calls, caplog):
    assert recurse_through_a_queue(calls) == []
    assert caplog.text.count("set a short RpcConfig.deadlock_timeout") == 1
