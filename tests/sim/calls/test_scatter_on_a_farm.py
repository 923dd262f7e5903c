"""The default window of ``scatter`` follows the slots of the workers, and runs ahead of a slow item."""

import time
from types import SimpleNamespace

import numpy as np
import pytest
import trio

import rpcnet
from rpcnet._clients.scatter import window as scatter_window
from rpcnet._clients.scatter.farm import Supply
from rpcnet._util.sizes import estimated_bytes
from rpcnet.ext import sync


@rpcnet.service
class Field:
    def __init__(self):
        self.begun = self.running = 0

    @rpcnet.rpc(idempotent=True, concurrency=70)
    async def plough(self, job: tuple[float, int]) -> bytes:
        """Work for some seconds, and return some bytes."""
        self.begun += 1
        self.running += 1
        try:
            await trio.sleep(job[0])
        finally:
            self.running -= 1
        return bytes(job[1])


class Batch:
    """A program that scatters jobs on one worker, and pauses after the first result."""

    def __init__(self, form):
        self.form, self.field, self.sizes = form, Field(), []

    async def add_workers(self, count):
        await self.cluster.start(count, services=lambda _: [self.field])

    @property
    def backlog(self):
        workers = [host.node for host in self.cluster.running if host.name != "batch"]
        return sum(node.statistics().waiting_calls.get("Field", 0) for node in workers)

    async def start(self, cluster, jobs, pause=0, **options):
        def job_of(client):
            method = client.stub(Field).plough
            return (lambda job: method(job)) if "function" in self.form else method  # noqa: PLW0108

        def blocking():
            with sync.connect_cluster(seeds) as client, sync.scatter(job_of(client), jobs, **options) as results:
                for result in results:
                    self.sizes.append(len(result))
                    time.sleep(pause if len(self.sizes) == 1 else 0)

        async def program():
            if "blocking" in self.form:
                await trio.to_thread.run_sync(blocking)
                return
            async with (
                rpcnet.connect_cluster(seeds) as client,
                rpcnet.scatter(job_of(client), jobs, **options) as results,
            ):
                async for result in results:
                    self.sizes.append(len(result))
                    await trio.sleep(pause if len(self.sizes) == 1 else 0)

        self.cluster = cluster
        await self.add_workers(1)
        seeds = [self.cluster.nodes[0].node.address]
        await self.cluster.spawn(program, name="batch")
        await trio.sleep(5)


@pytest.fixture(
    params=[
        "method",
        *(pytest.param(form, marks=pytest.mark.slow) for form in ("function", "blocking", "blocking function")),
    ]
)
def batch(request):
    return Batch(request.param)


@pytest.mark.medium
async def test_workers_that_join_are_filled_and_the_rest_counts_once(simulated_cluster, batch):
    await batch.start(simulated_cluster, [(600, 0)] * 1000)
    assert (batch.field.running, batch.backlog) == (70, 930)
    await batch.add_workers(2)
    await trio.sleep(5)
    assert (batch.field.running, batch.backlog) == (210, 790)


@pytest.mark.medium
async def test_a_slow_item_does_not_stop_the_others(simulated_cluster, batch):
    await batch.start(simulated_cluster, [(0.5 if n else 6, n) for n in range(200)])
    assert (batch.field.begun, batch.sizes) == (200, [])
    await trio.sleep(5)
    assert (batch.sizes, batch.backlog) == (list(range(200)), 0)


@pytest.mark.slow
@pytest.mark.parametrize("batch", ["function", "blocking"], indirect=True)
async def test_results_behind_a_slow_item_are_limited_in_bytes(simulated_cluster, batch, monkeypatch):
    monkeypatch.setattr(scatter_window, "MAX_AHEAD_BYTES", 60_000)
    await batch.start(simulated_cluster, ((0.5 if n else 6, 2000) for n in range(170)))
    assert 140 <= batch.field.begun <= 160
    await trio.sleep(5)
    assert len(batch.sizes) == 170


@pytest.mark.slow
@pytest.mark.parametrize("batch", ["function", "blocking"], indirect=True)
async def test_a_slow_reader_stops_new_calls(simulated_cluster, batch):
    await batch.start(simulated_cluster, [(0.5, 0)] + [(1, 0)] * 1000, pause=6)
    assert 140 <= batch.field.begun <= 280


async def test_an_explicit_concurrency_is_exact(simulated_cluster, batch):
    await batch.start(simulated_cluster, [(60, 0)] + [(0, 0)] * 100, concurrency=5)
    assert batch.field.begun == 5


@pytest.mark.parametrize(("source", "has_room"), [(list, True), (iter, False)])
def test_a_finished_item_counts_unless_a_list_keeps_it_anyway(source, has_room):
    items = [bytes(scatter_window.MAX_BYTES)] * 3
    window = scatter_window.ScatterWindow(source(items), None, ordered=True, return_errors=False)
    window.farm.supply = Supply(slots=1, room=1)
    records = [scatter_window.ItemRecord(item, b"request") for item in items]
    for record in records:
        window.add(record)
    for record in records:
        window.finish(record, None)
    assert (window.room > 0) == has_room


class Box:
    __slots__ = ("content", "itself")

    def __init__(self, content):
        self.content, self.itself = content, self


@pytest.mark.parametrize(
    "make",
    [
        lambda: Box(SimpleNamespace(a=[bytes(10**7)])),
        lambda: [(n, bytes(10**4)) for n in range(1000)],
        lambda: Box(np.frombuffer(bytes(10**7))),
    ],
)
def test_the_size_of_a_decoded_result_is_estimated(make):
    assert estimated_bytes(make()) == pytest.approx(10**7, rel=0.2)
