"""A finished run leaves nothing behind, so the memory of a search does not grow with its seeds."""

from __future__ import annotations

import asyncio
import gc
import os
import re
import subprocess
import sys
import weakref
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from rpcnet.testing import SimulatedCluster, run

ROOT = Path(__file__).resolve().parents[3]
SEEDS = ["a:7946", "b:7946"]


@rpcnet.service(asyncio=True)
class Waiting:
    def __init__(self, begun: trio.Event) -> None:
        self._begun = begun

    @rpcnet.rpc
    async def consume(self, values: AsyncIterator[int]) -> None:
        """Wait forever, and then clean up for longer than a node waits when it stops."""
        try:
            self._begun.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(100)


async def in_asyncio(name: str, *services: object) -> None:
    async with rpcnet.ext.asyncio.Node(name, seeds=SEEDS, services=services):
        await asyncio.Event().wait()


async def in_trio(name: str, *services: object) -> None:
    async with rpcnet.Node(name, seeds=SEEDS, services=services):
        await trio.sleep_forever()


async def one_value() -> AsyncIterator[int]:
    yield 1


async def call(node: rpcnet.Node) -> None:
    with suppress(rpcnet.RpcNetError):
        await node.stub(Waiting, timeout=1000).consume(one_value())


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["with the run", "crash", "graceful shutdown"])
@pytest.mark.parametrize("program", [in_asyncio, in_trio])
def test_a_finished_run_is_collected(program, ending: str) -> None:
    left = weakref.WeakSet()

    async def scenario(cluster: SimulatedCluster) -> None:
        begun = trio.Event()
        service = Waiting(begun)
        caller = await cluster.spawn(in_trio, "a", name="a")
        server = await cluster.spawn(program, "b", service, name="b", asyncio=program is in_asyncio)
        await cluster.converged()
        left.update([cluster, service])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, caller.node)
            await begun.wait()
            if ending == "crash":
                await cluster.bounce(server)
            elif ending == "graceful shutdown":
                await cluster.stop(server)
            nursery.cancel_scope.cancel()

    run(scenario)
    gc.collect()
    gc.collect()  # Finalizers of the first collection may have released more.
    assert not list(left)


@pytest.mark.slow
def test_creating_nodes_does_not_keep_the_collector_from_old_garbage() -> None:
    """This needs its own process: while the test suite keeps objects frozen, nothing would reset the counters."""
    program = """
import gc, rpcnet

rpcnet.Node()
rpcnet.Server([])
gc.collect()
gc.disable()
gc.collect(1)
for _ in range(gc.get_threshold()[1] + 1):
    gc.collect(0)
before = gc.get_count()[1:]
rpcnet.Node()
rpcnet.Server([])
assert gc.get_count()[1:] == before, (before, gc.get_count())
"""
    subprocess.run([sys.executable, "-c", program], env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True)


SEARCH = """
import asyncio, resource, trio, rpcnet, rpcnet.ext.asyncio
from rpcnet.testing import random_schedule

SEEDS = ["a:7946", "b:7946", "c:7946"]

async def in_asyncio(name):
    async with rpcnet.ext.asyncio.Node(name, seeds=SEEDS):
        await asyncio.Event().wait()

async def in_trio(name):
    async with rpcnet.Node(name, seeds=SEEDS):
        await trio.sleep_forever()

async def test_search(simulated_cluster, rpcnet_seed):
    for name in "abc":
        await simulated_cluster.spawn(PROGRAM, name, name=name, asyncio=PROGRAM is in_asyncio)
    await simulated_cluster.converged()
    await simulated_cluster.play(random_schedule(rpcnet_seed, nodes=3, seconds=10, overlap=True))
    if rpcnet_seed in (19, 199):
        print("peak", resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
"""


@pytest.mark.release
@pytest.mark.parametrize("program", ["in_asyncio", "in_trio"])
def test_200_seeds_need_little_more_memory_than_20(program: str, tmp_path: Path) -> None:
    (tmp_path / "test_search.py").write_text(SEARCH.replace("PROGRAM", program), encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "-s", "--rpcnet-seeds=200"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    after_20, after_200 = map(int, re.findall(r"peak (\d+)", done.stdout))
    assert after_200 <= 1.5 * after_20
