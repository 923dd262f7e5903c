"""A request is freed when it ends, however it ends, without the garbage collector.

The server of ``rpcnet gateway`` runs in this process and the node in another one, so every large block is the
gateway's. Bytes and strings take no weak references: tracemalloc finds them.
"""

from __future__ import annotations

import asyncio
import gc
import json
import socket
import time
import tracemalloc
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import attrs
import pytest
from _endings import SIZE, Endings
from _gateway_processes import ENVIRONMENT, slow, started
from _sites import in_asyncio, in_both_styles

import rpcnet
import rpcnet.ext.asyncio
from _stepping import PATIENCE
from rpcnet.ext.gateway import Gateway, GatewayLimits, _connections, _errors, _exchange, _protocol, _requests

SHAPES = ("unary", "events", "download", "lines", "upload", "both")
TYPES = {"lines": "x-ndjson", "upload": "octet-stream", "both": "x-ndjson"}
TRACKED = (_connections._Connection, _protocol._Request, _requests.IncomingRequest, _exchange.Exchange)


@attrs.frozen
class Ending:
    status: str
    """As the gateway counts it."""
    then: str = "wait"
    """What the handler does after its first values."""
    header: str = "Accept: */*"
    document: dict[str, object] = attrs.Factory(dict)
    shapes: tuple[str, ...] = SHAPES


WITH_JSON = tuple(shape for shape in SHAPES if shape != "upload")
ENDINGS = {
    "result": Ending("OK", "return"),
    "result of a watched call": Ending("OK", "pause"),
    "status": Ending("NOT_FOUND", "refuse"),
    "declared error": Ending("FAILED_PRECONDITION", "declare"),
    "bug": Ending("INTERNAL", "crash"),
    "wrong type": Ending("INVALID_ARGUMENT", document={"pages": []}, shapes=WITH_JSON),
    "refused by a validator": Ending("INVALID_ARGUMENT", document={"pages": -1}, shapes=WITH_JSON),
    "invalid JSON": Ending("INVALID_ARGUMENT", shapes=WITH_JSON),
    "invalid gzip": Ending("INVALID_ARGUMENT", header="Content-Encoding: gzip", shapes=("unary",)),
    "too large": Ending("RESOURCE_EXHAUSTED", "return"),
    "refused by the guard": Ending("PERMISSION_DENIED", header="Via: proxy", shapes=("unary",)),
    "deadline": Ending("DEADLINE_EXCEEDED", header="Connect-Timeout-Ms: 100"),
    "disconnect": Ending("CANCELLED"),
    "disconnect within the body": Ending("CANCELLED"),
    "drain": Ending("UNAVAILABLE"),
}


def request_for(shape: str, name: str) -> bytes:
    ending = ENDINGS[name]
    document = {"text": "a" * (4 * SIZE if name == "too large" else SIZE), **ending.document}
    target = f"{shape}?then={ending.then}" if shape in TYPES else shape
    body = json.dumps(document if shape in TYPES else {"document": document, "then": ending.then})
    body += "]\n" if name == "invalid JSON" else "\n"
    end = "" if name == "disconnect within the body" else "0\r\n\r\n"
    return (
        f"POST /Endings/{target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n"
        f"Content-Type: application/{TYPES.get(shape, 'json')}\r\n{ending.header}\r\n\r\n"
        f"{len(body):x}\r\n{body}\r\n{end}"
    ).encode()


@pytest.fixture(scope="module")
def node() -> Iterator[str]:
    with started("run", "_endings:Endings", "--bind", "127.0.0.1:0", "--json") as (_, line):
        yield json.loads(line)["address"]


@pytest.fixture
def alive(monkeypatch) -> Iterator[weakref.WeakSet[object]]:
    """The objects of requests that have not been freed."""
    found = weakref.WeakSet()
    for cls in TRACKED:

        def init(self, *args, original=cls.__init__, **kwargs):
            found.add(self)
            original(self, *args, **kwargs)

        monkeypatch.setattr(cls, "__init__", init)
    monkeypatch.setattr(_exchange, "WATCH_AFTER", 0.005)
    monkeypatch.setattr(_errors.log, "disabled", True)  # pytest keeps the records
    gc.disable()
    yield found
    tracemalloc.stop()
    gc.enable()


@attrs.frozen
class Site:
    gateway: Gateway
    address: tuple[str, int]
    service: Endings

    def count(self, status: str) -> int:
        return sum(
            calls.statuses.get(rpcnet.Status[status], 0) for calls in self.gateway.statistics().requests.values()
        )

    async def request(self, shape: str, name: str) -> None:
        loop, status = asyncio.get_running_loop(), ENDINGS[name].status
        before, waits = self.count(status), await self.service.waits()
        with socket.create_connection(self.address) as client:
            client.setblocking(False)
            await loop.sock_sendall(client, request_for(shape, name))
            while name in ("disconnect", "drain") and await self.service.waits() == waits:
                pass
            if name == "drain":
                self.gateway.cancel_requests()
            while status != "CANCELLED" and await loop.sock_recv(client, SIZE // 4):
                pass
        assert await eventually(lambda: self.count(status) == before + 1), (shape, name)


@asynccontextmanager
async def site(node: str, style: str) -> AsyncIterator[Site]:
    limits = GatewayLimits(max_body_bytes=3 * SIZE, max_upload_bytes=3 * SIZE)
    gateway = Gateway(["Endings"], json_style=style, limits=limits)
    security = rpcnet.Security.shared_secret(ENVIRONMENT["RPCNET_SECRET"])
    async with rpcnet.ext.asyncio.connect_cluster([node], security=security) as cluster, gateway.serving(cluster):
        listener = socket.create_server(("127.0.0.1", 0))
        async with _connections.LimitedServer(gateway, listener, None, 10, 5):
            yield Site(gateway, listener.getsockname(), cluster.stub(Endings))


async def eventually(condition) -> bool:
    until = time.monotonic() + PATIENCE
    while not condition() and time.monotonic() < until:  # noqa: ASYNC110 - freeing has no event
        await asyncio.sleep(0.01)
    return condition()


def large_blocks() -> list[str]:
    return [str(trace) for trace in tracemalloc.take_snapshot().traces if trace.size >= SIZE]


@slow
@pytest.mark.untraced
@in_both_styles
@pytest.mark.parametrize("shape", SHAPES)
@in_asyncio
async def test_a_request_is_freed_however_it_ends(node, alive, shape, style):
    async with site(node, style) as at:
        await at.request(shape, "result")  # buffers and imports stay
        tracemalloc.start()
        for name, ending in ENDINGS.items():
            if shape in ending.shapes:
                await at.request(shape, name)
                assert await eventually(lambda: not alive and not large_blocks()), (name, list(alive), large_blocks())
