"""The batches of ``jobs.py``. All candidates import this, and run the same functions on the same items."""

from __future__ import annotations

import io
import time
import zlib
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
from PIL import Image

from harness.farm_scenarios import nap, tell

PROCESSES = 2


def spin(job: tuple[int, float]) -> int:
    """Use some seconds of CPU time, and return the number of the job."""
    until = time.thread_time() + job[1]
    while time.thread_time() < until:
        sum(range(200))
    return job[0]


def fit(number: int, data: np.ndarray) -> int:
    """Read the whole array, and compute for 30 ms in all."""
    begun = time.thread_time()
    count = int(np.count_nonzero(data > number / 100))
    return spin((count, 0.03 - (time.thread_time() - begun)))


def group(frame: pd.DataFrame) -> pd.DataFrame:
    """Return the sums of each group."""
    return frame.groupby("key", as_index=False).sum()


def group_table(table: pa.Table) -> pa.Table:
    """Return the sums of each group."""
    return table.group_by("key", use_threads=False).aggregate([("count", "sum"), ("price", "sum")])


def scale(array: np.ndarray) -> np.ndarray:
    """Return an array of the same size."""
    return np.sqrt(array)


def clean(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return changed rows."""
    return [{**row, "name": row["name"].upper()} for row in rows]


def thumbnail(photo: bytes) -> bytes:
    """Return a small JPEG."""
    image = Image.open(io.BytesIO(photo))
    image.thumbnail((256, 256))
    return _jpeg(image)


def _jpeg(image: Image.Image) -> bytes:
    image.save(file := io.BytesIO(), "JPEG")
    return file.getvalue()


def _photo(number: int) -> bytes:
    noise = np.random.default_rng(number).integers(0, 256, (300, 400, 3), np.uint8)
    return _jpeg(Image.fromarray(noise).resize((1440, 1080), Image.Resampling.BILINEAR))


def _columns(number: int) -> dict[str, np.ndarray]:
    rng, rows = np.random.default_rng(number), 200_000
    return {"key": rng.integers(0, 100, rows), "count": rng.integers(0, 10, rows), "price": rng.random(rows)}


def _rows(number: int) -> list[dict[str, Any]]:
    return [{"id": row, "name": f"item {number}.{row}", "price": row / 4} for row in range(5000)]


class Batch(NamedTuple):
    """A function, and its items, which all differ."""

    title: str
    jobs: int
    function: Callable[..., Any]
    item: Callable[[int], Any]
    shared: Callable[[], dict[str, Any]] = dict
    """Returns the keyword arguments of every job."""
    processes: int = PROCESSES


BATCHES = {
    "sweep": Batch(
        "fits of 30 ms on one shared array of 51 MB",
        60,
        fit,
        int,
        lambda: {"data": np.random.default_rng(0).random((100_000, 64))},
    ),
    "frames": Batch("frames of 200,000 rows, grouped", 60, group, lambda n: pd.DataFrame(_columns(n))),
    "tables": Batch("Arrow tables of 200,000 rows, grouped", 60, group_table, lambda n: pa.table(_columns(n))),
    "arrays": Batch("arrays of 8 MB, there and back", 60, scale, lambda n: np.random.default_rng(n).random(10**6)),
    "dicts": Batch("lists of 5,000 dicts", 80, clean, _rows),
    "photos": Batch("photos of 0.5 MB to thumbnails", 200, thumbnail, _photo),
    "15ms": Batch("jobs of 15 ms", 300, spin, lambda n: (n, 0.015)),
    "1.5ms": Batch("jobs of 1.5 ms", 2000, spin, lambda n: (n, 0.0015)),
    "0.1ms": Batch("jobs of 0.1 ms", 5000, spin, lambda n: (n, 0.0001)),
}
SLEEPING = {
    "wide": Batch("jobs that sleep for 10 ms, on 32 workers", 10_000, nap, lambda n: (n, 0.01), processes=32),
    "uneven": Batch("jobs, of which only the last 16 sleep, for 0.25 s", 1016, nap, lambda n: (n, 0.25 * (n >= 1000))),
}
"""These show how a candidate spreads jobs, whatever the number of cores. They run only on request."""
ALL_BATCHES = BATCHES | SLEEPING


def checksum(results: Iterable[Any]) -> int:
    """Return a number that depends on all results and on their order."""
    total = 0
    for result in results:
        is_array = isinstance(result, (np.ndarray, pd.DataFrame, pa.Table))
        total = zlib.crc32(np.asarray(result).tobytes() if is_array else repr(result).encode(), total)
    return total


def take_part(batch: Batch, jobs: int, run: Callable[[list[Any], dict[str, Any]], list[Any]]) -> None:
    """Warm up a candidate with other data, and time the batch when the benchmark says so."""
    items, shared = [batch.item(number) for number in range(jobs)], batch.shared()
    for _ in range(2):
        run([batch.item(jobs + n) for n in range(2 * PROCESSES)], {name: data[:10] for name, data in shared.items()})
    if batch.processes > PROCESSES:  # so many take seconds to start
        run([(0, 0.25)] * 40 * batch.processes, {})
    tell("ready")
    input()
    begun = time.perf_counter()
    results = run(items, shared)
    tell(time.perf_counter() - begun)
    input()
    tell(checksum(results))
