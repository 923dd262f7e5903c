"""A download that fails never looks complete: over both versions of HTTP, behind nginx, and in another application."""

from __future__ import annotations

import asyncio
import http.client
import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest
from _gateway_processes import (
    AUTHORIZATION,
    ENVIRONMENT,
    connect,
    default_nginx,
    gateway,
    needs_nginx,
    posix,
    slow,
    store_node,
    wait_for_history,
)
from _store import BLOCK, Store

import rpcnet.ext.asyncio
from _stepping import PATIENCE, run_program
from rpcnet.ext.gateway import Gateway, _spool

pytestmark = pytest.mark.medium

APPLICATION = """
import contextlib, os, sys, fastapi, uvicorn, rpcnet.ext.asyncio
from fastapi.middleware.gzip import GZipMiddleware
from rpcnet.ext.gateway import Gateway

descriptor, seed, parser, layers = sys.argv[1:]
gateway = Gateway(["Store"], token=os.environ["RPCNET_GATEWAY_TOKEN"])

@contextlib.asynccontextmanager
async def lifespan(app):
    async with rpcnet.ext.asyncio.connect_cluster([seed]) as cluster, gateway.serving(cluster):
        yield

app = fastapi.FastAPI(lifespan=lifespan)
app.mount("/", gateway)
for _ in range(int(layers)):
    app.add_middleware(GZipMiddleware)
    app.middleware("http")(lambda request, call_next: call_next(request))
uvicorn.run(app, fd=int(descriptor), http=parser, log_level="critical")
"""
SERVERS = {"command": (), "mounted": ("h11", "0"), "middleware": ("h11", "2"), "httptools": ("httptools", "2")}
WAYS = ["HTTP/1.1", "HTTP/1.0", pytest.param("nginx", marks=needs_nginx)]


@contextmanager
def server(node: str, kind: str) -> Iterator[tuple[subprocess.Popen, str]]:
    if kind == "command":
        with gateway(node, "--drain-timeout", "1") as found:
            yield found
        return
    pytest.importorskip(SERVERS[kind][0])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        command = [sys.executable, "-c", APPLICATION, str(listener.fileno()), node, *SERVERS[kind]]
        process = subprocess.Popen(command, cwd=Path(__file__).parent, env=ENVIRONMENT, pass_fds=[listener.fileno()])
    with process:
        try:
            yield process, url
        finally:
            process.kill()


@pytest.fixture(scope="module")
def node() -> Iterator[str]:
    with store_node() as (_, address):
        yield address


@pytest.fixture(scope="module", params=SERVERS)
def url(request, node) -> Iterator[str]:
    with server(node, request.param) as (_, url):
        yield url


@contextmanager
def download(url: str, way: str, *headers: str, **arguments) -> Iterator[http.client.HTTPResponse]:
    """Send a request, and yield its response, of which nothing is read yet."""
    with ExitStack() as stack:
        if way == "nginx":
            url, way = stack.enter_context(default_nginx(url)), "HTTP/1.1"
        client, body = stack.enter_context(connect(url)), json.dumps(arguments)
        head = [f"POST /Store/download {way}", "Host: a", AUTHORIZATION, "Content-Type: application/json", *headers]
        client.sendall("\r\n".join([*head, "Accept-Encoding: gzip", f"Content-Length: {len(body)}", "", body]).encode())
        yield stack.enter_context(http.client.HTTPResponse(client))


def body_of(response: http.client.HTTPResponse) -> bytes | None:
    """Return the body if the download looks complete."""
    try:
        response.begin()
        body = response.read()
    except ConnectionError, http.client.HTTPException:
        return None
    return body if response.status == 200 else None


@slow
@posix
@pytest.mark.parametrize("way", WAYS)
def test_only_a_complete_download_looks_complete(url, way):
    for count in (0, 1, 70):
        with download(url, way, count=count) as response:
            assert body_of(response) == b"".join(bytes([number]) * BLOCK for number in range(count))
        with download(url, way, count=count, then="fail") as response:
            assert body_of(response) is None
    with download(url, way, "Connect-Timeout-Ms: 300", count=1, then="wait") as response:
        assert body_of(response) is None


@slow
@posix
def test_a_refused_upload_gets_its_answer_from_each_server(url):
    head = f"POST /Store/refuse HTTP/1.1\r\nHost: a\r\n{AUTHORIZATION}\r\nConnection: close\r\n"
    head += f"Content-Type: application/octet-stream\r\nContent-Length: {30 << 20}\r\n\r\n"
    with connect(url) as client:
        client.sendall(head.encode() + bytes(30 << 20))
        assert client.recv(12) == b"HTTP/1.1 409"


@pytest.mark.release
@slow
@posix
@pytest.mark.parametrize("way", WAYS[1:])
@pytest.mark.parametrize(("kind", "end"), [("command", "terminate"), ("command", "kill"), ("middleware", "kill")])
def test_a_download_fails_when_its_gateway_ends(way, kind, end):
    with (
        store_node() as (_, node),
        server(node, kind) as (process, url),
        download(url, way, count=1, then="wait") as response,
    ):
        wait_for_history(url, "waiting")
        getattr(process, end)()
        assert body_of(response) is None
        process.wait(PATIENCE)


def test_http_1_0_gets_a_length_or_an_error_and_the_spools_have_a_limit(monkeypatch):
    monkeypatch.setattr(_spool, "MAX_SPOOL_BYTES", 6 * BLOCK)
    gateway, store = Gateway(["Store"]), Store()

    async def old(scope, receive, send):
        await gateway({**scope, "http_version": "1.0"}, receive, send)

    async def main():
        async with (
            rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[store]) as node,
            gateway.serving(node.client),
            httpx.AsyncClient(transport=httpx.ASGITransport(old), base_url="http://localhost") as client,
        ):
            failed = await client.post("/Store/download", json={"count": 5, "then": "fail"})
            assert (failed.status_code, failed.json()["message"]) == (400, "no more")
            too_long = await client.post("/Store/download", json={"count": 7})
            assert (too_long.status_code, "proxy_http_version 1.1" in too_long.text) == (505, True)
            whole = await client.post("/Store/download", json={"count": 6})
            assert whole.content == b"".join(bytes([number]) * BLOCK for number in range(6))
            assert whole.headers["content-length"] == str(6 * BLOCK)

    run_program(asyncio.wait_for(main(), PATIENCE))
