"""The HTTP server of the dashboard and of the metrics, on a real port."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
import trio

from rpcnet._net import http as _http
from rpcnet._net.http import HttpListener


async def application(scope: Any, receive: Any, send: Any) -> None:
    """Answer with the method and the path."""
    assert (await receive())["type"] == "http.request"
    if scope["path"] == "/error":
        raise RuntimeError("a mistake in the application")
    body = f"{scope['method']} {scope['path']}".encode()
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
    await send({"type": "http.response.body", "body": body})


@asynccontextmanager
async def connected(app: Any = application) -> AsyncGenerator[trio.SocketStream, None]:
    listener = await HttpListener.open("test", "127.0.0.1:0")
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listener.serve, app)
            port = int(listener.url.rpartition(":")[2].strip("/"))
            async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                yield stream
            nursery.cancel_scope.cancel()


async def read_all(stream: trio.SocketStream) -> bytes:
    received = b""
    try:
        async for chunk in stream:
            received += chunk
    except trio.BrokenResourceError:
        pass
    return received


def request(path: str, method: str = "GET", *headers: str) -> bytes:
    return "\r\n".join([f"{method} {path} HTTP/1.1", "host: localhost", *headers, "", ""]).encode()


async def test_a_connection_carries_several_requests_even_if_sent_at_once() -> None:
    async with connected() as stream:
        await stream.send_all(request("/a%20b?c") + request("/", "HEAD") + request("/d", "GET", "connection: close"))
        answers = (await read_all(stream)).split(b"HTTP/1.1 200 ")[1:]
    assert [answer.partition(b"\r\n\r\n")[2] for answer in answers] == [b"GET /a b", b"", b"GET /d"]


async def test_a_request_with_a_body_is_the_last_one() -> None:
    async with connected() as stream:
        await stream.send_all(request("/", "POST", "content-length: 3"))
        assert (await read_all(stream)).endswith(b"POST /")


@pytest.mark.parametrize("sent", [b"\x16\x03\x01\r\n\r\n", b"GET / HTTP/1.1\r\n\r\n"])
async def test_an_invalid_request_gets_an_answer(sent: bytes) -> None:
    async with connected() as stream:
        await stream.send_all(sent)
        assert (await read_all(stream)).startswith(b"HTTP/1.1 400 ")


async def test_an_error_in_the_application_ends_only_its_connection(caplog: pytest.LogCaptureFixture) -> None:
    async with connected() as stream:
        await stream.send_all(request("/error"))
        assert await read_all(stream) == b""
    assert "a mistake in the application" in caplog.text


async def test_a_reader_that_accepts_no_data_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_http, "_TIMEOUT", 0.05)
    ended = trio.Event()

    async def send_much(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        try:
            await send({"type": "http.response.body", "body": bytes(1 << 24)})
        finally:
            ended.set()

    async with connected(send_much) as stream:
        await stream.send_all(request("/"))
        await ended.wait()
        assert len(await read_all(stream)) < 1 << 24


async def test_a_connection_without_requests_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_http, "_IDLE_SECONDS", 0.05)
    async with connected() as stream:
        assert await read_all(stream) == b""


async def test_at_the_limit_a_new_connection_replaces_the_oldest_idle_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_http, "_MOST_CONNECTIONS", 3)
    monkeypatch.setattr(_http, "_IDLE_SECONDS", 3600)
    is_busy, may_answer = trio.Event(), trio.Event()

    async def slow_application(scope: Any, receive: Any, send: Any) -> None:
        if scope["path"] == "/slow":
            is_busy.set()
            await may_answer.wait()
        await application(scope, receive, send)

    async def answer_to(stream: trio.SocketStream, path: str) -> bytes:
        await stream.send_all(request(path, "GET", "connection: close"))
        return await read_all(stream)

    async with connected(slow_application) as busy, AsyncExitStack() as stack:
        await busy.send_all(request("/slow", "GET", "connection: close"))
        await is_busy.wait()
        address = busy.socket.getpeername()
        older, newer, probe = [await stack.enter_async_context(await trio.open_tcp_stream(*address)) for _ in range(3)]
        assert (await answer_to(probe, "/livez")).endswith(b"GET /livez")
        assert await read_all(older) == b""
        assert (await answer_to(newer, "/a")).endswith(b"GET /a")
        may_answer.set()
        assert (await read_all(busy)).endswith(b"GET /slow")


async def test_a_lack_of_descriptors_is_logged_once_and_passes(monkeypatch, caplog) -> None:
    failures, accept = [errno.EMFILE] * 20, trio.SocketListener.accept

    async def scarce(listener):
        if failures:
            raise OSError(failures.pop(), os.strerror(errno.EMFILE))
        return await accept(listener)

    monkeypatch.setattr(trio.SocketListener, "accept", scarce)
    monkeypatch.setattr(_http, "_ACCEPT_PAUSE", 0)
    async with connected() as stream:
        await stream.send_all(request("/a", "GET", "connection: close"))
        assert (await read_all(stream)).endswith(b"GET /a")
    assert ["cannot accept connections" in message for message in caplog.messages] == [True]
