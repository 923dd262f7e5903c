"""asyncio programs and services run in the simulator's own loop, on every Python."""

from __future__ import annotations

import asyncio
import gc
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import sniffio
import trio

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync
from _trio_asyncio import trio_asyncio
from rpcnet._asyncio.host import run_in_host
from rpcnet._asyncio.nested import open_nested_loop
from rpcnet.testing import ScenarioStuck, run


def run_program(main, **options):
    async def scenario(cluster):
        host = await cluster.spawn(main, asyncio=True)
        await host.ended.wait()

    return run(scenario, **options)


@rpcnet.service(asyncio=True)
class Kitchen:
    def __init__(self, notes):
        self.notes = notes

    async def __aenter__(self):
        pass

    async def __aexit__(self, *_):
        await asyncio.sleep(1)
        self.notes.append("closed")

    @rpcnet.rpc
    async def cook(self, seconds: float) -> float:
        try:
            return await asyncio.sleep(seconds, seconds)
        finally:
            self.notes.append("cooked")

    @rpcnet.rpc
    async def courses(self, times: AsyncIterator[float]) -> AsyncIterator[float]:
        async for seconds in times:
            yield await self.cook(seconds)


@rpcnet.ext.asyncio.middleware
async def hesitate(call, proceed):
    await asyncio.sleep(0.1)
    return await proceed()


async def serve(notes):
    try:
        async with rpcnet.ext.asyncio.Node("a", services=[Kitchen(notes)], middleware=[hesitate]):
            await asyncio.Event().wait()
    finally:
        notes.append("exited")


async def serve_in_trio(notes):
    try:
        async with rpcnet.Node("a", services=[Kitchen(notes)], middleware=[hesitate]):
            await trio.sleep_forever()
    finally:
        notes.append("exited")


async def order(results):
    async def in_stream():
        async with kitchen.courses([3]) as courses:
            return sum([each async for each in courses])

    async with rpcnet.ext.asyncio.connect("a:7946") as connection:
        kitchen = connection.stub(Kitchen, timeout=5)
        results += await asyncio.gather(kitchen.cook(3), in_stream(), return_exceptions=True)


@pytest.mark.medium
@pytest.mark.quick
@pytest.mark.parametrize("program", [serve, serve_in_trio])
def test_a_crash_runs_no_cleanup_and_a_stop_drains(program):
    async def scenario(cluster):
        notes, lost, served = [], [], []
        a = await cluster.spawn(program, notes, name="a", asyncio=program is serve)
        for end, results in ((cluster.bounce, lost), (cluster.stop, served)):
            await cluster.converged()
            assert notes == []
            client = await cluster.spawn(order, results, asyncio=True)
            await trio.sleep(1)
            await end(a)
            await client.ended.wait()
        assert [isinstance(each, rpcnet.RpcNetError) for each in lost] == [True, True]
        assert (served, notes) == ([3, 3], ["cooked", "cooked", "closed", "exited"])

    run(scenario, check_determinism=True)


def leave_everything_unfinished():
    loops = []

    async def busy():
        async def values():
            try:
                yield
            finally:
                await asyncio.sleep(1)

        loops.append(asyncio.get_running_loop())
        await anext(unfinished := values())
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(asyncio.to_thread(time.sleep, 60))
                group.create_task(order([]))
        finally:
            await asyncio.sleep(1, unfinished)

    async def scenario(cluster):
        await cluster.spawn(serve, [], name="a", asyncio=True)
        crashed, paused, _ = [await cluster.spawn(busy, asyncio=True) for _ in range(3)]
        await trio.sleep(1)
        await cluster.crash(crashed)
        cluster.pause(paused)
        await cluster.spawn(busy, asyncio=True)

    def state():
        return dict(vars(asyncio)), sys.get_asyncgen_hooks(), sniffio.thread_local.name, asyncio._get_running_loop()

    before = state()
    run(scenario)
    assert state() == before
    assert all(loop.is_closed() and not asyncio.all_tasks(loop) for loop in loops)
    loops.clear()
    gc.collect()


@pytest.mark.slow
def test_a_run_leaves_no_task_warning_or_patch_behind_and_needs_no_trio_asyncio():
    here = Path(__file__)
    code = (
        "import sys; sys.modules['_trio_asyncio'] = type('Absent', (), dict(trio_asyncio=0))\n"
        f"import {here.stem} as tests; tests.leave_everything_unfinished(); assert 'trio_asyncio' not in sys.modules"
    )
    done = subprocess.run([sys.executable, "-Xdev", "-c", code], cwd=here.parent, capture_output=True, check=False)
    assert (done.stderr.decode(), done.returncode) == ("", 0)


@pytest.mark.quick
def test_timeouts_queues_and_threads_take_virtual_time():
    async def main():
        loop, queue, began = asyncio.get_running_loop(), asyncio.Queue(), time.time()
        assert sniffio.current_async_library() == "asyncio"
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(100):
                await queue.get()
        loop.call_later(100, queue.put_nowait, "late")
        assert await asyncio.wait_for(queue.get(), 200) == "late"
        await asyncio.gather(*(asyncio.to_thread(time.sleep, 100) for _ in range(2)))
        with ThreadPoolExecutor(1) as one:
            loop.set_default_executor(one)
            await asyncio.gather(*(loop.run_in_executor(each, time.sleep, 100) for each in (one, None)))
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(divmod, 1, 0)
        assert await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01, 7), loop).result())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(time.sleep, 1000), 100)
        assert time.time() - began == pytest.approx(600, abs=1)

    run_program(main)


@pytest.mark.quick
def test_the_end_of_a_program_cancels_its_tasks_and_closes_its_generators():
    notes, kept = [], []

    async def values(name, seconds=0):
        try:
            yield await asyncio.sleep(seconds)
        finally:
            notes.append(await asyncio.sleep(10, name))

    async def main():
        kept.extend([values("kept"), asyncio.ensure_future(anext(values("task", 1000)))])
        await anext(kept[0])
        await anext(values("dropped"))
        await asyncio.sleep(20)

    run_program(main)
    assert notes == ["dropped", "task", "kept"]


@pytest.mark.quick
def test_the_order_of_tasks_does_not_depend_on_their_addresses():
    async def note(notes, number):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(2)
        notes.append(number)

    async def main():
        orders.append(notes := [])
        await asyncio.gather(*asyncio.as_completed([note(notes, number) for number in range(20)]))
        assert notes == list(range(20))
        with suppress(TimeoutError):
            async with asyncio.timeout(1), asyncio.TaskGroup() as group:
                kept.extend(group.create_task(note(notes, number)) for number in range(20))

    orders, kept = [], []
    run_program(main, check_determinism=True)
    assert orders[0] == orders[1]


def test_trio_cancels_asyncio_tasks_in_the_order_of_their_start():
    async def wait():
        started.append(asyncio.current_task())
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(2)
        cancelled.append(asyncio.current_task())

    async def scenario(_):
        async with open_nested_loop("the test") as bridge, trio.open_nursery() as nursery:
            nursery.cancel_scope.relative_deadline = 1
            for _ in range(20):
                nursery.start_soon(run_in_host, bridge, wait)

    started, cancelled = [], []
    run(scenario)
    assert cancelled == started


@pytest.mark.medium
@pytest.mark.parametrize("is_blocking", [False, True])
def test_the_timeout_of_a_call_to_a_paused_node_follows_the_clock_of_its_caller(is_blocking):
    async def main():
        async with rpcnet.ext.asyncio.connect("a:7946") as connection:
            blocking = rpcnet.ext.sync.connect("a:7946", timeout=2).stub(Kitchen).cook
            cook = partial(asyncio.to_thread, blocking) if is_blocking else connection.stub(Kitchen, timeout=2).cook
            await cook(0)
            began = time.monotonic()
            with pytest.raises(rpcnet.DeadlineExceeded):
                await cook(60)
            assert time.monotonic() - began == pytest.approx(2, abs=0.05)

    async def scenario(cluster):
        a, caller = await cluster.spawn(serve, [], name="a", asyncio=True), await cluster.spawn(main, asyncio=True)
        cluster.set_clock_skew(caller, drift=0.2)
        await trio.sleep(1)
        cluster.pause(a)
        await caller.ended.wait()

    run(scenario)


def test_a_loop_pauses_and_drifts_with_its_host():
    async def tick(ticks):
        while True:
            ticks.append(await asyncio.sleep(1))

    async def scenario(cluster):
        ticks = [], [], []
        _, paused, fast = [await cluster.spawn(tick, each, asyncio=True) for each in ticks]
        await trio.sleep(0.5)
        cluster.pause(paused)
        cluster.set_clock_skew(fast, drift=0.1)
        await trio.sleep(100)
        assert list(map(len, ticks)) == [100, 0, 110]
        cluster.resume(paused)
        await trio.sleep(0.1)
        assert len(ticks[1]) == 1

    run(scenario)


@pytest.mark.parametrize("way", ["event", "cancel", "exit", "removed"])
def test_a_stop_calls_the_signal_handler_of_the_loop(way):
    async def main(notes):
        loop, stopping = asyncio.get_running_loop(), asyncio.Event()
        handler = {"cancel": asyncio.current_task().cancel, "exit": sys.exit}.get(way, stopping.set)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, handler)
        if way == "removed":
            assert loop.remove_signal_handler(signal.SIGTERM)
        try:
            await stopping.wait()
        finally:
            notes.append(await asyncio.sleep(1, stopping.is_set()))

    async def scenario(cluster):
        host = await cluster.spawn(main, notes := [], asyncio=True)
        await trio.sleep(1)
        await cluster.stop(host)
        assert notes == [way == "event"]

    run(scenario)


@pytest.mark.parametrize("program", [lambda: serve([]), lambda: asyncio.sleep(0), lambda: asyncio.sleep(1)])
def test_a_forgotten_argument_is_named(program):
    async def scenario(cluster):
        await cluster.spawn(program)
        await trio.sleep(1)

    with pytest.raises(RuntimeError, match=r"spawn\(main, \.\.\., asyncio=True\)"):
        run(scenario)


def test_sockets_and_subprocesses_are_refused():
    async def main():
        loop = asyncio.get_running_loop()
        for use in (
            lambda: asyncio.open_connection("127.0.0.1", own.getsockname()[1]),
            lambda: asyncio.start_server(print, "127.0.0.1"),
            lambda: asyncio.create_subprocess_exec(sys.executable, "-V"),
            lambda: loop.sock_accept(own),
            lambda: loop.add_reader(own, print),
            lambda: loop.run_in_executor(pool, print),
        ):
            with pytest.raises(RuntimeError, match="a simulated asyncio loop has no sockets"):
                await use()

    with socket.create_server(("127.0.0.1", 0)) as own, ProcessPoolExecutor(1) as pool:
        run_program(main)


@pytest.mark.quick
@pytest.mark.parametrize("ending", ["crash", "stop", "nothing", "awaited", "allowed"])
def test_the_exception_of_a_task_fails_the_run_unless_it_is_retrieved(ending):
    async def audit():
        raise KeyError("books")

    async def main():
        task = asyncio.create_task(audit())
        await asyncio.sleep(1 if ending == "awaited" else 100)
        with suppress(KeyError):
            await task

    async def scenario(cluster):
        host = await cluster.spawn(main, asyncio=True)
        await trio.sleep(2)
        if ending in ("crash", "stop"):
            await getattr(cluster, ending)(host)

    if ending in ("awaited", "allowed"):
        run(scenario, allow_errors=(KeyError,) * (ending == "allowed"))
    else:
        with pytest.raises(KeyError, match=r"in the asyncio task \S+audit, which failed at 0.000 s"):
            run(scenario)


@pytest.mark.parametrize("start", [asyncio.create_task, asyncio.Task, asyncio.gather])
def test_the_exception_of_a_forgotten_task_fails_the_run(start):
    async def audit():
        raise KeyError("books")

    async def main():
        start(audit())
        await asyncio.sleep(1)

    with pytest.raises(KeyError, match="never awaited"):
        run_program(main)


def test_the_exception_of_a_callback_or_an_exit_code_fails_the_run():
    async def main(*callback):
        asyncio.get_running_loop().call_soon(*callback)
        await asyncio.sleep(1)

    with pytest.raises(ZeroDivisionError, match="in an asyncio callback"):
        run_program(lambda: main(divmod, 1, 0))
    with pytest.raises(RuntimeError, match="exited with 3"):
        run_program(lambda: main(sys.exit, 3))


def test_a_task_that_spins_and_ignores_cancellation_does_not_hang_the_run():
    async def main():
        while True:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)

    with pytest.raises(ScenarioStuck, match="asyncio loop"):
        run_program(main, max_turns=100)


def test_a_service_can_use_the_functions_of_trio_asyncio():
    async def in_trio():
        yield await trio_asyncio.aio_as_trio(asyncio.sleep)(1, 7)

    @rpcnet.service
    class Mixed:
        @rpcnet.rpc(asyncio=True)
        async def both(self) -> list[int]:
            await trio_asyncio.trio_as_aio(trio.sleep)(1)
            return [each async for each in trio_asyncio.trio_as_aio(in_trio())]

    async def scenario(cluster):
        [host] = await cluster.start(services=lambda _: [Mixed()])
        assert await host.node.stub(Mixed).both() == [7]

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("method", ["in_trio", "in_asyncio", "in_thread"])
def test_the_error_that_fails_a_run_keeps_its_variables(method):
    def check(balance):
        assert balance < 0

    @rpcnet.service
    class Bank:
        @rpcnet.rpc
        async def in_trio(self) -> None:
            check(42)

        @rpcnet.rpc(asyncio=True)
        async def in_asyncio(self) -> None:
            check(await asyncio.sleep(1, 42))

        @rpcnet.rpc
        def in_thread(self) -> None:
            check(42)

    async def scenario(cluster):
        [host] = await cluster.start(services=lambda _: [Bank()])
        await getattr(host.node.stub(Bank), method)()

    with pytest.raises(AssertionError) as raised:
        run(scenario)
    assert raised.traceback[-1].locals["balance"] == 42
