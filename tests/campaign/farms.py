"""Random job farms with broken machines and corrupt inputs, each of which may only cost itself.

Up to half of the nodes raise or hang, from the start or later, and some are repaired. In every farm:

* the batch ends, each result is right, and no job succeeds twice;
* no job runs more often than ``max_attempts``, or twice if it is not idempotent;
* callers, nodes and handlers agree on the number of running jobs;
* nodes that raise cost at most 1 % of the good idempotent jobs;
* a node that hangs gets only single trial jobs from a caller whose jobs have timed out there.

Of the farms with idempotent jobs in which no node hangs, 95 % lose no good job, and 95 % end in time.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from random import Random
from typing import Any

import trio

import rpcnet
from campaign import job_counts
from campaign.seeds import chosen_seeds
from rpcnet.testing import SimulatedCluster, run

JOBS, CORRUPT = 200, 20
SELDOM_PROBES = rpcnet.NodeConfig(detector=rpcnet.DetectorConfig(probe_interval=10, pause_tolerance=10))
"""No node dies, and probes would take a third of the time."""


class Farm:
    """One farm and its outcome. Of eight seeds, one has nodes that hang, and one jobs that run only once."""

    def __init__(self, seed: int) -> None:
        rng = Random(seed)
        self.hangs, self.is_idempotent = seed % 8 == 6, seed % 8 != 7
        self.slots = {f"n{number}": rng.choice([1, 2, 4]) for number in range(rng.randint(2, 8))}
        self.callers = rng.choices(["stub", "method", "function"], k=rng.choice([1, 1, 2, 3]))
        self.work, self.to_fail = rng.choice([0.3, 2, 5]), rng.choice([0.002, 0.05, 0.2])
        self.seconds = [self.work * rng.uniform(0.5, 1.5) for _ in range(JOBS)]
        self.broken = {
            name: (rng.choice([0, 0, 3 * self.work]), rng.choice([math.inf, math.inf, 8 * self.work]))
            for name in rng.sample(list(self.slots), rng.randint(1, len(self.slots) // 2))
        }
        """From when until when."""
        mixed = [[], range(CORRUPT), range(60, 60 + CORRUPT), rng.sample(range(JOBS), CORRUPT)]
        self.corrupt = set(rng.choice([*mixed, *mixed, range(JOBS)]))
        self.runs, self.successes = Counter[int](), Counter[int]()
        self.hanging, self.timed_out = Counter[tuple[str, int]](), Counter[tuple[str, int]]()
        self.running = Counter[str]()
        self.outcomes: dict[int, object] = {}
        self.violations: list[str] = []
        self.rng, self.began, self.took = rng, 0.0, 0.0

    def __str__(self) -> str:
        """Return the plan."""
        return (
            f"slots {list(self.slots.values())}, {'hung' if self.hangs else 'broken'} {self.broken}, {self.callers}, "
            f"jobs of {self.work} s, failures of {self.to_fail} s, {len(self.corrupt)} corrupt"
        )

    @property
    def lost(self) -> int:
        """The number of good jobs that have failed."""
        return sum(isinstance(each, Exception) for job, each in self.outcomes.items() if job not in self.corrupt)

    @property
    def allowed_seconds(self) -> float:
        """1.3 times the ideal of the machines that never break, plus ten seconds."""
        work = sum(3 * self.to_fail if job in self.corrupt else seconds for job, seconds in enumerate(self.seconds))
        return 1.3 * work / sum(slots for name, slots in self.slots.items() if name not in self.broken) + 10

    def worker(self, name: str) -> Any:
        farm = self

        @rpcnet.service
        class Worker:
            @rpcnet.rpc(idempotent=farm.is_idempotent, concurrency=farm.slots[name], timeout=2 * farm.work)
            async def square(self, job: int) -> int:
                farm.running[name] += 1
                try:
                    return await farm.run_job(name, job)
                finally:
                    farm.running[name] -= 1

        return Worker()

    async def run_job(self, node: str, job: int) -> int:
        self.runs[job] += 1
        since, until = self.broken.get(node, (0, 0))
        is_broken = since <= trio.current_time() - self.began < until
        if is_broken and self.hangs:
            await self.hang((node, job % len(self.callers)))
        if is_broken or job in self.corrupt:
            await trio.sleep(self.to_fail * self.rng.uniform(0.8, 1.2))
            raise OSError("a package is missing" if is_broken else "a corrupt input")
        await trio.sleep(self.seconds[job])
        self.successes[job] += 1
        job_counts.current[-1].check("Worker", self.running[node], all_are_awaited=not self.hangs)
        return job * job

    async def hang(self, pair: tuple[str, int]) -> None:
        if self.hanging[pair] and self.timed_out[pair] >= max(self.slots[pair[0]], 2):
            self.violations.append(f"{pair[0]} hangs, and gets several trial jobs at a time")
        self.hanging[pair] += 1
        try:
            await trio.sleep_forever()
        finally:
            self.hanging[pair] -= 1
            self.timed_out[pair] += 1

    async def submit(self, square: Any, way: str, jobs: range) -> None:
        async def call(job: int) -> object:
            try:
                self.outcomes[job] = await square(job)
            except rpcnet.StatusError as error:
                self.outcomes[job] = error
            return self.outcomes[job]

        if way == "stub":
            async with trio.open_nursery() as nursery:
                for job in jobs:
                    nursery.start_soon(call, job)
                    await trio.lowlevel.checkpoint()  # so that they keep their order
        else:
            async with rpcnet.scatter(square if way == "method" else call, jobs, return_errors=True) as results:
                self.outcomes.update(zip(jobs, [each async for each in results], strict=True))

    async def scenario(self, cluster: SimulatedCluster) -> None:
        async def caller(number: int, way: str) -> None:
            async with rpcnet.connect_cluster([nodes[0].address], security=cluster.security) as client:
                square = client.stub(type(self.worker("n0"))).square
                await self.submit(square, way, range(number, JOBS, len(self.callers)))
                self.took = trio.current_time() - self.began
            ended.release()

        ended = trio.Semaphore(0)
        nodes = await cluster.start(len(self.slots), services=lambda name: [self.worker(name)], config=SELDOM_PROBES)
        await cluster.converged()
        self.began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.shield = True  # or the limit of the simulation would be the deadline of all jobs
            for number, way in enumerate(self.callers):
                nursery.start_soon(caller, number, way)
            with trio.fail_after(20 * self.allowed_seconds):
                for _ in self.callers:
                    await ended.acquire()


def play(seed: int) -> Farm:
    """Run the farm of a seed, and return it with its violations. A batch that hangs fails the simulation."""
    farm = Farm(seed)
    with job_counts.counted_jobs():
        run(farm.scenario, seed=seed, limit=10_000, max_trace_entries=100, allow_errors=(OSError,))
    attempts = rpcnet.RetryPolicy().max_attempts if farm.is_idempotent else 1
    for job in range(JOBS):
        if farm.successes[job] != (farm.outcomes[job] == job * job) or not 1 <= farm.runs[job] <= attempts:
            outcome = f"{farm.runs[job]} runs, {farm.successes[job]} successes and the outcome {farm.outcomes[job]!r}"
            farm.violations.append(f"job {job} has {outcome}")
    if farm.is_idempotent and not farm.hangs and farm.lost > (JOBS - len(farm.corrupt)) / 100:
        farm.violations.append("more than 1 % of the good jobs are lost")
    return farm


def main() -> int:
    counts = Counter[str]()
    for seed in chosen_seeds(__doc__, 400):
        farm = play(seed)
        is_late, is_judged = farm.took > farm.allowed_seconds, farm.is_idempotent and not farm.hangs
        counts["violations"] += bool(farm.violations)
        if is_judged:
            counts.update({"farms": 1, "lose none": int(not farm.lost), "in time": int(not is_late)})
        if farm.violations or (is_judged and (farm.lost or is_late)):
            figures = f"{farm.lost} lost, {farm.took:.0f} s of {farm.allowed_seconds:.0f}"
            print(
                f"seed {seed}: {figures}; {farm}",
                *farm.violations[:1],
                flush=True,
            )
        if seed % 50 == 49:
            print(f"up to seed {seed}: {dict(counts)}", flush=True)
    print(dict(counts))
    return int(bool(counts["violations"]) or min(counts["lose none"], counts["in time"]) < 0.95 * counts["farms"])


if __name__ == "__main__":
    sys.exit(main())
