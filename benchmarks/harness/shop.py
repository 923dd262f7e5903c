"""The application of ``application.py``, as far as all libraries share it: its settings, its data and its load.

The rules of this file:

* Requests arrive at random, whether or not earlier ones have ended, as those of independent users do.
* A latency counts from the planned arrival, so a caller that falls behind hides nothing.
* A request that fails has an infinite latency. A wrong response ends the benchmark.
"""

from __future__ import annotations

import asyncio
import gc
import json
import math
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import attrs

from harness.measure import quantile

HOST = "127.0.0.1"
HEADER = "authorization"
USER = "ana"
SKUS = ("tea", "cup", "pot", "tray")
TIMEOUT = 10.0
LATENCY_LIMIT = 0.1
"""A rate is sustained if its p99 stays below so many seconds."""
_VARIABLE = "SHOP_SETTINGS"

GetPage = Callable[[], Awaitable[Sequence[Any]]]
"""Sends one request to the front, and returns its products."""


@attrs.frozen(kw_only=True)
class Settings:
    """The settings of one process. They are in the environment, which worker processes inherit."""

    role: str
    """``Store``, ``Front`` or ``caller``."""
    style: str
    """The kind of handlers: ``asyncio``, ``trio`` or ``plain``."""
    directory: Path = attrs.field(converter=Path)
    """The directory of the certificates."""
    addresses: Sequence[str] = ()
    """The front, for the caller. For a server, the stores that have started before it."""
    token: str = ""
    """What every call must carry, unless it is empty."""
    is_concurrent: bool = False
    """Whether the front makes its calls concurrently."""

    @classmethod
    def from_environment(cls) -> Settings:
        return cls(**json.loads(os.environ[_VARIABLE]))

    def to_environment(self) -> dict[str, str]:
        return {_VARIABLE: json.dumps(attrs.asdict(self), default=str)}


def lookup_seconds() -> float:
    """Return how long a store waits, as if for a database."""
    return random.uniform(0.001, 0.005)


def product_fields(sku: str) -> dict[str, Any]:
    return {"sku": sku, "title": f"A fine {sku}", "price": 2.5, "tags": ["new", "kitchen"]}


def announce(address: str) -> None:
    """Print that a server is ready, in the format of ``rpcnet run --json``."""
    print(json.dumps({"event": "ready", "address": address}), flush=True)


def _verify(products: Sequence[Any]) -> None:
    for sku, product in zip(SKUS, products, strict=True):
        fields = {"sku": product.sku, "title": product.title, "price": product.price, "tags": list(product.tags)}
        if fields != product_fields(sku):
            raise AssertionError(f"the response is wrong: {fields}")


async def send_requests(get_page: GetPage, *, rate: float, seconds: float, seed: int, gives_up: bool) -> dict[str, Any]:
    """Send requests at random moments, and return their number, their failures and their latency.

    With ``gives_up``, the load ends as soon as its p99 can no longer stay below the limit.
    """
    # A fixed number of uniform moments is a Poisson process whose rate is exact, even in a short turn.
    generator = random.Random(seed)
    arrivals = sorted(generator.uniform(0, seconds) for _ in range(math.ceil(rate * seconds)))
    latencies: list[float] = []
    late = 0

    async def request(due: float) -> None:
        nonlocal late
        try:
            products = await get_page()
        except Exception:  # noqa: BLE001 - each library has its own errors for overload
            latency = math.inf
        else:
            latency = time.perf_counter() - due
            _verify(products)
        latencies.append(latency)
        if latency >= LATENCY_LIMIT:
            late += 1

    began = time.perf_counter()
    async with asyncio.TaskGroup() as requests:
        for arrival in arrivals:
            if gives_up and late > len(arrivals) / 100:
                break
            await asyncio.sleep(began + arrival - time.perf_counter())
            requests.create_task(request(began + arrival))
    latencies.sort()
    return {
        "count": len(latencies),
        "failed": latencies.count(math.inf),
        "p50": quantile(latencies, 0.5),
        "p99": quantile(latencies, 0.99),
    }


async def be_caller(get_page: GetPage) -> None:
    """Run :func:`send_requests` with the arguments in each line of input, and print its result."""
    _verify(await get_page())  # If the application does not work at all, this shows the error.
    gc.freeze()  # A full collection in the caller would look like latency of the servers.
    print("ready", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await send_requests(get_page, **json.loads(line))), flush=True)
