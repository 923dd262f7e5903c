"""Time, memory and pauses of the event loop for one call with a list of many objects.

Each row has a fresh server and a fresh client on loopback. Memory is the growth of a process's peak during the call, so
the caller's includes only its message, and the server's also the objects that it has received.
"""

from __future__ import annotations

import argparse
import os
import resource
import secrets
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import pydantic
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.measure import usage

import rpcnet

TICK = 0.01


@dataclass
class Row:
    """An object of 39 encoded bytes."""

    id: int
    name: str
    price: float


class Model(pydantic.BaseModel):
    """The same with pydantic."""

    id: int
    name: str
    price: float


KINDS: dict[str, type[Row | Model]] = {"dataclass": Row, "pydantic": Model}


class Watch:
    """Measures this process from now on."""

    def __init__(self) -> None:
        self._before = usage().rss_bytes
        self._pause = 0.0

    async def run(self) -> None:
        """Record the longest pause of the event loop, until cancelled."""
        while True:
            begun = time.perf_counter()
            await trio.sleep(TICK)
            self._pause = max(self._pause, time.perf_counter() - begun - TICK)

    async def cells(self) -> str:
        """Return the growth of memory and the longest pause."""
        await trio.sleep(3 * TICK)
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
        return f"{(peak - self._before) / 1e6:,.0f} MB | {self._pause:.2f} s"


@rpcnet.service
class Counter:
    """Counts objects."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    @rpcnet.rpc
    async def dataclass(self, values: list[Row]) -> int:
        """Return the number of objects."""
        return len(values)

    @rpcnet.rpc
    async def pydantic(self, values: list[Model]) -> int:
        """Return the number of objects."""
        return len(values)

    @rpcnet.rpc
    async def cells(self) -> str:
        """Return what the server has measured."""
        return await self._watch.cells()


async def serve() -> None:
    """Print the address, and serve until killed."""
    watch = Watch()
    async with rpcnet.Server([Counter(watch)], bind="127.0.0.1:0") as server:
        print(server.address, flush=True)
        await watch.run()


async def call(address: str, kind: str, count: int) -> None:
    """Make the call, and print its row."""
    values = [KINDS[kind](id=number, name=f"n{number}", price=number / 2) for number in range(count)]
    async with rpcnet.connect(address) as connection, trio.open_nursery() as nursery:
        stub, watch, begun = connection.stub(Counter), Watch(), time.perf_counter()
        nursery.start_soon(watch.run)
        await trio.lowlevel.checkpoint()
        if await getattr(stub, kind)(values) != count:
            raise AssertionError("not all objects have arrived")
        seconds = time.perf_counter() - begun
        print(f"| {count:,}, {kind} | {seconds:.2f} s | {await watch.cells()} | {await stub.cells()} |", flush=True)
        nursery.cancel_scope.cancel()


def measure(kind: str, count: int) -> None:
    """Run both processes for one row."""
    program = [sys.executable, __file__]
    with subprocess.Popen([*program, "--serve"], stdout=subprocess.PIPE, text=True) as server:
        try:
            address = server.stdout.readline().strip() if server.stdout else ""
            subprocess.run([*program, "--call", address, kind, "--counts", str(count)], check=True)
        finally:
            server.kill()


def main() -> None:
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--counts", type=int, nargs="+", default=[10**5, 10**6], help="numbers of objects")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--call", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        trio.run(serve)
    elif options.call:
        trio.run(call, options.call[0], options.call[1], options.counts[0])
    else:
        os.environ["RPCNET_SECRET"] = secrets.token_urlsafe(32)
        print("| objects | call | caller's memory | its longest pause | server's memory | its longest pause |")
        print("| --- |" + " --- |" * 5, flush=True)
        for kind in KINDS:
            for count in options.counts:
                measure(kind, count)


if __name__ == "__main__":
    main()
