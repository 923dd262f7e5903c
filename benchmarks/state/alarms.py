"""Alarms and watchers of stored values, on three nodes with PostgreSQL.

* *late*: how late alarms begin, of which 20 a second are due, during 100 other writes a second.
* *backlog*: the time and the memory for many alarms with the same time, and the latency of other calls meanwhile.
* *idle*: the queries of each node while many alarms wait for a later time.
* *watchers*: how soon a change reaches many watchers of a key.
* *stalled*: what a watcher costs that never reads.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.measure import quantile
from harness.stores import Nodes, call_for, copy_row, keys, new_stores, peak_megabytes, query, rpcnet_nodes
from peers.state_rpcnet import Counters, Timers

KEYS = keys(300)
TIMEOUT = 60


def after(seconds: float) -> datetime:
    return datetime.now(UTC) + timedelta(seconds=seconds)


def quantiles(seconds: list[float]) -> str:
    p50, p99, most = (1000 * quantile(sorted(seconds), fraction) for fraction in (0.5, 0.99, 1))
    return f"p50 {p50:.0f} ms, p99 {p99:.0f} ms, at most {most:.0f} ms"


@contextlib.asynccontextmanager
async def other_writes(nodes: Nodes) -> AsyncIterator[list[float]]:
    """Make 100 writes a second during the block, and collect their latencies."""
    latencies: list[float] = []
    add = nodes.client.stub(Counters, timeout=TIMEOUT).add

    async def write() -> None:
        began_at = time.monotonic()
        await add(random.choice(KEYS), 1)
        latencies.append(time.monotonic() - began_at)

    async def keep_writing() -> None:
        while True:
            tasks.create_task(write())
            await asyncio.sleep(0.01)

    async with asyncio.TaskGroup() as tasks:
        writer = tasks.create_task(keep_writing())
        yield latencies
        writer.cancel()


async def until_no_alarm_waits(store: str) -> None:
    waiting = "SELECT 1 FROM rpcnet_values WHERE name = 'timers' AND alarm_at IS NOT NULL LIMIT 1"
    while await asyncio.to_thread(query, store, waiting):  # noqa: ASYNC110 - the store is the only witness
        await asyncio.sleep(1)


async def lateness(store: str, nodes: Nodes, options: argparse.Namespace) -> None:
    timers = nodes.client.stub(Timers, timeout=TIMEOUT)
    names = keys(round(20 * options.seconds))
    async with other_writes(nodes):
        for name in names:
            await timers.set(name, after(random.uniform(0, 3)))
            await asyncio.sleep(0.05)
        await until_no_alarm_waits(store)
    print(f"{len(names):,} alarms were late by: {quantiles([await timers.seconds_late(name) for name in names])}")


async def backlog(store: str, nodes: Nodes, options: argparse.Namespace) -> None:
    due_at = after(5)
    await nodes.client.stub(Timers, timeout=TIMEOUT).set("original", due_at)
    await asyncio.to_thread(copy_row, store, "timers", options.alarms)
    before = [peak_megabytes(child) for child in nodes.children]
    await asyncio.sleep((due_at - after(0)).total_seconds())
    async with other_writes(nodes) as latencies:
        await until_no_alarm_waits(store)
    seconds = (after(0) - due_at).total_seconds()
    growth = max(peak_megabytes(child) - first for child, first in zip(nodes.children, before, strict=True))
    print(f"{options.alarms:,} alarms took {seconds:.0f} s, and a node grew by at most {growth:.0f} MB")
    print(f"{len(latencies):,} other writes took: {quantiles(latencies)}")


async def idle(store: str, nodes: Nodes, options: argparse.Namespace) -> None:
    await nodes.client.stub(Timers, timeout=TIMEOUT).set("original", after(86400))
    await asyncio.to_thread(copy_row, store, "timers", options.alarms)
    server, _, database = store.rpartition("/")
    statement = f"SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = '{database}'"
    await asyncio.sleep(min(11, options.seconds))  # A session that has become idle reports its counters after 10 s.
    [(before,)] = query(f"{server}/postgres", statement)
    cpu_before = nodes.cpu_seconds()
    await asyncio.sleep(options.seconds)
    [(count,)] = query(f"{server}/postgres", statement)
    node_seconds = options.seconds * len(nodes.children)
    share = (nodes.cpu_seconds() - cpu_before) / node_seconds
    print(f"an idle node makes {(count - before) / node_seconds:.1f} queries a second, and uses {share:.1%} of a core")


async def watchers(_store: str, nodes: Nodes, options: argparse.Namespace) -> None:
    counters = nodes.client.stub(Counters, timeout=TIMEOUT)
    await counters.add("watched", 0)
    async with contextlib.AsyncExitStack() as stack:
        streams = []
        for numbers in itertools.batched(range(options.watchers), 1000, strict=False):  # A client has 1,024 calls.
            stub = (await stack.enter_async_context(nodes.connect())).stub(Counters)
            streams += [await stack.enter_async_context(stub.follow("watched")) for _ in numbers]
        await asyncio.gather(*(anext(stream) for stream in streams))
        began_at = time.monotonic()
        await counters.add("watched", 1)
        counts = await asyncio.gather(*(anext(stream) for stream in streams))
        seconds = time.monotonic() - began_at
        print(f"a change has reached {sum(count.total for count in counts):,} watchers after {seconds:.2f} s")


async def stalled_watcher(_store: str, nodes: Nodes, options: argparse.Namespace) -> None:
    counters = nodes.client.stub(Counters, timeout=10 * TIMEOUT)
    names = ("watched", "unwatched")
    for name in names:
        await counters.fill(name, 300)
    rates = dict.fromkeys(names, 0.0)
    before = sum(map(peak_megabytes, nodes.children))
    async with counters.follow("watched"):
        # This fills the window of the stream.
        await call_for(options.seconds / 2, nodes, partial(counters.add, amount=1), ["watched"], 1)
        for name in names * 10:
            rate, _ = await call_for(options.seconds / 20, nodes, partial(counters.add, amount=1), [name], 1)
            rates[name] += rate
    growth = sum(map(peak_megabytes, nodes.children)) - before
    ratio = rates["watched"] / rates["unwatched"]
    print(f"with a watcher that never reads, writes have {ratio:.2f} of their rate, and nodes grow by {growth:.0f} MB")


PARTS: dict[str, Callable[..., Awaitable[None]]] = {
    "late": lateness,
    "backlog": backlog,
    "idle": idle,
    "watchers": watchers,
    "stalled": stalled_watcher,
}


async def run(part: str, store: str, options: argparse.Namespace) -> None:
    async with rpcnet_nodes(store) as nodes:
        await PARTS[part](store, nodes, options)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--alarms", type=int, default=100_000)
    parser.add_argument("--watchers", type=int, default=5000)
    options = parser.parse_args()
    with new_stores("PostgreSQL") as new_store:
        for part in options.only:
            asyncio.run(run(part, new_store(), options))


if __name__ == "__main__":
    main()
