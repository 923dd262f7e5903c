"""The server and the client of ``packet_loss.py``: ``loss_calls.py rpcnet|grpc serve|call ADDRESS CERTIFICATES``.

Both libraries run in asyncio, and echo 100 bytes. Both loads make about 200 calls per second:

* ``paused``: each connection has one call at a time, with pauses of 30 to 70 ms. No later packet reveals a loss, so
  only a timer repairs it. Ten or more connections supply the samples.
* ``open``: the calls arrive at random on one connection. The handler waits for 1 to 5 ms, which counts as latency.

The client reads a round from each line of its standard input, and prints the latencies and the number of packets.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import rpcnet
import rpcnet.ext.asyncio

RATE = 200
TIMEOUT = 30
WARM_UP = 1.0
Call = Callable[[bytes], Awaitable[bytes]]


async def wait_and_echo(data: bytes, _context: object = None) -> bytes:
    """Wait for as many tenths of a millisecond as the first byte says."""
    if data[0]:
        await asyncio.sleep(data[0] / 10_000)
    return data


@rpcnet.service(asyncio=True)
class Echo:
    """Returns the request."""

    @rpcnet.rpc
    async def echo(self, data: bytes) -> bytes:
        return await wait_and_echo(data)


async def serve_rpcnet(address: str, _certificates: Path) -> None:
    async with rpcnet.ext.asyncio.Server([Echo()], bind=address):
        print("ready", flush=True)
        await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def connect_rpcnet(address: str, _certificates: Path) -> AsyncIterator[Call]:
    async with rpcnet.ext.asyncio.connect(address) as connection:
        yield connection.stub(Echo, timeout=TIMEOUT).echo


async def serve_grpc(address: str, certificates: Path) -> None:
    import grpc  # noqa: PLC0415 - rpcnet's side does without

    server = grpc.aio.server()
    methods = {"echo": grpc.unary_unary_rpc_method_handler(wait_and_echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Echo", methods)])
    identity = ((certificates / "server.key").read_bytes(), (certificates / "server.pem").read_bytes())
    server.add_secure_port(address, grpc.ssl_server_credentials([identity]))
    await server.start()
    print("ready", flush=True)
    await server.wait_for_termination()


@contextlib.asynccontextmanager
async def connect_grpc(address: str, certificates: Path) -> AsyncIterator[Call]:
    import grpc  # noqa: PLC0415 - rpcnet's side does without

    credentials = grpc.ssl_channel_credentials((certificates / "ca.pem").read_bytes())
    # Without a pool of their own, all channels would share one connection.
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    async with grpc.aio.secure_channel(f"ipv4:{address}", credentials, options) as channel:
        yield partial(channel.unary_unary("/Echo/echo"), timeout=TIMEOUT)


def count_packets() -> int:
    """Return how many packets this host has received and sent."""
    devices = Path("/proc/self/net/dev").read_text(encoding="ascii")
    counters = devices.partition("eth0:")[2].split()
    return int(counters[1]) + int(counters[9])


class Round:
    """The calls of one load. Only the calls that begin after the warm-up count."""

    def __init__(self, seconds: float, seed: int) -> None:
        self.start = time.monotonic() + WARM_UP
        self.end = self.start + seconds
        self.latencies: list[float] = []
        self._random = random.Random(seed)

    async def _time(self, call: Call, wait: int) -> None:
        request = bytes([wait]) + self._random.randbytes(99)
        began = time.monotonic()
        response = await call(request)
        if began >= self.start:
            self.latencies.append(time.monotonic() - began)
        if response != request:
            raise ValueError("the response differs from the request")

    async def call_with_pauses(self, call: Call) -> None:
        while time.monotonic() < self.end:
            await asyncio.sleep(self._random.uniform(0.03, 0.07))
            await self._time(call, wait=0)

    async def call_at_random(self, call: Call) -> None:
        due = time.monotonic()
        async with asyncio.TaskGroup() as group:
            while (due := due + self._random.expovariate(RATE)) < self.end:
                await asyncio.sleep(due - time.monotonic())
                group.create_task(self._time(call, wait=self._random.randint(10, 50)))


async def run_round(
    connect: Callable[[], contextlib.AbstractAsyncContextManager[Call]],
    load: str,
    rtt: float,
    seconds: float,
    seed: int,
) -> dict[str, object]:
    n_connections = round(RATE * (0.05 + rtt)) if load == "paused" else 1
    async with contextlib.AsyncExitStack() as stack:
        calls = [await stack.enter_async_context(connect()) for _ in range(n_connections)]
        await asyncio.gather(*(call(b"\0") for call in calls))
        this_round = Round(seconds, seed)
        make_calls = this_round.call_with_pauses if load == "paused" else this_round.call_at_random
        async with asyncio.TaskGroup() as group:
            for call in calls:
                group.create_task(make_calls(call))
            await asyncio.sleep(WARM_UP)
            packets_before = count_packets()
        return {"latencies": this_round.latencies, "packets": count_packets() - packets_before}


def main(library: str, role: str, address: str, certificates: str) -> None:
    serve, connect = {"rpcnet": (serve_rpcnet, connect_rpcnet), "grpc": (serve_grpc, connect_grpc)}[library]
    with asyncio.Runner() as runner:
        if role == "serve":
            runner.run(serve(address, Path(certificates)))
        print("ready", flush=True)
        for line in sys.stdin:
            result = runner.run(run_round(partial(connect, address, Path(certificates)), **json.loads(line)))
            print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
