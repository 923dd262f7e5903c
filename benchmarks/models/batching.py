"""What ``@rpcnet.batched`` gains for a handler that takes 10 ms for a batch of any size.

Run it with ``python benchmarks/models/batching.py``. A second process serves the handler with and without batching, one
at a time in both cases, as on one GPU. The two take turns, and every result is checked. The table has medians.
"""

from __future__ import annotations

import argparse
import os
import secrets
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

import rpcnet

COST = 0.01


@rpcnet.service
class Device:
    """Does one thing at a time."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    @rpcnet.rpc
    def alone(self, number: int) -> int:
        """Double a number."""
        with self._lock:
            time.sleep(COST)
        return 2 * number

    @rpcnet.rpc
    @rpcnet.batched(max_size=32)
    def batched(self, number: list[int]) -> list[int]:
        """Double a batch of numbers."""
        with self._lock:
            time.sleep(COST)
        return [2 * one for one in number]


async def measure(method: Callable[[int], Awaitable[int]], callers: int, seconds: float) -> tuple[float, float]:
    """Return the calls per second, and the median milliseconds of a call."""
    begun, durations = time.perf_counter(), list[float]()

    async def call_repeatedly(number: int) -> None:
        while (start := time.perf_counter()) < begun + seconds:
            with trio.fail_after(30):
                assert await method(number) == 2 * number
            durations.append(time.perf_counter() - start)

    async with trio.open_nursery() as nursery:
        for number in range(callers):
            nursery.start_soon(call_repeatedly, number)
    return len(durations) / (time.perf_counter() - begun), 1000 * statistics.median(durations)


async def compare(address: str, rounds: int, seconds: float) -> None:
    print("| callers | calls per second | batched | median ms | batched |\n| --- | --- | --- | --- | --- |")
    async with rpcnet.connect(address) as connection:
        device = connection.stub(Device)
        for callers in (1, 64):
            methods = (device.alone, device.batched)
            results = [[await measure(method, callers, seconds) for method in methods] for _ in range(rounds)]
            rates, times = (
                [statistics.median(each[way][index] for each in results) for way in (0, 1)] for index in (0, 1)
            )
            print(f"| {callers} | {rates[0]:,.0f} | {rates[1]:,.0f} | {times[0]:.1f} | {times[1]:.1f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5, help="of each measurement")
    options = parser.parse_args()
    os.environ["RPCNET_SECRET"] = secrets.token_urlsafe(32)
    command = [sys.executable, "-m", "rpcnet", "run", "batching:Device", "--bind", "127.0.0.1:0"]
    with subprocess.Popen(command, cwd=Path(__file__).parent, stdout=subprocess.PIPE, text=True) as server:
        try:
            address = server.stdout.readline().split()[-1] if server.stdout else ""
            trio.run(compare, address, options.rounds, options.seconds)
        finally:
            server.terminate()


if __name__ == "__main__":
    main()
