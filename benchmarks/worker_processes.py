"""What worker processes gain for a handler that computes for 10 ms, and what they add to a call that does nothing.

Run it with ``python benchmarks/worker_processes.py``. One node serves in its own process, and another one with two
worker processes. The two take turns, and every result is checked. The table has medians.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import trio

import rpcnet

COST = 0.01
CALLERS = 8
ROUNDS, SECONDS = 5, 2.0
WORKERS = 2


@rpcnet.service
class Cruncher:
    """Handlers in pure Python."""

    @rpcnet.rpc
    def compute(self, number: int) -> int:
        """Use 10 ms of processor time, and return the number."""
        end = time.thread_time() + COST
        while time.thread_time() < end:
            sum(range(1000))
        return number

    @rpcnet.rpc
    async def echo(self, number: int) -> int:
        """Return the number."""
        return number


async def measure(method: Callable[[int], Awaitable[int]], callers: int) -> tuple[float, float]:
    """Return the calls per second, and the median milliseconds of a call."""
    begun, durations = time.perf_counter(), list[float]()

    async def call_repeatedly(number: int) -> None:
        while (start := time.perf_counter()) < begun + SECONDS:
            with trio.fail_after(30):
                assert await method(number) == number
            durations.append(time.perf_counter() - start)

    async with trio.open_nursery() as nursery:
        for number in range(callers):
            nursery.start_soon(call_repeatedly, number)
    return len(durations) / (time.perf_counter() - begun), 1000 * statistics.median(durations)


async def compare(alone: str, with_pool: str) -> None:
    """Measure both nodes, and print the table."""
    async with rpcnet.connect(alone) as first, rpcnet.connect(with_pool) as second:
        stubs = (first.stub(Cruncher), second.stub(Cruncher))
        await measure(stubs[1].compute, CALLERS)  # until all processes have started
        rates = [[(await measure(stub.compute, CALLERS))[0] for stub in stubs] for _ in range(ROUNDS)]
        times = [[(await measure(stub.echo, 1))[1] for stub in stubs] for _ in range(ROUNDS)]
    rate, latency = ([statistics.median(column) for column in zip(*rounds, strict=True)] for rounds in (rates, times))
    print(f"{platform.platform()}, {os.cpu_count()} processors, Python {platform.python_version()}")
    print(f"| | one process | {WORKERS} worker processes | difference |\n| --- | --- | --- | --- |")
    print(f"| calls per second of 10 ms each | {rate[0]:.0f} | {rate[1]:.0f} | {rate[1] / rate[0]:.2f} times |")
    print(f"| an empty call | {latency[0]:.2f} ms | {latency[1]:.2f} ms | {latency[1] - latency[0]:.2f} ms more |")


@contextlib.contextmanager
def serving(*options: str) -> Iterator[str]:
    """Run a node, and yield its address."""
    command = [sys.executable, "-m", "rpcnet", "run", "worker_processes:Cruncher", "--bind", "127.0.0.1:0", "--json"]
    with subprocess.Popen([*command, *options], cwd=Path(__file__).parent, stdout=subprocess.PIPE) as server:
        try:
            yield next(line["address"] for line in map(json.loads, server.stdout or ()) if line["event"] == "ready")
        finally:
            server.terminate()
            server.communicate()


def main() -> None:
    """Start both nodes, measure and print."""
    os.environ["RPCNET_SECRET"] = secrets.token_urlsafe(32)
    with serving() as alone, serving("--workers", str(WORKERS)) as with_pool:
        trio.run(compare, alone, with_pool)


if __name__ == "__main__":
    main()
