"""Render one picture on a suitable device, and show each row as it arrives. Ctrl-C cancels the job."""

from __future__ import annotations

import argparse
import signal
from collections.abc import Callable

import trio

import rpcnet

from . import SEED
from .fractal import Picture
from .worker import Device, Row


async def render(devices: Device, picture: Picture, show: Callable[[Row], object]) -> None:
    """Render a picture completely, even if workers are lost. A checkpoint; cancelling it frees the device.

    rpcnet repeats failed calls automatically, but not a stream that has begun, because only the caller knows what it
    has received. So this function counts the rows, and asks the next worker to continue with the first missing row.

    Args:
        devices: a stub whose ``where=`` selects suitable devices.
        picture: the picture to render.
        show: called with each row, in order.
    """
    rows_received = 0
    while rows_received < picture.rows:
        try:
            async with devices.render(picture, rows_received) as rows:
                async for row in rows:
                    show(row)
                    rows_received += 1
        except rpcnet.Unavailable:  # the worker was lost, which other nodes may notice a moment later
            await trio.sleep(0.2)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", default=SEED, help="the address of any worker (%(default)s)")
    parser.add_argument("--where", default="gpu", help="what the device has to be like (%(default)s)")
    parser.add_argument("--x", type=float, default=Picture().x, help="the middle of the picture (%(default)s)")
    parser.add_argument("--y", type=float, default=Picture().y, help="the middle of the picture (%(default)s)")
    parser.add_argument("--width", type=float, default=Picture().width, help="how much is to be seen (%(default)s)")
    parser.add_argument("--depth", type=int, default=Picture().depth, help="how hard to look (%(default)s)")
    options = parser.parse_args()

    picture = Picture(options.x, options.y, options.width, depth=options.depth)
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with rpcnet.connect_cluster([options.seed]) as client, trio.open_nursery() as nursery:

            async def cancel_on_signal() -> None:
                await anext(signals)
                nursery.cancel_scope.cancel()

            nursery.start_soon(cancel_on_signal)
            devices = client.stub(Device, where=options.where, wait_for_worker=60)
            await render(devices, picture, lambda row: print(f"{row.text} {row.worker}", flush=True))
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
