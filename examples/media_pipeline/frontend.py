"""An asyncio program that has previews made of all photos in a folder, and shows the progress."""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import rpcnet
import rpcnet.ext.asyncio

from .worker import Photo, Preview, Previews


def read(photos: Iterable[Path]) -> Iterator[Photo]:
    """Read photos, each when ``scatter`` has room for it, so that memory is bounded."""
    for photo in photos:
        yield Photo(photo.name, photo.read_bytes())


async def make_previews(seed: str, photos: list[Path], folder: Path, at_once: int | None = None) -> int:
    """Make a preview of each photo; return how many photos have none.

    Args:
        seed: the address of any worker.
        photos: the files to read.
        folder: where to save the previews.
        at_once: how many photos may be in memory; by default, enough to fill all workers.
    """
    async with rpcnet.ext.asyncio.connect_cluster([seed]) as cluster:
        make = cluster.stub(Previews, wait_for_worker=60).make
        async with rpcnet.ext.asyncio.scatter(
            make, read(photos), concurrency=at_once, ordered=False, return_errors=True
        ) as previews:
            return await save(previews, folder, len(photos))


async def save(
    previews: rpcnet.ScatterResults[Photo, Preview | rpcnet.RpcNetError], folder: Path, expected: int
) -> int:
    """Save previews as they arrive, and show how many each worker has made; return how many photos have none."""
    made = Counter[str]()
    failed = 0
    async for preview in previews:
        if isinstance(preview, rpcnet.RpcNetError):
            print(f"{previews.item.name}: {preview}", flush=True)
            failed += 1
        else:
            (folder / f"{previews.item.name}.webp").write_bytes(preview.data)
            made[preview.worker] += 1
        done = made.total() + failed
        if done % 10 == 0 or done == expected:
            shares = ", ".join(f"{count} by {worker}" for worker, count in sorted(made.items()))
            print(f"{done} of {expected} photos: {shares}", flush=True)
    return failed


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", default="127.0.0.1:7946", help="the address of any worker (%(default)s)")
    parser.add_argument("--at-once", type=int, help="how many photos may be in memory (enough for all workers)")
    parser.add_argument("photos", type=Path, help="the folder with the photos")
    parser.add_argument("previews", type=Path, help="the folder for the previews")
    options = parser.parse_args()
    if not options.photos.is_dir():
        parser.error(f"{options.photos} is not a folder")
    options.previews.mkdir(parents=True, exist_ok=True)
    files = sorted(path for path in options.photos.iterdir() if path.is_file())
    failed = asyncio.run(make_previews(options.seed, files, options.previews, options.at_once))
    sys.exit(f"{failed} of {len(files)} files have no preview" if failed else 0)
