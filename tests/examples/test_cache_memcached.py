"""The memcached protocol of the cache: the same conversation as with memcached, and the improvements."""

from __future__ import annotations

import re
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio
import trio.testing
from _caches import Caches, simulate
from hypothesis import given
from hypothesis import strategies as st

from examples.p2p_cache.cache import MemcachedPort
from examples.p2p_cache.cache.memcached_requests import Ask, Read, Refuse, Request, RequestParser, Write, lifetime

MONTH = 30 * 24 * 3600
BAD_LINE = "CLIENT_ERROR bad command line format\r\n"
TOO_LARGE = "SERVER_ERROR object too large for cache\r\n"
CONVERSATION: list[tuple[str, str]] = [
    ("get a\r\n", "END\r\n"),
    ("set a 1 0 3\r\nabc\r\n", "STORED\r\n"),
    ("get a none a\r\n", "VALUE a 1 3\r\nabc\r\nVALUE a 1 3\r\nabc\r\nEND\r\n"),
    ("gets a\r\n", "VALUE a 1 3 TOKEN\r\nabc\r\nEND\r\n"),
    ("get a\n", "VALUE a 1 3\r\nabc\r\nEND\r\n"),
    ("set a 1 0 -1\r\n", BAD_LINE),
    ("set a 1 0\r\n", "ERROR\r\n"),
    ("get\r\n", "ERROR\r\n"),
    ("\r\n", "ERROR\r\n"),
    ("GET a\r\n", "ERROR\r\n"),
    (f"get {'k' * 251}\r\n", BAD_LINE),
    (f"set a 0 0 2000000\r\n{'x' * 2_000_000}\r\n", "SERVER_ERROR object too large for cache\r\n"),
    ("get a\r\n", "END\r\n"),
    ("set a 0 0 0\r\n\r\n", "STORED\r\n"),
    ("get a\r\n", "VALUE a 0 0\r\n\r\nEND\r\n"),
    ("incr n 1\r\n", "NOT_FOUND\r\n"),
    ("set n 5 0 2\r\n10\r\n", "STORED\r\n"),
    ("incr n 5\r\n", "15\r\n"),
    ("get n\r\n", "VALUE n 5 2\r\n15\r\nEND\r\n"),
    ("decr n 100\r\n", "0\r\n"),
    ("incr n x\r\n", "CLIENT_ERROR invalid numeric delta argument\r\n"),
    ("incr n -1\r\n", "CLIENT_ERROR invalid numeric delta argument\r\n"),
    ("incr n 18446744073709551615\r\n", "18446744073709551615\r\n"),
    ("incr n 1\r\n", "0\r\n"),
    ("incr n\r\n", "ERROR\r\n"),
    ("set a 7 0 1\r\nb\r\n", "STORED\r\n"),
    ("incr a 1\r\n", "CLIENT_ERROR cannot increment or decrement non-numeric value\r\n"),
    ("append a 0 0 1\r\nc\r\n", "STORED\r\n"),
    ("prepend a 0 0 1\r\nd\r\n", "STORED\r\n"),
    ("append none 0 0 1\r\nc\r\n", "NOT_STORED\r\n"),
    ("cas a 0 0 1 1\r\nx\r\n", "EXISTS\r\n"),
    ("cas none 0 0 1 1\r\nx\r\n", "NOT_FOUND\r\n"),
    ("add a 0 0 1\r\nx\r\n", "NOT_STORED\r\n"),
    ("replace none 0 0 1\r\nx\r\n", "NOT_STORED\r\n"),
    ("add b 0 0 1\r\nx\r\n", "STORED\r\n"),
    ("replace b 0 0 1\r\ny\r\n", "STORED\r\n"),
    ("delete b 0\r\n", "DELETED\r\n"),
    ("delete b\r\n", "NOT_FOUND\r\n"),
    ("delete b 5\r\n", "CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]\r\n"),
    ("touch b 1\r\n", "NOT_FOUND\r\n"),
    ("set b 0 -1 1\r\nx\r\n", "STORED\r\n"),
    ("get b\r\n", "END\r\n"),
    ("set b 0 2000000000 1\r\nx\r\n", "STORED\r\n"),
    ("touch b 100\r\n", "TOUCHED\r\n"),
    ("touch b x\r\n", "CLIENT_ERROR invalid exptime argument\r\n"),
    ("touch b\r\n", "ERROR\r\n"),
    ("gat 100 b none\r\n", "VALUE b 0 1\r\nx\r\nEND\r\n"),
    ("gats 100 b\r\n", "VALUE b 0 1 TOKEN\r\nx\r\nEND\r\n"),
    ("gat x b\r\n", "CLIENT_ERROR invalid exptime argument\r\n"),
    ("gat\r\n", "ERROR\r\n"),
    (
        "set b 0 0 1 noreply\r\ny\r\nincr none 1 noreply\r\ndelete a noreply\r\nget a b\r\n",
        "VALUE b 0 1\r\ny\r\nEND\r\n",
    ),
    ("get noreply\r\n", "END\r\n"),
    ("set noreply 0 0 1\r\nn\r\n", "STORED\r\n"),
    ("get b noreply\r\n", "VALUE b 0 1\r\ny\r\nVALUE noreply 0 1\r\nn\r\nEND\r\n"),
    ("gats 0 noreply\r\n", "VALUE noreply 0 1 TOKEN\r\nn\r\nEND\r\n"),
    ("delete noreply\r\n", "DELETED\r\n"),
    ("stats noreply\r\nbogus noreply\r\n", "ERROR\r\nERROR\r\n"),
    ("touch b noreply\r\nincr b noreply\r\nset b 0 0 noreply\r\n", ""),
    ("verbosity noreply\r\nflush_all 100 noreply\r\n", ""),
    ("set b 0 0 1 word\r\ny\r\n", "STORED\r\n"),
    *(
        (f"{verb} b 0 0 2000000{token}\r\n{'x' * 2_000_000}\r\nget b\r\n", f"{TOO_LARGE}VALUE b 0 1\r\ny\r\nEND\r\n")
        for verb, token in {"add": "", "replace": "", "append": "", "prepend": "", "cas": " 1"}.items()
    ),
    (
        f"set c 0 0 1000000\r\n{'x' * 1_000_000}\r\nappend c 0 0 100000\r\n{'x' * 100_000}\r\n",
        "STORED\r\nNOT_STORED\r\n",
    ),
    ("verbosity 1\r\n", "OK\r\n"),
    ("verbosity\r\n", "ERROR\r\n"),
    ("verbosity x\r\n", BAD_LINE),
    ("stats nothing\r\n", "ERROR\r\n"),
    ("stats reset\r\n", "RESET\r\n"),
    ("flush_all x\r\n", "CLIENT_ERROR invalid exptime argument\r\n"),
    ("flush_all\r\n", "OK\r\n"),
    ("get a b n\r\n", "END\r\n"),
]
"""What a client says, and what memcached answers."""


async def converse(stream: trio.abc.Stream) -> list[tuple[str, str]]:
    """Send everything, and return it with the responses; each is followed by a request with a known response."""
    heard = []
    for said, _ in CONVERSATION:
        answer = b""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stream.send_all, said.encode() + b"version\r\n")
            while not (end := re.search(rb"VERSION [^\r]*\r\n$", answer)):
                chunk = await stream.receive_some()
                assert chunk, f"the connection ended after {said[:50]!r}: {answer!r}"
                answer += chunk
        heard.append((said, re.sub(r"(VALUE \S+ \d+ \d+) \d+", r"\1 TOKEN", answer[: end.start()].decode())))
    return heard


def served(scenario: Callable[[Callable[[], trio.abc.Stream], Caches], Awaitable[None]], *, nodes: int = 1) -> None:
    """Run a scenario with a function that connects to the first node of a simulated cluster."""

    async def whole(caches: Caches) -> None:
        async with trio.open_nursery() as nursery:
            port = MemcachedPort(caches.members[0].cache, nursery, max_connections=3, wall_clock=lambda: 1e9)

            def connect() -> trio.abc.Stream:
                client, server = trio.testing.memory_stream_pair()
                nursery.start_soon(port.talk, server)
                return client

            await scenario(connect, caches)
            nursery.cancel_scope.cancel()

    simulate(whole, nodes=nodes)


@pytest.mark.slow
def test_the_cache_gives_the_same_answers_as_memcached() -> None:
    async def scenario(connect: Callable[[], trio.abc.Stream], caches: Caches) -> None:
        assert await converse(connect()) == CONVERSATION

    served(scenario)


@pytest.mark.skipif(shutil.which("memcached") is None, reason="memcached is not installed: apt-get install memcached")
async def test_memcached_gives_the_expected_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # a socket's path has at most 107 bytes, which a long TMPDIR would exceed
    path = "socket"
    process = await trio.lowlevel.open_process(["memcached", "-u", "root", "-s", path])  # other users ignore -u
    try:
        with trio.fail_after(300):
            while not (tmp_path / "socket").exists():  # noqa: ASYNC110 - another process makes it
                await trio.sleep(0.05)
            async with await trio.open_unix_socket(path) as stream:
                assert await converse(stream) == CONVERSATION
    finally:
        process.kill()
        await process.wait()


@pytest.mark.slow
def test_all_nodes_serve_the_same_cache_and_report_failed_changes() -> None:
    async def scenario(connect: Callable[[], trio.abc.Stream], caches: Caches) -> None:
        client = connect()
        await client.send_all(b"set a 3 0 1\r\nx\r\nflush_all 10\r\n")
        await expect(client, b"STORED\r\nOK\r\n")
        assert {await member.cache.get("a") for member in caches.members} == {b"x"}
        await trio.sleep(11)
        assert {await member.cache.get("a") for member in caches.members} == {None}
        for member in caches.members[1:]:
            caches.cluster.partition([member.handle], [caches.members[0].handle])
        await trio.sleep(30)
        await client.send_all(b"set n 0 0 1\r\n1\r\nincr n 1\r\nget n\r\n")
        await expect(
            client,
            b"STORED\r\nSERVER_ERROR this side of a partition may not decide that\r\nVALUE n 0 1\r\n1\r\nEND\r\n",
        )

    served(scenario, nodes=3)


def test_the_port_closes_excess_finished_and_invalid_connections() -> None:
    async def scenario(connect: Callable[[], trio.abc.Stream], caches: Caches) -> None:
        clients = [connect() for _ in range(3)]
        await trio.testing.wait_all_tasks_blocked()
        await expect(connect(), b"ERROR Too many open connections\r\n", ends=True)
        await clients[0].send_all(b"quit\r\n")
        await expect(clients[0], b"", ends=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(clients[1].send_all, b"x" * 300_000)
            await expect(clients[1], b"CLIENT_ERROR line too long\r\n", ends=True)
            nursery.cancel_scope.cancel()
        await clients[2].send_all(b"get a\r\nstats\r\n")
        answer = b""
        while not answer.endswith(b"\r\nEND\r\n"):
            answer += await clients[2].receive_some()
        assert b"STAT curr_connections 1\r\n" in answer
        assert b"STAT get_misses 1\r\n" in answer

    served(scenario)


async def expect(client: trio.abc.Stream, answer: bytes, *, ends: bool = False) -> None:
    heard = b""
    while len(heard) < len(answer):
        chunk = await client.receive_some()
        assert chunk, heard
        heard += chunk
    assert heard == answer
    if ends:
        assert await client.receive_some() == b""


def parse(*chunks: bytes, max_value_bytes: int = 100) -> list[Request]:
    parser = RequestParser(max_value_bytes)
    return [request for chunk in chunks for request in parser.feed(chunk, 0.0)]


def test_the_value_of_an_invalid_line_is_not_executed_as_commands() -> None:
    value = b"quit\r\nquit"
    for line in (b"set a x 0 10\r\n", b"set a 0 x 10\r\n", b"cas a 0 0 10 x\r\n", b"set %b 0 0 10\r\n" % (b"k" * 251)):
        assert parse(line + value + b"\r\nversion\r\n") == [Refuse(BAD_LINE.encode()), Ask("version")]


def test_a_value_of_the_wrong_length_causes_one_error() -> None:
    assert parse(b"set a 0 0 2\r\nabcdef\r\nversion\r\n") == [
        Refuse(b"CLIENT_ERROR bad data chunk\r\n"),
        Ask("version"),
    ]


def test_a_key_that_is_not_utf_8_is_rejected() -> None:
    assert parse("get ä\r\n".encode(), b"get \xff\r\n") == [Read(("ä",)), Refuse(BAD_LINE.encode())]


def test_lifetimes_are_durations_or_timestamps() -> None:
    now = 1e9
    cases = {0: None, -1: 0.0, 5: 5, MONTH: MONTH, MONTH + 1: 0.0, int(now) + 7: 7.0}
    assert {exptime: lifetime(exptime, now) for exptime in cases} == cases


@pytest.mark.slow
@given(st.data())
def test_requests_may_be_split_at_any_byte(data: st.DataObject) -> None:
    text = "".join(said for said, _ in CONVERSATION if len(said) < 1000).encode()
    cuts = sorted(data.draw(st.lists(st.integers(0, len(text)), max_size=30)))
    chunks = [text[start:end] for start, end in zip([0, *cuts], [*cuts, len(text)], strict=True)]
    assert parse(*chunks) == parse(text)


@pytest.mark.slow
@given(st.lists(st.binary(max_size=40) | st.sampled_from([b"set a 0 0 3", b"\r\n", b"\n", b" ", b"get a", b"cas a"])))
def test_invalid_requests_are_rejected_without_an_exception(chunks: list[bytes]) -> None:
    for request in parse(*chunks):
        assert isinstance(request, Request)
        assert not isinstance(request, Write) or 0 < len(request.change.key.encode()) <= 250
