"""Calls behave with worker processes as they do without."""

from __future__ import annotations

import enum
import logging
import os
import tracemalloc

import numpy as np
import pytest
import trio
from _pools import PATIENCE, config, needs_workers, pids, pool_of, serving, sign, states, until
from _worker_apps import Looping, OutOfPaper, Witness, Work
from prometheus_client import CollectorRegistry

import rpcnet
from rpcnet._processes.process_socket import CallHeader
from rpcnet.ext.prometheus import Exporter

pytestmark = [needs_workers, pytest.mark.slow]


async def each(values):
    for value in values:
        yield value


async def test_calls_of_all_shapes_and_sizes_run_in_the_workers(signs):
    async with serving(pool_of(2)) as (node, work):
        workers = pids(node)
        assert {await work.who() for _ in range(4)} == set(enumerate(workers))
        assert os.getpid() not in workers
        assert node.membership.local.services == ("Work",)
        for size in (0, 5000, 100_000, 6 << 20):
            data = os.urandom(size)
            assert await work.echo(data) == data
        async with work.count(3, 200_000) as values:
            assert [value async for value in values] == [(number, bytes(200_000)) for number in range(3)]
        assert await work.total(each([bytes(100_000)] * 50)) == 5_000_000
        async with work.double(each(range(500))) as doubled:
            assert [number async for number in doubled] == list(range(0, 1000, 2))
    assert {path.name for path in signs.iterdir()} == {f"left {pid}" for pid in workers}


async def test_errors_and_logs_come_from_the_workers(caplog):
    caplog.set_level(logging.INFO, "worker_apps")

    async def failing_requests():
        yield 1
        raise ValueError("no more numbers")

    async with serving(pool_of(1), config=config(tracebacks=True, max_message_bytes=1 << 20)) as (node, work):
        node.measure_calls()
        with pytest.raises(OutOfPaper) as declared:
            await work.fail("declared")
        assert declared.value.tray == 3
        with pytest.raises(rpcnet.NotFound, match="no such job"):
            await work.fail("status")
        with pytest.raises(rpcnet.Internal, match="failed with KeyError") as internal:
            await work.fail("by accident")
        assert "by accident" in internal.value.remote_traceback
        assert sum(node.statistics().served["Work.fail"].statuses.values()) == 3

        async with work.count(2) as values:
            assert [(await anext(values))[0] for _ in range(2)] == [0, 1]
            with pytest.raises(rpcnet.OutOfRange):
                await anext(values)
        with pytest.raises(ValueError, match="no more numbers"):
            async with work.double(failing_requests()) as doubled:
                _ = [number async for number in doubled]
        small = rpcnet.RpcConfig(max_message_bytes=20_000)
        async with rpcnet.connect(node.address, config=small) as client, client.stub(Work).count(9, 30_000) as values:
            with pytest.raises(rpcnet.ResourceExhausted, match="above the limit of 20000"):
                await anext(values)
        await until(lambda: node.statistics().processes[0].calls == 0)
        [pid] = pids(node)

    [failure] = [record for record in caplog.records if getattr(record, "call_id", "") == internal.value.call_id]
    assert (failure.process, failure.node, failure.method, failure.peer) == (pid, "front", "Work.fail", "front")
    assert "KeyError: 'by accident'" in caplog.text
    assert "asked to fail with declared" in caplog.messages


async def test_a_handler_knows_its_caller_and_calls_others_as_its_node():
    pool = pool_of(1, client_middleware="_worker_apps:client_middleware")
    async with (
        serving(pool, tags={"role": "front"}) as (node, work),
        rpcnet.Node("boss", seeds=[node.address], tags={"role": "admin"}, services=[Witness()]) as boss,
        rpcnet.connect(node.address, name="visitor") as visitor,
    ):
        await until(lambda: node.registry.get("boss") is not None)
        with trio.fail_after(PATIENCE):
            seen = await boss.stub(Work, metadata={"user": "ada"}).seen()
            caller, seconds_left, metadata = await work.ask_witness()
            from_thread = await work.ask_witness_from_thread()
        assert seen == type(seen)(
            "boss", True, {"role": "admin"}, boss.address, {"user": "ada"}, seen.seconds_left, "front"
        )
        assert 0 < seen.seconds_left <= PATIENCE + 1
        assert (caller, metadata) == ("front", {"stamp": "worker"})
        assert 0 < from_thread[1] <= PATIENCE + 1
        assert 0 < seconds_left <= PATIENCE + 1
        seen = await visitor.stub(Work).seen()
        assert (seen.peer, seen.is_member, seen.tags) == ("visitor", False, {})

        await boss.stub(Work).guarded()
        with pytest.raises(rpcnet.PermissionDenied, match="role=admin"):
            await work.guarded()
        assert "'role': 'front'" in await work.about_node("tags")
        assert "in a worker process, the node has no 'keys', only health, name" in await work.about_node("keys")


async def test_tags_may_be_subclasses_of_str():
    role = enum.StrEnum("Role", ["admin"]).admin
    async with serving(pool_of(1), tags={"role": role, role: np.str_("yes")}) as (_, work):
        assert (await work.seen()).tags == {"role": "admin", "admin": "yes"}


async def test_a_call_that_cannot_be_passed_on_fails_alone(monkeypatch, caplog):
    def without_memory(_):
        raise MemoryError

    async with serving(pool_of(1)) as (_, work), trio.open_nursery() as nursery:
        nursery.start_soon(work.wait, "first")
        await sign("first")
        with monkeypatch.context() as patch:
            patch.setattr(CallHeader, "encode", without_memory)
            with pytest.raises(rpcnet.Internal, match="MemoryError"):
                await work.who()
        assert await work.wait("go")
    assert "restarted" not in caplog.text


async def test_cancellations_and_limits_reach_across_the_workers(signs):
    async with serving(pool_of(2), config=config(method_limits={"Work.wait": 1})) as (node, work):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work.wait, "first")
            await sign("first")
            with pytest.raises(rpcnet.ResourceExhausted, match="method_limits") as refusal:
                await work.wait("second")
            assert refusal.value.never_ran
            assert len({await work.who() for _ in range(4)}) == 1  # the other one is busier
            nursery.cancel_scope.cancel()
        await sign("first ended")
        async with work.until_draining() as values:
            await anext(values)
        await until(lambda: [process.calls for process in node.statistics().processes] == [0, 0])
        assert not (signs / "second").exists()


async def test_calls_wait_in_the_node_without_tasks_and_can_be_cancelled(signs):
    def tasks_of_calls(task):
        children = [child for nursery in task.child_nurseries for child in nursery.child_tasks]
        return task.name.endswith("Dispatcher._work") + sum(map(tasks_of_calls, children))

    async with serving(pool_of(1)) as (node, work):
        usual = node.statistics().active_calls  # the worker follows the cluster
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(work.wait, f"call {number}")
            await until(lambda: len(list(signs.glob("call *"))) == 20)
            assert 1 <= tasks_of_calls(trio.lowlevel.current_root_task()) < 10
            assert node.statistics().active_calls >= 20
            nursery.cancel_scope.cancel()
        await until(lambda: len(list(signs.glob("call * ended"))) == 20 and node.statistics().active_calls <= usual)


async def test_a_worker_that_is_full_refuses_calls_as_its_node_would(signs):
    async with serving(pool_of(1), config=config(max_threads=1, queue_timeout=0.05)) as (node, work):
        finish = trio.Event()

        async def blocks():
            yield bytes(2 << 20)  # more than both windows, so the handler has its thread afterwards
            yield b""
            (signs / "taken").touch()
            await finish.wait()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work.total, blocks())
            await sign("taken")
            with pytest.raises(rpcnet.ResourceExhausted, match="max_threads allows 1") as refusal:
                await work.echo(b"")
            finish.set()
        assert refusal.value.never_ran
        assert node.statistics().shed_calls > 0


async def test_the_node_buffers_only_a_window_of_a_stream():
    size, window = 50_000, 200_000
    limits = config(stream_window_bytes=window, window_growth_bytes=0)
    async with serving(pool_of(1), config=limits) as (_, work):
        tracemalloc.start()
        try:
            async with work.count(600, size) as values:
                async for number, _ in values:
                    if number % 50 == 0:
                        assert await work.progress() <= number + 2 * (window // size + 3)
            assert await work.total(each(bytes(size) for _ in range(600))) == 600 * size
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < 600 * size / 3


async def test_middleware_runs_in_the_node_and_in_the_workers():
    async def in_node(call, proceed):
        if call.method == "Work.echo" and call.arguments["data"] == b"cached":
            return b"from the node"
        if call.metadata.get("user") == "mallory":
            raise rpcnet.PermissionDenied("not you")
        return await proceed()

    async with serving(pool_of(1, middleware="_worker_apps:middleware"), middleware=[in_node]) as (node, work):
        assert await work.echo(b"caller") == b"caller and worker"
        assert await work.echo(b"cached") == b"from the node"
        with pytest.raises(rpcnet.PermissionDenied, match="not you"):
            await node.stub(Work, metadata={"user": "mallory"}).who()
        with pytest.raises(OutOfPaper):
            await work.fail("declared")
        async with work.double(each([1])) as doubled:
            assert [number async for number in doubled] == [2]


async def test_the_node_describes_the_services_and_the_health_of_its_workers():
    async with serving(pool_of(1)) as (node, work), rpcnet.Server([Work()]) as plain:
        async with rpcnet.connect(plain.address) as client:
            for name in ("Work", "Work.seen"):
                expected = await client.stub(rpcnet.Reflection).describe(name)
                assert await node.stub(rpcnet.Reflection, node="front").describe(name) == expected
        report = await node.stub(rpcnet.Admin, node="front").info()
        [process] = report.statistics["processes"]
        assert (process["pool"], process["pid"], process["state"]) == ("_worker_apps:Work", *pids(node), "ready")
        registry = CollectorRegistry()
        registry.register(Exporter(node))
        labels = {"pool": "_worker_apps:Work"}
        assert registry.get_sample_value("rpcnet_worker_processes", {**labels, "state": "ready"}) == 1
        assert registry.get_sample_value("rpcnet_worker_processes", {**labels, "state": "down"}) == 0
        for name in ("rpcnet_worker_restarts_total", "rpcnet_worker_calls_in_flight"):
            assert registry.get_sample_value(name, {**labels, "worker": "0"}) == 0
        for ready in (False, True):
            await work.set_ready(ready)
            await until(lambda ready=ready: node.health.status("Work").ready == ready)


async def test_the_node_reports_the_batches_and_queues_of_its_workers_across_restarts():
    def batched_calls():
        batches = node.statistics().batches.get("Work.batch_size")
        return None if batches is None else (batches.batches, batches.calls)

    async def call():
        assert await work.batch_size(1) == 3

    pool = pool_of(1)
    async with serving(pool) as (node, work):
        for batches in (1, 2):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(call)
                nursery.start_soon(call)
                await until(lambda: node.statistics().waiting_calls == {"Work": 2})
                await call()
            await until(lambda batches=batches: batched_calls() == (batches, 3 * batches))
            assert node.statistics().waiting_calls == {"Work": 0}
            if batches == 1:
                old = pids(node)
                pool.reload()
                await until(lambda old=old: pids(node) != old and states(node) == ["ready"])


async def test_a_server_runs_asyncio_services_in_its_workers():
    async with rpcnet.Server([pool_of(1, "Looping")], config=config().rpc) as server:
        assert states(server) == ["ready"]
        async with rpcnet.connect(server.address) as client, client.stub(Looping).in_asyncio() as answers:
            assert [answer async for answer in answers] == [True]
            assert await client.stub(Looping).node_name() == server.name
