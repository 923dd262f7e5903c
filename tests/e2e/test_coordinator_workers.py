"""The coordinator example, in virtual time and as real processes: no job fails, whichever process ends."""

from __future__ import annotations

import random
import re
from collections.abc import Awaitable, Callable
from signal import SIGKILL, SIGTERM

import attrs
import pytest
import trio
from _launched import launched

import rpcnet
from _ports import free_address
from examples.coordinator_workers.director import Director, Job, Outcome
from examples.coordinator_workers.load import PATIENCE, Load
from examples.coordinator_workers.worker import Primes
from rpcnet.testing import Latency, SimulatedCluster, SimulatedNode, random_schedule, run

DIRECTORS = ("10.0.0.1:7946", "10.0.0.2:7946")
LOCAL = attrs.evolve(rpcnet.NodeConfig.local(), join="background")


@attrs.define(eq=False)
class Pool:
    """Two directors, workers, and clients that submit jobs continuously."""

    cluster: SimulatedCluster
    load: Load
    rng: random.Random
    directors: list[SimulatedNode]
    workers: list[SimulatedNode]

    async def goes_on(self, jobs: int = 2) -> None:
        """Wait until this many more jobs are done."""
        end = self.load.done + jobs
        with trio.fail_after(2 * PATIENCE):
            while self.load.done < end:  # noqa: ASYNC110 - the load has no event for it, and this time is virtual
                await trio.sleep(1)

    async def restart(self, node: SimulatedNode) -> None:
        await self.cluster.stop(node)
        await self.cluster.bounce(node, seeds=DIRECTORS)

    async def crash(self, node: SimulatedNode) -> None:
        await self.cluster.crash(node)
        await trio.sleep(self.rng.uniform(0, 10))
        await self.cluster.bounce(node, seeds=DIRECTORS)

    async def grow(self) -> None:
        self.workers += await start(self.cluster, 1, Primes)

    async def shrink(self) -> None:
        await self.cluster.stop(self.workers.pop())


async def start(cluster: SimulatedCluster, count: int, service: type[object]) -> list[SimulatedNode]:
    """Start nodes as the programs of the example do."""
    tags = {"role": "worker"} if service is Primes else {}
    return await cluster.start(
        count, services=lambda _: [service()], tags=lambda _: tags, seeds=DIRECTORS, config=LOCAL
    )


def simulate(scenario: Callable[[Pool], Awaitable[None]], *, seed: int, workers: int = 3) -> None:
    """Run a scenario under load, in which no job may fail and every result must be correct."""

    async def whole(cluster: SimulatedCluster) -> None:
        cluster.set_thread_time(Latency.between(0.02, 0.4))
        directors = await start(cluster, 2, Director)
        pool = await start(cluster, workers, Primes)
        retry = rpcnet.RetryPolicy(max_attempts=100)
        async with (
            rpcnet.connect_cluster(DIRECTORS, security=cluster.security, retry=retry) as client,
            trio.open_nursery() as nursery,
        ):
            rng = random.Random(seed)
            load = Load(client.stub(Director, wait_for_worker=PATIENCE), rng, largest=300, pause=0.5)
            for _ in range(2):
                nursery.start_soon(load.ask)
            await scenario(Pool(cluster, load, rng, directors, pool))
            nursery.cancel_scope.cancel()
        assert load.failed == 0

    run(whole, seed=seed)


@pytest.mark.slow
def test_no_job_fails_during_a_rolling_restart_of_all_nodes() -> None:
    async def scenario(pool: Pool) -> None:
        for node in (*pool.directors, *pool.workers):
            await pool.restart(node)
            await pool.goes_on()

    simulate(scenario, seed=1)


@pytest.mark.slow
def test_no_job_fails_while_nodes_crash_leave_and_join(rpcnet_seed: int) -> None:
    async def scenario(pool: Pool) -> None:
        first, second = pool.rng.sample(pool.directors, 2)
        steps: list[Callable[[], Awaitable[None]]] = [
            lambda: pool.crash(first),
            lambda: pool.restart(second),
            lambda: pool.crash(pool.workers[0]),
            lambda: pool.restart(pool.workers[1]),
            pool.grow,
            pool.shrink,
        ]
        pool.rng.shuffle(steps)
        async with trio.open_nursery() as nursery:
            for step in steps:
                nursery.start_soon(step)
                await trio.sleep(pool.rng.uniform(0, 5))
        await pool.goes_on()

    simulate(scenario, seed=rpcnet_seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_no_job_fails_under_a_random_schedule(seed: int) -> None:
    async def scenario(pool: Pool) -> None:
        await pool.cluster.play(random_schedule(seed, nodes=4, seconds=20))
        await pool.goes_on(jobs=3)

    simulate(scenario, seed=seed, workers=2)


@pytest.mark.slow
def test_jobs_wait_for_a_worker_and_a_director() -> None:
    async def scenario(pool: Pool) -> None:
        for nodes in (pool.workers, pool.directors):
            for node in nodes:
                await pool.cluster.crash(node)
            await trio.sleep(15)
            await pool.cluster.bounce(nodes[0], seeds=DIRECTORS)
            await pool.goes_on()

    simulate(scenario, seed=1, workers=1)


@pytest.mark.slow
def test_a_new_worker_takes_part_in_the_running_job() -> None:
    async def scenario(pool: Pool) -> None:
        outcomes: list[Outcome] = []

        async def ask() -> None:
            outcomes.append(await director.submit(Job(300, pieces=60)))

        director = pool.directors[0].node.stub(Director)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.sleep(5)
            await pool.grow()
        assert outcomes[0].primes == 62
        assert outcomes[0].workers.keys() == {"n2", "n3"}

    simulate(scenario, seed=1, workers=1)


async def test_an_invalid_job_is_rejected() -> None:
    for job in (Job(-1), Job(10, pieces=0), Job(10, pieces=1001)):
        with pytest.raises(rpcnet.InvalidArgument, match="below must be 0 or more, pieces 1 to 1000"):
            await Director().submit(job)


@pytest.mark.release
async def test_no_job_fails_while_real_processes_are_killed_and_restarted() -> None:
    directors = [free_address(), free_address()]
    options = ("--workers", "2", "--clients", "1", "--directors", *directors)
    async with launched("examples.coordinator_workers", *options) as example:
        for name, number in (("w1", SIGKILL), ("d1", SIGKILL), ("d2", SIGTERM), ("w2", SIGTERM)):
            await example.says(r"[1-9]\d* jobs done, 0 failed; lately by .*[dw]\d.*", after=len(example.lines))
            await example.is_back(name, number)
        answer = await example.output_of("examples.coordinator_workers.client", "20000", "--directors", *directors)
    assert answer.startswith("2262 primes below 20000, says d")
    assert any(re.fullmatch(r"[1-9]\d* jobs done, 0 failed", line) for line in example.lines)
