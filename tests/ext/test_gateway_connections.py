"""How the server of ``rpcnet gateway`` accepts connections and sends long responses, in both event loops."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import random
import socket
import ssl
import sys
from collections.abc import AsyncIterator

import pytest
from _gateway_processes import needs_program, run, slow
from starlette.responses import Response

from _stepping import PATIENCE, run_program
from rpcnet.ext.gateway import _connections
from rpcnet.ext.gateway._access import PERMITTED
from rpcnet.ext.gateway._server import tls_context

STEP = 1 << 19
linux = pytest.mark.skipif(sys.platform != "linux", reason="only there, the gateway sees the buffer of a socket")


@pytest.fixture(params=["asyncio", "uvloop"])
def new_loop(request):
    return asyncio.SelectorEventLoop if request.param == "asyncio" else pytest.importorskip("uvloop").new_event_loop


@pytest.fixture(scope="module", params=["http", pytest.param("https", marks=needs_program("openssl"))])
def tls(request, tmp_path_factory) -> dict[str, str]:
    if request.param == "http":
        return {}
    cert, key = (str(tmp_path_factory.mktemp("tls") / name) for name in ("cert", "key"))
    subject = ("-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1")
    run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-out", cert, "-keyout", key, *subject)
    return {"ssl_certfile": cert, "ssl_keyfile": key}


@contextlib.asynccontextmanager
async def serving(
    body: bytes, max_connections: int = 2048, on_request=None, **tls
) -> AsyncIterator[tuple[dict, tuple[str, int]]]:
    """Yield the open connections and the address of a server that has one response."""

    async def app(scope, receive, send) -> None:
        scope["state"][PERMITTED].set()
        if on_request is not None:
            await on_request(scope["path"])
        await Response(body)(scope, receive, send)

    listener = socket.create_server(("127.0.0.1", 0))
    context = tls_context(*tls.values()) if tls else None
    async with (server := _connections.LimitedServer(app, listener, context, max_connections, 3600)):
        yield server._open, listener.getsockname()


def download(address: tuple[str, int], tls: dict[str, str], connection: str) -> http.client.HTTPResponse:
    client = socket.socket()
    client.settimeout(PATIENCE)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, STEP // 8)
    client.connect(address)
    if tls:
        client = ssl.create_default_context(cafile=tls["ssl_certfile"]).wrap_socket(client, server_hostname=address[0])
    with client:  # the response keeps it open
        client.sendall(f"GET / HTTP/1.1\r\nHost: a\r\nConnection: {connection}\r\n\r\n".encode())
        response = http.client.HTTPResponse(client)
    response.begin()
    return response


def with_manual_timers(new_loop):
    """Return a loop whose timers of half a minute only fire when the test calls ``pass_half_a_minute``."""
    with contextlib.closing(new_loop()) as example:
        timers = []

    class Loop(type(example)):
        def call_later(self, delay, callback, *args, **options):
            if delay != _connections.IDLE_TIMEOUT:
                return super().call_later(delay, callback, *args, **options)
            timers.append((super().call_later(3600, callback, *args, **options), callback, args))
            return timers[-1][0]

        def pass_half_a_minute(self) -> None:
            for _ in range(len(timers)):  # each callback adds its next timer
                timer, callback, args = timers.pop(0)
                if not timer.cancelled():
                    timer.cancel()
                    callback(*args)

    return Loop


@slow
@linux
@pytest.mark.parametrize("header", ["close", "keep-alive"])
def test_a_client_that_keeps_reading_gets_the_whole_response(new_loop, tls, header):
    body = random.Random(0).randbytes(24 * STEP)

    async def main() -> None:
        async with serving(body, **tls) as (connections, address):
            with await asyncio.to_thread(download, address, tls, header) as response:
                assert [connection.is_idle for connection in connections] == [False]
                for at in range(0, len(body), STEP):
                    is_right = await asyncio.to_thread(response.read, STEP) == body[at : at + STEP]
                    assert is_right, at
                    asyncio.get_running_loop().pass_half_a_minute()

    run_program(main(), with_manual_timers(new_loop))


@slow
@linux
@pytest.mark.parametrize("header", ["close", "keep-alive"])
@pytest.mark.parametrize("size", [STEP, 24 * STEP])
def test_a_client_that_stops_reading_is_cut_off(new_loop, tls, header, size):
    async def main() -> None:
        async with serving(bytes(size), **tls) as (connections, address), asyncio.timeout(PATIENCE):
            with await asyncio.to_thread(download, address, tls, header):
                while connections:
                    asyncio.get_running_loop().pass_half_a_minute()
                    await asyncio.sleep(0.01)

    run_program(main(), with_manual_timers(new_loop))


@pytest.mark.parametrize(("limit", "most_iterations"), [(2048, 20), (64, 70)])
def test_waiting_connections_are_accepted_in_groups(new_loop, limit, most_iterations):
    async def main() -> None:
        async with serving(b"", limit) as (connections, address):
            with contextlib.ExitStack() as stack:
                first, *_, last = [stack.enter_context(socket.create_connection(address, PATIENCE)) for _ in range(100)]
                last.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
                for _ in range(most_iterations):
                    await asyncio.sleep(0)
                assert last.recv(12) == b"HTTP/1.1 200"  # it blocks the loop
                assert len(connections) == min(limit, 100)
                assert limit > 100 or first.recv(1) == b""

    run_program(main(), new_loop)


def request(number: int) -> bytes:
    return b"GET /%d HTTP/1.1\r\nHost: a\r\n\r\n" % number


async def is_answered(client: socket.socket) -> bool:
    client.setblocking(False)
    with contextlib.suppress(ConnectionError):
        return await asyncio.get_running_loop().sock_recv(client, 12) == b"HTTP/1.1 200"
    return False


def test_in_a_burst_the_first_clients_are_served_and_the_requests_of_the_others_do_not_run(new_loop):
    async def main() -> None:
        started, may_answer = [], asyncio.Event()

        async def on_request(path: str) -> None:
            started.append(path)
            await may_answer.wait()

        async with serving(b"", 4, on_request) as (_, address), asyncio.timeout(PATIENCE):
            with contextlib.ExitStack() as stack:
                clients = [stack.enter_context(socket.create_connection(address, PATIENCE)) for _ in range(20)]
                for number, client in enumerate(clients):
                    client.sendall(request(number))
                assert not await is_answered(clients[-1])
                may_answer.set()
                assert [await is_answered(client) for client in clients] == [True] * 4 + [False] * 16
        assert sorted(started) == ["/0", "/1", "/2", "/3"]

    run_program(main(), new_loop)


@pytest.mark.parametrize("is_kept_alive", [False, True], ids=["new", "kept alive"])
def test_whenever_a_request_arrives_at_a_connection_that_is_replaced_it_runs_only_if_it_is_answered(
    new_loop, is_kept_alive
):
    async def race(replaced_at: int, sent_at: int) -> bool:
        """Start a second connection and a request on the first in given iterations; return whether it is answered."""
        started = []

        async def on_request(path: str) -> None:
            started.append(path)
            await asyncio.sleep(0)

        async with serving(b"", 1, on_request) as (_, address), asyncio.timeout(PATIENCE):
            with socket.create_connection(address, PATIENCE) as first, socket.socket() as second:
                if is_kept_alive:
                    first.sendall(request(0))
                    assert await is_answered(first)
                    first.recv(1000)  # the rest of the response
                for iteration in range(max(replaced_at, sent_at) + 1):
                    if iteration == replaced_at:
                        second.connect(address)
                    if iteration == sent_at:
                        first.sendall(request(1))
                    await asyncio.sleep(0)
                was_answered = await is_answered(first)
                second.sendall(request(2))
                await is_answered(second)  # It has been accepted by then, and is either served or refused.
        assert ("/1" in started) == was_answered, (replaced_at, sent_at)
        return was_answered

    async def main() -> None:
        outcomes = {await race(replaced_at, sent_at) for replaced_at in range(6) for sent_at in range(8)}
        assert outcomes == {True, False}

    run_program(main(), new_loop)


@needs_program("openssl")
@pytest.mark.parametrize("tls", ["https"], indirect=True)
def test_a_client_that_never_ends_its_handshake_is_replaced_although_it_keeps_sending(new_loop, tls):
    async def main() -> None:
        async with serving(b"", 1, **tls) as (connections, address), asyncio.timeout(PATIENCE):
            with socket.create_connection(address, PATIENCE) as slow, socket.socket() as newer:
                slow.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                slow.sendall(b"\x16\x03\x01\x10\x00")  # This header announces 4,096 bytes of a handshake.
                while not connections:  # noqa: ASYNC110 - the server has no event for a new connection
                    await asyncio.sleep(0)
                (first,) = connections
                newer.connect(address)
                with contextlib.suppress(ConnectionError):
                    for _ in range(100):
                        slow.sendall(b"\x01")
                        await asyncio.sleep(0)
                assert len(connections) == 1
                assert first not in connections

    run_program(main(), new_loop)
