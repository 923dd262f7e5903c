"""rpcnet's processes in ``farm.py``. The method declares its ``concurrency``, and the callers set nothing."""

from __future__ import annotations

import json
import time
from contextlib import AsyncExitStack
from typing import Any

import trio
from harness.farm_scenarios import Job, Machine, run_job, seconds_until, tell, wait_for_start

import rpcnet


def service(index: int, machine: Machine) -> type:
    """Return the service of a machine."""

    @rpcnet.service
    class Farm:
        @rpcnet.rpc(idempotent=True, concurrency=machine.slots)
        def work(self, job: Job) -> tuple[int, int, float, float]:
            return run_job(job, index, machine.slowness)

    return Farm


async def head() -> None:
    """Run the seed, which takes no part in scheduling."""
    async with rpcnet.Node("seed", bind="127.0.0.1:0") as node:
        tell(node.address)
        await trio.sleep_forever()


async def worker(address: str, index: int, fields: list[Any]) -> None:
    """Run a machine."""
    machine = Machine(*fields)
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=max(machine.slots, rpcnet.RpcConfig().max_threads)))
    services = [service(index, machine)()]
    node = rpcnet.Node(f"m{index}", bind="127.0.0.1:0", seeds=[address], services=services, config=config)
    if machine.joins_at:
        wait_for_start(machine.joins_at)
    async with node:
        tell("ready")
        await trio.sleep_forever()


async def callers(address: str, workers: int, shares: list[list[Any]]) -> None:
    """Run each share of the jobs from a client of its own."""
    runs = []

    async def call(work: Any, job: Job) -> None:
        await trio.sleep(seconds_until(start + job.arrives_at))
        runs.append((*await work(job), time.monotonic()))

    async def batch(work: Any, jobs: list[Job]) -> None:
        async with rpcnet.scatter(work, jobs) as results:
            runs.extend([(*result, time.monotonic()) async for result in results])

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(rpcnet.connect_cluster([address])) for _ in shares]
        for client in clients:
            await client.registry.wait_for(workers + 1)
        methods = [client.stub(service(0, Machine(1))).work for client in clients]
        start = await trio.to_thread.run_sync(wait_for_start)
        async with trio.open_nursery() as nursery:
            for work, share in zip(methods, shares, strict=True):
                jobs = [Job(*fields) for fields in share]
                if jobs[-1].arrives_at:
                    for job in jobs:
                        nursery.start_soon(call, work, job)
                else:
                    nursery.start_soon(batch, work, jobs)
        tell(runs)


if __name__ == "__main__":
    role, *arguments = json.loads(input())
    trio.run({"head": head, "worker": worker, "callers": callers}[role], *arguments)
