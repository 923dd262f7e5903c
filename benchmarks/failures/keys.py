"""Measure what keys achieve and cost, with three nodes of two worker processes each.

Run it with ``python benchmarks/failures/keys.py``. It prints one table with three parts:

* Affinity: callers take turns in many conversations at once. A call counts if it reaches the process that has served
  most calls of its conversation.
* Cost: empty calls, one at a time. Those with and without a key alternate, so other load affects them equally.
* A hot key: all callers use one key. Each process serves one call at a time, and waits instead of computing, as for an
  accelerator, so the result does not depend on the number of processors.
"""

from __future__ import annotations

import argparse
import os
import platform
import secrets
import statistics
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager

import trio

import rpcnet

NODES, WORKERS = 3, 2
CONVERSATIONS, CALLERS, HOT_CALLERS = 200, 24, 64
WORK_SECONDS = 0.01
Method = Callable[[str], Awaitable[int]]


@rpcnet.service
class Chat:
    """Each method returns the id of its process."""

    def __init__(self) -> None:
        self._accelerator = trio.Lock()

    @rpcnet.rpc
    async def empty(self, conversation: str) -> int:
        return os.getpid()

    @rpcnet.rpc(key="conversation")
    async def empty_by_key(self, conversation: str) -> int:
        return os.getpid()

    @rpcnet.rpc
    async def wait(self, conversation: str) -> int:
        await trio.sleep(WORK_SECONDS)
        return os.getpid()

    @rpcnet.rpc(key="conversation")
    async def wait_by_key(self, conversation: str) -> int:
        return await self.wait(conversation)

    @rpcnet.rpc(key="conversation", spill_over=8)
    async def work(self, conversation: str) -> int:
        async with self._accelerator:
            return await self.wait(conversation)

    @rpcnet.rpc(key="conversation")
    async def work_at_owner(self, conversation: str) -> int:
        return await self.work(conversation)


async def serve(name: str, seeds: list[str]) -> None:
    """Run one node until standard input ends."""
    async with rpcnet.Node(name, seeds=seeds, services=[rpcnet.ProcessPool("keys:Chat", workers=WORKERS)]) as node:
        while any(process.state != "ready" for process in node.statistics().processes):  # noqa: ASYNC110 - no event
            await trio.sleep(0.05)
        print(node.address, flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)


@contextmanager
def cluster() -> Iterator[list[str]]:
    """Run the nodes during the block, and yield their addresses."""
    os.environ["RPCNET_SECRET"] = secrets.token_urlsafe(32)
    addresses: list[str] = []
    with ExitStack() as stack:
        for number in range(NODES):
            command = [sys.executable, __file__, "--serve", f"n{number}", *addresses[:1]]
            node = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
            assert node.stdout is not None
            addresses.append(node.stdout.readline().strip())
        yield addresses


async def served(method: Method, keys: list[list[str]], seconds: float) -> dict[str, Counter[int]]:
    """Let each caller go through its keys again and again, and count the calls by key and by process."""
    counts: dict[str, Counter[int]] = defaultdict(Counter)
    end = trio.current_time() + seconds

    async def call(own: list[str]) -> None:
        turn = 0
        while True:
            key, turn = own[turn % len(own)], turn + 1
            process = await method(key)
            if trio.current_time() > end and counts:  # on a busy machine, even the first answer may be late
                return
            counts[key][process] += 1

    async with trio.open_nursery() as nursery:
        for own in keys:
            nursery.start_soon(call, own)
    return counts


async def affinity(method: Method, seconds: float) -> str:
    """Return the share of calls that reach the usual process of their conversation."""
    keys = [f"conversation-{number}" for number in range(CONVERSATIONS)]
    counts = (await served(method, [keys[caller::CALLERS] for caller in range(CALLERS)], seconds)).values()
    total = sum(count.total() for count in counts)
    return f"{sum(max(count.values()) for count in counts) / total:.2%} of {total:,}"


async def durations(methods: list[Method], seconds: float) -> list[float]:
    """Return the median duration of a call for each method."""
    taken: list[list[float]] = [[] for _ in methods]
    end, turn = time.perf_counter() + seconds, 0
    while time.perf_counter() < end:
        for method, times in zip(methods, taken, strict=True):
            turn += 1  # so that neither finds its process warmed by the other
            begun = time.perf_counter()
            await method(f"conversation-{turn % CONVERSATIONS}")
            times.append(time.perf_counter() - begun)
    return [statistics.median(times) for times in taken]


async def hot_key(method: Method, seconds: float) -> str:
    """Return the rate of one key, and how many processes serve it."""
    counts = (await served(method, [["hot"]] * HOT_CALLERS, seconds))["hot"]
    return f"{counts.total() / seconds:,.0f} calls/s in {len(counts)} of {NODES * WORKERS} processes"


async def measure(addresses: list[str], seconds: float) -> list[tuple[str, str]]:
    """Return the rows of the table."""
    async with rpcnet.connect_cluster(addresses) as client:
        await client.registry.wait_for(NODES)
        chat = client.stub(Chat)
        await durations([chat.empty, chat.empty_by_key], seconds / 5)  # opens the connections
        plain, keyed = await durations([chat.empty, chat.empty_by_key], 2 * seconds)
        usual, hot = (
            f"calls that reach their conversation's process, {CALLERS} callers",
            f"one key, {HOT_CALLERS} callers",
        )
        return [
            (f"{usual}, without a key", await affinity(chat.wait, seconds)),
            (f"{usual}, with a key", await affinity(chat.wait_by_key, seconds)),
            ("an empty call without a key (p50)", f"{plain * 1e6:.0f} µs"),
            ("an empty call with a key (p50)", f"{keyed * 1e6:.0f} µs ({keyed / plain - 1:+.1%})"),
            (f"{hot}, the default", await hot_key(chat.work_at_owner, seconds)),
            (f"{hot}, `spill_over=8`", await hot_key(chat.work, seconds)),
        ]


def main() -> None:
    """Start the nodes, measure and print."""
    parser = argparse.ArgumentParser(description="What keys achieve and cost.")
    parser.add_argument("--seconds", type=float, default=5.0, help="of each measurement")
    parser.add_argument("--serve", nargs="+", help=argparse.SUPPRESS)
    chosen = parser.parse_args()
    if chosen.serve:
        trio.run(serve, chosen.serve[0], chosen.serve[1:])
        return
    with cluster() as addresses:
        rows = trio.run(measure, addresses, chosen.seconds)
    print(f"{platform.platform()}, {os.cpu_count()} processors, Python {platform.python_version()}\n")
    print("| measurement | result |\n| --- | --- |")
    for name, result in rows:
        print(f"| {name} | {result} |")


if __name__ == "__main__":
    main()
