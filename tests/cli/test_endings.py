"""How commands end: by a key, by a closed pipe, and with which exit code."""

from __future__ import annotations

import errno
import os
import socket
import sys
import termios
from collections.abc import Iterator

import pytest
import trio
import trio.testing
from click.testing import CliRunner

import rpcnet
from rpcnet.cli._lines import wait_reader_gone
from rpcnet.cli._outcomes import exit_code
from rpcnet.cli._tables import until_q
from rpcnet.cli.app import app


@pytest.fixture
def terminal() -> Iterator[tuple[int, int]]:
    ends = os.openpty()
    yield ends
    for end in ends:
        os.close(end)


async def test_q_quits_a_live_view_and_restores_the_terminal(terminal: tuple[int, int]) -> None:
    keyboard, shown = terminal
    before = termios.tcgetattr(shown)
    with trio.fail_after(60):
        async with until_q(shown):
            os.write(keyboard, b"x")
            await trio.testing.wait_all_tasks_blocked(0.01)
            os.write(keyboard, b"q")
            await trio.sleep_forever()
    assert termios.tcgetattr(shown) == before


@pytest.mark.skipif(sys.platform != "linux", reason="other systems notice it with the next write")
async def test_a_closed_pipe_is_noticed_without_writing() -> None:
    reader, writer = os.pipe()
    with os.fdopen(writer, "wb"), trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_reader_gone, writer)
            await trio.testing.wait_all_tasks_blocked(0.01)
            assert nursery.child_tasks
            os.close(reader)


@pytest.mark.parametrize(
    ("cause", "code"),
    [
        (OSError(errno.EADDRINUSE, "in use"), 1),
        (OSError(errno.EADDRNOTAVAIL, "the interface is not up yet"), 1),
        (socket.gaierror(socket.EAI_AGAIN, "the name server does not answer"), 1),
        (socket.gaierror(socket.EAI_NONAME, "no such name"), 2),
        (FileNotFoundError(errno.ENOENT, "no such file"), 2),
        (None, 2),
    ],
)
def test_code_2_means_that_a_restart_does_not_help(cause: OSError | None, code: int) -> None:
    error = rpcnet.ConfigError("bind")
    error.__cause__ = cause
    assert exit_code(error) == code


def test_a_node_whose_address_is_in_use_can_be_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_SECRET", "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C")
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        ended = CliRunner().invoke(app, ["agent", "--bind", f"127.0.0.1:{other.getsockname()[1]}"])
    assert (ended.exit_code, "address already in use" in ended.stderr) == (1, True)
