"""A reload, a drain and a crash while calls and streams keep all worker processes busy."""

from __future__ import annotations

import itertools
import os
import signal
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from _pools import command, config, connected, is_running, needs_workers, serving, until
from _recording_app import VALUES, Recorder
from _worker_apps import folder

import rpcnet

APP = "_recording_app:Recorder"
WORKERS = 2
CALLS_OF_EACH_KIND = 6


@asynccontextmanager
async def node_of_command():
    """Yield a stub, and the functions that reload and drain. On Linux, callbacks read the workers' sockets."""
    started = command("-m", "rpcnet", "run", APP, f"--workers={WORKERS}", directory=folder())
    async with started as (process, output), connected(process, output) as connection:
        yield connection.stub(Recorder), partial(process.send_signal, signal.SIGHUP), process.terminate
        assert await process.wait() == 0


@asynccontextmanager
async def node_of_program():
    """Yield the same for a node in which a Trio task reads them."""
    pool = rpcnet.ProcessPool(APP, workers=WORKERS)
    async with (
        serving(pool) as (node, _),
        rpcnet.connect(node.address, config=config().rpc) as connection,
        trio.open_nursery() as nursery,
    ):
        yield connection.stub(Recorder), pool.reload, partial(nursery.start_soon, node.drain)


pytestmark = [needs_workers, pytest.mark.slow, pytest.mark.parametrize("open_node", [node_of_command, node_of_program])]


def started_calls():
    """Return the numbers of the calls that each process has started, by its id."""
    return {
        int(path.name.split()[1]): [int(line) for line in path.read_text("utf-8").split()]
        for path in folder().glob("started *")
    }


def starts():
    """Return how often each call was started."""
    return Counter(itertools.chain(*started_calls().values()))


async def wait_for_busy_processes(count):
    await until(lambda: sum(len(numbers) >= 50 for numbers in started_calls().values()) == count)


class Load:
    """Numbered calls of all kinds, and their outcomes."""

    def __init__(self, stub, nursery):
        self._stub = stub
        self._nursery = nursery
        self._numbers = itertools.count()
        self._ends_at_failure = False
        self.long_calls = set()
        self.succeeded = set()
        self.failed = {}

    async def start(self):
        """Keep short calls in flight, and give each process a call and a stream that last until it drains."""
        unary = [partial(self._call, method) for method in (self._stub.plain, self._stub.waiting)]
        for make_call in [*unary, self._count, self._echo] * CALLS_OF_EACH_KIND:
            self._nursery.start_soon(self._repeat, make_call)
        await wait_for_busy_processes(WORKERS)
        await self._start_everywhere(partial(self._call, self._stub.long_call))
        await self._start_everywhere(self._read_long_stream)

    async def _start_everywhere(self, make_call):
        made = set()
        while any(made.isdisjoint(numbers) for numbers in started_calls().values()):
            made.add(number := next(self._numbers))
            self._nursery.start_soon(self._record, make_call, number)
            await until(lambda: made <= starts().keys())
        self.long_calls |= made

    async def _repeat(self, make_call):
        while True:
            number = next(self._numbers)
            await self._record(make_call, number)
            if number in self.failed and self._ends_at_failure:
                return

    async def _record(self, make_call, number):
        try:
            await make_call(number)
        except rpcnet.Unavailable as error:
            self.failed[number] = str(error)
        else:
            self.succeeded.add(number)

    async def _call(self, method, number):
        assert await method(number) == number

    async def _count(self, number):
        async with self._stub.counting(number) as values:
            assert [value async for value in values] == list(range(number, number + VALUES))

    async def _echo(self, number):
        async with self._stub.echoing(number, range(VALUES)) as values:
            assert [value async for value in values] == list(range(VALUES))

    async def _read_long_stream(self, number):
        async with self._stub.long_stream(number) as values:
            assert [value async for value in values] == [number, number + 1]

    async def end_with(self, drain):
        """Drain the node while the load goes on, and wait for the outcome of each call that has started."""
        last = next(self._numbers)
        self._nursery.start_soon(self._record, partial(self._call, self._stub.long_call), last)
        await until(lambda: last in starts())
        self._ends_at_failure = True
        drain()
        await until(lambda: starts().keys() <= self.succeeded | self.failed.keys())
        self._nursery.cancel_scope.cancel()  # the other calls try to connect again

    def lost(self):
        """Return the calls that were started and have failed."""
        return starts().keys() & self.failed.keys()


@asynccontextmanager
async def under_load(open_node):
    """Yield the load and the function that reloads. After the block, drain the node."""
    async with open_node() as (stub, reload, drain), trio.open_nursery() as nursery:
        load = Load(stub, nursery)
        await load.start()
        yield load, reload
        await load.end_with(drain)
    assert set(starts().values()) == {1}


async def test_a_drain_finishes_every_call_and_stream_that_has_started(open_node):
    async with under_load(open_node) as (load, _):
        assert not load.failed
        assert load.long_calls.isdisjoint(load.succeeded)
    assert not load.lost()


async def test_a_reload_fails_no_call_or_stream(open_node):
    async with under_load(open_node) as (load, reload):
        old = list(started_calls())
        reload()
        await wait_for_busy_processes(2 * WORKERS)
        await until(lambda: not any(map(is_running, old)))
        assert not load.failed
    assert not load.lost()


async def test_a_killed_worker_fails_only_its_own_calls(open_node):
    async with under_load(open_node) as (load, _):
        victim = min(started_calls())
        os.kill(victim, signal.SIGKILL)
        await wait_for_busy_processes(WORKERS + 1)
        assert all(f"(pid {victim}) was killed" in message for message in load.failed.values())
    own_calls = set(started_calls()[victim])
    assert own_calls & load.long_calls <= load.lost() <= own_calls
