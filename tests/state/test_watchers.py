"""Watchers of stored values, on real nodes and databases."""

import sqlite3
import sys
from contextlib import AsyncExitStack, asynccontextmanager, closing

import attrs
import pytest
import trio
from _timers_app import KINDS, PATIENCE, PlainTimers, Timer, Timers, WithoutAlarm, until

import rpcnet


@pytest.fixture
def file(tmp_path):
    return str(tmp_path / "state.db")


async def next_note(timers):
    with trio.fail_after(PATIENCE):
        return (await anext(timers)).note


async def notes_up_to(last, timers):
    notes = [await next_note(timers)]
    while notes[-1] != last:
        notes.append(await next_note(timers))
    return notes


@asynccontextmanager
async def served(store, kind=WithoutAlarm):
    """Yield a service object, whose stored values the test uses directly, and its node."""
    service = kind()
    async with rpcnet.Node(services=[service], store=store) as node:
        yield service, node


@pytest.mark.parametrize("kind", KINDS)
async def test_a_watcher_waits_for_the_row_gets_each_change_and_ends_at_the_deletion(kind, store):
    async with served(store, kind) as (service, node), node.stub(Timers).follow("tea") as timers:
        await until(lambda: service.watching)
        for note in ("first", "second", "first"):
            await node.stub(Timers).set("tea", note=note)
            assert await next_note(timers) == note
        await node.stub(Timers).delete("tea")
        with pytest.raises(StopAsyncIteration):
            await next_note(timers)


async def test_a_server_has_watchers(file):
    async with rpcnet.Server([WithoutAlarm()], store=file) as server, rpcnet.connect(server.address) as connection:
        await connection.stub(Timers).set("tea", note="first")
        async with connection.stub(Timers).follow("tea") as timers:
            assert await next_note(timers) == "first"
            await connection.stub(Timers).set("tea", note="second")
            assert await next_note(timers) == "second"


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
async def test_watchers_of_a_busy_key_never_go_back_and_reach_the_last_value(kind, store):
    async def count():
        for _ in range(20):
            async with service.timer("tea") as timer:
                timer.note = str(int(timer.note) + 1)

    async def follow():
        async with node.stub(Timers).follow("tea") as timers:
            seen.append([int(note) for note in await notes_up_to("100", timers)])

    seen = []
    async with served(store, kind) as (service, node), trio.open_nursery() as nursery:
        await service.set("tea", note="0")
        for _ in range(5):
            nursery.start_soon(follow)
            nursery.start_soon(count)
    assert len(seen) == 5
    assert all(numbers == sorted(set(numbers)) for numbers in seen)


async def test_a_watcher_neither_waits_for_a_block_nor_sees_its_changes_before_the_commit(file):
    async def change_and_fail(task_status):
        with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the block is what raises
            async with service.timer("tea") as timer:
                timer.note = "undone"
                task_status.started()
                await may_fail.wait()
                raise ZeroDivisionError

    may_fail = trio.Event()
    async with served(file) as (service, _), trio.open_nursery() as nursery:
        await service.set("tea", note="first")
        await nursery.start(change_and_fail)
        timers = service.timer("tea").watch()
        assert await next_note(timers) == "first"
        may_fail.set()
        nursery.start_soon(service.set, "tea", None, "second")
        assert await next_note(timers) == "second"


@pytest.mark.medium
async def test_a_watcher_notices_the_commits_and_the_deletion_of_another_process(store):
    async with served(store) as (here, _), served(store) as (elsewhere, _):
        await elsewhere.set("tea", note="first")
        timers = here.timer("tea").watch()
        assert await next_note(timers) == "first"
        await elsewhere.set("tea", note="second")
        assert await next_note(timers) == "second"
        await elsewhere.delete("tea")
        with pytest.raises(StopAsyncIteration):
            await next_note(timers)


async def test_a_new_watcher_begins_with_the_current_value_although_an_idle_watcher_has_an_older_one(file):
    async with served(file) as (here, _), served(file) as (elsewhere, _):
        await elsewhere.set("tea", note="first")
        idle = here.timer("tea").watch()
        assert await next_note(idle) == "first"
        await elsewhere.set("tea", note="second")
        assert await next_note(here.timer("tea").watch()) == "second"
        assert await next_note(idle) == "second"


async def test_a_watcher_that_does_not_read_costs_no_reads_and_then_gets_only_the_last_value(file):
    async with served(file) as (service, node):
        await service.set("tea", note="first")
        timers = service.timer("tea").watch()
        await next_note(timers)
        before = node.statistics().store
        for number in range(10):
            await service.set("tea", note=str(number))
        after = node.statistics().store
        assert after.rows_read - before.rows_read < 5  # After a stall of the machine, a block reads its row again.
        assert await next_note(timers) == "9"


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
async def test_a_subscriber_whose_window_is_full_holds_up_no_writer_and_gets_the_last_value(kind, file):
    window = rpcnet.RpcConfig().stream_window_bytes
    notes = [f"{number}{' ' * (window // 4)}" for number in range(30)]
    async with served(file, kind) as (service, node), node.stub(Timers).follow("tea") as timers:
        await until(lambda: service.watching)
        with trio.fail_after(PATIENCE):
            for note in notes:
                await service.set("tea", note=note)
        assert len(await notes_up_to(notes[-1], timers)) < len(notes) / 2


async def test_each_watcher_gets_a_copy_of_its_own(file):
    async with served(file) as (service, _):
        await service.set("tea", note="first")
        first, second = service.timer("tea").watch(), service.timer("tea").watch()
        (await anext(first)).note = "scribbled"
        assert await anext(second) == await service.get("tea") == Timer(note="first")


async def test_a_watcher_whose_wait_was_cancelled_goes_on(file):
    async with served(file) as (service, _):
        timers = service.timer("tea").watch()
        for note in ("first", "second"):
            with trio.move_on_after(0) as scope:
                await anext(timers)
            assert scope.cancelled_caught
            await service.set("tea", note=note)
            assert await next_note(timers) == note


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("has_row", [False, True])
async def test_a_watcher_leaves_nothing_behind_when_its_subscriber_has_gone(kind, has_row, file):
    async with served(file, kind) as (service, node):
        async with node.stub(Timers).follow("tea") as timers:
            await until(lambda: service.watching)
            if has_row:
                await service.set("tea")
                await next_note(timers)
        await until(lambda: not service.watching)
        records = service.timer._table().watchers._records
        await until(lambda: not records)


async def test_plain_watchers_leave_threads_for_other_calls(file):
    service = PlainTimers()
    config = attrs.evolve(rpcnet.NodeConfig.lan(), rpc=rpcnet.RpcConfig(max_threads=2))
    names = ["tea", "egg", "rice", "bread"]
    async with rpcnet.Node(services=[service], store=file, config=config) as node, AsyncExitStack() as stack:
        streams = [await stack.enter_async_context(node.stub(Timers).follow(name)) for name in names]
        await until(lambda: len(service.watching) == len(names))
        assert await node.stub(PlainTimers, timeout=PATIENCE).ping() == "pong"
        for name, timers in zip(names, streams, strict=True):
            await service.set(name, note=name)
            assert await next_note(timers) == name


@pytest.mark.parametrize("kind", KINDS)
async def test_a_drain_ends_the_streams_of_watchers(kind, file):
    async with served(file, kind) as (service, node), node.stub(Timers).follow("tea") as timers:
        await until(lambda: service.watching)
        with trio.fail_after(PATIENCE):
            await node.drain()
        with pytest.raises(rpcnet.Unavailable):
            await next_note(timers)
        await until(lambda: not service.watching)


async def test_a_watcher_that_outlives_its_node_raises(file):
    async def wait_for_change():
        with pytest.raises(rpcnet.Unavailable, match="its node has stopped"):
            await next_note(timers)

    async with trio.open_nursery() as nursery, served(file) as (service, _):
        await service.set("tea")
        timers = service.timer("tea").watch()
        await next_note(timers)
        nursery.start_soon(wait_for_change)


@pytest.mark.medium
async def test_a_watcher_outlasts_a_failure_of_the_store(file):
    def rename(old, new):
        with closing(sqlite3.connect(file, autocommit=True)) as connection:
            connection.execute(f"ALTER TABLE {old} RENAME TO {new}")

    async def repair():
        await until(lambda: node.statistics().store.failures)
        rename("elsewhere", "rpcnet_values")

    async with served(file) as (service, node), trio.open_nursery() as nursery:
        await service.set("tea", note="first")
        rename("rpcnet_values", "elsewhere")
        nursery.start_soon(repair)
        assert await next_note(service.timer("tea").watch()) == "first"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")
@pytest.mark.parametrize("kind", [Timers, PlainTimers])
async def test_a_reload_ends_a_watcher_in_a_worker_process_and_its_subscriber_can_go_on(kind, file):
    pool = rpcnet.ProcessPool(kind, workers=1)
    async with rpcnet.Node(services=[pool], store=file) as node:
        stub = node.stub(Timers)
        async with stub.follow("tea") as timers:
            old_process = await stub.set("tea", note="first")
            assert await next_note(timers) == "first"
            pool.reload()
            with pytest.raises(rpcnet.Unavailable):
                await next_note(timers)
        async with stub.follow("tea") as timers:
            assert await next_note(timers) == "first"
            assert await stub.set("tea", note="second") != old_process
            assert await next_note(timers) == "second"


async def test_a_watcher_is_refused_where_it_would_block_the_loop_or_miss_the_changes_of_its_block(file):
    async with served(file) as (service, _):
        with pytest.raises(RuntimeError, match="write `async for`"):
            iter(service.timer("tea").watch())
        async with service.timer("tea"):
            with pytest.raises(RuntimeError, match="would not show the changes of this block"):
                await anext(service.timer("tea").watch())
