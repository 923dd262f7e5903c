"""The callers of ``worker_processes.py``: ``rpc|http|scatter ADDRESS PROCESSES``.

Each line of input has a method, the calls in flight and the seconds of a load. The output is its number of calls.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import re
import sys
import time
from collections.abc import Awaitable, Callable, Iterator

import uvloop

import rpcnet.ext.asyncio
import rpcnet.ext.sync
from peers.worker_processes_app import Calls, Jobs

TIMEOUT = 60.0
_CONTENT_LENGTH = re.compile(rb"content-length: (\d+)", re.IGNORECASE)


def numbers_until(end: float) -> Iterator[int]:
    """Yield 0, and further numbers until the monotonic clock reaches the end."""
    for number in itertools.count():
        yield number
        if time.monotonic() >= end:
            return


def verify(response: object, expected: object) -> None:
    if response != expected:
        raise AssertionError(f"the response is {response}, not {expected}")


async def run_loads(call: Callable[[str, int, int], Awaitable[int]]) -> None:
    """Keep calls in flight. ``call`` takes a method, the index of its task, and the argument."""

    async def repeat(method: str, task: int, end: float) -> int:
        for number in numbers_until(end):
            verify(await call(method, task, number + task), number + task)
        return number + 1

    while line := await asyncio.to_thread(sys.stdin.readline):
        method, in_flight, seconds = json.loads(line)
        end = time.monotonic() + seconds
        counts = await asyncio.gather(*(repeat(method, task, end) for task in range(in_flight)))
        print(sum(counts), flush=True)


async def call_cluster(address: str) -> None:
    async with rpcnet.ext.asyncio.connect_cluster([address]) as cluster:
        stub = cluster.stub(Calls, timeout=TIMEOUT)
        await run_loads(lambda method, _task, number: getattr(stub, method)(number))


async def call_gateway(address: str) -> None:
    """Write HTTP by hand, because a library would need more CPU time than the gateway that it should keep busy."""
    host, port = address.split(":")
    connections: dict[int, tuple[asyncio.StreamReader, asyncio.StreamWriter]] = {}

    async def call(method: str, task: int, number: int) -> int:
        if task not in connections or connections[task][0].at_eof():  # the gateway closes idle connections
            connections[task] = await asyncio.open_connection(host, int(port))
        reader, writer = connections[task]
        body = f'{{"number":{number}}}'
        headers = f"Host: {address}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        writer.write(f"POST /Calls/{method} HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        verify(head.split(maxsplit=2)[1], b"200")
        return int(await reader.readexactly(int(_CONTENT_LENGTH.search(head)[1])))

    await run_loads(call)


def scatter_jobs(address: str, processes: int) -> None:
    """Wait until all processes serve, and print their ids. Then run the loads, with the concurrency of ``scatter``."""
    with rpcnet.ext.sync.connect_cluster([address]) as cluster:
        jobs = cluster.stub(Jobs)
        pids = set[int]()
        while len(pids) < processes:
            with rpcnet.ext.sync.scatter(jobs.pid, [0.1] * processes) as results:
                pids.update(results)
        print(json.dumps(sorted(pids)), flush=True)
        for line in sys.stdin:
            method, _, seconds = json.loads(line)
            with rpcnet.ext.sync.scatter(getattr(jobs, method), numbers_until(time.monotonic() + seconds)) as results:
                numbers = list(results)
            verify(numbers, list(range(len(numbers))))
            print(len(numbers), flush=True)


if __name__ == "__main__":
    match sys.argv[1]:
        case "rpc":
            uvloop.run(call_cluster(sys.argv[2]))
        case "http":
            uvloop.run(call_gateway(sys.argv[2]))
        case "scatter":
            scatter_jobs(sys.argv[2], int(sys.argv[3]))
