"""Programs run unchanged on simulated hosts: they crash without cleanup, and their failures fail the run."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
import secrets
import signal
import socket
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from time import time as imported_time
from typing import Any

import pytest
import trio

import rpcnet
from rpcnet.testing import Bounce, FaultSchedule, Partition, SimulatedCluster, on_exit, run


async def serve(name: str, *services: object) -> None:
    async with rpcnet.Node(name, seeds=["a:7946"], services=services):
        await trio.sleep_forever()


@rpcnet.service
class Work:
    def __init__(self) -> None:
        self.cleaned: list[str] = []

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *_: object) -> None:
        self.cleaned.append("service")

    @rpcnet.rpc
    async def in_trio(self) -> None:
        try:
            await trio.sleep(5)
        finally:
            self.cleaned.append("trio")

    @rpcnet.rpc
    def in_thread(self) -> None:
        try:
            time.sleep(5)
        finally:
            self.cleaned.append("thread")

    @rpcnet.rpc
    def in_stream(self, values: Iterator[int]) -> None:
        self.in_thread()

    @rpcnet.rpc
    async def invert(self, number: int) -> float:
        assert number >= 0, "negative"
        return 1 / number


async def attempt(method: Any, *args: object) -> None:
    with suppress(rpcnet.RpcNetError), trio.move_on_after(10):
        await method(*args)


@pytest.mark.slow
@pytest.mark.parametrize("is_program", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_no_code_of_a_crashed_node_runs(is_program: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        work = Work()
        a = await cluster.spawn(serve, "a", name="a")
        await cluster.converged()
        (b,) = [await cluster.spawn(serve, "b", work)] if is_program else await cluster.start(services=lambda _: [work])
        await cluster.converged()
        stub = a.node.stub(Work)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attempt, stub.in_trio)
            nursery.start_soon(attempt, stub.in_thread)
            nursery.start_soon(attempt, stub.in_stream, [1])
            await trio.sleep(1)
            await cluster.bounce(b)
            await trio.sleep(10)
        await cluster.converged()
        assert work.cleaned == []
        await stub.in_thread()
        await cluster.stop(b)
        assert work.cleaned == ["thread", "service"]

    run(scenario)


@pytest.mark.slow
def test_a_crash_freezes_asyncio_handlers(caplog: pytest.LogCaptureFixture) -> None:
    @rpcnet.service(asyncio=True)
    class Looped:
        def __init__(self) -> None:
            self.years: list[int] = []

        @rpcnet.rpc
        async def wait(self) -> None:
            self.years.append(time.gmtime(time.time()).tm_year)
            try:
                await asyncio.sleep(5)
            finally:
                self.years.clear()

    async def scenario(cluster: SimulatedCluster) -> None:
        looped = Looped()
        a, b = await cluster.spawn(serve, "a", name="a"), await cluster.spawn(serve, "b", looped)
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attempt, a.node.stub(Looped).wait)
            await trio.sleep(1)
            await cluster.bounce(b)
            await trio.sleep(10)
        assert looped.years == [2030]

    run(scenario)
    gc.collect()
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.parametrize("seed", range(4))
def test_a_busy_program_can_crash_itself(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        seen = []

        async def spin() -> None:
            try:
                while True:
                    await trio.lowlevel.checkpoint()
            finally:
                seen.append("finally")

        async def program() -> None:
            on_exit(lambda: seen.append("first"))
            on_exit(lambda: seen.append("second"))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(spin)
                await trio.lowlevel.checkpoint()
                await cluster.kill(cluster.nodes[0])
                seen.append("survived")

        await cluster.spawn(program)
        await trio.sleep(1)
        assert seen == ["second", "first"]
        assert not cluster.running

    run(scenario, seed=seed)


@pytest.mark.parametrize("end", ["crash", "pause", "exit"])
def test_a_thread_of_the_first_task_stops_with_its_program(end: str) -> None:
    written = []

    def write() -> None:
        try:
            for record in range(10):
                time.sleep(1)
                written.append(record)
        finally:
            time.sleep(1)
            written.append("last")

    async def program() -> None:
        with trio.move_on_after(2.5 if end == "exit" else 100):
            await trio.to_thread.run_sync(write, abandon_on_cancel=True)

    async def scenario(cluster: SimulatedCluster) -> None:
        host = await cluster.spawn(program)
        await trio.sleep(2.6)
        if end == "crash":
            await cluster.crash(host)
        elif end == "pause":
            cluster.pause(host)
        assert host.is_running == (end == "pause")
        await trio.sleep(20)

    run(scenario)
    assert written == [0, 1]


def test_a_stopping_program_can_save_in_a_shielded_thread() -> None:
    saved = []

    def save() -> None:
        trio.from_thread.run(trio.sleep, 0.1)
        saved.append(True)

    async def program() -> None:
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(save)

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.stop(await cluster.spawn(program))
        assert saved

    run(scenario)


def test_a_dead_program_takes_no_item_of_a_channel_and_no_thread_of_others() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        send, receive = trio.open_memory_channel[int](1)

        async def program() -> None:
            trio.to_thread.current_default_thread_limiter().total_tokens = 1
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.to_thread.run_sync, time.sleep, 1000)
                with trio.CancelScope(shield=True):
                    await receive.receive()

        host = await cluster.spawn(program)
        await trio.sleep(1)
        await cluster.crash(host)
        send.send_nowait(1)
        assert await trio.to_thread.run_sync(receive.receive_nowait) == 1

    run(scenario)


@pytest.mark.slow
async def test_dead_processes_give_up_their_connections(simulated_cluster: SimulatedCluster) -> None:
    _, b = await simulated_cluster.start(2)
    first = b.node
    assert first.statistics().quic.links
    for _ in range(12):
        await simulated_cluster.bounce(b)
    assert not first.statistics().quic.links


def test_stop_sends_sigterm_to_a_program_that_asks_for_it() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        seen = []

        async def program() -> None:
            with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
                seen.append(await anext(signals))
            await trio.sleep(3)
            sys.exit(0)

        await cluster.stop(await cluster.spawn(program))
        assert (seen, trio.current_time()) == ([signal.SIGTERM], 3)

    assert [entry.what for entry in run(scenario)] == ["leaves", "exits"]


@pytest.mark.slow
def test_the_client_of_a_program_is_on_its_host_and_in_the_trace() -> None:
    async def client() -> None:
        await trio.sleep(1)
        async with rpcnet.connect_cluster(["a:7946"]) as connection:
            while True:
                logging.getLogger("shop").warning("asking %s", socket.gethostname())
                await attempt(connection.stub(Work).invert, 4)
                await trio.sleep(2)

    async def scenario(cluster: SimulatedCluster) -> None:
        a, c = await cluster.spawn(serve, "a", Work(), name="a"), await cluster.spawn(client, name="c")
        await cluster.converged()
        await trio.sleep(1)
        cluster.partition(a, c)
        await trio.sleep(2)

    trace = run(scenario, check_determinism=True)
    assert [(entry.node, entry.what, entry.cause) for entry in trace if entry.kind in ("call", "log")] == [
        ("c", "WARNING asking c", 0),
        ("c", "calls Work.invert(4), attempt 1 at a", 1),
        ("a", "serves Work.invert(4)", 1),
        ("a", "returns 0.25 from Work.invert(4)", 1),
        ("c", "gets the result of Work.invert(4)", 1),
        ("c", "WARNING asking c", 0),
        ("c", "calls Work.invert(4), attempt 1 at a", 2),
    ]


@pytest.mark.slow
def test_a_program_that_reaches_no_seed_during_a_schedule_starts_again() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        for name in "abc":
            await cluster.spawn(serve, name, name=name)
        await cluster.converged()
        await cluster.play(FaultSchedule(3, [Partition(0, (1, 2), 40, order=(1,)), Bounce(1, 1)]))
        await cluster.converged()
        assert len(cluster.nodes[1].node.registry.alive()) == 3

    assert ("b", "reaches no seed and tries again") in [(entry.node, entry.what) for entry in run(scenario)]


@pytest.mark.medium
def test_equal_calls_to_different_nodes_keep_their_numbers() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        a, b = await cluster.start(2, services=lambda _: [Work()])
        cluster.set_latency(b, a, 0.2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(b.node.stub(Work, node=a.name).invert, 1)
            await trio.sleep(0.01)
            await b.node.stub(Work, node=b.name).invert(1)

    trace = run(scenario, strict=True)
    assert [(entry.node, entry.cause) for entry in trace if entry.word == "serves"] == [("n1", 2), ("n0", 1)]


def test_time_and_randomness_of_a_program_depend_only_on_the_seed() -> None:
    drawn = []

    async def program() -> None:
        await trio.sleep(5)
        assert (time.monotonic(), time.perf_counter(), time.time()) == (5, 5, 1005)
        drawn.append((random.random(), random.Random().random(), uuid.uuid4(), uuid.uuid4(), secrets.token_hex()))

    async def scenario(cluster: SimulatedCluster) -> None:
        await (await cluster.spawn(program)).ended.wait()
        assert time.time() > 1e9

    for seed in (1, 1, 2):
        run(scenario, seed=seed, starts_at=1000, check_determinism=False)
    assert drawn[0] == drawn[1]
    assert len({*drawn[1], *drawn[2]}) == 10


def test_datetime_follows_the_clock_of_the_host() -> None:
    pytest.importorskip("time_machine")

    async def scenario(cluster: SimulatedCluster) -> None:
        host = await cluster.spawn(trio.sleep_forever)
        cluster.set_thread_time(0.0)
        cluster.set_clock_skew(host, offset=60)
        read = await cluster.run_on(host, trio.to_thread.run_sync, lambda: (datetime.now(UTC), imported_time()))
        assert read == (datetime(1970, 1, 1, 0, 1, tzinfo=UTC), 60)

    run(scenario, starts_at=0)


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_nothing_stays_patched(error: type[BaseException]) -> None:
    def state() -> list[object]:
        owners = (time, os, random, random.Random, socket, trio.from_thread, rpcnet.Security, type(threading.Lock()))
        others = [trio.open_signal_receiver, random.getstate(), logging.getLogRecordFactory()]
        return [*(dict(vars(owner)) for owner in owners), *others]

    async def scenario(cluster: SimulatedCluster) -> None:
        host = await cluster.spawn(trio.to_thread.run_sync, time.sleep, 100)
        await trio.sleep(1)
        await cluster.bounce(host)
        cluster.pause(host)
        raise error

    before = state()
    with pytest.RaisesGroup(error, allow_unwrapped=True):
        run(scenario)
    assert state() == before


@pytest.mark.medium
@pytest.mark.parametrize(
    ("is_program", "number", "options", "expected"),
    [
        (False, -1, {}, AssertionError),
        (False, 0, {}, None),
        (False, 0, {"strict": True}, ZeroDivisionError),
        (True, 0, {}, ZeroDivisionError),
        (True, 0, {"allow_errors": (ArithmeticError,)}, None),
    ],
)
def test_exceptions_in_handlers_fail_the_run(is_program: bool, number: int, options: Any, expected: Any) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await (
            cluster.spawn(serve, "a", Work(), name="a") if is_program else cluster.start(services=lambda _: [Work()])
        )
        await cluster.converged()
        await attempt(cluster.nodes[0].node.stub(Work).invert, number)

    if expected is None:
        assert "raises ZeroDivisionError" in str(run(scenario, **options))
    else:
        with pytest.raises(expected, match=rf"(?s)in Work\.invert.*What happened.*serves Work\.invert\({number}\)"):
            run(scenario, **options)


def test_a_failed_assertion_in_a_periodic_method_fails_the_run() -> None:
    @rpcnet.service
    class Audit:
        @rpcnet.periodic(every=1)
        def check(self) -> None:
            raise AssertionError("overdrawn")

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(services=lambda _: [Audit()])
        await trio.sleep(60)

    with pytest.raises(AssertionError, match="overdrawn"):
        run(scenario)


@pytest.mark.parametrize(("error", "expected"), [(KeyError("x"), KeyError), (SystemExit(3), RuntimeError)])
def test_a_failed_program_fails_the_run(error: BaseException, expected: type[Exception]) -> None:
    async def program() -> None:
        raise error

    with pytest.raises(expected, match="Raised on n0, in its program"):
        run(lambda cluster: cluster.spawn(program))


async def test_invalid_arguments_are_rejected(simulated_cluster: Any) -> None:
    a = await simulated_cluster.spawn(trio.sleep_forever, name="a")
    for name in ("A", "a:1", ""):
        with pytest.raises(rpcnet.ConfigError, match="name"):
            await simulated_cluster.spawn(trio.sleep_forever, name=name)
    with pytest.raises(rpcnet.ConfigError, match="write spawn"):
        await simulated_cluster.spawn(serve("b"))
    with pytest.raises(rpcnet.ConfigError, match="its own seeds"):
        await simulated_cluster.bounce(a, seeds=[])
    with pytest.raises(AttributeError, match="has not opened a node"):
        a.node.stub(Work)
    with pytest.raises(rpcnet.ConfigError, match="plain function"):
        on_exit(trio.sleep_forever)
    with pytest.raises(rpcnet.ConfigError, match="order"):
        FaultSchedule(3, [Partition(0, (1, 2), 1, order=(3,))])
