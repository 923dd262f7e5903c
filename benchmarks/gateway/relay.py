"""Calls through a relay, beside direct calls: ``python benchmarks/gateway/relay.py``.

A node, a relay and a client run as three processes. On the long path, the client is at one end, and the others are at
the other end; that needs Linux, root, iproute2 and a C compiler, and is left out otherwise.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.network import LongPath, NoNetwork, Side, two_hosts

import rpcnet

PATH = LongPath(rtt=0.04, mbit=100, queue_bytes=500_000, loss=0.01)
RATES = {"64 B, 1 in flight": (64, 1), "64 B, 32 in flight": (64, 32), "1 MiB echo, 2 in flight": (1 << 20, 2)}
BLOCK = bytes(1 << 16)
Figures = dict[str, float]


@rpcnet.service
class Echo:
    """What the client calls."""

    @rpcnet.rpc
    async def echo(self, data: bytes) -> bytes:
        return data

    @rpcnet.rpc
    async def download(self) -> AsyncIterator[bytes]:
        while True:
            yield BLOCK


async def serve(host: str) -> None:
    async with rpcnet.Node("echo", bind=f"{host}:0", services=[Echo()]) as node:
        print(node.address, flush=True)
        await trio.sleep_forever()


async def rate(echo: Echo, size: int, in_flight: int, seconds: float) -> float:
    calls, filler, began = 0, os.urandom(size - 8), time.perf_counter()

    async def call() -> None:
        nonlocal calls
        while time.perf_counter() < began + seconds:
            data = random.randbytes(8) + filler  # the same long argument would be sent only once
            assert await echo.echo(data) == data
            calls += 1

    async with trio.open_nursery() as nursery:
        for _ in range(in_flight):
            nursery.start_soon(call)
    return calls / (time.perf_counter() - began)


async def beside_download(echo: Echo, seconds: float) -> Figures:
    received, latencies, began = 0, [], time.perf_counter()

    async def download() -> None:
        nonlocal received
        async with echo.download() as blocks:
            async for block in blocks:
                received += len(block)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(download)
        while time.perf_counter() < began + seconds:
            await trio.sleep(0.005)
            sent = time.perf_counter()
            await echo.echo(bytes(64))
            latencies.append(1000 * (time.perf_counter() - sent))
        nursery.cancel_scope.cancel()
    return {
        "download, Mbit/s": received * 8e-6 / (time.perf_counter() - began),
        "64 B beside it, median ms": statistics.median(latencies),
        "64 B beside it, slowest ms": max(latencies),
    }


async def measure(seed: str, seconds: float, *, is_long: bool) -> None:
    while True:
        try:
            async with rpcnet.connect_cluster([seed]) as cluster:
                echo = cluster.stub(Echo)
                await rate(echo, 64, 1, seconds / 5)
                loads = {name: load for name, load in RATES.items() if not is_long or load[0] == 64}
                figures = {f"{name}, calls/s": await rate(echo, *load, seconds) for name, load in loads.items()}
                print(json.dumps(figures | await beside_download(echo, 2 * seconds)))
                return
        except rpcnet.JoinError:  # the relay is not ready yet
            await trio.sleep(0.2)


@contextmanager
def started(side: Side, *arguments: str) -> Iterator[str]:
    """Run a program during a block, and yield the first word of its output."""
    command = [*side.prefix, sys.executable, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().split()[0]
        finally:
            process.kill()


def compare(title: str, server: Side, client: Side, seconds: float, rounds: int) -> None:
    """Print the medians of some rounds, in which both ways take turns."""
    with (
        started(server, __file__, "--serve", server.address) as node,
        started(server, "-m", "rpcnet", "relay", "--bind", f"{server.address}:0", "--seed", node) as relay,
    ):
        command = [*client.prefix, sys.executable, __file__, f"--seconds={seconds}", *["--long"] * (server != client)]
        runs: list[Figures] = [
            json.loads(subprocess.check_output([*command, "--measure", seed], timeout=60 + 10 * seconds))
            for seed in [node, relay] * rounds
        ]
    for name in runs[0]:
        direct, relayed = (statistics.median(run[name] for run in runs[first::2]) for first in (0, 1))
        shown = " | ".join(f"{value:,.{int(value < 100)}f}" for value in (direct, relayed))
        print(f"| {title} | {name} | {shown} | {relayed / direct:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="for each rate on loopback; 3 times that on the path"
    )
    parser.add_argument("--rounds", type=int, default=3, help="on loopback")
    parser.add_argument("--only-loopback", action="store_true")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    parser.add_argument("--measure", help=argparse.SUPPRESS)
    parser.add_argument("--long", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        return trio.run(serve, options.serve)
    if options.measure:
        return trio.run(lambda: measure(options.measure, options.seconds, is_long=options.long))
    os.environ |= {"RPCNET_SECRET": secrets.token_urlsafe(32), "no_proxy": "*"}
    print("| path | load | direct | through a relay | ratio |\n| --- | --- | --- | --- | --- |")
    compare("loopback", Side("127.0.0.1"), Side("127.0.0.1"), options.seconds, options.rounds)
    with ExitStack() as stack:
        try:
            if not options.only_loopback:
                compare("40 ms, 1 % loss", *stack.enter_context(two_hosts(PATH)), 3 * options.seconds, 1)
        except NoNetwork as error:
            print(f"The long path is left out: {error}", file=sys.stderr)
    return None


if __name__ == "__main__":
    main()
