"""A client says why its jobs wait: in its statistics, and in the log if a batch stands beside a free slot."""

import logging
import re
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import trio
from _farms import Farm, Jobs, batch

import rpcnet
import rpcnet.testing
from rpcnet._clients.jobs.wait_reasons import WaitReason
from rpcnet._clients.scatter import farm as scatter_farm
from rpcnet._clients.scatter import window as scatter_window

pytestmark = pytest.mark.traced


@pytest.fixture
def stalls(caplog):
    """Return the level and the text of each line about a batch that stands."""
    caplog.set_level(logging.INFO, "rpcnet.client")
    return lambda: [(each.levelname, each.getMessage()) for each in caplog.records if "jobs of" in each.getMessage()]


@asynccontextmanager
async def meanwhile(function, *arguments):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(function, *arguments)
        yield
        nursery.cancel_scope.cancel()


async def scattered(method, items, pause=0, **options):
    async with rpcnet.scatter(method, items, **options) as results:
        async for _ in results:
            await trio.sleep(pause)


def reasons(client):
    return client.statistics().waiting_reasons


@pytest.mark.medium
async def test_jobs_that_have_all_slots_are_busy_and_not_logged(simulated_cluster, stalls):
    farm = await Farm.make(simulated_cluster, 1, 2)
    async with meanwhile(batch, farm.client.stub(Jobs).work, [100] * 10):
        await trio.sleep(15)
        assert reasons(farm.client) == {"busy": 7}
    assert (reasons(farm.client), stalls()) == ({}, [])


@pytest.mark.slow
async def test_jobs_behind_another_caller_have_no_offer(simulated_cluster, stalls):
    farm = await Farm.make(simulated_cluster, 1, callers=2)
    async with meanwhile(batch, farm.callers[1].node.stub(Jobs).work, [100]):
        await trio.sleep(1)
        async with meanwhile(batch, farm.client.stub(Jobs).work, [1] * 3, 1):
            await trio.sleep(9)
            assert (reasons(farm.client), stalls()) == ({"no_offer": 3}, [])
            await trio.sleep(50)
    assert stalls() == [("INFO", "3 jobs of Jobs.work wait for n2, whose slots other calls have (no_offer)")]


@pytest.mark.slow
async def test_large_jobs_wait_for_their_link(simulated_cluster):
    farm = await Farm.make(simulated_cluster, 8)
    simulated_cluster.set_bandwidth(farm.callers, list(farm.workers), 100_000, both_ways=True)
    stub = farm.client.stub(Jobs)
    async with trio.open_nursery() as nursery:
        for job in range(8):
            nursery.start_soon(stub.work, job, 0.1, bytes([job]) * 200_000)
        await trio.sleep(1)
        assert list(reasons(farm.client)) == ["link"]
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_jobs_wait_for_a_load_limit_and_for_a_worker(simulated_cluster):
    farm = await Farm.make(simulated_cluster, 4)
    limit = rpcnet.LoadLimit(max_in_flight=1, max_wait=100)
    seeds = [farm.callers[0].address]
    async with rpcnet.connect_cluster(seeds, security=simulated_cluster.security, limit=limit) as client:
        missing = client.stub(Jobs, where="gpu=yes", wait_for_worker=100)
        await client.stub(Jobs).work(-1, 0)
        async with meanwhile(batch, client.stub(Jobs).work, [10] * 3), meanwhile(missing.once, 9, 0):
            await trio.sleep(1)
            assert reasons(client) == {"load_limit": 2, "no_worker": 1}


@pytest.mark.slow
async def test_jobs_wait_through_an_outage(simulated_cluster, stalls):
    farm = await Farm.make(simulated_cluster, 1)

    async def job(number):
        with suppress(rpcnet.Unavailable):
            await farm.client.stub(Jobs).once(number, 100)

    async with trio.open_nursery() as nursery:
        for number in range(4):
            nursery.start_soon(job, number)
        await trio.sleep(1)
        await simulated_cluster.kill(next(iter(farm.workers)))
        await trio.sleep(40)
        assert reasons(farm.client) == {"no_worker": 3}
        nursery.cancel_scope.cancel()
    assert stalls() == [("WARNING", "3 jobs of Jobs.once wait for a worker, because none is ready (no_worker)")]


@pytest.mark.slow
async def test_jobs_wait_for_a_connection_to_a_worker_that_only_others_reach(simulated_cluster, stalls):
    farm = await Farm.make(simulated_cluster, 1, 1, callers=2)
    simulated_cluster.partition(farm.callers[0], list(farm.workers)[1])
    stub = farm.client.stub(Jobs)
    async with meanwhile(batch, stub.work, [100] * 4):
        await trio.sleep(40)
        assert reasons(farm.client) == {"no_connection": 3}
    assert stalls() == [("WARNING", "3 jobs of Jobs.work wait for a connection to n3 (no_connection)")]


@pytest.mark.slow
async def test_workers_that_join_during_long_jobs_cause_no_warning(simulated_cluster, stalls):
    farm = await Farm.make(simulated_cluster, 1)
    async with meanwhile(batch, farm.client.stub(Jobs).work, [100] * 4):
        await trio.sleep(9)
        simulated_cluster.set_latency(farm.callers, None, 0.4, both_ways=True)
        await farm.add(1)
        await trio.sleep(5)
        assert reasons(farm.client) == {"busy": 2}
    assert stalls() == []


@pytest.mark.slow
async def test_an_incompatible_worker_needs_no_connection(simulated_cluster, stalls):
    @rpcnet.service(name="Jobs")
    class Other:
        @rpcnet.rpc
        async def ping(self) -> None: ...

    farm = await Farm.make(simulated_cluster, 1)
    await simulated_cluster.start(1, services=lambda _: [Other()])
    await simulated_cluster.converged()
    async with (
        rpcnet.connect_cluster([farm.callers[0].address], security=simulated_cluster.security) as client,
        meanwhile(batch, client.stub(Jobs).work, [1000] * 4),
    ):
        await trio.sleep(120)
        assert reasons(client) == {"busy": 3}
    assert stalls() == []


@pytest.mark.slow
@pytest.mark.parametrize(("attempts", "reason"), [(1, "paused"), (3, "retry")])
def test_jobs_stand_beside_a_broken_node(stalls, attempts, reason):
    @rpcnet.service
    class Disk:
        @rpcnet.rpc(idempotent=True, concurrency=1)
        async def write(self) -> None:
            if rpcnet.current_node().name == "n1":
                raise OSError("no space left on device")
            await trio.sleep(100)

    async def scenario(cluster):
        async def write():
            with suppress(rpcnet.Internal):
                await client.stub(Disk).write()

        nodes = await cluster.start(2, services=lambda _: [Disk()])
        await cluster.converged()
        retry = rpcnet.RetryPolicy(max_attempts=attempts)
        async with (
            rpcnet.connect_cluster([nodes[0].address], security=cluster.security, retry=retry) as client,
            trio.open_nursery() as nursery,
        ):
            for _ in range(20):
                nursery.start_soon(write)
            await trio.sleep(50)
            assert list(reasons(client)) == [reason]
            nursery.cancel_scope.cancel()

    rpcnet.testing.run(scenario, limit=10_000, allow_errors=(OSError,))
    [(level, text)] = stalls()
    if reason == "paused":
        assert level == "WARNING"
        assert re.fullmatch(r"\d+ jobs of Disk.write wait for n1, which pauses for \d+ s \(paused\)", text)
    else:
        assert text == "19 jobs of Disk.write wait for another node than n1, because they have failed before (retry)"


@pytest.mark.slow
@pytest.mark.parametrize("backoff", [0.05, 60], ids=["cooldown", "policy"])
def test_failed_jobs_back_off(caplog, backoff):
    @rpcnet.service
    class Reports:
        @rpcnet.rpc(idempotent=True, concurrency=2)
        async def make(self, seconds: int) -> None:
            if not seconds:
                raise OSError("the database is down")
            await trio.sleep(seconds)

    async def scenario(cluster):
        nodes = await cluster.start(2, services=lambda _: [Reports()])
        await cluster.converged()
        retry = rpcnet.RetryPolicy(max_attempts=4, initial_backoff=backoff, max_backoff=backoff)
        async with rpcnet.connect_cluster([nodes[0].address], security=cluster.security, retry=retry) as client:
            async with meanwhile(scattered, client.stub(Reports).make, [100, 2, 2, 2, *[0] * 10]):
                await trio.sleep(4)
                assert reasons(client) == {"backoff": 10}
            assert reasons(client) == {}

    rpcnet.testing.run(scenario, limit=10_000, allow_errors=(OSError,))
    assert "and waits for its next attempt" in caplog.text


@pytest.mark.slow
async def test_a_slow_reader_holds_the_items_of_a_scatter(simulated_cluster, stalls):
    farm = await Farm.make(simulated_cluster, 2)
    job = farm.client.stub(Jobs).work
    async with meanwhile(partial(scattered, concurrency=10), lambda number: job(number, 0.01), range(46), 100):
        await trio.sleep(15)
        assert reasons(farm.client) == {"window": 35}
    await trio.sleep(1)
    assert reasons(farm.client) == {}
    assert [level for level, text in stalls() if text.startswith("35 jobs of Jobs.work wait in scatter")] == ["INFO"]


@pytest.mark.slow
async def test_results_behind_a_slow_item_use_up_the_memory_of_a_scatter(simulated_cluster, stalls, monkeypatch):
    monkeypatch.setattr(scatter_window, "MAX_AHEAD_BYTES", 10_000)
    farm = await Farm.make(simulated_cluster, 2)
    job = farm.client.stub(Jobs).work
    async with meanwhile(scattered, lambda number: job(number, 0.01 if number else 100), range(200)):
        await trio.sleep(15)
        assert list(reasons(farm.client)) == ["memory"]
    assert [level for level, text in stalls() if text.endswith("(memory)")] == ["WARNING"]


@pytest.mark.slow
async def test_large_items_that_wait_for_their_reader_cause_no_warning(simulated_cluster, stalls, monkeypatch):
    monkeypatch.setattr(scatter_window, "MAX_BYTES", 10_000)
    farm = await Farm.make(simulated_cluster, 2)
    job = farm.client.stub(Jobs).work
    async with meanwhile(scattered, lambda number: job(number, 0.01), range(200), 100):
        await trio.sleep(15)
        assert list(reasons(farm.client)) == ["window"]
    assert [level for level, _ in stalls()] == ["INFO"]


@pytest.mark.slow
async def test_a_stage_that_waits_for_a_busy_one_is_not_logged(simulated_cluster, stalls, monkeypatch):
    async def both(number):
        await stub.once(number, 0.01)
        await stub.work(number, 100)

    monkeypatch.setattr(scatter_window, "MAX_BYTES", 10_000)
    farm = await Farm.make(simulated_cluster, 2)
    stub = farm.client.stub(Jobs)
    async with meanwhile(scattered, both, range(200)):
        await trio.sleep(15)
        assert set(reasons(farm.client)) == {"busy", "memory"}
    assert stalls() == []


@pytest.mark.medium
async def test_a_timeout_keeps_items_in_their_scatter(simulated_cluster):
    farm = await Farm.make(simulated_cluster, 2)
    job = farm.client.stub(Jobs, timeout=15).work
    async with meanwhile(scattered, partial(job, seconds=10), range(20)):
        await trio.sleep(5)
        assert reasons(farm.client) == {"timeout": 18}


async def test_the_thread_of_a_scatter_may_go_on_while_its_reason_is_read(simulated_cluster, monkeypatch):
    farm = await Farm.make(simulated_cluster, 1)
    async with meanwhile(scattered, partial(farm.client.stub(Jobs).work, seconds=10), range(100)):
        await trio.sleep(1)
        with monkeypatch.context() as patch:
            values = iter([WaitReason.WINDOW])
            patch.setattr(scatter_farm.Farm, "held_by", property(lambda _: next(values, None)))
            assert reasons(farm.client) == {"busy": 63, "window": 36}


def test_the_manual_explains_every_reason():
    manual = (Path(__file__).parents[3] / "docs/troubleshooting.md").read_text()
    assert set(re.findall(r"^\| `(\w+)` \|", manual.partition("## A batch")[2].split("\n## ")[0], re.MULTILINE)) == {
        each.value for each in WaitReason
    }
