"""A customer that continuously orders pictures for different devices, and cancels every fourth one half way."""

from __future__ import annotations

import argparse
import itertools
import random
import signal
from collections import Counter

import trio

import rpcnet

from . import SEED
from .client import render
from .fractal import Picture
from .worker import Device, Row

NEEDS = ("gpu", "gpu=a100", "memory=80", "memory in (16,40)", "gpu!=a100,memory")
"""Selectors over the tags of the workers. Each order picks one, to say which devices may render it."""


async def order(client: rpcnet.ClusterClient, number: int, rng: random.Random) -> None:
    """Order one picture, and print how many rows each worker rendered."""
    where = rng.choice(NEEDS)
    picture = Picture(x=rng.uniform(-1.5, 0.5), y=rng.uniform(-1, 1), width=rng.uniform(0.1, 3), depth=5000)
    rows = Counter[str]()
    with trio.CancelScope() as job:

        def show(row: Row) -> None:
            rows[row.worker] += 1
            if number % 4 == 0 and row.number == picture.rows // 2:
                job.cancel()

        await render(client.stub(Device, where=where, wait_for_worker=60), picture, show)
    outcome = "cancelled" if job.cancelled_caught else "done"
    shares = ", ".join(f"{count} rows by {worker}" for worker, count in rows.items())
    print(f"picture {number} for {where!r} is {outcome}: {shares}", flush=True)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", default=SEED, help="the address of any worker (%(default)s)")
    parser.add_argument("--orders", type=int, default=3, help="how many at the same time (%(default)s)")
    parser.add_argument("--pause", type=float, default=0.5, help="seconds to look at a picture (%(default)s)")
    options = parser.parse_args()
    numbers = itertools.count(1)

    async def keep_ordering() -> None:
        rng = random.Random()
        for number in numbers:
            await order(client, number, rng)
            await trio.sleep(options.pause)

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with rpcnet.connect_cluster([options.seed]) as client, trio.open_nursery() as nursery:
            for _ in range(options.orders):
                nursery.start_soon(keep_ordering)
            await anext(signals)
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
