"""The example pool of devices, in virtual time and as real processes."""

from __future__ import annotations

import os
import signal
from collections.abc import Awaitable, Callable

import attrs
import pytest
import trio
from _launched import launched

import rpcnet
from _ports import free_address
from examples.gpu_pool.client import render
from examples.gpu_pool.fractal import Picture, render_row
from examples.gpu_pool.worker import Device, Row
from rpcnet.testing import SimulatedCluster, SimulatedNode, random_schedule, run

pytestmark = pytest.mark.medium

PICTURE = Picture(columns=20, rows=10, depth=50)
ROW_SECONDS = 1.0
TAGS = ({"gpu": "a100", "memory": "80"}, {"gpu": "a100", "memory": "40"}, {"gpu": "t4", "memory": "16"})


@attrs.define(eq=False)
class Pool:
    """Three workers and a client."""

    cluster: SimulatedCluster
    workers: list[SimulatedNode]
    client: rpcnet.ClusterClient
    nursery: trio.Nursery

    def order(self, where: str, picture: Picture = PICTURE) -> Job:
        job = Job()
        self.nursery.start_soon(job.run, self.client.stub(Device, where=where, wait_for_worker=60), picture)
        return job


@attrs.define(eq=False)
class Job:
    """A picture in progress."""

    rows: list[Row] = attrs.field(factory=list)
    times: list[float] = attrs.field(factory=list)
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    ended: trio.Event = attrs.field(factory=trio.Event)

    async def run(self, devices: Device, picture: Picture) -> None:
        with self.scope:
            await render(devices, picture, self.show)
        self.ended.set()

    def show(self, row: Row) -> None:
        self.rows.append(row)
        self.times.append(trio.current_time())

    @property
    def is_whole(self) -> bool:
        return [row.text for row in self.rows] == [render_row(PICTURE, number) for number in range(PICTURE.rows)]

    @property
    def workers(self) -> list[str]:
        return list(dict.fromkeys(row.worker for row in self.rows))


def simulate(scenario: Callable[[Pool], Awaitable[None]], *, seed: int = 1) -> None:
    async def whole(cluster: SimulatedCluster) -> None:
        cluster.set_thread_time(ROW_SECONDS)
        workers = await cluster.start(
            3,
            services=lambda _: [Device()],
            tags=lambda name: TAGS[int(name[1:])],
            config=rpcnet.NodeConfig.local(),
        )
        async with (
            rpcnet.connect_cluster([workers[0].address], security=cluster.security) as client,
            trio.open_nursery() as nursery,
        ):
            await client.registry.wait_for(3)
            await scenario(Pool(cluster, workers, client, nursery))
            nursery.cancel_scope.cancel()

    run(whole, seed=seed)


@pytest.mark.slow
def test_a_job_runs_on_a_suitable_device_and_streams_finished_rows() -> None:
    async def scenario(pool: Pool) -> None:
        begun = trio.current_time()
        jobs = {needs: pool.order(needs) for needs in ("gpu=t4", "memory=80", "gpu=a100,memory!=80")}
        for job in jobs.values():
            await job.ended.wait()
            assert job.is_whole
            assert [round(at - begun) for at in job.times] == list(range(1, PICTURE.rows + 1))
        assert [job.workers for job in jobs.values()] == [["n2"], ["n0"], ["n1"]]

    simulate(scenario)


@pytest.mark.slow
def test_a_device_runs_one_job_at_a_time_and_is_released_on_cancellation() -> None:
    async def scenario(pool: Pool) -> None:
        first, second = pool.order("gpu=t4"), pool.order("gpu=t4")
        await trio.sleep(4.5)
        assert (len(first.rows), len(second.rows)) in ((4, 0), (0, 4))
        running, waiting = (first, second) if first.rows else (second, first)
        running.scope.cancel()
        cancelled_at = trio.current_time()
        await waiting.ended.wait()
        assert waiting.is_whole
        assert waiting.times[0] - cancelled_at < 2 * ROW_SECONDS
        assert len(running.rows) == 4

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.rpcnet(seeds=2)
def test_another_worker_continues_the_job_of_a_lost_one(rpcnet_seed: int) -> None:
    async def scenario(pool: Pool) -> None:
        job = pool.order("gpu=a100")
        await trio.sleep(4.5)
        lost = pool.workers[int(job.rows[0].worker[1:])]
        await (pool.cluster.crash(lost) if rpcnet_seed % 2 else pool.cluster.kill(lost))
        await job.ended.wait()
        assert job.is_whole
        assert sorted(job.workers) == ["n0", "n1"]

    simulate(scenario, seed=rpcnet_seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_every_picture_is_whole_after_a_random_schedule(seed: int) -> None:
    async def scenario(pool: Pool) -> None:
        jobs = [pool.order(needs) for needs in ("gpu", "gpu=a100", "gpu=t4", "memory=80", "gpu")]
        await pool.cluster.play(random_schedule(seed, nodes=3, seconds=20))
        with trio.fail_after(60):
            for job in jobs:
                await job.ended.wait()
                assert job.is_whole

    simulate(scenario, seed=seed)


@pytest.mark.slow
def test_a_job_waits_until_a_suitable_device_joins() -> None:
    async def scenario(pool: Pool) -> None:
        job = pool.order("gpu=h100")
        await trio.sleep(10)
        assert not job.rows
        await pool.workers[2].node.update_tags({"gpu": "h100"})
        await job.ended.wait()
        assert job.is_whole

    simulate(scenario)


def test_an_excessively_large_picture_is_rejected() -> None:
    async def scenario(pool: Pool) -> None:
        with pytest.raises(ValueError, match="'depth' must be <= 100000"):
            Picture(depth=100_001)
        huge = attrs.evolve(PICTURE)
        object.__setattr__(huge, "depth", 10**9)  # as a caller in another language could send it
        with pytest.raises(rpcnet.InvalidArgument, match="depth"):
            async with pool.client.stub(Device).render(huge) as rows:
                await anext(rows)

    simulate(scenario)


@pytest.mark.release
async def test_real_processes_finish_their_pictures_although_one_is_killed() -> None:
    address = free_address()
    async with launched("examples.gpu_pool", "--bind", address, "--orders", "1") as example:
        await example.says("picture 4 for .* is cancelled: .*")
        rows: list[tuple[str, str]] = []

        def see(line: str) -> None:
            text, _, worker = line.rpartition(" ")
            rows.append((text, worker))
            if len(rows) == 10:  # most of the work remains to be done
                os.kill(example.pids[worker], signal.SIGKILL)

        picture = Picture(depth=3000)
        options = ("--seed", address, "--where", "gpu=a100", "--depth", "3000")
        await example.output_of("examples.gpu_pool.client", *options, on_line=see)
        await example.has_served(rows[9][1], 2)
    assert [text for text, _ in rows] == [render_row(picture, row) for row in range(picture.rows)]
    assert {worker for _, worker in rows} <= {"big", "middle"}
