"""Ordinary calls in asyncio: no turn of Trio, and the same limits, deadlines and endings as everywhere."""

from __future__ import annotations

import asyncio
import gc
import logging
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio as aio
from _asyncio_loops import in_loops, trio_steps
from _ports import free_address
from _stepping import run_program
from rpcnet._net.pump import PortPump

pytestmark = pytest.mark.traced

SECURITY = rpcnet.Security.shared_secret(bytes(range(32)))
ONCE = rpcnet.RetryPolicy(max_attempts=1)


@rpcnet.service(asyncio=True)
class Counter:
    def __init__(self) -> None:
        self.begun: asyncio.Queue[None] = asyncio.Queue()
        self.ended: asyncio.Queue[None] = asyncio.Queue()
        self.go = asyncio.Event()

    @rpcnet.rpc
    async def add(self, a: int, b: int) -> int:
        return a + b

    @rpcnet.rpc
    async def wait(self) -> None:
        self.begun.put_nowait(None)
        try:
            await self.go.wait()
        finally:
            self.ended.put_nowait(None)

    @rpcnet.rpc
    async def repeat(self, rows: list[list[int]], times: int) -> list[list[int]]:
        return rows * times

    @rpcnet.rpc
    async def block(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    @rpcnet.rpc
    async def interrupt(self) -> None:
        raise KeyboardInterrupt


@asynccontextmanager
async def serving(**settings: Any) -> AsyncGenerator[tuple[Any, Counter, Any]]:
    counter = Counter()
    async with (
        aio.Server([counter], security=SECURITY, config=rpcnet.RpcConfig(**settings)) as server,
        aio.connect(server.address, security=SECURITY, retry=ONCE) as connection,
    ):
        yield server, counter, connection.stub(Counter)


@pytest.mark.medium
@in_loops("asyncio", "uvloop")
async def test_an_ordinary_call_needs_no_trio_task_on_either_side() -> None:
    async with serving() as (_, counter, stub):
        await stub.add(0, 0)
        counter.go.set()
        with trio_steps() as steps:
            for number in range(50):
                async with aio.timeout(60):
                    assert await asyncio.gather(stub.add(number, 1), stub.wait()) == [number + 1, None]
        assert not [name for name in steps if "for asyncio" in name or "._work" in name or "rpcnet port" in name]


@pytest.mark.slow
@in_loops("asyncio")
async def test_bulky_arguments_and_results_take_the_long_way() -> None:
    async with serving() as (_, _, stub):
        await stub.add(0, 0)
        assert len(await stub.repeat([[1]], 100_000)) == 100_000
        assert await stub.repeat([[1]] * 100_000, 0) == []


@in_loops("simulation")
async def test_calls_wait_for_a_free_handler_and_a_cancelled_one_never_starts() -> None:
    async with serving(max_running_handlers=1) as (server, counter, stub):
        first = asyncio.create_task(stub.wait())
        await counter.begun.get()
        cancelled, last = asyncio.create_task(stub.wait()), asyncio.create_task(stub.add(1, 2))
        await asyncio.sleep(1)
        assert server.statistics().active_calls == 3
        cancelled.cancel()
        await asyncio.sleep(1)
        first.cancel()
        assert await last == 3
        assert counter.begun.empty()


@pytest.mark.medium
@in_loops("asyncio")
async def test_the_limit_of_a_method_counts_running_handlers() -> None:
    async with serving(method_limits={"Counter.wait": 1}) as (_, counter, stub):
        first = asyncio.create_task(stub.wait())
        await counter.begun.get()
        with pytest.raises(rpcnet.ResourceExhausted, match="method_limits") as refused:
            await stub.wait()
        assert refused.value.never_ran
        counter.go.set()
        await first
        await stub.wait()


@in_loops("simulation")
async def test_the_server_ends_a_handler_at_the_deadline_without_a_cancellation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rpcnet._net.rpc.server_session.IncomingCall.cancel", lambda _: None)
    async with serving() as (server, counter, stub):
        await stub.add(0, 0)
        begun = trio.current_time()
        with pytest.raises(TimeoutError):
            async with aio.timeout(3):
                await stub.wait()
        await counter.ended.get()
        assert trio.current_time() - begun == pytest.approx(3, abs=0.1)
        assert server.statistics().active_calls == 0


@pytest.mark.medium
@in_loops("asyncio", "uvloop", "simulation")
async def test_a_handler_that_outlasts_the_drain_is_cancelled() -> None:
    counter = Counter()
    server = aio.Server([counter], security=SECURITY, drain_timeout=0.01)
    async with aio.connect((await server.__aenter__()).address, security=SECURITY, retry=ONCE) as connection:
        call = asyncio.create_task(connection.stub(Counter).wait())
        await counter.begun.get()
        await server.__aexit__(None, None, None)
        assert counter.ended.qsize() == 1
        with pytest.raises(rpcnet.Unavailable):
            await call


@pytest.mark.medium
@in_loops("asyncio")
async def test_a_handler_that_blocks_the_loop_is_named(caplog: pytest.LogCaptureFixture) -> None:
    async with serving(blocked_warning=0.02) as (_, _, stub):
        with caplog.at_level(logging.WARNING):
            await asyncio.gather(stub.block(0.03), stub.block(0.03))
    assert "Counter.block blocked the event loop" in caplog.text


@pytest.mark.slow
def test_ctrl_c_in_a_handler_ends_the_program() -> None:
    async def main() -> None:
        async with serving() as (_, _, stub):
            await stub.interrupt()

    with pytest.raises(KeyboardInterrupt):
        run_program(main())
    gc.collect()  # asyncio logs the interrupted task when it is freed, which must not happen in another test


@pytest.mark.slow
@in_loops("asyncio")
async def test_an_error_while_the_loop_reads_the_port_ends_the_block(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> None:
        monkeypatch.undo()
        raise OSError("broken reader")

    with pytest.raises((rpcnet.NodeCrashed, ExceptionGroup, OSError)) as raised:  # noqa: PT012
        async with serving() as (_, _, stub):
            await stub.add(0, 0)
            monkeypatch.setattr(PortPump, "read_burst", fail)
            await stub.add(0, 0)
    assert "broken reader" in repr((raised.value, raised.value.__cause__))


@pytest.mark.parametrize("seconds", [0, 0.01, 0.2, 30])
@in_loops("simulation")
async def test_a_timeout_expires_on_time_beside_others(seconds: float) -> None:
    loop = asyncio.get_running_loop()
    async with aio.timeout(100):
        await asyncio.sleep(0.04)
        begun = loop.time()
        with pytest.raises(TimeoutError):
            async with aio.timeout(seconds), aio.timeout(50):
                await asyncio.Event().wait()
        assert loop.time() - begun == pytest.approx(seconds)
        async with aio.timeout(1):
            await asyncio.sleep(0.5)
        await asyncio.sleep(2)
    assert asyncio.current_task().cancelling() == 0


@in_loops("asyncio", "uvloop")
async def test_a_timeout_does_not_hide_another_cancellation() -> None:
    async def wait() -> None:
        async with aio.timeout(0.06):
            try:
                await asyncio.Event().wait()
            finally:
                task.cancel()
                await asyncio.sleep(0)

    task = asyncio.create_task(wait())
    await asyncio.wait([task])
    assert task.cancelled()


@in_loops("asyncio")
async def test_a_timeout_can_decorate_a_function() -> None:
    @aio.timeout(0)
    async def wait() -> None:
        await asyncio.Event().wait()

    for _ in range(2):
        with pytest.raises(TimeoutError):
            await wait()


@in_loops("asyncio")
async def test_a_timeout_of_none_is_no_limit() -> None:
    async with aio.timeout(None):
        assert await asyncio.sleep(0, "done") == "done"


@in_loops("asyncio")
async def test_a_timeout_rejects_misuse() -> None:
    with pytest.raises(ValueError, match="number of seconds"):
        aio.timeout(float("nan"))
    async with (once := aio.timeout(float("inf"))):
        with pytest.raises(RuntimeError, match="once"):
            await once.__aenter__()


@pytest.mark.medium
@in_loops("asyncio", "uvloop")
async def test_a_node_still_reads_its_port_after_a_datagram_to_a_closed_port() -> None:
    closed = free_address()
    async with (
        aio.Node("a", services=[Counter()], security=SECURITY) as a,
        aio.Node("b", seeds=[closed, a.address], security=SECURITY) as b,
    ):
        assert [await b.stub(Counter).add(number, 1) for number in range(3)] == [1, 2, 3]
