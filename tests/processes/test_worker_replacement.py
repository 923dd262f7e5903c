"""Workers that are worn out or frozen are replaced, and the node keeps their metrics."""

from __future__ import annotations

import logging
import mmap
import os
import signal
import sys
from pathlib import Path
from typing import Protocol

import httpx
import pytest
import trio
from _pools import PATIENCE, config, gil_held, needs_workers, pids, pool_of, serving, sign, states, until
from _worker_apps import Work

import rpcnet
from rpcnet._handlers.processes.app_metrics import Family
from rpcnet._processes import launching, supervisor, wear
from rpcnet._processes.app_metrics import merged
from rpcnet.ext.prometheus import serve_metrics

pytestmark = needs_workers
ONCE = rpcnet.RetryPolicy(max_attempts=1)


@rpcnet.service
class Measured(Protocol):
    """Importing the application would add its metrics to this process."""

    @rpcnet.rpc
    async def order(self, size: int) -> int: ...

    @rpcnet.rpc
    async def leak(self, size: int) -> int: ...

    @rpcnet.rpc
    async def predict(self, size: int) -> int: ...


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.slow
async def test_a_worker_is_replaced_after_its_calls_without_a_failed_one_and_its_counters_stay(caplog):
    pool = rpcnet.ProcessPool("_measured_app:Measured", workers=1, max_calls=20, max_calls_jitter=5)
    async with serving(pool) as (node, _), trio.open_nursery() as nursery:
        url = await nursery.start(serve_metrics, node, "127.0.0.1:0")
        shop, served = rpcnet.ClusterClient(node, retry=ONCE).stub(Measured), []
        while len(set(served)) < 2:
            served.append(await shop.order(5))
            await trio.sleep(0.01)
        assert served.count(served[0]) >= 20
        await until(lambda: states(node) == ["ready"])
        expected = {
            f'shop_orders_total{{item="tea"}} {len(served)}.0',
            f'shop_order_size_bucket{{le="10.0"}} {len(served)}.0',
            'shop_last_size{pool="_measured_app:Measured",worker="0"} 5.0',
        }
        async with httpx.AsyncClient(timeout=PATIENCE) as prometheus:
            while not expected <= set((await prometheus.get(url)).text.splitlines()):  # noqa: ASYNC110
                await trio.sleep(0.05)  # a busy worker may answer too late
        assert [(each.index, each.restarts) for each in node.statistics().processes] == [(0, 0)]
        nursery.cancel_scope.cancel()
    assert not errors(caplog)


@pytest.mark.slow
async def test_a_worker_is_replaced_above_its_memory(caplog):
    pool = rpcnet.ProcessPool("_measured_app:Measured", workers=1, max_memory_bytes=250 << 20)
    async with serving(pool) as (node, _):
        old = await node.stub(Measured).leak(250 << 20)
        await until(lambda: states(node) == ["ready"] and pids(node) != [old])
    assert caplog.text.count("MiB of memory, and the limit is 250 MiB") == 1


@pytest.mark.slow
async def test_a_limit_that_a_new_worker_exceeds_is_an_error_and_replaces_nothing(caplog):
    async with serving(pool_of(1, max_memory_bytes=1 << 20)) as (_, work):
        await until(lambda: errors(caplog))
        await work.who()
        await trio.sleep(0.6)  # two measurements
    [error] = errors(caplog)
    assert "the limit of 1 MiB does not apply to it; raise --max-memory" in error
    assert "is replaced" not in caplog.text


@pytest.mark.slow
async def test_a_loaded_value_above_the_limit_is_an_error_and_only_a_leak_beside_it_replaces_the_worker(caplog):
    limit = 150 << 20
    async with serving(rpcnet.ProcessPool("_measured_app:Measured", workers=1, max_memory_bytes=limit)) as (node, _):
        for size in (limit, limit + 1):
            await node.stub(Measured).predict(size)
        assert "is replaced" not in caplog.text
        await node.stub(Measured).leak(limit)
        await until(lambda: "is replaced" in caplog.text)
    [error] = errors(caplog)
    assert "a value of Measured.model takes" in error


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the pages of files")
def test_the_pages_of_a_mapped_file_count_only_when_they_are_changed(tmp_path):
    if f" {os.major(device := tmp_path.stat().st_dev)}:{os.minor(device)} " in _mounts_in_memory():
        pytest.skip("the temporary directory is in memory")
    size, reports = 32 << 20, []
    with (tmp_path / "weights").open("w+b") as file:
        file.truncate(size)
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as weights:
            watch = wear.Wear(None, wear._resident_bytes() + size // 2, lambda *why: reports.append(why))
            touched = weights[:: mmap.PAGESIZE]
            watch.check_memory()
            assert not reports
            weights[:: mmap.PAGESIZE] = touched
            watch.check_memory()
            assert reports


def _mounts_in_memory():
    return "".join(line for line in Path("/proc/self/mountinfo").read_text("utf-8").splitlines() if " - tmpfs " in line)


@pytest.mark.slow
async def test_a_worn_out_worker_goes_on_while_its_successor_fails_or_its_predecessor_has_calls(
    signs, caplog, monkeypatch
):
    monkeypatch.setattr(supervisor, "_LONGEST_PAUSE", 0.1)
    async with serving(pool_of(1, max_calls=1), config=config(0.1)) as (node, work), trio.open_nursery() as nursery:
        (signs / "broken").touch()
        nursery.start_soon(work.wait, "long")
        await until(lambda: "no model" in caplog.text)
        (signs / "broken").unlink()
        await until(lambda: states(node) == ["stopping", "ready"])
        _, second = await work.who()
        await trio.sleep(0.5)  # longer than drain_timeout
        assert states(node) == ["stopping", "ready"]
        (signs / "go").touch()
        await until(lambda: states(node) == ["ready"] and pids(node) != [second])


@pytest.mark.slow
async def test_a_node_whose_worker_is_frozen_is_not_ready_and_gives_its_calls_to_another():
    answers = []

    async def ask():
        answers.append((await client.stub(Work).who())[1])

    class PreferFront:
        def select(self, view):
            return max(view.nodes, key=lambda worker: worker.name == "front")

    async with (
        serving(pool_of(1, kill_after=3600)) as (node, _),
        rpcnet.Node("other", seeds=[node.address], services=[Work()], config=config()) as other,
    ):
        await until(lambda: len(node.registry.alive()) == len(other.registry.alive()) == 2)
        client, [pid] = rpcnet.ClusterClient(other, balancing=PreferFront()), pids(node)
        os.kill(pid, signal.SIGSTOP)
        try:
            await ask()
            assert not node.health.status("Work").ready
        finally:
            os.kill(pid, signal.SIGCONT)
        await until(lambda: node.health.status("Work").ready)
        assert (answers, pids(node)) == ([os.getpid()], [pid])


@pytest.mark.slow
async def test_a_frozen_worker_is_replaced_and_fails_no_call(caplog):
    async with serving(pool_of(1, kill_after=0.1)) as (node, _), trio.open_nursery() as nursery:
        work, [first] = rpcnet.ClusterClient(node, retry=ONCE).stub(Work), pids(node)
        os.kill(first, signal.SIGSTOP)
        _, second = await work.who()
        assert "was killed, because it has started no call for 0.1 s" in caplog.text
        with gil_held():
            nursery.start_soon(work.block, "held")
            await sign("held")
            assert (await work.who())[1] not in (first, second)
            assert second in pids(node)


@pytest.mark.slow
async def test_a_node_without_room_for_connections_starts_its_workers():
    full = config(max_connections=1, max_connections_per_address=1)
    async with serving(pool_of(1), config=full) as (node, _), rpcnet.connect(node.address, config=full.rpc) as only:
        _, old = await only.stub(Work).who()
        os.kill(old, signal.SIGKILL)
        await until(lambda: states(node) == ["ready"] and pids(node) != [old])
        with pytest.raises(rpcnet.ResourceExhausted, match="max_connections"):
            async with rpcnet.connect(node.address, config=full.rpc) as refused:
                await refused.stub(Work).who()


def test_metrics_are_summed_or_labelled_and_begin_again_with_other_buckets():
    def gauge(labels, value):
        return Family("size", "", "gauge", "", [("size", labels, value)])

    def histogram(bound, value):
        return Family("time", "", "histogram", "", [("time_bucket", {"le": bound}, value)])

    parts = [
        (None, [gauge({}, 1), histogram("1", 1)]),
        ({"worker": "0"}, [gauge({}, 2), histogram("5", 2)]),
        ({"worker": "1"}, [gauge({"worker": "Ada"}, 3), histogram("5", 4)]),
    ]
    assert [family.samples for family in merged(parts)] == [
        [("size", {"worker": "0"}, 2), ("size", {"worker": "Ada", "rpcnet_worker": "1"}, 3)],
        [("time_bucket", {"le": "5"}, 6)],
    ]


@pytest.mark.parametrize(("workers", "own", "threads"), [(1, "", ""), (3, "", "2"), (16, "", "1"), (3, "5", "5")])
def test_workers_share_the_processors_unless_the_user_has_chosen(monkeypatch, workers, own, threads):
    monkeypatch.setattr(launching, "usable_processors", lambda: 8)
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    monkeypatch.setenv("OMP_NUM_THREADS", own)
    monkeypatch.delenv("VECLIB_MAXIMUM_THREADS", raising=False)
    assert launching.Launcher("shop:Shop", workers).launch(0).environment["OMP_NUM_THREADS"] == threads


@pytest.mark.parametrize(
    ("chosen", "polars", "others"), [("POLARS_MAX_THREADS", "5", "2"), ("OMP_NUM_THREADS", "2", "5")]
)
def test_polars_gets_its_share_of_the_processors_separately(monkeypatch, chosen, polars, others):
    monkeypatch.setattr(launching, "usable_processors", lambda: 8)
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    for name in ("POLARS_MAX_THREADS", "OMP_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv(chosen, "5")
    environment = launching.Launcher("shop:Shop", 4).launch(0).environment
    assert (environment["POLARS_MAX_THREADS"], environment["OMP_NUM_THREADS"]) == (polars, others)


def test_numba_gets_its_share_of_the_processors_unless_the_user_has_chosen(monkeypatch):
    monkeypatch.setattr(launching, "usable_processors", lambda: 8)
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    monkeypatch.delenv("NUMBA_NUM_THREADS", raising=False)
    launcher = launching.Launcher("shop:Shop", 4)
    assert launcher.launch(0).environment["NUMBA_NUM_THREADS"] == "2"
    monkeypatch.setenv("NUMBA_NUM_THREADS", "5")
    assert launcher.launch(0).environment["NUMBA_NUM_THREADS"] == "5"


def test_workers_get_few_malloc_arenas_unless_the_user_has_chosen(monkeypatch):
    monkeypatch.setattr(launching, "usable_processors", lambda: 8)
    monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    launcher = launching.Launcher("shop:Shop", 8)
    assert launcher.launch(0).environment["MALLOC_ARENA_MAX"] == "2"
    monkeypatch.setenv("MALLOC_ARENA_MAX", "9")
    assert launcher.launch(0).environment["MALLOC_ARENA_MAX"] == "9"
