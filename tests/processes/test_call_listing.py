"""The list of running and waiting calls, and their stacks, in nodes and in worker processes."""

import math
import os
from contextlib import asynccontextmanager

import _stuck_app as app
import pytest
import trio
from _pools import PATIENCE, config, gil_held, needs_workers, pids, until
from _worker_apps import folder

import rpcnet
from rpcnet._handlers import call_listing, call_stacks

pytestmark = [pytest.mark.trio, pytest.mark.slow]
SECRET = "a planted secret"


@asynccontextmanager
async def stuck(services, middleware=(), **settings):
    """Yield a node, and a nursery for calls. The end of the block releases them."""
    options = {"middleware": middleware, "config": config(**{"tracebacks": True, **settings})}
    async with rpcnet.Node("n", services=services, **options) as node, trio.open_nursery() as nursery:
        try:
            yield node, nursery
        finally:
            (folder() / "release").touch()


async def listed(node, condition):
    """Return the calls as soon as they meet a condition."""
    deadline = trio.current_time() + PATIENCE
    while not condition(calls := (await node.stub(rpcnet.Admin, node="n").calls(stacks=True)).calls):
        assert trio.current_time() < deadline, "\n".join(map(str, calls))
        await trio.sleep(0.02)
    return calls


def functions(call):
    return [line.rpartition(" in ")[2] for stack in call.stacks for line in stack if "_stuck_app.py:" in line]


def is_stuck(call):
    return any(name.startswith("stuck_") for name in functions(call))


async def read_all(method):
    async with method(SECRET) as values:
        assert [value async for value in values] == [1]


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("place", ["node", pytest.param("worker", marks=needs_workers)])
async def test_each_call_has_the_stack_of_its_own_handler(place, has_middleware):
    if place == "node":
        opened = stuck([kind() for kind in app.kinds], app.layers * has_middleware)
    else:
        layers = "_stuck_app:layers" if has_middleware else None
        opened = stuck([rpcnet.ProcessPool("_stuck_app:kinds", workers=1, middleware=layers)])
    async with opened as (node, nursery):
        expected = []
        for kind in app.kinds:
            stub = node.stub(kind, metadata={"authorization": SECRET}, timeout=1000)
            for name in [name for name in vars(kind) if not name.startswith("_")] * 2:
                expected.append(f"{kind.__name__}.{name}")
                nursery.start_soon(*((read_all, stub.stream) if name == "stream" else (getattr(stub, name), SECRET)))
        calls = await listed(node, lambda calls: sum(map(is_stuck, calls)) == len(expected))
        assert sorted(call.method for call in calls) == sorted(expected)
        assert len({call.call_id for call in calls}) == len(calls)
        assert SECRET not in repr(calls)
        process = (os.getpid(), None) if place == "node" else (pids(node)[0], 0)
        for call in calls:
            assert {name for name in functions(call) if "." in name} == {call.method}
            assert (call.caller, call.state, (call.pid, call.worker)) == ("n", "running", process)
            assert call.age + call.time_left == pytest.approx(1000, abs=PATIENCE)


@pytest.mark.parametrize("place", ["node", pytest.param("worker", marks=needs_workers)])
async def test_waiting_calls_say_what_they_wait_for(place):
    service = app.InThread() if place == "node" else rpcnet.ProcessPool("_stuck_app:InThread", workers=1)
    async with stuck([service], max_threads=1, max_running_handlers=3) as (node, nursery):
        stub = node.stub(app.InThread, node="n")  # otherwise they would wait at the caller
        states = ["running", "waiting for thread", "waiting for batch", "queued"]
        for count, method in enumerate((stub.plain, stub.plain, stub.batch, stub.batch), 1):
            nursery.start_soon(method, "")
            calls = await listed(node, lambda calls, count=count: [call.state for call in calls] == states[:count])
        assert [(call.stacks, call.time_left) for call in calls[1:]] == [([], None)] * 3
        admin = node.stub(rpcnet.Admin, node="n")
        oldest = await admin.calls(limit=1)
        assert (oldest.total, [(call.call_id, call.stacks) for call in oldest.calls]) == (4, [(calls[0].call_id, [])])
        assert await admin.calls(older_than=1000) == rpcnet.CallListing([], 0)
        nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            [left] = await listed(
                node, lambda calls: [call.state for call in calls] == ["cancelled"] and is_stuck(calls[0])
            )
        assert left.call_id == calls[0].call_id


@needs_workers
@pytest.mark.parametrize("waits_first", [False, True])
async def test_a_call_that_blocks_the_loop_of_a_worker_is_shown_and_fails_under_the_same_id(waits_first, caplog):
    async def block():
        with pytest.raises(rpcnet.Internal) as raised:
            await stub.block(waits_first)
        assert raised.value.call_id == call.call_id
        await until(lambda: f"[call {call.call_id}]" in caplog.text)

    async with stuck([rpcnet.ProcessPool("_stuck_app:Blocking", workers=1)]) as (node, nursery):
        stub = node.stub(app.Blocking)
        nursery.start_soon(block)
        [call] = await listed(node, lambda calls: any(map(is_stuck, calls)))
        assert functions(call)[:2] == ["Blocking.block", "stuck_in_thread"]
        nursery.start_soon(stub.ping)
        await listed(node, lambda calls: [each.state for each in calls] == ["running", "waiting for process"])


@needs_workers
async def test_a_worker_that_holds_the_gil_is_listed_and_its_late_response_is_discarded(monkeypatch):
    async def block():
        with pytest.raises(rpcnet.Internal):
            await node.stub(app.Blocking).block(waits_first=False)

    async with stuck([rpcnet.ProcessPool("_stuck_app:Blocking", workers=1)]) as (node, nursery):
        monkeypatch.setattr(call_listing, "PROCESS_TIMEOUT", 0.5)
        with gil_held():
            nursery.start_soon(node.stub(app.Blocking).hold_gil)
            for _ in range(2):
                [call] = await listed(node, lambda calls: [call.state for call in calls] == ["unresponsive"])
            assert (call.method, [call.pid], call.stacks) == ("Blocking.hold_gil", pids(node), [])
        monkeypatch.setattr(call_listing, "PROCESS_TIMEOUT", PATIENCE)
        await node.stub(app.Blocking).ping()
        nursery.start_soon(block)
        await until((folder() / "blocks").exists)
        [call] = await listed(node, lambda _: True)
        assert functions(call)[0] == "Blocking.block"


@pytest.mark.parametrize(("at_node", "at_client"), [(False, False), (False, True), (True, False)])
async def test_stacks_need_tracebacks_on_both_sides(at_node, at_client):
    async with (
        stuck([], tracebacks=at_node) as (node, _),
        rpcnet.connect(node.address, config=config(tracebacks=at_client).rpc) as connection,
    ):
        admin = connection.stub(rpcnet.Admin)
        with pytest.raises(rpcnet.PermissionDenied, match="tracebacks"):
            await admin.calls(stacks=True)
        assert await admin.calls() == rpcnet.CallListing([], 0)
        for wrong in ({"limit": 0}, {"limit": 1001}, {"older_than": -1}, {"older_than": math.nan}):
            with pytest.raises(rpcnet.InvalidArgument, match="must be"):
                await admin.calls(**wrong)


async def test_stacks_are_bounded_and_run_no_code_of_the_application(monkeypatch):
    class Lazy:
        def __getattribute__(self, name):
            raise AssertionError(name)

    async def descend(depth, variable):
        await (descend(depth - 1, variable) if depth else trio.Event().wait())

    @rpcnet.service
    class Deep:
        @rpcnet.rpc
        async def spread(self) -> None:
            async with trio.open_nursery() as nursery:
                for depth in range(100, 120):
                    nursery.start_soon(descend, depth, Lazy())

    async with stuck([Deep()]) as (node, nursery):
        for _ in range(3):
            nursery.start_soon(node.stub(Deep).spread)
        lengths = [[call_stacks.MAX_FRAMES + 1] * (call_stacks.MAX_STACKS - 1)] * 3
        calls = await listed(node, lambda calls: [list(map(len, call.stacks[1:])) for call in calls] == lengths)
        monkeypatch.setattr(call_listing, "MAX_STACK_BYTES", len(str(calls[0].stacks)))
        assert [bool(call.stacks) for call in await listed(node, bool)] == [True, False, False]
        nursery.cancel_scope.cancel()


@needs_workers
async def test_calls_that_start_and_end_during_a_listing_are_not_disturbed(caplog):
    async def keep_calling(method):
        while True:
            await method("")

    (folder() / "release").touch()
    async with stuck([rpcnet.ProcessPool("_stuck_app:restless", workers=1)], max_threads=2) as (node, nursery):
        in_trio, in_thread, in_asyncio = map(node.stub, app.kinds)
        for method in (in_trio.child, in_trio.batch, in_thread.plain, in_asyncio.group, in_asyncio.to_thread) * 4:
            nursery.start_soon(keep_calling, method)
        for _ in range(30):
            await listed(node, bool)
        assert [record for record in caplog.records if record.levelname == "ERROR"] == []
        nursery.cancel_scope.cancel()
