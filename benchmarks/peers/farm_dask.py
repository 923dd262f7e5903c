"""Dask's processes in ``farm.py``, with its default scheduling. A slot is a thread."""

from __future__ import annotations

import asyncio
import json
import time
from typing import Any

from distributed import Client, Scheduler, Worker, get_worker
from harness.farm_scenarios import Job, Machine, run_job, seconds_until, tell, wait_for_start

LOCAL = {"host": "127.0.0.1", "dashboard": False, "dashboard_address": "127.0.0.1:0"}


def work(job: list[Any]) -> tuple[int, int, float, float]:
    """Run a job on the current worker."""
    return run_job(job, *get_worker().machine)


async def head() -> None:
    """Run the scheduler."""
    async with Scheduler(port=0, **LOCAL) as scheduler:
        tell(scheduler.address)
        await scheduler.finished()


async def worker(address: str, index: int, fields: list[Any]) -> None:
    """Run a machine."""
    machine = Machine(*fields)
    server = Worker(address, nthreads=machine.slots, **LOCAL)
    server.machine = index, machine.slowness
    if machine.joins_at:
        wait_for_start(machine.joins_at)
    async with server:
        tell("ready")
        await server.finished()


async def callers(address: str, workers: int, shares: list[list[Any]]) -> None:
    """Run each share of the jobs from a client of its own."""
    runs = []

    async def call(client: Client, job: list[Any]) -> None:
        await asyncio.sleep(seconds_until(start + Job(*job).arrives_at))
        runs.append((*await client.submit(work, job, pure=False), time.monotonic()))

    async def batch(client: Client, jobs: list[Any]) -> None:
        results = await client.gather(client.map(work, jobs, pure=False))
        runs.extend((*result, time.monotonic()) for result in results)

    clients = [await Client(address, asynchronous=True) for _ in shares]
    await clients[0].wait_for_workers(workers)
    for name in await clients[0].nthreads():  # the first task imports modules in every process
        await clients[0].submit(int, workers=name, pure=False)
    start = await asyncio.to_thread(wait_for_start)
    async with asyncio.TaskGroup() as tasks:
        for client, jobs in zip(clients, shares, strict=True):
            if Job(*jobs[-1]).arrives_at:
                for job in jobs:
                    tasks.create_task(call(client, job))
            else:
                tasks.create_task(batch(client, jobs))
    tell(runs)


if __name__ == "__main__":
    from peers import farm_dask  # noqa: PLW0406 - Dask would serialize a function of __main__ by value, for each task

    role, *arguments = json.loads(input())
    asyncio.run(getattr(farm_dask, role)(*arguments))
