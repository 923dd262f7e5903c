"""The memory of ``scatter`` does not grow with the number of items. It is measured, on real sockets."""

import asyncio
import os
import tracemalloc
from functools import partial

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from _stepping import run_program
from rpcnet._clients.scatter import window as scatter_window
from rpcnet.ext import sync
from rpcnet.testing import local_cluster

SIZE = 100_000


@rpcnet.service
class Search:
    def __init__(self, others):
        self.others, self.done = others, trio.Event()

    @rpcnet.rpc(concurrency=2)
    async def score(self, item: tuple[int, bytes], corpus: bytearray) -> int:
        """Return at once, except that the first item waits for some others."""
        if item[0] == self.others:
            self.done.set()
        if not item[0]:
            await self.done.wait()
        await trio.lowlevel.checkpoint()
        return item[0]


async def passing(call, proceed):
    return await proceed()


async def in_async(api, seeds, items, corpus, **options):
    async with (
        api.connect_cluster(seeds, **options) as client,
        api.scatter(partial(client.stub(Search).score, corpus=corpus), items) as results,
    ):
        return [result async for result in results]


def in_thread(seeds, items, corpus, **options):
    with (
        sync.connect_cluster(seeds, **options) as client,
        sync.scatter(partial(client.stub(Search).score, corpus=corpus), items) as results,
    ):
        return list(results)


APIS = {
    "trio": lambda *args, **options: trio.run(partial(in_async, rpcnet, *args, **options)),
    "asyncio": lambda *args, **options: run_program(in_async(rpcnet.ext.asyncio, *args, **options)),
    "blocking": in_thread,
}


@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(
    ("is_shared", "middleware"),
    [(True, []), (False, []), (False, [passing])],
    ids=["a shared argument behind a slow item", "quick jobs", "middleware"],
)
def test_ten_times_the_items_need_no_more_memory(api, is_shared, middleware, monkeypatch):
    def peak(count):
        items = ((number, os.urandom(0 if is_shared else SIZE)) for number in range(count))
        with local_cluster(1, services=lambda _: [Search(count - 1 if is_shared else 0)]) as cluster:
            tracemalloc.start()
            try:
                results = APIS[api](cluster.addresses, items, bytearray(SIZE * is_shared), middleware=middleware)
                assert results == list(range(count))
                return tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()

    monkeypatch.setattr(scatter_window, "MAX_BYTES", 10 * SIZE)
    monkeypatch.setattr(scatter_window, "MAX_AHEAD_BYTES", 5 * SIZE)
    peak(1)  # imports
    assert peak(100) < peak(10) + 25 * SIZE


def test_iterating_without_the_block_names_it():
    async def in_asyncio():
        async with rpcnet.ext.asyncio.Server(bind="127.0.0.1:0", services=[Search(0)]):
            list(rpcnet.ext.asyncio.scatter(asyncio.sleep, [0]))

    with pytest.raises(TypeError, match="`with scatter"):
        list(sync.scatter(abs, [1]))
    with pytest.raises(TypeError, match="`async with"):
        list(rpcnet.scatter(trio.sleep, [0]))
    with pytest.raises(TypeError, match="`async with"):
        run_program(in_asyncio())
