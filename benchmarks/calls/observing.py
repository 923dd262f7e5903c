"""Measure the processor time that metrics, slow-call logs and traces add to a call.

Two nodes in one process call each other over loopback, with 64 calls of 64 bytes in flight. The variants alternate in
many short rounds, and the table shows the median of the ratios within a round. Other programs on the machine have
little effect on processor time.

Run it with ``python benchmarks/calls/observing.py``; it takes a minute or two, and reports progress on standard error.
"""

from __future__ import annotations

import argparse
import secrets
import statistics
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import trio
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased

import rpcnet
from rpcnet.ext.opentelemetry import Tracing
from rpcnet.ext.prometheus import ClientCalls

IN_FLIGHT = 64
DATA = bytes(64)
Middleware = Callable[[], Sequence[Any]]


class Nowhere(SpanExporter):
    """Discards spans, so that only their creation is measured."""

    def export(self, spans: Sequence[Any]) -> SpanExportResult:
        return SpanExportResult.SUCCESS


def tracing(share: float) -> Sequence[Tracing]:
    """Return the middleware that traces a share of all calls."""
    provider = TracerProvider(sampler=ParentBased(TraceIdRatioBased(share)))
    provider.add_span_processor(SimpleSpanProcessor(Nowhere()))
    return [Tracing(provider)]


WAYS: dict[str, tuple[bool, Middleware, Middleware]] = {
    "nothing": (False, tuple, tuple),
    "calls by method, at the server": (True, tuple, tuple),
    "calls by method, at both ends": (True, tuple, lambda: [ClientCalls()]),
    "slow calls, at the server": (False, lambda: [rpcnet.LogSlowCalls(1.0)], tuple),
    "traces at both ends, 1 % of all calls": (False, lambda: tracing(0.01), lambda: tracing(0.01)),
    "traces at both ends, all calls": (False, lambda: tracing(1.0), lambda: tracing(1.0)),
}
"""Whether calls are measured, and the middleware of server and client."""


@rpcnet.service
class Echo:
    """Returns its argument."""

    @rpcnet.rpc
    async def echo(self, data: bytes) -> bytes:
        return data


@asynccontextmanager
async def pair(way: str, security: rpcnet.Security) -> AsyncIterator[Echo]:
    """Open two nodes, and yield a stub with which one calls the other."""
    is_measured, served, called = WAYS[way]
    server = rpcnet.Node("server", services=[Echo()], middleware=served(), security=security)
    async with server:
        client = rpcnet.Node("client", seeds=[server.address], client_middleware=called(), security=security)
        async with client:
            if is_measured:
                server.measure_calls()
            yield client.stub(Echo, wait_for_worker=10)


async def cost_of(stub: Echo, calls: int) -> float:
    """Return the seconds of processor time that a call costs both ends together."""

    async def call() -> None:
        for _ in range(calls // IN_FLIGHT):
            if await stub.echo(DATA) != DATA:
                raise AssertionError("the answer is another one")

    begun = time.process_time()
    async with trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT):
            nursery.start_soon(call)
    return (time.process_time() - begun) / (calls // IN_FLIGHT * IN_FLIGHT)


async def main(rounds: int, calls: int) -> None:
    """Measure, and print the table."""
    security = [rpcnet.Security.shared_secret(secrets.token_urlsafe(32)) for _ in WAYS]
    costs: dict[str, list[float]] = {way: [] for way in WAYS}
    async with AsyncExitStack() as stack:
        stubs = [await stack.enter_async_context(pair(way, own)) for way, own in zip(WAYS, security, strict=True)]
        for number in range(rounds + 1):
            print(f"turn {number} of {rounds}", file=sys.stderr)
            for way, stub in zip(WAYS, stubs, strict=True):
                cost = await cost_of(stub, calls)
                if number:  # the first turn warms up
                    costs[way].append(cost)
    for way, measured in costs.items():
        ratio = statistics.median(mine / base for mine, base in zip(measured, costs["nothing"], strict=True))
        print(f"{way:40} {statistics.median(measured) * 1e6:6.1f} us  {ratio:5.2f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--calls", type=int, default=1280, help="calls per turn")
    options = parser.parse_args()
    trio.run(main, options.rounds, options.calls)
