"""A worker with one device, which does one job at a time. Its tags describe the device."""

from __future__ import annotations

import argparse
import signal
from collections.abc import AsyncIterator

import attrs
import trio

import rpcnet

from . import SEED
from .fractal import Picture, render_row


@attrs.frozen
class Row:
    """A part of the result, sent as soon as it is ready."""

    number: int
    """The number of the row, from 0."""
    text: str
    """The characters of the row."""
    worker: str
    """The name of the worker that rendered it."""


@rpcnet.service
class Device:
    """Renders pictures, one at a time; other jobs wait at their callers for the first free device."""

    @rpcnet.rpc(concurrency=1)
    async def render(self, picture: Picture, first: int = 0) -> AsyncIterator[Row]:
        """Render a picture, beginning at a given row, and send each row when it is done.

        If the caller disappears or cancels, this function is cancelled too. The device is free as soon as the
        current row is done.
        """
        call = rpcnet.current_call()
        done = first
        try:
            for done in range(first, picture.rows):
                # In a thread, so that the node stays responsive. A real worker would run its model here.
                text = await trio.to_thread.run_sync(render_row, picture, done)
                yield Row(done, text, call.node.name)
        finally:
            print(f"{call.node.name} is free, after rows {first} to {done} for {call.peer.name}", flush=True)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--name", help="a name that no other node of the cluster has (default: a random one)")
    parser.add_argument("--bind", default="127.0.0.1:0", help="address and UDP port (%(default)s)")
    parser.add_argument("--seed", default=SEED, help="the address of any other worker (%(default)s)")
    parser.add_argument("tags", nargs="*", default=["gpu=t4"], help="what the device is like, as in gpu=a100 memory=80")
    options = parser.parse_args()
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with rpcnet.Node(
            options.name,
            bind=options.bind,
            seeds=[options.seed],
            tags=dict(tag.split("=", 1) for tag in options.tags),
            services=[Device()],
            config=rpcnet.NodeConfig.local(),
        ) as node:
            print(f"{node.name} serves at {node.address}", flush=True)
            await anext(signals)  # then the block ends: the worker finishes its jobs, says goodbye and leaves


if __name__ == "__main__":
    trio.run(main)
