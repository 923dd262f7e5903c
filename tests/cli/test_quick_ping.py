"""``rpcnet ping`` without a connection: when it answers, and when it leaves that to the whole command."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable, Iterator

import pytest

from _ports import free_address
from rpcnet import Security
from rpcnet._net.security.health_datagrams import HealthFlags, answer_health
from rpcnet.cli._quick_ping import quick_ping

SECRET = "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C"
LIVE, READY, DRAINING = HealthFlags.LIVE, HealthFlags.READY, HealthFlags.DRAINING
Node = Callable[[HealthFlags | None], str]


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """Start a server that answers questions in order, or ignores them; return its address."""
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    keys = [key.secret for key in Security.shared_secret(SECRET).gossip_keys]
    opened: list[tuple[socket.socket, threading.Thread]] = []

    def answer(port: socket.socket, flags: HealthFlags | None) -> None:
        while question := (got := port.recvfrom(1200))[0]:
            reply = None if flags is None else answer_health(question, keys, lambda _: flags)
            if reply is not None:
                port.sendto(reply, got[1])

    def start(flags: HealthFlags | None) -> str:
        port = socket.socket(type=socket.SOCK_DGRAM)
        port.bind(("127.0.0.1", 0))
        thread = threading.Thread(target=answer, args=(port, flags))
        thread.start()
        opened.append((port, thread))
        return "{}:{}".format(*port.getsockname())

    yield start
    for port, thread in opened:
        port.sendto(b"", port.getsockname())
        thread.join()
        port.close()


@pytest.mark.parametrize(
    ("flags", "options", "code", "word"),
    [
        (LIVE | READY, ["--ready"], 0, "ready"),
        (LIVE | DRAINING, [], 0, "draining"),
        (LIVE | DRAINING, ["--ready"], 1, "draining"),
        (LIVE, ["--ready"], 1, "not ready"),
        (HealthFlags(0), [], 1, "not live"),
    ],
)
def test_the_answer_determines_the_exit_code(
    node: Node, flags: HealthFlags, options: list[str], code: int, word: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert quick_ping([node(flags), *options]) == code
    printed = capsys.readouterr()
    assert printed.out.startswith(f"{word}, ")
    assert printed.err == (f"rpcnet: the node is {word}\n" if code else "")


def test_json_contains_the_answer_of_the_node(node: Node, capsys: pytest.CaptureFixture[str]) -> None:
    assert quick_ping(["--node", node(LIVE | READY), "--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert (told.pop("seconds") > 0, told) == (True, {"live": True, "ready": True, "draining": False})


def test_a_closed_port_is_reported_immediately(node: Node, capsys: pytest.CaptureFixture[str]) -> None:
    address = free_address()
    assert quick_ping([address]) == 78
    assert capsys.readouterr().err.startswith(f"UNAVAILABLE: no process listens at {address}; ")


@pytest.mark.parametrize("flags", [None, HealthFlags.UNKNOWN_SERVICE])
def test_without_a_useful_answer_a_connection_is_tried_with_the_remaining_time(
    node: Node, flags: HealthFlags | None
) -> None:
    words = [node(flags), "--timeout", "0.2"]
    found = quick_ping(words)
    assert isinstance(found, list)
    assert (found[:-1], 0 < float(found[-1]) < 0.2) == ([*words, "--timeout"], True)


@pytest.mark.parametrize("words", [["--help"], ["a-name"], ["--count", "2"], ["--timeout", "0"], ["--node"]])
def test_other_arguments_need_the_full_command_line(words: list[str]) -> None:
    assert quick_ping(words) == words
