"""The programs of the tests of relays: ``worker NAME ADDRESS [SEED]``, and ``client SEED``.

The client keeps calls and streams going, and answers each line of its input with what it has seen, as JSON.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator

import trio

import rpcnet


@rpcnet.service
class Work:
    @rpcnet.rpc(idempotent=True)
    async def echo(self, data: bytes) -> tuple[str, bytes]:
        await trio.sleep(0.02)
        return rpcnet.current_call().node.name, data

    @rpcnet.rpc
    async def count(self) -> AsyncIterator[int]:
        for number in itertools.count():
            yield number
            await trio.sleep(0.01)


async def worker(name, address, *seeds):
    async with rpcnet.Node(name, bind=address, seeds=seeds, services=[Work()]):
        print("ready", flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)


async def client(seed):
    seen, faults = Counter(), []

    async def call(size):
        while True:
            data = os.urandom(size)
            try:
                name, echoed = await cluster.stub(Work).echo(data)
            except rpcnet.RpcNetError as error:
                faults.append(f"a call has failed: {error}")
                return
            assert echoed == data
            seen[f"calls {name}"] += 1

    async def stream(name):
        while True:
            try:
                async with cluster.stub(Work, node=name).count() as numbers:
                    expected = itertools.count()
                    async for number in numbers:
                        assert number == next(expected)
                        seen[f"values {name}"] += 1
                faults.append(f"the endless stream of {name} has ended normally")
            except rpcnet.Unavailable, rpcnet.NoWorkers:  # the latter once the node has been declared failed
                seen[f"broken {name}"] += 1
            await trio.sleep(0.5)

    async with rpcnet.connect_cluster([seed]) as cluster, trio.open_nursery() as nursery:
        for size in (10, 10, 10, 100_000):
            nursery.start_soon(call, size)
        for node in await cluster.registry.wait_for(2):
            nursery.start_soon(stream, node.name)
        while await trio.to_thread.run_sync(sys.stdin.readline):
            print(json.dumps({"seen": seen, "faults": faults}), flush=True)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run({"worker": worker, "client": client}[sys.argv[1]], *sys.argv[2:])
