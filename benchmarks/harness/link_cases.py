"""The cases of ``links.py``: batches whose data crosses one thin link, and their ideal times."""

from __future__ import annotations

import zlib
from collections.abc import AsyncIterator
from random import Random
from typing import Any, NamedTuple

import trio

import rpcnet
import rpcnet.testing

BITS_PER_SECOND, ROUND_TRIP, QUEUE = 10e6, 0.03, 0.1
_PAYLOAD_RATE = 0.95 * BITS_PER_SECOND / 8
"""Bytes per second, without the headers of IP, UDP and QUIC."""


class Case(NamedTuple):
    """A batch, and the slots of the nodes behind the link and beside the caller."""

    title: str
    far: tuple[int, ...]
    near: tuple[int, ...]
    jobs: int
    seconds: float
    argument_bytes: int = 0
    result_bytes: int = 0
    idempotent: bool = False

    def lengths(self, seed: int) -> list[float]:
        """Return the seconds of each job, which vary by 30 %."""
        rng = Random(seed)
        return [self.seconds * rng.uniform(0.7, 1.3) for _ in range(self.jobs)]


CASES = {
    "one": Case("one slot, and an upload as long as its job", (1,), (), 24, 0.42, 500_000),
    "four": Case("four nodes whose uploads just fill the link", (1,) * 4, (), 48, 1.68, 500_000),
    "arguments": Case("a distant worker beside a local one, large arguments", (8,), (4,), 48, 1.0, 1_000_000),
    "results": Case("the same with large results", (8,), (4,), 48, 1.0, 0, 1_000_000),
    "laptop": Case("a laptop feeds 8 nodes of 4 slots", (4,) * 8, (), 40, 2.0, 2_000_000),
}


def ideal_seconds(case: Case, seed: int) -> float:
    """Return the time if the link carries one message after another, and each job goes where its result comes first."""
    near, far = [0.0] * sum(case.near), [0.0] * sum(case.far)
    uplink = downlink = end = 0.0
    for seconds in case.lengths(seed):
        sent = uplink + case.argument_bytes / _PAYLOAD_RATE
        done = max(sent, min(far)) + seconds
        returned = max(done, downlink) + case.result_bytes / _PAYLOAD_RATE
        if near and min(near) + seconds <= returned + ROUND_TRIP:
            near[near.index(min(near))] += seconds
        else:
            far[far.index(min(far))], uplink, downlink, end = done, sent, returned, returned + ROUND_TRIP
    return max([end, *near])


def service(slots: int, *, idempotent: bool) -> Any:
    """Return the service of a node."""

    @rpcnet.service
    class Farm:
        @rpcnet.rpc(concurrency=slots, idempotent=idempotent)
        async def work(self, job: tuple[float, bytes, int]) -> tuple[int, bytes]:
            await trio.sleep(job[0])
            return zlib.crc32(job[1]), bytes(job[2])

    return Farm


async def run_batch(client: Any, case: Case, seed: int) -> tuple[float, int]:
    """Return the time as a multiple of the ideal, and the number of jobs without the right result."""

    async def jobs() -> AsyncIterator[tuple[float, bytes, int]]:
        for seconds in case.lengths(seed):
            yield seconds, rng.randbytes(case.argument_bytes), case.result_bytes

    rng, begun, failed = Random(seed), trio.current_time(), 0
    work = client.stub(service(1, idempotent=case.idempotent)).work
    async with rpcnet.scatter(work, jobs(), return_errors=True) as results:
        async for result in results:
            failed += result != (zlib.crc32(results.item[1]), bytes(case.result_bytes))
    return (trio.current_time() - begun) / ideal_seconds(case, seed), failed


def simulate(case: Case, seed: int) -> tuple[float, int]:
    """Run a batch in virtual time; see :func:`run_batch`."""
    outcomes = []

    async def scenario(cluster: rpcnet.testing.SimulatedCluster) -> None:
        sizes = iter(case.near + case.far)
        near = [*await cluster.start(1)]
        workers = await cluster.start(
            len(case.near + case.far), services=lambda _: [service(next(sizes), idempotent=case.idempotent)()]
        )
        near, far = [*near, *workers[: len(case.near)]], workers[len(case.near) :]
        cluster.set_latency(near, far, ROUND_TRIP / 2, both_ways=True)
        cluster.set_bandwidth(near, far, BITS_PER_SECOND, queue=QUEUE, both_ways=True)
        await cluster.converged()
        outcomes.append(await run_batch(near[0].node, case, seed))

    rpcnet.testing.run(scenario, seed=seed)
    return outcomes[0]
