"""A service for a pool that grows and shrinks, and as a program, its client. Both write to the current directory."""

from __future__ import annotations

import itertools
import sys
import time
from pathlib import Path

import trio

import rpcnet


def note(file: str, *words: object) -> None:
    with Path(file).open("a") as log:
        log.write(" ".join(map(str, words)) + "\n")


@rpcnet.service
class Jobs:
    @rpcnet.rpc(idempotent=True)
    async def square(self, number: int) -> int:
        note("started", rpcnet.current_node().name, number)
        await trio.sleep(1)
        return number * number

    @rpcnet.periodic(every=1)
    async def tick(self) -> None:
        note("ticks", rpcnet.current_node().name, time.monotonic())


async def main(*seeds: str) -> None:
    """Run jobs until the file ``enough`` exists."""
    security = rpcnet.Security.files(ca="pki/ca.pem", cert="pki/client.pem", key="pki/client.key")
    numbers = itertools.takewhile(lambda _: not Path("enough").exists(), itertools.count())
    async with (
        rpcnet.connect_cluster(seeds, security=security) as cluster,
        rpcnet.scatter(cluster.stub(Jobs).square, numbers, concurrency=30, ordered=False) as squares,
    ):
        async for square in squares:
            note("done", squares.item, square)


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
