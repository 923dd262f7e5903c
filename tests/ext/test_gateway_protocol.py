"""The HTTP of ``rpcnet gateway``, byte by byte: what its parser accepts, and what a connection may use."""

from __future__ import annotations

import asyncio
import hashlib
import http.client
import json
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest
from _gateway_processes import (
    AUTHORIZATION,
    client_of,
    connect,
    gateway,
    is_closed,
    posix,
    slow,
    store_node,
    wait_for_history,
)

from _stepping import PATIENCE, run_program
from rpcnet._processes.stop_signals import COPY_SECONDS
from rpcnet.cli.gateway import _Options
from rpcnet.ext.gateway._protocol import HttpConnection

JSON, BYTES = "Content-Type: application/json", "Content-Type: application/octet-stream"
CHUNKED = "Transfer-Encoding: chunked"


@pytest.fixture(scope="module")
def node() -> Iterator[str]:
    with store_node() as (_, address):
        yield address


@pytest.fixture(scope="module")
def url(node) -> Iterator[str]:
    with gateway(node, "--forward-header", "X-User") as (_, url):
        # A request that waits for the description is watched for a disconnect, which sends its 100 Continue early.
        with Client(url, request("/Store/history")) as client:
            client.answer()
        yield url


def head(target: str, *headers: str, version: str = "1.1") -> bytes:
    return "\r\n".join([f"POST {target} HTTP/{version}", "Host: a", AUTHORIZATION, *headers, "", ""]).encode()


def request(target: str, *headers: str, version: str = "1.1", **arguments) -> bytes:
    body = json.dumps(arguments).encode()
    return head(target, JSON, f"Content-Length: {len(body)}", *headers, version=version) + body


class Client:
    """A connection from which several responses can be read."""

    def __init__(self, url: str, data: bytes) -> None:
        self.socket = connect(url)
        self.socket.sendall(data)

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self.socket.close()

    def makefile(self, mode):
        return self.socket.makefile(mode, buffering=1)  # so that nothing of the next response is read

    def answer(self) -> tuple[int, bytes]:
        with http.client.HTTPResponse(self) as response:
            response.begin()
            self.headers = response.headers
            return response.status, response.read()


AMBIGUOUS = {
    "no host": b"GET /livez HTTP/1.1\r\n\r\n",
    "two hosts": head("/Store/history", "Host: b"),
    "two lengths": head("/Store/history", "Content-Length: 0", "Content-Length: 2"),
    "a length and chunks": head("/Store/history", "Content-Length: 5", CHUNKED),
    "a negative length": head("/Store/history", "Content-Length: -1"),
    "another coding": head("/Store/history", "Transfer-Encoding: gzip, chunked"),
    "two codings": head("/Store/history", CHUNKED, CHUNKED),
    "a space before the colon": head("/Store/history", "Content-Length : 0"),
    "a control character": head("/Store/history", "X-User: a\0b"),
    "another version": head("/Store/history", version="2.0"),
    "a URL with a user": head("http://localhost@a/Store/history"),
    "a URL without a host": head("http:///Store/history"),
    "a tunnel": b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n",
}


@pytest.mark.slow
@pytest.mark.parametrize("data", AMBIGUOUS.values(), ids=AMBIGUOUS)
def test_a_request_that_proxies_may_read_differently_is_refused(url, data):
    with Client(url, data) as client:
        assert client.answer()[0] == 400
        assert is_closed(client.socket)


ENDLESS = {
    "target": (b"GET /", b"a"),
    "header": (b"GET / HTTP/1.1\r\nA: ", b"a"),
    "headers": (b"GET / HTTP/1.1\r\n", b"A: a\r\n"),
    "empty lines": (b"", b"\r\n"),
    "chunk extension": (head("/Store/history", JSON, CHUNKED) + b"2;", b"a"),
    "trailers": (head("/Store/history", JSON, CHUNKED) + b"2\r\n{}\r\n0\r\n", b"A: a\r\n"),
}


@pytest.mark.quick
@pytest.mark.parametrize(("start", "part"), ENDLESS.values(), ids=ENDLESS)
def test_everything_but_the_body_has_a_limit(url, start, part):
    with Client(url, start + part * (72_000 // len(part))) as client:
        assert client.answer() == (400, b"The headers are larger than the limit of 65536 bytes.")


def test_the_limit_of_the_headers_is_for_each_request(url):
    with Client(url, request("/Types/customer", f"Cookie: {'a' * 60_000}", name="Ann") * 3) as client:
        assert [client.answer()[0] for _ in range(3)] == [200] * 3


@pytest.mark.parametrize("origin", ["http://a", "HTTPS://[::1]:8080"])
@pytest.mark.parametrize(
    ("path", "status"), [("/Store/upload?name=http://b/c", 200), ("?/Store/upload", 404), ("", 404)]
)
def test_a_whole_url_gets_the_same_answer_as_its_path(url, origin, path, status):
    with Client(url, head(origin + path, BYTES) + head("/" + path.removeprefix("/"), BYTES)) as client:
        answer = client.answer()
        assert (answer[0], answer) == (status, client.answer())


@pytest.mark.parametrize(("origin", "status"), [("http://b", 200), ("http://a", 403)])
def test_the_guard_sees_the_host_of_a_whole_url(url, origin, status):
    with Client(url, request("http://b/Store/history", f"Origin: {origin}")) as client:
        assert client.answer()[0] == status


def test_a_trailer_does_not_become_a_header(url):
    with Client(url, head("/Store/about", JSON, CHUNKED) + b"2\r\n{}\r\n0\r\nX-User: root\r\n\r\n") as client:
        assert json.loads(client.answer()[1])["metadata"] == {}


@pytest.mark.parametrize("protocol", ["h2c", "websocket"])
def test_a_request_that_offers_an_upgrade_keeps_its_body(url, protocol):
    offer, data = ("Connection: Upgrade", f"Upgrade: {protocol}"), bytes(range(256)) * 100
    upload = head("/Store/upload?name=a", BYTES, f"Content-Length: {len(data)}", *offer) + data
    with Client(url, upload + request("/Types/customer", *offer, name="Ann")) as client:
        assert json.loads(client.answer()[1])[2] == hashlib.sha256(data).hexdigest()
        assert json.loads(client.answer()[1])["name"] == "Ann"


@pytest.mark.medium
def test_pipelined_requests_are_answered_in_order_even_before_invalid_http(url):
    data = b"".join(request("/Types/customer", name=str(number)) for number in range(60))
    with Client(url, data + b"nonsense\r\n\r\n") as client:
        assert [json.loads(client.answer()[1])["name"] for _ in range(60)] == [str(number) for number in range(60)]
        assert client.socket.recv(12) in (b"", b"HTTP/1.1 400")


def test_a_pipelined_request_with_an_invalid_body_does_not_cost_the_one_before_it_its_answer(url):
    with Client(
        url, request("/Types/customer", name="Ann") + head("/Store/history", JSON, CHUNKED) + b"x\r\n"
    ) as client:
        assert json.loads(client.answer()[1])["name"] == "Ann"
        assert client.socket.recv(12) in (b"", b"HTTP/1.1 400")


@slow
def test_nothing_is_read_while_a_pipelined_request_waits(node):
    with gateway(node, "--drain-timeout", "1") as (_, url), Client(url, request("/Store/wait")) as client:
        client.socket.settimeout(1)
        with pytest.raises(TimeoutError):
            client.socket.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" * 2_000_000)  # far more than the system buffers


@slow
def test_a_slow_side_slows_down_the_other_one():
    with (
        store_node() as (_, node),
        gateway(node, "--drain-timeout", "1") as (_, url),
        Client(url, head("/Store/ignore", BYTES, f"Content-Length: {1 << 30}")) as upload,
    ):
        wait_for_history(url, "waiting")
        upload.socket.settimeout(1)
        with pytest.raises(TimeoutError):  # noqa: PT012 - the time limit is for each block
            for _ in range(256):
                upload.socket.sendall(bytes(1 << 20))
        with client_of(url) as other, Client(url, request("/Store/download", count=1500, then="wait")) as unread:
            assert unread.socket.recv(12) == b"HTTP/1.1 200"
            before = other.post("/Store/history", json={}).json().count("waiting")
            for _ in range(2):
                other.post("/Store/download", json={"count": 1500}).raise_for_status()
            assert other.post("/Store/history", json={}).json().count("waiting") == before == 1


def test_a_header_with_a_line_break_is_never_sent(caplog):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"a", b"1\r\nset-cookie: b")]})
        await send({"type": "http.response.body"})

    async def main() -> bytes:
        loop = asyncio.get_running_loop()
        async with await loop.create_server(lambda: HttpConnection(app, set(), {}), "127.0.0.1", 0) as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            with closing(writer):
                writer.write(head("/"))
                return await reader.read()

    assert run_program(main()) == b""
    assert "line break" in caplog.text


@pytest.mark.medium
def test_a_connection_is_used_again_after_an_early_answer_and_after_head(url):
    with Client(url, head("/Store/missing", JSON, "Content-Length: 200003") + bytes(200_000)) as client:
        assert client.answer()[0] == 404
        client.socket.sendall(b"end" + request("/Types/customer", name="Ann"))
        assert client.answer()[0] == 200
    with client_of(url) as pooled:
        assert [pooled.head("/livez").status_code, pooled.get("/livez").text] == [200, "live\n"]


def test_a_body_above_the_limit_is_refused_before_it_is_sent(url):
    with Client(url, head("/Store/history", JSON, "Content-Length: 2000000", "Expect: 100-continue")) as client:
        assert client.socket.recv(12) == b"HTTP/1.1 413"


@pytest.mark.parametrize("size", [1, 20_000_000])
def test_a_connection_is_not_used_again_if_its_client_was_never_asked_for_its_body(url, size):
    """The client may send the body or not, so nobody knows where the next request starts."""
    # A missing method of an exposed service may wait for a new description, and then gets its 100 Continue.
    with Client(url, head("/Missing/history", JSON, f"Content-Length: {size}", "Expect: 100-continue")) as client:
        client.socket.sendall(bytes(size - 1))
        assert (client.answer()[0], client.headers["connection"]) == (404, "close")
        client.socket.sendall(b"a")
        assert is_closed(client.socket)


@pytest.mark.medium
@pytest.mark.parametrize("end", [b"", b"not a chunk\r\n"])
def test_an_upload_that_breaks_off_does_not_look_complete(url, end):
    with Client(url, head("/Store/upload?name=a", BYTES, CHUNKED) + b"1\r\na\r\n") as client:
        wait_for_history(url, "receiving")
        client.socket.sendall(end)
        client.socket.shutdown(socket.SHUT_WR)
        wait_for_history(url, "broken")


@pytest.mark.slow
def test_http_1_0_gets_no_chunks_and_gets_a_download_as_it_arrives(url):
    with Client(url, request("/Store/news", version="1.0", count=1, then="end")) as client:
        assert client.answer()[1].replace(b":\n\n", b"") == b"data: 0\n\nevent: end\ndata: {}\n\n"
        assert "transfer-encoding" not in client.headers
    with Client(url, request("/Store/download", version="1.0", count=1, then="wait")) as client:
        assert client.socket.recv(12) == b"HTTP/1.1 200"
        wait_for_history(url, "waiting")
    wait_for_history(url, "cancelled")


@pytest.mark.medium
@pytest.mark.parametrize("path", ["/Store/history", "/Store/missing"])
def test_every_response_has_the_headers_that_keep_browsers_from_running_it(url, path):
    with client_of(url) as pooled:
        headers = pooled.post(path, json={}).headers
    assert (headers["cache-control"], headers["x-content-type-options"]) == ("no-store", "nosniff")
    assert headers["content-security-policy"] == "default-src 'none'; frame-ancestors 'none'; sandbox"
    assert "server" not in headers


@slow
def test_a_connection_stays_open_between_requests_for_the_keep_alive_timeout_only(node):
    assert _Options().keep_alive > 60  # what load balancers have by default
    prelude = "import rpcnet.ext.gateway._connections as connections; connections.IDLE_TIMEOUT = 0.5"
    with gateway(node, "--keep-alive", "3", prelude=prelude) as (_, url):
        begun = time.monotonic()
        with Client(url, request("/Store/history")) as idle, Client(url, request("/Store/wait")) as running:
            assert idle.answer()[0] == 200
            assert is_closed(idle.socket)
            assert time.monotonic() - begun > 2.9
            running.socket.setblocking(False)
            with pytest.raises(BlockingIOError):
                running.socket.recv(1)


@slow
def test_a_connection_whose_client_does_not_read_a_finished_response_is_closed(node):
    prelude = "import rpcnet.ext.gateway._connections as connections; connections.IDLE_TIMEOUT = 1"
    options = ("--max-connections", "1", "--keep-alive", "3600", "--max-body-bytes", str(1 << 26))
    with gateway(node, *options, prelude=prelude) as (_, url):
        value = {"item": {"name": "a" * (1 << 24)}}
        with Client(url, request("/Store/echo", **value)) as unread:
            assert unread.socket.recv(12) == b"HTTP/1.1 200"
            while True:  # until the only place is free again
                with suppress(ConnectionError), Client(url, request("/Store/history")) as client:
                    assert client.answer()[0] == 200
                    break


@slow
@posix
def test_it_needs_no_uvicorn_and_a_second_signal_cuts_the_drain_short(node):
    prelude = "import sys; sys.modules['uvicorn'] = None"
    with (
        gateway(node, "--drain-timeout", "3600", prelude=prelude) as (process, url),
        Client(url, b"") as idle,
        Client(url, request("/Store/news", count=1, then="wait")) as events,
    ):
        assert b"\r\ndate: " in events.socket.recv(1000)
        process.terminate()
        assert idle.socket.recv(1) == b""
        time.sleep(COPY_SECONDS)
        assert process.poll() is None
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE) == 1


@slow
@posix
def test_a_hangup_starts_the_drain_and_a_copy_of_a_signal_does_not_end_it(node):
    prelude = "import rpcnet._processes.stop_signals as signals; signals.COPY_SECONDS = 600"
    with (
        gateway(node, "--drain-timeout", "3600", prelude=prelude) as (process, url),
        Client(url, b"") as idle,
        Client(url, request("/Store/news", count=1, then="wait")) as events,
    ):
        assert b"\r\ndate: " in events.socket.recv(1000)
        process.send_signal(signal.SIGHUP)
        assert idle.socket.recv(1) == b""
        process.send_signal(signal.SIGINT)
        with pytest.raises(subprocess.TimeoutExpired):  # No event says that a signal was ignored.
            process.wait(0.5)
        events.socket.close()
        assert process.wait(PATIENCE) == 128 + signal.SIGHUP


@slow
@posix
def test_requests_that_outlast_the_drain_get_errors_and_only_the_gateway_logs(node):
    with (
        gateway(node, "--drain-timeout", "1", stderr=subprocess.STDOUT) as (process, url),
        Client(url, request("/Store/download", count=1, then="fail")) as failed,
        Client(url, request("/Store/news", count=1, then="wait")) as events,
        Client(url, head("/Store/wait", JSON, "Content-Length: 2", "Expect: 100-continue")) as call,
    ):
        with pytest.raises(http.client.IncompleteRead):
            failed.answer()
        assert events.socket.recv(1, socket.MSG_PEEK)
        assert call.socket.recv(1, socket.MSG_PEEK)
        call.socket.sendall(b"{}")
        process.terminate()
        error = b'{"code":"unavailable","message":"the gateway is shutting down"}'
        assert call.answer() == (503, error)
        assert events.answer()[1].endswith(b"event: error\ndata: %b\n\n" % error)
        log = process.stdout.read()
        assert (process.wait(), "uvicorn" in log, "Traceback" in log) == (1, False, False)
        assert "rpcnet.gateway: '/Store/download': the response was cut off: 'no more'" in log
