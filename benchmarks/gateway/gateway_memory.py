"""How much a gateway, a node and its worker process grow while four clients send bodies of 1 MB.

Run it with ``python benchmarks/gateway/gateway_memory.py``; it takes five minutes, and needs Linux. The requests
succeed, are refused, fail, time out or are abandoned, and each response is checked. Growth is the peak of the resident
memory, minus that after one small request of each kind. The exit code is 1 if a process has grown by 50 MB or more.
"""

from __future__ import annotations

import argparse
import asyncio
import http.client
import json
import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import pydantic

import rpcnet

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.gateway.gateway import post, start_rpcnet

CLIENTS, BODY_BYTES, MAX_GROWTH_MB = 4, 1_000_000, 50


class Image(pydantic.BaseModel):
    """The argument, which also says how its call ends."""

    data: str
    seconds: pydantic.NonNegativeFloat = 0
    error: str = ""

    def size(self) -> int:
        if self.error:
            raise rpcnet.NotFound("no such model") if self.error == "status" else KeyError("a bug")
        return len(self.data)


@rpcnet.service(asyncio=True)
class Classifier:
    """The handlers in the worker process."""

    @rpcnet.rpc
    async def process(self) -> int:
        return os.getpid()

    @rpcnet.rpc
    async def in_task(self, image: Image) -> int:
        await asyncio.sleep(image.seconds)
        return image.size()

    @rpcnet.rpc
    def in_thread(self, image: Image) -> int:
        time.sleep(image.seconds)
        return image.size()

    @rpcnet.rpc
    async def as_stream(self, image: Image) -> AsyncIterator[int]:
        yield await self.in_task(image)


class Kind(NamedTuple):
    """A kind of request."""

    fields: dict[str, object]
    status: int | None
    """None if the client does not wait for it."""
    timeout_ms: int = 60_000


METHODS = ("in_task", "in_thread", "as_stream")
KINDS = {
    "answered": Kind({}, 200),
    "answered slowly": Kind({"seconds": 0.12}, 200),
    "refused by the gateway": Kind({"seconds": "soon"}, 400),
    "refused by a validator": Kind({"seconds": -1}, 400),
    "too large": Kind({"error": "a" * 100_000}, 413),
    "failed with a status": Kind({"error": "status"}, 404),
    "failed with a bug": Kind({"error": "bug"}, 500),
    "timed out": Kind({"seconds": 0.3}, 504, timeout_ms=150),
    "abandoned": Kind({"seconds": 0.3}, None),
}


def request(url: str, method: str, kind: Kind, size: int) -> bool:
    """Send a request, and return False if the node has shed it because of its deadline."""
    body = json.dumps({"image": {"data": "a" * size, **kind.fields}})
    headers = {"Content-Type": "application/json", "Connect-Timeout-Ms": str(kind.timeout_ms)}
    with closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        connection.request("POST", f"/Classifier/{method}", body, headers)
        if kind.status is None:
            time.sleep(0.15)
            return True
        response = connection.getresponse()
        text = response.read().decode()
    if kind.status == 504 and response.status in (429, 503):
        return False
    if response.status != kind.status or (kind.status == 200 and str(size) not in text):
        sys.exit(f"{method}: expected {kind.status}, got {response.status}: {text}")
    return True


def run_client(url: str, seed: int, seconds: float) -> Counter[str]:
    rng, counts, end = random.Random(seed), Counter[str](), time.monotonic() + seconds
    while time.monotonic() < end:
        name = rng.choice(list(KINDS))
        counts[name if request(url, rng.choice(METHODS), KINDS[name], BODY_BYTES) else "shed"] += 1
    return counts


def megabytes(pid: int, field: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0]) * 1024 / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=300)
    seconds = parser.parse_args().seconds
    with ExitStack() as stack, ThreadPoolExecutor(CLIENTS) as clients:
        app = "benchmarks.gateway.gateway_memory:Classifier"
        url, pids = start_rpcnet(stack, app, "--workers", "1", stderr=subprocess.DEVNULL)
        processes = {"gateway": pids[0], "node": pids[1], "worker process": int(post(f"{url}/Classifier/process", ""))}
        for method in METHODS:
            for kind in KINDS.values():
                if kind.status != 413:
                    request(url, method, kind, 10)
        before = {name: megabytes(pid, "VmRSS") for name, pid in processes.items()}
        counts = sum(clients.map(lambda seed: run_client(url, seed, seconds), range(CLIENTS)), Counter[str]())
        growth = {name: megabytes(pid, "VmHWM") - before[name] for name, pid in processes.items()}
        print("| process | MB at the start | MB at the end | growth at the peak, MB |\n| --- | --- | --- | --- |")
        for name, pid in processes.items():
            print(f"| {name} | {before[name]:.0f} | {megabytes(pid, 'VmRSS'):.0f} | {growth[name]:.0f} |")
    print(f"\n{counts.total():,} requests:", ", ".join(f"{count:,} {name}" for name, count in sorted(counts.items())))
    if max(growth.values()) >= MAX_GROWTH_MB:
        sys.exit(f"a process has grown by {MAX_GROWTH_MB} MB or more")


if __name__ == "__main__":
    main()
