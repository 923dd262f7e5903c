"""The longest pause of a node's event loop while the keys of its open streams move.

The measured node has a process of its own, and at first all streams, each with its own key. Each row is one change of
the members. The subscribers subscribe again after an error, and the script checks that exactly the moved streams end.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.launcher import Child, Launcher

import rpcnet

TICK = 0.001
QUIET_SECONDS = 1.5
"""For how long a row goes on after all streams have arrived. That includes the check of each new call."""
PATIENCE = 120


class Pauses:
    """The pauses of the event loop since the last report."""

    def __init__(self) -> None:
        self._longest = 0.0
        self._longest_without_collection = 0.0

    async def watch(self) -> None:
        """Measure until cancelled."""
        while True:
            collections = full_collections()
            begun = time.perf_counter()
            await trio.sleep(TICK)
            pause = time.perf_counter() - begun - TICK
            self._longest = max(self._longest, pause)
            if full_collections() == collections:
                self._longest_without_collection = max(self._longest_without_collection, pause)

    def report(self) -> str:
        """Return both figures as cells of a table, and start again."""
        cells = f"{self._longest * 1000:.1f} ms | {self._longest_without_collection * 1000:.1f} ms"
        self._longest = 0.0
        self._longest_without_collection = 0.0
        return cells


def full_collections() -> int:
    """Return how often the garbage collector has examined all objects of this process."""
    return gc.get_stats()[-1]["collections"]


@rpcnet.service
class Rooms:
    """Holds streams open."""

    def __init__(self) -> None:
        self.pauses = Pauses()

    @rpcnet.rpc(key="room", end_if_moved=True)
    async def listen(self, room: int) -> AsyncIterator[str]:
        """Yield the name of the node, and wait."""
        yield rpcnet.current_node().name
        await trio.sleep_forever()

    @rpcnet.rpc
    async def report(self) -> str:
        """Return the pauses since the last report."""
        return self.pauses.report()

    @rpcnet.rpc
    async def set_ready(self, *, is_ready: bool) -> None:
        """Take or give up this node's keys."""
        rpcnet.current_node().health.set_ready(is_ready)


def config_for(streams: int) -> rpcnet.NodeConfig:
    """Return limits with which one client can hold all streams at one node."""
    limit = streams + 100
    return rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_calls_per_connection=limit, max_running_handlers=limit))


async def serve(name: str, streams: int) -> None:
    """Read the seeds from the standard input, join them, and leave at the next line."""
    rooms = Rooms()
    seeds = json.loads(await trio.to_thread.run_sync(input))
    services = [] if name == "bystander" else [rooms]
    node = rpcnet.Node(name, bind="127.0.0.1:0", seeds=seeds, services=services, config=config_for(streams))
    async with node, trio.open_nursery() as nursery:
        nursery.start_soon(rooms.pauses.watch)
        print(json.dumps({"address": node.address}), flush=True)
        await trio.to_thread.run_sync(input)
        nursery.cancel_scope.cancel()


class Subscribers:
    """One stream for each room, which is opened again whenever it ends."""

    def __init__(self, cluster: rpcnet.ClusterClient, streams: int) -> None:
        self._cluster = cluster
        self._nodes: list[str | None] = [None] * streams
        self._ended: set[int] = set()

    async def listen(self, room: int) -> None:
        """Follow a room until cancelled."""
        while True:
            try:
                async with self._cluster.stub(Rooms).listen(room) as names:
                    async for name in names:
                        self._nodes[room] = name
            except rpcnet.Unavailable:
                self._nodes[room] = None
                self._ended.add(room)

    async def settle(self, owner_count: int) -> None:
        """Wait until that many nodes own keys, and all streams are at their owners."""
        workers = self._cluster.workers
        await until(lambda: len(workers.owners(Rooms, 0)) == owner_count)
        owners = [workers.owners(Rooms, room)[0].name for room in range(len(self._nodes))]
        await until(lambda: self._nodes == owners)
        await trio.sleep(QUIET_SECONDS)

    async def measure(self, title: str, change: Callable[[], object], owner_count: int) -> None:
        """Make a change, and print its row."""
        measured = self._cluster.stub(Rooms, node="measured")
        before = list(self._nodes)
        self._ended.clear()
        await measured.report()
        change()
        await self.settle(owner_count)
        moved = {room for room, name in enumerate(self._nodes) if name != before[room]}
        if self._ended != moved:
            raise AssertionError(f"{title}: {len(self._ended)} streams have ended, but {len(moved)} have moved")
        print(f"| {title} | {len(moved):,} | {await measured.report()} |", flush=True)


async def until(condition: Callable[[], bool]) -> None:
    """Poll a condition."""
    with trio.fail_after(PATIENCE):
        while not condition():  # noqa: ASYNC110 - thousands of streams have no common event
            await trio.sleep(0.1)


async def measure(address: str, bystander: Child, second: Child, streams: int) -> None:
    """Open the streams, and print a row for each change."""
    rpc = config_for(streams).rpc
    async with rpcnet.connect_cluster([address], config=rpc) as cluster, trio.open_nursery() as nursery:
        subscribers = Subscribers(cluster, streams)
        for room in range(streams):
            nursery.start_soon(subscribers.listen, room)
        await subscribers.settle(1)

        def set_ready(*, is_ready: bool) -> None:
            nursery.start_soon(lambda: cluster.stub(Rooms, node="measured").set_ready(is_ready=is_ready))

        await subscribers.measure("a node without the service joins", lambda: bystander.send([address]), 1)
        await subscribers.measure("a second node with the service joins", lambda: second.send([address]), 2)
        await subscribers.measure("the node gives up all its keys", lambda: set_ready(is_ready=False), 1)
        await subscribers.measure("the node takes its keys back", lambda: set_ready(is_ready=True), 2)
        await subscribers.measure("the second node leaves", lambda: second.send("leave"), 1)
        nursery.cancel_scope.cancel()


def main() -> None:
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--streams", type=int, default=10_000, help="the number of open streams")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        trio.run(serve, options.serve, options.streams)
        return
    with Launcher() as launcher:
        os.environ["RPCNET_SECRET"] = launcher.secret
        command = [sys.executable, __file__, f"--streams={options.streams}", "--serve"]
        measured, bystander, second = (launcher.start([*command, name]) for name in ("measured", "bystander", "second"))
        measured.send([])
        print("| change | streams that move | longest pause | apart from full garbage collections |")
        print("| --- | --- | --- | --- |", flush=True)
        trio.run(measure, measured.address(), bystander, second, options.streams)


if __name__ == "__main__":
    main()
