"""Plain handlers that wait for their own calls leave threads for those."""

import contextlib
import contextvars
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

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
            with rpcnet.ext.sync.scatter(partial(stub.depth, how), [left - 1]) as values:
                return 1 + next(values)
        if how == "executor":
            with ThreadPoolExecutor() as pool:
                futures = [pool.submit(contextvars.copy_context().run, stub.depth, how, n) for n in (0, left - 1)]
                return 1 + sum(future.result() for future in futures)
        with rpcnet.detached() if how == "detached" else contextlib.nullcontext():
            return 1 + stub.depth(how, left - 1)

    @rpcnet.rpc
    def depths(self, left: int) -> Iterator[int]:
        yield self.depth("stream", left)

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


def test_every_way_to_wait_leaves_a_thread():
    with local_cluster(1, services=lambda _: [Tree()], config=threads(2)) as cluster:
        for how in ("call", "stream", "scatter", "executor", "detached"):
            assert cluster.stub(Tree).depth(how, 4) == 4


@pytest.mark.parametrize(("max_threads", "seconds"), [(1, 16), (2, 8)])
def test_max_threads_holds_after_the_wait_and_a_single_thread_is_not_shared(max_threads, seconds, monkeypatch):
    monkeypatch.setattr(limiter, "_MAX_ASIDE", 3)  # beyond it, calls queue as usual

    async def scenario(tree, stub, begun):
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(stub.work_after_a_call)
        assert tree.most_working == max_threads
        assert (trio.current_time() - begun >= seconds) == (max_threads == 1)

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
def test_calls_of_other_nodes_wait_behind_a_slow_call_of_the_only_thread():
    async def main(cluster):
        rpc = rpcnet.RpcConfig(max_threads=1, max_waiting_calls=100)  # with a short queue, calls wait at the node
        await cluster.start(services=lambda _: [Tree()], config=rpcnet.NodeConfig(rpc=rpc))
        [caller] = await cluster.start()
        await trio.sleep(5)
        stub, begun = caller.node.stub(Tree), trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub.slow_call)
            await trio.sleep(1)
            assert await stub.depth("call", 0) == 0
            assert trio.current_time() - begun >= 70

    run(main)


def test_a_nested_call_gets_a_thread_beside_streams():
    async def scenario(_, stub, begun):
        async with stub.ticks():
            assert await stub.depth("call", 1) == 1
        assert trio.current_time() - begun < 1

    simulate(2, scenario)
