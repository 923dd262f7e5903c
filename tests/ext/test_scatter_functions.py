"""``scatter`` of the application's own function behaves alike in Trio, asyncio and blocking code."""

import contextvars
import gc
import io
import weakref
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial

import pytest
import trio
from tqdm.asyncio import tqdm

import rpcnet
import rpcnet.ext.asyncio
from _stepping import run_program
from rpcnet.ext import sync

RETRY = rpcnet.RetryPolicy(max_attempts=3, initial_backoff=0.001)
tenant = contextvars.ContextVar("tenant")


@rpcnet.service
class Mill:
    def __init__(self):
        self.hangs, self.cancelled = trio.Event(), trio.Event()

    @rpcnet.rpc
    async def add(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    @rpcnet.rpc
    async def hang(self) -> None:
        self.hangs.set()
        try:
            await trio.sleep_forever()
        finally:
            self.cancelled.set()

    @rpcnet.rpc
    async def wait(self, event: str) -> None:
        await getattr(self, event).wait()


def finish(coroutine):
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value


class Blocking:
    """Lets a test that is written with ``await`` use the blocking API."""

    def __init__(self, stub):
        self.stub = stub

    async def call(self, method, *args):
        return getattr(self.stub, method)(*args)

    async def scatter(self, job, items, **options):
        with sync.scatter(lambda item: finish(job(item)), items, **options) as results:
            self.bar = tqdm(results, file=io.StringIO())
            assert results
            return [(results.item, result) for result in self.bar]


class Async:
    def __init__(self, stub, api):
        self.stub, self.api = stub, api

    async def call(self, method, *args):
        assert trio.lowlevel.in_trio_task() is (self.api is rpcnet)
        return await getattr(self.stub, method)(*args)

    async def scatter(self, job, items, **options):
        async with self.api.scatter(job, items, **options) as results:
            self.bar = tqdm(results, file=io.StringIO())
            assert results
            return [(results.item, result) async for result in self.bar]


@pytest.fixture(params=["trio", "asyncio", "blocking"])
def play(request, monkeypatch):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)  # its thread would stay

    def in_thread(scenario, address):
        with sync.connect(address) as client:
            finish(scenario(Blocking(client.stub(Mill))))

    async def main(api, scenario):
        async with api.Server([Mill()]) as server:
            if request.param == "blocking":
                await trio.to_thread.run_sync(in_thread, scenario, server.address)
            else:
                async with api.connect(server.address) as client:
                    await scenario(Async(client.stub(Mill), api))

    if request.param == "asyncio":
        return lambda scenario: run_program(main(rpcnet.ext.asyncio, scenario))
    return partial(trio.run, main, rpcnet)


@pytest.mark.medium
def test_a_job_has_stages_streams_and_the_context_of_its_caller(play):
    async def scenario(api):
        async def job(extra, pair):
            return tenant.get(), await api.call("add", [await api.call("add", pair), extra])

        tenant.set("a")
        pairs = [(n, 1) for n in range(5)]
        expected = [((n, 1), ("a", n + 11)) for n in range(5)]
        assert await api.scatter(partial(job, 10), pairs, concurrency=2) == expected
        assert (api.bar.n, api.bar.total) == (5, 5)
        assert sorted(await api.scatter(partial(job, 10), (pair for pair in pairs), ordered=False)) == expected
        assert api.bar.total is None

    play(scenario)


def test_only_transient_errors_are_retried_and_only_with_a_policy(play):
    def group():
        return ExceptionGroup("", [rpcnet.Unavailable()])

    async def scenario(api):
        async def job(item):
            runs[item] += 1
            if runs[item] <= item[1]:
                raise item[0]()  # noqa: RSE102 - not always a class

        items = [(rpcnet.Unavailable, 2), (rpcnet.NoWorkers, 1), (rpcnet.Unavailable, 3), (rpcnet.DeadlineExceeded, 1)]
        runs = Counter()
        found = await api.scatter(job, [*items, (group, 1)], retry=RETRY, return_errors=True)
        assert [runs[item] for item, _ in found] == [3, 2, 3, 1, 2]
        assert [error is None for _, error in found] == [True, True, False, False, True]
        for retry in (None, rpcnet.RetryPolicy(budget_burst=0)):
            runs.clear()
            found = await api.scatter(job, items, retry=retry, return_errors=True)
            assert [(runs[item], isinstance(error, item[0])) for item, error in found] == [(1, True)] * 4

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize(("error", "return_errors"), [(rpcnet.NotFound, False), (KeyError, True), (SystemExit, True)])
def test_an_error_names_its_item_and_the_block_waits_for_the_cancelled_jobs(play, error, return_errors):
    async def scenario(api):
        async def job(item):
            try:
                while item == "slow":
                    with suppress(Exception):
                        await api.call("hang")
                if item == "backs off":
                    raise rpcnet.Unavailable
                await api.call("wait", "hangs")
                raise error
            finally:
                ended.append(item)

        ended, items = [], ["slow", "backs off", "bad", "never taken"]
        retry = rpcnet.RetryPolicy(initial_backoff=60, max_backoff=60)
        with pytest.raises(error, match=None if error is SystemExit else "the item at index 2 of scatter"):
            await api.scatter(job, items, concurrency=3, return_errors=return_errors, retry=retry)
        assert sorted(ended) == ["backs off", "bad", "slow"]
        await api.call("wait", "cancelled")

    play(scenario)


@pytest.mark.medium
def test_finished_and_failed_items_are_freed_without_the_collector(play):
    class Item:
        def __init__(self, number):
            self.number = number
            alive.add(self)

    async def scenario(api):
        async def job(item):
            await api.call("add", [item.number])
            if item.number % 2:
                raise rpcnet.Unavailable
            return item

        await api.scatter(job, map(Item, range(12)), concurrency=1, retry=RETRY, return_errors=True)
        assert {item.number for item in alive} <= {11}  # results.item

    alive = weakref.WeakSet()
    gc.disable()
    try:
        play(scenario)
    finally:
        gc.enable()


@pytest.mark.medium
def test_mistakes_are_explained(play):
    async def scenario(api):
        with pytest.raises(rpcnet.ConfigError, match="pass the selector to its stubs"):
            await api.scatter(print, [1], where="gpu")
        with pytest.raises(rpcnet.ConfigError, match="retry = 3: must be a RetryPolicy"):
            await api.scatter(print, [1], retry=3)
        with pytest.raises(rpcnet.ConfigError, match="follow the retry= of their client"):
            getattr(api, "api", sync).scatter(api.stub.wait, [], retry=RETRY)
        if isinstance(api, Async):
            with pytest.raises(TypeError, match="abs is not async"):
                await api.scatter(abs, [1], return_errors=True)
        else:
            with pytest.raises(TypeError, match="sleep is async"), sync.scatter(trio.sleep, [1]) as results:
                next(results)

    play(scenario)


async def test_an_exhausted_iterator_in_a_job_does_not_pass_for_the_end_of_the_results():
    async def job(_):
        raise StopAsyncIteration

    with pytest.raises(RuntimeError, match="StopIteration"), sync.scatter(next, [iter([])]) as results:
        list(results)
    async with rpcnet.scatter(job, [1]) as results:
        with pytest.raises(RuntimeError, match="StopAsyncIteration"):
            await anext(results)
